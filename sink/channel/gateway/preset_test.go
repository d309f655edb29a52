package gateway_test

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/sink/channel/gateway"
	"forebay/sink/outbound"
	"forebay/wal/message"
)

// loadPreset loads a provider that has only a preset and credentials.
func loadPreset(t *testing.T, preset string) gateway.Settings {
	t.Helper()
	path := filepath.Join(t.TempDir(), "forebay.yaml")
	text := "providers: {a: {preset: " + preset +
		", per_second: 1, username: user, token_file: /token, from: '+14155552345'}}"
	if preset == "fcm" {
		text = "providers: {a: {preset: fcm, service_account_file: /key}}"
	}
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	cfg, _, err := config.Files{Path: path}.LoadWithoutSecrets()
	if err != nil {
		t.Fatal(err)
	}
	return cfg.Providers["a"].HTTP
}

// newPresetChannel returns a channel that sends a preset's requests to handler instead of the
// vendor's host.
func newPresetChannel(t *testing.T, preset string, handler http.HandlerFunc) *gateway.Channel {
	t.Helper()
	server := sim.NewServer(t, handler)
	t.Cleanup(server.Close)
	settings := loadPreset(t, preset)
	settings.URL = message.Secret(strings.Replace(settings.URL.Reveal(), settings.Origin(), server.URL, 1))
	if preset == "fcm" {
		settings.ServiceAccount = message.Secret(fakes.FirebaseKeyFile(server.URL, fakes.FirebaseKeyID))
	} else {
		settings.Token = "secret"
	}
	channel, err := gateway.New(settings, outbound.Dialer{Resolver: fakes.Resolver(t)}, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = channel.Close() })
	return channel
}

func sendText(t *testing.T, channel *gateway.Channel, to, text string) (sink.SendResult, error) {
	m := message.Message{Account: "acme", Channel: message.ChannelHTTP, To: to, Body: text}
	return channel.Send(t.Context(), &sink.Delivery{Attempt: 1, Record: message.Record{Message: m}})
}

// The expected requests come from the documentation that each preset cites.
func TestPresetsSendDocumentedRequests(t *testing.T) {
	const basicAuthAndForm = "Basic dXNlcjpzZWNyZXQ=|application/x-www-form-urlencoded|"
	sim.Run(t, func(t *testing.T) {
		for _, c := range []struct{ preset, to, text, want string }{
			{"twilio", "+14155550100", "A&B", "POST /2010-04-01/Accounts/user/Messages.json|" + basicAuthAndForm +
				"From=%2B14155552345&To=%2B14155550100&Body=A%26B"},
			{"vonage", "+447400123456", "5€ für Å", "POST /sms/json|" + basicAuthAndForm +
				"from=%2B14155552345&to=447400123456&text=5%E2%82%AC+f%C3%BCr+%C3%85"},
			{"vonage", "+447400123456", "a ł b", "POST /sms/json|" + basicAuthAndForm +
				"from=%2B14155552345&to=447400123456&text=a+%C5%82+b&type=unicode"},
			{"slack", "C1H9RESGL", `"A"`, "POST /api/chat.postMessage|Bearer secret|application/json; charset=utf-8|" +
				`{"channel": "C1H9RESGL", "text": "\"A\"", "mrkdwn": false}`},
			{"slack", "C1H9RESGL", "<!channel> &lt; *b*", "POST /api/chat.postMessage|Bearer secret|" +
				"application/json; charset=utf-8|" +
				`{"channel": "C1H9RESGL", "text": "&lt;!channel&gt; &amp;lt; *b*", "mrkdwn": false}`},
			{"telegram", "-1001234567890", `"A"`, "POST /botsecret/sendMessage||application/json|" +
				`{"chat_id": "-1001234567890", "text": "\"A\""}`},
		} {
			requests := make(chan string, 1)
			channel := newPresetChannel(t, c.preset, func(_ http.ResponseWriter, r *http.Request) {
				body, _ := io.ReadAll(r.Body)
				requests <- fmt.Sprintf("%s %s|%s|%s|%s", r.Method, r.RequestURI,
					r.Header.Get("Authorization"), r.Header.Get("Content-Type"), body)
			})
			if failure := channel.Validate(&message.Message{To: c.to}); failure != nil {
				t.Errorf("%s: %s: %s", c.preset, c.to, failure.Message)
			}
			_, _ = sendText(t, channel, c.to, c.text)
			if got := <-requests; got != c.want {
				t.Errorf("%s:\ngot  %s\nwant %s", c.preset, got, c.want)
			}
		}
	})
}

