package acceptance

import (
	"net/http"
	"net/mail"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/sink/sinktest"
)

// withMail has a node send by a relay.
func withMail(relay *sinktest.SMTPServer) appliancetest.Option {
	return func(c *config.Config) {
		e := &c.Channels.Email
		e.Enabled, e.Host, e.Port, e.TLS, e.From = true, relay.Host(), relay.Port(), "none", "Forebay <noreply@example.org>"
	}
}

func mailTo(address string) map[string]any {
	return map[string]any{"channel": "email", "to": address, "subject": "Hello", "body": "text"}
}

// TestSuppressionList: whom the relay does not know gets no second mail, and what waits for somebody who comes on the list
// never goes, until the address is taken off it.
func TestSuppressionList(t *testing.T) {
	simulate(t, func(t *testing.T) {
		relay := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: true, NoAuth: true}, sinktest.NewFaultRules(t, 1).First(1, "rcpt 550 5.1.1"), nil)
		n := appliancetest.Start(t, withMail(relay))
		n.WaitForStatus(n.MustSubmit(mailTo("nobody@example.org")), "failed")
		if v := n.WaitForStatus(n.MustSubmit(mailTo("Nobody@example.org")), "suppressed"); !v.Final || v.Error.Code != "suppressed" || len(v.Attempts) > 0 {
			t.Errorf("the next mail to an address that does not exist: %+v", v)
		}
		later := mailTo("ann@example.org")
		later["send_at"] = time.Now().Add(time.Hour).Format(time.RFC3339)
		waits := n.MustSubmit(later)
		n.WaitForStatus(waits, "scheduled")
		if status, text := n.Request(http.MethodPut, "/v1/suppressions/ann@example.org", `{"reason":"unsubscribe"}`); status != 204 {
			t.Fatalf("put on the list: %d %s", status, text)
		}
		if v := n.GetMessage(waits); v.Status != "suppressed" {
			t.Errorf("what waited: %+v", v)
		}
		if _, text := n.Request(http.MethodGet, "/v1/suppressions?format=csv", ""); !strings.Contains(text, "\nann@example.org,unsubscribe,") || !strings.Contains(text, "\nnobody@example.org,bounce,") {
			t.Errorf("the list: %s", text)
		}
		if status, _ := n.Request(http.MethodDelete, "/v1/suppressions/nobody@example.org", ""); status != 204 {
			t.Errorf("take off the list: %d", status)
		}
		n.WaitForStatus(n.MustSubmit(mailTo("nobody@example.org")), "sent")
		if relay.TotalAccepted() != 1 {
			t.Errorf("the relay took %d mails, want the last alone", relay.TotalAccepted())
		}
	})
}

// TestWhatsAppWishes: who stops marketing messages in WhatsApp comes on the list of who has written to them by that number, and is
// taken off when they resume them. Who has put them on the list for another reason keeps them there.
func TestWhatsAppWishes(t *testing.T) {
	simulate(t, func(t *testing.T) {
		meta := freeWhatsApp(t, 1, nil)
		n := appliancetest.Start(t, withWhatsApp(t, meta))
		hook := func(value string) {
			t.Helper()
			for _, person := range []int{1, 2} {
				body := sinktest.WhatsAppPreferenceBody(number(person)[1:], value)
				if status, text := n.Request(http.MethodPost, "/hooks/whatsapp", string(body), "X-Hub-Signature-256", sinktest.HubSignature(sinktest.WhatsAppSecret, body)); status != 200 {
					t.Fatalf("the hook says %d %s", status, text)
				}
			}
		}
		n.WaitForStatus(n.MustSubmit(text(number(1))), "sent")
		n.WaitForStatus(n.MustSubmit(text(number(2))), "sent")
		if status, text := n.Request(http.MethodPut, "/v1/suppressions/%2B"+number(2)[1:], ""); status != 204 {
			t.Fatalf("put on the list: %d %s", status, text)
		}
		hook("stop")
		n.WaitForStatus(n.MustSubmit(text(number(1))), "suppressed")
		urgent := text(number(1))
		urgent["priority"] = "critical"
		n.WaitForStatus(n.MustSubmit(urgent), "sent")
		hook("resume")
		n.WaitForStatus(n.MustSubmit(text(number(1))), "sent")
		n.WaitForStatus(n.MustSubmit(text(number(2))), "suppressed")
	})
}

// returned is a delivery status notification about a mail of ours (RFC 3464).
func returned(relay *sinktest.SMTPServer, id, address, status string) string {
	sent := ""
	for _, m := range relay.RecentEmails() {
		if strings.Contains(m.Text, id) {
			sent = m.Text
		}
	}
	return bounceOf(sent, address, status)
}

