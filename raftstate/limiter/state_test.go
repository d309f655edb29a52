package limiter

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"testing"
)

// The same commands must produce the same state in every build, or nodes would diverge during a
// rolling upgrade. If this checksum changes, the state machine's behavior has changed, which
// requires a new format version (see package compat).
func TestStateAfterScriptedCommandsMatchesGoldenChecksum(t *testing.T) {
	t.Parallel()
	const want = "1617e6728398d227"
	if got := checksumOfScriptedRun(t); got != want {
		t.Errorf("got state checksum %s, want %s", got, want)
	}
}

// checksumOfScriptedRun applies a fixed sequence of commands and returns the checksum of the
// resulting state. In these commands, three nodes request leases for five accounts while the
// accounts' plans change.
func checksumOfScriptedRun(t *testing.T) string {
	t.Helper()
	const accounts, steps = 5, 5000
	rng := rand.New(rand.NewPCG(1, 2))
	s, now := NewState(), int64(0)
	limitsOf := func(account string) (Limits, bool) {
		l := Limits{Rate: 60, Burst: 20, MaxConcurrent: 6}
		if now/40_000%2 == 1 {
			l = Limits{Rate: 25, Burst: 8, MaxConcurrent: 2}
		}
		return l, account != "account-4" || now < 200_000
	}
	var heldTokens [4][accounts]int64
	var sessionByNode [4]uint64
	start := func(node int) {
		sessionByNode[node]++
		heldTokens[node] = [accounts]int64{}
		req := Request{Node: uint16(node), Session: sessionByNode[node]}
		s.Apply(now, withAllNodesReachable(req), limitsOf)
	}
	for node := 1; node <= 3; node++ {
		start(node)
	}
	for step := range steps {
		now += rng.Int64N(300)
		node, accountIndex := 1+rng.IntN(3), rng.IntN(accounts)
		if rng.IntN(200) == 0 {
			start(node)
		}
		h := &heldTokens[node][accountIndex]
		spentTokens := rng.Int64N(*h + 1)
		*h -= spentTokens
		report := AccountLeaseReport{Account: fmt.Sprint("account-", accountIndex), SpentTokens: spentTokens,
			UnspentTokens: *h, NeededTokens: rng.Int64N(3), PrefetchTokens: rng.Int64N(5),
			InFlight: rng.Int64N(3)}
		report.WantedSlots = report.InFlight + rng.Int64N(3)
		req := Request{
			Node: uint16(node), Session: sessionByNode[node], Seq: uint64(step + 1),
			Reports: []AccountLeaseReport{report},
		}
		resp, _ := s.Apply(now, withAllNodesReachable(req), limitsOf)
		*h += resp.Grants[0].Tokens
	}
	for _, n := range s.Sessions {
		n.LastResponse = Response{} // responses are not part of the checksum
	}
	text := encodeState(s)
	if !bytes.Contains(text, []byte("leases")) {
		t.Fatalf("the final state has no leases: %s", text)
	}
	sum := sha256.Sum256(text)
	return hex.EncodeToString(sum[:8])
}

// withAllNodesReachable returns req with nodes 1, 2 and 3 marked as reachable. The leader of a
// healthy three-node cluster marks each request in the same way before proposing it.
func withAllNodesReachable(req Request) *Request {
	req.ReachableNodes = []uint16{1, 2, 3}
	return &req
}
