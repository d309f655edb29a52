package simulation

import (
	"bytes"
	"cmp"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/erasure"
	"forebay/appliance/internal/reload"
	"forebay/appliance/test/testenv/sim"
)

// operation is something that an account's application, its people or an operator does.
type operation struct {
	name        string
	probability float64 // that an account does it at all
	weight      float64 // how often, relative to the account's other operations
	// planMessages returns the new messages that perform submits. If it is nil, perform gets one of
	// the account's recent messages instead.
	planMessages func(*swarmAccount, *rand.Rand) []*plannedMessage
	perform      func(*actor, []*plannedMessage)
}

func (o operation) String() string { return o.name }

var sendOperation = operation{"send", 1, 12, planOneMessage, withMessage((*actor).send)}

var allOperations = []operation{
	sendOperation,
	{"send twice at once", 0.6, 3, planOneMessage, withMessage((*actor).sendTwiceAtOnce)},
	{"send a batch", 0.6, 1, planBatch, (*actor).sendBatch},
	{"send and stop a campaign", 0.25, 0.15, planCampaign, (*actor).sendAndStopCampaign},
	{"repeat a submission", 0.6, 1.5, nil, withMessage((*actor).repeatSubmission)},
	{"look up", 1, 4, nil, withMessage((*actor).lookUp)},
	{"try another account's key", 1, 0.5, nil, withMessage((*actor).tryOtherAccountsKey)},
	{"use a test key", 0.4, 0.7, nil, withMessage((*actor).useTestKey)},
	{"cancel", 0.6, 3, nil, withMessage((*actor).cancel)},
	{"cancel by reference", 0.5, 1, nil, withoutMessage((*actor).cancelByRandomReference)},
	{"cancel everything", 0.3, 0.15, nil, withoutMessage((*actor).cancelEverything)},
	{"resend", 0.6, 2, nil, withMessage((*actor).resend)},
	{"recover an endpoint", 0.6, 0.8, nil, withoutMessage((*actor).recoverRandomEndpoint)},
	{"change an endpoint", 0.6, 1.5, nil, withoutMessage((*actor).changeEndpoint)},
	{"suppress", 0.6, 1.5, nil, withMessage((*actor).suppress)},
	{"text STOP", 0.6, 1.5, nil, withoutMessage((*actor).textStop)},
	{"type STOP on WhatsApp", 0.5, 1, nil, withoutMessage((*actor).typeStop)},
	{"opt out at the provider", 0.4, 0.7, nil, withoutMessage((*actor).optOutAtProvider)},
	{"reply", 0.5, 1, nil, withoutMessage((*actor).replyWithText)},
	{"quote on WhatsApp", 0.6, 1, nil, withoutMessage((*actor).quoteOnWhatsApp)},
	{"rotate an endpoint's secret", 0.5, 0.7, nil, withoutMessage((*actor).rotateEndpointSecret)},
	{"rotate the callbacks' secret", 0.5, 0.4, nil, withoutMessage((*actor).rotateCallbackSecret)},
	{"replace the own token", 0.4, 0.25, nil, withoutMessage((*actor).replaceOwnToken)},
	{"suspend", 0.3, 0.3, nil, withoutMessage((*actor).suspend)},
	{"erase", 0.2, 0.5, nil, withMessage((*actor).erase)},
	{"reload", 0.3, 0.3, nil, withoutMessage((*actor).reload)},
	{"send a login code", 0.5, 2, planLoginCode, withMessage((*actor).send)},
	{"cancel by a long-used reference", 0.25, 0.2, planLongUsedReference, (*actor).cancelByLongUsedReference},
}

func withMessage(perform func(*actor, *plannedMessage)) func(*actor, []*plannedMessage) {
	return func(a *actor, messages []*plannedMessage) { perform(a, messages[0]) }
}

func withoutMessage(perform func(*actor)) func(*actor, []*plannedMessage) {
	return func(a *actor, _ []*plannedMessage) { perform(a) }
}

func pickOperation(random *rand.Rand, operations []operation) operation {
	for {
		// No operation weighs more than sendOperation.
		if o := pick(random, operations); chance(random, o.weight/sendOperation.weight) {
			return o
		}
	}
}

func planOneMessage(a *swarmAccount, random *rand.Rand) []*plannedMessage {
	return []*plannedMessage{a.planMessage(random, pick(random, a.routes))}
}

// planLoginCode returns a critical message with a fallback.
func planLoginCode(a *swarmAccount, random *rand.Rand) []*plannedMessage {
	m := a.planMessage(random, pick(random, providerRoutes))
	m.fields.Priority = "critical"
	a.planFallback(random, m)
	return []*plannedMessage{m}
}

func planBatch(a *swarmAccount, random *rand.Rand) (messages []*plannedMessage) {
	for range 2 + random.IntN(5) {
		messages = append(messages, a.planMessage(random, pick(random, a.routes)))
	}
	return messages
}

