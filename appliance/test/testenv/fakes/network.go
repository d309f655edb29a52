package fakes

import (
	"testing"

	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/sink/outbound"
)

// Network returns the network for a store or channel under test. If tb runs in a simulation, the
// result is a host of the simulated network. Otherwise the result is nil, which selects the real
// network.
func Network(tb testing.TB) sink.Network {
	if network := sim.NetworkOf(tb); network != nil {
		return network.Host("node")
	}
	return nil
}

// Resolver returns a resolver for a channel under test. The channel then connects through
// [Network].
func Resolver(tb testing.TB) *outbound.Resolver { return &outbound.Resolver{Network: Network(tb)} }
