package simulation

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
)

const (
	platformPrefix      = "partner-" // sorts between the other accounts' names
	platformReceiver    = "platform" // gets the callbacks of a platform's account that has no URL
	endpointsPerAccount = 3
	// meanOperationInterval is the mean time between two operations of an account.
	meanOperationInterval = 250 * time.Millisecond
	// largeQuota is the per_day of an account without featureQuota.
	largeQuota = 100_000
	// breakerRecoveryTime is circuit_breaker.recovery_time in a swarm.
	breakerRecoveryTime = 2 * time.Second
)

// swarm is a workload in which each account uses its own random subset of Forebay's features. See
// "Swarm Testing" by Groce and others, 2012: a feature that is always on can hide another's faults.
type swarm struct {
	cluster  *testCluster
	plan     *swarmPlan
	vendors  *vendors
	client   *http.Client
	accounts []*swarmAccount

	secretFiles struct{ token, appSecret, firebaseKey, bounces string }
	platformKey string
	replyURL    string // of routeSMS

	// busy holds the names of what somebody is changing; see exclusively.
	busy sync.Map
	// secrets holds the newest signing secret of each account and endpoint, and of the platform.
	secrets sync.Map
}

// swarmAccount is an account while the swarm runs.
type swarmAccount struct {
	*accountPlan
	vendors          *vendors
	liveKey, testKey string

	planning       sync.Mutex // guards the next two fields while the workload runs
	messageCount   int
	recentMessages []*plannedMessage

	mu        sync.Mutex
	endpoints [endpointsPerAccount]endpoint
}

func (a *swarmAccount) endpoint(slot int) endpoint {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.endpoints[slot]
}

func (a *accountPlan) quota() int {
	if a.has(featureQuota) {
		return dailyQuota
	}
	return largeQuota
}

// callbackReceiver returns where the account's callbacks go by default, or "" if nowhere.
func (a *accountPlan) callbackReceiver() string {
	switch {
	case a.has(featureCallbacks):
		return a.name
	case a.has(featurePlatformKey):
		return platformReceiver
	default:
		return ""
	}
}

// startSwarm starts the stand-ins and the nodes, and creates the accounts of the plan.
func startSwarm(c *testCluster, plan *swarmPlan) *swarm {
	s := &swarm{cluster: c, plan: plan, vendors: startVendors(c, plan), client: sim.Client(c.t)}
	s.record(func(h *swarmHistory) { h.plan, h.nodeCount = plan, len(c.nodeIDs) })
	s.secretFiles.token = c.writeSecret(fakes.WhatsAppToken)
	s.secretFiles.appSecret = c.writeSecret(fakes.WhatsAppAppSecret)
	s.secretFiles.firebaseKey = c.writeSecret(
		fakes.FirebaseKeyFile("http://"+s.vendors.addresses[service(routePush)], fakes.FirebaseKeyID))
	s.secretFiles.bounces = c.writeSecret(bounceSecret)

	c.configureNodes()
	c.must("write the settings", c.WriteDropIn(s.settings(c.random, "")))
	c.Start(c.nodeIDs...)
	c.awaitHealthy()

	operator := s.newActor(nil, c.random)
	s.platformKey = operator.createKey("", cluster.CreateKeyRequest{
		IsPlatformKey: true, AccountPrefix: platformPrefix, CallbackURL: s.vendors.callbackURL(platformReceiver),
	})
	operator.readSecret(platformReceiver)
	var provider struct {
		ReplyURL string `json:"reply_url"`
	}
	c.must("read the reply URL", operator.administer("GET /providers/"+string(routeSMS), nil, &provider))
	s.replyURL = provider.ReplyURL

	for _, account := range plan.accounts {
		a := s.newActor(&swarmAccount{accountPlan: account, vendors: s.vendors}, c.random)
		s.accounts = append(s.accounts, a.account)
		a.createAccount(account.callbackReceiver())
		a.readSecret(account.name)
		a.setOwnToken()
		for slot := range endpointsPerAccount {
			a.addEndpoint(slot)
		}
	}
	time.Sleep(propagationDelay)
	return s
}

