package simulation

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"hash/fnv"
	"io"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/emersion/go-smtp"
	"github.com/go-json-experiment/json"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
)

// response is what a stand-in does with a request. There is one for each class of the response
// tables in the manual.
type response string

const (
	// With these three, the message goes out.
	responseAccepted       response = "accepted"
	responseLost           response = "accepted, without a response"
	responseGatewayTimeout response = "accepted, with a 504"

	responseServerError  response = "server error"
	responseTemporary    response = "temporary failure"
	responseThrottled    response = "throttled"
	responseUnclassified response = "unclassified failure"
	responsePermanent    response = "permanent failure"
	responseOptedOut     response = "opted out"
	responseUnsubscribed response = "unsubscribed" // matches a suppress rule
	responseUnauthorized response = "login rejected"
	responseRefused      response = "connection refused"
)

var (
	// singleFailures happen to single messages, and outageFailures to everything for a while.
	singleFailures = []response{
		responseLost, responseGatewayTimeout, responseServerError, responseTemporary, responseThrottled,
		responseUnclassified, responsePermanent, responseOptedOut, responseUnsubscribed,
	}
	outageFailures = append([]response{responseUnauthorized, responseRefused}, singleFailures...)
	// transientFailures are those after which a message is normally retried.
	transientFailures = []response{
		responseRefused, responseLost, responseServerError, responseTemporary, responseThrottled,
	}
)

func (r response) goesOut() bool {
	return r == responseAccepted || r == responseLost || r == responseGatewayTimeout
}

func (r response) isPermanent() bool {
	return r == responsePermanent || r == responseOptedOut || r == responseUnsubscribed
}

const (
	// throttleDelay is the Retry-After of responseThrottled.
	throttleDelay = time.Second
	// largeWorkerCount is how many requests a stand-in handles at once, unless the plan makes it small.
	largeWorkerCount = 16
	// bounceSecret authenticates the reports about emails.
	bounceSecret = "the secret of the relay's webhook"
)

// These tables say how each kind of stand-in expresses a response. See also expresses.
var (
	smsStatuses = map[response]int{ // see the providers' rules in swarmSettings
		responseTemporary: 409, responseThrottled: 429, responseUnclassified: 400, responsePermanent: 422,
		responseOptedOut: 403, responseUnsubscribed: 451, responseUnauthorized: 401,
	}
	webhookStatuses = map[response]int{responseTemporary: 404, responseThrottled: 429, responsePermanent: 410}
	// https://developers.facebook.com/docs/whatsapp/cloud-api/support/error-codes
	metaCodes = map[response]int{
		responseTemporary: 131000, responseThrottled: 130429, responseUnclassified: 131042,
		responsePermanent: 131026, responseOptedOut: 131050, responseUnauthorized: 190,
	}
	firebaseErrors = map[response]string{ // see fakes.Firebase
		responseThrottled: "device-quota", responseUnclassified: "not-found", responsePermanent: "unregistered",
		responseUnauthorized: "no-role",
	}
	smtpReplies = map[response]*smtp.SMTPError{ // RFC 3463
		responseTemporary:    {Code: 451, EnhancedCode: smtp.EnhancedCode{4, 3, 0}, Message: "try again later"},
		responseThrottled:    {Code: 451, EnhancedCode: smtp.EnhancedCode{4, 3, 0}, Message: "too many messages"},
		responseUnclassified: {Code: 554, EnhancedCode: smtp.EnhancedCode{5, 7, 1}, Message: "not allowed"},
		responsePermanent:    {Code: 554, EnhancedCode: smtp.EnhancedCode{5, 6, 0}, Message: "malformed content"},
	}
)

// expresses reports whether the route's stand-in has a way to give the response.
func (r route) expresses(response response) bool {
	switch {
	case response == responseLost, response == responseRefused:
		return true
	case r == routeEmail:
		return smtpReplies[response] != nil
	case response == responseServerError:
		return true
	case r.isWebhook(), r == routeCallback:
		// Any response of a receiver but 2xx means that it has not taken the webhook.
		return webhookStatuses[response] != 0
	case response == responseGatewayTimeout:
		return true
	case r == routeWhatsApp:
		return metaCodes[response] != 0
	case r == routePush:
		return firebaseErrors[response] != ""
	default:
		return smsStatuses[response] != 0
	}
}

// reportStatus is what a delivery report says.
type reportStatus string

