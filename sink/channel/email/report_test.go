package email

import (
	"bytes"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha1"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/test/testenv/fakes"
	"forebay/wal/message"
)

var reportedMessageID = message.NewID(1_790_000_000_000, 1, 7, message.Normal, 99)

// timeoutBounce is the first example in RFC 3464 (appendix E.1), changed to refer to a Message-ID
// that Forebay generated.
var timeoutBounce = strings.ReplaceAll(`Date: Thu, 7 Jul 1994 17:16:05 -0400
From: Mail Delivery Subsystem <MAILER-DAEMON@CS.UTK.EDU>
Message-Id: <199407072116.RAA14128@CS.UTK.EDU>
Subject: Returned mail: Cannot send message for 5 days
To: <owner-info-mime@cs.utk.edu>
MIME-Version: 1.0
Content-Type: multipart/report; report-type=delivery-status;
      boundary="RAA14128.773615765/CS.UTK.EDU"

--RAA14128.773615765/CS.UTK.EDU

The original message was received at Sat, 2 Jul 1994 17:10:28 -0400
from root@localhost

   ----- The following addresses had delivery problems -----
<louisl@larry.slip.umd.edu>  (unrecoverable error)

--RAA14128.773615765/CS.UTK.EDU
content-type: message/delivery-status

Reporting-MTA: dns; cs.utk.edu

Original-Recipient: rfc822;louisl@larry.slip.umd.edu
Final-Recipient: rfc822;louisl@larry.slip.umd.edu
Action: failed
Status: 4.0.0
Diagnostic-Code: smtp; 426 connection timed out
Last-Attempt-Date: Thu, 7 Jul 1994 17:15:49 -0400

--RAA14128.773615765/CS.UTK.EDU
content-type: message/rfc822

From: noreply@example.org
Message-ID: <`+reportedMessageID.String()+`@example.org>
Subject: Hello

Action: failed
Message-ID: <other@example.org>

--RAA14128.773615765/CS.UTK.EDU--
`, "\n", "\r\n")

// abuseReport is a shortened version of the example in RFC 5965 (appendix B).
var abuseReport = `From: <abusedesk@example.com>
Date: Thu, 8 Mar 2005 17:40:36 EDT
Subject: FW: Earn money
To: <abuse@example.net>
MIME-Version: 1.0
Content-Type: multipart/report; report-type=feedback-report;
     boundary="part1_13d.2e68ed54_boundary"

--part1_13d.2e68ed54_boundary
Content-Type: text/plain; charset="US-ASCII"
Content-Transfer-Encoding: 7bit

This is an email abuse report for an email message received from IP
192.0.2.1 on Thu, 8 Mar 2005 14:00:00 EDT.

--part1_13d.2e68ed54_boundary
Content-Type: message/feedback-report

Feedback-Type: abuse
User-Agent: SomeGenerator/1.0
Version: 1
Original-Mail-From: <somespammer@example.net>
Original-Rcpt-To: <user@example.com>
Source-IP: 192.0.2.1

--part1_13d.2e68ed54_boundary
Content-Type: message/rfc822
Content-Disposition: inline

From: <somespammer@example.net>
To: <Undisclosed Recipients>
Subject: Earn money
Message-ID: <` + reportedMessageID.String() + `@example.net>

Spam Spam Spam
--part1_13d.2e68ed54_boundary--
`

// plainTextBounce is a bounce in qmail's format, which has no machine-readable part.
var plainTextBounce = `From: MAILER-DAEMON@example.org
Subject: failure notice

Hi. This is the qmail-send program at example.org.

--- Below this line is a copy of the message.

Message-ID: <` + reportedMessageID.String() + `@example.org>
`

