package httpapi

import (
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
)

// clientIP returns the address that a request comes from. Each proxy adds the address that has
// connected to it. So the list is read from its end, as long as a trusted proxy has written it:
// anybody could have made up the rest.
func (l *Limits) clientIP(r *http.Request) (addr netip.Addr, ok bool) {
	if addr, ok = parseIP(r.RemoteAddr); !ok {
		return addr, false
	}
	for _, text := range slices.Backward(forwardedFor(r.Header)) {
		if !l.IsTrustedProxy(addr) {
			break
		}
		previousHop, ok := parseIP(text)
		if !ok { // "unknown", or a name in place of the address
			break
		}
		addr = previousHop
	}
	return addr, true
}

func (l *Limits) clientIPString(r *http.Request) string {
	if addr, ok := l.clientIP(r); ok {
		return addr.String()
	}
	return r.RemoteAddr
}

// forwardedFor lists the addresses in X-Forwarded-For or, without it, in Forwarded (RFC 7239).
func forwardedFor(h http.Header) (addrs []string) {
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
		addrs = append(addrs, node)
	}
	return addrs
}

// parseIP reads an address, which may have a port and brackets.
func parseIP(text string) (netip.Addr, bool) {
	text = strings.TrimSpace(text)
	if host, _, err := net.SplitHostPort(text); err == nil {
		text = host
	}
	addr, err := netip.ParseAddr(strings.TrimSuffix(strings.TrimPrefix(text, "["), "]"))
	return addr.Unmap().WithZone(""), err == nil
}
