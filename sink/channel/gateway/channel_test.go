package gateway

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/manualtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/sink/outbound"
	"forebay/wal/message"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// The response table in the manual must match ResponseRules.
func TestGeneratedResponseRulesTable(t *testing.T) {
	manualtest.CheckRulesAreDocumented(t, "providers.md", "http", ResponseRules())
}

const token, tokenInXML = "12345:se/cr+et'", "12345:se/cr+et&#39;"

// newTestChannel starts a server with the given handler and returns a channel that sends to it.
// s.URL must hold only a path, which is appended to the server's URL.
func newTestChannel(t *testing.T, s Settings, handler http.HandlerFunc) *Channel {
	t.Helper()
	server := sim.NewServer(t, handler)
	t.Cleanup(server.Close)
	s.URL = message.Secret(server.URL) + s.URL
	s.Method = cmp.Or(s.Method, http.MethodPost)
	if s.Method != http.MethodGet {
		s.Body = cmp.Or(s.Body, `{"to": {{json .To}}, "text": {{json .Body}}}`)
	}
	s.TokenFile, s.Token = "file", token
	s.Kind = cmp.Or(s.Kind, recipientKindID)
	c, err := New(s, outbound.Dialer{Resolver: fakes.Resolver(t)}, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func newDelivery(recipient, text string) *sink.Delivery {
	m := message.Message{Account: "acme", Channel: message.ChannelHTTP, To: recipient, Body: text}
	return &sink.Delivery{Attempt: 1, Record: message.Record{Message: m}}
}

var ruleSentIfOK = Rule{Pointer: "/ok", Values: []string{"true"}, Outcome: "sent"}

func TestResponseClassification(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		slackSettings := Settings{Rules: []Rule{ruleSentIfOK}, MessageIDPointer: "/ts"}
		withRules := func(rules ...Rule) Settings { return Settings{Rules: rules} }
		failIfCode7 := Rule{Status: "4xx", Pointer: "/code", Values: []string{"6", "7"}, Outcome: "failed"}
		sentIf202 := Rule{Status: "202", Outcome: "sent"}
		sentByIDOr202 := Settings{MessageIDPointer: "/id", Rules: []Rule{sentIf202}}
		smsSentIfRedirected := withRules(Rule{Status: "303", Outcome: "sent"})
		smsSentIfRedirected.Kind = "phone"
		sentIfText := Rule{Contains: "OK: ", Outcome: "sent"}
		sentIfBoth := Rule{Pointer: "/ok", Values: []string{"true"}, Contains: "queued", Outcome: "sent"}
		kannel := withRules(Rule{Status: "403", Contains: "Authorization failed", Outcome: "unauthorized"},
			Rule{Status: "403", Contains: "Not routable", Outcome: "failed_route"})
		for _, c := range []struct {
			settings Settings
			status   int
			body     string
			want     sink.Outcome
			id       string
		}{
			{Settings{}, 204, "", sink.OutcomeSent, ""},
			{Settings{MessageIDPointer: "/a/1/id"}, 201,
				`{"id": 1, "a": [{"id": 2}, {"x": "id", "id": 9007199254740993}]}`,
				sink.OutcomeSent, "9007199254740993"},
			{Settings{MessageIDPointer: "/id"}, 200, `<html>`, sink.OutcomeUnknown, ""},
			{Settings{MessageIDPointer: "/id"}, 200, `{"id": null, "error": "No credit"}`, sink.OutcomeUnknown, ""},
			{Settings{MessageIDPointer: "/id"}, 200, `{"id": ""}`, sink.OutcomeUnknown, ""},
			{sentByIDOr202, 200, `{"id": "a"}`, sink.OutcomeSent, "a"},
			{sentByIDOr202, 202, "", sink.OutcomeSent, ""},
			{sentByIDOr202, 200, "ERR: No credit left", sink.OutcomeUnknown, ""},
			{withRules(sentIf202), 200, "<html>", sink.OutcomeUnknown, ""},
			{smsSentIfRedirected, 200, "<html>", sink.OutcomeUnknown, ""},
			{slackSettings, 200, `{"ok": true, "ts": "1.2"}`, sink.OutcomeSent, "1.2"},
			{slackSettings, 200, `{"ok": false, "error": "channel_not_found"}`, sink.OutcomeUnknown, ""},
			{slackSettings, 200, `{"ok": false, "ts": "1.2"}`, sink.OutcomeUnknown, ""},
			{slackSettings, 200, `{"inner": {"ok": true}}`, sink.OutcomeUnknown, ""},
			{slackSettings, 200, `<html>`, sink.OutcomeUnknown, ""},
			{Settings{}, 302, "", sink.OutcomeUnknown, ""},
			{Settings{}, 400, "", sink.OutcomeUnclassifiedFailure, ""},
			{Settings{}, 401, "", sink.OutcomeChannelStopped, ""},
			{Settings{}, 403, "", sink.OutcomeUnclassifiedFailure, ""},
			{withRules(Rule{Status: "403", Outcome: "unauthorized"}), 403, "", sink.OutcomeChannelStopped, ""},
			{withRules(Rule{Status: "403", Outcome: "failed"}), 403, "", sink.OutcomePermanentFailure, ""},
			{Settings{}, 404, "", sink.OutcomeUnclassifiedFailure, ""},
			{Settings{}, 429, "", sink.OutcomeThrottled, ""},
			{Settings{}, 500, "", sink.OutcomeUnknown, ""},
			{Settings{}, 503, "", sink.OutcomeUnknown, ""},
			{withRules(Rule{Status: "503", Outcome: "retry"}), 503, "", sink.OutcomeTemporaryFailure, ""},
			{withRules(Rule{Status: "503", Outcome: "retry"}), 504, "", sink.OutcomeUnknown, ""},

			// A rule matches only if both the status and the JSON value match. The JSON value may
			// be a number or a string.
			{withRules(failIfCode7), 400, `{"code": 7}`, sink.OutcomePermanentFailure, ""},
			{withRules(failIfCode7), 403, `{"code": "7"}`, sink.OutcomePermanentFailure, ""},
			{withRules(failIfCode7), 400, `{"code": 77}`, sink.OutcomeUnclassifiedFailure, ""},
			{withRules(failIfCode7), 500, `{"code": 7}`, sink.OutcomeUnknown, ""},
			{withRules(failIfCode7), 200, `{"code": 7}`, sink.OutcomeSent, ""},

			// Responses in plain text or XML.
			{withRules(sentIfText), 200, "OK: 81f3a2", sink.OutcomeSent, ""},
			{withRules(sentIfText), 200, "ERR: 301, No credit left", sink.OutcomeUnknown, ""},
			{withRules(sentIfText), 200, "ok: 81f3a2", sink.OutcomeUnknown, ""},
			{withRules(sentIfText), 200, "\n", sink.OutcomeUnknown, ""},
			{withRules(sentIfText, Rule{Contains: "Queued", Outcome: "sent"}), 200, "Queued", sink.OutcomeSent, ""},
			{withRules(Rule{Contains: "<code>7</code>", Outcome: "failed"}), 200, "<r><code>7</code></r>",
				sink.OutcomePermanentFailure, ""},
			{withRules(Rule{Contains: "ERR", Outcome: "failed"}), 200, "OK", sink.OutcomeSent, ""},
			{withRules(sentIfBoth), 200, `{"ok": true, "is": "queued"}`, sink.OutcomeSent, ""},
			{withRules(sentIfBoth), 200, `{"ok": true, "is": "dropped"}`, sink.OutcomeUnknown, ""},
			{withRules(sentIfBoth), 200, `{"ok": false, "is": "queued"}`, sink.OutcomeUnknown, ""},
			// These are the responses of Kannel 1.4.5.
			{kannel, 403, "Authorization failed for sendsms", sink.OutcomeChannelStopped, ""},
			{kannel, 403, "Not routable. Do not try again.", sink.OutcomePermanentFailure, ""},
			{kannel, 500, "Not routable. Do not try again.", sink.OutcomeUnknown, ""},

			// The first rule that matches wins.
			{withRules(Rule{Status: "400", Outcome: "retry"}, failIfCode7), 400, `{"code": 7}`,
				sink.OutcomeTemporaryFailure, ""},
			// A rule with the outcome "sent" for a non-2xx status does not change how a 2xx
			// response is classified.
			{withRules(Rule{Status: "3xx", Outcome: "sent"}), 302, "", sink.OutcomeSent, ""},
			{withRules(Rule{Status: "409", Pointer: "/ok", Values: []string{"true"}, Outcome: "sent"}), 200, "",
				sink.OutcomeSent, ""},
		} {
			var requestCount atomic.Int32
			channel := newTestChannel(t, c.settings, func(w http.ResponseWriter, _ *http.Request) {
				requestCount.Add(1)
				w.Header().Set("Retry-After", "7")
				w.Header().Set("Location", "/elsewhere")
				w.WriteHeader(c.status)
				_, _ = io.WriteString(w, c.body)
			})
			sendResult, err := channel.Send(t.Context(), newDelivery("+4915112345678", "Hello"))
			f := sink.AsDeliveryError(err)
			if sink.OutcomeOf(f) != c.want || sendResult.ProviderID != c.id || requestCount.Load() != 1 {
				t.Errorf("%d %s: got %v with provider ID %q after %d requests, want %v with %q",
					c.status, c.body, sink.OutcomeOf(f), sendResult.ProviderID, requestCount.Load(), c.want, c.id)
			}
			if want := c.want == sink.OutcomeUnknown && c.status < 400; f != nil && f.IsUnexplained != want {
				t.Errorf("%d %s: IsUnexplained is %v", c.status, c.body, f.IsUnexplained)
			}
			if f != nil && (f.RetryAfter != 7*time.Second || f.ChannelCode != fmt.Sprint(c.status)) {
				t.Errorf("%d %s: got code %s and RetryAfter %v", c.status, c.body, f.ChannelCode, f.RetryAfter)
			}
		}
	})
}

