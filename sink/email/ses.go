package email

import (
	"context"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/wal/message"
)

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