const (
	reportSent         reportStatus = "sent"
	reportDelivered    reportStatus = "delivered"
	reportRead         reportStatus = "read"              // only WhatsApp
	reportFailed       reportStatus = "failed"            // for an email, a bounce
	reportOptedOut     reportStatus = "opted_out"         // for an email, a complaint
	reportTemporary    reportStatus = "temporary failure" // only WhatsApp, and Forebay retries the message
	reportUnsubscribed reportStatus = "unsubscribed"      // the recipient has used an email's link
)

// failureReports gives the report with the same meaning as a response.
var failureReports = map[response]reportStatus{
	responsePermanent: reportFailed, responseOptedOut: reportOptedOut, responseTemporary: reportTemporary,
}

// vendors stands in for everything that a swarm sends to: SMS vendors, Meta, Firebase, a mail
// relay, a file server, and the receivers of webhooks and callbacks. It records each request.
type vendors struct {
	cluster  *testCluster
	plan     *swarmPlan
	client   *http.Client
	firebase fakes.Firebase

	addresses map[service]string // host and port

	reporting      sync.WaitGroup
	pendingReports atomic.Int64
	isHealthy      atomic.Bool // if set, every request is accepted

	mu            sync.Mutex
	stopFuncs     map[service]func()
	outages       map[service]response
	busyUntil     map[service][]time.Time // by worker
	requestCounts map[string]int          // by text and destination
}

func startVendors(c *testCluster, plan *swarmPlan) *vendors {
	v := &vendors{
		cluster: c, plan: plan, client: sim.Client(c.t), addresses: map[service]string{},
		stopFuncs: map[service]func(){}, outages: map[service]response{},
		busyUntil: map[service][]time.Time{}, requestCounts: map[string]int{},
	}
	c.t.Cleanup(v.reporting.Wait)

	for _, s := range slices.Sorted(maps.Keys(plan.responseTimes)) {
		listener := sim.Listen(c.t)
		v.addresses[s] = listener.Addr().String()
		v.busyUntil[s] = make([]time.Time, plan.workersOf(s))
		v.start(s, listener)
	}
	return v
}

func (v *vendors) record(change func(h *swarmHistory)) {
	v.cluster.recorder.update(func(h *runHistory) { change(&h.swarm) })
}

// url returns a URL on a host.
func (v *vendors) url(host service, path string) string {
	_, port, _ := net.SplitHostPort(v.addresses[host])
	return fmt.Sprintf("http://%s:%s%s", host, port, path)
}

func (v *vendors) callbackURL(receiver string) string {
	return v.url(callbackHost(receiver), "/callbacks/"+receiver)
}

// webhookURL returns a URL on the account's own host. Any text may be appended to it.
func (v *vendors) webhookURL(account, endpoint string) string {
	return v.url(webhookHost(account), "/webhooks/"+endpoint+"/")
}

func (v *vendors) start(s service, listener net.Listener) {
	var server interface {
		Serve(net.Listener) error
		Close() error
	} = &http.Server{Handler: v.handlerOf(s)}
	if route(s) == routeEmail {
		server = v.newRelay()
	}

	go func() { _ = server.Serve(listener) }() // it returns an error when it is closed
	stop := func() {
		_ = server.Close()
		_ = listener.Close() // in case Serve has not started yet
	}
	v.cluster.t.Cleanup(stop)

	v.mu.Lock()
	defer v.mu.Unlock()
	v.stopFuncs[s] = stop
}

func (v *vendors) handlerOf(s service) http.Handler {
	switch provider := route(s); {
	case provider == routeWhatsApp:
		return http.HandlerFunc(v.serveWhatsApp)
	case provider == routePush:
		return http.HandlerFunc(v.servePush)
	case provider.isSMS():
		return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) { v.serveSMS(w, req, provider) })
	}

	host := http.NewServeMux()
	host.HandleFunc("POST /callbacks/{receiver...}", v.serveCallback)
	host.HandleFunc("POST /webhooks/{endpoint}/", v.serveWebhook)
	host.HandleFunc("GET /files/{text}/{name}", v.serveFile)
	return host
}