func (s *swarm) record(change func(h *swarmHistory)) {
	s.cluster.recorder.update(func(h *runHistory) { change(&h.swarm) })
}

// settings returns the nodes' configuration. The limits that no rule depends on are random, and
// smsPath is the path in the SMS providers' URLs.
func (s *swarm) settings(random *rand.Rand, smsPath string) string {
	type object = map[string]any
	reports := object{"rules": []object{
		{"pointer": "/status", "values": []reportStatus{reportSent}, "outcome": "sent"},
		{"pointer": "/status", "values": []reportStatus{reportDelivered}, "outcome": "delivered"},
		{"pointer": "/status", "values": []reportStatus{reportFailed}, "outcome": "failed"},
		{"pointer": "/status", "values": []reportStatus{reportOptedOut}, "outcome": "opted_out"},
	}}
	origin := func(provider route) string { return "http://" + s.vendors.addresses[service(provider)] }
	loopback := []string{"127.0.0.0/8"}

	providers := map[route]object{}
	for _, provider := range []route{routeSMS, routePrimary, routeSpare, routeOnce, routeOwn} {
		const fields = `"id": {{json .ID}}, "to": {{json .To}}, "text": {{json .Body}}`
		providers[provider] = object{
			"channel": "sms", "url": origin(provider) + "/" + smsPath, "allow_cidrs": loopback,
			"token_file": s.secretFiles.token,
			"body":       "{ " + fields + " }",
			"rules": []object{
				{"status": "2xx", "outcome": "sent"},
				{"status": smsStatuses[responseTemporary], "outcome": "retry"},
				{"status": smsStatuses[responsePermanent], "outcome": "failed"},
				{"status": smsStatuses[responseOptedOut], "outcome": "opted_out"},
				{"status": smsStatuses[responseUnsubscribed], "outcome": "suppress"},
			},
		}
		if provider.hasReports() {
			providers[provider]["body"] = "{ " + fields + `, "report_url": {{json .ReportURL}} }`
			providers[provider]["reports"] = reports
		}
	}

	providers[routeSMS]["replies"] = object{
		"id_pointer": "/id", "from_pointer": "/from", "text_pointer": "/text",
		"stop": []string{"STOP"}, "start": []string{"START"},
	}
	providers[routePrimary]["fallback"] = routeSpare
	providers[routeOnce]["unknown_outcome"] = "fail"
	providers[routeOwn]["account_settings"] = []string{"token"}
	delete(providers[routeOwn], "token_file")

	providers[routeWhatsApp] = object{
		"channel": "whatsapp", "base_url": origin(routeWhatsApp), "phone_number_id": fakes.WhatsAppNumberID,
		"access_token_file": s.secretFiles.token, "app_secret_file": s.secretFiles.appSecret,
	}
	if account := s.plan.replyAccount(); account != nil {
		providers[routeSMS]["reply_account"] = account.name
		providers[routeWhatsApp]["reply_account"] = account.name
	}
	providers[routePush] = object{
		"preset": "fcm", "url": origin(routePush) + "/v1/projects/northwind/messages:send", "allow_cidrs": loopback,
		"service_account_file": s.secretFiles.firebaseKey, "headers": object{"Message-Id": "{{.ID}}"},
	}
	host, port, _ := net.SplitHostPort(s.vendors.addresses[service(routeEmail)])
	providers[routeEmail] = object{
		"channel": "email", "host": host, "port": port, "tls": "none", "from": "shop@example.org",
	}
	if s.plan.hasVendorQueue(routeSMS) {
		maps.Copy(providers[routeSMS], object{
			"preset": "twilio", "username": "AC0123", "from": "+15017122661",
			"headers": object{"Content-Type": "application/json"},
		})
	}
	for name, provider := range providers {
		if rate := s.plan.rateOf(name); rate > 0 {
			provider["per_second"] = rate
		}
	}

	return string(mustMarshal(object{
		"http":      object{"public_url": "http://127.0.0.1"},
		"providers": providers,
		"channels":  object{"bounces": object{"secret_file": s.secretFiles.bounces}},
		"buffer": object{
			"batch_size": pick(random, []int{1, 3, 1000}), "capacity": pick(random, []any{"auto", 100}),
			"backpressure_threshold": "auto",
		},
		"delivery": object{
			"base_delay": s.plan.baseDelay.String(), "max_delay": s.plan.maxDelay.String(),
			"default_ttl": defaultTTL.String(), "max_attempts": s.plan.maxAttempts,
		},
		"circuit_breaker": object{
			"recovery_time": breakerRecoveryTime.String(), "failure_threshold": s.plan.breakerThreshold,
		},
	}))
}

