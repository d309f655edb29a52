package email

import (
	"bufio"
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"net/textproto"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	gomessage "github.com/emersion/go-message"
	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/wal/message"
)

// Report is a bounce, complaint or delivery confirmation for an email that a relay had accepted.
// The WAL stores its JSON encoding.
type Report struct {
	ID message.ID `json:"id,omitzero"` // zero if the report quotes no ID that Forebay generated
	// ProviderIDs lists the IDs that the provider may have assigned to the email (see
	// providerIDCandidates). It is set only if Report.ID, the Forebay message ID, is zero.
	ProviderIDs []string `json:"provider_ids,omitzero"`
	// Address is the recipient, normalized as in suppression lists. It is empty if the report names
	// no recipient.
	Address string `json:"address,omitzero"`
	// Failure has the code message.ReasonBounce or message.ReasonComplaint. It is nil if the email
	// was delivered.
	Failure *message.Failure `json:"failure,omitzero"`
	// Explanation is what the provider or the mail server says about a bounce. It is unsanitized,
	// and may quote the email.
	Explanation string `json:"explanation,omitzero"`
	// IsFirsthand means that the provider saw the failure in its own SMTP session. Any other
	// failure may have been reported by an email, whose author is unknown. Only Mailgun says which
	// of its bounces are firsthand.
	IsFirsthand bool `json:"firsthand,omitzero"`
	// HasRandomProviderID means that the provider's IDs cannot be guessed, although they are short.
	HasRandomProviderID bool `json:"random_provider_id,omitzero"`
	// ReceivedAt is zero unless the report has waited for the store.
	ReceivedAt time.Time `json:"-"`
}

// minUnguessableIDLength separates IDs such as those of Amazon SES, which contain a UUID, from the
// queue IDs of Postfix and Exim, which consist of the time and an inode or process number.
const minUnguessableIDLength = 32

// IsForgeable reports whether someone other than the recipient that r names could have written r,
// which is a failure report about m. Writing one takes only the email's ID, which every recipient
// knows.
func (r Report) IsForgeable(m *message.Record) bool {
	return !r.IsFirsthand && (m.HasSeveralRecipients() || r.HasGuessableID(m))
}

// HasGuessableID reports whether r identifies m only by a short queue ID.
func (r Report) HasGuessableID(m *message.Record) bool {
	return r.ID.IsZero() && !r.HasRandomProviderID && len(m.ProviderID) < minUnguessableIDLength
}

var complaintFailure = &message.Failure{Code: message.ReasonComplaint, Category: "recipient",
	Message: "The recipient reported the email as spam."}

// isComplaint reports whether a Feedback-Type (RFC 5965 §7.3) means that the recipient reported the
// email as spam or phishing. The other types either come from automatic filters ("virus",
// "auth-failure") or withdraw a complaint ("not-spam").
func isComplaint(feedbackType string) bool {
	return strings.EqualFold(feedbackType, "abuse") || strings.EqualFold(feedbackType, "fraud")
}

var (
	// ErrUnauthenticatedReport means that a report cannot be verified as coming from the provider,
	// or is too old.
	ErrUnauthenticatedReport = errors.New("the report could not be authenticated")
	// ErrUnreadableReport means that a report comes from a trusted source, but does not say in a
	// known format what happened to which email.
	ErrUnreadableReport = errors.New("the report could not be read")
	// ErrUnsupportedBounce is a special case of ErrUnreadableReport. It is returned for a
	// well-formed email that is not in a supported bounce format. Some mail servers on the internet
	// send such bounces, so the error does not necessarily indicate a misconfiguration.
	ErrUnsupportedBounce = unreadableError("it does not have the format of RFC 3464 or RFC 5965, " +
		"or lacks the Message-ID of the original email")
)

var errStaleReport = unauthenticatedError("its timestamp is too old or in the future; check this " +
	"node's clock")

// lenientJSON accepts the invalid UTF-8 that providers copy from the replies of mail servers.
var lenientJSON = json.JoinOptions(json.MatchCaseInsensitiveNames(true),
	jsontext.AllowInvalidUTF8(true))

