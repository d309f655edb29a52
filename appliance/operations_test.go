package appliance_test

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/prometheus/client_golang/prometheus"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/peernet"
)

// This file tests the table of admin operations. Most tests iterate over the whole table, so a new
// operation is covered as soon as it is declared.

// operationsCallableByOperators returns the admin operations that operators can call, omitting
// those that only other nodes can call.
func operationsCallableByOperators() []admin.Operation {
	return slices.DeleteFunc(appliance.Operations(), admin.Operation.IsCallableOnlyByNodes)
}

// adminHarness is an admin API handler for a real node, with log output and an audit log that the
// test can read.
type adminHarness struct {
	*admin.Handler
	node     *appliancetest.Node
	log      *bytes.Buffer
	auditLog *admin.AuditLog
}

// newAdminHarness serves the admin operations of node n. The operations really act on the node,
// except for POST /drain, which does nothing.
func newAdminHarness(t *testing.T, n *appliancetest.Node, options ...func(*admin.Config)) *adminHarness {
	h := &adminHarness{node: n, log: new(bytes.Buffer)}
	h.auditLog = &admin.AuditLog{Path: filepath.Join(t.TempDir(), "audit.jsonl")}
	c := n.AdminConfig()
	c.AuditLog = h.auditLog
	c.Logger = slog.New(slog.NewTextHandler(h.log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	c.Registerer = prometheus.NewRegistry()
	for i, op := range c.Operations {
		if op.Route == "POST /drain" {
			c.Operations[i].Handle = doNothing
		}
	}
	for _, applyOption := range options {
		applyOption(&c)
	}
	h.Handler = admin.New(c)
	return h
}

// fixedOperators replaces the operators of a directory.
type fixedOperators struct {
	admin.Directory
	operators []account.Operator
}

func (f fixedOperators) Operators() []account.Operator { return f.operators }

func doNothing(*admin.Request) (any, error) { return nil, nil }

// adminRequest sends a request such as "GET /accounts" from the loopback address, as the actor
// "root".
func adminRequest(handler http.Handler, request, body string, headers ...string) *httptest.ResponseRecorder {
	method, path, _ := strings.Cut(request, " ")
	r := httptest.NewRequest(method, "/admin/v1"+path, strings.NewReader(body))
	r.Host, r.RemoteAddr = "127.0.0.1:9090", "127.0.0.1:1234"
	r.Header.Set("Content-Type", "application/json")
	for i := 0; i+1 < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	w := httptest.NewRecorder()
	handler.ServeHTTP(w, r.WithContext(admin.WithActor(r.Context(), "root")))
	return w
}

// createToken creates a token with the given role. It returns an Authorization header for the
// token, in the form {name, value}.
func (h *adminHarness) createToken(t *testing.T, role string) []string {
	t.Helper()
	got := adminRequest(h.SocketHandler(), "POST /tokens", `{"name":"`+role+`s","role":"`+role+`"}`)
	var createdToken cluster.CreateTokenResponse
	must(t, "read the token", json.Unmarshal(got.Body.Bytes(), &createdToken))
	if got.Code != 201 || createdToken.CreatedBy != "root" || strings.Contains(h.log.String(), createdToken.Secret) {
		t.Fatalf("create a token: %d %s; log %s", got.Code, got.Body, h.log)
	}
	return []string{"Authorization", "Bearer " + createdToken.Secret}
}

func TestClusterErrorDoesNotHideWhatWasPartlyDone(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		var cause error
		h := newAdminHarness(t, appliancetest.Start(t), func(c *admin.Config) {
			i := slices.IndexFunc(c.Operations, func(op admin.Operation) bool { return op.Route == "POST /drain" })
			c.Operations[i].Handle = func(*admin.Request) (any, error) {
				return nil, admin.PartlyDone("3 were erased", cause)
			}
		})
		for want, err := range map[string]error{
			"the cluster has no leader": raftstate.ErrStateNotReady,
			"node 2 is starting":        peernet.NewError(raftstate.CodeUnavailable, "node 2 is starting"),
			"a component of the node":   errors.New("disk error"),
		} {
			cause = err
			got := adminRequest(h.SocketHandler(), "POST /drain", "")
			if got.Code != 503 || !strings.Contains(got.Body.String(), `"3 were erased: `+want) {
				t.Errorf("%v: got %d %s", err, got.Code, got.Body)
			}
		}
	})
}

