package httpapi

import (
	"encoding/json"
	"net/http"
	"strings"
	"testing"

	"forebay/httpapi/payload"
	"forebay/httpapi/problem"
)

// A new user who makes a common mistake must learn from the response what to send instead.
func TestFirstMistakeGetsItsRemedy(t *testing.T) {
	const (
		whatsApp = `"channel":"whatsapp","to":"+4915112345678",`
		email    = `"channel":"email","to":"ann@example.org","subject":"s","body":"b",`
		pair     = whatsApp + `"body":"b","ttl_seconds":30,"fallback":`

		useHTTP     = "for push notifications or Slack, use http with a provider"
		phoneNumber = "such as +4915112345678"
	)
	knownFields := "is not a known field; use one of " + strings.Join(payload.FieldNames(), ", ")
	mistakes := []struct {
		fields          string
		code            problem.Code
		pointer, remedy string
	}{
		{`"channel":"push","to":"token","body":"b"`, problem.Invalid, "#/channel", useHTTP},
		{`"channel":"slack","to":"C123","body":"b"`, problem.Invalid, "#/channel", useHTTP},
		{pair + `{"channel":"push","to":"token","body":"b"}`, problem.Invalid, "#/fallback/channel", useHTTP},

		{whatsApp + `"text":"b"`, problem.Malformed, "#/text", knownFields},
		{email + `"names":{}`, problem.Malformed, "#/names", knownFields},
		{pair + `{"text":"b"}`, problem.Malformed, "#/fallback/text", "body"},
		{whatsApp + `"template":{"lang":"de"}`, problem.Malformed, "#/template/lang", "one of components, language,"},
		{whatsApp + `"media":{"url":"https://a.example"}`, problem.Malformed, "#/media/url", "link"},
		{email + `"attachments":[{"name":"a"}]`, problem.Malformed, "#/attachments/0/name", "filename"},

		{email + `"cc":"bob@example.org"`, problem.Malformed, "#/cc", "must be an array"},
		{email + `"metadata":"a"`, problem.Malformed, "#/metadata", "must be an object"},
		{email + `"unsubscribe":"true"`, problem.Malformed, "#/unsubscribe", "must be true or false"},
		{whatsApp + `"template":"hello"`, problem.Malformed, "#/template", "must be an object"},
		{`"channel":"webhook","body":{"a":1}`, problem.Malformed, "#/body", "use payload"},

		{`"channel":"whatsapp","to":"0151 2345678","body":"b"`, problem.Invalid, "#/to", phoneNumber},
		{`"channel":"whatsapp","to":"01512345678","body":"b"`, problem.Invalid, "#/to", phoneNumber},
		{`"channel":"whatsapp","to":"0151.2345678","body":"b"`, problem.Invalid, "#/to", phoneNumber},
		{`"channel":"whatsapp","to":"+49\u200b15112345678","body":"b"`, problem.Invalid, "#/to", "4 is U+200B"},
		{email + `"reply_to":"Ann ann@example.org"`, problem.Invalid, "#/reply_to", "such as ann@example.org"},
		{whatsApp + `"body":"b","from":"Shop"`, problem.Invalid, "#/from", "is only allowed for channel email"},
	}

	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		for _, m := range mistakes {
			body := "{" + m.fields + "}"
			var single problem.Problem
			decodeResponse(t, f.do(http.MethodPost, "/v1/messages", body).Body.Bytes(), &single)
			var line struct{ Error problem.Problem }
			batch := f.do(http.MethodPost, "/v1/messages/batch", body+"\n", "Content-Type", mediaTypeNDJSON)
			decodeResponse(t, batch.Body.Bytes(), &line)

			for route, p := range map[string]problem.Problem{"single": single, "batch": line.Error} {
				if p.Code != m.code || len(p.Errors) != 1 || p.Errors[0].Pointer != m.pointer ||
					!strings.Contains(p.Errors[0].Detail, m.remedy) {
					t.Errorf("%s %s: got %v, want %s with %q for %s", route, body, &p, m.code, m.remedy, m.pointer)
				}
			}
		}
	})
}

func TestUnknownNameInOtherRequestsGetsKnownOnes(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		for _, c := range []struct{ method, target, body, want string }{
			{http.MethodGet, "/v1/messages?channel=push", "", "use one of archive, whatsapp,"},
			{http.MethodGet, "/v1/messages?status=done", "", "use one of accepted, queued,"},
			{http.MethodPut, "/v1/suppressions/ann@example.org", `{"why":"manual"}`, "reason"},
		} {
			if got := f.do(c.method, c.target, c.body).Body.String(); !strings.Contains(got, c.want) {
				t.Errorf("%s %s: got %s, want %q", c.method, c.target, got, c.want)
			}
		}
	})
}

func decodeResponse(t *testing.T, body []byte, dst any) {
	t.Helper()
	if err := json.Unmarshal(body, dst); err != nil {
		t.Fatalf("decode %q: %v", body, err)
	}
}
