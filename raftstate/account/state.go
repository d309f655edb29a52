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
	// Tiers are the plans. Each is replaced as a whole, and never changed.
	Tiers map[string]*Plan `json:"plans"`
	// Records are the accounts. That of "" has the platform keys, and no plan.
	Records map[message.AccountID]*Record `json:"accounts"`
	// Former has the deleted accounts by their ids, with the secrets that sign their remaining
	// webhooks. An account that is in neither map may be in a backup that has not been restored
	// yet.
	//
	// No id is used again, as messages, counts, limits and keys of the deleted account stay under
	// it. A new account of the same name gets another id: see Current.
	Former map[message.AccountID]message.WebhookSecret `json:"deleted"`

	Operators map[string]Operator `json:"operators"`

	ChangedBy string `json:"changed_by"` // who has last changed the plans or the other settings of the group

	owners map[string]message.AccountID // the accounts by the ids of their keys; Index makes it from Records
	cloned uint64                       // how often Clone was called
}

type Record struct {
	Account
	Keys   map[string]Key        `json:"keys"`
	Secret message.WebhookSecret `json:"webhook_secret"`
	// Releases counts the suspensions that are over. A Link from before one of them stays ended.
	Releases uint64 `json:"releases,omitzero"`
	cloned   uint64 // what State.cloned was when this was copied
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
		Tiers:     map[string]*Plan{},
		Records:   map[message.AccountID]*Record{"": {Keys: map[string]Key{}}},
		Former:    map[message.AccountID]message.WebhookSecret{},
		Operators: map[string]Operator{},
		owners:    map[string]message.AccountID{},
	}
}

// Clone returns a copy for a snapshot, which can be encoded while s changes, and can't be changed
// itself. All commands wait for it, so records are copied later, each before its next change: see
// own.
func (s *State) Clone() *State {
	s.cloned++
	return &State{Tiers: maps.Clone(s.Tiers), Records: maps.Clone(s.Records), Former: maps.Clone(s.Former),
		Operators: maps.Clone(s.Operators), ChangedBy: s.ChangedBy}
}

// own returns a record for a change: a copy, if a clone has it.
func (s *State) own(r *Record) *Record {
	if r.cloned != s.cloned {
		r = new(*r)
		r.Keys, r.cloned = maps.Clone(r.Keys), s.cloned
	}
	s.Records[message.AccountID(r.ID)] = r
	return r
}

// owner returns the account that has a key, or nil.
func (s *State) owner(key string) *Record {
	if id, known := s.owners[key]; known {
		return s.Records[id]
	}
	return nil
}

// Index completes a state that was read from a snapshot.
func (s *State) Index() error {
	for id, r := range s.Records {
		if s.Tiers[r.Tier] == nil && id != "" {
			return fmt.Errorf("account %s is on tier %s, which is not there", id, r.Tier)
		}
		for key := range r.Keys {
			s.owners[key] = id
		}
	}
	return nil
}

func refuse(kind rejection.Kind, format string, args ...any) Result {
	return Result{Err: rejection.New(kind, fmt.Sprintf(format, args...))}
}

// NoAccount is the refusal if there is no account with that id.
func NoAccount(id message.AccountID) Result {
	return refuse(rejection.NotFound, "there is no account %s; `forebay account list` shows those there are", id.Name())
}

// Current returns the id of the account that has a name now, or that a new account of this name
// would get.
func (s *State) Current(name message.AccountName) message.AccountID {
	id := name.ID(1)
	for n := 2; s.Former[id].Account != ""; n++ {
		id = name.ID(n)
	}
	return id
}

// UpdateAccount carries out that command. A new account gets the id that Current returns.
func (s *State) UpdateAccount(c UpdateAccount) Result {
	r := s.Records[c.ID]
	if id := s.Current(c.ID.Name()); c.Secret != "" && s.Records[id] == nil {
		r = &Record{Account: Account{ID: string(id), CreatedAt: c.At}, Keys: map[string]Key{},
			Secret: message.WebhookSecret{Account: string(id), Secret: c.Secret, RotatedAt: c.At}}
	}
	switch {
	case r == nil:
		return NoAccount(c.ID)
	case c.If == "0" && r.Version > 0:
		return refuse(rejection.Exists, "account %s exists; `forebay account set ID` changes it", c.ID.Name())
	case !isVersion(c.If, r.Version):
		return outdated("account " + c.ID.Name().String())
	case s.Tiers[*cmp.Or(c.Tier, &r.Tier)] == nil:
		return refuse(rejection.UnknownPlan, "there is no plan %s; there are %s",
			cmp.Or(*cmp.Or(c.Tier, &r.Tier), "without a name"), strings.Join(slices.Sorted(maps.Keys(s.Tiers)), ", "))
	}
	before := r.Account
	r = s.own(r)
	set(&r.Tier, c.Tier)
	set(&r.Name, c.Name)
	set(&r.CallbackURL, c.CallbackURL)
	set(&r.TimeZone, c.TimeZone)
	set(&r.Suspended, c.Suspended)
	set(&r.Senders, c.Senders)
	if before.Suspended && !r.Suspended {
		r.Releases++
	}
	if r.Account != before {
		r.Version++
	}
	return Result{Account: r.view(c.At)}
}

