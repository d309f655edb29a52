package acceptance

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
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
	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/testenv/sim"
	"forebay/raftstate/account"
)

const twilioAccount = "AC0123456789abcdef0123456789abcdef"

// providerTokens are what the stand-ins want, by the ends of the files' names in the manual.
var providerTokens = map[string]string{
	"twilio":   "hunter2f00d",
	"telegram": "110201543:hunter2-AAH_dq",
	"slack":    "xoxb-1-hunter2",
	"push":     "hunter2-push",
}

// providers stands in for Twilio, Telegram, Slack and somebody's gateway. Each takes and refuses
// what its documentation says, in the words that it has there.
type providers struct {
	mu    sync.Mutex
	taken []string // PROVIDER RECIPIENT TEXT
	calls map[string]int
}

// call counts a call to a recipient, and reports whether it is the first.
func (p *providers) call(to string) (first bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.calls[to]++
	return p.calls[to] == 1
}

func (p *providers) take(provider, to, text string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.taken = append(p.taken, provider+" "+to+" "+text)
}

func (p *providers) times(provider string, to, text any) (n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, taken := range p.taken {
		if taken == fmt.Sprint(provider, " ", to, " ", text) {
			n++
		}
	}
	return n
}

func answerJSON(w http.ResponseWriter, status int, text string) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_, _ = io.WriteString(w, text)
}

func readJSON(r *http.Request, v any) bool {
	return strings.HasPrefix(r.Header.Get("Content-Type"), "application/json") &&
		json.NewDecoder(r.Body).Decode(v) == nil
}

const busyNumber = "+4915100000429"

// twilio follows https://www.twilio.com/docs/messaging/api/message-resource.
func (p *providers) twilio(w http.ResponseWriter, r *http.Request) {
	user, password, _ := r.BasicAuth()
	to, text := r.PostFormValue("To"), r.PostFormValue("Body")
	switch {
	case user != twilioAccount || password != providerTokens["twilio"]:
		answerJSON(w, 401, `{"code": 20003, "message": "Authenticate", "status": 401}`)
	case r.PostFormValue("From") != "+15017122661":
		answerJSON(w, 400, `{"code": 21212, "message": "Invalid From Number", "status": 400}`)
	case !regexp.MustCompile(`^\+\d{7,15}$`).MatchString(to):
		answerJSON(w, 400, `{"code": 21211, "message": "Invalid 'To' Phone Number", "status": 400}`)
	case to == busyNumber && p.call(to):
		w.Header().Set("Retry-After", "1")
		answerJSON(w, 429, `{"code": 20429, "message": "Too Many Requests", "status": 429}`)
	default:
		p.take("sms", to, text)
		answerJSON(w, 201, `{"account_sid": "`+twilioAccount+`", "error_code": null,
			"sid": "SM4711", "status": "queued", "subresource_uris": {"media": "/Media.json"}}`)
	}
}

// telegram follows https://core.telegram.org/bots/api#sendmessage.
func (p *providers) telegram(w http.ResponseWriter, r *http.Request) {
	var order struct {
		Chat json.Number `json:"chat_id"`
		Text string
	}
	switch {
	case r.PathValue("bot") != "bot"+providerTokens["telegram"]:
		answerJSON(w, 401, `{"ok":false,"error_code":401,"description":"Unauthorized"}`)
	case !readJSON(r, &order) || order.Chat == "":
		answerJSON(w, 400, `{"ok":false,"error_code":400,"description":"Bad Request: chat not found"}`)
	case order.Chat == "403":
		answerJSON(w, 403,
			`{"ok":false,"error_code":403,"description":"Forbidden: bot was blocked by the user"}`)
	default:
		p.take("telegram", order.Chat.String(), order.Text)
		answerJSON(w, 200, `{"ok":true,"result":{"message_id":42,"chat":{"id":1,"type":"private"}}}`)
	}
}

// slack follows https://api.slack.com/methods/chat.postMessage.
func (p *providers) slack(w http.ResponseWriter, r *http.Request) {
	var order struct{ Channel, Text string }
	switch {
	case r.Header.Get("Authorization") != "Bearer "+providerTokens["slack"]:
		answerJSON(w, 200, `{"ok":false,"error":"invalid_auth"}`)
	case !readJSON(r, &order) || !strings.HasPrefix(order.Channel, "C"):
		answerJSON(w, 200, `{"ok":false,"error":"channel_not_found"}`)
	default:
		p.take("slack", order.Channel, order.Text)
		answerJSON(w, 200, `{"ok":true,"channel":"C1","ts":"1503435956.000247","message":{"ts":"1"}}`)
	}
}

