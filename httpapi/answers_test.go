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

	"forebay/appliance/testenv"
)

// TestBatchAnswersWhoWaits: an answer begins before the body has ended for a client that
// asks for it, or that sends nothing more; and then, too, the client may send all the rest
// before it reads.
func TestBatchAnswersWhoWaits(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		header string
		delay  time.Duration
	}{
		"asks":         {header: "Prefer: respond-async\r\n"},
		"says nothing": {delay: batchSilenceThreshold},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onNetHTTP(t, func(t *testing.T) {
				var seen atomic.Int64
				w := newWorld(t, func(c *Config) {
					c.WAL = countingLog{&seen}
					c.Logger = slog.New(slog.DiscardHandler)
					c.SpillDir = t.TempDir()
				})
				start := time.Now()
				conn, r := openBatch(t, w.serve(t), test.header)
				if err := sendChunk(conn, hello+"\n"); err != nil {
					t.Fatal(err)
				}
				resp, err := http.ReadResponse(r, nil)
				if err != nil {
					t.Fatal(err)
				}
				checkElapsed(t, start, test.delay)
				if applied := resp.Header.Get("Preference-Applied"); (applied == "respond-async") != (test.header != "") {
					t.Errorf("Preference-Applied: %q", applied)
				}
				lines := bufio.NewScanner(resp.Body)
				if !lines.Scan() || !strings.HasPrefix(lines.Text(), `{"index":0,"id":`) {
					t.Fatalf("got %q, %v", lines.Text(), lines.Err())
				}
				const more = 2000
				rounds := testenv.Rounds(15, 40) // 15 rounds of answers overflow the connection's buffer
				for range rounds {
					if err := sendChunk(conn, strings.Repeat("{\n", more)); err != nil {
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
				if n != rounds*more || lines.Err() != nil {
					t.Errorf("%d answers to %d lines, %v", n, rounds*more, lines.Err())
				}
				if files, _ := os.ReadDir(w.cfg.SpillDir); len(files) > 0 {
					t.Errorf("left behind: %v", files)
				}
			})
		})
	}
}