// campaignSize is more messages than a cancellation reads at once to confirm an earlier one.
const campaignSize = 110

func planCampaign(a *swarmAccount, random *rand.Rand) (messages []*plannedMessage) {
	r := pick(random, a.routes)
	reference := fmt.Sprint("campaign-", a.messageCount)
	for range campaignSize {
		m := a.planMessage(random, r)
		m.fields.ClientRef = reference
		messages = append(messages, m)
	}
	return messages
}

// planLongUsedReference returns an SMS, followed by many messages with its reference that are
// finished as soon as they are stored.
func planLongUsedReference(a *swarmAccount, random *rand.Rand) []*plannedMessage {
	sms := a.planMessage(random, routeSMS)
	sms.fields.ClientRef = fmt.Sprint("person-", a.messageCount)
	sms.fields.SendAt, sms.fields.TTLSeconds = time.Time{}, int(defaultTTL.Seconds())
	sms.hasLongUsedReference = true

	messages := []*plannedMessage{sms}
	for range campaignSize {
		m := a.planMessage(random, routeArchive)
		m.fields.ClientRef, m.fields.SendAt = sms.fields.ClientRef, time.Time{}
		messages = append(messages, m)
	}
	return messages
}

func (a *actor) send(m *plannedMessage) {
	defer close(m.submitted)
	a.submit(m, false)
}

// submit sends a message, or with isChanged another one that has its key. It retries only with a
// key, because the message could otherwise be sent twice.
func (a *actor) submit(m *plannedMessage, isChanged bool) {
	fields := m.fields
	if isChanged {
		fields = m.changedFields()
	}
	prefer := ""
	if chance(a.random, 0.1) {
		prefer = "wait=2"
	}

	request := func() apiResponse {
		response := a.call("POST /v1/messages", fields, "Idempotency-Key", m.key, "Prefer", prefer)
		var receipt messageView
		response.decode(&receipt)
		a.recordSubmission(submissionAttempt{
			period: response.period, message: m, isChanged: isChanged, status: response.status, id: receipt.ID,
			unreplicated: response.header.Get("Forebay-Replicas") == "1",
		})
		return response
	}
	if m.key == "" {
		request()
	} else {
		a.retry(request)
	}
}

// changedFields returns a submission that differs from the message in a way that no other rule notices.
func (m *plannedMessage) changedFields() submission {
	fields := m.fields
	switch {
	case !fields.SendAt.IsZero():
		fields.SendAt = fields.SendAt.Add(time.Millisecond)
	case fields.Body != "" && fields.ClientRef != "":
		fields.Body += " "
	default:
		fields.Metadata = map[string]string{"text": m.text, "changed": "yes"}
	}
	return fields
}

func (a *actor) recordSubmission(s submissionAttempt) {
	a.record(func(h *swarmHistory) { h.submissions = append(h.submissions, s) })
}

// sendTwiceAtOnce is a client that repeats its request before it has the response.
func (a *actor) sendTwiceAtOnce(m *plannedMessage) {
	defer close(m.submitted)
	var repeating sync.WaitGroup
	defer repeating.Wait()

	if m.key != "" {
		twin := a.newActor(a.account, a.random)
		repeating.Go(func() { twin.submit(m, false) })
	}
	a.submit(m, false)
}

// sendBatch posts a batch, sometimes twice, and then retries the lines without an ID as single
// messages.
func (a *actor) sendBatch(messages []*plannedMessage) {
	batchKey := a.newIdempotencyKey() // for the lines without a key of their own
	attempts := a.postBatch(messages, batchKey)
	if chance(a.random, 0.3) {
		attempts = a.postBatch(messages, batchKey)
	}

	for _, attempt := range attempts {
		if attempt.id == "" && attempt.message.key != "" {
			a.submit(attempt.message, false)
		}
		close(attempt.message.submitted)
	}
}

func (a *actor) postBatch(messages []*plannedMessage, key string) []submissionAttempt {
	var lines []byte
	for _, m := range messages {
		fields := m.fields
		fields.IdempotencyKey = m.key
		lines = fmt.Appendf(lines, "%s\n", mustMarshal(fields))
	}
	response := a.call("POST /v1/messages/batch", lines, "Content-Type", "application/x-ndjson", "Idempotency-Key", key)

	attempts := make([]submissionAttempt, len(messages))
	for i, m := range messages {
		attempts[i] = submissionAttempt{period: response.period, message: m}
		if !response.succeeded() {
			attempts[i].status = response.status
		}
	}
	for line := range bytes.Lines(response.body) {
		var result struct {
			Index    int    `json:"index"`
			ID       string `json:"id"`
			Replicas int    `json:"replicas"`
			Error    struct {
				Status int `json:"status"`
			} `json:"error"`
		}
		if response.succeeded() && json.Unmarshal(line, &result) == nil {
			attempt := &attempts[result.Index]
			attempt.status = cmp.Or(result.Error.Status, http.StatusAccepted)
			attempt.id, attempt.unreplicated = result.ID, result.Replicas == 1
		}
	}

	for _, attempt := range attempts {
		a.recordSubmission(attempt)
	}
	return attempts
}

