package admin

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/go-json-experiment/json"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// call sends one request to handler as the peer "uid=0(root)", on this machine.
func call(handler http.Handler, method, target, body string, headers ...string) *httptest.ResponseRecorder {
	r := httptest.NewRequest(method, target, strings.NewReader(body))
	r.Host, r.RemoteAddr = "127.0.0.1:9090", "127.0.0.1:1234"
	if body != "" {
		r.Header.Set("Content-Type", "application/json")
	}
	r.Header.Set("X-Request-Id", "req-1")
	for i := 0; i+1 < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	w := httptest.NewRecorder()
	handler.ServeHTTP(w, r.WithContext(WithActor(r.Context(), "uid=0(root)")))
	return w
}

const acmeJSON = `{"id":"acme","name":"Acme","plan":"basic","suspended":false,"created_at":"2023-11-14T22:13:20Z","keys":1}`

// TestRoutes is the contract: request → status, body, log record.
func TestRoutes(t *testing.T) {
	problem := func(code, title string, status string, rest string) string {
		return `{"type":"/problems/` + code + `","title":"` + title + `","status":` + status + rest + `}`
	}
	for name, test := range map[string]struct {
		method, target, body string
		status               int
		want                 string // a part of the body
		log                  string // a part of the log; empty means nothing above debug
	}{
		"list accounts":  {"GET", "/accounts", "", 200, `{"data":[` + acmeJSON + `]}`, ""},
		"show account":   {"GET", "/accounts/acme", "", 200, acmeJSON, ""},
		"show none":      {"GET", "/accounts/none", "", 404, problem("not_found", "Not found", "404", `,"detail":"there is no account none","instance":"req-1","code":"not_found"`), ""},
		"create":         {"POST", "/accounts", `{"id":"b","plan":"basic","name":"B"}`, 201, `{"id":"b","name":"B","plan":"basic"`, `msg="admin: change" request="POST /admin/v1/accounts" actor="uid=0(root)" request_id=req-1 remote=127.0.0.1:1234 body="map[id:b name:B plan:basic]" noted=true`},
		"unknown member": {"POST", "/accounts", `{"id":"b","plan":"basic","admin":true}`, 400, `"errors":[{"pointer":"#/admin","detail":"is not known"}]`, "code=malformed"},
		"wrong type":     {"POST", "/accounts", `{"id":7,"plan":"basic"}`, 400, `"errors":[{"pointer":"#/id","detail":"must be a string"}]`, "code=malformed"},
		"member twice":   {"POST", "/accounts", `{"id":"b","id":"c","plan":"basic"}`, 400, `"errors":[{"pointer":"#/id","detail":"occurs twice"}]`, "code=malformed"},
		"other case":     {"POST", "/accounts", `{"ID":"b","plan":"basic"}`, 400, `"pointer":"#/ID"`, "code=malformed"},
		"trailing":       {"POST", "/accounts", `{"id":"b","plan":"basic"} {}`, 400, `"code":"malformed"`, "code=malformed"},
		"bad UTF-8":      {"POST", "/accounts", "{\"id\":\"\xff\"}", 400, `"code":"malformed"`, "code=malformed"},
		"too large":      {"POST", "/accounts", `{"id":"` + strings.Repeat("a", maxBodyBytes) + `"}`, 413, `"code":"too_large"`, "code=too_large"},
		"patch":          {"PATCH", "/accounts/acme", `{"suspended":true,"callback_url":"https://h/?token=hunter2"}`, 200, acmeJSON, `request="PATCH /admin/v1/accounts/acme" actor="uid=0(root)" request_id=req-1 remote=127.0.0.1:1234 body="map[callback_url:… suspended:true]"`},
		"patch none":     {"PATCH", "/accounts/none", `{}`, 404, `"code":"not_found"`, `msg="admin: change refused"`},
		"patch nothing":  {"PATCH", "/accounts/acme", `{}`, 200, acmeJSON, "admin: change"},
		"delete":         {"DELETE", "/accounts/acme?waiting=cancel", "", 204, "", `request="DELETE /admin/v1/accounts/acme" actor="uid=0(root)"`},
		"no message":     {"GET", "/messages/nonsense", "", 404, `"code":"not_found"`, ""},
		"status":         {"GET", "/status", "", 200, `{"node":7,"version":"1.2.3"}`, ""},
		"backup":         {"GET", "/backup", "", 200, "backup", ""},
		"drain":          {"POST", "/drain", "", 202, "", `request="POST /admin/v1/drain" actor="uid=0(root)"`},
		"no method":      {"PUT", "/accounts", "", 405, `"code":"method_not_allowed"`, "code=method_not_allowed"},
		"no path":        {"GET", "/nothing", "", 404, `"code":"not_found"`, ""},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			got := call(w.SocketHandler(), test.method, "/admin/v1"+test.target, test.body)
			if got.Code != test.status || !strings.Contains(got.Body.String(), test.want) {
				t.Errorf("got %d %s, want %d %s", got.Code, got.Body, test.status, test.want)
			}
			logs := w.logs.String()
			if !strings.Contains(logs, test.log) || test.log == "" && strings.Contains(strings.ReplaceAll(logs, "level=DEBUG", ""), "level=") {
				t.Errorf("got log %s, want %s", logs, test.log)
			}
			for _, secret := range []string{secretKey, secretToken, "hunter2"} {
				if strings.Contains(logs, secret) {
					t.Errorf("%q is in the log", secret)
				}
			}
			wantKind := "application/json"
			if test.status >= 400 {
				wantKind = "application/problem+json"
			}
			if kind := got.Header().Get("Content-Type"); kind != wantKind && got.Body.Len() > 0 && name != "backup" {
				t.Errorf("got content type %q, want %q", kind, wantKind)
			}
			if got.Header().Get("X-Request-Id") != "req-1" || got.Header().Get("Cache-Control") != "no-store" {
				t.Errorf("got headers %v", got.Header())
			}
		})
	}
}

