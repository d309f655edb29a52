package account

import (
	"cmp"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/raftstate/table"
	"forebay/wal/message"
)

// State holds all accounts, plans and operators. It is not safe for concurrent use. Raft snapshots
// contain the State as JSON. After decoding a State from JSON, call Reindex.
type State struct {
	// Plans holds the plans by name. A Plan is immutable and is replaced as a whole.
	Plans map[string]*Plan `json:"plans"`
	// AccountsByID holds the accounts by ID. The record with the empty ID has no plan and holds the
	// platform keys, which are the API keys that belong to no single account.
	AccountsByID *table.Map[message.AccountID, *StoredAccount] `json:"accounts"`
	// DeletedAccountSecrets maps the ID of each deleted account to the secret that signs the
	// account's remaining webhooks. An account that is in neither AccountsByID nor
	// DeletedAccountSecrets may exist in a backup that has not been restored yet.
	//
	// An account ID is never reused, because the deleted account's messages, usage, limits and keys
	// still refer to that ID. A new account with the same name gets a different ID; see
	// CurrentAccountID.
	DeletedAccountSecrets *table.Map[message.AccountID, *secret.Signing] `json:"deleted"`

	Operators map[string]Operator `json:"operators"`
	Platforms []Platform          `json:"platforms"` // sorted by AccountPrefix

	// Who last changed the plans or the cluster-wide settings.
	SettingsChangedBy string `json:"changed_by"`

	// Indexes of AccountsByID; see Reindex.
	accountByKeyID  map[string]message.AccountID
	accountByNumber map[string]message.AccountID // by ProviderSettings.PhoneNumberID
}

// StoredAccount is everything that is stored for one account: its settings, API keys and webhook
// secret. A command never modifies a StoredAccount, but stores a modified copy.
type StoredAccount struct {
	Account
	Keys          map[string]Key `json:"keys"`
	WebhookSecret secret.Signing `json:"webhook_secret"`
	// UnsuspendCount is the number of times that the account has been resumed after a suspension.
	// Portal links include the count, so a link that was signed before a suspension stays invalid
	// afterward.
	UnsuspendCount uint64 `json:"releases,omitzero"`
	// ProviderSettings holds the values that the account supplies, by provider name.
	ProviderSettings map[string]ProviderSettings `since:"2" json:"provider_settings,omitzero"`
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
	s := &State{
		Plans:                 map[string]*Plan{},
		AccountsByID:          table.NewMap[message.AccountID, *StoredAccount](),
		DeletedAccountSecrets: table.NewMap[message.AccountID, *secret.Signing](),
		Operators:             map[string]Operator{},
		accountByKeyID:        map[string]message.AccountID{},
		accountByNumber:       map[string]message.AccountID{},
	}
	s.putUnchecked(&StoredAccount{Keys: map[string]Key{}})
	return s
}

// keyIndexBytes is the size of an entry in State.accountByKeyID or State.accountByNumber.
const keyIndexBytes = 96

// ChargeTo charges the accounts and their keys to ledger, and makes s obey the ledger's limits.
// Plans, platforms and operators are not charged, because only operators can add them.
func (s *State) ChargeTo(ledger *table.Ledger) {
	s.AccountsByID.ChargeTo(ledger, func(id message.AccountID, r *StoredAccount) (string, int64) {
		return string(id), int64(len(r.Keys)+len(r.ProviderSettings)) * keyIndexBytes
	})
	s.DeletedAccountSecrets.ChargeTo(ledger, table.OwnerIsKey)
}

// StateLimit returns the number of bytes of replicated state that an account's plan allows. The
// result is 0, which means no limit, if the account does not exist or has no plan.
func (s *State) StateLimit(account string) int64 {
	r := s.AccountsByID.Get(message.AccountID(account))
	if r == nil || s.Plans[r.Plan] == nil {
		return 0
	}
	return s.EffectivePlan(&r.Account).StateLimit()
}

