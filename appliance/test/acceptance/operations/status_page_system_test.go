//go:build system

package operations

import (
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"forebay/appliance"
	"forebay/appliance/internal/reload"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/freeport"
)

// The status page shows accepted messages, reports when the node goes down, and reconnects when the
// node is back.
func TestStatusPageShowsActivityAndReconnects(t *testing.T) {
	t.Parallel()
	c := appliancetest.DefaultConfig(t.TempDir())
	// Use a fixed address, so that the browser can reconnect after the node restarts.
	c.HTTP.OpsListen = freeport.Address(t)
	n := appliancetest.StartWithConfig(t, c)
	p := acceptance.OpenPage(t, n.OpsURL)
	p.AwaitCondition(acceptance.ReadHealthTitleJS + ` === "Ready for the first message."`)
	p.Do("try to log in", chromedp.Click("#login"), chromedp.SendKeys("#token", "anything"),
		chromedp.Click("#login-form .primary"))
	p.AwaitCondition(`document.getElementById("login-error").textContent.includes("no tokens exist yet")`)
	p.Do("cancel the login", chromedp.Click("#login-cancel"))
	n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=10")
	p.AwaitCondition(acceptance.ReadHealthTitleJS +
		` === "Forebay is healthy." && document.getElementById("intake").textContent.includes("Accepted ` +
		`since startup1")`)

	must(t, "stop", n.Stop())
	p.AwaitCondition(acceptance.ReadHealthTitleJS +
		`.startsWith("Forebay ") && document.documentElement.dataset.connection === "lost"`)
	appliancetest.StartWithConfig(t, c)
	p.AwaitCondition(`document.documentElement.dataset.connection === "live" && ` +
		`document.getElementById("node-info").textContent.startsWith("Node 1, version test, up ")`)
	p.CheckNoProblems()
}

// TestStatusPageAdminActionsTakeEffect performs each admin action on the status page and checks the
// effect on the node. The actions are resending failed messages, forcing and releasing a circuit
// breaker, and rolling back the configuration. The breaker change must be attributed to the
// operator.
func TestStatusPageAdminActionsTakeEffect(t *testing.T) {
	t.Parallel()
	receiver := appliancetest.NewWebhookReceiver(t)
	receiver.FailNext("/down", 2)
	dir := t.TempDir()
	token, whatsAppTokenFile := filepath.Join(dir, "admin.token"), filepath.Join(dir, "meta.token")
	must(t, "write the token", os.WriteFile(token, []byte("correct-horse\n"), 0o600))
	must(t, "write the WhatsApp token", os.WriteFile(whatsAppTokenFile, []byte("EAAG-of-Meta\n"), 0o600))
	configTemplate := fmt.Sprintf(
		"http: {admin_token_file: %q, max_body_bytes: %%s}\ndelivery: {max_attempts: 1}\nchannels:\n"+
			"  webhook: {allow_http: true, allow_cidrs: [127.0.0.0/8]}\n", token)
	f := appliancetest.NewConfigFile(t, "")
	n := appliancetest.StartFromFile(t, f, func(o *appliance.Options) { o.DisableFileWatch = true })

	p := acceptance.OpenPage(t, n.OpsURL)
	f.Write(fmt.Sprintf(configTemplate, "2KiB"))
	// The node ends a stream that was opened without a token as soon as a token exists.
	var firstReload reload.Result
	p.AwaitLogout(func() { firstReload = n.ReloadConfig() })
	p.Do("log in with a wrong token", chromedp.SendKeys("#token", "wrong-horse"),
		chromedp.Click("#login-form .primary"))
	p.AwaitCondition(`document.getElementById("login-error").textContent === "Invalid token." && ` +
		`document.activeElement.id === "token"`)
	p.Do("log in", chromedp.KeyEvent("correct-horse"), chromedp.KeyEvent(kb.Tab), chromedp.KeyEvent("Anna Müller"),
		chromedp.KeyEvent(kb.Enter))
	p.AwaitCondition(`document.getElementById("login").textContent === "Log out"`)
	p.AwaitCondition(acceptance.ReadHealthTitleJS + ` === "Ready for the first message."`)

	checkResendFromPage(t, p, n, receiver)
	checkForceBreakerFromPage(t, p, n, receiver)
	checkRollbackFromPage(t, p, n, f, configTemplate, whatsAppTokenFile, firstReload.Version)

	// After the admin token is rotated, the page logs out by itself. An action that the operator
	// began earlier is dropped.
	p.Click(`#breakers [aria-label="Force open: circuit breaker for database"]`)
	must(t, "change the token", os.WriteFile(token, []byte("battery-staple\n"), 0o600))
	p.AwaitLogout(func() {
		if r := n.ReloadConfig(); len(r.AppliedChanges) != 1 || r.AppliedChanges[0].Key != "http.admin_token_file" {
			t.Fatalf("reload of a new token: %+v", r)
		}
	})
	p.AwaitCondition(`!document.getElementById("confirm-dialog").open`)
	p.SaveScreenshot("logged-out")
	if b := acceptance.MustBreakerStatus(t, n, "database"); b.ForcedState != "" {
		t.Errorf("the old token forced a breaker: %+v", b)
	}
	p.CheckNoProblems()
}

