package httpapi

import (
	"fmt"
	"net/http"

	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
)

// newEndpointChangeHandler returns the handler for a route that changes an endpoint. Every such
// route uses newEndpointChangeHandler, so that each one rejects unknown fields and honors
// Idempotency-Key. The function toChange converts the request and its decoded body to the change.
func newEndpointChangeHandler[Body any](
	a *API, toChange func(*apiRequest, Body) (endpoint.Change, error),
) handler {
	return func(req *apiRequest) error {
		key, p := ParseIdempotencyKey(req.r.Header)
		if p != nil {
			return p
		}
		var body Body
		size, err := req.readJSON(&body)
		if err != nil {
			return err
		}
		c, err := toChange(req, body)
		if err != nil {
			return err
		}
		c = c.WithIdempotencyKey(req.accountID(), key, req.startedAt)
		if c.Key != nil {
			c.Key.ViaPortalLink = req.principal.ViaPortalLink
		}
		result, err := a.applyEndpointChange(req, c, size)
		req.describeEndpointChange(c, result)
		if err != nil {
			return fmt.Errorf("change endpoint: %w", err)
		}
		return a.writeEndpointChangeResponse(req, c, result)
	}
}

// applyEndpointChange applies a change through Raft, and charges the account's storage quota for
// what the change stores. bodySize is the size of the request body in bytes.
func (a *API) applyEndpointChange(
	req *apiRequest, c endpoint.Change, bodySize int,
) (result endpoint.Result, err error) {
	// A retry must succeed even if the first request deleted the endpoint or used up the quota.
	//
	// Look up the endpoint first and the idempotency key second. If the first request has deleted
	// the endpoint, this order guarantees that the second lookup finds that request's key.
	var e *endpoint.Endpoint
	if c.Create == nil {
		e, err = a.findEndpoint(req)
	}
	replay, isReplay := a.cfg.Endpoints.FindPriorResult(c)
	switch {
	case isReplay && replay.Err != nil:
		return result, replay.Err
	case isReplay:
		return replay, nil
	case err != nil:
		return result, err
	}

	// Enabling an endpoint that is not disabled is a retry.
	if c.SetDisabled != nil && !c.SetDisabled.Disabled && !e.IsDisabled() {
		if err = a.admitRetry(e); err != nil {
			return result, err
		}
	}

	apply := func() (err error) {
		result, err = a.cfg.Endpoints.Apply(req.r.Context(), c)
		return err
	}
	switch {
	case c.Create != nil, c.Update != nil:
		err = a.admission.withStorageQuota(req, bodySize, apply)
	case c.RotateSecret != nil:
		err = a.admission.withStorageQuota(req, storageBytesPerCredential, apply)
	default: // an account must be able to disable or delete endpoints even if its quota is used up
		err = apply()
	}
	return result, err
}

// writeEndpointChangeResponse writes the response to a change that has been applied.
func (a *API) writeEndpointChangeResponse(
	req *apiRequest, c endpoint.Change, result endpoint.Result,
) error {
	if result.Replayed {
		req.setHeader("Idempotent-Replayed", "true")
	}
	switch {
	case c.Create != nil:
		req.setHeader("Location", "/v1/endpoints/"+result.Endpoint.ID)
		return req.writeJSONWithStatus(http.StatusCreated, a.endpointViews(req, result.Endpoint)[0])
	case c.Delete != nil:
		req.writeResponse(http.StatusNoContent, nil)
		return nil
	case c.RotateSecret != nil:
		signing, err := a.revealEndpointSecret(req, result.Endpoint)
		if err != nil {
			return err
		}
		return req.writeJSON(signing)
	}
	return req.writeJSON(a.endpointViews(req, result.Endpoint)[0])
}

// emptyRequestBody is the body of a request that has no fields: an empty JSON object, or nothing.
type emptyRequestBody struct{}

func newCreateEndpointChange(
	req *apiRequest, body CreateEndpointRequest,
) (c endpoint.Change, _ error) {
	if body.URL == nil {
		return c, invalidFieldProblem("The endpoint is not valid.", "#/url", "is required")
	}
	if body.SecretText != nil {
		if *body.SecretText == "" || body.Secret != "" {
			return c, invalidFieldProblem("The endpoint is not valid.", "#/secret_text",
				"must not be empty, and cannot be combined with secret")
		}
		body.Secret = secret.SigningSecretFromText(*body.SecretText)
	}

	c.Create = &endpoint.Endpoint{
		Account:             req.principal.Account,
		URL:                 *body.URL,
		EventTypes:          []string{endpoint.Wildcard},
		Secret:              secret.Signing{Secret: body.Secret},
		Headers:             map[string]secret.Text{},
		PublicAddressesOnly: req.principal.ViaPortalLink,
		HiddenFromPortal:    body.HideFromPortal,
		Ordered:             body.Ordered != nil && *body.Ordered,
	}
	if body.Description != nil {
		c.Create.Description = *body.Description
	}
	if body.Types != nil {
		c.Create.EventTypes = *body.Types
	}
	for name, value := range body.Headers {
		if value != nil {
			c.Create.Headers[name] = *value
		}
	}
	return c, nil
}

func newUpdateEndpointChange(
	req *apiRequest, body PatchEndpointRequest,
) (c endpoint.Change, _ error) {
	c.Update = body.ToCommand(req.params.ByName("id"), req.accountID())
	c.Update.ViaPortalLink = req.principal.ViaPortalLink
	return c, nil
}

func newDeleteEndpointChange(req *apiRequest, _ emptyRequestBody) (endpoint.Change, error) {
	cmd := endpoint.Delete{ID: req.params.ByName("id"), Account: req.accountID()}
	return endpoint.Change{Delete: &cmd}, nil
}

func newEnableEndpointChange(req *apiRequest, _ emptyRequestBody) (endpoint.Change, error) {
	cmd := endpoint.SetDisabled{ID: req.params.ByName("id"), Account: req.accountID()}
	return endpoint.Change{SetDisabled: &cmd}, nil
}

func newDisableEndpointChange(req *apiRequest, _ emptyRequestBody) (endpoint.Change, error) {
	cmd := endpoint.SetDisabled{
		ID: req.params.ByName("id"), Account: req.accountID(), Disabled: true,
	}
	return endpoint.Change{SetDisabled: &cmd}, nil
}

func newRotateSecretChange(req *apiRequest, _ emptyRequestBody) (endpoint.Change, error) {
	cmd := endpoint.RotateSecret{ID: req.params.ByName("id"), Account: req.accountID()}
	return endpoint.Change{RotateSecret: &cmd}, nil
}
