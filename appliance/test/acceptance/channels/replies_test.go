package channels

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/delivery"
	"forebay/appliance/internal/erasure"
	"forebay/appliance/internal/tracking"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/openapitest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
	"forebay/sink/channel/gateway"
	"forebay/wal/message"
)

// replyFixture has the accounts "acme" and "bob", which share the providers "wa", "twilio" and
// "vonage". The reply_account of the first two is "acme". Vonage is Twilio's fallback.
type replyFixture struct {
	*appliancetest.Node
	t              *testing.T
	bob            *appliancetest.Node
	graphAPI       *fakeGraphAPI
	receiver       *appliancetest.WebhookReceiver
	isTwilioDown   atomic.Bool
	hasOptedOut    atomic.Bool            // Twilio rejects every SMS for that reason
	isVendorSlow   atomic.Bool            // an SMS gets its response after three seconds
	reportPath     atomic.Pointer[string] // of the latest SMS
	providerConfig map[string]*config.Provider
}

func newReplyFixture(t *testing.T) *replyFixture {
	f := &replyFixture{t: t, graphAPI: new(fakeGraphAPI), receiver: appliancetest.NewWebhookReceiver(t)}
	sms := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/twilio" && f.isTwilioDown.Load() {
			w.WriteHeader(http.StatusUnauthorized)
		} else if r.URL.Path == "/twilio" && f.hasOptedOut.Load() {
			http.Error(w, `{"code":21610}`, http.StatusBadRequest)
			return
		}
		if u, err := url.Parse(r.FormValue("StatusCallback")); err == nil {
			f.reportPath.Store(&u.Path)
		}
		if f.isVendorSlow.Load() {
			time.Sleep(3 * time.Second)
		}
		_, _ = io.WriteString(w, `{"sid":"SM1","messages":[{"status":"0","message-id":"1"}]}`)
	}))
	secretFile := filepath.Join(t.TempDir(), "secret")
	must(t, "write a secret", os.WriteFile(secretFile, []byte(acceptance.ReplySecret), 0o600))
	c, _, err := appliancetest.NewConfigFile(t, strings.NewReplacer("SECRET", secretFile, "SMS", sms.URL,
		"META", sim.NewServer(t, f.graphAPI).URL).Replace(`providers:
  wa: {channel: whatsapp, base_url: "META", phone_number_id: "7", access_token_file: "SECRET", app_secret_file: "SECRET", reply_account: acme, replies: {stop: [PARAR]}}
  twilio: {preset: twilio, per_second: 10000, url: "SMS/twilio", allow_cidrs: [127.0.0.0/8], username: u, token_file: "SECRET", from: f, reply_account: acme, fallback: vonage}
  vonage: {channel: sms, preset: vonage, url: "SMS/vonage", allow_cidrs: [127.0.0.0/8], username: u, token_file: "SECRET", from: f, replies: {stop: [HALT]}}
`)).Files().Load()
	must(t, "load the providers", err)
	f.providerConfig = c.Providers
	return f
}

func (f *replyFixture) configure(c *config.Config) {
	appliancetest.WithWebhooks(c)
	c.HTTP.PublicURL, c.Providers = "https://forebay.test", f.providerConfig
}

func (f *replyFixture) useNode(n *appliancetest.Node) {
	bob := *n
	bob.APIKey = appliancetest.EnsureAccount(f.t, n.Admin, "bob", "premium")
	f.Node, f.bob = n, &bob
	for _, name := range []string{"acme", "bob"} {
		_, err := n.Admin.PatchAccount(f.t.Context(), name, account.FieldChanges{
			CallbackURL: new(f.receiver.URL + "/" + name), Providers: &[]string{"wa", "twilio", "vonage"}})
		must(f.t, "set up "+name, err)
	}
}

func startReplyFixture(t *testing.T, options ...appliancetest.Option) *replyFixture {
	f := newReplyFixture(t)
	f.useNode(appliancetest.Start(t, append(options, f.configure)...))
	return f
}

// whatsAppText returns an incoming message as in Meta's "Text messages webhook reference".
func whatsAppText(id, text, quotedID string) string {
	quote := ""
	if quotedID != "" {
		quote = fmt.Sprintf(`"context":{"from":"15550783881","id":%q},`, quotedID)
	}
	return fmt.Sprintf(`{%s"from":%q,"id":%q,"timestamp":"1770000000","type":"text","text":{"body":"%s"}}`,
		quote, acceptance.Patient[1:], id, text)
}

func postWhatsAppUpdates(n *appliancetest.Node, field string, updates ...string) (status int) {
	body := fmt.Sprintf(`{"object":"whatsapp_business_account","entry":[{"changes":[{"field":%q,
		"value":{"metadata":{"phone_number_id":"7"},%[1]q:[%s]}}]}]}`, field, strings.Join(updates, ","))
	status, _ = n.RequestWithoutDefaultHeaders(http.MethodPost, "/hooks/whatsapp", body,
		"X-Hub-Signature-256", fakes.HubSignature(acceptance.ReplySecret, []byte(body)))
	return status
}

