package account

// Principal is who makes a request, and what they may do.
type Principal struct {
	Account     string // empty means that a platform key named none, or one that does not exist
	Key         string // the id of the key that was shown
	Platform    bool   // whether that is a platform key
	Link        bool   // what was shown is a link to the customers' page, signed by that key
	Rights      string // of the key: RightSend, RightRead or RightEndpoints; empty means all
	Plan        Plan   // must not be changed
	Test        bool   // a test key: its messages reach no provider
	Suspended   bool   // the account is suspended
	CallbackURL string // for messages without their own
	TimeZone    string
}

// What a key may be restricted to. Each route of the public API names the right that it needs.
const (
	RightSend = "send" // all that changes something
	RightRead = "read"
	// RightEndpoints is for the account's endpoints, with their secrets and deliveries: so it is
	// not part of the other two.
	RightEndpoints = "endpoints"
	RightAny       = "any" // what routes need that are for every key but those of RightEndpoints
)

// May reports whether the key has the right that a route needs. A key with a right that is not
// known may do nothing.
func (p *Principal) May(right string) bool {
	switch right {
	case RightSend, RightRead, RightEndpoints:
		return p.Rights == "" || p.Rights == right
	case RightAny:
		return p.Rights == "" || p.Rights == RightSend || p.Rights == RightRead
	}
	return false
}