// TestOperationResponsesAndAuditEntries checks the status, the response body and the audit log
// entry for a sequence of requests. Each step builds on the earlier ones.
func TestOperationResponsesAndAuditEntries(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		h := newAdminHarness(t, n)
		id := n.MustSubmit(map[string]any{"channel": "archive", "body": "the text", "client_ref": "r"})
		n.WaitForStatus(id, "stored")
		keys, err := n.Admin.Keys(t.Context(), "acme")
		must(t, "list the keys", err)
		key := keys[0].ID
		const newAccountBody = `{"id":"b","plan":"basic","name":"B"}`
		for _, step := range []struct {
			request, body string
			header        string // a request header, written as "name: value"
			status        int
			want          string // substring of the response body
			wantAction    string // prefix of the expected audit log entry's action; empty if no entry is expected
		}{
			{"GET /accounts", "", "", 200, `{"data":[{"id":"acme",`, ""},
			{"GET /accounts/none", "", "", 404, `"code":"not_found"`, ""},
			{"POST /accounts", newAccountBody, "", 201, `{"id":"b","name":"B","plan":"basic"`,
				"create an account (id: b, name: B, plan: basic)"},
			{"POST /accounts", newAccountBody, "", 409, `"code":"exists"`, "create an account (id: b,"},
			{"POST /accounts", `{"id":"c","plan":"gold"}`, "", 422, `"code":"unknown_tier"`, "create"},
			{"PATCH /accounts/c", `{"plan":"basic"}`, "", 404, `"not_found"`, "change account c"},
			{"PUT /accounts/c", `{"plan":"basic"}`, "", 201, `"id":"c"`, "change or create account c"},
			{"PUT /accounts/c", `{"name":"C"}`, "", 200, `"name":"C","plan":"basic"`, "change or"},
			{"PUT /accounts/c", `{"name":"D"}`, `If-Match: "99999"`, 412, "", "change or"},
			{"PATCH /accounts/c", `{"providers":["none"]}`, "", 404, "there is no provider none", "change"},
			{"PATCH /accounts/c", `{"suspended":true,"callback_url":"https://h.example/hunter2"}`, "",
				200, `"suspended":true`, "change account c (callback url: …, suspended: yes)"},
			{"POST /accounts/c/cancel", "", "", 200, `{"canceled":0,"maybe_sent":0}`,
				"cancel all waiting messages of account c"},
			{"DELETE /accounts/c?waiting=never", "", "", 409, `"messages_waiting"`, "delete account c"},
			{"DELETE /accounts/c?waiting=send", "", `If-Match: "99999"`, 412, "", "delete account c"},
			{"DELETE /accounts/c?waiting=cancel", "", "", 204, "", "delete account c"},

			{"POST /accounts/b/keys", `{"label":"x","test":true}`, `Idempotency-Key: "once"`, 201,
				`"key":"fb_test_`, "create a key for account b (label: x, test: yes)"},
			{"POST /accounts/b/keys", `{"label":"x","test":true}`, `Idempotency-Key: "once"`, 200,
				`"label":"x"`, "create a key"},
			{"POST /accounts/none/keys", "", "", 404, `"not_found"`, "create a key for account none"},
			{"POST /keys", "", "", 422, "specify either an account", "create a platform key"},
			{"DELETE /platforms/shop-*", "", "", 404, `"not_found"`, "delete platform shop-*"},
			{"GET /accounts/b/keys", "", "", 200, `"account":"b","label":"x","test":true`, ""},
			{"DELETE /accounts/b/keys/" + key, "", "", 404, `"not_found"`, "revoke key " + key + " of"},
			{"DELETE /keys/" + key, "", `If-Match: "99999"`, 412, "", "revoke key " + key},
			{"DELETE /keys/" + key, "", "", 200, `"revoked_at"`, "revoke key " + key},
			{"POST /tokens", `{"name":"x","role":"root"}`, "", 422, `"#/role"`, "create a token"},

			{"GET /messages/" + id, "", "", 200, `"seq":1`, "show message " + id},
			{"GET /messages/nonsense", "", "", 404, `"code":"not_found"`, "show message nonsense"},
			{"GET /messages/" + id + "/content", "", "", 200, `{"body":"the text"}`, "read the content"},
			{"GET /messages?account=acme&client_ref=r", "", "", 200, id, "list messages"},
			{"GET /messages?account=b", "", "", 200, `{"data":[],`, "list messages"},
			{"GET /messages?contains=R&callbacks=false", "", "", 200, id, "list messages"},
			{"GET /messages?callbacks=some", "", "", 422, "true, false or only", "list messages"},
			{"GET /messages?limit=0&color=red", "", "", 400, `{"parameter":"color"`, "list messages"},
			{"POST /exports", `{"account":"acme"}`, "", 200, `"content":{"body":"the text"}}` + "\n",
				"export messages with their content (account: acme)"},
			{"POST /erasures", `{}`, "", 422, `"code":"invalid"`, "erase messages"},
			{"POST /erasures", `{"to":"hunter2@example.org"}`, "", 200, `{"erased":0,"backups":[],`,
				"erase messages (to: …)"},
			{"GET /verify", "", "", 200, `"from":1,"to":1,"accepted":1,"stored":1`, ""},
			{"GET /verify?since=2999-01-01T00:00:00Z", "", "", 200, `"accepted":0`, ""},
			{"GET /verify?since=yesterday", "", "", 422, `"parameter":"since"`, ""},
			{"GET /verify?node=9", "", "", 404, "node 9 is not a member", ""},
			{"GET /backup", "", "", 200, "", "create a backup"},
			{"POST /backup/failures", `{}`, "", 422, `"pointer":"#/error"`, "report that a backup has failed"},
			{"POST /backup/failures", `{"error":"no space","attended":true}`, "", 204, "",
				"report that a backup has failed"},
			{"POST /erasures", `{"account":"acme"}`, "", 200, `{"erased":1,"backups":["`, "erase"},

			{"POST /breakers/email/open", "", "", 200, `"forced":"open","forced_by":"root"`,
				"force breaker email open"},
			{"POST /breakers/email/close", "", "", 200, `"forced":"closed"`, "force breaker email closed"},
			{"POST /breakers/webhook:%5B::1%5D:443/auto", "", "", 404, `webhook:[::1]:443;`,
				"return breaker webhook:[::1]:443 to automatic mode"},
			{"POST /breakers/email/kick", "", "", 404, `"not_found"`, "request an unknown path"},
			{"POST /receivers/none/retry", "", "", 404, `"not_found"`, "retry the messages waiting for none now"},
			{"GET /limits/acme", "", "", 200, `{"account":"acme","plan":"development"`, ""},
			{"GET /cluster", "", "", 200, `"members":[{`, ""},
			{"POST /upgrade/finalize", "", "", 200, `"previous_format_version":`,
				"finalize the upgrade"},
			{"DELETE /cluster/members/four", "", "", 404, "invalid node", "remove node four from"},
		} {
			before := len(h.auditLog.LatestLines())
			name, value, _ := strings.Cut(step.header, ": ")
			got := adminRequest(h.SocketHandler(), step.request, step.body, name, value)
			if got.Code != step.status || !strings.Contains(got.Body.String(), step.want) {
				t.Errorf("%s: got %d %.500s, want %d %s",
					step.request, got.Code, got.Body, step.status, step.want)
			}
			replayed := got.Header().Get("Idempotent-Replayed") == "true"
			if replayed != (name == "Idempotency-Key" && step.status == 200) ||
				replayed && strings.Contains(got.Body.String(), `"key"`) {
				t.Errorf("%s: replayed %v: %s", step.request, replayed, got.Body)
			}
			lines := h.auditLog.LatestLines()
			newAuditEntries := fmt.Sprintf("%s", lines[:len(lines)-before])
			if step.wantAction == "" && len(lines) > before ||
				step.wantAction != "" && !strings.Contains(newAuditEntries, `"action":"`+step.wantAction) {
				t.Errorf("%s: got audit log entries %s, want %q", step.request, newAuditEntries, step.wantAction)
			}
		}
		for _, secret := range []string{"hunter2", "fb_test_", "the text\""} {
			if allLogs := fmt.Sprintf("%s %s", h.log, h.auditLog.LatestLines()); strings.Contains(allLogs, secret) {
				t.Errorf("%q appears in the log output or the audit log", secret)
			}
		}
	})
}

