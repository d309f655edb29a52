package delivery

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"forebay/httpapi/problem"
	"forebay/raftstate"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
	"forebay/sink"
	"forebay/sink/channel/webhook"
	"forebay/wal/message"
)

// Endpoints wraps the replicated endpoints of all accounts and validates their URLs against this
// node's configuration. It implements httpapi.EndpointService.
type Endpoints struct {
	*raftstate.Endpoints
	router *Router
}

// Endpoints returns the service for managing webhook endpoints.
func (rt *Router) Endpoints() Endpoints { return Endpoints{rt.cfg.Cluster.Endpoints, rt} }

// Apply validates and normalizes the URL in a change, if there is one, and then applies the change.
func (e Endpoints) Apply(ctx context.Context, c endpoint.Change) (r endpoint.Result, err error) {
	switch {
	case c.Create != nil:
		c.Create.URL, err = e.router.NormalizeEndpointURL(c.Create.URL,
			c.Create.PublicAddressesOnly)
	case c.Update != nil && c.Update.URL != nil:
		*c.Update.URL, err = e.router.NormalizeEndpointURL(*c.Update.URL, c.Update.ViaPortalLink)
	case c.Update != nil && c.Update.ViaPortalLink:
		err = e.checkURLAllowsPortalHeaders(c.Update)
	}
	if err != nil {
		return r, err
	}
	switch {
	case !e.UsesSecretText():
	case c.Create != nil:
		signing := &c.Create.Secret
		signing.Secret = cmp.Or(signing.Secret, secret.GeneratePrintableSigningSecret())
	case c.RotateSecret != nil:
		c.RotateSecret.Secret = secret.GeneratePrintableSigningSecret()
	}
	return e.Endpoints.Apply(ctx, c)
}

// UsesSecretText implements httpapi.EndpointService.
func (e Endpoints) UsesSecretText() bool {
	return len(e.router.ActiveChannels.Load().Config.Webhook.SignatureHeaders) > 0
}

// checkURLAllowsPortalHeaders rejects a customer's header if the endpoint's URL is evidently not
// public, because every delivery would then fail; see endpoint.Endpoint.RequiresPublicHost.
func (e Endpoints) checkURLAllowsPortalHeaders(c *endpoint.Update) error {
	current, _ := e.Get(c.ID)
	channel := e.router.WebhookChannel().WithPublicHostsOnly(true)
	if current == nil || channel.ValidateURL(current.URL.Origin()) == nil {
		return nil
	}
	for _, value := range c.Headers {
		if value != nil {
			const rule = "can be set only if the URL uses https and has a public host"
			return problem.New(problem.Invalid, "The endpoint is not valid.",
				problem.FieldError{Pointer: "#/headers", Detail: rule})
		}
	}
	return nil
}

// NormalizeEndpointURL returns an endpoint's URL in the form in which it is stored. It returns an
// error if the URL would not be a valid webhook recipient.
func (rt *Router) NormalizeEndpointURL(plaintext secret.URL, publicOnly bool) (secret.URL, error) {
	rawURL := message.TrimAddress(string(plaintext))
	channel := rt.WebhookChannel().WithPublicHostsOnly(publicOnly)
	if f := channel.ValidateURL(rawURL); f != nil {
		urlProblem := strings.TrimSuffix(strings.TrimPrefix(f.Message, "The URL "), ".")
		return "", problem.New(problem.Invalid, "The endpoint is not valid.",
			problem.FieldError{Pointer: "#/url", Detail: urlProblem})
	}
	u, _ := message.ParseWebhookURL(rawURL, true)
	return secret.URL(u.String()), nil
}

// ResolveEndpoints decides which endpoints a webhook message goes to. It is called when the message
// is accepted (see httpapi.MessageRouter). An event gets the IDs of all endpoints that subscribe to
// the event's type.
//
// A message to a URL never goes to an endpoint, even if an endpoint has the same URL. Customers
// control endpoints through portal links, and could otherwise read, stop or redirect that message.
//
// A non-empty result describes what is wrong with the "to" field.
func (rt *Router) ResolveEndpoints(m *message.Message) (problem string) {
	endpoints := rt.cfg.Cluster.Endpoints
	switch id := message.AccountID(m.Account); {
	case m.Channel != message.ChannelWebhook:
	case m.IsEvent():
		for _, e := range endpoints.SubscribedTo(id, m.Type) {
			m.EndpointIDs = append(m.EndpointIDs, e.ID)
		}
	case endpoint.IsID(m.To):
		if e, _ := endpoints.Get(m.To); e == nil || e.Account != m.Account {
			return "is not an endpoint of this account"
		}
	}
	return ""
}

// ResolveBreakerService returns the name of the service that a destination belongs to (see
// dispatch.Policy). Each service has its own circuit breaker. For a webhook endpoint, the service
// is the host of the endpoint's current URL.
//
// A disabled endpoint is not mapped to its host. Its messages therefore fail immediately instead of
// waiting for the host's breaker. The result "exists" is false if the endpoint was deleted.
func (rt *Router) ResolveBreakerService(route sink.Route) (service string, exists bool) {
	id, ok := webhook.EndpointIDOf(route)
	if !ok {
		return rt.serviceOf(route), true
	}
	e, deleted := rt.cfg.Cluster.Endpoints.Get(id)
	if e == nil || e.IsDisabled() {
		return message.ChannelWebhook.String(), !deleted
	}
	return webhook.ServiceNameForStoredURL(e.URL), true
}

// IsDestinationPaused implements dispatch.Policy. Test messages are never
// paused, because they do not reach the endpoint.
func (rt *Router) IsDestinationPaused(route sink.Route) bool {
	id, isEndpoint := webhook.EndpointIDOf(route)
	return isEndpoint && !route.IsTest && rt.cfg.Pauses.IsEndpointPaused(id)
}

// IsDestinationOrdered implements dispatch.Policy.
func (rt *Router) IsDestinationOrdered(route sink.Route) bool {
	id, isEndpoint := webhook.EndpointIDOf(route)
	return isEndpoint && !route.IsTest && rt.isEndpointOrdered(id)
}

// isEndpointOrdered reports whether a recipient is the ID of an ordered endpoint. An endpoint that
// has not been replicated to this node yet may be ordered, and therefore counts as ordered.
func (rt *Router) isEndpointOrdered(recipient string) bool {
	if !endpoint.IsID(recipient) {
		return false
	}
	e, deleted := rt.cfg.Cluster.Endpoints.Get(recipient)
	if e == nil {
		return !deleted
	}
	return e.Ordered
}

// HasOrderedEndpoint reports whether any of the messages goes to an ordered endpoint.
func (rt *Router) HasOrderedEndpoint(records []message.Record) bool {
	return slices.ContainsFunc(records, func(r message.Record) bool {
		return rt.isEndpointOrdered(r.To) || slices.ContainsFunc(r.EndpointIDs, rt.isEndpointOrdered)
	})
}

// IsDestinationForgotten implements dispatch.Policy.
func (rt *Router) IsDestinationForgotten(r *message.Record) bool {
	id, ok := webhook.EndpointIDOf(sink.ParseRoute(r.Destination))
	return ok && rt.cfg.Cluster.Endpoints.IsForgotten(message.AccountID(r.Account), id, r.ID.Time())
}
