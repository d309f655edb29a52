package stop

import (
	"cmp"
	"slices"

	"forebay/wal/message"
)

// index finds stops by a key. Each list is in the order of the positions, unless the caller passes
// another order. Its contents depend only on which stops the journal has.
type index[K comparable] map[K][]*Stop

func byPosition(a, b *Stop) int { return cmp.Compare(a.Position, b.Position) }

// last returns the last stop of a key, or nil.
func (x index[K]) last(key K) *Stop {
	if list := x[key]; len(list) > 0 {
		return list[len(list)-1]
	}
	return nil
}

// set makes s present or absent under a key.
func (x index[K]) set(key K, s *Stop, present bool) { x.setInOrder(key, s, present, byPosition) }

func (x index[K]) setInOrder(key K, s *Stop, present bool, order func(a, b *Stop) int) {
	list := x[key]
	i, found := slices.BinarySearchFunc(list, s, order)
	switch {
	case found == present:
		return
	case present:
		list = slices.Insert(list, i, s)
	case len(list) == 1:
		delete(x, key)
		return
	case i < len(list)/2: // moving the shorter side makes it cheap to drop the oldest stops
		copy(list[1:], list[:i])
		list[0] = nil
		list = list[1:]
	default:
		list = slices.Delete(list, i, i+1)
	}

	// A list that has shrunk would otherwise keep its whole array.
	if n := len(list); !present && n&(n-1) == 0 {
		list = slices.Clone(list)
	}
	x[key] = list
}

// byAcceptance orders stops that have Copies.
func byAcceptance(a, b *Stop) int {
	return cmp.Or(cmp.Compare(a.IDs[0].UnixMilli(), b.IDs[0].UnixMilli()), byPosition(a, b))
}

type textKey struct{ account, text string }

type idKey struct {
	account string
	id      message.ID
}

type cutoffKey struct {
	Campaign
	mode   message.Mode
	erases bool
}

func cutoffKeyOf(s *Stop) cutoffKey {
	return cutoffKey{Campaign{s.Account, s.Cutoff.ClientRef}, s.Cutoff.Mode, s.Erases}
}

type removalKey struct {
	account, address string
	onlyScope        string // the name of the scope, or empty for a removal from all scopes
}

type keywordKey struct {
	account, provider, phoneNumber string
	isStart                        bool
}

// idIndexes finds the stops by ID that erase, or those that do not.
type idIndexes struct {
	byID            index[idKey]
	byKeyHash       index[textKey] // in the order of byAcceptance
	copiesByAccount index[string]
}

// indexes has all of a journal's indexes. Each key's account is Stop.Account, except that list
// changes have their own.
type indexes struct {
	canceled, erased idIndexes
	cutoffs          index[cutoffKey]
	cutoffsByAccount index[string]

	byAddress   index[string]  // the Entries, Open and Start of all accounts
	byRecipient index[textKey] // the same, for each account
	byList      index[string]  // the same, by account alone
	removals    index[removalKey]
	keywords    index[keywordKey]
	startsByKey index[textKey]
	// openProviders has the providers under which keywords has an open STOP of a number, sorted.
	openProviders map[textKey][]string
}

func newIndexes() indexes {
	newIDIndexes := func() idIndexes { return idIndexes{index[idKey]{}, index[textKey]{}, index[string]{}} }
	return indexes{
		canceled: newIDIndexes(), erased: newIDIndexes(),
		cutoffs: index[cutoffKey]{}, cutoffsByAccount: index[string]{},
		byAddress: index[string]{}, byRecipient: index[textKey]{}, byList: index[string]{},
		removals: index[removalKey]{}, keywords: index[keywordKey]{}, startsByKey: index[textKey]{},
		openProviders: map[textKey][]string{},
	}
}

// set makes s present or absent in all indexes.
func (x *indexes) set(s *Stop, present bool) {
	ids := &x.canceled
	if s.Erases {
		ids = &x.erased
	}
	for _, id := range s.IDs {
		ids.byID.set(idKey{s.Account, id}, s, present)
	}
	if s.Copies != nil {
		ids.byKeyHash.setInOrder(textKey{s.Account, s.Copies.KeyHash}, s, present, byAcceptance)
		ids.copiesByAccount.set(s.Account, s, present)
	}
	if s.Cutoff != nil {
		x.cutoffs.set(cutoffKeyOf(s), s, present)
		x.cutoffsByAccount.set(s.Account, s, present)
	}

	setAddress := func(account, address string) {
		x.byAddress.set(address, s, present)
		x.byRecipient.set(textKey{account, address}, s, present)
		x.byList.set(account, s, present)
	}
	for _, e := range s.Entries {
		setAddress(e.Account, e.Address)
		if e.Reason == "" {
			key := removalKey{account: e.Account, address: e.Address}
			if e.OnlyScope {
				key.onlyScope = e.Scope.String()
			}
			x.removals.set(key, s, present)
		}
	}
	if sender := s.sender(); sender != nil {
		setAddress(s.Account, sender.PhoneNumber)
		x.keywords.set(keywordKey{s.Account, sender.Provider, sender.PhoneNumber, s.Start != nil}, s, present)
	}
	if s.Start != nil {
		x.startsByKey.set(textKey{s.Account, s.Start.Key}, s, present)
	}
	if s.Open != nil {
		x.updateOpenProviders(s.Account, *s.Open)
	}
}

func (x *indexes) updateOpenProviders(account string, sender Sender) {
	key := textKey{account, sender.PhoneNumber}
	providers := slices.DeleteFunc(x.openProviders[key], func(p string) bool { return p == sender.Provider })
	if x.lastKeyword(account, sender, false) != nil {
		providers = append(providers, sender.Provider)
		slices.Sort(providers)
	}

	x.openProviders[key] = providers
	if len(providers) == 0 {
		delete(x.openProviders, key)
	}
}

// lastKeyword returns the sender's last START or open STOP, or nil.
func (x *indexes) lastKeyword(account string, sender Sender, isStart bool) *Stop {
	return x.keywords.last(keywordKey{account, sender.Provider, sender.PhoneNumber, isStart})
}

// lastRemovals returns the last removal of e's address from all scopes, and the last from e's
// scope. Either may be nil.
func (x *indexes) lastRemovals(e ListChange) [2]*Stop {
	return [...]*Stop{
		x.removals.last(removalKey{e.Account, e.Address, ""}),
		x.removals.last(removalKey{e.Account, e.Address, e.Scope.String()}),
	}
}
