package anomaly_test

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"forebay/sink/anomaly"
	"forebay/sink/anomaly/anomalytest"
)

// judged is a test whose end and failures can be looked at.
type judged struct {
	testing.TB
	end      func()
	failures []string
}

func (j *judged) Cleanup(end func()) { j.end = end }

func (j *judged) Errorf(format string, args ...any) {
	j.failures = append(j.failures, fmt.Sprintf(format, args...))
}

// TestACatchIsTold: it is counted by its net, logged with its cause, and fails a test that does not
// expect it, whatever the format of the log.
func TestACatchIsTold(t *testing.T) {
	test := &judged{TB: t}
	w := anomalytest.Watch(test)
	reg := prometheus.NewRegistry()
	text := slog.New(w.Handler()).With("component", "any")
	anomaly.New(anomaly.CheckScan, text, reg).Report("planted")
	anomaly.New(anomaly.CheckDue, text, reg)
	anomaly.New(anomaly.CheckFiles, text, reg).Report("in text")
	anomaly.New(anomaly.CheckVerification, slog.New(slog.NewJSONHandler(w, nil)), reg).Report("in JSON")
	text.Warn("something else", "check", "tcp")
	w.Expect(anomaly.CheckScan)
	test.end()

	all := strings.Join(test.failures, "\n")
	if len(test.failures) != 2 || !strings.Contains(all, "in text") ||
		!strings.Contains(all, "in JSON") {
		t.Errorf("want failures for the two catches that were not expected, got:\n%s", all)
	}
	const want = `
# HELP forebay_anomalies_total Faults that a safety net has found. The log has the cause.
# TYPE forebay_anomalies_total counter
forebay_anomalies_total{check="verification"} 1
forebay_anomalies_total{check="files"} 1
forebay_anomalies_total{check="ready_scan"} 1
forebay_anomalies_total{check="due_scan"} 0
`
	if err := testutil.GatherAndCompare(reg, strings.NewReader(want)); err != nil {
		t.Error(err)
	}
}
