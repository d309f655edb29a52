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

	"forebay/sink/sinktest"
	"forebay/wal/message"
)

var returnedID = message.NewID(1_790_000_000_000, 1, 7, message.Normal, 99)

// timedOut is the first example of RFC 3464 (appendix E.1), about a mail of ours.
var timedOut = strings.ReplaceAll(`Date: Thu, 7 Jul 1994 17:16:05 -0400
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
Message-ID: <`+returnedID.String()+`@example.org>
Subject: Hello

Action: failed
Message-ID: <other@example.org>

--RAA14128.773615765/CS.UTK.EDU--
`, "\n", "\r\n")

// abuse is the example of RFC 5965 (appendix B), shortened.
var abuse = `From: <abusedesk@example.com>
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
Message-ID: <` + returnedID.String() + `@example.net>

Spam Spam Spam
--part1_13d.2e68ed54_boundary--
`

func TestParseReturned(t *testing.T) {
	change := func(mail string, pairs ...string) string { return strings.NewReplacer(pairs...).Replace(mail) }
	bounce := func(code string, passes bool, why string) *message.Failure {
		return &message.Failure{Code: "bounce", Category: "recipient", ChannelCode: code, Retryable: passes, Message: "The e-mail came back. " + why}
	}
	const louis, nobody = "louisl@larry.slip.umd.edu", "The recipient's address does not exist."
	for name, c := range map[string]struct {
		mail string
		want []Report
	}{
		"given up":                    {timedOut, []Report{{returnedID, nil, louis, bounce("4.0.0", true, "The mail relay is not available.")}}},
		"cut short":                   {timedOut[:strings.Index(timedOut, "Subject: Hello")], []Report{{returnedID, nil, louis, bounce("4.0.0", true, "The mail relay is not available.")}}},
		"no such address":             {change(timedOut, "4.0.0", "5.1.1"), []Report{{returnedID, nil, louis, bounce("5.1.1", false, nobody)}}},
		"said in the reply":           {change(timedOut, "4.0.0", "5.0.0", "426 conn", "550 5.1.1 conn"), []Report{{returnedID, nil, louis, bounce("5.1.1", false, nobody)}}},
		"of exim":                     {change(timedOut, "4.0.0", "5.0.0", "426 connection timed out", "550 no such user here"), []Report{{returnedID, nil, louis, bounce("5.0.0", false, "The relay refused the mail.")}}},
		"mailbox full":                {change(timedOut, "4.0.0", "5.2.2"), []Report{{returnedID, nil, louis, bounce("5.2.2", true, "The recipient's mailbox is full.")}}},
		"the sender's fault":          {change(timedOut, "4.0.0", "5.1.8"), []Report{{returnedID, nil, louis, bounce("5.1.8", true, "The relay refused the mail.")}}},
		"delayed":                     {change(timedOut, "Action: failed\r\nStatus", "Action: delayed\r\nStatus"), nil},
		"about another":               {change(timedOut, returnedID.String(), "x"), []Report{{message.ID{}, []string{"x", "x@example.org"}, louis, bounce("4.0.0", true, "The mail relay is not available.")}}},
		"a member of an alias":        {change(timedOut, "Final-Recipient: rfc822;louisl", "Final-Recipient: rfc822;bob", "4.0.0", "5.1.1"), []Report{{returnedID, nil, louis, bounce("5.1.1", true, nobody)}}},
		"a member alone":              {change(timedOut, "Original-Recipient: rfc822;"+louis+"\r\n", "", "rfc822;louisl", "rfc822;bob"), []Report{{returnedID, nil, "bob@larry.slip.umd.edu", bounce("4.0.0", true, "The mail relay is not available.")}}},
		"complaint":                   {abuse, []Report{{returnedID, nil, "user@example.com", complaintFailure}}},
		"complaint, redacted":         {change(abuse, "Original-Rcpt-To: <user@example.com>\n", ""), []Report{{returnedID, nil, "", complaintFailure}}},
		"no complaint":                {change(abuse, "type: abuse", "type: not-spam", "Type: abuse", "Type: not-spam"), nil},
		"an answer":                   {"From: a@example.org\nSubject: Re: Hello\n\nAction: failed\n", nil},
		"nothing":                     {"", nil},
		"deeper than a list wraps it": {within(maxMIMEDepth+1, timedOut), nil},
		"as deep as a list wraps it":  {within(maxMIMEDepth-1, timedOut), []Report{{returnedID, nil, louis, bounce("4.0.0", true, "The mail relay is not available.")}}},
	} {
		if diff := cmp.Diff(c.want, ParseReports(strings.NewReader(c.mail))); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

// said is what came back, in a line.
func said(r Report) string {
	if r.Failure == nil {
		return r.Address
	}
	return r.Address + " " + r.Failure.Code + " " + r.Failure.ChannelCode
}

// TestParseMailgun: by its published examples, shortened. The signature covers the time and the token alone.
func TestParseMailgun(t *testing.T) {
	const key = "webhook signing key"
	event := func(event, more string) string {
		return `{"event":"` + event + `","id":"CPgfbmQMTCKtHW6uIWtuVe","timestamp":1521472262.908181,"log-level":"info","recipient":"Alice@example.com","recipient-domain":"example.com",` + more +
			`"flags":{"is-test-mode":false},"message":{"headers":{"to":"Alice <alice@example.com>","message-id":"` + returnedID.String() + `@mail.example.org","from":"Bob <bob@example.org>","subject":"Hello"},"attachments":[],"size":111}}`
	}
	status := func(severity string, code int, text string) string {
		return fmt.Sprintf(`"severity":%q,"reason":"bounce","delivery-status":{"tls":true,"mx-host":"smtp-in.example.com","attempt-no":1,"description":"","session-seconds":0.4,"code":%d,"message":%q},`, severity, code, text)
	}
	for name, c := range map[string]struct {
		event string
		want  string // empty means nothing follows
	}{
		"delivered":       {event("delivered", `"delivery-status":{"code":250,"message":"OK","attempt-no":1},`), "alice@example.com"},
		"complained":      {event("complained", ""), "alice@example.com complaint "},
		"no such address": {event("failed", status("permanent", 550, "5.1.1 The email account that you tried to reach does not exist.")), "alice@example.com bounce 5.1.1"},
		"bounced before":  {event("failed", status("permanent", 605, "Not delivering to previously bounced address")), "alice@example.com bounce 5.0.0"},
		"given up":        {event("failed", status("permanent", 498, "No MX for example.com")), "alice@example.com bounce 4.0.0"},
		"tried again":     {event("failed", status("temporary", 450, "4.2.2 Mailbox full")), ""},
		"opened":          {event("opened", ""), ""},
	} {
		var g MailgunParser
		now, wrote := time.Now(), func(at time.Time) []byte { return []byte(sinktest.MailgunReport(key, at, "a8ce0edb2dd8301d", c.event)) }
		body := wrote(now)
		for range 2 { // Mailgun repeats a report that was not answered
			list, err := g.Parse(body, key)
			got := ""
			for _, r := range list {
				got += said(r)
				if r.ID != returnedID {
					t.Errorf("%s: of message %s", name, r.ID)
				}
			}
			if got != c.want || err != nil {
				t.Errorf("%s: %q, %v, want %q", name, got, err, c.want)
			}
		}
		other := fmt.Sprintf(`"timestamp":"%d"`, now.Add(time.Minute).Unix())
		for what, forged := range map[string][]byte{"not signed": []byte(sinktest.MailgunReport("another", now, "a8ce0edb2dd8301d", c.event)),
			"another time": regexp.MustCompile(`"timestamp":"\d+"`).ReplaceAll(body, []byte(other)), "": nil,
			"yesterday's": wrote(now.AddDate(0, 0, -1)), "tomorrow's": wrote(now.AddDate(0, 0, 1)),
			"another report with the same token": bytes.Replace(body, []byte(returnedID.String()), []byte("another"), 1)} {
			if _, err := g.Parse(forged, key); !errors.Is(err, ErrUnauthenticatedReport) {
				t.Errorf("%s, %s: %v", name, what, err)
			}
		}
	}
	if _, err := new(MailgunParser).Parse([]byte(sinktest.MailgunReport("", time.Now(), "a", `{}`)), ""); !errors.Is(err, ErrUnauthenticatedReport) {
		t.Errorf("without a key: %v", err)
	}
}

// TestMailgunForgets: what is remembered of tokens has a limit, and the latest are known.
func TestMailgunForgets(t *testing.T) {
	var g MailgunParser
	for i := range 3 * maxMailgunTokens {
		if !g.claimToken(strconv.Itoa(i), nil) {
			t.Fatalf("token %d was not new", i)
		}
	}
	if n := len(g.current) + len(g.previous); n > 2*maxMailgunTokens || g.claimToken(strconv.Itoa(2*maxMailgunTokens+1), []byte("another")) {
		t.Errorf("%d tokens are known", n)
	}
}

// within is a mail as a part of so many others.
func within(levels int, mail string) string {
	for i := range levels {
		head, body, _ := strings.Cut(mail, "\r\n\r\n")
		head = head[strings.Index(strings.ToLower(head), "content-type:"):]
		mail = fmt.Sprintf("Subject: Fwd\r\nContent-Type: multipart/mixed; boundary=\"b%d\"\r\n\r\n--b%[1]d\r\n%s\r\n\r\n%s\r\n--b%[1]d--\r\n", i, head, body)
	}
	return mail
}

// TestParseSES: what Amazon signs counts, and nothing else.
func TestParseSES(t *testing.T) {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "sns.amazonaws.com", Organization: []string{"Amazon"}}, NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	if err != nil {
		t.Fatal(err)
	}
	const topic, certificate, confirm = "arn:aws:sns:eu-west-1:123456789012:mail", "https://sns.eu-west-1.amazonaws.com/SimpleNotificationService-1.pem", "https://sns.eu-west-1.amazonaws.com/?Action=ConfirmSubscription&Token=2336"
	var fetched []string
	sent := time.Now().UTC().Add(-59 * time.Minute)
	fetch := func(_ context.Context, url string, _ int64) ([]byte, error) {
		fetched = append(fetched, url)
		return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), nil
	}
	// sign signs what stands in the manual of SNS for a type of message.
	sign := func(version string, m map[string]string, fields ...string) map[string]string {
		text := ""
		for _, f := range fields {
			text += f + "\n" + m[f] + "\n"
		}
		hash, sum := crypto.SHA1, sha1.Sum([]byte(text))
		digest := sum[:]
		if version == "2" {
			longer := sha256.Sum256([]byte(text))
			hash, digest = crypto.SHA256, longer[:]
		}
		signature, err := rsa.SignPKCS1v15(rand.Reader, key, hash, digest)
		if err != nil {
			t.Fatal(err)
		}
		m["SignatureVersion"], m["Signature"], m["SigningCertURL"] = version, base64.StdEncoding.EncodeToString(signature), certificate
		return m
	}
	notification := func(version, text string) map[string]string {
		return sign(version, map[string]string{"Type": "Notification", "MessageId": "22b8", "TopicArn": topic, "Subject": "Amazon SES Email Event Notification", "Message": text, "Timestamp": sent.Format(time.RFC3339Nano),
			"UnsubscribeURL": "https://sns.eu-west-1.amazonaws.com/?Action=Unsubscribe"}, "Message", "MessageId", "Subject", "Timestamp", "TopicArn", "Type")
	}
	const mail = `"mail":{"messageId":"00000138111222aa-33322211","headersTruncated":false,"headers":[{"name":"From","value":"a@example.org"},{"name":"Message-ID","value":"<ID@example.org>"}]}}`
	bounce := strings.ReplaceAll(`{"notificationType":"Bounce","bounce":{"bounceType":"Permanent","bounceSubType":"General","bouncedRecipients":[{"emailAddress":"Jane@example.com","status":"5.1.1","action":"failed",
		"diagnosticCode":"smtp; 550 5.1.1 <jane@example.com>... User unknown"}],"reportingMTA":"dns; email.example.com"},`+mail, "ID@", returnedID.String()+"@")
	complaint := strings.ReplaceAll(`{"notificationType":"Complaint","complaint":{"complainedRecipients":[{"emailAddress":"richard@example.com"}],"complaintFeedbackType":"abuse"},`+mail, "ID@", returnedID.String()+"@")
	delivery := strings.ReplaceAll(`{"notificationType":"Delivery","delivery":{"timestamp":"2014-05-28T22:41:01.184Z","recipients":["success@simulator.amazonses.com"],"processingTimeMillis":546,"reportingMTA":"a8-70.smtp-out.amazonses.com",
		"smtpResponse":"250 ok:  Message 64111812 accepted"},`+mail, "ID@", returnedID.String()+"@")
	edit := func(m map[string]string, name, value string) map[string]string { m[name] = value; return m }
	for name, c := range map[string]struct {
		m      map[string]string
		want   []string
		forged bool
	}{
		"bounce":              {notification("1", bounce), []string{"jane@example.com bounce 5.1.1"}, false},
		"complaint":           {notification("2", complaint), []string{"richard@example.com complaint "}, false},
		"delivery":            {notification("1", delivery), []string{"success@simulator.amazonses.com"}, false},
		"out of office":       {notification("1", strings.Replace(bounce, "Permanent", "Transient", 1)), nil, false},
		"a test notification": {notification("1", "Successfully validated SNS topic for Amazon SES event publishing."), nil, false},
		"changed":             {edit(notification("1", bounce), "Message", complaint), nil, true},
		"another's topic":     {edit(notification("1", bounce), "TopicArn", topic+"2"), nil, true},
		"another's host":      {edit(notification("1", bounce), "SigningCertURL", "https://sns.eu-west-1.amazonaws.com.example.org/a.pem"), nil, true},
		"another path":        {edit(notification("1", bounce), "SigningCertURL", "https://sns.eu-west-1.amazonaws.com/?Action=Publish&x=.pem"), nil, true},
		"a bucket":            {edit(notification("1", bounce), "SigningCertURL", strings.Replace(certificate, "eu-west-1", "s3", 1)), nil, true},
		"a bucket in Europe":  {edit(notification("1", bounce), "SigningCertURL", strings.Replace(certificate, "eu-west-1", "s3-eu-west-1", 1)), nil, true},
		"without TLS":         {edit(notification("1", bounce), "SigningCertURL", strings.Replace(certificate, "https", "http", 1)), nil, true},
		"not signed":          {edit(notification("1", bounce), "Signature", ""), nil, true},
		"subscription": {sign("1", map[string]string{"Type": "SubscriptionConfirmation", "MessageId": "165545c9", "Token": "2336", "TopicArn": topic, "Message": "You have chosen to subscribe.", "SubscribeURL": confirm,
			"Timestamp": sent.Format(time.RFC3339Nano)}, "Message", "MessageId", "SubscribeURL", "Timestamp", "Token", "TopicArn", "Type"), nil, false},
	} {
		body, err := json.Marshal(c.m)
		if err != nil {
			t.Fatal(err)
		}
		fetched = nil
		list, err := ParseSES(t.Context(), body, topic, fetch)
		var got []string
		for _, r := range list {
			got = append(got, said(r))
			if r.ID != returnedID {
				t.Errorf("%s: of message %s", name, r.ID)
			}
		}
		if diff := cmp.Diff(c.want, got); diff != "" || errors.Is(err, ErrUnauthenticatedReport) != c.forged || !c.forged && err != nil {
			t.Errorf("%s: %v, %v", name, got, err)
		}
		if confirmed := len(fetched) == 2 && fetched[1] == confirm; confirmed != (name == "subscription") {
			t.Errorf("%s: fetched %q", name, fetched)
		}
	}
	for _, age := range []time.Duration{2 * time.Hour, -time.Hour} {
		sent = time.Now().Add(-age)
		body, err := json.Marshal(notification("2", bounce))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := ParseSES(t.Context(), body, topic, fetch); !errors.Is(err, ErrUnauthenticatedReport) {
			t.Errorf("%v old: %v", age, err)
		}
	}
	if _, err := ParseSES(t.Context(), []byte(`{}`), "", fetch); !errors.Is(err, ErrUnauthenticatedReport) {
		t.Errorf("without a topic: %v", err)
	}
}

