package channels

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
)

const bounceSecret = "bounce secret"

// withBounceSecrets makes bounceSecret both the relay's secret and Mailgun's signing key.
func withBounceSecrets(t *testing.T) appliancetest.Option {
	file := filepath.Join(t.TempDir(), "secret")
	must(t, "write the secret", os.WriteFile(file, []byte(bounceSecret+"\n"), 0o600))
	return func(c *config.Config) { c.Channels.Bounces.SecretFile, c.Channels.Bounces.MailgunKeyFile = file, file }
}

func isSuppressed(n *appliancetest.Node, address string) bool {
	return strings.Contains(n.MustGet("/v1/suppressions?format=csv"), "\n"+address+",")
}

// Mailgun puts its signature in the request body, so this test sends no header besides
// Content-Type. The Mailgun events in this test are modeled on the section "Tracking Failures" in
// Mailgun's user manual.
func TestMailgunFailuresSuppressOnlyMissingMailboxes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay), withBounceSecrets(t))
		for address, fields := range map[string]string{
			"gone@example.org": `"reason":"bounce","delivery-status":{"code":550,` +
				`"message":"5.1.1 The email account that you tried to reach does not exist."}`,
			"old@example.org": `"reason":"old","delivery-status":{"code":602,"message":"Too old"}`,
		} {
			id := n.MustSubmit(acceptance.EmailTo(address))
			n.WaitForStatus(id, "sent")
			body := fakes.MailgunReportBody(bounceSecret, time.Now(), id, fmt.Sprintf(
				`{"event":"failed","severity":"permanent","recipient":%q,`+
					`"message":{"headers":{"message-id":"%s@example.org"}},%s}`, address, id, fields))
			if status, text := n.RequestWithoutDefaultHeaders(http.MethodPost, "/hooks/email", body, "Content-Type",
				"application/json"); status != 200 {
				t.Fatalf("%s: got %d %s", address, status, text)
			}
			n.WaitForStatus(id, "undelivered")
			if got := isSuppressed(n, address); got != (address == "gone@example.org") {
				t.Errorf("%s: got suppressed = %v", address, got)
			}
		}
	})
}

// A complaint that names no recipient causes a suppression only if the email had exactly one
// recipient.
func TestComplaintNamingNoRecipientSuppressesOnlyIfEmailHadOneRecipient(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay), withBounceSecrets(t))
		for address, cc := range map[string][]string{"ann@example.org": {}, "bob@example.org": {"carl@example.org"}} {
			submission := acceptance.EmailTo(address)
			submission["cc"] = cc
			id := n.MustSubmit(submission)
			n.WaitForStatus(id, "sent")
			complaint := "Content-Type: multipart/report; report-type=feedback-report; boundary=b\n\n" +
				"--b\nContent-Type: message/feedback-report\n\nFeedback-Type: abuse\n\n" +
				"--b\nContent-Type: text/rfc822-headers\n\nMessage-ID: <" + id + "@example.org>\n\n--b--\n"
			status, text := n.RequestWithoutDefaultHeaders(http.MethodPost, "/hooks/email", complaint, "Authorization",
				"Bearer "+bounceSecret)
			if got := isSuppressed(n, address); status != 200 || got != (len(cc) == 0) {
				t.Errorf("%s: got %d %s, suppressed = %v", address, status, text, got)
			}
		}
	})
}

