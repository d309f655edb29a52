package wal

import (
	"context"
	"hash/maphash"
	"slices"
	"sync"

	"forebay/wal/message"
)

// clientRefIndex lists, for each account, the blocks in which the account has a message with a
// client_ref. A search by client_ref reads only those blocks, so its cost does not depend on the
// backlog of other accounts.
//
// The index is kept only in memory, and Open rebuilds it. It takes 16 bytes for each account in
// each block that still has undrained messages.
type clientRefIndex struct {
	mu sync.Mutex // guards blocks
	// blocks holds the IDs of the blocks' last messages, in ascending order. Each priority has its
	// own list, because the blocks of one priority are drained roughly in that order.
	blocks map[clientRefIndexKey][]message.ID
}

type clientRefIndexKey struct {
	account  accountHash
	priority message.Priority
}

// accountHash stands for an account ID in the index. If two accounts have the same hash, a search
// only reads more blocks than necessary.
type accountHash uint64

var accountHashSeed = maphash.MakeSeed()

func hashAccount(account string) accountHash {
	return accountHash(maphash.String(accountHashSeed, account))
}

// recordClientRef must be called with the payload of each of the block's messages.
func (blk *block) recordClientRef(payload []byte) {
	m := message.PeekLeadingFields(payload)
	if m.ClientRef == "" {
		return
	}
	if hash := hashAccount(m.Account); !slices.Contains(blk.accountsWithClientRef, hash) {
		blk.accountsWithClientRef = append(blk.accountsWithClientRef, hash)
	}
}

// add adds a block to the index. A caller that adds blocks out of order must then call sort.
func (x *clientRefIndex) add(blk *block) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.blocks == nil {
		x.blocks = map[clientRefIndexKey][]message.ID{}
	}
	for _, account := range blk.accountsWithClientRef {
		key := clientRefIndexKey{account, blk.lastID.Priority()}
		x.blocks[key] = append(x.blocks[key], blk.lastID)
	}
}

// sort puts the blocks in order, and removes the repetitions of blocks that were added twice.
func (x *clientRefIndex) sort() {
	x.mu.Lock()
	defer x.mu.Unlock()
	for key, ids := range x.blocks {
		slices.SortFunc(ids, message.ID.Compare)
		x.blocks[key] = slices.Compact(ids)
	}
}

// remove removes a block whose messages have all been drained to the store.
func (x *clientRefIndex) remove(blk *block) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, account := range blk.accountsWithClientRef {
		key := clientRefIndexKey{account, blk.lastID.Priority()}
		ids := x.blocks[key]
		switch i, found := slices.BinarySearchFunc(ids, blk.lastID, message.ID.Compare); {
		case !found:
		case len(ids) == 1:
			delete(x.blocks, key)
		default:
			// A drained block is among the oldest, so move the few IDs before it rather than the
			// many IDs after it.
			copy(ids[1:], ids[:i])
			x.blocks[key] = ids[1:]
		}
	}
}

// listBlocks returns the IDs of the blocks that the index lists for an account.
func (x *clientRefIndex) listBlocks(account string) (lastIDs []message.ID) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for priority := range message.Priority(message.NumPriorities) {
		lastIDs = append(lastIDs, x.blocks[clientRefIndexKey{hashAccount(account), priority}]...)
	}
	return lastIDs
}

// FindByClientRef returns the IDs of an account's messages of the given mode and client_ref, which
// must not be empty. Like FindByPayload, it finds only this node's messages that have not yet been
// drained to the store, and a corrupt block puts the WAL into the failed state.
func (l *Log) FindByClientRef(
	ctx context.Context, account, clientRef string, mode message.Mode,
) ([]message.ID, error) {
	return l.searchBlocks(ctx, l.clientRefs.listBlocks(account), func(payload []byte) bool {
		m := message.PeekLeadingFields(payload)
		return m.Account == account && m.ClientRef == clientRef && mode.Includes(&m)
	})
}
