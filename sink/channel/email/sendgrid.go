package email

import (
	"crypto/ecdsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
)

const (
	// SendGridSignatureHeader marks a request from SendGrid's Signed Event Webhook.
	SendGridSignatureHeader = "X-Twilio-Email-Event-Webhook-Signature"
	sendGridTimestampHeader = "X-Twilio-Email-Event-Webhook-Timestamp"
	maxSendGridSignatureAge = 24 * time.Hour // SendGrid retries a request for this long
)

// sendGridEvent holds the fields of an event that this package uses. Their case matters, because
// senders can add their own. See
// https://www.twilio.com/docs/sendgrid/for-developers/tracking-events/event.
type sendGridEvent struct {
	Event     string `json:"event"`
	Type      string `json:"type"` // of a bounce
	Email     string `json:"email"`
	Status    string `json:"status"`
	Reason    string `json:"reason"`
	MessageID string `json:"smtp-id"` // not in every event
	// SendGridID starts with the queue ID from the final SMTP reply, and a dot.
	SendGridID string `json:"sg_message_id"`
}

var errNotSendGridEvent = unreadableError("an element of the array is not a SendGrid event")

// ParseSendGridEvents returns the reports in a request from SendGrid. key is the verification key
// as SendGrid shows it. The error is ErrUnauthenticatedReport if the signature or timestamp is
// wrong. Otherwise it joins an ErrUnreadableReport for each malformed event, and the reports of the
// other events are valid.
func ParseSendGridEvents(header http.Header, body []byte, key string) (reports []Report, _ error) {
	if err := verifySendGridSignature(header, body, key); err != nil {
		return nil, err
	}
	var events []jsontext.Value
	if json.Unmarshal(body, &events, lenientJSON, jsontext.AllowDuplicateNames(true)) != nil {
		return nil, unreadableError("the body is not an array of SendGrid events")
	}
	var errs []error
	for _, event := range events {
		parsed, err := parseSendGridEvent(event)
		reports, errs = append(reports, parsed...), append(errs, err)
	}
	return reports, errors.Join(errs...)
}

// verifySendGridSignature follows verifySignature in the npm package @sendgrid/eventwebhook.
func verifySendGridSignature(header http.Header, body []byte, key string) error {
	// Whatever cannot be decoded fails one of the checks below.
	der, _ := base64.StdEncoding.DecodeString(key)
	parsedKey, _ := x509.ParsePKIXPublicKey(der)
	publicKey, isECDSA := parsedKey.(*ecdsa.PublicKey)
	signature, _ := base64.StdEncoding.DecodeString(header.Get(SendGridSignatureHeader))
	timestamp := header.Get(sendGridTimestampHeader)
	seconds, _ := strconv.ParseInt(timestamp, 10, 64)
	switch {
	case !isECDSA || publicKey == nil:
		return unauthenticatedError("channels.bounces.sendgrid_key_file is not set, or does not " +
			"contain the webhook's verification key")
	case len(signature) == 0:
		return unauthenticatedError("it has no signature; enable SendGrid's Signed Event Webhook")
	case !isRecent(time.Unix(seconds, 0), maxSendGridSignatureAge):
		return errStaleReport
	}
	hash := sha256.New()
	hash.Write([]byte(timestamp))
	hash.Write(body)
	if !ecdsa.VerifyASN1(publicKey, hash.Sum(nil), signature) {
		return unauthenticatedError("the signature does not match the key in " +
			"channels.bounces.sendgrid_key_file")
	}
	return nil
}

func parseSendGridEvent(text []byte) ([]Report, error) {
	var e sendGridEvent
	if json.Unmarshal(text, &e, jsontext.AllowInvalidUTF8(true)) != nil || e.Event == "" {
		return nil, errNotSendGridEvent
	}
	report := Report{Address: normalizeRecipient(e.Email)}
	switch e.Event {
	case "delivered":
	case "spamreport":
		report.Failure = complaintFailure
	case "bounce":
		isHard := e.Type == "bounce" || e.Type == "" // as opposed to "blocked" or "expired"
		report.Failure = newDiagnosis(e.Status, e.Reason).bounceFailure(isHard)
		report.Explanation = e.Reason
	case "dropped":
		report = newUnsentEmailReport(e.Email, e.Reason)
	default:
		return nil, nil
	}
	queueID, _, _ := strings.Cut(e.SendGridID, ".")
	report.HasRandomProviderID = true // a UUID in base64
	return identifyReports(parseMessageID(e.MessageID), queueID, report)
}