// writeRawAndClose hijacks the connection, writes raw bytes instead of a proper response, and
// closes the connection.
func writeRawAndClose(w http.ResponseWriter, raw string) {
	conn, _, _ := http.NewResponseController(w).Hijack()
	_, _ = io.WriteString(conn, raw)
	_ = conn.Close()
}

// Without a complete response, the outcome depends on whether the provider may have received the
// message.
func TestIncompleteResponseOutcomeDependsOnWhetherRequestWasSent(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		send := func(c *Channel) sink.Outcome {
			_, err := c.Send(t.Context(), newDelivery("a", "b"))
			return sink.OutcomeOf(sink.AsDeliveryError(err))
		}
		sendTruncatedResponse := func(w http.ResponseWriter, r *http.Request) {
			_, _ = io.Copy(io.Discard, r.Body)
			writeRawAndClose(w, "HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n{")
		}
		if got := send(newTestChannel(t, Settings{}, sendTruncatedResponse)); got != sink.OutcomeSent {
			t.Errorf("truncated 200: got %v, want sent", got)
		}
		for _, rule := range []Rule{ruleSentIfOK, {Contains: "ERR", Outcome: "failed"}} {
			c := newTestChannel(t, Settings{Rules: []Rule{rule}}, sendTruncatedResponse)
			if got := send(c); got != sink.OutcomeUnknown {
				t.Errorf("truncated 200 with the rule %+v: got %v, want unknown", rule, got)
			}
		}

		// By default, net/http sends these requests again if a reused connection breaks.
		for name, s := range map[string]Settings{
			"GET":                       {Method: http.MethodGet},
			"POST with Idempotency-Key": {Headers: map[string]message.Secret{"idempotency-key": "{{.ID}}"}},
		} {
			var requests atomic.Int32
			c := newTestChannel(t, s, func(w http.ResponseWriter, r *http.Request) {
				_, _ = io.Copy(io.Discard, r.Body)
				if requests.Add(1) > 1 {
					writeRawAndClose(w, "")
				}
			})
			if a, b := send(c), send(c); a != sink.OutcomeSent || b != sink.OutcomeUnknown || requests.Load() != 2 {
				t.Errorf("%s with a lost response: got %v, then %v, after %d requests; want sent, unknown, 2",
					name, a, b, requests.Load())
			}
		}

		closedPort := Settings{URL: "http://127.0.0.1:1/", Method: http.MethodGet, MessageIDPointer: "/id"}
		for want, check := range map[sink.Outcome]func(netip.AddrPort, netip.Addr) error{
			sink.OutcomeTemporaryFailure: nil,
			sink.OutcomeChannelStopped:   func(netip.AddrPort, netip.Addr) error { return io.EOF },
		} {
			c, err := New(closedPort, outbound.Dialer{Resolver: fakes.Resolver(t), CheckAddr: check}, nil)
			if err != nil {
				t.Fatal(err)
			}
			if got := send(c); got != want {
				t.Errorf("no connection: %v, want %v", got, want)
			}
		}
	})
}

