package alerting

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"syscall"
	"time"

	"forebay/appliance/test/testenv/sim"
)

// fault is why a webhook does not reach its receiver.
type fault int

const (
	noFault fault = iota
	noSuchHost
	connectionRefused
	packetsDropped
	neverResponds
	respondsWithError
)

// The receiver with the number N has the domain receiverN.test and the address 127.1.0.N.
const receiverDomainFormat = "receiver%d.test"

var receiverAddresses = netip.MustParsePrefix("127.1.0.0/24")

// faultOf returns what keeps webhooks from a receiver now.
func (r *run) faultOf(receiver int) fault {
	s := r.situation.receivers
	switch {
	case r.isActive() && receiver >= s.count-s.affected:
		return s.fault
	case receiver < s.dead: // in all the ways that a receiver can be
		return noSuchHost + fault(receiver)%respondsWithError
	}
	return noFault
}

// faultyNetwork applies the receivers' faults to the node's lookups and connections.
type faultyNetwork struct {
	sim.Host
	run *run
}

func (n faultyNetwork) LookupNetIP(_ context.Context, _, host string) ([]netip.Addr, error) {
	var receiver int
	_, err := fmt.Sscanf(host, receiverDomainFormat, &receiver)
	if err != nil || n.run.faultOf(receiver) == noSuchHost {
		return nil, &net.DNSError{Err: "no such host", Name: host, IsNotFound: true}
	}
	return []netip.Addr{netip.AddrFrom4([4]byte{127, 1, 0, byte(receiver)})}, nil
}

func (n faultyNetwork) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	if addr := netip.MustParseAddrPort(address).Addr(); receiverAddresses.Contains(addr) {
		switch n.run.faultOf(int(addr.As4()[3])) {
		case connectionRefused:
			return nil, &net.OpError{Op: "dial", Net: network, Err: syscall.ECONNREFUSED}
		case packetsDropped:
			<-ctx.Done()
		}
	}
	return n.Host.DialContext(ctx, network, address)
}

// serveReceivers serves all receivers. One that works still fails 1 % of the requests.
func (r *run) serveReceivers(w http.ResponseWriter, req *http.Request) {
	body, _ := io.ReadAll(req.Body)
	m, rng := r.beginAttempt(string(body))
	time.Sleep(latency(rng))
	// How long the node keeps a connection after a change in DNS does not depend on the seed.
	w.Header().Set("Connection", "close")
	switch f := r.faultOf(m.receiver); {
	case f == packetsDropped, f == neverResponds:
		<-req.Context().Done()
	case f == respondsWithError, rng.Float64() < 0.01:
		w.WriteHeader(http.StatusInternalServerError)
	}
}