func TestStatusPageRemovesOnlyTheChosenSuppression(t *testing.T) {
	t.Parallel()
	token := filepath.Join(t.TempDir(), "admin.token")
	must(t, "write the token", os.WriteFile(token, []byte("correct-horse\n"), 0o600))
	n, f := appliancetest.StartWithoutFileWatch(t, "")
	p := acceptance.OpenPage(t, n.OpsURL)
	f.Write(fmt.Sprintf("http: {admin_token_file: %q, public_url: https://forebay.test}\nchannels: {capture: true}\n",
		token))
	p.AwaitLogout(func() { n.ReloadConfig() })
	p.LogIn("correct-horse")

	n.Request("PUT", "/v1/suppressions/ann@example.org", `{"scope": "bulk_email"}`)
	newsletter := acceptance.EmailTo("ann@example.org")
	newsletter["unsubscribe"], newsletter["client_ref"] = true, "news-7"
	id := n.MustSubmit(newsletter)
	n.WaitForStatus(id, "suppressed")
	n.Request("PUT", "/v1/suppressions/ann@example.org", `{"reason": "complaint"}`)

	p.Do("open the messages and search", chromedp.Click(`nav a[href="messages"]`),
		chromedp.SendKeys("#filter-text", id))
	p.AwaitCondition(`!document.getElementById("message").hidden && ` +
		`document.getElementById("message-state").textContent.startsWith("Suppressed")`)
	p.ClickAndConfirm("#suppressions li:last-child button")
	p.AwaitToast("Entries removed")
	p.SaveScreenshot("real-unsuppressed")
	if list := n.MustGet("/v1/suppressions"); strings.Contains(list, "bulk_email") ||
		!strings.Contains(list, "complaint") {
		t.Errorf("got %s, want only the complaint", list)
	}
	p.CheckNoProblems()
}

// While the node is under high pressure, the status page explains which messages are rejected, why,
// and what to do. Once the pressure is gone, the page shows the node as healthy again.
func TestStatusPageExplainsPressure(t *testing.T) {
	t.Parallel()
	n := appliancetest.Start(t, acceptance.WithMaxConnections(100))
	n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=10")
	p := acceptance.OpenPage(t, n.OpsURL)
	p.AwaitCondition(acceptance.ReadHealthTitleJS + ` === "Forebay is healthy."`)
	conns := openPartialRequests(t, n, 88)
	acceptance.AwaitPressure(t, n.Target(), n.Admin, acceptance.HighPressureBehavior, "connections")
	p.AwaitCondition(acceptance.ReadHealthTitleJS +
		` === "Low-priority messages are being rejected." && document.querySelector("#pressure-levels ` +
		`[aria-current]").textContent === "high"`)
	p.AwaitCondition(
		`document.getElementById("health-detail").textContent.includes(" of 100 connections have a request in ` +
			`progress.") && document.getElementById("remediation-text").textContent.startsWith("Look for a client ` +
			`that opens too many")`)
	p.AwaitCondition(`/Rejected: overloaded[1-9]/.test(document.getElementById("intake").textContent) && ` +
		`document.querySelector("#signals .c-warn").closest(".signal").textContent.startsWith("connections")`)
	if level := pressureLevelsBySignal(t, n)["connections"]; level != "high" {
		t.Errorf("the signal's own level is %q in /status.json", level)
	}
	for _, size := range []struct {
		name          string
		width, height int64
	}{{"wide", 1440, 900}, {"phone", 390, 844}} {
		p.Do("resize", chromedp.EmulateViewport(size.width, size.height))
		p.AwaitCondition(`innerWidth === ` + fmt.Sprint(size.width) +
			` && document.documentElement.scrollWidth <= innerWidth`)
		p.SaveScreenshot("real-pressure-" + size.name)
	}
	for _, c := range conns {
		c.Close()
	}
	p.AwaitCondition(acceptance.ReadHealthTitleJS +
		` === "Forebay is healthy." && document.querySelector("#pressure-levels [aria-current]").textContent ` +
		`=== "normal"`)
	p.CheckNoProblems()
}

// pressureLevelsBySignal returns, for each pressure signal (such as memory or disk usage), the
// pressure level that the signal would cause on its own.
func pressureLevelsBySignal(t *testing.T, n *appliancetest.Node) map[string]string {
	t.Helper()
	s, err := n.Admin.Status(t.Context())
	must(t, "get the status", err)
	levels := map[string]string{}
	for _, signal := range s.Pressure.Signals {
		levels[signal.Name] = signal.Level
	}
	return levels
}