func TestParseReports(t *testing.T) {
	replace := func(mail string, pairs ...string) string { return strings.NewReplacer(pairs...).Replace(mail) }
	rejection := func(status, reply string) string {
		return replace(timeoutBounce, "4.0.0", status, "426 connection timed out", reply)
	}
	const bouncedAddress = "louisl@larry.slip.umd.edu"
	bounce := func(address, code string, retryable bool, reason string) []Report {
		category := "recipient"
		if other, ok := map[string]string{"4.0.0": "channel", "5.0.0": "channel", "5.1.8": "account"}[code]; ok &&
			retryable {
			category = other
		}
		return []Report{{ID: reportedMessageID, Address: address,
			Failure: &message.Failure{Code: "bounce", Category: category,
				ChannelCode: code, Retryable: retryable, Message: "The email bounced. " + reason}}}
	}
	const retriesExhaustedText, gone, rejected = "The mail server gave up after repeated temporary failures.",
		"The recipient's mailbox does not exist or was closed.", "The mail relay rejected the message."
	timedOut, unknownUser := bounce(bouncedAddress, "4.0.0", true, retriesExhaustedText),
		rejection("5.1.1", "550 5.1.1 User unknown")
	for name, c := range map[string]struct {
		mail string
		want []Report
	}{
		"retries exhausted": {timeoutBounce, timedOut},
		"piped":             {"From MAILER-DAEMON Sat Dec 26 07:51:59 2026\n" + timeoutBounce, timedOut},
		"truncated":         {timeoutBounce[:strings.Index(timeoutBounce, "Subject: Hello")], timedOut},
		"broken human-readable part": {
			replace(timeoutBounce, "\r\n\r\nThe original",
				"\r\nContent-Type: multipart/alternative; boundary=missing\r\n\r\nThe original"), timedOut,
		},
		"no such address": {unknownUser, bounce(bouncedAddress, "5.1.1", false, gone)},
		"status in the diagnostic code": {rejection("5.0.0", "550 5.1.1 no"),
			bounce(bouncedAddress, "5.1.1", false, gone)},
		"Exim's generic status": {rejection("5.0.0", "550 no such user here"),
			bounce(bouncedAddress, "5.0.0", false, gone)},
		"generic status, no evidence": {rejection("5.0.0", "550 go away"),
			bounce(bouncedAddress, "5.0.0", true, rejected)},
		"unknown user after the data": {replace(rejection("5.0.0", "550 Unknown user"), "(unrecoverable error)",
			"(in reply to end of\r\n DATA command)"), bounce(bouncedAddress, "5.0.0", true, rejected)},
		"mailbox full": {rejection("5.2.2", "552 full"),
			bounce(bouncedAddress, "5.2.2", true, "The recipient's mailbox is full.")},
		"bad sender address": {rejection("5.1.8", "553 no"),
			bounce(bouncedAddress, "5.1.8", true, "The mail relay rejected the sender address.")},
		"delayed": {replace(timeoutBounce, "Action: failed\r\nStatus",
			"Action: delayed\r\nStatus"), nil},
		"foreign Message-ID": {replace(timeoutBounce, reportedMessageID.String(), "x"), []Report{
			{ProviderIDs: []string{"x", "x@example.org"}, Address: bouncedAddress, Failure: timedOut[0].Failure},
		}},
		"a member of an alias": {replace(unknownUser, "Final-Recipient: rfc822;louisl",
			"Final-Recipient: rfc822;bob"), bounce(bouncedAddress, "5.1.1", true, rejected)},
		"a command behind an alias": {replace(unknownUser, "rfc822;"+bouncedAddress, "rfc822;|/usr/bin/procmail"),
			bounce("", "5.1.1", true, rejected)},
		"no Original-Recipient": {replace(timeoutBounce, "Original-Recipient: rfc822;"+bouncedAddress+"\r\n",
			"", "rfc822;louisl", "rfc822;bob"), bounce("bob@larry.slip.umd.edu", "4.0.0", true, retriesExhaustedText)},
		"RFC 6533": {replace(unknownUser, "message/delivery-status", "message/global-delivery-status", "message/rfc822",
			"message/global", "rfc822;"+bouncedAddress, `utf-8;m\x{FC}ller@example.org`),
			bounce("müller@example.org", "5.1.1", false, gone)},
		"complaint": {abuseReport,
			[]Report{{ID: reportedMessageID, Address: "user@example.com", Failure: complaintFailure}}},
		"complaint, redacted": {replace(abuseReport, "Original-Rcpt-To: <user@example.com>\n", ""),
			[]Report{{ID: reportedMessageID, Address: "", Failure: complaintFailure}}},
		"not-spam feedback":     {replace(abuseReport, "Type: abuse", "Type: not-spam"), nil},
		"DMARC failure report":  {replace(abuseReport, "Type: abuse", "Type: auth-failure"), nil},
		"bounce of forged spam": {replace(plainTextBounce, reportedMessageID.String(), "x"), nil},
		"out-of-office reply": {"From: a@example.org\nAuto-Submitted: auto-replied\nIn-Reply-To: <" +
			reportedMessageID.String() + "@example.org>\n\nI am away.\n", nil},
		"ordinary reply":          {"From: a@example.org\nSubject: Re: Hello\n\nAction: failed\n", nil},
		"nested too deeply":       {nestInMultipart(maxMIMEDepth+1, timeoutBounce), nil},
		"nested within the limit": {nestInMultipart(maxMIMEDepth-1, timeoutBounce), timedOut},
	} {
		got, err := ParseReports([]byte(c.mail))
		for i, r := range got {
			field := "Diagnostic-Code: " + r.Explanation + "\r\n"
			if r.Failure != complaintFailure && !strings.Contains(c.mail, field) {
				t.Errorf("%s: got the explanation %q", name, r.Explanation)
			}
			got[i].Explanation = ""
		}
		if diff := cmp.Diff(c.want, got); diff != "" || err != nil {
			t.Errorf("%s: error %v (-want +got):\n%s", name, err, diff)
		}
	}
	for name, mail := range map[string]string{
		"empty":                  "",
		"not an email":           "no header here\n",
		"plain-text bounce":      plainTextBounce,
		"wrong boundary":         replace(abuseReport, `boundary="part1`, `boundary="other`),
		"no original Message-ID": timeoutBounce[:strings.Index(timeoutBounce, "From: noreply")],
	} {
		if got, err := ParseReports([]byte(mail)); got != nil || !errors.Is(err, ErrUnreadableReport) {
			t.Errorf("%s: got %v, %v; want ErrUnreadableReport", name, got, err)
		}
	}
}

