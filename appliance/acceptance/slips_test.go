package acceptance

import (
	"bytes"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/monitor"
	"forebay/appliance/testenv/sim"
	"forebay/appliance/tracking"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// What operators do by mistake, or in a hurry.

// TestASecretInPlaceOfItsName: whoever has found a leaked key revokes it by its text. That works,
// and neither that text nor a token's is kept anywhere.
func TestASecretInPlaceOfItsName(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		ctx := t.Context()
		token, err := admin.Call[cluster.CreateTokenResponse](ctx, n.Admin.Client, "POST /tokens",
			account.Operator{Name: "anna", Role: admin.RoleViewer})
		must(t, "make a token", err)
		_, err = admin.Call[any](ctx, n.Admin.Client, "DELETE /tokens/"+token.Secret, nil)
		if !problem.Is(err, problem.NotFound) {
			t.Errorf("revoke a token by its text: %v", err)
		}
		_, err = n.Admin.RevokeKey(ctx, n.APIKey)
		must(t, "revoke a key by its text", err)
		if status, _ := n.Submit(`{"channel":"archive","body":"b"}`); status != http.StatusUnauthorized {
			t.Errorf("with the revoked key: %d", status)
		}
		must(t, "stop", n.Stop())
		must(t, "read the data directory", filepath.WalkDir(n.DataDir(),
			func(path string, file fs.DirEntry, err error) error {
				if err != nil || !file.Type().IsRegular() {
					return err
				}
				text, err := os.ReadFile(path)
				for _, secret := range []string{n.APIKey, token.Secret} {
					if bytes.Contains(text, []byte(secret[len(secret)-20:])) {
						t.Errorf("%s has the secret of %.9s", path, secret)
					}
				}
				return err
			}))
	})
}

// TestBillingRevokesNoPlatformKey: that would stop all accounts, and is none of its business.
func TestBillingRevokesNoPlatformKey(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		ctx := t.Context()
		token, err := admin.Call[cluster.CreateTokenResponse](ctx, n.Admin.Client, "POST /tokens",
			account.Operator{Name: "bills", Role: admin.RoleBilling})
		must(t, "make a token", err)
		billing, err := admin.NewClient(n.OpsURL, token.Secret)
		must(t, "use it", err)
		billing.Dial = sim.Dialer(t)
		defer billing.Close()
		for _, owner := range []string{"acme", ""} {
			key, err := n.Admin.CreateKey(ctx, owner, cluster.CreateKeyRequest{Platform: owner == ""})
			must(t, "make a key", err)
			_, err = admin.Call[any](ctx, billing, "DELETE /keys/"+key.ID, nil)
			if owner != "" && err != nil || owner == "" && !problem.Is(err, problem.Forbidden) {
				t.Errorf("revoke a key of %q: %v", owner, err)
			}
		}
	})
}

// TestASenderIsRemovedTooEarly: an alert says that messages wait for it, until it is back.
func TestASenderIsRemovedTooEarly(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const sender = "providers: {sms: {channel: http, url: 'http://127.0.0.1:1/', body: '{}', " +
			"allow_cidrs: [127.0.0.0/8]}}\n"
		n, file := appliancetest.StartWithoutFileWatch(t, sender)
		_, err := n.Admin.PatchAccount(t.Context(), "acme", account.Changes{Providers: new("sms")})
		must(t, "give the account its sender", err)
		id := n.MustSubmit(map[string]any{"channel": "http", "to": "+4915112345678", "body": "b"})
		n.WaitForStatus(id, "queued")
		fires := func() bool {
			s, err := n.Admin.Status(t.Context())
			must(t, "ask for the status", err)
			return slices.ContainsFunc(s.Alerts, func(a monitor.Alert) bool {
				return a.Name == "channel_disabled" && a.Subject == "sms"
			})
		}
		file.Write("")
		n.ReloadConfig()
		appliancetest.EventuallySlow(t, time.Minute, "the alert fires", fires)
		file.Write(sender)
		n.ReloadConfig()
		appliancetest.EventuallySlow(t, time.Minute, "the alert ends", func() bool { return !fires() })
	})
}

// TestErasingFindsARequeuedCallback: without a database, it is in the store of the node at which
// it was requeued, which need not be that of its message.
func TestErasingFindsARequeuedCallback(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const ann = "ann@example.org"
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks)
		ctx, operator := t.Context(), c.Nodes[2].Admin
		id := c.Nodes[3].MustSubmit(map[string]any{"channel": "archive", "to": ann, "body": "b",
			"callback_url": "http://127.0.0.1:1/"})
		type listed struct {
			ID message.ID `json:"id"`
		}
		awaitCallbacks := func(n int) (all []listed) {
			appliancetest.Eventually(t, time.Minute, fmt.Sprint(n, " callbacks"), func() bool {
				request := "GET /messages?client_ref=" + id
				page, _ := admin.Call[httpapi.Page[listed]](ctx, operator.Client, request, nil)
				all = page.Data
				return len(all) == n
			})
			return all
		}
		first := awaitCallbacks(1)[0].ID
		appliancetest.Eventually(t, time.Minute, "the callback is canceled", func() bool {
			_, err := operator.CancelMessage(ctx, first.String())
			return err == nil
		})
		_, err := operator.Resend(ctx, tracking.ResendRequest{IDs: []message.ID{first}})
		must(t, "requeue it", err)
		callbacks := awaitCallbacks(2)
		naming := func() (n int) {
			for _, callback := range callbacks {
				request := "GET /messages/" + callback.ID.String() + "/content"
				content, _ := admin.Call[jsontext.Value](ctx, operator.Client, request, nil)
				n += min(1, strings.Count(string(content), ann))
			}
			return n
		}
		before := naming()
		_, err = admin.Call[any](ctx, operator.Client, "POST /erasures", tracking.DataSubject{To: ann})
		must(t, "erase", err)
		if after := naming(); before != 2 || after != 0 {
			t.Errorf("%d callbacks have the address, and %d after erasing; want 2 and 0", before, after)
		}
	})
}

// TestErasingWhileANodeIsAway fails, as that node may have a callback. But the person gets nothing
// more, and a second try still finds the message.
func TestErasingWhileANodeIsAway(t *testing.T) {
	simulate(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks)
		n := c.Nodes[1]
		id := n.MustSubmit(map[string]any{"channel": "webhook", "to": "http://127.0.0.1:1/", "body": "b",
			"send_at": time.Now().Add(time.Hour).Format(time.RFC3339)})
		n.WaitForStatus(id, "scheduled")
		erase := func() (tracking.ErasureResponse, error) {
			ann := tracking.DataSubject{To: "http://127.0.0.1:1/"}
			return admin.Call[tracking.ErasureResponse](t.Context(), n.Admin.Client, "POST /erasures", ann)
		}
		c.Stop(3)
		if done, err := erase(); err == nil {
			t.Errorf("without node 3: %+v, want an error", done)
		}
		if v := n.GetMessage(id); v.Status != "canceled" {
			t.Errorf("after an erasure that has failed, the message is %s", v.Status)
		}
		c.Start(3)
		appliancetest.Eventually(t, time.Minute, "the others hear node 3", func() bool {
			status, _ := n.Request(http.MethodGet, "/v1/usage", "")
			return status == http.StatusOK
		})
		if done, err := erase(); err != nil || done.Erased != 1 {
			t.Errorf("the second try: %+v, %v", done, err)
		}
	})
}
