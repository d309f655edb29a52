package limiter

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"testing"
)

// TestRulesStayAsTheyWere: the same commands come to the same state as in every
// program that writes this version of them. With another sum, nodes of two programs
// would come to different states while a cluster is brought up to date: what decides
// otherwise needs another raftstate.maxCommandVersion.
func TestRulesStayAsTheyWere(t *testing.T) {
	t.Parallel()
	const want = "8980787bfeea0c62"
	if got := stateAfterHistory(t); got != want {
		t.Errorf("the state's sum is %s, want %s", got, want)
	}
}

// stateAfterHistory is the sum of what three nodes bring about that ask for what
// they need of five accounts, whose plans change meanwhile.
func stateAfterHistory(t *testing.T) string {
	t.Helper()
	const accounts, steps = 5, 5000
	rng := rand.New(rand.NewPCG(1, 2))
	s, now := NewState(), int64(0)
	plans := func(account string) (Limits, bool) {
		l := Limits{Rate: 60, Burst: 20, Concurrent: 6}
		if now/40_000%2 == 1 {
			l = Limits{Rate: 25, Burst: 8, Concurrent: 2}
		}
		return l, account != "account-4" || now < 200_000
	}
	var held [4][accounts]int64
	var sessions [4]uint64
	start := func(node int) {
		sessions[node]++
		held[node] = [accounts]int64{}
		req := Request{Node: uint16(node), Session: sessions[node]}
		s.Apply(now, ofThree(req), plans)
	}
	for node := 1; node <= 3; node++ {
		start(node)
	}
	for step := range steps {
		now += rng.Int64N(300)
		node, asked := 1+rng.IntN(3), rng.IntN(accounts)
		if rng.IntN(200) == 0 {
			start(node)
		}
		h := &held[node][asked]
		spent := rng.Int64N(*h + 1)
		*h -= spent
		e := Report{Account: fmt.Sprint("account-", asked), Spent: spent, Held: *h, Needed: rng.Int64N(3), Prefetch: rng.Int64N(5),
			InFlight: rng.Int64N(3)}
		e.WantedSlots = e.InFlight + rng.Int64N(3)
		req := Request{Node: uint16(node), Session: sessions[node], Seq: uint64(step + 1), Reports: []Report{e}}
		resp, _ := s.Apply(now, ofThree(req), plans)
		*h += resp.Grants[0].Tokens
	}
	for _, n := range s.Sessions {
		n.LastResponse = Response{} // which is the leader's to give
	}
	text := stateBytes(s)
	if !bytes.Contains(text, []byte("leases")) {
		t.Fatalf("nobody holds anything at the end: %s", text)
	}
	sum := sha256.Sum256(text)
	return hex.EncodeToString(sum[:8])
}

// ofThree returns a request as the leader of three nodes that all answer passes it on.
func ofThree(req Request) *Request {
	req.ReachableNodes = []uint16{1, 2, 3}
	return &req
}
