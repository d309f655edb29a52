package simulation

import (
	"bytes"
	"context"
	"fmt"
	"hash/fnv"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"net/mail"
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
)

func (r response) goesOut() bool {
	return r == responseAccepted || r == responseLost || r == responseGatewayTimeout
}

func (r response) isPermanent() bool {
	return r == responsePermanent || r == responseOptedOut || r == responseUnsubscribed
}

// throttleDelay is the Retry-After of responseThrottled.
const throttleDelay = time.Second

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
	case response == responseLost:
		return true
	case r == routeEmail:
		return smtpReplies[response] != nil
	case response == responseServerError:
		return true
	case r.isWebhook():
		// Any response of a receiver but 2xx means that it has not taken the webhook.
		return webhookStatuses[response] != 0
	case response == responseGatewayTimeout, response == responseRefused:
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
	reportSent      reportStatus = "sent"
	reportDelivered reportStatus = "delivered"
	reportRead      reportStatus = "read" // only WhatsApp
	reportFailed    reportStatus = "failed"
	reportOptedOut  reportStatus = "opted_out"
	reportTemporary reportStatus = "temporary failure" // only WhatsApp, and Forebay retries the message
)

// failureReports gives the report with the same meaning as a response.
var failureReports = map[response]reportStatus{
	responsePermanent: reportFailed, responseOptedOut: reportOptedOut, responseTemporary: reportTemporary,
}

// vendors stands in for everything that a swarm sends to: SMS vendors, Meta, Firebase, a mail
// relay, and the receivers of webhooks and callbacks. It records each request.
type vendors struct {
	cluster  *testCluster
	client   *http.Client
	firebase fakes.Firebase

	receiverPort string
	addresses    map[route]string // host and port by provider

	reporting      sync.WaitGroup
	pendingReports atomic.Int64
	isHealthy      atomic.Bool // if set, every request is accepted

	mu            sync.Mutex
	servers       map[route]*http.Server
	outages       map[route]response
	requestCounts map[string]int // by text and destination
}

func startVendors(c *testCluster) *vendors {
	v := &vendors{
		cluster: c, client: sim.Client(c.t), addresses: map[route]string{}, servers: map[route]*http.Server{},
		outages: map[route]response{}, requestCounts: map[string]int{},
	}
	c.t.Cleanup(v.reporting.Wait)

	receiver := http.NewServeMux()
	receiver.HandleFunc("POST /callbacks/{receiver...}", v.serveCallback)
	receiver.HandleFunc("POST /webhooks/{endpoint}/", v.serveWebhook)
	_, v.receiverPort, _ = net.SplitHostPort(sim.NewServer(c.t, receiver).Listener.Addr().String())

	for _, provider := range append([]route{routeSpare}, providerRoutes...) {
		listener := sim.Listen(c.t)
		v.addresses[provider] = listener.Addr().String()
		if provider == routeEmail {
			v.startRelay(listener)
		} else {
			v.startProvider(provider, listener)
		}
	}
	return v
}

func (v *vendors) callbackURL(receiver string) string {
	return fmt.Sprintf("http://application.test:%s/callbacks/%s", v.receiverPort, receiver)
}

// webhookURL returns a URL on the account's own host. Any text may be appended to it.
func (v *vendors) webhookURL(account, endpoint string) string {
	return fmt.Sprintf("http://%s.test:%s/webhooks/%s/", account, v.receiverPort, endpoint)
}

func (v *vendors) startProvider(provider route, listener net.Listener) {
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		switch provider {
		case routeWhatsApp:
			v.serveWhatsApp(w, req)
		case routePush:
			v.servePush(w, req)
		default:
			v.serveSMS(w, req, provider)
		}
	})}
	go func() { _ = server.Serve(listener) }() // it returns an error when it is closed
	v.cluster.t.Cleanup(func() { _ = server.Close() })

	v.mu.Lock()
	defer v.mu.Unlock()
	v.servers[provider] = server
}

// failFor makes a provider give the same response to everything for a while.
func (v *vendors) failFor(provider route, failure response, duration time.Duration) {
	v.mu.Lock()
	v.outages[provider] = failure
	server := v.servers[provider]
	v.mu.Unlock()
	if failure == responseRefused {
		_ = server.Close() // which also interrupts the requests in flight
	}

	time.Sleep(duration)

	v.mu.Lock()
	delete(v.outages, provider)
	v.mu.Unlock()
	if failure == responseRefused {
		listener, err := v.cluster.network.Host(sim.ServerHost).Listen("tcp", v.addresses[provider])
		if err != nil {
			v.cluster.t.Errorf("listen again as the provider %s: %v", provider, err)
			return
		}
		v.startProvider(provider, listener)
	}
}

