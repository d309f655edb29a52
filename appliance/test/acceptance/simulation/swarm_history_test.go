package simulation

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"
)

// swarmHistory is what the senders, the people and the stand-ins of a swarm observed. Each record's
// period runs from the request to the response.
type swarmHistory struct {
	plan      *swarmPlan
	nodeCount int
	messages  map[string]*plannedMessage // by text
	endpoints map[string]endpoint        // by name, including the deleted ones

	operationCount int
	responses      []apiResponse // of the public API, without their bodies
	submissions    []submissionAttempt
	lookups        []lookup
	cancellations  []cancellation
	resends        []resend
	recoveries     []endpointRecovery
	erasures       []erasureAttempt
	replies        []reply
	intrusions     []intrusion
	changes        []settingChange
	outages        []outage
	deletion       accountDeletion
	// healedAt is when the last fault had ended, and the stand-ins began to accept everything.
	healedAt time.Time

	requests  []vendorRequest // in order of arrival
	downloads []vendorRequest
	deferrals []time.Time // when the relay deferred a recipient, of an email that it does not know yet
	refusals  []time.Time // likewise, when it refused one for good
	reports   []deliveryReport
	callbacks []receivedCallback

	finalStates []accountState
}

func newSwarmHistory() swarmHistory {
	return swarmHistory{messages: map[string]*plannedMessage{}, endpoints: map[string]endpoint{}}
}

// clone returns a copy in which a control may replace and change records.
func (h swarmHistory) clone() swarmHistory {
	h.responses = slices.Clone(h.responses)
	h.submissions = slices.Clone(h.submissions)
	h.cancellations = slices.Clone(h.cancellations)
	h.requests = slices.Clone(h.requests)
	h.callbacks = slices.Clone(h.callbacks)

	h.finalStates = slices.Clone(h.finalStates)
	for i := range h.finalStates {
		h.finalStates[i].messages = slices.Clone(h.finalStates[i].messages)
	}
	return h
}

// messageView is the schema Message or Delivery of the public API.
type messageView struct {
	ID        string            `json:"id"`
	Channel   string            `json:"channel"`
	To        string            `json:"to"`
	Priority  string            `json:"priority"`
	ClientRef string            `json:"client_ref"`
	Metadata  map[string]string `json:"metadata"`
	Test      bool              `json:"test"`

	Status    string `json:"status"`
	Final     bool   `json:"final"`
	MaybeSent bool   `json:"maybe_sent"`
	Error     struct {
		Code string `json:"code"`
	} `json:"error"`
	Attempts []attemptView `json:"attempts"`
	LeftOut  []struct {
		Address string `json:"address"`
		Status  string `json:"status"`
	} `json:"left_out"`

	AcceptedAt  time.Time `json:"accepted_at"`
	ScheduledAt time.Time `json:"scheduled_at"`
	SentAt      time.Time `json:"sent_at"`
	DeliveredAt time.Time `json:"delivered_at"`
	FailedAt    time.Time `json:"failed_at"`
	ExpiresAt   time.Time `json:"expires_at"`

	Event       string        `json:"event"`
	Deliveries  []messageView `json:"deliveries"`
	DuplicateOf string        `json:"duplicate_of"`
	Fallback    string        `json:"fallback"`
	FallbackOf  string        `json:"fallback_of"`
	ResendOf    string        `json:"resend_of"`
}

type attemptView struct {
	At      time.Time `json:"at"`
	Outcome string    `json:"outcome"`
}

func (a attemptView) String() string { return a.Outcome }

func (m messageView) is(statuses ...string) bool { return slices.Contains(statuses, m.Status) }

func (m messageView) isPending() bool { return m.is("accepted", "scheduled", "queued", "sending") }

// statusOfLeftOut returns the status of an email's recipient who is left out, or "" for any other.
func (m messageView) statusOfLeftOut(address string) string {
	for _, recipient := range m.LeftOut {
		if recipient.Address == address {
			return recipient.Status
		}
	}
	return ""
}

// isCallback reports whether this is a callback, which lists show as a webhook.
func (m messageView) isCallback() bool {
	return m.To == "platform" || strings.Contains(m.To, "/callbacks/")
}