func (a *actor) sendAndStopCampaign(messages []*plannedMessage) {
	a.sendBatch(messages)
	a.pause(2 * time.Second)
	a.cancelByReference(messages[0].fields.ClientRef)
}

// cancelByLongUsedReference asks only once, while the attempt is in flight.
func (a *actor) cancelByLongUsedReference(messages []*plannedMessage) {
	sms, finished := messages[0], messages[1:]
	a.sendBatch(finished)
	time.Sleep(propagationDelay)

	a.send(sms)
	a.pause(200 * time.Millisecond)
	a.requestCancellation(sms.fields.ClientRef)
}

func (a *actor) pause(longest time.Duration) { time.Sleep(randomDuration(a.random, 0, longest)) }

func (a *actor) repeatSubmission(m *plannedMessage) {
	if m.key != "" {
		a.submit(m, chance(a.random, 0.3))
	}
}

// idOf returns one of the IDs that the sender of a message got, or "" if it got none.
func (a *actor) idOf(m *plannedMessage) string {
	var ids []string
	a.record(func(h *swarmHistory) {
		for _, s := range h.submissions {
			if s.message == m && s.id != "" {
				ids = append(ids, s.id)
			}
		}
	})
	if len(ids) == 0 {
		return ""
	}
	return pick(a.random, ids)
}

// relatedID is like idOf, but sometimes returns the ID of the fallback or of a delivery.
func (a *actor) relatedID(m *plannedMessage) string {
	id := a.idOf(m)
	if id == "" || chance(a.random, 0.7) {
		return id
	}

	view := a.observe(a.call("GET /v1/messages/"+id, nil))
	if len(view.Deliveries) > 0 {
		return pick(a.random, view.Deliveries).ID
	}
	return cmp.Or(view.Fallback, id)
}

// observe records the messages that a response shows, and returns the response's own message.
func (a *actor) observe(response apiResponse) messageView {
	var view messageView
	var page struct {
		Data []messageView `json:"data"`
	}
	response.decode(&view)
	response.decode(&page)

	a.record(func(h *swarmHistory) {
		for _, m := range slices.Concat([]messageView{view}, view.Deliveries, page.Data) {
			// A cancellation's 202 may have only the ID. A second ID shows the original's state, except in lists.
			if m.Status != "" && !m.is("duplicate") {
				m.ID = cmp.Or(m.DuplicateOf, m.ID)
				h.lookups = append(h.lookups, lookup{response.period, m})
			}
		}
	})
	return view
}

// lookUp asks for a message a few times, as an application that waits for the result does.
func (a *actor) lookUp(m *plannedMessage) {
	id := a.relatedID(m)
	for i := 0; id != "" && i < 3; i++ {
		a.observe(a.call("GET /v1/messages/"+id, nil))
		a.pause(3 * time.Second)
	}
	if chance(a.random, 0.2) {
		a.observe(a.call("GET /v1/messages?client_ref="+pick(a.random, references), nil))
	}
}

func (a *actor) recordIntrusion(m *plannedMessage, what string, succeeded bool) {
	a.record(func(h *swarmHistory) { h.intrusions = append(h.intrusions, intrusion{m, what, succeeded}) })
}

// tryMessageRoutes makes a request for the message with a key that must not find it.
func (a *actor) tryMessageRoutes(m *plannedMessage, id string, headers ...string) {
	route := fmt.Sprintf(pick(a.random, []string{
		"GET /v1/messages/%s", "POST /v1/messages/%s/cancel", "POST /v1/messages/%s/resend",
	}), id)
	response := a.call(route, nil, headers...)

	// While a message cannot be read, its cancellation gets 202 with nothing but the ID.
	var view messageView
	isUnread := response.status == http.StatusAccepted && strings.HasSuffix(route, "/cancel") &&
		response.decode(&view) && view.Status == ""
	a.recordIntrusion(m, route, (response.succeeded() && !isUnread) || response.status == http.StatusConflict)
}

func (a *actor) tryOtherAccountsKey(m *plannedMessage) {
	other := pick(a.random, a.accounts)
	id := a.idOf(m)
	if id == "" || other == a.account {
		return
	}
	stranger := a.newActor(other, a.random)
	stranger.tryMessageRoutes(m, id)

	endpointID := a.account.endpoint(a.random.IntN(endpointsPerAccount)).id
	route := fmt.Sprintf(pick(a.random, []string{
		"GET /v1/endpoints/%s", "GET /v1/endpoints/%s/secret", "POST /v1/endpoints/%s/disable",
	}), endpointID)
	a.recordIntrusion(m, route, stranger.call(route, nil).succeeded())

	webhook := submission{Channel: "webhook", To: endpointID, Payload: map[string]string{"from": "a stranger"}}
	a.recordIntrusion(m, "a webhook to "+endpointID, stranger.call("POST /v1/messages", webhook).succeeded())
}

