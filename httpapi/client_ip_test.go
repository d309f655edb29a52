package httpapi

import (
	"net/http"
	"net/netip"
	"testing"
)

// The client IP is the address that the outermost trusted proxy reports. Header entries from anyone
// else are ignored.
func TestClientIPTrustsOnlyConfiguredProxies(t *testing.T) {
	t.Parallel()
	var l Limits
	l.TrustedProxies = []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8"), netip.MustParsePrefix("2001:db8:1::/48")}
	for _, test := range []struct {
		remote, header, value, want string
	}{
		{"192.0.2.1:4000", "", "", "192.0.2.1"},
		{"192.0.2.1:4000", "X-Forwarded-For", "198.51.100.7", "192.0.2.1"}, // the peer is not a trusted proxy
		{"10.0.0.1:4000", "", "", "10.0.0.1"},
		{"10.0.0.1:4000", "X-Forwarded-For", "198.51.100.7", "198.51.100.7"},
		// The client forged the entry 1.1.1.1, which must be ignored.
		{"10.0.0.1:4000", "X-Forwarded-For", "1.1.1.1, 198.51.100.7, 10.0.0.2", "198.51.100.7"},
		{"10.0.0.1:4000", "X-Forwarded-For", "198.51.100.7:5555", "198.51.100.7"},
		{"10.0.0.1:4000", "X-Forwarded-For", "2001:db8::7", "2001:db8::7"},
		{"10.0.0.1:4000", "X-Forwarded-For", "unknown", "10.0.0.1"},
		{"10.0.0.1:4000", "X-Forwarded-For", "", "10.0.0.1"},
		{"[2001:db8:1::5]:4000", "Forwarded", `for=1.1.1.1, for="[2001:db8::7]:4711";proto=https`, "2001:db8::7"},
		{"[::ffff:10.0.0.1]:4000", "Forwarded", "proto=http;For=198.51.100.7;by=10.0.0.1", "198.51.100.7"},
		{"10.0.0.1:4000", "Forwarded", "for=_hidden", "10.0.0.1"},
		{"10.0.0.1:4000", "Forwarded", "for=198.51.100.7, proto=https", "10.0.0.1"},
	} {
		r := &http.Request{RemoteAddr: test.remote, Header: http.Header{}}
		if test.header != "" {
			r.Header[test.header] = []string{test.value}
		}
		if got := l.clientIPString(r); got != test.want {
			t.Errorf("%s with %s: %s: got %s, want %s", test.remote, test.header, test.value, got, test.want)
		}
	}
}
