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
	"forebay/appliance/test/testenv/freeport"
)

// A change of level or format also applies to loggers that were derived before the change.
func TestLogSettingsApplyToExistingLoggers(t *testing.T) {
	for _, tc := range []struct{ level, format, want string }{
		{"error", "json", ""},
		{"info", "json", `"msg":"x","a":1,"g":{"b":2,"c":3}}`},
		{"info", "text", `msg=x a=1 g.b=2 g.c=3`},
	} {
		// Virtual time keeps a slow machine from hitting the timeout for closing the log queue.
		synctest.Test(t, func(t *testing.T) {
			var b strings.Builder
			q := newLogQueue(&b)
			logger, configure := newLogger(q)
			logger = logger.With("a", 1).WithGroup("g").With("b", 2)
			configure(config.Log{Level: tc.level, Format: tc.format})
			logger.Info("x", "c", 3)
			q.close()
			if got := strings.TrimSpace(b.String()); !strings.HasSuffix(got, tc.want) || tc.want == "" && got != "" {
				t.Errorf("%s as %s: got %q, want %q", tc.level, tc.format, got, tc.want)
			}
		})
	}
}

// stalledWriter simulates a broken log output. Write fails until failuresLeft has counted down to
// zero. After that, Write stalls if it can signal on writeStarted without blocking. A stalled Write
// continues when it receives from the release channel.
type stalledWriter struct {
	writeStarted, release chan struct{}
	failuresLeft          int // number of upcoming writes that will fail with EPIPE
	written               bytes.Buffer
}

func (w *stalledWriter) Write(p []byte) (int, error) {
	if w.failuresLeft--; w.failuresLeft >= 0 {
		return 0, syscall.EPIPE
	}
	select {
	case w.writeStarted <- struct{}{}:
		<-w.release
	default: // the test is not waiting on writeStarted, so do not stall this write
	}
	return w.written.Write(p)
}

var droppedLinesPattern = regexp.MustCompile(`"msg":"dropped log lines[^}]*"lines":(\d+)`)

// Logging does not block while the output hangs or fails. Every line is eventually either written
// or counted as dropped, and the number of dropped lines is logged.
func TestLoggingNeverBlocks(t *testing.T) {
	for _, name := range []string{"hangs", "fails"} {
		t.Run(name, func(t *testing.T) {
			// Virtual time keeps a slow machine from hitting the timeout in q.close.
			synctest.Test(t, func(t *testing.T) {
				out := &stalledWriter{failuresLeft: 1}
				if name == "hangs" {
					out = &stalledWriter{writeStarted: make(chan struct{}, 1), release: make(chan struct{})}
				}
				q := newLogQueue(out)
				logger, configure := newLogger(q)
				configure(config.Log{Level: "info", Format: "json"})
				logger.Info("first")
				if out.writeStarted != nil {
					<-out.writeStarted
				}
				const lines = 2 * logQueueSize
				for i := range lines {
					logger.Info("line", "n", i, "long", strings.Repeat("x", 100))
				}
				if out.release != nil {
					close(out.release)
				}
				q.close()
				reportedDropCount := 0
				for _, m := range droppedLinesPattern.FindAllStringSubmatch(out.written.String(), -1) {
					n, _ := strconv.Atoi(m[1])
					reportedDropCount += n
				}
				writtenLineCount := strings.Count(out.written.String(), `"msg":"line"`) +
					strings.Count(out.written.String(), `"msg":"first"`)
				if droppedLines := int(q.droppedLineCount.Load()); droppedLines == 0 ||
					droppedLines != reportedDropCount || writtenLineCount+droppedLines != lines+1 {
					t.Errorf("%d of %d lines were written, %d counted as dropped, %d reported as dropped",
						writtenLineCount, lines+1, droppedLines, reportedDropCount)
				}
			})
		})
	}
}

// The server's stderr is a pipe with no reader. The server must not die of SIGPIPE, and must exit
// cleanly on SIGTERM.
func TestServeSurvivesClosedLogPipe(t *testing.T) {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	env := []string{"FOREBAY_HTTP_LISTEN=127.0.0.1:0", "FOREBAY_HTTP_OPS_LISTEN=" + freeport.Address(t),
		"FOREBAY_HTTP_ACCESS_LOG=true", "FOREBAY_LOG_LEVEL=info"}
	cmd := newForebayCmd(t.Context(), t.TempDir(), env, "serve", "--dev")
	cmd.Stderr = w
	stdout, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	_, _ = r.Close(), w.Close()
	// Wait until the server is ready.
	for lines := bufio.NewScanner(stdout); lines.Scan() && !strings.HasSuffix(lines.Text(), " Press Ctrl-C to stop."); {
	}
	_ = cmd.Process.Signal(syscall.SIGTERM)
	if err := cmd.Wait(); err != nil {
		t.Errorf("the server exited with an error: %v", err)
	}
}