func TestManualsOverrideSendsSlackMarkup(t *testing.T) {
	page, err := os.ReadFile("../../../packaging/doc/providers.md")
	override := regexp.MustCompile("`body` with\\s+`'(.*)'`").FindSubmatch(page)
	if err != nil || override == nil {
		t.Fatalf("found no override: %v", err)
	}
	sim.Run(t, func(t *testing.T) {
		bodies := make(chan []byte, 1)
		server := sim.NewServer(t, http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			bodies <- body
		}))
		defer server.Close()
		settings := loadPreset(t, "slack, body: '"+string(override[1])+"'")
		settings.URL, settings.Token = message.Secret(server.URL), "secret"
		channel, err := gateway.New(settings, outbound.Dialer{Resolver: fakes.Resolver(t)}, nil)
		if err != nil {
			t.Fatal(err)
		}
		defer channel.Close()

		_, _ = sendText(t, channel, "C1H9RESGL", "<!here> *A* &amp; B")
		if got, want := string(<-bodies), `{"channel": "C1H9RESGL", "text": "<!here> *A* &amp; B"}`; got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	})
}

// The ranges come from the API descriptions that the presets cite.
func TestPresetsClampTTLToVendorsRange(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		fieldByPreset := map[string]string{"twilio": "ValidityPeriod", "vonage": "ttl"}
		for _, c := range []struct {
			preset    string
			remaining time.Duration
			want      string
		}{
			{"twilio", -time.Second, "1"},
			{"twilio", 0, "1"},
			{"twilio", 299500 * time.Millisecond, "300"},
			{"twilio", 24 * time.Hour, "36000"},
			{"vonage", 5 * time.Second, "20000"},
			{"vonage", 5 * time.Minute, "300000"},
			{"vonage", 30 * 24 * time.Hour, "604800000"},
		} {
			values := make(chan string, 1)
			channel := newPresetChannel(t, c.preset, func(_ http.ResponseWriter, r *http.Request) {
				values <- r.PostFormValue(fieldByPreset[c.preset])
			})
			_, _ = channel.Send(t.Context(), &sink.Delivery{ExpiresAt: time.Now().Add(c.remaining),
				Record: message.Record{Message: message.Message{To: "+14155550100", Body: "Hi"}}})
			if got := <-values; got != c.want {
				t.Errorf("%s with %v left: got %q, want %q", c.preset, c.remaining, got, c.want)
			}
		}
	})
}

func TestPresetsRejectRecipientListsAndNonCanonicalForms(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		for preset, recipients := range map[string][]string{
			"twilio": {"+14155550100,+14155550101", "whatsapp:+14155550100"},
			"vonage": {"447400123456"},
			"slack":  {"#general", "general", "c1h9resgl", "D1H9RESGL", "U1H9RESGL,U2H9RESGL"},
			// Telegram's server ignores leading zeros and everything after the digits.
			"telegram": {"@news", "04711", "4711x", "4711.0", "18446744073709556327"},
		} {
			channel := newPresetChannel(t, preset, nil)
			for _, to := range recipients {
				if channel.Validate(&message.Message{To: to}) == nil {
					t.Errorf("%s accepts %s", preset, to)
				}
			}
		}
	})
}

