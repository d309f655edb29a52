package raftstate

import (
	"context"
	"slices"

	"forebay/raftstate/account"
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

// PlatformOf returns the platform of an account, even if the account was deleted.
func (a *AccessControl) PlatformOf(id message.AccountID) (_ account.Platform, found bool) {
	m := a.state.fsmForReads.Load()
	m.accountsMu.RLock()
	defer m.accountsMu.RUnlock()
	return m.Accounts.PlatformOf(id.Name())
}
