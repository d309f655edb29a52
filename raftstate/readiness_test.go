package raftstate

import (
	"log/slog"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
)

// TestReadyWhileTheGroupGoesOn: a node that was started again is ready once it has what there was when it first heard the leader,
// however much is committed meanwhile.
func TestReadyWhileTheGroupGoesOn(t *testing.T) {
	t.Parallel()
	s := &replicatedState{fsm: bareFSM(nil), firstReady: make(chan struct{})}
	s.visible.Store(s.fsm)
	r := readiness{state: s, peers: &peerSet{byNode: map[uint16]peerInfo{}},
		server: &raftServer{cfg: Config{Logger: slog.New(slog.DiscardHandler)}}}
	for _, look := range []struct {
		member       bool
		leader, here uint64
		want         bool
	}{
		{true, 100, 40, false}, {true, 200, 99, false}, {true, 300, 100, true}, {true, 400, 250, true},
		{false, 500, 300, false}, {true, 500, 300, false}, {true, 600, 500, true}, // removed, and added again
	} {
		r.peers.byNode[2] = peerInfo{pong: pong{IsActiveLeader: true, SenderIsMember: look.member, CommandIndex: look.leader}, lastResponse: time.Now()}
		s.fsm.publishedIndex.Store(look.here)
		r.evaluate()
		if s.ready.Load() != look.want {
			t.Errorf("with %d of %d, member %v: got %v, want %v", look.here, look.leader, look.member, !look.want, look.want)
		}
	}
}

// TestPongOfAnEarlierVersion: during an upgrade, each node understands the answers of those that still run the version before.
func TestPongOfAnEarlierVersion(t *testing.T) {
	t.Parallel()
	var p pong
	if err := json.Unmarshal([]byte(`{"node":2,"leader":2,"caught_up":true,"member":true,"note":"e30="}`), &p); err != nil || !p.IsActiveLeader {
		t.Errorf("got %+v %v", p, err)
	}
}
