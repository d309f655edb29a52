package acceptance

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/getkin/kin-openapi/openapi3"

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/config"
	"forebay/appliance/testenv/fakes"
	"forebay/appliance/testenv/pgtest"
	"forebay/appliance/testenv/sim"
	"forebay/httpapi"
	"forebay/raftstate/account"
)

// tenantVendor stands in for Meta and Twilio, at which each tenant has its own token. The token
// "TOKEN-N" may use the WhatsApp number N. The errors are those of Meta's "Error codes" and of
// Twilio's "Error and Warning Dictionary".
type tenantVendor struct {
	mu       sync.Mutex
	requests map[string][]tenantRequest // by token
	// statusByToken makes the vendor reject a token's messages. With -1, it never responds.
	statusByToken map[string]int
}

type tenantRequest struct {
	at       time.Time
	from, to string
	// reference is the report URL of an SMS, or the callback data of a WhatsApp message.
	reference, providerID string
}

func (v *tenantVendor) setStatus(token string, status int) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.statusByToken[token] = status
}

func (v *tenantVendor) requestsWith(token string) []tenantRequest {
	v.mu.Lock()
	defer v.mu.Unlock()
	return slices.Clone(v.requests[token])
}

func (v *tenantVendor) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	r := tenantRequest{at: time.Now()}
	token := strings.TrimPrefix(req.Header.Get("Authorization"), "Bearer ")
	path, isMeta := strings.CutPrefix(req.URL.Path, "/v23.0/")
	if isMeta {
		r.from = strings.TrimSuffix(path, "/messages")
		var body map[string]any
		data, _ := io.ReadAll(req.Body)
		_ = json.Unmarshal(data, &body)
		r.to, r.reference = fmt.Sprint(body["to"]), fmt.Sprint(body["biz_opaque_callback_data"])
	} else {
		_, token, _ = req.BasicAuth()
		r.from, r.to = req.PostFormValue("From"), req.PostFormValue("To")
		r.reference = req.PostFormValue("StatusCallback")
	}
	v.mu.Lock()
	status := v.statusByToken[token]
	if req.Method == http.MethodPost {
		r.providerID = fmt.Sprintf("id.%s.%d", r.from, len(v.requests[token]))
		v.requests[token] = append(v.requests[token], r)
	}
	v.mu.Unlock()
	switch {
	case status < 0:
		<-req.Context().Done()
	case status == http.StatusUnauthorized && isMeta:
		respondJSON(w, status, `{"error":{"message":"Malformed access token `+token+`","code":190}}`)
	case status == http.StatusUnauthorized:
		respondJSON(w, status, `{"code":20003,"message":"Authenticate `+token+`"}`)
	case status == http.StatusBadRequest:
		respondJSON(w, status, `{"code":21611,"message":"The queue of this number is full"}`)
	case status != 0:
		w.WriteHeader(status)
	case isMeta && token != "TOKEN-"+r.from && token != replySecret:
		respondJSON(w, 400, `{"error":{"message":"Unsupported request","code":100,"error_subcode":33}}`)
	case req.Method == http.MethodGet:
		respondJSON(w, 200, `{"id":"`+r.from+`","verified_name":"A clinic"}`)
	default:
		respondJSON(w, 200, fmt.Sprintf(`{"sid":%q,"messages":[{"id":%[1]q}]}`, r.providerID))
	}
}

// tenantFixture has providers at which each account has its own credentials: "wa" and "sms". At
// "shared", only the number is the account's. "plain" and "ours" are entirely the operator's.
type tenantFixture struct {
	t         *testing.T
	vendor    *tenantVendor
	receiver  *appliancetest.WebhookReceiver
	providers map[string]*config.Provider
}

func newTenantFixture(t *testing.T) *tenantFixture {
	f := &tenantFixture{t: t, receiver: appliancetest.NewWebhookReceiver(t),
		vendor: &tenantVendor{requests: map[string][]tenantRequest{}, statusByToken: map[string]int{}}}
	secretFile := filepath.Join(t.TempDir(), "secret")
	must(t, "write a secret", os.WriteFile(secretFile, []byte(replySecret), 0o600))
	c, _, err := appliancetest.NewConfigFile(t, strings.NewReplacer("SECRET", secretFile,
		"TWILIO", "preset: twilio, allow_cidrs: [127.0.0.0/8]", "URL", sim.NewServer(t, f.vendor).URL).Replace(`providers:
  wa: {channel: whatsapp, base_url: "URL", app_secret_file: "SECRET", account_settings: [phone_number_id, access_token]}
  ours: {channel: whatsapp, base_url: "URL", app_secret_file: "SECRET", access_token_file: "SECRET", phone_number_id: "9"}
  sms: {TWILIO, url: "URL/sms", account_settings: [username, token, from]}
  slow: {TWILIO, url: "URL/sms", account_settings: [username, token, from], per_second: 2}
  bot: {TWILIO, url: "URL/bot{{.Token}}", account_settings: [username, token, from]}
  shared: {TWILIO, url: "URL/sms", username: u, token_file: "SECRET", account_settings: [from]}
  plain: {TWILIO, url: "URL/sms", username: u, token_file: "SECRET", from: operator}
`)).Files().Load()
	must(t, "load the providers", err)
	f.providers = c.Providers
	return f
}

