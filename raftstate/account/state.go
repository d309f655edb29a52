package account

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// State holds all accounts, plans and operators. It is not safe for concurrent use. Raft snapshots
// contain the State as JSON. After decoding a State from JSON, call Reindex.
type State struct {
	// Plans holds the plans by name. A Plan is immutable and is replaced as a whole.
	Plans map[string]*Plan `json:"plans"`
	// AccountsByID holds the accounts by ID. The record with the empty ID has no plan and holds the
	// platform keys, which are the API keys that belong to no single account.
	AccountsByID map[message.AccountID]*StoredAccount `json:"accounts"`
	// DeletedAccountSecrets maps the ID of each deleted account to the secret that signs the
	// account's remaining webhooks. An account that is in neither AccountsByID nor
	// DeletedAccountSecrets may exist in a backup that has not been restored yet.
	//
	// An account ID is never reused, because the deleted account's messages, usage, limits and keys
	// still refer to that ID. A new account with the same name gets a different ID; see
	// CurrentAccountID.
	DeletedAccountSecrets map[message.AccountID]secret.Signing `json:"deleted"`

	Operators map[string]Operator `json:"operators"`

	// Who last changed the plans or the cluster-wide settings.
	SettingsChangedBy string `json:"changed_by"`

	accountByKeyID map[string]message.AccountID // an index of AccountsByID; see Reindex
	cloneCount     uint64                       // the number of Clone calls; see mutableRecord
}

// StoredAccount is everything that is stored for one account: its settings, API keys and webhook
// secret.
type StoredAccount struct {
	Account
	Keys          map[string]Key `json:"keys"`
	WebhookSecret secret.Signing `json:"webhook_secret"`
	// UnsuspendCount is the number of times that the account has been resumed after a suspension.
	// Portal links include the count, so a link that was signed before a suspension stays invalid
	// afterward.
	UnsuspendCount uint64 `json:"releases,omitzero"`
	// cloneGeneration is the value that State.cloneCount had when mutableRecord last copied this
	// record.
	cloneGeneration uint64
}

// Result is the result of a command: the affected account, key or plan. If Err is set, the command
// was rejected and nothing was changed.
type Result struct {
	Err     *rejection.Error
	Account Account
	Key     Key
	Plan    *Plan // must not be modified
}

// NewState returns a state without accounts, plans or operators.
func NewState() *State {
	return &State{
		Plans:                 map[string]*Plan{},
		AccountsByID:          map[message.AccountID]*StoredAccount{"": {Keys: map[string]Key{}}},
		DeletedAccountSecrets: map[message.AccountID]secret.Signing{},
		Operators:             map[string]Operator{},
		accountByKeyID:        map[string]message.AccountID{},
	}
}

// Clone returns a read-only copy of s for a snapshot. The copy can be encoded while s keeps
// changing.
//
// Clone must be fast, because no Raft command can be applied while it runs. It therefore copies the
// maps but not the records in them. mutableRecord copies a record later, just before the record is
// changed.
func (s *State) Clone() *State {
	s.cloneCount++
	return &State{
		Plans:                 maps.Clone(s.Plans),
		AccountsByID:          maps.Clone(s.AccountsByID),
		DeletedAccountSecrets: maps.Clone(s.DeletedAccountSecrets),
		Operators:             maps.Clone(s.Operators),
		SettingsChangedBy:     s.SettingsChangedBy,
	}
}

// mutableRecord returns a version of the record r that is safe to modify. If r may be shared with a
// clone of s, the result is a copy, which replaces r in s.AccountsByID. Otherwise the result is r
// itself.
func (s *State) mutableRecord(r *StoredAccount) *StoredAccount {
	if r.cloneGeneration != s.cloneCount {
		r = new(*r)
		r.Keys, r.cloneGeneration = maps.Clone(r.Keys), s.cloneCount
	}
	s.AccountsByID[message.AccountID(r.ID)] = r
	return r
}

// accountOwningAPIKey returns the record of the account that owns a key, or nil.
func (s *State) accountOwningAPIKey(keyID string) *StoredAccount {
	if id, known := s.accountByKeyID[keyID]; known {
		return s.AccountsByID[id]
	}
	return nil
}

// Reindex rebuilds the key index after the state has been decoded from a snapshot. It returns an
// error if an account refers to a plan that does not exist.
func (s *State) Reindex() error {
	for id, r := range s.AccountsByID {
		if s.Plans[r.Plan] == nil && id != "" {
			return fmt.Errorf("account %s is on plan %s, which does not exist", id, r.Plan)
		}
		for key := range r.Keys {
			s.accountByKeyID[key] = id
		}
	}
	return nil
}

func reject(kind rejection.Kind, format string, args ...any) Result {
	return Result{Err: rejection.New(kind, fmt.Sprintf(format, args...))}
}