func whatsAppStatusBody(update string) string {
	return `{"object":"whatsapp_business_account","entry":[{"changes":[{"field":"messages",
		"value":{"metadata":{"phone_number_id":"7"},"statuses":[` + update + `]}}]}]}`
}

func postWhatsAppStatus(n *appliancetest.Node, update string) (status int) {
	body := whatsAppStatusBody(update)
	status, _ = n.RequestWithoutDefaultHeaders(http.MethodPost, "/hooks/whatsapp", body,
		"X-Hub-Signature-256", fakes.HubSignature(acceptance.ReplySecret, []byte(body)))
	return status
}

func (f *replyFixture) postWhatsApp(wantStatus int, messages ...string) {
	f.t.Helper()
	if status := postWhatsAppUpdates(f.Node, "messages", messages...); status != wantStatus {
		f.t.Fatalf("Meta got %d, want %d", status, wantStatus)
	}
}

func (f *replyFixture) replyPath(provider string) string {
	f.t.Helper()
	p, err := admin.Call[delivery.ProviderStatus](f.t.Context(), f.Admin.Client, "GET /providers/"+provider, nil)
	must(f.t, "show the provider", err)
	path, ok := strings.CutPrefix(p.ReplyURL, "https://forebay.test")
	if !ok {
		f.t.Fatalf("reply URL = %q", p.ReplyURL)
	}
	return path
}

// postTwilio posts a form as in https://www.twilio.com/docs/messaging/guides/webhook-request.
func (f *replyFixture) postTwilio(path, id, text string) (status int, response string) {
	form := url.Values{"MessageSid": {id}, "From": {acceptance.Patient}, "To": {"+15017122661"}, "Body": {text},
		"NumMedia": {"0"}}
	return f.RequestWithoutDefaultHeaders(http.MethodPost, path, form.Encode(),
		"Content-Type", "application/x-www-form-urlencoded")
}

// replyBySMS posts a reply that must be accepted. Vonage's request is that of
// https://developer.vonage.com/messaging/sms/guides/inbound-sms.
func (f *replyFixture) replyBySMS(provider, id, text string) {
	f.t.Helper()
	var status int
	var response, want string
	if path := f.replyPath(provider); provider == "twilio" {
		want = "<Response/>"
		status, response = f.postTwilio(path, id, text)
	} else {
		query := url.Values{"messageId": {id}, "msisdn": {acceptance.Patient[1:]}, "to": {"447700900000"},
			"text": {text}, "type": {"text"}}
		status, response = f.RequestWithoutDefaultHeaders(http.MethodGet, path+"?"+query.Encode(), "")
	}
	if status != http.StatusOK || response != want {
		f.t.Fatalf("%s got %d %s", provider, status, response)
	}
}

// replyBodies waits for callbacks in flight, and returns the replies that an account has received.
func (f *replyFixture) replyBodies(account string) []string {
	time.Sleep(2 * time.Second)
	return slices.DeleteFunc(f.receiver.AcceptedBodies("/"+account), func(body string) bool {
		return !strings.HasPrefix(body, `{"type":"reply.received"`)
	})
}

func (f *replyFixture) checkReplies(account string, wantTexts ...string) {
	f.t.Helper()
	var texts []string
	for _, body := range f.replyBodies(account) {
		var event struct{ Data struct{ Text string } }
		must(f.t, "decode "+body, json.Unmarshal([]byte(body), &event))
		texts = append(texts, event.Data.Text)
	}
	if slices.Sort(texts); !slices.Equal(texts, slices.Sorted(slices.Values(wantTexts))) {
		f.t.Errorf("%s got the replies %q, want %q", account, texts, wantTexts)
	}
}

func (f *replyFixture) checkCount(series string, want float64) {
	f.t.Helper()
	if got := f.Metric(series); got != want {
		f.t.Errorf("%s = %v, want %v", series, got, want)
	}
}

// sendWhatsApp returns the IDs that Forebay and Meta have given to a new message.
func (f *replyFixture) sendWhatsApp(n *appliancetest.Node, to string) (id, wamid string) {
	m := acceptance.WhatsAppSubmission(to)
	m["client_ref"], m["metadata"] = "visit-1", map[string]string{"room": "4"}
	id = n.MustSubmit(m)
	n.WaitForStatus(id, "sent")
	wamid, _ = f.graphAPI.lastMessage()
	return id, wamid
}

func (f *replyFixture) sendSMS(n *appliancetest.Node, provider, wantStatus string) {
	f.t.Helper()
	n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "sms", "provider": provider,
		"to": acceptance.Patient, "body": "Hello", "priority": "critical"}), wantStatus)
}

