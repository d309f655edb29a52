package appliance_test

import (
	"bytes"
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
	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/testenv/sim"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

// The tests of the table of operations. Most of them go through all of it, so a new operation is
// covered as soon as it is declared.

// ofOperators returns the table without what only nodes can ask for.
func ofOperators() []admin.Operation {
	return slices.DeleteFunc(appliance.Operations(), admin.Operation.IsNodeOnly)
}

// desk is an operator's way into a real appliance, with a log and a record that the test can read.
type desk struct {
	*admin.Handler
	node   *appliancetest.Node
	log    *bytes.Buffer
	record *admin.AuditLog
}

// newDesk serves the operations of a node. Only stopping it has no effect.
func newDesk(t *testing.T, n *appliancetest.Node, options ...func(*admin.Config)) *desk {
	d := &desk{node: n, log: new(bytes.Buffer)}
	d.record = &admin.AuditLog{Path: filepath.Join(t.TempDir(), "audit.jsonl")}
	c := n.AdminConfig()
	c.AuditLog = d.record
	c.Logger = slog.New(slog.NewTextHandler(d.log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	c.Registerer = prometheus.NewRegistry()
	for i, op := range c.Operations {
		if op.Route == "POST /drain" {
			c.Operations[i].Handle = doNothing
		}
	}
	for _, change := range options {
		change(&c)
	}
	d.Handler = admin.New(c)
	return d
}

func doNothing(*admin.Request) (any, error) { return nil, nil }

// operate sends a request such as "GET /accounts" as the peer "root", on this machine.
func operate(to http.Handler, request, body string, headers ...string) *httptest.ResponseRecorder {
	method, path, _ := strings.Cut(request, " ")
	r := httptest.NewRequest(method, "/admin/v1"+path, strings.NewReader(body))
	r.Host, r.RemoteAddr = "127.0.0.1:9090", "127.0.0.1:1234"
	r.Header.Set("Content-Type", "application/json")
	for i := 0; i+1 < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	w := httptest.NewRecorder()
	to.ServeHTTP(w, r.WithContext(admin.WithActor(r.Context(), "root")))
	return w
}

// token creates a token with a role, and returns the header that shows it.
func (d *desk) token(t *testing.T, role string) []string {
	t.Helper()
	got := operate(d.SocketHandler(), "POST /tokens", `{"name":"`+role+`s","role":"`+role+`"}`)
	var made cluster.CreateTokenResponse
	must(t, "read the token", json.Unmarshal(got.Body.Bytes(), &made))
	if got.Code != 201 || made.CreatedBy != "root" || strings.Contains(d.log.String(), made.Secret) {
		t.Fatalf("create a token: %d %s; log %s", got.Code, got.Body, d.log)
	}
	return []string{"Authorization", "Bearer " + made.Secret}
}

// TestOperationsAnswer is the contract: request → status, body, words in the record. Each step
// builds on those before it.
func TestOperationsAnswer(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		d := newDesk(t, n)
		id := n.MustSubmit(map[string]any{"channel": "archive", "body": "the text", "client_ref": "r"})
		n.WaitForStatus(id, "stored")
		keys, err := n.Admin.Keys(t.Context(), "acme")
		must(t, "list the keys", err)
		key := keys[0].ID
		const newB = `{"id":"b","plan":"basic","name":"B"}`
		for _, step := range []struct {
			request, body string
			header        string // name: value
			status        int
			want          string // a part of the answer
			what          string // in the record; empty means that nothing is recorded
		}{
			{"GET /accounts", "", "", 200, `{"data":[{"id":"acme",`, ""},
			{"GET /accounts/none", "", "", 404, `"code":"not_found"`, ""},
			{"POST /accounts", newB, "", 201, `{"id":"b","name":"B","plan":"basic"`,
				"create an account (id: b, name: B, plan: basic)"},
			{"POST /accounts", newB, "", 409, `"code":"exists"`, "create an account (id: b,"},
			{"POST /accounts", `{"id":"c","plan":"gold"}`, "", 422, `"code":"unknown_tier"`, "create"},
			{"PATCH /accounts/c", `{"plan":"basic"}`, "", 404, `"not_found"`, "change account c"},
			{"PUT /accounts/c", `{"plan":"basic"}`, "", 201, `"id":"c"`, "change or create account c"},
			{"PUT /accounts/c", `{"name":"C"}`, "", 200, `"name":"C","plan":"basic"`, "change or"},
			{"PUT /accounts/c", `{"name":"D"}`, `If-Match: "99999"`, 412, "", "change or"},
			{"PATCH /accounts/c", `{"providers":"none"}`, "", 404, "there is no provider none", "change"},
			{"PATCH /accounts/c", `{"suspended":true,"callback_url":"https://h.example/hunter2"}`, "",
				200, `"suspended":true`, "change account c (callback url: …, suspended: yes)"},
			{"POST /accounts/c/cancel", "", "", 200, `{"canceled":0}`,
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
			{"GET /messages?callbacks=some", "", "", 422, "true or false", "list messages"},
			{"GET /messages?limit=0&colour=red", "", "", 400, `{"parameter":"colour"`, "list messages"},
			{"POST /exports", `{"account":"acme"}`, "", 200, `"content":{"body":"the text"}}` + "\n",
				"export messages with their content (account: acme)"},
			{"POST /erasures", `{}`, "", 422, `"code":"invalid"`, "erase messages"},
			{"POST /erasures", `{"to":"hunter2@example.org"}`, "", 200, `{"erased":0,"backups":[],`,
				"erase messages (to: …)"},
			{"GET /verify", "", "", 200, `"from":1,"to":1,"accepted":1,"stored":1`, ""},
			{"GET /verify?since=2999-01-01T00:00:00Z", "", "", 200, `"accepted":0`, ""},
			{"GET /verify?since=yesterday", "", "", 422, `"parameter":"since"`, ""},
			{"GET /verify?node=9", "", "", 404, "there is no node 9", ""},
			{"GET /backup", "", "", 200, "", "make a backup"},
			{"POST /erasures", `{"account":"acme"}`, "", 200, `{"erased":1,"backups":["`, "erase"},

			{"POST /breakers/email/open", "", "", 200, `"forced":"open","forced_by":"root"`,
				"force breaker email open"},
			{"POST /breakers/email/close", "", "", 200, `"forced":"closed"`, "force breaker email closed"},
			{"POST /breakers/webhook:%5B::1%5D:443/auto", "", "", 404, `webhook:[::1]:443;`,
				"return breaker webhook:[::1]:443 to automatic mode"},
			{"POST /breakers/email/kick", "", "", 404, `"not_found"`, "ask for a path"},
			{"POST /receivers/none/retry", "", "", 404, `"not_found"`, "retry the messages waiting for none now"},
			{"GET /limits/acme", "", "", 200, `{"account":"acme","plan":"development"`, ""},
			{"GET /cluster", "", "", 200, `"members":[{`, ""},
			{"DELETE /cluster/members/four", "", "", 404, "invalid node", "remove node four from"},
		} {
			before := len(d.record.Latest())
			name, value, _ := strings.Cut(step.header, ": ")
			got := operate(d.SocketHandler(), step.request, step.body, name, value)
			if got.Code != step.status || !strings.Contains(got.Body.String(), step.want) {
				t.Errorf("%s: got %d %.500s, want %d %s",
					step.request, got.Code, got.Body, step.status, step.want)
			}
			replayed := got.Header().Get("Idempotent-Replayed") == "true"
			if replayed != (name == "Idempotency-Key" && step.status == 200) ||
				replayed && strings.Contains(got.Body.String(), `"key"`) {
				t.Errorf("%s: replayed %v: %s", step.request, replayed, got.Body)
			}
			lines := d.record.Latest()
			added := fmt.Sprintf("%s", lines[:len(lines)-before])
			if step.what == "" && len(lines) > before ||
				step.what != "" && !strings.Contains(added, `"action":"`+step.what) {
				t.Errorf("%s: the record has %s, want %q", step.request, added, step.what)
			}
		}
		for _, secret := range []string{"hunter2", "fb_test_", "the text\""} {
			if all := fmt.Sprintf("%s %s", d.log, d.record.Latest()); strings.Contains(all, secret) {
				t.Errorf("%q is in the log or the record", secret)
			}
		}
	})
}

// TestFollowingIsRecordedOnceAMinute: a list that is live must not push all else out of the record.
func TestFollowingIsRecordedOnceAMinute(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		d := newDesk(t, appliancetest.Start(t))
		time.Sleep(time.Until(time.Now().Truncate(time.Minute).Add(time.Minute)))
		for second := range 3 * 60 {
			operate(d.SocketHandler(), "GET /messages", "")
			if lines, want := d.record.Latest(), 1+second/60; len(lines) != want {
				t.Fatalf("after %d s the record has %s, want %d lines", second, lines, want)
			}
			time.Sleep(time.Second)
		}
	})
}