// useTestKey submits and cancels a test message with the idempotency key and the reference of a
// live one. The other rules notice if that affects the live message.
func (a *actor) useTestKey(m *plannedMessage) {
	id := a.idOf(m)
	if id == "" {
		return
	}
	asTest := a.testKeyHeaders()

	var receipt messageView
	a.call("POST /v1/messages", m.fields, append([]string{"Idempotency-Key", m.key}, asTest...)...).decode(&receipt)
	a.recordIntrusion(m, "a submission with a test key", receipt.ID == id)

	a.tryMessageRoutes(m, id, asTest...)
	a.call("POST /v1/messages/cancel?client_ref="+pick(a.random, references), nil, asTest...)
}

func (a *actor) testKeyHeaders() []string {
	return []string{"Authorization", "Bearer " + a.account.testKey, "Forebay-Account", ""}
}

func (a *actor) recordCancellation(x cancellation) {
	x.account = a.account.name
	a.record(func(h *swarmHistory) { h.cancellations = append(h.cancellations, x) })
}

func (a *actor) cancel(m *plannedMessage) {
	id := a.relatedID(m)
	if id == "" {
		return
	}

	response := a.call("POST /v1/messages/"+id+"/cancel", nil)
	a.observe(response)
	a.recordCancellation(cancellation{
		period: response.period, id: id, status: response.status, isAcknowledged: response.succeeded(),
	})
}

// cancelByRandomReference may then use the reference again, as for a new login code.
func (a *actor) cancelByRandomReference() {
	reference := pick(a.random, references)
	a.cancelByReference(reference)

	if chance(a.random, 0.5) {
		m := a.planFollowUp(pick(a.random, a.account.routes))
		m.fields.ClientRef = reference
		a.followUp(m)
	}
}

// planFollowUp returns a message with none of the features that would delay it.
func (a *actor) planFollowUp(r route) *plannedMessage {
	m := a.account.planContent(a.random, r, fmt.Sprint(a.account.name, "-after-", a.random.Uint32()))
	m.fields.Metadata = map[string]string{"text": m.text}
	return m
}

// followUp submits a message right after a stop or its removal. The network takes no time, so only
// a pause tells the checker which came first.
func (a *actor) followUp(m *plannedMessage) {
	time.Sleep(time.Microsecond)
	a.recordPlanned([]*plannedMessage{m})
	a.submit(m, false)
}

// followUpTo sends to an address whose entry in a suppression list may just have changed.
func (a *actor) followUpTo(address string) {
	r := pick(a.random, []route{routeSMS, routePrimary, routeOnce})
	if slices.Contains(emailAddresses, address) {
		r = routeEmail
	} else if slices.Contains(deviceTokens, address) {
		r = routePush
	}

	a.followUp(a.planFollowUpTo(r, address))
}

func (a *actor) planFollowUpTo(r route, address string) *plannedMessage {
	m := a.planFollowUp(r)
	m.setRecipient(address)
	return m
}

// cancelByReference repeats its request for as long as the responses ask for that.
func (a *actor) cancelByReference(reference string) {
	for range 10 {
		if mustRepeat := a.requestCancellation(reference); !mustRepeat {
			return
		}
		time.Sleep(time.Second)
	}
}

func (a *actor) requestCancellation(reference string) (mustRepeat bool) {
	response := a.call("POST /v1/messages/cancel?client_ref="+reference, nil)
	a.observe(response)

	var result struct {
		HasMore    bool `json:"has_more"`
		Incomplete bool `json:"incomplete"`
	}
	isAcknowledged := response.decode(&result) && (response.status == http.StatusAccepted || !result.Incomplete)
	a.recordCancellation(cancellation{
		period: response.period, reference: reference, status: response.status, isAcknowledged: isAcknowledged,
	})
	return result.HasMore || (!isAcknowledged && !response.isRefusal())
}

func (a *actor) cancelEverything() {
	start := time.Now()
	err := a.callAdmin(a.pickNode(), "POST /accounts/"+a.account.name+"/cancel", nil, nil)
	a.recordCancellation(cancellation{period: since(start), isAcknowledged: err == nil})

	a.followUp(a.planFollowUp(pick(a.random, a.account.routes)))
}

func (a *actor) newIdempotencyKey() string { return fmt.Sprint(a.random.Uint64()) }