func TestReplyGoesToAccountOfQuotedMessageOrToReplyAccount(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startReplyFixture(t, options...)
		id, wamid := f.sendWhatsApp(f.bob, acceptance.Patient)
		quoting := whatsAppText("in.1", "Yes", wamid)
		for range 2 { // Meta repeats requests, and batches them differently
			f.postWhatsApp(200, quoting, quoting, whatsAppText("in.2", `Hi \u0000 \ud83d`, ""))
			f.postWhatsApp(200, quoting, whatsAppText("in.3", "Old", "wamid.unknown"))
			f.replyBySMS("twilio", "SM9", "See you & thanks")
		}
		// Only bob has sent to the person, but that does not prove that the others are for bob.
		f.checkReplies("acme", "Hi \x00 \uFFFD", "Old", "See you & thanks")
		want := `{"type":"reply.received","timestamp":"2026-02-02T02:40:00.000Z","account":"bob","data":{` +
			`"channel":"whatsapp","provider":"wa","provider_id":"in.1","from":"` + acceptance.Patient +
			`","type":"text","text":"Yes",` +
			`"in_reply_to":{"id":"` + id + `","to":"` + acceptance.Patient +
			`","client_ref":"visit-1","metadata":{"room":"4"}},` +
			`"original":` + quoting + `}}`
		if got := f.replyBodies("bob"); !slices.Equal(got, []string{want}) {
			t.Errorf("bob got\n%s\nwant\n%s", got, want)
		}
		f.checkCount(`forebay_replies_total{outcome="accepted"}`, 4)

		doc := openapitest.MustLoadStrict(t, f.MustGet("/openapi.yaml"))
		for _, body := range append(f.replyBodies("acme"), want) {
			var event any
			must(t, "decode "+body, json.Unmarshal([]byte(body), &event))
			must(t, "validate "+body, doc.Components.Schemas["ReplyEvent"].Value.VisitJSON(event))
		}

		// A reply to a deleted account's message is nobody else's.
		must(t, "delete bob", f.Admin.DeleteAccount(t.Context(), "bob", "cancel"))
		f.postWhatsApp(200, whatsAppText("in.4", "For bob", wamid))
		f.replyBySMS("vonage", "1", "There is no reply_account")
		f.checkCount(`forebay_replies_total{outcome="unassigned"}`, 2)
		f.checkReplies("acme", "Hi \x00 \uFFFD", "Old", "See you & thanks")
	})
}

// An automatic reply can overtake the outcome of the attempt.
func TestReplyWaitsForQuotedMessageToBeRecorded(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startReplyFixture(t)
		m := acceptance.WhatsAppSubmission(acceptance.Patient)
		m["send_at"] = time.Now().Add(500 * time.Millisecond)
		f.bob.MustSubmit(m)
		f.postWhatsApp(200, whatsAppText("in.1", "I am away", "wamid.1"))
		f.checkReplies("bob", "I am away")
		f.checkReplies("acme")
	})
}

// Meta enforces the preference itself, and for marketing templates only.
func TestMarketingPreferenceIsPassedOnAndChangesNoSuppression(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startReplyFixture(t)
		f.sendWhatsApp(f.Node, acceptance.Patient)
		post := func(value string) {
			status := postWhatsAppUpdates(f.Node, "user_preferences", fmt.Sprintf(
				`{"wa_id":%q,"category":"marketing_messages","value":%q,"timestamp":1770000000}`,
				acceptance.Patient[1:], value))
			if status != 200 {
				t.Fatalf("Meta got %d", status)
			}
		}
		post("stop")
		post("stop")
		f.sendWhatsApp(f.Node, acceptance.Patient)
		if status, text := f.Request(http.MethodPut, "/v1/suppressions/"+acceptance.Patient,
			`{"reason":"unsubscribe"}`); status != 204 {
			t.Fatalf("add to the suppression list: %d %s", status, text)
		}
		post("resume")
		f.WaitForStatus(f.MustSubmit(acceptance.WhatsAppSubmission(acceptance.Patient)), "suppressed")
		f.checkReplies("acme", "", "")
	})
}

func TestBadReplyGets4xxAndChangesNothing(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startReplyFixture(t)
		path := f.replyPath("twilio")
		_, vonageToken, _ := strings.Cut(f.replyPath("vonage"), "vonage/")
		for _, c := range []struct {
			name, path, id, text string
			want                 int
		}{
			{"forged token", path + "A", "SM1", "STOP", 403},
			{"another provider's token", "/hooks/http/twilio/" + vonageToken, "SM1", "STOP", 403},
			{"provider without replies", "/hooks/http/wa/" + vonageToken, "SM1", "STOP", 403},
			{"no ID", path, "", "STOP", 400},
			{"oversized", path, "SM1", strings.Repeat("x", 40<<10), 413},
		} {
			if status, text := f.postTwilio(c.path, c.id, c.text); status != c.want {
				t.Errorf("%s: got %d %s, want %d", c.name, status, text, c.want)
			}
		}
		f.checkCount(`forebay_reports_total{outcome="rejected",source="http_reply"}`, 3)
		f.checkCount(`forebay_reports_total{outcome="rejected",source="http"}`, 1)
		f.checkCount(`forebay_reports_total{outcome="unreadable",source="http_reply"}`, 1)
		oversized := whatsAppText("in.1", strings.Repeat("x", 200<<10), "")
		f.postWhatsApp(400, oversized)
		f.postWhatsApp(200, oversized, whatsAppText("in.2", "Valid", "")) // or Meta would repeat both
		f.checkCount(`forebay_reports_total{outcome="unreadable",source="whatsapp"}`, 2)
		f.checkReplies("acme", "Valid")
	})
}

