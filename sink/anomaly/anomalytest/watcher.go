package anomalytest

import (
	"log/slog"
	"regexp"
	"strings"
	"sync"
	"testing"

	"forebay/sink/anomaly"
)

// Watcher reads a log, as text or as JSON. It is safe for concurrent use.
type Watcher struct {
	mu           sync.Mutex          // guards what follows
	linesByCheck map[string][]string // lines, by net
	expected     map[string]bool
}

// Watch returns a Watcher that judges when the test ends. Call it before arranging for whatever
// writes the log to be stopped then, so that it sees the last lines, too.
func Watch(tb testing.TB) *Watcher {
	w := &Watcher{linesByCheck: map[string][]string{}, expected: map[string]bool{}}
	tb.Cleanup(func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		for check, lines := range w.linesByCheck {
			if !w.expected[check] {
				tb.Errorf("the safety net %q has caught something. Find the fault, or if the test "+
					"plants it, call Expect:\n%s", check, strings.Join(lines, "\n"))
			}
		}
	})
	return w
}

// Expect says that the test plants a fault which a net may catch.
func (w *Watcher) Expect(check string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.expected[check] = true
}

// Anomalies returns the lines in which a net has told of a catch.
func (w *Watcher) Anomalies(check string) []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.linesByCheck[check]
}

// Handler returns a handler whose lines w reads.
func (w *Watcher) Handler() slog.Handler {
	return slog.NewTextHandler(w, &slog.HandlerOptions{Level: slog.LevelWarn})
}

var anomalyPattern = regexp.MustCompile(regexp.QuoteMeta(anomaly.LogMessage) + `".*?\bcheck(?:=|":")(\w+)`)

// Write reads one whole line.
func (w *Watcher) Write(line []byte) (int, error) {
	if m := anomalyPattern.FindSubmatch(line); m != nil {
		check := string(m[1])
		w.mu.Lock()
		defer w.mu.Unlock()
		w.linesByCheck[check] = append(w.linesByCheck[check], strings.TrimSpace(string(line)))
	}
	return len(line), nil
}
