package stop

import (
	"cmp"
	"strings"

	"github.com/tidwall/btree"

	"forebay/raftstate/heapsize"
)

// These are upper bounds for the heap of a stop's parts with their index entries, without their
// strings. A map whose keys keep changing takes up to three times the size of its entries. Like all
// numbers in this file, they are rules of the state machine: changing one would make replicas diverge.
const (
	stopBytes    = 420
	idBytes      = 240
	copiesBytes  = 280
	cutoffBytes  = 380
	entryBytes   = 520
	removalBytes = 260 // in addition to entryBytes
	keywordBytes = 950
	forgetBytes  = 80
	lastIDBytes  = 32
	listBytes    = 100 // for an entry in another account's list
	accountBytes = 400 // once for each share
)

// size returns the bytes that s takes of its account's share.
func (s *Stop) size() int64 {
	size := stopBytes + textBytes(s.Account) + int64(len(s.IDs))*idBytes
	if s.Copies != nil {
		size += copiesBytes + textBytes(s.Copies.KeyHash)
	}
	if s.Cutoff != nil {
		size += cutoffBytes + textBytes(s.Cutoff.ClientRef) + int64(len(s.Cutoff.LastIDs))*lastIDBytes
	}
	for _, e := range s.Entries {
		size += entryBytes + textBytes(e.Account, e.Address, e.Reason, e.Provider)
		if e.Reason == "" {
			size += removalBytes
		}
		if e.Account != s.Account {
			size += listBytes
		}
	}
	if sender := s.sender(); sender != nil {
		size += keywordBytes + textBytes(sender.Provider, sender.PhoneNumber, sender.NumberID)
	}
	if s.Start != nil {
		size += textBytes(s.Start.Key)
	}
	if s.Forget != nil {
		size += forgetBytes + textBytes(s.Forget.AddressHash, s.Forget.ServerID)
	}
	return size
}

func textBytes(texts ...string) (bytes int64) {
	for _, text := range texts {
		bytes += heapsize.OfAllocation(len(text))
	}
	return bytes
}

// share is what one account uses of the journal.
type share struct {
	account       string
	bytes         int64
	finishedCount int
	// limitedBytes counts the unfinished stops that are not erasures.
	limitedBytes int64
}

// queuedStop is a finished stop. An account's queue has its cancellations first, each kind in the
// order of the positions.
type queuedStop struct {
	account  string
	rank     int
	position uint64
}

// shareSet decides which stops are refused, and which are dropped first.
type shareSet struct {
	bytes, unfinishedBytes, limitedBytes int64

	byAccount map[string]*share
	droppable *btree.BTreeG[*share]     // the shares with a finished stop, by size
	queues    *btree.BTreeG[queuedStop] // of all accounts, one after the other
}

func newShareSet() shareSet {
	options := btree.Options{NoLocks: true}
	return shareSet{
		byAccount: map[string]*share{},
		droppable: btree.NewBTreeGOptions(func(a, b *share) bool {
			return cmp.Or(cmp.Compare(a.bytes, b.bytes), strings.Compare(a.account, b.account)) < 0
		}, options),
		queues: btree.NewBTreeGOptions(func(a, b queuedStop) bool {
			return cmp.Or(strings.Compare(a.account, b.account), a.rank-b.rank, cmp.Compare(a.position, b.position)) < 0
		}, options),
	}
}

// hasRoomFor reports whether a new stop is accepted. Only unfinished stops count, because finished
// ones can be dropped.
func (x *shareSet) hasRoomFor(s *Stop, limit int64) bool {
	size := s.size() + accountBytes
	unfinished := x.unfinishedBytes + int64(len(x.byAccount)-x.droppable.Len())*accountBytes
	if s.isErasure() {
		return unfinished+size <= limit*7/8
	}
	own := size
	if sh := x.byAccount[s.Account]; sh != nil {
		own += sh.limitedBytes
	}

	// An account may use as much as it leaves free, so that each flood leaves room for the others.
	if own <= min(limit/2-x.limitedBytes, limit*15/16-unfinished) {
		return true
	}
	// Floods that follow each other leave ever less, so accounts with few stops have a reserve.
	return own <= limit/1024 && x.limitedBytes+size <= limit*3/4 && unfinished+size <= limit
}

// set adds a stop to its account's share, or takes it out.
func (x *shareSet) set(s *Stop, isFinished, present bool) {
	sh := x.byAccount[s.Account]
	if sh == nil {
		sh = &share{account: s.Account}
		x.byAccount[s.Account] = sh
		x.bytes += accountBytes
	}
	x.droppable.Delete(sh)

	size := s.size()
	if !present {
		size = -size
	}
	sh.bytes += size
	x.bytes += size

	queued := queuedStop{account: s.Account, position: s.Position}
	if s.changesLists() {
		queued.rank = 1
	}
	switch {
	case isFinished && present:
		x.queues.Set(queued)
		sh.finishedCount++
	case isFinished:
		x.queues.Delete(queued)
		sh.finishedCount--
	case s.isErasure():
		x.unfinishedBytes += size
	default:
		x.unfinishedBytes += size
		x.limitedBytes += size
		sh.limitedBytes += size
	}

	if sh.finishedCount > 0 {
		x.droppable.Set(sh)
	}
	if sh.bytes == 0 {
		delete(x.byAccount, s.Account)
		x.bytes -= accountBytes
	}
}

// nextToDrop returns the position of the first stop in the largest share's queue, or 0.
func (x *shareSet) nextToDrop() (position uint64) {
	if largest, found := x.droppable.Max(); found {
		x.queues.Ascend(queuedStop{account: largest.account}, func(q queuedStop) bool {
			position = q.position
			return false
		})
	}
	return position
}
