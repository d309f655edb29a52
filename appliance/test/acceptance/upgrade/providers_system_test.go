//go:build system

package upgrade

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/fakes"
	"forebay/raftstate/account"
)

const (
	publicURL      = "https://forebay.example.org"
	operatorSecret = "the-operators-token-and-app-secret"
	operatorNumber = "7"
)

// fields is the body of a submission.
type fields = map[string]any

// vendor stands in for Meta and Twilio, and accepts every message. The names of its fields come
// from the sources that package whatsapp and the Twilio preset cite.
type vendor struct {
	mu       sync.Mutex
	requests map[string][]vendorRequest // by the message's text
}

type vendorRequest struct {
	id, token, from string
	to, userID      string
	reportURL       string // of an SMS
	callbackData    string // of a WhatsApp message
}

func (v *vendor) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	var r vendorRequest
	var text string
	if path, isMeta := strings.CutPrefix(req.URL.Path, "/v23.0/"); isMeta {
		r.from = strings.TrimSuffix(path, "/messages")
		if req.Method == http.MethodGet {
			fmt.Fprintf(w, `{"id":%q}`, r.from)
			return
		}
		var body struct {
			To, Recipient string
			Text          struct{ Body string }
			CallbackData  string `json:"biz_opaque_callback_data"`
		}
		if json.NewDecoder(req.Body).Decode(&body) != nil {
			w.WriteHeader(http.StatusBadRequest)
			return
		}
		r.token = strings.TrimPrefix(req.Header.Get("Authorization"), "Bearer ")
		text, r.to, r.userID = body.Text.Body, body.To, body.Recipient
		r.callbackData = body.CallbackData
	} else {
		_, r.token, _ = req.BasicAuth()
		text, r.from, r.to = req.FormValue("Body"), req.FormValue("From"), req.FormValue("To")
		r.reportURL = req.FormValue("StatusCallback")
	}
	v.mu.Lock()
	r.id = fmt.Sprint("id.", text, ".", len(v.requests[text]))
	v.requests[text] = append(v.requests[text], r)
	v.mu.Unlock()
	w.Header().Set("Content-Type", "application/json")
	fmt.Fprintf(w, `{"sid":%q,"messages":[{"id":%[1]q}]}`, r.id)
}

func (v *vendor) requestsFor(text string) []vendorRequest {
	v.mu.Lock()
	defer v.mu.Unlock()
	return slices.Clone(v.requests[text])
}

// providerWorkload adds email, SMS and WhatsApp messages to a workload, and keeps their ledger.
// The account "reminders" sends them without pause.
type providerWorkload struct {
	*workload
	vendor    *vendor
	relay     *fakes.SMTPServer
	callbacks *appliancetest.WebhookReceiver
	// placeholders expands the configuration files that configure writes.
	placeholders *strings.Replacer

	mu        sync.Mutex
	entries   []*entry // guarded by mu
	unsettled []*entry // the messages of the current step's load; guarded by mu
}

// entry is an acknowledged message to a provider.
type entry struct {
	account, channel, to string
	id                   string
	text                 string // unique; also the idempotency key
	// status is the last status that the test has waited for, and must be the status at the end.
	status string
	// The provider must have received the message this often at the end.
	minSends, maxSends int
}

func newProviderWorkload(w *workload) *providerWorkload {
	t := w.t
	t.Helper()
	rules := fakes.NewFaultRules(t, 1).ForRecipient(unknownAddress, "rcpt 550")
	p := &providerWorkload{workload: w, vendor: &vendor{requests: map[string][]vendorRequest{}},
		callbacks: appliancetest.NewWebhookReceiver(t)}
	p.relay = fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, rules, nil)
	server := httptest.NewServer(p.vendor)
	t.Cleanup(server.Close)
	secretFile := filepath.Join(w.configDir, "secret")
	must(t, "write the secret", os.WriteFile(secretFile, []byte(operatorSecret), 0o600))
	p.placeholders = strings.NewReplacer("PORT", fmt.Sprint(p.relay.Port()),
		"PUBLIC_URL", publicURL, "NUMBER", operatorNumber, "SECRET", secretFile,
		"META", fmt.Sprintf("channel: whatsapp, base_url: %q", server.URL),
		"TWILIO", fmt.Sprintf("preset: twilio, per_second: 10000, allow_cidrs: [127.0.0.0/8], url: %q",
			server.URL))
	p.configure("providers.yaml", `
http: {public_url: "PUBLIC_URL"}
delivery: {base_delay: 1s}
rate_limiting: {window: 1h}
providers:
  mail: {channel: email, host: 127.0.0.1, port: PORT, tls: none, from: noreply@example.org}
  sms: {TWILIO, username: u, token_file: "SECRET", from: "NUMBER"}
  wa: {META, phone_number_id: "NUMBER", access_token_file: "SECRET", app_secret_file: "SECRET"}
`)
	p.change("plan", "set", "test", "--channels", "archive,email,http,sms,webhook,whatsapp")
	p.addAccount("reminders", "", "mail", "sms", "wa")
	w.providers = p
	return p
}

