package delivery

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/access"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate"
	"forebay/raftstate/breaker"
	"forebay/raftstate/endpoint"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// Admin implements this package's admin operations.
type Admin struct {
	Router  *Router
	Service *Service
	Cluster *raftstate.Node
	// ChannelStats returns the statistics shown in the node's status.
	ChannelStats func() []dispatch.ChannelStats
}

// Operations returns the admin API operations for endpoints, webhook receivers, providers and
// circuit breakers.
func (a Admin) Operations() []admin.Operation {
	return slices.Concat(a.endpointOperations(), a.webhookReceiverAdminOperations(),
		a.providerOperations(), a.breakerOperations())
}

func (a Admin) endpointOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /endpoints", Summary: "list endpoints",
		MinRole: admin.RoleViewer,
		Query:   access.Inputs{"account": access.AnyRole},
		Command: "endpoint list [ACCOUNT]",
		Handle:  a.listEndpoints,
	}, {
		Route: "PATCH /endpoints/:endpoint", Summary: "change endpoint :endpoint",
		MinRole: admin.RoleAdmin,
		Body:    access.Inputs{"url description types headers ordered": access.AdminRole},
		Headers: access.Inputs{"Idempotency-Key": access.AnyRole},
		Command: "endpoint set ID",
		Handle:  admin.WithJSONBody(a.updateEndpoint),
	}, {
		Route: "POST /endpoints/:endpoint/enable", Summary: "enable endpoint :endpoint",
		MinRole: admin.RoleOperator,
		Headers: access.Inputs{"Idempotency-Key": access.AnyRole},
		Command: "endpoint enable ID",
		Handle:  a.setEndpointDisabled(false),
	}, {
		Route: "POST /endpoints/:endpoint/disable", Summary: "disable endpoint :endpoint",
		MinRole: admin.RoleOperator,
		Headers: access.Inputs{"Idempotency-Key": access.AnyRole},
		Command: "endpoint disable ID",
		Handle:  a.setEndpointDisabled(true),
	}, {
		Route: routeLatestAttempts, Summary: "return the latest attempts to endpoints",
		HandleOnNode: admin.NodeHandlerWithBody(
			func(_ context.Context, _ admin.NodeRequest, ids []string) ([]endpoint.Attempt, error) {
				return a.Service.localAttempts(ids), nil
			}),
	}}
}

func (a Admin) providerOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /providers", Summary: "list the providers",
		MinRole: admin.RoleViewer,
		Command: "provider list",
		Handle:  func(*admin.Request) (any, error) { return admin.NewListResponse(a.Providers(), nil) },
	}, {
		Route: "GET /providers/:provider", Summary: "show provider :provider",
		MinRole: admin.RoleViewer,
		Command: "provider show NAME",
		Handle:  a.showProvider,
	}, {
		Route: "POST /providers/:provider/test", Summary: "send a test message through provider :provider",
		MinRole: admin.RoleOperator,
		Body:    access.Inputs{"to": access.OperatorRole | access.AdminRole},
		Command: "provider test NAME",
		Handle: admin.WithJSONBody(func(req *admin.Request, body ProviderTestRequest) (any, error) {
			return a.TestProvider(req, req.Param("provider"), body.To)
		}),
	}, {
		Route: "POST /providers/:provider/revoke-reply-url", Summary: "revoke the reply URL of provider :provider",
		MinRole: admin.RoleAdmin,
		Command: "provider revoke-reply-url NAME",
		Handle:  a.revokeReplyURL,
	}, {
		Route: routePollTestReports, Summary: "return the reports about a provider test",
		HandleOnNode: admin.NodeHandlerWithBody(a.pollLocalTestReports),
	}, {
		Route: routeReadArrivals, Summary: "count the messages that have arrived or failed",
		HandleOnNode: admin.NodeHandlerWithBody(
			func(_ context.Context, _ admin.NodeRequest, keys []arrivalKey) ([]arrivals, error) {
				return a.Service.Health.read(keys), nil
			}),
	}}
}