func (m messageView) state() string {
	return fmt.Sprintf("%s (final %v, maybe_sent %v, error %q, attempts %v, left out %v)",
		m.Status, m.Final, m.MaybeSent, m.Error.Code, m.Attempts, m.LeftOut)
}

type endpoint struct{ id, name, account string }

// apiResponse is a response of the public API.
type apiResponse struct {
	period
	route  string // the method and the path
	status int    // 0 if there was no response
	header http.Header
	body   []byte
}

func (r apiResponse) succeeded() bool { return r.status/100 == 2 }

// isRefusal reports whether the request certainly had no effect.
func (r apiResponse) isRefusal() bool { return r.status/100 == 4 && r.header.Get("Retry-After") == "" }

// submissionAttempt is one request to submit a message, or one line of a batch.
type submissionAttempt struct {
	period
	message      *plannedMessage
	isChanged    bool // the key is the message's, but the content is not
	status       int  // 0 if there was no response
	id           string
	unreplicated bool
}

// lookup is a state in which the API has shown a message.
type lookup struct {
	period
	messageView
}

// cancellation is a request to cancel one message, those with a reference, or, without either, all
// messages of an account.
type cancellation struct {
	period
	account, id, reference string
	status                 int  // 0 if there was no response, and for an account
	isAcknowledged         bool // according to the response, no further attempt starts
}

// mayBeRecorded reports whether the cancellation may be in the journal. One by reference is recorded
// before the search that finds nothing to cancel.
func (x cancellation) mayBeRecorded() bool {
	hasFoundNothing := x.status == http.StatusNotFound || x.status == http.StatusConflict
	return x.status/100 != 4 || (x.reference != "" && hasFoundNothing)
}

type resend struct {
	period
	id string // of the new message
}

// endpointRecovery is the series of requests that resends what an endpoint has missed.
type endpointRecovery struct {
	period
	endpointID string
	isLast     bool // the endpoint was enabled, and it accepts everything from now on
}

type erasureAttempt struct {
	period
	address   string
	succeeded bool
	// removesOptOuts is the request's flag. Without it, the erasure may remove only bounces.
	removesOptOuts bool
}

// reply is what a person has sent by routeSMS or WhatsApp, and a node has acknowledged.
type reply struct {
	period
	id, phoneNumber, text string
	isOnWhatsApp          bool
	sentAt                time.Time     // the same in each repeat
	quoted                vendorRequest // may be zero; only on WhatsApp
}

// route returns the provider at whose number the reply has arrived.
func (r reply) route() route {
	if r.isOnWhatsApp {
		return routeWhatsApp
	}
	return routeSMS
}

// entry returns the setting that a keyword changes for an account.
func (r reply) entry(account string) setting {
	if r.isOnWhatsApp {
		return setting{settingChatStop, account, r.phoneNumber}
	}
	return setting{settingStop, account, r.phoneNumber}
}

func (r reply) isKeyword() bool { return r.text == "STOP" || r.text == "START" }

func (h *swarmHistory) keywords() []reply { return filter(h.replies, reply.isKeyword) }

// intrusion is an attempt to reach a message with a key that must not reach it.
type intrusion struct {
	message   *plannedMessage
	what      string
	succeeded bool
}

// setting identifies something that people change while messages are under way.
type setting struct {
	name    settingName
	owner   string // an account, a provider, the platform or an endpoint's ID
	address string // only for suppressions
}

type settingName string

// A setting's value is initially empty. That of a switch is then on or empty.
const (
	on = "on"

	settingSuspended    settingName = "suspended"
	settingTokenRemoved settingName = "own token removed"
	settingBreakerOpen  settingName = "breaker forced open"
	settingSMSPath      settingName = "path in the SMS providers' URLs"
	// The value is the secrets that must sign, separated by a space. It is empty if they are unknown.
	settingSecrets settingName = "signing secrets"

	settingEndpointTypes    settingName = "types" // empty while the endpoint does not exist
	settingEndpointURL      settingName = "URL"
	settingEndpointOrdered  settingName = "ordered"
	settingEndpointDisabled settingName = "disabled"

	// An address has a switch for each reason, and one for each of the narrower scopes.
	settingManual      settingName = "manual"
	settingUnsubscribe settingName = "unsubscribe"
	settingBounce      settingName = "bounce"
	settingComplaint   settingName = "complaint"
	settingStop        settingName = "STOP"
	settingChatStop    settingName = "STOP on WhatsApp"
	settingBulkEmail   settingName = "bulk_email"
)