func TestRepliesAreLimitedByTheirAccountsStorageQuota(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startReplyFixture(t, acceptance.WithSmallPlan(time.Minute, account.Plan{RequestsPerMinute: 1000,
			Burst: 2, MaxConcurrent: 1, MessagesPerDay: 2, BytesPerDay: 4 << 20}))
		_, err := f.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Plan: new("small")})
		must(t, "change the plan", err)
		_, wamid := f.sendWhatsApp(f.bob, acceptance.Patient)
		large := func(i int) string { return whatsAppText(fmt.Sprint("in.", i), strings.Repeat("x", 100<<10), "") }
		accepted := 0
		for accepted < 30 && postWhatsAppUpdates(f.Node, "messages", large(accepted)) == 200 {
			accepted++
		}
		// Each reply has its text twice, and replies may use half of the quota. Neither the burst
		// limit nor the message quota applies.
		if got := len(f.replyBodies("acme")); accepted != 10 || got != accepted {
			t.Fatalf("%d replies were accepted and %d passed on, want 10", accepted, got)
		}
		f.postWhatsApp(200, large(0))
		f.postWhatsApp(429, large(accepted), whatsAppText("other", "For bob", wamid))
		f.checkReplies("bob", "For bob")
		f.checkCount(`forebay_replies_total{outcome="over_quota"}`, 2)

		path := f.replyPath("twilio")
		for i, status := 0, 200; status == 200 && i < 100; i++ {
			status, _ = f.postTwilio(path, fmt.Sprint("SM", i), "Hi")
		}
		f.checkCount(`forebay_replies_total{outcome="over_quota"}`, 3)
		f.sendSMS(f.Node, "twilio", "sent") // strangers cannot stop the account from sending
		f.replyBySMS("twilio", "stop", "STOP")
		f.sendSMS(f.Node, "twilio", "suppressed")
	})
}

func TestRepliesAreExportedAndErasedWithTheirSender(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStoreFixture(t,
		func(t *testing.T, w acceptance.StoreFixture, options ...appliancetest.Option) {
			f := startReplyFixture(t, options...)
			f.replyBySMS("twilio", "SM1", "my-diagnosis")
			f.checkReplies("acme", "my-diagnosis")
			f.receiver.FailNext("/acme", 1<<30)
			f.postWhatsApp(200, whatsAppText("in.1", "my-diagnosis", ""))
			// WhatsApp spells the numbers of some countries differently.
			const otherSpelling = "+4915199999999"
			_, wamid := f.sendWhatsApp(f.bob, otherSpelling)
			f.postWhatsApp(200, whatsAppText("in.2", "my-diagnosis", wamid))
			// A client that cancels by phone number does not cancel the waiting reply.
			f.Request(http.MethodDelete, "/v1/messages?client_ref="+url.QueryEscape(acceptance.Patient), "")

			f.postWhatsApp(200, `{"id":"in.3","from_user_id":"US.1a","type":"text","text":{"body":"my-diagnosis"}}`,
				`{"id":"in.4","from_user_id":"US.1a","type":"image"}`)

			checkExport := func(subject erasure.DataSubject, want int) {
				var export strings.Builder
				_, err := f.Admin.Stream(t.Context(), "POST /exports", subject, &export)
				must(t, "export", err)
				if got := strings.Count(export.String(), `"reply.received"`); got != want ||
					strings.Contains(export.String(), "canceled") {
					t.Errorf("the export of %+v has %d replies, want %d:\n%s", subject, got, want, &export)
				}
			}
			checkExport(erasure.DataSubject{Account: "acme"}, 4)
			for address, want := range map[string]int{acceptance.Patient: 2, otherSpelling: 1, "us.1A": 2} {
				checkExport(erasure.DataSubject{To: address}, want)
				resp, err := f.Admin.Erase(t.Context(), erasure.DataSubject{To: address})
				if err != nil || resp.Erased != 2 {
					t.Errorf("erase %s: got %+v, %v; want 2 messages", address, resp, err)
				}
			}
			f.receiver.FailNext("/acme", 0)
			f.checkReplies("acme", "my-diagnosis")
			if w.PG != nil {
				for _, text := range []string{"my-diagnosis", acceptance.Patient[1:]} {
					if rows := appliancetest.SearchPostgres(t, w.PG.URL(), text); len(rows) > 0 {
						t.Errorf("the database still has %q", rows)
					}
				}
			}
		})
}