// unverifiedJSON holds the options for parsing a report whose signature has not been verified yet.
// Detecting duplicate names would take many times the report's size in memory. The check is not
// needed, because the values that are verified are the same parsed values that are used.
var unverifiedJSON = jsontext.AllowDuplicateNames(true)

// unauthenticatedError wraps ErrUnauthenticatedReport with cause, an explanation for operators. The
// error is logged, and the report is untrusted input, so cause must not quote the report.
func unauthenticatedError(cause string) error {
	return fmt.Errorf("%w: %s", ErrUnauthenticatedReport, cause)
}

// unreadableError is like unauthenticatedError, but returns an ErrUnreadableReport.
func unreadableError(cause string) error { return fmt.Errorf("%w: %s", ErrUnreadableReport, cause) }

// These constants limit the work of parsing an email, because anyone can send a malicious email to
// the bounce mailbox. The limits are far above what a real report needs.
const (
	// maxReportBytes is the maximum number of bytes that are parsed of an incoming email. Later
	// bytes can be ignored, because a bounce or complaint report comes at the start of the email.
	maxReportBytes = 1 << 20
	// maxMIMEDepth limits how deeply MIME parts may be nested. The limit is low because nesting
	// multiplies the work: the parser reads a part's bytes once more for each part that encloses
	// it.
	maxMIMEDepth = 4
	maxMIMEParts = 100
	// maxReportRecipients limits how many recipients are read from one report. The limit is higher
	// than the number of recipients that Forebay allows in one email.
	maxReportRecipients = 100
)

// ParseReports parses a delivery status notification (RFC 3464, RFC 6533) or a feedback report (RFC
// 5965), and returns one Report for each failed or complaining recipient. The email may start with
// the "From " line that Exim and Postfix add when they pipe an email to a command.
//
// The error is ErrUnreadableReport if the input is not an email. The error is ErrUnsupportedBounce
// in two cases:
//   - A report does not identify the original email.
//   - A bounce has a nonstandard format, but quotes a Message-ID that Forebay generated.
//
// Delay notifications, automatic replies and ordinary emails yield neither a report nor an error.
// Nonstandard bounces without such a Message-ID are ignored too, because spam with a forged sender
// address causes many of them.
func ParseReports(mail []byte) ([]Report, error) {
	mail = mail[:min(len(mail), maxReportBytes)]
	if bytes.HasPrefix(mail, []byte("From ")) {
		_, mail, _ = bytes.Cut(mail, []byte("\n"))
	}
	// Ignore the error. If Read returns both a non-nil entity and an error, the error only reports
	// an unknown charset or encoding.
	root, _ := gomessage.Read(bytes.NewReader(mail))
	if root == nil || root.Header.Len() == 0 {
		return nil, unreadableError("the input does not start with an email header")
	}
	var p reportParser
	p.readPart(root, 0)
	id := parseMessageID(p.originalMessageID)
	providerIDs := providerIDCandidates(p.originalMessageID)
	isNonstandardReport := !p.hasReportFields && hasReportHeaders(root.Header)
	if (isNonstandardReport && quotesForebayMessageID(mail)) || (len(p.reports) > 0 && providerIDs == nil) {
		return nil, ErrUnsupportedBounce
	}
	for i := range p.reports {
		p.reports[i].ID = id
		if id.IsZero() {
			p.reports[i].ProviderIDs = providerIDs
		}
	}
	return p.reports, nil
}

// hasReportHeaders reports whether an email's header marks the email as a bounce or a feedback
// report.
func hasReportHeaders(h gomessage.Header) bool {
	_, params, _ := h.ContentType()
	reportType := strings.ToLower(params["report-type"])
	return strings.HasSuffix(reportType, "delivery-status") || reportType == "feedback-report" ||
		h.Has("X-Failed-Recipients") ||
		strings.Contains(strings.ToLower(h.Get("From")), "mailer-daemon")
}

