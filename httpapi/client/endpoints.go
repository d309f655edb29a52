package client

import (
	"context"
	"net/http"
	"net/url"
)

func endpointPath(id string) string { return "/v1/endpoints/" + url.PathEscape(id) }

// CreateEndpoint registers a URL that receives the account's events.
func (c *Client) CreateEndpoint(ctx context.Context, e NewEndpoint) (Endpoint, error) {
	return call[Endpoint](ctx, c, http.MethodPost, "/v1/endpoints", e)
}

// Endpoints returns all of the account's endpoints, oldest first.
func (c *Client) Endpoints(ctx context.Context) ([]Endpoint, error) {
	list, err := call[EndpointList](ctx, c, http.MethodGet, "/v1/endpoints", nil)
	return list.Data, err
}

// Endpoint returns an endpoint's settings and state.
func (c *Client) Endpoint(ctx context.Context, id string) (Endpoint, error) {
	return call[Endpoint](ctx, c, http.MethodGet, endpointPath(id), nil)
}

// UpdateEndpoint applies the fields of changes that are not nil.
func (c *Client) UpdateEndpoint(
	ctx context.Context, id string, changes EndpointChanges,
) (Endpoint, error) {
	return call[Endpoint](ctx, c, http.MethodPatch, endpointPath(id), changes)
}

// DeleteEndpoint deletes an endpoint and cancels its pending messages.
func (c *Client) DeleteEndpoint(ctx context.Context, id string) error {
	return c.Do(ctx, http.MethodDelete, endpointPath(id), nil, nil)
}

// EnableEndpoint enables an endpoint. Messages that failed while it was disabled are not resent.
func (c *Client) EnableEndpoint(ctx context.Context, id string) (Endpoint, error) {
	return call[Endpoint](ctx, c, http.MethodPost, endpointPath(id)+"/enable", nil)
}

// DisableEndpoint makes messages to an endpoint fail immediately.
func (c *Client) DisableEndpoint(ctx context.Context, id string) (Endpoint, error) {
	return call[Endpoint](ctx, c, http.MethodPost, endpointPath(id)+"/disable", nil)
}

// EndpointSecret returns the secret with which an endpoint's receiver verifies requests.
func (c *Client) EndpointSecret(ctx context.Context, id string) (EndpointSecret, error) {
	return call[EndpointSecret](ctx, c, http.MethodGet, endpointPath(id)+"/secret", nil)
}

// RotateEndpointSecret creates a new secret. For one day, requests are signed with both secrets.
func (c *Client) RotateEndpointSecret(ctx context.Context, id string) (EndpointSecret, error) {
	return call[EndpointSecret](ctx, c, http.MethodPost, endpointPath(id)+"/secret/rotate", nil)
}

// TestEndpoint sends a test event and returns the receiver's response. A retry sends another one.
func (c *Client) TestEndpoint(
	ctx context.Context, id string, event EndpointTestEvent,
) (EndpointTest, error) {
	return call[EndpointTest](ctx, c, http.MethodPost, endpointPath(id)+"/test", event)
}

// PortalLink creates a link to the portal in which a customer manages the account's endpoints.
func (c *Client) PortalLink(ctx context.Context, link NewPortalLink) (PortalLink, error) {
	return call[PortalLink](ctx, c, http.MethodPost, "/v1/portal", link)
}