// TestRepeatedAdminReadsAreAuditLoggedOncePerMinute checks that repeatedly polling a list does not
// flood the audit log.
func TestRepeatedAdminReadsAreAuditLoggedOncePerMinute(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		h := newAdminHarness(t, appliancetest.Start(t))
		time.Sleep(time.Until(time.Now().Truncate(time.Minute).Add(time.Minute)))
		for second := range 3 * 60 {
			adminRequest(h.SocketHandler(), "GET /messages", "")
			if lines, want := h.auditLog.LatestLines(), 1+second/60; len(lines) != want {
				t.Fatalf("after %d s: got audit log %s, want %d lines", second, lines, want)
			}
			time.Sleep(time.Second)
		}
	})
}

// fillRouteParams substitutes a value for each parameter in route.
func fillRouteParams(route, account string) string {
	parts := strings.Split(route, "/")
	for i, part := range parts {
		if part == ":account" {
			parts[i] = account
		} else if strings.HasPrefix(part, ":") {
			parts[i] = "x"
		}
	}
	return strings.Join(parts, "/")
}

// TestOperationsRejectInvalidAccountNames checks that no operation accepts an internal account ID
// or a malformed name as an account name, whether in the path, the query or the body.
func TestOperationsRejectInvalidAccountNames(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		h := newAdminHarness(t, appliancetest.Start(t))
		socket := h.SocketHandler()
		wantRejected := func(request, body string) {
			t.Helper()
			got := adminRequest(socket, request, body)
			if got.Code != 422 || !strings.Contains(got.Body.String(), `is not a valid account name`) {
				t.Errorf("%s %s: got %d %s, want 422", request, body, got.Code, got.Body)
			}
		}
		for _, name := range []string{"acme~1", "acme~2", "~", "-acme", ""} {
			for _, op := range operationsCallableByOperators() {
				// Skip the empty name if the account is the last segment of the route. The
				// resulting path, such as /accounts/, would match a different route.
				isAccountSegmentEmpty := name == "" && strings.HasSuffix(op.Route, ":account")
				if strings.Contains(op.Route, ":account") && !isAccountSegmentEmpty {
					wantRejected(fillRouteParams(op.Route, name), "")
				}
			}
			wantRejected("POST /accounts", `{"id":"`+name+`","plan":"basic"}`)
			if name == "" { // the account is optional in the requests below, so "" is valid
				continue
			}
			wantRejected("GET /messages?account="+name, "")
			wantRejected("GET /endpoints?account="+name, "")
			wantRejected("POST /erasures", `{"account":"`+name+`"}`)
			wantRejected("POST /exports", `{"account":"`+name+`"}`)
		}
	})
}

