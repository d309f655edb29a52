//go:build system

package acceptance

import (
	"crypto/tls"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/sink/dispatch"
	"forebay/sink/sinktest"
)

// TestMailToARealServer sends the whole way to exim4, over STARTTLS and with a
// login: mails lie on its disk, each once, over a few connections, with the same
// Message-ID however often they were tried; a recipient that it does not know is
// tried again; a password that it does not take stops the channel, and costs no attempt.
func TestMailToARealServer(t *testing.T) {
	t.Parallel()
	server := sinktest.StartExim(t)
	certificate, err := tls.LoadX509KeyPair(server.CertFile, strings.Replace(server.CertFile, "cert.pem", "key.pem", 1))
	must(t, "read the certificate", err)
	box := sinktest.NewIMAPServer(t, certificate)
	password := filepath.Join(t.TempDir(), "password")
	write := func(text string) { must(t, "write the password", os.WriteFile(password, []byte(text+"\n"), 0o600)) }
	write("wrong")
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "SSL_CERT_FILE="+server.CertFile, "FOREBAY_RATE_LIMITING_ENABLED=false",
		"FOREBAY_CHANNELS_EMAIL_ENABLED=true", "FOREBAY_CHANNELS_EMAIL_HOST=127.0.0.1", fmt.Sprint("FOREBAY_CHANNELS_EMAIL_PORT=", server.Port),
		"FOREBAY_CHANNELS_EMAIL_USERNAME="+sinktest.SMTPUser, "FOREBAY_CHANNELS_EMAIL_PASSWORD_FILE="+password, "FOREBAY_CHANNELS_EMAIL_FROM=Forebay <noreply@mail.example.org>",
		"FOREBAY_CHANNELS_EMAIL_IMAP_ADDRESS="+box.Address, "FOREBAY_CHANNELS_EMAIL_CONNECTIONS=2", "FOREBAY_DELIVERY_BASE_DELAY=50ms", "FOREBAY_DELIVERY_MAX_DELAY=200ms")
	n := p.AsNode()
	mail := func(to string, more map[string]any) string {
		order := map[string]any{"channel": "email", "to": to, "subject": "Größe", "body": "Grüße\n.\nFrom x"}
		for key, value := range more {
			order[key] = value
		}
		return n.MustSubmit(order)
	}
	first := mail("first@example.org", nil)
	appliancetest.Eventually(t, time.Minute, "a refused password stops the channel", func() bool { return n.GetMessage(first).HoldReason == "channel_stopped" })
	if v := n.GetMessage(first); len(v.Attempts) != 0 {
		t.Errorf("a refused password cost an attempt: %+v", v)
	}
	appliancetest.Eventually(t, time.Minute, "it is said that the mailbox can't be read", func() bool {
		s, err := p.Admin().Status(t.Context())
		return err == nil && slices.ContainsFunc(s.Channels, func(c dispatch.ChannelStats) bool { return c.Name == "email" && c.MailboxError != "" })
	})
	write(sinktest.SMTPPassword)
	p.Kill()
	p.Spawn()
	p.WaitUntilReady(time.Minute)
	n.WaitForStatus(first, "sent")

	later := mail("later@example.org", nil) // 450 4.2.1 until the server is open
	ids := []string{first, later}
	for i := range 18 {
		more := map[string]any{"html": "<p>Grüße</p>"}
		if i == 0 {
			more["headers"] = map[string]string{"List-Unsubscribe": "<https://example.org/off?u=1>", "List-Unsubscribe-Post": "List-Unsubscribe=One-Click"}
		}
		ids = append(ids, mail(fmt.Sprintf("a%d@example.org", i), more))
	}
	nobody := mail("nobody@example.org", nil) // a bare 550
	appliancetest.Eventually(t, time.Minute, "the recipient that is not there is refused", func() bool { return len(n.GetMessage(nobody).Attempts) > 0 })
	ids = append(ids, mail("last@example.org", map[string]any{"html": "<p>Grüße</p>"})) // whose success tells that the server is well
	appliancetest.Eventually(t, time.Minute, "a deferred mail is tried again", func() bool { return len(n.GetMessage(later).Attempts) > 2 })
	server.AcceptDeferredRecipient(t)
	for _, id := range ids {
		v := n.WaitForStatus(id, "sent")
		if v.ProviderID == "" {
			t.Errorf("%s: the server's own id is not kept: %+v", id, v)
		}
	}
	// It is tried twice more, a minute apart, until it is its own fault.
	if v := n.GetMessage(nobody); v.Status != "queued" || v.Attempts[0].Outcome != "unclassified_failure" || v.Error.Code != "invalid_recipient" || v.Error.ChannelCode != "550" {
		t.Errorf("a recipient that is not there: %+v", v)
	}
	texts := server.WaitForEmails(t, len(ids))
	for i, id := range ids {
		found := 0
		for _, text := range texts {
			if !strings.Contains(text, "Message-ID: <"+id+"@mail.example.org>") {
				continue
			}
			found++
			if has := strings.Contains(text, "List-Unsubscribe-Post: List-Unsubscribe=One-Click"); has != (i == 2) {
				t.Errorf("%s: one-click unsubscribe %v", id, has)
			}
			if !strings.Contains(text, "with esmtpsa") || strings.Contains(text, "multipart/alternative") != (i > 1) {
				t.Errorf("%s: not over TLS with a login, or of other parts:\n%s", id, text)
			}
		}
		if found != 1 {
			t.Errorf("%s lies there %d times", id, found)
		}
	}
	for _, text := range texts { // one comes back
		if strings.Contains(text, "Message-ID: <"+ids[2]+"@") {
			box.Deliver(t, bounceOf(text, "a0@example.org", "5.1.1"))
		}
	}
	n.WaitForStatus(ids[2], "undelivered")
	n.WaitForStatus(mail("a0@example.org", nil), "suppressed")

	// One that was refused, and two of the pool; a mail that is deferred does not cost
	// its connection.
	if got := server.ConnectionCount(t); got < 2 || got > 8 {
		t.Errorf("%d mails took %d connections", len(ids), got)
	}

	// Alerts reach people the same way.
	p.Kill()
	p.SetEnv("FOREBAY_ALERTS_EMAIL=ops@example.org")
	p.Spawn()
	p.WaitUntilReady(time.Minute)
	_, err = p.Admin().ForceBreaker(t.Context(), "webhook", "open")
	must(t, "hold a breaker", err)
	appliancetest.Eventually(t, time.Minute, "an alert comes by mail", func() bool {
		return slices.ContainsFunc(server.WaitForEmails(t, len(ids)+1), func(text string) bool {
			return strings.Contains(text, "To: <ops@example.org>") && strings.Contains(strings.ReplaceAll(text, "=\n", ""), "Forebay, node 1: The breaker of webhook is held open by ")
		})
	})
}