// configure adds a file to conf.d, and makes every node apply it.
func (p *providerWorkload) configure(name, text string) {
	p.t.Helper()
	writeConfig(p.t, filepath.Join(p.configDir, "conf.d", name), p.placeholders.Replace(text))
	p.nodes[0].mustRun("config", "check")
	p.waitForAll("reloads its configuration", func(n *node) bool {
		_, err := n.admin.ReloadConfig(p.t.Context()) // an election can interrupt it
		return err == nil
	})
}

func (p *providerWorkload) addAccount(name, callbackURL string, providers ...string) {
	p.t.Helper()
	p.createAccount(p.nodes[0], name, "test")
	changes := account.FieldChanges{Providers: &providers, CallbackURL: &callbackURL}
	appliancetest.Eventually(p.t, timeout, name+" has its providers", func() bool {
		_, err := p.nodes[0].admin.PatchAccount(p.t.Context(), name, changes)
		return err == nil
	})
	p.waitForReplication()
}

func (p *providerWorkload) newPhoneNumber() string {
	return fmt.Sprintf("+491511%07d", p.serial.Add(1))
}

func (p *providerWorkload) newAddress() string { return p.uniqueName("person-") + "@example.org" }

// trySend submits a message until a node acknowledges it or rejects it for good, or ctx ends. Each
// retry goes to the next node. Unless extra names a recipient, the message goes to a new one.
func (p *providerWorkload) trySend(
	ctx context.Context, account, channel string, extra fields,
) (e *entry, r appliancetest.SubmitResult) {
	next := int(p.serial.Add(1))
	text := fmt.Sprint("text-", next)
	body := fields{"channel": channel, "to": p.newPhoneNumber(), "body": text}
	if channel == "email" {
		body["to"], body["subject"] = p.newAddress(), "Reminder"
	}
	maps.Copy(body, extra)
	for ; ctx.Err() == nil; time.Sleep(loadInterval) {
		next++
		r = p.target(p.nodes[next%len(p.nodes)], account).
			Send("", body, http.Header{"Idempotency-Key": {text}})
		if r.ID != "" {
			e = &entry{account: account, channel: channel, to: body["to"].(string), id: r.ID,
				text: text, minSends: 1, maxSends: 1}
			p.mu.Lock()
			defer p.mu.Unlock()
			p.entries = append(p.entries, e)
			return e, r
		}
		if !isRetryable(r) {
			break
		}
	}
	return nil, r
}

func (p *providerWorkload) send(account, channel string, extra fields) *entry {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.t.Context(), timeout)
	defer cancel()
	e, result := p.trySend(ctx, account, channel, extra)
	if e == nil {
		p.t.Fatalf("submit %v on %s as %s: %+v", extra, channel, account, result)
	}
	return e
}

// run sends messages on each channel in turn until ctx ends.
func (p *providerWorkload) run(ctx context.Context) {
	for i := 0; ctx.Err() == nil; i++ {
		channel := []string{"email", "http", "whatsapp"}[i%3]
		if e, result := p.trySend(ctx, "reminders", channel, nil); e != nil {
			p.mu.Lock()
			p.unsettled = append(p.unsettled, e)
			p.mu.Unlock()
		} else if !isRetryable(result) {
			p.t.Errorf("submit on %s: %+v", channel, result)
		}
		time.Sleep(2 * loadInterval)
	}
}

// settle waits until the messages of run have been sent, and reports them as delivered where
// Forebay has asked for that. A report often reaches another release than the one that has sent.
func (p *providerWorkload) settle() {
	p.t.Helper()
	var reported []*entry
	for _, e := range p.unsettled {
		p.waitFor(e, "sent")
		if e.channel == "whatsapp" || e.channel == "http" && p.lastRequest(e).reportURL != "" {
			p.report(e, "delivered", 0)
			reported = append(reported, e)
		}
	}
	for _, e := range reported {
		p.waitFor(e, "delivered")
	}
	p.unsettled = nil
}

// call sends a request with an account's key to a random node. It retries after a 503.
func (p *providerWorkload) call(account, method, path, body string) (status int, text string) {
	p.t.Helper()
	appliancetest.Eventually(p.t, timeout, method+" "+path+" is available", func() bool {
		client := p.shuffledNodes()[0].AsNode()
		client.APIKey = p.key(account)
		status, text = client.Request(method, path, body)
		return status != http.StatusServiceUnavailable
	})
	return status, text
}

func (p *providerWorkload) mustCall(account, method, path, body string) (text string) {
	p.t.Helper()
	status, text := p.call(account, method, path, body)
	if status >= 300 {
		p.t.Fatalf("%s %s as %s: %d %s", method, path, account, status, text)
	}
	return text
}

