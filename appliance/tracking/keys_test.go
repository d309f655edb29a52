package tracking

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"sync"
	"testing"
	"time"

	"forebay/httpapi/admin"
	"forebay/wal"
	"forebay/wal/message"
)

// openPeerWALs returns the WALs of three nodes. The nodes can query each other for idempotency keys
// only while the function connected returns true.
func openPeerWALs(t *testing.T, connected func() bool) (logs []*wal.Log) {
	var nodes []*Tracker
	for id := uint16(1); id <= 3; id++ {
		// Make the commit timeout so long that it cannot expire on a slow machine. The test cannot
		// use a virtual clock instead, because its clients retry without sleeping and the clock
		// would never advance.
		log, err := wal.Open(wal.Config{Dir: t.TempDir(), Node: id, MemTableSize: 1 << 20, CommitTimeout: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = log.Close() })
		node := &Tracker{cfg: Config{Nodes: &admin.NodeRPC{LocalID: id}, WAL: log}}
		logs, nodes = append(logs, log), append(nodes, node)
		log.SetRemoteIdempotencyLookup(func(keys []message.IdempotencyKey) []message.Receipt {
			var statusesByNode [][]idempotencyKeyStatus
			for _, i := range rand.Perm(len(nodes)) {
				if nodes[i] != node && connected() {
					statuses, _ := nodes[i].lookupLocalIdempotencyKeys(t.Context(), admin.NodeRequest{From: id}, keys)
					statusesByNode = append(statusesByNode, statuses)
					yieldRandomly()
				}
			}
			return node.mergeIdempotencyStatuses(keys, statusesByNode)
		})
	}
	return logs
}

func yieldRandomly() {
	for range rand.IntN(4) {
		runtime.Gosched()
	}
}

// Clients send the same idempotency key to several nodes at almost the same time, and retry as long
// as they get an "in progress" error. No matter how the nodes' key lookups interleave, one client
// must succeed on its first try, and all clients must get the same message ID.
func TestOnlyOneNodeAcceptsAnIdempotencyKey(t *testing.T) {
	logs := openPeerWALs(t, func() bool { return true })
	var keyGoroutines sync.WaitGroup
	for i := range 500 {
		keyGoroutines.Go(func() {
			m := &message.Message{Account: "a", IdempotencyKey: fmt.Sprint("k", i)}
			var firstReceipts, finalReceipts [4]message.Receipt
			var clients sync.WaitGroup
			for client := range firstReceipts {
				clients.Go(func() {
					yieldRandomly()
					log := logs[client%len(logs)]
					r, _ := log.Append(t.Context(), m)
					firstReceipts[client] = r
					for errors.Is(r.Err, message.ErrIdempotencyInProgress) {
						yieldRandomly()
						r, _ = log.Append(t.Context(), m)
					}
					finalReceipts[client] = r
				})
			}
			clients.Wait()
			firstTrySuccesses := 0
			for client, r := range finalReceipts {
				if r.Err != nil || r.ID != finalReceipts[0].ID {
					t.Errorf("key %d, client %d: got %+v, want %s", i, client, r, finalReceipts[0].ID)
				}
				if firstReceipts[client].Err == nil {
					firstTrySuccesses++
				}
			}
			if firstTrySuccesses == 0 {
				t.Errorf("key %d: all nodes yielded, want one to accept the first try", i)
			}
		})
		if i%20 == 0 {
			keyGoroutines.Wait()
		}
	}
	keyGoroutines.Wait()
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
		owner := New(Config{NodesShareStore: true, WAL: logs[0], Nodes: &admin.NodeRPC{},
			Replicator: fixedReplicator(replicated)})
		other := New(Config{NodesShareStore: true, WAL: logs[1]})
		logs[1].SetRemoteIdempotencyLookup(func(keys []message.IdempotencyKey) []message.Receipt {
			statuses, _ := owner.lookupLocalIdempotencyKeys(t.Context(), admin.NodeRequest{}, keys)
			return other.mergeIdempotencyStatuses(keys, [][]idempotencyKeyStatus{statuses})
		})
		if r, _ := logs[1].Append(t.Context(), m); r.ID != first.ID || r.Unreplicated == replicated {
			t.Errorf("replicated=%v: got %+v", replicated, r)
		}
	}
}
