package acceptance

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

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/testenv/sim"
	"forebay/sink/email"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// TestChannelsDeliver sends over each channel, with faults on the way, to
// stand-ins that check what they are sent as the real services do.
func TestChannelsDeliver(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const messages = 40
		mailRules := sinktest.NewFaultRules(t, 7).WithProbability(0.1, "rcpt 451 4.3.0").WithProbability(0.1, sinktest.FaultDropAfterData).WithProbability(0.05, sinktest.FaultDropInBody)
		mails := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: true, NoAuth: true}, mailRules, nil)
		metaRules := sinktest.NewFaultRules(t, 8).WithProbability(0.1, sinktest.GraphError(500, 131000, 0)).WithProbability(0.1, sinktest.FaultDropAfterAccept)
		meta := sinktest.NewWhatsAppServer(t, 8, metaRules)
		meta.OpenAllServiceWindows()
		meta.SetRate(time.Second/10_000, 10_000)
		token := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(token, []byte(sinktest.WhatsAppToken), 0o600))
		n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) {
			c.CircuitBreaker.FailureThreshold = 1000 // the faults are the messages' here, not the services'
			e := &c.Channels.Email
			e.Enabled, e.Host, e.Port, e.TLS, e.From = true, mails.Host(), mails.Port(), "none", "Forebay <noreply@example.org>"
			w := &c.Channels.WhatsApp
			w.Enabled, w.BaseURL, w.PhoneNumberID, w.AccessTokenFile, w.MessagesPerSecond = true, meta.URL(), sinktest.WhatsAppNumber, token, 10_000
		})
		var ids []string
		for i := range messages {
			ids = append(ids, n.MustSubmit(map[string]any{"channel": "email", "to": fmt.Sprintf("a%d@example.org", i), "subject": "Hello", "body": "text"}),
				n.MustSubmit(map[string]any{"channel": "whatsapp", "to": fmt.Sprintf("+4915112345%03d", i), "body": "text"}))
		}
		unknown := 0
		for _, id := range ids {
			// After each cut answer WhatsApp has 30 s to report, and some messages meet two or three.
			appliancetest.Eventually(t, 3*time.Minute, id+" is sent", func() bool {
				v := n.GetMessage(id)
				if v.Final && v.Status != "sent" {
					t.Fatalf("%s ended as %+v", id, v)
				}
				return v.Status == "sent"
			})
			for _, a := range n.GetMessage(id).Attempts {
				if a.Outcome == "unknown" {
					unknown++
				}
			}
			if mails.TimesAccepted(id)+meta.TimesAccepted(id) == 0 {
				t.Errorf("%s is sent, and nobody took it", id)
			}
		}
		cuts := mailRules.Hits(sinktest.FaultDropAfterData) + metaRules.Hits(sinktest.FaultDropAfterAccept)
		// Inside a mail as short as these a cut may come after its end was on the way.
		if extra := mails.TotalAccepted() + meta.TotalAccepted() - len(ids); extra > cuts || extra > unknown || unknown > cuts+mailRules.Hits(sinktest.FaultDropInBody) || cuts == 0 {
			t.Errorf("%d messages went twice, %d attempts were unknown, %d answers were cut", extra, unknown, cuts)
		}
		if wrong := append(mails.Violations(), meta.Violations()...); len(wrong) > 0 {
			t.Errorf("a real service would refuse: %q", wrong)
		}
		t.Logf("%d messages, %d unknown outcomes, %d taken in all", len(ids), unknown, mails.TotalAccepted()+meta.TotalAccepted())
	})
}

// TestUnknownOutcomeOfAChannel: where an answer is lost, each channel goes by its own
// setting: one does not send twice, whatever becomes of the message, the other tries again.
func TestUnknownOutcomeOfAChannel(t *testing.T) {
	simulate(t, func(t *testing.T) {
		mails := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: true, NoAuth: true}, sinktest.NewFaultRules(t, 1).First(1, sinktest.FaultDropAfterData), nil)
		meta := freeWhatsApp(t, 1, sinktest.NewFaultRules(t, 1).First(1, sinktest.FaultDropAfterAccept))
		n := appliancetest.Start(t, withWhatsApp(t, meta), func(c *config.Config) {
			c.Channels.WhatsApp.UnknownOutcome = "fail" // and delivery's is retry
			e := &c.Channels.Email
			e.Enabled, e.Host, e.Port, e.TLS, e.From = true, mails.Host(), mails.Port(), "none", "noreply@example.org"
		})
		once := n.MustSubmit(text(number(1)))
		twice := n.MustSubmit(map[string]any{"channel": "email", "to": "a@example.org", "subject": "s", "body": "b"})
		var v appliancetest.MessageView
		appliancetest.Eventually(t, 90*time.Second, "the message fails, as WhatsApp reports nothing for 30 s", func() bool {
			v = n.GetMessage(once)
			return v.Status == "failed"
		})
		if v.Attempts[0].Outcome != "unknown" || meta.TimesAccepted(once) != 1 {
			t.Errorf("by WhatsApp: %+v, arrived %d times, want once", v, meta.TimesAccepted(once))
		}
		if v := n.WaitForStatus(twice, "sent"); v.Attempts[0].Outcome != "unknown" || mails.TimesAccepted(twice) != 2 {
			t.Errorf("by mail: %+v, arrived %d times, want twice", v, mails.TimesAccepted(twice))
		}
	})
}

