// Package endpoint is the state machine for webhook endpoints, the URLs to which an account's
// events are delivered. An account typically has a few endpoints, each with its own event type
// subscriptions, custom headers and signing secret.
//
// As in package account, State is deterministic: it uses no clock, no randomness and no I/O. A
// command's Validate method checks the command in isolation, and runs only on the proposing node
// and on the leader.
//
// An Endpoint is immutable: a command replaces it with a modified copy. Callers may therefore keep
// an Endpoint and read it without a lock.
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

// Endpoint is a webhook endpoint that an account has registered. It must not be modified.
type Endpoint struct {
	ID      string `json:"id"`      // from NewID
	Account string `json:"account"` // the account's ID
	// URL is normalized by message.ParseWebhookURL, and is unique within the account.
	URL         string   `json:"url"`
	Description string   `json:"description,omitzero"`
	EventTypes  []string `json:"types"` // subscribed patterns; see SubscribesTo
	// Headers are custom headers that are sent with each request. Their values are secrets.
	Headers map[string]string     `json:"headers,omitempty"`
	Secret  message.WebhookSecret `json:"secret"` // signs the requests to the endpoint
	// PublicOnly means that the URL was set by a customer, who can also read the responses. To
	// prevent SSRF, requests then go only to public hosts over HTTPS, even if the configuration
	// allows other hosts.
	PublicOnly bool `json:"public_only,omitzero"`

	CreatedAt time.Time `json:"created_at"` // UTC and whole milliseconds, like all times here
	UpdatedAt time.Time `json:"updated_at"` // the last change by the account or an operator
	Version   uint64    `json:"version"`    // increases with each change, including health changes

	Health `json:"health"`
}

// Health is the replicated part of an endpoint's delivery health. It is the zero value for a
// healthy endpoint.
type Health struct {
	FailingSince time.Time `json:"since,omitzero"` // the first failure since the last success
	// LastResponse is the last status code, such as 503, or the reason why there was no response.
	// See message.Failure.
	LastResponse string `json:"response,omitzero"`
	// Warned is set once the account has been warned that the endpoint will be disabled.
	Warned bool `json:"warned,omitzero"`

	DisabledAt     time.Time `json:"disabled_at,omitzero"` // zero if the endpoint is enabled
	DisabledReason string    `json:"reason,omitzero"`      // such as DisabledGone
}

// The states that Health.State returns.
const (
	Healthy  = "healthy"
	Failing  = "failing"
	Disabled = "disabled" // messages to the endpoint fail immediately
)

// The values of Health.DisabledReason.
const (
	DisabledByAccount     = "account"
	DisabledByOperator    = "operator" // the account cannot re-enable the endpoint
	DisabledGone          = "gone"     // the receiver responded with 410 Gone
	DisabledAfterFailures = "failed"   // deliveries have failed for days
)

// State returns Healthy, Failing or Disabled.
func (h *Health) State() string {
	switch {
	case !h.DisabledAt.IsZero():
		return Disabled
	case !h.FailingSince.IsZero():
		return Failing
	}
	return Healthy
}

// IsDisabled reports whether the endpoint is disabled, for any reason.
func (h *Health) IsDisabled() bool { return !h.DisabledAt.IsZero() }

// Limits on an endpoint's settings, and the format of its ID.
const (
	MaxEventTypes        = 100 // patterns per endpoint
	MaxEventTypeLength   = 100 // in bytes
	MaxDescriptionLength = 200 // in characters
	maxHeaderBytes       = 4 << 10

	idPrefix = "ep_"
	idLength = 16 // characters after the prefix, encoding 80 random bits
)

const idAlphabet = "abcdefghijklmnopqrstuvwxyz234567"

// NewID returns a random endpoint ID: "ep_" followed by 16 base32 characters.
func NewID() string {
	var random [idLength * 5 / 8]byte
	rand.Read(random[:])
	return idPrefix + base32.NewEncoding(idAlphabet).EncodeToString(random[:])
}

// IsID reports whether text has the format of an endpoint ID. A URL never has that format, so
// callers can tell the two apart.
func IsID(text string) bool {
	return len(text) == len(idPrefix)+idLength && strings.HasPrefix(text, idPrefix) &&
		strings.Trim(text[len(idPrefix):], idAlphabet) == ""
}

// Wildcard is the pattern that matches all event types.
const Wildcard = "*"

var eventTypePattern = regexp.MustCompile(`^[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*$`)

// EventTypeRule describes the rule that ValidEventType checks, for use in error messages.
const EventTypeRule = "must be a name like invoice.paid: dot-separated parts of letters, digits, " +
	"'_' and '-', at most 100 bytes in total"

// ValidEventType reports whether name is a valid event type.
func ValidEventType(name string) bool {
	return len(name) <= MaxEventTypeLength && eventTypePattern.MatchString(name)
}

// SubscribesTo reports whether the endpoint receives events of the given type. That is the case if
// EventTypes contains the exact type, a matching prefix pattern (invoice.* for invoice.paid), or
// "*".
func (e *Endpoint) SubscribesTo(eventType string) bool {
	return slices.ContainsFunc(e.EventTypes, func(pattern string) bool {
		prefix, isWildcard := strings.CutSuffix(pattern, Wildcard)
		return pattern == eventType || isWildcard && strings.HasPrefix(eventType, prefix)
	})
}

// invalidFields returns the fields that fail validation. The URL is not checked here: the proposing
// node has already checked it against its configuration.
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
		add("types", "must have at most %d entries", MaxEventTypes)
	}
	for i, pattern := range types {
		if pattern != Wildcard && !ValidEventType(strings.TrimSuffix(pattern, "."+Wildcard)) {
			add(fmt.Sprint("types/", i), "must be *, an event type such as invoice.paid, or a "+
				"pattern such as invoice.*")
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
		add("headers", "must be at most %d bytes in total", maxHeaderBytes)
	}
	return fields
}

// reservedHeaders matches the headers that accounts cannot set, because they control the connection
// or Forebay sets them itself.
var reservedHeaders = regexp.MustCompile(`(?i)^(host|connection|keep-alive|te|trailer|transfer-encoding|upgrade|expect|user-agent|` +
	`traceparent|(proxy|content|webhook|forebay)-.*)$`)

// checkSecret returns a field error unless secret has the format that the Standard Webhooks
// specification requires. An empty secret is accepted, and means that the client did not choose
// one.
func checkSecret(secret string) []rejection.Field {
	encoded, hasPrefix := strings.CutPrefix(secret, message.WebhookSecretPrefix)
	key, err := base64.StdEncoding.DecodeString(encoded)
	if secret == "" || hasPrefix && err == nil && len(key) >= 24 && len(key) <= 64 {
		return nil
	}
	const rule = "must be whsec_ followed by 24 to 64 Base64-encoded bytes"
	return []rejection.Field{{Name: "secret", Detail: rule}}
}
