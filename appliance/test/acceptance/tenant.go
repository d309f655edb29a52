package acceptance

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
	"sync"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/raftstate/account"
)

// TenantVendor stands in for Meta and Twilio, at which each tenant has its own token. The token
// "TOKEN-N" may use the WhatsApp number N. The errors are those of Meta's "Error codes" and of
// Twilio's "Error and Warning Dictionary".
type TenantVendor struct {
	mu       sync.Mutex
	Requests map[string][]TenantRequest // by token
	// statusByToken makes the vendor reject a token's messages. With -1, it never responds.
	statusByToken map[string]int
}

type TenantRequest struct {
	At       time.Time
	From, to string
	// Reference is the report URL of an SMS, or the callback data of a WhatsApp message.
	Reference, ProviderID string
}

func (v *TenantVendor) SetStatus(token string, status int) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.statusByToken[token] = status
}

func (v *TenantVendor) RequestsWith(token string) []TenantRequest {
	v.mu.Lock()
	defer v.mu.Unlock()
	return slices.Clone(v.Requests[token])
}

func (v *TenantVendor) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	r := TenantRequest{At: time.Now()}
	token := strings.TrimPrefix(req.Header.Get("Authorization"), "Bearer ")
	path, isMeta := strings.CutPrefix(req.URL.Path, "/v23.0/")
	if isMeta {
		r.From = strings.TrimSuffix(path, "/messages")
		var body map[string]any
		data, _ := io.ReadAll(req.Body)
		_ = json.Unmarshal(data, &body)
		r.to, r.Reference = fmt.Sprint(body["to"]), fmt.Sprint(body["biz_opaque_callback_data"])
	} else {
		_, token, _ = req.BasicAuth()
		r.From, r.to = req.PostFormValue("From"), req.PostFormValue("To")
		r.Reference = req.PostFormValue("StatusCallback")
	}
	v.mu.Lock()
	status := v.statusByToken[token]
	if req.Method == http.MethodPost {
		r.ProviderID = fmt.Sprintf("id.%s.%d", r.From, len(v.Requests[token]))
		v.Requests[token] = append(v.Requests[token], r)
	}
	v.mu.Unlock()
	// For the error, see https://github.com/facebook/facebook-python-business-sdk/issues/528.
	proof := req.URL.Query().Get("appsecret_proof")
	switch {
	case status < 0:
		<-req.Context().Done()
	case status == http.StatusUnauthorized && isMeta:
		RespondJSON(w, status, `{"error":{"message":"Malformed access token `+token+`","code":190}}`)
	case status == http.StatusUnauthorized:
		RespondJSON(w, status, `{"code":20003,"message":"Authenticate `+token+`"}`)
	case status == http.StatusBadRequest:
		RespondJSON(w, status, `{"code":21611,"message":"The queue of this number is full"}`)
	case status != 0:
		w.WriteHeader(status)
	case proof != "" && "sha256="+proof != fakes.HubSignature(ReplySecret, []byte(token)):
		RespondJSON(w, 400, `{"error":{"type":"GraphMethodException","code":100,`+
			`"message":"Invalid appsecret_proof provided in the API argument"}}`)
	case isMeta && token != "TOKEN-"+r.From && token != ReplySecret:
		RespondJSON(w, 400, `{"error":{"message":"Unsupported request","code":100,"error_subcode":33}}`)
	case req.Method == http.MethodGet:
		RespondJSON(w, 200, `{"id":"`+r.From+`","verified_name":"A clinic"}`)
	default:
		RespondJSON(w, 200, fmt.Sprintf(`{"sid":%q,"messages":[{"id":%[1]q}]}`, r.ProviderID))
	}
}

// TenantFixture has providers at which each account has its own credentials: "wa" and "sms". At
// "shared", only the number is the account's. "plain" and "ours" are entirely the operator's.
type TenantFixture struct {
	t         *testing.T
	Vendor    *TenantVendor
	Receiver  *appliancetest.WebhookReceiver
	Providers map[string]*config.Provider
}

