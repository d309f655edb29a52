package httpapi

import (
	"net"
	"net/http"
	"net/netip"
	"strings"
	"testing"

	"forebay/httpapi/problem"
)

func TestKeyWithoutTLSIsForbiddenOnlyFromPublicAddress(t *testing.T) {
	const publicIP, ownIP = "192.0.2.1", "192.0.2.2"
	for name, c := range map[string]struct {
		peer      string
		configure func(*Limits)
		isExposed bool
	}{
		"public":      {publicIP, func(*Limits) {}, true},
		"public IPv6": {"2001:db8::1", func(*Limits) {}, true},
		"own address": {ownIP, func(*Limits) {}, false},
		"private":     {"10.0.0.1", func(*Limits) {}, false},
		"Tailscale":   {"100.100.1.1", func(*Limits) {}, false},
		"https URL":   {publicIP, func(l *Limits) { l.HasHTTPSPublicURL = true }, false},
		"proxy": {publicIP, func(l *Limits) {
			l.TrustedProxies = []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24")}
		}, false},
		"beside a proxy": {publicIP, func(l *Limits) {
			l.TrustedProxies = []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8")}
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
				f := newFixture(t, func(cfg *Config) { c.configure(&cfg.Limits) })
				netHTTPRequestCount := f.countNetHTTPRequests()
				f.serve(t)
				resume := f.listener.pause()
				f.listener.defaultSourceIP = net.ParseIP(c.peer)
				f.listener.localIP = net.ParseIP(ownIP)
				resume()

				isForbidden := c.isExposed && !usesTLS(t)
				want := func(usualStatus int, method, target, body string, header ...string) {
					t.Helper()
					// A client's claims about its address and its scheme count for nothing.
					header = append(header, "X-Forwarded-For", "10.0.0.1", "X-Forwarded-Proto", "https")
					rec := f.do(method, target, body, header...)
					hasReason := strings.Contains(rec.Body.String(), "without TLS from the public address "+c.peer) &&
						strings.Contains(rec.Body.String(), `"code":"`+string(problem.Forbidden))
					if isForbidden && (rec.Code != http.StatusForbidden || !hasReason) ||
						!isForbidden && rec.Code != usualStatus {
						t.Errorf("%s %s %q: got %d %s", method, target, header, rec.Code, rec.Body)
					}
				}

				want(http.StatusAccepted, "POST", "/v1/messages", validMessage)
				want(http.StatusUnauthorized, "POST", "/v1/messages", validMessage, "Authorization", "Bearer wrong")
				want(http.StatusNotFound, "GET", "/v1/messages/01900000-0000-7000-8001-000000000000", "")
				if n := netHTTPRequestCount.Load(); n > 0 && !usesVirtualTime(t) {
					t.Errorf("%d requests left the fast path", n)
				}
				want(http.StatusOK, "POST", "/v1/messages/batch", validMessage+"\n", "Content-Type", mediaTypeNDJSON)
				want(http.StatusCreated, "POST", "/v1/keys/rotate", "")
				want(http.StatusOK, "GET", "/v1/event-types", "", "Authorization", "Bearer "+portalKey)
				if n := len(f.wal.allRecords()); isForbidden && n > 0 {
					t.Errorf("%d messages were accepted", n)
				}

				isForbidden = false // these requests have no key, or need none
				want(http.StatusUnauthorized, "POST", "/v1/messages", validMessage, "Authorization", "")
				want(http.StatusOK, "GET", "/readyz", "")
			})
		})
	}
}
