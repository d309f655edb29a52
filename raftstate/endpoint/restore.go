package endpoint

import (
	"time"

	"forebay/wal/message"
)

// WasDeleted reports whether an endpoint that existed at the time existedAt has been deleted, as
// opposed to being unknown because the state is older than the endpoint. The endpoint's tombstone
// may have been dropped; see MaxTombstonesPerAccount.
func (s *State) WasDeleted(id string, account message.AccountID, existedAt time.Time) bool {
	_, hasTombstone := s.DeletedAtByID[id]
	return hasTombstone || s.IsForgotten(account, id, existedAt)
}

// AdvanceVersion raises an endpoint's version to the one that it had before a restore, so that
// later changes get versions that were never used. It does nothing if there is no such endpoint.
func (s *State) AdvanceVersion(id string, version uint64) {
	if e, _ := s.copyEndpointForUpdate(id, "", time.Time{}); e != nil {
		e.Version = max(e.Version, version)
		s.putUnchecked(e)
	}
}

// Abandon deletes an endpoint even if a restore has removed all knowledge of that endpoint. The
// tombstone causes the endpoint's pending messages to be canceled.
func (s *State) Abandon(id, account string, at time.Time) Result {
	if s.ByID.Get(id) == nil {
		s.putUnchecked(&Endpoint{ID: id, Account: account})
	}
	return s.Delete(Delete{ID: id, At: at})
}
