package raftstate

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"forebay/raftstate/account"
	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// Access says who may use the appliance: accounts with their keys and secrets, and operators.
type Access struct{ state *replicatedState }

// wallClock is the time that people see as that of a change. It comes from the node that proposes,
// and decides nothing.
func wallClock() time.Time { return time.Now().UTC().Truncate(time.Millisecond) }

// Authenticate returns the account that a key belongs to. With a platform key, it is the account of
// that name; other keys cannot choose. A suspended account is no error. The errors are ErrNotReady
// and those of package message. It allocates nothing, except for the key of a link.
func (a *Access) Authenticate(apiKey string, name message.AccountName) (account.Principal, error) {
	if !a.state.ready.Load() {
		return account.Principal{}, ErrNotReady
	}
	if account.IsLink(apiKey) {
		return a.state.visible.Load().authenticateLink(apiKey, name)
	}
	return a.state.visible.Load().authenticate(apiKey, name)
}

// SignPortalKey returns the key for a link to an account's page. key is the text of the API key that
// asks for it.
func (a *Access) SignPortalKey(apiKey, accountID string, expiresAt time.Time) (string, error) {
	keyID, _, _, ok := account.ParseKey(apiKey)
	if !ok {
		return "", message.ErrUnknownAPIKey
	}
	m := a.state.visible.Load()
	m.accountsMu.RLock()
	resumeCount := m.resumeCountLocked(accountID)
	m.accountsMu.RUnlock()
	return account.Link{KeyID: keyID, AccountID: accountID, ResumeCount: resumeCount, ExpiresAt: expiresAt}.Sign(apiKey), nil
}

func (m *fsm) resumeCountLocked(id string) uint64 {
	if r := m.Accounts.Records[message.AccountID(id)]; r != nil {
		return r.ResumeCount
	}
	return 0
}

// authenticateLink believes a link only as far as the key that has signed it reaches now: its
// holder can sign anything.
func (m *fsm) authenticateLink(token string, requestedAccount message.AccountName) (account.Principal, error) {
	link, signer, ok := account.ParseLink(token)
	name := message.AccountID(link.AccountID).Name()
	m.accountsMu.RLock()
	key, acct, plan := m.Accounts.LookupKey(link.KeyID, name)
	resumeCount := m.resumeCountLocked(acct.ID)
	m.accountsMu.RUnlock()
	now, issuer := time.Now(), account.Principal{Scope: key.Scope}
	switch {
	case !ok, !key.HasLinkKey(signer, now), !issuer.HasScope(account.ScopeEndpoints),
		plan == nil, acct.ID != link.AccountID, !strings.HasPrefix(name.String(), key.AccountPrefix),
		resumeCount != link.ResumeCount, !now.Before(link.ExpiresAt):
		return account.Principal{}, message.ErrUnknownAPIKey
	case requestedAccount.String() != "":
		return account.Principal{}, message.ErrAccountMismatch
	}
	return account.Principal{Account: acct.ID, KeyID: link.KeyID, ViaLink: true, Plan: *plan, Test: key.Test,
		Scope: account.ScopeEndpoints, Suspended: acct.Suspended, TimeZone: acct.TimeZone}, nil
}

// authenticate does the same work whatever is wrong with a key: one look-up, one hash, comparisons
// in constant time. It takes only the lock of the accounts, and so does not wait while a command
// about thousands of limits is applied.
func (m *fsm) authenticate(apiKey string, name message.AccountName) (account.Principal, error) {
	id, secret, test, ok := account.ParseKey(apiKey)
	m.accountsMu.RLock()
	key, acct, plan := m.Accounts.LookupKey(id, name)
	m.accountsMu.RUnlock()
	now := time.Now()
	if valid := key.VerifySecret(secret, now); !valid || !ok || key.Test != test {
		return account.Principal{}, message.ErrUnknownAPIKey
	}
	platform := key.Account == ""
	if name.String() != "" && !(platform && strings.HasPrefix(name.String(), key.AccountPrefix)) {
		return account.Principal{}, message.ErrAccountMismatch
	}
	if now.Sub(key.LastUsedAt) >= time.Hour {
		m.usedKeys.Lock()
		m.usedKeys.ids[id] = true
		m.usedKeys.Unlock()
	}
	p := account.Principal{Account: acct.ID, KeyID: id, Platform: platform, Scope: key.Scope, Test: test,
		Suspended: acct.Suspended, CallbackURL: acct.CallbackURL, TimeZone: acct.TimeZone}
	if plan != nil {
		p.Plan = *plan
	}
	return p, nil
}