func TestPrivateCauseStaysInTheLog(t *testing.T) {
	w := newWorld(t)
	w.err = errPrivate
	got := call(w.SocketHandler(), "GET", "/admin/v1/accounts/acme", "")
	if got.Code != 503 || strings.Contains(got.Body.String(), "hunter2") || got.Header().Get("Retry-After") == "" {
		t.Errorf("got %d %s %v", got.Code, got.Body, got.Header())
	}
	if !strings.Contains(w.logs.String(), "level=ERROR") || !strings.Contains(w.logs.String(), "hunter2") {
		t.Errorf("the cause is not in the log: %s", w.logs)
	}
}

func TestPanicIsAnsweredAndLogged(t *testing.T) {
	w := newWorld(t, func(w *world) { w.cfg.Status = func() any { panic("oh no") } })
	for _, handler := range []http.Handler{w.SocketHandler(), w.OpsHandler(true)} {
		got := call(handler, "GET", "/admin/v1/status", "", "Authorization", "Bearer "+secretToken)
		if got.Code != 503 || strings.Contains(got.Body.String(), "oh no") {
			t.Errorf("got %d %s", got.Code, got.Body)
		}
	}
	if !strings.Contains(w.logs.String(), "panic: oh no") {
		t.Errorf("the panic is not in the log: %s", w.logs)
	}
}

