package api

import (
	"archive/zip"
	"bytes"
	"context"
	"io"
	"io/fs"
	"net/http"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

// credential is one kind of API key, with the responses that it should get.
type credential struct {
	name    string
	key     string
	account string // sent in the Forebay-Account header
	// HTTP status with which every authenticated route rejects this key; 0 if that depends on the
	// key's scopes.
	rejectionStatus int
	scopes          map[string]bool // the scopes that the key has
}

// anyScope is the name that /openapi.yaml uses for "either send or read".
const anyScope = "any"

// TestEveryRouteRequiresItsScope calls every route with every kind of API key. The test derives the
// expected responses from /openapi.yaml, so a new route is covered as soon as it is described
// there. It also checks that no key can access another account's messages.
func TestEveryRouteRequiresItsScope(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		privateID := n.MustSubmit(map[string]any{
			"channel": "archive", "body": "private", "to": "private-person@example.org",
		})
		n.WaitForStatus(privateID, "stored")
		credentials := createCredentials(t, n)
		for _, op := range acceptance.DocumentedRoutes(t, n) {
			for _, c := range credentials {
				status, text := callRoute(t, n, op, c, privateID)
				denied := status == http.StatusUnauthorized || status == http.StatusForbidden
				switch {
				case op.Scope == "" || c.rejectionStatus == 0 && c.scopes[op.Scope]:
					// Routes under /hooks/ may still deny the request, because they are
					// authenticated by their own secrets instead of API keys.
					if denied && !strings.HasPrefix(op.Path, "/hooks/") {
						t.Errorf("%s %s with %s: rejected with %d %s", op.Method, op.Path, c.name, status, text)
					}
				case c.rejectionStatus != 0 && status != c.rejectionStatus, !denied:
					t.Errorf("%s %s with %s: got %d %s, want %d",
						op.Method, op.Path, c.name, status, text, c.rejectionStatus)
				}
				if strings.Contains(text, "private-person@example.org") ||
					strings.Contains(op.Path, "{id}") && status < 300 {
					t.Errorf("%s %s with %s accesses another account's message: %d %s",
						op.Method, op.Path, c.name, status, text)
				}
			}
		}
		if n.GetMessage(privateID).Status != "stored" {
			t.Error("another account's message has changed")
		}
	})
}

// createCredentials creates every kind of credential, for accounts that have sent no messages.
func createCredentials(t *testing.T, n *appliancetest.Node) []credential {
	t.Helper()
	allScopes := map[string]bool{
		account.ScopeSend: true, account.ScopeRead: true, anyScope: true, account.ScopeEndpoints: true,
		account.ScopeProviders: true,
	}
	createKey := func(account string, request cluster.CreateKeyRequest) cluster.CreateKeyResponse {
		t.Helper()
		key, err := n.Admin.CreateKey(t.Context(), account, request)
		must(t, "create a key", err)
		return key
	}
	for _, id := range []string{"other", "late"} {
		appliancetest.EnsureAccount(t, n.Admin, id, "development")
	}
	validKey, revokedKey, expiredKey := createKey("other", cluster.CreateKeyRequest{}),
		createKey("other", cluster.CreateKeyRequest{}), createKey("other", cluster.CreateKeyRequest{TTLSeconds: 1})
	_, err := admin.Call[any](t.Context(), n.Admin.Client, "DELETE /keys/"+revokedKey.ID, nil)
	must(t, "revoke a key", err)
	suspendedAccountKey, suspend := createKey("late", cluster.CreateKeyRequest{}), true
	_, err = n.Admin.PatchAccount(t.Context(), "late", account.FieldChanges{Suspended: &suspend})
	must(t, "suspend an account", err)
	platformKey, err := admin.Call[cluster.CreateKeyResponse](t.Context(), n.Admin.Client, "POST /keys",
		cluster.CreateKeyRequest{IsPlatformKey: true, AccountPrefix: "oth"})
	must(t, "create a platform key", err)
	operatorToken, err := admin.Call[cluster.CreateTokenResponse](t.Context(), n.Admin.Client, "POST /tokens",
		account.Operator{Name: "a", Role: admin.RoleAdmin})
	must(t, "create a token", err)
	time.Sleep(time.Second) // wait until the key with a TTL has expired
	return []credential{
		{name: "no key", rejectionStatus: 401},
		{name: "an unknown key", key: validKey.Secret[:len(validKey.Secret)-1] + "7", rejectionStatus: 401},
		{name: "a revoked key", key: revokedKey.Secret, rejectionStatus: 401},
		{name: "an expired key", key: expiredKey.Secret, rejectionStatus: 401},
		{name: "an operator's token", key: operatorToken.Secret, rejectionStatus: 401},
		{name: "a suspended account's key", key: suspendedAccountKey.Secret, rejectionStatus: 403},
		{name: "a key and another account's name", key: validKey.Secret, account: "acme", rejectionStatus: 403},
		{name: "a platform key with another prefix", key: platformKey.Secret, account: "acme", rejectionStatus: 403},
		{name: "a platform key", key: platformKey.Secret, account: "other", scopes: allScopes},
		{name: "a key", key: validKey.Secret, scopes: allScopes},
		{name: "a key with the read scope",
			key:    createKey("other", cluster.CreateKeyRequest{Scope: account.ScopeRead}).Secret,
			scopes: map[string]bool{account.ScopeRead: true, anyScope: true}},
		{name: "a key with the send scope",
			key:    createKey("other", cluster.CreateKeyRequest{Scope: account.ScopeSend}).Secret,
			scopes: map[string]bool{account.ScopeSend: true, anyScope: true}},
	}
}

