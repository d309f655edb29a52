package tracking

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/httpapi/admin"
	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

func TestCutoffDoesNotRelyOnTheClockForOwnMessages(t *testing.T) {
	id := func(ms uint64, counter, node uint16) message.ID {
		return message.NewID(ms, counter, node, message.Normal, 7)
	}
	last := id(5000, 3, 1)
	for _, now := range []int64{1000, 5000, 9000} {
		c := cutoff{time.UnixMilli(now), last}
		for id, want := range map[message.ID]bool{
			id(4999, 9, 1): true, last: true, last.FallbackID(): true, id(5000, 4, 1): false, id(5001, 0, 1): false,
			id(uint64(now)-1, 0, 2): true, id(uint64(now), 0, 2): false,
		} {
			if got := c.includes(id); got != want || got && !id.Time().Before(c.end()) {
				t.Errorf("at %d ms, with the end %v: includes(%s) is %t, want %t", now, c.end(), id, got, want)
			}
		}
	}
}

// slowlyListingStore takes a second to list nothing.
type slowlyListingStore struct {
	slowStore
	mu       sync.Mutex
	searches map[string]int // the searches for campaigns that have begun, by account
}

func (s *slowlyListingStore) List(_ context.Context, q message.Query) (message.Page, error) {
	if q.Status == 0 { // not the search for events that follows
		s.mu.Lock()
		s.searches[q.Account]++
		s.mu.Unlock()
		time.Sleep(time.Second)
	}
	return message.Page{}, nil
}

// The bubble fails the test if a goroutine outlives Run.
func TestWorkOnStoppedCampaignsIsBoundedForEachAccount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := &slowlyListingStore{searches: map[string]int{}}
		tracker := New(Config{Store: store, WAL: emptyWAL{}, Dispatcher: newIdleDispatcher(),
			Logger: slog.New(slog.DiscardHandler)})
		var run sync.WaitGroup
		defer run.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		run.Go(func() { _ = tracker.Run(ctx) })
		stop := func(account string, ref int) {
			tracker.stopCampaign(dispatch.Campaign{Account: account, ClientRef: fmt.Sprint(ref)}, cutoff{})
		}
		checkSearchesAfter := func(d time.Duration, want map[string]int) {
			t.Helper()
			time.Sleep(d)
			synctest.Wait()
			store.mu.Lock()
			defer store.mu.Unlock()
			if !maps.Equal(store.searches, want) {
				t.Errorf("got the searches %v, want %v", store.searches, want)
			}
		}
		for ref := range 3 * maxStoppedCampaigns {
			stop("greedy", ref)
			stop("repeating", 0)
		}
		checkSearchesAfter(finishDelay-1, nil)
		checkSearchesAfter(1, map[string]int{"greedy": 1, "repeating": 1})
		checkSearchesAfter(time.Hour, map[string]int{"greedy": maxStoppedCampaigns, "repeating": 1})
		if n := len(tracker.stopped.byAccount); n != 0 {
			t.Errorf("%d accounts are remembered", n)
		}

		stop("greedy", 0)
		cancel()
		run.Wait()
		stop("greedy", 1)
		checkSearchesAfter(time.Hour, map[string]int{"greedy": maxStoppedCampaigns, "repeating": 1})
	})
}

// lingeringWAL has one message of every campaign until goneAt.
type lingeringWAL struct {
	emptyWAL
	id     message.ID
	goneAt time.Time
}

func (w lingeringWAL) FindByClientRef(context.Context, string, string, message.Mode) (_, _ []message.ID, _ error) {
	if time.Now().Before(w.goneAt) {
		return []message.ID{w.id}, nil, nil
	}
	return nil, nil, nil
}

// lingeringStore has one pending message of every campaign until goneAt.
type lingeringStore struct {
	slowStore
	id     message.ID
	goneAt time.Time
}

func (s *lingeringStore) List(_ context.Context, q message.Query) (page message.Page, _ error) {
	if q.Status == 0 && time.Now().Before(s.goneAt) {
		page.Records = []message.Record{{ID: s.id, State: message.State{Status: message.Queued}}}
	}
	return page, nil
}

func (unownedQueue) FindOwnedDeliveries(context.Context, []message.ID) (_ []*sink.Delivery, _ []message.ID, _ error) {
	return nil, nil, nil
}

type noPeers struct{ admin.Peers }

func (noPeers) Members() []roster.Member { return nil }

// A message that is on its way to a queue escapes a pass, and would be sent if the pause ended.
func TestCampaignStaysStoppedUntilPassFindsNoOwnMessage(t *testing.T) {
	const lastPass = finishDelay + 2*finishRetryDelay
	for name, c := range map[string]struct{ inWAL, inStore time.Duration }{
		"in the WAL": {inWAL: lastPass}, "in the store": {inStore: lastPass},
	} {
		synctest.Test(t, func(t *testing.T) {
			now := time.Now()
			id := message.RandomID(now, 1, message.Normal)
			tracker := New(Config{Node: 1, WAL: lingeringWAL{id: id, goneAt: now.Add(c.inWAL)},
				Store: &lingeringStore{id: id, goneAt: now.Add(c.inStore)}, Dispatcher: newIdleDispatcher(),
				Nodes: &admin.NodeRPC{Peers: noPeers{}}, Logger: slog.New(slog.DiscardHandler)})
			campaign := dispatch.Campaign{Account: "a", ClientRef: "r"}
			tracker.stopCampaign(campaign, cutoff{now, id})

			time.Sleep(lastPass - 1)
			if !tracker.stopped.has(campaign) {
				t.Errorf("the campaign has resumed while its message is %s", name)
			}

			tracker.stopped.goroutines.Wait()
			if got := time.Since(now); got != lastPass || tracker.stopped.has(campaign) {
				t.Errorf("%s: the work ended after %v, want the campaign to resume after %v", name, got, lastPass)
			}
		})
	}
}
