package httpapi

import (
	"bufio"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
)

// The response to a batch normally starts after the request body has ended. The response starts
// earlier if the client sends the header "Prefer: respond-async", or if the client pauses in the
// middle of the body. The client must then still be able to send the rest of the body without
// reading the response.
func TestBatchResponseStartsEarlyIfClientPrefersAsyncOrPausesUpload(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		header string
		delay  time.Duration
	}{
		"respond-async": {header: "Prefer: respond-async\r\n"},
		"idle client":   {delay: batchClientIdleThreshold},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			runOnNetHTTP(t, func(t *testing.T) {
				var appended atomic.Int64
				f := newFixture(t, func(c *Config) {
					c.WAL = countingWAL{&appended}
					c.Logger = slog.New(slog.DiscardHandler)
					c.SpillDir = t.TempDir()
				})
				start := time.Now()
				conn, r := openBatch(t, f.serve(t), test.header)
				if err := sendChunk(conn, validMessage+"\n"); err != nil {
					t.Fatal(err)
				}
				resp, err := http.ReadResponse(r, nil)
				if err != nil {
					t.Fatal(err)
				}
				checkElapsed(t, start, test.delay)
				if appliedPreference := resp.Header.Get(
					"Preference-Applied"); (appliedPreference == "respond-async") != (test.header != "") {
					t.Errorf("Preference-Applied: %q", appliedPreference)
				}
				lines := bufio.NewScanner(resp.Body)
				if !lines.Scan() || !strings.HasPrefix(lines.Text(), `{"index":0,"id":`) {
					t.Fatalf("got %q, %v", lines.Text(), lines.Err())
				}
				const linesPerRound = 2000
				// 15 rounds already produce more results than the connection can buffer.
				rounds := testenv.IterationCount(15, 40)
				for range rounds {
					if err := sendChunk(conn, strings.Repeat("{\n", linesPerRound)); err != nil {
						t.Fatal(err)
					}
				}
				_, _ = io.WriteString(conn, "0\r\n\r\n")
				n := 0
				for lines.Scan() {
					if n++; !strings.HasPrefix(lines.Text(), fmt.Sprintf(`{"index":%d,"error":`, n)) {
						t.Fatalf("line %d: %s", n, lines.Text())
					}
				}
				if n != rounds*linesPerRound || lines.Err() != nil {
					t.Errorf("got %d results for %d lines, error %v", n, rounds*linesPerRound, lines.Err())
				}
				if files, _ := os.ReadDir(f.cfg.SpillDir); len(files) > 0 {
					t.Errorf("spill files were not removed: %v", files)
				}
			})
		})
	}
}