func set[T any](field *T, value *T) {
	if value != nil {
		*field = *value
	}
}

func (s *State) DeleteAccount(c DeleteAccount) Result {
	r := s.Records[c.ID]
	if r == nil {
		return NoAccount(c.ID)
	}
	if !isVersion(c.If, r.Version) {
		return outdated("account " + c.ID.Name().String())
	}
	for id := range r.Keys {
		delete(s.owners, id)
	}
	delete(s.Records, c.ID)
	s.Former[c.ID] = r.Secret
	return Result{}
}

// CreateKey gives an account a key. Its id and hash come from MintKey.
func (s *State) CreateKey(c Key) Result {
	id := message.AccountID(c.Account)
	r := s.Records[id]
	if r == nil {
		return NoAccount(id)
	}
	if owner := s.owner(c.ID); owner != nil { // the request is repeated
		k := owner.Keys[c.ID]
		if k.Account != c.Account || k.Prefix != c.Prefix || k.Label != c.Label || k.Test != c.Test || k.Rights != c.Rights ||
			k.TTL != c.TTL {
			return refuse(rejection.IdempotencyMismatch, "key %s was made with this Idempotency-Key, and is another", c.ID)
		}
		return Result{Key: k}
	}
	if r.view(c.CreatedAt).Keys >= MaxKeys {
		return refuse(rejection.TooMany, "account %s holds %d keys: revoke one first", c.Account, MaxKeys)
	}
	k := c
	k.Version = 1
	if k.TTL > 0 {
		k.ExpiresAt = k.CreatedAt.Add(time.Duration(k.TTL) * time.Second)
	}
	r = s.own(r)
	r.Keys[k.ID] = k
	s.owners[k.ID] = id
	s.forgetRevoked(r, c.CreatedAt)
	return Result{Key: k}
}

func (s *State) UseKeys(c UseKeys) (none Result) {
	for _, id := range c.IDs {
		if r := s.owner(id); r != nil {
			r = s.own(r)
			k := r.Keys[id]
			k.LastUsedAt, k.Version = c.At, k.Version+1
			r.Keys[id] = k
		}
	}
	return none
}

// ReplaceSecret refuses a secret that is not the key's, or not any more.
func (s *State) ReplaceSecret(c ReplaceSecret) Result {
	r := s.owner(c.ID)
	if r == nil {
		return refuse(rejection.NotFound, "there is no key %s", c.ID)
	}
	k := r.Keys[c.ID]
	if slices.ContainsFunc(k.Secrets, func(s Secret) bool { return s.Hash == c.New }) { // the command is repeated
		return Result{Key: k}
	}
	inForce := slices.DeleteFunc(slices.Clone(k.Secrets), func(s Secret) bool {
		return !s.Until.IsZero() && !c.At.Before(s.Until)
	})
	old := slices.IndexFunc(inForce, func(s Secret) bool { return s.Hash == c.Old })
	switch {
	case old < 0 || !k.InForce(c.At):
		return refuse(rejection.NotFound, "key %s is not in force", c.ID)
	case len(inForce) >= MaxSecrets:
		return refuse(rejection.TooMany, "The key was replaced %d times lately. Ask for another one.", MaxSecrets-1)
	case inForce[old].Until.IsZero():
		inForce[old].Until = c.At.Add(RotationGrace)
	}
	k.Secrets, k.Version = append(inForce, Secret{Hash: c.New, Signer: c.Signer}), k.Version+1
	s.own(r).Keys[c.ID] = k
	return Result{Key: k}
}

func (s *State) RevokeKey(c RevokeKey) Result {
	r := s.owner(c.ID)
	if r == nil || c.Account != "" && string(c.Account) != r.ID {
		return refuse(rejection.NotFound, "there is no key %s; `forebay key list ACCOUNT` shows those of an account", c.ID)
	}
	k := r.Keys[c.ID]
	if !isVersion(c.If, k.Version) {
		return outdated("key " + c.ID)
	}
	if k.RevokedAt.IsZero() {
		k.RevokedAt, k.Version = c.At, k.Version+1
		r = s.own(r)
		r.Keys[c.ID] = k
		s.forgetRevoked(r, c.At)
	}
	return Result{Key: k}
}

