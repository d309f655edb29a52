package whatsapp

import (
	"crypto/hmac"
	"crypto/subtle"
	"errors"
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/sink"
	"forebay/wal/message"
)

// VerifySubscription returns the answer by which we prove to Meta that the hook is ours. It returns
// false if the verify token is wrong.
func VerifySubscription(token string, query url.Values) (challenge string, ok bool) {
	tokenMatches := subtle.ConstantTimeCompare([]byte(token), []byte(query.Get("hub.verify_token"))) == 1
	if token == "" || !tokenMatches || query.Get("hub.mode") != "subscribe" {
		return "", false
	}
	challenge = query.Get("hub.challenge")
	return challenge, challenge != ""
}

// webhookPayload is the part of a hook's body that is needed.
type webhookPayload struct {
	Object string `json:"object"`
	Entry  []struct {
		Changes []struct {
			Value jsontext.Value `json:"value"`
		} `json:"changes"`
	} `json:"entry"`
}

type changeValue struct {
	Metadata struct {
		PhoneNumberID string `json:"phone_number_id"`
	} `json:"metadata"`
	Statuses    []jsontext.Value      `json:"statuses"` // each is an update
	Preferences []MarketingPreference `json:"user_preferences"`
}

// MarketingPreference says whether a person wants marketing messages.
type MarketingPreference struct {
	To            string `json:"wa_id"` // the person's number
	Value         string `json:"value"` // stop or resume
	PhoneNumberID string `json:"-"`     // the id of the sending number
}

type statusUpdate struct {
	ID           string         `json:"id"`
	Status       string         `json:"status"`
	Timestamp    jsontext.Value `json:"timestamp"` // a string of Unix seconds, so far
	CallbackData string         `json:"biz_opaque_callback_data"`
	Errors       []struct {
		Code int `json:"code"`
	} `json:"errors"`
}

// lenientJSON accepts what Meta writes: repeated names, and texts that are not UTF-8.
var lenientJSON = json.JoinOptions(jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true))

const maxPreferences = 1000 // in a body: Meta sends up to so many updates at once

// ParseReports reads the body of a hook, whose signature must have been verified for the numbers
// that its reports and wishes name. Updates that can't be read are named in odd. An error means
// that the body is not Meta's.
func ParseReports(
	body []byte, proof ProofFunc,
) (reports []message.Report, preferences []MarketingPreference, skipped []error, err error) {
	var payload webhookPayload
	if err := json.Unmarshal(body, &payload, lenientJSON); err != nil {
		return nil, nil, nil, fmt.Errorf("read WhatsApp's updates: %w", err)
	}
	if payload.Object != "whatsapp_business_account" {
		return nil, nil, nil, errors.New("read WhatsApp's updates: of another object")
	}
	for _, entry := range payload.Entry {
		for _, change := range entry.Changes {
			var v changeValue
			if json.Unmarshal(change.Value, &v, lenientJSON) != nil { // of another field
				continue
			}
			for _, pref := range v.Preferences {
				preferences = append(preferences, MarketingPreference{"+" + pref.To, pref.Value, v.Metadata.PhoneNumberID})
			}
			if len(preferences) > maxPreferences {
				return nil, nil, nil, errors.New("read WhatsApp's updates: too many at once")
			}
			for _, status := range v.Statuses {
				var u statusUpdate
				if err := json.Unmarshal(status, &u, lenientJSON); err != nil {
					skipped = append(skipped, fmt.Errorf("update of %q: %w", u.ID, err))
				} else if r, ok := u.toReport(v.Metadata.PhoneNumberID, proof); ok {
					reports = append(reports, r)
				}
			}
		}
	}
	return reports, preferences, skipped, nil
}

func (u *statusUpdate) toReport(number string, proof ProofFunc) (message.Report, bool) {
	r := message.Report{Channel: message.ChannelWhatsApp, ProviderID: qualifiedProviderID(number, u.ID), PhoneNumberID: number}
	switch u.Status {
	case "sent":
		r.Status = message.Sent
	case "delivered":
		r.Status = message.Delivered
	case "read", "played": // a voice message that was played was read
		r.Status = message.Read
	case "failed":
		r.Status, r.Failure = message.Undelivered, u.toFailure()
		switch sink.OutcomeOf(DeliveryErrorOf(&r)) {
		case sink.OutcomeChannelStopped, sink.OutcomeTemporaryFailure, sink.OutcomeThrottled: // the message is sent again, as after such an answer
			r.Status, r.Failure.Retryable = message.Queued, true
		}
	default: // "deleted", for example
		return r, false
	}
	text, _, _ := strings.Cut(u.CallbackData, ".")
	if id, err := message.ParseID(text); err == nil && hmac.Equal([]byte(u.CallbackData), []byte(proof.callbackData(number, id))) {
		r.ID = id
	}
	seconds, err := strconv.ParseInt(strings.Trim(string(u.Timestamp), `"`), 10, 64)
	if err != nil || seconds < 1_000_000_000 || seconds > 1<<36 {
		return r, false
	}
	r.At = time.Unix(seconds, 0).UTC()
	return r, r.Valid()
}

// DeliveryErrorOf returns what a report of a failure means, by the same table as for answers, or nil if it
// reports none. If the fault is the WhatsApp account's, the channel stops, though Meta still
// accepts messages: it would refuse them later.
func DeliveryErrorOf(r *message.Report) *sink.DeliveryError {
	if r.Failure == nil {
		return nil
	}
	code, err := strconv.Atoi(r.Failure.ChannelCode)
	if err != nil {
		return nil
	}
	classification := classifyError(200, code, 0, false)
	if classification.Category() == "account" {
		classification.Outcome = sink.OutcomeChannelStopped
	}
	return sink.AsDeliveryError(classification.Err(r.Failure.ChannelCode, 0, nil))
}

func (u *statusUpdate) toFailure() *message.Failure {
	code := graphCodeNone
	if len(u.Errors) > 0 {
		code = u.Errors[0].Code
	}
	if code == graphCodeNone {
		return rejected.WithReason(codeRecipientUnreachable, "WhatsApp could not deliver the message and did not say why.").Failure()
	}
	classification := classifyError(200, code, 0, false)
	classification.Outcome = sink.OutcomePermanentFailure // the message comes again only if report says so
	f := classification.Failure()
	f.ChannelCode = strconv.Itoa(code)
	return f
}
