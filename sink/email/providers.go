package email

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/sink"
	"forebay/wal/message"
)

// ErrForged means that a report does not come from the provider, or was sent long ago.
var ErrForged = errors.New("the report is not signed, of another topic, or old")

// ofSNS matches the addresses of certificates and subscriptions at Amazon's Simple Notification
// Service. The name between sns and amazonaws.com must be a region: anybody can have
// sns.s3.amazonaws.com, which is a bucket.
var (
	ofSNS     = `^https://sns\.[a-z]{2,4}(-[a-z]+){1,2}-[0-9]{1,2}\.amazonaws\.com(\.cn)?`
	snsSigner = regexp.MustCompile(ofSNS + `/SimpleNotificationService-[0-9A-Za-z]+\.pem$`)
	snsTopic  = regexp.MustCompile(ofSNS + `/\?Action=ConfirmSubscription&[^#]+$`)
)

const (
	snsLife = time.Hour // SNS gives up a message after that time
	skew    = 5 * time.Minute
)

// ParseSES reads a report of Amazon SES from a topic of SNS, or confirms the subscription to the
// topic.
func ParseSES(ctx context.Context, body []byte, topic string,
	fetch func(ctx context.Context, url string, most int64) ([]byte, error)) ([]Returned, error) {
	var m map[string]string
	if json.Unmarshal(body, &m) != nil || topic == "" || m["TopicArn"] != topic || !snsSigner.MatchString(m["SigningCertURL"]) {
		return nil, ErrForged
	}
	at, err := time.Parse(time.RFC3339Nano, m["Timestamp"])
	if err != nil || !fresh(at, snsLife) {
		return nil, ErrForged
	}
	certificate, err := fetch(ctx, m["SigningCertURL"], 1<<16)
	if err == nil && !signed(m, certificate) {
		err = ErrForged
	}
	if err == nil && m["Type"] == "SubscriptionConfirmation" && snsTopic.MatchString(m["SubscribeURL"]) {
		_, err = fetch(ctx, m["SubscribeURL"], 1<<16)
	}
	if err != nil {
		return nil, err
	}
	return readSES([]byte(m["Message"])), nil
}

// readSES reads what Amazon SES says of a mail.
func readSES(text []byte) (list []Returned) {
	type recipients []struct{ EmailAddress, Status, DiagnosticCode string }
	var said struct {
		Bounce struct {
			BounceType        string
			BouncedRecipients recipients
		}
		Complaint struct{ ComplainedRecipients recipients }
		Delivery  struct{ Recipients []string }
		Mail      struct {
			MessageID string // Amazon's name for the mail
			Headers   []struct{ Name, Value string }
		}
	}
	if json.Unmarshal(text, &said, json.MatchCaseInsensitiveNames(true)) != nil {
		return nil // it is plain text, and no report
	}
	var id message.ID
	for _, h := range said.Mail.Headers {
		if strings.EqualFold(h.Name, "Message-ID") {
			id = idOf(h.Value)
		}
	}
	for _, r := range said.Bounce.BouncedRecipients {
		if said.Bounce.BounceType == "Permanent" { // otherwise the mail may still arrive, or this is an automatic reply
			list = append(list, Returned{Address: listedAs(r.EmailAddress), Failure: bounced(r.Status, r.DiagnosticCode)})
		}
	}
	for _, r := range said.Complaint.ComplainedRecipients {
		list = append(list, Returned{Address: listedAs(r.EmailAddress), Failure: complained})
	}
	for _, address := range said.Delivery.Recipients {
		list = append(list, Returned{Address: listedAs(address)})
	}
	for i := range list {
		list[i].ID = id
		if id.IsZero() { // the topic leaves out the headers
			list[i].Names = namesOf(said.Mail.MessageID)
		}
	}
	return list
}

// fresh reports whether something was sent within a time from now. The clocks may differ a little.
func fresh(at time.Time, within time.Duration) bool {
	age := time.Since(at)
	return age > -skew && age < within+skew
}

