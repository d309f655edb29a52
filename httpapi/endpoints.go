package httpapi

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"

	"forebay/httpapi/problem"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// Endpoints are those of all accounts. What Get and Of return must not be changed. The errors are
// those of the group: a refused command is a *rejection.Error.
type Endpoints interface {
	Get(id string) (e *endpoint.Endpoint, deleted bool)        // nil if there is none
	ForAccount(account message.AccountID) []*endpoint.Endpoint // the oldest first

	Create(ctx context.Context, cmd endpoint.Endpoint) (*endpoint.Endpoint, error)
	Change(ctx context.Context, cmd endpoint.Update) (*endpoint.Endpoint, error)
	Delete(ctx context.Context, cmd endpoint.Delete) error
	Switch(ctx context.Context, cmd endpoint.SetDisabled) (*endpoint.Endpoint, error)
	Rotate(ctx context.Context, cmd endpoint.RotateSecret) (*endpoint.Endpoint, error)
	// Test posts an example event to an endpoint, even if that is switched off, and waits for the
	// answer. Without a body, it makes one up.
	Test(
		ctx context.Context, e *endpoint.Endpoint, eventType string, body []byte,
	) (AttemptView, error)
}

// Endpoint is an endpoint as its account sees it.
type Endpoint struct {
	Account string `json:"account,omitzero"` // for operators
	ID      string `json:"id"`
	// URL may be the receiver's only secret. Who sees more than one account, or reads its events,
	// gets only the host.
	URL         string   `json:"url,omitzero"`
	Host        string   `json:"host"` // and port, if it isn't the usual one
	Description string   `json:"description,omitzero"`
	Types       []string `json:"types"`
	Headers     []string `json:"headers,omitzero"` // their names; nobody is shown the values

	// State is endpoint.Healthy, endpoint.Failing or endpoint.Disabled.
	State string `json:"state"`
	// Since is when it began to fail, without a success since then. LastAnswer is what it said when
	// that was noted: a status, or the code of an error.
	Since      message.Timestamp `json:"since,omitzero"`
	LastAnswer string            `json:"last_response,omitzero"`
	DisabledAt message.Timestamp `json:"disabled_at,omitzero"`
	Reason     string            `json:"reason,omitzero"` // why that was, such as endpoint.DisabledGone

	CreatedAt message.Timestamp `json:"created_at"`
	UpdatedAt message.Timestamp `json:"updated_at"`
}

// EndpointOf renders an endpoint with its address.
func EndpointOf(e *endpoint.Endpoint) Endpoint {
	v := Endpoint{
		ID:          e.ID,
		URL:         e.URL,
		Description: e.Description,
		Types:       slices.Concat([]string{}, e.EventTypes),
		Headers:     slices.Sorted(maps.Keys(e.Headers)),
		State:       e.State(),
		Since:       message.Timestamp{Time: e.FailingSince},
		LastAnswer:  e.LastResponse,
		DisabledAt:  message.Timestamp{Time: e.DisabledAt},
		Reason:      e.DisabledReason,
		CreatedAt:   message.Timestamp{Time: e.CreatedAt},
		UpdatedAt:   message.Timestamp{Time: e.UpdatedAt},
	}
	if u, err := url.Parse(e.URL); err == nil {
		v.Host = u.Host
	}
	return v
}

// PatchEndpoint has the new values of an endpoint's settings. Those that are missing stay as they
// are.
type PatchEndpoint struct {
	URL         *string            `json:"url,omitzero"`
	Description *string            `json:"description,omitzero"`
	Types       *[]string          `json:"types,omitzero"`
	Headers     map[string]*string `json:"headers,omitzero"` // null removes one
}

// CreateEndpoint has the settings of a new endpoint. Without types, it gets all events.
type CreateEndpoint struct {
	PatchEndpoint `json:",embed"`
	Secret        string `json:"secret,omitzero"` // if the receiver has one; otherwise one is made
}

