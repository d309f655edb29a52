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
			got, err := l.FindByClientRef(t.Context(), "acme", "order-1", 0)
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
		if len(l.clientRefs.blocks) != 0 {
			t.Errorf("the index of an empty WAL has the entries %v", l.clientRefs.blocks)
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
		if err := l.db.Update(func(txn *badger.Txn) error { return txn.Set(blockKey(neighborID), []byte("garbage")) }); err != nil {
			t.Fatal(err)
		}
		if _, err := l.LookupMessage(neighborID); !errors.Is(err, errCorrupt) {
			t.Fatalf("the neighbor's block is not corrupt: %v", err)
		}
		if got, err := l.FindByClientRef(t.Context(), "acme", "order-1", 0); err != nil || !slices.Equal(got, []message.ID{ownID}) {
			t.Errorf("FindByClientRef = %v, %v; want %v", got, err, ownID)
		}
		if got, err := l.FindByClientRef(t.Context(), "acme", "order-1", message.TestOnly); err != nil || len(got) > 0 {
			t.Errorf("FindByClientRef for test messages = %v, %v; want no live message", got, err)
		}
		if _, err := l.LookupMessage(drainedID); !errors.Is(err, message.ErrNotFound) {
			t.Errorf("lookup of a drained message: got %v, want ErrNotFound", err)
		}
	})
}