func (p *providers) push(w http.ResponseWriter, r *http.Request) {
	var order struct {
		Device, Title, Text string
		Urgent              bool
	}
	switch {
	case r.Header.Get("X-Api-Key") != providerTokens["push"] || r.Header.Get("Authorization") != "":
		p.call("a stranger")
		w.WriteHeader(http.StatusForbidden)
	case !readJSON(r, &order) || order.Title != "News" || !order.Urgent ||
		len(r.Header.Get("Idempotency-Key")) != 36:
		w.WriteHeader(http.StatusBadRequest)
	default:
		p.take("push", order.Device, order.Text)
		answerJSON(w, 202, `{"id": "p-1"}`)
	}
}

// logText keeps what an appliance logs.
type logText struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *logText) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

// TestProviders runs an appliance with the senders of the manual's page on providers, as they stand
// there but for their hosts and the place of their tokens.
func TestProviders(t *testing.T) {
	simulate(t, func(t *testing.T) {
		p, routes := &providers{calls: map[string]int{}}, http.NewServeMux()
		routes.HandleFunc("POST /2010-04-01/Accounts/"+twilioAccount+"/Messages.json", p.twilio)
		routes.HandleFunc("POST /{bot}/sendMessage", p.telegram)
		routes.HandleFunc("POST /api/chat.postMessage", p.slack)
		routes.HandleFunc("POST /push", p.push)
		server := sim.NewServer(t, routes)
		dir := t.TempDir()
		setToken := func(name, token string) {
			path := filepath.Join(dir, "secret_"+name)
			must(t, "write a token", os.WriteFile(path, []byte(token+"\n"), 0o600))
		}
		for name, token := range providerTokens {
			setToken(name, token)
		}

		page, err := os.ReadFile("../../packaging/doc/providers.md")
		must(t, "read the page", err)
		local := "allow_cidrs: [127.0.0.1/32]\n    url: " + server.URL
		here := strings.NewReplacer("providers:\n", "", "/run/credentials/forebay.service", dir,
			"url: https://api.twilio.com", local, "url: https://api.telegram.org", local,
			"url: https://slack.com", local, "http://10.0.4.7:8025", server.URL, "10.0.4.7", "127.0.0.1")
		text := "channels: {webhook: {allow_http: true}}\nproviders:\n" +
			"  closed: {channel: http, url: " + server.URL + "/push, body: '{}'}\n" +
			"  pasted: {channel: http, url: " + server.URL + "/xxxxx, body: '{}'}\n"
		var examples []map[string]any
		blocks := regexp.MustCompile("(?s)```(\\w*)\n(.*?)```")
		for _, block := range blocks.FindAllStringSubmatch(string(page), -1) {
			if block[1] == "" {
				text += here.Replace(block[2])
				continue
			}
			examples = append(examples, nil)
			must(t, "read an example", json.Unmarshal([]byte(block[2]), &examples[len(examples)-1]))
		}
		logs := new(logText)
		n := appliancetest.StartFromFile(t, appliancetest.NewConfigFile(t, text), func(o *appliance.Options) {
			o.DisableFileWatch = true
			o.ApplyProcessConfig = func(config.Config) error { return nil }
			o.Logger = slog.New(slog.NewTextHandler(logs, &slog.HandlerOptions{Level: slog.LevelDebug}))
		})
		var ids []string
		post := func(sender, to string) string {
			m := map[string]any{"channel": "http", "provider": sender, "to": to, "body": "Hi"}
			ids = append(ids, n.MustSubmit(m))
			return ids[len(ids)-1]
		}
		await := func(id, what string, holds func(appliancetest.MessageView) bool) {
			t.Helper()
			appliancetest.Eventually(t, time.Minute, what, func() bool { return holds(n.GetMessage(id)) })
		}
		stopped := func(v appliancetest.MessageView) bool { return v.HoldReason == "channel_stopped" }

		code, _ := n.Submit(`{"channel": "http", "provider": "sms", "to": "1", "body": "b"}`)
		if code != http.StatusForbidden {
			t.Errorf("by a sender that the account does not have: %d", code)
		}
		_, err = n.Admin.PatchAccount(t.Context(), "acme",
			account.Changes{Providers: new("sms,telegram,slack,push,closed")})
		must(t, "give the account the senders", err)

		// Each example arrives once, as it was written, and has the provider's id.
		var got []string
		for _, m := range examples {
			v := n.WaitForStatus(n.MustSubmit(m), "sent")
			got = append(got, v.ProviderID)
			if times := p.times(m["provider"].(string), m["to"], m["body"]); times != 1 || !v.Final {
				t.Errorf("%v arrived %d times, and is %+v", m, times, v)
			}
		}
		if want := []string{"SM4711", "42", "1503435956.000247", "p-1"}; !slices.Equal(got, want) {
			t.Errorf("the providers' ids are %q, want %q", got, want)
		}
		tested, err := n.Admin.TestProvider(t.Context(), "sms", "+4915112345678")
		if err != nil || tested.ProviderID != "SM4711" {
			t.Errorf("the test of a sender: %+v, %v", tested, err)
		}

		_, err = n.Admin.TestProvider(t.Context(), "pasted", "x")
		if err == nil || !strings.Contains(err.Error(), "can't be used") {
			t.Errorf("the test of a sender whose URL is only a placeholder: %v", err)
		}

		// What the providers refuse, or want later.
		if v := n.WaitForStatus(post("sms", busyNumber), "sent"); v.Attempts[0].Outcome != "throttled" {
			t.Errorf("after a 429: %+v", v)
		}
		if v := n.WaitForStatus(post("telegram", "403"), "failed"); v.Error.Code != "recipient_refused" {
			t.Errorf("to somebody who has blocked the bot: %+v", v)
		}
		await(post("slack", "nowhere"), "Slack's 200 counts as a refusal", func(v appliancetest.MessageView) bool {
			return len(v.Attempts) > 0 && v.Attempts[0].Outcome == "unclassified_failure"
		})

		// A wrong token stops its sender and tells the operator. The messages wait for the right one.
		setToken("twilio", "hunter2-old")
		setToken("telegram", "1:hunter2-old")
		n.ReloadConfig()
		sms := post("sms", "+4915100000001")
		chat := post("telegram", "7")
		listed := post("sms", "+4915100000002")
		for _, id := range []string{sms, chat, listed} {
			await(id, "a wrong token stops the sender", stopped)
		}
		appliancetest.EventuallySlow(t, time.Minute, "an alert",
			func() bool { return fires(n.Admin, "channel_stopped") })
		status, err := n.Admin.Status(t.Context())
		must(t, "ask for the status", err)
		code, said := n.Request("PUT", "/v1/suppressions/+4915100000002", `{"reason": "unsubscribe"}`)
		if code/100 != 2 {
			t.Errorf("put a number on the suppression list: %d %s", code, said)
		}
		setToken("twilio", providerTokens["twilio"])
		setToken("telegram", providerTokens["telegram"])
		n.ReloadConfig()
		n.WaitForStatus(sms, "sent")
		n.WaitForStatus(chat, "sent")
		n.WaitForStatus(listed, "suppressed")

		// A private network is open to the sender that names it, and to nobody else.
		await(post("closed", "x"), "a sender without allow_cidrs stops", stopped)
		hook := n.MustSubmit(map[string]any{"channel": "webhook", "to": server.URL + "/push", "body": "{}"})
		await(hook, "the webhook is turned down",
			func(v appliancetest.MessageView) bool { return v.Error.Code != "" })
		if !p.call("a stranger") {
			t.Error("the gateway was called by a webhook, or by a sender without allow_cidrs")
		}

		shown := fmt.Sprintf("%+v %+v", status, n.RunningConfig())
		for _, id := range ids {
			view, err := n.Admin.Message(t.Context(), id)
			must(t, "show a message", err)
			shown += string(view)
		}
		must(t, "stop", n.Stop())
		shown += logs.text.String()
		basic := base64.StdEncoding.EncodeToString([]byte(twilioAccount + ":hunter2"))
		for _, secret := range []string{"hunter2", basic[:len(basic)-4]} {
			if before, _, found := strings.Cut(shown, secret); found {
				t.Errorf("a token is shown after %s", before[max(0, len(before)-200):])
			}
		}
		if !strings.Contains(shown, "Unauthorized") || !strings.Contains(shown, "Authenticate") {
			t.Error("the operator does not learn what the providers said")
		}
	})
}