func (f *tenantFixture) configure(c *config.Config) {
	appliancetest.WithWebhooks(c)
	c.HTTP.PublicURL, c.Providers = smsPublicURL, f.providers
	c.Alerts.Silenced = []string{"database_unsafe"} // the tests' PostgreSQL does not sync
}

// tenantClient is a node with the key of one account.
type tenantClient struct {
	*appliancetest.Node
	f    *tenantFixture
	name string
}

func (f *tenantFixture) addTenant(n *appliancetest.Node, name string, providers ...string) tenantClient {
	client := *n
	client.APIKey = appliancetest.EnsureAccount(f.t, n.Admin, name, "premium")
	_, err := n.Admin.PatchAccount(f.t.Context(), name, account.FieldChanges{
		CallbackURL: new(f.receiver.URL + "/" + name), Providers: &providers})
	must(f.t, "set up "+name, err)
	return tenantClient{&client, f, name}
}

// through returns the same account on another node.
func (c tenantClient) through(n *appliancetest.Node) tenantClient {
	client := *n
	client.APIKey = c.APIKey
	c.Node = &client
	return c
}

func (c tenantClient) call(method, provider, body string, wantStatus int, header ...string) (v httpapi.ProviderView) {
	c.f.t.Helper()
	status, text := c.Request(method, "/v1/providers/"+provider, body, header...)
	if status != wantStatus || strings.Contains(text, "TOKEN-") {
		c.f.t.Fatalf("%s %s %s: got %d %s, want %d and no token", method, provider, body, status, text, wantStatus)
	}
	if status == http.StatusOK {
		must(c.f.t, "decode "+text, json.Unmarshal([]byte(text), &v))
	}
	return v
}

// tenantSettings returns settings with the token "TOKEN-" + number.
func tenantSettings(provider, number string) string {
	if provider == "wa" {
		return fmt.Sprintf(`{"phone_number_id":%q,"access_token":"TOKEN-%[1]s"}`, number)
	}
	return fmt.Sprintf(`{"username":"AC%s","token":"TOKEN-%[1]s","from":%[1]q}`, number)
}

func (c tenantClient) set(provider, number string) httpapi.ProviderView {
	c.f.t.Helper()
	return c.call("PUT", provider, tenantSettings(provider, number), 200)
}

// send submits a message without naming a provider, on the channel of the given provider.
func (c tenantClient) send(provider string, count int) (ids []string) {
	for i := range count {
		ids = append(ids, c.MustSubmit(map[string]any{"channel": c.f.providers[provider].Channel,
			"to": fmt.Sprintf("+49151123456%02d", 78-i), "body": "Tomorrow at 9."}))
	}
	return ids
}

// want checks the status of messages, and the code of their error if it is final.
func (c tenantClient) want(want string, ids ...string) {
	c.f.t.Helper()
	for _, id := range ids {
		m := c.GetMessage(id)
		got := m.Status
		if m.Final && m.Error.Code != "" {
			got += " " + m.Error.Code
		}
		if got != want {
			c.f.t.Fatalf("the message of %s is %s, want %s: %+v", c.name, got, want, m)
		}
	}
}

// callbacks returns the account's callbacks of one type.
func (c tenantClient) callbacks(kind string) []string {
	time.Sleep(3 * time.Second)
	return slices.DeleteFunc(c.f.receiver.AcceptedBodies("/"+c.name), func(body string) bool {
		return !strings.HasPrefix(body, `{"type":"`+kind+`"`)
	})
}

func (c tenantClient) wantReplies(texts ...string) (bodies []string) {
	c.f.t.Helper()
	bodies = c.callbacks("reply.received")
	var got []string
	for _, body := range bodies {
		var event struct{ Data struct{ Text string } }
		must(c.f.t, "decode "+body, json.Unmarshal([]byte(body), &event))
		got = append(got, event.Data.Text)
	}
	if slices.Sort(got); !slices.Equal(got, slices.Sorted(slices.Values(texts))) {
		c.f.t.Errorf("%s got the replies %q, want %q", c.name, got, texts)
	}
	return bodies
}

func (c tenantClient) wantNoAlerts() {
	c.f.t.Helper()
	status, err := c.Admin.Status(c.f.t.Context())
	must(c.f.t, "read the status", err)
	for _, a := range status.Alerts {
		if a.Name != "database_unsafe" {
			c.f.t.Errorf("the operator got the alert %+v", a)
		}
	}
	if _, text := c.RequestWithoutDefaultHeaders("GET", "/readyz", ""); strings.Contains(text, "degraded") {
		c.f.t.Errorf("the node is %s", text)
	}
}

func postForm(n *appliancetest.Node, hookURL string, form url.Values) (status int) {
	path, _, _ := strings.Cut(strings.TrimPrefix(hookURL, smsPublicURL), "#")
	status, _ = n.RequestWithoutDefaultHeaders("POST", path, form.Encode(),
		"Content-Type", "application/x-www-form-urlencoded")
	return status
}

func postSMSReply(n *appliancetest.Node, replyURL, text string) (status int) {
	return postForm(n, replyURL, url.Values{"MessageSid": {"SM" + rand.Text()}, "From": {patient}, "Body": {text}})
}

