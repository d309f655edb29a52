package embedded

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"forebay/sink"
	"forebay/wal/message"
)

// TestSlowQueriesAreCountedAndLogged covers operations that take longer than SlowQueryThreshold.
// They must be counted by operation name. They must also be logged, at a limited rate and without
// their arguments. Changing the threshold must take effect.
//
// The test uses the real clock. On a virtual clock, a query would take no time and so would never
// be slow.
func TestSlowQueriesAreCountedAndLogged(t *testing.T) {
	var log bytes.Buffer
	s, err := Open(Config{Dir: t.TempDir(), Settings: sink.Settings{SlowQueryThreshold: time.Nanosecond},
		corruptionCheckTimeout: time.Hour,
		Logger:                 slog.New(slog.NewTextHandler(&log, nil)), Registerer: prometheus.NewPedanticRegistry()})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	queryAndCountSlow := func() float64 {
		id := message.NewID(1, 1, 1, message.Normal, 1)
		if _, err := s.Get(t.Context(), "acme", id); err != sink.ErrNotFound {
			t.Fatal(err)
		}
		return testutil.ToFloat64(s.metrics.SlowQueries.WithLabelValues("get"))
	}
	queryAndCountSlow()
	if queryAndCountSlow() != 2 {
		t.Errorf("got %v slow queries, want 2", testutil.ToFloat64(s.metrics.SlowQueries.WithLabelValues("get")))
	}
	if text := log.String(); strings.Count(text, `msg="slow query" query=get duration_ms=`) != 1 ||
		strings.Contains(text, "acme") {
		t.Errorf("want one slow query entry without the account, got:\n%s", text)
	}
	settings := s.Settings()
	settings.SlowQueryThreshold = time.Hour
	s.applySettings(settings)
	if got := queryAndCountSlow(); got != 2 {
		t.Errorf("with a threshold of one hour, got %v slow queries, want still 2", got)
	}
}
