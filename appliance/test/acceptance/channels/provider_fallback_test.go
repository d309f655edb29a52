package channels

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/raftstate/account"
	"forebay/sink/channel/email"
)

// This test checks three things:
//   - When a provider rejects Forebay's login, each of its emails is sent exactly once through its
//     fallback provider.
//   - While another account's provider is down, that account's emails wait until the provider is
//     back.
//   - An account can use only the providers that are assigned to it.
func TestProvidersFallBackAndServeOnlyAssignedAccounts(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		firstRelay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true}, nil, nil)
		secondRelay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		smtpProvider := func(port int, change func(*config.Provider)) *config.Provider {
			s := &config.Provider{
				Channel: "email", Email: email.Settings{
					Host: "127.0.0.1", Port: port, TLS: "none", From: "a@example.org", ReplyTo: "b@example.org",
					Connections: 4,
				},
			}
			change(s)
			return s
		}
		n := appliancetest.Start(t, func(c *config.Config) {
			c.Providers = map[string]*config.Provider{
				"first": smtpProvider(firstRelay.Port(), func(s *config.Provider) {
					s.Email.Username, s.Email.Password, s.Fallback = "forebay", "wrong", "second"
				}),
				"second": smtpProvider(secondRelay.Port(), func(*config.Provider) {}),
				"broken": smtpProvider(1, func(*config.Provider) {}),
			}
		})
		nodeAsOtherAccount := *n
		nodeAsOtherAccount.APIKey = appliancetest.EnsureAccount(t, n.Admin, "other", "premium")
		submission := map[string]any{"channel": "email", "to": "c@example.org", "subject": "s", "body": "b"}
		checkForbidden := func(n *appliancetest.Node, provider string) {
			t.Helper()
			body := fmt.Sprintf(
				`{"channel": "email", "to": "c@example.org", "subject": "s", "body": "b", "provider": %q}`, provider)
			if status, r := n.Submit(body); status != http.StatusForbidden || r.Code != "forbidden" {
				t.Errorf("submit with provider %q: got %d %s, want 403 forbidden", provider, status, r.Code)
			}
		}
		// The submission must be forbidden, because no provider can send the email. Neither the
		// account nor its plan has an assigned provider, and the default provider (channels.email)
		// is disabled.
		checkForbidden(n, "")
		for name, providerNames := range map[string][]string{"acme": {"first"}, "other": {"broken", "second"}} {
			_, err := n.Admin.PatchAccount(t.Context(), name, account.FieldChanges{Providers: &providerNames})
			must(t, "assign providers to an account", err)
		}
		if _, err := n.Admin.PatchAccount(t.Context(), "acme",
			account.FieldChanges{Providers: &[]string{"none"}}); err == nil {
			t.Error("assigning an unknown provider succeeded, want an error")
		}
		checkForbidden(n, "broken")
		checkForbidden(&nodeAsOtherAccount, "first")
		waitingID := nodeAsOtherAccount.MustSubmit(submission)
		var ids []string
		for range 50 {
			ids = append(ids, n.MustSubmit(submission))
		}
		appliancetest.Eventually(t, time.Minute, "the fallback provider sends the emails", func() bool {
			return secondRelay.TotalAccepted() >= len(ids)
		})
		for _, id := range ids {
			n.WaitForStatus(id, "sent")
			if secondRelay.TimesAccepted(id) != 1 || firstRelay.TimesAccepted(id) != 0 {
				t.Errorf("%s was sent %d times by the fallback and %d times by the first provider, want 1 and 0",
					id, secondRelay.TimesAccepted(id), firstRelay.TimesAccepted(id))
			}
		}
		if text := secondRelay.RecentEmails()[0].Text; !strings.Contains(text, "Reply-To: <b@example.org>") {
			t.Errorf("the provider's reply_to is not in %s", text)
		}
		if v := nodeAsOtherAccount.WaitForStatus(waitingID, "queued"); firstRelay.TimesAccepted(waitingID)+
			secondRelay.TimesAccepted(waitingID) != 0 {
			t.Errorf("the other account's email is %+v, want it to wait for its own provider", v)
		}
		submission["provider"] = "second"
		explicitID := nodeAsOtherAccount.MustSubmit(submission)
		nodeAsOtherAccount.WaitForStatus(explicitID, "sent")
		for id, want := range map[string]string{ids[0]: `"provider":"second"}`,
			explicitID: `"provider":"second"}`, waitingID: `"provider":"broken","provider_assumed":true}`} {
			if got, err := n.Admin.Message(t.Context(), id); !strings.Contains(string(got), want) {
				t.Errorf("an operator sees %s, %v; want %s", got, err, want)
			}
		}

		list, err := n.Admin.Providers(t.Context())
		if err != nil || len(list) != 3 || list[1].Name != "first" || list[1].Fallback != "second" ||
			list[1].Channel != "email" {
			t.Errorf("providers: got %+v, %v", list, err)
		}
		if _, err := n.Admin.TestProvider(t.Context(), "first", "d@example.org"); err == nil ||
			!strings.Contains(err.Error(), "535") {
			t.Errorf("test a provider with a wrong password: got %v, want a 535 error", err)
		}
		if got, err := n.Admin.TestProvider(t.Context(), "second", "d@example.org"); err != nil ||
			got.ChannelCode != "250" {
			t.Errorf("test a working provider: got %+v, %v, want 250", got, err)
		}
	})
}
