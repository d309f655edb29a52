package account

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"forebay/wal/message"
)

const day = 24 * time.Hour

func stateWithKeys(keys ...Key) *State {
	s := NewState()
	for _, k := range keys {
		r := s.AccountsByID.Get(message.AccountID(k.Account))
		if r == nil {
			r = &StoredAccount{Account: Account{ID: k.Account}, Keys: map[string]Key{}}
		}
		s.putUnchecked(r.withKey(k))
	}
	return s
}

func TestOnlyKeysInUseAreReportedAsExpiring(t *testing.T) {
	now := testTime(0)
	ago := func(d time.Duration) time.Time { return now.Add(-d) }
	isIdle := func(old *Key) { old.LastUsedAt = ago(2 * day) }
	for name, c := range map[string]struct {
		changeOld       func(*Key)
		changeSuccessor func(*Key) // nil means that there is none
		want            bool
	}{
		"a week ahead":             {func(k *Key) { k.ExpiresAt = now.Add(7 * day) }, nil, true},
		"more than a week ahead":   {func(k *Key) { k.ExpiresAt = now.Add(7*day + time.Second) }, nil, false},
		"never expires":            {func(k *Key) { k.ExpiresAt = time.Time{} }, nil, false},
		"never used":               {func(k *Key) { k.LastUsedAt = time.Time{} }, nil, false},
		"used by a monthly job":    {func(k *Key) { k.LastUsedAt = ago(31 * day) }, nil, true},
		"abandoned":                {func(k *Key) { k.LastUsedAt = ago(33 * day) }, nil, false},
		"revoked":                  {func(k *Key) { k.RevokedAt = now }, nil, false},
		"has just expired":         {func(k *Key) { k.ExpiresAt = now }, nil, true},
		"expired a day ago":        {func(k *Key) { k.ExpiresAt = ago(day) }, nil, false},
		"expired and replaced":     {func(k *Key) { k.ExpiresAt = now }, func(*Key) {}, false},
		"replaced":                 {isIdle, func(*Key) {}, false},
		"replaced with less scope": {isIdle, func(k *Key) { k.Scope = ScopeSend }, false},
		"replaced, but used daily": {func(k *Key) { k.LastUsedAt = ago(25 * time.Hour) }, func(*Key) {}, true},
		"successor is unused":      {isIdle, func(k *Key) { k.LastUsedAt = time.Time{} }, true},
		"successor is revoked":     {isIdle, func(k *Key) { k.RevokedAt = now }, true},
		"other key is for tests":   {isIdle, func(k *Key) { k.IsTestKey = true }, true},
		"other key is older":       {isIdle, func(k *Key) { k.CreatedAt = ago(100 * day) }, true},
		"other key expires first":  {isIdle, func(k *Key) { k.ExpiresAt = ago(2 * day) }, true},
		"used side by side":        {isIdle, func(k *Key) { k.CreatedAt = ago(10 * day) }, true},
		"other account's key":      {isIdle, func(k *Key) { k.Account = "globex" }, true},
		"other key has another scope": {
			func(k *Key) { isIdle(k); k.Scope = ScopeSend }, func(k *Key) { k.Scope = ScopeRead }, true},
		"other platform's key": {
			func(k *Key) { isIdle(k); k.Account, k.AccountPrefix = "", "a-" },
			func(k *Key) { k.Account, k.AccountPrefix = "", "b-" }, true},
		"replaced platform key": {
			func(k *Key) { isIdle(k); k.Account, k.AccountPrefix = "", "a-" },
			func(k *Key) { k.Account, k.AccountPrefix = "", "a-" }, false},
	} {
		keys := []Key{
			{ID: "old", Account: "acme", CreatedAt: ago(87 * day), LastUsedAt: now, ExpiresAt: now.Add(3 * day)},
		}
		c.changeOld(&keys[0])
		if c.changeSuccessor != nil {
			keys = append(keys, Key{ID: "new", Account: "acme", CreatedAt: ago(3 * day), LastUsedAt: now})
			c.changeSuccessor(&keys[1])
		}
		if got := stateWithKeys(keys...).ExpiringKeys(now); (got.Count == 1) != c.want || got.Count > 1 {
			t.Errorf("%s: got %+v, want a report: %v", name, got, c.want)
		}
	}
}

func TestOnlyEarliestExpiringKeysAreListed(t *testing.T) {
	now := testTime(0)
	var keys []Key
	for i := range 100 {
		keys = append(keys, Key{ID: keyID(i), Account: fmt.Sprint("shop-", i), LastUsedAt: now,
			ExpiresAt: now.Add(time.Duration(100-i) * time.Hour)})
	}
	got := stateWithKeys(keys...).ExpiringKeys(now)
	want := ExpiringKey{ID: keyID(99), Account: "shop-99", ExpiresAt: now.Add(time.Hour)}
	if got.Count != 100 || len(got.Earliest) != 10 || got.Earliest[0] != want || got.Earliest[9].ID != keyID(90) {
		t.Errorf("got %+v, want the first 10 of 100 keys", got)
	}
}

func TestOnlyRightSecretLearnsWhyItIsRejected(t *testing.T) {
	now := testTime(0)
	rotated := Key{Secrets: []HashedSecret{{Hash: HashSecret("old"), ExpiresAt: now}, {Hash: HashSecret("new")}}}
	expired, revoked := rotated, rotated
	expired.ExpiresAt = now
	revoked.ExpiresAt, revoked.RevokedAt = now, now
	for i, c := range []struct {
		key    Key
		secret string
		want   error
	}{
		{rotated, "old", message.ErrAPIKeyReplaced},
		{rotated, "wrong", message.ErrUnknownAPIKey},
		{expired, "new", message.ErrAPIKeyExpired},
		{expired, "old", message.ErrAPIKeyExpired}, // its replacement is of no use either
		{expired, "wrong", message.ErrUnknownAPIKey},
		{revoked, "new", message.ErrUnknownAPIKey},
		{revoked, "old", message.ErrUnknownAPIKey},
		{Key{}, "", message.ErrUnknownAPIKey},
	} {
		if got := c.key.ExplainRejection(c.secret, now); got != c.want || !errors.Is(got, message.ErrUnknownAPIKey) {
			t.Errorf("case %d: got %v, want %v", i, got, c.want)
		}
	}
}
