package sinktest

import (
	"testing"

	"forebay/appliance/testenv/sim"
	"forebay/sink"
)

// Network returns the network for a store or channel under test: a host of tb's simulation, or
// nil, which selects the real network, if tb is not in a simulation.
func Network(tb testing.TB) sink.Network {
	if network := sim.NetworkOf(tb); network != nil {
		return network.Host("node")
	}
	return nil
}

// Resolver returns a resolver for a channel under test. The channel then connects through [Network].
func Resolver(tb testing.TB) *sink.Resolver { return &sink.Resolver{Network: Network(tb)} }
