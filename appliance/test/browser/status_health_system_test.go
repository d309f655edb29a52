//go:build system

package browser

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

// smsVendorStub responds with 503 until it is repaired.
type smsVendorStub struct{ isRepaired atomic.Bool }

func (v *smsVendorStub) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	if !v.isRepaired.Load() {
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusCreated)
	fmt.Fprint(w, `{"sid": "SM1"}`)
}

// startNodeWithSMSVendor gives the account acme the provider "texts", which has the given channel.
// The provider "chat" sends no SMS.
func startNodeWithSMSVendor(t *testing.T, channel string, v *smsVendorStub) *appliancetest.Node {
	server := httptest.NewServer(v)
	t.Cleanup(server.Close)
	tokenFile := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(tokenFile, []byte("hunter2"), 0o600); err != nil {
		t.Fatal(err)
	}

	n := appliancetest.StartFromFile(t, appliancetest.NewConfigFile(t, fmt.Sprintf(`providers:
  texts: {channel: %s, preset: twilio, per_second: 100, username: u, from: f,
    url: %q, allow_cidrs: [127.0.0.1/32], token_file: %q}
  chat: {preset: slack, url: %[2]q, allow_cidrs: [127.0.0.1/32], token_file: %[3]q}
`, channel, server.URL, tokenFile)).WithEmbeddedStore(), nil)
	_, err := n.Admin.PatchAccount(t.Context(), "acme",
		account.FieldChanges{Providers: &[]string{"texts"}})
	if err != nil {
		t.Fatal(err)
	}
	return n
}

func sendSMSCode(n *appliancetest.Node, person, ttlSeconds int) (id string) {
	return n.MustSubmit(jsonObject{"channel": "sms", "to": fmt.Sprint("+49151", 12300000+person),
		"body": "4711", "priority": "critical", "ttl_seconds": ttlSeconds})
}

func TestQuietNodeWhoseProviderFailsIsNotHealthy(t *testing.T) {
	ctx, vendor := newBrowserTab(t), new(smsVendorStub)
	n := startNodeWithSMSVendor(t, "sms", vendor)
	sendSMSCode(n, 1, 2)
	sendSMSCode(n, 2, 2)

	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(n.OpsURL+"/"))
	logInWithRole(t, ctx, n, admin.RoleViewer)
	waitForText(t, ctx, ".headline", "Provider texts is failing.", "503")
	waitForText(t, ctx, `#deliveries [data-key="sms"]`, "sms Failing")
	checkDesktopAndPhoneLayout(t, ctx, "provider-failing")
	if status, err := n.Admin.Status(t.Context()); err != nil || len(status.Alerts) > 0 {
		t.Errorf("got the alerts %+v, %v; want none for two messages", status.Alerts, err)
	}
	openView(t, ctx, "node")
	waitForText(t, ctx, "#channels", "texts failing", "chat healthy")
	runActions(t, ctx, browsertest.Navigate(n.OpsURL+"/accounts?id=acme"))
	waitForText(t, ctx, "#account-providers", "texts", "Failing")

	vendor.isRepaired.Store(true)
	sendSMSCode(n, 3, 3600)
	openView(t, ctx, "./")
	waitForText(t, ctx, "#health-title", "Forebay is healthy.")
}

func TestAlertTagsTheChannelsThatItsProviderSends(t *testing.T) {
	for channel, wantTagged := range map[string]string{"sms": "sms", "http": "http,sms"} {
		t.Run(channel, func(t *testing.T) {
			ctx, vendor := newBrowserTab(t), new(smsVendorStub)
			vendor.isRepaired.Store(true)
			n := startNodeWithSMSVendor(t, channel, vendor)
			n.WaitForStatus(sendSMSCode(n, 1, 3600), "sent")
			runActions(t, ctx, browsertest.Navigate(n.OpsURL+"/"))

			checkTags := func(provider, want string) {
				if _, err := n.Admin.ForceBreaker(t.Context(), provider, "open"); err != nil {
					t.Fatal(err)
				}
				waitForText(t, ctx, "#health-title", provider+" circuit breaker is forced open")
				if got := evaluateJS[string](t, ctx, `[...document.querySelectorAll(
					"#deliveries tr:has(.bad, .warn)")].map((row) => row.dataset.key).join()`,
				); got != want {
					t.Errorf("an alert about %s tags the rows %q, want %q", provider, got, want)
				}
				if _, err := n.Admin.ForceBreaker(t.Context(), provider, "auto"); err != nil {
					t.Fatal(err)
				}
			}
			checkTags("texts", wantTagged)
			if channel == "sms" {
				checkTags("chat", "http")
			}
		})
	}
}

func TestHeadlineFollowsAReadOnlyDatabaseThroughItsRepair(t *testing.T) {
	ctx, pg := newBrowserTab(t), pgtest.StartPostgres(t, pgtest.WithFsync())
	file := appliancetest.NewConfigFile(t, fmt.Sprintf("database: {url: %q}\n", pg.URL()))
	n := appliancetest.StartFromFile(t, file,
		func(o *appliance.Options) { o.AlertResolveDelay = time.Hour })
	n.WaitForStore()
	setReadOnly := func(value string) {
		pg.ExecSQL("ALTER SYSTEM SET default_transaction_read_only = " + value)
		pg.ExecSQL("SELECT pg_reload_conf()")
	}

	setReadOnly("on")
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(n.OpsURL+"/"))
	t.Run("read-only", func(t *testing.T) {
		waitForText(t, ctx, "#remediation-title", "started")
		waitForText(t, ctx, "#health-title", "The database is read-only.")
		checkDesktopAndPhoneLayout(t, ctx, "read-only")
		waitFor(t, ctx, `!/down/i.test(["store", "store-note"].map(
			(id) => document.getElementById(id).textContent))`)
	})

	setReadOnly("off")
	t.Run("repaired", func(t *testing.T) {
		waitForText(t, ctx, "#health-title", "Forebay is recovering.")
		checkDesktopAndPhoneLayout(t, ctx, "recovering")
	})
}
