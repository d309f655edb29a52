package channels

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/sink/channel/gateway"
)

const twilioAccount = "AC0123456789abcdef0123456789abcdef"

// providerTokens holds the tokens that the fake providers expect. The manual names a secret file
// for each provider, and each map key is the suffix of that file's name.
var providerTokens = map[string]string{
	"twilio":   "hunter2f00d",
	"vonage":   "hunter2abcdef012",
	"telegram": "110201543:hunter2-AAH_dq",
	"slack":    "xoxb-1-hunter2",
	"push":     "hunter2-push",
}

// fakeProviders imitates Twilio, Vonage, Telegram, Slack and a custom push gateway. The responses
// for accepted and rejected requests are taken from each vendor's documentation.
type fakeProviders struct {
	mu                      sync.Mutex
	acceptedMessages        []string // each entry is "PROVIDER RECIPIENT TEXT"
	requestCountByRecipient map[string]int
}

// countRequest counts a request for a recipient, and reports whether it was the first.
func (p *fakeProviders) countRequest(to string) (isFirstRequest bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.requestCountByRecipient[to]++
	return p.requestCountByRecipient[to] == 1
}

func (p *fakeProviders) recordAccepted(provider, to, text string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.acceptedMessages = append(p.acceptedMessages, provider+" "+to+" "+text)
}

func (p *fakeProviders) timesAccepted(provider string, to, text any) (n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, entry := range p.acceptedMessages {
		if entry == fmt.Sprint(provider, " ", to, " ", text) {
			n++
		}
	}
	return n
}

func readJSON(r *http.Request, v any) bool {
	return strings.HasPrefix(r.Header.Get("Content-Type"), "application/json") &&
		json.NewDecoder(r.Body).Decode(v) == nil
}

const throttledNumber = "+4915100000429"

// serveTwilio follows https://www.twilio.com/docs/messaging/api/message-resource.
func (p *fakeProviders) serveTwilio(w http.ResponseWriter, r *http.Request) {
	user, password, _ := r.BasicAuth()
	to, text := r.PostFormValue("To"), r.PostFormValue("Body")
	switch {
	case user != twilioAccount || password != providerTokens["twilio"]:
		acceptance.RespondJSON(w, 401, `{"code": 20003, "message": "Authenticate", "status": 401}`)
	case r.PostFormValue("From") != "+15017122661":
		acceptance.RespondJSON(w, 400, `{"code": 21212, "message": "Invalid From Number", "status": 400}`)
	case !regexp.MustCompile(`^\+\d{7,15}$`).MatchString(to):
		acceptance.RespondJSON(w, 400, `{"code": 21211, "message": "Invalid 'To' Phone Number", "status": 400}`)
	case to == throttledNumber && p.countRequest(to):
		w.Header().Set("Retry-After", "1")
		acceptance.RespondJSON(w, 429, `{"code": 20429, "message": "Too Many Requests", "status": 429}`)
	default:
		p.recordAccepted("sms", to, text)
		acceptance.RespondJSON(w, 201, `{"account_sid": "`+twilioAccount+`", "error_code": null,
			"sid": "SM4711", "status": "queued", "subresource_uris": {"media": "/Media.json"}}`)
	}
}

// serveVonage follows https://developer.vonage.com/en/api/sms.
func (p *fakeProviders) serveVonage(w http.ResponseWriter, r *http.Request) {
	if key, secret, _ := r.BasicAuth(); key != "abcd1234" || secret != providerTokens["vonage"] {
		acceptance.RespondJSON(w, 200, `{"message-count": "1", "messages": [{"status": "4"}]}`)
		return
	}
	p.recordAccepted("vonage", "+"+r.PostFormValue("to"), r.PostFormValue("text"))
	acceptance.RespondJSON(w, 200, `{"message-count": "1", "messages": [{"message-id": "0A01", "status": "0"}]}`)
}