// beginOutage makes a service give the same response to everything, until end is called. It does
// nothing if the service already has an outage.
func (v *vendors) beginOutage(s service, failure response) (end func()) {
	v.mu.Lock()
	hasOutage := v.outages[s] != ""
	v.outages[s] = cmp.Or(v.outages[s], failure)
	stop := v.stopFuncs[s]
	v.mu.Unlock()
	if hasOutage {
		return func() {}
	}

	start := time.Now()
	if failure == responseRefused {
		stop() // which also interrupts the requests in flight
	}

	return func() {
		if failure == responseRefused {
			v.listenAgain(s)
		}
		v.record(func(h *swarmHistory) { h.outages = append(h.outages, outage{since(start), s, failure}) })

		v.mu.Lock()
		defer v.mu.Unlock()
		delete(v.outages, s)
	}
}

func (v *vendors) listenAgain(s service) {
	listener, err := v.cluster.network.Host(sim.ServerHost).Listen("tcp", v.addresses[s])
	if err != nil {
		v.cluster.t.Errorf("listen again as %s: %v", s, err)
		return
	}
	v.start(s, listener)
}

// receive records a request for a planned message, chooses the response, and waits for as long as
// the response takes. If the message goes out, it also schedules the reports, unless postReport is
// nil. It returns the completed record.
func (v *vendors) receive(
	ctx context.Context, r vendorRequest, postReport func(reportStatus, uint16) bool,
) vendorRequest {
	r.text = strings.TrimSpace(r.text) // see changedFields
	v.record(func(h *swarmHistory) { r.message = h.messages[r.text] })
	if r.message == nil {
		return vendorRequest{response: responseLost} // the connection broke before the body was complete
	}
	r.account = r.message.account
	r.service = cmp.Or(r.service, service(r.route))

	delay, random := v.admit(&r, r.account.failures)
	var index int
	v.record(func(h *swarmHistory) {
		index = len(h.requests)
		h.requests = append(h.requests, r)
	})
	if r.response.goesOut() && postReport != nil {
		v.scheduleReports(random, r, delay, postReport)
	}

	r.await(ctx, delay)
	v.record(func(h *swarmHistory) { h.requests[index] = r })
	return r
}

// await waits until the response is ready, or the connection has ended.
func (r *vendorRequest) await(ctx context.Context, delay time.Duration) {
	r.isInterrupted = !sleep(ctx, delay)
	r.end = time.Now()
}

// admit sets the start of a request and its response, which may be one of failures. It returns how
// long the response takes, and the source of further choices. The choices depend only on the seed
// and on how often the destination has seen the message, unless the service has an outage.
func (v *vendors) admit(r *vendorRequest, failures []response) (time.Duration, *rand.Rand) {
	v.mu.Lock()
	defer v.mu.Unlock()

	key := fmt.Sprint(r.text, " ", r.service, " ", r.endpoint)
	v.requestCounts[key]++
	hash := fnv.New64()
	fmt.Fprint(hash, key, v.requestCounts[key])
	random := rand.New(rand.NewPCG(v.cluster.seed, hash.Sum64()))

	r.start = time.Now()
	r.response = v.chooseResponse(random, *r, v.requestCounts[key], failures)
	r.retryAfter = chooseRetryAfter(random, *r)

	// The request gets the worker that is free first.
	workers := v.busyUntil[r.service]
	slices.SortFunc(workers, time.Time.Compare)
	workers[0] = latest(workers[0], r.start).Add(v.chooseResponseTime(random, *r))
	return workers[0].Sub(r.start), random
}

// chooseResponse returns the response to the count-th request for a message.
func (v *vendors) chooseResponse(random *rand.Rand, r vendorRequest, count int, failures []response) response {
	if outage := v.outages[r.service]; outage != "" && outage != responseRefused {
		return outage
	}
	if v.isHealthy.Load() {
		return responseAccepted
	}
	if r.message != nil && r.message.hasLongUsedReference && count == 1 {
		return responseTemporary
	}
	if r.message != nil && r.message.firstResponse != "" && count == 1 {
		return r.message.firstResponse
	}
	if len(failures) == 0 || count > 3 || chance(random, 0.6) {
		return responseAccepted
	}

	failure := pick(random, failures)
	disablesEndpoint := r.route.isWebhook() && failure == responsePermanent
	if !r.route.expresses(failure) || (disablesEndpoint && chance(random, 0.9)) {
		return responseAccepted
	}
	return failure
}

