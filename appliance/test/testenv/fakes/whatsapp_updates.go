package fakes

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// statusUpdateState holds a WhatsAppServer's status updates for accepted messages. It is guarded by
// WhatsAppServer.mu.
type statusUpdateState struct {
	postingPaused              bool
	pendingStatuses            []any
	failAfterAcceptProbability float64 // probability that an accepted message fails later
	// finalStatuses maps a Forebay message ID to its final statuses, one for each time that the
	// server accepted the message.
	finalStatuses map[string][]string
	callbackData  map[string]string // biz_opaque_callback_data by Forebay message ID
	unackedCount  int               // number of updates that never got a 200 response
	// The updates that never got a 200 response, one slice per request.
	unackedBatches [][]any
}

// PauseUpdates holds back status updates until PostPendingUpdates is called. Updates caused by
// FaultStatusUpdatesBeforeResponse and FaultStatusUpdatesThenDisconnect are still posted.
func (w *WhatsAppServer) PauseUpdates() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.updates.postingPaused = true
}

// SetAsyncFailureRate sets the probability, from 0 to 1, that an accepted message later fails.
func (w *WhatsAppServer) SetAsyncFailureRate(probability float64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.updates.failAfterAcceptProbability = probability
}

// FinalStatuses returns the last reported status of each copy of the given message. The server has
// one copy for every time it accepted the message. Each status is sent, delivered, read or
// undelivered.
func (w *WhatsAppServer) FinalStatuses(id string) []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return append([]string(nil), w.updates.finalStatuses[id]...)
}

// CallbackData returns the biz_opaque_callback_data that the message's status updates carry.
func (w *WhatsAppServer) CallbackData(id string) string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.updates.callbackData[id]
}

// UnackedUpdateCount returns the number of status updates that never got a 200 response.
func (w *WhatsAppServer) UnackedUpdateCount() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.updates.unackedCount
}

// scheduleUpdates generates a message's status updates and normally posts them in the background.
// With some faults, the updates are posted before scheduleUpdates returns. While posting is paused,
// the updates are saved for later.
func (w *WhatsAppServer) scheduleUpdates(id string, msg *whatsAppRequest, fault Fault) {
	if fault == FaultNoStatusUpdates {
		return
	}
	w.mu.Lock()
	statuses := w.generateUpdatesLocked(id, msg, fault)
	updatesBeforeResponse := fault == FaultStatusUpdatesBeforeResponse || fault == FaultStatusUpdatesThenDisconnect
	hookURL, paused := w.hookURL, w.updates.postingPaused && !updatesBeforeResponse
	if paused {
		w.updates.pendingStatuses = append(w.updates.pendingStatuses, statuses...)
	}
	postSeparately := w.rng.IntN(2) == 0
	w.mu.Unlock()
	switch {
	case paused || hookURL == "":
	case updatesBeforeResponse:
		w.postUpdates(hookURL, statuses, postSeparately)
	default:
		w.postsInFlight.Go(func() { w.postUpdates(hookURL, statuses, postSeparately) })
	}
}

// generateUpdatesLocked returns a message's status updates in random order, with one of them
// duplicated.
func (w *WhatsAppServer) generateUpdatesLocked(id string, msg *whatsAppRequest, fault Fault) []any {
	code, fails := 131026, w.rng.Float64() < w.updates.failAfterAcceptProbability
	if fault == FaultFailQualityAssessment {
		code, fails = 132015, true
	}
	if text, ok := strings.CutPrefix(string(fault), "async "); ok {
		fails = true
		if _, err := fmt.Sscan(text, &code); err != nil {
			panic("fakes: unknown fault: " + string(fault))
		}
	}
	// The real WhatsApp API may skip the status "delivered".
	statusSequence := [][]string{
		{"sent", "delivered", "read"}, {"sent", "read"}, {"sent", "delivered"}, {"sent"},
	}[w.rng.IntN(4)]
	if fails {
		statusSequence = [][]string{{"sent", "failed"}, {"failed"}}[w.rng.IntN(2)]
	}
	finalStatus := statusSequence[len(statusSequence)-1]
	if fails {
		finalStatus = "undelivered"
	}
	w.updates.finalStatuses[msg.messageID()] = append(w.updates.finalStatuses[msg.messageID()], finalStatus)
	w.updates.callbackData[msg.messageID()] = msg.CallbackData
	statusSequence = append(statusSequence[:len(statusSequence):len(statusSequence)],
		statusSequence[w.rng.IntN(len(statusSequence))])
	w.rng.Shuffle(len(statusSequence), func(i, j int) {
		statusSequence[i], statusSequence[j] = statusSequence[j], statusSequence[i]
	})
	var statuses []any
	for _, name := range statusSequence {
		s := map[string]any{"id": id, "status": name, "timestamp": strconv.FormatInt(time.Now().Unix(), 10),
			"biz_opaque_callback_data": msg.CallbackData, "pricing": map[string]any{"billable": true}}
		msg.identify(s, "recipient_id", "recipient_user_id")
		if name == "failed" {
			s["errors"] = []any{
				map[string]any{
					"code": code, "title": "Message undeliverable",
					"error_data": map[string]any{"details": "Message Undeliverable – “ä”."},
				},
			}
		}
		statuses = append(statuses, s)
	}
	return statuses
}

