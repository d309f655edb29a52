package embedded

import (
	"container/heap"
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink"
	"forebay/wal/message"
)

// timeIndex finds the deliveries whose due time or expiry time has passed. Its Badger keys consist
// of a group's prefix and a position. The keys of format version 2 have only their kind as a
// prefix, and so form a single group.
//
// The index remembers how far it has read each group. It thus reads only the groups in which
// something may be due, and does not skip the same tombstones on every call. The write lock guards
// it.
type timeIndex struct {
	groupedKind, ungroupedKind byte // the first byte of the keys

	groups     map[string]*timeGroup // by prefix; nil until the first read
	byHead     timeGroupHeap
	lastServed string // the prefix of a group
}

type timeGroup struct {
	prefix string
	cursor position // where the scan of the group's keys resumes
	// passed holds, in order, the keys before cursor that may still exist. A key that was found due
	// stays if the caller's transaction fails, or if its attempt is in flight.
	passed    []position
	heapIndex int
}

// head returns a position before which the group has nothing to deliver.
func (g *timeGroup) head() position {
	if len(g.passed) > 0 {
		return g.passed[0]
	}
	return g.cursor
}

// position is the end of a key in a timeIndex: a message.NodeInstant and a message ID.
type position string

const positionLen = 8 + idLen

func (p position) time() message.NodeInstant {
	return message.NodeInstant(binary.BigEndian.Uint64([]byte(p[:8])))
}

func (p position) id() message.ID { return message.ID([]byte(p[8:positionLen])) }

// observeKey must be called for every index key that is written.
func (x *timeIndex) observeKey(key []byte) {
	if x.groups == nil || (key[0] != x.groupedKind && key[0] != x.ungroupedKind) {
		return
	}
	prefix, p := key[:len(key)-positionLen], key[len(key)-positionLen:]
	switch g := x.groups[string(prefix)]; {
	case g == nil:
		g = &timeGroup{prefix: string(prefix), cursor: position(p)}
		x.groups[g.prefix] = g
		heap.Push(&x.byHead, g)
	case position(p) < g.cursor:
		g.cursor = position(p)
		n, _ := slices.BinarySearch(g.passed, g.cursor)
		g.passed = g.passed[:n]
		heap.Fix(&x.byHead, g.heapIndex)
	}
}

// loadGroups finds the groups with one seek each.
func (x *timeIndex) loadGroups(txn *badger.Txn) {
	x.groups = map[string]*timeGroup{}
	for _, kind := range []byte{x.groupedKind, x.ungroupedKind} {
		it := txn.NewIterator(badger.IteratorOptions{Prefix: []byte{kind}, AllVersions: true})
		for it.Rewind(); it.Valid(); {
			key := it.Item().KeyCopy(nil)
			x.observeKey(key)
			it.Seek(append(key[:len(key)-positionLen], 0xff)) // no time is negative
		}
		it.Close()
	}
}

// timeEntry is a key of a timeIndex.
type timeEntry struct {
	group *timeGroup
	position
}

// listDue returns up to limit entries whose time has passed, as sink.Queue shares them. No other
// entry is due before nextAt, which is message.MaxNodeInstant if there is none.
func (x *timeIndex) listDue(
	txn *badger.Txn, now message.NodeInstant, limit int, except map[message.ID]bool,
) (due []timeEntry, nextAt message.NodeInstant) {
	if x.groups == nil {
		x.loadGroups(txn)
	}

	var groups []*timeGroup
	for len(x.byHead) > 0 && x.byHead[0].head().time() <= now {
		groups = append(groups, heap.Pop(&x.byHead).(*timeGroup))
	}
	nextAt = message.MaxNodeInstant
	if len(x.byHead) > 0 {
		nextAt = x.byHead[0].head().time()
	}

	slices.SortFunc(groups, func(a, b *timeGroup) int {
		return sink.CompareTurns(a.prefix, b.prefix, x.lastServed)
	})
	for i, g := range groups {
		// What a group leaves of its part goes to the later ones. The group with the most entries
		// was usually served last, and so gets what all the others leave.
		unreadGroups := len(groups) - i
		part := (limit - len(due) + unreadGroups - 1) / unreadGroups
		found, groupNextAt := g.read(txn, now, part, except)
		if len(g.passed) == 0 && groupNextAt == message.MaxNodeInstant {
			delete(x.groups, g.prefix)
			continue
		}
		heap.Push(&x.byHead, g)
		due, nextAt = append(due, found...), min(nextAt, groupNextAt)
	}

	groupOf := func(e timeEntry) string { return e.group.prefix }
	return sink.RoundRobin(due, groupOf, x.lastServed), nextAt
}