func postToNumber(n *appliancetest.Node, appSecret, number, field, update string) (status int) {
	body := fmt.Sprintf(`{"object":"whatsapp_business_account","entry":[{"changes":[{"field":"messages",
		"value":{"metadata":{"phone_number_id":%q},%q:[%s]}}]}]}`, number, field, update)
	status, _ = n.RequestWithoutDefaultHeaders("POST", "/hooks/whatsapp", body,
		"X-Hub-Signature-256", fakes.HubSignature(appSecret, []byte(body)))
	return status
}

func (r tenantRequest) whatsAppStatus(status string, errorCode int) string {
	return fmt.Sprintf(`{"id":%q,"status":%q,"timestamp":"1770000000","biz_opaque_callback_data":%q,"errors":[{"code":%d}]}`,
		r.providerID, status, r.reference, errorCode)
}

func forEachTenantProvider(t *testing.T, test func(t *testing.T, f *tenantFixture, n *appliancetest.Node, provider string)) {
	for _, provider := range []string{"wa", "sms"} {
		t.Run(provider, func(t *testing.T) {
			runOnVirtualTime(t, func(t *testing.T) {
				f := newTenantFixture(t)
				test(t, f, appliancetest.Start(t, f.configure), provider)
			})
		})
	}
}

func TestRevokedTokenHoldsOnlyItsAccountsMessages(t *testing.T) {
	forEachTenantProvider(t, func(t *testing.T, f *tenantFixture, n *appliancetest.Node, provider string) {
		ann, bob := f.addTenant(n, "ann", provider), f.addTenant(n, "bob", provider)
		ann.set(provider, "1")
		bob.set(provider, "2")
		bob.WaitForStatus(bob.send(provider, 1)[0], "sent")
		seriesBefore := strings.Count(n.ScrapeMetrics(), `name="`+provider)

		f.vendor.setStatus("TOKEN-1", http.StatusUnauthorized)
		waiting, others := ann.send(provider, 20), bob.send(provider, 5)
		time.Sleep(5 * time.Second)
		ann.want("queued", waiting...)
		bob.want("sent", others...)
		if got := len(f.vendor.requestsWith("TOKEN-1")); got != 1 {
			t.Errorf("the revoked token was used %d times, want once", got)
		}
		v := ann.call("GET", provider, "", 200)
		if v.State != "failing" || v.Error.Code != "channel_auth" || !strings.Contains(v.Error.Message, "401") {
			t.Errorf("got %+v with %+v", v, v.Error)
		}
		if v := bob.call("GET", provider, "", 200); v.State != "healthy" {
			t.Errorf("the neighbor got %+v", v)
		}

		time.Sleep(12 * time.Minute)
		ann.wantNoAlerts()
		metrics := n.ScrapeMetrics()
		if got := strings.Count(metrics, `name="`+provider); got != seriesBefore || strings.Contains(metrics, provider+":") ||
			n.Metric(`forebay_breaker_state{name="`+provider+`"}`) != 0 {
			t.Errorf("an account's breaker shows in the metrics: %d series, %d before", got, seriesBefore)
		}
		notices := ann.callbacks("provider.failing")
		if len(notices) != 1 || strings.Contains(notices[0], "TOKEN-") || strings.Contains(notices[0], "reply_url") ||
			len(bob.callbacks("provider.failing")) > 0 {
			t.Fatalf("got %q, want one callback without secrets, to the one account", notices)
		}
		doc, err := openapi3.NewLoader().LoadFromData([]byte(n.MustGet("/openapi.yaml")))
		must(t, "load the OpenAPI document", err)
		var event any
		must(t, "decode the callback", json.Unmarshal([]byte(notices[0]), &event))
		must(t, "validate the callback", doc.Components.Schemas["ProviderEvent"].Value.VisitJSON(event))

		if v := ann.set(provider, "3"); v.State != "healthy" {
			t.Errorf("after new settings, got %+v", v)
		}
		time.Sleep(time.Second)
		ann.want("sent", waiting...)
		if got := f.vendor.requestsWith("TOKEN-3"); len(got) != 20 || got[0].from != "3" {
			t.Errorf("the new settings were used for %+v", got)
		}
		if notices = ann.callbacks("provider.recovered"); len(notices) != 1 {
			t.Fatalf("got %q, want one callback about the recovery", notices)
		}
		must(t, "decode the callback", json.Unmarshal([]byte(notices[0]), &event))
		must(t, "validate the callback", doc.Components.Schemas["ProviderEvent"].Value.VisitJSON(event))
	})
}