// TestHostileRequests sends to the ops listener what gets around careless
// checks. None of it may reach a handler without the token.
func TestHostileRequests(t *testing.T) {
	basic := func(user, password string) string {
		r := httptest.NewRequest("GET", "/", nil)
		r.SetBasicAuth(user, password)
		return r.Header.Get("Authorization")
	}
	for name, test := range map[string]struct {
		method, target string
		headers        []string
		onLoopback     int
		elsewhere      int
	}{
		"no credentials":      {"GET", "/admin/v1/accounts", nil, 401, 401},
		"double slash":        {"GET", "//admin/v1/accounts", nil, 404, 401},
		"dot segment":         {"GET", "/x/../admin/v1/accounts", nil, 404, 401},
		"encoded dots":        {"GET", "/healthz/%2e%2e/admin/v1/accounts", nil, 404, 401},
		"encoded slash":       {"GET", "/admin%2fv1%2faccounts", nil, 401, 401},
		"semicolon":           {"GET", "/healthz;/admin/v1/accounts", nil, 404, 401},
		"upper case":          {"GET", "/ADMIN/v1/accounts", nil, 404, 401},
		"trailing slash":      {"GET", "/admin/v1/accounts/", nil, 404, 401},
		"X-Original-URL":      {"GET", "/nothing", []string{"X-Original-URL", "/admin/v1/accounts", "X-Rewrite-URL", "/admin/v1/accounts"}, 404, 401},
		"method override":     {"GET", "/admin/v1/accounts", []string{"X-HTTP-Method-Override", "POST", "Authorization", "Bearer " + secretToken}, 200, 200},
		"method in query":     {"GET", "/admin/v1/drain?_method=POST", []string{"Authorization", "Bearer " + secretToken}, 405, 405},
		"forwarded":           {"GET", "/admin/v1/accounts", []string{"X-Forwarded-For", "127.0.0.1", "Forwarded", "for=127.0.0.1"}, 401, 401},
		"bearer":              {"GET", "/admin/v1/accounts", []string{"Authorization", "Bearer " + secretToken}, 200, 200},
		"bearer lower case":   {"GET", "/admin/v1/accounts", []string{"Authorization", "bearer " + secretToken}, 200, 200},
		"wrong bearer":        {"GET", "/admin/v1/accounts", []string{"Authorization", "Bearer " + secretToken[1:]}, 401, 401},
		"empty bearer":        {"GET", "/admin/v1/accounts", []string{"Authorization", "Bearer "}, 401, 401},
		"token alone":         {"GET", "/admin/v1/accounts", []string{"Authorization", secretToken}, 401, 401},
		"basic":               {"GET", "/admin/v1/accounts", []string{"Authorization", basic("anyone", secretToken)}, 200, 200},
		"basic wrong":         {"GET", "/admin/v1/accounts", []string{"Authorization", basic("admin", "admin")}, 401, 401},
		"basic token as user": {"GET", "/admin/v1/accounts", []string{"Authorization", basic(secretToken, "")}, 401, 401},
		"basic broken":        {"GET", "/admin/v1/accounts", []string{"Authorization", "Basic %%%"}, 401, 401},
		"other site's page": {"POST", "/admin/v1/drain", []string{"Authorization", basic("x", secretToken),
			"Sec-Fetch-Site", "cross-site", "Origin", "https://evil.example"}, 403, 403},
		"options": {"OPTIONS", "/admin/v1/accounts", nil, 405, 401},
		"trace":   {"TRACE", "/admin/v1/accounts", nil, 405, 401},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			for loopback, want := range map[bool]int{true: test.onLoopback, false: test.elsewhere} {
				if got := call(w.OpsHandler(loopback), test.method, test.target, "", test.headers...); got.Code != want {
					t.Errorf("loopback %v: got %d %s, want %d", loopback, got.Code, got.Body, want)
				}
			}
			if w.drained || strings.Contains(w.logs.String(), secretToken) {
				t.Errorf("drained %v, log %s", w.drained, w.logs)
			}
		})
	}
}

// TestReadingToken: it shows how the appliance is doing, and nothing of accounts and
// messages; and it changes nothing.
func TestReadingToken(t *testing.T) {
	w := newWorld(t)
	for request, want := range map[string]int{
		"GET /status.json": 200, "GET /metrics": 200, "GET /": 404, "GET /healthz": 200, // there is no page here
		"GET /admin/v1/accounts": 403, "GET /admin/v1/status": 403, "GET /admin/v1/backup": 403, "POST /admin/v1/drain": 403, "DELETE /admin/v1/accounts/acme": 403,
	} {
		method, target, _ := strings.Cut(request, " ")
		for _, loopback := range []bool{true, false} {
			got := call(w.OpsHandler(loopback), method, target, "", "Authorization", "Bearer "+readingToken)
			if got.Code != want || want == 403 && !strings.Contains(got.Body.String(), "may only read") {
				t.Errorf("%s, loopback %v: got %d %s, want %d", request, loopback, got.Code, got.Body, want)
			}
		}
	}
	if w.drained || strings.Contains(w.logs.String(), readingToken) {
		t.Errorf("drained %v, log %s", w.drained, w.logs)
	}
}