// TestTokenGrantsOnlyPermissionsOfItsRole checks that a token grants exactly the permissions of its
// role, until it is revoked.
func TestTokenGrantsOnlyPermissionsOfItsRole(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		h := newAdminHarness(t, appliancetest.Start(t, func(c *config.Config) {
			e := &c.Channels.Email
			e.Enabled, e.Host, e.Port, e.TLS, e.From = true, "relay.test", 25, "none", "noreply@example.org"
		}))
		ops := h.OpsHandler(false)
		tokens := map[string][]string{}
		for _, r := range admin.Roles {
			tokens[r.Name] = h.createToken(t, r.Name)
		}
		for request, allowedRoles := range map[string]string{
			"GET /accounts":                "viewer operator admin billing",
			"GET /messages":                "viewer operator admin support",
			"POST /messages/resend":        "operator admin",
			"POST /messages/x/resend":      "operator admin support",
			"POST /accounts/acme/keys":     "admin",
			"PATCH /accounts/acme":         "admin billing",
			"POST /accounts/acme/cancel":   "operator admin",
			"GET /tokens":                  "admin",
			"POST /backup/failures":        "admin",
			"GET /backup":                  "admin",
			"DELETE /cluster/members/none": "admin",
		} {
			for role, token := range tokens {
				got := adminRequest(ops, request, "", token...)
				if (got.Code != 403) != strings.Contains(allowedRoles, role) || got.Code == 401 {
					t.Errorf("%s with role %s: got %d; the allowed roles are %s", request, role, got.Code, allowedRoles)
				}
			}
		}
		if !strings.Contains(h.log.String(), `request="PATCH /admin/v1/accounts/acme" actor=billings`) {
			t.Errorf("the log output does not name the actor: %s", h.log)
		}
		adminRequest(h.SocketHandler(), "DELETE /tokens/viewers", "")
		if got := adminRequest(ops, "GET /accounts", "", tokens[admin.RoleViewer]...); got.Code != 401 {
			t.Errorf("revoked token: got %d, want 401", got.Code)
		}

		if got := adminRequest(ops, "PUT /plans/basic", `{"providers":["sms"]}`,
			tokens[admin.RoleBilling]...); got.Code != 403 {
			t.Errorf("billing sets the providers of a plan: got %d %s", got.Code, got.Body)
		}
		// A move to a plan with other providers would reroute the account's messages too.
		for _, step := range []struct {
			role, request, body string
			want                int
		}{
			{admin.RoleAdmin, "PUT /plans/relayed",
				`{"requests_per_minute":60,"burst":10,"concurrent":1,"providers":["email"]}`, 200},
			{admin.RoleAdmin, "PUT /plans/relayed", `{"providers":["email","unknown"]}`, 422},
			{admin.RoleBilling, "PUT /plans/relayed", `{"burst":20}`, 200}, // keeps the providers
			{admin.RoleBilling, "PUT /accounts/mover", `{"plan":"relayed"}`, 201},
			{admin.RoleBilling, "PUT /accounts/mover", `{"plan":"relayed","name":"Mover"}`, 200},
			{admin.RoleBilling, "PUT /accounts/mover", `{"plan":"basic"}`, 403},
			{admin.RoleAdmin, "PATCH /accounts/mover", `{"plan":"basic"}`, 200},
			{admin.RoleBilling, "PATCH /accounts/mover", `{"plan":"relayed"}`, 403},
			{admin.RoleBilling, "PATCH /accounts/mover", `{"plan":"enterprise"}`, 200},
		} {
			if got := adminRequest(ops, step.request, step.body, tokens[step.role]...); got.Code != step.want {
				t.Errorf("%+v: got %d %s", step, got.Code, got.Body)
			}
		}
		// The billing role must not be able to set callback_url. Otherwise that role could learn
		// recipients' addresses from the callbacks.
		for request, body := range map[string]string{
			"POST /accounts":       `{"id":"b","plan":"basic"`,
			"PUT /accounts/acme":   `{"plan":"basic"`,
			"PATCH /accounts/acme": `{"plan":"basic"`,
		} {
			const callbackURLField = `,"callback_url":"https://shop.example/"}`
			if got := adminRequest(ops, request, body+callbackURLField, tokens[admin.RoleBilling]...); got.Code != 403 {
				t.Errorf("billing sets callback_url with %s: got %d %s", request, got.Code, got.Body)
			}
			// Nor may the role choose a provider, which receives the account's messages.
			if got := adminRequest(ops, request, body+`,"providers":["sms"]}`,
				tokens[admin.RoleBilling]...); got.Code != 403 && request != "POST /accounts" {
				t.Errorf("billing sets providers with %s: got %d %s", request, got.Code, got.Body)
			}
			if got := adminRequest(ops, request, body+"}", tokens[admin.RoleBilling]...); got.Code >= 300 {
				t.Errorf("billing: %s: got %d %s", request, got.Code, got.Body)
			}
		}
	})
}