func (a *actor) resend(m *plannedMessage) {
	a.pause(3 * time.Second) // a pending message cannot be resent
	id := a.relatedID(m)
	if id == "" {
		return
	}

	response := a.insist("POST /v1/messages/"+id+"/resend", struct{}{}, "Idempotency-Key", a.newIdempotencyKey())
	var receipt messageView
	if response.decode(&receipt) {
		a.record(func(h *swarmHistory) { h.resends = append(h.resends, resend{response.period, receipt.ID}) })
	}
}

func (a *actor) recoverRandomEndpoint() {
	e := a.account.endpoint(a.random.IntN(endpointsPerAccount))
	a.exclusively("recovery of "+e.id, func() { a.recoverEndpoint(e, false) })
}

// recoverEndpoint follows the cursor to the last page, and records all pages as one recovery.
func (a *actor) recoverEndpoint(e endpoint, isLast bool) {
	request := struct {
		Since  time.Time `json:"since"`
		Cursor string    `json:"cursor,omitzero"`
	}{Since: sim.StartTime}

	start := time.Now()
	for {
		var result struct {
			NextCursor string `json:"next_cursor"`
		}
		succeeded := a.call("POST /v1/endpoints/"+e.id+"/resend", request).decode(&result)

		request.Cursor = result.NextCursor
		if request.Cursor == "" {
			recovery := endpointRecovery{since(start), e.id, isLast && succeeded}
			a.record(func(h *swarmHistory) { h.recoveries = append(h.recoveries, recovery) })
			return
		}
	}
}

// recoverAllEndpoints enables the account's endpoints, and resends what they have missed.
func (a *actor) recoverAllEndpoints() {
	for slot := range endpointsPerAccount {
		e := a.account.endpoint(slot)
		response := a.insist("POST /v1/endpoints/"+e.id+"/enable", nil)
		a.recordChange(response, setting{name: settingEndpointDisabled, owner: e.id}, "")
	}
	time.Sleep(propagationDelay)

	for slot := range endpointsPerAccount {
		a.recoverEndpoint(a.account.endpoint(slot), !a.account.has(featureQuota))
	}
}

// recordChange records the change that a request to the public API has asked for.
func (a *actor) recordChange(response apiResponse, s setting, value string) {
	wasRetried := response.end.Sub(response.start) >= time.Second
	if !response.isRefusal() || wasRetried {
		change := settingChange{response.period, s, value, response.succeeded()}
		a.record(func(h *swarmHistory) { h.changes = append(h.changes, change) })
	}
}

// changeAsOperator changes a setting through the admin API.
func (a *actor) changeAsOperator(route string, body any, s setting, value string) {
	start := time.Now()
	if err := a.administer(route, body, nil); err != nil {
		a.cluster.t.Errorf("%s: %v", route, err)
	}
	a.record(func(h *swarmHistory) { h.changes = append(h.changes, settingChange{since(start), s, value, true}) })
}

func switchValue(isOn bool) string {
	if isOn {
		return on
	}
	return ""
}

func (a *actor) randomEndpointTypes() string { return pick(a.random, []string{"*", "order.*"}) }

func (a *actor) randomOrdered() bool { return a.account.has(featureOrdered) && chance(a.random, 0.6) }

func (a *actor) addEndpoint(slot int) {
	e := endpoint{name: a.newIdempotencyKey(), account: a.account.name}
	url := a.vendors.webhookURL(e.account, e.name)
	types := a.randomEndpointTypes()
	isOrdered := a.randomOrdered()

	response := a.insist("POST /v1/endpoints",
		map[string]any{"url": url, "types": []string{types}, "ordered": isOrdered}, "Idempotency-Key", e.name)
	var created messageView
	if !response.decode(&created) {
		return // the account is suspended
	}
	e.id = created.ID

	a.record(func(h *swarmHistory) { h.endpoints[e.name] = e })
	a.recordChange(response, setting{name: settingEndpointURL, owner: e.id}, url)
	a.recordChange(response, setting{name: settingEndpointTypes, owner: e.id}, types)
	a.recordChange(response, setting{name: settingEndpointOrdered, owner: e.id}, switchValue(isOrdered))
	a.recordEndpointSecret(e, a.insist("GET /v1/endpoints/"+e.id+"/secret", nil))

	a.account.mu.Lock()
	defer a.account.mu.Unlock()
	a.account.endpoints[slot] = e
}

// signingSecret is a response that shows a secret.
type signingSecret struct {
	Secret string `json:"secret"`
}

// recordSecret records that a secret and its predecessor sign from now on. An empty secret is unknown.
func (a *actor) recordSecret(p period, owner, secret string) {
	switch previous, isRotation := a.secrets.Swap(owner, secret); {
	case previous == "":
		secret = ""
	case isRotation && secret != "":
		secret += " " + previous.(string)
	}

	change := settingChange{p, setting{name: settingSecrets, owner: owner}, secret, true}
	a.record(func(h *swarmHistory) { h.changes = append(h.changes, change) })
}