// run lets the accounts work for the given time, and injects the faults meanwhile. It then heals
// the stand-ins, waits until nothing is pending, and returns the history.
func (s *swarm) run(duration time.Duration, faults []fault, nodeLoss fault) *runHistory {
	c := s.cluster
	stopWorkload := s.startWorkload()
	for _, f := range faults {
		time.Sleep(duration / time.Duration(len(faults)+1))
		c.injectAndRecover(f)
	}
	time.Sleep(duration/time.Duration(len(faults)+1) - lastOutageLead)

	endOutage := s.beginLastOutage()
	backlog := s.plan.backlog
	if backlog != nil && backlog.isEarly {
		s.submitBacklog()
	}
	time.Sleep(lastOutageLead)
	losesNode := s.plan.losesNode && !c.isSingleNode()
	if losesNode {
		c.injectAndRecover(nodeLoss)
	}
	stopWorkload()
	if s.plan.deletionPolicy != "" && !losesNode { // a deletion needs all nodes
		s.newActor(s.accounts[len(s.accounts)-1], c.random).replaceAccount()
	}

	endOutage()
	s.vendors.isHealthy.Store(true)
	s.record(func(h *swarmHistory) { h.healedAt = time.Now() })
	if backlog != nil && !backlog.isEarly {
		s.submitBacklog()
	}
	s.awaitSettled()

	for _, account := range s.accounts {
		s.newActor(account, c.random).recoverAllEndpoints()
	}
	c.awaitSweeps()
	s.awaitSettled()

	for _, account := range s.accounts {
		state := s.newActor(account, c.random).readFinalState()
		s.record(func(h *swarmHistory) { h.finalStates = append(h.finalStates, state) })
	}
	missingCount := c.countMissingMessages()
	h := c.recorder.finalHistory()
	h.reportedMissingSeqCount = missingCount
	return h
}

// lastOutageLead is how long the workload goes on after the last outage has begun.
const lastOutageLead = 3 * time.Second

// beginLastOutage fails the service of the backlog or a random one, so that the healing finds
// messages that wait for a retry or a circuit breaker.
func (s *swarm) beginLastOutage() (end func()) {
	target, r := s.pickService(s.cluster.random)
	if backlog := s.plan.backlog; backlog != nil && backlog.isEarly {
		target, r = s.plan.accounts[0].serviceOf(backlog.route), backlog.route
	}

	if s.plan.lastOutage == "" || !r.expresses(s.plan.lastOutage) {
		return func() {}
	}
	return s.vendors.beginOutage(target, s.plan.lastOutage)
}

// pickService returns a service that an account uses, and the route to it.
func (s *swarm) pickService(random *rand.Rand) (service, route) {
	account := pick(random, s.plan.accounts)
	if r := pick(random, account.routes); r != routeArchive && chance(random, 0.85) {
		return account.serviceOf(r), r
	}
	return callbackHost(cmp.Or(account.callbackReceiver(), account.name)), routeCallback
}

func (s *swarm) submitBacklog() {
	a := s.newActor(s.accounts[0], s.cluster.random)
	a.account.planning.Lock()
	messages := a.account.planBacklog(a.random, s.plan.backlog.route)
	a.account.planning.Unlock()

	s.recordPlanned(messages)
	a.sendBatch(messages)
}

