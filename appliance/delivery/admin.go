package delivery

import (
	"cmp"
	"slices"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/access"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// Operations returns the admin API operations for endpoints, webhook receivers, providers and
// circuit breakers.
func (s *Service) Operations() []admin.Operation {
	return slices.Concat(s.endpointOperations(), s.webhookReceiverAdminOperations(),
		s.providerOperations(), s.breakerOperations())
}

func (s *Service) endpointOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /endpoints", Summary: "list endpoints",
		MinRole: admin.RoleViewer,
		Query:   access.Inputs{"account": access.AnyRole},
		Command: "endpoint list [ACCOUNT]",
		Handle:  s.listEndpoints,
	}, {
		Route: "PATCH /endpoints/:endpoint", Summary: "change endpoint :endpoint",
		MinRole: admin.RoleAdmin,
		Body:    access.Inputs{"url description types headers ordered": access.AdminRole},
		Headers: access.Inputs{"Idempotency-Key": access.AnyRole},
		Command: "endpoint set ID",
		Handle:  admin.WithJSONBody(s.updateEndpoint),
	}, {
		Route: "POST /endpoints/:endpoint/enable", Summary: "enable endpoint :endpoint",
		MinRole: admin.RoleOperator,
		Headers: access.Inputs{"Idempotency-Key": access.AnyRole},
		Command: "endpoint enable ID",
		Handle:  s.setEndpointDisabled(false),
	}, {
		Route: "POST /endpoints/:endpoint/disable", Summary: "disable endpoint :endpoint",
		MinRole: admin.RoleOperator,
		Headers: access.Inputs{"Idempotency-Key": access.AnyRole},
		Command: "endpoint disable ID",
		Handle:  s.setEndpointDisabled(true),
	}}
}

func (s *Service) providerOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /providers", Summary: "list the providers",
		MinRole: admin.RoleViewer,
		Command: "provider list",
		Handle:  func(*admin.Request) (any, error) { return admin.NewListResponse(s.Providers(), nil) },
	}, {
		Route: "GET /providers/:provider", Summary: "show provider :provider",
		MinRole: admin.RoleViewer,
		Command: "provider show NAME",
		Handle:  func(req *admin.Request) (any, error) { return s.Provider(req.Param("provider")) },
	}, {
		Route: "POST /providers/:provider/test", Summary: "send a test message through provider :provider",
		MinRole: admin.RoleOperator,
		Body:    access.Inputs{"to": access.OperatorRole | access.AdminRole},
		Command: "provider test NAME",
		Handle: admin.WithJSONBody(func(req *admin.Request, body ProviderTestRequest) (any, error) {
			return s.TestProvider(req.Context(), req.Param("provider"), body.To)
		}),
	}}
}

func (s *Service) breakerOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /breakers", Summary: "list the breakers",
		MinRole: admin.RoleViewer,
		Command: "breaker list",
		Handle:  func(*admin.Request) (any, error) { return admin.NewListResponse(s.Breakers(), nil) },
	}, {
		Route: "POST /breakers/:breaker/open", Summary: "force breaker :breaker open",
		MinRole: admin.RoleOperator,
		Command: "breaker open NAME",
		Handle:  func(req *admin.Request) (any, error) { return s.forceBreaker(req, breaker.ForcedOpen) },
	}, {
		Route: "POST /breakers/:breaker/close", Summary: "force breaker :breaker closed",
		MinRole: admin.RoleOperator,
		Command: "breaker close NAME",
		Handle:  func(req *admin.Request) (any, error) { return s.forceBreaker(req, breaker.ForcedClosed) },
	}, {
		Route: "POST /breakers/:breaker/auto", Summary: "return breaker :breaker to automatic mode",
		MinRole: admin.RoleOperator,
		Command: "breaker auto NAME",
		Handle:  func(req *admin.Request) (any, error) { return s.forceBreaker(req, breaker.NoOverride) },
	}}
}

// listEndpoints lists the endpoints of one account. If the request names no account, it instead
// lists every endpoint of any account that is disabled or failing. The disabled endpoints then come
// before the failing ones. Within each of the two groups, the endpoint that has been failing
// longest comes first.
func (s *Service) listEndpoints(req *admin.Request) (any, error) {
	id, err := req.ResolveOptionalAccount(req.Query("account"))
	if err != nil {
		return nil, err
	}
	var list []httpapi.EndpointView
	if id != "" {
		for _, e := range s.Endpoints().EndpointsOf(id) {
			list = append(list, s.endpointViewForCaller(req, e))
		}
		_, err := s.cfg.Cluster.Access.Account(id)
		return admin.NewListResponse(list, err)
	}
	_, unhealthy := s.Endpoints().CountAndListUnhealthy()
	for _, e := range unhealthy {
		list = append(list, operatorEndpointView(e))
	}
	slices.SortFunc(list, func(x, y httpapi.EndpointView) int {
		return cmp.Or(
			cmp.Compare(x.State, y.State), // "disabled" sorts before "failing"
			x.FailingSince.Compare(y.FailingSince.Time),
			cmp.Compare(x.ID, y.ID),
		)
	})
	return admin.NewListResponse(list, nil)
}

