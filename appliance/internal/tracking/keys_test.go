package tracking

import (
	"math/rand/v2"
	"testing"
	"time"

	"forebay/wal"
	"forebay/wal/message"
)

// openPeerWALs returns the WALs of three nodes. The nodes can query each other for idempotency keys
// only while the function connected returns true.
func openPeerWALs(t *testing.T, connected func() bool) (logs []*wal.Log) {
	var nodes []*Tracker
	for id := uint16(1); id <= 3; id++ {
		// Make the commit timeout so long that it cannot expire on a slow machine.
		log, err := wal.Open(wal.Config{Dir: t.TempDir(), Node: id, MemTableSize: 1 << 20, CommitTimeout: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = log.Close() })
		node := &Tracker{cfg: Config{WAL: log, Replicator: fixedReplicator(true)}}
		logs, nodes = append(logs, log), append(nodes, node)
		log.SetRemoteIdempotencyLookup(func(keys []message.IdempotencyKey) []message.Receipt {
			var statusesByNode [][]idempotencyKeyStatus
			for _, i := range rand.Perm(len(nodes)) {
				if nodes[i] != node && connected() {
					statuses, _ := nodes[i].lookupLocalIdempotencyKeys(t.Context(), "", keys)
					statusesByNode = append(statusesByNode, statuses)
				}
			}
			return node.mergeIdempotencyStatuses(keys, statusesByNode)
		})
	}
	return logs
}

// Two nodes accept the same idempotency key while they cannot reach each other. After they
// reconnect, the request is retried. Each of the two nodes must respond with its own message ID. A
// third node must respond with the earlier of the two IDs.
func TestIdempotencyKeyAcceptedByTwoNodesReplaysConsistently(t *testing.T) {
	connected := false
	logs := openPeerWALs(t, func() bool { return connected })
	m := &message.Message{Account: "a", IdempotencyKey: "k"}
	first, _ := logs[0].Append(t.Context(), m)
	second, _ := logs[1].Append(t.Context(), m)
	earlierID := first.ID
	if second.ID.Compare(earlierID) < 0 {
		earlierID = second.ID
	}
	connected = true
	for i, want := range []message.ID{first.ID, second.ID, earlierID} {
		if r, _ := logs[i].Append(t.Context(), m); r.ID != want || !r.IsIdempotentReplay {
			t.Errorf("node %d: got %+v, want a replay of %s", i+1, r, want)
		}
	}
}

type fixedReplicator bool

func (r fixedReplicator) WaitUntilReplicated(message.ID) bool { return bool(r) }

// A client may delete its own copy of a message unless the response says that there is no replica.
func TestReplayFromPeerSaysWhetherMessageIsReplicated(t *testing.T) {
	logs := openPeerWALs(t, func() bool { return false })
	m := &message.Message{Account: "a", IdempotencyKey: "k"}
	first, _ := logs[0].Append(t.Context(), m)
	for _, replicated := range []bool{true, false} {
		owner := New(Config{WAL: logs[0], Replicator: fixedReplicator(replicated)})
		other := New(Config{WAL: logs[1]})
		logs[1].SetRemoteIdempotencyLookup(func(keys []message.IdempotencyKey) []message.Receipt {
			statuses, _ := owner.lookupLocalIdempotencyKeys(t.Context(), "", keys)
			return other.mergeIdempotencyStatuses(keys, [][]idempotencyKeyStatus{statuses})
		})
		if r, _ := logs[1].Append(t.Context(), m); r.ID != first.ID || r.Unreplicated == replicated {
			t.Errorf("replicated=%v: got %+v", replicated, r)
		}
	}
}
