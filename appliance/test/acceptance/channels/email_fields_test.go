package channels

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/mail"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/outbox"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
)

var customMessageID = map[string]string{"Message-ID": "<ticket-7@example.org>"}

// emailWith returns an email to Ann in which the given fields are replaced or added.
func emailWith(fields map[string]any) map[string]any {
	email := acceptance.EmailTo("ann@example.org")
	maps.Copy(email, fields)
	return email
}

// inlinePDF returns an "attachments" field with 600 KiB of incompressible content.
func inlinePDF() []map[string]any {
	content := make([]byte, 600<<10)
	_, _ = rand.NewChaCha8([32]byte{}).Read(content)
	return []map[string]any{{"filename": "invoice.pdf", "content": content}}
}

func TestFromMustBeAllowedOnProviderAndFallbackUntilDelivery(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		providers := func(allowedFrom string) string {
			settings := fmt.Sprintf("host: %s, port: %d, tls: none, from: noreply@example.org, "+
				"allowed_from: [%s]", relay.Host(), relay.Port(), allowedFrom)
			return "channels: {email: {enabled: true, fallback: spare, " + settings + "}}\n" +
				"providers: {spare: {channel: email, fallback: email, " + settings + "}}\n"
		}
		n, file := appliancetest.StartWithoutFileWatch(t, providers("shared.example"))
		otherKey := appliancetest.EnsureAccount(t, n.Admin, "other", "premium")
		allow := func(list ...string) error {
			_, err := n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{AllowedFrom: &list})
			return err
		}
		check := func(key, from string, wantStatus int, wantText string) {
			t.Helper()
			body, _ := json.Marshal(emailWith(map[string]any{"from": from}))
			status, text := n.RequestWithoutDefaultHeaders(http.MethodPost, "/v1/messages", string(body),
				"Authorization", "Bearer "+key, "Content-Type", "application/json")
			if status != wantStatus || !strings.Contains(text, wantText) {
				t.Errorf("%s: got %d %s, want %d %s", from, status, text, wantStatus, wantText)
			}
		}
		for _, list := range []string{"acme.example", "none:acme.example", "email:*@acme.example"} {
			if allow(list) == nil {
				t.Errorf("the invalid list %s was accepted", list)
			}
		}
		check(n.APIKey, "Ann <noreply@example.org>", 202, "")
		check(n.APIKey, "a@acme.example", 403, `the provider \"email\"`)
		must(t, "allow the domain", allow("email:acme.example"))
		check(n.APIKey, "a@acme.example", 403, `the fallback provider \"spare\"`)
		must(t, "allow the domain", allow("email:acme.example", " spare:ACME.example"))
		n.WaitForStatus(n.MustSubmit(emailWith(map[string]any{"from": "a@acme.example"})), "sent")
		check(otherKey, "a@acme.example", 403, "#/from")
		check(otherKey, "a@shared.example", 202, "")

		var ids []string
		for _, from := range []string{"a@acme.example", "a@shared.example"} {
			fields := map[string]any{"from": from, "send_at": time.Now().Add(10 * time.Second)}
			ids = append(ids, n.MustSubmit(emailWith(fields)))
		}
		must(t, "withdraw the domain", allow())
		file.Write(providers(""))
		n.ReloadConfig()
		for _, id := range ids {
			if v := n.WaitForStatus(id, "failed"); v.Error.Code != "from_not_allowed" {
				t.Errorf("got the error %+v", v.Error)
			}
			if status, text := n.Request(http.MethodPost, "/v1/messages/"+id+"/resend", ""); status != 403 {
				t.Errorf("resend: got %d %s, want 403", status, text)
			}
		}
	})
}

func TestProviderReplyToAppliesOnlyToItsOwnAddress(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay), func(c *config.Config) {
			c.Channels.Email.ReplyTo = "help@example.org"
			c.Channels.Email.AllowedFrom = []string{"shop.example"}
		})
		for _, c := range []struct{ from, replyTo, want string }{
			{"", "", "<help@example.org>"},
			{"Ann <NoReply@example.org>", "", "<help@example.org>"},
			{"ann@shop.example", "", ""},
			{"ann@shop.example", "bob@shop.example", "<bob@shop.example>"},
		} {
			n.WaitForStatus(n.MustSubmit(emailWith(map[string]any{"from": c.from, "reply_to": c.replyTo})), "sent")
			received, err := mail.ReadMessage(strings.NewReader(acceptance.LastEmail(relay).Text))
			must(t, "parse the email", err)
			if got := received.Header.Get("Reply-To"); got != c.want {
				t.Errorf("%+v: got Reply-To %q", c, got)
			}
		}
	})
}

