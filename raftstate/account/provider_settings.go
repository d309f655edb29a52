package account

import (
	"maps"
	"time"

	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// ProviderSettings holds the values that an account supplies for one provider. The configuration
// says which of them the provider takes; the others are empty.
type ProviderSettings struct {
	// Revision is random, and differs after each change.
	Revision string `json:"revision"`
	// FirstRevision stays the same until the values are removed. The state machine sets it.
	FirstRevision string `json:"first_revision,omitzero"`

	Username      string      `json:"username,omitzero"`
	From          string      `json:"from,omitzero"`
	PhoneNumberID string      `json:"phone_number_id,omitzero"` // no two accounts have the same one
	Token         secret.Text `json:"token,omitzero"`
	// PerSecond replaces the provider's rate for the account, unless it is 0.
	PerSecond int       `since:"5" json:"per_second,omitzero"`
	UpdatedAt time.Time `json:"updated_at"`
	// IsRemoved marks a tombstone, which has no values. It tells settings that the account has
	// removed from those that have not been replicated to a node yet.
	IsRemoved bool `json:"removed,omitzero"`

	Health ProviderHealth `since:"3" json:"health,omitzero"`
}

// ProviderHealth is what the account was last told about its messages with one set of values.
type ProviderHealth struct {
	ChangedAt time.Time `json:"changed_at"`
	// ErrorCode and ErrorMessage are empty unless the provider is failing for the account.
	ErrorCode    string `json:"code,omitzero"`
	ErrorMessage string `json:"message,omitzero"`
	// IsFlapping means that the previous change was recent.
	IsFlapping bool `json:"flapping,omitzero"`
}

// IsFailing reports whether h has an error.
func (h ProviderHealth) IsFailing() bool { return h.ErrorCode != "" }

// IsSet reports whether p has values. The zero ProviderSettings has none.
func (p ProviderSettings) IsSet() bool { return p.Revision != "" && !p.IsRemoved }

// Limits on ProviderSettings. Meta's access tokens have a few hundred characters.
const (
	MaxProviderSettingLength = 256
	MaxProviderTokenLength   = 2048
	MaxProviderRate          = 10000
)

// PutProviderSettings is the command that replaces all of an account's values for a provider.
type PutProviderSettings struct {
	Account  message.AccountID `json:"account"`
	Provider string            `json:"provider"`
	Settings ProviderSettings  `json:"settings"`
	// IfRevision, if not empty, makes the command do nothing unless the values have this revision.
	IfRevision string `json:"if,omitzero"`
}

// Validate bounds the command's size. The proposing node checks the values against the provider's
// configuration.
func (c PutProviderSettings) Validate() error {
	var errs fieldErrors
	if c.Account == "" || c.Provider == "" || c.Settings.Revision == "" {
		errs.add("provider", "needs an account, a name and a revision")
	}
	errs.checkText("username", c.Settings.Username, MaxProviderSettingLength)
	errs.checkText("from", c.Settings.From, MaxProviderSettingLength)
	errs.checkText("phone_number_id", c.Settings.PhoneNumberID, MaxProviderSettingLength)
	if c.Settings.Token.PlaintextLength() > MaxProviderTokenLength {
		errs.add("token", "must be at most %d characters", MaxProviderTokenLength)
	}
	return errs.toError("the provider's settings")
}

// PutProviderSettings stores or removes an account's values for a provider.
func (s *State) PutProviderSettings(c PutProviderSettings) Result {
	old := s.AccountsByID.Get(c.Account)
	if old == nil {
		return AccountNotFoundResult(c.Account)
	}

	current := old.ProviderSettings[c.Provider]
	if current.Revision == c.Settings.Revision || (c.Settings.IsRemoved && current.IsRemoved) ||
		!matchesVersion(c.IfRevision, current.Revision) {
		return Result{}
	}
	if err := s.checkNumberIsFree(c.Account, c.Settings.PhoneNumberID); err != nil {
		return Result{Err: err}
	}

	if !c.Settings.IsRemoved {
		c.Settings.FirstRevision = c.Settings.Revision
		if current.IsSet() {
			c.Settings.FirstRevision = current.FirstRevision
		}
	}

	r := old.withProviderSettings(c.Provider, c.Settings)
	r.Version++ // a restore compares the versions of the backup and the journal
	if c.Settings.IsRemoved {
		s.putUnchecked(r)
	} else if err := s.AccountsByID.PutWithReserve(c.Account, r); err != nil {
		return Result{Err: err}
	}
	s.reindexNumbers(old, r)
	return Result{}
}

// SetProviderHealth is the command that marks an account's values as failing or recovered. It does
// nothing if they have another revision, or have that error code already.
type SetProviderHealth struct {
	Account  message.AccountID `json:"account"`
	Provider string            `json:"provider"`
	Revision string            `json:"revision"`
	Health   ProviderHealth    `json:"health"`
}

// MaxProviderErrorLength limits each text in a ProviderHealth.
const MaxProviderErrorLength = 400

// Validate bounds the command's size.
func (c SetProviderHealth) Validate() error {
	var errs fieldErrors
	if max(len(c.Health.ErrorCode), len(c.Health.ErrorMessage)) > MaxProviderErrorLength {
		errs.add("health", "must have texts of at most %d bytes", MaxProviderErrorLength)
	}
	return errs.toError("the provider's health")
}

// SetProviderHealth applies the command. It changes no permission, so the account's version stays.
func (s *State) SetProviderHealth(c SetProviderHealth) Result {
	p := s.ProviderSettingsOf(c.Account, c.Provider)
	if !p.IsSet() || p.Revision != c.Revision || p.Health.ErrorCode == c.Health.ErrorCode {
		return Result{}
	}
	p.Health = c.Health
	r := s.AccountsByID.Get(c.Account).withProviderSettings(c.Provider, p)
	return Result{Err: s.AccountsByID.PutWithReserve(c.Account, r)}
}

func (s *State) checkNumberIsFree(id message.AccountID, phoneNumberID string) *rejection.Error {
	if owner, isTaken := s.accountByNumber[phoneNumberID]; isTaken && owner != id {
		return rejection.New(rejection.Invalid, "The number is in use.", rejection.InvalidField{
			Name:   "phone_number_id",
			Detail: "belongs to another account, which must remove it first"})
	}
	return nil
}

// withProviderSettings returns a copy of r with other values for a provider. The zero
// ProviderSettings deletes the entry.
func (r *StoredAccount) withProviderSettings(provider string, p ProviderSettings) *StoredAccount {
	settings := map[string]ProviderSettings{}
	maps.Copy(settings, r.ProviderSettings)
	if settings[provider] = p; p.Revision == "" {
		delete(settings, provider)
	}
	r = new(*r)
	if r.ProviderSettings = settings; len(settings) == 0 {
		r.ProviderSettings = nil
	}
	return r
}

// reindexNumbers updates accountByNumber after an account has changed. Either record may be nil.
func (s *State) reindexNumbers(old, current *StoredAccount) {
	if old != nil {
		for _, p := range old.ProviderSettings {
			if string(s.accountByNumber[p.PhoneNumberID]) == old.ID {
				delete(s.accountByNumber, p.PhoneNumberID)
			}
		}
	}
	if current != nil {
		for _, p := range current.ProviderSettings {
			if p.PhoneNumberID != "" {
				s.accountByNumber[p.PhoneNumberID] = message.AccountID(current.ID)
			}
		}
	}
}

// ProviderSettingsOf returns an account's values for a provider. Those of a deleted account count
// as removed.
func (s *State) ProviderSettingsOf(id message.AccountID, provider string) ProviderSettings {
	if r := s.AccountsByID.Get(id); r != nil {
		return r.ProviderSettings[provider]
	}
	return ProviderSettings{IsRemoved: s.DeletedAccountSecrets.Get(id) != nil}
}

// OwnerOfNumber returns the account that has a WhatsApp phone number ID, or "".
func (s *State) OwnerOfNumber(phoneNumberID string) message.AccountID {
	return s.accountByNumber[phoneNumberID]
}

// ProviderService returns the name of the service, and of the circuit breaker, for an account's
// requests to a provider that takes account settings.
func ProviderService(provider string, id message.AccountID) string {
	return provider + ":" + string(id)
}
