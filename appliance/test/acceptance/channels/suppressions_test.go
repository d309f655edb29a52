package channels

import (
	"net/http"
	"net/mail"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
)

// An address that the relay rejects as unknown is added to the suppression list and gets no further
// email. Pending messages to a suppressed address are suppressed too. Once the address is removed
// from the list, it gets email again.
func TestSuppressionListBlocksEmail(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true},
			fakes.NewFaultRules(t, 1).ForFirstRequests(1, "rcpt 550 5.1.1"), nil)
		n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay))
		n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("nobody@example.org")), "failed")
		if v := n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("Nobody@example.org")), "suppressed"); !v.Final ||
			v.Error.Code != "suppressed" || len(v.Attempts) > 0 {
			t.Errorf("the next email to an address that does not exist: %+v", v)
		}
		scheduledEmail := acceptance.EmailTo("ann@example.org")
		scheduledEmail["send_at"] = time.Now().Add(10 * time.Second).Format(time.RFC3339)
		scheduledID := n.MustSubmit(scheduledEmail)
		n.WaitForStatus(scheduledID, "scheduled")
		if status, text := n.Request(http.MethodPut, "/v1/suppressions/ann@example.org",
			`{"reason":"unsubscribe"}`); status != 204 {
			t.Fatalf("add to the suppression list: %d %s", status, text)
		}
		time.Sleep(11 * time.Second)
		if v := n.GetMessage(scheduledID); v.Status != "suppressed" {
			t.Errorf("scheduled message: got %+v, want suppressed", v)
		}
		if _, text := n.Request(http.MethodGet, "/v1/suppressions?format=csv", ""); !strings.Contains(text,
			"\nann@example.org,unsubscribe,") || !strings.Contains(text, "\nnobody@example.org,bounce,") {
			t.Errorf("suppression list: %s", text)
		}
		if status, _ := n.Request(http.MethodDelete, "/v1/suppressions/nobody@example.org", ""); status != 204 {
			t.Errorf("remove from the suppression list: %d", status)
		}
		n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("nobody@example.org")), "sent")
		if relay.TotalAccepted() != 1 {
			t.Errorf("the relay accepted %d emails, want only the last one", relay.TotalAccepted())
		}
	})
}

// bounceForMessage returns a bounce (an RFC 3464 delivery status notification) for an email that
// the relay has received. id is the email's message ID.
func bounceForMessage(relay *fakes.SMTPServer, id, address, status string) string {
	sentEmailText := ""
	for _, m := range relay.RecentEmails() {
		if strings.Contains(m.Text, id) {
			sentEmailText = m.Text
		}
	}
	return formatBounce(sentEmailText, address, status)
}

func formatBounce(originalMail, address, status string) string {
	return strings.NewReplacer("ADDRESS", address, "STATUS", status, "MAIL", originalMail).
		Replace(`From: Mail Delivery System <Mailer-Daemon@relay.test>
To: noreply@example.org
Subject: Mail delivery failed: returning message to sender
MIME-Version: 1.0
Content-Type: multipart/report; report-type=delivery-status; boundary=1765-eximdsn-8

--1765-eximdsn-8
Content-type: text/plain; charset=us-ascii

This message was created automatically by mail delivery software.

--1765-eximdsn-8
Content-type: message/delivery-status

Reporting-MTA: dns; relay.test

Action: failed
Final-Recipient: rfc822;ADDRESS
Status: STATUS
Remote-MTA: dns; mx.example.org
Diagnostic-Code: smtp; 550 no such user here

--1765-eximdsn-8
Content-type: message/rfc822

MAIL
--1765-eximdsn-8--
`)
}

