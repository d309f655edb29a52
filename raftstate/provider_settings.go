package raftstate

import (
	"context"
	"crypto/rand"

	"forebay/raftstate/account"
	"forebay/wal/message"
)

// PutProviderSettings replaces an account's values for a provider, and closes the account's circuit
// breaker for that provider on all nodes. It sets the revision and the time. The token must be in
// plaintext.
func (a *AccessControl) PutProviderSettings(
	ctx context.Context, cmd account.PutProviderSettings,
) error {
	cmd.Settings.Revision, cmd.Settings.UpdatedAt = rand.Text()[:16], wallClock()
	return a.state.executeCommand(ctx, "put_provider_settings", cmd)
}

// SetProviderHealth executes the command.
func (a *AccessControl) SetProviderHealth(
	ctx context.Context, cmd account.SetProviderHealth,
) error {
	return a.state.executeCommand(ctx, "set_provider_health", cmd)
}

// AllProviderSettings returns an account's values by provider name. The caller must not modify them.
func (a *AccessControl) AllProviderSettings(
	id message.AccountID,
) map[string]account.ProviderSettings {
	m := a.state.fsmForReads.Load()
	m.accountsMu.RLock()
	defer m.accountsMu.RUnlock()
	if r := m.Accounts.AccountsByID.Get(id); r != nil {
		return r.ProviderSettings
	}
	return nil
}

// ProviderSettings returns an account's values for a provider in constant time.
func (a *AccessControl) ProviderSettings(
	id message.AccountID, provider string,
) account.ProviderSettings {
	m := a.state.fsmForReads.Load()
	m.accountsMu.RLock()
	defer m.accountsMu.RUnlock()
	return m.Accounts.ProviderSettingsOf(id, provider)
}

// OwnerOfNumber returns the account that has a WhatsApp phone number ID, or "".
func (a *AccessControl) OwnerOfNumber(phoneNumberID string) message.AccountID {
	m := a.state.fsmForReads.Load()
	m.accountsMu.RLock()
	defer m.accountsMu.RUnlock()
	return m.Accounts.OwnerOfNumber(phoneNumberID)
}

// OnProviderSettingsChange registers f to be called whenever an account has replaced or removed its
// values for a provider. The rules of Endpoints.OnURLOrStateChange apply.
func (a *AccessControl) OnProviderSettingsChange(f func(id message.AccountID, provider string)) {
	a.state.fsm.onProviderSettingsChange.Store(&f)
}

func (m *fsm) applyPutProviderSettings(c account.PutProviderSettings) any {
	result := withAccountsLock(m, func() account.Result { return m.Accounts.PutProviderSettings(c) })
	if result.Err != nil {
		return result.Err
	}
	service := account.ProviderService(c.Provider, c.Account)
	delete(m.Breakers.OpenBreakers, service)
	if m.breakerRegistry == nil { // the node is replaying old commands
		return nil
	}
	m.breakerRegistry.Reset(service)
	if f := m.onProviderSettingsChange.Load(); f != nil {
		(*f)(c.Account, c.Provider)
	}
	return nil
}