// summarizeReport returns a report's address, failure code and status code as one line. The line
// ends with "suppressed" if the report suppresses the address.
func summarizeReport(r Report) string {
	if r.Failure == nil {
		return r.Address
	}
	summary := strings.TrimSpace(r.Address + " " + r.Failure.Code + " " + r.Failure.ChannelCode)
	if suppressesRecipient(message.Undelivered, r.Failure) {
		summary += " suppressed"
	}
	return summary
}

// The test events are shortened versions of Mailgun's published examples. Mailgun's signature
// covers only the timestamp and the token, not the event.
func TestParseMailgun(t *testing.T) {
	const key = "webhook signing key"
	event := func(event, extraFields string) string {
		return `{"event":"` + event +
			`","id":"CPgfbmQMTCKtHW6uIWtuVe","timestamp":1521472262.908181,"log-level":"info",` +
			`"recipient":"Alice@example.com","recipient-domain":"example.com",` + extraFields +
			`"flags":{"is-test-mode":false},"message":{"headers":{"to":"Alice <alice@example.com>","message-id":"` +
			reportedMessageID.String() +
			`@mail.example.org","from":"Bob <bob@example.org>","subject":"Hello"},"attachments":[],"size":111}}`
	}
	status := func(severity string, code int, text string) string {
		return fmt.Sprintf(
			`"severity":%q,"reason":"bounce","delivery-status":{"tls":true,"mx-host":"smtp-in.example.com",`+
				`"attempt-no":1,"description":"","session-seconds":0.4,"code":%d,"message":%q},`, severity, code, text)
	}
	for name, c := range map[string]struct {
		event string
		want  string // empty if the parser must return no delivery report
	}{
		"delivered": {
			event("delivered", `"delivery-status":{"code":250,"message":"OK","attempt-no":1},`), "alice@example.com",
		},
		"complained": {event("complained", ""), "alice@example.com complaint suppressed"},
		"no such address": {
			event("failed", status("permanent", 550,
				"5.1.1 The email account that you tried to reach does not exist.")),
			"alice@example.com bounce 5.1.1 suppressed",
		},
		"bounced before": {
			event("failed", status("permanent", 605, "Not delivering to previously bounced address")),
			"alice@example.com bounce 605",
		},
		"retries exhausted": {event("failed", status("permanent", 498, "No MX for example.com")),
			"alice@example.com bounce 498"},
		"blocked": {
			event("failed", status("permanent", 554, "Your IP address is on a block list")),
			"alice@example.com bounce 554",
		},
		"too old": {
			event("failed",
				`"severity":"permanent","reason":"old","delivery-status":{"code":602,"message":"Too old"},`),
			"alice@example.com bounce 602",
		},
		"too old, with the last reply": {
			event("failed",
				`"severity":"temporary","reason":"old","delivery-status":{"code":550,"message":"5.1.1 User unknown"},`),
			"alice@example.com bounce 5.1.1",
		},
		"separate enhanced code": {
			event("failed",
				`"severity":"permanent","reason":"bounce","delivery-status":{"code":"550","enhanced-code":"5.1.1"},`),
			"alice@example.com bounce 5.1.1 suppressed",
		},
		"temporary failure": {event("failed", status("temporary", 450, "4.2.2 Mailbox full")), ""},
		"opened":            {event("opened", ""), ""},
	} {
		var parser MailgunParser
		now, reportSignedAt := time.Now(), func(at time.Time) []byte {
			return []byte(fakes.MailgunReportBody(key, at, "a8ce0edb2dd8301d", c.event))
		}
		body := reportSignedAt(now)
		for range 2 { // Mailgun retries a webhook that got no response
			reports, err := parser.Parse(body, key)
			got := ""
			for _, r := range reports {
				got += summarizeReport(r)
				if r.ID != reportedMessageID {
					t.Errorf("%s: got message ID %s", name, r.ID)
				}
			}
			if got != c.want || err != nil {
				t.Errorf("%s: %q, %v, want %q", name, got, err, c.want)
			}
		}
		otherTimestamp := fmt.Sprintf(`"timestamp":"%d"`, now.Add(time.Minute).Unix())
		for forgeryName, forgedBody := range map[string][]byte{"not signed": []byte(fakes.MailgunReportBody("another",
			now, "a8ce0edb2dd8301d", c.event)),
			"another time": regexp.MustCompile(`"timestamp":"\d+"`).ReplaceAll(body, []byte(otherTimestamp)), "": nil,
			"yesterday's": reportSignedAt(now.AddDate(0, 0, -1)), "tomorrow's": reportSignedAt(now.AddDate(0, 0, 1)),
			"another report with the same token": bytes.Replace(body, []byte(reportedMessageID.String()),
				[]byte("another"), 1)} {
			if _, err := parser.Parse(forgedBody, key); !errors.Is(err, ErrUnauthenticatedReport) {
				t.Errorf("%s, %s: %v", name, forgeryName, err)
			}
		}
	}
	if _, err := new(MailgunParser).Parse([]byte(fakes.MailgunReportBody("", time.Now(), "a", `{}`)),
		""); !errors.Is(err, ErrUnauthenticatedReport) {
		t.Errorf("without a key: %v", err)
	}
}