// The fake provider echoes the whole request in every kind of response. No secret may appear in
// what Send returns.
func TestEchoedSecretsAreRedacted(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		basicCredentials := base64.StdEncoding.EncodeToString([]byte("user:" + token))
		header := func(value message.Secret) map[string]message.Secret {
			return map[string]message.Secret{"Authorization": value}
		}
		for secret, s := range map[string]Settings{
			"Bearer " + token:      {},
			"bot" + token:          {URL: "/bot{{.Token}}/send"},
			url.QueryEscape(token): {URL: "/?key={{urlquery .Token}}"},
			basicCredentials:       {Headers: header(`{{basic "user" .Token}}`)},
			`"` + token:            {Body: `{"key": {{json .Token}}}`},
			"<k>" + tokenInXML: {Body: `<k>{{html .Token}}</k>`,
				Headers: map[string]message.Secret{"Content-Type": "text/xml"}},
			"pasted-path": {URL: "/hooks/pasted-path"},
			"pasted-key":  {Headers: header("Key pasted-key")},
		} {
			for _, status := range []int{0, 200, 400, 401, 500} {
				s.MessageIDPointer = "/got"
				c := newTestChannel(t, s, func(w http.ResponseWriter, r *http.Request) {
					body, _ := io.ReadAll(r.Body)
					got := r.RequestURI + " " + r.Header.Get("Authorization") + " " + string(body)
					if !strings.Contains(got, secret) {
						t.Errorf("the provider received %s, which does not contain %s", got, secret)
					}
					if status == 0 {
						writeRawAndClose(w, strings.ReplaceAll(got, " ", "_")+"\r\n\r\n")
						return
					}
					w.WriteHeader(status)
					withEscapedSlashes := strings.ReplaceAll(fmt.Sprintf("%q", got), "/", `\/`)
					fmt.Fprintf(w, `{"got": %q, "again": %s}`, got, withEscapedSlashes)
				})
				d := newDelivery("+4915112345678", "Hello")
				d.IsProviderTest = true // shows the most
				sent, err := c.Send(t.Context(), d)
				visibleText := fmt.Sprint(sent, err)
				if f := sink.AsDeliveryError(err); f != nil {
					visibleText += f.ResponseExcerpt
				}
				for _, part := range []string{"12345:", "12345%", "cr+et", basicCredentials, "pasted"} {
					if strings.Contains(visibleText, part) {
						t.Errorf("secret %s with status %d leaked into %s", secret, status, visibleText)
					}
				}
				if status == 400 && strings.Contains(err.Error(), "15112345678") {
					t.Errorf("the recipient leaked into %v", err)
				}
			}
		}
	})
}

