package channels

import (
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink/channel/email"
	"forebay/wal/message"
)

// TestEmailAndWhatsAppDeliverDespiteFaults sends email and WhatsApp messages, with injected faults,
// to fake providers that validate requests as the real providers do.
func TestEmailAndWhatsAppDeliverDespiteFaults(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const messages = 40
		emailRules := fakes.NewFaultRules(t, 7).WithProbability(0.1, "rcpt 451 4.3.0").WithProbability(0.1,
			fakes.FaultDropAfterData).WithProbability(0.05, fakes.FaultDropInBody)
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, emailRules, nil)
		whatsAppRules := fakes.NewFaultRules(t, 8).WithProbability(0.1, fakes.WhatsAppErrorFault(500, 131000, 0)).
			WithProbability(0.1, fakes.FaultDropAfterAccept)
		whatsApp := fakes.NewWhatsAppServer(t, 8, whatsAppRules)
		whatsApp.OpenAllServiceWindows()
		whatsApp.SetRateLimit(time.Second/10_000, 10_000)
		tokenFile := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(tokenFile, []byte(fakes.WhatsAppToken), 0o600))
		n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) {
			// Each injected fault is meant to affect only one message. An open circuit breaker
			// would block the other messages too, so raise the breaker's failure threshold.
			c.CircuitBreaker.FailureThreshold = 1000
			e := &c.Channels.Email
			e.Enabled, e.Host, e.Port, e.TLS, e.From = true, relay.Host(), relay.Port(), "none",
				"Forebay <noreply@example.org>"
			w := &c.Channels.WhatsApp
			w.Enabled, w.BaseURL, w.PhoneNumberID, w.AccessTokenFile, w.MessagesPerSecond = true, whatsApp.URL(),
				fakes.WhatsAppNumberID, tokenFile, 10_000
			w.AppSecretFile = tokenFile
		})
		var ids []string
		for i := range messages {
			ids = append(ids, n.MustSubmit(map[string]any{
				"channel": "email", "to": fmt.Sprintf("a%d@example.org", i), "subject": "Hello", "body": "text",
			}),
				n.MustSubmit(map[string]any{
					"channel": "whatsapp", "to": fmt.Sprintf("+4915112345%03d", i), "body": "text",
				}))
		}
		unknownOutcomeCount := 0
		for _, id := range ids {
			// Allow a long wait. After each lost response, the node waits 30 s for a WhatsApp
			// status report, and some messages lose two or three responses.
			appliancetest.Eventually(t, 3*time.Minute, id+" is sent", func() bool {
				v := n.GetMessage(id)
				if v.Final && v.Status != "sent" {
					t.Fatalf("%s has the wrong final status: %+v", id, v)
				}
				return v.Status == "sent"
			})
			for _, a := range n.GetMessage(id).Attempts {
				if a.Outcome == "unknown" {
					unknownOutcomeCount++
				}
			}
			if relay.TimesAccepted(id)+whatsApp.TimesAccepted(id) == 0 {
				t.Errorf("%s is marked sent, but no provider accepted it", id)
			}
		}
		lostResponses := emailRules.InjectionCount(fakes.FaultDropAfterData) +
			whatsAppRules.InjectionCount(fakes.FaultDropAfterAccept)
		// There may be more unknown outcomes than lost responses. The relay also drops connections
		// in the middle of an email. The test's emails are so short that the client may already
		// have sent all of the data by then, which makes the outcome unknown too.
		if duplicates := relay.TotalAccepted() + whatsApp.TotalAccepted() - len(ids); duplicates > lostResponses ||
			duplicates > unknownOutcomeCount ||
			unknownOutcomeCount > lostResponses+emailRules.InjectionCount(fakes.FaultDropInBody) || lostResponses == 0 {
			t.Errorf("%d duplicates, %d attempts with an unknown outcome, %d lost responses",
				duplicates, unknownOutcomeCount, lostResponses)
		}
		if violations := append(relay.Violations(), whatsApp.Violations()...); len(violations) > 0 {
			t.Errorf("a real provider would reject: %q", violations)
		}
		t.Logf("%d messages, %d unknown outcomes, %d accepted by the providers",
			len(ids), unknownOutcomeCount, relay.TotalAccepted()+whatsApp.TotalAccepted())
	})
}

