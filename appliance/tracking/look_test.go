package tracking

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// TestLook: one account asks as much as it can, and the database takes long. Another gets its place at once, an operator needs
// none, and who waits too long hears why.
func TestLook(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var here Tracker
		here.SetStoreConnections(200)
		slow := func(ctx context.Context) (struct{}, error) {
			<-ctx.Done()
			return struct{}{}, context.Cause(ctx)
		}
		answers := make(chan error, 40)
		for range cap(answers) {
			go func() {
				_, err := withQuerySlot(t.Context(), &here, "greedy", slow)
				answers <- err
			}()
		}
		synctest.Wait()
		began, asked := time.Now(), 0
		for _, owner := range []string{"good", "", "other"} {
			n, err := withQuerySlot(t.Context(), &here, owner, func(context.Context) (int, error) { return 1, nil })
			asked += n
			if err != nil || !time.Now().Equal(began) {
				t.Errorf("%q is answered after %v: %v", owner, time.Since(began), err)
			}
		}
		for range cap(answers) {
			if err := <-answers; !errors.Is(err, message.ErrStoreBusy) {
				t.Errorf("a question that took too long: %v", err)
			}
		}
		if asked != 3 || time.Since(began) != queryTimeout {
			t.Errorf("%d were answered, all after %v", asked, time.Since(began))
		}
	})
}

type slowLog struct{ WAL }

func (slowLog) Find(context.Context, func([]byte) bool) ([]message.ID, error) {
	time.Sleep(time.Second)
	return nil, nil
}

// TestSearches: one account has the whole log searched again and again. Another waits for its own search alone.
func TestSearches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		here := Tracker{cfg: Config{WAL: slowLog{}}}
		here.SetStoreConnections(200)
		search := func(owner string) { _, _ = here.searchWAL(t.Context(), owner, "x", nil) }
		var greedy sync.WaitGroup
		defer greedy.Wait()
		for range 40 {
			greedy.Go(func() { search("greedy") })
		}
		synctest.Wait()
		began := time.Now()
		search("good")
		if time.Since(began) != time.Second {
			t.Errorf("answered after %v", time.Since(began))
		}
	})
}

// fullLog takes a minute to search, as it has millions of messages.
type fullLog struct{ WAL }

func (fullLog) Find(ctx context.Context, _ func([]byte) bool) ([]message.ID, error) {
	select {
	case <-time.After(time.Minute):
		return nil, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

type emptyStore struct{ Store }

func (emptyStore) VisitPending(context.Context, string, func([]*sink.Delivery) error) error {
	return nil
}

// TestWaitingInAFullLog: however long the search for an account's messages takes, it comes to its end.
func TestWaitingInAFullLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tracker := &Tracker{cfg: Config{WAL: fullLog{}, Store: emptyStore{}}}
		tracker.SetStoreConnections(200)
		if w, err := tracker.hasPendingLocal(t.Context(), "acme"); err != nil || w {
			t.Errorf("%+v, %v", w, err)
		}
	})
}