// Command returns the command that makes the changes for an account. For operators, that is empty.
func (p PatchEndpoint) Command(id string, account message.AccountID) endpoint.Update {
	return endpoint.Update{
		ID:          id,
		Account:     account,
		URL:         p.URL,
		Description: p.Description,
		EventTypes:  p.Types,
		Headers:     p.Headers,
	}
}

func (a *API) listEndpoints(x *exchange) error {
	views := []Endpoint{}
	for _, e := range a.cfg.Endpoints.ForAccount(message.AccountID(x.who.Account)) {
		views = append(views, EndpointOf(e))
	}
	return x.writeJSON(map[string][]Endpoint{"data": views})
}

// findEndpoint returns the endpoint that the path names.
func (a *API) findEndpoint(x *exchange) (*endpoint.Endpoint, error) {
	e, _ := a.cfg.Endpoints.Get(x.params.ByName("id"))
	if e == nil || e.Account != x.who.Account {
		return nil, problem.New(problem.NotFound, "There is no such endpoint.")
	}
	return e, nil
}

// aboutEndpoint returns a handler that answers with something of the endpoint that the path names.
func (a *API) aboutEndpoint(answer func(x *exchange, e *endpoint.Endpoint) (any, error)) handler {
	return func(x *exchange) error {
		e, err := a.findEndpoint(x)
		if err != nil {
			return err
		}
		v, err := answer(x, e)
		if err != nil {
			return err
		}
		return x.writeJSON(v)
	}
}

func getEndpoint(_ *exchange, e *endpoint.Endpoint) (any, error) { return EndpointOf(e), nil }

func endpointSecret(_ *exchange, e *endpoint.Endpoint) (any, error) { return e.Secret, nil }

var errNotOnPage = forbidden("The key of a link cannot set headers or a secret.")

func (a *API) createEndpoint(x *exchange) error {
	var body CreateEndpoint
	size, err := x.readJSON(&a.others, &body)
	if err != nil {
		return err
	}
	if x.who.ViaLink && (body.Headers != nil || body.Secret != "") {
		return errNotOnPage
	}
	if body.URL == nil {
		return invalid("The endpoint is not valid.", "#/url", "is required")
	}
	cmd := endpoint.Endpoint{
		Account:    x.who.Account,
		URL:        *body.URL,
		EventTypes: []string{endpoint.Wildcard},
		Secret:     message.WebhookSecret{Secret: body.Secret},
		Headers:    map[string]string{},
		PublicOnly: x.who.ViaLink,
	}
	if body.Description != nil {
		cmd.Description = *body.Description
	}
	if body.Types != nil {
		cmd.EventTypes = *body.Types
	}
	for name, value := range body.Headers {
		if value != nil {
			cmd.Headers[name] = *value
		}
	}
	e, err := a.storeEndpoint(x, size, func() (*endpoint.Endpoint, error) {
		return a.cfg.Endpoints.Create(x.r.Context(), cmd)
	})
	if err != nil {
		return err
	}
	x.set("Location", "/v1/endpoints/"+e.ID)
	return x.writeJSONStatus(http.StatusCreated, EndpointOf(e))
}