// operatorEndpointView returns the admin API's view of an endpoint, without the full URL.
func operatorEndpointView(e *endpoint.Endpoint) httpapi.EndpointView {
	v := httpapi.NewEndpointView(e)
	v.Account = message.AccountID(e.Account).Name().String()
	v.CreatedBy, v.UpdatedBy = e.CreatedBy, e.UpdatedBy
	return v
}

// endpointViewForCaller is like operatorEndpointView, but includes the full URL if the caller may
// read secrets.
func (s *Service) endpointViewForCaller(
	req *admin.Request, e *endpoint.Endpoint,
) httpapi.EndpointView {
	v := operatorEndpointView(e)
	if req.AuthorizeSecretRead() {
		// The URL stays empty while its key is missing.
		v.URL, _ = s.cfg.Cluster.Encryption.Keyring.Decrypt(e.URL.Text())
	}
	return v
}

func (s *Service) updateEndpoint(req *admin.Request, body httpapi.PatchEndpointRequest) (any, error) {
	return s.changeEndpoint(req, endpoint.Change{Update: body.ToCommand(req.Param("endpoint"), "")})
}

// setEndpointDisabled returns the handler that enables or disables an endpoint on behalf of an
// operator. The account cannot re-enable an endpoint that an operator has disabled.
func (s *Service) setEndpointDisabled(disabled bool) func(*admin.Request) (any, error) {
	return func(req *admin.Request) (any, error) {
		cmd := endpoint.SetDisabled{ID: req.Param("endpoint"), Disabled: disabled}
		return s.changeEndpoint(req, endpoint.Change{SetDisabled: &cmd})
	}
}

// changeEndpoint applies an operator's change, at most once for each Idempotency-Key.
func (s *Service) changeEndpoint(req *admin.Request, c endpoint.Change) (any, error) {
	key, p := httpapi.ParseIdempotencyKey(req.HTTP.Header)
	if p != nil {
		return nil, p
	}
	result, err := s.Endpoints().Apply(req.Context(), c.WithIdempotencyKey("", key, time.Now()))
	if err != nil {
		return nil, err
	}
	if result.Replayed {
		req.SetHeader("Idempotent-Replayed", "true")
	}
	return s.endpointViewForCaller(req, result.Endpoint), nil
}

// normalizeCallbackURL returns a callback URL in the form in which it is stored. It returns an
// error if the URL would not be a valid webhook recipient. The error text starts with owner, such
// as "the account".
func (s *Service) normalizeCallbackURL(owner, rawURL string) (string, error) {
	rawURL = message.TrimAddress(rawURL)
	if rawURL == "" {
		return "", nil
	}
	allowHTTP := s.cfg.Settings.RunningConfig().Channels.Webhook.AllowHTTP
	if _, violation := message.ParseWebhookURL(rawURL, allowHTTP); violation != "" {
		if _, problemIfHTTPAllowed := message.ParseWebhookURL(rawURL, true); problemIfHTTPAllowed == "" {
			violation += ", because channels.webhook.allow_http is false"
		}
		return "", problem.New(problem.Invalid, owner+" is not valid: callback_url "+violation,
			problem.FieldError{Pointer: "#/callback_url", Detail: violation})
	}
	return rawURL, nil
}

// ValidateAccountChanges validates the account changes whose validity depends on this node's
// configuration: the callback URL, the allowed From addresses and the provider names. It also
// normalizes the first two in c.
func (s *Service) ValidateAccountChanges(c *account.FieldChanges) error {
	if c.CallbackURL != nil {
		callbackURL, err := s.normalizeCallbackURL("the account", *c.CallbackURL)
		if err != nil {
			return err
		}
		c.CallbackURL = &callbackURL
	}
	if c.AllowedFrom != nil {
		allowedFrom, err := s.normalizeAccountAllowedFrom(*c.AllowedFrom)
		if err != nil {
			return err
		}
		c.AllowedFrom = &allowedFrom
	}
	if c.Providers == nil {
		return nil
	}
	for _, name := range *c.Providers {
		if _, err := s.Provider(name); err != nil {
			return err
		}
	}
	return nil
}
