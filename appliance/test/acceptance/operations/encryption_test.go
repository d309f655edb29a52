package operations

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/wal/message"
)

// storeCanaries stores a secret of every kind, and also deletes and replaces some. Each secret
// contains CANARY or starts with whsec_.
func storeCanaries(t *testing.T, n *appliancetest.Node, name string) {
	t.Helper()
	call := appliancetest.MustCallEndpointsAPI[httpapi.EndpointView]
	fields := func(path string) map[string]any {
		return map[string]any{
			"url":     "https://example.org/CANARY/" + name + path,
			"headers": map[string]string{"Authorization": "Bearer CANARY"},
		}
	}
	call(n, "DELETE", "/"+call(n, "POST", "", fields("/deleted")).ID, nil)
	id := call(n, "POST", "", fields("/first")).ID
	call(n, "PATCH", "/"+id, fields("/second"))
	call(n, "POST", "/"+id+"/secret/rotate", nil)
	appliancetest.EnsureAccount(t, n.Admin, name, "basic")
	_, err := n.Admin.RotateWebhookSecret(t.Context(), name)
	must(t, "rotate a secret", err)
	must(t, "delete an account", n.Admin.DeleteAccount(t.Context(), name, "cancel"))
	acceptance.CreatePlatform(t, n, name+"-", "https://example.org/CANARY")
}

func TestSecretsNeverReachTheDiskInClearText(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, func(c *config.Config) {
			c.Encryption.KeyFiles = []string{acceptance.NewKeyFile(t)}
		})
		storeCanaries(t, n, "gone")
		if found := acceptance.FindOnDisk(t, n, "CANARY", "whsec_"); len(found) > 0 {
			t.Errorf("secrets are in clear text in %q", found)
		}
		status, err := admin.Call[cluster.EncryptionStatus](t.Context(), n.Admin.Client, "GET /encryption", nil)
		if err != nil || status.UnencryptedSecrets > 0 || len(status.KeysInUse) != 1 {
			t.Errorf("got %+v, %v", status, err)
		}
		// A duplicate of an encrypted URL must be rejected, and so must a ciphertext from a client.
		const url = "https://example.org/CANARY/gone/second"
		for _, body := range []string{
			`{"url":"` + url + `"}`, `{"url":"https://example.org/","headers":{"X":"fb_enc_00000000_stolen"}}`,
		} {
			if status, text := n.Request("POST", "/v1/endpoints", body); status != http.StatusUnprocessableEntity {
				t.Errorf("%s: got %d %s", body, status, text)
			}
		}
	})
}

// The test follows the manual's procedures for turning on encryption and for rotating the key.
func TestReencryptRemovesOldValuesFromAllNodes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const plansYAML = "rate_limiting: {plans: {development: {requests_per_minute: 1000, burst: 100, " +
			"concurrent: 100}}}\n"
		c, files := appliancetest.StartClusterFromFiles(t, 3, plansYAML)
		setKeys := func(nodes []uint16, keyFiles ...string) {
			for _, id := range nodes {
				files[id].Write(plansYAML + "encryption: {key_files: [" + strings.Join(keyFiles, ", ") + "]}\n")
				c.Nodes[id].ReloadConfig()
			}
		}
		all, oldKey, newKey := []uint16{1, 2, 3}, acceptance.NewKeyFile(t), acceptance.NewKeyFile(t)
		id, wantSecret := c.Nodes[1].AddEndpoint("https://example.org/CANARY")
		for i := range 30 { // enough for several commands
			storeCanaries(t, c.Nodes[1], fmt.Sprint("gone", i))
			appliancetest.EnsureAccount(t, c.Nodes[1].Admin, fmt.Sprint("kept", i), "basic")
		}
		reencryptAndCheck := func(oldValues ...string) (keyID string) {
			t.Helper()
			if found := acceptance.FindOnDisk(t, c.Nodes[3], oldValues...); !slices.Contains(found, "raft.db") {
				t.Fatalf("before re-encryption, %q are only in %q", oldValues, found)
			}
			status, err := acceptance.Reencrypt(t, c.Nodes[c.Followers()[0]], cluster.ReencryptRequest{})
			if err != nil || status.UnencryptedSecrets > 0 || len(status.KeysInUse) != 1 {
				t.Fatalf("got %+v, %v", status, err)
			}
			for node, n := range c.Nodes {
				if found := acceptance.FindOnDisk(t, n, oldValues...); len(found) > 0 {
					t.Errorf("node %d still has %q in %q", node, oldValues, found)
				}
			}
			return status.KeysInUse[0].ID
		}

		setKeys(all[:2], oldKey)
		if _, err := acceptance.Reencrypt(t, c.Nodes[1], cluster.ReencryptRequest{}); !strings.Contains(fmt.Sprint(err),
			"node 3 with key none") {
			t.Errorf("while node 3 has no key: got %v", err)
		}
		setKeys(all, oldKey)
		oldKeyID := reencryptAndCheck("CANARY", "whsec_")
		setKeys(all, oldKey, newKey)
		storeCanaries(t, c.Nodes[2], "later")
		setKeys(all, newKey, oldKey)
		reencryptAndCheck("fb_enc_"+oldKeyID, "CANARY", "whsec_")

		// The rewritten Raft logs must accept new entries, and survive a restart.
		storeCanaries(t, c.Nodes[3], "last")
		for _, node := range all {
			c.Configure(node, func(c *config.Config) { c.Encryption.KeyFiles = []string{newKey} })
			c.Stop(node)
		}
		c.Start(all...)
		for node, n := range c.Nodes {
			got := appliancetest.MustCallEndpointsAPI[message.WebhookSecret](n, "GET", "/"+id+"/secret", nil)
			if list := n.MustGet("/v1/endpoints"); got.Secret != wantSecret ||
				!strings.Contains(list, "CANARY/last/second") {
				t.Errorf("node %d has the secret %+v and the endpoints %s", node, got, list)
			}
		}
		c.Stop(3)
		if _, err := acceptance.Reencrypt(t, c.Nodes[c.WaitForLeader()],
			cluster.ReencryptRequest{}); !strings.Contains(fmt.Sprint(err), "all nodes must be reachable") {
			t.Errorf("while node 3 is down: got %v", err)
		}
	})
}

