package httpapi

import (
	"context"
	"fmt"
	"maps"
	"net/url"
	"slices"

	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// EndpointService manages the webhook endpoints of all accounts. Callers must not modify the
// endpoints that its methods return.
type EndpointService interface {
	// Get returns the endpoint with the given ID, or nil if there is none. If e is nil, deleted
	// reports whether the endpoint is known to have been deleted.
	Get(id string) (e *endpoint.Endpoint, deleted bool)
	EndpointsOf(account message.AccountID) []*endpoint.Endpoint // oldest first

	// Apply applies a change through Raft. It may modify the values that c's pointer fields point
	// to. If the cluster rejects the change, the error is a *rejection.Error.
	Apply(ctx context.Context, c endpoint.Change) (endpoint.Result, error)
	// FindPriorResult checks this node's state for an earlier change with c's idempotency key. If
	// there is one, FindPriorResult returns the result to send for c; see
	// endpoint.State.FindPriorResult.
	FindPriorResult(c endpoint.Change) (r endpoint.Result, found bool)

	// UsesSecretText reports whether webhooks are also signed in a scheme whose receivers need the
	// key as text. Apply then generates printable keys.
	UsesSecretText() bool
}

// EndpointDeliveries reaches the nodes that deliver to endpoints. Its methods wait only briefly for
// a node that does not respond.
type EndpointDeliveries interface {
	// LatestAttempts returns, for each endpoint, the latest attempt that any node remembers.
	LatestAttempts(context.Context, ...*endpoint.Endpoint) []endpoint.Attempt
	// RetryNow makes the endpoint's retries due on all nodes, and lets one of its messages probe an
	// open circuit breaker. Calls in quick succession are combined.
	RetryNow(context.Context, *endpoint.Endpoint)
	// IsUnreachable reports whether failures have opened the breaker of the endpoint's host on any
	// node.
	IsUnreachable(*endpoint.Endpoint) bool
	// ProbeIfUnreachable calls RetryNow in that case.
	ProbeIfUnreachable(context.Context, *endpoint.Endpoint)
}

// EndpointView is the JSON representation of a webhook endpoint in the API.
type EndpointView struct {
	Account string `json:"account,omitzero"` // set only in the admin API
	ID      string `json:"id"`
	// URL is the endpoint's full URL, which may contain a secret that protects the receiver. URL is
	// therefore omitted from status updates, and from any listing that spans several accounts.
	// Those show only Host. URL is also omitted while the key that encrypted it is missing.
	URL         string   `json:"url,omitzero"`
	Host        string   `json:"host"` // includes the port if the URL has one
	Description string   `json:"description,omitzero"`
	Types       []string `json:"types"`
	Ordered     bool     `json:"ordered,omitzero"`
	// HeaderNames lists the names of the endpoint's custom headers. The header values are never
	// returned.
	HeaderNames []string `json:"headers,omitzero"`
	// HeadersLocked means that a portal link can change neither the headers nor the URL, because an
	// API key or an operator has set a header.
	HeadersLocked bool `json:"headers_locked,omitzero"`
	// HideFromPortal is a copy of endpoint.Endpoint.HiddenFromPortal.
	HideFromPortal bool `json:"hide_from_portal,omitzero"`

	// State is endpoint.StateHealthy, endpoint.StateFailing or endpoint.StateDisabled.
	State string `json:"state"`
	// FailingSince is the time of the first failed delivery since the last successful one.
	// LastResponse is the HTTP status code of the last recorded failure, or an error code if the
	// receiver did not respond.
	FailingSince message.Timestamp `json:"since,omitzero"`
	LastResponse string            `json:"last_response,omitzero"`
	DisabledAt   message.Timestamp `json:"disabled_at,omitzero"`
	// DisabledReason is a value such as endpoint.DisabledAfterHTTP410.
	DisabledReason string `json:"reason,omitzero"`
	// LastAttemptAt and NoResponse describe the latest attempt, if a node remembers it.
	LastAttemptAt message.Timestamp `json:"last_attempt_at,omitzero"`
	NoResponse    string            `json:"no_response,omitzero"`

	CreatedAt message.Timestamp `json:"created_at"`
	UpdatedAt message.Timestamp `json:"updated_at"`
	// CreatedBy and UpdatedBy are set only in the admin API.
	CreatedBy account.Actor `json:"created_by,omitzero"`
	UpdatedBy account.Actor `json:"updated_by,omitzero"`
}

// NewEndpointView returns the view of an endpoint, without its full URL.
func NewEndpointView(e *endpoint.Endpoint) EndpointView {
	v := EndpointView{
		ID:             e.ID,
		Description:    e.Description,
		Types:          slices.Concat([]string{}, e.EventTypes),
		Ordered:        e.Ordered,
		HeaderNames:    slices.Sorted(maps.Keys(e.Headers)),
		HeadersLocked:  e.HeadersLocked(),
		HideFromPortal: e.HiddenFromPortal,
		DisabledAt:     message.Timestamp{Time: e.DisabledAt},
		DisabledReason: e.DisabledReason,
		CreatedAt:      message.Timestamp{Time: e.CreatedAt},
		UpdatedAt:      message.Timestamp{Time: e.UpdatedAt},
	}
	v.SetHealth(e.Health, endpoint.Attempt{})
	if u, err := url.Parse(e.URL.Origin()); err == nil {
		v.Host = u.Host
	}
	return v
}

// SetHealth shows the health that follows from the replicated one and the latest attempt.
func (v *EndpointView) SetHealth(replicated endpoint.Health, latest endpoint.Attempt) {
	h := replicated.After(latest)
	v.State, v.LastResponse = h.State(), h.LastResponse
	v.FailingSince = message.Timestamp{Time: h.FailingSince}
	if !latest.At.Before(h.FailingSince) {
		v.LastAttemptAt = message.Timestamp{Time: latest.At}
		v.NoResponse = noResponseReason(latest.Cause)
	}
}

// endpointViews returns the views that the endpoints' own account gets.
func (a *API) endpointViews(req *apiRequest, endpoints ...*endpoint.Endpoint) []EndpointView {
	views := make([]EndpointView, len(endpoints))
	attempts := a.cfg.Deliveries.LatestAttempts(req.r.Context(), endpoints...)
	for i, e := range endpoints {
		views[i] = NewEndpointView(e)
		views[i].SetHealth(e.Health, attempts[i])
		views[i].URL, _ = a.cfg.Keyring.Decrypt(e.URL.Text()) // empty while the key is missing
	}
	return views
}

// PatchEndpointRequest is the body of PATCH /v1/endpoints/{id}. Omitted fields are left unchanged.
type PatchEndpointRequest struct {
	URL         *secret.URL             `json:"url,omitzero"`
	Description *string                 `json:"description,omitzero"`
	Types       *[]string               `json:"types,omitzero"`
	Ordered     *bool                   `json:"ordered,omitzero"`
	Headers     map[string]*secret.Text `json:"headers,omitzero"` // null removes a header
}

// CreateEndpointRequest is the body of POST /v1/endpoints. If Types is omitted, the endpoint
// receives all event types.
type CreateEndpointRequest struct {
	PatchEndpointRequest `json:",embed"`
	Secret               secret.Text `json:"secret,omitzero"`      // generated by default
	SecretText           *string     `json:"secret_text,omitzero"` // the key, instead of Secret
	HideFromPortal       bool        `json:"hide_from_portal,omitzero"`
}

// ToCommand returns the Raft command that applies the patch to the endpoint with the given ID.
// account identifies the account that makes the change, and is empty if an operator makes it.
func (p PatchEndpointRequest) ToCommand(id string, account message.AccountID) *endpoint.Update {
	return &endpoint.Update{
		ID:          id,
		Account:     account,
		URL:         p.URL,
		Description: p.Description,
		EventTypes:  p.Types,
		Ordered:     p.Ordered,
		Headers:     p.Headers,
	}
}

func (a *API) listEndpoints(req *apiRequest) error {
	var endpoints []*endpoint.Endpoint
	for _, e := range a.cfg.Endpoints.EndpointsOf(message.AccountID(req.principal.Account)) {
		if req.mayAccessEndpoint(e) {
			endpoints = append(endpoints, e)
		}
	}
	return req.writeJSON(map[string][]EndpointView{"data": a.endpointViews(req, endpoints...)})
}

// mayAccessEndpoint reports whether the request may see and change e, and read and resend the
// messages to e. The result is false if e is nil.
func (req *apiRequest) mayAccessEndpoint(e *endpoint.Endpoint) bool {
	return e != nil && e.Account == req.principal.Account &&
		(!e.HiddenFromPortal || !req.principal.ViaPortalLink)
}

// findEndpoint returns the endpoint whose ID is in the request path. An endpoint that the request
// may not access is reported as not found.
func (a *API) findEndpoint(req *apiRequest) (*endpoint.Endpoint, error) {
	e, _ := a.cfg.Endpoints.Get(req.params.ByName("id"))
	if !req.mayAccessEndpoint(e) {
		return nil, problem.New(problem.NotFound, "There is no such endpoint.")
	}
	return e, nil
}

// withEndpoint returns a handler that looks up the endpoint named in the request path, passes the
// endpoint to handle, and writes handle's result as JSON.
func (a *API) withEndpoint(handle func(*apiRequest, *endpoint.Endpoint) (any, error)) handler {
	return func(req *apiRequest) error {
		e, err := a.findEndpoint(req)
		if err != nil {
			return err
		}
		v, err := handle(req, e)
		if err != nil {
			return err
		}
		return req.writeJSON(v)
	}
}

func (a *API) getEndpoint(req *apiRequest, e *endpoint.Endpoint) (any, error) {
	return a.endpointViews(req, e)[0], nil
}

// EndpointSecretView is the JSON representation of an endpoint's signing secrets.
type EndpointSecretView struct {
	message.WebhookSecret `json:",embed"`
	// SecretText and PreviousText are the secret.KeyText of Secret and Previous. They are set only
	// if EndpointService.UsesSecretText.
	SecretText   string `json:"secret_text,omitzero"`
	PreviousText string `json:"previous_text,omitzero"`
}

// revealEndpointSecret returns an endpoint's signing secrets, and has the request recorded in the
// audit log. Every response that contains a signing secret must get the secret from this method.
func (a *API) revealEndpointSecret(req *apiRequest, e *endpoint.Endpoint) (any, error) {
	req.markSecretRead("read the secret of endpoint " + e.ID)
	signing, err := a.cfg.Keyring.DecryptSigning(e.Secret)
	if err != nil {
		return nil, fmt.Errorf("read endpoint secret: %w", err)
	}
	view := EndpointSecretView{WebhookSecret: signing}
	if a.cfg.Endpoints.UsesSecretText() {
		view.SecretText = secret.KeyText(signing.Secret)
		view.PreviousText = secret.KeyText(signing.Previous)
	}
	return view, nil
}

// EndpointDeliveryView is the response to GET /v1/endpoints/{id}/deliveries/{message}. It describes
// one message that is addressed to the endpoint, and includes the webhook ID and the body that the
// receiver gets.
type EndpointDeliveryView struct {
	Message   MessageView `json:"message"`
	WebhookID string      `json:"webhook_id"`
	// Omitted if the message's content has been deleted; see also apiRequest.withholdsContent.
	Body string `json:"body,omitzero"`
}

func (a *API) getDelivery(req *apiRequest, e *endpoint.Endpoint) (any, error) {
	id, err := message.ParseID(req.params.ByName("message"))
	if err != nil {
		return nil, message.ErrNotFound // a malformed ID cannot match any message
	}
	r, reservation, err := a.intake.loadContent(req, id, a.cfg.Messages.GetWithContent)
	if err != nil {
		return nil, err
	}
	defer a.intake.bodyBudget.Release(reservation) // the response has a budget of its own
	if r.Channel != message.ChannelWebhook || r.To != e.ID {
		return nil, message.ErrNotFound
	}
	if req.withholdsContent(&r) {
		r.Body = ""
	}

	resends, err := a.cfg.Messages.FindResends(req.r.Context(), req.principal.Account, r)
	if err != nil {
		return nil, err
	}
	view := req.redactedMessageView(&r).WithRequestedID(id)
	view.AddResends(&r, resends)
	return EndpointDeliveryView{view, r.WebhookIDHeader(), r.Body}, nil
}