func chooseRetryAfter(random *rand.Rand, r vendorRequest) time.Duration {
	isToReceiver := r.signature.body != nil
	switch {
	case r.response == responseThrottled && (isToReceiver || r.route.isSMS()):
		return throttleDelay
	case r.response == responseServerError && isToReceiver && r.route != routeCallback:
		return pick(random, []time.Duration{0, 10 * time.Second})
	default:
		return 0
	}
}

func (v *vendors) chooseResponseTime(random *rand.Rand, r vendorRequest) time.Duration {
	mean := v.plan.responseTimes[r.service]
	switch m := r.message; {
	case m == nil || m.isBacklog:
	case m.hasLongUsedReference:
		return 2 * time.Second
	case m.account.has(featureSlow) && chance(random, 0.25):
		return mean + randomDuration(random, 300*time.Millisecond, 2*time.Second)
	}
	return randomDuration(random, mean/2, mean*3/2)
}

// reactionOf returns what happens after an email has gone out, if anything.
func reactionOf(m *plannedMessage) reportStatus {
	switch address := m.recipients[0]; {
	case strings.HasPrefix(address, "stale"), isFullAddress(address):
		return reportFailed
	case strings.HasPrefix(address, "angry"):
		return reportOptedOut
	case strings.HasPrefix(address, "weary") && m.fields.Unsubscribe:
		return reportUnsubscribed
	default:
		return ""
	}
}

func (v *vendors) scheduleReports(
	random *rand.Rand, r vendorRequest, responseDelay time.Duration, post func(reportStatus, uint16) bool,
) {
	endings := []reportStatus{reportDelivered, reportDelivered, ""} // many networks never report
	for _, failure := range r.message.account.failures {
		status := failureReports[failure]
		if status != "" && (status != reportTemporary || r.route == routeWhatsApp) {
			endings = append(endings, status)
		}
	}
	ending := pick(random, endings)
	if r.route == routeEmail {
		ending = reactionOf(r.message)
	}

	isOdd := r.message.account.has(featureOddReports)
	statuses := []reportStatus{ending}
	if isOdd {
		statuses = subset(random, []reportStatus{reportSent, ending, ending}, 0.8)
	}
	if r.route == routeEmail {
		statuses = filter(statuses, func(status reportStatus) bool { return status != reportSent })
	}
	if r.route == routeWhatsApp && ending == reportDelivered && chance(random, 0.5) {
		statuses = append(statuses, reportRead)
	}

	for _, status := range statuses {
		delay := responseDelay + randomDuration(random, 100*time.Millisecond, 2*time.Second)
		if isOdd {
			delay = pick(random, []time.Duration{0, responseDelay, delay, randomDuration(random, 0, 8*time.Second)})
		}
		if status != "" {
			report := deliveryReport{messageID: r.id, message: r.message, status: status}
			v.reportAfter(delay, report, pick(random, v.cluster.nodeIDs), post)
		}
	}
}

// reportAfter posts a report after a delay, and repeats it until a node acknowledges it.
func (v *vendors) reportAfter(
	delay time.Duration, report deliveryReport, node uint16, post func(reportStatus, uint16) bool,
) {
	ctx := v.cluster.t.Context()
	v.pendingReports.Add(1)
	v.reporting.Go(func() {
		defer v.pendingReports.Add(-1)
		sleep(ctx, delay)

		report.start = time.Now()
		for !post(report.status, node) && sleep(ctx, time.Second) {
			node = node%uint16(len(v.cluster.nodeIDs)) + 1
		}
		report.end = time.Now()

		v.record(func(h *swarmHistory) { h.reports = append(h.reports, report) })
	})
}

// post sends a report or a reply to a node, and reports whether the node has acknowledged it. Only
// the path and the query of publicURL matter.
func (v *vendors) post(node uint16, publicURL string, body []byte) bool {
	return v.postContent(node, publicURL, "application/json", body)/100 == 2
}

// postContent returns the status of the response, or 0. The request has every vendor's credentials.
func (v *vendors) postContent(node uint16, publicURL, contentType string, body []byte) (status int) {
	ctx, cancel := context.WithTimeout(v.cluster.t.Context(), requestTimeout)
	defer cancel()

	target, _ := url.Parse(publicURL)
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost,
		"http://"+apiAddress(node)+target.RequestURI(), bytes.NewReader(body))
	req.Header.Set("Content-Type", contentType)
	req.Header.Set("X-Hub-Signature-256", fakes.HubSignature(fakes.WhatsAppAppSecret, body))
	req.SetBasicAuth("relay", bounceSecret)

	resp, err := v.client.Do(req)
	if err != nil {
		return 0
	}
	defer resp.Body.Close()
	return resp.StatusCode
}