// UpdateAccount changes everything that cmd names, or nothing. If cmd has a secret, it makes an
// account that is not there.
func (a *Access) UpdateAccount(
	ctx context.Context, cmd account.UpdateAccount,
) (account.Account, error) {
	cmd.At = wallClock()
	result, err := executeWithResult[account.Result](ctx, a.state, "update_account", cmd)
	return result.Account, err
}

func (a *Access) DeleteAccount(ctx context.Context, cmd account.DeleteAccount) error {
	cmd.At = wallClock()
	return a.state.execute(ctx, "delete_account", cmd)
}

// CreateKey makes a key like k, with a secret and times of its own. If k has an id, that names the
// request: repeated, it makes no second key. text is the key as its owner uses it. It is kept
// nowhere, and is empty if the key was there already.
func (a *Access) CreateKey(
	ctx context.Context, template account.Key,
) (key account.Key, apiKey string, err error) {
	id, hash, apiKey := account.GenerateKey(template)
	template.ID, template.Secrets = id, []account.Secret{{Hash: hash, LinkKey: account.LinkPublicKeyOf(apiKey)}}
	template.CreatedAt, template.ExpiresAt, template.RevokedAt, template.LastUsedAt = wallClock(), time.Time{}, time.Time{}, time.Time{}
	result, err := executeWithResult[account.Result](ctx, a.state, "create_key", template)
	if secrets := result.Key.Secrets; err != nil || len(secrets) == 0 || secrets[0].Hash != hash {
		apiKey = ""
	}
	return result.Key.ForDisplay(template.CreatedAt), apiKey, err
}

// RotateKey replaces the secret with which a key was shown, and returns the new text. The old one
// stays good for account.RotationGrace. Everything else about the key stays as it is, also when it
// ends.
func (a *Access) RotateKey(ctx context.Context, oldKey string) (newKey string, err error) {
	id, secret, test, ok := account.ParseKey(oldKey)
	if !ok {
		return "", message.ErrUnknownAPIKey
	}
	hash, newKey := account.GenerateSecret(id, test)
	cmd := account.ReplaceSecret{ID: id, OldHash: account.HashSecret(secret), NewHash: hash,
		LinkKey: account.LinkPublicKeyOf(newKey), At: wallClock()}
	if err = a.state.execute(ctx, "replace_secret", cmd); errors.Is(err, rejection.NotFound) {
		err = message.ErrUnknownAPIKey
	}
	if err != nil {
		return "", err
	}
	return newKey, nil
}

// RevokeKey ends a key at once, for good.
func (a *Access) RevokeKey(ctx context.Context, cmd account.RevokeKey) (account.Key, error) {
	cmd.At = wallClock()
	result, err := executeWithResult[account.Result](ctx, a.state, "revoke_key", cmd)
	return result.Key.ForDisplay(cmd.At), err
}

// Keys lists an account's keys, ascending by id, with those that were revoked. The error is that of
// Account.
func (a *Access) Keys(accountID message.AccountID) ([]account.Key, error) {
	m, unlock := a.state.lockForRead()
	defer unlock()
	keys, err := m.Accounts.Keys(accountID)
	for i := range keys {
		keys[i] = keys[i].ForDisplay(time.Now())
	}
	return keys, err
}

// WebhookSecret returns the secrets of an account, also if the account was deleted. An account that
// this node has never known is an error, and no reason to give up its webhooks: it may come back
// from a backup.
func (a *Access) WebhookSecret(id message.AccountID) (message.WebhookSecret, error) {
	m, unlock := a.state.lockForRead()
	defer unlock()
	s, known := m.Accounts.Deleted[id]
	if r := m.Accounts.Records[id]; r != nil {
		s, known = r.WebhookSecret, true
	}
	if !known {
		return s, account.AccountNotFound(id).Err
	}
	return s, nil
}