// Clone returns a read-only copy of s, in a time that does not depend on the number of accounts.
// The copy can be read while s keeps changing.
func (s *State) Clone() *State {
	return &State{
		Plans:                 maps.Clone(s.Plans),
		AccountsByID:          s.AccountsByID.Clone(),
		DeletedAccountSecrets: s.DeletedAccountSecrets.Clone(),
		Operators:             maps.Clone(s.Operators),
		Platforms:             slices.Clone(s.Platforms),
		SettingsChangedBy:     s.SettingsChangedBy,
	}
}

// withKey returns a copy of r in which k is added or replaced.
func (r *StoredAccount) withKey(k Key) *StoredAccount {
	r = new(*r)
	r.Keys = maps.Clone(r.Keys)
	r.Keys[k.ID] = k
	return r
}

// putUnchecked stores r whatever the limits on the size of the state are. It is for the commands of
// operators, and for changes to fields of a small, bounded size.
func (s *State) putUnchecked(r *StoredAccount) {
	s.AccountsByID.PutUnchecked(message.AccountID(r.ID), r)
}

// accountOwningAPIKey returns the record of the account that owns a key, or nil.
func (s *State) accountOwningAPIKey(keyID string) *StoredAccount {
	if id, known := s.accountByKeyID[keyID]; known {
		return s.AccountsByID.Get(id)
	}
	return nil
}

