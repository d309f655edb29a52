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

// TestSlowQueries: what takes longer than SlowQuery is counted by name, and logged
// now and then, without what it was asked for; and that can change. The test runs on
// real time because a query takes no virtual time.
func TestSlowQueries(t *testing.T) {
	var log bytes.Buffer
	s, err := Open(Config{Dir: t.TempDir(), Settings: sink.Settings{SlowQuery: time.Nanosecond}, openCheckTimeout: time.Hour,
		Logger: slog.New(slog.NewTextHandler(&log, nil)), Registerer: prometheus.NewPedanticRegistry()})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	ask := func() float64 {
		id := message.NewID(1, 1, 1, message.Normal, 1)
		if _, err := s.Get(t.Context(), "acme", id); err != sink.ErrNotFound {
			t.Fatal(err)
		}
		return testutil.ToFloat64(s.metrics.Slow.WithLabelValues("get"))
	}
	ask()
	if ask() != 2 {
		t.Errorf("%v slow queries are counted, want 2", testutil.ToFloat64(s.metrics.Slow.WithLabelValues("get")))
	}
	if text := log.String(); strings.Count(text, `msg="slow query" query=get duration_ms=`) != 1 || strings.Contains(text, "acme") {
		t.Errorf("logged %s", text)
	}
	n := s.Settings()
	n.SlowQuery = time.Hour
	s.applySettings(n)
	if got := ask(); got != 2 {
		t.Errorf("with an hour %v are counted", got)
	}
}
