// Package endpoint knows the addresses to which accounts have their events sent. An account of a
// platform's customer has a few of them, each with the types of events that it wants, headers and
// secrets.
//
// State is a pure state machine, as in package account: it has no clock, no random numbers and no
// I/O. Validate looks at a command alone, and only the node that proposes it and the leader call
// it.
//
// An Endpoint never changes: a command replaces it by another one. So whoever has got one may keep
// it and read it without a lock.
package endpoint

import (
	"cmp"
	"crypto/rand"
	"encoding/base32"
	"encoding/base64"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"golang.org/x/net/http/httpguts"

	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// Endpoint is an address of an account with all that belongs to it. It must not be changed.
type Endpoint struct {
	ID          string   `json:"id"`      // from MintID
	Account     string   `json:"account"` // its id
	URL         string   `json:"url"`     // as message.ParseWebhookURL returns it; no other endpoint of the account has it
	Description string   `json:"description,omitzero"`
	Types       []string `json:"types"` // of the events that it gets: see Wants
	// Headers are sent beside the signature, by name. Their values are secrets.
	Headers map[string]string     `json:"headers,omitempty"`
	Secret  message.WebhookSecret `json:"secret"` // that signs what is sent to it
	// PublicOnly says that a customer has set URL, who can read the answers. It is called only by
	// https and at public hosts, whatever else the appliance may call.
	PublicOnly bool `json:"public_only,omitzero"`

	CreatedAt time.Time `json:"created_at"` // UTC, whole milliseconds, as all times here
	UpdatedAt time.Time `json:"updated_at"` // when the account or an operator last changed it
	Version   uint64    `json:"version"`    // grows with each change, also of its health

	Health `json:"health"`
}

// Health is how an endpoint is doing, as far as all nodes have to know it. It is zero if the
// endpoint works.
type Health struct {
	Since  time.Time `json:"since,omitzero"`    // when it began to fail, without a success since then
	Answer string    `json:"response,omitzero"` // its last answer, such as 503, or why there was none; see message.Failure
	Warned bool      `json:"warned,omitzero"`   // its account was told that it will be switched off

	DisabledAt time.Time `json:"disabled_at,omitzero"` // when it was switched off; zero means that it is not
	Reason     string    `json:"reason,omitzero"`      // why, such as Gone
}

// The states of an endpoint.
const (
	Healthy  = "healthy"
	Failing  = "failing"
	Disabled = "disabled" // what is sent to it fails at once
)

// Why an endpoint is switched off.
const (
	ByAccount  = "account"
	ByOperator = "operator" // its account can't switch it on again
	Gone       = "gone"     // it has answered 410
	Failed     = "failed"   // it has failed for days
)

func (h *Health) State() string {
	switch {
	case !h.DisabledAt.IsZero():
		return Disabled
	case !h.Since.IsZero():
		return Failing
	}
	return Healthy
}

func (h *Health) Off() bool { return !h.DisabledAt.IsZero() }

const (
	MaxTypes       = 100 // of one endpoint
	MaxType        = 100 // bytes of the name of a type
	MaxDescription = 200 // characters
	maxHeaders     = 4 << 10

	idPrefix = "ep_"
	idLength = 16 // characters after the prefix, with 80 random bits
)

const idAlphabet = "abcdefghijklmnopqrstuvwxyz234567"

func MintID() string {
	var random [idLength * 5 / 8]byte
	rand.Read(random[:])
	return idPrefix + base32.NewEncoding(idAlphabet).EncodeToString(random[:])
}

// IsID reports whether a text has the form of an endpoint's id. No address has it.
func IsID(text string) bool {
	return len(text) == len(idPrefix)+idLength && strings.HasPrefix(text, idPrefix) &&
		strings.Trim(text[len(idPrefix):], idAlphabet) == ""
}

// Every is the pattern that all types match.
const Every = "*"

var typeName = regexp.MustCompile(`^[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*$`)

// TypeRule says what ValidType checks, for whoever breaks it.
const TypeRule = "must be a name like invoice.paid: letters, digits, '_' and '-', in parts with dots, 100 bytes at most"

// ValidType reports whether events can have a type of this name.
func ValidType(name string) bool { return len(name) <= MaxType && typeName.MatchString(name) }

// Wants reports whether the endpoint gets events of a type: if its types have this name, all names
// that begin like it (invoice.* for invoice.paid), or "*".
func (e *Endpoint) Wants(eventType string) bool {
	return slices.ContainsFunc(e.Types, func(pattern string) bool {
		group, all := strings.CutSuffix(pattern, Every)
		return pattern == eventType || all && strings.HasPrefix(eventType, group)
	})
}

// check returns the fields that break a rule. The address has been checked by the node that knows
// which are allowed.
func (c Change) check() (f []rejection.Field) {
	add := func(field, rule string, args ...any) {
		f = append(f, rejection.Field{Name: field, Detail: fmt.Sprintf(rule, args...)})
	}
	text := *cmp.Or(c.Description, new(string))
	odd := func(r rune) bool { return !unicode.IsPrint(r) }
	if !utf8.ValidString(text) || utf8.RuneCountInString(text) > MaxDescription || strings.ContainsFunc(text, odd) {
		add("description", "must be one line of at most %d characters", MaxDescription)
	}
	types := *cmp.Or(c.Types, new([]string))
	if len(types) > MaxTypes {
		add("types", "must be at most %d", MaxTypes)
	}
	for i, pattern := range types {
		if pattern != Every && !ValidType(strings.TrimSuffix(pattern, "."+Every)) {
			add(fmt.Sprint("types/", i), "must be *, a type such as invoice.paid, or a group such as invoice.*")
		}
	}
	size := 0
	for _, name := range slices.Sorted(maps.Keys(c.Headers)) {
		value := *cmp.Or(c.Headers[name], new("-"))
		size += len(name) + len(value)
		switch {
		case !httpguts.ValidHeaderFieldName(name) || ours.MatchString(name):
			add("headers/"+name, "is not a header that can be set")
		case value == "" || !httpguts.ValidHeaderFieldValue(value):
			add("headers/"+name, "must be one line")
		}
	}
	if size > maxHeaders {
		add("headers", "must have at most %d bytes together", maxHeaders)
	}
	return f
}

// ours are the headers that no account can set: the connection needs them, or the appliance sends
// them itself.
var ours = regexp.MustCompile(`(?i)^(host|connection|keep-alive|te|trailer|transfer-encoding|upgrade|expect|user-agent|` +
	`traceparent|(proxy|content|webhook|forebay)-.*)$`)

// checkSecret returns the field if Standard Webhooks does not allow a secret. Empty means that none
// is chosen.
func checkSecret(text string) []rejection.Field {
	encoded, hasPrefix := strings.CutPrefix(text, message.WebhookSecretPrefix)
	key, err := base64.StdEncoding.DecodeString(encoded)
	if text == "" || hasPrefix && err == nil && len(key) >= 24 && len(key) <= 64 {
		return nil
	}
	const rule = "must be whsec_ and 24 to 64 bytes in Base64"
	return []rejection.Field{{Name: "secret", Detail: rule}}
}