// A bounce report updates the status of the bounced message and suppresses later emails to the same
// address. An unauthenticated bounce report has no effect. A recipient who has unsubscribed gets
// only email without an unsubscribe link.
func TestBouncesAndUnsubscribesSuppressRecipient(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay), withBounceSecrets(t), func(c *config.Config) {
			c.HTTP.PublicURL = "https://mail.example.org/"
		})
		postBounce := func(body, secret string, want int) {
			t.Helper()
			if status, text := n.RequestWithoutDefaultHeaders(http.MethodPost, "/hooks/email", body, "Content-Type",
				"message/rfc822", "Authorization", "Bearer "+secret); status != want {
				t.Errorf("post to the hook: got %d %s, want %d", status, text, want)
			}
		}
		id := n.MustSubmit(acceptance.EmailTo("ann@example.org"))
		n.WaitForStatus(id, "sent")
		bounce := bounceForMessage(relay, id, "Ann@example.org", "5.0.0")
		postBounce(bounce, "guessed", 403)
		if v := n.GetMessage(id); v.Status != "sent" {
			t.Errorf("after a forged bounce: %+v", v)
		}
		for range 2 {
			postBounce(bounce, "bounce secret", 200)
			if v := n.GetMessage(id); v.Status != "undelivered" || v.Error.Code != "bounce" ||
				v.Error.ChannelCode != "5.0.0" {
				t.Errorf("after its bounce: %+v", v)
			}
		}
		n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("ann@example.org")), "suppressed")

		// When an email to a group alias bounces for one member, the alias must not be suppressed.
		teamMessageID := n.MustSubmit(acceptance.EmailTo("team@example.org"))
		n.WaitForStatus(teamMessageID, "sent")
		postBounce(bounceForMessage(relay, teamMessageID, "dora@example.org", "5.1.1"), "bounce secret", 200)
		if v := n.GetMessage(teamMessageID); v.Status != "sent" {
			t.Errorf("after the bounce of a member: %+v", v)
		}
		n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("team@example.org")), "sent")

		// Some providers replace an email's Message-ID with their own ID. A bounce for such an
		// email quotes the provider's ID instead of Forebay's.
		replacedMessageID := n.MustSubmit(acceptance.EmailTo("emil@example.org"))
		n.WaitForStatus(replacedMessageID, "sent")
		bounce = strings.ReplaceAll(bounceForMessage(relay, replacedMessageID, "emil@example.org", "5.1.1"),
			replacedMessageID, n.GetMessage(replacedMessageID).ProviderID)
		postBounce(strings.ReplaceAll(bounce, "emil@", "another@"), "bounce secret", 200)
		if v := n.GetMessage(replacedMessageID); v.Status != "sent" {
			t.Errorf("after a bounce with the same provider ID for another recipient: %+v", v)
		}
		postBounce(bounce, "bounce secret", 200)
		n.WaitForStatus(replacedMessageID, "undelivered")
		// This relay's IDs are short enough to guess, so anyone could have written the bounce.
		n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("emil@example.org")), "sent")

		// A bounce for a Cc address neither suppresses that address nor fails the message.
		submission := acceptance.EmailTo("bob@example.org")
		submission["cc"] = []string{"carl@example.org"}
		id = n.MustSubmit(submission)
		n.WaitForStatus(id, "sent")
		postBounce(bounceForMessage(relay, id, "carl@example.org", "5.1.1"), "bounce secret", 200)
		if v := n.GetMessage(id); v.Status != "sent" {
			t.Errorf("after the bounce of a Cc address: %+v", v)
		}
		n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("carl@example.org")), "sent")

		// Mailgun first reports the email as delivered, and then reports a spam complaint.
		id = n.MustSubmit(acceptance.EmailTo("dora@example.org"))
		n.WaitForStatus(id, "sent")
		for _, event := range []string{"delivered", "complained"} {
			body := fakes.MailgunReportBody("bounce secret", time.Now(), "a8ce"+event,
				`{"event":"`+event+`","recipient":"dora@example.org","message":{"headers":{"message-id":"`+id+
					`@example.org"}}}`)
			if status, text := n.RequestWithoutDefaultHeaders(http.MethodPost, "/hooks/email", body, "Content-Type",
				"application/json"); status != 200 {
				t.Errorf("post to the hook: got %d %s", status, text)
			}
			if v := n.GetMessage(id); v.Status != "delivered" {
				t.Errorf("after Mailgun's %s: %+v", event, v)
			}
		}
		n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("dora@example.org")), "suppressed")

		submission = acceptance.EmailTo("bob@example.org")
		submission["unsubscribe"] = true
		n.WaitForStatus(n.MustSubmit(submission), "sent")
		recentEmails := relay.RecentEmails()
		m, err := mail.ReadMessage(strings.NewReader(recentEmails[len(recentEmails)-1].Text))
		must(t, "read the email", err)
		link, hasPublicURL := strings.CutPrefix(strings.Trim(m.Header.Get("List-Unsubscribe"), "<>"),
			"https://mail.example.org")
		if !hasPublicURL || m.Header.Get("List-Unsubscribe-Post") != "List-Unsubscribe=One-Click" {
			t.Fatalf("the email has no unsubscribe link: %v", m.Header)
		}
		for _, step := range []struct {
			method, path        string
			status              int
			wantNextEmailStatus string // expected status of an email sent after this request
		}{{"GET", link, 200, "sent"}, {"POST", link[:len(link)-1], 404, "sent"}, {"POST", link, 200, "suppressed"}} {
			if status, text := n.RequestWithoutDefaultHeaders(step.method, step.path, "List-Unsubscribe=One-Click",
				"Content-Type", "application/x-www-form-urlencoded"); status != step.status {
				t.Errorf("%s %s: %d %s", step.method, step.path, status, text)
			}
			n.WaitForStatus(n.MustSubmit(submission), step.wantNextEmailStatus)
		}
		criticalEmail := acceptance.EmailTo("bob@example.org")
		criticalEmail["priority"] = "critical"
		n.WaitForStatus(n.MustSubmit(criticalEmail), "sent")
	})
}