// receive records a request, chooses the response, and waits for as long as the response takes. If
// the message goes out, it also schedules the reports, unless postReport is nil.
func (v *vendors) receive(ctx context.Context, r vendorRequest, postReport func(reportStatus, uint16) bool) response {
	v.cluster.recorder.update(func(h *runHistory) { r.message = h.swarm.messages[r.text] })
	if r.message == nil {
		return responseLost // the connection broke before the body was complete
	}

	var random *rand.Rand
	r.start = time.Now()
	r.response, random = v.chooseResponse(r)
	delay := 10 * time.Millisecond
	if r.message.account.has(featureSlow) && chance(random, 0.25) {
		delay = randomDuration(random, 300*time.Millisecond, 2*time.Second)
	}
	if r.message.hasLongUsedReference {
		delay = 2 * time.Second
	}

	var index int
	v.cluster.recorder.update(func(h *runHistory) {
		index = len(h.swarm.requests)
		h.swarm.requests = append(h.swarm.requests, r)
	})
	if r.response.goesOut() && postReport != nil {
		v.scheduleReports(random, r, delay, postReport)
	}

	isInterrupted := !sleep(ctx, delay)
	v.cluster.recorder.update(func(h *runHistory) {
		h.swarm.requests[index].end = time.Now()
		h.swarm.requests[index].isInterrupted = isInterrupted
	})
	return r.response
}

// chooseResponse returns the response to a request, and the source of further choices. Both depend
// only on the seed and on how often the destination has seen the message, unless it has an outage.
func (v *vendors) chooseResponse(r vendorRequest) (response, *rand.Rand) {
	v.mu.Lock()
	defer v.mu.Unlock()

	key := fmt.Sprint(r.text, " ", r.route, " ", r.endpoint)
	v.requestCounts[key]++
	hash := fnv.New64()
	fmt.Fprint(hash, key, v.requestCounts[key])
	random := rand.New(rand.NewPCG(v.cluster.seed, hash.Sum64()))

	if outage := v.outages[r.route]; outage != "" && outage != responseRefused {
		return outage, random
	}
	if r.message.hasLongUsedReference && v.requestCounts[key] == 1 {
		return responseTemporary, random
	}
	if len(r.message.account.failures) == 0 || v.isHealthy.Load() || v.requestCounts[key] > 3 || chance(random, 0.6) {
		return responseAccepted, random
	}

	failure := pick(random, r.message.account.failures)
	disablesEndpoint := r.route.isWebhook() && failure == responsePermanent
	if !r.route.expresses(failure) || (disablesEndpoint && chance(random, 0.9)) {
		return responseAccepted, random
	}
	return failure, random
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

	isOdd := r.message.account.has(featureOddReports)
	statuses := []reportStatus{ending}
	if isOdd {
		statuses = subset(random, []reportStatus{reportSent, ending, ending}, 0.8)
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
			v.reportAfter(delay, deliveryReport{messageID: r.id, status: status}, pick(random, v.cluster.nodeIDs), post)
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

		v.cluster.recorder.update(func(h *runHistory) { h.swarm.reports = append(h.swarm.reports, report) })
	})
}

// post sends a report or a reply to a node, and reports whether the node has acknowledged it. Only
// the path and the query of publicURL matter.
func (v *vendors) post(node uint16, publicURL string, body []byte) bool {
	ctx, cancel := context.WithTimeout(v.cluster.t.Context(), requestTimeout)
	defer cancel()

	target, _ := url.Parse(publicURL)
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost,
		"http://"+apiAddress(node)+target.RequestURI(), bytes.NewReader(body))
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("X-Hub-Signature-256", fakes.HubSignature(fakes.WhatsAppAppSecret, body))

	resp, err := v.client.Do(req)
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	return resp.StatusCode/100 == 2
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

func writeStatus(w http.ResponseWriter, r response, statuses map[response]int) {
	if writeGatewayFailure(w, r) || r == responseAccepted {
		return
	}
	if r == responseThrottled {
		w.Header().Set("Retry-After", fmt.Sprint(throttleDelay.Seconds()))
	}
	w.WriteHeader(statuses[r])
}

