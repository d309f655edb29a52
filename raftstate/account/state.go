package account

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// State has all accounts, plans and operators. It is not safe for concurrent use. Snapshots have it
// as JSON. After reading one, call Index.
type State struct {
	// Plans are the plans. Each is replaced as a whole, and never changed.
	Plans map[string]*Plan `json:"plans"`
	// Records are the accounts. That of "" has the platform keys, and no plan.
	Records map[message.AccountID]*Record `json:"accounts"`
	// Deleted has the deleted accounts by their ids, with the secrets that sign their remaining
	// webhooks. An account that is in neither map may be in a backup that has not been restored
	// yet.
	//
	// No id is used again, as messages, counts, limits and keys of the deleted account stay under
	// it. A new account of the same name gets another id: see Current.
	Deleted map[message.AccountID]message.WebhookSecret `json:"deleted"`

	Operators map[string]Operator `json:"operators"`

	ChangedBy string `json:"changed_by"` // who has last changed the plans or the other settings of the group

	accountByKeyID  map[string]message.AccountID // the accounts by the ids of their keys; Index makes it from Records
	cloneGeneration uint64                       // how often Clone was called
}

type Record struct {
	Account
	Keys          map[string]Key        `json:"keys"`
	WebhookSecret message.WebhookSecret `json:"webhook_secret"`
	// ResumeCount counts the suspensions that are over. A Link from before one of them stays ended.
	ResumeCount     uint64 `json:"releases,omitzero"`
	cloneGeneration uint64 // what State.cloned was when this was copied
}

// Result is what a command came to: the changed account, key or plan, or an error if nothing was
// changed.
type Result struct {
	Err     *rejection.Error
	Account Account
	Key     Key
	Plan    *Plan // must not be changed
}

func NewState() *State {
	return &State{
		Plans:          map[string]*Plan{},
		Records:        map[message.AccountID]*Record{"": {Keys: map[string]Key{}}},
		Deleted:        map[message.AccountID]message.WebhookSecret{},
		Operators:      map[string]Operator{},
		accountByKeyID: map[string]message.AccountID{},
	}
}

// Clone returns a copy for a snapshot, which can be encoded while s changes, and can't be changed
// itself. All commands wait for it, so records are copied later, each before its next change: see
// own.
func (s *State) Clone() *State {
	s.cloneGeneration++
	return &State{Plans: maps.Clone(s.Plans), Records: maps.Clone(s.Records), Deleted: maps.Clone(s.Deleted),
		Operators: maps.Clone(s.Operators), ChangedBy: s.ChangedBy}
}

// copyOnWrite returns a record for a change: a copy, if a clone has it.
func (s *State) copyOnWrite(r *Record) *Record {
	if r.cloneGeneration != s.cloneGeneration {
		r = new(*r)
		r.Keys, r.cloneGeneration = maps.Clone(r.Keys), s.cloneGeneration
	}
	s.Records[message.AccountID(r.ID)] = r
	return r
}

// recordByKeyID returns the account that has a key, or nil.
func (s *State) recordByKeyID(keyID string) *Record {
	if id, known := s.accountByKeyID[keyID]; known {
		return s.Records[id]
	}
	return nil
}

