package stop

import (
	"cmp"
	"strings"
	"time"

	"github.com/tidwall/btree"
)

// gapBytes is an upper bound for the heap of a Gap, with its index entry.
const gapBytes = 400

// Gap says that the journal has dropped stops of an account.
type Gap struct {
	// Account is empty if any account may be affected: by an operator's stop, by a keyword at a
	// shared number, or because the journal had too many gaps to keep them apart.
	Account  string    `json:"account,omitzero"`
	Position uint64    `json:"position"` // the highest of the dropped stops
	Until    time.Time `json:"until"`    // their latest Stop.At
}

// gapSet has at most one Gap for each account.
type gapSet struct {
	byPosition *btree.BTreeG[Gap]
	byAccount  map[string]Gap
}

func newGapSet() gapSet {
	isLess := func(a, b Gap) bool {
		return cmp.Or(cmp.Compare(a.Position, b.Position), strings.Compare(a.Account, b.Account)) < 0
	}
	return gapSet{btree.NewBTreeGOptions(isLess, btree.Options{NoLocks: true}), map[string]Gap{}}
}

// record notes that s has been dropped. Beyond maxCount gaps, the oldest lose their accounts.
func (x *gapSet) record(s *Stop, maxCount int) {
	for _, e := range s.Entries {
		x.extend(Gap{e.Account, s.Position, s.At})
	}
	if len(s.Entries) == 0 && (s.IsCancellation() || s.changesLists()) {
		x.extend(Gap{s.Account, s.Position, s.At})
	}

	for x.byPosition.Len() > maxCount {
		oldest, _ := x.byPosition.Min()
		if oldest.Account == "" {
			oldest, _ = x.byPosition.GetAt(1)
		}
		x.byPosition.Delete(oldest)
		delete(x.byAccount, oldest.Account)
		x.extend(Gap{"", oldest.Position, oldest.Until})
	}
}

func (x *gapSet) extend(g Gap) {
	if old, found := x.byAccount[g.Account]; found {
		x.byPosition.Delete(old)
		g.Position = max(g.Position, old.Position)
		if old.Until.After(g.Until) {
			g.Until = old.Until
		}
	}
	x.byPosition.Set(g)
	x.byAccount[g.Account] = g
}

// GapsAfter returns the accounts of which a stop after the position has been dropped, so that a
// store at that position cannot catch up.
func (j *Journal) GapsAfter(position uint64) (gaps []Gap) {
	j.mu.RLock()
	defer j.mu.RUnlock()
	j.gaps.byPosition.Ascend(Gap{Position: position}, func(g Gap) bool {
		if g.Position > position {
			gaps = append(gaps, g)
		}
		return true
	})
	return gaps
}
