package embedded

import (
	"container/heap"
	"context"
	"encoding/binary"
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
// The index keeps a lower bound of each group's positions in memory. It thus reads only the groups
// in which something may be due, and never skips the same tombstone twice. The write lock guards it.
type timeIndex struct {
	groupedKind, ungroupedKind byte // the first byte of the keys

	groups     map[string]*timeGroup // by prefix; nil until the first read
	byHead     timeGroupHeap
	lastServed string // the prefix of a group
}

type timeGroup struct {
	prefix    string
	head      position // the group has nothing to deliver before this position
	heapIndex int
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
	if x.groups == nil || key[0] != x.groupedKind && key[0] != x.ungroupedKind {
		return
	}
	prefix, p := key[:len(key)-positionLen], key[len(key)-positionLen:]
	switch g := x.groups[string(prefix)]; {
	case g == nil:
		g = &timeGroup{prefix: string(prefix), head: position(p)}
		x.groups[g.prefix] = g
		heap.Push(&x.byHead, g)
	case position(p) < g.head:
		x.moveHead(g, position(p))
	}
}

func (x *timeIndex) moveHead(g *timeGroup, head position) {
	g.head = head
	heap.Fix(&x.byHead, g.heapIndex)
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
	txn *badger.Txn, now message.NodeInstant, limit int,
) (due []timeEntry, nextAt message.NodeInstant) {
	if x.groups == nil {
		x.loadGroups(txn)
	}
	var groups []*timeGroup
	for len(x.byHead) > 0 && x.byHead[0].head.time() <= now {
		groups = append(groups, heap.Pop(&x.byHead).(*timeGroup))
	}
	nextAt = message.MaxNodeInstant
	if len(x.byHead) > 0 {
		nextAt = x.byHead[0].head.time()
	}
	slices.SortFunc(groups, func(a, b *timeGroup) int {
		return sink.CompareTurns(a.prefix, b.prefix, x.lastServed)
	})
	for i, g := range groups {
		// What a group leaves of its part goes to the later ones. The group with the most entries
		// was usually served last, and so gets what all the others leave.
		unreadGroups := len(groups) - i
		found, groupNextAt := g.read(txn, now, (limit-len(due)+unreadGroups-1)/unreadGroups)
		if len(found) == 0 && groupNextAt == message.MaxNodeInstant {
			delete(x.groups, g.prefix)
			continue
		}
		heap.Push(&x.byHead, g)
		due, nextAt = append(due, found...), min(nextAt, groupNextAt)
	}
	groupOf := func(e timeEntry) string { return e.group.prefix }
	return sink.RoundRobin(due, groupOf, x.lastServed), nextAt
}

// read is like timeIndex.listDue for one group. It moves the head past the leading tombstones, but
// not past the entries that it returns, because the caller's transaction may fail.
func (g *timeGroup) read(
	txn *badger.Txn, now message.NodeInstant, limit int,
) (due []timeEntry, nextAt message.NodeInstant) {
	if limit == 0 {
		return nil, g.head.time()
	}
	// Without AllVersions, Badger would search for a live key beyond now, and skip the tombstone of
	// every message that was sent before its expiry time.
	it := txn.NewIterator(badger.IteratorOptions{Prefix: []byte(g.prefix), AllVersions: true})
	defer it.Close()
	var p position
	for it.Seek([]byte(g.prefix + string(g.head))); it.Valid(); it.Next() {
		suffix := it.Item().Key()[len(g.prefix):]
		if position(suffix) == p {
			continue // an older version
		}
		if p = position(suffix); len(due) == 0 {
			g.head = p
		}
		switch isLive := !it.Item().IsDeletedOrExpired(); {
		case p.time() > now, isLive && len(due) == limit:
			return due, p.time()
		case isLive:
			due = append(due, timeEntry{g, p})
		}
	}
	return due, message.MaxNodeInstant
}

// visitDue reads up to limit deliveries whose time in x has passed, and calls visit for each. Either
// function may return errBudgetSpent to stop early. untilNext is as for MarkDueDeliveriesReady.
func (w *writer) visitDue(
	ctx context.Context, x *timeIndex, now message.NodeInstant, limit int,
	read func(message.ID) (record, error), visit func(*record) error,
) (untilNext time.Duration, err error) {
	entries, nextAt := x.listDue(w.snapshot.txn, now, limit)
	hasReadable := map[*timeGroup]bool{}
	for _, e := range entries {
		err := w.store.forEachIndexedMessage(ctx, []message.ID{e.id()}, read, func(r *record) error {
			hasReadable[e.group] = true
			return visit(r)
		})
		if isCut, err := wasCut(err); isCut || err != nil {
			return 0, err
		}
		x.lastServed = e.group.prefix
		if !hasReadable[e.group] { // the key of a corrupt message stays, and must not block others
			x.moveHead(e.group, e.position+"\x00")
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
func (h timeGroupHeap) Less(i, j int) bool { return h[i].head < h[j].head }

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
