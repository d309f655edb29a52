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
func (d *Delivery) Operations() []admin.Operation {
	return slices.Concat(d.ofEndpoints(), d.ofReceivers(), d.ofSenders(), d.ofBreakers())
}

func (d *Delivery) ofEndpoints() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /endpoints", Summary: "list endpoints",
		MinRole: admin.RoleViewer,
		Command: "endpoint list [ACCOUNT]",
		Handle:  d.listEndpoints,
	}, {
		Route: "PATCH /endpoints/:endpoint", Summary: "change endpoint :endpoint",
		MinRole: admin.RoleAdmin,
		Command: "endpoint set ID",
		Handle:  admin.WithBody(d.changeEndpoint),
	}, {
		Route: "POST /endpoints/:endpoint/enable", Summary: "enable endpoint :endpoint",
		MinRole: admin.RoleOperator,
		Command: "endpoint enable ID",
		Handle:  func(x *admin.Request) (any, error) { return d.switchEndpoint(x, false) },
	}, {
		Route: "POST /endpoints/:endpoint/disable", Summary: "disable endpoint :endpoint",
		MinRole: admin.RoleOperator,
		Command: "endpoint disable ID",
		Handle:  func(x *admin.Request) (any, error) { return d.switchEndpoint(x, true) },
	}}
}

func (d *Delivery) ofSenders() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /providers", Summary: "list the providers",
		MinRole: admin.RoleViewer,
		Command: "provider list",
		Handle:  func(*admin.Request) (any, error) { return admin.NewList(d.Senders(), nil) },
	}, {
		Route: "GET /providers/:provider", Summary: "look at provider :provider",
		MinRole: admin.RoleViewer,
		Command: "provider show NAME",
		Handle:  func(x *admin.Request) (any, error) { return d.Sender(x.Param("provider")) },
	}, {
		Route: "POST /providers/:provider/test", Summary: "send a test message by provider :provider",
		MinRole: admin.RoleOperator,
		Command: "provider test NAME",
		Handle: admin.WithBody(func(x *admin.Request, body TestSender) (any, error) {
			return d.TestSender(x.Context(), x.Param("provider"), body.To)
		}),
	}}
}

func (d *Delivery) ofBreakers() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /breakers", Summary: "list the breakers",
		MinRole: admin.RoleViewer,
		Command: "breaker list",
		Handle:  func(*admin.Request) (any, error) { return admin.NewList(d.Breakers(), nil) },
	}, {
		Route: "POST /breakers/:breaker/open", Summary: "hold breaker :breaker open",
		MinRole: admin.RoleOperator,
		Command: "breaker open NAME",
		Handle:  func(x *admin.Request) (any, error) { return d.forceBreaker(x, breaker.ForcedOpen) },
	}, {
		Route: "POST /breakers/:breaker/close", Summary: "hold breaker :breaker closed",
		MinRole: admin.RoleOperator,
		Command: "breaker close NAME",
		Handle:  func(x *admin.Request) (any, error) { return d.forceBreaker(x, breaker.ForcedClosed) },
	}, {
		Route: "POST /breakers/:breaker/auto", Summary: "let breaker :breaker go by its own rules",
		MinRole: admin.RoleOperator,
		Command: "breaker auto NAME",
		Handle:  func(x *admin.Request) (any, error) { return d.forceBreaker(x, breaker.Auto) },
	}}
}

// listEndpoints lists those of an account or, without one, those of all accounts that fail or are
// switched off, the worst first.
func (d *Delivery) listEndpoints(x *admin.Request) (any, error) {
	id, err := x.ResolveOptionalAccount(x.Query("account"))
	if err != nil {
		return nil, err
	}
	var list []httpapi.EndpointView
	if id != "" {
		for _, e := range d.Endpoints().ForAccount(id) {
			list = append(list, forOperators(e))
		}
		_, err := d.cfg.Group.Access.Account(id)
		return admin.NewList(list, err)
	}
	_, sick := d.Endpoints().Count()
	for _, e := range sick {
		v := forOperators(e)
		v.URL = ""
		list = append(list, v)
	}
	slices.SortFunc(list, func(x, y httpapi.EndpointView) int {
		return cmp.Or(
			cmp.Compare(x.State, y.State), // the states' names happen to be in this order
			x.FailingSince.Compare(y.FailingSince.Time),
			cmp.Compare(x.ID, y.ID),
		)
	})
	return admin.NewList(list, nil)
}

func forOperators(e *endpoint.Endpoint) httpapi.EndpointView {
	v := httpapi.NewEndpointView(e)
	v.Account = message.AccountID(e.Account).Name().String()
	return v
}

func (d *Delivery) changeEndpoint(x *admin.Request, body httpapi.PatchEndpointRequest) (any, error) {
	e, err := d.Endpoints().Update(x.Context(), body.ToCommand(x.Param("endpoint"), ""))
	if err != nil {
		return nil, err
	}
	return forOperators(e), nil
}

// switchEndpoint switches an endpoint on or off. Its account can't undo that it is off.
func (d *Delivery) switchEndpoint(x *admin.Request, off bool) (any, error) {
	e, err := d.Endpoints().SetDisabled(x.Context(), endpoint.SetDisabled{ID: x.Param("endpoint"), Disabled: off})
	if err != nil {
		return nil, err
	}
	return forOperators(e), nil
}

// callbackAddress returns the address of an account's callbacks as it is kept, or refuses it by the
// rules for messages.
func (d *Delivery) callbackAddress(address string) (string, error) {
	address = message.TrimAddress(address)
	if address == "" {
		return "", nil
	}
	allowHTTP := d.cfg.Current().Channels.Webhook.AllowHTTP
	if _, rule := message.ParseWebhookURL(address, allowHTTP); rule != "" {
		if _, other := message.ParseWebhookURL(address, true); other == "" {
			rule += ", as channels.webhook.allow_http is off"
		}
		return "", problem.New(problem.Invalid, "the account is not valid: callback_url "+rule,
			problem.FieldError{Pointer: "#/callback_url", Detail: rule})
	}
	return address, nil
}

// CheckAccount checks the changes to an account that depend on this node's configuration. It cleans
// the address for callbacks.
func (d *Delivery) CheckAccount(c *account.Changes) error {
	if c.CallbackURL != nil {
		address, err := d.callbackAddress(*c.CallbackURL)
		if err != nil {
			return err
		}
		c.CallbackURL = &address
	}
	if c.Providers == nil {
		return nil
	}
	for name := range strings.SplitSeq(*c.Providers, ",") {
		if _, err := d.Sender(name); name != "" && err != nil {
			return err
		}
	}
	return nil
}