// read is like timeIndex.listDue for one group, which must not be in the heap.
func (g *timeGroup) read(
	txn *badger.Txn, now message.NodeInstant, limit int, except map[message.ID]bool,
) (due []timeEntry, nextAt message.NodeInstant) {
	if limit == 0 {
		return nil, g.head().time()
	}

	g.passed = slices.DeleteFunc(g.passed, func(p position) bool {
		_, err := txn.Get([]byte(g.prefix + string(p)))
		return errors.Is(err, badger.ErrKeyNotFound)
	})
	for _, p := range g.passed {
		if len(due) == limit {
			return due, p.time()
		}
		if !except[p.id()] {
			due = append(due, timeEntry{g, p})
		}
	}

	// Without AllVersions, Badger would search for a live key beyond now, and skip the tombstone of
	// every message that was sent before its expiry time.
	it := txn.NewIterator(badger.IteratorOptions{Prefix: []byte(g.prefix), AllVersions: true})
	defer it.Close()
	for it.Seek([]byte(g.prefix + string(g.cursor))); it.Valid(); it.Next() {
		p, isLive := position(it.Item().Key()[len(g.prefix):]), !it.Item().IsDeletedOrExpired()
		switch {
		case p < g.cursor: // an older version
			continue
		case p.time() > now, isLive && len(due) == limit:
			g.cursor = p
			return due, p.time()
		case isLive:
			g.passed = append(g.passed, p)
			if !except[p.id()] {
				due = append(due, timeEntry{g, p})
			}
		}
		g.cursor = p + "\x00"
	}
	return due, message.MaxNodeInstant
}

// visitDue reads up to limit deliveries whose time in x has passed, and calls visit for each.
// Either function may return errBudgetSpent to stop early. untilNext is as for
// MarkDueDeliveriesReady.
func (w *writer) visitDue(
	ctx context.Context, x *timeIndex, now message.NodeInstant, limit int,
	except map[message.ID]bool, read func(message.ID) (record, error), visit func(*record) error,
) (untilNext time.Duration, err error) {
	entries, nextAt := x.listDue(w.snapshot.txn, now, limit, except)
	for _, e := range entries {
		isPending, ids := false, []message.ID{e.id()}
		err := w.store.forEachIndexedMessage(ctx, ids, read, func(r *record) error {
			// A finished message may still have an expiry key.
			if isPending = r.needsDelivery(); !isPending {
				return nil
			}
			return visit(r)
		})
		if isCut, err := wasCut(err); isCut || err != nil {
			return 0, err
		}
		x.lastServed = e.group.prefix
		if g := e.group; !isPending { // such a key, or a corrupt message's, is not read again
			g.passed = slices.DeleteFunc(g.passed, func(p position) bool { return p == e.position })
			heap.Fix(&x.byHead, g.heapIndex)
		}
	}
	if nextAt == message.MaxNodeInstant {
		return -1, nil
	}
	return max(nextAt.Sub(now), 0), nil
}

// timeGroupHeap implements heap.Interface. The group with the lowest head comes first.
type timeGroupHeap []*timeGroup

func (h timeGroupHeap) Len() int           { return len(h) }
func (h timeGroupHeap) Less(i, j int) bool { return h[i].head() < h[j].head() }

func (h timeGroupHeap) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].heapIndex, h[j].heapIndex = i, j
}

func (h *timeGroupHeap) Push(x any) {
	g := x.(*timeGroup)
	g.heapIndex, *h = len(*h), append(*h, g)
}

func (h *timeGroupHeap) Pop() any {
	last := len(*h) - 1
	g := (*h)[last]
	(*h)[last], *h = nil, (*h)[:last]
	return g
}
