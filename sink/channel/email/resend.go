package email

import (
	"cmp"
	"errors"
	"net/http"
	"strings"

	"github.com/go-json-experiment/json"
	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

// resendEvent holds the fields of a Resend event that this package uses. See OutboundEmailEventData
// in https://github.com/resend/resend-openapi, and BaseEmailEventData in Resend's npm package.
type resendEvent struct {
	Type string
	Data struct {
		EmailID   string   `json:"email_id"`
		MessageID string   `json:"message_id"`
		To        []string // the recipients that the event concerns
		Headers   []sesHeader
		Bounce    struct {
			Type, SubType, Message string
			DiagnosticCode         []string // for each of To
		}
		Failed     struct{ Reason string }
		Suppressed struct{ Message string }
	}
}

// ParseResendEvent returns the reports in a request from Resend, whose signature is that of
// Standard Webhooks in headers that start with "svix-". The error is ErrUnauthenticatedReport if
// the signature or timestamp is wrong, and ErrUnreadableReport if the event is malformed.
func ParseResendEvent(header http.Header, body []byte, secret string) ([]Report, error) {
	verifier, err := standardwebhooks.NewWebhook(secret)
	if err != nil {
		return nil, unauthenticatedError("channels.bounces.resend_secret_file is not set, or " +
			"does not contain the webhook's signing secret (whsec_…)")
	}
	renamed := http.Header{}
	for _, name := range []string{"id", "timestamp", "signature"} {
		renamed.Set("webhook-"+name, header.Get("svix-"+name))
	}
	switch err := verifier.Verify(body, renamed); {
	case errors.Is(err, standardwebhooks.ErrMessageTooOld),
		errors.Is(err, standardwebhooks.ErrMessageTooNew):
		return nil, errStaleReport
	case err != nil:
		return nil, unauthenticatedError("the signature does not match the secret in " +
			"channels.bounces.resend_secret_file")
	}
	var event resendEvent
	if json.Unmarshal(body, &event, lenientJSON) != nil || event.Type == "" {
		return nil, unreadableError("the body is not a Resend event")
	}
	return event.toSES().toReports()
}

// toSES converts the event, because Resend classifies bounces as Amazon SES does.
func (e *resendEvent) toSES() *sesNotification {
	n, data := new(sesNotification), &e.Data
	n.Mail.MessageID = data.EmailID
	n.Mail.Headers = append(data.Headers, sesHeader{"Message-ID", data.MessageID})
	var recipients []sesRecipient
	for i, to := range data.To[:min(len(data.To), maxReportRecipients)] {
		r := sesRecipient{EmailAddress: to[strings.LastIndexByte(to, '<')+1:]} // without a name
		if i < len(data.Bounce.DiagnosticCode) {
			r.DiagnosticCode = data.Bounce.DiagnosticCode[i]
		}
		recipients = append(recipients, r)
		n.Mail.Destination = append(n.Mail.Destination, r.EmailAddress)
	}
	switch e.Type {
	case "email.delivered":
		n.Delivery.Recipients = n.Mail.Destination
	case "email.bounced":
		n.Bounce.BounceType, n.Bounce.BounceSubType = data.Bounce.Type, data.Bounce.SubType
		n.Bounce.BouncedRecipients, n.Bounce.explanation = recipients, data.Bounce.Message
	case "email.complained":
		n.Complaint.ComplainedRecipients = recipients
	case "email.failed", "email.suppressed":
		n.Reject = &sesReject{cmp.Or(data.Failed.Reason, data.Suppressed.Message)}
	}
	return n
}