// TestRecord: who has read texts and secrets, changed something, or failed to log in, stands in the record, and nothing else.
func TestRecord(t *testing.T) {
	w := newWorld(t)
	for _, request := range []string{"GET /status", "GET /messages/" + someID.String(), "PATCH /accounts/acme", "GET /accounts"} {
		method, target, _ := strings.Cut(request, " ")
		call(w.OpsHandler(true), method, "/admin/v1"+target, "", "Authorization", "Bearer "+secretToken)
	}
	for range 100 {
		call(w.OpsHandler(true), "POST", "/login", "", "Authorization", "Bearer wrong")
	}
	var answer List[map[string]any]
	got := call(w.SocketHandler(), "GET", "/admin/v1/audit-log", "")
	if err := json.Unmarshal(got.Body.Bytes(), &answer); err != nil || len(answer.Data) < 3 || len(answer.Data) > 50 {
		t.Fatalf("got %d %s, %v", got.Code, got.Body, err)
	}
	slices.Reverse(answer.Data)
	for i, want := range []string{"GET /admin/v1/messages/" + someID.String(), "PATCH /admin/v1/accounts/acme", "POST /login"} {
		if e := answer.Data[i]; e["request"] != want || e["remote"] != "127.0.0.1:1234" || e["time"] == nil || e["node"] != 7.0 || (e["actor"] == "token") != (i < 2) {
			t.Errorf("got %v, want %s", e, want)
		}
	}
}

// TestStrangersCannotFillTheRecord, and so push out of it what operators have done.
func TestStrangersCannotFillTheRecord(t *testing.T) {
	w := newWorld(t)
	long := strings.Repeat("X", 10_000)
	for range 20 {
		call(w.OpsHandler(false), "DELETE", "/login", "")
		call(w.OpsHandler(false), long, "/login", "")
		call(w.OpsHandler(true), "POST", "/nothing", "")
	}
	call(w.OpsHandler(false), long, "/admin/v1/accounts/"+long, "", "Authorization", "Bearer wrong")
	if lines := w.cfg.AuditLog.Latest(); len(lines) != 1 || len(lines[0]) > 500 {
		t.Errorf("got %d lines, want a short one for the wrong token: %.300s", len(lines), lines[0])
	}
}

func TestWithoutToken(t *testing.T) {
	w := newWorld(t, func(w *world) { w.tokens = nil })
	for target, want := range map[string][2]int{ // on loopback, elsewhere
		"/admin/v1/accounts": {403, 403},
		"/status.json":       {200, 403},
		"/metrics":           {200, 403},
		"/":                  {404, 403},
		"/healthz":           {200, 200},
		"/readyz":            {200, 200},
		"/healthz/":          {404, 403},
	} {
		for i, loopback := range []bool{true, false} {
			for _, header := range []string{"", "Bearer ", "Bearer x"} {
				if got := call(w.OpsHandler(loopback), "GET", target, "", "Authorization", header).Code; got != want[i] {
					t.Errorf("%s, loopback %v, %q: got %d, want %d", target, loopback, header, got, want[i])
				}
			}
		}
	}
}

// TestTwoTokensAreNone: of two tokens nobody can say whose request it is.
func TestTwoTokensAreNone(t *testing.T) {
	w := newWorld(t)
	r := httptest.NewRequest("GET", "/admin/v1/accounts", nil)
	r.Host, r.RemoteAddr = "127.0.0.1:9090", "127.0.0.1:1234"
	r.Header["Authorization"] = []string{"Bearer " + secretToken, "Bearer other"}
	got := httptest.NewRecorder()
	w.OpsHandler(true).ServeHTTP(got, r)
	if got.Code != 401 {
		t.Errorf("got %d, want 401", got.Code)
	}
}

func TestSocketWithoutPeerIsRefused(t *testing.T) {
	w := newWorld(t)
	r := httptest.NewRequest("GET", "/admin/v1/accounts", nil)
	r.Header.Set("Authorization", "Bearer "+secretToken)
	got := httptest.NewRecorder()
	w.SocketHandler().ServeHTTP(got, r)
	if got.Code != 403 {
		t.Errorf("got %d, want 403", got.Code)
	}
}