func TestTextRetentionAppliesToReplies(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startReplyFixture(t, acceptance.WithSmallPlan(time.Minute, account.Plan{RequestsPerMinute: 1, Burst: 1,
			MaxConcurrent: 1, MessageTextRetention: account.Duration(time.Minute)}))
		_, err := f.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Plan: new("small")})
		must(t, "change the plan", err)
		f.replyBySMS("twilio", "SM1", "my-diagnosis")
		f.checkReplies("acme", "my-diagnosis")
		ids, err := f.Admin.MessageIDs(t.Context(), appliancetest.MessageQuery{Account: "acme"})
		if err != nil || len(ids) != 1 {
			t.Fatalf("list the callback: %v, %v", ids, err)
		}
		hasText := func() bool {
			text, _ := f.Admin.MessageWithContent(t.Context(), ids[0])
			return strings.Contains(text, "my-diagnosis")
		}
		if !hasText() {
			t.Fatal("the callback has no text")
		}
		appliancetest.EventuallyWithSlowPolling(t, time.Hour, "the text is deleted", func() bool { return !hasText() })
	})
}

// The node that has acknowledged a reply is lost before the database has it, and the provider
// repeats the reply to another node.
func TestAcknowledgedReplySurvivesItsNodeAndArrivesOnce(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f, pg := newReplyFixture(t), pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, f.configure, appliancetest.WithPostgres(pg.URL()))
		followers := c.Followers()
		f.useNode(c.Nodes[followers[0]])
		_, wamid := f.sendWhatsApp(f.Node, acceptance.Patient)
		pg.Stop(pgtest.StopImmediate)
		// Without the database, nobody can say whose message is quoted.
		f.postWhatsApp(503, whatsAppText("in.0", "Quoting", wamid))
		f.postWhatsApp(200, whatsAppText("in.2", "Repeated", ""))
		// A response before the end of this partition would leave the reply on one node.
		sim.NetworkOf(t).Isolate(appliancetest.HostName(followers[0]))
		heal := time.AfterFunc(300*time.Millisecond, sim.NetworkOf(t).Heal)
		f.postWhatsApp(200, whatsAppText("in.1", "Lost node", ""))
		if heal.Stop() {
			t.Fatal("the reply was acknowledged before it was replicated")
		}
		c.Kill(followers[0])
		f.Node = c.Nodes[followers[1]]
		f.postWhatsApp(200, whatsAppText("in.2", "Repeated", ""))
		f.checkReplies("acme")
		pg.Start()
		appliancetest.Eventually(t, 5*time.Minute, "the replies arrive", func() bool {
			return len(f.replyBodies("acme")) >= 2
		})
		time.Sleep(30 * time.Second)
		f.checkReplies("acme", "Lost node", "Repeated")
	})
}

func TestReplyURLIsOnlyForAdminsAndEndsWhenItIsRevoked(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startReplyFixture(t)
		path := f.replyPath("twilio")
		for _, role := range []string{admin.RoleViewer, admin.RoleOperator, admin.RoleAdmin} {
			token, err := admin.Call[cluster.CreateTokenResponse](t.Context(), f.Admin.Client, "POST /tokens",
				map[string]string{"name": role, "role": role})
			must(t, "create a token", err)
			client, err := admin.NewClient(f.OpsURL, token.Secret)
			must(t, "create a client", err)
			client.Dial = sim.Dialer(t)
			t.Cleanup(client.Close)
			for _, route := range []string{"GET /providers", "GET /providers/twilio"} {
				var response strings.Builder
				_, err = client.Stream(t.Context(), route, nil, &response)
				must(t, route, err)
				want := role == admin.RoleAdmin && route == "GET /providers/twilio"
				if got := strings.Contains(response.String(), path); got != want {
					t.Errorf("%s as %s: shows the URL = %v, want %v", route, role, got, want)
				}
			}
		}

		must(t, "stop", f.Stop())
		f.Node = f.Restart()
		f.replyBySMS("twilio", "SM1", "After a restart")
		if got := f.replyPath("twilio"); got != path {
			t.Errorf("a restart has changed the URL from %s to %s", path, got)
		}
		must(t, "stop", f.Stop())
		must(t, "replace the token", os.WriteFile(f.providerConfig["twilio"].HTTP.TokenFile, []byte("new"), 0o600))
		f.Node = f.Restart()
		f.sendSMS(f.Node, "twilio", "sent")
		f.replyBySMS("twilio", "SM3", "After a new token")
		if got := f.replyPath("twilio"); got != path {
			t.Errorf("a new token has changed the URL from %s to %s", path, got)
		}

		f.revokeReplyURL("twilio")
		for range 5 {
			if status, _ := f.postTwilio(path, "SM2", "STOP"); status != 403 {
				t.Errorf("the old URL: got %d, want 403", status)
			}
			// Valid reports must not hide that every reply is lost.
			if status, text := f.RequestWithoutDefaultHeaders(http.MethodGet,
				*f.reportPath.Load()+"?MessageStatus=sent", ""); status != 200 {
				t.Fatalf("a report: got %d %s", status, text)
			}
		}
		appliancetest.Eventually(t, time.Minute, "an alert fires", func() bool {
			return acceptance.IsAlertFiring(f.Admin, "reports_failing")
		})
	})
}