// RotateWebhookSecret gives an account another secret. Webhooks are signed with the old one, too,
// for account.RotationGrace.
func (a *Access) RotateWebhookSecret(
	ctx context.Context, id message.AccountID,
) (s message.WebhookSecret, err error) {
	secret := message.GenerateWebhookSecret()
	cmd := account.RotateWebhookSecret{Account: id, Secret: secret, At: wallClock()}
	if err := a.state.execute(ctx, "rotate_webhook_secret", cmd); err != nil {
		return s, err
	}
	return a.WebhookSecret(id)
}

// usedKeySet has the ids of keys of which the group is to be told that they are used.
type usedKeySet struct {
	sync.Mutex
	ids map[string]bool
}

// reportKeyUsage tells the group every second which keys are in use. If that fails, it tells it when
// they are used again.
func (a *Access) reportKeyUsage(ctx context.Context) {
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for used := &a.state.fsm.usedKeys; ; {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		used.Lock()
		ids := slices.Sorted(maps.Keys(used.ids))
		clear(used.ids)
		used.Unlock()
		if len(ids) > 0 {
			_, _ = a.state.propose(ctx, "record_key_usage", account.MarkKeysUsed{IDs: ids, At: wallClock()})
		}
	}
}

// AccountIDs lists the ids of all accounts, with those that were deleted.
func (a *Access) AccountIDs() []message.AccountID {
	m, unlock := a.state.lockForRead()
	defer unlock()
	return slices.AppendSeq(slices.Collect(maps.Keys(m.Accounts.Records)), maps.Keys(m.Accounts.Deleted))
}

func (a *Access) Accounts() []account.Account {
	return readState(a.state, func(m *fsm) []account.Account { return m.Accounts.Accounts(time.Now()) })
}

// Account returns an account. The error is a rejection.NotFound if there is none with that id.
func (a *Access) Account(id message.AccountID) (account.Account, error) {
	m, unlock := a.state.lockForRead()
	defer unlock()
	return m.Accounts.Account(id, time.Now())
}

// CurrentAccountID returns the id of the account that has a name now: see account.State.
func (a *Access) CurrentAccountID(name message.AccountName) message.AccountID {
	return readState(a.state, func(m *fsm) message.AccountID { return m.Accounts.CurrentID(name) })
}

// AccountAndPlan returns an account and its plan, which must not be changed. The plan is nil if there is no
// such account. However many accounts there are, this is quick.
func (a *Access) AccountAndPlan(id string) (account.Account, *account.Plan) {
	return a.state.visible.Load().accountAndPlan(id)
}

func (m *fsm) accountAndPlan(id string) (account.Account, *account.Plan) {
	m.accountsMu.RLock()
	defer m.accountsMu.RUnlock()
	r := m.Accounts.Records[message.AccountID(id)]
	if r == nil {
		return account.Account{}, nil
	}
	return r.Account, m.Accounts.Plans[r.Plan]
}

// OnSuspensionChange has f called whenever accounts may have been suspended or released. f must be
// quick, and of this package it may call only AccountAndPlan.
func (a *Access) OnSuspensionChange(f func()) { a.state.fsm.onSuspensionChange.Store(&f) }

func (m *fsm) notifySuspensionChange() {
	if f := m.onSuspensionChange.Load(); f != nil {
		(*f)()
	}
}

func (a *Access) AddOperator(ctx context.Context, o account.Operator) error {
	return a.state.execute(ctx, "add_operator", o)
}

func (a *Access) RemoveOperator(ctx context.Context, name string) error {
	return a.state.execute(ctx, "remove_operator", account.RemoveOperator{Name: name})
}

func (a *Access) Operators() []account.Operator {
	return readState(a.state, func(m *fsm) []account.Operator { return m.Accounts.ListOperators() })
}
