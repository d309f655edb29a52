package outbound

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
)

func isResumed(response string) bool { return strings.HasSuffix(response, "resumed=true") }

func TestSessionIsResumedOnItsOwnPort(t *testing.T) {
	for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
		sim.Run(t, func(t *testing.T) {
			f := newFixture(t, func(s *httptest.Server) { s.TLS.MaxVersion = version })
			for _, want := range []bool{false, true, true} {
				for _, url := range []string{testURL, "https://example.com:8443"} {
					if got := f.post("a", url); isResumed(got) != want {
						t.Errorf("%s, %s: got %q, want resumed=%v", tls.VersionName(version), url, got, want)
					}
				}
				time.Sleep(time.Hour)
			}
		})
	}
}

func TestManyHostsDoNotEvictBystandersSession(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, nil)
		const limit = 4
		f.transport.Pool.SetLimit(limit)
		f.transport.DisableKeepAlives = true
		f.post("bystander", testURL)
		f.post("hostile", testURL) // renewing the session does not make it this account's
		for i := range 50 {
			f.post("hostile", fmt.Sprintf("https://host%d.example.com", i))
		}
		if got := f.post("bystander", testURL); !isResumed(got) {
			t.Errorf("got %q, want a resumed session", got)
		}
		if size := f.transport.Pool.sessions.size; size > limit*sessionBytesPerConnection {
			t.Errorf("the sessions take %d bytes", size)
		}
	})
}

func TestOversizedSessionIsNotStored(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, func(s *httptest.Server) {
			s.TLS.WrapSession = func(tls.ConnectionState, *tls.SessionState) ([]byte, error) {
				return make([]byte, maxSessionBytes), nil
			}
		})
		f.post("a", testURL)
		if size := f.transport.Pool.sessions.size; size != 0 {
			t.Errorf("the sessions take %d bytes", size)
		}
	})
}

func TestServerThatAbortsResumptionIsReached(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, func(s *httptest.Server) {
			s.TLS.UnwrapSession = func([]byte, tls.ConnectionState) (*tls.SessionState, error) {
				return nil, errors.New("broken")
			}
		})
		f.post("a", testURL)
		time.Sleep(time.Hour)
		f.post("a", testURL)
		f.wantSockets(3, 1)
	})
}