func (v *vendors) serveCallback(_ http.ResponseWriter, req *http.Request) {
	callback := receivedCallback{at: time.Now(), receiver: req.PathValue("receiver")}
	if json.UnmarshalRead(req.Body, &callback) != nil {
		return // a notification of another shape
	}
	if strings.HasPrefix(callback.Type, "message.") && !callback.Data.Test {
		v.cluster.recorder.update(func(h *runHistory) { h.swarm.callbacks = append(h.swarm.callbacks, callback) })
	}
}

func (v *vendors) serveWebhook(w http.ResponseWriter, req *http.Request) {
	var body struct {
		Text string `json:"text"`
	}
	_ = json.UnmarshalRead(req.Body, &body) // receive rejects an empty text

	r := vendorRequest{
		route: routeURL, id: req.Header.Get("webhook-id"), text: body.Text,
		endpoint: req.PathValue("endpoint"), url: "http://" + req.Host + req.URL.Path,
	}
	writeStatus(w, v.receive(req.Context(), r, nil), webhookStatuses)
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
		url: req.URL.Path, token: strings.TrimPrefix(req.Header.Get("Authorization"), "Bearer "),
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
	r := vendorRequest{route: routeWhatsApp, id: id, text: body.Text.Body, recipients: []string{to}}
	switch response := v.receive(req.Context(), r, postReport); {
	case writeGatewayFailure(w, response):
	case response == responseAccepted:
		fmt.Fprintf(w, `{"messages": [{"id": %q}]}`, providerID)
	default:
		w.WriteHeader(http.StatusBadRequest)
		fmt.Fprintf(w, `{"error": {"code": %d, "message": %q}}`, metaCodes[response], response)
	}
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
	}, nil)
	if writeGatewayFailure(w, response) {
		return
	}

	// fakes.Firebase chooses its error by the start of the device token.
	req.Body = io.NopCloser(strings.NewReader(`{"message": {"token": "` + firebaseErrors[response] + `:"}}`))
	v.firebase.ServeHTTP(w, req)
}

func (v *vendors) startRelay(listener net.Listener) {
	server := smtp.NewServer(smtp.BackendFunc(func(conn *smtp.Conn) (smtp.Session, error) {
		return &relaySession{vendors: v, conn: conn}, nil
	}))
	server.ErrorLog = log.New(io.Discard, "", 0) // it logs each connection that a fault breaks
	go func() { _ = server.Serve(listener) }()   // it returns an error when it is closed
	v.cluster.t.Cleanup(func() {
		_ = server.Close()
		_ = listener.Close() // in case Serve has not started yet
	})
}

// relaySession is a connection to the mail relay.
type relaySession struct {
	vendors    *vendors
	conn       *smtp.Conn
	recipients []string
}

func (s *relaySession) Mail(string, *smtp.MailOptions) error { return nil }
func (s *relaySession) Reset()                               { s.recipients = nil }
func (s *relaySession) Logout() error                        { return nil }

func (s *relaySession) Rcpt(address string, _ *smtp.RcptOptions) error {
	switch {
	case strings.HasPrefix(address, "gone"):
		return &smtp.SMTPError{Code: 550, EnhancedCode: smtp.EnhancedCode{5, 1, 1}, Message: "no such user"}
	case strings.HasPrefix(address, "busy") && time.Now().Unix()%6 < 3:
		return &smtp.SMTPError{Code: 452, EnhancedCode: smtp.EnhancedCode{4, 2, 2}, Message: "mailbox full"}
	}
	s.recipients = append(s.recipients, address)
	return nil
}

func (s *relaySession) Data(data io.Reader) error {
	content, err := io.ReadAll(data)
	if err != nil {
		return err
	}
	email, err := mail.ReadMessage(bytes.NewReader(content))
	if err != nil {
		return err
	}
	id, _, _ := strings.Cut(strings.TrimPrefix(email.Header.Get("Message-ID"), "<"), "@")

	response := s.vendors.receive(s.vendors.cluster.t.Context(), vendorRequest{
		route: routeEmail, id: id, text: email.Header.Get("Subject"), recipients: slices.Clone(s.recipients),
	}, nil)
	switch response {
	case responseAccepted:
		return nil
	case responseLost:
		return s.conn.Conn().Close()
	default:
		return smtpReplies[response]
	}
}