// writeGatewayFailure writes the responses that look the same from every HTTP stand-in, and reports
// whether r is one of them.
func writeGatewayFailure(w http.ResponseWriter, r response) bool {
	switch r {
	case responseLost:
		panic(http.ErrAbortHandler)
	case responseGatewayTimeout:
		w.WriteHeader(http.StatusGatewayTimeout)
	case responseServerError:
		w.WriteHeader(http.StatusServiceUnavailable)
	default:
		return false
	}
	return true
}

func writeStatus(w http.ResponseWriter, r vendorRequest, statuses map[response]int) {
	if r.retryAfter > 0 {
		w.Header().Set("Retry-After", fmt.Sprint(r.retryAfter.Seconds()))
	}
	if !writeGatewayFailure(w, r.response) && r.response != responseAccepted {
		w.WriteHeader(statuses[r.response])
	}
}

// readWebhook returns what webhooks and callbacks have in common.
func readWebhook(req *http.Request) vendorRequest {
	body, _ := io.ReadAll(req.Body) // the callers reject an incomplete body
	host, _, _ := net.SplitHostPort(req.Host)
	return vendorRequest{
		service: service(host), id: req.Header.Get("webhook-id"), url: "http://" + req.Host + req.URL.Path,
		signature: signature{req.Header.Get("webhook-signature"), req.Header.Get("webhook-timestamp"), body},
	}
}

func (v *vendors) serveCallback(w http.ResponseWriter, req *http.Request) {
	callback := receivedCallback{vendorRequest: readWebhook(req)}
	if json.Unmarshal(callback.signature.body, &callback.callbackBody) != nil {
		panic(http.ErrAbortHandler)
	}

	r := &callback.vendorRequest
	r.route, r.endpoint = routeCallback, req.PathValue("receiver")
	r.text = fmt.Sprint(callback.Type, callback.Data.Metadata, callback.Data.To, callback.Data.ReplyID)
	var failures []response
	for _, account := range v.plan.accounts {
		if account.name == callback.Account {
			r.account = account
		}
	}
	if r.account != nil && r.account.has(featureFlakyApp) {
		failures = filter(transientFailures, func(f response) bool { return f != responseRefused })
	}

	delay, _ := v.admit(r, failures)
	var index int
	v.record(func(h *swarmHistory) {
		index = len(h.callbacks)
		h.callbacks = append(h.callbacks, callback)
	})

	r.await(req.Context(), delay)
	v.record(func(h *swarmHistory) { h.callbacks[index] = callback })
	writeStatus(w, *r, webhookStatuses)
}

func (v *vendors) serveWebhook(w http.ResponseWriter, req *http.Request) {
	r := readWebhook(req)
	var body struct {
		Text string `json:"text"`
	}
	_ = json.Unmarshal(r.signature.body, &body) // receive rejects an empty text

	r.route, r.text, r.endpoint = routeURL, body.Text, req.PathValue("endpoint")
	writeStatus(w, v.receive(req.Context(), r, nil), webhookStatuses)
}

// fileContent returns the content of an email's file. It fits on one line of base64.
func fileContent(text, name string) string { return name + " of " + text }

func (v *vendors) serveFile(w http.ResponseWriter, req *http.Request) {
	r := vendorRequest{service: fileServer, route: routeURL, text: req.PathValue("text")}
	v.record(func(h *swarmHistory) { r.message = h.messages[r.text] })
	r.account = r.message.account

	delay, _ := v.admit(&r, filter(r.account.failures, func(f response) bool { return f == responseServerError }))
	r.await(req.Context(), delay)
	v.record(func(h *swarmHistory) { h.downloads = append(h.downloads, r) })

	if !writeGatewayFailure(w, r.response) {
		fmt.Fprint(w, fileContent(r.text, req.PathValue("name")))
	}
}