// startWorkload starts each account's operations, and the services' outages. The returned function
// stops them, and waits for the operations that have begun.
func (s *swarm) startWorkload() (stop func()) {
	ctx, cancel := context.WithCancel(s.cluster.t.Context())
	var running sync.WaitGroup

	for i, account := range s.accounts {
		random := rand.New(rand.NewPCG(s.cluster.seed, uint64(20+i)))
		running.Go(func() {
			for sleep(ctx, time.Duration(random.ExpFloat64()*float64(meanOperationInterval))) {
				running.Go(s.planOperation(account, random))
			}
		})
	}
	if s.plan.hasOutages {
		operator := s.newActor(nil, rand.New(rand.NewPCG(s.cluster.seed, 6)))
		running.Go(func() {
			for sleep(ctx, randomDuration(operator.random, time.Second, 6*time.Second)) {
				operator.causeOutage()
			}
		})
	}

	stop = func() {
		cancel()
		running.Wait()
	}
	s.cluster.t.Cleanup(stop)
	return stop
}

// planOperation chooses an account's next operation and its messages, and returns the function
// that performs it. The choices depend on nothing but random.
func (s *swarm) planOperation(account *swarmAccount, random *rand.Rand) (perform func()) {
	account.planning.Lock()
	defer account.planning.Unlock()

	a := s.newActor(account, random)
	o := pickOperation(a.random, account.operations)
	if len(account.recentMessages) == 0 {
		o = sendOperation
	}
	s.record(func(h *swarmHistory) { h.operationCount++ })

	if o.planMessages == nil {
		recent := account.recentMessages
		m := recent[max(0, len(recent)-1-a.random.IntN(pick(a.random, []int{1, 4, 20})))]
		return func() {
			<-m.submitted
			o.perform(a, []*plannedMessage{m})
		}
	}

	messages := o.planMessages(account, a.random)
	account.recentMessages = append(account.recentMessages, messages[:min(len(messages), 6)]...)
	s.recordPlanned(messages)
	return func() { o.perform(a, messages) }
}

// recordPlanned makes messages known to the stand-ins and the checker.
func (s *swarm) recordPlanned(messages []*plannedMessage) {
	s.record(func(h *swarmHistory) {
		for _, m := range messages {
			h.messages[m.text] = m
			if m.fallback != nil {
				h.messages[m.fallback.text] = m.fallback
			}
		}
	})
}

// exclusively calls change, unless somebody else is changing the same thing. That keeps the order
// of a setting's changes known.
func (s *swarm) exclusively(name string, change func()) {
	if _, isBusy := s.busy.LoadOrStore(name, true); !isBusy {
		defer s.busy.Delete(name)
		change()
	}
}

// awaitSettled waits until no message, callback or report is pending. After a timeout, the checker
// reports the messages that still are.
func (s *swarm) awaitSettled() {
	// Lists are expensive, and a callback follows its message's last status after a moment.
	const pause, quietPolls = 2 * time.Second, 2

	count := 0
	pollUntil(func() bool {
		count++
		if s.vendors.pendingReports.Load() > 0 || slices.ContainsFunc(s.accounts, s.hasPendingMessages) {
			count = 0
		}
		if count < quietPolls {
			time.Sleep(pause)
		}
		return count == quietPolls
	})
}

func (s *swarm) hasPendingMessages(account *swarmAccount) bool {
	var deletion accountDeletion
	var lastRequestAt time.Time
	s.record(func(h *swarmHistory) {
		deletion = h.deletion
		for _, r := range h.requests {
			if r.account.name == deletion.account {
				lastRequestAt = r.start
			}
		}
	})
	if deletion.account == account.name {
		// No list shows a deleted account's messages, so wait until their requests have ceased.
		return time.Since(latest(deletion.end, lastRequestAt)) < 2*defaultTTL
	}

	a := s.newActor(account, s.cluster.random)
	for _, status := range []string{"queued", "scheduled", "sending"} {
		for _, channel := range []string{"", "webhook"} {
			if len(a.list(url.Values{"status": {status}, "channel": {channel}}.Encode())) > 0 {
				return true
			}
		}
	}
	return false
}