// MailgunParser remembers the tokens of webhook signatures in order to detect replays. It must
// limit the number of remembered tokens, and must keep the most recent ones.
func TestMailgunTokenCacheIsBounded(t *testing.T) {
	var parser MailgunParser
	for i := range 3 * maxMailgunTokens {
		if !parser.claimSignatureToken(strconv.Itoa(i), nil) {
			t.Fatalf("token %d was not new", i)
		}
	}
	if n := len(parser.newerReportHashes) + len(parser.olderReportHashes); n > 2*maxMailgunTokens ||
		parser.claimSignatureToken(strconv.Itoa(2*maxMailgunTokens+1), []byte("another")) {
		t.Errorf("%d tokens are remembered; want a bounded number that includes the recent ones", n)
	}
}

// nestInMultipart wraps an email in the given number of multipart/mixed levels.
func nestInMultipart(levels int, mail string) string {
	for i := range levels {
		header, body, _ := strings.Cut(mail, "\r\n\r\n")
		header = header[strings.Index(strings.ToLower(header), "content-type:"):]
		mail = fmt.Sprintf("Subject: Fwd\r\nContent-Type: multipart/mixed; boundary=\"b%d\"\r\n\r\n--b%[1]d\r\n%s\r\n"+
			"\r\n%s\r\n--b%[1]d--\r\n", i, header, body)
	}
	return mail
}