// An account's messages must never be sent from another number than the one it had at the time.
func TestAcceptedMessageKeepsItsProvider(t *testing.T) {
	forEachTenantProvider(t, func(t *testing.T, f *tenantFixture, n *appliancetest.Node, provider string) {
		ann := f.addTenant(n, "ann", provider, "plain", "ours")
		fields := map[string]any{"channel": f.providers[provider].Channel, "to": patient, "body": "Hello",
			"send_at": time.Now().Add(time.Minute).Format(time.RFC3339)}
		named := fmt.Sprintf(`{"channel":%q,"provider":%q,"to":%q,"body":"Hello"}`, fields["channel"], provider, patient)
		if status, r := ann.Submit(named); status != http.StatusForbidden {
			t.Errorf("naming a provider without settings: got %d %+v", status, r)
		}
		beforeSettings := ann.MustSubmit(fields)
		ann.set(provider, "1")
		f.vendor.setStatus("TOKEN-1", http.StatusUnauthorized)
		scheduled, waiting := ann.MustSubmit(fields), ann.send(provider, 3)
		time.Sleep(time.Second)
		ann.call("DELETE", provider, "", 204)
		ann.call("DELETE", provider, "", 204)
		time.Sleep(time.Second)
		ann.want("failed provider_removed", waiting...)
		time.Sleep(time.Minute)
		ann.want("failed provider_removed", scheduled)
		ann.want("sent", beforeSettings)
		if got := f.vendor.requestsWith(replySecret); len(got) != 1 {
			t.Errorf("the operator's credentials sent %+v, want one message", got)
		}
		if v := ann.call("GET", provider, "", 200); v.State != "unset" || v.From+v.PhoneNumberID+v.ReplyURL != "" {
			t.Errorf("after DELETE, got %+v", v)
		}
	})
}

func TestProviderLimitsApplyToEachAccount(t *testing.T) {
	runOnVirtualTime(t, func(t *testing.T) {
		f := newTenantFixture(t)
		n := appliancetest.Start(t, f.configure)
		ann, bob := f.addTenant(n, "ann", "slow"), f.addTenant(n, "bob", "slow")
		ann.set("slow", "1")
		bob.set("slow", "2")
		ann.send("slow", 11)
		bob.send("slow", 11)
		time.Sleep(6 * time.Second)
		for _, token := range []string{"TOKEN-1", "TOKEN-2"} {
			r := f.vendor.requestsWith(token)
			if len(r) != 11 || r[10].at.Sub(r[0].at).Round(100*time.Millisecond) != 5*time.Second {
				t.Fatalf("%s: got %+v, want 11 requests at 2 a second", token, r)
			}
		}

		// A full queue, a rate limit, an outage and a hung vendor each concern one number.
		bob = f.addTenant(n, "bob", "sms")
		bob.set("sms", "2")
		for i, status := range []int{400, 429, 503, -1} {
			number := fmt.Sprint(10 + i)
			troubled := f.addTenant(n, "troubled"+number, "sms")
			troubled.set("sms", number)
			f.vendor.setStatus("TOKEN-"+number, status)
			troubled.send("sms", 40)
			for range 20 {
				id := bob.send("sms", 1)
				time.Sleep(250 * time.Millisecond)
				bob.want("sent", id...)
			}
			// After a 429, each message still gets its first attempt, and the rate then falls.
			if got := len(f.vendor.requestsWith("TOKEN-" + number)); status != 429 && got > 10 {
				t.Errorf("status %d: %d requests in 5 s", status, got)
			}
		}
	})
}

// No account can fix an outage, or the operator's token.
func TestOperatorIsAlertedIfProviderFailsForAllAccounts(t *testing.T) {
	for provider, status := range map[string]int{"sms": 503, "shared": 401} {
		t.Run(provider, func(t *testing.T) {
			runOnVirtualTime(t, func(t *testing.T) {
				f := newTenantFixture(t)
				n := appliancetest.Start(t, f.configure)
				platform := *n
				platform.APIKey = createPlatform(t, n, "clinic", f.receiver.URL).Secret
				for _, number := range map[string][]string{"sms": {"1", "2"}, "shared": {"1"}}[provider] {
					c := f.addTenant(n, "clinic"+number, provider)
					if provider == "sms" {
						c.set(provider, number)
					} else {
						tenantClient{&platform, f, ""}.call("PUT", provider, `{"from":"`+number+`"}`, 200,
							"Forebay-Account", c.name)
					}
					f.vendor.setStatus("TOKEN-"+number, status)
					f.vendor.setStatus(replySecret, status)
					c.send(provider, 5)
				}
				time.Sleep(55 * time.Second)
				s, err := n.Admin.Status(t.Context())
				must(t, "read the status", err)
				if got := fmt.Sprintf("%+v", s.Alerts); !strings.Contains(got, "messages_rejected") {
					t.Errorf("got the alerts %s", got)
				}
				notices := tenantClient{n, f, "clinic1"}.callbacks("provider.failing")
				if len(notices) != 1 || strings.Contains(notices[0], "responded") {
					t.Errorf("got %q, want one callback without the response to the operator", notices)
				}
			})
		})
	}
}

