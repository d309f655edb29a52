package email

import (
	"cmp"
	"crypto/sha256"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/sink"
	"forebay/wal/message"
)

// MailgunParser verifies and parses Mailgun's event webhooks. Its zero value is ready for use.
//
// Mailgun signs a timestamp and a token, but not the event. Anyone who has seen one signature could
// therefore attach it to a forged event. To prevent that, the parser remembers the request body
// that first came with each token, and rejects the token with any other body. Each node remembers
// only the tokens that it has seen itself, and only in memory.
type MailgunParser struct {
	// Guards the following fields.
	mu sync.Mutex
	// These maps hold, for each token seen so far, the hash of the first report that came with the
	// token. When newerReportHashes is full, it becomes olderReportHashes, and the old contents
	// of olderReportHashes are dropped.
	newerReportHashes, olderReportHashes map[string][sha256.Size]byte
}

const (
	// Longer than the 8 hours for which Mailgun retries a webhook.
	maxMailgunSignatureAge = 12 * time.Hour
	// maxMailgunTokens is the capacity of each of MailgunParser's two maps of used signature
	// tokens.
	maxMailgunTokens = 50_000
)

// claimSignatureToken records that the token in a Mailgun signature was used for the given report.
// It returns false if the token was already used for a different report.
func (p *MailgunParser) claimSignatureToken(signatureToken string, report []byte) bool {
	sum := sha256.Sum256(report)
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, generation := range []map[string][sha256.Size]byte{p.newerReportHashes, p.olderReportHashes} {
		if claimedReportHash, alreadyClaimed := generation[signatureToken]; alreadyClaimed {
			return claimedReportHash == sum
		}
	}
	if p.newerReportHashes == nil || len(p.newerReportHashes) >= maxMailgunTokens {
		p.newerReportHashes, p.olderReportHashes = map[string][sha256.Size]byte{}, p.newerReportHashes
	}
	p.newerReportHashes[signatureToken] = sum
	return true
}

// Parse verifies the signature in the body of a Mailgun webhook with the given key, and returns the
// reports in the body. Only events for deliveries, complaints and final failures yield a report.
//
// The error is ErrUnauthenticatedReport in any of these cases:
//
//   - The signature is missing or does not match the key.
//   - The signature is too old.
//   - The signature's token was already used for a different body.
//
// The error is ErrUnreadableReport if the signature is valid but the event is malformed.
func (p *MailgunParser) Parse(body []byte, key string) ([]Report, error) {
	if key == "" {
		return nil, unauthenticatedError("it is from Mailgun or an unsupported service, and " +
			"channels.bounces.mailgun_key_file is not set")
	}

	var payload struct {
		Signature struct{ Timestamp, Token, Signature string }
		Event     jsontext.Value `json:"event-data"`
	}
	err := json.Unmarshal(body, &payload, lenientJSON, unverifiedJSON)

	s := payload.Signature
	seconds, _ := strconv.ParseInt(s.Timestamp, 10, 64) // an invalid timestamp counts as too old
	switch {
	case err != nil || s.Signature == "":
		return nil, unauthenticatedError("the body is not JSON with a Mailgun signature")
	case !sink.VerifySignature(key, s.Signature, "", []byte(s.Timestamp+s.Token)):
		return nil, unauthenticatedError("the signature does not match the key in " +
			"channels.bounces.mailgun_key_file")
	case !isRecent(time.Unix(seconds, 0), maxMailgunSignatureAge):
		return nil, errStaleReport
	case !p.claimSignatureToken(s.Token, body):
		return nil, unauthenticatedError("the signature was already used for another report")
	}

	var event mailgunEvent
	if json.Unmarshal(payload.Event, &event, lenientJSON) != nil || event.Event == "" {
		return nil, unreadableError("event-data is not a Mailgun event")
	}
	return event.toReports()
}

// mailgunEvent holds the fields of a Mailgun event that this package uses. See "Tracking Failures"
// and "Event Structure" in Mailgun's user manual.
type mailgunEvent struct {
	Event, Severity, Reason, Recipient string
	Status                             struct {
		// Code is the SMTP reply code, or one of Mailgun's own codes, which start at 600. It may be
		// a JSON number or a string.
		Code                 jsontext.Value
		EnhancedCode         string `json:"enhanced-code"`
		Message, Description string
	} `json:"delivery-status"`
	Flags struct {
		// IsDelayedBounce means that the recipient's server accepted the email, and Mailgun
		// received a bounce email later.
		IsDelayedBounce bool `json:"is-delayed-bounce"`
	}
	Message struct {
		Headers struct {
			MessageID string `json:"message-id"`
		}
	}
	// UserVariables is normally an object. Any other value must not make the event unreadable.
	UserVariables any `json:"user-variables"`
}

func (e *mailgunEvent) toReports() ([]Report, error) {
	messageID := e.Message.Headers.MessageID
	variables, _ := e.UserVariables.(map[string]any)
	generatedID, _ := variables[mailgunIDVariable].(string)
	// A generated Message-ID takes precedence, because setMessageID then leaves the variables as
	// the client wrote them.
	id := cmp.Or(parseMessageID(messageID), parseMessageID(generatedID))
	report := Report{ID: id, Address: normalizeRecipient(e.Recipient)}
	// The reason "old" means that Mailgun has stopped retrying after eight hours.
	isFinal := e.Severity == "permanent" || e.Reason == "old"
	switch {
	case e.Event == "delivered":
	case e.Event == "complained":
		report.Failure = complaintFailure
	case e.Event == "failed" && isFinal:
		report.Failure = e.bounceFailure()
		report.Explanation = cmp.Or(e.Status.Message, e.Status.Description, e.Reason)
		report.IsFirsthand = !e.Flags.IsDelayedBounce && report.Address != ""
	default:
		return nil, nil
	}
	if messageID == "" {
		return nil, unreadableError("the event has no message-id")
	}
	return []Report{report}, nil
}

func (e *mailgunEvent) bounceFailure() *message.Failure {
	code := strings.Trim(string(e.Status.Code), `"`)
	reply := code + " " + e.Status.EnhancedCode + " " +
		cmp.Or(e.Status.Message, e.Status.Description)
	// Mailgun may give up retrying an email, or drop the email because the recipient is on one of
	// Mailgun's own suppression lists. In both cases the recipient's server has not rejected the
	// email permanently, so the bounce does not prove that the mailbox is gone.
	number, err := strconv.Atoi(code)
	if err != nil { // the event has no code, or one that overflows
		number = 0
	}
	isDecidedByMailgun := number >= 600 || e.Reason == "old" ||
		strings.HasPrefix(e.Reason, "suppress-")
	failure := newDiagnosis("", reply).bounceFailure(!isDecidedByMailgun)
	if number >= 600 {
		failure.ChannelCode = strconv.Itoa(number)
	}
	return failure
}