// ParseSESNotification accepts only messages that Amazon signed for the configured topic.
func TestParseSES(t *testing.T) {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		Subject:      pkix.Name{CommonName: "sns.amazonaws.com", Organization: []string{"Amazon"}},
		NotAfter:     time.Now().Add(time.Hour),
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	if err != nil {
		t.Fatal(err)
	}
	const topic, certURL, subscribeURL = "arn:aws:sns:eu-west-1:123456789012:mail",
		"https://sns.eu-west-1.amazonaws.com/SimpleNotificationService-1.pem",
		"https://sns.eu-west-1.amazonaws.com/?Action=ConfirmSubscription&Token=2336"
	var fetchedURLs []string
	sentAt := time.Now().UTC().Add(-59 * time.Minute)
	fetch := func(_ context.Context, url string, _ int64) ([]byte, error) {
		fetchedURLs = append(fetchedURLs, url)
		return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), nil
	}
	// sign signs the given fields of m. Callers pass the fields that the SNS documentation lists
	// for m's message type.
	sign := func(version string, m map[string]string, fields ...string) map[string]string {
		text := ""
		for _, f := range fields {
			text += f + "\n" + m[f] + "\n"
		}
		hash, sum := crypto.SHA1, sha1.Sum([]byte(text))
		digest := sum[:]
		if version == "2" {
			sum256 := sha256.Sum256([]byte(text))
			hash, digest = crypto.SHA256, sum256[:]
		}
		signature, err := rsa.SignPKCS1v15(rand.Reader, key, hash, digest)
		if err != nil {
			t.Fatal(err)
		}
		m["SignatureVersion"], m["Signature"], m["SigningCertURL"] = version,
			base64.StdEncoding.EncodeToString(signature), certURL
		return m
	}
	notification := func(version, text string) map[string]string {
		return sign(version, map[string]string{"Type": "Notification", "MessageId": "22b8", "TopicArn": topic,
			"Subject": "Amazon SES Email Event Notification", "Message": text,
			"Timestamp":      sentAt.Format(time.RFC3339Nano),
			"UnsubscribeURL": "https://sns.eu-west-1.amazonaws.com/?Action=Unsubscribe"}, "Message", "MessageId",
			"Subject", "Timestamp", "TopicArn", "Type")
	}
	const mailFieldJSON = `"mail":{"messageId":"00000138111222aa-33322211","headersTruncated":false,` +
		`"headers":[{"name":"From","value":"a@example.org"},{"name":"Message-ID","value":"<ID@example.org>"}]}}`
	bounceJSON := strings.ReplaceAll(
		`{"notificationType":"Bounce","bounce":{"bounceType":"Permanent","bounceSubType":"General","bouncedRecipients":[{"emailAddress":"Jane@example.com","status":"5.1.1","action":"failed",
		"diagnosticCode":"smtp; 550 5.1.1 <jane@example.com>... User unknown"}],"reportingMTA":"dns; email.example.com"},`+mailFieldJSON,
		"ID@",
		reportedMessageID.String()+"@",
	)
	complaintJSON := strings.ReplaceAll(
		`{"notificationType":"Complaint",`+
			`"complaint":{"complainedRecipients":[{"emailAddress":"richard@example.com"}],`+
			`"complaintFeedbackType":"abuse"},`+mailFieldJSON, "ID@", reportedMessageID.String()+"@")
	deliveryJSON := strings.ReplaceAll(
		`{"notificationType":"Delivery","delivery":{"timestamp":"2014-05-28T22:41:01.184Z","recipients":["success@simulator.amazonses.com"],"processingTimeMillis":546,"reportingMTA":"a8-70.smtp-out.amazonses.com",
		"smtpResponse":"250 ok:  Message 64111812 accepted"},`+mailFieldJSON,
		"ID@",
		reportedMessageID.String()+"@",
	)
	withField := func(m map[string]string, name, value string) map[string]string { m[name] = value; return m }
	for name, c := range map[string]struct {
		m                  map[string]string
		want               []string
		wantSignatureError bool
	}{
		"bounce": {notification("1", bounceJSON),
			[]string{"jane@example.com bounce 5.1.1 suppressed"}, false},
		"complaint": {notification("2", complaintJSON),
			[]string{"richard@example.com complaint suppressed"}, false},
		"delivery": {notification("1", deliveryJSON), []string{"success@simulator.amazonses.com"}, false},
		"transient bounce": {notification("1", strings.Replace(bounceJSON, "Permanent", "Transient", 1)),
			[]string{"jane@example.com bounce 5.1.1"}, false},
		"a test notification": {notification("1", "Successfully validated SNS topic for Amazon SES event publishing."),
			nil, false},
		"tampered":    {withField(notification("1", bounceJSON), "Message", complaintJSON), nil, true},
		"wrong topic": {withField(notification("1", bounceJSON), "TopicArn", topic+"2"), nil, true},
		"wrong host": {withField(notification("1", bounceJSON), "SigningCertURL",
			"https://sns.eu-west-1.amazonaws.com.example.org/a.pem"), nil, true},
		"wrong path": {withField(notification("1", bounceJSON), "SigningCertURL",
			"https://sns.eu-west-1.amazonaws.com/?Action=Publish&x=.pem"), nil, true},
		"a bucket": {withField(notification("1", bounceJSON), "SigningCertURL",
			strings.Replace(certURL, "eu-west-1", "s3", 1)), nil, true},
		"a bucket in Europe": {withField(notification("1", bounceJSON), "SigningCertURL",
			strings.Replace(certURL, "eu-west-1", "s3-eu-west-1", 1)), nil, true},
		"without TLS": {withField(notification("1", bounceJSON), "SigningCertURL",
			strings.Replace(certURL, "https", "http", 1)), nil, true},
		"not signed": {withField(notification("1", bounceJSON), "Signature", ""), nil, true},
		"subscription": {sign("1",
			map[string]string{"Type": "SubscriptionConfirmation", "MessageId": "165545c9", "Token": "2336",
				"TopicArn": topic, "Message": "You have chosen to subscribe.", "SubscribeURL": subscribeURL,
				"Timestamp": sentAt.Format(time.RFC3339Nano)}, "Message", "MessageId", "SubscribeURL",
			"Timestamp", "Token",
			"TopicArn", "Type"), nil, false},
	} {
		body, err := json.Marshal(c.m)
		if err != nil {
			t.Fatal(err)
		}
		fetchedURLs = nil
		reports, err := ParseSESNotification(t.Context(), body, topic, fetch)
		var got []string
		for _, r := range reports {
			got = append(got, summarizeReport(r))
			if r.ID != reportedMessageID {
				t.Errorf("%s: got message ID %s", name, r.ID)
			}
		}
		if diff := cmp.Diff(c.want, got); diff != "" ||
			errors.Is(err, ErrUnauthenticatedReport) != c.wantSignatureError || !c.wantSignatureError && err != nil {
			t.Errorf("%s: %v, %v", name, got, err)
		}
		if subscriptionConfirmed := len(fetchedURLs) == 2 &&
			fetchedURLs[1] == subscribeURL; subscriptionConfirmed != (name == "subscription") {
			t.Errorf("%s: fetched %q", name, fetchedURLs)
		}
	}
	for _, age := range []time.Duration{2 * time.Hour, -time.Hour} {
		sentAt = time.Now().Add(-age)
		body, err := json.Marshal(notification("2", bounceJSON))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := ParseSESNotification(t.Context(), body, topic, fetch); !errors.Is(err, ErrUnauthenticatedReport) {
			t.Errorf("%v old: %v", age, err)
		}
	}
	if _, err := ParseSESNotification(t.Context(), []byte(`{}`), "", fetch); !errors.Is(err, ErrUnauthenticatedReport) {
		t.Errorf("without a topic: %v", err)
	}
}

