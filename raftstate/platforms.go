package raftstate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"forebay/raftstate/account"
	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// CreatePlatformKey is like CreateKey with the template cmd.Key, but also creates the key's
// platform if necessary. It generates cmd.Secret.
func (a *AccessControl) CreatePlatformKey(
	ctx context.Context, cmd account.CreatePlatformKey,
) (key account.Key, apiKey string, err error) {
	return a.createKeyWithCommand(ctx, cmd.Key, "create_platform_key", func(k account.Key) any {
		cmd.Key, cmd.Secret = k, secret.GenerateSigningSecret()
		return cmd
	})
}

// AssignPlan moves an account to a plan on behalf of a platform key, or creates the account on that
// plan. A suspended account is left unchanged. The error is a rejection.UnknownPlan if the plan is
// not among account.State.AssignablePlans.
func (a *AccessControl) AssignPlan(
	ctx context.Context, name message.AccountName, plan string,
) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	for {
		m, unlock := a.state.lockForRead()
		id := m.Accounts.CurrentAccountID(name)
		acct, notFoundErr := m.Accounts.Account(id, wallClock())
		plans := m.Accounts.AssignablePlans(id)
		unlock()
		if acct.Suspended || acct.Plan == plan {
			return nil
		}
		if !slices.Contains(plans, plan) {
			// Plans may be named after customers, so do not reveal which others exist.
			return rejection.New(rejection.UnknownPlan, fmt.Sprintf("the plan in Forebay-Plan "+
				"does not exist, or has other providers, which only an administrator can assign; "+
				"the available plans are %s", cmp.Or(strings.Join(plans, ", "), "none")))
		}
		// This node may lag, so the command applies only to the version that was checked.
		cmd := account.UpdateAccount{ID: id, FieldChanges: account.FieldChanges{Plan: &plan},
			IfVersion: fmt.Sprint(acct.Version), KeepPlanProviders: true}
		if notFoundErr != nil {
			cmd.WebhookSecret = secret.GenerateSigningSecret()
		}
		_, err := a.UpdateAccount(ctx, cmd)
		wasOutdated := errors.Is(err, rejection.VersionMismatch) ||
			errors.Is(err, rejection.AlreadyExists) || errors.Is(err, rejection.NotFound)
		if !wasOutdated {
			return err
		}
	}
}

// UpdatePlatform applies all changes in cmd atomically.
func (a *AccessControl) UpdatePlatform(ctx context.Context, cmd account.UpdatePlatform) error {
	cmd.At = wallClock()
	return a.state.executeCommand(ctx, "update_platform", cmd)
}

// DeletePlatform deletes a platform, but neither its accounts nor any key.
func (a *AccessControl) DeletePlatform(ctx context.Context, name string) error {
	return a.state.executeCommand(ctx, "delete_platform", account.DeletePlatform{Name: name})
}

// Platforms lists the platforms, sorted by prefix.
func (a *AccessControl) Platforms() []account.Platform {
	m, unlock := a.state.lockForRead()
	defer unlock()
	return slices.Clone(m.Accounts.Platforms)
}

// Platform returns the platform with the given name, or a rejection.NotFound.
func (a *AccessControl) Platform(name string) (account.Platform, error) {
	m := a.state.fsmForReads.Load()
	m.accountsMu.RLock()
	defer m.accountsMu.RUnlock()
	return m.Accounts.Platform(name)
}

// PlatformSecret returns a platform's signing secrets. The error is a rejection.NotFound, or wraps
// secret.ErrKeyMissing.
func (a *AccessControl) PlatformSecret(name string) (message.WebhookSecret, error) {
	p, err := a.Platform(name)
	if err != nil {
		return message.WebhookSecret{}, err
	}
	return a.state.keyring.DecryptSigning(p.Secret)
}

// PlatformOf returns the platform of an account, even if the account was deleted.
func (a *AccessControl) PlatformOf(id message.AccountID) (_ account.Platform, found bool) {
	m := a.state.fsmForReads.Load()
	m.accountsMu.RLock()
	defer m.accountsMu.RUnlock()
	return m.Accounts.PlatformOf(id.Name())
}
