package erasure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"forebay/raftstate/stop"
	"forebay/sink"
	"forebay/sink/channel/whatsapp"
	"forebay/wal/message"
)

// listPageSize is how many entries of a suppression list a listScan reads at once.
const listPageSize = 1000

// serverID changes whenever the store may have lost commits. The embedded store has no server, and
// can be restored only while the node is stopped.
func (e *Eraser) serverID() string { return cmp.Or(e.cfg.Store.Health().ServerID, e.processID) }

const keptOptOutsNotice = "The recipient's opt-outs stay in the suppression lists, so that no account writes to " +
	"them again. To remove those too, erase again with --remove-opt-outs. "

// listedAddresses returns the addresses under which the lists can have the person of the queries. A STOP
// on WhatsApp adds each spelling of a number.
func listedAddresses(queries []message.Query) (addresses []string) {
	for _, q := range queries {
		if address := message.NormalizeRecipient(q.To); address != "" {
			addresses = append(addresses, whatsapp.Spellings(address)...)
		}
	}
	slices.Sort(addresses)
	return slices.Compact(addresses)
}

// findEntries returns the addresses' entries in all suppression lists, including those of deleted accounts.
func (e *Eraser) findEntries(ctx context.Context, addresses ...string) (entries []message.Suppression, _ error) {
	if err := e.cfg.Stops.AwaitLists(ctx); err != nil {
		return nil, err
	}

	ctx = sink.WithDurableReads(ctx) // an entry may be absent because of a removal whose commit has failed
	accounts, err := e.cfg.Store.ListSuppressionAccounts(ctx)
	if err != nil {
		return nil, err
	}
	slices.Sort(accounts)
	for chunk := range slices.Chunk(accounts, listPageSize) {
		found, err := e.cfg.Store.FindSuppressions(ctx, chunk, addresses)
		if err != nil {
			return nil, err
		}
		entries = append(entries, found...)
	}
	return entries, nil
}

// isOptOut reports whether an entry keeps an account from writing to someone who does not want it to. A
// bounce is nobody's wish. An imported unsubscribe is often a manual entry.
func (e *Eraser) isOptOut(entry message.Suppression) bool {
	return entry.Reason != message.ReasonBounce &&
		!e.cfg.Cluster.Access.IsAccountDeleted(message.AccountID(entry.Account))
}

// forgetAddress removes a normalized address from the suppression lists, and returns how many opt-outs it
// has kept. If there are none, it removes the address from the journal too.
func (e *Eraser) forgetAddress(ctx context.Context, address string, removesOptOuts bool) (kept int, _ error) {
	serverID, position := e.serverID(), e.cfg.Cluster.Stops.Committed().Last()
	entries, err := e.findEntries(ctx, address)
	if err != nil {
		return 0, err
	}

	// A removal takes all entries of a scope, so one that shares its scope with an opt-out stays.
	removalOf := func(entry message.Suppression) message.Suppression {
		return message.Suppression{Account: entry.Account, Address: address, Scope: entry.Scope, OnlyScope: true}
	}
	isKept := map[message.Suppression]bool{}
	for _, entry := range entries {
		if !removesOptOuts && e.isOptOut(entry) {
			isKept[removalOf(entry)] = true
			kept++
		}
	}
	var removals []message.Suppression
	for _, entry := range entries {
		if !isKept[removalOf(entry)] {
			removals = append(removals, removalOf(entry))
		}
	}

	// The journal keeps the person's stops, so it must also have the removals that follow them.
	if kept > 0 {
		for _, removal := range slices.Compact(removals) {
			err = errors.Join(err, e.cfg.Stops.UpdateList(ctx, []message.Suppression{removal}))
		}
		return kept, err
	}

	if err := e.cfg.Store.UpdateSuppressions(ctx, removals, 0); err != nil {
		return 0, err
	}
	hash, err := e.cfg.Stops.HashAddress(address)
	if err != nil {
		return 0, err
	}
	return 0, e.recordForget(ctx, &stop.Forget{Address: address, AddressHash: hash, ServerID: serverID,
		FirstUnseen: position + 1})
}