func TestMissingKeyPausesDeliveriesWithoutFailing(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		var requestCount atomic.Int64
		receiver := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			requestCount.Add(1)
			if r.URL.Path != "/plain" && (r.URL.Path != "/hush" || r.Header.Get("Authorization") != "Bearer hush") {
				w.WriteHeader(http.StatusGone)
			}
		}))
		whatsApp := fakes.NewWhatsAppServer(t, 1, fakes.NewFaultRules(t, 1))
		whatsApp.OpenAllServiceWindows()
		keyFile, relay := acceptance.NewKeyFile(t),
			fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, appliancetest.WithWebhooks, acceptance.WithWhatsApp(t, whatsApp),
			acceptance.WithSMTPRelay(relay), func(c *config.Config) {
				c.Encryption.KeyFiles, c.HTTP.PublicURL = []string{keyFile}, "https://mail.example.org"
				c.Delivery.MaxAttempts, c.Delivery.BaseDelay, c.Delivery.MaxDelay = 1, time.Second, time.Minute
				c.CircuitBreaker.FailureThreshold = 1
			})
		endpointID := appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](n, "POST", "",
			map[string]any{
				"url": receiver.URL + "/hush", "headers": map[string]string{"Authorization": "Bearer hush"},
			}).ID
		restartWithKeys := func(keyFiles ...string) {
			must(t, "stop the node", n.Stop())
			c := n.StartupConfig()
			c.Encryption.KeyFiles = keyFiles
			n = appliancetest.StartWithConfig(t, c)
		}
		missingKeyAlertFires := func() bool {
			time.Sleep(2 * time.Minute)
			status, err := n.Admin.Status(t.Context())
			must(t, "read the status", err)
			text, _ := json.Marshal([]any{status.Alerts, status.Breakers})
			if bytes.Contains(text, []byte(`open"`)) || status.Webhooks.FailingEndpoints > 0 {
				t.Errorf("a breaker is open or an endpoint is failing: %s", text)
			}
			return bytes.Contains(text, []byte("This node lacks encryption key"))
		}

		restartWithKeys()
		withLink := acceptance.EmailTo("ann@example.org")
		withLink["unsubscribe"] = true
		wantStatusByID := map[string]string{
			n.MustSubmit(map[string]any{"channel": "webhook", "to": endpointID, "body": "x"}):              "delivered",
			n.MustSubmit(map[string]any{"channel": "webhook", "to": receiver.URL + "/plain", "body": "x"}): "delivered",
			n.MustSubmit(withLink): "sent",
			n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(1))): "sent",
		}
		if !missingKeyAlertFires() || requestCount.Load() > 0 {
			t.Errorf("the alert is not firing, or %d requests were sent", requestCount.Load())
		}
		for id := range wantStatusByID {
			if v := n.GetMessage(id); v.Status != "queued" || len(v.Attempts) > 0 {
				t.Errorf("without the key: %+v", v)
			}
		}
		n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("bob@example.org")), "sent") // needs no key
		for _, request := range [][3]string{{"GET", "/v1/endpoints/" + endpointID + "/secret"},
			{"POST", "/v1/endpoints", `{"url":"https://example.org/"}`}, {"GET", "/unsubscribe/any"}} {
			if status, text := n.Request(request[0], request[1], request[2]); status != http.StatusServiceUnavailable {
				t.Errorf("%s without the key: got %d %s", request, status, text)
			}
		}

		restartWithKeys(keyFile)
		if missingKeyAlertFires() {
			t.Error("the alert is still firing")
		}
		for id, want := range wantStatusByID {
			if v := n.GetMessage(id); v.Status != want || len(v.Attempts) != 1 {
				t.Errorf("with the key, want one attempt and the status %s: %s", want, n.MustGet("/v1/messages/"+id))
			}
		}

		// The key is lost permanently.
		restartWithKeys(acceptance.NewKeyFile(t))
		if _, err := acceptance.Reencrypt(t, n, cluster.ReencryptRequest{}); !strings.Contains(fmt.Sprint(err),
			"--replace-lost") {
			t.Errorf("got %v", err)
		}
		_, err := acceptance.Reencrypt(t, n, cluster.ReencryptRequest{ReplaceLost: true})
		must(t, "replace the lost secrets", err)
		appliancetest.MustCallEndpointsAPI[any](n, "PATCH", "/"+endpointID,
			map[string]any{"url": receiver.URL + "/hush", "headers": map[string]string{"Authorization": "Bearer hush"}})
		n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "webhook", "to": endpointID, "body": "x"}), "delivered")
		n.WaitForStatus(n.MustSubmit(withLink), "sent")
	})
}