// Mailgun reads Mailgun's reports. Its zero value is ready for use.
//
// Mailgun signs the time and a token, but not the report. So whoever has seen one signature could
// send any report with it. To prevent that, a token counts only for the report with which it came
// first. Each node remembers tokens by itself, from its start.
type Mailgun struct {
	mu             sync.Mutex                   // guards what follows
	latest, former map[string][sha256.Size]byte // hashes of reports, by token
}

const (
	mailgunLife = 12 * time.Hour // Mailgun repeats a report for 8 hours
	maxTokens   = 50_000         // in each of the two maps
)

// own reports whether a token belongs to this report, and not to another one.
func (g *Mailgun) own(token string, report []byte) bool {
	sum := sha256.Sum256(report)
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, known := range []map[string][sha256.Size]byte{g.latest, g.former} {
		if of, used := known[token]; used {
			return of == sum
		}
	}
	if g.latest == nil || len(g.latest) >= maxTokens {
		g.latest, g.former = map[string][sha256.Size]byte{}, g.latest
	}
	g.latest[token] = sum
	return true
}

// Parse reads a report that was signed with the key.
func (g *Mailgun) Parse(body []byte, key string) ([]Returned, error) {
	var m struct {
		Signature struct{ Timestamp, Token, Signature string }
		Event     struct {
			Event, Severity, Recipient string
			Status                     struct {
				Code    int
				Message string
			} `json:"delivery-status"`
			Message struct{ Headers map[string]string }
		} `json:"event-data"`
	}
	err := json.Unmarshal(body, &m, json.MatchCaseInsensitiveNames(true))
	e, s := &m.Event, m.Signature
	if err != nil || !sink.VerifySignature(key, s.Signature, "", []byte(s.Timestamp+s.Token)) {
		return nil, ErrForged
	}
	seconds, err := strconv.ParseInt(s.Timestamp, 10, 64)
	if err != nil || !fresh(time.Unix(seconds, 0), mailgunLife) || !g.own(s.Token, body) {
		return nil, ErrForged
	}
	back := Returned{ID: idOf(e.Message.Headers["message-id"]), Address: listedAs(e.Recipient)}
	switch e.Event + " " + e.Severity {
	case "delivered ":
	case "complained ":
		back.Failure = complained
	case "failed permanent":
		back.Failure = bounced(fmt.Sprintf("%d.0.0", min(e.Status.Code/100, 5)), e.Status.Message)
	default:
		return nil, nil
	}
	return []Returned{back}, nil
}

// ofAmazon reports whether a certificate is one of SNS, and valid now. Its file has no chain, but
// comes from Amazon's own host over TLS. In China, other authorities sign for Amazon.
func ofAmazon(c *x509.Certificate) bool {
	now := time.Now()
	names := append(slices.Clone(c.DNSNames), c.Subject.CommonName)
	for _, name := range names {
		global, china := strings.HasSuffix(name, ".amazonaws.com"), strings.HasSuffix(name, ".amazonaws.com.cn")
		issued := china || slices.Contains(c.Issuer.Organization, "Amazon")
		if strings.HasPrefix(name, "sns.") && (global || china) && issued {
			return now.After(c.NotBefore) && now.Before(c.NotAfter)
		}
	}
	return false
}

// signed checks the signature of a message from SNS, which is over these fields in this order.
func signed(m map[string]string, certificate []byte) bool {
	text, algorithm := "", x509.SHA1WithRSA
	for _, name := range []string{"Message", "MessageId", "SubscribeURL", "Subject", "Timestamp", "Token", "TopicArn", "Type"} {
		if m[name] != "" {
			text += name + "\n" + m[name] + "\n"
		}
	}
	if m["SignatureVersion"] == "2" {
		algorithm = x509.SHA256WithRSA
	}
	block, _ := pem.Decode(certificate)
	if block == nil {
		return false
	}
	c, err := x509.ParseCertificate(block.Bytes)
	signature, _ := base64.StdEncoding.DecodeString(m["Signature"])
	return err == nil && ofAmazon(c) && c.CheckSignature(algorithm, []byte(text), signature) == nil
}
