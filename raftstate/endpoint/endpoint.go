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
	ID          string   `json:"id"`      // from NewID
	Account     string   `json:"account"` // its id
	URL         string   `json:"url"`     // as message.ParseWebhookURL returns it; no other endpoint of the account has it
	Description string   `json:"description,omitzero"`
	EventTypes  []string `json:"types"` // of the events that it gets: see Wants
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
	FailingSince time.Time `json:"since,omitzero"`    // when it began to fail, without a success since then
	LastResponse string    `json:"response,omitzero"` // its last answer, such as 503, or why there was none; see message.Failure
	Warned       bool      `json:"warned,omitzero"`   // its account was told that it will be switched off

	DisabledAt     time.Time `json:"disabled_at,omitzero"` // when it was switched off; zero means that it is not
	DisabledReason string    `json:"reason,omitzero"`      // why, such as Gone
}

// The states of an endpoint.
const (
	Healthy  = "healthy"
	Failing  = "failing"
	Disabled = "disabled" // what is sent to it fails at once
)

// Why an endpoint is switched off.
const (
	DisabledByAccount     = "account"
	DisabledByOperator    = "operator" // its account can't switch it on again
	DisabledGone          = "gone"     // it has answered 410
	DisabledAfterFailures = "failed"   // it has failed for days
)

func (h *Health) State() string {
	switch {
	case !h.DisabledAt.IsZero():
		return Disabled
	case !h.FailingSince.IsZero():
		return Failing
	}
	return Healthy
}

func (h *Health) IsDisabled() bool { return !h.DisabledAt.IsZero() }

const (
	MaxEventTypes        = 100 // of one endpoint
	MaxEventTypeLength   = 100 // bytes of the name of a type
	MaxDescriptionLength = 200 // characters
	maxHeaderBytes       = 4 << 10

	idPrefix = "ep_"
	idLength = 16 // characters after the prefix, with 80 random bits
)

const idAlphabet = "abcdefghijklmnopqrstuvwxyz234567"

func NewID() string {
	var random [idLength * 5 / 8]byte
	rand.Read(random[:])
	return idPrefix + base32.NewEncoding(idAlphabet).EncodeToString(random[:])
}

// IsID reports whether a text has the form of an endpoint's id. No address has it.
func IsID(text string) bool {
	return len(text) == len(idPrefix)+idLength && strings.HasPrefix(text, idPrefix) &&
		strings.Trim(text[len(idPrefix):], idAlphabet) == ""
}

// Wildcard is the pattern that all types match.
const Wildcard = "*"

var eventTypePattern = regexp.MustCompile(`^[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*$`)

// EventTypeRule says what ValidEventType checks, for whoever breaks it.
const EventTypeRule = "must be a name like invoice.paid: letters, digits, '_' and '-', in parts with dots, 100 bytes at most"

// ValidEventType reports whether events can have a type of this name.
func ValidEventType(name string) bool {
	return len(name) <= MaxEventTypeLength && eventTypePattern.MatchString(name)
}

// SubscribesTo reports whether the endpoint gets events of a type: if its types have this name, all names
// that begin like it (invoice.* for invoice.paid), or "*".
func (e *Endpoint) SubscribesTo(eventType string) bool {
	return slices.ContainsFunc(e.EventTypes, func(pattern string) bool {
		prefix, isWildcard := strings.CutSuffix(pattern, Wildcard)
		return pattern == eventType || isWildcard && strings.HasPrefix(eventType, prefix)
	})
}

// invalidFields returns the fields that break a rule. The address has been checked by the node that knows
// which are allowed.
func (c Update) invalidFields() (fields []rejection.Field) {
	add := func(field, rule string, args ...any) {
		fields = append(fields, rejection.Field{Name: field, Detail: fmt.Sprintf(rule, args...)})
	}
	description := *cmp.Or(c.Description, new(string))
	isUnprintable := func(r rune) bool { return !unicode.IsPrint(r) }
	if !utf8.ValidString(description) || utf8.RuneCountInString(description) > MaxDescriptionLength || strings.ContainsFunc(description, isUnprintable) {
		add("description", "must be one line of at most %d characters", MaxDescriptionLength)
	}
	types := *cmp.Or(c.EventTypes, new([]string))
	if len(types) > MaxEventTypes {
		add("types", "must be at most %d", MaxEventTypes)
	}
	for i, pattern := range types {
		if pattern != Wildcard && !ValidEventType(strings.TrimSuffix(pattern, "."+Wildcard)) {
			add(fmt.Sprint("types/", i), "must be *, a type such as invoice.paid, or a group such as invoice.*")
		}
	}
	size := 0
	for _, name := range slices.Sorted(maps.Keys(c.Headers)) {
		value := *cmp.Or(c.Headers[name], new("-"))
		size += len(name) + len(value)
		switch {
		case !httpguts.ValidHeaderFieldName(name) || reservedHeaders.MatchString(name):
			add("headers/"+name, "is not a header that can be set")
		case value == "" || !httpguts.ValidHeaderFieldValue(value):
			add("headers/"+name, "must be one line")
		}
	}
	if size > maxHeaderBytes {
		add("headers", "must have at most %d bytes together", maxHeaderBytes)
	}
	return fields
}

// reservedHeaders are the headers that no account can set: the connection needs them, or the appliance sends
// them itself.
var reservedHeaders = regexp.MustCompile(`(?i)^(host|connection|keep-alive|te|trailer|transfer-encoding|upgrade|expect|user-agent|` +
	`traceparent|(proxy|content|webhook|forebay)-.*)$`)

// checkSecret returns the field if Standard Webhooks does not allow a secret. Empty means that none
// is chosen.
func checkSecret(secret string) []rejection.Field {
	encoded, hasPrefix := strings.CutPrefix(secret, message.WebhookSecretPrefix)
	key, err := base64.StdEncoding.DecodeString(encoded)
	if secret == "" || hasPrefix && err == nil && len(key) >= 24 && len(key) <= 64 {
		return nil
	}
	const rule = "must be whsec_ and 24 to 64 bytes in Base64"
	return []rejection.Field{{Name: "secret", Detail: rule}}
}
