package account

import (
	"maps"
	"slices"
	"strings"
	"time"

	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// Platform holds what an application's accounts have in common: a callback URL, a secret that signs
// their callbacks, and the plan on which they start.
//
// An account belongs to the platform whose AccountPrefix starts the account's name, whoever created
// the account. No platform's prefix starts with the prefix of another, and only operators change
// platforms. No API key can therefore move an account, or its callbacks, to another platform.
//
// A platform is created together with its first platform key, but does not refer to any key. Keys
// can expire or be revoked without affecting callbacks.
type Platform struct {
	AccountPrefix string         `json:"prefix"`                // empty means all accounts
	CallbackURL   secret.URL     `json:"callback_url,omitzero"` // validated by the proposing node
	Secret        secret.Signing `json:"secret"`
	// Plan is the plan of the accounts that platform keys create without naming a plan. If Plan is
	// empty, a request must name a plan to create an account.
	Plan string `json:"plan,omitzero"`
}

// PlatformRecipient is stored in a message in place of the callback URL of the account's platform.
// The URL is looked up for each attempt. Pending callbacks thus follow a change of the URL, and
// accounts cannot read the URL. Clients cannot submit the value, because it is not a valid URL.
const PlatformRecipient = "platform"

// Name returns the name by which operators refer to the platform, such as "shop-*".
func (p Platform) Name() string { return p.AccountPrefix + "*" }

// MapSecrets returns a copy of p in which each secret is replaced with the result of replace.
func (p Platform) MapSecrets(replace func(secret.Text) secret.Text) Platform {
	p.CallbackURL = p.CallbackURL.WithText(replace(p.CallbackURL.Text()))
	p.Secret = p.Secret.MapSecrets(replace)
	return p
}

// CallbackRecipient returns where the account's callbacks go by default: the account's own callback
// URL, else PlatformRecipient if the account's platform p has a callback URL, else "".
func (a *Account) CallbackRecipient(p Platform) string {
	if a.CallbackURL == "" && p.CallbackURL != "" {
		return PlatformRecipient
	}
	return a.CallbackURL
}

// Platform commands. Each Secret must come from secret.GenerateSigningSecret.
type (
	// CreatePlatformKey atomically creates a platform key and, unless it exists, the platform for
	// the key's prefix. An existing platform is never changed: CallbackURL and Plan must each be
	// empty or equal to the platform's value.
	CreatePlatformKey struct {
		Key         Key         `json:"key"`
		CallbackURL secret.URL  `json:"callback_url,omitzero"`
		Plan        string      `json:"plan,omitzero"`
		Secret      secret.Text `json:"secret"`
	}

	// UpdatePlatform applies its non-nil fields to a platform. If Secret is set, the platform's
	// secret is rotated, and the old secret keeps signing for RotationGracePeriod.
	UpdatePlatform struct {
		Name        string      `json:"name"`
		CallbackURL *secret.URL `json:"callback_url,omitzero"`
		Plan        *string     `json:"plan,omitzero"`
		Secret      secret.Text `json:"secret,omitzero"`
		At          time.Time   `json:"at"`
	}

	// DeletePlatform deletes a platform, but neither its accounts nor any key.
	DeletePlatform struct {
		Name string `json:"name"`
	}
)

// Validate checks the key, which must be a live platform key. The error is a rejection.Invalid.
func (c CreatePlatformKey) Validate() error {
	if c.Key.Account != "" || c.Key.IsTestKey {
		return rejection.New(rejection.Invalid,
			"a callback URL and a plan are allowed only for a platform key that is not a test key")
	}
	return c.Key.Validate()
}

// searchPlatforms returns the index in s.Platforms at which prefix is, or would be inserted.
func (s *State) searchPlatforms(prefix string) (index int, found bool) {
	return slices.BinarySearchFunc(s.Platforms, prefix, func(p Platform, prefix string) int {
		return strings.Compare(p.AccountPrefix, prefix)
	})
}

// PlatformOf returns the platform of the account with the given name. The account need not exist.
func (s *State) PlatformOf(name message.AccountName) (_ Platform, found bool) {
	i, found := s.searchPlatforms(name.String())
	if !found {
		i-- // platforms do not overlap, so only the preceding prefix can match
	}
	if i < 0 || !strings.HasPrefix(name.String(), s.Platforms[i].AccountPrefix) {
		return Platform{}, false
	}
	return s.Platforms[i], true
}

// AssignablePlans returns the sorted names of the plans that a platform key may give an account.
// Only the admin role chooses providers, so these plans have the providers of the account's current
// plan. For a new account, they have those of the platform's plan, or none without such a plan.
func (s *State) AssignablePlans(id message.AccountID) (names []string) {
	platform, _ := s.PlatformOf(id.Name())
	current := s.Plans[platform.Plan]
	if r := s.AccountsByID.Get(id); r != nil {
		current = s.Plans[r.Plan]
	}
	var providers []string
	if current != nil {
		providers = current.Providers
	}
	for _, name := range slices.Sorted(maps.Keys(s.Plans)) {
		if slices.Equal(s.Plans[name].Providers, providers) {
			names = append(names, name)
		}
	}
	return names
}

func (s *State) platformIndex(name string) (int, *rejection.Error) {
	prefix, isName := strings.CutSuffix(name, "*")
	if i, found := s.searchPlatforms(prefix); found && isName {
		return i, nil
	}
	return 0, reject(rejection.NotFound,
		"there is no platform %s; `forebay platform list` lists the platforms", name).Err
}

// Platform returns the platform with the given name, or a rejection.NotFound.
func (s *State) Platform(name string) (Platform, error) {
	i, err := s.platformIndex(name)
	if err != nil {
		return Platform{}, err
	}
	return s.Platforms[i], nil
}

// CreatePlatformKey creates a key and its platform. Repeating the command returns the existing key.
func (s *State) CreatePlatformKey(c CreatePlatformKey) Result {
	if c.Plan != "" && s.Plans[c.Plan] == nil {
		return s.unknownPlanResult(c.Plan)
	}
	prefix := c.Key.AccountPrefix
	i, exists := s.searchPlatforms(prefix)
	if exists {
		p := s.Platforms[i]
		changesURL := c.CallbackURL != "" && !c.CallbackURL.Equal(p.CallbackURL)
		if changesURL || c.Plan != "" && c.Plan != p.Plan {
			return reject(rejection.AlreadyExists, "platform %s already exists with another "+
				"callback URL or plan: omit both to add a key, or change them with "+
				"`forebay platform set NAME`", p.Name())
		}
		return s.CreateKey(c.Key)
	}
	if err := s.checkPlatformOverlap(prefix); err != nil {
		return Result{Err: err}
	}
	if s.accountOwningAPIKey(c.Key.ID) != nil {
		return keyMismatchResult(c.Key.ID)
	}
	result := s.CreateKey(c.Key)
	if result.Err == nil {
		s.Platforms = slices.Insert(s.Platforms, i, Platform{
			AccountPrefix: prefix, CallbackURL: c.CallbackURL, Plan: c.Plan,
			Secret: secret.Signing{Secret: c.Secret, RotatedAt: c.Key.CreatedAt},
		})
	}
	return result
}

func (s *State) checkPlatformOverlap(prefix string) *rejection.Error {
	for _, other := range s.Platforms {
		if strings.HasPrefix(prefix, other.AccountPrefix) ||
			strings.HasPrefix(other.AccountPrefix, prefix) {
			return reject(rejection.AlreadyExists, "platform %s* would share accounts with "+
				"platform %s: give each platform a prefix of its own", prefix, other.Name()).Err
		}
	}
	return nil
}

// UpdatePlatform changes a platform. Applying the same command a second time changes nothing.
func (s *State) UpdatePlatform(c UpdatePlatform) Result {
	i, err := s.platformIndex(c.Name)
	if err != nil {
		return Result{Err: err}
	}
	if c.Plan != nil && *c.Plan != "" && s.Plans[*c.Plan] == nil {
		return s.unknownPlanResult(*c.Plan)
	}
	p := &s.Platforms[i]
	setIfNotNil(&p.CallbackURL, c.CallbackURL)
	setIfNotNil(&p.Plan, c.Plan)
	if c.Secret != "" {
		p.Secret = p.Secret.WithRotatedSecret(c.Secret, c.At)
	}
	return Result{}
}

// DeletePlatform deletes a platform.
func (s *State) DeletePlatform(c DeletePlatform) Result {
	i, err := s.platformIndex(c.Name)
	if err == nil {
		s.Platforms = slices.Delete(s.Platforms, i, i+1)
	}
	return Result{Err: err}
}
