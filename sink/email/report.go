package email

import (
	"bufio"
	"cmp"
	"errors"
	"io"
	"net/textproto"
	"regexp"
	"strings"
	"time"

	gomessage "github.com/emersion/go-message"

	"forebay/wal/message"
)

// Report is a report about a mail that a relay had accepted.
type Report struct {
	ID          message.ID       // zero means that the mail's Message-ID is none of ours
	ProviderIDs []string         // if the ID is zero: what the mail's provider may call it, see providerIDCandidates
	Address     string           // the recipient, as in suppression lists; empty if the report doesn't name one
	Failure     *message.Failure // message.ReasonBounce or message.ReasonComplaint; nil means that the mail has arrived
}

var (
	statusCodePattern = regexp.MustCompile(`\b[45]\.\d{1,3}\.\d{1,3}\b`)
	// unknownRecipientPattern matches the codes of RFC 3463 for an address that does not exist. For some relays,
	// 5.0.0 says that, too.
	unknownRecipientPattern = regexp.MustCompile(`^5\.(0\.0|1\.([0-46]|10)|2\.1)$`)
)

// bounceFailure returns what a status and a diagnostic code mean (RFC 3464 §2.3).
func bounceFailure(status, diagnostic string) *message.Failure {
	code := statusCodePattern.FindString(status)
	if strings.HasSuffix(code, ".0.0") {
		code = cmp.Or(statusCodePattern.FindString(diagnostic), code)
	}
	reason := matchReplyRule("", code[:min(1, len(code))]+"xx", code, "").Text
	return &message.Failure{Code: message.ReasonBounce, Category: "recipient", ChannelCode: code,
		Retryable: !unknownRecipientPattern.MatchString(code), Message: "The e-mail came back. " + reason}
}

var complaintFailure = &message.Failure{Code: message.ReasonComplaint, Category: "recipient",
	Message: "The recipient has called the e-mail spam."}

// Anybody can send a mail to the address of a sender. So what is read of it is limited, by far more
// than a report needs.
const (
	maxReportBytes      = 1 << 20 // bytes; reports are at the beginning of a mail
	maxMIMEDepth        = 4       // of parts within parts: the library reads each part once more for each level above it
	maxMIMEParts        = 100
	maxReportRecipients = 100 // recipients in a report: more than a mail of ours may have
)

var errTooManyParts = errors.New("no relay writes reports with so many parts")

// ParseReports reads a delivery status notification (RFC 3464) or a report of abuse (RFC 5965). It
// leaves out delays.
func ParseReports(mail io.Reader) (reports []Report) {
	root, _ := gomessage.Read(io.LimitReader(mail, maxReportBytes)) // with a root, the error is only about the encoding of texts
	if root == nil {
		return nil
	}
	var id message.ID
	var providerIDs []string
	parts := 0
	// The mail may have been cut short after its reports, so the error does not matter.
	_ = root.Walk(func(path []int, part *gomessage.Entity, err error) error {
		if parts++; part == nil || len(path) > maxMIMEDepth || parts > maxMIMEParts {
			return cmp.Or(err, errTooManyParts)
		}
		mediaType, _, _ := part.Header.ContentType()
		fields := textproto.NewReader(bufio.NewReader(part.Body))
		more := strings.HasPrefix(mediaType, "message/") || mediaType == "text/rfc822-headers"
		for more && len(reports) < maxReportRecipients {
			h, err := fields.ReadMIMEHeader()
			switch {
			case mediaType == "message/delivery-status" && strings.EqualFold(h.Get("Action"), "failed"):
				_, finalRecipient, _ := strings.Cut(h.Get("Final-Recipient"), ";")
				_, address, _ := strings.Cut(cmp.Or(h.Get("Original-Recipient"), h.Get("Final-Recipient")), ";")
				failure := bounceFailure(h.Get("Status"), h.Get("Diagnostic-Code"))
				// An alias still works for its other members.
				failure.Retryable = failure.Retryable || finalRecipient != "" && normalizeRecipient(finalRecipient) != normalizeRecipient(address)
				reports = append(reports, Report{Address: normalizeRecipient(address), Failure: failure})
			case mediaType == "message/feedback-report" && strings.EqualFold(h.Get("Feedback-Type"), "abuse"):
				reports = append(reports, Report{Address: normalizeRecipient(h.Get("Original-Rcpt-To")), Failure: complaintFailure})
			case id.IsZero() && providerIDs == nil:
				id, providerIDs = parseMessageID(h.Get("Message-Id")), providerIDCandidates(h.Get("Message-Id"))
			}
			more = err == nil
		}
		return nil
	})
	for i := range reports {
		reports[i].ID = id
		if id.IsZero() {
			reports[i].ProviderIDs = providerIDs
		}
	}
	return reports
}

func normalizeRecipient(address string) string {
	return message.NormalizeAddress(strings.Trim(address, " <>"))
}

// providerIDCandidates returns what a provider may call a mail that has this Message-ID. Some, such as Amazon
// SES, replace ours by their own name for the mail and a domain. Their answer to the mail has the
// name: see parseQueueID.
func providerIDCandidates(messageID string) []string {
	full := strings.Trim(messageID, " <>")
	localPart, _, _ := strings.Cut(full, "@")
	if localPart == "" {
		return nil
	}
	return []string{localPart, full}
}

// parseMessageID returns the message whose mail has this Message-ID; zero means that it is none of ours.
func parseMessageID(messageID string) message.ID {
	text, _, _ := strings.Cut(strings.Trim(messageID, " <>"), "@")
	id, _ := message.ParseID(text)
	return id
}

// ErrUnauthenticatedReport means that a report does not come from the provider, or was sent long ago.
var ErrUnauthenticatedReport = errors.New("the report is not signed, of another topic, or old")

// isRecent reports whether something was sent within a time from now. The clocks may differ a little.
func isRecent(sentAt time.Time, maxAge time.Duration) bool {
	age := time.Since(sentAt)
	return age > -maxClockSkew && age < maxAge+maxClockSkew
}