// The test's notifications are modeled on the section "Amazon SNS notification contents for Amazon
// SES" in the SES Developer Guide.
func TestSESReportSuppressesRecipientOnlyForBadAddressOrSpamComplaint(t *testing.T) {
	bounce := func(bounceType, subType, dsnFields string) string {
		return fmt.Sprintf(`"bounce":{"bounceType":%q,"bounceSubType":%q,`+
			`"bouncedRecipients":[{"emailAddress":"a@example.org"%s}]}`, bounceType, subType, dsnFields)
	}
	failed := func(status, diagnostic string) string {
		return fmt.Sprintf(`,"action":"failed","status":%q,"diagnosticCode":%q`, status, diagnostic)
	}
	complaint := func(fields string) string {
		return `"complaint":{` + fields + `"complainedRecipients":[{"emailAddress":"a@example.org"}]}`
	}
	for name, c := range map[string]struct{ fields, want string }{
		"unknown user": {bounce("Permanent", "General", failed("5.0.0", "smtp; 550 user unknown")),
			"a@example.org bounce 5.0.0 suppressed"},
		"blocked": {bounce("Permanent", "General", failed("5.0.0", "smtp; 554 blocked")),
			"a@example.org bounce 5.0.0"},
		"no reason": {bounce("Permanent", "General", ""), "a@example.org bounce"},
		"on the global list": {bounce("Permanent", "Suppressed", failed("5.1.1", "")),
			"a@example.org bounce 5.1.1"},
		"on the account's list": {bounce("Permanent", "OnAccountSuppressionList", failed("5.1.1", "")),
			"a@example.org bounce 5.1.1"},
		"on the tenant's list": {bounce("Permanent", "OnTenantSuppressionList", failed("5.1.1", "")),
			"a@example.org bounce 5.1.1"},
		"guessed by SES": {bounce("Permanent", "EmailValidationSuppressed", failed("5.1.1", "")),
			"a@example.org bounce 5.1.1"},
		"unknown subtype": {bounce("Permanent", "New", failed("5.1.1", "")), "a@example.org bounce 5.1.1"},
		"no email": {bounce("Permanent", "NoEmail", failed("5.1.1", "")),
			"a@example.org bounce 5.1.1 suppressed"},
		"a tenant's earlier complaint": {complaint(`"complaintSubType":"OnTenantSuppressionList",`),
			"a@example.org bounce"},
		"given up": {
			bounce("Transient", "General",
				failed("4.4.7", "smtp; 554 4.4.7 Message expired: unable to deliver in 840 minutes.")),
			"a@example.org bounce 4.4.7",
		},
		"mailbox full":           {bounce("Transient", "MailboxFull", ""), "a@example.org bounce"},
		"undetermined":           {bounce("Undetermined", "Undetermined", ""), "a@example.org bounce"},
		"virus":                  {`"eventType":"Reject","reject":{"reason":"Bad content"}`, "a@example.org bounce"},
		"out of office":          {bounce("Transient", "General", ""), ""},
		"delayed":                {bounce("Permanent", "General", `,"action":"delayed","status":"4.0.0"`), ""},
		"complaint without type": {complaint(`"complaintSubType":null,`), "a@example.org complaint suppressed"},
		"phishing":               {complaint(`"complaintFeedbackType":"fraud",`), "a@example.org complaint suppressed"},
		"not spam":               {complaint(`"complaintFeedbackType":"not-spam",`), ""},
		"authentication failure": {complaint(`"complaintFeedbackType":"auth-failure",`), ""},
		"an earlier complaint":   {complaint(`"complaintSubType":"OnAccountSuppressionList",`), "a@example.org bounce"},
		"one of two complained": {
			`"complaint":{"complainedRecipients":[{"emailAddress":"a@example.org"},{"emailAddress":"b@example.org"}]}`,
			"complaint suppressed",
		},
	} {
		reports, err := parseSESNotification(
			[]byte(`{` + c.fields + `,"mail":{"messageId":"0000013786","destination":["a@example.org"]}}`))
		got := ""
		for _, r := range reports {
			got += summarizeReport(r)
		}
		if got != c.want || err != nil {
			t.Errorf("%s: got %q, %v; want %q", name, got, err, c.want)
		}
	}
	for _, text := range []string{`{"bounce":[]}`, `{` + complaint("") + `}`} {
		if _, err := parseSESNotification([]byte(text)); !errors.Is(err, ErrUnreadableReport) {
			t.Errorf("%s: got %v, want ErrUnreadableReport", text, err)
		}
	}
}

