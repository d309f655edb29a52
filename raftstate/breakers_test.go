package raftstate

import (
	"runtime"
	"slices"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/breaker"
)

// A breaker that was forced open must stay open throughout a restart, even while Raft replays older
// commands that closed it.
func TestForcedBreakerStaysOpenDuringReplay(t *testing.T) {
	t.Parallel()
	for name, snapshotCount := range map[string]int{"log only": 0, "snapshot and log": 1, "snapshots only": 2} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				dir := t.TempDir()
				node := startNode(t, dir).waitUntilReady(t)
				force := func(modes ...breaker.OverrideMode) {
					for _, mode := range modes {
						if err := node.ForceBreaker(t.Context(), "email", mode, "test"); err != nil {
							t.Fatalf("force breaker to %s: %v", mode, err)
						}
					}
				}
				snapshotIfAtLeast := func(minSnapshots int) {
					if snapshotCount < minSnapshots {
						return
					}
					if err := node.Snapshot(t.Context()); err != nil {
						t.Fatalf("snapshot: %v", err)
					}
				}
				force(breaker.ForcedOpen, breaker.NoOverride)
				snapshotIfAtLeast(1)
				force(breaker.ForcedOpen, breaker.ForcedClosed, breaker.NoOverride, breaker.ForcedOpen)
				snapshotIfAtLeast(2)
				node.stop()

				restartedNode := startNode(t, dir)
				eventually(t, "the node is ready", func() bool {
					// Replaying the Raft log takes no virtual time. To observe the breaker during
					// the replay, check it many times without letting the clock advance.
					for range 1000 {
						ready := restartedNode.ready.Load()
						if phase := restartedNode.Breakers.Status("email").State; phase != breaker.StateOpen {
							t.Fatalf("ready=%v: got breaker state %v, want open", ready, phase)
						}
						if ready {
							return true
						}
						runtime.Gosched()
					}
					return false
				})
			})
		})
	}
}

// A node that restarts without a quorum keeps its last known breaker states until it has caught up
// with the other nodes. It then notifies its subscribers of each breaker whose state has changed in
// the meantime.
func TestRestartedNodeUpdatesBreakersAfterCatchingUp(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		stoppedNodeID := c.follower()
		leader := c.nodes[c.leader()]
		force := func(service string, mode breaker.OverrideMode) {
			t.Helper()
			if err := leader.ForceBreaker(t.Context(), service, mode, "test"); err != nil {
				t.Fatalf("force %s %s: %v", service, mode, err)
			}
		}
		force("email", breaker.ForcedOpen)
		eventually(t, "the follower has applied the override", func() bool {
			return isForcedOpen(c.nodes[stoppedNodeID], "email")
		})
		c.stop(stoppedNodeID)
		force("email", breaker.NoOverride)
		force("whatsapp", breaker.ForcedOpen)
		var otherNodeIDs []uint16
		for n := range c.nodes {
			otherNodeIDs = append(otherNodeIDs, n)
		}
		for _, n := range otherNodeIDs {
			c.stop(n)
		}

		restartedNode := c.start(stoppedNodeID)
		notified := make(chan struct{}, 99)
		defer restartedNode.Breakers.Subscribe(func(service string) {
			if service == "email" {
				notified <- struct{}{}
			}
		})()
		want := func(when string, wantEmailOpen, wantWhatsAppOpen bool) {
			t.Helper()
			if e, w := isForcedOpen(restartedNode, "email"),
				isForcedOpen(restartedNode, "whatsapp"); e != wantEmailOpen || w != wantWhatsAppOpen {
				t.Errorf("%s: got forced open email=%v whatsapp=%v, want %v and %v",
					when, e, w, wantEmailOpen, wantWhatsAppOpen)
			}
		}
		want("without a quorum", true, false)
		c.startAll(otherNodeIDs...)
		restartedNode.waitUntilReady(t)
		want("after catching up", false, true)
		select {
		case <-notified:
		case <-time.After(waitTimeout):
			t.Error("the subscriber was not notified that the email breaker has closed")
		}
	})
}

func isForcedOpen(node *testNode, service string) bool {
	return node.Breakers.Status(service).ForcedState == breaker.ForcedOpen
}

// When a circuit breaker trips on one node, all nodes must report the breaker as open within half a
// second. The breaker must still be open after all nodes restart, even before there is a leader.
func TestTrippedBreakerIsReplicatedAndSurvivesRestart(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		for _, node := range c.nodes {
			node.waitUntilReady(t)
		}
		start := time.Now()
		for range 5 {
			permit, ok := c.nodes[2].Breakers.Allow("email")
			if !ok {
				t.Fatal("the breaker rejected a request before reaching its threshold")
			}
			permit.Done(breaker.OutcomeFailure, "connection refused")
		}
		wantOpenOnAllNodes := func(when string) {
			t.Helper()
			for _, node := range c.nodes {
				eventually(t, when, func() bool {
					s := node.Breakers.Status("email")
					return s.Reason == "connection refused" && slices.Equal(s.OpenOnNodes, []uint16{2})
				})
			}
		}
		wantOpenOnAllNodes("all nodes see the open breaker")
		if elapsed := time.Since(start); elapsed > time.Second/2 {
			t.Errorf("replication took %v, want at most 500ms", elapsed)
		}
		for n := range uint16(3) {
			c.stop(n + 1)
		}
		restarted := c.start(2)
		if s := restarted.Breakers.Status("email"); s.State != breaker.StateOpen {
			t.Errorf("node 2 after its restart: got %+v, want an open breaker", s)
		}
		c.startAll(1, 3)
		wantOpenOnAllNodes("all nodes see the open breaker after a restart")
	})
}