// TestWebhookSecrets: what operators see signs what an account sends to its own addresses,
// and two secrets do after a rotation. Such an address is never switched off.
func TestWebhookSecrets(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		first, err := n.Admin.WebhookSecret(t.Context(), "acme")
		must(t, "ask for the secret", err)
		second, err := n.Admin.RotateWebhookSecret(t.Context(), "acme")
		must(t, "rotate the secret", err)
		if !strings.HasPrefix(first.Secret, "whsec_") || second.Previous != first.Secret || second.Secret == first.Secret {
			t.Fatalf("got %+v, then %+v", first, second)
		}
		rules := sinktest.NewFaultRules(t, 1).ForRecipient("/gone", "410")
		for _, good := range []string{first.Secret, second.Secret} {
			r := sinktest.NewWebhookReceiver(t, false, rules, good)
			n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "webhook", "to": r.URL() + "/a", "body": "{}"}), "delivered")
			for range 2 {
				v := n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "webhook", "to": r.URL() + "/gone", "body": "{}"}), "failed")
				if v.Error.Code != "recipient_refused" {
					t.Errorf("an address that is gone: %+v", v.Error)
				}
			}
		}
	})
}

// TestOperatorsSeeCauses: what an operator looks at names the cause in the words of the system,
// whether a channel has stopped or its service can't be reached. The sender sees a short text.
func TestOperatorsSeeCauses(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t, func(c *config.Config) {
			c.Channels.Email = email.Settings{Enabled: true, Host: "127.0.0.1", Port: 1, TLS: "starttls", From: "a@example.org", Connections: 1}
			c.Channels.Webhook.AllowHTTP, c.Channels.Webhook.AllowCIDRs = true, []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}
		})
		operator := n.Admin
		const cause = "connection refused"
		for channel, fields := range map[string]map[string]any{
			"email":               {"channel": "email", "to": "b@example.org", "subject": "s", "body": "b"},
			"webhook:127.0.0.1:1": {"channel": "webhook", "to": "http://127.0.0.1:1/", "body": "b"},
		} {
			id := n.MustSubmit(fields)
			appliancetest.Eventually(t, time.Minute, "an operator reads why "+channel+" fails", func() bool {
				m, err := operator.Message(t.Context(), id)
				must(t, "show a message", err)
				return strings.Contains(string(m), cause)
			})
			breakers, err := operator.Breakers(t.Context())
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
			if answer := string(text); err != nil || strings.Contains(answer, cause) || !strings.Contains(answer, "could not be reached") {
				t.Errorf("the sender reads %s, %v", answer, err)
			}
		}
		status, err := operator.Status(t.Context())
		must(t, "read the status", err)
		for _, b := range status.Breakers {
			if b.Name == "email" && !strings.Contains(b.Reason, cause) {
				t.Errorf("the status says of e-mail: %+v", b)
			}
		}
	})
}

// TestProxyForAll: webhooks, WhatsApp and alerts go through the proxy that is configured.
func TestProxyForAll(t *testing.T) {
	simulate(t, func(t *testing.T) {
		var asked sync.Map
		proxy := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			asked.Store(r.Method+" "+r.Host, true)
			w.WriteHeader(http.StatusBadGateway)
		}))
		token := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(token, []byte(sinktest.WhatsAppToken), 0o600))
		n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) {
			c.Channels.ProxyURL, c.Alerts.WebhookURL = message.Secret(proxy.URL), "https://alerts.example.org/"
			w := &c.Channels.WhatsApp
			w.Enabled, w.BaseURL, w.PhoneNumberID, w.AccessTokenFile = true, "https://graph.example.org", sinktest.WhatsAppNumber, token
		})
		n.MustSubmit(map[string]any{"channel": "webhook", "to": "https://127.0.0.1:9/", "body": "text"})
		n.MustSubmit(map[string]any{"channel": "whatsapp", "to": "+4915112345678", "body": "text"})
		_, err := n.Admin.ForceBreaker(t.Context(), "email", "open") // raises an alert
		must(t, "hold a breaker open", err)
		for _, host := range []string{"127.0.0.1:9", "graph.example.org:443", "alerts.example.org:443"} {
			appliancetest.Eventually(t, time.Minute, "the proxy is asked for "+host, func() bool {
				_, ok := asked.Load("CONNECT " + host)
				return ok
			})
		}
	})
}
