package delivery

import (
	"cmp"
	"slices"
	"strings"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// Operations returns what operators can do with endpoints, senders and breakers.
func (s *Service) Operations() []admin.Operation {
	return slices.Concat(s.endpointOperations(), s.receiverOperations(), s.providerOperations(), s.breakerOperations())
}

func (s *Service) endpointOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /endpoints", Summary: "list endpoints",
		MinRole: admin.RoleViewer,
		Command: "endpoint list [ACCOUNT]",
		Handle:  s.listEndpoints,
	}, {
		Route: "PATCH /endpoints/:endpoint", Summary: "change endpoint :endpoint",
		MinRole: admin.RoleAdmin,
		Command: "endpoint set ID",
		Handle:  admin.WithBody(s.updateEndpoint),
	}, {
		Route: "POST /endpoints/:endpoint/enable", Summary: "enable endpoint :endpoint",
		MinRole: admin.RoleOperator,
		Command: "endpoint enable ID",
		Handle:  func(req *admin.Request) (any, error) { return s.setEndpointDisabled(req, false) },
	}, {
		Route: "POST /endpoints/:endpoint/disable", Summary: "disable endpoint :endpoint",
		MinRole: admin.RoleOperator,
		Command: "endpoint disable ID",
		Handle:  func(req *admin.Request) (any, error) { return s.setEndpointDisabled(req, true) },
	}}
}

func (s *Service) providerOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /providers", Summary: "list the providers",
		MinRole: admin.RoleViewer,
		Command: "provider list",
		Handle:  func(*admin.Request) (any, error) { return admin.NewList(s.Providers(), nil) },
	}, {
		Route: "GET /providers/:provider", Summary: "look at provider :provider",
		MinRole: admin.RoleViewer,
		Command: "provider show NAME",
		Handle:  func(req *admin.Request) (any, error) { return s.Provider(req.Param("provider")) },
	}, {
		Route: "POST /providers/:provider/test", Summary: "send a test message by provider :provider",
		MinRole: admin.RoleOperator,
		Command: "provider test NAME",
		Handle: admin.WithBody(func(req *admin.Request, body TestProviderRequest) (any, error) {
			return s.TestProvider(req.Context(), req.Param("provider"), body.To)
		}),
	}}
}

func (s *Service) breakerOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /breakers", Summary: "list the breakers",
		MinRole: admin.RoleViewer,
		Command: "breaker list",
		Handle:  func(*admin.Request) (any, error) { return admin.NewList(s.Breakers(), nil) },
	}, {
		Route: "POST /breakers/:breaker/open", Summary: "hold breaker :breaker open",
		MinRole: admin.RoleOperator,
		Command: "breaker open NAME",
		Handle:  func(req *admin.Request) (any, error) { return s.forceBreaker(req, breaker.ForcedOpen) },
	}, {
		Route: "POST /breakers/:breaker/close", Summary: "hold breaker :breaker closed",
		MinRole: admin.RoleOperator,
		Command: "breaker close NAME",
		Handle:  func(req *admin.Request) (any, error) { return s.forceBreaker(req, breaker.ForcedClosed) },
	}, {
		Route: "POST /breakers/:breaker/auto", Summary: "let breaker :breaker go by its own rules",
		MinRole: admin.RoleOperator,
		Command: "breaker auto NAME",
		Handle:  func(req *admin.Request) (any, error) { return s.forceBreaker(req, breaker.Auto) },
	}}
}

// listEndpoints lists those of an account or, without one, those of all accounts that fail or are
// switched off, the worst first.
func (s *Service) listEndpoints(req *admin.Request) (any, error) {
	id, err := req.ResolveOptionalAccount(req.Query("account"))
	if err != nil {
		return nil, err
	}
	var list []httpapi.EndpointView
	if id != "" {
		for _, e := range s.Endpoints().ForAccount(id) {
			list = append(list, operatorEndpointView(e))
		}
		_, err := s.cfg.Cluster.Access.Account(id)
		return admin.NewList(list, err)
	}
	_, unhealthy := s.Endpoints().Count()
	for _, e := range unhealthy {
		v := operatorEndpointView(e)
		v.URL = ""
		list = append(list, v)
	}
	slices.SortFunc(list, func(req, y httpapi.EndpointView) int {
		return cmp.Or(
			cmp.Compare(req.State, y.State), // the states' names happen to be in this order
			req.FailingSince.Compare(y.FailingSince.Time),
			cmp.Compare(req.ID, y.ID),
		)
	})
	return admin.NewList(list, nil)
}

func operatorEndpointView(e *endpoint.Endpoint) httpapi.EndpointView {
	v := httpapi.NewEndpointView(e)
	v.Account = message.AccountID(e.Account).Name().String()
	return v
}

func (s *Service) updateEndpoint(req *admin.Request, body httpapi.PatchEndpointRequest) (any, error) {
	e, err := s.Endpoints().Update(req.Context(), body.ToCommand(req.Param("endpoint"), ""))
	if err != nil {
		return nil, err
	}
	return operatorEndpointView(e), nil
}

// setEndpointDisabled switches an endpoint on or off. Its account can't undo that it is off.
func (s *Service) setEndpointDisabled(req *admin.Request, disabled bool) (any, error) {
	e, err := s.Endpoints().SetDisabled(req.Context(), endpoint.SetDisabled{ID: req.Param("endpoint"), Disabled: disabled})
	if err != nil {
		return nil, err
	}
	return operatorEndpointView(e), nil
}

// normalizeCallbackURL returns the address of an account's callbacks as it is kept, or refuses it by the
// rules for messages.
func (s *Service) normalizeCallbackURL(rawURL string) (string, error) {
	rawURL = message.TrimAddress(rawURL)
	if rawURL == "" {
		return "", nil
	}
	allowHTTP := s.cfg.CurrentConfig().Channels.Webhook.AllowHTTP
	if _, violation := message.ParseWebhookURL(rawURL, allowHTTP); violation != "" {
		if _, violationWithHTTP := message.ParseWebhookURL(rawURL, true); violationWithHTTP == "" {
			violation += ", as channels.webhook.allow_http is off"
		}
		return "", problem.New(problem.Invalid, "the account is not valid: callback_url "+violation,
			problem.FieldError{Pointer: "#/callback_url", Detail: violation})
	}
	return rawURL, nil
}

// ValidateAccountChanges checks the changes to an account that depend on this node's configuration. It cleans
// the address for callbacks.
func (s *Service) ValidateAccountChanges(c *account.Changes) error {
	if c.CallbackURL != nil {
		callbackURL, err := s.normalizeCallbackURL(*c.CallbackURL)
		if err != nil {
			return err
		}
		c.CallbackURL = &callbackURL
	}
	if c.Providers == nil {
		return nil
	}
	for name := range strings.SplitSeq(*c.Providers, ",") {
		if _, err := s.Provider(name); name != "" && err != nil {
			return err
		}
	}
	return nil
}
