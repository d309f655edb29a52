package webhook

import (
	"bufio"
	"crypto/tls"
	"io"
	"net/http"
	"strings"
	"testing"

	"forebay/appliance/testenv/sim"
)

// TestAnswersThatOthersRead: a receiver that has said 200 has the message, whatever is wrong with the rest
// of its answer, and however much of the message it has read.
func TestAnswersThatOthersRead(t *testing.T) {
	for name, answer := range map[string]string{
		"chunked twice":        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
		"length twice":         "HTTP/1.1 200 OK\r\nContent-Length: 2, 2\r\n\r\nok",
		"long headers":         "HTTP/1.1 200 OK\r\nX-Debug: " + strings.Repeat("x", 64<<10) + "\r\nContent-Length: 0\r\n\r\n",
		"after an interim one": "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n",
		"cut off":              "HTTP/1.1 200 OK\r\nServer:",
		"before the body":      "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				l := sim.Listen(t)
				defer l.Close()
				calls := make(chan struct{}, 9)
				go func() {
					for {
						conn, err := l.Accept()
						if err != nil {
							return
						}
						calls <- struct{}{}
						req, err := http.ReadRequest(bufio.NewReader(conn))
						if err == nil && name != "before the body" {
							_, _ = io.Copy(io.Discard, req.Body)
						}
						_, _ = io.WriteString(conn, answer)
						conn.Close()
					}
				}()
				c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, AllowHTTP: true}}, oldSecret)
				if _, err := c.Send(t.Context(), delivery("http://"+l.Addr().String()+"/", strings.Repeat("x", 8<<20))); err != nil || len(calls) != 1 {
					t.Errorf("error %v after %d calls, want the message to be delivered with one", err, len(calls))
				}
			})
		})
	}
}

// TestOldTLS: the cause of a failed attempt says what would have to be allowed, and allowing it helps.
func TestOldTLS(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := sim.NewUnstartedServer(t, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
		r.TLS = &tls.Config{MinVersion: tls.VersionTLS10, MaxVersion: tls.VersionTLS11}
		r.Config.ErrorLog = nil
		r.StartTLS()
		defer r.Close()
		known := r.Client().Transport.(*http.Transport).TLSClientConfig
		c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback},
			TLS: known}, oldSecret)
		if _, err := c.Send(t.Context(), delivery(r.URL, "{}")); kind(err) != "temporary_failure" || !strings.Contains(err.Error(), "TLS 1.1") || !strings.Contains(err.Error(), "127.0.0.1 to channels.webhook.allow_legacy_tls") {
			t.Errorf("got %v, want what to allow", err)
		}
		c = newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, LegacyTLSHosts: []string{"127.0.0.1"}},
			TLS: known}, oldSecret)
		if _, err := c.Send(t.Context(), delivery(r.URL, "{}")); err != nil {
			t.Errorf("with old TLS: %v", err)
		}
	})
}