// lookUp returns a message. If its ID is a second ID, lookUp replaces it with the original's.
func (p *providerWorkload) lookUp(e *entry) (m appliancetest.MessageView) {
	p.t.Helper()
	var view struct {
		appliancetest.MessageView
		DuplicateOf string `json:"duplicate_of"`
	}
	status, text := p.call(e.account, "GET", "/v1/messages/"+e.id, "")
	if status != http.StatusOK { // a message is not found while it is in another node's WAL
		return appliancetest.MessageView{Status: text}
	}
	must(p.t, "decode "+text, json.Unmarshal([]byte(text), &view))
	e.id = cmp.Or(view.DuplicateOf, e.id)
	return view.MessageView
}

func (p *providerWorkload) waitFor(e *entry, status string) (m appliancetest.MessageView) {
	p.t.Helper()
	defer func() {
		if m.Status != status {
			p.t.Logf("%+v is %+v", *e, m)
		}
	}()
	appliancetest.Eventually(p.t, timeout, e.text+" is "+status, func() bool {
		m = p.lookUp(e)
		return m.Status == status
	})
	e.status = status
	return m
}

// waitForUnsent is like waitFor, for a message that must never reach its provider.
func (p *providerWorkload) waitForUnsent(e *entry, status string) {
	p.t.Helper()
	e.minSends, e.maxSends = 0, 0
	p.waitFor(e, status)
}

func (p *providerWorkload) sendCount(e *entry) int {
	return p.relay.TimesAccepted(e.id) + len(p.vendor.requestsFor(e.text))
}

func (p *providerWorkload) lastRequest(e *entry) vendorRequest {
	p.t.Helper()
	requests := p.vendor.requestsFor(e.text)
	if len(requests) == 0 {
		p.t.Fatalf("the vendor has not received %+v", *e)
	}
	return requests[len(requests)-1]
}

// post sends a request without an API key to a random node. Like a vendor, it retries after a 503.
func (p *providerWorkload) post(hookURL, body string, header ...string) {
	p.t.Helper()
	path, _, _ := strings.Cut(strings.TrimPrefix(hookURL, publicURL), "#")
	appliancetest.Eventually(p.t, timeout, path+" is available", func() bool {
		n := p.shuffledNodes()[0]
		status, text := n.AsNode().RequestWithoutDefaultHeaders("POST", path, body, header...)
		if status != http.StatusOK && status != http.StatusServiceUnavailable {
			p.t.Fatalf("node %d, %s: POST %s %s: %d %s", n.id, n.build.name, path, body, status, text)
		}
		return status == http.StatusOK
	})
}

func (p *providerWorkload) postAsTwilio(hookURL string, form url.Values) {
	p.t.Helper()
	p.post(hookURL, form.Encode(), "Content-Type", "application/x-www-form-urlencoded")
}

func (p *providerWorkload) postAsMeta(number, field, update string) {
	p.t.Helper()
	body := fmt.Sprintf(`{"object":"whatsapp_business_account","entry":[{"changes":[{"field":
		"messages","value":{"metadata":{"phone_number_id":%q},%q:[%s]}}]}]}`, number, field, update)
	p.post("/hooks/whatsapp", body,
		"X-Hub-Signature-256", fakes.HubSignature(operatorSecret, []byte(body)))
}

// report posts a delivery report about the latest attempt. Only WhatsApp takes an error code.
func (p *providerWorkload) report(e *entry, status string, errorCode int) {
	p.t.Helper()
	r := p.lastRequest(e)
	if e.channel == "http" {
		if r.reportURL == "" {
			p.t.Fatalf("no report was requested for %+v", *e)
		}
		p.postAsTwilio(r.reportURL, url.Values{"MessageSid": {r.id}, "MessageStatus": {status}})
		return
	}
	update := fmt.Sprintf(`"id":%q,"status":%q,"timestamp":"%d","biz_opaque_callback_data":%q`,
		r.id, status, time.Now().Unix(), r.callbackData)
	if errorCode != 0 {
		update += fmt.Sprintf(`,"errors":[{"code":%d}]`, errorCode)
	} else {
		update += `,"pricing":{"billable":true,"pricing_model":"PMP","type":"regular","category":"utility"}`
	}
	p.postAsMeta(r.from, "statuses", "{"+update+"}")
}

// audit compares every acknowledged message with the store and with what the providers received.
func (p *providerWorkload) audit() {
	p.t.Helper()
	counts := map[string]int{}
	for _, e := range p.entries {
		m, sends := p.lookUp(e), p.sendCount(e)
		if m.Status != e.status || sends < e.minSends || sends > e.maxSends {
			p.t.Errorf("%+v was sent %d times, and is %+v", *e, sends, m)
		}
		counts[e.channel+" "+m.Status]++
	}
	p.t.Logf("messages to providers: %v", counts)
}