func (a *actor) recordEndpointSecret(e endpoint, response apiResponse) {
	var signing signingSecret
	response.decode(&signing)
	a.recordSecret(response.period, e.id, signing.Secret)
}

func (a *actor) rotateEndpointSecret() {
	e := a.account.endpoint(a.random.IntN(endpointsPerAccount))
	a.exclusively(e.id, func() {
		route := "POST /v1/endpoints/" + e.id + "/secret/rotate"
		a.recordEndpointSecret(e, a.insist(route, nil, "Idempotency-Key", a.newIdempotencyKey()))
	})
}

// secretPath returns the path in the admin API of the secret of an account or of the platform.
func secretPath(owner string) string {
	if owner == platformReceiver {
		return "/platforms/" + platformPrefix + "*/secret"
	}
	return "/accounts/" + owner + "/secret"
}

func (a *actor) readSecret(owner string) {
	start := time.Now()
	var signing signingSecret
	a.cluster.must("read a secret", a.callAdmin(1, "GET "+secretPath(owner), nil, &signing))
	a.recordSecret(since(start), owner, signing.Secret)
}

// rotateCallbackSecret rotates each secret only once, because a second rotation needs confirmation.
func (a *actor) rotateCallbackSecret() {
	owner := cmp.Or(a.account.callbackReceiver(), a.account.name)
	if _, wasRotated := a.busy.LoadOrStore("secret of "+owner, true); wasRotated {
		return
	}

	start := time.Now()
	var signing signingSecret
	_ = a.callAdmin(a.pickNode(), "POST "+secretPath(owner), nil, &signing) // the secret is then unknown
	a.recordSecret(since(start), owner, signing.Secret)
}

func (a *actor) changeEndpoint() {
	slot := a.random.IntN(endpointsPerAccount)
	e := a.account.endpoint(slot)
	change := func(method, suffix string, body any, name settingName, value string) {
		response := a.insist(method+" /v1/endpoints/"+e.id+suffix, body, "Idempotency-Key", a.newIdempotencyKey())
		a.recordChange(response, setting{name: name, owner: e.id}, value)
	}

	a.exclusively(e.id, func() {
		switch pick(a.random, []string{"disable", "enable", "enable", "url", "types", "ordered", "delete"}) {
		case "disable":
			change("POST", "/disable", nil, settingEndpointDisabled, on)
		case "enable":
			change("POST", "/enable", nil, settingEndpointDisabled, "")
		case "url":
			url := a.vendors.webhookURL(e.account, e.name) + fmt.Sprint(a.random.Uint32())
			change("PATCH", "", map[string]string{"url": url}, settingEndpointURL, url)
		case "types":
			types := a.randomEndpointTypes()
			change("PATCH", "", map[string][]string{"types": {types}}, settingEndpointTypes, types)
		case "ordered":
			isOrdered := a.randomOrdered()
			change("PATCH", "", map[string]bool{"ordered": isOrdered}, settingEndpointOrdered, switchValue(isOrdered))
		case "delete":
			change("DELETE", "", nil, settingEndpointTypes, "")
			a.addEndpoint(slot)
		}
	})
}

// someone returns a recipient of the message or of its fallback, or else any phone number.
func (a *actor) someone(m *plannedMessage) string {
	if len(m.recipients) == 0 {
		return pick(a.random, phoneNumbers)
	}
	return pick(a.random, m.recipientsOfPair())
}

// suppress adds a recipient to the suppression list, and usually removes the entry again.
func (a *actor) suppress(m *plannedMessage) {
	address := a.someone(m)
	if slices.Contains(reactingAddresses, address) {
		return // the checker does not know how such an entry and a complaint replace each other
	}
	path := "/v1/suppressions/" + url.PathEscape(address)
	reason := pick(a.random, []settingName{settingManual, settingUnsubscribe, settingBounce})

	a.exclusively(a.account.name+address, func() {
		response := a.insist("PUT "+path, map[string]settingName{"reason": reason})
		a.recordChange(response, setting{reason, a.account.name, address}, on)
		if chance(a.random, 0.3) {
			a.followUpTo(address)
			return
		}

		a.pause(8 * time.Second)
		response = a.insist("DELETE "+path, nil)
		for _, name := range suppressionSettings {
			a.recordChange(response, setting{name, a.account.name, address}, "")
		}
		if chance(a.random, 0.5) {
			a.followUpTo(address)
		}
	})
}

// textStop lets a recipient text STOP and START in turn, and an account send an SMS after each. After
// a second STOP, the vendor repeats the START, as if it had missed the acknowledgment.
func (a *actor) textStop() { a.sendKeywords(routeSMS) }