// Reindex rebuilds the indexes after the state has been decoded from a snapshot. It returns an
// error if an account refers to a plan that does not exist.
func (s *State) Reindex() error {
	for id, r := range s.AccountsByID.All() {
		if s.Plans[r.Plan] == nil && id != "" {
			return fmt.Errorf("account %s is on plan %s, which does not exist", id, r.Plan)
		}
		for key := range r.Keys {
			s.accountByKeyID[key] = id
		}
		s.reindexNumbers(nil, r)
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
	for n := 2; s.DeletedAccountSecrets.Get(id) != nil; n++ {
		id = name.ID(n)
	}
	return id
}

// Generation returns the number that was passed to message.AccountName.ID to make id.
func Generation(id message.AccountID) int {
	_, suffix, _ := strings.Cut(string(id), "~")
	generation, _ := strconv.Atoi(suffix) // the first generation has no suffix
	return max(generation, 1)
}

// UpdateAccount changes or creates an account. A new account gets the ID that CurrentAccountID
// returns for the account's name.
func (s *State) UpdateAccount(c UpdateAccount) Result {
	r := s.AccountsByID.Get(c.ID)
	id := s.CurrentAccountID(c.ID.Name())
	isNew := c.WebhookSecret != "" && s.AccountsByID.Get(id) == nil
	if isNew {
		r = &StoredAccount{Account: Account{ID: string(id), CreatedAt: c.At, CreatedBy: c.By},
			Keys:          map[string]Key{},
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
		return s.unknownPlanResult(*cmp.Or(c.Plan, &r.Plan))
	}

	oldPlan, newPlan := s.Plans[r.Plan], s.Plans[*cmp.Or(c.Plan, &r.Plan)]
	if c.KeepPlanProviders && oldPlan != nil && !slices.Equal(oldPlan.Providers, newPlan.Providers) {
		return reject(rejection.Forbidden, "the plans %s and %s have different providers, so only "+
			"the admin role may move an account between them", r.Plan, *c.Plan)
	}

	oldAccount := r.Account
	r = new(*r)
	setIfNotNil(&r.Plan, c.Plan)
	setIfNotNil(&r.Name, c.Name)
	setIfNotNil(&r.CallbackURL, c.CallbackURL)
	setIfNotNil(&r.TimeZone, c.TimeZone)
	setIfNotNil(&r.Suspended, c.Suspended)
	setListIfNotNil(&r.ProviderNames, c.Providers)
	setListIfNotNil(&r.AllowedFrom, c.AllowedFrom)
	r.Overrides = c.Overrides.applyTo(r.Overrides)

	if oldAccount.Suspended && !r.Suspended {
		r.UnsuspendCount++
	}
	if !reflect.DeepEqual(r.Account, oldAccount) {
		r.Version++
	}

	if !isNew {
		s.putUnchecked(r)
	} else if err := s.AccountsByID.PutWithReserve(id, r); err != nil {
		return Result{Err: err}
	}
	return Result{Account: r.accountForDisplay(c.At)}
}

func (s *State) unknownPlanResult(name string) Result {
	return reject(rejection.UnknownPlan, "there is no plan %s; the available plans are %s",
		cmp.Or(name, "without a name"), strings.Join(slices.Sorted(maps.Keys(s.Plans)), ", "))
}

func setIfNotNil[T any](field *T, value *T) {
	if value != nil {
		*field = *value
	}
}

// setListIfNotNil stores an empty list as nil, so that equal lists are also deeply equal.
func setListIfNotNil(field, list *[]string) {
	if list != nil {
		*field = append([]string(nil), *list...)
	}
}

// DeleteAccount deletes an account with its keys and provider settings. The account's webhook
// secret is kept in s.DeletedAccountSecrets.
func (s *State) DeleteAccount(c DeleteAccount) Result {
	r := s.AccountsByID.Get(c.ID)
	if r == nil {
		return AccountNotFoundResult(c.ID)
	}
	if !matchesVersion(c.IfVersion, r.Version) {
		return versionConflictResult("account " + c.ID.Name().String())
	}
	for id := range r.Keys {
		delete(s.accountByKeyID, id)
	}
	s.reindexNumbers(r, nil)
	s.AccountsByID.Delete(c.ID)
	s.DeletedAccountSecrets.PutUnchecked(c.ID, new(r.WebhookSecret))
	return Result{}
}

// CreateKey adds a key to an account. The key's ID and hash come from GenerateKey. Repeating the
// command returns the existing key.
func (s *State) CreateKey(cmd Key) Result {
	id := message.AccountID(cmd.Account)
	r := s.AccountsByID.Get(id)
	if r == nil {
		return AccountNotFoundResult(id)
	}

	// If a key with this ID already exists, the command is a retry.
	if ownerRecord := s.accountOwningAPIKey(cmd.ID); ownerRecord != nil {
		k := ownerRecord.Keys[cmd.ID]
		if k.Account != cmd.Account || k.AccountPrefix != cmd.AccountPrefix ||
			k.Label != cmd.Label || k.IsTestKey != cmd.IsTestKey || k.Scope != cmd.Scope ||
			k.TTLSeconds != cmd.TTLSeconds {
			return keyMismatchResult(cmd.ID)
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

	r = r.withKey(k)
	s.accountByKeyID[k.ID] = id
	s.pruneRevokedKeys(r, cmd.CreatedAt)
	s.putUnchecked(r)
	return Result{Key: k}
}

func keyMismatchResult(keyID string) Result {
	return reject(rejection.IdempotencyMismatch, "this Idempotency-Key was already used "+
		"to create key %s with different parameters", keyID)
}

// MarkKeysUsed updates the LastUsedAt time of keys. Unknown key IDs are ignored.
func (s *State) MarkKeysUsed(c MarkKeysUsed) (emptyResult Result) {
	for _, id := range c.IDs {
		if r := s.accountOwningAPIKey(id); r != nil {
			k := r.Keys[id]
			k.LastUsedAt, k.Version = c.At, k.Version+1
			s.putUnchecked(r.withKey(k))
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

	k.Secrets = slices.Concat(activeSecrets,
		[]HashedSecret{{Hash: c.NewHash, PortalLinkPublicKey: c.PortalLinkPublicKey}})
	k.Version++
	if err := s.AccountsByID.PutWithReserve(message.AccountID(r.ID), r.withKey(k)); err != nil {
		return Result{Err: err}
	}
	return Result{Key: k}
}

// RevokeKey revokes a key. Revoking a key again has no effect.
func (s *State) RevokeKey(c RevokeKey) Result {
	r := s.accountOwningAPIKey(c.ID)
	if r == nil || (c.Account != "" && string(c.Account) != r.ID) {
		return reject(rejection.NotFound, "there is no key %s; `forebay key list ACCOUNT` lists "+
			"an account's keys", c.ID)
	}
	k := r.Keys[c.ID]
	if !matchesVersion(c.IfVersion, k.Version) {
		return versionConflictResult("key " + c.ID)
	}
	if k.RevokedAt.IsZero() {
		k.RevokedAt, k.Version = c.At, k.Version+1
		r = r.withKey(k)
		s.pruneRevokedKeys(r, c.At)
		s.putUnchecked(r)
	}
	return Result{Key: k}
}

// ActiveKeyIDs returns the IDs of the active keys of each account. Platform keys are listed under
// the empty account ID.
func (s *State) ActiveKeyIDs(now time.Time) map[message.AccountID][]string {
	byAccount := map[message.AccountID][]string{}
	for id, r := range s.AccountsByID.All() {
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
		deleted := s.DeletedAccountSecrets.Get(id) != nil
		r := s.AccountsByID.Get(id)
		missing := r == nil ||
			slices.ContainsFunc(activeKeys[id], func(key string) bool { _, found := r.Keys[key]; return !found })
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
// newerState, and each platform in s gets its current secret and callback URL.
func (s *State) ApplyRevocationsFrom(newerState *State) {
	for _, newer := range newerState.Platforms {
		if i, found := s.searchPlatforms(newer.AccountPrefix); found {
			s.Platforms[i].CallbackURL, s.Platforms[i].Secret = newer.CallbackURL, newer.Secret
		}
	}
	for id := range newerState.DeletedAccountSecrets.All() {
		s.DeleteAccount(DeleteAccount{ID: id})
	}
	maps.DeleteFunc(s.Operators, func(name string, o Operator) bool {
		return newerState.Operators[name].TokenHash != o.TokenHash
	})
	for _, r := range newerState.AccountsByID.All() {
		for id, k := range r.Keys {
			if !k.RevokedAt.IsZero() {
				s.RevokeKey(RevokeKey{ID: id, At: k.RevokedAt})
			}
			if restoredRecord := s.accountOwningAPIKey(id); restoredRecord != nil {
				restoredKey := restoredRecord.Keys[id]
				restoredKey.Secrets = k.Secrets
				s.putUnchecked(restoredRecord.withKey(restoredKey))
			}
		}
	}
}

// pruneRevokedKeys drops one key if the account has more than MaxKeysPerAccount inactive (revoked
// or expired) keys. It drops the key that has been inactive the longest. r must be a copy
// that has not been stored yet.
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
	if r := s.AccountsByID.Get(id); r != nil {
		return r.accountForDisplay(now), nil
	}
	return Account{}, AccountNotFoundResult(id).Err
}

// Accounts lists all accounts in ID order. Each account's ActiveKeys counts the keys that are
// active at the time now.
func (s *State) Accounts(now time.Time) []Account {
	list := make([]Account, 0, s.AccountsByID.Len())
	for id, r := range s.AccountsByID.All() {
		if id != "" { // the record with the empty ID holds the platform keys and is not an account
			list = append(list, r.accountForDisplay(now))
		}
	}
	return list
}

// LookupKey returns the API key with the given ID, the key's account and its effective plan. The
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
		r = s.AccountsByID.Get(s.CurrentAccountID(name))
	}
	if r == nil {
		return k, a, nil
	}
	return k, r.Account, s.EffectivePlan(&r.Account)
}

// Keys lists an account's keys in ID order, including revoked keys. The error is a
// rejection.NotFound if the account does not exist.
func (s *State) Keys(account message.AccountID) ([]Key, error) {
	r := s.AccountsByID.Get(account)
	if r == nil {
		return nil, AccountNotFoundResult(account).Err
	}
	return slices.SortedFunc(maps.Values(r.Keys), func(a, b Key) int { return cmp.Compare(a.ID, b.ID) }), nil
}
