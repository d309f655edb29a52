package httpapi

import (
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
)

// address returns the address that a request comes from. Each proxy adds the address that has
// connected to it. So the list is read from its end, as long as a trusted proxy has written it:
// anybody could have made up the rest.
func (l *Limits) address(r *http.Request) (at netip.Addr, ok bool) {
	if at, ok = addressOf(r.RemoteAddr); !ok {
		return at, false
	}
	for _, text := range slices.Backward(forwardedFor(r.Header)) {
		if !l.IsTrustedProxy(at) {
			break
		}
		before, ok := addressOf(text)
		if !ok { // "unknown", or a name in place of the address
			break
		}
		at = before
	}
	return at, true
}

func (l *Limits) client(r *http.Request) string {
	if at, ok := l.address(r); ok {
		return at.String()
	}
	return r.RemoteAddr
}

// forwardedFor lists the addresses in X-Forwarded-For or, without it, in Forwarded (RFC 7239).
func forwardedFor(h http.Header) (list []string) {
	if lines := h["X-Forwarded-For"]; len(lines) > 0 {
		return strings.Split(strings.Join(lines, ","), ",")
	}
	lines := h["Forwarded"]
	if len(lines) == 0 {
		return nil
	}
	for hop := range strings.SplitSeq(strings.Join(lines, ","), ",") {
		node := ""
		for pair := range strings.SplitSeq(hop, ";") {
			name, value, _ := strings.Cut(strings.TrimSpace(pair), "=")
			if strings.EqualFold(name, "for") {
				node = strings.Trim(value, `"`)
			}
		}
		list = append(list, node)
	}
	return list
}

// addressOf reads an address, which may have a port and brackets.
func addressOf(text string) (netip.Addr, bool) {
	text = strings.TrimSpace(text)
	if host, _, err := net.SplitHostPort(text); err == nil {
		text = host
	}
	at, err := netip.ParseAddr(strings.TrimSuffix(strings.TrimPrefix(text, "["), "]"))
	return at.Unmap().WithZone(""), err == nil
}