func TestCaptureModeAcceptsAnyFrom(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, func(c *config.Config) { c.Channels.CaptureOnly = true })
		n.WaitForStatus(n.MustSubmit(emailWith(map[string]any{"from": "a@any.example"})), "sent")
	})
}

func TestEmailFieldsReachRelayAndBounceSuppressesOnlyItsRecipient(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay), withBounceSecrets(t),
			func(c *config.Config) { c.Channels.Email.AllowedFrom = []string{"shop.example"} })
		send := func(fields map[string]any, wantHeaders map[string]string) (id string) {
			t.Helper()
			id = n.MustSubmit(emailWith(fields))
			n.WaitForStatus(id, "sent")
			got := acceptance.LastEmail(relay)
			if got.From != "noreply@example.org" || got.To != "ann@example.org bob@example.org" {
				t.Errorf("got an envelope from %s to %s", got.From, got.To)
			}
			m, err := mail.ReadMessage(strings.NewReader(got.Text))
			must(t, "parse the email", err)
			for name, want := range wantHeaders {
				if got := strings.Join(m.Header[name], "|"); got != want {
					t.Errorf("%s: got %s, want %s", name, got, want)
				}
			}
			return id
		}
		both := []string{"ann@example.org", "Bob <bob@example.org>"}
		onlyBCC := map[string]any{"to": nil, "bcc": both}
		send(onlyBCC, map[string]string{"To": "undisclosed-recipients:;", "Cc": "", "Bcc": ""})
		severalTo := map[string]any{"to": both, "from": "Shop <a@shop.example>", "headers": customMessageID}
		id := send(severalTo, map[string]string{"From": `"Shop" <a@shop.example>`,
			"To": `<ann@example.org>, "Bob" <bob@example.org>`, "Message-Id": "<ticket-7@example.org>"})

		n.RequestWithoutDefaultHeaders(http.MethodPost, "/hooks/email",
			formatBounce(acceptance.LastEmail(relay).Text, "bob@example.org", "5.1.1"),
			"Authorization", "Bearer "+bounceSecret)
		if n.GetMessage(id).Status != "sent" || isSuppressed(n, "ann@example.org") {
			t.Error("Bob's bounce has affected Ann")
		}
		n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("bob@example.org")), "sent")
		n.RequestWithoutDefaultHeaders(http.MethodPost, "/hooks/email",
			formatBounce(acceptance.LastEmail(relay).Text, "bob@example.org", "5.1.1"),
			"Authorization", "Bearer "+bounceSecret)
		for _, fields := range []map[string]any{severalTo, onlyBCC} {
			v := n.WaitForStatus(n.MustSubmit(emailWith(fields)), "sent")
			if to := acceptance.LastEmail(relay).To; to != "ann@example.org" || len(v.LeftOut) != 1 {
				t.Errorf("sent to %s and left out %v, want Bob to be left out", to, v.LeftOut)
			}
		}
	})
}

// With the default settings, an email with a 600 KiB attachment is accepted alone, in a batch and
// from the outbox. The node is cut off from its database, so it replicates and forwards each email.
func TestInlinePDFPassesEveryPath(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		pg := pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pg.URL()), acceptance.WithSMTPRelay(relay))
		n := c.Nodes[1]
		n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("ann@example.org")), "sent")
		sim.NetworkOf(t).Partition(appliancetest.HostName(1), pg.Host())

		fields := emailWith(map[string]any{"attachments": inlinePDF(), "from": "noreply@example.org",
			"to": nil, "bcc": []string{"bob@example.org"}})
		n.MustSubmit(fields)
		body, _ := json.Marshal(fields)
		_, text := n.Request(http.MethodPost, "/v1/messages/batch", strings.Repeat(string(body)+"\n", 3),
			"Content-Type", "application/x-ndjson")
		if strings.Count(text, `"accepted"`) != 3 || strings.Contains(text, "replicas") {
			t.Fatalf("batch: got %s, want three replicated messages", text)
		}
		app := &acceptance.OutboxApp{T: t, Node: n, APIKey: n.APIKey}
		app.UseDatabase(pg.URL(), outbox.SchemaSQL)
		app.Exec("INSERT INTO forebay_outbox (id, message) VALUES ('invoice', $1)", string(body))
		app.RunPoller(n.URL)

		appliancetest.Eventually(t, 2*time.Minute, "all emails arrive", func() bool {
			return len(relay.RecentEmails()) == 6
		})
		want := base64.StdEncoding.EncodeToString(inlinePDF()[0]["content"].([]byte))
		for i, got := range relay.RecentEmails()[1:] {
			text := strings.ReplaceAll(got.Text, "\r\n", "")
			if got.To != "bob@example.org" || strings.Contains(text, "bob@") || !strings.Contains(text, want) {
				t.Errorf("email %d to %s reveals its recipient or lacks its attachment", i, got.To)
			}
		}
	})
}
