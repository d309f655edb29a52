package dispatch

import "strings"

// scopeKind is the level at which rejections are counted and rates are limited. The kinds are
// ordered from narrowest to widest.
type scopeKind uint8

const (
	recipientScope   scopeKind = iota // one account's messages to one recipient
	destinationScope                  // one account's messages to a domain, template or endpoint
	domainScope                       // all accounts' messages to a domain (WhatsApp: a country)
	accountScope                      // all messages of an account
	providerScope                     // all messages of the channel
	numScopeKinds
)

// String returns the name that metrics, the status and the API use.
func (k scopeKind) String() string {
	return [...]string{"recipient", "destination", "domain", "account", "provider"}[k]
}

// scope identifies a set of one channel's messages whose rejections are counted together, such as
// those of one account. Fields that the kind does not need are empty.
type scope struct {
	kind    scopeKind
	account string
	name    string // the recipient, the destination or the domain
}

// route is the account and the destination of a message. Together they determine which rate limits
// apply to it.
type route struct {
	account     string
	destination string // such as email/DOMAIN, whatsapp/COUNTRY/TEMPLATE or webhook:HOST:PORT/…
}

// isEndpoint reports whether the destination is a webhook endpoint. An endpoint's rejections are
// not counted toward its account or the whole channel, because they say nothing about other
// endpoints.
func (r route) isEndpoint() bool {
	service, _, _ := strings.Cut(r.destination, "/")
	return strings.Contains(service, ":")
}

// scopeOf returns the key under which r's rejections are counted at the level kind, or false if
// that level does not apply to r. recipient may be empty if the caller is not concerned with a
// single message.
func (r route) scopeOf(kind scopeKind, recipient string) (scope, bool) {
	switch {
	case kind == destinationScope:
		return scope{kind, r.account, r.destination}, true
	case r.isEndpoint():
		return scope{}, false
	case kind == recipientScope:
		return scope{kind, r.account, recipient}, recipient != ""
	case kind == domainScope:
		_, path, _ := strings.Cut(r.destination, "/")
		domain, _, _ := strings.Cut(path, "/")
		return scope{kind: kind, name: domain}, domain != ""
	case kind == accountScope:
		return scope{kind: kind, account: r.account}, true
	}
	return scope{kind: providerScope}, true
}

// clone returns a copy for use as a map key. The original's strings may point into a message's
// buffer, which the map must not keep alive.
func (s scope) clone() scope {
	return scope{s.kind, strings.Clone(s.account), strings.Clone(s.name)}
}