// Mallory has a copy of each email, and so knows all that a report about another recipient quotes.
func TestForgeableReportSuppressesNoOtherRecipient(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t,
			fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay), withBounceSecrets(t))
		const mailgun = `{"recipient":"VICTIM","message":{"headers":{"message-id":"UUID@x"}},`
		const rejection = mailgun + `"event":"failed","severity":"permanent",` +
			`"delivery-status":{"code":550,"message":"5.1.1 User unknown"}`
		const complaint = "Content-Type: multipart/report; boundary=b\n\n" +
			"--b\nContent-Type: message/feedback-report\n\n" +
			"Feedback-Type: abuse\nOriginal-Rcpt-To: VICTIM\n\n" +
			"--b\nContent-Type: text/rfc822-headers\n\nMessage-ID: <UUID@x>\n\n--b--\n"
		for name, c := range map[string]struct {
			report         string
			wantBounces    int
			wantSuppressed bool
		}{
			"dsn": {formatBounce("Message-ID: <UUID@x>\n", "VICTIM", "5.1.1"), 2, false},
			"arf": {complaint, 0, false},

			"complained": {mailgun + `"event":"complained"}`, 0, false},
			"delayed":    {rejection + `,"flags":{"is-delayed-bounce":true}}`, 2, false},
			"rejected":   {rejection + "}", 2, true},
		} {
			to, cc := name+"-to@example.org", name+"-cc@example.org"
			submission := acceptance.EmailTo(to)
			submission["cc"] = []string{cc, "mallory@example.org"}
			id := n.MustSubmit(submission)
			n.WaitForStatus(id, "sent")
			for _, victim := range []string{to, cc} {
				body := strings.NewReplacer("VICTIM", victim, "UUID", id).Replace(c.report)
				header := []string{"Authorization", "Bearer " + bounceSecret}
				if strings.HasPrefix(c.report, mailgun) {
					body = fakes.MailgunReportBody(bounceSecret, time.Now(), victim, body)
					header = []string{"Content-Type", "application/json"}
				}
				status, _ := n.RequestWithoutDefaultHeaders("POST", "/hooks/email", body, header...)
				if got := isSuppressed(n, victim); status != 200 || got != c.wantSuppressed {
					t.Errorf("%s: got %d, suppressed = %v", victim, status, got)
				}
			}
			if v := n.GetMessage(id); v.Status != "sent" || len(v.LeftOut) != c.wantBounces {
				t.Errorf("%s: got %+v, want sent with %d bounces", name, v, c.wantBounces)
			}
		}
	})
}

// Every /hooks route counts the reports that it rejects or cannot read. Five such reports in a row
// raise an alert. The next valid report resolves the alert.
func TestConsecutiveInvalidDeliveryReportsRaiseAlert(t *testing.T) {
	testenv.SkipIfShort(t)
	type request struct {
		path, body string
		header     []string
	}
	mailgun := func(key, token, event string) request {
		return request{
			"/hooks/email", fakes.MailgunReportBody(key, time.Now(), token, event),
			[]string{"Content-Type", "application/json"},
		}
	}
	newRelayReportRequest := func(secret, body string) request {
		return request{"/hooks/email", body, []string{"Authorization", "Bearer " + secret}}
	}
	whatsApp := func(body string) request {
		return request{
			"/hooks/whatsapp", body,
			[]string{"X-Hub-Signature-256", fakes.HubSignature(fakes.WhatsAppAppSecret, []byte(body))},
		}
	}
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay), withBounceSecrets(t),
			acceptance.WithWhatsApp(t, acceptance.NewUnlimitedWhatsAppServer(t, 1, nil)))
		const event = `{"event":"delivered","message":{"headers":{"message-id":"other@example.org"}}}`
		id := n.MustSubmit(acceptance.EmailTo("ann@example.org"))
		n.WaitForStatus(id, "sent")
		bounce := formatBounce("Message-ID: <"+id+"@example.org>\n", "ann@example.org", "5.1.1")
		preference := string(fakes.WhatsAppMarketingPreferenceBody("4915112345678", "stop"))
		for _, c := range []struct {
			source, outcome string
			wantStatus      int
			failing, valid  request
		}{
			{"relay", "rejected", 403, request{"/hooks/email", bounce, nil},
				newRelayReportRequest(bounceSecret, bounce)},
			{"relay", "unreadable", 200, newRelayReportRequest(bounceSecret, "not an email"),
				newRelayReportRequest(bounceSecret, bounce)},
			{"mailgun", "rejected", 403, mailgun("old key", "a", event), mailgun(bounceSecret, "b", event)},
			{"mailgun", "unreadable", 200, mailgun(bounceSecret, "c", "[]"), mailgun(bounceSecret, "d", event)},
			{"whatsapp", "rejected", 403, request{"/hooks/whatsapp", preference, nil}, whatsApp(preference)},
			{"whatsapp", "unreadable", 400, whatsApp("{}"), whatsApp(preference)},
			// The SES case has no valid report. TestSESNotificationsAreApplied covers valid ones.
			{"ses", "rejected", 403,
				request{"/hooks/email", "{}", []string{"X-Amz-Sns-Message-Type", "Notification"}}, request{}},
		} {
			postAndCheck := func(r request, wantStatus int, wantAlert bool) {
				t.Helper()
				status, text := n.RequestWithoutDefaultHeaders(http.MethodPost, r.path, r.body, r.header...)
				time.Sleep(6 * time.Second) // longer than an alert takes to fire or to be resolved
				if got := acceptance.IsAlertFiring(n.Admin, "reports_failing"); status != wantStatus ||
					got != wantAlert {
					t.Fatalf("%s, %s: got %d %s and alert = %v; want %d and %v",
						c.source, c.outcome, status, text, got, wantStatus, wantAlert)
				}
			}
			for i := 1; i <= 5; i++ {
				postAndCheck(c.failing, c.wantStatus, i == 5)
			}
			if got := n.Metric(fmt.Sprintf("forebay_reports_total{outcome=%q,source=%q}",
				c.outcome, c.source)); got != 5 {
				t.Errorf("%s, %s: counted %v reports, want 5", c.source, c.outcome, got)
			}
			if c.valid.path != "" {
				postAndCheck(c.valid, 200, false)
			}
		}
	})
}

