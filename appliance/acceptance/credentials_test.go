package acceptance

import (
	"archive/zip"
	"bytes"
	"context"
	"io"
	"io/fs"
	"maps"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/getkin/kin-openapi/openapi3"

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/testenv/sim"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

// credential is a kind of key with which somebody calls a route.
type credential struct {
	name    string
	key     string
	account string          // in Forebay-Account
	refused int             // the answer of every route that needs a key; 0 if that depends on the right
	rights  map[string]bool // that it has
}

// route is one as the appliance describes it in /openapi.yaml.
type route struct {
	method, path string
	right        string // that the key must have; empty if the route needs no key
}

// TestEveryRouteAsksForItsRight calls every route with every kind of key. What it must answer follows from what the appliance
// says at /openapi.yaml, so a new route is covered as soon as it is described there. No key gets at another account's messages.
func TestEveryRouteAsksForItsRight(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		theirs := n.MustSubmit(map[string]any{"channel": "archive", "body": "private", "to": "private-person@example.org"})
		n.WaitForStatus(theirs, "stored")
		all := credentials(t, n)
		for _, op := range described(t, n) {
			for _, c := range all {
				status, text := call(t, n, op, c, theirs)
				denied := status == http.StatusUnauthorized || status == http.StatusForbidden
				switch {
				case op.right == "" || c.refused == 0 && c.rights[op.right]:
					if denied && !strings.HasPrefix(op.path, "/hooks/") { // hooks have secrets of their own
						t.Errorf("%s %s with %s: refused with %d %s", op.method, op.path, c.name, status, text)
					}
				case c.refused != 0 && status != c.refused, !denied:
					t.Errorf("%s %s with %s: got %d %s, want %d", op.method, op.path, c.name, status, text, c.refused)
				}
				if strings.Contains(text, "private-person@example.org") || strings.Contains(op.path, "{id}") && status < 300 {
					t.Errorf("%s %s with %s gets at another account's message: %d %s", op.method, op.path, c.name, status, text)
				}
			}
		}
		if n.GetMessage(theirs).Status != "stored" {
			t.Error("another account's message has changed")
		}
	})
}

// credentials are those of an account that has sent nothing.
func credentials(t *testing.T, n *appliancetest.Node) []credential {
	t.Helper()
	all := map[string]bool{account.ScopeSend: true, account.ScopeRead: true, account.ScopeAny: true, account.ScopeEndpoints: true}
	create := func(account string, order cluster.CreateKeyRequest) cluster.CreateKeyResponse {
		t.Helper()
		key, err := n.Admin.CreateKey(t.Context(), account, order)
		must(t, "create a key", err)
		return key
	}
	for _, id := range []string{"other", "late"} {
		appliancetest.EnsureAccount(t, n.Admin, id, "development")
	}
	good, revoked, expired := create("other", cluster.CreateKeyRequest{}), create("other", cluster.CreateKeyRequest{}), create("other", cluster.CreateKeyRequest{TTLSeconds: 1})
	_, err := admin.Call[any](t.Context(), n.Admin.Client, "DELETE /keys/"+revoked.ID, nil)
	must(t, "revoke a key", err)
	suspended, stop := create("late", cluster.CreateKeyRequest{}), true
	_, err = n.Admin.PatchAccount(t.Context(), "late", account.Changes{Suspended: &stop})
	must(t, "suspend an account", err)
	platform, err := admin.Call[cluster.CreateKeyResponse](t.Context(), n.Admin.Client, "POST /keys", cluster.CreateKeyRequest{Platform: true, Prefix: "oth"})
	must(t, "create a platform key", err)
	operator, err := admin.Call[cluster.CreateTokenResponse](t.Context(), n.Admin.Client, "POST /tokens", account.Operator{Name: "a", Role: admin.RoleAdmin})
	must(t, "create a token", err)
	time.Sleep(time.Second) // the TTL of the key that expires
	return []credential{
		{name: "no key", refused: 401},
		{name: "an unknown key", key: good.Secret[:len(good.Secret)-1] + "7", refused: 401},
		{name: "a revoked key", key: revoked.Secret, refused: 401},
		{name: "an expired key", key: expired.Secret, refused: 401},
		{name: "an operator's token", key: operator.Secret, refused: 401},
		{name: "a suspended account's key", key: suspended.Secret, refused: 403},
		{name: "a key and another account's name", key: good.Secret, account: "acme", refused: 403},
		{name: "a platform key for others", key: platform.Secret, account: "acme", refused: 403},
		{name: "a platform key", key: platform.Secret, account: "other", rights: all},
		{name: "a key", key: good.Secret, rights: all},
		{name: "a key that may read", key: create("other", cluster.CreateKeyRequest{Scope: account.ScopeRead}).Secret,
			rights: map[string]bool{account.ScopeRead: true, account.ScopeAny: true}},
		{name: "a key that may send", key: create("other", cluster.CreateKeyRequest{Scope: account.ScopeSend}).Secret,
			rights: map[string]bool{account.ScopeSend: true, account.ScopeAny: true}},
	}
}

