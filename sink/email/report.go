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

// Returned is a report about a mail that a relay had accepted.
type Returned struct {
	ID      message.ID       // zero means that the mail's Message-ID is none of ours
	Names   []string         // if the ID is zero: what the mail's provider may call it, see namesOf
	Address string           // the recipient, as in suppression lists; empty if the report doesn't name one
	Failure *message.Failure // message.ReasonBounce or message.ReasonComplaint; nil means that the mail has arrived
}

var (
	statusCode = regexp.MustCompile(`\b[45]\.\d{1,3}\.\d{1,3}\b`)
	// nobody matches the codes of RFC 3463 for an address that does not exist. For some relays,
	// 5.0.0 says that, too.
	nobody = regexp.MustCompile(`^5\.(0\.0|1\.([0-46]|10)|2\.1)$`)
)

// bounced returns what a status and a diagnostic code mean (RFC 3464 §2.3).
func bounced(status, diagnostic string) *message.Failure {
	code := statusCode.FindString(status)
	if strings.HasSuffix(code, ".0.0") {
		code = cmp.Or(statusCode.FindString(diagnostic), code)
	}
	why := answerTo("", code[:min(1, len(code))]+"xx", code, "").Text
	return &message.Failure{Code: message.ReasonBounce, Category: "recipient", ChannelCode: code,
		Retryable: !nobody.MatchString(code), Message: "The e-mail came back. " + why}
}

var complained = &message.Failure{Code: message.ReasonComplaint, Category: "recipient",
	Message: "The recipient has called the e-mail spam."}

// Anybody can send a mail to the address of a sender. So what is read of it is limited, by far more
// than a report needs.
const (
	maxReturned = 1 << 20 // bytes; reports are at the beginning of a mail
	maxDepth    = 4       // of parts within parts: the library reads each part once more for each level above it
	maxParts    = 100
	maxNamed    = 100 // recipients in a report: more than a mail of ours may have
)

var errTooMuch = errors.New("no relay writes reports with so many parts")

// ParseReturned reads a delivery status notification (RFC 3464) or a report of abuse (RFC 5965). It
// leaves out delays.
func ParseReturned(mail io.Reader) (list []Returned) {
	root, _ := gomessage.Read(io.LimitReader(mail, maxReturned)) // with a root, the error is only about the encoding of texts
	if root == nil {
		return nil
	}
	var id message.ID
	var names []string
	parts := 0
	// The mail may have been cut short after its reports, so the error does not matter.
	_ = root.Walk(func(path []int, part *gomessage.Entity, err error) error {
		if parts++; part == nil || len(path) > maxDepth || parts > maxParts {
			return cmp.Or(err, errTooMuch)
		}
		kind, _, _ := part.Header.ContentType()
		fields := textproto.NewReader(bufio.NewReader(part.Body))
		more := strings.HasPrefix(kind, "message/") || kind == "text/rfc822-headers"
		for more && len(list) < maxNamed {
			h, err := fields.ReadMIMEHeader()
			switch {
			case kind == "message/delivery-status" && strings.EqualFold(h.Get("Action"), "failed"):
				_, failed, _ := strings.Cut(h.Get("Final-Recipient"), ";")
				_, address, _ := strings.Cut(cmp.Or(h.Get("Original-Recipient"), h.Get("Final-Recipient")), ";")
				why := bounced(h.Get("Status"), h.Get("Diagnostic-Code"))
				// An alias still works for its other members.
				why.Retryable = why.Retryable || failed != "" && listedAs(failed) != listedAs(address)
				list = append(list, Returned{Address: listedAs(address), Failure: why})
			case kind == "message/feedback-report" && strings.EqualFold(h.Get("Feedback-Type"), "abuse"):
				list = append(list, Returned{Address: listedAs(h.Get("Original-Rcpt-To")), Failure: complained})
			case id.IsZero() && names == nil:
				id, names = idOf(h.Get("Message-Id")), namesOf(h.Get("Message-Id"))
			}
			more = err == nil
		}
		return nil
	})
	for i := range list {
		list[i].ID = id
		if id.IsZero() {
			list[i].Names = names
		}
	}
	return list
}

func listedAs(address string) string { return message.NormalizeAddress(strings.Trim(address, " <>")) }

// namesOf returns what a provider may call a mail that has this Message-ID. Some, such as Amazon
// SES, replace ours by their own name for the mail and a domain. Their answer to the mail has the
// name: see queueID.
func namesOf(messageID string) []string {
	whole := strings.Trim(messageID, " <>")
	name, _, _ := strings.Cut(whole, "@")
	if name == "" {
		return nil
	}
	return []string{name, whole}
}

// idOf returns the message whose mail has this Message-ID; zero means that it is none of ours.
func idOf(messageID string) message.ID {
	text, _, _ := strings.Cut(strings.Trim(messageID, " <>"), "@")
	id, _ := message.ParseID(text)
	return id
}

// ErrForged means that a report does not come from the provider, or was sent long ago.
var ErrForged = errors.New("the report is not signed, of another topic, or old")

// fresh reports whether something was sent within a time from now. The clocks may differ a little.
func fresh(at time.Time, within time.Duration) bool {
	age := time.Since(at)
	return age > -skew && age < within+skew
}