func (a Admin) breakerOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /breakers", Summary: "list the breakers",
		MinRole: admin.RoleViewer,
		Command: "breaker list",
		Handle:  func(*admin.Request) (any, error) { return admin.NewListResponse(a.Service.Breakers(), nil) },
	}, {
		Route: "POST /breakers/:breaker/open", Summary: "force breaker :breaker open",
		MinRole: admin.RoleOperator,
		Command: "breaker open NAME",
		Handle:  func(req *admin.Request) (any, error) { return a.forceBreaker(req, breaker.ForcedOpen) },
	}, {
		Route: "POST /breakers/:breaker/close", Summary: "force breaker :breaker closed",
		MinRole: admin.RoleOperator,
		Command: "breaker close NAME",
		Handle:  func(req *admin.Request) (any, error) { return a.forceBreaker(req, breaker.ForcedClosed) },
	}, {
		Route: "POST /breakers/:breaker/auto", Summary: "return breaker :breaker to automatic mode",
		MinRole: admin.RoleOperator,
		Command: "breaker auto NAME",
		Handle:  func(req *admin.Request) (any, error) { return a.forceBreaker(req, breaker.NoOverride) },
	}}
}

// listEndpoints lists the endpoints of one account. If the request names no account, it instead
// lists every endpoint of any account that is disabled or failing. The disabled endpoints then come
// before the failing ones. Within each of the two groups, the endpoint that has been failing
// longest comes first.
func (a Admin) listEndpoints(req *admin.Request) (any, error) {
	id, err := req.ResolveOptionalAccount(req.Query("account"))
	if err != nil {
		return nil, err
	}
	var list []httpapi.EndpointView
	if id != "" {
		list = a.endpointViewsForCaller(req, a.Router.Endpoints().EndpointsOf(id)...)
		_, err := a.Cluster.Access.Account(id)
		return admin.NewListResponse(list, err)
	}
	_, unhealthy := a.Router.Endpoints().CountAndListUnhealthy()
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

// endpointViewsForCaller is like operatorEndpointView, but includes the latest attempts, and the
// full URLs if the caller may read secrets.
func (a Admin) endpointViewsForCaller(
	req *admin.Request, endpoints ...*endpoint.Endpoint,
) (views []httpapi.EndpointView) {
	attempts := a.Service.LatestAttempts(req.Context(), endpoints...)
	for i, e := range endpoints {
		v := operatorEndpointView(e)
		v.SetHealth(e.Health, attempts[i])
		if req.AuthorizeSecretRead() {
			// The URL stays empty while its key is missing.
			v.URL, _ = a.Cluster.Encryption.Keyring.Decrypt(e.URL.Text())
		}
		views = append(views, v)
	}
	return views
}

func (a Admin) updateEndpoint(req *admin.Request, body httpapi.PatchEndpointRequest) (any, error) {
	return a.changeEndpoint(req, endpoint.Change{Update: body.ToCommand(req.Param("endpoint"), "")})
}

// setEndpointDisabled returns the handler that enables or disables an endpoint on behalf of an
// operator. The account cannot re-enable an endpoint that an operator has disabled.
func (a Admin) setEndpointDisabled(disabled bool) func(*admin.Request) (any, error) {
	return func(req *admin.Request) (any, error) {
		cmd := endpoint.SetDisabled{ID: req.Param("endpoint"), Disabled: disabled}
		return a.changeEndpoint(req, endpoint.Change{SetDisabled: &cmd})
	}
}

// changeEndpoint applies an operator's change, at most once for each Idempotency-Key.
func (a Admin) changeEndpoint(req *admin.Request, c endpoint.Change) (any, error) {
	key, p := httpapi.ParseIdempotencyKey(req.HTTP.Header)
	if p != nil {
		return nil, p
	}
	result, err := a.Router.Endpoints().Apply(req.Context(), c.WithIdempotencyKey("", key, time.Now()))
	if err != nil {
		return nil, err
	}
	if result.Replayed {
		req.SetHeader("Idempotent-Replayed", "true")
	}
	return a.endpointViewsForCaller(req, result.Endpoint)[0], nil
}

func (a Admin) forceBreaker(req *admin.Request, mode breaker.OverrideMode) (any, error) {
	name := req.Param("breaker")
	if a.Service.isInapplicableDatabaseBreaker(name) && mode != breaker.NoOverride {
		return nil, problem.New(problem.Invalid,
			"no database is configured: messages go to the embedded store, which has no circuit "+
				"breaker")
	}
	if err := a.Cluster.ForceBreaker(req.Context(), name, mode, req.Actor()); err != nil {
		return nil, err
	}
	return a.Cluster.Breakers.Status(name), nil
}

// ProviderStatus is the response to GET /providers/PROVIDER.
type ProviderStatus struct {
	// From identifies the sender. It is an email address, a WhatsApp phone number ID, or an HTTP
	// provider's "from" setting. If an HTTP provider has no "from" setting, From is the origin of
	// the provider's URL, or "each account's own" if the provider takes account settings.
	From string `json:"from"`
	// The provider that takes over while this one is down.
	Fallback string `json:"fallback,omitzero"`
	// AccountSettings lists the settings that each account supplies.
	AccountSettings []string `json:"account_settings,omitempty"`
	// ReplyURL is where an HTTP provider must pass on replies. It is a secret, and is set only for
	// an admin who asks for a single provider.
	ReplyURL string `json:"reply_url,omitzero"`
	dispatch.ChannelStats
}

// Providers returns the status of every configured provider, sorted by name.
func (a Admin) Providers() (list []ProviderStatus) {
	providers, statsByName := a.Router.ActiveChannels.Load().providers, map[string]dispatch.ChannelStats{}
	for _, stats := range a.ChannelStats() {
		statsByName[stats.Name] = stats
	}
	for _, name := range slices.Sorted(maps.Keys(providers)) {
		p := providers[name]
		defaultSender := p.HTTP.Origin()
		if p.IsPerAccount() {
			defaultSender = "each account's own"
		}
		sender := cmp.Or(p.Email.From, p.WhatsApp.PhoneNumberID, p.HTTP.From, defaultSender)
		stats := statsByName[name]
		stats.Name, stats.Channel = name, p.Channel // a newly added provider has no statistics yet
		list = append(list, ProviderStatus{From: sender, Fallback: p.Fallback,
			AccountSettings: p.AccountSettings, ChannelStats: stats})
	}
	return list
}

// Provider returns the status of one provider, or a problem.NotFound error.
func (a Admin) Provider(name string) (ProviderStatus, error) {
	for _, p := range a.Providers() {
		if p.Name == name {
			return p, nil
		}
	}
	return ProviderStatus{}, unknownProviderProblem(name)
}

func (a Admin) showProvider(req *admin.Request) (any, error) {
	p, err := a.Provider(req.Param("provider"))
	if url := a.Router.replyURL(p.Name, ""); url != "" && req.AuthorizeSecretRead() {
		p.ReplyURL = url
	}
	return p, err
}

func unknownProviderProblem(name string) error {
	return problem.New(problem.NotFound,
		"there is no provider "+name+"; run `forebay provider list` to see the providers")
}

// ProviderTestRequest is the body of POST /providers/PROVIDER/test.
type ProviderTestRequest struct {
	To string `json:"to"`
}

// ProviderTestResponse is the response to POST /providers/PROVIDER/test.
type ProviderTestResponse struct {
	Provider    string `json:"provider"`
	ProviderID  string `json:"provider_id,omitzero"`
	ChannelCode string `json:"channel_code,omitzero"`
	// Response is the start of the provider's response, without secrets. WhatsApp has none.
	Response string `json:"response,omitzero"`
	// Status is "delivered" if the provider has reported that, and "sent" if it has only accepted
	// the message.
	Status string `json:"status"`
}

// TestProvider sends a test message directly through a provider, bypassing the queue, and waits for
// the report if it has requested one. It returns a problem.Invalid error if the message is not
// sent, is reported as failed or, on WhatsApp, is not reported as delivered. A circuit breaker that
// failures have opened does not stop the test, whose purpose is to diagnose such failures. A
// breaker that an operator has forced open does stop the test.
func (a Admin) TestProvider(
	req *admin.Request, name, to string,
) (resp ProviderTestResponse, err error) {
	provider, err := a.Provider(name)
	if err != nil {
		return resp, err
	}
	if len(provider.AccountSettings) > 0 {
		return resp, problem.New(problem.Invalid, "each account has its own settings for this "+
			"provider; to test them, send a message with the account's API key")
	}

	delivery := &sink.Delivery{Record: message.Record{ID: message.RandomID(time.Now(), a.Router.cfg.Node,
		message.Normal),
		Message: message.Message{To: message.TrimAddress(to), Subject: "Test of provider " + name,
			Body: "This is a test message from the provider " + name + "."}}}
	delivery.Record.Channel, _ = message.ParseChannel(provider.Channel)
	delivery.IsProviderTest = true

	channel := a.Router.ActiveChannels.Load().enabledByName[name]
	if channel == nil {
		return resp, problem.New(problem.Invalid,
			"the provider cannot be used right now; `forebay status` shows why")
	}
	if a.Cluster.Breakers.IsForcedOpenByName(name) {
		return resp, problem.New(problem.Invalid,
			"the provider's circuit breaker was forced open by an operator; see `forebay breaker "+
				"list`")
	}
	if f := channel.Validate(&delivery.Record.Message); f != nil {
		return resp, problem.New(problem.Invalid, f.Message)
	}

	id, awaitsReport := delivery.Record.ID, a.Router.ActiveChannels.Load().hasDeliveryReports(name)
	if awaitsReport {
		a.pollTestReports(req, id) // start watching, because a report can precede the response
	}

	timeout := a.Router.cfg.Settings.RunningConfig().CircuitBreaker.Timeout
	ctx, cancel := context.WithTimeout(req.Context(), timeout)
	defer cancel()
	sendResult, err := channel.Send(ctx, delivery) //nolint:forbidigo // no account is involved
	if err != nil {
		return resp, problem.New(problem.Invalid, "the message was not sent: "+err.Error())
	}

	var reports testReports
	if awaitsReport {
		if reports, err = a.awaitTestReports(req, id); err != nil {
			return resp, err
		}
	}
	status, err := reports.status(delivery.Record.Channel)
	if err != nil {
		return resp, err
	}

	return ProviderTestResponse{Provider: name, ProviderID: message.UnprefixedProviderID(sendResult.ProviderID),
		ChannelCode: sendResult.ChannelCode, Status: status.String(),
		Response: sink.SummarizeResponse(sendResult.ResponseExcerpt)}, nil
}

func (a Admin) webhookReceiverAdminOperations() []admin.Operation {
	return []admin.Operation{{
		Route: routeRetryReceiver, Summary: "retry the messages waiting for :receiver now",
		MinRole: admin.RoleOperator,
		Handle:  a.handleRetryFailingReceiver,
		HandleOnNode: admin.NewNodeHandler(func(
			_ context.Context, q admin.NodeRequest,
		) (bool, error) {
			return a.Service.scheduleLocalRetryForReceiver(q.Params["receiver"]), nil
		}),
	}}
}

// RetryReceiverResponse is the response to POST /receivers/RECEIVER/retry.
type RetryReceiverResponse struct {
	// NodeErrors has one entry for each node that could not retry its messages for this receiver.
	// The entry names the node and the reason.
	NodeErrors []string `json:"unreachable_nodes,omitempty"`
}

// handleRetryFailingReceiver makes all nodes immediately retry the messages that are waiting for a
// failing webhook receiver (see webhook.FailingReceiver).
func (a Admin) handleRetryFailingReceiver(req *admin.Request) (any, error) {
	host, _ := a.Router.ResolveBreakerService(sink.ParseRoute(req.Param("receiver")))
	status := a.Cluster.Breakers.Status(host)
	if status.ForcedState == breaker.ForcedOpen {
		return nil, problem.New(problem.Invalid,
			"the receiver's circuit breaker was forced open by an operator; see `forebay breaker "+
				"list`")
	}
	knownOnNodes, nodeErrs := admin.CallAllNodes[bool](req)
	if !slices.Contains(knownOnNodes, true) {
		return nil, problem.New(problem.NotFound,
			"no failing receiver has this name; /status.json lists them in webhooks.backlog")
	}
	var err error
	if status.State != breaker.StateClosed {
		err = a.Cluster.ForceBreaker(req.Context(), host, breaker.NoOverride, req.Actor())
	}
	return RetryReceiverResponse{NodeErrors: admin.NodeErrorStrings(nodeErrs)}, err
}