// serveTelegram is a fake of https://core.telegram.org/bots/api#sendmessage.
func (p *fakeProviders) serveTelegram(w http.ResponseWriter, r *http.Request) {
	var body struct {
		Chat json.Number `json:"chat_id"`
		Text string
	}
	switch {
	case r.PathValue("bot") != "bot"+providerTokens["telegram"]:
		acceptance.RespondJSON(w, 401, `{"ok":false,"error_code":401,"description":"Unauthorized"}`)
	case !readJSON(r, &body) || body.Chat == "":
		acceptance.RespondJSON(w, 400, `{"ok":false,"error_code":400,"description":"Bad Request: chat not found"}`)
	case body.Chat == "403":
		acceptance.RespondJSON(w, 403,
			`{"ok":false,"error_code":403,"description":"Forbidden: bot was blocked by the user"}`)
	default:
		p.recordAccepted("telegram", body.Chat.String(), body.Text)
		acceptance.RespondJSON(w, 200, `{"ok":true,"result":{"message_id":42,"chat":{"id":1,"type":"private"}}}`)
	}
}

// serveSlack imitates the Slack API as documented at
// https://api.slack.com/methods/chat.postMessage.
func (p *fakeProviders) serveSlack(w http.ResponseWriter, r *http.Request) {
	var body struct{ Channel, Text string }
	switch {
	case r.Header.Get("Authorization") != "Bearer "+providerTokens["slack"]:
		acceptance.RespondJSON(w, 200, `{"ok":false,"error":"invalid_auth"}`)
	case !readJSON(r, &body) || body.Channel == "CNOWHERE":
		acceptance.RespondJSON(w, 200, `{"ok":false,"error":"channel_not_found"}`)
	default:
		p.recordAccepted("slack", body.Channel, body.Text)
		acceptance.RespondJSON(w, 200, `{"ok":true,"channel":"C1","ts":"1503435956.000247","message":{"ts":"1"}}`)
	}
}

func (p *fakeProviders) servePush(w http.ResponseWriter, r *http.Request) {
	var body struct {
		Device, Title, Text string
		Urgent              bool
	}
	switch {
	case r.Header.Get("X-Api-Key") != providerTokens["push"] || r.Header.Get("Authorization") != "":
		p.countRequest("unauthenticated")
		w.WriteHeader(http.StatusForbidden)
	case !readJSON(r, &body) || body.Title != "News" || !body.Urgent ||
		len(r.Header.Get("Idempotency-Key")) != 36:
		w.WriteHeader(http.StatusBadRequest)
	default:
		p.recordAccepted("push", body.Device, body.Text)
		acceptance.RespondJSON(w, 202, `{"id": "p-1"}`)
	}
}

// logBuffer collects a node's log output. Write is safe for concurrent use.
type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *logBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

