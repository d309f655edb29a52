package webhook

import (
	"bufio"
	"net/http"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/sink/retry"
)

// A receiver that sends an unsolicited 101 Switching Protocols and keeps the connection open must
// not block the attempt.
func TestSwitchingProtocolsDoesNotBlockAttempt(t *testing.T) {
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
			_, _ = conn.Write(
				[]byte("HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: anything\r\n\r\n"))
			_ = retry.Sleep(t.Context(), time.Hour)
		}()
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}}, newSecret)
		start := time.Now()
		_, err := c.Send(t.Context(), newDelivery("http://"+l.Addr().String()+"/", "x"))
		if elapsed := time.Since(start); outcomeName(err) != "temporary_failure" || elapsed != 0 {
			t.Errorf("got %s after %v (%v), want an immediate temporary failure", outcomeName(err), elapsed, err)
		}
	})
}
