package raftstate

import (
	"maps"
	"slices"

	"forebay/raftstate/account"
	"forebay/wal/message"
)

// OnPermissionChange registers f to be called with each subject whose permissions may have changed.
// The rules of OnAccessChange apply to f.
func (a *AccessControl) OnPermissionChange(f func(account.Subject)) {
	a.state.fsm.onPermissionChange.Store(&f)
}

// PermissionsOf returns a subject's permissions, which the caller must not modify. They include
// every change that OnPermissionChange has reported, even while reads are served from the disk.
func (a *AccessControl) PermissionsOf(subject account.Subject) account.Permissions {
	m := a.state.fsm
	m.mu.RLock()
	defer m.mu.RUnlock()
	if provider, ok := subject.Provider(); ok {
		return account.Permissions{ReplyURLRevision: m.ReplyURLs[provider].Revision}
	}
	return m.Accounts.PermissionsOf(subject)
}

// subjectsOf returns the subjects whose permissions cmd may change. It must be called before cmd is
// applied. TestEveryCommandReportsItsPermissionChanges checks that no case is missing.
func (m *fsm) subjectsOf(cmd any) (subjects []account.Subject) {
	add := func(s account.Subject) { subjects = append(subjects, s) }
	switch c := cmd.(type) {
	case account.UpdateAccount:
		add(account.AccountSubject(string(m.Accounts.CurrentAccountID(c.ID.Name()))))
	case account.DeleteAccount:
		add(account.AccountSubject(string(c.ID)))
	case account.PutProviderSettings:
		add(account.AccountSubject(string(c.Account)))
	case account.RotateKeySecret:
		key, _, _ := m.Accounts.LookupKey(c.ID, message.AccountName{})
		add(account.AccountSubject(key.Account))
	case account.PutPlan:
		add(account.PlanSubject(c.Name))
	case account.DeletePlan:
		add(account.PlanSubject(c.Name))
	case replaceSettingsCommand:
		for _, settings := range []Settings{m.Settings, c.Settings} {
			for _, name := range slices.Sorted(maps.Keys(settings.RateLimiting.Plans)) {
				add(account.PlanSubject(name))
			}
		}
	case account.CreatePlatformKey:
		add(account.PlatformSubject(account.Platform{AccountPrefix: c.Key.AccountPrefix}.Name()))
	case account.UpdatePlatform:
		add(account.PlatformSubject(c.Name))
	case account.DeletePlatform:
		add(account.PlatformSubject(c.Name))
	case setReplyURL:
		if c.URL.Revision != "" {
			add(account.ProviderSubject(c.Provider))
		}
	case importCommand:
		for _, o := range c.Objects {
			switch {
			case o.Plan != nil:
				add(account.PlanSubject(o.Plan.Name))
			case o.Platform != nil:
				add(account.PlatformSubject(o.Platform.Name()))
			case o.Account != nil:
				add(account.AccountSubject(o.Account.ID))
			}
		}
	}
	return subjects
}
