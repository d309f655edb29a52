package endpoint

import (
	"crypto/sha256"
	"encoding/json"
	"slices"
	"time"

	"forebay/raftstate/account"
	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// Change is the Raft command with which an account or an operator changes an endpoint. Exactly one
// of the pointer fields is set. Every such change goes through State.Apply, which enforces
// idempotency keys.
type Change struct {
	Create       *Endpoint     `json:"create,omitzero"`
	Update       *Update       `json:"update,omitzero"`
	Delete       *Delete       `json:"delete,omitzero"`
	SetDisabled  *SetDisabled  `json:"set_disabled,omitzero"`
	RotateSecret *RotateSecret `json:"rotate_secret,omitzero"`

	// Key is nil if the request had no idempotency key; see WithIdempotencyKey.
	Key *IdempotencyKey `json:"key,omitzero"`
	// By is the credential that makes the change. Apply records it in the endpoint's Authors.
	By account.Actor `json:"by,omitzero"`
}

// IdempotencyKey identifies a request across the client's retries. The struct holds only hashes, so
// its size does not depend on the request. The hashes are not encrypted. They reveal a secret that
// the request contained only to someone who guesses both that secret and the idempotency key.
type IdempotencyKey struct {
	// Owner is the account that made the request, and is empty for operators. Each owner has
	// separate keys and a separate limit of MaxIdempotencyKeysPerOwner.
	Owner message.AccountID `json:"owner,omitzero"`
	// ViaPortalLink means that a portal link made the request. An account's links together count as
	// a separate owner, so that a customer can neither take nor displace the platform's keys.
	ViaPortalLink bool `json:"link,omitzero"`
	// Hash of the idempotency key that the client chose.
	Hash [16]byte `json:"hash"`
	// Hash of the idempotency key together with the requested change.
	RequestFingerprint [16]byte `json:"fingerprint"`
	// UsedAt is measured by the clock of the node that received the request.
	UsedAt time.Time `json:"used_at"`
}

// AppliedChange records that a change with an idempotency key has been applied to an endpoint.
type AppliedChange struct {
	Key        IdempotencyKey `json:"key"`
	EndpointID string         `json:"endpoint"`
}

const (
	// IdempotencyKeyTTL is how long a used idempotency key is remembered. During that time, a
	// change with the same key is not applied again.
	IdempotencyKeyTTL = 24 * time.Hour
	// MaxIdempotencyKeysPerOwner is the maximum number of idempotency keys that State keeps for one
	// owner. At this limit, each new key replaces the owner's oldest key.
	MaxIdempotencyKeysPerOwner = 1000
	// minIdempotencyKeysPerOwner is the number of idempotency keys that State keeps for an owner
	// even if the state has reached a limit on its size.
	minIdempotencyKeysPerOwner = 10
)

// WithIdempotencyKey returns c with the idempotency key that the client sent. If key is empty, c is
// returned unchanged.
//
// The method also hashes c into a fingerprint, which must be the same for a request and its retry.
// Call the method before generated IDs, secrets and times are added to c, because those values
// differ each time.
func (c Change) WithIdempotencyKey(owner message.AccountID, key string, now time.Time) Change {
	if key == "" {
		return c
	}
	// The encoding cannot fail for these types, and is deterministic because map keys are sorted.
	request, _ := json.Marshal([]any{key, c})
	hash, fingerprint := sha256.Sum256([]byte(key)), sha256.Sum256(request)
	c.Key = &IdempotencyKey{
		Owner:              owner,
		Hash:               [16]byte(hash[:]),
		RequestFingerprint: [16]byte(fingerprint[:]),
		UsedAt:             now.UTC().Truncate(time.Millisecond),
	}
	return c
}

// Validate checks the settings that the change contains. It returns an error of the kind
// rejection.Invalid if they are invalid.
func (c Change) Validate() error {
	switch {
	case c.Create != nil:
		return c.Create.Validate()
	case c.Update != nil:
		return c.Update.Validate()
	case c.RotateSecret != nil:
		return c.RotateSecret.Validate()
	}
	return nil
}

// Apply applies a change, unless FindPriorResult finds that the change's idempotency key was
// already used. A rejected change does not use up its key. maxEndpoints is the maximum number of
// endpoints for the account, and matters only if the change creates an endpoint.
func (s *State) Apply(c Change, maxEndpoints int) Result {
	r, found := s.FindPriorResult(c)
	if !found {
		r = s.checkOperatorDisable(c)
	}

	switch {
	case found, r.Err != nil:
		return r
	case c.Create != nil:
		r = s.Create(*c.Create, maxEndpoints)
	case c.Update != nil:
		r = s.Update(*c.Update)
	case c.Delete != nil:
		r = s.Delete(*c.Delete)
	case c.SetDisabled != nil:
		r = s.SetDisabled(*c.SetDisabled)
	case c.RotateSecret != nil:
		r = s.RotateSecret(*c.RotateSecret)
	default:
		return reject(rejection.Invalid, "The command contains no change.")
	}

	if r.Err == nil && c.Delete == nil {
		r.Endpoint = s.recordAuthor(r.Endpoint, c)
	}
	if r.Err == nil && c.Key != nil {
		s.recordAppliedChange(AppliedChange{Key: *c.Key, EndpointID: r.Endpoint.ID})
	}
	return r
}

// FindPriorResult reports whether an earlier change used the same idempotency key as c. If so,
// FindPriorResult also returns the result to report for c. It does not modify the state.
//
// The result of a repeated change holds the endpoint as it is now. Returning the original result
// would require storing a copy of the endpoint for each key, including secrets that have since been
// replaced. If the earlier change differs from c, the result is a rejection.IdempotencyMismatch.
func (s *State) FindPriorResult(c Change) (r Result, found bool) {
	if c.Key == nil {
		return Result{}, false
	}
	for _, earlier := range s.AppliedChangesByOwner.Get(c.Key.Owner) {
		isSameKey := earlier.Key.Hash == c.Key.Hash && earlier.Key.ViaPortalLink == c.Key.ViaPortalLink
		if !isSameKey || earlier.isExpired(c.Key.UsedAt) {
			continue
		}
		e := s.ByID.Get(earlier.EndpointID)
		switch {
		case earlier.Key.RequestFingerprint != c.Key.RequestFingerprint:
			return reject(rejection.IdempotencyMismatch, "This Idempotency-Key was already used "+
				"for a different change. Use a new key for each change."), true
		case e == nil && c.Delete == nil:
			return reject(rejection.NotFound, "The request with this Idempotency-Key was already "+
				"applied to endpoint %s, which has since been deleted.", earlier.EndpointID), true
		}
		return Result{Endpoint: e, Replayed: true}, true
	}
	return Result{}, false
}

func (a AppliedChange) isExpired(now time.Time) bool {
	return now.Sub(a.Key.UsedAt) >= IdempotencyKeyTTL
}

// recordAppliedChange adds the change to the list of applied changes of the account that owns the
// change's idempotency key. It drops expired entries from that list, and drops the oldest entries
// if the list is full. The list also counts as full if the state has reached a limit on its size,
// because that limit must not make a deletion or a rotation fail.
func (s *State) recordAppliedChange(a AppliedChange) {
	list := s.AppliedChangesByOwner.Get(a.Key.Owner)
	for len(list) > 0 && list[0].isExpired(a.Key.UsedAt) {
		list = list[1:]
	}
	list = slices.Concat(list, []AppliedChange{a})
	list = dropOldestIfOver(list, MaxIdempotencyKeysPerOwner, a.Key.ViaPortalLink)
	if s.AppliedChangesByOwner.Put(a.Key.Owner, list) == nil {
		return
	}
	list = dropOldestIfOver(list, minIdempotencyKeysPerOwner, a.Key.ViaPortalLink)
	replaceList(s.AppliedChangesByOwner, a.Key.Owner, list)
}

// dropOldestIfOver returns one owner's list of applied changes without its oldest key, if the list
// has more than limit keys. It counts and drops only the keys whose ViaPortalLink field equals
// viaPortalLink, so that a portal link cannot displace the idempotency keys that the account's API
// keys have used. It does not modify list.
func dropOldestIfOver(list []AppliedChange, limit int, viaPortalLink bool) []AppliedChange {
	oldest, count := 0, 0
	for i, a := range slices.Backward(list) {
		if a.Key.ViaPortalLink == viaPortalLink {
			oldest, count = i, count+1
		}
	}
	if count <= limit {
		return list
	}
	return slices.Concat(list[:oldest], list[oldest+1:])
}

// copyIdempotencyKeysFrom replaces the idempotency keys in s with the keys in newer, for every
// endpoint that both states know. The keys must match the endpoints, and ApplyChangesFrom copies
// those endpoints from newer.
//
// Keys for an endpoint that only newer knows are not copied. A retry of the request that created
// such an endpoint therefore creates the endpoint again.
func (s *State) copyIdempotencyKeysFrom(newer *State) {
	for owner, list := range s.AppliedChangesByOwner.Clone().All() {
		list = slices.DeleteFunc(slices.Clone(list), newer.hasEndpointOrTombstone)
		replaceList(s.AppliedChangesByOwner, owner, list)
	}
	for _, list := range newer.AppliedChangesByOwner.All() {
		for _, a := range list {
			if s.hasEndpointOrTombstone(a) {
				s.recordAppliedChange(a)
			}
		}
	}
}

// hasEndpointOrTombstone reports whether the changed endpoint exists in s or has a tombstone there.
func (s *State) hasEndpointOrTombstone(a AppliedChange) bool {
	_, isDeleted := s.DeletedAtByID[a.EndpointID]
	return isDeleted || s.ByID.Get(a.EndpointID) != nil
}