// TestProviderExamplesInManual runs a node with the example provider configurations from
// providers.md, and those for SMS that it refers to. The test changes only the providers' hosts and
// the paths of their token files.
func TestProviderExamplesInManual(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		p, routes := &fakeProviders{requestCountByRecipient: map[string]int{}}, http.NewServeMux()
		routes.HandleFunc("POST /2010-04-01/Accounts/"+twilioAccount+"/Messages.json", p.serveTwilio)
		routes.HandleFunc("POST /sms/json", p.serveVonage)
		routes.HandleFunc("POST /{bot}/sendMessage", p.serveTelegram)
		routes.HandleFunc("POST /api/chat.postMessage", p.serveSlack)
		routes.HandleFunc("POST /push", p.servePush)
		firebase := new(fakes.Firebase)
		routes.Handle("/", firebase)
		server := sim.NewServer(t, routes)
		dir := t.TempDir()
		setToken := func(name, token string) {
			path := filepath.Join(dir, "secret_"+name)
			must(t, "write a token", os.WriteFile(path, []byte(token+"\n"), 0o600))
		}
		for name, token := range providerTokens {
			setToken(name, token)
		}
		setToken("unusable", "{}")
		setToken("fcm", fakes.FirebaseKeyFile(server.URL, fakes.FirebaseKeyID))

		guide := acceptance.ReadManualPages(t, "sms.md")
		smsProviders := regexp.MustCompile("(?s)providers:\n  sms:\n[^`]*").FindString(guide)
		smsMessages := regexp.MustCompile("(?s)```json\n.*?```\n").FindAllString(guide, -1)
		page := strings.Join(smsMessages, "") + acceptance.ReadManualPages(t, "providers.md")
		replacements := []string{"providers:\n", "", "/run/credentials/forebay.service", dir,
			"http://10.0.4.7:8025", server.URL, "10.0.4.7", "127.0.0.1"}
		for _, name := range gateway.PresetNames() {
			path := presetPath(t, name)
			replacements = append(replacements, "preset: "+name,
				fmt.Sprintf("preset: %s\n    allow_cidrs: [127.0.0.1/32]\n    url: %s%s", name, server.URL, path))
		}
		localURLReplacer := strings.NewReplacer(replacements...)
		text := "channels: {webhook: {allow_http: true}}\nproviders:\n" +
			"  closed: {channel: http, url: " + server.URL + "/push, body: '{}', id_pointer: /id}\n" +
			"  unusable: {preset: fcm, service_account_file: " + dir + "/secret_unusable}\n" +
			localURLReplacer.Replace(smsProviders)
		var examples []map[string]any
		codeBlockPattern := regexp.MustCompile("(?s)```(\\w*)\n(.*?)```")
		for _, block := range codeBlockPattern.FindAllStringSubmatch(page, -1) {
			if block[1] == "" {
				text += localURLReplacer.Replace(block[2])
				continue
			}
			examples = append(examples, nil)
			must(t, "read an example", json.Unmarshal([]byte(block[2]), &examples[len(examples)-1]))
		}
		logs := new(logBuffer)
		n := appliancetest.StartFromFile(t, appliancetest.NewConfigFile(t, text), func(o *appliance.Options) {
			o.DisableFileWatch = true
			o.DisabledComponents = config.Problems{{Key: "providers.unusable.service_account_file"}}
			o.ApplyProcessConfig = func(config.Config) error { return nil }
			o.Logger = slog.New(slog.NewTextHandler(logs, &slog.HandlerOptions{Level: slog.LevelDebug}))
		})
		var ids []string
		post := func(provider, to string) string {
			m := map[string]any{"channel": "http", "provider": provider, "to": to, "body": "Hi"}
			ids = append(ids, n.MustSubmit(m))
			return ids[len(ids)-1]
		}
		awaitMessage := func(id, what string, condition func(appliancetest.MessageView) bool) {
			t.Helper()
			appliancetest.Eventually(t, time.Minute, what, func() bool { return condition(n.GetMessage(id)) })
		}
		isChannelStopped := func(v appliancetest.MessageView) bool { return v.HoldReason == "channel_stopped" }

		code, _ := n.Submit(`{"channel": "http", "provider": "sms", "to": "1", "body": "b"}`)
		if code != http.StatusForbidden {
			t.Errorf("submit with a provider that the account may not use: got %d, want 403", code)
		}
		_, err := n.Admin.PatchAccount(t.Context(), "acme",
			account.FieldChanges{Providers: &[]string{
				"sms", "vonage", "telegram", "slack", "fcm", "ios", "push", "closed"}})
		must(t, "give the account the providers", err)

		// Each example must arrive once and unchanged, and the message must record the ID that the
		// provider assigned.
		var got []string
		for _, m := range examples {
			v := n.WaitForStatus(n.MustSubmit(m), "sent")
			got = append(got, v.ProviderID)
			acceptedCount := p.timesAccepted(m["provider"].(string), m["to"], m["body"])
			if m["provider"] == "fcm" || m["provider"] == "ios" {
				acceptedCount = strings.Count(fmt.Sprint(firebase.Accepted()), m["body"].(string))
			}
			if acceptedCount != 1 || !v.Final {
				t.Errorf("%v arrived %d times, and is %+v", m, acceptedCount, v)
			}
		}
		want := []string{"SM4711", "0A01", "42", "1503435956.000247",
			"projects/northwind/messages/1", "projects/northwind/messages/2", "p-1"}
		if !slices.Equal(got, want) {
			t.Fatalf("the provider IDs are %q, want %q", got, want)
		}
		// The fields are those of https://firebase.google.com/docs/cloud-messaging/ios/send-image.
		iosRequest := strings.Join(strings.Fields(firebase.Accepted()[1].Body), "")
		for _, field := range []string{
			`"fcm_options":{"image":"https://example.org/ben.jpg"}`,
			`"aps":{"badge":3,"sound":"default","mutable-content":1}`,
		} {
			if !strings.Contains(iosRequest, field) {
				t.Errorf("the request for iOS lacks %s: %s", field, iosRequest)
			}
		}
		testResult, err := n.Admin.TestProvider(t.Context(), "sms", "+4915112345678")
		if err != nil || testResult.ProviderID != "SM4711" {
			t.Errorf("test a provider: %+v, %v", testResult, err)
		}

		_, err = n.Admin.TestProvider(t.Context(), "unusable", "x")
		if err == nil || !strings.Contains(err.Error(), "cannot be used") {
			t.Errorf("test a provider whose key file is unusable: %v", err)
		}

		// Check the outcomes when a provider throttles or rejects a message.
		if v := n.WaitForStatus(post("sms", throttledNumber), "sent"); v.Attempts[0].Outcome != "throttled" {
			t.Errorf("after a 429: %+v", v)
		}
		if v := n.WaitForStatus(post("telegram", "403"), "failed"); v.Error.Code != "opted_out" {
			t.Errorf("to a user who has blocked the bot: %+v", v)
		}
		if v := n.WaitForStatus(post("slack", "CNOWHERE"), "failed"); len(v.Attempts) != 1 {
			t.Errorf("to a Slack channel that does not exist: %+v", v)
		}

		// If a provider's API token is invalid, delivery through that provider stops and an alert
		// fires. The provider's messages wait until the token is fixed.
		setToken("twilio", "hunter2-old")
		setToken("telegram", "1:hunter2-old")
		n.ReloadConfig()
		sms := post("sms", "+4915100000001")
		telegramID := post("telegram", "7")
		suppressedID := post("sms", "+4915100000002")
		for _, id := range []string{sms, telegramID, suppressedID} {
			awaitMessage(id, "an invalid token stops the provider", isChannelStopped)
		}
		appliancetest.EventuallyWithSlowPolling(t, time.Minute, "the alert channel_stopped fires",
			func() bool { return acceptance.IsAlertFiring(n.Admin, "channel_stopped") })
		status, err := n.Admin.Status(t.Context())
		must(t, "get the status", err)
		code, body := n.Request("PUT", "/v1/suppressions/+4915100000002", `{"reason": "unsubscribe"}`)
		if code/100 != 2 {
			t.Errorf("put a number on the suppression list: %d %s", code, body)
		}
		setToken("twilio", providerTokens["twilio"])
		setToken("telegram", providerTokens["telegram"])
		n.ReloadConfig()
		n.WaitForStatus(sms, "sent")
		n.WaitForStatus(telegramID, "sent")
		n.WaitForStatus(suppressedID, "suppressed")

		// Requests to a provider can reach a private network only if the provider's allow_cidrs
		// lists that network.
		awaitMessage(post("closed", "+4915112345678"), "a provider without allow_cidrs stops", isChannelStopped)
		webhookID := n.MustSubmit(map[string]any{"channel": "webhook", "to": server.URL + "/push", "body": "{}"})
		awaitMessage(webhookID, "the webhook is blocked",
			func(v appliancetest.MessageView) bool { return v.Error.Code != "" })
		if !p.countRequest("unauthenticated") {
			t.Error("the gateway got a request from a webhook or from a provider without allow_cidrs")
		}

		output := fmt.Sprintf("%+v %+v", status, n.RunningConfig())
		for _, id := range ids {
			view, err := n.Admin.Message(t.Context(), id)
			must(t, "show a message", err)
			output += string(view)
		}
		must(t, "stop", n.Stop())
		output += logs.text.String()
		basicAuthCredentials := base64.StdEncoding.EncodeToString([]byte(twilioAccount + ":hunter2"))
		for _, secret := range []string{"hunter2", basicAuthCredentials[:len(basicAuthCredentials)-4]} {
			if textBeforeSecret, _, found := strings.Cut(output, secret); found {
				t.Errorf("a token is shown after %s", textBeforeSecret[max(0, len(textBeforeSecret)-200):])
			}
		}
		if !strings.Contains(output, "Unauthorized") || !strings.Contains(output, "Authenticate") {
			t.Error("the operator-facing output lacks the providers' error messages")
		}
	})
}

// presetPath returns the template of the path in a preset's URL.
func presetPath(t *testing.T, name string) string {
	preset, _ := gateway.Preset(name)
	match := regexp.MustCompile(`(?m)^url: https://[^/]+(.*)`).FindSubmatch(preset)
	if match == nil {
		t.Fatalf("the preset %s has no URL", name)
	}
	return string(match[1])
}