// described reads the routes and their rights from the appliance.
func described(t *testing.T, n *appliancetest.Node) (all []route) {
	t.Helper()
	_, text := n.Request(http.MethodGet, "/openapi.yaml", "")
	doc, err := openapi3.NewLoader().LoadFromData([]byte(text))
	must(t, "read the description", err)
	paths := doc.Paths.Map()
	for _, path := range slices.Sorted(maps.Keys(paths)) {
		for method, declared := range paths[path].Operations() {
			op := route{method: method, path: path}
			if declared.Security == nil {
				t.Errorf("%s %s does not say which right it needs", method, path)
			} else if len(*declared.Security) > 0 {
				op.right = (*declared.Security)[0]["key"][0]
			}
			all = append(all, op)
		}
	}
	return all
}

// call returns an answer, or how it begins: feeds do not end.
func call(t *testing.T, n *appliancetest.Node, op route, c credential, id string) (status int, text string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	path := strings.NewReplacer("{id}", id, "{", "", "}", "").Replace(op.path)
	r, err := http.NewRequestWithContext(ctx, op.method, n.URL+path, http.NoBody)
	must(t, "make a request", err)
	if c.key != "" {
		r.Header.Set("Authorization", "Bearer "+c.key)
	}
	if c.account != "" {
		r.Header.Set("Forebay-Account", c.account)
	}
	answer, err := n.Client.Do(r)
	must(t, op.method+" "+path, err)
	defer answer.Body.Close()
	if strings.HasPrefix(answer.Header.Get("Content-Type"), "text/event-stream") {
		return answer.StatusCode, ""
	}
	body, err := io.ReadAll(answer.Body)
	must(t, op.method+" "+path, err)
	return answer.StatusCode, string(body)
}

// TestNothingInABackupLogsIn tries every text of the replicated state that a backup has as a key, a token and a session.
func TestNothingInABackupLogsIn(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		made, err := admin.Call[cluster.CreateTokenResponse](t.Context(), n.Admin.Client, "POST /tokens", account.Operator{Name: "anna", Role: admin.RoleAdmin})
		must(t, "create a token", err)
		page, err := admin.NewClient(n.OpsURL, made.Secret)
		must(t, "make a client", err)
		page.Dial = sim.Dialer(t)
		defer page.Close()
		session, err := page.Login(t.Context())
		must(t, "log in", err)
		if get(t, n.OpsURL+"/admin/v1/tokens", http.Header{"Cookie": {"forebay_session=" + session}}) != http.StatusOK {
			t.Fatal("a session is not let in")
		}

		file := filepath.Join(t.TempDir(), "backup")
		n.BackUp(file)
		z, err := zip.OpenReader(file)
		must(t, "open the backup", err)
		defer z.Close()
		state, err := fs.ReadFile(z, "raft")
		must(t, "read the state", err)
		texts := regexp.MustCompile(`"([^"]+)"`).FindAllSubmatch(state, -1)
		if len(texts) < 50 || !bytes.Contains(state, []byte("anna")) {
			t.Fatalf("the state has %d texts: %s", len(texts), state)
		}
		for _, found := range texts {
			text := string(found[1])
			shown := http.Header{"Authorization": {"Bearer " + text}}
			if get(t, n.URL+"/v1/limits", shown) < 400 || get(t, n.OpsURL+"/admin/v1/tokens", shown) < 400 ||
				get(t, n.OpsURL+"/admin/v1/tokens", http.Header{"Cookie": {"forebay_session=" + text}}) < 400 {
				t.Errorf("%q of the backup is let in", text)
			}
		}
	})
}

func get(t *testing.T, url string, header http.Header) (status int) {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, http.NoBody)
	must(t, "make a request", err)
	r.Header, r.Host = header, header.Get("Host")
	client := sim.Client(t)
	defer client.CloseIdleConnections()
	answer, err := client.Do(r)
	must(t, "ask "+url, err)
	answer.Body.Close()
	return answer.StatusCode
}
