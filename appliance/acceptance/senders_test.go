package acceptance

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/raftstate/account"
	"forebay/sink/email"
	"forebay/sink/sinktest"
)

// TestSenders: the first sender refuses the login, and its mails go by the second, none twice. Meanwhile
// another customer's sender is down, whose mails wait for it. Nobody may use what isn't theirs.
func TestSenders(t *testing.T) {
	simulate(t, func(t *testing.T) {
		first := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: true}, nil, nil)
		second := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		relay := func(port int, change func(*config.Provider)) *config.Provider {
			s := &config.Provider{Channel: "email", Email: email.Settings{Host: "127.0.0.1", Port: port, TLS: "none", From: "a@example.org", ReplyTo: "b@example.org", Connections: 4}}
			change(s)
			return s
		}
		n := appliancetest.Start(t, func(c *config.Config) {
			c.Providers = map[string]*config.Provider{
				"first": relay(first.Port(), func(s *config.Provider) {
					s.Email.Username, s.Email.Password, s.Fallback = "forebay", "wrong", "second"
				}),
				"second": relay(second.Port(), func(*config.Provider) {}),
				"broken": relay(1, func(*config.Provider) {}),
			}
		})
		other := *n
		other.APIKey = appliancetest.EnsureAccount(t, n.Admin, "other", "premium")
		mail := map[string]any{"channel": "email", "to": "c@example.org", "subject": "s", "body": "b"}
		refused := func(n *appliancetest.Node, sender string) {
			t.Helper()
			body := fmt.Sprintf(`{"channel": "email", "to": "c@example.org", "subject": "s", "body": "b", "provider": %q}`, sender)
			if status, r := n.Submit(body); status != http.StatusForbidden || r.Code != "forbidden" {
				t.Errorf("by sender %q: %d %s, want it to be forbidden", sender, status, r.Code)
			}
		}
		refused(n, "") // neither the account nor the plan has one, and channels.email is off
		for name, senders := range map[string]string{"acme": "first", "other": "broken,second"} {
			_, err := n.Admin.PatchAccount(t.Context(), name, account.Changes{Providers: &senders})
			must(t, "give an account senders", err)
		}
		if _, err := n.Admin.PatchAccount(t.Context(), "acme", account.Changes{Providers: new("none")}); err == nil {
			t.Error("an account gets a sender that isn't there")
		}
		refused(n, "broken")
		refused(&other, "first")
		waits := other.MustSubmit(mail)
		var ids []string
		for range 50 {
			ids = append(ids, n.MustSubmit(mail))
		}
		appliancetest.Eventually(t, time.Minute, "the mails go by the second sender", func() bool { return second.TotalAccepted() >= len(ids) })
		for _, id := range ids {
			n.WaitForStatus(id, "sent")
			if second.TimesAccepted(id) != 1 || first.TimesAccepted(id) != 0 {
				t.Errorf("%s went %d times by the second sender and %d times by the first", id, second.TimesAccepted(id), first.TimesAccepted(id))
			}
		}
		if text := second.RecentEmails()[0].Text; !strings.Contains(text, "Reply-To: <b@example.org>") {
			t.Errorf("the sender's reply_to is not in %s", text)
		}
		if v := other.WaitForStatus(waits, "queued"); first.TimesAccepted(waits)+second.TimesAccepted(waits) != 0 {
			t.Errorf("the other account's mail is %+v, want it to wait for its own sender", v)
		}
		mail["provider"] = "second"
		other.WaitForStatus(other.MustSubmit(mail), "sent")

		list, err := n.Admin.Providers(t.Context())
		if err != nil || len(list) != 3 || list[1].Name != "first" || list[1].Fallback != "second" || list[1].Channel != "email" {
			t.Errorf("senders %+v, %v", list, err)
		}
		if _, err := n.Admin.TestProvider(t.Context(), "first", "d@example.org"); err == nil || !strings.Contains(err.Error(), "535") {
			t.Errorf("the test of a sender that is refused: %v", err)
		}
		if got, err := n.Admin.TestProvider(t.Context(), "second", "d@example.org"); err != nil || got.ChannelCode != "250" {
			t.Errorf("the test of a sender that works: %+v, %v", got, err)
		}
	})
}
