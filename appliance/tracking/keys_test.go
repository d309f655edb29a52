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

// keyLogs returns the logs of three nodes, which ask each other about keys while connected says so.
func keyLogs(t *testing.T, connected func() bool) (logs []*wal.Log) {
	var nodes []*Tracker
	for number := uint16(1); number <= 3; number++ {
		// The clients never pause, so this runs on real time, where no commit may time out.
		log, err := wal.Open(wal.Config{Dir: t.TempDir(), Node: number, MemTableSize: 1 << 20, CommitTimeout: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = log.Close() })
		node := &Tracker{cfg: Config{Nodes: &admin.NodeRPC{LocalID: number}, WAL: log}}
		logs, nodes = append(logs, log), append(nodes, node)
		log.SetRemoteKeyLookup(func(keys []message.IdempotencyKey) []message.Receipt {
			var all [][]keyStatus
			for _, i := range rand.Perm(len(nodes)) {
				if nodes[i] != node && connected() {
					answers, _ := nodes[i].lookupKeysLocal(t.Context(), admin.NodeRequest{From: number}, keys)
					all = append(all, answers)
					letOthersRun()
				}
			}
			return node.mergeKeyStatuses(keys, all)
		})
	}
	return logs
}

func letOthersRun() {
	for range rand.IntN(4) {
		runtime.Gosched()
	}
}

// TestOneNodeTakesAKey: clients send the same key to several nodes at almost the same time, and
// repeat what is in progress. Whatever the order in which questions and answers arrive, one node
// accepts the message at once, and all clients get its ID.
func TestOneNodeTakesAKey(t *testing.T) {
	logs := keyLogs(t, func() bool { return true })
	var keys sync.WaitGroup
	for i := range 500 {
		keys.Go(func() {
			m := &message.Message{Account: "a", IdempotencyKey: fmt.Sprint("k", i)}
			var first, last [4]message.Receipt
			var clients sync.WaitGroup
			for client := range first {
				clients.Go(func() {
					letOthersRun()
					log := logs[client%len(logs)]
					r, _ := log.Append(t.Context(), m)
					first[client] = r
					for errors.Is(r.Err, message.ErrIdempotencyInProgress) {
						letOthersRun()
						r, _ = log.Append(t.Context(), m)
					}
					last[client] = r
				})
			}
			clients.Wait()
			atOnce := 0
			for client, r := range last {
				if r.Err != nil || r.ID != last[0].ID {
					t.Errorf("key %d, client %d: got %+v, want %s", i, client, r, last[0].ID)
				}
				if first[client].Err == nil {
					atOnce++
				}
			}
			if atOnce == 0 {
				t.Errorf("key %d: all nodes gave way", i)
			}
		})
		if i%20 == 0 {
			keys.Wait()
		}
	}
	keys.Wait()
}

// TestAKeyThatTwoNodesHave: they could not ask each other. Each goes on with its own answer, and
// the third node gives the earlier one.
func TestAKeyThatTwoNodesHave(t *testing.T) {
	connected := false
	logs := keyLogs(t, func() bool { return connected })
	m := &message.Message{Account: "a", IdempotencyKey: "k"}
	one, _ := logs[0].Append(t.Context(), m)
	two, _ := logs[1].Append(t.Context(), m)
	earlier := one.ID
	if two.ID.Compare(earlier) < 0 {
		earlier = two.ID
	}
	connected = true
	for i, want := range []message.ID{one.ID, two.ID, earlier} {
		if r, _ := logs[i].Append(t.Context(), m); r.ID != want || !r.Replayed {
			t.Errorf("node %d: got %+v, want %s again", i+1, r, want)
		}
	}
}