// readFinalState asks the API about the account's messages in every way that it offers.
func (a *actor) readFinalState() accountState {
	state := accountState{
		account: a.account.accountPlan, lookups: map[string]messageView{},
		lists: map[string][]messageView{"": a.list("")}, counts: map[string]tally{}, usage: tally{},
	}

	state.messages = slices.Clone(state.lists[""])
	for _, m := range a.list("channel=webhook") {
		if m.Event != "" && !m.isCallback() {
			state.messages = append(state.messages, m)
		}
	}

	for _, m := range state.lists[""] {
		var view messageView
		if a.insist("GET /v1/messages/"+m.ID, nil).decode(&view) {
			state.lookups[m.ID] = view
		}
		if m.ClientRef != "" && state.counts[m.ClientRef] == nil {
			state.counts[m.ClientRef] = a.readTally("GET /v1/messages/counts?client_ref=" + m.ClientRef)
		}
	}
	for _, m := range state.messages {
		for _, query := range filtersOf(m) {
			if state.lists[query] == nil {
				state.lists[query] = a.list(query)
			}
		}
	}
	state.usage = a.readTally("GET /v1/usage")

	var limits struct {
		Remaining struct {
			Day int `json:"day"`
		} `json:"remaining"`
	}
	a.insist("GET /v1/limits", nil).decode(&limits)
	state.usedQuota = a.account.quota() - limits.Remaining.Day

	var suppressions struct {
		Data []suppressionView `json:"data"`
	}
	a.insist("GET /v1/suppressions?limit=100", nil).decode(&suppressions)
	state.suppressions = suppressions.Data

	var testWebhooks struct {
		Data []messageView `json:"data"`
	}
	a.insist("GET /v1/messages?channel=webhook&limit=100", nil, a.testKeyHeaders()...).decode(&testWebhooks)
	state.testWebhooks = testWebhooks.Data
	return state
}

// filtersOf returns the queries whose lists must contain m.
func filtersOf(m messageView) []string {
	filters := []string{"status=" + m.Status}
	if m.Event != "" {
		return filters
	}

	filters = append(filters, "")
	if m.ClientRef != "" {
		filters = append(filters, "client_ref="+m.ClientRef)
	}
	return filters
}

// list returns all pages of a list of messages. Call it only while the cluster is healthy.
func (a *actor) list(query string) []messageView {
	messages := []messageView{}
	for cursor := ""; ; {
		var page struct {
			Data       []messageView `json:"data"`
			NextCursor string        `json:"next_cursor"`
		}
		response := a.insist(fmt.Sprint("GET /v1/messages?limit=100&cursor=", url.QueryEscape(cursor), "&", query), nil)
		if !response.decode(&page) {
			a.cluster.t.Fatalf("%s: %d %s", response.route, response.status, response.body)
		}

		messages = append(messages, page.Data...)
		if cursor = page.NextCursor; cursor == "" {
			return messages
		}
	}
}

// unusedFallback stands for the status of a message that counts under unused_fallbacks.
const unusedFallback = "unused fallback"

func (a *actor) readTally(route string) tally {
	type row struct {
		Channel string `json:"channel"`
		Status  string `json:"status"`
		Count   int    `json:"count"`
	}
	var body struct {
		Data            []row `json:"data"`
		UnusedFallbacks []row `json:"unused_fallbacks"`
	}
	a.insist(route, nil).decode(&body)

	counts := tally{}
	for _, r := range body.Data {
		counts.add(r.Channel, r.Status, r.Count)
	}
	for _, r := range body.UnusedFallbacks {
		counts.add(r.Channel, unusedFallback, r.Count)
	}
	return counts
}