func TestHealth(t *testing.T) {
	w := newWorld(t)
	if got := call(w.OpsHandler(true), "GET", "/healthz", ""); got.Code != 200 || got.Body.String() != "ok\n" {
		t.Errorf("healthz: got %d %q", got.Code, got.Body)
	}
	want := `{"status":"ready","checks":{"store":{"status":"degraded","detail":"db.internal refuses"},"wal":{"status":"ok"}}}`
	if got := call(w.OpsHandler(true), "GET", "/readyz", ""); got.Code != 200 || strings.TrimSpace(got.Body.String()) != want {
		t.Errorf("readyz: got %d %s, want %s", got.Code, got.Body, want)
	}
	if got := call(w.OpsHandler(false), "GET", "/readyz", "").Body.String(); strings.Contains(got, "db.internal") {
		t.Errorf("a stranger is told %s", got)
	}
	w.ready.Status = StatusUnready
	if got := call(w.OpsHandler(true), "HEAD", "/readyz", ""); got.Code != 503 {
		t.Errorf("unready: got %d, want 503", got.Code)
	}
}

func TestMetricsEndpoint(t *testing.T) {
	reg := prometheus.NewPedanticRegistry()
	reg.MustRegister(prometheus.NewCounter(prometheus.CounterOpts{Name: "forebay_things_total", Help: "Things."}))
	w := newWorld(t, func(w *world) { w.cfg.Gatherer, w.cfg.Registerer = reg, reg })
	got := call(w.OpsHandler(true), "GET", "/metrics", "", "Accept", "application/openmetrics-text")
	if got.Code != 200 || !strings.Contains(got.Body.String(), "forebay_things_total 0") || !strings.HasSuffix(got.Body.String(), "# EOF\n") {
		t.Errorf("got %d %s", got.Code, got.Body)
	}
	if problems, err := testutil.GatherAndLint(reg); err != nil || len(problems) > 0 {
		t.Errorf("lint: %v, %v", problems, err)
	}
}

func TestFailedBackup(t *testing.T) {
	w := newWorld(t)
	w.backup = func(context.Context, io.Writer) error { return errPrivate }
	if got := call(w.SocketHandler(), "GET", "/admin/v1/backup", ""); got.Code != 503 {
		t.Errorf("before the first byte: got %d, want 503", got.Code)
	}
	w.backup = func(_ context.Context, out io.Writer) error {
		io.WriteString(out, "half")
		return errPrivate
	}
	defer func() {
		if v := recover(); !errors.Is(v.(error), http.ErrAbortHandler) {
			t.Errorf("got panic %v, want http.ErrAbortHandler", v)
		}
	}()
	call(w.SocketHandler(), "GET", "/admin/v1/backup", "")
	t.Error("the answer was not cut off")
}

// TestWhatStandsNowhere: a path or method that there is not gets a true answer, but on a closed
// listener only with a token.
func TestWhatStandsNowhere(t *testing.T) {
	w := newWorld(t)
	for request, want := range map[string]int{
		"GET /admin/v1/nothing": 404, "GET /nothing": 404, "GET /messages/": 404, "PUT /status.json": 405, "PATCH /admin/v1/status": 405,
		"POST /admin/v1/messages/" + someID.String(): 405, "GET /admin/v1/messages/resend": 405, "DELETE /admin/v1/messages": 405,
	} {
		method, path, _ := strings.Cut(request, " ")
		if got := call(w.OpsHandler(true), method, path, ""); got.Code != want || got.Header().Get("Content-Type") != problem.ContentType {
			t.Errorf("%s: got %d %s, want %d", request, got.Code, got.Body, want)
		}
		if got := call(w.OpsHandler(false), method, path, ""); got.Code != 401 {
			t.Errorf("%s without a token: got %d %s, want 401", request, got.Code, got.Body)
		}
		if got := call(w.OpsHandler(false), method, path, "", "Authorization", "Bearer "+secretToken); got.Code != want {
			t.Errorf("%s with a token: got %d %s, want %d", request, got.Code, got.Body, want)
		}
	}
}