func NewTenantFixture(t *testing.T) *TenantFixture {
	f := &TenantFixture{t: t, Receiver: appliancetest.NewWebhookReceiver(t),
		Vendor: &TenantVendor{Requests: map[string][]TenantRequest{}, statusByToken: map[string]int{}}}
	secretFile := filepath.Join(t.TempDir(), "secret")
	must(t, "write a secret", os.WriteFile(secretFile, []byte(ReplySecret), 0o600))
	c, _, err := appliancetest.NewConfigFile(t, strings.NewReplacer("SECRET", secretFile,
		"TWILIO", "preset: twilio, allow_cidrs: [127.0.0.0/8]", "AMPLE", "per_second: 10000",
		"URL", sim.NewServer(t, f.Vendor).URL).
		Replace(`providers:
  wa: {channel: whatsapp, base_url: "URL", app_secret_file: "SECRET", account_settings: [phone_number_id, access_token]}
  ours: {channel: whatsapp, base_url: "URL", app_secret_file: "SECRET", access_token_file: "SECRET", phone_number_id: "9"}
  sms: {TWILIO, AMPLE, url: "URL/sms", account_settings: [username, token, from]}
  slow: {TWILIO, url: "URL/sms", account_settings: [username, token, from], per_second: 2}
  bot: {TWILIO, AMPLE, url: "URL/bot{{.Token}}", account_settings: [username, token, from]}
  shared: {TWILIO, AMPLE, url: "URL/sms", username: u, token_file: "SECRET", account_settings: [from]}
  plain: {TWILIO, AMPLE, url: "URL/sms", username: u, token_file: "SECRET", from: operator}
`)).Files().Load()
	must(t, "load the providers", err)
	f.Providers = c.Providers
	return f
}

func (f *TenantFixture) Configure(c *config.Config) {
	appliancetest.WithWebhooks(c)
	c.HTTP.PublicURL, c.Providers = SMSPublicURL, f.Providers
	c.Alerts.Silenced = []string{"database_unsafe"} // the tests' PostgreSQL does not sync
}

// TenantClient is a node with the key of one account.
type TenantClient struct {
	*appliancetest.Node
	Fixture *TenantFixture
	Name    string
}

func (f *TenantFixture) AddTenant(n *appliancetest.Node, name string, providers ...string) TenantClient {
	client := *n
	client.APIKey = appliancetest.EnsureAccount(f.t, n.Admin, name, "premium")
	_, err := n.Admin.PatchAccount(f.t.Context(), name, account.FieldChanges{
		CallbackURL: new(f.Receiver.URL + "/" + name), Providers: &providers})
	must(f.t, "set up "+name, err)
	return TenantClient{&client, f, name}
}

// Through returns the same account on another node.
func (c TenantClient) Through(n *appliancetest.Node) TenantClient {
	client := *n
	client.APIKey = c.APIKey
	c.Node = &client
	return c
}

func (c TenantClient) Call(method, provider, body string, wantStatus int, header ...string) (v httpapi.ProviderView) {
	c.Fixture.t.Helper()
	status, text := c.Request(method, "/v1/providers/"+provider, body, header...)
	if status != wantStatus || strings.Contains(text, "TOKEN-") {
		c.Fixture.t.Fatalf("%s %s %s: got %d %s, want %d and no token",
			method, provider, body, status, text, wantStatus)
	}
	if status == http.StatusOK {
		must(c.Fixture.t, "decode "+text, json.Unmarshal([]byte(text), &v))
	}
	return v
}

// TenantSettings returns settings with the token "TOKEN-" + number.
func TenantSettings(provider, number string) string {
	if provider == "wa" {
		return fmt.Sprintf(`{"phone_number_id":%q,"access_token":"TOKEN-%[1]s"}`, number)
	}
	return fmt.Sprintf(`{"username":"AC%s","token":"TOKEN-%[1]s","from":%[1]q}`, number)
}