// Reindex completes a state that was read from a snapshot.
func (s *State) Reindex() error {
	for id, r := range s.Records {
		if s.Plans[r.Plan] == nil && id != "" {
			return fmt.Errorf("account %s is on tier %s, which is not there", id, r.Plan)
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

// AccountNotFound is the refusal if there is no account with that id.
func AccountNotFound(id message.AccountID) Result {
	return reject(rejection.NotFound, "there is no account %s; `forebay account list` shows those there are", id.Name())
}

// CurrentID returns the id of the account that has a name now, or that a new account of this name
// would get.
func (s *State) CurrentID(name message.AccountName) message.AccountID {
	id := name.ID(1)
	for n := 2; s.Deleted[id].Account != ""; n++ {
		id = name.ID(n)
	}
	return id
}

// UpdateAccount carries out that command. A new account gets the id that Current returns.
func (s *State) UpdateAccount(c UpdateAccount) Result {
	r := s.Records[c.ID]
	if id := s.CurrentID(c.ID.Name()); c.WebhookSecret != "" && s.Records[id] == nil {
		r = &Record{Account: Account{ID: string(id), CreatedAt: c.At}, Keys: map[string]Key{},
			WebhookSecret: message.WebhookSecret{Account: string(id), Secret: c.WebhookSecret, RotatedAt: c.At}}
	}
	switch {
	case r == nil:
		return AccountNotFound(c.ID)
	case c.IfVersion == "0" && r.Version > 0:
		return reject(rejection.Exists, "account %s exists; `forebay account set ID` changes it", c.ID.Name())
	case !matchesVersion(c.IfVersion, r.Version):
		return versionConflict("account " + c.ID.Name().String())
	case s.Plans[*cmp.Or(c.Plan, &r.Plan)] == nil:
		return reject(rejection.UnknownPlan, "there is no plan %s; there are %s",
			cmp.Or(*cmp.Or(c.Plan, &r.Plan), "without a name"), strings.Join(slices.Sorted(maps.Keys(s.Plans)), ", "))
	}
	before := r.Account
	r = s.copyOnWrite(r)
	setIfNotNil(&r.Plan, c.Plan)
	setIfNotNil(&r.Name, c.Name)
	setIfNotNil(&r.CallbackURL, c.CallbackURL)
	setIfNotNil(&r.TimeZone, c.TimeZone)
	setIfNotNil(&r.Suspended, c.Suspended)
	setIfNotNil(&r.Providers, c.Providers)
	if before.Suspended && !r.Suspended {
		r.ResumeCount++
	}
	if r.Account != before {
		r.Version++
	}
	return Result{Account: r.forDisplay(c.At)}
}

func setIfNotNil[T any](field *T, value *T) {
	if value != nil {
		*field = *value
	}
}

func (s *State) DeleteAccount(c DeleteAccount) Result {
	r := s.Records[c.ID]
	if r == nil {
		return AccountNotFound(c.ID)
	}
	if !matchesVersion(c.IfVersion, r.Version) {
		return versionConflict("account " + c.ID.Name().String())
	}
	for id := range r.Keys {
		delete(s.accountByKeyID, id)
	}
	delete(s.Records, c.ID)
	s.Deleted[c.ID] = r.WebhookSecret
	return Result{}
}

// CreateKey gives an account a key. Its id and hash come from GenerateKey.
func (s *State) CreateKey(cmd Key) Result {
	id := message.AccountID(cmd.Account)
	r := s.Records[id]
	if r == nil {
		return AccountNotFound(id)
	}
	if owner := s.recordByKeyID(cmd.ID); owner != nil { // the request is repeated
		k := owner.Keys[cmd.ID]
		if k.Account != cmd.Account || k.AccountPrefix != cmd.AccountPrefix || k.Label != cmd.Label || k.Test != cmd.Test || k.Scope != cmd.Scope ||
			k.TTLSeconds != cmd.TTLSeconds {
			return reject(rejection.IdempotencyMismatch, "key %s was made with this Idempotency-Key, and is another", cmd.ID)
		}
		return Result{Key: k}
	}
	if r.forDisplay(cmd.CreatedAt).ActiveKeys >= MaxKeys {
		return reject(rejection.TooMany, "account %s holds %d keys: revoke one first", cmd.Account, MaxKeys)
	}
	k := cmd
	k.Version = 1
	if k.TTLSeconds > 0 {
		k.ExpiresAt = k.CreatedAt.Add(time.Duration(k.TTLSeconds) * time.Second)
	}
	r = s.copyOnWrite(r)
	r.Keys[k.ID] = k
	s.accountByKeyID[k.ID] = id
	s.pruneRevokedKeys(r, cmd.CreatedAt)
	return Result{Key: k}
}

func (s *State) MarkKeysUsed(c MarkKeysUsed) (none Result) {
	for _, id := range c.IDs {
		if r := s.recordByKeyID(id); r != nil {
			r = s.copyOnWrite(r)
			k := r.Keys[id]
			k.LastUsedAt, k.Version = c.At, k.Version+1
			r.Keys[id] = k
		}
	}
	return none
}

// ReplaceSecret refuses a secret that is not the key's, or not any more.
func (s *State) ReplaceSecret(c ReplaceSecret) Result {
	r := s.recordByKeyID(c.ID)
	if r == nil {
		return reject(rejection.NotFound, "there is no key %s", c.ID)
	}
	k := r.Keys[c.ID]
	if slices.ContainsFunc(k.Secrets, func(s Secret) bool { return s.Hash == c.NewHash }) { // the command is repeated
		return Result{Key: k}
	}
	active := slices.DeleteFunc(slices.Clone(k.Secrets), func(s Secret) bool {
		return !s.ExpiresAt.IsZero() && !c.At.Before(s.ExpiresAt)
	})
	oldIndex := slices.IndexFunc(active, func(s Secret) bool { return s.Hash == c.OldHash })
	switch {
	case oldIndex < 0 || !k.IsActive(c.At):
		return reject(rejection.NotFound, "key %s is not in force", c.ID)
	case len(active) >= MaxSecrets:
		return reject(rejection.TooMany, "The key was replaced %d times lately. Ask for another one.", MaxSecrets-1)
	case active[oldIndex].ExpiresAt.IsZero():
		active[oldIndex].ExpiresAt = c.At.Add(RotationGrace)
	}
	k.Secrets, k.Version = append(active, Secret{Hash: c.NewHash, LinkKey: c.LinkKey}), k.Version+1
	s.copyOnWrite(r).Keys[c.ID] = k
	return Result{Key: k}
}

func (s *State) RevokeKey(c RevokeKey) Result {
	r := s.recordByKeyID(c.ID)
	if r == nil || c.Account != "" && string(c.Account) != r.ID {
		return reject(rejection.NotFound, "there is no key %s; `forebay key list ACCOUNT` shows those of an account", c.ID)
	}
	k := r.Keys[c.ID]
	if !matchesVersion(c.IfVersion, k.Version) {
		return versionConflict("key " + c.ID)
	}
	if k.RevokedAt.IsZero() {
		k.RevokedAt, k.Version = c.At, k.Version+1
		r = s.copyOnWrite(r)
		r.Keys[c.ID] = k
		s.pruneRevokedKeys(r, c.At)
	}
	return Result{Key: k}
}

// ActiveKeyIDs returns the ids of the keys that are in force, by account. The platform keys are those of
// "".
func (s *State) ActiveKeyIDs(now time.Time) map[message.AccountID][]string {
	byAccount := map[message.AccountID][]string{}
	for id, r := range s.Records {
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

// MissingAccounts compares with what InForce has returned for another state. It names the accounts that are
// not in s, or lack a key there. An account that was deleted is not missing.
func (s *State) MissingAccounts(activeKeys map[message.AccountID][]string) (names []string) {
	for _, id := range slices.Sorted(maps.Keys(activeKeys)) {
		_, deleted := s.Deleted[id]
		r := s.Records[id]
		missing := r == nil || slices.ContainsFunc(activeKeys[id], func(key string) bool { _, found := r.Keys[key]; return !found })
		if missing && !deleted {
			names = append(names, cmp.Or(id.Name().String(), "(platform keys)"))
		}
	}
	return names
}

// ApplyRevocationsFrom is for a state from a backup that is to replace a newer one. It deletes the accounts
// that are deleted there, and ends the keys and tokens that have ended there. Keys have the secrets
// that they have there.
func (s *State) ApplyRevocationsFrom(newer *State) {
	for id := range newer.Deleted {
		s.DeleteAccount(DeleteAccount{ID: id})
	}
	maps.DeleteFunc(s.Operators, func(name string, o Operator) bool { return newer.Operators[name].TokenHash != o.TokenHash })
	for _, r := range newer.Records {
		for id, k := range r.Keys {
			if !k.RevokedAt.IsZero() {
				s.RevokeKey(RevokeKey{ID: id, At: k.RevokedAt})
			}
			if restored := s.recordByKeyID(id); restored != nil {
				restored = s.copyOnWrite(restored)
				restoredKey := restored.Keys[id]
				restoredKey.Secrets = k.Secrets
				restored.Keys[id] = restoredKey
			}
		}
	}
}

// pruneRevokedKeys drops the key that was revoked first, if there are more than MaxKeys revoked ones.
func (s *State) pruneRevokedKeys(r *Record, now time.Time) {
	if len(r.Keys)-r.forDisplay(now).ActiveKeys <= MaxKeys {
		return
	}
	revoked := slices.DeleteFunc(slices.Collect(maps.Values(r.Keys)), func(k Key) bool { return k.IsActive(now) })
	oldest := slices.MinFunc(revoked, func(a, b Key) int {
		return cmp.Or(a.endTime().Compare(b.endTime()), cmp.Compare(a.ID, b.ID))
	})
	delete(r.Keys, oldest.ID)
	delete(s.accountByKeyID, oldest.ID)
}

// forDisplay returns the account as people see it: under its name, and with its number of keys.
func (r *Record) forDisplay(now time.Time) Account {
	v := r.Account
	v.ID = message.AccountID(v.ID).Name().String()
	for _, k := range r.Keys {
		if k.IsActive(now) {
			v.ActiveKeys++
		}
	}
	return v
}

// Account returns an account, as of now. The error is that of AccountNotFound.
func (s *State) Account(id message.AccountID, now time.Time) (Account, error) {
	if r := s.Records[id]; r != nil {
		return r.forDisplay(now), nil
	}
	return Account{}, AccountNotFound(id).Err
}

func (s *State) Accounts(now time.Time) []Account {
	list := make([]Account, 0, len(s.Records))
	for _, id := range slices.Sorted(maps.Keys(s.Records))[1:] { // "" is the first
		list = append(list, s.Records[id].forDisplay(now))
	}
	return list
}

// LookupKey returns a key with its account and the account's plan, which must not be changed. For a
// platform key, it is the account that has the name. Whatever does not exist is returned as its
// zero value.
func (s *State) LookupKey(id string, name message.AccountName) (k Key, a Account, plan *Plan) {
	r := s.recordByKeyID(id)
	if r != nil {
		k = r.Keys[id]
	}
	if r != nil && r.ID == "" {
		r = s.Records[s.CurrentID(name)]
	}
	if r == nil {
		return k, a, nil
	}
	return k, r.Account, s.Plans[r.Plan]
}

// Keys lists an account's keys, ascending by id, with those that were revoked. The error is that of
// AccountNotFound.
func (s *State) Keys(account message.AccountID) ([]Key, error) {
	r := s.Records[account]
	if r == nil {
		return nil, AccountNotFound(account).Err
	}
	return slices.SortedFunc(maps.Values(r.Keys), func(a, b Key) int { return cmp.Compare(a.ID, b.ID) }), nil
}