// TestRecordHasWords: people read what was asked for, without knowing the routes.
func TestRecordHasWords(t *testing.T) {
	id := `"` + someID.String() + `"`
	for _, test := range []struct{ request, body, want string }{
		{"PATCH /accounts/acme", `{"suspended":true,"callback_url":"https://h/hunter2"}`,
			"change account acme (callback url: …, suspended: yes)"},
		{"DELETE /people/hunter2@example.org", "", "erase …"},
		{"POST /messages/resend", `{"ids":[` + id + `]}`,
			"send messages again (ids: " + someID.String() + ")"},
		{"POST /messages/resend", `{"ids":[` + strings.Repeat(id+",", 4) + id + `],"priority":""}`,
			"send messages again (ids: 5 items, priority: none)"},
	} {
		w := newWorld(t)
		method, path, _ := strings.Cut(test.request, " ")
		call(w.SocketHandler(), method, "/admin/v1"+path, test.body)
		lines := w.cfg.AuditLog.Latest()
		if len(lines) != 1 || !strings.Contains(string(lines[0]), `"action":"`+test.want+`"`) {
			t.Errorf("%s: got %s, want %q", test.request, lines, test.want)
		}
	}
}

// TestRecordOfAllNodes: it has the lines of all nodes that answer, the newest first, also if a crash
// has torn one.
func TestRecordOfAllNodes(t *testing.T) {
	other := newWorld(t)
	w := newWorld(t, func(w *world) { w.cfg.Nodes = others{2: other, 3: nil}.nodes() })
	const first, second, third = `{"time":"2026-01-01T00:00:01Z"}`, `{"time":"2026-01-01T00:00:02Z"}`,
		`{"time":"2026-01-01T00:00:03Z"}`
	io.WriteString(w.cfg.AuditLog, first+"\n"+third+"\n"+`{"time":"20`)
	io.WriteString(other.cfg.AuditLog, second+"\n")
	want := `{"data":[` + third + "," + second + "," + first + `],"unreachable_nodes":["node 3 is away"]}`
	if got := call(w.SocketHandler(), "GET", "/admin/v1/audit-log", "").Body.String(); got != want+"\n" {
		t.Errorf("got %s, want %s", got, want)
	}
}

// TestNodesCanAskOnlyForTheirShare: an operation without Here is out of their reach.
func TestNodesCanAskOnlyForTheirShare(t *testing.T) {
	w := newWorld(t)
	_, err := w.cfg.Nodes.HandleCall(t.Context(), 2, []byte(`{"route":"POST /drain"}`))
	if err == nil || w.drained {
		t.Errorf("got %v, drained %v", err, w.drained)
	}
}

// TestOnlyNodesCanAskForTheirOperations: even root on the socket finds no such path.
func TestOnlyNodesCanAskForTheirOperations(t *testing.T) {
	w := newWorld(t, func(w *world) { w.cfg.Nodes = others{2: newWorld(t)}.nodes() })
	q := NodeRequest{Route: "NODE /echo", Account: "acme", Body: "hello"}
	if got, err := CallNode[string](t.Context(), w.cfg.Nodes, 2, q); got != "7 acme hello" {
		t.Errorf("a node gets %q, %v", got, err)
	}
	if _, err := CallNode[string](t.Context(), w.cfg.Nodes, 3, q); !errors.Is(err, message.ErrNotFound) {
		t.Errorf("a node that is no member: %v", err)
	}
	for _, method := range []string{"NODE", "GET", "POST"} {
		if got := call(w.SocketHandler(), method, "/admin/v1/echo", ""); got.Code != 404 {
			t.Errorf("%s: an operator gets %d %s", method, got.Code, got.Body)
		}
	}
}

func TestBreakersInReadiness(t *testing.T) {
	text, err := json.Marshal(ComponentCheck{Breakers: map[string]BreakerCheck{"whatsapp": {State: "closed"}}}, json.Deterministic(true))
	if want := `{"whatsapp":{"state":"closed"}}`; err != nil || string(text) != want {
		t.Errorf("got %s, %v, want %s", text, err, want)
	}
	var back ComponentCheck
	if err := json.Unmarshal(text, &back); err != nil || back.Breakers["whatsapp"].State != "closed" {
		t.Errorf("read back: got %+v, %v", back, err)
	}
}
