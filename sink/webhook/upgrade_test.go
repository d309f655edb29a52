package webhook

import (
	"bufio"
	"net/http"
	"testing"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/sink/retry"
)

// TestSwitchingProtocols: a receiver that answers 101, which nobody asked for, and
// keeps the connection does not keep the attempt.
func TestSwitchingProtocols(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		l := sim.Listen(t)
		go func() {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			defer conn.Close()
			if r, err := http.ReadRequest(bufio.NewReader(conn)); err == nil {
				_ = r.Body.Close()
			}
			_, _ = conn.Write([]byte("HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: anything\r\n\r\n"))
			_ = retry.Wait(t.Context(), time.Hour)
		}()
		c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, AllowHTTP: true}}, newSecret)
		began := time.Now()
		_, err := c.Send(t.Context(), delivery("http://"+l.Addr().String()+"/", "x"))
		if elapsed := time.Since(began); kind(err) != "temporary_failure" || elapsed != 0 {
			t.Errorf("the attempt ended as %s after %v (%v), want later, immediately", kind(err), elapsed, err)
		}
	})
}
