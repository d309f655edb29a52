package endpoint

import (
	"slices"

	"forebay/raftstate/account"
	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// Import adds an endpoint from another cluster, with its ID, secret, version and times. It does
// nothing if the account has that endpoint or has deleted it. The plan's limit on the number of
// endpoints does not apply, because an account also keeps its endpoints on a smaller plan.
func (s *State) Import(e Endpoint) (added bool, _ *rejection.Error) {
	owner := message.AccountID(e.Account)
	if existing := s.ByID.Get(e.ID); existing != nil {
		if existing.Account != e.Account || !existing.CreatedAt.Equal(e.CreatedAt) {
			return false, reject(rejection.AlreadyExists,
				"another endpoint has the ID %s", e.ID).Err
		}
		return false, nil
	}

	formerOwner, remainingTombstones := s.findInEarlierGenerations(owner, e.ID)
	if formerOwner == "" && s.WasDeleted(e.ID, owner, e.CreatedAt) {
		return false, nil
	}

	// A URL is a duplicate only if customers set both URLs in the portal (PublicAddressesOnly), or
	// neither. Whether a mixed pair may share a URL depends on which was set first (see
	// checkDuplicateURL). An import may add the pair in the other order, and must still accept it.
	for _, other := range s.EndpointsOf(owner) {
		if other.PublicAddressesOnly == e.PublicAddressesOnly && other.URL.Equal(e.URL) {
			return false, rejectURL("is already used by endpoint " + other.ID).Err
		}
	}

	if r := s.put(&e); r.Err != nil {
		return false, r.Err
	}
	if formerOwner != "" {
		delete(s.DeletedAtByID, e.ID)
		replaceList(s.TombstonesByAccount, formerOwner, remainingTombstones)
	}
	return true, nil
}

// findInEarlierGenerations looks for an endpoint's tombstone among the deleted accounts that had
// the same name as id. Such a tombstone exists if the account has moved to another cluster and
// is moving back. The results are the deleted account, or "", and its other tombstones.
func (s *State) findInEarlierGenerations(
	id message.AccountID, endpointID string,
) (owner message.AccountID, others []Tombstone) {
	for generation := 1; generation < account.Generation(id); generation++ {
		owner = id.Name().ID(generation)
		list := s.TombstonesByAccount.Get(owner)
		i := slices.IndexFunc(list, func(t Tombstone) bool { return t.EndpointID == endpointID })
		if i >= 0 {
			return owner, slices.Concat(list[:i], list[i+1:])
		}
	}
	return "", nil
}