func TestProviderSettingsAreValidated(t *testing.T) {
	runOnVirtualTime(t, func(t *testing.T) {
		f := newTenantFixture(t)
		n := appliancetest.Start(t, f.configure)
		ann := f.addTenant(n, "ann", "wa", "sms", "bot", "shared", "plain")
		ann.set("sms", "1")
		f.vendor.setStatus("TOKEN-5", http.StatusServiceUnavailable)
		for _, c := range []struct {
			provider, body string
			status         int
		}{
			{"sms", `{"username":"u","from":"f"}`, 422},
			{"sms", `{"username":"u","from":"f","token":"t","access_token":"t"}`, 422},
			{"sms", `{"username":"u","from":"f","token":"t","url":"https://example.org"}`, 400},
			{"sms", `{"username":"u","from":"f","token":"t\r\nX-Admin: 1"}`, 422},
			{"sms", `{"username":"u","from":"f\n","token":"t"}`, 422},
			{"sms", `{"username":"u","from":7,"token":"t"}`, 400},
			{"sms", `{"username":"u","from":"f","token":"fb_enc_00000000_stolen"}`, 422},
			{"sms", `{"username":"u","from":"f","token":"` + strings.Repeat("t", 2049) + `"}`, 422},
			{"bot", `{"username":"u","from":"f","token":"1/deleteWebhook?"}`, 422}, // not escaped in the URL
			{"bot", `{"username":"a&b","from":"c&d","token":"123:Ab-c_d"}`, 200},
			{"wa", `{"phone_number_id":"me/accounts","access_token":"t"}`, 422},
			{"wa", tenantSettings("wa", "01"), 422},
			{"wa", tenantSettings("wa", "5"), 503},
			{"shared", `{"from":"+4930123456"}`, 403},
			{"plain", `{}`, 404},
			{"slow", tenantSettings("slow", "1"), 404},
		} {
			ann.call("PUT", c.provider, c.body, c.status)
		}
		f.vendor.setStatus("TOKEN-5", http.StatusUnauthorized)
		if _, text := ann.Request("PUT", "/v1/providers/wa", tenantSettings("wa", "5")); !strings.Contains(text, "#/access_token") {
			t.Errorf("an invalid token got %s", text)
		}
		if v := ann.call("GET", "sms", "", 200); v.From != "1" || v.Username != "AC1" {
			t.Errorf("rejected requests have changed the settings to %+v", v)
		}
		var list struct{ Data []httpapi.ProviderView }
		must(t, "decode the list", json.Unmarshal([]byte(ann.MustGet("/v1/providers")), &list))
		var got []string
		for _, v := range list.Data {
			got = append(got, v.Name+" "+v.State+v.ReplyURL)
		}
		if want := []string{"bot healthy", "shared unset", "sms healthy", "wa unset"}; !slices.Equal(got, want) {
			t.Errorf("got the providers %q, want %q", got, want)
		}
		if _, err := n.Admin.TestProvider(t.Context(), "sms", patient); err == nil {
			t.Error("a provider without credentials was tested")
		}
	})
}

func TestAccountTokenIsEncryptedAndSurvivesKeyRotation(t *testing.T) {
	runOnVirtualTime(t, func(t *testing.T) {
		f, oldKey, newKey := newTenantFixture(t), newKeyFile(t), newKeyFile(t)
		n := appliancetest.Start(t, f.configure)
		ann := f.addTenant(n, "ann", "sms")
		replyURL := ann.set("sms", "1").ReplyURL
		if !bytes.Contains(backUpRaftState(t, n), []byte("TOKEN-1")) {
			t.Fatal("the search does not find a token that is not encrypted")
		}
		for _, keys := range [][]string{{oldKey}, {newKey, oldKey}, {newKey}} {
			must(t, "stop", n.Stop())
			c := n.StartupConfig()
			c.Encryption.KeyFiles = keys
			n = appliancetest.StartWithConfig(t, c)
			ann = ann.through(n)
			ann.WaitForStatus(ann.send("sms", 1)[0], "sent")
			_, err := reencrypt(t, n, cluster.ReencryptRequest{})
			must(t, "re-encrypt", err)
		}
		if got := ann.call("GET", "sms", "", 200).ReplyURL; got != replyURL {
			t.Errorf("re-encryption has changed the reply URL from %s to %s", replyURL, got)
		}
		ann.set("sms", "2")
		if found := findOnDisk(t, n, "TOKEN-"); len(found) > 0 {
			t.Errorf("a token is in clear text in %q", found)
		}
	})
}

func TestStopAtOwnNumberNeedsNoEarlierMessage(t *testing.T) {
	simulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := newTenantFixture(t)
		ann := f.addTenant(appliancetest.Start(t, append(options, f.configure)...), "ann", "sms")
		replyURL := ann.set("sms", "1").ReplyURL
		reminder := ann.MustSubmit(map[string]any{"channel": "http", "to": patient, "body": "Hello",
			"send_at": time.Now().Add(5 * time.Second).Format(time.RFC3339)})
		postSMSReply(ann.Node, replyURL, "STOP")
		time.Sleep(5 * time.Second)
		ann.WaitForStatus(reminder, "suppressed")
	})
}

func TestNumberMovesOnceItsOwnerCannotUseIt(t *testing.T) {
	runOnVirtualTime(t, func(t *testing.T) {
		f := newTenantFixture(t)
		n := appliancetest.Start(t, f.configure)
		agency, clinic := f.addTenant(n, "agency", "wa", "sms"), f.addTenant(n, "clinic", "wa")
		claim := fmt.Sprintf(`{"phone_number_id":"1","access_token":%q}`, replySecret) // reads any number
		agency.set("wa", "1")
		clinic.call("PUT", "wa", claim, 422)
		f.vendor.setStatus("TOKEN-1", http.StatusServiceUnavailable)
		clinic.call("PUT", "wa", claim, 422)
		f.vendor.setStatus("TOKEN-1", http.StatusUnauthorized)
		clinic.call("PUT", "wa", claim, 200)
		postToNumber(n, replySecret, "1", "messages", whatsAppText("in.1", "Hello", ""))
		clinic.wantReplies("Hello")

		// The operator takes the providers from an account whose token still works.
		agency.set("wa", "2")
		replyURL := agency.set("sms", "3").ReplyURL
		agency = f.addTenant(n, "agency")
		postToNumber(n, replySecret, "2", "messages", whatsAppText("in.2", "Too late", ""))
		if status := postSMSReply(n, replyURL, "Too late"); status != http.StatusForbidden {
			t.Errorf("the reply URL of a withdrawn provider got %d", status)
		}
		agency.wantReplies()
		clinic.set("wa", "2")
		agency.call("PUT", "sms", tenantSettings("sms", "3"), 403)
		agency.call("DELETE", "sms", "", 204)
		agency.call("GET", "sms", "", 404)
	})
}

