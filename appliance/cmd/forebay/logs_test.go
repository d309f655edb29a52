package main

import (
	"bufio"
	"bytes"
	"os"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"

	"forebay/appliance/config"
)

// TestLogChanges: a new level and a new format hold for loggers that were made before, too.
func TestLogChanges(t *testing.T) {
	for _, tc := range []struct{ level, format, want string }{
		{"error", "json", ""},
		{"info", "json", `"msg":"x","a":1,"g":{"b":2,"c":3}}`},
		{"info", "text", `msg=x a=1 g.b=2 g.c=3`},
	} {
		synctest.Test(t, func(t *testing.T) { // closing the queue has a timeout
			var b strings.Builder
			q := newLogQueue(&b)
			logger, set := newLogger(q)
			logger = logger.With("a", 1).WithGroup("g").With("b", 2)
			set(config.Log{Level: tc.level, Format: tc.format})
			logger.Info("x", "c", 3)
			q.close()
			if got := strings.TrimSpace(b.String()); !strings.HasSuffix(got, tc.want) || tc.want == "" && got != "" {
				t.Errorf("%s as %s: got %q, want %q", tc.level, tc.format, got, tc.want)
			}
		})
	}
}

// hesitant is a reader who takes nothing until he is released, and notes what he was given.
type hesitant struct {
	asked, release chan struct{}
	gone           int // how many writes fail before
	got            bytes.Buffer
}

func (h *hesitant) Write(p []byte) (int, error) {
	if h.gone--; h.gone >= 0 {
		return 0, syscall.EPIPE
	}
	select {
	case h.asked <- struct{}{}:
		<-h.release
	default: // he was asked before
	}
	return h.got.Write(p)
}

var toldDropped = regexp.MustCompile(`"msg":"lines of this log were dropped[^}]*"lines":(\d+)`)

// TestNobodyWaitsForTheReader: while the reader of the log hangs or is gone, who logs goes on. Each
// line is read in the end or counted, and the reader is told of those.
func TestNobodyWaitsForTheReader(t *testing.T) {
	for _, name := range []string{"hangs", "is gone"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { // closing the queue has a timeout
				reader := &hesitant{gone: 1}
				if name == "hangs" {
					reader = &hesitant{asked: make(chan struct{}, 1), release: make(chan struct{})}
				}
				q := newLogQueue(reader)
				logger, set := newLogger(q)
				set(config.Log{Level: "info", Format: "json"})
				logger.Info("first")
				if reader.asked != nil {
					<-reader.asked
				}
				const lines = 2 * logQueueSize
				for i := range lines {
					logger.Info("line", "n", i, "long", strings.Repeat("x", 100))
				}
				if reader.release != nil {
					close(reader.release)
				}
				q.close()
				told := 0
				for _, m := range toldDropped.FindAllStringSubmatch(reader.got.String(), -1) {
					n, _ := strconv.Atoi(m[1])
					told += n
				}
				read := strings.Count(reader.got.String(), `"msg":"line"`) + strings.Count(reader.got.String(), `"msg":"first"`)
				if dropped := int(q.dropped.Load()); dropped == 0 || dropped != told || read+dropped != lines+1 {
					t.Errorf("%d lines of %d were read, %d counted as dropped, %d told", read, lines+1, dropped, told)
				}
			})
		})
	}
}

// TestServeOutlivesItsReader: serve's log goes to a pipe that nobody reads any more. It ends when it
// is told to, and by nothing else.
func TestServeOutlivesItsReader(t *testing.T) {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	cmd := process(t.Context(), t.TempDir(), []string{"FOREBAY_HTTP_LISTEN=127.0.0.1:0", "FOREBAY_HTTP_OPS_LISTEN=", "FOREBAY_HTTP_ACCESS_LOG=true"}, "serve", "--dev")
	cmd.Stderr = w
	stdout, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	_, _ = r.Close(), w.Close()
	for lines := bufio.NewScanner(stdout); lines.Scan() && !strings.HasSuffix(lines.Text(), " Ctrl-C stops it."); { // until it is ready
	}
	_ = cmd.Process.Signal(syscall.SIGTERM)
	if err := cmd.Wait(); err != nil {
		t.Errorf("it ended: %v", err)
	}
}
