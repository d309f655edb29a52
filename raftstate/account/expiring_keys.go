package account

import (
	"cmp"
	"slices"
	"strings"
	"time"
)

const (
	// expiryNotice is how long before its expiry a key is reported.
	expiryNotice = 7 * 24 * time.Hour
	// expiredKeyNotice is how long it is reported afterward. Otherwise the alert would resolve at
	// the moment when requests begin to fail.
	expiredKeyNotice = 24 * time.Hour

	// maxKeyIdleTime is how long a key counts as in use, which is enough for a monthly job.
	maxKeyIdleTime = 32 * 24 * time.Hour
	// maxSucceededKeyIdleTime applies instead to a key with a successor. It is enough for a nightly
	// job that still has the old key, given that Key.LastUsedAt lags by up to an hour.
	maxSucceededKeyIdleTime = 26 * time.Hour
	// maxChangeoverTime is how long a key may be used beside its successor. If it is used for
	// longer, the two keys belong to different programs.
	maxChangeoverTime = 7 * 24 * time.Hour

	// maxListedExpiringKeys bounds the number of alerts.
	maxListedExpiringKeys = 10
)

// ExpiringKeys describes the API keys that are in use, and that expire within a week or have
// expired within the last day.
type ExpiringKeys struct {
	Earliest []ExpiringKey `json:"earliest,omitempty"` // by ExpiresAt; at most ten
	Count    int           `json:"count"`              // including those that Earliest omits
}

// ExpiringKey is an entry of ExpiringKeys.
type ExpiringKey struct {
	ID            string    `json:"id"`
	Account       string    `json:"account"` // as in Key.ForDisplay
	IsPlatformKey bool      `json:"platform,omitzero"`
	ExpiresAt     time.Time `json:"expires_at"`
}

// ExpiringKeys visits every account.
func (s *State) ExpiringKeys(now time.Time) ExpiringKeys {
	var keys []ExpiringKey
	for _, r := range s.AccountsByID.All() {
		for _, k := range r.Keys {
			if k.isNearExpiry(now) && r.isKeyInUse(&k, now) {
				keys = append(keys, ExpiringKey{ID: k.ID, Account: k.ForDisplay(now).Account,
					IsPlatformKey: k.Account == "", ExpiresAt: k.ExpiresAt})
			}
		}
	}

	slices.SortFunc(keys, func(a, b ExpiringKey) int {
		return cmp.Or(a.ExpiresAt.Compare(b.ExpiresAt), cmp.Compare(a.ID, b.ID))
	})
	earliest := slices.Clone(keys[:min(len(keys), maxListedExpiringKeys)])
	return ExpiringKeys{Earliest: earliest, Count: len(keys)}
}

func (k *Key) isNearExpiry(now time.Time) bool {
	if k.ExpiresAt.IsZero() || !k.RevokedAt.IsZero() {
		return false
	}
	remaining := k.ExpiresAt.Sub(now)
	return remaining <= expiryNotice && remaining > -expiredKeyNotice
}

// isKeyInUse reports whether some program is likely to depend on k, which is one of r's keys.
func (r *StoredAccount) isKeyInUse(k *Key, now time.Time) bool {
	idleTime := now.Sub(k.LastUsedAt)
	switch {
	case k.LastUsedAt.IsZero(), idleTime > maxKeyIdleTime:
		return false
	case idleTime <= maxSucceededKeyIdleTime && k.IsActive(now):
		return true
	}

	for _, other := range r.Keys {
		if other.isSuccessorOf(k) {
			return false
		}
	}
	return true
}

// isSuccessorOf reports whether k seems to have replaced old, which belongs to the same record.
// Nothing links the two, because a successor is created like any other key.
func (k *Key) isSuccessorOf(old *Key) bool {
	// A successor may be more restricted than the old key, as long as the two overlap.
	sharesScope := k.Scope == old.Scope || k.Scope == "" || old.Scope == ""
	sharesAccounts := strings.HasPrefix(old.AccountPrefix, k.AccountPrefix) ||
		strings.HasPrefix(k.AccountPrefix, old.AccountPrefix)
	isSameKind := k.IsTestKey == old.IsTestKey && sharesScope && sharesAccounts

	outlivesOld := k.RevokedAt.IsZero() &&
		(k.ExpiresAt.IsZero() || k.ExpiresAt.After(old.ExpiresAt))
	hasTakenOver := k.CreatedAt.After(old.CreatedAt) && !k.LastUsedAt.IsZero() &&
		old.LastUsedAt.Sub(k.CreatedAt) <= maxChangeoverTime
	return isSameKind && outlivesOld && hasTakenOver
}