func checkResendFromPage(
	t *testing.T, p *acceptance.BrowserPage, n *appliancetest.Node, webhookReceiver *appliancetest.WebhookReceiver,
) {
	t.Helper()
	var ids []string
	for range 2 {
		id := n.MustSubmit(map[string]any{
			"channel": "webhook", "to": webhookReceiver.URL + "/down", "body": "again", "client_ref": "order-7",
		})
		n.WaitForStatus(id, "failed")
		ids = append(ids, id)
	}
	p.Do("open the messages and search", chromedp.Click(`nav a[href="messages"]`),
		chromedp.SendKeys("#filter-text", "order-7"))
	p.AwaitCondition(`location.search === "?client_ref=order-7"`)
	p.AwaitCondition(`document.querySelectorAll("#results tr").length === 2 && document.querySelector("#results ` +
		`tr:last-child").dataset.id === "` + ids[0] + `"`)
	p.SaveScreenshot("real-failed")
	p.Click(`#results a[href="messages?id=` + ids[0] + `"]`)
	p.AwaitCondition(
		`!document.getElementById("message").hidden && ` +
			`document.getElementById("timeline").textContent.includes("Attempt 1, ` +
			`") && document.getElementById("message-state").textContent.startsWith("Failed")`)
	p.Do("show the message content", chromedp.Click("#content-toggle"))
	p.AwaitCondition(`document.getElementById("message-content").textContent === "Textagain"`)
	p.SaveScreenshot("real-message")
	p.Do("dismiss the confirmation", chromedp.Click("#message-resend"), chromedp.WaitVisible("#confirm-yes"),
		chromedp.KeyEvent(kb.Escape))
	p.AwaitCondition(`!document.getElementById("confirm-dialog").open`)
	if got := webhookReceiver.AcceptedBodies("/down"); len(got) != 0 {
		t.Fatalf("Escape confirmed the dialog: %q", got)
	}
	p.ClickAndConfirm("#message-resend")
	p.AwaitToast("Resent as a new message")
	appliancetest.Eventually(t, time.Minute, "the receiver has the message", func() bool {
		return len(webhookReceiver.AcceptedBodies("/down")) == 1
	})
	p.Do("go back to the search", chromedp.Click("#message-back"))
	p.AwaitCondition(`location.search === "?client_ref=order-7"`)
	p.AwaitCondition(
		`document.querySelectorAll("#results tr").length === 3 && !document.getElementById("results-resend").hidden`)
	p.AwaitCondition(`document.getElementById("results-resend").textContent === "Resend 1 unsuccessful message"`)
	p.ClickAndConfirm("#results-resend")
	p.AwaitToast("Resent 1 message.")
	appliancetest.Eventually(t, time.Minute, "the receiver has the other message", func() bool {
		return len(webhookReceiver.AcceptedBodies("/down")) == 2
	})
	p.Do("open the node view", chromedp.Click(`nav a[href="node"]`))
}

func checkForceBreakerFromPage(
	t *testing.T, p *acceptance.BrowserPage, n *appliancetest.Node, receiver *appliancetest.WebhookReceiver,
) {
	t.Helper()
	// Use only the keyboard: focus the button, press Enter, tab to the dialog's second button and
	// confirm.
	p.AwaitCondition(`(document.querySelector('#breakers [aria-label="Force open: circuit breaker for ` +
		`webhook"]')?.focus(), document.activeElement.dataset.action === "open")`)
	p.Do("press Enter", chromedp.KeyEvent(kb.Enter), chromedp.WaitVisible("#confirm-yes"), chromedp.KeyEvent(kb.Tab),
		chromedp.KeyEvent(kb.Enter))
	p.AwaitToast("Circuit breaker updated")
	p.AwaitCondition(`document.getElementById("breakers").textContent.includes("forced open by token(Anna Müller) on")`)
	if b := acceptance.MustBreakerStatus(t, n, "webhook"); b.ForcedState != "open" ||
		b.ForcedBy != "token(Anna Müller)" {
		t.Errorf("the breaker is %+v", b)
	}
	blockedID := n.MustSubmit(map[string]any{"channel": "webhook", "to": receiver.URL + "/held", "body": "b"})
	appliancetest.Eventually(t, time.Minute, "the message waits for the breaker", func() bool {
		return n.GetMessage(blockedID).HoldReason == "breaker_open"
	})
	appliancetest.Eventually(t, time.Minute, "the alert breaker_forced fires", func() bool {
		return acceptance.IsAlertFiring(n.Admin, "breaker_forced")
	})
	p.AwaitCondition(acceptance.ReadHealthTitleJS +
		` === "The webhook circuit breaker is forced open." && ` +
		`document.getElementById("health-detail").textContent.startsWith("The circuit breaker for webhook was forced ` +
		`open by token(Anna Müller). The affected messages stay queued.")`)
	p.SaveScreenshot("real-held")
	if got := receiver.AcceptedBodies("/held"); len(got) != 0 {
		t.Errorf("the open breaker did not block %q", got)
	}
	p.ClickAndConfirm(`#breakers [aria-label="Force closed: circuit breaker for webhook"]`)
	appliancetest.Eventually(t, time.Minute, "the breaker is forced closed", func() bool {
		return acceptance.MustBreakerStatus(t, n, "webhook").ForcedState == "closed"
	})
	n.WaitForStatus(blockedID, "delivered")
	p.AwaitCondition(`document.getElementById("breakers").textContent.includes("forced closed by token(Anna Müller)")`)
	p.ClickAndConfirm(`#breakers [aria-label="Automatic: circuit breaker for webhook"]`)
	appliancetest.Eventually(t, time.Minute, "the breaker is released", func() bool {
		b := acceptance.MustBreakerStatus(t, n, "webhook")
		return b.ForcedState == "" && b.State == "closed"
	})
	appliancetest.Eventually(t, time.Minute, "the alert breaker_forced resolves", func() bool {
		return !acceptance.IsAlertFiring(n.Admin, "breaker_forced")
	})
	if len(receiver.AcceptedBodies("/held")) != 1 {
		t.Errorf("the blocked message arrived %d times, want 1", len(receiver.AcceptedBodies("/held")))
	}
}

