package httpapi

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"forebay/httpapi/problem"
	"forebay/wal/compat"
	"forebay/wal/message"

	"github.com/google/go-cmp/cmp"
)

// validMessage is the smallest body that POST /v1/messages accepts.
const validMessage = `{"channel":"archive","body":"hello"}`

// errorLocations returns the JSON pointer or parameter name of each field error in a problem.
func errorLocations(t *testing.T, body []byte) []string {
	t.Helper()
	var p struct {
		Errors []struct{ Pointer, Parameter string }
	}
	if err := json.Unmarshal(body, &p); err != nil {
		t.Fatalf("problem %q: %v", body, err)
	}
	var locations []string
	for _, e := range p.Errors {
		locations = append(locations, e.Pointer+e.Parameter)
	}
	return locations
}

func TestRequestsGetDocumentedResponses(t *testing.T) {
	longText := strings.Repeat("x", 9<<10)
	tests := []struct {
		name   string
		method string
		target string
		header []string
		body   string
		walErr error // the error that the fake WAL returns from an append

		status   int
		code     string
		pointers []string
		headers  map[string]string
	}{
		{name: "accepted", body: validMessage, status: 202, headers: map[string]string{"Content-Type": mediaTypeJSON}},
		{name: "all fields",
			body: `{"channel":"email","to":"a@b.example","subject":"s","body":"b","html":"<p>","priority":"high",` +
				`"send_at":"2030-01-02T03:04:05.678+02:00","ttl_seconds":60,"client_ref":"r","metadata":{"b":"2",` +
				`"a":"1"},"callback_url":"https://x.example/"}`,
			status: 422, pointers: []string{"#/send_at"}}, // send_at is too far in the future
		{name: "escapes", body: `{"ch\u0061nnel":"arch\u0069ve","body":"\ud83d\ude00\n"}`, status: 202},
		{name: "request id echoed", header: []string{"X-Request-Id", "abc-1"}, body: validMessage, status: 202,
			headers: map[string]string{"X-Request-Id": "abc-1"}},
		{name: "charset", header: []string{"Content-Type", `Application/JSON; charset="UTF-8"`}, body: validMessage,
			status: 202},
		{name: "accept", header: []string{"Accept", "text/html, application/*;q=0.5"}, body: validMessage, status: 202},

		{name: "empty", body: "", status: 400, code: "malformed"},
		{name: "not JSON", body: "hello", status: 400, code: "malformed"},
		{name: "array", body: "[]", status: 400, code: "malformed"},
		{name: "null instead of an object", body: " null", status: 400, code: "malformed"},
		{name: "truncated", body: `{"channel":"archive"`, status: 400, code: "malformed"},
		{name: "trailing value", body: validMessage + "{}", status: 400, code: "malformed"},
		{name: "trailing garbage", body: validMessage + "x", status: 400, code: "malformed"},
		{name: "unknown field", body: `{"chanel":"archive"}`, status: 400, code: "malformed",
			pointers: []string{"#/chanel"}},
		{name: "case matters", body: `{"Channel":"archive"}`, status: 400, code: "malformed",
			pointers: []string{"#/Channel"}},
		{name: "field name that needs escaping", body: `{"a/b ~":1}`, status: 400, code: "malformed",
			pointers: []string{"#/a~1b%20~0"}},
		{name: "duplicate field", body: `{"body":"a","body":"b"}`, status: 400, code: "malformed",
			pointers: []string{"#/body"}},
		{name: "wrong type", body: `{"body":1}`, status: 400, code: "malformed", pointers: []string{"#/body"}},
		{name: "null", body: `{"subject":null}`, status: 422, code: "invalid", pointers: []string{"#/channel"}},
		{name: "deeply nested", body: `{"body":` + strings.Repeat("[", 1000) + strings.Repeat("]", 1000) + `}`,
			status: 400, code: "malformed", pointers: []string{"#/body"}},
		{name: "deeply nested, unterminated", body: `{"body":` + strings.Repeat("[", 1000) + `}`, status: 400,
			code: "malformed"},
		{name: "NUL", body: `{"body":"a\u0000"}`, status: 400, code: "malformed", pointers: []string{"#/body"}},
		{name: "NUL in a key", body: `{"metadata":{"a\u0000":"b"}}`, status: 400, code: "malformed",
			pointers: []string{"#/metadata/a%00"}},
		{name: "lone surrogate", body: `{"channel":"archive","body":"\ud800"}`, status: 202},
		{name: "bad UTF-8", body: "{\"body\":\"\xff\"}", status: 400, code: "malformed"},
		{name: "raw control", body: "{\"body\":\"\x01\"}", status: 400, code: "malformed"},
		{name: "huge number", body: `{"ttl_seconds":1e999999}`, status: 400, code: "malformed",
			pointers: []string{"#/ttl_seconds"}},
		{name: "fraction", body: `{"ttl_seconds":1.5}`, status: 400, code: "malformed",
			pointers: []string{"#/ttl_seconds"}},
		{name: "overflow", body: `{"channel":"archive","body":"b","ttl_seconds":9999999999999999999}`, status: 422,
			code: "invalid", pointers: []string{"#/ttl_seconds"}},
		{name: "metadata types", body: `{"metadata":{"a":1}}`, status: 400, code: "malformed",
			pointers: []string{"#/metadata/a"}},
		{name: "duplicate metadata key", body: `{"metadata":{"a":"1","a":"2"}}`, status: 400, code: "malformed",
			pointers: []string{"#/metadata/a"}},
		{name: "template types", body: `{"template":{"parameters":["a",1]}}`, status: 400, code: "malformed",
			pointers: []string{"#/template/parameters/1"}},
		{name: "template field", body: `{"template":{"lang":"de"}}`, status: 400, code: "malformed",
			pointers: []string{"#/template/lang"}},
		{name: "malformed idempotency key", header: []string{"Idempotency-Key", `"a`}, body: validMessage, status: 400,
			code: "malformed"},
		{name: "idempotency key too long", header: []string{"Idempotency-Key", strings.Repeat("k", 256)},
			body: validMessage, status: 400, code: "malformed"},

		{name: "no key", header: []string{"Authorization", ""}, body: validMessage, status: 401,
			code: "unauthenticated", headers: map[string]string{"Www-Authenticate": "Bearer"}},
		{name: "unknown key", header: []string{"Authorization", "Bearer x"}, body: validMessage, status: 401,
			code: "unauthenticated"},
		{name: "basic authentication", header: []string{"Authorization", "Basic " + validAPIKey}, body: validMessage,
			status: 401, code: "unauthenticated"},
		{name: "suspended", header: []string{"Authorization", "Bearer " + suspendedAPIKey}, body: validMessage,
			status: 403, code: "suspended"},
		{name: "not in the plan", body: `{"channel":"webhook","to":"https://x.example","body":"b"}`, status: 403,
			code: "forbidden"},
		{name: "no such path", target: "/v1/message", body: validMessage, status: 404, code: "not_found"},
		{name: "no redirect", target: "/v1/messages/", body: validMessage, status: 404, code: "not_found"},
		{name: "wrong method", method: "PUT", body: validMessage, status: 405, code: "method_not_allowed",
			headers: map[string]string{"Allow": "GET, HEAD, OPTIONS, POST"}},
		{name: "options", method: "OPTIONS", status: 204,
			headers: map[string]string{"Allow": "GET, HEAD, OPTIONS, POST"}},
		{name: "not acceptable", header: []string{"Accept", "application/json;q=0, text/*"}, body: validMessage,
			status: 406, code: "not_acceptable"},
		{name: "form", header: []string{"Content-Type", "application/x-www-form-urlencoded"}, body: validMessage,
			status: 415, code: "unsupported_media_type"},
		{name: "latin", header: []string{"Content-Type", "application/json; charset=latin1"}, body: validMessage,
			status: 415, code: "unsupported_media_type"},
		{name: "gzip", header: []string{"Content-Encoding", "gzip"}, body: validMessage, status: 415,
			code: "unsupported_media_type"},
		{name: "too large", body: `{"channel":"archive","body":"` + longText + `"}`, status: 413, code: "too_large",
			headers: map[string]string{"Connection": "close"}},

		{name: "every field invalid",
			body: `{"channel":"email","to":"x","subject":"a\nb","template":{},"priority":"urgent",` +
				`"send_at":"tomorrow","ttl_seconds":0,` +
				`"client_ref":"` + strings.Repeat("ä", 101) +
				`","metadata":{"":"v"},"callback_url":"http://x.example"}`,
			status: 422, code: "invalid",
			pointers: []string{"#/to", "#/subject", "#/template", "#/template/name", "#/template/language",
				"#/priority", "#/send_at",
				"#/ttl_seconds", "#/client_ref", "#/metadata/", "#/callback_url"}},
		{name: "no channel", body: `{}`, status: 422, code: "invalid", pointers: []string{"#/channel"}},
		{name: "no such channel", body: `{"channel":"fax","body":"b"}`, status: 422, code: "invalid",
			pointers: []string{"#/channel"}},
		{name: "no body", body: `{"channel":"archive"}`, status: 422, code: "invalid", pointers: []string{"#/body"}},
		{name: "html", body: `{"channel":"archive","body":"b","html":"h","subject":"s"}`, status: 422, code: "invalid",
			pointers: []string{"#/html", "#/subject"}},
		{name: "template", body: `{"channel":"whatsapp","to":"+4915112345678","template":{"name":"n","language":"de"}}`,
			status: 202},
		{name: "template and body",
			body:   `{"channel":"whatsapp","to":"+4915112345678","body":"b","template":{"name":"n","language":"de"}}`,
			status: 422, code: "invalid", pointers: []string{"#/body"}},
		{name: "17 pairs", body: `{"channel":"archive","body":"b","metadata":{` + metadataPairs(17) + `}}`, status: 422,
			code: "invalid", pointers: []string{"#/metadata"}},
		{name: "16 pairs", body: `{"channel":"archive","body":"b","metadata":{` + metadataPairs(16) + `}}`,
			status: 202},
		{name: "ttl too long", body: `{"channel":"archive","body":"b","ttl_seconds":2592001}`, status: 422,
			code: "invalid", pointers: []string{"#/ttl_seconds"}},
		{name: "ttl with a fraction", body: `{"channel":"archive","body":"b","ttl_seconds":1.0}`, status: 400,
			code: "malformed", pointers: []string{"#/ttl_seconds"}},

		{name: "in progress", walErr: message.ErrIdempotencyInProgress, body: validMessage, status: 409,
			code: "in_progress", headers: map[string]string{"Retry-After": "1"}},
		{name: "mismatch", walErr: message.ErrIdempotencyMismatch, body: validMessage, status: 422,
			code: "idempotency_mismatch"},
		{name: "too large for the WAL", walErr: message.ErrTooLarge, body: validMessage, status: 413,
			code: "too_large"},
		{name: "too large once it is encoded", status: 413, code: "too_large",
			body: `{"channel":"whatsapp","to":"+4915112345678",` +
				`"template":{"name":"n","language":"de","parameters":["` + strings.Repeat("<", 200<<10) + `"]}}`},
		{name: "upgrade not finalized", walErr: compat.ErrNotFinalized, body: validMessage,
			status: 403, code: "forbidden"},
		{name: "storage full", walErr: message.ErrWALFull, body: validMessage, status: 503, code: "storage_full",
			headers: map[string]string{"Retry-After": "30"}},
		{name: "WAL closed", walErr: message.ErrClosed, body: validMessage, status: 503, code: "draining",
			headers: map[string]string{"Connection": "close", "Retry-After": "5"}},
		{name: "disk stalled", walErr: message.ErrDiskStalled, body: validMessage, status: 503, code: "unavailable",
			headers: map[string]string{"Retry-After": "5"}},
		{name: "outcome unknown", walErr: message.ErrCommitTimeout, body: validMessage, status: 503,
			code: "unavailable", headers: map[string]string{"Retry-After": "5"}},
		{name: "internal error", walErr: errors.New("open /secret/path: boom"), body: validMessage, status: 503,
			code: "unavailable", headers: map[string]string{"Retry-After": "5"}},
		{name: "authentication fails internally", header: []string{"Authorization", "Bearer " + internalErrorAPIKey},
			body: validMessage, status: 503, code: "unavailable"},

		{name: "health", method: "GET", target: "/healthz", status: 200},
		{name: "ready", method: "GET", target: "/readyz", status: 200,
			headers: map[string]string{"Content-Type": mediaTypeJSON}},
		{name: "OpenAPI document", method: "GET", target: "/openapi.yaml", status: 200},
		{name: "problem page", method: "GET", target: "/problems/invalid", status: 200},
		{name: "unknown problem page", method: "GET", target: "/problems/nothing", status: 404, code: "not_found"},
		{name: "malformed message ID", method: "GET", target: "/v1/messages/1", status: 404, code: "not_found"},
		{name: "unknown message ID", method: "GET", target: "/v1/messages/019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f",
			status: 404, code: "not_found"},
		{name: "get without key", method: "GET", target: "/v1/messages/1", header: []string{"Authorization", ""},
			status: 401, code: "unauthenticated"},
		{name: "list", method: "GET",
			target: "/v1/messages?status=stored&channel=archive&to=x&accepted_after=2026-01-01T00:00:00Z", status: 200},
		{name: "list with an unknown parameter", method: "GET", target: "/v1/messages?state=stored", status: 400,
			code: "malformed", pointers: []string{"state"}},
		{name: "list with invalid parameters", method: "GET",
			target: "/v1/messages?status=x&channel=x&limit=0&to=%20&accepted_after=x&accepted_before=y", status: 422,
			code:     "invalid",
			pointers: []string{"accepted_after", "accepted_before", "channel", "limit", "status", "to"}},
		{name: "list with NUL in to", method: "GET", target: "/v1/messages?to=%00", status: 422, code: "invalid",
			pointers: []string{"to"}},
		{name: "list with NUL in client_ref", method: "GET", target: "/v1/messages?client_ref=%00", status: 422,
			code: "invalid", pointers: []string{"client_ref"}},
		{name: "list with a repeated parameter", method: "GET", target: "/v1/messages?limit=1&limit=2", status: 422,
			code: "invalid", pointers: []string{"limit"}},
		{name: "list with an invalid cursor", method: "GET", target: "/v1/messages?cursor=AAAA", status: 422,
			code: "invalid", pointers: []string{"cursor"}},
	}
	doc := openAPIDoc(t)
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
				f := newFixture(t)
				f.wal.appendErr = func(*message.Message) error { return tt.walErr }
				method, target := tt.method, tt.target
				if method == "" {
					method = http.MethodPost
				}
				if target == "" {
					target = "/v1/messages"
				}
				r := newRequest(method, target, tt.body, tt.header...)
				rec := httptest.NewRecorder()
				f.roundTrip(rec, r)
				body := rec.Body.Bytes()
				if rec.Code != tt.status {
					t.Fatalf("got status %d, want %d; body %s", rec.Code, tt.status, body)
				}
				if tt.pointers != nil {
					if diff := cmp.Diff(tt.pointers, errorLocations(t, body)); diff != "" {
						t.Errorf("pointers (-want +got):\n%s\n%s", diff, body)
					}
				}
				for name, want := range tt.headers {
					if got := canonicalHeaders(rec).Get(name); got != want {
						t.Errorf("got %s %q, want %q", name, got, want)
					}
				}
				if tt.code != "" {
					checkProblem(t, rec, tt.code)
				}
				checkMatchesOpenAPI(t, doc, f.API, r, tt.body, rec)
				checkLogOutput(t, f, tt.status, tt.code)
			})
		})
	}
}

