package alerting

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

const mainProvider, fallbackProvider = "main", "spare"

// request is an attempt to send a message, as a provider sees it.
type request struct {
	*submission
	provider string
	// progress runs from 0 to 1 while the situation lasts.
	progress float64
	// rng depends only on the seed, the message and the number of the attempt. A change of the rules
	// therefore does not change what happens to other messages.
	rng *rand.Rand
}

func (r *request) chance(p float64) bool { return r.rng.Float64() < p }

// about returns an exponentially distributed duration.
func about(rng *rand.Rand, mean time.Duration) time.Duration {
	return time.Duration(rng.ExpFloat64() * float64(mean))
}

// response is what a provider does with a request. The zero value delivers the message.
type response struct {
	status      int
	body        string // see the rules in sink/channel/gateway/presets
	reportError string // the message is accepted, and fails with this code after reportDelay
	reportDelay time.Duration
	hasNoReport bool
}

var (
	// invalidNumber has the errors of both Twilio and Firebase.
	invalidNumber = response{status: http.StatusBadRequest,
		body: `{"code": 21211, "error": {"details": [{"fieldViolations": [{"field": "message.token"}]}]}}`}
	deadToken = response{status: http.StatusNotFound,
		body: `{"error": {"details": [{"errorCode": "UNREGISTERED"}]}}`}

	neverReported  = response{hasNoReport: true}
	refusedContent = response{status: http.StatusBadRequest}
	wrongPassword  = response{status: http.StatusUnauthorized}
	noCredit       = response{status: http.StatusPaymentRequired}
	rateLimited    = response{status: http.StatusTooManyRequests}
	serverError    = response{status: http.StatusInternalServerError}
	unavailable    = response{status: http.StatusServiceUnavailable}
)

func unreachableAfter(delay time.Duration) response {
	return response{reportError: "recipient_unreachable", reportDelay: delay}
}

func senderBlockedAfter(delay time.Duration) response {
	return response{reportError: "channel_restricted", reportDelay: delay}
}

// ordinary is the response of a provider that works. It fails 7 % of the requests.
func ordinary(r *request) response {
	switch {
	case r.chance(0.03):
		return invalidNumber
	case r.chance(0.03):
		return unreachableAfter(about(r.rng, 20*time.Second))
	case r.chance(0.01):
		return serverError
	}
	return response{}
}

// latency returns how long a provider or a receiver takes to respond.
func latency(rng *rand.Rand) time.Duration {
	return 50*time.Millisecond + about(rng, 100*time.Millisecond)
}

// serveProviders serves both providers. The URL's path names one.
func (r *run) serveProviders(w http.ResponseWriter, httpReq *http.Request) {
	req := &request{provider: strings.TrimPrefix(httpReq.URL.Path, "/")}
	req.submission, req.rng = r.beginAttempt(r.textOf(httpReq))
	time.Sleep(latency(req.rng))
	req.progress = r.progress()
	respond := ordinary
	switch {
	case req.isInBatch && r.situation.batch.respond != nil:
		respond = r.situation.batch.respond
	case r.isActive() && req.provider == mainProvider && r.situation.main != nil:
		respond = r.situation.main
	case r.isActive() && req.provider == fallbackProvider && r.situation.fallback != nil:
		respond = r.situation.fallback
	}
	resp := respond(req)
	if resp.status != 0 {
		r.refusedRequests.Add(1)
	}
	if resp.status == 0 && !resp.hasNoReport {
		r.scheduleReport(req, resp)
	}
	w.WriteHeader(cmp.Or(resp.status, http.StatusCreated))
	accepted := `{"sid": "SM1"}`
	if r.situation.traffic == pushTraffic {
		accepted = `{"name": "projects/northwind/messages/1"}`
	}
	fmt.Fprint(w, cmp.Or(resp.body, accepted))
}

func (r *run) textOf(req *http.Request) string {
	if r.situation.traffic != pushTraffic {
		return req.PostFormValue("Body")
	}
	var push struct {
		Message struct{ Notification struct{ Body string } }
	}
	if err := json.NewDecoder(req.Body).Decode(&push); err != nil {
		r.t.Errorf("read a push: %v", err)
	}
	return push.Message.Notification.Body
}

// scheduleReport arranges the delivery report about an accepted message, if it gets one.
func (r *run) scheduleReport(req *request, resp response) {
	report := message.State{Status: message.Delivered}
	switch {
	case r.situation.traffic == pushTraffic:
		return
	case resp.reportError != "":
		failure := sink.Classification{Outcome: sink.OutcomePermanentFailure, Code: resp.reportError}
		report = message.State{Status: message.Undelivered, Error: failure.ToClientVisibleFailure()}
	case r.situation.traffic != pairTraffic || req.provider != mainProvider:
		return
	}
	r.after(time.Second+resp.reportDelay, func() {
		r.process.Load().router.RecordReport(req.provider)
		r.node.store.applyReport(req.id, report)
	})
}