func TestStopBlocksSMSOfThoseWhoHaveSentUntilStart(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startReplyFixture(t, options...)
		f.sendSMS(f.bob, "twilio", "sent")
		f.replyBySMS("twilio", "SM1", "Please stop by")
		f.sendSMS(f.bob, "twilio", "sent")
		f.replyBySMS("twilio", "SM2", " Stop\n")
		f.sendSMS(f.bob, "twilio", "suppressed")
		f.sendWhatsApp(f.bob, acceptance.Patient)
		f.sendSMS(f.Node, "vonage", "sent") // acme has not sent through Twilio
		f.isTwilioDown.Store(true)
		f.sendSMS(f.bob, "twilio", "suppressed")
		f.isTwilioDown.Store(false)

		f.replyBySMS("vonage", "1", "START")
		f.sendSMS(f.bob, "vonage", "suppressed")
		f.replyBySMS("vonage", "2", "Halting")
		f.sendSMS(f.Node, "vonage", "sent")
		f.replyBySMS("vonage", "3", "halt") // no account gets this reply
		f.replyBySMS("twilio", "SM3", "START")
		f.sendSMS(f.bob, "twilio", "sent")
		f.sendSMS(f.Node, "twilio", "suppressed")
		f.checkReplies("acme", "Please stop by", " Stop\n", "START")
	})
}

func TestStopCountsBeforeTheFirstSMSHasAnOutcome(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for _, channel := range []string{"sms", "http"} {
		t.Run(channel, func(t *testing.T) {
			acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
				f := startReplyFixture(t, options...)
				f.isVendorSlow.Store(true)
				sms := map[string]any{"channel": channel, "to": acceptance.Patient, "body": "Hello"}
				f.bob.MustSubmit(sms)
				appliancetest.Eventually(t, time.Minute, "Twilio has the SMS",
					func() bool { return f.reportPath.Load() != nil })
				f.replyBySMS("twilio", "SM1", "STOP")
				f.bob.WaitForStatus(f.bob.MustSubmit(sms), "suppressed")
				f.sendSMS(f.bob, "twilio", "suppressed")
				f.sendSMS(f.Node, "twilio", "sent")
			})
		})
	}
}

// A page of the store's list ends early at a time limit, or when it is full. Only the latter can
// happen on virtual time, so another account fills the page with reminders.
func TestEarlyStopCountsBehindManyNewerMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startReplyFixture(t, options...)
		_, err := f.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Plan: new("enterprise")})
		must(t, "raise the limits", err)
		scheduledSMS := func(delay time.Duration) map[string]any {
			return map[string]any{"channel": "sms", "to": acceptance.Patient, "body": "Hello",
				"send_at": time.Now().Add(delay)}
		}
		f.isVendorSlow.Store(true)
		f.bob.MustSubmit(scheduledSMS(time.Minute))
		time.Sleep(time.Second)
		reminder, err := json.Marshal(scheduledSMS(time.Hour))
		must(t, "encode a reminder", err)
		status, text := f.Request(http.MethodPost, "/v1/messages/batch",
			strings.Repeat(string(reminder)+"\n", 1000), "Content-Type", "application/x-ndjson")
		if status != http.StatusOK || strings.Contains(text, `"error"`) {
			t.Fatalf("submit the reminders: got %d %.300s", status, text)
		}

		appliancetest.Eventually(t, 2*time.Minute, "Twilio has the SMS",
			func() bool { return f.reportPath.Load() != nil })
		f.replyBySMS("twilio", "SM1", "STOP")
		if !isSuppressed(f.bob, acceptance.Patient) || isSuppressed(f.Node, acceptance.Patient) {
			t.Error("the STOP must apply to bob, and only to bob")
		}
	})
}

func TestReportCountsAlthoughAStopSuppressedTheSMSInFlight(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startReplyFixture(t, options...)
		f.isVendorSlow.Store(true)
		id := f.MustSubmit(smsSubmission("twilio", acceptance.Patient))
		appliancetest.Eventually(t, time.Minute, "Twilio has the SMS",
			func() bool { return f.reportPath.Load() != nil })
		f.replyBySMS("twilio", "SM2", "STOP")
		f.WaitForStatus(id, "suppressed")
		smsRequest{isTwilio: true, reportURL: *f.reportPath.Load()}.report(f.Node, "delivered")
		time.Sleep(5 * time.Second) // the attempt's outcome comes last
		wantSMS(t, f.Node, id, "delivered final")
	})
}

func TestKeywordAppliesAfterDatabaseOutageWithoutARepeat(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		f := startReplyFixture(t, appliancetest.WithPostgres(pg.URL()))
		f.sendSMS(f.bob, "twilio", "sent")
		path, count := f.replyPath("twilio"), 0
		replyDuringOutage := func(texts ...string) {
			pg.Stop(pgtest.StopImmediate)
			for _, text := range texts {
				count++
				if status, _ := f.postTwilio(path, fmt.Sprint("SM", count), text); status != 200 {
					t.Fatalf("%s: got %d, want 200", text, status)
				}
			}
			time.Sleep(20 * time.Second)
			pg.Start()
			f.WaitForStore()
			time.Sleep(2 * time.Second)
		}
		replyDuringOutage("START", "STOP")
		f.sendSMS(f.bob, "vonage", "suppressed")
		replyDuringOutage("START")
		f.sendSMS(f.bob, "vonage", "sent")
		f.checkReplies("acme", "START", "STOP", "START")
	})
}