func metadataPairs(n int) string {
	var all []string
	for i := range n {
		all = append(all, fmt.Sprintf(`"k%d":"v"`, i))
	}
	return strings.Join(all, ",")
}

func checkProblem(t *testing.T, rec *httptest.ResponseRecorder, code string) {
	t.Helper()
	var p struct {
		Type, Title, Detail, Instance, Code string
		Status                              int
	}
	if err := json.Unmarshal(rec.Body.Bytes(), &p); err != nil {
		t.Fatal(err)
	}
	if p.Code != code || p.Status != rec.Code || p.Type != "/problems/"+code || p.Title == "" ||
		p.Instance != rec.Header().Get("X-Request-Id") {
		t.Errorf("got problem %+v", p)
	}
	if got := rec.Header().Get("Content-Type"); got != problem.ContentType {
		t.Errorf("got Content-Type %q", got)
	}
	if rec.Code == http.StatusServiceUnavailable && rec.Header().Get("Retry-After") == "" {
		t.Error("503 without Retry-After")
	}
	if strings.Contains(rec.Body.String(), "boom") || strings.Contains(rec.Body.String(), "closed pipe") {
		t.Errorf("the response leaks an internal error: %s", rec.Body)
	}
}

// checkLogOutput checks that the request produced exactly one access log record, at debug level,
// and that an error was logged only if the problem code is "unavailable".
func checkLogOutput(t *testing.T, f *fixture, status int, code string) {
	t.Helper()
	text := f.logOutput.String()
	if n := strings.Count(text, `"msg":"request"`); n != 1 {
		t.Errorf("got %d access log records, want 1:\n%s", n, text)
	}
	if !strings.Contains(text, fmt.Sprintf(`"status":%d`, status)) ||
		code != "" && !strings.Contains(text, `"code":"`+code+`"`) {
		t.Errorf("record lacks status %d or code %s:\n%s", status, code, text)
	}
	if logged := strings.Contains(text, `"level":"ERROR"`); logged != (code == "unavailable") {
		t.Errorf("error logged: %v, want that only for the code unavailable\n%s", logged, text)
	}
	if strings.Contains(text, `"level":"INFO"`) {
		t.Errorf("unexpected record at info level:\n%s", text)
	}
}