// Twilio rejects a sender that is not the account's with an error that may concern one message.
func TestAccountIsNotifiedIfAllItsMessagesAreRejected(t *testing.T) {
	forEachTenantProvider(t, func(t *testing.T, f *tenantFixture, n *appliancetest.Node, provider string) {
		ann := f.addTenant(n, "ann", provider)
		ann.set(provider, "1")
		f.vendor.setStatus("TOKEN-1", http.StatusForbidden)
		ann.send(provider, 9)
		time.Sleep(40 * time.Second)
		if got := ann.callbacks("provider.failing"); len(got) > 0 {
			t.Errorf("nine rejections caused %q", got)
		}
		ann.send(provider, 1)
		time.Sleep(2 * time.Minute)
		if got := ann.callbacks("provider.failing"); len(got) != 1 || !strings.Contains(got[0], "messages_rejected") {
			t.Errorf("got %q, want one callback", got)
		}
		ann.wantNoAlerts()
	})
}

// One node sends, another gets the reports, and the third is idle. Two numbers are unregistered.
func TestAccountIsToldOnceThatItsNumberFailsAndOnceThatItHasRecovered(t *testing.T) {
	runOnVirtualTime(t, func(t *testing.T) {
		f := newTenantFixture(t)
		c := appliancetest.StartCluster(t, 3, f.configure, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
		ann, bob, eve := f.addTenant(c.Nodes[1], "ann", "sms"), f.addTenant(c.Nodes[1], "bob", "sms"),
			f.addTenant(c.Nodes[1], "eve", "sms")
		ann.set("sms", "1")
		bob.set("sms", "2")
		eve.set("sms", "3")
		// send submits count messages, and reports that the given number of them have failed.
		send := func(tenant tenantClient, token string, count, failures int) {
			before := len(f.vendor.requestsWith(token))
			for _, id := range tenant.send("sms", count) {
				tenant.WaitForStatus(id, "sent")
			}
			for _, r := range f.vendor.requestsWith(token)[before:][:failures] {
				postForm(c.Nodes[2], r.reference, url.Values{"MessageStatus": {"undelivered"}, "ErrorCode": {"30034"}})
			}
		}
		check := func(tenant tenantClient, state string, failing, recovered int) {
			t.Helper()
			got := [2]int{len(tenant.callbacks("provider.failing")), len(tenant.callbacks("provider.recovered"))}
			for _, n := range c.Nodes {
				v := tenant.through(n).call("GET", "sms", "", 200)
				if v.State != state || got != [2]int{failing, recovered} ||
					state == "failing" && !strings.Contains(v.Error.Message, "30034") {
					t.Fatalf("%s: got %+v and %v callbacks, want %s, %d and %d", tenant.name, v, got, state, failing, recovered)
				}
				tenant.through(n).wantNoAlerts()
			}
		}
		send(ann, "TOKEN-1", 10, 10)
		send(eve, "TOKEN-3", 10, 10)
		send(bob, "TOKEN-2", 21, 10) // the second node sees only failures
		time.Sleep(35 * time.Second)
		check(ann, "failing", 1, 0)
		check(bob, "healthy", 0, 0)
		send(ann, "TOKEN-1", 11, 0)
		time.Sleep(35 * time.Second)
		check(ann, "healthy", 1, 1)
		check(eve, "failing", 1, 0)
		send(ann, "TOKEN-1", 22, 22)
		time.Sleep(35 * time.Second)
		check(ann, "failing", 2, 1)
		send(ann, "TOKEN-1", 33, 0) // too soon for another recovery
		time.Sleep(35 * time.Second)
		check(ann, "failing", 2, 1)
	})
}

func TestAccountIsToldIfItsMessagesExpireAndTheStateSurvivesARestart(t *testing.T) {
	runOnVirtualTime(t, func(t *testing.T) {
		f := newTenantFixture(t)
		n := appliancetest.Start(t, f.configure)
		ann := f.addTenant(n, "ann", "slow")
		ann.set("slow", "1")
		for range 30 {
			ann.MustSubmit(map[string]any{"channel": "http", "to": patient, "body": "Hello", "ttl_seconds": 1})
		}
		time.Sleep(50 * time.Second)
		must(t, "stop", n.Stop())
		ann = ann.through(appliancetest.StartWithConfig(t, n.StartupConfig()))
		if v := ann.call("GET", "slow", "", 200); v.State != "failing" || !strings.Contains(v.Error.Message, "expired") {
			t.Errorf("got %+v with %+v", v, v.Error)
		}
		ann.send("slow", 1)
		time.Sleep(35 * time.Second)
		if failing, recovered := ann.callbacks("provider.failing"), ann.callbacks("provider.recovered"); len(failing) != 1 || len(recovered) != 1 {
			t.Errorf("got %q and %q, want one of each", failing, recovered)
		}
	})
}

func TestWaitingMessagesWhenOperatorChangesWhoseCredentialsApply(t *testing.T) {
	runOnVirtualTime(t, func(t *testing.T) {
		f := newTenantFixture(t)
		n := appliancetest.Start(t, f.configure)
		ann, bob, eve := f.addTenant(n, "ann", "sms"), f.addTenant(n, "bob", "plain"), f.addTenant(n, "eve", "plain")
		ann.set("sms", "1")
		later := func(c tenantClient, minutes time.Duration) string {
			return c.MustSubmit(map[string]any{"channel": "http", "to": patient, "body": "Hello",
				"send_at": time.Now().Add(minutes * time.Minute).Format(time.RFC3339)})
		}
		annID, eveID, bobID := later(ann, 1), later(eve, 1), later(bob, 2)
		time.Sleep(time.Second)
		must(t, "stop", n.Stop())
		c := n.StartupConfig()
		c.Providers = map[string]*config.Provider{"sms": f.providers["plain"], "plain": f.providers["sms"]}
		n = appliancetest.StartWithConfig(t, c)
		ann, bob, eve = ann.through(n), bob.through(n), eve.through(n)
		bob.set("plain", "2")
		eve.set("plain", "6")
		f.vendor.setStatus("TOKEN-6", http.StatusUnauthorized)
		time.Sleep(125 * time.Second)
		ann.want("queued", annID)
		eve.want("queued", eveID)
		bob.want("sent", bobID)
		if got := f.vendor.requestsWith(replySecret); len(got) > 0 {
			t.Errorf("the operator's credentials sent %+v", got)
		}
		if v := eve.call("GET", "plain", "", 200); v.State != "failing" {
			t.Errorf("eve's token has not opened her own breaker: %+v", v)
		}
		ann.call("DELETE", "sms", "", 204)
	})
}

// Eve has her own number and credentials, and sees everything that her own vendor account shows.
func TestHostileTenantGetsNothingOfAnothersNumber(t *testing.T) {
	runOnVirtualTime(t, func(t *testing.T) {
		f, pg := newTenantFixture(t), pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, f.configure, appliancetest.WithPostgres(pg.URL()))
		ann := f.addTenant(c.Nodes[1], "ann", "wa", "sms")
		eve := f.addTenant(c.Nodes[2], "eve", "wa", "sms", "shared")
		hooks := c.Nodes[3]
		ann.set("wa", "1")
		eve.set("wa", "6")
		annURL, eveURL := ann.set("sms", "11").ReplyURL, eve.set("sms", "66").ReplyURL

		// Another's number: with her own token, with a leaked one, and the operator's.
		eve.call("PUT", "wa", `{"phone_number_id":"1","access_token":"TOKEN-6"}`, 422)
		eve.call("PUT", "wa", `{"phone_number_id":"7","access_token":"TOKEN-6"}`, 422)
		eve.call("PUT", "wa", tenantSettings("wa", "1"), 422)
		eve.call("PUT", "wa", tenantSettings("wa", "9"), 422)
		eve.call("PUT", "shared", `{"from":"11"}`, 403)
		eve.call("GET", "sms", "", 403, "Forebay-Account", "ann")

		annWhatsApp, annSMS, eveSMS := ann.send("wa", 1)[0], ann.send("sms", 1)[0], eve.send("sms", 1)[0]
		eveWhatsApp := eve.send("wa", 1)[0]
		for _, id := range []string{annWhatsApp, annSMS} {
			ann.WaitForStatus(id, "sent")
		}
		for _, id := range []string{eveWhatsApp, eveSMS} {
			eve.WaitForStatus(id, "sent")
		}
		time.Sleep(2 * time.Second) // until the outcomes are stored
		annSent, eveSent := f.vendor.requestsWith("TOKEN-1")[0], f.vendor.requestsWith("TOKEN-6")[0]

		// Replies go to the number's owner, whatever they quote.
		postToNumber(hooks, replySecret, "1", "messages", whatsAppText("in.1", "For ann", ""))
		postToNumber(hooks, replySecret, "1", "messages", whatsAppText("in.2", "Quotes eve", eveSent.providerID))
		postToNumber(hooks, replySecret, "6", "messages", whatsAppText("in.3", "Quotes ann", annSent.providerID))
		postToNumber(hooks, replySecret, "7", "messages", whatsAppText("in.4", "For nobody", ""))
		postSMSReply(hooks, annURL, "SMS for ann")
		macOf := func(replyURL string) string { return replyURL[:len(replyURL)-len("ZXZl")] }
		for name, status := range map[string]int{
			"signed with her own app's secret": postToNumber(hooks, "eve", "1", "messages", whatsAppText("in.5", "Forged", "")),
			"her MAC with another's name":      postSMSReply(hooks, macOf(eveURL)+annURL[len(macOf(annURL)):], "Forged"),
			"her MAC without a name":           postSMSReply(hooks, macOf(eveURL), "Forged"),
			"her token at another provider":    postSMSReply(hooks, strings.Replace(eveURL, "/sms/", "/plain/", 1), "Forged"),
		} {
			if status != http.StatusForbidden {
				t.Errorf("a reply with %s got %d", name, status)
			}
		}
		ann.wantReplies("For ann", "Quotes eve", "SMS for ann")
		if bodies := eve.wantReplies("Quotes ann"); strings.Contains(fmt.Sprint(bodies), annWhatsApp) {
			t.Errorf("eve has learned of another's message: %q", bodies)
		}

		// Her STOP and START concern only her own messages.
		postSMSReply(hooks, eveURL, "STOP")
		eve.WaitForStatus(eve.send("sms", 1)[0], "suppressed")
		ann.WaitForStatus(ann.send("sms", 1)[0], "sent")
		postSMSReply(hooks, annURL, "STOP")
		postSMSReply(hooks, eveURL, "START")
		eve.WaitForStatus(eve.send("sms", 1)[0], "sent")
		ann.WaitForStatus(ann.send("sms", 1)[0], "suppressed")

		// Reports: those about her number name another's message, or say that the token is revoked.
		annReportURL, eveReportURL := f.vendor.requestsWith("TOKEN-11")[0].reference, f.vendor.requestsWith("TOKEN-66")[0].reference
		idLength := len(smsPublicURL+"/hooks/http/sms/") + 21
		failed := url.Values{"MessageSid": {"id.11.0"}, "MessageStatus": {"failed"}}
		if status := postForm(hooks, annReportURL[:idLength]+eveReportURL[idLength:], failed); status != http.StatusForbidden {
			t.Errorf("a report with her MAC and another's message ID got %d", status)
		}
		postForm(hooks, eveReportURL, failed)
		postToNumber(hooks, replySecret, "6", "statuses", annSent.whatsAppStatus("failed", 131026))
		postToNumber(hooks, replySecret, "6", "statuses", eveSent.whatsAppStatus("failed", 190))
		for range 30 {
			postForm(hooks, eveURL, url.Values{"Body": {"Without a sender"}})
		}
		eve.WaitForStatus(eveSMS, "undelivered")
		ann.want("sent", annWhatsApp, annSMS)
		ann.through(hooks).WaitForStatus(ann.through(hooks).send("wa", 1)[0], "sent")
		if got := len(eve.callbacks("provider.failing")); got != 1 {
			t.Errorf("eve got %d callbacks about her token, want 1", got)
		}
		time.Sleep(time.Minute)
		ann.through(hooks).wantNoAlerts()

		// A number that changes hands takes its new replies along, but not its old messages.
		ann.call("DELETE", "wa", "", 204)
		postToNumber(hooks, replySecret, "1", "statuses", annSent.whatsAppStatus("delivered", 0))
		ann.WaitForStatus(annWhatsApp, "delivered")
		eve.set("wa", "1")
		postToNumber(hooks, replySecret, "1", "messages", whatsAppText("in.6", "For the new owner", annSent.providerID))
		if bodies := eve.wantReplies("Quotes ann", "STOP", "START", "For the new owner"); strings.Contains(fmt.Sprint(bodies), annWhatsApp) {
			t.Errorf("the new owner has learned of an old message: %q", bodies)
		}
		if got := eve.set("sms", "67").ReplyURL; got != eveURL {
			t.Errorf("a new token has changed the reply URL from %s to %s", eveURL, got)
		}
		eve.call("DELETE", "sms", "", 204)
		eve.set("sms", "67")
		if status := postSMSReply(hooks, eveURL, "Old URL"); status != http.StatusForbidden {
			t.Errorf("the reply URL of removed settings got %d", status)
		}
		for _, text := range []string{eve.MustGet("/v1/messages"), ann.MustGet("/v1/messages"), hooks.ScrapeMetrics(),
			fmt.Sprint(appliancetest.SearchPostgres(t, pg.URL(), "TOKEN-"))} {
			if strings.Contains(text, "TOKEN-") {
				t.Errorf("a token shows in %s", text)
			}
		}
	})
}

// The messages wait on one node, and the new token arrives through another.
func TestNewTokenResumesMessagesOnEveryNode(t *testing.T) {
	runOnVirtualTime(t, func(t *testing.T) {
		f := newTenantFixture(t)
		c := appliancetest.StartCluster(t, 3, f.configure, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
		ann := f.addTenant(c.Nodes[1], "ann", "sms")
		ann.set("sms", "1")
		f.vendor.setStatus("TOKEN-1", http.StatusUnauthorized)
		ids := slices.Concat(ann.send("sms", 3), ann.through(c.Nodes[2]).send("sms", 3))
		time.Sleep(3 * time.Minute)
		idle := ann.through(c.Nodes[3])
		if v, notices := idle.call("GET", "sms", "", 200), ann.callbacks("provider.failing"); v.State != "failing" || len(notices) != 1 {
			t.Errorf("got %+v and the callbacks %q, want failing and one callback", v, notices)
		}
		idle.set("sms", "2")
		time.Sleep(time.Second)
		if got := len(f.vendor.requestsWith("TOKEN-2")); got != len(ids) {
			t.Errorf("%d of %d messages were sent with the new token", got, len(ids))
		}
	})
}
