package tracking

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// slowKeys is a log that takes some time for each message.
type slowKeys struct {
	Log
	node uint16
	mu   sync.Mutex // guards has
	has  map[string]message.Receipt
}

func (l *slowKeys) AppendBatch(_ context.Context, ms []*message.Message, out []message.Receipt) error {
	time.Sleep(time.Duration(rand.IntN(5)) * time.Millisecond)
	l.mu.Lock()
	defer l.mu.Unlock()
	for i, m := range ms {
		if out[i] = l.has[m.IdempotencyKey]; !out[i].ID.IsZero() {
			continue
		}
		out[i] = message.Receipt{ID: message.RandomID(time.Now(), l.node, message.Normal), AcceptedAt: time.Now()}
		l.has[m.IdempotencyKey] = out[i]
	}
	return nil
}

func (l *slowKeys) Repeat(m *message.Message) (r message.Receipt, found bool, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	r, found = l.has[m.IdempotencyKey]
	r.Replayed = found
	return r, found, nil
}

// TestOneNodeTakesAKey: clients send the same key to several nodes at almost the same time, and
// repeat what is in progress. Whatever the order in which questions and answers arrive, one node
// accepts the message at once, and all clients get its ID.
func TestOneNodeTakesAKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := map[uint16]*keyedLog{}
		pause := func() { time.Sleep(time.Duration(rand.IntN(5)) * time.Millisecond) }
		for number := uint16(1); number <= 3; number++ {
			log := &slowKeys{node: number, has: map[string]message.Receipt{}}
			nodes[number] = &keyedLog{Log: log, own: number, claims: map[claimedKey]*claim{}}
			nodes[number].ask = func(q []keyQuestion) []keyAnswer {
				known := make([]keyAnswer, len(q))
				var mu sync.Mutex
				var calls sync.WaitGroup
				for other, l := range nodes {
					if other != number {
						calls.Go(func() {
							pause()
							answers := l.answer(number, q)
							pause()
							mu.Lock()
							defer mu.Unlock()
							for i, a := range answers {
								known[i] = known[i].and(a)
							}
						})
					}
				}
				calls.Wait()
				return known
			}
		}
		for i := range 2000 {
			key, ids, atOnce := fmt.Sprint("k", i), map[message.ID]bool{}, 0
			var mu sync.Mutex
			var clients sync.WaitGroup
			for client := range 4 {
				clients.Go(func() {
					pause()
					l := nodes[uint16(client%3+1)]
					m := &message.Message{Account: "a", IdempotencyKey: key}
					r, err := l.Append(t.Context(), m)
					first := err == nil
					for ; errors.Is(err, message.ErrInProgress); r, err = l.Append(t.Context(), m) {
						pause()
					}
					mu.Lock()
					defer mu.Unlock()
					ids[r.ID] = true
					if err != nil {
						t.Errorf("client %d: %v", client, err)
					}
					if first {
						atOnce++
					}
				})
			}
			clients.Wait()
			if len(ids) != 1 || atOnce == 0 {
				t.Fatalf("the clients with key %s got %d IDs, want 1; %d got theirs at once", key, len(ids), atOnce)
			}
		}
	})
}
