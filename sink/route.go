package sink

import (
	"strings"

	"forebay/wal/message"
)

// TestChannelName is the prefix of the destinations of test messages, and the name of the
// dispatcher's channel that simulates their delivery.
const TestChannelName = "test"

// TestEventPath is the Route.Path of test events. With a destination of their own, they neither
// wait behind an endpoint's backlog nor change its limits.
const TestEventPath = "test-event"

// Route is a parsed message.Record.Destination. The stores keep the string, whose form is frozen:
//
//	[test:]PROVIDER[:TARGET][/PATH]
//
//	email/example.org              RouteSharedProvider   the path is the recipient's domain
//	email/example.org/files        RouteSharedProvider   for emails with attachments by URL
//	whatsapp/+49/TEMPLATE          RouteSharedProvider   the path is the country and the template
//	sms                            RouteSharedProvider   an HTTP provider
//	sms:ACCOUNT                    RouteOwnAccount
//	webhook:ENDPOINT_ID            RouteEndpoint
//	webhook:ENDPOINT_ID/test-event RouteEndpoint         see TestEventPath
//	webhook:example.org:443/HASH   RouteEndpoint         the path is the hash of the URL
//	webhook:platform:NAME          RouteEndpoint
//	test:email/example.org         RouteEndpoint
//
// A Route's strings point into the destination.
type Route struct {
	Destination string
	Kind        RouteKind
	IsTest      bool // delivery is simulated
	// Service is the destination without its path. Backlogs are counted by service, and a circuit
	// breaker is named after its service.
	Service                string
	Provider, Target, Path string
}

// RouteKind says with whom the messages on a route share their limits and failures.
type RouteKind uint8

const (
	// RouteSharedProvider leads to a provider that all accounts use with the operator's credentials.
	RouteSharedProvider RouteKind = iota
	// RouteOwnAccount leads to a provider at which the account has its own credentials or number.
	// The route's Target is the account's ID.
	RouteOwnAccount
	// RouteEndpoint leads to a webhook receiver. Test messages have this kind too, so that they
	// share no limit with other accounts' messages.
	RouteEndpoint
)

// ParseRoute parses a destination, or the name of a service. It accepts any string, and does not
// allocate.
func ParseRoute(destination string) Route {
	r := Route{Destination: destination}
	r.Service, r.Path, _ = strings.Cut(destination, "/")
	service, isTest := strings.CutPrefix(r.Service, TestChannelName+":")
	provider, target, hasTarget := strings.Cut(service, ":")
	r.IsTest, r.Provider, r.Target = isTest, provider, target
	switch {
	case isTest, provider == message.ChannelWebhook.String():
		r.Kind = RouteEndpoint
	case hasTarget:
		r.Kind = RouteOwnAccount
	}
	return r
}

// ChannelName returns the name of the dispatcher's channel that sends the route's messages.
func (r Route) ChannelName() string {
	if r.IsTest {
		return TestChannelName
	}
	return r.Provider
}

// IsURL reports whether the route leads to a webhook URL that the message itself names. The route's
// Service is then the URL's host.
func (r Route) IsURL() bool {
	return r.Kind == RouteEndpoint && !r.IsTest && r.Path != "" && strings.Contains(r.Target, ":")
}

// Domain returns the recipient's email domain, or on WhatsApp the recipient's country calling code.
// It is meaningful only for a RouteSharedProvider, and empty for an HTTP provider.
func (r Route) Domain() string {
	domain, _, _ := strings.Cut(r.Path, "/")
	return domain
}

// DestinationAt returns the destination that a message has after it moves to a provider.
func (r Route) DestinationAt(provider string) string {
	if r.Kind == RouteOwnAccount && r.Provider == provider {
		return r.Destination
	}
	return provider + "/" + r.Path
}