// storeEndpoint has the group change an endpoint, and counts the bytes that it needs for that.
func (a *API) storeEndpoint(
	x *exchange, size int, change func() (*endpoint.Endpoint, error),
) (e *endpoint.Endpoint, err error) {
	err = a.admission.storing(x, size, func() (err error) {
		e, err = change()
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("change endpoint: %w", err)
	}
	return e, nil
}

func (a *API) changeEndpoint(x *exchange, e *endpoint.Endpoint) (any, error) {
	var body PatchEndpoint
	size, err := x.readJSON(&a.others, &body)
	if err != nil {
		return nil, err
	}
	if x.who.ViaLink && body.Headers != nil {
		return nil, errNotOnPage
	}
	cmd := body.Command(e.ID, message.AccountID(e.Account))
	cmd.PublicOnly = x.who.ViaLink
	e, err = a.storeEndpoint(x, size, func() (*endpoint.Endpoint, error) {
		return a.cfg.Endpoints.Change(x.r.Context(), cmd)
	})
	if err != nil {
		return nil, err
	}
	return EndpointOf(e), nil
}

func (a *API) deleteEndpoint(x *exchange) error {
	e, err := a.findEndpoint(x)
	if err == nil {
		cmd := endpoint.Delete{ID: e.ID, Account: message.AccountID(e.Account)}
		err = a.cfg.Endpoints.Delete(x.r.Context(), cmd)
	}
	if err != nil {
		return fmt.Errorf("delete endpoint: %w", err)
	}
	x.write(http.StatusNoContent, nil)
	return nil
}

// switchEndpoint returns the answer to a request that switches an endpoint on or off.
func (a *API) switchEndpoint(off bool) handler {
	return a.aboutEndpoint(func(x *exchange, e *endpoint.Endpoint) (any, error) {
		cmd := endpoint.SetDisabled{ID: e.ID, Account: message.AccountID(e.Account), Disabled: off}
		e, err := a.cfg.Endpoints.Switch(x.r.Context(), cmd)
		if err != nil {
			return nil, fmt.Errorf("switch endpoint: %w", err)
		}
		return EndpointOf(e), nil
	})
}

func (a *API) rotateSecret(x *exchange, e *endpoint.Endpoint) (any, error) {
	cmd := endpoint.RotateSecret{ID: e.ID, Account: message.AccountID(e.Account)}
	e, err := a.storeEndpoint(x, keyBytes, func() (*endpoint.Endpoint, error) {
		return a.cfg.Endpoints.Rotate(x.r.Context(), cmd)
	})
	if err != nil {
		return nil, err
	}
	return e.Secret, nil
}

// EndpointDelivery is a message to an endpoint, with what the endpoint gets of it.
type EndpointDelivery struct {
	Message   View       `json:"message"`
	WebhookID message.ID `json:"webhook_id"`
	Body      string     `json:"body,omitzero"` // missing if the text was deleted
}

func (a *API) getDelivery(x *exchange, e *endpoint.Endpoint) (any, error) {
	id, err := message.ParseID(x.params.ByName("message"))
	if err != nil {
		return nil, message.ErrNotFound // no message has such an id
	}
	r, err := a.cfg.Messages.Get(x.r.Context(), x.who.Account, id)
	if err != nil {
		return nil, fmt.Errorf("find the message %s: %w", id, err)
	}
	if r.Channel != message.ChannelWebhook || r.To != e.ID {
		return nil, message.ErrNotFound
	}
	if !r.EventID.IsZero() {
		event, err := a.cfg.Messages.Get(x.r.Context(), x.who.Account, r.EventID)
		if err != nil {
			return nil, fmt.Errorf("find the event %s: %w", r.EventID, err)
		}
		r.CopyEventContent(&event.Message)
	}
	return EndpointDelivery{x.deliveryView(&r), r.WebhookID(), r.Body}, nil
}

func (a *API) testEndpoint(x *exchange, e *endpoint.Endpoint) (any, error) {
	var body struct {
		Type string `json:"type"`
	}
	if err := x.readOptional(&a.others, &body); err != nil {
		return nil, err
	}
	if body.Type != "" && !endpoint.ValidEventType(body.Type) {
		return nil, invalid("The type is not valid.", "#/type", endpoint.EventTypeRule)
	}
	x.waited = true
	example := a.cfg.Portal.example(body.Type)
	answer, err := a.cfg.Endpoints.Test(x.r.Context(), e, body.Type, example)
	if err != nil {
		return nil, fmt.Errorf("test endpoint: %w", err)
	}
	return answer, nil
}