// filled gives each parameter of a route a value.
func filled(route, account string) string {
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

// TestOperationsTakeOnlyNamesForAccounts: none takes the id of an account for its name, wherever it
// stands.
func TestOperationsTakeOnlyNamesForAccounts(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		d := newDesk(t, appliancetest.Start(t))
		socket := d.SocketHandler()
		refused := func(request, body string) {
			t.Helper()
			got := operate(socket, request, body)
			if got.Code != 422 || !strings.Contains(got.Body.String(), `is not the name of an account`) {
				t.Errorf("%s %s: got %d %s, want 422", request, body, got.Code, got.Body)
			}
		}
		for _, name := range []string{"acme~1", "acme~2", "~", "ACME", ""} {
			for _, op := range ofOperators() {
				noPath := name == "" && strings.HasSuffix(op.Route, ":account") // such as /accounts/
				if strings.Contains(op.Route, ":account") && !noPath {
					refused(filled(op.Route, name), "")
				}
			}
			refused("POST /accounts", `{"id":"`+name+`","plan":"basic"}`)
			if name == "" { // elsewhere it may be left out
				continue
			}
			refused("GET /messages?account="+name, "")
			refused("GET /endpoints?account="+name, "")
			refused("POST /erasures", `{"account":"`+name+`"}`)
			refused("POST /exports", `{"account":"`+name+`"}`)
		}
	})
}

