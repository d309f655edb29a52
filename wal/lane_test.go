package wal

import (
	"bytes"
	"testing"
	"testing/synctest"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// TestLaneIteratorPassesOverOtherLanes through spans that lack the lane.
func TestLaneIteratorPassesOverOtherLanes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		l := openTest(t, cfg)
		var want []message.ID
		err := l.db.Update(func(txn *badger.Txn) error {
			for span := range uint64(40) {
				for lane := range message.Priority(message.NumPriorities) {
					if span%(uint64(lane)+1) != 0 {
						continue
					}
					for n := range uint16(3) {
						id := message.NewID(1<<41+span<<timeBucketBits, n, 7, lane, uint64(n))
						if lane == 2 {
							want = append(want, id)
						}
						if err := txn.Set(blockKey(id), nil); err != nil {
							return err
						}
					}
				}
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
		err = l.db.View(func(txn *badger.Txn) error {
			for from := range want {
				it := newPriorityIterator(txn, 2)
				at := from
				for it.seek(want[from]); it.Valid(); it.next() {
					if id, err := parseBlockKey(it.Item().Key()); err != nil || at == len(want) || id != want[at] {
						t.Fatalf("from %d: message %d is %s, %v", from, at, id, err)
					}
					at++
				}
				it.Close()
				if at != len(want) {
					t.Fatalf("from %d: %d messages are passed over", from, len(want)-at)
				}
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
		err = l.db.Update(func(txn *badger.Txn) error { // no completions tell of them
			return each(txn, prefixBlock, func(key, _ []byte) error { return txn.Delete(bytes.Clone(key)) })
		})
		if err != nil {
			t.Fatal(err)
		}
		closeTest(t, l)
	})
}