func TestScheduledSMSIsSentAfterAStartDuringAnOutage(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		f := startReplyFixture(t, appliancetest.WithPostgres(pg.URL()))
		f.sendSMS(f.bob, "twilio", "sent")
		f.replyBySMS("twilio", "SM1", "STOP")
		id := f.bob.MustSubmit(map[string]any{"channel": "sms", "provider": "twilio", "to": acceptance.Patient,
			"body": "Hello", "send_at": time.Now().Add(15 * time.Second)})
		f.bob.WaitForStatus(id, "scheduled")
		time.Sleep(time.Second)

		pg.Stop(pgtest.StopImmediate)
		f.replyBySMS("twilio", "SM2", "START")
		time.Sleep(20 * time.Second)
		pg.Start()
		f.WaitForStore()

		f.bob.WaitForStatus(id, "sent")
	})
}

// No account gets Vonage's replies, so no callback shows that one is a repeat.
func TestRepeatedStartDoesNotLiftALaterStop(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startReplyFixture(t, options...)
		f.sendSMS(f.Node, "vonage", "sent")
		f.replyBySMS("vonage", "1", "START")
		f.replyBySMS("vonage", "2", "HALT")
		must(t, "stop", f.Stop())
		f.Node = f.Restart()
		f.replyBySMS("vonage", "1", "START")
		f.sendSMS(f.Node, "vonage", "suppressed")
		f.replyBySMS("vonage", "3", "START")
		f.sendSMS(f.Node, "vonage", "sent")
		f.replyBySMS("vonage", "2", "HALT") // a STOP always applies
		f.sendSMS(f.Node, "vonage", "suppressed")
	})
}

func TestStartFromAnOutageDoesNotLiftALaterStop(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f, pg := newReplyFixture(t), pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, f.configure, appliancetest.WithPostgres(pg.URL()))
		f.useNode(c.Nodes[1])
		f.sendSMS(f.bob, "twilio", "sent")
		path := f.replyPath("twilio")
		reply := func(node uint16, id, text string, want int) {
			f.Node = c.Nodes[node]
			if status, _ := f.postTwilio(path, id, text); status != want {
				t.Fatalf("%s at node %d: got %d, want %d", text, node, status, want)
			}
			time.Sleep(2 * time.Second)
		}
		reply(1, "SM1", "STOP", 200)
		pg.Stop(pgtest.StopImmediate)
		reply(1, "SM2", "START", 200)
		reply(2, "SM3", "STOP", 200)
		reply(1, "SM2", "START", 200)
		pg.Start()
		for _, n := range c.Nodes {
			n.WaitForStore()
		}
		time.Sleep(2 * time.Second)
		reply(3, "SM2", "START", 200)
		f.sendSMS(f.bob, "twilio", "suppressed")
	})
}

func TestReplyFindsQuotedMessageOfAnotherNode(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := newReplyFixture(t)
		c := appliancetest.StartCluster(t, 3, f.configure)
		f.useNode(c.Nodes[1])
		_, wamid := f.sendWhatsApp(f.bob, acceptance.Patient)
		f.Node = c.Nodes[2]
		f.postWhatsApp(200, whatsAppText("in.1", "For bob", wamid))
		f.checkReplies("bob", "For bob")
		f.checkReplies("acme")
	})
}

func TestReplyNeedsACallbackURL(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startReplyFixture(t)
		setURL := func(url string) {
			_, err := f.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{CallbackURL: &url})
			must(t, "set the callback URL", err)
		}
		setURL("")
		m := acceptance.WhatsAppSubmission(acceptance.Patient)
		m["callback_url"] = f.receiver.URL + "/message"
		f.WaitForStatus(f.MustSubmit(m), "sent")
		f.postWhatsApp(200, whatsAppText("in.1", "Nowhere", ""), whatsAppText("in.2", "Quoting", "wamid.1"))
		f.checkCount(`forebay_replies_total{outcome="unassigned"}`, 1)
		setURL(f.receiver.URL + "/acme")
		f.postWhatsApp(200, whatsAppText("in.3", "Now", ""), whatsAppText("in.4", "Quoting again", "wamid.1"))
		f.checkReplies("message", "Quoting")
		f.checkReplies("acme", "Now", "Quoting again")
	})
}