// AccountNotFoundResult returns the rejection for an unknown account ID.
func AccountNotFoundResult(id message.AccountID) Result {
	return reject(rejection.NotFound, "there is no account %s; `forebay account list` lists the "+
		"accounts", id.Name())
}

// CurrentAccountID returns the ID of the account that currently has the given name, or the ID that
// a new account with this name would get.
func (s *State) CurrentAccountID(name message.AccountName) message.AccountID {
	id := name.ID(1)
	for n := 2; s.DeletedAccountSecrets[id].Account != ""; n++ {
		id = name.ID(n)
	}
	return id
}

// UpdateAccount changes or creates an account. A new account gets the ID that CurrentAccountID
// returns for the account's name.
func (s *State) UpdateAccount(c UpdateAccount) Result {
	r := s.AccountsByID[c.ID]
	if id := s.CurrentAccountID(c.ID.Name()); c.WebhookSecret != "" && s.AccountsByID[id] == nil {
		r = &StoredAccount{Account: Account{ID: string(id), CreatedAt: c.At, CreatedBy: c.By}, Keys: map[string]Key{},
			WebhookSecret: secret.Signing{Account: string(id), Secret: c.WebhookSecret, RotatedAt: c.At}}
	}
	switch {
	case r == nil:
		return AccountNotFoundResult(c.ID)
	case c.IfVersion == "0" && r.Version > 0:
		return reject(rejection.AlreadyExists, "account %s already exists; change it with `forebay "+
			"account set ID`", c.ID.Name())
	case !matchesVersion(c.IfVersion, r.Version):
		return versionConflictResult("account " + c.ID.Name().String())
	case s.Plans[*cmp.Or(c.Plan, &r.Plan)] == nil:
		return reject(rejection.UnknownPlan, "there is no plan %s; the available plans are %s",
			cmp.Or(*cmp.Or(c.Plan, &r.Plan), "without a name"), strings.Join(slices.Sorted(maps.Keys(s.Plans)), ", "))
	}
	oldAccount := r.Account
	r = s.mutableRecord(r)
	setIfNotNil(&r.Plan, c.Plan)
	setIfNotNil(&r.Name, c.Name)
	setIfNotNil(&r.CallbackURL, c.CallbackURL)
	setIfNotNil(&r.TimeZone, c.TimeZone)
	setIfNotNil(&r.Suspended, c.Suspended)
	setIfNotNil(&r.ProviderNames, c.Providers)
	if oldAccount.Suspended && !r.Suspended {
		r.UnsuspendCount++
	}
	if r.Account != oldAccount {
		r.Version++
	}
	return Result{Account: r.accountForDisplay(c.At)}
}

func setIfNotNil[T any](field *T, value *T) {
	if value != nil {
		*field = *value
	}
}

// DeleteAccount deletes an account and its keys. The account's webhook secret is kept in
// s.DeletedAccountSecrets.
func (s *State) DeleteAccount(c DeleteAccount) Result {
	r := s.AccountsByID[c.ID]
	if r == nil {
		return AccountNotFoundResult(c.ID)
	}
	if !matchesVersion(c.IfVersion, r.Version) {
		return versionConflictResult("account " + c.ID.Name().String())
	}
	for id := range r.Keys {
		delete(s.accountByKeyID, id)
	}
	delete(s.AccountsByID, c.ID)
	s.DeletedAccountSecrets[c.ID] = r.WebhookSecret
	return Result{}
}

// CreateKey adds a key to an account. The key's ID and hash come from GenerateKey. Repeating the
// command returns the existing key.
func (s *State) CreateKey(cmd Key) Result {
	id := message.AccountID(cmd.Account)
	r := s.AccountsByID[id]
	if r == nil {
		return AccountNotFoundResult(id)
	}
	// If a key with this ID already exists, the command is a retry.
	if ownerRecord := s.accountOwningAPIKey(cmd.ID); ownerRecord != nil {
		k := ownerRecord.Keys[cmd.ID]
		if k.Account != cmd.Account || k.AccountPrefix != cmd.AccountPrefix ||
			k.Label != cmd.Label || k.IsTestKey != cmd.IsTestKey || k.Scope != cmd.Scope ||
			k.TTLSeconds != cmd.TTLSeconds {
			return reject(rejection.IdempotencyMismatch, "this Idempotency-Key was already used "+
				"to create key %s with different parameters", cmd.ID)
		}
		return Result{Key: k}
	}
	if r.accountForDisplay(cmd.CreatedAt).ActiveKeys >= MaxKeysPerAccount {
		return reject(rejection.TooManyObjects, "account %s already has the maximum of %d active keys: "+
			"revoke one first", cmd.Account, MaxKeysPerAccount)
	}
	k := cmd
	k.Version = 1
	if k.TTLSeconds > 0 {
		k.ExpiresAt = k.CreatedAt.Add(time.Duration(k.TTLSeconds) * time.Second)
	}
	r = s.mutableRecord(r)
	r.Keys[k.ID] = k
	s.accountByKeyID[k.ID] = id
	s.pruneRevokedKeys(r, cmd.CreatedAt)
	return Result{Key: k}
}