func TestAmazonsCertificate(t *testing.T) {
	now := time.Now()
	named := func(name, issuer string, from, to time.Duration) *x509.Certificate {
		return &x509.Certificate{Subject: pkix.Name{CommonName: name}, Issuer: pkix.Name{Organization: []string{issuer}}, NotBefore: now.Add(from), NotAfter: now.Add(to)}
	}
	for name, c := range map[string]struct {
		of   *x509.Certificate
		want bool
	}{
		"Amazon's":         {named("sns.eu-west-1.amazonaws.com", "Amazon", -time.Hour, time.Hour), true},
		"in China":         {named("sns.cn-north-1.amazonaws.com.cn", "DigiCert Inc", -time.Hour, time.Hour), true},
		"another issuer":   {named("sns.eu-west-1.amazonaws.com", "Mallory", -time.Hour, time.Hour), false},
		"another service":  {named("s3.eu-west-1.amazonaws.com", "Amazon", -time.Hour, time.Hour), false},
		"another customer": {named("mallory.example.org", "Amazon", -time.Hour, time.Hour), false},
		"expired":          {named("sns.eu-west-1.amazonaws.com", "Amazon", -time.Hour, -time.Minute), false},
		"not yet valid":    {named("sns.eu-west-1.amazonaws.com", "Amazon", time.Minute, time.Hour), false},
	} {
		if got := isValidSNSCertificate(c.of); got != c.want {
			t.Errorf("%s: %v, want %v", name, got, c.want)
		}
	}
}

// FuzzParseReturned: no mail makes the parser panic, and what it returns is limited.
func FuzzParseReturned(f *testing.F) {
	f.Add([]byte(timedOut))
	f.Add([]byte(abuse))
	f.Add([]byte(within(maxMIMEDepth, timedOut)))
	f.Fuzz(func(t *testing.T, mail []byte) {
		if list := ParseReports(bytes.NewReader(mail)); len(list) > maxReportRecipients {
			t.Errorf("%d recipients", len(list))
		}
	})
}
