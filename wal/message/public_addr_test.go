package message

import (
	"net"
	"net/netip"
	"strings"
	"testing"
)

// connTo is a connection from the address 192.0.2.9.
type connTo struct {
	net.Conn
	remote net.Addr
}

func (c connTo) RemoteAddr() net.Addr { return c.remote }
func (connTo) LocalAddr() net.Addr    { return &net.TCPAddr{IP: net.ParseIP("192.0.2.9")} }

func TestOnlyAddressesBeyondPrivateNetworksArePublic(t *testing.T) {
	for want, addresses := range map[bool]string{
		true: "192.0.2.1 ::ffff:192.0.2.1 2001:db8::1 64:ff9b::c000:201 172.32.0.1 100.128.0.1 198.20.0.1",
		false: "127.0.0.1 127.8.8.8 ::1 10.0.0.1 ::ffff:10.0.0.1 172.31.0.1 192.168.0.1 100.64.0.1 100.127.255.1 " +
			"169.254.1.1 fe80::1%eth0 fd7a:115c:a1e0::1 fec0::1%eth0 198.19.0.1 240.0.0.1 0.0.0.0 " +
			"192.0.2.9 ::ffff:192.0.2.9",
	} {
		for address := range strings.FieldsSeq(addresses) {
			addr := netip.MustParseAddr(address)
			ip, got := PublicIP(connTo{remote: net.TCPAddrFromAddrPort(netip.AddrPortFrom(addr, 443))})
			if got != want || (want && ip != addr.Unmap()) || (!want && ip.IsValid()) {
				t.Errorf("%s: got %v, %v, want %v", address, ip, got, want)
			}
		}
	}
	if _, isPublic := PublicIP(connTo{remote: &net.UnixAddr{Net: "unix", Name: "/run/socket"}}); isPublic {
		t.Error("a Unix socket is public")
	}
}
