package freeport

import (
	"net"
	"testing"
)

// The kernel must not assign a reserved port to another listener or to an outgoing connection.
// While nothing listens on the port, connections to it must be refused. A server must be able to
// listen on the port repeatedly.
func TestReservedPortsAreNotReassigned(t *testing.T) {
	const n = 500
	reservedAddresses := map[string]bool{}
	for range n {
		reservedAddresses[Address(t)] = true
	}
	if len(reservedAddresses) != n {
		t.Errorf("got %d distinct addresses, want %d", len(reservedAddresses), n)
	}
	// There are only about 28,000 ephemeral ports. If the reservations had no effect, the kernel
	// would give dozens of the reserved ports to the listeners in this loop.
	for range 2 * n {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		c, err := net.Dial("tcp", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		if reservedAddresses[l.Addr().String()] || reservedAddresses[c.LocalAddr().String()] {
			t.Errorf("%s or %s was assigned although it is reserved", l.Addr(), c.LocalAddr())
		}
	}
	for address := range reservedAddresses {
		if c, err := net.Dial("tcp", address); err == nil {
			c.Close()
			t.Errorf("a connection to the reserved address %s succeeded", address)
		}
		for range 2 {
			l, err := net.Listen("tcp", address)
			if err != nil {
				t.Errorf("listen on a reserved address: %v", err)
				break
			}
			l.Close()
		}
	}
}

// A server that listens on all addresses cannot start if any of them uses its port. Tests of limits
// per client open thousands of connections from other loopback addresses.
func TestReservedPortsAreNotAssignedOnOtherAddresses(t *testing.T) {
	const n = 500
	isReserved := map[int]bool{}
	for range n {
		isReserved[Port(t)] = true
	}

	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()

	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}
	for range 2 * n {
		client, err := dialer.Dial("tcp", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		server, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}

		if isReserved[client.LocalAddr().(*net.TCPAddr).Port] {
			t.Errorf("%s was assigned although its port is reserved", client.LocalAddr())
		}
		server.Close()
		client.Close()
	}
}
