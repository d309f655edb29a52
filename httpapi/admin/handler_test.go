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

// serveRequest sends one request to handler from a loopback address, with the actor "uid=0(root)".
// headers are name and value pairs.
func serveRequest(handler http.Handler, method, target, body string, headers ...string) *httptest.ResponseRecorder {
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

const acmeJSON = `{"id":"acme","name":"Acme","plan":"basic","suspended":false,` +
	`"created_at":"2023-11-14T22:13:20Z","keys":1}`

// TestRoutes checks the response status, the response body and the log line for each kind of
// request.
func TestRoutes(t *testing.T) {
	problemJSON := func(code, title string, status string, rest string) string {
		return `{"type":"/problems/` + code + `","title":"` + title + `","status":` + status + rest + `}`
	}
	for name, test := range map[string]struct {
		method, target, body string
		status               int
		want                 string // a substring of the response body
		wantLog              string // text that the log must contain; if empty, only debug lines may be logged
	}{
		"list accounts": {"GET", "/accounts", "", 200, `{"data":[` + acmeJSON + `]}`, ""},
		"show account":  {"GET", "/accounts/acme", "", 200, acmeJSON, ""},
		"show missing": {"GET", "/accounts/none", "", 404,
			problemJSON("not_found", "Not found", "404",
				`,"detail":"there is no account none","instance":"req-1","code":"not_found"`), ""},
		"create": {"POST", "/accounts", `{"id":"b","plan":"basic","name":"B"}`, 201,
			`{"id":"b","name":"B","plan":"basic"`,
			`msg="admin: change" request="POST /admin/v1/accounts" actor="uid=0(root)" request_id=req-1 ` +
				`remote=127.0.0.1:1234 body="map[id:b name:B plan:basic]" noted=true`},
		"unknown field": {"POST", "/accounts", `{"id":"b","plan":"basic","admin":true}`, 400,
			`"errors":[{"pointer":"#/admin","detail":"is not a known field; use one of callback_url, `, "code=malformed"},
		"wrong type": {"POST", "/accounts", `{"id":7,"plan":"basic"}`, 400,
			`"errors":[{"pointer":"#/id","detail":"must be a string"}]`, "code=malformed"},
		"repeated field": {"POST", "/accounts", `{"id":"b","id":"c","plan":"basic"}`, 400,
			`"errors":[{"pointer":"#/id","detail":"occurs more than once"}]`, "code=malformed"},
		"wrong case": {"POST", "/accounts", `{"ID":"b","plan":"basic"}`, 400, `"pointer":"#/ID"`, "code=malformed"},
		"trailing data": {"POST", "/accounts", `{"id":"b","plan":"basic"} {}`, 400, `"code":"malformed"`,
			"code=malformed"},
		"bad UTF-8": {"POST", "/accounts", "{\"id\":\"\xff\"}", 400, `"code":"malformed"`, "code=malformed"},
		"too large": {"POST", "/accounts", `{"id":"` + strings.Repeat("a", maxBodyBytes) + `"}`, 413,
			`"code":"too_large"`, "code=too_large"},
		"patch": {"PATCH", "/accounts/acme", `{"suspended":true,"callback_url":"https://h/?token=hunter2"}`,
			200, acmeJSON,
			`request="PATCH /admin/v1/accounts/acme" actor="uid=0(root)" request_id=req-1 remote=127.0.0.1:1234 ` +
				`body="map[callback_url:… suspended:true]"`},
		"patch missing": {"PATCH", "/accounts/none", `{}`, 404, `"code":"not_found"`, `msg="admin: change rejected"`},
		"empty patch":   {"PATCH", "/accounts/acme", `{}`, 200, acmeJSON, "admin: change"},
		"delete": {"DELETE", "/accounts/acme?waiting=cancel", "", 204, "",
			`request="DELETE /admin/v1/accounts/acme" actor="uid=0(root)"`},
		"bad message ID": {"GET", "/messages/nonsense", "", 404, `"code":"not_found"`, ""},
		"status":         {"GET", "/status", "", 200, `{"node":7,"version":"1.2.3"}`, ""},
		"backup":         {"GET", "/backup", "", 200, "backup", ""},
		"drain":          {"POST", "/drain", "", 202, "", `request="POST /admin/v1/drain" actor="uid=0(root)"`},
		"wrong method":   {"PUT", "/accounts", "", 405, `"code":"method_not_allowed"`, "code=method_not_allowed"},
		"unknown path":   {"GET", "/nothing", "", 404, `"code":"not_found"`, ""},
	} {
		t.Run(name, func(t *testing.T) {
			w := newFixture(t)
			got := serveRequest(w.SocketHandler(), test.method, "/admin/v1"+test.target, test.body)
			if got.Code != test.status || !strings.Contains(got.Body.String(), test.want) {
				t.Errorf("got %d %s, want %d %s", got.Code, got.Body, test.status, test.want)
			}
			logs := w.logs.String()
			if !strings.Contains(logs, test.wantLog) ||
				test.wantLog == "" && strings.Contains(strings.ReplaceAll(logs, "level=DEBUG", ""), "level=") {
				t.Errorf("got log %s, want %s", logs, test.wantLog)
			}
			for _, secret := range []string{secretAPIKey, adminToken, "hunter2"} {
				if strings.Contains(logs, secret) {
					t.Errorf("%q is in the log", secret)
				}
			}
			wantContentType := "application/json"
			if test.status >= 400 {
				wantContentType = "application/problem+json"
			}
			if contentType := got.Header().Get("Content-Type"); contentType != wantContentType && got.Body.Len() > 0 &&
				name != "backup" {
				t.Errorf("got content type %q, want %q", contentType, wantContentType)
			}
			if got.Header().Get("X-Request-Id") != "req-1" || got.Header().Get("Cache-Control") != "no-store" {
				t.Errorf("got headers %v", got.Header())
			}
		})
	}
}

func TestInternalErrorIsLoggedButNotExposed(t *testing.T) {
	w := newFixture(t)
	w.err = errWithSecret
	got := serveRequest(w.SocketHandler(), "GET", "/admin/v1/accounts/acme", "")
	if got.Code != 503 || strings.Contains(got.Body.String(), "hunter2") || got.Header().Get("Retry-After") == "" {
		t.Errorf("got %d %s %v", got.Code, got.Body, got.Header())
	}
	if !strings.Contains(w.logs.String(), "level=ERROR") || !strings.Contains(w.logs.String(), "hunter2") {
		t.Errorf("the cause is not in the log: %s", w.logs)
	}
}

func TestPanicIsLoggedAndReturns503(t *testing.T) {
	w := newFixture(t, func(w *fixture) { w.statusPanics = true })
	for _, handler := range []http.Handler{w.SocketHandler(), w.OpsHandler(true)} {
		got := serveRequest(handler, "GET", "/admin/v1/status", "", "Authorization", "Bearer "+adminToken)
		if got.Code != 503 || strings.Contains(got.Body.String(), "oh no") {
			t.Errorf("got %d %s", got.Code, got.Body)
		}
	}
	if !strings.Contains(w.logs.String(), "panic: oh no") {
		t.Errorf("the panic is not in the log: %s", w.logs)
	}
}

// TestHostileRequestsCannotBypassAuthentication sends requests that are known to bypass naive
// access checks. None of the requests may reach an operation on the ops listener without a valid
// token.
func TestHostileRequestsCannotBypassAuthentication(t *testing.T) {
	basicAuthHeader := func(user, password string) string {
		r := httptest.NewRequest("GET", "/", nil)
		r.SetBasicAuth(user, password)
		return r.Header.Get("Authorization")
	}
	for name, test := range map[string]struct {
		method, target string
		headers        []string
		want           int
	}{
		"no credentials": {"GET", "/admin/v1/accounts", nil, 401},
		"double slash":   {"GET", "//admin/v1/accounts", nil, 401},
		"dot segment":    {"GET", "/x/../admin/v1/accounts", nil, 401},
		"encoded dots":   {"GET", "/healthz/%2e%2e/admin/v1/accounts", nil, 401},
		"encoded slash":  {"GET", "/admin%2fv1%2faccounts", nil, 401},
		"semicolon":      {"GET", "/healthz;/admin/v1/accounts", nil, 401},
		"upper case":     {"GET", "/ADMIN/v1/accounts", nil, 401},
		"trailing slash": {"GET", "/admin/v1/accounts/", nil, 401},
		"X-Original-URL": {"GET", "/nothing",
			[]string{"X-Original-URL", "/admin/v1/accounts", "X-Rewrite-URL", "/admin/v1/accounts"}, 401},
		"method override": {"GET", "/admin/v1/accounts",
			[]string{"X-HTTP-Method-Override", "POST", "Authorization", "Bearer " + adminToken}, 200},
		"method in query": {"GET", "/admin/v1/drain?_method=POST",
			[]string{"Authorization", "Bearer " + adminToken}, 405},
		"forwarded": {"GET", "/admin/v1/accounts",
			[]string{"X-Forwarded-For", "127.0.0.1", "Forwarded", "for=127.0.0.1"}, 401},
		"bearer":            {"GET", "/admin/v1/accounts", []string{"Authorization", "Bearer " + adminToken}, 200},
		"bearer lower case": {"GET", "/admin/v1/accounts", []string{"Authorization", "bearer " + adminToken}, 200},
		"wrong bearer": {"GET", "/admin/v1/accounts",
			[]string{"Authorization", "Bearer " + adminToken[1:]}, 401},
		"empty bearer":         {"GET", "/admin/v1/accounts", []string{"Authorization", "Bearer "}, 401},
		"token without scheme": {"GET", "/admin/v1/accounts", []string{"Authorization", adminToken}, 401},
		"basic": {"GET", "/admin/v1/accounts",
			[]string{"Authorization", basicAuthHeader("anyone", adminToken)}, 200},
		"basic wrong": {"GET", "/admin/v1/accounts",
			[]string{"Authorization", basicAuthHeader("admin", "admin")}, 401},
		"basic token as user": {"GET", "/admin/v1/accounts",
			[]string{"Authorization", basicAuthHeader(adminToken, "")}, 401},
		"basic malformed": {"GET", "/admin/v1/accounts", []string{"Authorization", "Basic %%%"}, 401},
		"cross-origin": {"POST", "/admin/v1/drain", []string{"Authorization", basicAuthHeader("x", adminToken),
			"Sec-Fetch-Site", "cross-site", "Origin", "https://evil.example"}, 403},
		"options": {"OPTIONS", "/admin/v1/accounts", nil, 401},
		"trace":   {"TRACE", "/admin/v1/accounts", nil, 401},
	} {
		t.Run(name, func(t *testing.T) {
			w := newFixture(t)
			for _, onLoopback := range []bool{true, false} {
				if got := serveRequest(w.OpsHandler(onLoopback), test.method, test.target, "",
					test.headers...); got.Code != test.want {
					t.Errorf("loopback %v: got %d %s, want %d", onLoopback, got.Code, got.Body, test.want)
				}
			}
			if w.drainRequested || strings.Contains(w.logs.String(), adminToken) {
				t.Errorf("drained %v, log %s", w.drainRequested, w.logs)
			}
		})
	}
}

// A token with the metrics role can read the status page and the metrics. It cannot read accounts
// or messages, and it cannot change anything.
func TestMetricsTokenCanOnlyReadMonitoringRoutes(t *testing.T) {
	w := newFixture(t)
	for request, want := range map[string]int{
		// "GET /" is authorized, but gets 404 because the fixture has no status page.
		"GET /status.json": 200, "GET /metrics": 200, "GET /": 404, "GET /healthz": 200,
		"GET /admin/v1/accounts": 403, "GET /admin/v1/status": 403, "GET /admin/v1/backup": 403,
		"POST /admin/v1/drain": 403, "DELETE /admin/v1/accounts/acme": 403,
	} {
		method, target, _ := strings.Cut(request, " ")
		for _, loopback := range []bool{true, false} {
			got := serveRequest(w.OpsHandler(loopback), method, target, "", "Authorization", "Bearer "+metricsToken)
			if got.Code != want || want == 403 && !strings.Contains(got.Body.String(), "may only read") {
				t.Errorf("%s, loopback %v: got %d %s, want %d", request, loopback, got.Code, got.Body, want)
			}
		}
	}
	if w.drainRequested || strings.Contains(w.logs.String(), metricsToken) {
		t.Errorf("drained %v, log %s", w.drainRequested, w.logs)
	}
}

// The audit log records sensitive reads, changes and failed logins, but not ordinary reads.
func TestAuditLogRecordsChangesAndSensitiveReads(t *testing.T) {
	w := newFixture(t)
	for _, request := range []string{
		"GET /status", "GET /messages/" + testMessageID.String(), "PATCH /accounts/acme", "GET /accounts",
	} {
		method, target, _ := strings.Cut(request, " ")
		serveRequest(w.OpsHandler(true), method, "/admin/v1"+target, "", "Authorization", "Bearer "+adminToken)
	}
	for range 100 {
		serveRequest(w.OpsHandler(true), "POST", "/login", "", "Authorization", "Bearer wrong")
	}
	var response ListResponse[map[string]any]
	got := serveRequest(w.SocketHandler(), "GET", "/admin/v1/audit-log", "")
	if err := json.Unmarshal(got.Body.Bytes(), &response); err != nil || len(response.Data) < 3 ||
		len(response.Data) > 50 {
		t.Fatalf("got %d %s, %v", got.Code, got.Body, err)
	}
	slices.Reverse(response.Data)
	for i, want := range []string{
		"GET /admin/v1/messages/" + testMessageID.String(), "PATCH /admin/v1/accounts/acme", "POST /login",
	} {
		if entry := response.Data[i]; entry["request"] != want || entry["remote"] != "127.0.0.1:1234" ||
			entry["time"] == nil || entry["node"] != 7.0 || (entry["actor"] == "token") != (i < 2) {
			t.Errorf("got %v, want %s", entry, want)
		}
	}
}

// Unauthenticated clients must not be able to flood the audit log, because log rotation would then
// delete the entries about operators' actions.
func TestUnauthenticatedClientsCannotFillAuditLog(t *testing.T) {
	w := newFixture(t)
	longText := strings.Repeat("X", 10_000)
	for range 20 {
		serveRequest(w.OpsHandler(false), "DELETE", "/login", "")
		serveRequest(w.OpsHandler(false), longText, "/login", "")
		serveRequest(w.OpsHandler(true), "POST", "/nothing", "")
	}
	serveRequest(w.OpsHandler(false), longText, "/admin/v1/accounts/"+longText, "", "Authorization", "Bearer wrong")
	if lines := w.cfg.AuditLog.LatestLines(); len(lines) != 1 || len(lines[0]) > 500 {
		t.Errorf("got %d lines, want one short line for the wrong token: %.300s", len(lines), lines[0])
	}
}

func TestMonitoringIsLoopbackOnlyWhenNoTokensExist(t *testing.T) {
	w := newFixture(t, func(w *fixture) { w.operators = nil })
	// Each path maps to two expected HTTP statuses: the first for a loopback listener, and the
	// second for any other listener.
	for target, want := range map[string][2]int{
		"/admin/v1/accounts": {403, 403},
		"/status.json":       {200, 403},
		"/metrics":           {200, 403},
		"/":                  {404, 404}, // open to all, but the fixture has no page
		"/healthz":           {200, 200},
		"/readyz":            {200, 200},
		"/healthz/":          {404, 403},
	} {
		for i, listensOnLoopback := range []bool{true, false} {
			for _, header := range []string{"", "Bearer ", "Bearer x"} {
				if got := serveRequest(w.OpsHandler(listensOnLoopback), "GET", target, "", "Authorization",
					header).Code; got != want[i] {
					t.Errorf("%s, loopback %v, %q: got %d, want %d", target, listensOnLoopback, header, got, want[i])
				}
			}
		}
	}
}

// A request with two Authorization headers is rejected, because it is unclear which one identifies
// the caller.
func TestTwoAuthorizationHeadersAreRejected(t *testing.T) {
	w := newFixture(t)
	r := httptest.NewRequest("GET", "/admin/v1/accounts", nil)
	r.Host, r.RemoteAddr = "127.0.0.1:9090", "127.0.0.1:1234"
	r.Header["Authorization"] = []string{"Bearer " + adminToken, "Bearer other"}
	got := httptest.NewRecorder()
	w.OpsHandler(true).ServeHTTP(got, r)
	if got.Code != 401 {
		t.Errorf("got %d, want 401", got.Code)
	}
}

func TestSocketRejectsRequestWithoutPeerCredentials(t *testing.T) {
	w := newFixture(t)
	r := httptest.NewRequest("GET", "/admin/v1/accounts", nil)
	r.Header.Set("Authorization", "Bearer "+adminToken)
	got := httptest.NewRecorder()
	w.SocketHandler().ServeHTTP(got, r)
	if got.Code != 403 {
		t.Errorf("got %d, want 403", got.Code)
	}
}

func TestHealthzAndReadyzReportNodeStatus(t *testing.T) {
	w := newFixture(t, func(w *fixture) { w.operators = nil })
	if got := serveRequest(w.OpsHandler(true), "GET", "/healthz", ""); got.Code != 200 || got.Body.String() != "ok\n" {
		t.Errorf("healthz: got %d %q", got.Code, got.Body)
	}
	want := `{"status":"ready","checks":{"store":{"status":"degraded","detail":"db.internal is unreachable"},` +
		`"wal":{"status":"ok"}}}`
	if got := serveRequest(w.OpsHandler(true), "GET", "/readyz", ""); got.Code != 200 ||
		strings.TrimSpace(got.Body.String()) != want {
		t.Errorf("readyz: got %d %s, want %s", got.Code, got.Body, want)
	}
	if got := serveRequest(w.OpsHandler(false), "GET", "/readyz", "").Body.String(); strings.Contains(got,
		"db.internal") {
		t.Errorf("the response to an unauthenticated client contains details: %s", got)
	}
	w.readiness.Status = StatusUnready
	if got := serveRequest(w.OpsHandler(true), "HEAD", "/readyz", ""); got.Code != 503 {
		t.Errorf("unready: got %d, want 503", got.Code)
	}
}

func TestMetricsEndpointServesOpenMetrics(t *testing.T) {
	reg := prometheus.NewPedanticRegistry()
	reg.MustRegister(prometheus.NewCounter(prometheus.CounterOpts{Name: "forebay_things_total", Help: "Things."}))
	w := newFixture(t, func(w *fixture) { w.cfg.Gatherer, w.cfg.Registerer = reg, reg })
	got := serveRequest(w.OpsHandler(true), "GET", "/metrics", "", "Accept", "application/openmetrics-text",
		"Authorization", "Bearer "+metricsToken)
	if got.Code != 200 || !strings.Contains(got.Body.String(), "forebay_things_total 0") ||
		!strings.HasSuffix(got.Body.String(), "# EOF\n") {
		t.Errorf("got %d %s", got.Code, got.Body)
	}
	if problems, err := testutil.GatherAndLint(reg); err != nil || len(problems) > 0 {
		t.Errorf("lint: %v, %v", problems, err)
	}
}

func TestFailedBackupReturns503OrAbortsResponse(t *testing.T) {
	w := newFixture(t)
	w.backup = func(context.Context, io.Writer) error { return errWithSecret }
	if got := serveRequest(w.SocketHandler(), "GET", "/admin/v1/backup", ""); got.Code != 503 {
		t.Errorf("before the first byte: got %d, want 503", got.Code)
	}
	w.backup = func(_ context.Context, out io.Writer) error {
		io.WriteString(out, "half")
		return errWithSecret
	}
	defer func() {
		if v := recover(); !errors.Is(v.(error), http.ErrAbortHandler) {
			t.Errorf("got panic %v, want http.ErrAbortHandler", v)
		}
	}()
	serveRequest(w.SocketHandler(), "GET", "/admin/v1/backup", "")
	t.Error("the response was not aborted")
}

// An unknown path gets 404 and an unsupported method gets 405. On a non-loopback listener, a
// request without a token gets 401 instead.
func TestUnknownPathsAndMethodsAreRejected(t *testing.T) {
	w, withoutTokens := newFixture(t), newFixture(t, func(w *fixture) { w.operators = nil })
	for request, want := range map[string]int{
		"GET /admin/v1/nothing": 404, "GET /nothing": 404, "GET /messages/": 404, "PUT /status.json": 405,
		"PATCH /admin/v1/status":                            405,
		"POST /admin/v1/messages/" + testMessageID.String(): 405, "GET /admin/v1/messages/resend": 405,
		"DELETE /admin/v1/messages": 405,
	} {
		method, path, _ := strings.Cut(request, " ")
		if got := serveRequest(withoutTokens.OpsHandler(true), method, path, ""); got.Code != want ||
			got.Header().Get("Content-Type") != problem.ContentType {
			t.Errorf("%s: got %d %s, want %d", request, got.Code, got.Body, want)
		}
		if got := serveRequest(w.OpsHandler(false), method, path, ""); got.Code != 401 {
			t.Errorf("%s without a token: got %d %s, want 401", request, got.Code, got.Body)
		}
		if got := serveRequest(w.OpsHandler(false), method, path, "", "Authorization",
			"Bearer "+adminToken); got.Code != want {
			t.Errorf("%s with a token: got %d %s, want %d", request, got.Code, got.Body, want)
		}
	}
}

// Each audit log entry describes the action in words, so that readers do not need to know the
// routes.
func TestAuditLogDescribesActions(t *testing.T) {
	id := `"` + testMessageID.String() + `"`
	for _, test := range []struct{ request, body, want string }{
		{"PATCH /accounts/acme", `{"suspended":true,"callback_url":"https://h/hunter2"}`,
			"change account acme (callback url: …, suspended: yes)"},
		{"DELETE /people/hunter2@example.org", "", "erase …"},
		{"POST /messages/resend", `{"ids":[` + id + `]}`,
			"send messages again (ids: " + testMessageID.String() + ")"},
		{"POST /messages/resend", `{"ids":[` + strings.Repeat(id+",", 4) + id + `],"priority":""}`,
			"send messages again (ids: 5 items, priority: none)"},
	} {
		w := newFixture(t)
		method, path, _ := strings.Cut(test.request, " ")
		serveRequest(w.SocketHandler(), method, "/admin/v1"+path, test.body)
		lines := w.cfg.AuditLog.LatestLines()
		if len(lines) != 1 || !strings.Contains(string(lines[0]), `"action":"`+test.want+`"`) {
			t.Errorf("%s: got %s, want %q", test.request, lines, test.want)
		}
	}
}

// The cluster's audit log has the entries of all reachable nodes, newest first. If a crash left a
// line incomplete, that line is skipped.
func TestAuditLogMergesAllNodes(t *testing.T) {
	other := newFixture(t)
	w := newFixture(t, func(w *fixture) { w.cfg.NodeRPC = peerNodes{2: other, 3: nil}.newRPC() })
	const first, second, third = `{"time":"2026-01-01T00:00:01Z"}`, `{"time":"2026-01-01T00:00:02Z"}`,
		`{"time":"2026-01-01T00:00:03Z"}`
	io.WriteString(w.cfg.AuditLog, first+"\n"+third+"\n"+`{"time":"20`)
	io.WriteString(other.cfg.AuditLog, second+"\n")
	want := `{"data":[` + third + "," + second + "," + first + `],"unreachable_nodes":["node 3 is unreachable"]}`
	if got := serveRequest(w.SocketHandler(), "GET", "/admin/v1/audit-log", "").Body.String(); got != want+"\n" {
		t.Errorf("got %s, want %s", got, want)
	}
}

// Other nodes cannot call an operation that has no HandleOnNode function.
func TestNodesCannotCallOperatorOnlyOperations(t *testing.T) {
	w := newFixture(t)
	_, err := w.cfg.NodeRPC.HandleCall(t.Context(), []byte(`{"route":"POST /drain"}`))
	if err == nil || w.drainRequested {
		t.Errorf("got %v, drained %v", err, w.drainRequested)
	}
}

// An operation that is meant for calls between nodes has no HTTP route, even for root on the admin
// socket.
func TestOperatorsCannotCallInterNodeOperations(t *testing.T) {
	w := newFixture(t, func(w *fixture) { w.cfg.NodeRPC = peerNodes{2: newFixture(t)}.newRPC() })
	nodeReq := NodeRequest{Route: "NODE /echo", Account: "acme", Body: "hello"}
	if got, err := CallNode[string](t.Context(), w.cfg.NodeRPC, 2, nodeReq); got != "acme hello" {
		t.Errorf("call to a member: got %q, %v", got, err)
	}
	if _, err := CallNode[string](t.Context(), w.cfg.NodeRPC, 3, nodeReq); !errors.Is(err, message.ErrNotFound) {
		t.Errorf("call to a non-member: got %v, want ErrNotFound", err)
	}
	for _, method := range []string{"NODE", "GET", "POST"} {
		if got := serveRequest(w.SocketHandler(), method, "/admin/v1/echo", ""); got.Code != 404 {
			t.Errorf("%s on the admin socket: got %d %s, want 404", method, got.Code, got.Body)
		}
	}
}

func TestReadinessJSONListsBreakersByName(t *testing.T) {
	text, err := json.Marshal(ComponentCheck{Breakers: map[string]BreakerReadiness{"whatsapp": {State: "closed"}}},
		json.Deterministic(true))
	if want := `{"whatsapp":{"state":"closed"}}`; err != nil || string(text) != want {
		t.Errorf("got %s, %v, want %s", text, err, want)
	}
	var decoded ComponentCheck
	if err := json.Unmarshal(text, &decoded); err != nil || decoded.Breakers["whatsapp"].State != "closed" {
		t.Errorf("decode: got %+v, %v", decoded, err)
	}
}