// PostPendingUpdates posts the status updates that PauseUpdates held back, and returns the number
// posted. The updates of all messages are shuffled together, and about a third are sent twice. Each
// request carries at most maxPerRequest updates.
func (w *WhatsAppServer) PostPendingUpdates(maxPerRequest int) int {
	w.mu.Lock()
	hookURL, statuses := w.hookURL, w.updates.pendingStatuses
	w.updates.pendingStatuses = nil
	for _, s := range statuses {
		if w.rng.IntN(3) == 0 {
			statuses = append(statuses, s)
		}
	}
	w.rng.Shuffle(len(statuses), func(i, j int) { statuses[i], statuses[j] = statuses[j], statuses[i] })
	var bodies [][]any
	for rest := statuses; len(rest) > 0; {
		n := min(1+w.rng.IntN(maxPerRequest), len(rest))
		bodies, rest = append(bodies, rest[:n]), rest[n:]
	}
	w.mu.Unlock()
	for _, b := range bodies {
		w.postStatusBatch(hookURL, b)
	}
	return len(statuses)
}

// postUpdates posts a message's status updates to hookURL. If onePerRequest is true, each update
// gets its own request. Otherwise all updates share one request.
func (w *WhatsAppServer) postUpdates(hookURL string, statuses []any, onePerRequest bool) {
	if !onePerRequest {
		w.postStatusBatch(hookURL, statuses)
		return
	}
	for _, s := range statuses {
		w.postStatusBatch(hookURL, []any{s})
	}
}

func (w *WhatsAppServer) postStatusBatch(hookURL string, statuses []any) {
	body := WhatsAppStatusBody(statuses...)
	for range 5 { // like Meta, retry unless the response is 200
		req, err := http.NewRequest(http.MethodPost, hookURL, bytes.NewReader(body))
		if err != nil {
			break
		}
		req.Header.Set("Content-Type", "application/json")
		req.Header.Set("X-Hub-Signature-256", HubSignature(WhatsAppAppSecret, body))
		if resp, err := w.client.Do(req); err == nil {
			_, _ = io.Copy(io.Discard, resp.Body)
			_ = resp.Body.Close()
			if resp.StatusCode == http.StatusOK {
				return
			}
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.updates.unackedCount += len(statuses)
	w.updates.unackedBatches = append(w.updates.unackedBatches, statuses)
}

// RetryUnackedUpdates reposts the updates that never got a 200 response, as Meta does for several
// days.
func (w *WhatsAppServer) RetryUnackedUpdates() {
	w.mu.Lock()
	hookURL, batches := w.hookURL, w.updates.unackedBatches
	w.updates.unackedBatches, w.updates.unackedCount = nil, 0
	w.mu.Unlock()
	for _, statuses := range batches {
		w.postStatusBatch(hookURL, statuses)
	}
}

// WhatsAppStatusBody returns a webhook body that contains the given status updates. Non-ASCII
// characters are escaped, as in Meta's requests.
func WhatsAppStatusBody(statuses ...any) []byte {
	body, err := json.Marshal(map[string]any{"object": "whatsapp_business_account",
		"entry": []any{map[string]any{"id": "102290129340398",
			"changes": []any{map[string]any{"field": "messages",
				"value": map[string]any{"messaging_product": "whatsapp",
					"metadata": map[string]any{
						"display_phone_number": "15550783881", "phone_number_id": WhatsAppNumberID,
					},
					"statuses": statuses}}}}}})
	if err != nil {
		panic(err)
	}
	var out bytes.Buffer
	for _, r := range string(body) {
		if r < 0x80 {
			out.WriteRune(r)
		} else if r <= 0xffff {
			fmt.Fprintf(&out, `\u%04x`, r)
		}
	}
	return out.Bytes()
}

// WhatsAppMarketingPreferenceBody returns the webhook body that Meta posts when a user stops or
// resumes marketing messages.
func WhatsAppMarketingPreferenceBody(waID, value string) []byte {
	return fmt.Appendf(
		nil,
		`{"object": "whatsapp_business_account", "entry": [{"id": "102290129340398", "changes": [{"value": {"messaging_product": "whatsapp",
		"metadata": {"display_phone_number": "15550783881", "phone_number_id": %q}, "contacts": [{"profile": {"name": "Sheena Nelson"}, "wa_id": %q}],
		"user_preferences": [{"wa_id": %[2]q, "detail": "User requested to %[3]s marketing messages", "category": "marketing_messages", "value": %[3]q, "timestamp": 1731705721}]},
		"field": "user_preferences"}]}]}`,
		WhatsAppNumberID,
		waID,
		value,
	)
}

// HubSignature returns the X-Hub-Signature-256 header value for a body.
func HubSignature(secret string, body []byte) string {
	sum := hmac.New(sha256.New, []byte(secret))
	sum.Write(body)
	return "sha256=" + hex.EncodeToString(sum.Sum(nil))
}

// MailgunReportBody returns the request body that Mailgun posts for an event. The signature in that
// body is computed from the timestamp and the token.
func MailgunReportBody(key string, at time.Time, token, event string) string {
	signature := strings.TrimPrefix(HubSignature(key, fmt.Append(nil, at.Unix(), token)), "sha256=")
	return fmt.Sprintf(`{"signature":{"timestamp":"%d","token":%q,"signature":%q},"event-data":%s}`,
		at.Unix(), token, signature, event)
}