// MarkKeysUsed updates the LastUsedAt time of keys. Unknown key IDs are ignored.
func (s *State) MarkKeysUsed(c MarkKeysUsed) (emptyResult Result) {
	for _, id := range c.IDs {
		if r := s.accountOwningAPIKey(id); r != nil {
			r = s.mutableRecord(r)
			k := r.Keys[id]
			k.LastUsedAt, k.Version = c.At, k.Version+1
			r.Keys[id] = k
		}
	}
	return emptyResult
}

// RotateKeySecret rotates an API key's secret. It rejects the command if the key is inactive, if
// the old secret does not belong to the key, or if the old secret has expired.
func (s *State) RotateKeySecret(c RotateKeySecret) Result {
	r := s.accountOwningAPIKey(c.ID)
	if r == nil {
		return reject(rejection.NotFound, "there is no key %s", c.ID)
	}
	k := r.Keys[c.ID]
	// If the key already has the new secret, this command is a retry.
	if slices.ContainsFunc(k.Secrets, func(s HashedSecret) bool { return s.Hash == c.NewHash }) {
		return Result{Key: k}
	}
	activeSecrets := slices.DeleteFunc(slices.Clone(k.Secrets), func(s HashedSecret) bool {
		return !s.ExpiresAt.IsZero() && !c.At.Before(s.ExpiresAt)
	})
	oldIndex := slices.IndexFunc(activeSecrets, func(s HashedSecret) bool { return s.Hash == c.OldHash })
	switch {
	case oldIndex < 0 || !k.IsActive(c.At):
		return reject(rejection.NotFound, "key %s is revoked or expired", c.ID)
	case len(activeSecrets) >= MaxSecretsPerKey:
		return reject(rejection.TooManyObjects, "The key has been rotated %d times recently. Request a "+
			"new key.", MaxSecretsPerKey-1)
	case activeSecrets[oldIndex].ExpiresAt.IsZero():
		activeSecrets[oldIndex].ExpiresAt = c.At.Add(RotationGracePeriod)
	}
	k.Secrets = append(activeSecrets,
		HashedSecret{Hash: c.NewHash, PortalLinkPublicKey: c.PortalLinkPublicKey})
	k.Version++
	s.mutableRecord(r).Keys[c.ID] = k
	return Result{Key: k}
}

// RevokeKey revokes a key. Revoking a key again has no effect.
func (s *State) RevokeKey(c RevokeKey) Result {
	r := s.accountOwningAPIKey(c.ID)
	if r == nil || c.Account != "" && string(c.Account) != r.ID {
		return reject(rejection.NotFound, "there is no key %s; `forebay key list ACCOUNT` lists "+
			"an account's keys", c.ID)
	}
	k := r.Keys[c.ID]
	if !matchesVersion(c.IfVersion, k.Version) {
		return versionConflictResult("key " + c.ID)
	}
	if k.RevokedAt.IsZero() {
		k.RevokedAt, k.Version = c.At, k.Version+1
		r = s.mutableRecord(r)
		r.Keys[c.ID] = k
		s.pruneRevokedKeys(r, c.At)
	}
	return Result{Key: k}
}

// ActiveKeyIDs returns the IDs of the active keys of each account. Platform keys are listed under
// the empty account ID.
func (s *State) ActiveKeyIDs(now time.Time) map[message.AccountID][]string {
	byAccount := map[message.AccountID][]string{}
	for id, r := range s.AccountsByID {
		keys := slices.DeleteFunc(slices.Sorted(maps.Keys(r.Keys)), func(key string) bool {
			k := r.Keys[key]
			return !k.IsActive(now)
		})
		if id != "" || len(keys) > 0 {
			byAccount[id] = keys
		}
	}
	return byAccount
}

// MissingAccountNames returns the names of the accounts that another State has but s lacks. The
// other State is described by activeKeys, the result of its ActiveKeyIDs method. An account also
// counts as missing if s lacks any of the account's active API keys. An account that was deleted in
// s never counts as missing.
func (s *State) MissingAccountNames(activeKeys map[message.AccountID][]string) (names []string) {
	for _, id := range slices.Sorted(maps.Keys(activeKeys)) {
		_, deleted := s.DeletedAccountSecrets[id]
		r := s.AccountsByID[id]
		missing := r == nil || slices.ContainsFunc(activeKeys[id], func(key string) bool { _, found := r.Keys[key]; return !found })
		if missing && !deleted {
			names = append(names, cmp.Or(id.Name().String(), "(platform keys)"))
		}
	}
	return names
}