var suppressionSettings = []settingName{
	settingManual, settingUnsubscribe, settingBounce, settingComplaint, settingStop, settingChatStop,
	settingBulkEmail,
}

// settingChange takes effect at some point of its period, or, unless it is certain, never.
type settingChange struct {
	period
	setting   setting
	value     string
	isCertain bool
}

// outage is a period in which a stand-in gave the same response to everything.
type outage struct {
	period
	service service
	failure response
}

// accountDeletion is the deletion of an account, after which a new one gets the same name.
type accountDeletion struct {
	period
	account string // empty if none was deleted
}

// vendorRequest is a request that a stand-in has received.
type vendorRequest struct {
	period
	service    service
	route      route // the provider, routeCallback, or routeURL for every webhook
	account    *accountPlan
	id         string // the message's ID, or the webhook-id
	text       string
	message    *plannedMessage
	recipients []string
	endpoint   string // the name of a webhook's endpoint, "url", or a callback's receiver
	url        string // a webhook's URL, or the path of an SMS
	token      string // only for an SMS
	fileCount  int    // of an email's attachments that have the right content
	providerID string // only for WhatsApp
	signature  signature

	segmentCount int // of an SMS

	response      response
	retryAfter    time.Duration // the response's header, or 0
	isInterrupted bool          // the connection ended before the response
}

// signature is what the receiver of a webhook or a callback verifies.
type signature struct {
	header, timestamp string
	body              []byte
}

// gotResponse reports whether the stand-in has written one of the responses.
func (r vendorRequest) gotResponse(responses ...response) bool {
	return !r.isInterrupted && slices.Contains(responses, r.response)
}

func (r vendorRequest) lacksResponse() bool { return r.isInterrupted || r.response == responseLost }

// deliveryReport is a report that a node has acknowledged.
type deliveryReport struct {
	period
	messageID string
	message   *plannedMessage
	status    reportStatus
	// acknowledgedAt is set by the checker, which extends the period of a report that may have waited for
	// the store.
	acknowledgedAt time.Time
}

// receivedCallback is a request with a callback of any type, which its receiver may have rejected.
type receivedCallback struct {
	vendorRequest
	callbackBody
}

type callbackBody struct {
	Type      string    `json:"type"`
	Timestamp time.Time `json:"timestamp"`
	Account   string    `json:"account"`
	Data      struct {
		messageView // of a status callback

		ReplyID string `json:"provider_id"`
		Email   struct {
			ID string `json:"id"`
		} `json:"message"` // that has bounced, for example
	} `json:"data"`
}

// receiver returns where the callback went; see vendors.callbackURL.
func (c receivedCallback) receiver() string { return c.endpoint }

func (c receivedCallback) isStatus() bool {
	return strings.HasPrefix(c.Type, "message.") && !c.Data.Test
}

// accountState is what the API says about an account after everything has settled.
type accountState struct {
	account  *accountPlan
	messages []messageView            // including the deliveries of events, but no callbacks
	lookups  map[string]messageView   // of each message that was submitted
	lists    map[string][]messageView // by query; the empty query gives the full list
	counts   map[string]tally         // by reference
	usage    tally

	usedQuota    int
	suppressions []suppressionView
	testWebhooks []messageView // the newest that the test key sees, including callbacks
}

// suppressionView is the schema Suppression of the public API.
type suppressionView struct {
	Address  string `json:"address"`
	Scope    string `json:"scope"`
	Provider route  `json:"provider"`
}

// tally counts messages by channel and status.
type tally map[string]int

func (t tally) add(channel, status string, count int) { t[channel+" "+status] += count }

// covers reports whether t has at least the counts of other.
func (t tally) covers(other tally) bool {
	for key, count := range other {
		if t[key] < count {
			return false
		}
	}
	return true
}

func (t tally) total() (total int) {
	for _, count := range t {
		total += count
	}
	return total
}
