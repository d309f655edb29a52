package email

import (
	"cmp"
	"crypto/subtle"
	"net/http"

	"github.com/go-json-experiment/json"
)

// postmarkEvent holds the fields that this package uses of BounceWebhook, DeliveryWebhook and
// SpamComplaintWebhook in Postmark's npm package.
type postmarkEvent struct {
	RecordType, Type, MessageID string
	Details, Description        string
	Email, Recipient            string // the latter is for deliveries
	Metadata                    struct {
		ID string `json:"forebay-id"` // see postmarkIDHeader
	}
}

// ParsePostmarkEvent returns the reports in a request from Postmark, which signs nothing. The error
// is ErrUnauthenticatedReport unless secret is the request's Basic password, and
// ErrUnreadableReport if the event is malformed.
func ParsePostmarkEvent(header http.Header, body []byte, secret string) ([]Report, error) {
	_, password, _ := (&http.Request{Header: header}).BasicAuth()
	if secret == "" || subtle.ConstantTimeCompare([]byte(secret), []byte(password)) != 1 {
		return nil, unauthenticatedError("its Basic password is missing or is not the secret in " +
			"channels.bounces.secret_file")
	}
	var e postmarkEvent
	if json.Unmarshal(body, &e, lenientJSON) != nil || e.RecordType == "" {
		return nil, unreadableError("the body is not a Postmark event")
	}
	report := Report{Address: normalizeRecipient(e.Email)}
	switch {
	case e.RecordType == "Delivery":
		report.Address = normalizeRecipient(e.Recipient)
	case e.RecordType == "SpamComplaint":
		report.Failure = complaintFailure
	case e.RecordType == "Bounce" && isPostmarkFailure(e.Type):
		report.Failure = newDiagnosis("", e.Details).bounceFailure(e.Type == "HardBounce")
		report.Explanation = cmp.Or(e.Details, e.Description, e.Type)
	default:
		return nil, nil
	}
	return identifyReports(parseMessageID(e.Metadata.ID), e.MessageID, report)
}

// isPostmarkFailure reports whether a BounceType means that the email has not arrived. Postmark
// also calls delays, automatic replies and the like bounces.
func isPostmarkFailure(bounceType string) bool {
	switch bounceType {
	case "HardBounce", "SoftBounce", "BadEmailAddress", "Blocked", "DMARCPolicy", "SMTPApiError",
		"ManuallyDeactivated", "SpamNotification", "VirusNotification":
		return true
	}
	return false
}