// uuidMessageIDPattern matches the start of a Message-ID whose local part could be a UUID.
var uuidMessageIDPattern = regexp.MustCompile(`<[0-9a-f-]{36}@`)

// quotesForebayMessageID reports whether mail contains a Message-ID that Forebay generated.
func quotesForebayMessageID(mail []byte) bool {
	const maxCandidates = 100
	return slices.ContainsFunc(uuidMessageIDPattern.FindAll(mail, maxCandidates),
		func(candidate []byte) bool { return !parseMessageID(string(candidate)).IsZero() })
}

// reportParser collects the reports in the MIME parts of one email.
type reportParser struct {
	reports           []Report // the reports parsed so far, still without the original email's IDs
	originalMessageID string
	// hasReportFields means that the email has the machine-readable part of a report, even if that
	// part only announces a delay.
	hasReportFields bool
	// rejectedAfterSMTPData is true if the bounce says that the recipient's server rejected the
	// email at the end of the SMTP DATA command. The machine-readable part of a bounce does not
	// name the SMTP command. The parser therefore looks for rejectedAfterDataPattern in the
	// human-readable part, which precedes the machine-readable part (RFC 6522 §3).
	rejectedAfterSMTPData bool
	partCount             int
}

// rejectedAfterDataPattern matches the wording that Postfix and Exim use if the recipient's server
// rejected the email after receiving its content (at the end of the SMTP DATA command).
var rejectedAfterDataPattern = regexp.MustCompile(`(?i)\b(in\s+reply\s+to|after)\s+end\s+of\s+data\b`)

// readPart reads a MIME part and the parts nested in it. It skips malformed parts instead of
// failing. A report is still usable if, for example, its human-readable part is broken or its last
// part is truncated.
func (p *reportParser) readPart(part *gomessage.Entity, depth int) {
	if children := part.MultipartReader(); children != nil {
		for depth < maxMIMEDepth && p.partCount < maxMIMEParts {
			p.partCount++
			child, _ := children.NextPart()
			if child == nil {
				break
			}
			p.readPart(child, depth+1)
		}
		return
	}
	mediaType, _, _ := part.Header.ContentType()
	fields := textproto.NewReader(bufio.NewReader(part.Body))
	// The cases below use the result of ReadMIMEHeader even after an error, because the result
	// still holds the fields that precede the error.
	switch mediaType {
	case "text/plain":
		p.rejectedAfterSMTPData = p.rejectedAfterSMTPData || rejectedAfterDataPattern.MatchReader(fields.R)
	case "message/delivery-status", "message/global-delivery-status":
		for err := error(nil); err == nil && len(p.reports) < maxReportRecipients; {
			var recipientFields textproto.MIMEHeader
			recipientFields, err = fields.ReadMIMEHeader()
			p.addDeliveryStatus(recipientFields)
		}
	case "message/feedback-report":
		h, _ := fields.ReadMIMEHeader()
		p.addFeedback(h)
	case "message/rfc822", "text/rfc822-headers", "message/rfc822-headers", "message/global",
		"message/global-headers":
		h, _ := fields.ReadMIMEHeader()
		p.originalMessageID = cmp.Or(p.originalMessageID,
			h.Get(generatedIDHeader), h.Get("Message-Id"))
	}
}

// addDeliveryStatus adds a report if h describes a failure. h holds the per-recipient fields of a
// delivery status notification (RFC 3464 §2.3).
func (p *reportParser) addDeliveryStatus(h textproto.MIMEHeader) {
	action, _, _ := strings.Cut(h.Get("Action"), " ") // a comment may follow the action
	p.hasReportFields = p.hasReportFields || action != ""
	if !strings.EqualFold(action, "failed") {
		return
	}
	originalField, finalField := h.Get("Original-Recipient"), h.Get("Final-Recipient")
	address := parseRecipientField(cmp.Or(originalField, finalField))
	// The original recipient is an alias in either of two cases:
	//
	//   - The final recipient differs from the original recipient.
	//   - The recipient is not an email address. The alias then delivers to a file or a command.
	//
	// A bounce does not prove that an alias is gone, because the alias may still work for its other
	// members.
	isAlias := address == "" || address != parseRecipientField(cmp.Or(finalField, originalField))
	d := newDiagnosis(h.Get("Status"), h.Get("Diagnostic-Code"))
	d.rejectedAfterSMTPData = p.rejectedAfterSMTPData
	p.reports = append(p.reports, Report{Address: address, Failure: d.bounceFailure(!isAlias),
		Explanation: cmp.Or(h.Get("Diagnostic-Code"), h.Get("Status"))})
}