// TestUnknownOutcomeSettingIsPerChannel drops the response to an attempt on each of two channels.
// The channel whose unknown_outcome setting is "fail" must not send its message again. The channel
// whose setting is "retry" must send its message again.
func TestUnknownOutcomeSettingIsPerChannel(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true},
			fakes.NewFaultRules(t, 1).ForFirstRequests(1, fakes.FaultDropAfterData), nil)
		whatsApp := acceptance.NewUnlimitedWhatsAppServer(t, 1,
			fakes.NewFaultRules(t, 1).ForFirstRequests(1, fakes.FaultDropAfterAccept))
		n := appliancetest.Start(t, acceptance.WithWhatsApp(t, whatsApp), func(c *config.Config) {
			// The email channel keeps the global setting delivery.unknown_outcome, whose value is
			// "retry".
			c.Channels.WhatsApp.UnknownOutcomePolicy = "fail"
			e := &c.Channels.Email
			e.Enabled, e.Host, e.Port, e.TLS, e.From = true, relay.Host(), relay.Port(), "none", "noreply@example.org"
		})
		whatsAppID := n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(1)))
		emailID := n.MustSubmit(map[string]any{"channel": "email", "to": "a@example.org", "subject": "s", "body": "b"})
		var v appliancetest.MessageView
		appliancetest.Eventually(t, 90*time.Second, "the message fails, as WhatsApp reports nothing for 30 s",
			func() bool {
				v = n.GetMessage(whatsAppID)
				return v.Status == "failed"
			})
		if v.Attempts[0].Outcome != "unknown" || whatsApp.TimesAccepted(whatsAppID) != 1 {
			t.Errorf("WhatsApp: got %+v, accepted %d times, want once", v, whatsApp.TimesAccepted(whatsAppID))
		}
		if v := n.WaitForStatus(emailID, "sent"); v.Attempts[0].Outcome != "unknown" ||
			relay.TimesAccepted(emailID) != 2 {
			t.Errorf("email: got %+v, accepted %d times, want twice", v, relay.TimesAccepted(emailID))
		}
	})
}

// TestWebhooksToUnregisteredURLsAreSignedWithOldAndNewSecret covers webhooks that are sent directly
// to a URL instead of to a registered endpoint. These webhooks are signed with the account's
// secret, which the admin API shows. After the secret is rotated, a receiver can verify the
// webhooks with either the old or the new secret. Unlike an endpoint, a directly addressed URL is
// never disabled.
func TestWebhooksToUnregisteredURLsAreSignedWithOldAndNewSecret(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		oldSecret, err := n.Admin.WebhookSecret(t.Context(), "acme")
		must(t, "get the secret", err)
		newSecret, err := n.Admin.RotateWebhookSecret(t.Context(), "acme")
		must(t, "rotate the secret", err)
		if !strings.HasPrefix(oldSecret.Secret, "whsec_") || newSecret.Previous != oldSecret.Secret ||
			newSecret.Secret == oldSecret.Secret {
			t.Fatalf("got %+v, then %+v", oldSecret, newSecret)
		}
		rules := fakes.NewFaultRules(t, 1).ForRecipient("/gone", "410")
		for _, secret := range []string{oldSecret.Secret, newSecret.Secret} {
			r := fakes.NewWebhookReceiver(t, false, rules, secret)
			n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "webhook", "to": r.URL() + "/a", "body": "{}"}),
				"delivered")
			for range 2 {
				v := n.WaitForStatus(
					n.MustSubmit(map[string]any{"channel": "webhook", "to": r.URL() + "/gone", "body": "{}"}), "failed")
				if v.Error.Code != "recipient_refused" {
					t.Errorf("URL that returns 410: got %+v, want recipient_refused", v.Error)
				}
			}
		}
	})
}