func checkRollbackFromPage(
	t *testing.T, p *acceptance.BrowserPage, n *appliancetest.Node, f *appliancetest.ConfigFile,
	configTemplate, whatsAppTokenFile string, firstVersion uint64,
) {
	t.Helper()
	f.Write(fmt.Sprintf(configTemplate, "8KiB") +
		fmt.Sprintf("  whatsapp: {enabled: true, api_version: v23.0, phone_number_id: \"1\", access_token_file: %q, "+
			"app_secret_file: %q}\n", whatsAppTokenFile, acceptance.NewKeyFile(t)))
	if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied {
		t.Fatalf("reload: %+v", r)
	}
	rollbackButton := func(version uint64) string {
		return fmt.Sprintf(`#versions [aria-label="Roll back to version %d"]`, version)
	}
	p.AwaitCondition(`document.getElementById("config").textContent.includes("Version` +
		fmt.Sprint(firstVersion+1) + `")`)
	p.ClickAndConfirm(rollbackButton(firstVersion))
	p.AwaitToast(fmt.Sprintf("Rolled back to version %d, which is now running as version %d.",
		firstVersion, firstVersion+2))
	c := n.RunningConfig()
	if c.Version != firstVersion+2 {
		t.Errorf("version %d is running", c.Version)
	}
	if got := submitBodyOfSize(t, n, 4000); got != http.StatusRequestEntityTooLarge {
		t.Errorf("a large body: %d after the rollback", got)
	}
	list, err := n.Admin.ConfigHistory(t.Context())
	must(t, "history", err)
	if list[0].Actor != "token(Anna Müller)" || list[0].Source != "rollback" ||
		list[0].RestoredVersion != firstVersion {
		t.Errorf("the history has %+v", list[0])
	}
	if text, _ := os.ReadFile(f.Path); strings.Contains(string(text), "whatsapp") {
		t.Errorf("the file was not rolled back: %s", text)
	}
	// A rollback to a version that refers to a deleted file is rejected with an explanation.
	must(t, "remove the file", os.Remove(whatsAppTokenFile))
	p.ClickAndConfirm(rollbackButton(firstVersion + 1))
	p.AwaitToast("Failed: channels.whatsapp.access_token_file " + whatsAppTokenFile + " does not exist")
	if c := n.RunningConfig(); c.Version != firstVersion+2 {
		t.Errorf("version %d is running after a rejected rollback", c.Version)
	}
	f.Write(fmt.Sprintf(configTemplate, "2KiB"))
	n.ReloadConfig()
}

// openPartialRequests opens count connections to the node. On each connection it starts a request
// and never finishes it.
func openPartialRequests(t *testing.T, n *appliancetest.Node, count int) (conns []net.Conn) {
	t.Helper()
	for range count {
		c, err := net.Dial("tcp", n.Addr().String())
		must(t, "connect", err)
		t.Cleanup(func() { c.Close() })
		_, err = fmt.Fprintf(c,
			"POST /v1/messages HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer %s\r\nContent-Type: application/json\r\n"+
				"Content-Length: 100\r\n\r\n{", n.APIKey)
		must(t, "begin a request", err)
		conns = append(conns, c)
	}
	return conns
}