// typeStop is textStop on WhatsApp, where the accounts also write.
func (a *actor) typeStop() { a.sendKeywords(routeWhatsApp) }

func (a *actor) sendKeywords(provider route) {
	phoneNumber, texter := pick(a.random, phoneNumbers), a.account
	a.record(func(h *swarmHistory) {
		if texts := filter(h.requests, func(r vendorRequest) bool { return r.route == provider }); len(texts) > 0 {
			text := pick(a.random, texts)
			phoneNumber, texter = text.recipients[0], a.accounts[slices.Index(a.plan.accounts, text.account)]
		}
	})

	a.exclusively(phoneNumber, func() {
		var lastStart reply
		for _, word := range []string{"STOP", "START", "STOP"}[:1+a.random.IntN(3)] {
			a.pause(4 * time.Second)
			r := a.reply(reply{phoneNumber: phoneNumber, text: word, isOnWhatsApp: provider == routeWhatsApp})

			sender := texter
			if word == "STOP" && chance(a.random, 0.5) {
				sender = pick(a.random, a.accounts)
			}
			if writer := a.newActor(sender, a.random); r.isOnWhatsApp && chance(a.random, 0.7) {
				writer.followUp(writer.planFollowUpTo(routeWhatsApp, phoneNumber))
			} else {
				writer.followUpTo(phoneNumber)
			}

			if word == "START" {
				lastStart = r
			} else if lastStart.id != "" {
				a.pause(time.Second)
				a.postReply(lastStart)
			}
		}
	})
}

// optOutAtProvider has routePrimary reject a message as opted out, and then fail any account's login code to
// the same person, which would move to the fallback at once.
func (a *actor) optOutAtProvider() {
	phoneNumber := pick(a.random, phoneNumbers)
	first := a.planFollowUpTo(routePrimary, phoneNumber)
	first.firstResponse = responseOptedOut
	a.followUp(first)

	time.Sleep(propagationDelay)
	a.pause(2 * time.Second)
	sender := a.newActor(pick(a.random, a.accounts), a.random)
	code := sender.planFollowUpTo(routePrimary, phoneNumber)
	code.fields.Priority, code.firstResponse = "critical", responseTemporary
	sender.followUp(code)
}

func (a *actor) replyWithText() {
	a.reply(reply{phoneNumber: pick(a.random, phoneNumbers), text: "Thank you"})
}

// quoteOnWhatsApp replies to a message that Meta has accepted, of any account.
func (a *actor) quoteOnWhatsApp() {
	var accepted []vendorRequest
	a.record(func(h *swarmHistory) {
		accepted = filter(h.requests, func(r vendorRequest) bool {
			return r.route == routeWhatsApp && !r.end.IsZero() && r.gotResponse(responseAccepted)
		})
	})

	if len(accepted) > 0 {
		quoted := pick(a.random, accepted)
		a.reply(reply{phoneNumber: quoted.recipients[0], text: "Yes", isOnWhatsApp: true, quoted: quoted})
	}
}

// reply posts and records a reply, and returns it with its ID.
func (a *actor) reply(r reply) reply {
	r.id, r.sentAt = a.newIdempotencyKey(), time.Now()
	a.postReply(r)

	r.period = since(r.sentAt)
	a.record(func(h *swarmHistory) { h.replies = append(h.replies, r) })
	return r
}

// postReply repeats a reply until a node acknowledges it.
func (a *actor) postReply(r reply) {
	url, body := a.replyURL, mustMarshal(map[string]string{"id": r.id, "from": r.phoneNumber, "text": r.text})
	if r.isOnWhatsApp {
		url, body = "/hooks/whatsapp", whatsAppReplyBody(r)
	}

	for !a.vendors.post(a.pickNode(), url, body) {
		if !sleep(a.cluster.t.Context(), time.Second) {
			return
		}
	}
}

// setOwnToken gives routeOwn a token that starts with the account's name.
func (a *actor) setOwnToken() {
	body := map[string]string{"token": a.account.name + "-" + a.newIdempotencyKey()}
	for {
		response := a.insist("PUT /v1/providers/"+string(routeOwn), body)
		a.recordChange(response, setting{name: settingTokenRemoved, owner: a.account.name}, "")

		isSuspended := response.status == http.StatusForbidden
		if !isSuspended || !sleep(a.cluster.t.Context(), time.Second) {
			return
		}
	}
}

func (a *actor) replaceOwnToken() {
	a.exclusively("token of "+a.account.name, func() {
		response := a.insist("DELETE /v1/providers/"+string(routeOwn), nil)
		a.recordChange(response, setting{name: settingTokenRemoved, owner: a.account.name}, on)

		a.pause(4 * time.Second)
		a.setOwnToken()
	})
}

