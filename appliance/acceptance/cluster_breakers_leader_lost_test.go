package acceptance

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/raftstate/gate"
	"forebay/sink/sinktest"
)

// hostOutage is three machines and a service that fails, with a breaker for it in the group.
type hostOutage struct {
	*threeMachines
	host *moody
	key  string
	sent map[string]int // messages, and the nodes that took them
}

func startHostOutage(t *testing.T) *hostOutage {
	const port = 8000
	token := filepath.Join(t.TempDir(), "token")
	must(t, "write the token", os.WriteFile(token, []byte("token"), 0o600))
	w := startThreeMachines(t, "FOREBAY_CHANNELS_WHATSAPP_ENABLED=true", fmt.Sprintf("FOREBAY_CHANNELS_WHATSAPP_BASE_URL=http://%s:%d", appliancetest.AddressOf(4), port),
		"FOREBAY_CHANNELS_WHATSAPP_PHONE_NUMBER_ID="+sinktest.WhatsAppNumber, "FOREBAY_CHANNELS_WHATSAPP_ACCESS_TOKEN_FILE="+token,
		"FOREBAY_CIRCUIT_BREAKER_FAILURE_THRESHOLD=3", "FOREBAY_CIRCUIT_BREAKER_RECOVERY_TIME=500ms", "FOREBAY_CIRCUIT_BREAKER_TIMEOUT=5s",
		// However often a message was the probe, its next attempt is due soon.
		"FOREBAY_DELIVERY_BASE_DELAY=20ms", "FOREBAY_DELIVERY_MAX_DELAY=1s")
	return &hostOutage{threeMachines: w, host: newMoodyAt(t, w.net.Listen(4, port)), key: w.key("acme", "test"), sent: map[string]int{}}
}

// send has each of these nodes take a message for the server.
func (o *hostOutage) send(nodes ...int) {
	o.Helper()
	for _, n := range nodes {
		body := fmt.Sprintf(`{"channel":"whatsapp","to":%q,"body":"b"}`, number(len(o.sent)))
		node := o.nodes[n].AsNode()
		node.Key = o.key
		appliancetest.Eventually(o, time.Minute, fmt.Sprintf("node %d takes a message", n), func() bool {
			status, a := node.Submit(body)
			if status == http.StatusAccepted {
				o.sent[a.ID] = n
			}
			return status == http.StatusAccepted
		})
	}
}

// breaker is the server's as a node has it.
func (o *hostOutage) breaker(n int) gate.Status {
	c := o.nodes[n].Admin()
	defer c.Close()
	ctx, cancel := context.WithTimeout(o.Context(), 5*time.Second)
	defer cancel()
	list, err := c.Breakers(ctx)
	if err != nil {
		return gate.Status{Reason: err.Error()}
	}
	for _, b := range list {
		if b.Name == "whatsapp" {
			return b
		}
	}
	return gate.Status{State: "closed"}
}

// agree waits until these nodes have the breaker in a state; until then more is sent.
func (o *hostOutage) agree(state string, nodes ...int) {
	o.Helper()
	began := time.Now()
	var said string
	defer func() {
		if o.Failed() {
			o.Logf("the breaker:%s", said)
		}
	}()
	appliancetest.Eventually(o, time.Minute, fmt.Sprintf("nodes %d have the breaker %s", nodes, state), func() bool {
		o.send(nodes...)
		all := true
		said = ""
		for _, n := range nodes {
			b := o.breaker(n)
			said += fmt.Sprintf(" %d:%s%v", n, b.State, b.OpenOn)
			all = all && string(b.State) == state
		}
		return all
	})
	o.Logf("nodes %d have the breaker %s after %v", nodes, state, time.Since(began).Round(time.Millisecond))
}

// delivered waits until the server has what these nodes took.
func (o *hostOutage) delivered(nodes ...int) {
	o.Helper()
	began := time.Now()
	defer func() {
		o.Logf("all messages of nodes %d delivered after %v", nodes, time.Since(began).Round(time.Millisecond))
	}()
	appliancetest.Eventually(o, time.Minute, fmt.Sprintf("the server has all messages of nodes %d", nodes), func() bool {
		o.host.mu.Lock()
		defer o.host.mu.Unlock()
		for id, from := range o.sent {
			for _, n := range nodes {
				if n == from && o.host.taken[id] == 0 {
					return false
				}
			}
		}
		return true
	})
}

// probed waits until the server is called while the breaker is open for these nodes.
func (o *hostOutage) probed(nodes ...int) {
	o.Helper()
	o.agree("open", nodes...)
	before := o.host.seen()
	appliancetest.Eventually(o, time.Minute, "the server is probed", func() bool { return o.host.seen() > before })
}

// TestClusterBreakerFaults opens a breaker by real failures of a service,
// and takes the leader away, by a kill and by the network. Whoever is together agrees; a
// node that is alone goes on by itself. It needs root.
func TestClusterBreakerFaults(t *testing.T) {
	t.Parallel()
	o := startHostOutage(t)
	o.send(1, 2, 3)
	o.delivered(1, 2, 3)
	o.host.fails(1, 2, 3)
	o.probed(1, 2, 3)
	o.sameState(`"account":"acme"`, `"holdings"`)

	// The leader dies while it is open: the others have it so, and go on probing.
	killed := o.leader()
	left := others(killed)
	o.nodes[killed].Kill()
	o.probed(left...)
	o.host.fails()
	o.agree("closed", left...)
	o.delivered(left...)
	o.nodes[killed].Spawn()
	o.nodes[killed].AwaitReady(time.Minute)
	o.agree("closed", 1, 2, 3)
	o.delivered(killed)

	// The leader is cut off from the others, and not from the server.
	alone := o.leader()
	for _, n := range others(alone) {
		o.net.Cut(alone, n)
		o.net.Cut(n, alone)
	}
	appliancetest.Eventually(t, time.Minute, "the node is without a leader", func() bool { s := o.status(alone); return s.Role != "" && s.Leader == 0 })
	o.host.fails(1, 2, 3)
	appliancetest.Eventually(t, time.Minute, "it opens its breaker by itself", func() bool {
		o.send(alone)
		return o.breaker(alone).State == "open"
	})
	o.agree("open", others(alone)...)
	o.host.fails()
	o.delivered(alone)
	o.agree("closed", others(alone)...)
	if s, b := o.status(alone), o.breaker(alone); s.Leader != 0 || b.State != "closed" {
		t.Errorf("node %d has leader %d and the breaker %s, want it closed by its own probe, without a leader", alone, s.Leader, b.State)
	}
	o.healthy()
	o.agree("closed", 1, 2, 3)
	o.delivered(1, 2, 3)
	o.sameState(`"account":"acme"`, `"holdings"`)
}
