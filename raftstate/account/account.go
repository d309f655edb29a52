// Package account says who may use the appliance: accounts, their plans and their API keys, and
// operators.
//
// State is a pure state machine: the same commands in the same order make the same State on every
// node, byte for byte in its snapshot. So it has no clock and no random numbers (times, ids and
// secrets come with the commands), does no I/O, and never depends on the order of a map.
//
// A command is checked in two places. Its Validate looks at the command alone, and only the leader
// and the node that proposes it call it. The State's method decides only what depends on the state.
// So the rules of Validate (what a URL is, what is printable) can change with a release, and nodes
// of two releases still come to the same state.
package account

import (
	"fmt"
	"time"
)

// Version grows with each change. Clients see it as an ETag.
type Version uint64

func (v Version) ETag() string { return fmt.Sprintf("%q", fmt.Sprint(uint64(v))) }

// Account is what is stored of an account, and what operators see of it.
type Account struct {
	ID          string    `json:"id"`
	Name        string    `json:"name"`
	Plan        string    `json:"plan"`                  // the name of its plan
	CallbackURL string    `json:"callback_url,omitzero"` // the node that proposes it has checked it
	TimeZone    string    `json:"time_zone,omitzero"`    // in which the days and months of its quotas begin; empty means UTC
	Providers   string    `json:"providers,omitzero"`    // names with commas, preferred one first; empty means the plan's
	Suspended   bool      `json:"suspended"`
	CreatedAt   time.Time `json:"created_at"` // UTC, whole milliseconds
	ActiveKeys  int       `json:"keys"`       // how many are in force; counted when somebody asks
	Version     `json:"version,omitzero"`
}

const (
	MaxNameLength  = 200 // characters of an account's name
	MaxLabelLength = 100 // characters of a key's label
	MaxKeys        = 100 // keys of one account that are in force; as many revoked ones are remembered

	// MaxSecrets is how many secrets of a key may be in force at a time. Each client that replaces
	// the key adds one.
	MaxSecrets = 100

	maxTTLSeconds = 100 * 365 * 24 * 3600 // seconds
)
