//go:build system

package channels

import (
	"crypto/tls"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/fakes"
	"forebay/sink/dispatch"
)

// TestEmailIsDeliveredOnceThroughExim sends email to a real Exim server, with STARTTLS and
// authentication. It checks the following:
//
//   - Each email is stored on the server exactly once, and has the same Message-ID on every
//     attempt.
//   - The node opens only a few connections.
//   - Email to an unknown recipient is retried.
//   - A rejected password stops the channel, and does not count as a delivery attempt.
func TestEmailIsDeliveredOnceThroughExim(t *testing.T) {
	t.Parallel()
	server := fakes.StartExim(t)
	certificate, err := tls.LoadX509KeyPair(server.CertFile, strings.Replace(server.CertFile, "cert.pem", "key.pem", 1))
	must(t, "read the certificate", err)
	mailbox := fakes.NewIMAPServer(t, certificate)
	passwordFile := filepath.Join(t.TempDir(), "password")
	writePassword := func(text string) {
		must(t, "write the password", os.WriteFile(passwordFile, []byte(text+"\n"), 0o600))
	}
	writePassword("wrong")
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "SSL_CERT_FILE="+server.CertFile,
		"FOREBAY_RATE_LIMITING_ENABLED=false",
		"FOREBAY_CHANNELS_EMAIL_ENABLED=true", "FOREBAY_CHANNELS_EMAIL_HOST=127.0.0.1",
		fmt.Sprint("FOREBAY_CHANNELS_EMAIL_PORT=", server.Port),
		"FOREBAY_CHANNELS_EMAIL_USERNAME="+fakes.SMTPUser, "FOREBAY_CHANNELS_EMAIL_PASSWORD_FILE="+passwordFile,
		"FOREBAY_CHANNELS_EMAIL_FROM=Forebay <noreply@mail.example.org>",
		"FOREBAY_CHANNELS_EMAIL_IMAP_ADDRESS="+mailbox.Address, "FOREBAY_CHANNELS_EMAIL_CONNECTIONS=2",
		"FOREBAY_DELIVERY_BASE_DELAY=50ms", "FOREBAY_DELIVERY_MAX_DELAY=200ms")
	n := p.AsNode()
	sendEmail := func(to string, extraFields map[string]any) string {
		fields := map[string]any{"channel": "email", "to": to, "subject": "Größe", "body": "Grüße\n.\nFrom x"}
		for key, value := range extraFields {
			fields[key] = value
		}
		return n.MustSubmit(fields)
	}
	firstID := sendEmail("first@example.org", nil)
	appliancetest.Eventually(t, time.Minute, "a rejected password stops the channel", func() bool {
		return n.GetMessage(firstID).HoldReason == "channel_stopped"
	})
	if v := n.GetMessage(firstID); len(v.Attempts) != 0 {
		t.Errorf("a rejected password used up an attempt: %+v", v)
	}
	appliancetest.Eventually(t, time.Minute, "the status reports that the mailbox is unreadable", func() bool {
		s, err := p.Admin().Status(t.Context())
		return err == nil && slices.ContainsFunc(s.Channels, func(c dispatch.ChannelStats) bool {
			return c.Name == "email" && c.MailboxError != ""
		})
	})
	writePassword(fakes.SMTPPassword)
	p.Kill()
	p.Spawn()
	p.WaitUntilReady(time.Minute)
	n.WaitForStatus(firstID, "sent")

	// Exim replies 450 4.2.1 to this recipient until StopDeferringRecipients is called.
	deferredID := sendEmail("later@example.org", nil)
	ids := []string{firstID, deferredID}
	for i := range 18 {
		extraFields := map[string]any{"html": "<p>Grüße</p>"}
		if i == 0 {
			extraFields["headers"] = map[string]string{
				"List-Unsubscribe":      "<https://example.org/off?u=1>",
				"List-Unsubscribe-Post": "List-Unsubscribe=One-Click",
			}
		}
		ids = append(ids, sendEmail(fmt.Sprintf("a%d@example.org", i), extraFields))
	}
	// Exim rejects this recipient with a 550 reply that has no enhanced status code.
	unknownRecipient := sendEmail("nobody@example.org", nil)
	appliancetest.Eventually(t, time.Minute, "the unknown recipient is rejected", func() bool {
		return len(n.GetMessage(unknownRecipient).Attempts) > 0
	})
	// Send an email that Exim accepts. Until now, the node could not tell whether the 550 reply was
	// about the recipient or about Exim itself. This success shows that Exim works, so the node can
	// blame the recipient.
	ids = append(ids, sendEmail("last@example.org", map[string]any{"html": "<p>Grüße</p>"}))
	appliancetest.Eventually(t, time.Minute, "the deferred email is retried", func() bool {
		return len(n.GetMessage(deferredID).Attempts) > 2
	})
	server.StopDeferringRecipients(t)
	for _, id := range ids {
		v := n.WaitForStatus(id, "sent")
		if v.ProviderID == "" {
			t.Errorf("%s has no provider ID: %+v", id, v)
		}
	}
	// The email to the unknown recipient is still queued. Its failure counts as permanent only
	// after two more attempts, which are a minute apart.
	if v := n.GetMessage(unknownRecipient); v.Status != "queued" || v.Attempts[0].Outcome != "unclassified_failure" ||
		v.Error.Code != "invalid_recipient" || v.Error.ChannelCode != "550" {
		t.Errorf("unknown recipient: got %+v, want it queued after an unclassified failure", v)
	}
	rawEmails := server.WaitForEmails(t, len(ids))
	for i, id := range ids {
		matchingEmailCount := 0
		for _, text := range rawEmails {
			if !strings.Contains(text, "Message-ID: <"+id+"@mail.example.org>") {
				continue
			}
			matchingEmailCount++
			if hasOneClickUnsubscribe := strings.Contains(text,
				"List-Unsubscribe-Post: List-Unsubscribe=One-Click"); hasOneClickUnsubscribe != (i == 2) {
				t.Errorf("%s: one-click unsubscribe %v", id, hasOneClickUnsubscribe)
			}
			if !strings.Contains(text, "with esmtpsa") || strings.Contains(text, "multipart/alternative") != (i > 1) {
				t.Errorf("%s: not sent with TLS and authentication, or has the wrong MIME parts:\n%s", id, text)
			}
		}
		if matchingEmailCount != 1 {
			t.Errorf("%s is on the server %d times, want once", id, matchingEmailCount)
		}
	}
	for _, text := range rawEmails { // simulate a bounce of the third email
		if strings.Contains(text, "Message-ID: <"+ids[2]+"@") {
			mailbox.Deliver(t, formatBounce(text, "a0@example.org", "5.1.1"))
		}
	}
	n.WaitForStatus(ids[2], "undelivered")
	n.WaitForStatus(sendEmail("a0@example.org", nil), "suppressed")

	// Normally there are three connections: one on which the wrong password was rejected, and two
	// for the channel's connection pool. Emails that Exim defers cause no extra connections,
	// because the channel keeps the connection open after a deferral.
	if got := server.ConnectionCount(t); got < 2 || got > 8 {
		t.Errorf("%d emails used %d connections, want 2 to 8", len(ids), got)
	}

	// Restart the node with email alerts enabled, and check that an alert is sent through the same
	// relay as the messages.
	p.Kill()
	p.SetEnv("FOREBAY_ALERTS_EMAIL=ops@example.org")
	p.Spawn()
	p.WaitUntilReady(time.Minute)
	_, err = p.Admin().ForceBreaker(t.Context(), "webhook", "open")
	must(t, "force a breaker open", err)
	time.Sleep(time.Minute) // an alert is sent only once it has lasted for that long
	appliancetest.Eventually(t, time.Minute, "an alert arrives by email", func() bool {
		return slices.ContainsFunc(server.WaitForEmails(t, len(ids)+1), func(text string) bool {
			return strings.Contains(text, "To: <ops@example.org>") &&
				strings.Contains(strings.ReplaceAll(text, "=\n", ""),
					"Forebay, node 1: The circuit breaker for webhook was forced open by ")
		})
	})
}
