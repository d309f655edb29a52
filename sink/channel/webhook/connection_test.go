package webhook

import (
	"bufio"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"forebay/appliance/test/testenv/sim"
)

// Once a receiver has sent status 200, the message counts as delivered, even if the rest of the
// response is malformed or the receiver has not read the whole request.
func TestMalformed200ResponseCountsAsDelivered(t *testing.T) {
	for name, response := range map[string]string{
		"chunked twice": "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n" +
			"2\r\nok\r\n0\r\n\r\n",
		"length twice": "HTTP/1.1 200 OK\r\nContent-Length: 2, 2\r\n\r\nok",
		"long headers": "HTTP/1.1 200 OK\r\nX-Debug: " + strings.Repeat("x", 64<<10) +
			"\r\nContent-Length: 0\r\n\r\n",
		"after a 1xx response": "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 200 OK\r\n" +
			"Content-Length: x\r\n\r\n",
		"truncated":       "HTTP/1.1 200 OK\r\nServer:",
		"before the body": "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				l := sim.Listen(t)
				defer l.Close()
				requests := make(chan struct{}, 9)
				go func() {
					for {
						conn, err := l.Accept()
						if err != nil {
							return
						}
						requests <- struct{}{}
						req, err := http.ReadRequest(bufio.NewReader(conn))
						if err == nil && name != "before the body" {
							_, _ = io.Copy(io.Discard, req.Body)
						}
						_, _ = io.WriteString(conn, response)
						conn.Close()
					}
				}()
				c := newTestChannel(t,
					Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}}, oldSecret)
				if _, err := c.Send(t.Context(),
					newDelivery("http://"+l.Addr().String()+"/", strings.Repeat("x", 8<<20))); err != nil ||
					len(requests) != 1 {
					t.Errorf("got error %v after %d requests, want success after 1", err, len(requests))
				}
			})
		})
	}
}

// If a receiver supports only legacy TLS, the delivery error names the setting that allows legacy
// TLS. Delivery succeeds once that setting is changed.
func TestLegacyTLSIsDiagnosedAndCanBeAllowed(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := sim.NewUnstartedServer(t, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
		r.TLS = &tls.Config{MinVersion: tls.VersionTLS10, MaxVersion: tls.VersionTLS11}
		r.Config.ErrorLog = nil
		r.StartTLS()
		defer r.Close()
		clientTLS := r.Client().Transport.(*http.Transport).TLSClientConfig
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes},
			TLS: clientTLS}, oldSecret)
		if _, err := c.Send(t.Context(), newDelivery(r.URL, "{}")); outcomeName(err) != "temporary_failure" ||
			!strings.Contains(err.Error(), "TLS 1.1") ||
			!strings.Contains(err.Error(), "127.0.0.1 to channels.webhook.allow_legacy_tls") {
			t.Errorf("got %v, want an error that names the TLS version and the setting", err)
		}
		c = newTestChannel(t,
			Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, LegacyTLSHosts: []string{"127.0.0.1"}},
				TLS: clientTLS}, oldSecret)
		if _, err := c.Send(t.Context(), newDelivery(r.URL, "{}")); err != nil {
			t.Errorf("with legacy TLS allowed: %v", err)
		}
	})
}

func TestOnlySmallFirstAttemptsUseHTTP2(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := sim.NewUnstartedServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			_, _ = io.Copy(io.Discard, r.Body)
			if r.URL.Path == "/abort" {
				panic(http.ErrAbortHandler)
			}
			_, _ = fmt.Fprint(w, r.Proto, " resumed=", r.TLS.DidResume)
		}))
		r.TLS = &tls.Config{NextProtos: []string{"h2", "http/1.1"}}
		r.StartTLS()
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes},
			TLS: r.Client().Transport.(*http.Transport).TLSClientConfig}, oldSecret)
		for _, test := range []struct {
			attempt, size int
			want          string
		}{
			{1, maxHTTP2BodyBytes, "HTTP/2.0 resumed=false"},
			{1, maxHTTP2BodyBytes + 1, "HTTP/1.1 resumed=true"},
			{2, 1, "HTTP/1.1 resumed=true"},
		} {
			d := newDelivery(r.URL, strings.Repeat("x", test.size))
			d.Attempt = test.attempt
			if got, err := c.Send(t.Context(), d); err != nil || got.ResponseExcerpt != test.want ||
				!got.IsResponsePrivate {
				t.Errorf("%+v: got %+v, %v", test, got, err)
			}
		}
		// The variant with stricter rules must not get the open connection.
		req, _ := http.NewRequestWithContext(t.Context(), http.MethodPost, r.URL, nil)
		if _, err := c.WithPublicHostsOnly(true).transport.RoundTripHTTP2(req); !errors.Is(err, errAddressForbidden) {
			t.Errorf("public hosts only: got %v, want %v", err, errAddressForbidden)
		}
		if _, err := c.Send(t.Context(), newDelivery(r.URL+"/abort", "{}")); outcomeName(err) != "unknown" {
			t.Errorf("reset stream: got %s (%v), want an unknown outcome", outcomeName(err), err)
		}
	})
}