// addFeedback adds a report if h describes a complaint. h holds the fields of a feedback report
// (RFC 5965 §3).
func (p *reportParser) addFeedback(h textproto.MIMEHeader) {
	p.hasReportFields = p.hasReportFields || h.Get("Feedback-Type") != ""
	if isComplaint(h.Get("Feedback-Type")) && len(p.reports) < maxReportRecipients {
		address := normalizeRecipient(h.Get("Original-Rcpt-To"))
		p.reports = append(p.reports, Report{Address: address, Failure: complaintFailure})
	}
}

// escapedCharPattern matches an escape sequence, such as \x{FC}, in an address whose address type
// is "utf-8" (RFC 6533 §3).
var escapedCharPattern = regexp.MustCompile(`\\x\{[0-9A-Fa-f]{2,6}\}`)

// parseRecipientField returns the normalized address in a field such as "rfc822; ann@example.org",
// or "" if the field holds no email address. Some servers omit the address type.
func parseRecipientField(field string) string {
	if _, address, hasType := strings.Cut(field, ";"); hasType {
		field = address
	}
	unescape := func(escape string) string {
		// ParseInt cannot fail, because escapedCharPattern matches only hexadecimal digits.
		codePoint, _ := strconv.ParseInt(strings.Trim(escape, `\x{}`), 16, 32)
		return string(rune(codePoint))
	}
	return normalizeRecipient(escapedCharPattern.ReplaceAllStringFunc(field, unescape))
}

func normalizeRecipient(address string) string {
	return message.NormalizeAddress(strings.Trim(address, " <>"))
}

// identifyReports sets the ID of a provider's reports or, if id is zero, their ProviderIDs.
func identifyReports(id message.ID, providerID string, reports ...Report) ([]Report, error) {
	for i := range reports {
		reports[i].ID = id
		if !id.IsZero() {
			continue
		}
		reports[i].ProviderIDs = providerIDCandidates(providerID)
		if reports[i].ProviderIDs == nil {
			return nil, unreadableError("the event does not identify its email")
		}
	}
	return reports, nil
}

// providerIDCandidates returns the IDs that a provider may have assigned to the email with the
// given Message-ID. Some providers, such as Amazon SES, replace the Message-ID with an ID of their
// own followed by a domain. They also send that ID, without the domain, in the final SMTP reply;
// see parseQueueID. Anyone can write a Message-ID, so what no store could look up is left out.
func providerIDCandidates(messageID string) []string {
	fullID := strings.Trim(messageID, " <>")
	localPart, _, _ := strings.Cut(fullID, "@")
	switch {
	case localPart == "" || !message.IsValidProviderText(localPart):
		return nil
	case !message.IsValidProviderText(fullID):
		return []string{localPart}
	}
	return []string{localPart, fullID}
}

// parseMessageID extracts the message ID from a Message-ID header. It returns the zero ID if
// Forebay did not generate the header.
func parseMessageID(messageID string) message.ID {
	text, _, _ := strings.Cut(strings.Trim(messageID, " <>"), "@")
	id, _ := message.ParseID(text)
	return id
}

// isRecent reports whether sentAt is within the last maxAge, allowing maxClockSkew in both
// directions.
func isRecent(sentAt time.Time, maxAge time.Duration) bool {
	age := time.Since(sentAt)
	return age > -maxClockSkew && age < maxAge+maxClockSkew
}
