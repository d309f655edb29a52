// Package account is the state machine for accounts, plans, API keys, platforms and operators.
//
// State is deterministic: the same commands in the same order produce the same State on every node,
// and byte-identical snapshots. It therefore uses no clock and no randomness (times, IDs and
// secrets are part of the commands), does no I/O, and never depends on map iteration order.
//
// A command is checked in two places. Its Validate method checks the command in isolation, and runs
// only on the proposing node and on the leader. The State method that applies the command checks
// only what depends on the state. The rules in Validate (what counts as a URL, which characters are
// printable) can therefore change between releases, and nodes that run different releases still
// converge on the same state.
package account

import (
	"fmt"
	"time"
)

// Version is a counter that increases with each change to an account or API key. Clients see the
// counter as an ETag.
type Version uint64

// ETag returns the version as an HTTP entity tag.
func (v Version) ETag() string { return fmt.Sprintf("%q", fmt.Sprint(uint64(v))) }

// Account holds an account's settings, as they are stored and as they are shown to operators.
// Its slices are replaced rather than modified, because readers use them without a lock.
type Account struct {
	ID   string `json:"id"`
	Name string `json:"name"`
	Plan string `json:"plan"` // the plan's name
	// Overrides replace some of the plan's limits; see State.EffectivePlan. Nil means none.
	Overrides *Overrides `json:"overrides,omitzero"`
	// CallbackURL is the default URL for status callbacks. It is validated by the node that
	// proposes the Raft command.
	CallbackURL string `json:"callback_url,omitzero"`
	// TimeZone determines when daily and monthly quotas reset. Empty means UTC.
	TimeZone string `json:"time_zone,omitzero"`
	// ProviderNames is in order of preference. Empty means the plan's providers.
	ProviderNames []string `json:"providers,omitzero"`
	// AllowedFrom lists the From addresses that the account may use in addition to those that a
	// provider allows for all accounts. Each entry has the form PROVIDER:ADDRESS or
	// PROVIDER:DOMAIN, and is validated by the node that proposes the Raft command.
	AllowedFrom []string  `json:"allowed_from,omitzero"`
	Suspended   bool      `json:"suspended"`
	CreatedAt   time.Time `json:"created_at"` // UTC, whole milliseconds
	CreatedBy   Actor     `json:"created_by,omitzero"`
	// ActiveKeys is the number of keys that are neither revoked nor expired. It is computed on
	// read.
	ActiveKeys int `json:"keys"`
	Version    `json:"version,omitzero"`
}

// Limits on accounts and their API keys.
const (
	MaxNameLength  = 200 // maximum number of characters in an account's display name
	MaxLabelLength = 100 // maximum number of characters in an API key's label
	// MaxKeysPerAccount is the maximum number of active API keys per account. An account also
	// retains up to the same number of inactive keys.
	MaxKeysPerAccount = 100

	// MaxSecretsPerKey is the maximum number of secrets that can be valid for one key at the same
	// time. Each rotation of the key adds a secret.
	MaxSecretsPerKey = 100

	maxAllowedFromLength = 4096 // maximum number of characters in all of Account.AllowedFrom

	maxTTLSeconds = 100 * 365 * 24 * 3600 // 100 years
)