// TestRoles: what is made with each role does its work and nothing else, until it is revoked.
func TestRoles(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		d := newDesk(t, appliancetest.Start(t))
		ops := d.OpsHandler(false)
		tokens := map[string][]string{}
		for _, r := range admin.Roles {
			tokens[r.Name] = d.token(t, r.Name)
		}
		for request, allowed := range map[string]string{
			"GET /accounts":                "viewer operator admin billing",
			"GET /messages":                "viewer operator admin",
			"POST /accounts/acme/keys":     "admin",
			"PATCH /accounts/acme":         "admin billing",
			"POST /accounts/acme/cancel":   "operator admin",
			"GET /tokens":                  "admin",
			"GET /backup":                  "admin",
			"DELETE /cluster/members/none": "admin",
		} {
			for role, token := range tokens {
				got := operate(ops, request, "", token...)
				if (got.Code != 403) != strings.Contains(allowed, role) || got.Code == 401 {
					t.Errorf("%s with role %s: got %d, allowed are %s", request, role, got.Code, allowed)
				}
			}
		}
		if !strings.Contains(d.log.String(), `request="PATCH /admin/v1/accounts/acme" actor=billings`) {
			t.Errorf("the log does not say who it was: %s", d.log)
		}
		operate(d.SocketHandler(), "DELETE /tokens/viewers", "")
		if got := operate(ops, "GET /accounts", "", tokens[admin.RoleViewer]...); got.Code != 401 {
			t.Errorf("a revoked token: %d", got.Code)
		}

		// Callbacks name recipients, whom the role billing must not read.
		for request, body := range map[string]string{
			"POST /accounts":       `{"id":"b","plan":"basic"`,
			"PUT /accounts/acme":   `{"plan":"basic"`,
			"PATCH /accounts/acme": `{"plan":"basic"`,
		} {
			const redirect = `,"callback_url":"https://shop.example/"}`
			if got := operate(ops, request, body+redirect, tokens[admin.RoleBilling]...); got.Code != 403 {
				t.Errorf("billing sets callback_url with %s: got %d %s", request, got.Code, got.Body)
			}
			if got := operate(ops, request, body+"}", tokens[admin.RoleBilling]...); got.Code >= 300 {
				t.Errorf("billing: %s: got %d %s", request, got.Code, got.Body)
			}
		}
	})
}

// TestOperationsAskForTheirRole calls every operation with every kind of token. What it must answer
// follows from the role that it names.
func TestOperationsAskForTheirRole(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		// Each of these may all that the ones before it may. Billing stands beside them.
		ladder := map[string]int{admin.RoleMetrics: 1, admin.RoleViewer: 2, admin.RoleOperator: 3, admin.RoleAdmin: 4}
		var operators []account.Operator
		for _, role := range []string{"metrics", "viewer", "operator", "admin", "billing", "root", ""} {
			operators = append(operators, account.Operator{Role: role, TokenHash: admin.HashToken("of-" + role)})
		}
		d := newDesk(t, appliancetest.Start(t), func(c *admin.Config) {
			c.Operators = func() []account.Operator { return operators }
			for i := range c.Operations {
				c.Operations[i].Handle = doNothing
			}
		})
		strangers := map[string][]string{
			"no token":           nil,
			"an unknown token":   {"Authorization", "Bearer x"},
			"an API key":         {"Authorization", "Bearer " + d.node.APIKey},
			"an unknown session": {"Cookie", "forebay_session=x"},
		}
		for _, ops := range []http.Handler{d.OpsHandler(true), d.OpsHandler(false)} {
			for _, op := range ofOperators() {
				if ladder[op.MinRole] == 0 {
					t.Errorf("%s is for the role %q, which does not exist", op.Route, op.MinRole)
				}
				request := filled(op.Route, "acme")
				for name, header := range strangers {
					if got := operate(ops, request, "", header...).Code; got != 401 {
						t.Errorf("%s with %s: got %d, want 401", op.Route, name, got)
					}
				}
				for _, o := range operators {
					may := ladder[o.Role] >= ladder[op.MinRole] || o.Role == admin.RoleBilling && op.AllowBilling
					got := operate(ops, request, "", "Authorization", "Bearer of-"+o.Role).Code
					if may && got >= 300 || !may && got != 403 {
						t.Errorf("%s with role %q: got %d, allowed %v", op.Route, o.Role, got, may)
					}
				}
			}
		}
	})
}