// InForce returns the ids of the keys that are in force, by account. The platform keys are those of
// "".
func (s *State) InForce(now time.Time) map[message.AccountID][]string {
	all := map[message.AccountID][]string{}
	for id, r := range s.Records {
		keys := slices.DeleteFunc(slices.Sorted(maps.Keys(r.Keys)), func(key string) bool {
			k := r.Keys[key]
			return !k.InForce(now)
		})
		if id != "" || len(keys) > 0 {
			all[id] = keys
		}
	}
	return all
}

// Lacks compares with what InForce has returned for another state. It names the accounts that are
// not in s, or lack a key there. An account that was deleted is not missing.
func (s *State) Lacks(has map[message.AccountID][]string) (names []string) {
	for _, id := range slices.Sorted(maps.Keys(has)) {
		_, deleted := s.Former[id]
		r := s.Records[id]
		missing := r == nil || slices.ContainsFunc(has[id], func(key string) bool { _, there := r.Keys[key]; return !there })
		if missing && !deleted {
			names = append(names, cmp.Or(id.Name().String(), "(platform keys)"))
		}
	}
	return names
}

// RevokeAsIn is for a state from a backup that is to replace a newer one. It deletes the accounts
// that are deleted there, and ends the keys and tokens that have ended there. Keys have the secrets
// that they have there.
func (s *State) RevokeAsIn(newer *State) {
	for id := range newer.Former {
		s.DeleteAccount(DeleteAccount{ID: id})
	}
	maps.DeleteFunc(s.Operators, func(name string, o Operator) bool { return newer.Operators[name].Token != o.Token })
	for _, r := range newer.Records {
		for id, k := range r.Keys {
			if !k.RevokedAt.IsZero() {
				s.RevokeKey(RevokeKey{ID: id, At: k.RevokedAt})
			}
			if here := s.owner(id); here != nil {
				here = s.own(here)
				old := here.Keys[id]
				old.Secrets = k.Secrets
				here.Keys[id] = old
			}
		}
	}
}

// forgetRevoked drops the key that was revoked first, if there are more than MaxKeys revoked ones.
func (s *State) forgetRevoked(r *Record, now time.Time) {
	if len(r.Keys)-r.view(now).Keys <= MaxKeys {
		return
	}
	revoked := slices.DeleteFunc(slices.Collect(maps.Values(r.Keys)), func(k Key) bool { return k.InForce(now) })
	oldest := slices.MinFunc(revoked, func(a, b Key) int {
		return cmp.Or(a.ends().Compare(b.ends()), cmp.Compare(a.ID, b.ID))
	})
	delete(r.Keys, oldest.ID)
	delete(s.owners, oldest.ID)
}

// view returns the account as people see it: under its name, and with its number of keys.
func (r *Record) view(now time.Time) Account {
	v := r.Account
	v.ID = message.AccountID(v.ID).Name().String()
	for _, k := range r.Keys {
		if k.InForce(now) {
			v.Keys++
		}
	}
	return v
}

// Account returns an account, as of now. The error is that of NoAccount.
func (s *State) Account(id message.AccountID, now time.Time) (Account, error) {
	if r := s.Records[id]; r != nil {
		return r.view(now), nil
	}
	return Account{}, NoAccount(id).Err
}

func (s *State) Accounts(now time.Time) []Account {
	list := make([]Account, 0, len(s.Records))
	for _, id := range slices.Sorted(maps.Keys(s.Records))[1:] { // "" is the first
		list = append(list, s.Records[id].view(now))
	}
	return list
}

// Key returns a key with its account and the account's plan, which must not be changed. For a
// platform key, it is the account that has the name. Whatever does not exist is returned as its
// zero value.
func (s *State) Key(id string, name message.AccountName) (k Key, a Account, plan *Plan) {
	r := s.owner(id)
	if r != nil {
		k = r.Keys[id]
	}
	if r != nil && r.ID == "" {
		r = s.Records[s.Current(name)]
	}
	if r == nil {
		return k, a, nil
	}
	return k, r.Account, s.Tiers[r.Tier]
}

// Keys lists an account's keys, ascending by id, with those that were revoked. The error is that of
// NoAccount.
func (s *State) Keys(account message.AccountID) ([]Key, error) {
	r := s.Records[account]
	if r == nil {
		return nil, NoAccount(account).Err
	}
	return slices.SortedFunc(maps.Values(r.Keys), func(a, b Key) int { return cmp.Compare(a.ID, b.ID) }), nil
}
