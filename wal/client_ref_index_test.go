package wal

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

func appendWithClientRef(t *testing.T, l *Log, account, clientRef string, p message.Priority) message.ID {
	t.Helper()
	m := testMessage(0)
	m.Account, m.ClientRef, m.Priority = account, clientRef, p
	return mustAppend(t, l, m).ID
}

// FindByClientRef must find exactly the undrained messages, also after a restart, and the index
// must be empty once the WAL is.
func TestFindByClientRefFollowsAppendsDrainsAndRestarts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		l := mustOpen(t, cfg)
		var want []message.ID
		appendMessages := func() {
			for i := range 20 {
				priority := message.Priority(i % message.NumPriorities)
				want = append(want, appendWithClientRef(t, l, "acme", "order-1", priority))
				appendWithClientRef(t, l, "acme", "order-2", priority)
				appendWithClientRef(t, l, "neighbor", "order-1", priority)
			}
		}
		completeAndCheck := func(entries []message.Entry) {
			t.Helper()
			if err := l.Complete(t.Context(), entries); err != nil {
				t.Fatal(err)
			}
			want = slices.DeleteFunc(want, func(id message.ID) bool {
				return slices.ContainsFunc(entries, func(e message.Entry) bool { return e.ID == id })
			})
			got, _, err := l.FindByClientRef(t.Context(), "acme", "order-1", 0)
			if slices.SortFunc(got, message.ID.Compare); err != nil || !slices.Equal(got, want) {
				t.Fatalf("found %d messages with error %v, want %d", len(got), err, len(want))
			}
		}
		appendMessages()
		completeAndCheck(dequeueAll(t, l)[10:25])
		mustClose(t, l)
		l = mustOpen(t, cfg)
		appendMessages()
		entries := dequeueAll(t, l)
		completeAndCheck(entries[30:60])
		completeAndCheck(slices.Concat(entries[:30], entries[60:]))
		if x := l.clientRefs; len(x.lists) != 0 || x.listedCount != 0 {
			t.Errorf("the index of an empty WAL has %d lists with %d blocks", len(x.lists), x.listedCount)
		}
	})
}

// When the index is full, only the account with the most blocks loses its list. That account's
// searches must still find every message, and the account must get a list again once it is drained.
func TestFullClientRefIndexDiscardsLongestList(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		x := l.clientRefs
		want := []message.ID{appendWithClientRef(t, l, "large", "order-1", message.Normal)}
		// The index is filled with an imaginary block, because writing that many blocks is slow.
		filler := &block{lastID: message.RandomID(time.Now().Add(time.Hour), 1, message.Normal)}
		filler.accountsWithClientRef = []accountHash{hashAccount("large")}
		for range maxListedBlocks - 1 {
			x.add(filler)
		}
		smallID := appendWithClientRef(t, l, "small", "order-1", message.Normal)
		want = append(want, appendWithClientRef(t, l, "large", "order-1", message.Normal))
		if got, _ := x.listBlocks("small"); x.listedCount != 1 || !slices.Equal(got, []message.ID{smallID}) {
			t.Fatalf("the index lists %d blocks, and %v for the small account; want only %v",
				x.listedCount, got, smallID)
		}
		for range maxListedBlocks - 1 {
			x.remove(filler)
		}
		if got, _, err := l.FindByClientRef(t.Context(), "large", "order-1", 0); err != nil ||
			!slices.Equal(got, want) {
			t.Errorf("FindByClientRef = %v, %v; want %v", got, err, want)
		}
		if err := l.Complete(t.Context(), dequeueAll(t, l)); err != nil {
			t.Fatal(err)
		}
		newID := appendWithClientRef(t, l, "large", "order-1", message.Normal)
		if got, ok := x.listBlocks("large"); !ok || !slices.Equal(got, []message.ID{newID}) {
			t.Errorf("after the drain, the index lists %v, %v; want %v", got, ok, newID)
		}
	})
}

// After a crash, a block can be both in a memtable's log file and in a table. The index must count
// such a block once, or the account's list would never become empty.
func TestBlockLoadedTwiceIsIndexedOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		id := appendWithClientRef(t, l, "acme", "order-1", message.Normal)
		insp := &inspectionResult{lane: &expressLane{flows: map[flowKey]*flow{}},
			checkpoint: checkpoint{Seq: 1}, clientRefs: &clientRefIndex{}, incompleteSeqs: seqSet{}}
		insp.completions, _ = loadCompletionSet(insp.checkpoint, map[uint64]*seqBitmap{0: new(seqBitmap)})
		err := l.db.View(func(txn *badger.Txn) error {
			value, err := getValue(txn, blockKey(id))
			insp.loadBlock(blockKey(id), value, true)
			insp.loadBlock(blockKey(id), value, true)
			return err
		})
		if got, _ := insp.clientRefs.listBlocks("acme"); err != nil || !slices.Equal(got, []message.ID{id}) {
			t.Errorf("the index lists %v with error %v, want %v", got, err, id)
		}
	})
}

// The lookups that an account can trigger must not read the blocks of other accounts. The test
// corrupts those blocks, so a lookup fails if it reads one.
func TestLookupsReadNoBlocksOfOtherAccounts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		drainedID := appendWithClientRef(t, l, "acme", "order-1", message.Normal)
		if err := l.Complete(t.Context(), dequeueAll(t, l)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		neighborID := appendWithClientRef(t, l, "neighbor", "order-1", message.Normal)
		ownID := appendWithClientRef(t, l, "acme", "order-1", message.Normal)
		if err := l.db.Update(func(txn *badger.Txn) error {
			return txn.Set(blockKey(neighborID), []byte("garbage"))
		}); err != nil {
			t.Fatal(err)
		}
		if _, err := l.LookupMessage(neighborID); !errors.Is(err, errCorrupt) {
			t.Fatalf("the neighbor's block is not corrupt: %v", err)
		}
		if got, _, err := l.FindByClientRef(t.Context(), "acme", "order-1", 0); err != nil ||
			!slices.Equal(got, []message.ID{ownID}) {
			t.Errorf("FindByClientRef = %v, %v; want %v", got, err, ownID)
		}
		if got, _, err := l.FindByClientRef(t.Context(), "acme", "order-1", message.TestOnly); err != nil ||
			len(got) > 0 {
			t.Errorf("FindByClientRef for test messages = %v, %v; want no live message", got, err)
		}
		if _, err := l.LookupMessage(drainedID); !errors.Is(err, message.ErrNotFound) {
			t.Errorf("lookup of a drained message: got %v, want ErrNotFound", err)
		}
	})
}