func (a *actor) suspend() {
	route := "PATCH /accounts/" + a.account.name
	suspended := setting{name: settingSuspended, owner: a.account.name}
	a.exclusively(a.account.name, func() {
		a.changeAsOperator(route, map[string]bool{"suspended": true}, suspended, on)
		a.pause(5 * time.Second)
		a.changeAsOperator(route, map[string]bool{"suspended": false}, suspended, "")
	})
}

func (a *actor) erase(m *plannedMessage) {
	e := erasureAttempt{address: a.someone(m), removesOptOuts: chance(a.random, 0.3)}
	body := erasure.Request{DataSubject: erasure.DataSubject{To: e.address}, RemoveOptOuts: e.removesOptOuts}
	start := time.Now()
	err := a.callAdmin(a.pickNode(), "POST /erasures", body, nil)

	e.period, e.succeeded = since(start), err == nil
	a.record(func(h *swarmHistory) { h.erasures = append(h.erasures, e) })
	if !slices.Contains(reactingAddresses, e.address) {
		a.followUpTo(e.address) // which an opt-out must still block
	}
}

// reload gives the SMS providers new URLs, changes the random limits, and reloads every node.
func (a *actor) reload() {
	a.exclusively("configuration", func() {
		start := time.Now()
		change := settingChange{setting: setting{name: settingSMSPath}, value: a.newIdempotencyKey(), isCertain: true}
		if err := a.cluster.WriteDropIn(a.settings(a.random, change.value)); err != nil {
			a.cluster.t.Errorf("write the settings: %v", err)
		}

		for _, node := range a.cluster.remainingNodes() {
			var result reload.Result
			if a.callAdmin(node, "POST /config/reload", nil, &result) != nil {
				change.isCertain = false // the node is down, or has no quorum
			} else if result.Outcome != reload.OutcomeApplied && result.Outcome != reload.OutcomeUnchanged {
				a.cluster.t.Errorf("reload node %d: %+v", node, result)
			}
		}

		change.period = since(start)
		a.record(func(h *swarmHistory) { h.changes = append(h.changes, change) })
	})
}

// causeOutage makes a service fail for a few seconds, or forces a provider's circuit breaker open.
func (a *actor) causeOutage() {
	target, r := a.pickService(a.random)
	failure := pick(a.random, outageFailures)
	if !r.isProvider() {
		failure = pick(a.random, transientFailures)
	}
	duration := randomDuration(a.random, 2*time.Second, 6*time.Second)

	switch {
	case r.expresses(failure) && chance(a.random, 0.8):
		defer a.vendors.beginOutage(target, failure)()
		time.Sleep(duration)
	case r.isProvider() && r != routeOwn: // which has a circuit breaker for each account
		path := "/breakers/" + string(r)
		breaker := setting{name: settingBreakerOpen, owner: string(r)}
		a.changeAsOperator("POST "+path+"/open", nil, breaker, on)
		time.Sleep(duration)
		a.changeAsOperator("POST "+path+"/auto", nil, breaker, "")
	}
}

// createKey returns a new API key of an account, or a platform key if account is empty.
func (a *actor) createKey(account string, request cluster.CreateKeyRequest) string {
	key, err := a.cluster.Nodes[1].Admin.CreateKey(a.cluster.t.Context(), account, request)
	a.cluster.must("create a key", err)
	return key.Secret
}

// createAccount creates the actor's account and its keys, while the cluster is healthy.
func (a *actor) createAccount(callbackReceiver string) {
	path := "/accounts/" + a.account.name
	fields := map[string]any{"plan": "enterprise", "providers": a.account.providers}
	if a.account.has(featureCallbacks) {
		fields["callback_url"] = a.vendors.callbackURL(callbackReceiver)
	}
	a.cluster.must("create an account", a.callAdmin(1, "PUT "+path, fields, nil))
	overrides := map[string]int{"per_day": a.account.quota()}
	a.cluster.must("set a quota", a.callAdmin(1, "PATCH "+path+"/overrides", overrides, nil))

	a.account.testKey = a.createKey(a.account.name, cluster.CreateKeyRequest{IsTest: true})
	a.account.liveKey = a.createKey(a.account.name, cluster.CreateKeyRequest{})
	a.cluster.WaitForAPIKey(a.account.liveKey)
}

// successorReceiver gets the callbacks of the account that has a deleted account's name.
const successorReceiver = "successor"

// replaceAccount submits a last batch, deletes the account, and creates a new one with
// the same name.
func (a *actor) replaceAccount() {
	messages := planBatch(a.account, a.random)
	a.recordPlanned(messages)
	a.sendBatch(messages)

	start := time.Now()
	route := "DELETE /accounts/" + a.account.name + "?waiting=" + a.plan.deletionPolicy
	a.cluster.must("delete an account", a.administer(route, nil, nil))
	a.record(func(h *swarmHistory) { h.deletion = accountDeletion{since(start), a.account.name} })

	a.createAccount(successorReceiver)
}