func (c TenantClient) Set(provider, number string) httpapi.ProviderView {
	c.Fixture.t.Helper()
	return c.Call("PUT", provider, TenantSettings(provider, number), 200)
}

// Send submits a message without naming a provider, on the channel of the given provider.
func (c TenantClient) Send(provider string, count int) (ids []string) {
	for i := range count {
		ids = append(ids, c.MustSubmit(map[string]any{"channel": c.Fixture.Providers[provider].Channel,
			"to": fmt.Sprintf("+49151123456%02d", 78-i), "body": "Tomorrow at 9."}))
	}
	return ids
}

// Want checks the status of messages, and the code of their error if it is final.
func (c TenantClient) Want(want string, ids ...string) {
	c.Fixture.t.Helper()
	for _, id := range ids {
		m := c.GetMessage(id)
		got := m.Status
		if m.Final && m.Error.Code != "" {
			got += " " + m.Error.Code
		}
		if got != want {
			c.Fixture.t.Fatalf("the message of %s is %s, want %s: %+v", c.Name, got, want, m)
		}
	}
}

// Callbacks returns the account's callbacks of one type.
func (c TenantClient) Callbacks(kind string) []string {
	time.Sleep(3 * time.Second)
	return slices.DeleteFunc(c.Fixture.Receiver.AcceptedBodies("/"+c.Name), func(body string) bool {
		return !strings.HasPrefix(body, `{"type":"`+kind+`"`)
	})
}

func (c TenantClient) WantReplies(texts ...string) (bodies []string) {
	c.Fixture.t.Helper()
	bodies = c.Callbacks("reply.received")
	var got []string
	for _, body := range bodies {
		var event struct{ Data struct{ Text string } }
		must(c.Fixture.t, "decode "+body, json.Unmarshal([]byte(body), &event))
		got = append(got, event.Data.Text)
	}
	if slices.Sort(got); !slices.Equal(got, slices.Sorted(slices.Values(texts))) {
		c.Fixture.t.Errorf("%s got the replies %q, want %q", c.Name, got, texts)
	}
	return bodies
}

func (c TenantClient) WantNoAlerts() {
	c.Fixture.t.Helper()
	status, err := c.Admin.Status(c.Fixture.t.Context())
	must(c.Fixture.t, "read the status", err)
	for _, a := range status.Alerts {
		if a.Name != "database_unsafe" {
			c.Fixture.t.Errorf("the operator got the alert %+v", a)
		}
	}
	if _, text := c.RequestWithoutDefaultHeaders("GET", "/readyz", ""); strings.Contains(text, "degraded") {
		c.Fixture.t.Errorf("the node is %s", text)
	}
}

func PostForm(n *appliancetest.Node, hookURL string, form url.Values) (status int) {
	path, _, _ := strings.Cut(strings.TrimPrefix(hookURL, SMSPublicURL), "#")
	status, _ = n.RequestWithoutDefaultHeaders("POST", path, form.Encode(),
		"Content-Type", "application/x-www-form-urlencoded")
	return status
}

func (r TenantRequest) WhatsAppStatus(status string, errorCode int) string {
	return fmt.Sprintf(
		`{"id":%q,"status":%q,"timestamp":"1770000000","biz_opaque_callback_data":%q,"errors":[{"code":%d}]}`,
		r.ProviderID, status, r.Reference, errorCode)
}

func (c TenantClient) Change(changes account.FieldChanges) TenantClient {
	_, err := c.Admin.PatchAccount(c.Fixture.t.Context(), c.Name, changes)
	must(c.Fixture.t, "change "+c.Name, err)
	return c
}

func (f *TenantFixture) AddSmallTenant(n *appliancetest.Node, name string) TenantClient {
	return f.AddTenant(n, name, "sms", "wa").Change(account.FieldChanges{Plan: new("small")})
}

func (c TenantClient) WantReplyCount(want int) {
	c.Fixture.t.Helper()
	if got := len(c.Callbacks("reply.received")); got != want {
		c.Fixture.t.Errorf("%s got %d replies, want %d", c.Name, got, want)
	}
}
