package pace

import (
	"strings"

	"forebay/sink"
)

// Scope is the level, such as one recipient or the whole provider, at which rejections are
// counted and rates are limited. The kinds are ordered from narrowest to widest.
type Scope uint8

const (
	scopeRecipient Scope = iota // one account's messages to one recipient
	// scopeDestination covers one account's messages that share a destination. A destination
	// is a domain, a template or an endpoint.
	scopeDestination
	// scopeDomain covers the messages that all accounts send to one domain. On WhatsApp, the
	// recipient's country takes the place of the domain.
	scopeDomain
	scopeAccount  // all messages of an account
	scopeProvider // all messages of the channel
	numScopes
)

// String returns the kind's name as it appears in metrics, in the node's status and in the API.
func (k Scope) String() string {
	return [...]string{"recipient", "destination", "domain", "account", "provider"}[k]
}

// limitScope identifies a set of messages on one channel, such as all messages of one account. When
// the provider rejects messages, the rejections are counted per set. Fields that do not apply to
// the given kind of set are empty.
type limitScope struct {
	kind       Scope
	account    string
	targetName string // the recipient, the destination or the domain
}

// scopeOf identifies the set of messages whose rejections are counted together with those of r.
// kind selects the grouping, such as by destination or by account. scopeOf returns false if that
// grouping does not apply to r.
func (r *Request) scopeOf(kind Scope) (limitScope, bool) {
	switch {
	case kind == scopeDestination:
		return limitScope{kind, r.Account, r.Route.Destination}, true
	case kind == scopeRecipient && r.Route.Kind != sink.RouteEndpoint:
		return limitScope{kind, r.Account, r.Recipient}, r.Recipient != ""
	// An endpoint's rejections say nothing about other endpoints, nor do those of an account's own
	// credentials about other accounts.
	case r.Route.Kind != sink.RouteSharedProvider:
		return limitScope{}, false
	case kind == scopeDomain:
		return limitScope{kind: kind, targetName: r.Route.Domain()}, r.Route.Domain() != ""
	case kind == scopeAccount:
		return limitScope{kind: kind, account: r.Account}, true
	}
	return limitScope{kind: scopeProvider}, true
}

// clone returns a copy for use as a map key. The original's strings may point into a message's
// buffer, which the map must not keep alive.
func (s limitScope) clone() limitScope {
	return limitScope{s.kind, strings.Clone(s.account), strings.Clone(s.targetName)}
}
