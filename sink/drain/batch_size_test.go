package drain_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink/drain"
	"forebay/wal/message"
)

func eventWithRows(rows int) message.Message {
	return message.Message{Channel: message.ChannelWebhook, Priority: message.Normal, Type: "a.b",
		EndpointIDs: make([]string, rows-1)}
}

func (f *fixture) wantInsertSizes(want ...int) {
	f.t.Helper()
	var sizes []int
	for _, call := range f.takeInsertCalls() {
		sizes = append(sizes, call.n)
	}
	if !slices.Equal(sizes, want) {
		f.t.Errorf("got inserts of %v messages, want %v", sizes, want)
	}
}

// The store takes 3 ms for a row, so that 500 rows exceed the drain's target of one second.
func TestEntriesFromOutsideTheWALAreSplitOnlyAfterTimeout(t *testing.T) {
	for _, c := range []struct {
		rows      int
		timeout   time.Duration
		wantSizes []int
	}{
		{1, 30 * time.Second, []int{500, 500, 100}},
		{50, 30 * time.Second, []int{10, 10, 2}},
		{1, 1200 * time.Millisecond, []int{500, 250, 250, 250, 250, 100}},
	} {
		synctest.Test(t, func(t *testing.T) {
			f, owner := newFixture(t), newFixture(t)
			f.timePerRecord, f.insertTimeout = 3*time.Millisecond, c.timeout
			owner.appendMessageCopies(eventWithRows(c.rows), 1100/c.rows)
			p := f.start(drain.Config{Settings: drain.Settings{BatchSize: 100}})
			defer p.stop()

			if err := p.StoreEntries(t.Context(), owner.queuedEntries, false); err != nil {
				t.Error(err)
			}
			f.wantInsertSizes(c.wantSizes...)
		})
	}
}

// A follower passes a backlog in several calls. Each timeout also keeps the node from reading its WAL.
func TestSizeOfOutsideInsertsIsRememberedAndRecovers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, owner := newFixture(t), newFixture(t)
		f.timePerRecord, f.insertTimeout = 100*time.Millisecond, 30*time.Second
		owner.appendMessageCopies(eventWithRows(1), 2000)
		p := f.start(drain.Config{Settings: drain.Settings{BatchSize: 100}})
		defer p.stop()
		store := func(from, to int, wantSizes ...int) {
			t.Helper()
			if err := p.StoreEntries(t.Context(), owner.queuedEntries[from:to], false); err != nil {
				t.Error(err)
			}
			f.wantInsertSizes(wantSizes...)
		}

		store(0, 500, 500, 250, 250)
		store(500, 1000, 250, 250)

		f.timePerRecord = 0
		store(1000, 2000, 250, 500, 250)
	})
}

// The node's own inserts have become small, because the store takes 10 ms for a row.
func TestEntriesFromOutsideTheWALAndOwnEntriesDoNotAffectEachOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, owner := newFixture(t), newFixture(t)
		f.timePerRecord = 10 * time.Millisecond
		f.appendMessageCopies(eventWithRows(1), 1000)
		owner.appendMessageCopies(eventWithRows(1), 1000)
		p := f.start(drain.Config{Workers: 1, Settings: drain.Settings{BatchSize: 100}})
		defer p.stop()
		time.Sleep(time.Minute)
		f.takeInsertCalls()

		go func() {
			if err := p.StoreEntries(t.Context(), owner.queuedEntries, false); err != nil {
				t.Error(err)
			}
		}()
		time.Sleep(9 * time.Second)
		if latency := p.Stats().InsertLatency; latency != 0 {
			t.Errorf("got an insert latency of %v, which would count as pressure", latency)
		}

		time.Sleep(2 * time.Second)
		f.wantInsertSizes(500, 500)
	})
}

// Only 30 rows fit into the timeout, which is less than a tenth of BatchSize.
func TestInsertThatTimesOutIsRetriedSmaller(t *testing.T) {
	for _, priority := range []message.Priority{message.Critical, message.Normal} {
		synctest.Test(t, func(t *testing.T) {
			f, event := newFixture(t), eventWithRows(10)
			f.timePerRecord, f.insertTimeout, event.Priority = time.Second, 30*time.Second, priority
			ids := f.appendMessageCopies(event, 8)
			// With a forwarder and a second priority, the critical messages are expedited.
			if priority == message.Critical {
				f.appendMessageCopies(archiveMessage, 1)
			}
			defer f.start(drain.Config{Workers: 1, Forwarder: fakePeers{mayForward: true}}).stop()
			time.Sleep(10 * time.Minute)
			if n := f.remainingInWAL(); n != 0 {
				t.Errorf("%s: %d messages are left after the inserts %v", priority, n, f.takeInsertCalls())
			}
			for _, id := range ids {
				if r, _ := f.store.Get(t.Context(), "", id); !r.MaybeSent {
					t.Errorf("%s: a part of the batch has forgotten the unknown outcome", priority)
				}
			}
		})
	}
}