// Anyone can send email to the bounce address. An unrelated email must neither raise nor resolve
// the alert about failing delivery reports.
func TestUnrelatedEmailDoesNotAffectReportFailureAlert(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay), withBounceSecrets(t))
		id := n.MustSubmit(acceptance.EmailTo("ann@example.org"))
		n.WaitForStatus(id, "sent")
		realHeader, foreignHeader := "Message-ID: <"+id+"@example.org>\n", "Message-ID: <other@example.org>\n"
		const plainTextBounce = "From: MAILER-DAEMON@example.org\n\nHi. This is the qmail-send program.\n\n"
		for _, step := range []struct {
			name, mail string
			wantAlert  bool
		}{
			{"auto-replies", "From: ann@example.org\nAuto-Submitted: auto-replied\n\nI am away.\n", false},
			{"bounces of forged spam", plainTextBounce + foreignHeader, false},
			{"nothing but plain-text bounces", plainTextBounce + realHeader, true},
			{"forged reports", formatBounce(foreignHeader, "ann@example.org", "5.1.1"), true},
			{"real reports", formatBounce(realHeader, "ann@example.org", "5.1.1"), false},
			{"plain-text bounces after real reports", plainTextBounce + realHeader, false},
		} {
			for range 5 {
				n.RequestWithoutDefaultHeaders(http.MethodPost, "/hooks/email", step.mail, "Authorization",
					"Bearer "+bounceSecret)
			}
			time.Sleep(6 * time.Second) // longer than an alert takes to fire or to be resolved
			if got := acceptance.IsAlertFiring(n.Admin, "reports_failing"); got != step.wantAlert {
				t.Errorf("after %s: got alert = %v", step.name, got)
			}
		}
		if count := n.Metric(`forebay_reports_total{outcome="unreadable",source="relay"}`); count != 10 {
			t.Errorf("counted %v unreadable reports, want 10", count)
		}
	})
}

func TestOversizedDeliveryReportIsCounted(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		// Send only the request headers. The node closes the connection without reading an
		// oversized body, so writing the body could fail.
		conn, err := sim.Dialer(t)(t.Context(), "tcp", strings.TrimPrefix(n.Target().URL, "http://"))
		must(t, "connect", err)
		defer conn.Close()
		fmt.Fprint(conn,
			"POST /hooks/email HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"+
				"Content-Length: 5000000\r\n\r\n")
		response, _ := io.ReadAll(conn)
		if count := n.Metric(`forebay_reports_total{outcome="rejected",source="mailgun"}`); count != 1 ||
			!strings.HasPrefix(string(response), "HTTP/1.1 413") {
			t.Errorf("counted %v rejected reports after the response %s", count, response)
		}
	})
}

func TestHooksOfUnusedChannelsRaiseNoAlert(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		for range 10 {
			n.RequestWithoutDefaultHeaders(http.MethodPost, "/hooks/email", "")
			n.RequestWithoutDefaultHeaders(http.MethodPost, "/hooks/whatsapp", "")
		}
		time.Sleep(6 * time.Second)
		if count := n.Metric(`forebay_reports_total{outcome="rejected"`); count != 20 ||
			acceptance.IsAlertFiring(n.Admin, "reports_failing") {
			t.Errorf("counted %v rejected reports; want 20 and no alert", count)
		}
	})
}