func TestResentReplyGoesToCurrentCallbackURL(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startReplyFixture(t, options...)
		setURL := func(url string) {
			_, err := f.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{CallbackURL: &url})
			must(t, "set the callback URL", err)
		}
		// cancelWaiting ends the only reply that waits, between two of its attempts.
		cancelWaiting := func() message.ID {
			t.Helper()
			time.Sleep(time.Minute)
			page, err := admin.Call[httpapi.Page[struct {
				ID message.ID `json:"id"`
			}]](t.Context(), f.Admin.Client, "GET /messages?type=reply.received&status=queued", nil)
			if err != nil || len(page.Data) != 1 {
				t.Fatalf("got the waiting replies %v, %v; want one", page.Data, err)
			}
			_, err = f.Admin.CancelMessage(t.Context(), page.Data[0].ID.String())
			must(t, "cancel the reply", err)
			return page.Data[0].ID
		}
		resend := func(want int, ids ...message.ID) {
			t.Helper()
			resp, err := f.Admin.ResendMessages(t.Context(), tracking.ResendRequest{IDs: ids})
			if err != nil || resp.ResentCount != want {
				t.Fatalf("got %+v, %v; want %d resent", resp, err, want)
			}
		}

		f.receiver.FailNext("/wrong", 1e6)
		setURL(f.receiver.URL + "/wrong")
		f.replyBySMS("twilio", "SM1", "Hello")
		original := cancelWaiting()
		resend(1, original) // too early
		earlyCopy := cancelWaiting()

		setURL(f.receiver.URL + "/corrected")
		resend(1, original, earlyCopy)
		f.checkReplies("corrected", "Hello")
		resend(0, original)
		resend(0, earlyCopy)

		setURL(f.receiver.URL + "/moved")
		resendAsAccount := func() {
			status, text := f.Request(http.MethodPost, "/v1/messages/"+original.String()+"/resend", "")
			if status != http.StatusAccepted {
				t.Fatalf("the account's resend got %d %s", status, text)
			}
		}
		resendAsAccount()
		f.checkReplies("moved", "Hello")

		setURL("")
		f.receiver.FailNext("/wrong", 0)
		resendAsAccount()
		time.Sleep(time.Hour)
		f.checkReplies("wrong", "Hello")
		f.checkReplies("corrected", "Hello")
	})
}

// Vonage saves a number's webhook only if a GET request gets 200. See moHttpUrl in
// https://developer.vonage.com/en/api/numbers.
func TestReplyURLPassesVonagesCheck(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := newReplyFixture(t)
		f.useNode(appliancetest.Start(t, f.configure))
		path := f.replyPath("vonage")
		for path, want := range map[string]int{path: 200, path + "x": 403, path + "?status=delivered": 400} {
			if status, text := f.RequestWithoutDefaultHeaders(http.MethodGet, path, ""); status != want {
				t.Errorf("GET %s: got %d %s, want %d", path, status, text, want)
			}
		}
	})
}

// The replies have the form of
// https://infobip.com/docs/api/channels/sms/inbound-sms/receive-inbound-sms-messages.
func TestEveryElementOfAnArrayIsAppliedOrTheRequestFails(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := newReplyFixture(t)
		s := &f.providerConfig["twilio"].HTTP
		s.Replies.IDPointer, s.Replies.FromPointer, s.Replies.TextPointer =
			"/results/*/messageId", "/results/*/from", "/results/*/text"
		s.Reports.MessageIDPointer, s.Reports.Rules = "", []gateway.Rule{
			{Pointer: "/results/*/status", Values: []string{"DELIVERED"}, Outcome: "delivered"}}
		f.useNode(appliancetest.Start(t, f.configure))
		post := func(path string, want int, results ...string) {
			t.Helper()
			status, text := f.RequestWithoutDefaultHeaders(http.MethodPost, path,
				`{"results": [`+strings.Join(results, ", ")+`]}`, "Content-Type", "application/json")
			if status != want {
				t.Fatalf("got %d %s, want %d", status, text, want)
			}
		}
		id := f.MustSubmit(
			map[string]any{"channel": "http", "provider": "twilio", "to": acceptance.Patient, "body": "Hello"})
		f.WaitForStatus(id, "sent")
		post(*f.reportPath.Load(), 200, `{"status":"PENDING"}`, `{"status":"DELIVERED"}`)
		f.WaitForStatus(id, "delivered")

		reply := func(id, from, text string) string {
			return fmt.Sprintf(`{"messageId":%q,"from":%q,"text":%q}`, id, from[1:], text)
		}
		path := f.replyPath("twilio")
		post(path, 200, reply("1", "+14155551000", "Thanks"), reply("2", acceptance.Patient, "STOP"))
		f.sendSMS(f.Node, "twilio", "suppressed")
		post(path, 400, `{"messageId":"3"}`, reply("4", acceptance.Patient, "START"))
		f.sendSMS(f.Node, "twilio", "sent")
		f.checkCount(`forebay_reports_total{outcome="unreadable",source="http_reply"}`, 1)
		f.checkReplies("acme", "Thanks", "STOP", "START")
		// An erasure would miss a person's reply within the callback about another person's.
		for _, body := range f.replyBodies("acme") {
			if strings.Count(body, `"messageId"`) != 1 {
				t.Errorf("want one element in the callback %s", body)
			}
		}
	})
}

func TestTwilioGetsTwiMLWithoutItsPreset(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startReplyFixture(t)
		_, response := f.RequestWithoutDefaultHeaders(http.MethodGet, f.replyPath("vonage"), "",
			"X-Twilio-Signature", "c2lnbmF0dXJl")
		if response != "<Response/>" {
			t.Errorf("got %q", response)
		}
	})
}