// A provider's API key may be written directly into the configured URL or a header. If the provider
// echoes the key in a response, the key must be redacted, even when the rest of the URL or header
// is not echoed.
func TestHardcodedAPIKeyEchoedByProviderIsRedacted(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		const errorPrefix = "no such channel, message or key: "
		for key, s := range map[string]Settings{
			"pasted":   {URL: "/hooks/T01/pasted/{{urlquery .To}}"},
			"pas+ted/": {URL: "/?message={{urlquery .Body}}&key=pas%2Bted%2F&channel=sms"},
			"AC4711": {Username: "AC4711",
				Headers: map[string]message.Secret{"X-Auth": `{{basic .Username .Token}}`}},
			"PASTED": {Headers: map[string]message.Secret{"X-Auth": `{{basic "me" "PASTED"}}`}},
			"Pasted": {Headers: map[string]message.Secret{"X-Auth": `user="me", key="Pasted"`}},
		} {
			c := newTestChannel(t, s, func(w http.ResponseWriter, _ *http.Request) {
				http.Error(w, errorPrefix+key, http.StatusBadRequest)
			})
			_, err := c.Send(t.Context(), newDelivery("+4915112345678", "Hello"))
			if f := sink.AsDeliveryError(err); f.ResponseExcerpt != errorPrefix+"…" ||
				strings.Contains(err.Error(), key) {
				t.Errorf("%s: got excerpt %q and error %q, want the key redacted from both",
					key, f.ResponseExcerpt, err)
			}
		}
	})
}

