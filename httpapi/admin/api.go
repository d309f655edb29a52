// Package admin is the operator's side of the appliance: the handler behind the admin socket and
// the ops listener, the JSON types of /admin/v1, and a client for commands.
//
// It does not know what operators can do. Each part of the appliance declares that, as a list of
// Operations, and this package makes routes, rights, the record and calls between nodes of them.
//
// Where a change belongs:
//
//	a new operation                              the part that does it: appliance/operations.go
//	what an operation is, and its other nodes    operation.go
//	routers, health, metrics, the feed           handler.go, feed.go
//	the admin socket, connections                listen.go
//	how a request is read and answered           request.go
//	what is logged and recorded, in which words  record.go
//	who may call                                 auth.go
//	logins at the status page                    session.go
//	bodies and answers                           api.go, messages.go, config.go, status.go
//	what commands call                           client.go
//
// # Who may call
//
// On the admin socket, the kernel names the caller (SO_PEERCRED), and the file's mode 0660 decides
// who may connect at all. Over TCP, callers of /admin/v1 need a token whose role the operation
// allows. If the ops listener is not on loopback, everything on it but /healthz and /readyz needs a
// token. On loopback, that is so for requests that may not come from somebody at this machine (see
// atMachine). Each change is logged with its author.
package admin

import (
	"time"

	"forebay/httpapi"
	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
)

type (
	Account  = account.Account
	Key      = account.Key
	Operator = account.Operator
)

type CreateAccount struct {
	ID          string `json:"id"`
	Tier        string `json:"tier"`
	Name        string `json:"name,omitzero"`
	CallbackURL string `json:"callback_url,omitzero"`
}

type PatchAccount = account.Changes // the body of PATCH and PUT /accounts/ID

type CanceledAccount struct {
	Canceled int `json:"canceled"` // number of messages
}

// What can happen to the waiting messages of an account that is deleted: DELETE
// /accounts/ID?waiting=
const (
	WaitingCancel = "cancel"
	WaitingSend   = "send"
)

// CreateKey is the body of POST /accounts/ID/keys and, for platform keys, of POST /keys.
type CreateKey struct {
	Label      string `json:"label,omitzero"`
	Test       bool   `json:"test,omitzero"`
	Rights     string `json:"rights,omitzero"`      // send, read or endpoints (default: all)
	TTLSeconds int64  `json:"ttl_seconds,omitzero"` // of the key (default: until it is revoked)
	Platform   bool   `json:"platform,omitzero"`    // must be set for a platform key
	Prefix     string `json:"prefix,omitzero"`      // of the names of a platform key's accounts
}

// CreatedKey is the answer to CreateKey. Secret is shown only here, and only the first time.
type CreatedKey struct {
	Key
	Secret string `json:"key,omitzero"`
}

// CreatedToken is the answer to POST /tokens. Secret is shown only here.
type CreatedToken struct {
	Operator
	Secret string `json:"token"`
}

// Audit compares all numbers that a node gave to accepted messages, from From to To, with the log
// and the store. Missing must be 0.
type Audit struct {
	Node     uint16 `json:"node"`
	From     uint64 `json:"from"`
	To       uint64 `json:"to"`
	Accepted uint64 `json:"accepted"`
	Stored   uint64 `json:"stored"`
	Final    uint64 `json:"final"`
	Waiting  uint64 `json:"waiting"` // in the log, and not in the store yet
	// InLog are those that the store has lost. It gets them again from the log.
	InLog          uint64   `json:"in_log,omitzero"`
	WrittenOff     uint64   `json:"written_off,omitzero"` // in neither, as an operator knows
	Missing        uint64   `json:"missing"`              // in neither
	MissingNumbers []uint64 `json:"missing_numbers,omitzero"`
}

// Left says what a stop has left on this machine, and nowhere else. It is the answer to POST
// /drain?wait=true.
type Left struct {
	Log      int  `json:"log"`      // accepted messages that are not in the store
	Outcomes int  `json:"outcomes"` // sent, and not recorded: they are sent again
	Embedded bool `json:"embedded"` // the store is on this machine, too
	Unsent   int  `json:"unsent"`   // messages there that still have to be sent
	// CopiesOf is a silent node of whose messages only copies on this machine are left.
	CopiesOf uint16 `json:"copies_of,omitzero"`
}