// callRoute sends a request to a route and returns the response.
func callRoute(
	t *testing.T, n *appliancetest.Node, op acceptance.Route, c credential, id string,
) (status int, text string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	path := strings.NewReplacer("{id}", id, "{", "", "}", "").Replace(op.Path)
	r, err := http.NewRequestWithContext(ctx, op.Method, n.URL+path, http.NoBody)
	must(t, "create a request", err)
	if c.key != "" {
		r.Header.Set("Authorization", "Bearer "+c.key)
	}
	if c.account != "" {
		r.Header.Set("Forebay-Account", c.account)
	}
	response, err := n.Client.Do(r)
	must(t, op.Method+" "+path, err)
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	must(t, op.Method+" "+path, err)
	return response.StatusCode, string(body)
}

// TestBackupContainsNoUsableCredentials tries every string in a backup's Raft state as an API key,
// an operator token and a session cookie.
func TestBackupContainsNoUsableCredentials(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		token, err := admin.Call[cluster.CreateTokenResponse](t.Context(), n.Admin.Client, "POST /tokens",
			account.Operator{Name: "anna", Role: admin.RoleAdmin})
		must(t, "create a token", err)
		client, err := admin.NewClient(n.OpsURL, token.Secret)
		must(t, "create a client", err)
		client.Dial = sim.Dialer(t)
		defer client.Close()
		session, err := client.Login(t.Context())
		must(t, "log in", err)
		cookiePrefix := "forebay_session" + n.OpsURL[strings.LastIndex(n.OpsURL, ":")+1:] + "="
		if acceptance.GetStatusCode(t, n.OpsURL+"/admin/v1/tokens",
			http.Header{"Cookie": {cookiePrefix + session}}) != http.StatusOK {
			t.Fatal("a valid session was rejected")
		}

		file := filepath.Join(t.TempDir(), "backup")
		n.BackUp(file)
		z, err := zip.OpenReader(file)
		must(t, "open the backup", err)
		defer z.Close()
		raftState, err := fs.ReadFile(z, "raft")
		must(t, "read the state", err)
		texts := regexp.MustCompile(`"([^"]+)"`).FindAllSubmatch(raftState, -1)
		if len(texts) < 50 || !bytes.Contains(raftState, []byte("anna")) {
			t.Fatalf("the state has only %d strings or lacks the operator: %s", len(texts), raftState)
		}
		for _, match := range texts {
			text := string(match[1])
			bearer := http.Header{"Authorization": {"Bearer " + text}}
			if acceptance.GetStatusCode(t, n.URL+"/v1/limits", bearer) < 400 ||
				acceptance.GetStatusCode(t, n.OpsURL+"/admin/v1/tokens", bearer) < 400 ||
				acceptance.GetStatusCode(t, n.OpsURL+"/admin/v1/tokens",
					http.Header{"Cookie": {cookiePrefix + text}}) < 400 {
				t.Errorf("the string %q from the backup is accepted as a credential", text)
			}
		}
	})
}
