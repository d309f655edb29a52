package endpoint

import (
	"iter"
	"slices"
	"time"

	"forebay/raftstate/table"
	"forebay/wal/message"
)

// Tombstone records that an endpoint was deleted.
type Tombstone struct {
	EndpointID string    `json:"id"`
	DeletedAt  time.Time `json:"at"`
}

const (
	// tombstoneRetention is how long State remembers a deleted endpoint. The value exceeds the
	// longest time that a message can stay pending: send_at may be up to 35 days ahead, and
	// ttl_seconds may add another 30 days.
	tombstoneRetention = 70 * 24 * time.Hour
	// MaxTombstonesPerAccount is the number of deleted endpoints that State remembers for an
	// account, so that creating and deleting endpoints cannot fill the state. IsForgotten
	// recognizes the endpoints whose tombstones were dropped.
	MaxTombstonesPerAccount = 256
	// tombstoneIndexBytes is the size of a tombstone's entry in State.DeletedAtByID.
	tombstoneIndexBytes = 112
)

func (t Tombstone) isExpired(now time.Time) bool {
	return now.Sub(t.DeletedAt) > tombstoneRetention
}

// addTombstones records that an account's endpoints were deleted. It drops the account's oldest
// tombstones if there are too many, but keeps all of the new tombstones.
//
// The limits on the size of the state do not apply, because a tombstone is smaller than the
// endpoint that it replaces.
func (s *State) addTombstones(account message.AccountID, deleted []*Endpoint, at time.Time) {
	list := s.TombstonesByAccount.Get(account)
	excess := min(len(list), max(0, len(list)+len(deleted)-MaxTombstonesPerAccount))
	for _, t := range list[:excess] {
		delete(s.DeletedAtByID, t.EndpointID)
	}
	added := make([]Tombstone, len(deleted))
	for i, e := range deleted {
		added[i], s.DeletedAtByID[e.ID] = Tombstone{e.ID, at}, at
	}
	if len(added) > 0 {
		s.TombstonesByAccount.PutUnchecked(account, slices.Concat(list[excess:], added))
	}
}

// IsForgotten reports whether an endpoint that existed at the time existedAt is missing from s
// because it was deleted and its tombstone has been dropped. If the account's list of tombstones is
// full and starts after existedAt, the endpoint cannot be missing because of replication lag.
func (s *State) IsForgotten(account message.AccountID, id string, existedAt time.Time) bool {
	list := s.TombstonesByAccount.Get(account)
	return len(list) >= MaxTombstonesPerAccount && !existedAt.After(list[0].DeletedAt) &&
		s.ByID.Get(id) == nil
}

// AccountsWithExpiredHistory returns the accounts for which DeleteExpiredHistory has something to
// delete. An account may appear twice. The method visits all accounts, so call it on a clone.
func (s *State) AccountsWithExpiredHistory(now time.Time) iter.Seq[message.AccountID] {
	return func(yield func(message.AccountID) bool) {
		for account, list := range s.TombstonesByAccount.All() {
			if list[0].isExpired(now) && !yield(account) {
				return
			}
		}
		for account, list := range s.AppliedChangesByOwner.All() {
			if list[0].isExpired(now) && !yield(account) {
				return
			}
		}
	}
}

// DeleteExpiredHistory deletes an account's expired tombstones and idempotency keys.
func (s *State) DeleteExpiredHistory(account message.AccountID, now time.Time) {
	tombstones := s.TombstonesByAccount.Get(account)
	for len(tombstones) > 0 && tombstones[0].isExpired(now) {
		delete(s.DeletedAtByID, tombstones[0].EndpointID)
		tombstones = tombstones[1:]
	}
	replaceList(s.TombstonesByAccount, account, tombstones)
	changes := s.AppliedChangesByOwner.Get(account)
	for len(changes) > 0 && changes[0].isExpired(now) {
		changes = changes[1:]
	}
	replaceList(s.AppliedChangesByOwner, account, changes)
}

// replaceList replaces an account's list with a part of that list. It stores a copy, which frees
// the memory of the other elements. An empty list is not stored.
func replaceList[T any](
	lists *table.Map[message.AccountID, []T], account message.AccountID, part []T,
) {
	if len(part) == 0 {
		lists.Delete(account)
		return
	}
	lists.PutUnchecked(account, slices.Clone(part))
}