// Readiness is the answer to GET /readyz. Only if it is unready, the status is 503.
type Readiness struct {
	Status string           `json:"status"`          // ready, degraded or unready
	Reason string           `json:"reason,omitzero"` // for operators
	Checks map[string]Check `json:"checks"`
}

// Check is one part of Readiness. Detail is for operators.
type Check struct {
	Status string `json:"status,omitzero"` // ok, degraded, failed
	Detail string `json:"detail,omitzero"`
	// Breakers are by name. That of webhook has the worst state of all hosts.
	Breakers map[string]BreakerCheck `json:",embed"`
}

type BreakerCheck struct {
	State string `json:"state"` // closed, half-open, open
}

// WithoutDetail leaves out the texts for operators.
func (r Readiness) WithoutDetail() Readiness {
	checks := make(map[string]Check, len(r.Checks))
	for name, c := range r.Checks {
		checks[name] = Check{Status: c.Status, Breakers: c.Breakers}
	}
	return Readiness{Status: r.Status, Checks: checks}
}

type RunningConfig struct {
	Version   uint64         `json:"version"`
	LoadedAt  time.Time      `json:"loaded_at"`
	File      string         `json:"file,omitzero"`
	Drift     []string       `json:"drift"` // keys for which the files have other values
	LastError string         `json:"last_error,omitzero"`
	Values    map[string]any `json:"values"` // without secrets
	YAML      string         `json:"yaml"`   // the same as a text
}

const (
	Ready    = "ready"
	Degraded = "degraded"
	Unready  = "unready"
)

type AddMember struct {
	Node    uint16 `json:"node"`
	Address string `json:"address"` // of its cluster port, host:port
}

type TransferLead struct {
	Node uint16 `json:"node,omitzero"` // (default: the one that is most up to date)
}

// RemovedMember is the answer to DELETE /cluster/members/NODE. A member could make operators, who
// outlive it: so it lists them.
type RemovedMember struct {
	RaftStatus `json:",embed"`
	Operators  []Operator `json:"operators"`
}

// LimitsView says how much of its plan an account has used in the whole cluster, and how much each
// node holds of it.
type LimitsView struct {
	Account           string  `json:"account"`
	Tier              string  `json:"tier"`
	RequestsPerMinute int64   `json:"requests_per_minute"`
	Burst             int64   `json:"burst"`
	Concurrent        int64   `json:"concurrent"`
	Shadow            bool    `json:"shadow,omitzero"`
	WindowSeconds     float64 `json:"window_seconds"`
	Spent             int64   `json:"spent"` // messages within the window
	// Held are messages that nodes may accept, or have accepted and not reported yet.
	Held      int64         `json:"held"`
	Remaining int64         `json:"remaining"`  // all others
	BurstLeft int64         `json:"burst_left"` // without what nodes hold
	Slots     int64         `json:"slots"`      // requests in flight that nodes may have
	Holdings  []HoldingView `json:"holdings"`

	Quotas []limiter.Period `json:"quotas,omitempty"`
	// Refused says why requests were answered 429 in the last 24 hours, on all nodes but those that
	// are unanswered.
	Refused    []httpapi.Limited `json:"refused,omitzero"`
	Unanswered []string          `json:"unanswered,omitzero"`
}

type HoldingView struct {
	Node          uint16  `json:"node"`
	Tokens        int64   `json:"tokens"`
	Slots         int64   `json:"slots"`
	EndsInSeconds float64 `json:"ends_in_seconds"`
}

type Sender struct {
	Channel  string `json:"channel"`
	From     string `json:"from"`              // an address, or the ID of a phone number
	Fallback string `json:"fallback,omitzero"` // the sender that takes over while this one is down
	ChannelStatus
}

type TestSender struct {
	To string `json:"to"`
}

type TestedSender struct {
	Sender      string `json:"sender"`
	ProviderID  string `json:"provider_id,omitzero"`
	ChannelCode string `json:"channel_code,omitzero"`
}