// If the node stored a secret with its wrong key, the secret would be lost as soon as the operator
// corrects the key file.
func TestNodeWithTheWrongKeyStoresNoSecrets(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		rightKey, otherKey := acceptance.NewKeyFile(t), acceptance.NewKeyFile(t)
		n := appliancetest.Start(t, func(c *config.Config) { c.Encryption.KeyFiles = []string{rightKey} })
		for _, test := range []struct {
			keyFiles   []string
			wantStatus int
		}{
			{[]string{otherKey}, http.StatusServiceUnavailable},
			{[]string{otherKey, rightKey}, http.StatusCreated}, // during a rotation
		} {
			must(t, "stop the node", n.Stop())
			c := n.StartupConfig()
			c.Encryption.KeyFiles = test.keyFiles
			n = appliancetest.StartWithConfig(t, c)
			if status, text := n.Request("POST", "/v1/endpoints",
				`{"url":"https://example.org/"}`); status != test.wantStatus {
				t.Errorf("with %d keys: got %d %s", len(test.keyFiles), status, text)
			}
		}
	})
}

func TestReencryptWithoutKeyRemovesSecretsOfDeletedAccount(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		storeCanaries(t, n, "gone")
		_, endpointSecret := n.AddEndpoint("https://example.org/CANARY")
		must(t, "delete the account", n.Admin.DeleteAccount(t.Context(), "acme", "cancel"))
		_, err := admin.Call[any](t.Context(), n.Admin.Client, "DELETE /platforms/gone-*", nil)
		must(t, "delete the platform", err)
		if found := acceptance.FindOnDisk(t, n, endpointSecret); !slices.Equal(found, []string{"raft.db"}) {
			t.Fatalf("after the deletion, the secret is in %q", found)
		}
		// A crash during an earlier rewrite of the Raft log has left an incomplete copy.
		must(t, "write a file",
			os.WriteFile(filepath.Join(n.DataDir(), "raft", "raft.db.copy"), []byte("CANARY"), 0o600))
		must(t, "stop the node", n.Stop())
		n = appliancetest.StartWithConfig(t, n.StartupConfig())

		_, err = acceptance.Reencrypt(t, n, cluster.ReencryptRequest{})
		must(t, "re-encrypt", err)
		if found := acceptance.FindOnDisk(t, n, "CANARY", endpointSecret); len(found) > 0 {
			t.Errorf("secrets are still in %q", found)
		}
	})
}
