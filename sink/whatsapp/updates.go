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

// VerifySubscription handles Meta's webhook verification request and returns the challenge to echo
// in the response. ok is false if the verify token is wrong or the request is not a subscription.
func VerifySubscription(token string, query url.Values) (challenge string, ok bool) {
	tokenMatches := subtle.ConstantTimeCompare([]byte(token),
		[]byte(query.Get("hub.verify_token"))) == 1
	if token == "" || !tokenMatches || query.Get("hub.mode") != "subscribe" {
		return "", false
	}
	challenge = query.Get("hub.challenge")
	return challenge, challenge != ""
}

// webhookPayload holds the fields of Meta's webhook body that this package uses.
type webhookPayload struct {
	Object string `json:"object"`
	Entry  []struct {
		Changes []struct {
			Value jsontext.Value `json:"value"`
		} `json:"changes"`
	} `json:"entry"`
}

type webhookChangeValue struct {
	Metadata struct {
		PhoneNumberID string `json:"phone_number_id"`
	} `json:"metadata"`
	Statuses    []jsontext.Value      `json:"statuses"` // each element is a statusUpdate
	Preferences []MarketingPreference `json:"user_preferences"`
}

// MarketingPreference reports that a WhatsApp user has opted out of, or back into, marketing
// messages.
type MarketingPreference struct {
	To            string `json:"wa_id"` // the user's phone number
	Value         string `json:"value"` // "stop" or "resume"
	PhoneNumberID string `json:"-"`     // ID of the business's sending number
}

type statusUpdate struct {
	ID           string         `json:"id"`
	Status       string         `json:"status"`
	Timestamp    jsontext.Value `json:"timestamp"` // Unix seconds; Meta currently sends a string
	CallbackData string         `json:"biz_opaque_callback_data"`
	RecipientID  string         `json:"recipient_id"`
	UserID       string         `json:"recipient_user_id"`
	ParentUserID string         `json:"recipient_parent_user_id"`
	Errors       []struct {
		Code    int    `json:"code"`
		Message string `json:"message"`
		Data    struct {
			Details string `json:"details"`
		} `json:"error_data"`
	} `json:"errors"`
}

// lenientJSON accepts the duplicate object names and invalid UTF-8 that occur in Meta's payloads.
var lenientJSON = json.JoinOptions(
	jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true),
)

// maxUpdatesPerWebhook limits the marketing preferences, and the unreadable status updates, in one
// webhook body. Meta never sends more than this many updates in one batch.
const maxUpdatesPerWebhook = 1000

var errTooManyUpdates = errors.New("parse WhatsApp webhook: too many updates")

// ParseReports extracts the status updates and marketing preferences from the body of a Meta
// webhook. The results contain phone number IDs, and the caller must verify the body's signature
// for each of those IDs. The result skippedErrs holds one error for each status update that could
// not be parsed. A non-nil err means that the body is not a valid WhatsApp webhook.
func ParseReports(
	body []byte, signMessageID SignMessageIDFunc,
) (reports []message.Report, preferences []MarketingPreference, skippedErrs []error, err error) {
	var payload webhookPayload
	if err := json.Unmarshal(body, &payload, lenientJSON); err != nil {
		return nil, nil, nil, fmt.Errorf("parse WhatsApp webhook: %w", err)
	}
	if payload.Object != "whatsapp_business_account" {
		return nil, nil, nil, errors.New("parse WhatsApp webhook: object is not " +
			"whatsapp_business_account")
	}
	for _, entry := range payload.Entry {
		for _, change := range entry.Changes {
			var v webhookChangeValue
			// Skip a change that does not parse. It is another kind of notification, with a
			// different JSON structure.
			if json.Unmarshal(change.Value, &v, lenientJSON) != nil {
				continue
			}
			for _, pref := range v.Preferences {
				if pref.To == "" || !message.IsValidText(pref.To) {
					continue
				}
				preferences = append(preferences,
					MarketingPreference{"+" + pref.To, pref.Value, v.Metadata.PhoneNumberID})
			}
			if len(preferences) > maxUpdatesPerWebhook {
				return nil, nil, nil, errTooManyUpdates
			}
			for _, status := range v.Statuses {
				if len(skippedErrs) > maxUpdatesPerWebhook {
					return nil, nil, nil, errTooManyUpdates
				}
				var u statusUpdate
				if err := json.Unmarshal(status, &u, lenientJSON); err != nil {
					skippedErrs = append(skippedErrs, fmt.Errorf("parse status update for %q: %w",
						u.ID, err))
				} else if r, ok := u.toReport(v.Metadata.PhoneNumberID, signMessageID); ok {
					reports = append(reports, r)
				}
			}
		}
	}
	return reports, preferences, skippedErrs, nil
}

func (u *statusUpdate) toReport(
	phoneNumberID string, signMessageID SignMessageIDFunc,
) (message.Report, bool) {
	r := message.Report{
		Channel:       message.ChannelWhatsApp,
		ProviderID:    qualifiedProviderID(phoneNumberID, u.ID),
		PhoneNumberID: phoneNumberID,
	}
	switch u.Status {
	case "sent":
		r.Status = message.Sent
	case "delivered":
		r.Status = message.Delivered
	case "read", "played": // "played" is the equivalent of "read" for voice messages
		r.Status = message.Read
	case "failed":
		u.toError().AddToReport(&r)
	default: // ignore other statuses, such as "deleted"
		return r, false
	}
	text, _, _ := strings.Cut(u.CallbackData, ".")
	if id, err := message.ParseID(text); err == nil &&
		hmac.Equal([]byte(u.CallbackData), []byte(signMessageID.callbackData(phoneNumberID, id))) {
		r.ID = id
	}
	seconds, err := strconv.ParseInt(strings.Trim(string(u.Timestamp), `"`), 10, 64)
	if err != nil || seconds < 1_000_000_000 || seconds > 1<<36 {
		return r, false
	}
	r.At = time.Unix(seconds, 0).UTC()
	return r, r.Valid()
}

// ClassifyReport implements sink.ReportClassifier.
func (*Channel) ClassifyReport(f *message.Failure) sink.Classification {
	return classifyReportedCode(f.ChannelCode)
}

// DeliveryErrorFromReport returns the error in a status report, or nil if it has none.
func DeliveryErrorFromReport(r *message.Report) *sink.DeliveryError {
	if r.Failure == nil {
		return nil
	}
	code := r.Failure.ChannelCode
	return &sink.DeliveryError{Classification: classifyReportedCode(code), ChannelCode: code}
}

func classifyReportedCode(channelCode string) sink.Classification {
	code, err := strconv.Atoi(channelCode)
	if err != nil {
		return permanentFailure.WithReason(codeRecipientUnreachable,
			"WhatsApp could not deliver the message and gave no reason.")
	}
	return classifyError(200, code, 0, false)
}

func (u *statusUpdate) toError() *sink.DeliveryError {
	err := &sink.DeliveryError{}
	if len(u.Errors) > 0 {
		e := u.Errors[0]
		err.ChannelCode = strconv.Itoa(e.Code)
		err.ResponseExcerpt = sink.SanitizedExcerpt(e.Message+"\n"+e.Data.Details,
			u.UserID, u.ParentUserID, u.RecipientID)
	}
	err.Classification = classifyReportedCode(err.ChannelCode)
	return err
}
