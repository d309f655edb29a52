package raftstate

import (
	"errors"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
)

// countFailedSends counts two kinds of errors in the log output of this node's Raft instance:
// failures to send entries, and failures to send a heartbeat.
func (node *testNode) countFailedSends() (appendEntriesFailures, heartbeatFailures int) {
	text := node.logOutput()
	return strings.Count(text, "failed to appendEntries to"), strings.Count(text, "failed to heartbeat to")
}

// failuresBeforeLongBackoff is how many consecutive sends may fail before Raft's backoff exceeds
// 640 ms. After n failures, the backoff is 10 ms · 2^(n-2).
const failuresBeforeLongBackoff = 8

// Raft doubles its backoff after each failure to send entries, up to a maximum of ten seconds. A
// node that becomes reachable again receives nothing until the backoff ends. To keep the backoff
// short, the leader must stop retrying while the node is unreachable.
func TestLeaderStopsSendingToUnreachableNode(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		stoppedNodeID := c.follower()
		leader := c.nodes[c.leader()]
		failedSendsAtStart, _ := leader.countFailedSends()
		t.Logf("%d sends failed during bootstrap", failedSendsAtStart)
		c.stop(stoppedNodeID)
		mustCreateAccount(t, leader, "while-it-is-away")
		// Wait until the leader has stopped trying to send entries. That is the case once
		// quietHeartbeats heartbeats have failed with no failed AppendEntries call in between. Raft
		// retries a heartbeat about twice a second, so those heartbeats span well over two seconds.
		const quietHeartbeats = 10
		failedEntrySends, failedHeartbeats := 0, 0
		eventually(t, "heartbeats keep failing while no entries are sent", func() bool {
			failedEntrySendsNow, failedHeartbeatsNow := leader.countFailedSends()
			if failedEntrySendsNow > failedEntrySends {
				failedEntrySends, failedHeartbeats = failedEntrySendsNow, failedHeartbeatsNow
			}
			return failedHeartbeatsNow >= failedHeartbeats+quietHeartbeats
		})
		if failedEntrySends-failedSendsAtStart > failuresBeforeLongBackoff {
			t.Errorf("%d sends failed before the pause, enough for Raft's own backoff to explain it",
				failedEntrySends-failedSendsAtStart)
		}
		if !leader.peers.isUnreachable(stoppedNodeID) {
			t.Error("the leader has not marked the stopped node unreachable")
		}
		start := time.Now()
		c.start(stoppedNodeID).waitUntilReady(t)
		t.Logf("%d failed sends while the node was down; ready %v after its restart",
			failedEntrySends, time.Since(start).Round(time.Millisecond))
		c.waitForSameState()
	})
}

// A send to an unreachable node blocks. It must unblock when the node becomes reachable again, when
// the node is removed from the cluster, or when the Raft term ends.
func TestBlockedRaftRPCReturnsOnReconnectTermChangeOrPeerRemoval(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		stoppedNode := c.follower()
		leader := c.nodes[c.leader()]
		eventually(t, "the leader records a successful heartbeat", func() bool {
			return leader.peers.infoFor(stoppedNode).heartbeatOK
		})
		sendCount := 0
		send := func(term uint64) error {
			return (&transport{peers: leader.peers}).sendWhenReachable(stoppedNode, term, func() error {
				sendCount++
				return nil
			})
		}
		term := leader.raft.CurrentTerm()
		if err := send(term); err != nil || sendCount != 1 {
			t.Fatalf("reachable node: got %d sends, %v, want 1 send", sendCount, err)
		}
		c.stop(stoppedNode)
		eventually(t, "the leader marks the node unreachable", func() bool {
			return leader.peers.isUnreachable(stoppedNode)
		})
		if err := send(term - 1); !errors.Is(err, errReplicationAbandoned) {
			t.Errorf("past term: got %v, want errReplicationAbandoned", err)
		}
		result := make(chan error, 1)
		go func() { result <- send(term) }()
		c.start(stoppedNode).waitUntilReady(t)
		if err := <-result; err != nil || sendCount != 2 {
			t.Errorf("restarted node: got %d sends, %v, want 2 sends", sendCount, err)
		}
		c.stop(stoppedNode)
		eventually(t, "the leader marks the node unreachable again", func() bool {
			return leader.peers.isUnreachable(stoppedNode)
		})
		go func() { result <- send(term) }()
		if err := leader.RemoveMember(t.Context(), stoppedNode); err != nil {
			t.Fatalf("remove: %v", err)
		}
		if err := <-result; !errors.Is(err, errReplicationAbandoned) || sendCount != 2 {
			t.Errorf("removed node: got %d sends, %v, want 2 sends and errReplicationAbandoned", sendCount, err)
		}
	})
}

// A node may be too busy to respond to pings. As long as it responds to Raft's heartbeats, the
// leader keeps sending it Raft log entries.
func TestNodeThatRespondsToHeartbeatsIsReachable(t *testing.T) {
	p := &peerSet{byNode: map[uint16]peerInfo{}}
	p.byNode[2] = peerInfo{pingErr: errRaftTimeout}
	for _, heartbeatOK := range []bool{false, true, false} {
		p.recordHeartbeat(2, heartbeatOK)
		if unreachable := p.isUnreachable(2); unreachable == heartbeatOK {
			t.Errorf("pings fail and heartbeatOK is %v: got unreachable %v, want the opposite",
				heartbeatOK, unreachable)
		}
	}
}