// No branch of a template may emit customer text unescaped.
func TestUnescapedCustomerTextIsRejected(t *testing.T) {
	for value, wantSafe := range map[string]bool{
		`{{json .Body}}`:                       true,
		`{{or .Metadata.a "b" | json}}`:        true,
		`{{printf "[%s]" (json .To)}}`:         true,
		`"{{urlquery .To}}{{.ID}}{{.From}}"`:   true,
		`{{len .Body}}`:                        true,
		`{{$a := .Body}}{{json $a}}`:           true,
		`{{with .Body}}{{json .}}{{end}}`:      true,
		`"{{html .Body}}"`:                     false,
		`"{{slice .Body 0 1}}"`:                false,
		`"{{.Body | printf "%.1s"}}"`:          false,
		`"{{json .To | printf "%s%s" .Body}}"`: false,

		`1{{if eq .Account "one"}}{{.Body}}{{end}}`:                              false,
		`1{{if .Body}}{{else}}{{.To}}{{end}}`:                                    false,
		`1{{with .Metadata}}{{if eq .ID "1"}}{{.ID}}{{end}}{{end}}`:              false,
		`1{{range $k, $v := .Metadata}}{{if not $v}}{{$k}}{{end}}{{end}}`:        false,
		`1{{define "a"}}{{.}}{{end}}{{if not .To}}{{template "a" .Body}}{{end}}`: false,
	} {
		s := Settings{URL: "https://a.example/", Method: http.MethodPost, From: "Acme", MessageIDPointer: "/id",
			Body: "{{/* a\ncomment */}}[\n" + value + "]"}
		got := s.Validate()
		isRejected := len(got) == 1 && got[0].Line == 3 && got[0].Text == unescapedOutputErrorText("json")
		if wantSafe && len(got) > 0 || !wantSafe && !isRejected {
			t.Errorf("%s: got %v", value, got)
		}
	}
}

// The Content-Type, matched case-insensitively, decides which escape function a template must use.
// This holds even if the example request used for validation renders an empty body.
func TestEscapingDependsOnContentType(t *testing.T) {
	for contentType, want := range map[string]string{
		"":                                  unescapedOutputErrorText("json"),
		"Application/JSON":                  unescapedOutputErrorText("json"),
		"application/X-WWW-FORM-URLENCODED": unescapedOutputErrorText("urlquery"),
		"{{if .To}}text/plain{{end}}":       "must not be a template",
	} {
		s := Settings{URL: "https://a.example/", Method: http.MethodPost, MessageIDPointer: "/id",
			Headers: map[string]message.Secret{"content-type": message.Secret(contentType)},
			Body:    `{{if eq .Account "one"}}"{{.Body}}"{{end}}`}
		if got := s.Validate(); len(got) != 1 || !strings.HasPrefix(got[0].Text, want) {
			t.Errorf("%q: got %v", contentType, got)
		}
	}
}

// Escaping does not prevent every injection. For example, it does not stop ".." in a path or a
// newline in a header. A message that attempts such an injection must fail before a request is
// sent.
func TestMessageFieldsCannotInjectIntoRequest(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		s := Settings{URL: "/users/{{urlquery .To}}/send",
			Headers: map[string]message.Secret{"X-Text": "{{.Body}}"}}
		c := newTestChannel(t, s, func(_ http.ResponseWriter, r *http.Request) {
			t.Errorf("unexpected request to %s", r.URL)
		})
		for _, d := range []*sink.Delivery{
			newDelivery(".", "a"), newDelivery("..", "a"),
			newDelivery("../admin", "a"), newDelivery("a", "b\r\nX-Admin: 1"),
		} {
			if _, err := c.Send(t.Context(),
				d); sink.OutcomeOf(sink.AsDeliveryError(err)) != sink.OutcomePermanentFailure {
				t.Errorf("%q, %q: %v", d.Record.To, d.Record.Body, err)
			}
		}
	})
}
