package operations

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

	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/erasure"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/internal/tracking"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// These tests cover mistakes that operators make, often in a hurry.

// To revoke a leaked API key, an operator may pass the key's secret in place of the key's ID. The
// secret must not be written to the data directory. Neither must an operator token's secret that is
// passed in place of an ID.
func TestSecretPassedAsIDIsNeverStored(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		ctx := t.Context()
		token, err := admin.Call[cluster.CreateTokenResponse](ctx, n.Admin.Client, "POST /tokens",
			account.Operator{Name: "anna", Role: admin.RoleViewer})
		must(t, "create a token", err)
		_, err = admin.Call[any](ctx, n.Admin.Client, "DELETE /tokens/"+token.Secret, nil)
		if !problem.Is(err, problem.NotFound) {
			t.Errorf("revoke a token by its secret: %v", err)
		}
		_, err = n.Admin.RevokeKey(ctx, n.APIKey)
		must(t, "revoke a key by its secret", err)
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
						t.Errorf("%s contains the secret of %.9s", path, secret)
					}
				}
				return err
			}))
	})
}

// The billing role must not be able to revoke a platform key. Such a key belongs to no single
// account, so revoking it would affect all accounts.
func TestBillingRoleCannotRevokePlatformKey(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		ctx := t.Context()
		token, err := admin.Call[cluster.CreateTokenResponse](ctx, n.Admin.Client, "POST /tokens",
			account.Operator{Name: "bills", Role: admin.RoleBilling})
		must(t, "create a token", err)
		billingClient, err := admin.NewClient(n.OpsURL, token.Secret)
		must(t, "create a client with the token", err)
		billingClient.Dial = sim.Dialer(t)
		defer billingClient.Close()
		for _, owner := range []string{"acme", ""} {
			key, err := n.Admin.CreateKey(ctx, owner, cluster.CreateKeyRequest{IsPlatformKey: owner == ""})
			must(t, "create a key", err)
			_, err = admin.Call[any](ctx, billingClient, "DELETE /keys/"+key.ID, nil)
			if owner != "" && err != nil || owner == "" && !problem.Is(err, problem.Forbidden) {
				t.Errorf("revoke a key of %q: %v", owner, err)
			}
		}
	})
}

// If a provider is removed from the configuration while messages are waiting to be sent through it,
// an alert must fire. The alert ends when the provider is added back.
func TestAlertFiresWhileMessagesWaitForRemovedProvider(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const providerConfig = "providers: {sms: {channel: http, url: 'http://127.0.0.1:1/', body: '{}', " +
			"id_pointer: /id, " +
			"allow_cidrs: [127.0.0.0/8]}}\n"
		n, file := appliancetest.StartWithoutFileWatch(t, providerConfig)
		_, err := n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Providers: &[]string{"sms"}})
		must(t, "give the account its provider", err)
		id := n.MustSubmit(map[string]any{"channel": "http", "to": "+4915112345678", "body": "b"})
		n.WaitForStatus(id, "queued")
		isFiring := func() bool {
			s, err := n.Admin.Status(t.Context())
			must(t, "get the status", err)
			return slices.ContainsFunc(s.Alerts, func(a monitor.Alert) bool {
				return a.Name == "component_unavailable" && a.Subject == "sms"
			})
		}
		file.Write("")
		n.ReloadConfig()
		appliancetest.EventuallyWithSlowPolling(t, time.Minute, "the alert fires", isFiring)
		appliancetest.EventuallyWithSlowPolling(t, time.Minute, "sms is not listed as a channel", func() bool {
			s, err := n.Admin.Status(t.Context())
			return err == nil && s.Deliveries.Channel("removed providers").Waiting.Count == 1
		})
		file.Write(providerConfig)
		n.ReloadConfig()
		appliancetest.EventuallyWithSlowPolling(t, time.Minute, "the alert resolves", func() bool {
			return !isFiring()
		})
	})
}

// A callback is resent on another node than the one that accepted its message. Erasing the message
// must find the resent callback too.
func TestErasureFindsResentCallback(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const ann = "ann@example.org"
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks)
		ctx, adminClient := t.Context(), c.Nodes[2].Admin
		id := c.Nodes[3].MustSubmit(map[string]any{"channel": "archive", "to": ann, "body": "b",
			"callback_url": "http://127.0.0.1:1/"})
		type listItem struct {
			ID message.ID `json:"id"`
		}
		awaitCallbacks := func(n int) (callbacks []listItem) {
			appliancetest.Eventually(t, time.Minute, fmt.Sprint(n, " callbacks"), func() bool {
				request := "GET /messages?client_ref=" + id
				page, _ := admin.Call[httpapi.Page[listItem]](ctx, adminClient.Client, request, nil)
				callbacks = page.Data
				return len(callbacks) == n
			})
			return callbacks
		}
		first := awaitCallbacks(1)[0].ID
		appliancetest.Eventually(t, time.Minute, "the callback is canceled", func() bool {
			_, err := adminClient.CancelMessage(ctx, first.String())
			return err == nil
		})
		_, err := adminClient.ResendMessages(ctx, tracking.ResendRequest{IDs: []message.ID{first}})
		must(t, "resend the callback", err)
		callbacks := awaitCallbacks(2)
		countCallbacksWithAddress := func() (n int) {
			for _, callback := range callbacks {
				request := "GET /messages/" + callback.ID.String() + "/content"
				content, _ := admin.Call[jsontext.Value](ctx, adminClient.Client, request, nil)
				n += min(1, strings.Count(string(content), ann))
			}
			return n
		}
		countBeforeErasure := countCallbacksWithAddress()
		_, err = admin.Call[any](ctx, adminClient.Client, "POST /erasures", erasure.DataSubject{To: ann})
		must(t, "erase", err)
		if countAfter := countCallbacksWithAddress(); countBeforeErasure != 2 || countAfter != 0 {
			t.Errorf("%d callbacks have the address, and %d after erasing; want 2 and 0",
				countBeforeErasure, countAfter)
		}
	})
}

// Erasing a person's data fails while a node is unreachable, because that node may hold a status
// callback that contains the data. The failed erasure still cancels the person's pending messages.
// When the node is back, a second erasure request must find and erase those canceled messages.
func TestErasureFailsWhileNodeIsUnreachable(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks)
		n := c.Nodes[1]
		id := n.MustSubmit(map[string]any{"channel": "webhook", "to": "http://127.0.0.1:1/", "body": "b",
			"send_at": time.Now().Add(time.Hour).Format(time.RFC3339)})
		n.WaitForStatus(id, "scheduled")
		erase := func() (erasure.Response, error) {
			subject := erasure.DataSubject{To: "http://127.0.0.1:1/"}
			return admin.Call[erasure.Response](t.Context(), n.Admin.Client, "POST /erasures", subject)
		}
		c.Stop(3)
		if result, err := erase(); err == nil {
			t.Errorf("without node 3: %+v, want an error", result)
		}
		if v := n.GetMessage(id); v.Status != "canceled" {
			t.Errorf("after the failed erasure the message is %s, want canceled", v.Status)
		}
		c.Start(3)
		appliancetest.Eventually(t, time.Minute, "the other nodes reach node 3", func() bool {
			s, err := n.Admin.Status(t.Context())
			return err == nil && s.Raft.Members[2].Reachable
		})
		if result, err := erase(); err != nil || result.Erased != 1 {
			t.Errorf("second erasure: %+v, %v", result, err)
		}
	})
}
