//go:build system

package guarantees

import (
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/proxytest"
)

// For each shared resource, one tenant uses the resource as heavily as it is allowed to. Another
// tenant's messages must still arrive within seconds.
func TestNoisyNeighborsDoNotDelayOtherTenants(t *testing.T) {
	h := appliancetest.NewNoisyNeighborHarness(t)
	for _, n := range appliancetest.NoisyNeighbors {
		t.Run(n.Name, func(t *testing.T) { checkVictimIsServed(t, h, n) })
	}
}

func checkVictimIsServed(t *testing.T, h *appliancetest.NoisyNeighborHarness, n appliancetest.NoisyNeighbor) {
	h.StartNeighbor(t, n)
	criticalLatencies, normalLatencies := h.MeasureLatency(t, n.UsesEmail, 3)
	if slowest := max(criticalLatencies[2], normalLatencies[2]); slowest > 15*time.Second {
		t.Errorf("a message took %v", slowest)
	}
	t.Logf("critical %v, normal %v", criticalLatencies[2], normalLatencies[2])
}

// The harness's node has a hundredth of the default http.max_connections, so the proxies get a
// hundredth of their limits too.
const proxyScale = 100

// neighborsThatHoldConnections take all connections of a proxy that has no limit for an address.
var neighborsThatHoldConnections = []string{"connections-incomplete-requests", "connections-unread-responses"}

func TestNoisyNeighborsBehindProxiesDoNotDelayOtherTenants(t *testing.T) {
	for _, config := range proxytest.Published(t) {
		t.Run(config.Name, func(t *testing.T) {
			h := appliancetest.NewNoisyNeighborHarness(t)
			for _, n := range appliancetest.NoisyNeighbors {
				if abusesDelivery := n.UsesEmail || strings.HasPrefix(n.Name, "delivery-"); abusesDelivery {
					continue
				}
				t.Run(n.Name, func(t *testing.T) {
					h := startScaledProxy(t, h, config, n)
					if config.Has(proxytest.RunsOutOfConns) && slices.Contains(neighborsThatHoldConnections, n.Name) {
						checkVictimIsLockedOut(t, h, n)
						return
					}
					checkVictimIsServed(t, h, n)
				})
			}
		})
	}

	t.Run("control: HAProxy without the limit for an address", func(t *testing.T) {
		config := proxytest.HAProxy(t).Replace(t, "tcp-request connection reject", "#")
		n := appliancetest.NoisyNeighbors[0]
		h := startScaledProxy(t, appliancetest.NewNoisyNeighborHarness(t), config, n)
		checkVictimIsLockedOut(t, h, n)
	})
}

// startScaledProxy gives a neighbor that attacks with connections a public address. The others stay
// exempt from HAProxy's limits, which would keep most of their load from the node.
func startScaledProxy(
	t *testing.T, h *appliancetest.NoisyNeighborHarness, config proxytest.Config, n appliancetest.NoisyNeighbor,
) *appliancetest.NoisyNeighborHarness {
	if config.Program == "haproxy" && strings.HasPrefix(n.Name, "connections-") {
		config = config.WithClientAddress(t, appliancetest.NeighborAddress, "203.0.113.1")
	}
	proxy := config.ScaleDown(t, proxyScale).Start(t, proxytest.Node{URL: h.URL, OpsURL: h.OpsURL})
	return h.Behind(proxy.URL)
}

// checkVictimIsLockedOut starts the neighbor again until the victim fails. Once may not suffice,
// because a full nginx closes connections whose first byte it has not read yet, and a neighbor does
// not replace them.
func checkVictimIsLockedOut(t *testing.T, h *appliancetest.NoisyNeighborHarness, n appliancetest.NoisyNeighbor) {
	victim, message := h.Victim(), map[string]any{"channel": "archive", "body": "x"}
	if victim.TrySubmit(message) == "" {
		t.Fatal("the victim fails even without the neighbor")
	}

	victim.Client.Timeout = 2 * time.Second
	appliancetest.Eventually(t, time.Minute, "the victim is locked out", func() bool {
		h.StartNeighbor(t, n)
		return victim.TrySubmit(message) == ""
	})
}
