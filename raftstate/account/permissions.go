package account

import (
	"encoding/hex"
	"maps"
	"slices"
	"strings"
	"time"

	"forebay/wal/message"
)

// Subject names an account, a plan, a platform or a provider, as in "plan:basic".
type Subject string

// AccountSubject returns an account's subject. The empty ID stands for the platform keys.
func AccountSubject(id string) Subject { return Subject("account:" + id) }

// PlanSubject returns a plan's subject.
func PlanSubject(name string) Subject { return Subject("plan:" + name) }

// PlatformSubject returns the subject for a result of Platform.Name.
func PlatformSubject(name string) Subject { return Subject("platform:" + name) }

// ProviderSubject returns a provider's subject.
func ProviderSubject(name string) Subject { return Subject("provider:" + name) }

// Provider returns the name of the provider, if s is a provider's subject.
func (s Subject) Provider() (name string, ok bool) { return strings.CutPrefix(string(s), "provider:") }

// Permissions is what a subject may do, without any secret. A restore replaces the backup's
// permissions with the latest ones, so it need not know which changes were withdrawals. The zero
// value means that the subject does not exist.
type Permissions struct {
	Account        *Account `json:"account,omitzero"` // without its display name
	UnsuspendCount uint64   `json:"releases,omitzero"`
	// RotatedKeys holds HashedSecret.ExpiresAt by key ID and by the secret's fingerprint.
	RotatedKeys map[string]map[string]time.Time `json:"rotated_keys,omitempty"`
	// ProviderRevisions holds ProviderSettings.Revision by provider name, or "" for removed values.
	ProviderRevisions map[string]string `json:"provider_revisions,omitempty"`

	Plan *Plan `json:"plan,omitzero"`

	Platform *PlatformPermissions `json:"platform,omitzero"`

	// ReplyURLRevision is the revision of a provider's reply URL, which State does not have.
	ReplyURLRevision string `json:"reply_url_revision,omitzero" since:"5"`
}

// PlatformPermissions is the part of a Platform that is not secret.
type PlatformPermissions struct {
	Plan            string `json:"plan"`
	CallbackURLHash string `json:"callback_url_hash"`
}

// fingerprint tells the secrets of one key apart, but cannot authenticate anyone.
func (s *HashedSecret) fingerprint() string { return hex.EncodeToString(s.Hash[:6]) }

// Subjects lists all accounts, plans and platforms.
func (s *State) Subjects() (subjects []Subject) {
	for id := range s.AccountsByID.All() {
		subjects = append(subjects, AccountSubject(string(id)))
	}
	for _, name := range slices.Sorted(maps.Keys(s.Plans)) {
		subjects = append(subjects, PlanSubject(name))
	}
	for _, p := range s.Platforms {
		subjects = append(subjects, PlatformSubject(p.Name()))
	}
	return subjects
}

// PermissionsOf returns a subject's permissions, which the caller must not modify.
func (s *State) PermissionsOf(subject Subject) (p Permissions) {
	switch kind, name, _ := strings.Cut(string(subject), ":"); kind {
	case "account":
		if r := s.AccountsByID.Get(message.AccountID(name)); r != nil {
			return r.permissions()
		}
	case "plan":
		p.Plan = s.Plans[name]
	case "platform":
		if platform, err := s.Platform(name); err == nil {
			p.Platform = &PlatformPermissions{platform.Plan, platform.CallbackURL.Hash()}
		}
	}
	return p
}

func (r *StoredAccount) permissions() Permissions {
	p := Permissions{Account: new(r.Account), UnsuspendCount: r.UnsuspendCount,
		RotatedKeys: map[string]map[string]time.Time{}}
	p.Account.Name = ""
	p.ProviderRevisions = map[string]string{}
	for provider, s := range r.ProviderSettings {
		if p.ProviderRevisions[provider] = s.Revision; s.IsRemoved {
			p.ProviderRevisions[provider] = ""
		}
	}
	for id, k := range r.Keys {
		if !slices.ContainsFunc(k.Secrets, func(s HashedSecret) bool { return !s.ExpiresAt.IsZero() }) {
			continue
		}
		p.RotatedKeys[id] = map[string]time.Time{}
		for _, s := range k.Secrets {
			p.RotatedKeys[id][s.fingerprint()] = s.ExpiresAt
		}
	}
	return p
}