func TestIsValidSNSCertificate(t *testing.T) {
	now := time.Now()
	newCert := func(name, issuer string, notBeforeOffset, notAfterOffset time.Duration) *x509.Certificate {
		return &x509.Certificate{
			Subject: pkix.Name{CommonName: name}, Issuer: pkix.Name{Organization: []string{issuer}},
			NotBefore: now.Add(notBeforeOffset), NotAfter: now.Add(notAfterOffset),
		}
	}
	for name, c := range map[string]struct {
		cert *x509.Certificate
		want bool
	}{
		"Amazon's":         {newCert("sns.eu-west-1.amazonaws.com", "Amazon", -time.Hour, time.Hour), true},
		"in China":         {newCert("sns.cn-north-1.amazonaws.com.cn", "DigiCert Inc", -time.Hour, time.Hour), true},
		"another issuer":   {newCert("sns.eu-west-1.amazonaws.com", "Mallory", -time.Hour, time.Hour), false},
		"another service":  {newCert("s3.eu-west-1.amazonaws.com", "Amazon", -time.Hour, time.Hour), false},
		"another customer": {newCert("mallory.example.org", "Amazon", -time.Hour, time.Hour), false},
		"expired":          {newCert("sns.eu-west-1.amazonaws.com", "Amazon", -time.Hour, -time.Minute), false},
		"not yet valid":    {newCert("sns.eu-west-1.amazonaws.com", "Amazon", time.Minute, time.Hour), false},
	} {
		if got := isValidSNSCertificate(c.cert); got != c.want {
			t.Errorf("%s: %v, want %v", name, got, c.want)
		}
	}
}

// FuzzParseReports checks that no email makes the parser panic and that the number of reports is
// bounded.
func FuzzParseReports(f *testing.F) {
	f.Add([]byte(timeoutBounce))
	f.Add([]byte(abuseReport))
	f.Add([]byte(nestInMultipart(maxMIMEDepth, timeoutBounce)))
	f.Fuzz(func(t *testing.T, mail []byte) {
		if reports, _ := ParseReports(mail); len(reports) > maxReportRecipients {
			t.Errorf("%d recipients", len(reports))
		}
	})
}
