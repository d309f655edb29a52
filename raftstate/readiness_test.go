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
	s := &shared{fsm: bareFSM(nil), first: make(chan struct{})}
	s.seen.Store(s.fsm)
	r := readiness{state: s, peers: &peers{seen: map[uint16]peer{}},
		replica: &replica{cfg: Config{Logger: slog.New(slog.DiscardHandler)}}}
	for _, look := range []struct {
		member       bool
		leader, here uint64
		want         bool
	}{
		{true, 100, 40, false}, {true, 200, 99, false}, {true, 300, 100, true}, {true, 400, 250, true},
		{false, 500, 300, false}, {true, 500, 300, false}, {true, 600, 500, true}, // removed, and added again
	} {
		r.peers.seen[2] = peer{pong: pong{Led: true, Member: look.member, Command: look.leader}, at: time.Now()}
		s.fsm.index.Store(look.here)
		r.judge()
		if s.ready.Load() != look.want {
			t.Errorf("with %d of %d, member %v: got %v, want %v", look.here, look.leader, look.member, !look.want, look.want)
		}
	}
}

// TestPongOfAnEarlierVersion: during an upgrade, each node understands the answers of those that still run the version before.
func TestPongOfAnEarlierVersion(t *testing.T) {
	t.Parallel()
	var p pong
	if err := json.Unmarshal([]byte(`{"node":2,"leader":2,"caught_up":true,"member":true,"note":"e30="}`), &p); err != nil || !p.Led {
		t.Errorf("got %+v %v", p, err)
	}
}