// ApplyPermissions updates s, the state from a backup, with later permissions. It adds plans, but
// neither accounts nor platforms, whose secrets it lacks. It is not a Raft command.
func (s *State) ApplyPermissions(latest map[Subject]Permissions) {
	for _, p := range latest {
		if p.Plan != nil {
			s.Plans[p.Plan.Name] = p.Plan
		}
	}
	var deletedPlans []string
	for subject, p := range latest {
		switch kind, name, _ := strings.Cut(string(subject), ":"); {
		case p.Account != nil:
			s.applyAccountPermissions(p)
		case p.Platform != nil:
			s.applyPlatformPermissions(name, p.Platform)
		case kind == "platform":
			s.DeletePlatform(DeletePlatform{Name: name})
		case kind == "plan" && p.Plan == nil:
			deletedPlans = append(deletedPlans, name)
		}
	}
	for _, name := range deletedPlans {
		s.DeletePlan(DeletePlan{Name: name, ChangedBy: s.SettingsChangedBy}) // unless it is in use
	}
}

func (s *State) applyAccountPermissions(p Permissions) {
	old := s.AccountsByID.Get(message.AccountID(p.Account.ID))
	if old == nil || !old.CreatedAt.Equal(p.Account.CreatedAt) || old.Version > p.Account.Version {
		return
	}

	r := new(*old)
	r.Account, r.UnsuspendCount = *p.Account, p.UnsuspendCount
	r.Name = old.Name
	if s.Plans[r.Plan] == nil {
		r.Plan = old.Plan
	}

	for id, k := range old.Keys {
		expiries, wasRotated := p.RotatedKeys[id]
		if !wasRotated {
			continue
		}

		k.Secrets = nil
		for _, secret := range old.Keys[id].Secrets {
			if expiresAt, found := expiries[secret.fingerprint()]; found {
				secret.ExpiresAt = expiresAt
				k.Secrets = append(k.Secrets, secret)
			}
		}
		if len(k.Secrets) == 0 { // a key must have a secret, so keep an expired one
			k.Secrets = slices.Clone(old.Keys[id].Secrets[:1])
			k.Secrets[0].ExpiresAt = time.Unix(1, 0).UTC()
		}
		r = r.withKey(k)
	}

	// Values that have been replaced are dropped, and the messages wait until they are set again.
	for provider, settings := range old.ProviderSettings {
		if latest := p.ProviderRevisions[provider]; latest == "" {
			r = r.withProviderSettings(provider, ProviderSettings{
				Revision: settings.Revision, UpdatedAt: settings.UpdatedAt, IsRemoved: true})
		} else if latest != settings.Revision {
			r = r.withProviderSettings(provider, ProviderSettings{})
		}
	}

	s.putUnchecked(r)
	s.reindexNumbers(old, r)
}

func (s *State) applyPlatformPermissions(name string, p *PlatformPermissions) {
	i, err := s.platformIndex(name)
	if err != nil {
		return
	}
	platform := &s.Platforms[i]
	if platform.Plan = p.Plan; s.Plans[p.Plan] == nil {
		platform.Plan = ""
	}
	if platform.CallbackURL.Hash() != p.CallbackURLHash {
		platform.CallbackURL = "" // the old URL may belong to someone else by now
	}
}

// ApplyPermissionsFrom is like ApplyPermissions, but takes them from a later state of the same
// cluster. Accounts also get their latest signing secrets, and their latest provider settings if
// they have any in s.
func (s *State) ApplyPermissionsFrom(newer *State) {
	backup := s.AccountsByID.Clone()
	latest := map[Subject]Permissions{}
	for _, subject := range slices.Concat(s.Subjects(), newer.Subjects()) {
		latest[subject] = newer.PermissionsOf(subject)
	}
	s.ApplyPermissions(latest)
	for id, current := range newer.AccountsByID.All() {
		if old := s.AccountsByID.Get(id); old != nil && old.CreatedAt.Equal(current.CreatedAt) {
			r := new(*old)
			r.WebhookSecret = current.WebhookSecret
			// An account without entries may be from a backup whose format has no such field.
			if len(backup.Get(id).ProviderSettings) > 0 && old.Version <= current.Version {
				r.ProviderSettings = current.ProviderSettings
			}
			s.putUnchecked(r)
			s.reindexNumbers(old, r)
		}
	}
}