// TestOperatorsSeeUnderlyingErrors checks that the admin API shows the underlying system error when
// a provider or receiver is unreachable. The public API shows only a short, generic message.
func TestOperatorsSeeUnderlyingErrors(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, func(c *config.Config) {
			c.Channels.Email = email.Settings{
				Enabled: true, Host: "127.0.0.1", Port: 1, TLS: "starttls", From: "a@example.org", Connections: 1,
			}
			c.Channels.Webhook.AllowHTTP, c.Channels.Webhook.AllowCIDRs = true,
				[]netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}
		})
		adminClient := n.Admin
		const cause = "connection refused"
		for channel, fields := range map[string]map[string]any{
			"email":               {"channel": "email", "to": "b@example.org", "subject": "s", "body": "b"},
			"webhook:127.0.0.1:1": {"channel": "webhook", "to": "http://127.0.0.1:1/", "body": "b"},
		} {
			id := n.MustSubmit(fields)
			appliancetest.Eventually(t, time.Minute, "the admin API shows why "+channel+" fails", func() bool {
				m, err := adminClient.Message(t.Context(), id)
				must(t, "show a message", err)
				return strings.Contains(string(m), cause)
			})
			breakers, err := adminClient.Breakers(t.Context())
			must(t, "list breakers", err)
			found := false
			for _, b := range breakers {
				found = found || b.Name == channel && strings.Contains(b.Reason, cause)
			}
			if !found {
				t.Errorf("no breaker names the cause: %+v", breakers)
			}
			req, _ := http.NewRequest("GET", n.URL+"/v1/messages/"+id, nil)
			req.Header.Set("Authorization", "Bearer "+n.APIKey)
			resp, err := n.Client.Do(req)
			must(t, "get", err)
			text, err := io.ReadAll(resp.Body)
			resp.Body.Close()
			if body := string(text); err != nil || strings.Contains(body, cause) ||
				!strings.Contains(body, "could not be reached") {
				t.Errorf("public API: got %s, %v; want only the generic message", body, err)
			}
		}
		status, err := adminClient.Status(t.Context())
		must(t, "read the status", err)
		for _, b := range status.Breakers {
			if b.Name == "email" && !strings.Contains(b.Reason, cause) {
				t.Errorf("the email breaker in the status does not name the cause: %+v", b)
			}
		}
	})
}

// TestAllOutboundHTTPUsesProxy checks that webhooks, WhatsApp requests and alerts go through the
// configured proxy.
func TestAllOutboundHTTPUsesProxy(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		var proxiedRequests sync.Map
		proxy := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			proxiedRequests.Store(r.Method+" "+r.Host, true)
			w.WriteHeader(http.StatusBadGateway)
		}))
		tokenFile := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(tokenFile, []byte(fakes.WhatsAppToken), 0o600))
		n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) {
			c.Channels.ProxyURL, c.Alerts.WebhookURL = message.Secret(proxy.URL), "https://alerts.example.org/"
			w := &c.Channels.WhatsApp
			w.Enabled, w.BaseURL, w.PhoneNumberID, w.AccessTokenFile = true, "https://graph.example.org",
				fakes.WhatsAppNumberID, tokenFile
			w.AppSecretFile = tokenFile
		})
		n.MustSubmit(map[string]any{"channel": "webhook", "to": "https://127.0.0.1:9/", "body": "text"})
		n.MustSubmit(map[string]any{"channel": "whatsapp", "to": "+4915112345678", "body": "text"})
		_, err := n.Admin.ForceBreaker(t.Context(), "email", "open") // forcing the breaker open raises an alert
		must(t, "force a breaker open", err)
		for _, host := range []string{"127.0.0.1:9", "graph.example.org:443", "alerts.example.org:443"} {
			appliancetest.EventuallyWithSlowPolling(t, 2*time.Minute, "the proxy receives a CONNECT for "+host,
				func() bool {
					_, ok := proxiedRequests.Load("CONNECT " + host)
					return ok
				})
		}
	})
}