// The formats and error codes of these responses come from the documentation that each preset
// cites.
func TestPresetsClassifyDocumentedResponses(t *testing.T) {
	twilioError := func(status, code int) string {
		return fmt.Sprintf(`{"code": %d, "message": "…", "status": %d}`, code, status)
	}
	vonageError := func(code string) string {
		return `{"message-count": "1", "messages": [{"status": "` + code + `", "error-text": "…"}]}`
	}
	vonageTwoPartResponse := func(first, second string) string {
		return fmt.Sprintf(`{"message-count": "2", "messages": [{"message-id": "A", "status": %q},
			{"message-id": "B", "status": %q}]}`, first, second)
	}
	slackError := func(code string) string { return `{"error": "` + code + `", "ok": false}` }
	telegramError := func(status int, text string) string {
		return fmt.Sprintf(`{"ok":false,"error_code":%d,"description":%q}`, status, text)
	}
	sim.Run(t, func(t *testing.T) {
		for _, c := range []struct {
			preset     string
			status     int
			body, want string
		}{
			{"twilio", 201, `{"error_code": null, "sid": "SMaaaa", "status": "queued"}`, "sent as SMaaaa"},
			{"twilio", 200, "<html>Please log in to the proxy</html>", "unknown"},
			{"telegram", 200, "<html>Please log in to the proxy</html>", "unknown"},
			{"twilio", 400, twilioError(400, 21610), "permanent_failure, opted out"},
			{"twilio", 400, twilioError(400, 21211), "permanent_failure"},
			{"twilio", 400, twilioError(400, 21606), "unclassified_failure"},
			{"twilio", 400, twilioError(400, 21611), "throttled, provider"},
			{"twilio", 400, twilioError(400, 20005), "channel_stopped"},
			{"twilio", 401, twilioError(401, 20003), "channel_stopped"},
			{"twilio", 429, twilioError(429, 20429), "throttled"},
			{"twilio", 500, twilioError(500, 20500), "unknown"},

			{"vonage", 200, `{"message-count": "1", "messages": [{"to": "447700900000",
				"message-id": "0A0000000123ABCD1", "status": "0", "remaining-balance": "3.14159265"}]}`,
				"sent as 0A0000000123ABCD1"},
			{"vonage", 200, vonageError("1"), "throttled, provider"},
			{"vonage", 200, vonageError("2"), "unclassified_failure"},
			{"vonage", 200, vonageError("4"), "channel_stopped"},
			{"vonage", 200, vonageError("5"), "unknown"},
			{"vonage", 200, vonageError("7"), "permanent_failure"},
			{"vonage", 200, vonageError("9"), "channel_stopped"},
			{"vonage", 200, vonageError("33"), "permanent_failure"},
			{"vonage", 200, vonageTwoPartResponse("0", "0"), "sent as A"},
			{"vonage", 200, vonageTwoPartResponse("9", "9"), "channel_stopped"},
			{"vonage", 200, vonageTwoPartResponse("0", "9"), "unknown"},
			{"vonage", 200, vonageTwoPartResponse("1", "0"), "unknown"},
			{"vonage", 200, `{"message-count": "0", "messages": []}`, "unknown"},

			{"slack", 200, `{"channel": "C1H9RESGL", "message": {"ts": "1"}, "ok": true, "ts": "1503435956.000247"}`,
				"sent as 1503435956.000247"},
			{"slack", 200, slackError("too_many_attachments"), "unclassified_failure"},
			{"slack", 200, slackError("channel_not_found"), "permanent_failure"},
			{"slack", 200, slackError("token_revoked"), "channel_stopped"},
			{"slack", 200, slackError("rate_limited"), "throttled, recipient"},
			{"slack", 429, slackError("ratelimited"), "throttled, recipient"},
			{"slack", 200, slackError("team_added_to_org"), "temporary_failure"},
			{"slack", 200, slackError("fatal_error"), "unknown"},

			{"telegram", 200, `{"ok":true,"result":{"message_id":42,"chat":{"id":1}}}`, "sent as 42"},
			{"telegram", 403, telegramError(403, "Forbidden: bot was blocked by the user"),
				"permanent_failure, opted out"},
			{"telegram", 403, telegramError(403, "Forbidden: user is deactivated"), "permanent_failure"},
			{"telegram", 403, telegramError(403, "Forbidden: bot was kicked from the group chat"), "permanent_failure"},
			{"telegram", 403, "<html>A firewall's page</html>", "unclassified_failure"},
			{"telegram", 400, telegramError(400, "Bad Request: chat not found"), "permanent_failure"},
			{"telegram", 400, telegramError(400, "Bad Request: the bot has already been closed"),
				"unclassified_failure"},
			{"telegram", 401, telegramError(401, "Unauthorized: invalid token specified"), "channel_stopped"},
			{"telegram", 404, telegramError(404, "Not Found"), "channel_stopped"},
			{"telegram", 429, telegramError(429, "Too Many Requests: retry after 5"), "throttled, recipient"},
		} {
			channel := newPresetChannel(t, c.preset, func(w http.ResponseWriter, _ *http.Request) {
				w.WriteHeader(c.status)
				_, _ = io.WriteString(w, c.body)
			})
			if got := describeResult(sendText(t, channel, "+14155550100", "Hello")); got != c.want {
				t.Errorf("%s: %d %s: got %s, want %s", c.preset, c.status, c.body, got, c.want)
			}
		}
	})
}

// describeResult returns the outcome of an attempt, and whom the outcome affects.
func describeResult(result sink.SendResult, err error) string {
	failure := sink.AsDeliveryError(err)
	if failure == nil {
		return "sent as " + result.ProviderID
	}
	failedMessage := message.Record{
		Message: message.Message{Channel: message.ChannelHTTP, To: "+14155550100"},
		State:   message.State{Status: message.Failed, Error: failure.Failure()},
	}
	text := failure.Outcome.String()
	switch {
	case failedMessage.SuppressionForFailure().Reason != "":
		text += ", suppressed"
	case failedMessage.Error.IsOptOut():
		text += ", opted out"
	case failure.AffectsRecipientOnly:
		text += ", recipient"
	case failure.IsProviderWide:
		text += ", provider"
	}
	return text
}