// ApplyRevocationsFrom prevents the restore of a backup from making revoked credentials valid
// again. s is the state from the backup, and newerState is the state that the backup replaces.
//
// Accounts that were deleted in newerState are deleted from s. Keys and operator tokens that were
// revoked in newerState are revoked in s. Each key in s also gets its current secrets from
// newerState.
func (s *State) ApplyRevocationsFrom(newerState *State) {
	for id := range newerState.DeletedAccountSecrets {
		s.DeleteAccount(DeleteAccount{ID: id})
	}
	maps.DeleteFunc(s.Operators, func(name string, o Operator) bool {
		return newerState.Operators[name].TokenHash != o.TokenHash
	})
	for _, r := range newerState.AccountsByID {
		for id, k := range r.Keys {
			if !k.RevokedAt.IsZero() {
				s.RevokeKey(RevokeKey{ID: id, At: k.RevokedAt})
			}
			if restoredRecord := s.accountOwningAPIKey(id); restoredRecord != nil {
				restoredRecord = s.mutableRecord(restoredRecord)
				restoredKey := restoredRecord.Keys[id]
				restoredKey.Secrets = k.Secrets
				restoredRecord.Keys[id] = restoredKey
			}
		}
	}
}

// pruneRevokedKeys drops one key if the account has more than MaxKeysPerAccount inactive (revoked
// or expired) keys. It drops the key that has been inactive the longest.
func (s *State) pruneRevokedKeys(r *StoredAccount, now time.Time) {
	if len(r.Keys)-r.accountForDisplay(now).ActiveKeys <= MaxKeysPerAccount {
		return
	}
	revokedKeys := slices.DeleteFunc(slices.Collect(maps.Values(r.Keys)), func(k Key) bool { return k.IsActive(now) })
	oldestKey := slices.MinFunc(revokedKeys, func(a, b Key) int {
		return cmp.Or(a.revocationOrExpiryTime().Compare(b.revocationOrExpiryTime()), cmp.Compare(a.ID, b.ID))
	})
	delete(r.Keys, oldestKey.ID)
	delete(s.accountByKeyID, oldestKey.ID)
}

// accountForDisplay returns the account as it is shown to operators: with its name in place of its
// internal ID, and with ActiveKeys filled in.
func (r *StoredAccount) accountForDisplay(now time.Time) Account {
	v := r.Account
	v.ID = message.AccountID(v.ID).Name().String()
	for _, k := range r.Keys {
		if k.IsActive(now) {
			v.ActiveKeys++
		}
	}
	return v
}

// Account returns an account. Its ActiveKeys field counts the keys that are active at the time now.
// The error has the kind rejection.NotFound if the account does not exist.
func (s *State) Account(id message.AccountID, now time.Time) (Account, error) {
	if r := s.AccountsByID[id]; r != nil {
		return r.accountForDisplay(now), nil
	}
	return Account{}, AccountNotFoundResult(id).Err
}

// Accounts lists all accounts in ID order. Each account's ActiveKeys counts the keys that are
// active at the time now.
func (s *State) Accounts(now time.Time) []Account {
	list := make([]Account, 0, len(s.AccountsByID))
	// Skip the empty ID, which sorts first. Its record holds the platform keys and is not an
	// account.
	for _, id := range slices.Sorted(maps.Keys(s.AccountsByID))[1:] {
		list = append(list, s.AccountsByID[id].accountForDisplay(now))
	}
	return list
}

// LookupKey returns the API key with the given ID, the key's account and the account's plan. The
// caller must not modify the results. If the key, the account or the plan does not exist, that
// result is the zero value.
//
// A platform key has no account of its own. For such a key, LookupKey returns the account with the
// given name.
func (s *State) LookupKey(id string, name message.AccountName) (k Key, a Account, plan *Plan) {
	r := s.accountOwningAPIKey(id)
	if r != nil {
		k = r.Keys[id]
	}
	if r != nil && r.ID == "" {
		r = s.AccountsByID[s.CurrentAccountID(name)]
	}
	if r == nil {
		return k, a, nil
	}
	return k, r.Account, s.Plans[r.Plan]
}

// Keys lists an account's keys in ID order, including revoked keys. The error is a
// rejection.NotFound if the account does not exist.
func (s *State) Keys(account message.AccountID) ([]Key, error) {
	r := s.AccountsByID[account]
	if r == nil {
		return nil, AccountNotFoundResult(account).Err
	}
	return slices.SortedFunc(maps.Values(r.Keys), func(a, b Key) int { return cmp.Compare(a.ID, b.ID) }), nil
}