// recordForget fails without a quorum if the journal has the address. This node records the stop
// later, but only if it is still running then.
func (e *Eraser) recordForget(ctx context.Context, forget *stop.Forget) error {
	isRecorded, err := e.tryRecord(ctx, stop.Stop{At: time.Now(), Forget: forget})
	if err == nil && !isRecorded && e.cfg.Cluster.Stops.Journal().HasAddress(forget.Address) {
		return fmt.Errorf("remove the address from Raft, which needs a quorum: %w", stop.ErrNotRecorded)
	}
	return err
}

// listScan is one pass over all suppression lists of one server. The journal has only the hashes of
// erased addresses, so their entries cannot be looked up.
type listScan struct {
	serverID string
	forgets  map[string]*stop.Stop // the last one of each AddressHash
	accounts []string              // those that are left
	cursor   string                // in the list of accounts[0]
}

// removeEntriesAgain finishes a Forget. Its scan also serves the later ones in the journal, and
// continues at the next call if ctx ends it.
func (e *Eraser) removeEntriesAgain(ctx context.Context, s *stop.Stop) error {
	serverID := e.serverID()
	if s.Forget.AddressHash == "" || s.Forget.ServerID == serverID {
		return nil
	}

	last := e.scan.forgets[s.Forget.AddressHash]
	if e.scan.serverID != serverID || last == nil || last.Position < s.Position {
		accounts, err := e.cfg.Store.ListSuppressionAccounts(ctx)
		if err != nil {
			return err
		}
		e.scan = listScan{serverID: serverID, accounts: accounts, forgets: map[string]*stop.Stop{}}
		for _, other := range append([]*stop.Stop{s}, e.stopsAfter(s)...) {
			if other.Forget != nil {
				e.scan.forgets[other.Forget.AddressHash] = other
			}
		}
	}

	for len(e.scan.accounts) > 0 {
		if err := e.scanNextPage(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (e *Eraser) scanNextPage(ctx context.Context) error {
	account := e.scan.accounts[0]
	entries, err := e.cfg.Store.ListSuppressions(ctx, account, e.scan.cursor, listPageSize)
	if err != nil {
		return err
	}

	var removals []message.Suppression
	for _, entry := range entries {
		hash, err := e.cfg.Stops.HashAddress(entry.Address)
		if err != nil {
			return err
		}
		removal := message.Suppression{Account: account, Address: entry.Address, Scope: entry.Scope, OnlyScope: true}
		forget := e.scan.forgets[hash]
		if forget != nil && entry.CreatedAt.Before(forget.At) && !e.isAddedAfter(forget, removal) {
			removals = append(removals, removal)
		}
	}
	if len(removals) > 0 {
		if err := e.cfg.Store.UpdateSuppressions(ctx, removals, 0); err != nil {
			return err
		}
	}

	if len(entries) < listPageSize {
		e.scan.accounts, e.scan.cursor = e.scan.accounts[1:], ""
	} else {
		e.scan.cursor = entries[len(entries)-1].Cursor()
	}
	return nil
}

// isAddedAfter reports whether the person has opted out again since being erased. The entry's time
// cannot tell: it has only whole seconds, and a restored entry may keep it.
func (e *Eraser) isAddedAfter(forget *stop.Stop, entry message.Suppression) bool {
	addsEntry := func(c stop.ListChange) bool {
		return c.Reason != "" && c.Account == entry.Account && c.Address == entry.Address && c.Scope == entry.Scope
	}
	return slices.ContainsFunc(e.stopsAfter(forget), func(s *stop.Stop) bool {
		isOpenStop := s.Open != nil && s.Open.PhoneNumber == entry.Address && entry.Scope == s.Open.Scope()
		return isOpenStop || slices.ContainsFunc(s.Entries, addsEntry)
	})
}

func (e *Eraser) stopsAfter(s *stop.Stop) []*stop.Stop {
	return e.cfg.Cluster.Stops.Committed().After(s.Position, math.MaxInt)
}
