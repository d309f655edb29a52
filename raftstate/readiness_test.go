package raftstate

import (
	"log/slog"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/raftstate/storage"
)

// When a restarted node first contacts the leader, it notes the leader's Raft index. The node is
// ready once it has reached that index. Entries that are committed later must not delay readiness.
func TestNodeBecomesReadyUnderContinuousLoad(t *testing.T) {
	t.Parallel()
	s := &replicatedState{fsm: newTestFSM(nil), firstReadySignal: make(chan struct{})}
	s.fsmForReads.Store(s.fsm)
	r := readinessTracker{state: s, peers: &peerSet{byNode: map[uint16]peerInfo{}},
		server: &raftServer{cfg: Config{Logger: slog.New(slog.DiscardHandler)}}}
	r.peers.server, r.server.raftStorage = r.server, &storage.Storage{}
	for _, step := range []struct {
		isMember                bool
		leaderIndex, localIndex uint64
		want                    bool
	}{
		{true, 100, 40, false}, {true, 200, 99, false}, {true, 300, 100, true}, {true, 400, 250, true},
		// The node is removed from the cluster, and then added again.
		{false, 500, 300, false}, {true, 500, 300, false}, {true, 600, 500, true},
	} {
		r.peers.byNode[2] = peerInfo{
			pingResponse: pingResponse{
				IsActiveLeader: true, PingSenderIsMember: step.isMember, LastAppliedCommandIndex: step.leaderIndex,
				PingSentAt: time.Now(),
			}, lastResponseAt: time.Now(),
		}
		s.fsm.lockFreeCommandIndex.Store(step.localIndex)
		r.reevaluateReadiness()
		if s.ready.Load() != step.want {
			t.Errorf("local index %d, leader index %d, member %v: got ready %v, want %v",
				step.localIndex, step.leaderIndex, step.isMember, !step.want, step.want)
		}
	}
	// The last ping response precedes this removal, so that response must not undo the removal.
	if _, err := r.handleRemoval(t.Context(), 2, nil); err != nil {
		t.Fatal(err)
	}
	s.fsm.lockFreeCommandIndex.Store(600)
	if r.reevaluateReadiness(); s.ready.Load() {
		t.Error("a ping response from before the removal made the node ready")
	}
}

// During a rolling upgrade, a node must be able to decode the ping responses of nodes that still
// run the previous version.
func TestPingResponseFromPreviousVersionIsDecoded(t *testing.T) {
	t.Parallel()
	var p pingResponse
	if err := json.Unmarshal([]byte(`{"node":2,"leader":2,"active_leader":true,"member":true,"note":"e30="}`),
		&p); err != nil || !p.IsActiveLeader {
		t.Errorf("got %+v, %v, want an active leader", p, err)
	}
}