// TestOperationsEnforceTheirRole calls every operation with every kind of credential. The expected
// status follows from the operation's MinRole, AllowBillingRole and AllowSupportRole.
func TestOperationsEnforceTheirRole(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		// Each role includes the permissions of the lower ones. Billing and support are outside this
		// hierarchy.
		rankByRole := map[string]int{
			admin.RoleMetrics: 1, admin.RoleViewer: 2, admin.RoleOperator: 3, admin.RoleAdmin: 4,
		}
		var operators []account.Operator
		for _, role := range []string{"metrics", "viewer", "operator", "admin", "billing", "support", "root", ""} {
			operators = append(operators, account.Operator{Role: role, TokenHash: admin.HashToken("of-" + role)})
		}
		h := newAdminHarness(t, appliancetest.Start(t), func(c *admin.Config) {
			c.Directory = fixedOperators{c.Directory, operators}
			for i := range c.Operations {
				c.Operations[i].Handle = doNothing
			}
		})
		headersByBadCredential := map[string][]string{
			"no token":           nil,
			"an unknown token":   {"Authorization", "Bearer x"},
			"an API key":         {"Authorization", "Bearer " + h.node.APIKey},
			"an unknown session": {"Cookie", "forebay_session9090=x"},
		}
		for _, ops := range []http.Handler{h.OpsHandler(true), h.OpsHandler(false)} {
			for _, op := range operationsCallableByOperators() {
				if rankByRole[op.MinRole] == 0 {
					t.Errorf("%s requires the role %q, which does not exist", op.Route, op.MinRole)
				}
				request := fillRouteParams(op.Route, "acme")
				for name, header := range headersByBadCredential {
					if got := adminRequest(ops, request, "", header...).Code; got != 401 {
						t.Errorf("%s with %s: got %d, want 401", op.Route, name, got)
					}
				}
				for _, o := range operators {
					allowed := rankByRole[o.Role] >= rankByRole[op.MinRole] ||
						o.Role == admin.RoleBilling && op.AllowBillingRole ||
						o.Role == admin.RoleSupport && op.AllowSupportRole
					got := adminRequest(ops, request, "", "Authorization", "Bearer of-"+o.Role).Code
					if allowed && got >= 300 || !allowed && got != 403 {
						t.Errorf("%s with role %q: got %d, allowed %v", op.Route, o.Role, got, allowed)
					}
				}
			}
		}
	})
}

func TestOnlyAdminRoleSeesPlatformsCallbackPath(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		h := newAdminHarness(t, appliancetest.Start(t))
		const body = `{"platform":true,"callback_url":"https://h.example/hunter2"}`
		adminRequest(h.SocketHandler(), "POST /keys", body)
		for role, path := range map[string]string{"viewer": "xxxxx", "admin": "hunter2"} {
			got := adminRequest(h.OpsHandler(false), "GET /platforms", "", h.createToken(t, role)...)
			if !strings.Contains(got.Body.String(), `"https://h.example/`+path+`"`) {
				t.Errorf("%s: got %s", role, got.Body)
			}
		}
		logs := fmt.Sprintf("%s %s", h.log, h.auditLog.LatestLines())
		if strings.Contains(logs, "hunter2") || strings.Contains(logs, "whsec_") {
			t.Errorf("the logs contain a secret: %s", logs)
		}
	})
}