// The manual's page on presets must show the contents of the embedded preset files.
// `make generate` rewrites everything after the page's introduction.
func TestGeneratedPresetsPage(t *testing.T) {
	const path = "../../../packaging/doc/presets.md"
	page, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	want, _, _ := strings.Cut(string(page), "\n## ")
	for _, name := range gateway.PresetNames() {
		text, _ := gateway.Preset(name)
		want += fmt.Sprintf("\n## %s\n\n```yaml\n%s```\n", name, text)
	}
	testenv.CheckGenerated(t, path, want)
}

// The codes are from the sources that the presets cite.
func TestPresetsBlameTheRecipientOnlyIfTheCodeDoes(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		for _, c := range []struct{ preset, response, report, category string }{
			{"twilio", `{"code":21211}`, `{"MessageStatus":"undelivered","ErrorCode":"30005"}`, "recipient"},
			{"twilio", `{"code":21408}`, `{"MessageStatus":"undelivered","ErrorCode":"30034"}`, "account"},
			{"twilio", `{"code":21612}`, `{"ErrorCode":"21612"}`, "account"},
			{"twilio", `{"code":21617}`, `{"MessageStatus":"undelivered","ErrorCode":"30007"}`, "content"},
			{"twilio", "", `{"MessageStatus":"undelivered","ErrorCode":"30008"}`, "channel"},
			{"twilio", "", `{"MessageStatus":"failed"}`, "channel"},
			{"vonage", `{"messages":[{"status":"33"}]}`, `{"status":"failed","err-code":"3"}`, "recipient"},
			{"vonage", `{"messages":[{"status":"29"}]}`, "", "account"},
			{"vonage", `{"messages":[{"status":"12"}]}`, `{"status":"rejected","err-code":"6"}`, "content"},
			{"vonage", "", `{"status":"failed","err-code":"11"}`, "channel"},
			{"vonage", "", `{"status":"accepted","err-code":"7"}`, ""}, // Vonage keeps trying
			{"slack", `{"ok":false,"error":"restricted_action"}`, "", "account"},
			{"slack", `{"ok":false,"error":"msg_too_long"}`, "", "content"},
			{"telegram", `{"description":"Bad Request: text is too long"}`, "", "content"},
		} {
			_, err := sendText(t, newPresetChannel(t, c.preset, func(w http.ResponseWriter, _ *http.Request) {
				w.WriteHeader(http.StatusBadRequest)
				_, _ = io.WriteString(w, c.response)
			}), "+14155550100", "Hello")
			settings, got := loadPreset(t, c.preset), sink.AsDeliveryError(err)
			if c.response != "" && (got.Category() != c.category || got.Outcome != sink.OutcomePermanentFailure) {
				t.Errorf("%s: %s: got %+v, want the category %s", c.preset, c.response, got, c.category)
			}
			report, ok := settings.Reports.Classify([]byte(c.report))
			category := ""
			if report.Failure != nil {
				category = report.Failure.Category
			}
			if c.report != "" && (!ok || category != c.category) {
				t.Errorf("%s: %s: got the category %q, want %q", c.preset, c.report, category, c.category)
			}
		}
	})
}

func TestFirebaseErrorsAffectOnlyWhomTheyConcern(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		channel := newPresetChannel(t, "fcm", new(fakes.Firebase).ServeHTTP)
		for kind, want := range map[string]string{
			"unregistered":     "permanent_failure: invalid_recipient",
			"bad-device-token": "permanent_failure: invalid_recipient",
			"not-found":        "unclassified_failure: invalid_content",
			"apns":             "permanent_failure: channel_restricted",
			"foreign":          "permanent_failure: channel_restricted",
			"unauthenticated":  "channel_stopped: channel_auth",
			"no-role":          "channel_stopped: channel_auth",
			"device-quota":     "throttled, recipient: recipient_rate_limited",
			"project-quota":    "throttled, provider: channel_rate_limited",
			"malformed":        "permanent_failure: recipient_unreachable",
			"invalid":          "permanent_failure: recipient_unreachable",
			"too-big":          "permanent_failure: invalid_content",
		} {
			result, err := sendText(t, channel, kind+":device", "Hi")
			if got := describeResult(result, err) + ": " + sink.AsDeliveryError(err).Code; got != want {
				t.Errorf("%s: got %s, want %s", kind, got, want)
			}
		}
	})
}

func TestMessageIsNeverSentWithoutItsData(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		channel := newPresetChannel(t, "telegram", func(http.ResponseWriter, *http.Request) {})
		m := message.Message{To: "1", Parts: &message.ChannelFields{Data: map[string]string{"a": "b"}}}
		got := describeResult(channel.Send(t.Context(), &sink.Delivery{Record: message.Record{Message: m}}))
		if got != "permanent_failure" {
			t.Errorf("got %s", got)
		}
	})
}