func bounceOf(sent, address, status string) string {
	return strings.NewReplacer("ADDRESS", address, "STATUS", status, "MAIL", sent).Replace(`From: Mail Delivery System <Mailer-Daemon@relay.test>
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

// TestBounce: a mail that comes back shows on its message, and the next one to that address isn't sent. Nobody else can say so.
// Who unsubscribes gets critical messages alone.
func TestBounce(t *testing.T) {
	simulate(t, func(t *testing.T) {
		relay := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		secret := filepath.Join(t.TempDir(), "secret")
		must(t, "write the secret", os.WriteFile(secret, []byte("bounce secret\n"), 0o600))
		n := appliancetest.Start(t, withMail(relay), func(c *config.Config) {
			c.Channels.Bounces.SecretFile, c.Channels.Bounces.MailgunKeyFile, c.HTTP.PublicURL = secret, secret, "https://mail.example.org/"
		})
		hook := func(body, secret string, want int) {
			t.Helper()
			if status, text := n.Request(http.MethodPost, "/hooks/email", body, "Content-Type", "message/rfc822", "Authorization", "Bearer "+secret); status != want {
				t.Errorf("the hook says %d %s, want %d", status, text, want)
			}
		}
		id := n.MustSubmit(mailTo("ann@example.org"))
		n.WaitForStatus(id, "sent")
		report := returned(relay, id, "Ann@example.org", "5.0.0")
		hook(report, "guessed", 403)
		if v := n.GetMessage(id); v.Status != "sent" {
			t.Errorf("after a forged bounce: %+v", v)
		}
		for range 2 {
			hook(report, "bounce secret", 200)
			if v := n.GetMessage(id); v.Status != "undelivered" || v.Error.Code != "bounce" || v.Error.ChannelCode != "5.0.0" {
				t.Errorf("after its bounce: %+v", v)
			}
		}
		n.WaitForStatus(n.MustSubmit(mailTo("ann@example.org")), "suppressed")

		// One member of an alias has left: the others go on getting mails.
		team := n.MustSubmit(mailTo("team@example.org"))
		n.WaitForStatus(team, "sent")
		hook(returned(relay, team, "dora@example.org", "5.1.1"), "bounce secret", 200)
		if v := n.GetMessage(team); v.Status != "sent" {
			t.Errorf("after the bounce of a member: %+v", v)
		}
		n.WaitForStatus(n.MustSubmit(mailTo("team@example.org")), "sent")

		// Some providers write their own name for a mail into its Message-ID.
		renamed := n.MustSubmit(mailTo("emil@example.org"))
		n.WaitForStatus(renamed, "sent")
		report = strings.ReplaceAll(returned(relay, renamed, "emil@example.org", "5.1.1"), renamed, n.GetMessage(renamed).ProviderID)
		hook(strings.ReplaceAll(report, "emil@", "another@"), "bounce secret", 200)
		if v := n.GetMessage(renamed); v.Status != "sent" {
			t.Errorf("after the bounce of a mail to another with the same name: %+v", v)
		}
		hook(report, "bounce secret", 200)
		n.WaitForStatus(renamed, "undelivered")
		n.WaitForStatus(n.MustSubmit(mailTo("emil@example.org")), "suppressed")

		// What comes back of a copy is not the recipient's fault.
		order := mailTo("bob@example.org")
		order["cc"] = []string{"carl@example.org"}
		id = n.MustSubmit(order)
		n.WaitForStatus(id, "sent")
		hook(returned(relay, id, "carl@example.org", "5.1.1"), "bounce secret", 200)
		if v := n.GetMessage(id); v.Status != "sent" {
			t.Errorf("after the bounce of a copy: %+v", v)
		}
		n.WaitForStatus(n.MustSubmit(mailTo("carl@example.org")), "suppressed")

		// Mailgun tells first that a mail has arrived.
		id = n.MustSubmit(mailTo("dora@example.org"))
		n.WaitForStatus(id, "sent")
		for _, event := range []string{"delivered", "complained"} {
			body := sinktest.MailgunReport("bounce secret", time.Now(), "a8ce"+event, `{"event":"`+event+`","recipient":"dora@example.org","message":{"headers":{"message-id":"`+id+`@example.org"}}}`)
			if status, text := n.Request(http.MethodPost, "/hooks/email", body); status != 200 {
				t.Errorf("the hook says %d %s", status, text)
			}
			if v := n.GetMessage(id); v.Status != "delivered" {
				t.Errorf("after Mailgun's %s: %+v", event, v)
			}
		}
		n.WaitForStatus(n.MustSubmit(mailTo("dora@example.org")), "suppressed")

		order = mailTo("bob@example.org")
		order["unsubscribe"] = true
		n.WaitForStatus(n.MustSubmit(order), "sent")
		latest := relay.RecentEmails()
		m, err := mail.ReadMessage(strings.NewReader(latest[len(latest)-1].Text))
		must(t, "read the mail", err)
		link, ours := strings.CutPrefix(strings.Trim(m.Header.Get("List-Unsubscribe"), "<>"), "https://mail.example.org")
		if !ours || m.Header.Get("List-Unsubscribe-Post") != "List-Unsubscribe=One-Click" {
			t.Fatalf("the mail has no link to unsubscribe: %v", m.Header)
		}
		for _, step := range []struct {
			method, path string
			status       int
			next         string // what becomes of the next mail
		}{{"GET", link, 200, "sent"}, {"POST", link[:len(link)-1], 404, "sent"}, {"POST", link, 200, "suppressed"}} {
			if status, text := n.Request(step.method, step.path, "List-Unsubscribe=One-Click", "Content-Type", "application/x-www-form-urlencoded"); status != step.status {
				t.Errorf("%s %s: %d %s", step.method, step.path, status, text)
			}
			n.WaitForStatus(n.MustSubmit(mailTo("bob@example.org")), step.next)
		}
		urgent := mailTo("bob@example.org")
		urgent["priority"] = "critical"
		n.WaitForStatus(n.MustSubmit(urgent), "sent")
	})
}
