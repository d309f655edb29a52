package account

// Principal is who makes a request, and what they may do.
type Principal struct {
	Account     string // empty means that a platform key named none, or one that does not exist
	KeyID       string // the id of the key that was shown
	Platform    bool   // whether that is a platform key
	ViaLink     bool   // what was shown is a link to the customers' page, signed by that key
	Scope       string // of the key: ScopeSend, ScopeRead or ScopeEndpoints; empty means all
	Plan        Plan   // must not be changed
	Test        bool   // a test key: its messages reach no provider
	Suspended   bool   // the account is suspended
	CallbackURL string // for messages without their own
	TimeZone    string
}

// What a key may be restricted to. Each route of the public API names the right that it needs.
const (
	ScopeSend = "send" // all that changes something
	ScopeRead = "read"
	// ScopeEndpoints is for the account's endpoints, with their secrets and deliveries: so it is
	// not part of the other two.
	ScopeEndpoints = "endpoints"
	ScopeAny       = "any" // what routes need that are for every key but those of ScopeEndpoints
)

// HasScope reports whether the key has the right that a route needs. A key with a right that is not
// known may do nothing.
func (p *Principal) HasScope(scope string) bool {
	switch scope {
	case ScopeSend, ScopeRead, ScopeEndpoints:
		return p.Scope == "" || p.Scope == scope
	case ScopeAny:
		return p.Scope == "" || p.Scope == ScopeSend || p.Scope == ScopeRead
	}
	return false
}