func (v *vendors) serveSMS(w http.ResponseWriter, req *http.Request, provider route) {
	var body struct {
		ID        string `json:"id"`
		To        string `json:"to"`
		Text      string `json:"text"`
		ReportURL string `json:"report_url"`
	}
	_ = json.UnmarshalRead(req.Body, &body) // receive rejects an empty text

	var postReport func(reportStatus, uint16) bool
	if body.ReportURL != "" {
		postReport = func(status reportStatus, node uint16) bool {
			return v.post(node, body.ReportURL, fmt.Appendf(nil, `{"status": %q}`, status))
		}
	}

	r := vendorRequest{
		route: provider, id: body.ID, text: body.Text, recipients: []string{body.To},
		segmentCount: countSegments(body.Text),
		url:          req.URL.Path, token: strings.TrimPrefix(req.Header.Get("Authorization"), "Bearer "),
	}
	writeStatus(w, v.receive(req.Context(), r, postReport), smsStatuses)
}

// serveWhatsApp follows https://developers.facebook.com/docs/whatsapp/cloud-api/reference/messages.
func (v *vendors) serveWhatsApp(w http.ResponseWriter, req *http.Request) {
	var body struct {
		To   string `json:"to"`
		Text struct {
			Body string `json:"body"`
		} `json:"text"`
		CallbackData string `json:"biz_opaque_callback_data"` // the message ID, a dot and a signature
	}
	_ = json.UnmarshalRead(req.Body, &body) // receive rejects an empty text
	id, _, _ := strings.Cut(body.CallbackData, ".")
	providerID := fmt.Sprint("wamid.", rand.Uint64())

	postReport := func(status reportStatus, node uint16) bool {
		update := map[string]any{
			"id": providerID, "status": status, "timestamp": fmt.Sprint(time.Now().Unix()),
			"biz_opaque_callback_data": body.CallbackData,
		}
		for failure, report := range failureReports {
			if report == status {
				update["status"], update["errors"] = "failed", []map[string]int{{"code": metaCodes[failure]}}
			}
		}
		return v.post(node, "/hooks/whatsapp", fakes.WhatsAppStatusBody(update))
	}

	to := "+" + strings.TrimPrefix(body.To, "+")
	r := vendorRequest{
		route: routeWhatsApp, id: id, text: body.Text.Body, recipients: []string{to}, providerID: providerID,
	}
	switch response := v.receive(req.Context(), r, postReport).response; {
	case writeGatewayFailure(w, response):
	case response == responseAccepted:
		fmt.Fprintf(w, `{"messages": [{"id": %q}]}`, providerID)
	default:
		w.WriteHeader(http.StatusBadRequest)
		fmt.Fprintf(w, `{"error": {"code": %d, "message": %q}}`, metaCodes[response], response)
	}
}

// whatsAppReplyBody follows
// https://developers.facebook.com/docs/whatsapp/cloud-api/webhooks/payload-examples.
func whatsAppReplyBody(r reply) []byte {
	type object = map[string]any
	text := object{
		"id": r.id, "from": strings.TrimPrefix(r.phoneNumber, "+"), "timestamp": fmt.Sprint(r.sentAt.Unix()),
		"type": "text", "text": object{"body": r.text},
	}
	if r.quoted.message != nil {
		text["context"] = object{"id": r.quoted.providerID}
	}

	value := object{
		"messaging_product": "whatsapp", "metadata": object{"phone_number_id": fakes.WhatsAppNumberID},
		"messages": []object{text},
	}
	return mustMarshal(object{
		"object": "whatsapp_business_account",
		"entry":  []object{{"changes": []object{{"field": "messages", "value": value}}}},
	})
}

func (v *vendors) servePush(w http.ResponseWriter, req *http.Request) {
	if req.URL.Path == "/token" {
		v.firebase.ServeHTTP(w, req)
		return
	}

	var body struct {
		Message struct {
			Token        string `json:"token"`
			Notification struct {
				Body string `json:"body"`
			} `json:"notification"`
		} `json:"message"`
	}
	_ = json.UnmarshalRead(req.Body, &body) // receive rejects an empty text

	response := v.receive(req.Context(), vendorRequest{
		route: routePush, id: req.Header.Get("Message-Id"), text: body.Message.Notification.Body,
		recipients: []string{body.Message.Token},
	}, nil).response
	if writeGatewayFailure(w, response) {
		return
	}

	// fakes.Firebase chooses its error by the start of the device token.
	req.Body = io.NopCloser(strings.NewReader(`{"message": {"token": "` + firebaseErrors[response] + `:"}}`))
	v.firebase.ServeHTTP(w, req)
}
