package account

// Principal is the authenticated identity of a public API request, and its permissions.
type Principal struct {
	// Account is the account ID. It is empty if the request uses a platform key and names no
	// existing account.
	Account       string
	KeyID         string // the ID of the presented API key
	IsPlatformKey bool   // the key can act for several accounts; see Key.Account
	ViaPortalLink bool   // the credential is a portal link; KeyID names the API key that signed it
	Scope         string // such as ScopeSend; empty means all scopes
	Plan          Plan   // includes the account's overrides; must not be modified
	IsTestKey     bool   // the key is a test key, whose messages never reach a provider
	Suspended     bool   // the account is suspended
	CallbackURL   string // for messages without their own; see Account.CallbackRecipient
	TimeZone      string
	// NewAccountPlan is the plan on which the request's account is to be created. It is empty if
	// the account exists, or if the key may not create the account without naming a plan.
	NewAccountPlan string
}

// Scopes are the permissions to which an API key can be restricted. The access rule of each route
// of the public API names the scopes that the route admits; see package httpapi/access.
const (
	ScopeSend = "send" // allows sending, canceling and resending, and editing suppression lists
	ScopeRead = "read"
	// ScopeEndpoints covers the account's endpoints and their deliveries. It is separate from
	// ScopeSend and ScopeRead because it exposes the endpoints' signing secrets.
	ScopeEndpoints = "endpoints"
	// ScopeProviders covers the account's ProviderSettings.
	ScopeProviders = "providers"
)

// HasScope reports whether the principal's API key has the given scope. A key with an unknown scope
// has none of the scopes.
func (p *Principal) HasScope(scope string) bool { return p.Scope == "" || p.Scope == scope }

// The results of Principal.Namespace for test keys and portal links. Each starts with a control
// character that occurs neither in an account ID nor in any other idempotency key.
const (
	TestNamespace       = "\x02test "
	PortalLinkNamespace = "\x02link "
)

// Namespace returns the prefix that keeps the principal's idempotency keys and counters apart from
// those of the account's live API keys. The prefix is empty for a live key.
func (p *Principal) Namespace() string {
	switch {
	case p.ViaPortalLink:
		return PortalLinkNamespace
	case p.IsTestKey:
		return TestNamespace
	}
	return ""
}
