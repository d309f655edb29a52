package delivery

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/raftstate/endpoint"
	"forebay/sink"
	"forebay/wal/message"
)

// Operations returns what operators can do with endpoints, senders and breakers.
func (d *Delivery) Operations() []admin.Operation {
	return slices.Concat(d.ofEndpoints(), d.ofReceivers(), d.ofSenders(), d.ofBreakers())
}

func (d *Delivery) ofEndpoints() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /endpoints", Words: "list endpoints",
		Role:    admin.Look,
		Command: "endpoint list [ACCOUNT]",
		Do:      d.listEndpoints,
	}, {
		Route: "PATCH /endpoints/:endpoint", Words: "change endpoint :endpoint",
		Role:    admin.Administer,
		Command: "endpoint set ID",
		Do:      admin.With(d.changeEndpoint),
	}, {
		Route: "POST /endpoints/:endpoint/enable", Words: "enable endpoint :endpoint",
		Role:    admin.Operate,
		Command: "endpoint enable ID",
		Do:      func(x *admin.Request) (any, error) { return d.switchEndpoint(x, false) },
	}, {
		Route: "POST /endpoints/:endpoint/disable", Words: "disable endpoint :endpoint",
		Role:    admin.Operate,
		Command: "endpoint disable ID",
		Do:      func(x *admin.Request) (any, error) { return d.switchEndpoint(x, true) },
	}}
}

func (d *Delivery) ofSenders() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /providers", Words: "list the providers",
		Role:    admin.Look,
		Command: "provider list",
		Do:      func(*admin.Request) (any, error) { return admin.ListOf(d.Senders(), nil) },
	}, {
		Route: "GET /providers/:provider", Words: "look at provider :provider",
		Role:    admin.Look,
		Command: "provider show NAME",
		Do:      func(x *admin.Request) (any, error) { return d.Sender(x.Param("provider")) },
	}, {
		Route: "POST /providers/:provider/test", Words: "send a test message by provider :provider",
		Role:    admin.Operate,
		Command: "provider test NAME",
		Do: admin.With(func(x *admin.Request, body TestSender) (any, error) {
			return d.TestSender(x.Context(), x.Param("provider"), body.To)
		}),
	}}
}

func (d *Delivery) ofBreakers() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /breakers", Words: "list the breakers",
		Role:    admin.Look,
		Command: "breaker list",
		Do:      func(*admin.Request) (any, error) { return admin.ListOf(d.Breakers(), nil) },
	}, {
		Route: "POST /breakers/:breaker/open", Words: "hold breaker :breaker open",
		Role:    admin.Operate,
		Command: "breaker open NAME",
		Do:      func(x *admin.Request) (any, error) { return d.forceBreaker(x, breaker.ForcedOpen) },
	}, {
		Route: "POST /breakers/:breaker/close", Words: "hold breaker :breaker closed",
		Role:    admin.Operate,
		Command: "breaker close NAME",
		Do:      func(x *admin.Request) (any, error) { return d.forceBreaker(x, breaker.ForcedClosed) },
	}, {
		Route: "POST /breakers/:breaker/auto", Words: "let breaker :breaker go by its own rules",
		Role:    admin.Operate,
		Command: "breaker auto NAME",
		Do:      func(x *admin.Request) (any, error) { return d.forceBreaker(x, breaker.Auto) },
	}}
}

// listEndpoints lists those of an account or, without one, those of all accounts that fail or are
// switched off, the worst first.
func (d *Delivery) listEndpoints(x *admin.Request) (any, error) {
	id, err := x.AccountIfNamed(x.Query("account"))
	if err != nil {
		return nil, err
	}
	var list []httpapi.Endpoint
	if id != "" {
		for _, e := range d.Endpoints().ForAccount(id) {
			list = append(list, forOperators(e))
		}
		_, err := d.cfg.Group.Access.Account(id)
		return admin.ListOf(list, err)
	}
	_, sick := d.Endpoints().Count()
	for _, e := range sick {
		v := forOperators(e)
		v.URL = ""
		list = append(list, v)
	}
	slices.SortFunc(list, func(x, y httpapi.Endpoint) int {
		return cmp.Or(
			cmp.Compare(x.State, y.State), // the states' names happen to be in this order
			x.Since.Compare(y.Since.Time),
			cmp.Compare(x.ID, y.ID),
		)
	})
	return admin.ListOf(list, nil)
}

func forOperators(e *endpoint.Endpoint) httpapi.Endpoint {
	v := httpapi.EndpointOf(e)
	v.Account = message.AccountID(e.Account).Name().String()
	return v
}

func (d *Delivery) changeEndpoint(x *admin.Request, body httpapi.PatchEndpoint) (any, error) {
	e, err := d.Endpoints().Change(x.Context(), body.Command(x.Param("endpoint"), ""))
	if err != nil {
		return nil, err
	}
	return forOperators(e), nil
}

// switchEndpoint switches an endpoint on or off. Its account can't undo that it is off.
func (d *Delivery) switchEndpoint(x *admin.Request, off bool) (any, error) {
	e, err := d.Endpoints().Switch(x.Context(), endpoint.SetDisabled{ID: x.Param("endpoint"), Disabled: off})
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

// Breakers lists those that this node knows, ascending by name. Those of the channels and the
// database are listed even before their first call.
func (d *Delivery) Breakers() []breaker.Status {
	known := map[string]breaker.Status{}
	for _, name := range breaker.BuiltinNames {
		known[name] = breaker.Status{Name: name, State: breaker.StateClosed}
	}
	for _, s := range d.cfg.Group.Gates.Statuses() {
		if d.formerDatabase(s.Name) {
			continue
		}
		if s.Fatal {
			s.Reason = "The channel has stopped: " + s.Reason
		}
		known[s.Name] = s
	}
	return slices.SortedFunc(maps.Values(known), func(x, y breaker.Status) int {
		return strings.Compare(x.Name, y.Name)
	})
}

// formerDatabase reports whether a service is the database, although none is configured any more:
// its breaker has no effect.
func (d *Delivery) formerDatabase(service string) bool {
	return service == sink.DatabaseBreakerName && d.cfg.Current().UsesEmbeddedStore()
}

// BreakerChecks returns the breakers for /readyz. degraded is true if one is open, except for those
// of webhook hosts.
func (d *Delivery) BreakerChecks() (checks map[string]admin.BreakerCheck, degraded bool) {
	checks = make(map[string]admin.BreakerCheck, len(breaker.BuiltinNames))
	for name, s := range d.cfg.Group.Gates.WorstStatuses() {
		if d.formerDatabase(name) {
			s = breaker.Status{Name: name, State: breaker.StateClosed}
		}
		checks[name] = admin.BreakerCheck{State: string(s.State)}
		degraded = degraded || s.Name == name && s.State != breaker.StateClosed
	}
	return checks, degraded
}

func (d *Delivery) forceBreaker(x *admin.Request, position breaker.Mode) (any, error) {
	name := x.Param("breaker")
	if d.formerDatabase(name) && position != breaker.Auto {
		return nil, problem.New(problem.Invalid,
			"there is no database: messages go to the embedded store, which no breaker stops")
	}
	if err := d.cfg.Group.ForceBreaker(x.Context(), name, position, x.Actor()); err != nil {
		return nil, err
	}
	return d.cfg.Group.Gates.Status(name), nil
}
