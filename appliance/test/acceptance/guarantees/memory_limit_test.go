package guarantees

import (
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
)

// randomBase64Text returns n random characters from a 64-character alphabet. Such text is cheap to
// generate, needs no JSON escaping, and compresses poorly.
func randomBase64Text(r *rand.Rand, n int) string {
	text := make([]byte, n)
	for i := range text {
		text[i] = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789+-"[r.IntN(64)]
	}
	return string(text)
}

// startSlowloris opens count connections that send a byte every 500 ms and never finish a request.
// countOpenConns returns how many of the connections the server has not closed yet; stop closes the
// rest.
func startSlowloris(t *testing.T, address string, count int) (countOpenConns func() int, stop func()) {
	t.Helper()
	var conns []net.Conn
	var openConns atomic.Int64
	var running sync.WaitGroup
	for range count {
		c := sim.Dial(t, address)
		conns = append(conns, c)
		fmt.Fprint(c, "POST /v1/messages HTTP/1.1\r\nHost: x\r\nX-Slow: ")
		openConns.Add(1)
		running.Go(func() {
			_, _ = io.Copy(io.Discard, c) // blocks until the server closes or resets the connection
			openConns.Add(-1)
		})
	}
	quit := make(chan struct{})
	running.Go(func() {
		for {
			select {
			case <-quit:
				return
			case <-time.After(500 * time.Millisecond):
			}
			for _, c := range conns {
				// Ignore the error, which is expected once the server has closed the connection.
				_, _ = c.Write([]byte("a"))
			}
		}
	})
	return func() int { return int(openConns.Load()) }, func() {
		close(quit)
		for _, c := range conns {
			c.Close()
		}
		running.Wait()
	}
}

func hostPortOf(url string) string { return strings.TrimPrefix(url, "http://") }

// The test opens 500 connections that never finish a request. They must not affect a well-behaved
// client, and the server must close them at the read timeout.
func TestSlowClientsTimeOut(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const slowClientCount, readTimeout = 500, 2 * time.Second
		n := appliancetest.Start(t, func(c *config.Config) { c.HTTP.ReadTimeout = readTimeout })
		countOpen, stop := startSlowloris(t, hostPortOf(n.URL), slowClientCount)
		defer stop()
		ledger := appliancetest.NewSubmissionLedger()
		acceptance.RunLoadDuring(ledger, n.Target(), 4, "good-", 1, func() {
			time.Sleep(readTimeout - time.Nanosecond)
			synctest.Wait()
			if got, acceptedCount := countOpen(), ledger.Count("202"); got != slowClientCount || acceptedCount < 100 {
				t.Errorf("just before the read timeout: %d slow connections are open and %d messages accepted, "+
					"want %d and at least 100", got, acceptedCount, slowClientCount)
			}
			time.Sleep(time.Nanosecond)
			synctest.Wait()
			if got := countOpen(); got != 0 {
				t.Errorf("at the read timeout: %d slow connections are open, want none", got)
			}
		})
		must(t, "check the responses", acceptance.CheckOutcomes(ledger, "202"))
	})
}
