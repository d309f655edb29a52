//go:build system

package acceptance

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"forebay/appliance"
	"forebay/appliance/appliancetest"
	"forebay/appliance/reload"
	"forebay/appliance/testenv"
	"forebay/sink/sinktest/freeport"
)

// page is the status page of a real appliance in a real browser.
type page struct {
	t   *testing.T
	ctx context.Context

	mu         sync.Mutex // guards complaints
	complaints []string   // exceptions, and requests to elsewhere
}

// openPage starts a browser that runs until the test ends, and opens the status page at url in it.
// Tests do not share a browser: cookies ignore ports, so one test's login would end another's.
func openPage(t *testing.T, url string) *page {
	t.Helper()
	options := append(chromedp.DefaultExecAllocatorOptions[:], chromedp.ExecPath(testenv.RequireProgram(t, "chromium")), chromedp.NoSandbox,
		chromedp.Flag("disable-background-networking", true), chromedp.Flag("disable-component-update", true),
		chromedp.Flag("disable-dev-shm-usage", true))
	ctx, cancel := chromedp.NewContext(context.Background(), chromedp.WithAllocatorOptions(options...))
	p := &page{t: t, ctx: ctx}
	t.Cleanup(func() {
		_ = chromedp.Cancel(ctx) // waits for the process and removes its files
		cancel()
	})
	must(t, "open a page", chromedp.Do(ctx))
	must(t, "listen to the browser", chromedp.Listen(ctx, func(event any) {
		p.mu.Lock()
		defer p.mu.Unlock()
		switch e := event.(type) {
		case *runtime.EventExceptionThrown:
			p.complaints = append(p.complaints, fmt.Sprintf("%+v", e.ExceptionDetails))
		case *network.EventRequestWillBeSent:
			if !strings.HasPrefix(e.Request.URL, url+"/") && !strings.HasPrefix(e.Request.URL, "data:") { // the browser's own pictures
				p.complaints = append(p.complaints, "asks elsewhere: "+e.Request.URL)
			}
		}
	}))
	p.do("open the page", chromedp.EmulateViewport(1440, 900), chromedp.Navigate(url+"/"))
	return p
}

func (p *page) do(what string, steps ...chromedp.Action[chromedp.Void]) {
	p.t.Helper()
	limit, cancel := context.WithTimeout(p.ctx, time.Minute)
	defer cancel()
	must(p.t, what, chromedp.Do(limit, steps...))
}

// click clicks an element of a list that may be drawn anew at the same moment.
func (p *page) click(selector string) {
	p.t.Helper()
	p.await(`(e => e && (e.click(), true))(document.querySelector(` + "`" + selector + "`" + `)) === true`)
}

// await waits until the JavaScript expression is true.
func (p *page) await(expression string) {
	p.t.Helper()
	deadline := time.Now().Add(time.Minute)
	for {
		limit, cancel := context.WithTimeout(p.ctx, 30*time.Second)
		ok, err := chromedp.Run(limit, chromedp.Evaluate[bool](expression))
		cancel()
		must(p.t, "ask the page", err)
		if ok {
			return
		}
		if time.Now().After(deadline) {
			text, _ := chromedp.Run(p.ctx, chromedp.Evaluate[string](`document.getElementById("toast").textContent + " | " + document.body.innerText`))
			p.t.Fatalf("not in time: %s; the page says: %s", expression, text)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// says waits until the page's passing message begins so.
func (p *page) says(text string) {
	p.t.Helper()
	p.await(fmt.Sprintf(`document.getElementById("toast").textContent.startsWith(%q)`, text))
}

// sure clicks a button and says yes to the question that follows.
func (p *page) sure(selector string) {
	p.t.Helper()
	p.click(selector)
	p.do("say yes to "+selector, chromedp.WaitVisible("#sure-yes"), chromedp.Click("#sure-yes"))
}

// shoot keeps a picture in FOREBAY_TEST_SCREENSHOTS, if that is set.
func (p *page) shoot(name string) {
	p.t.Helper()
	dir := os.Getenv("FOREBAY_TEST_SCREENSHOTS")
	if dir == "" {
		return
	}
	picture, err := chromedp.Run(p.ctx, chromedp.FullScreenshot(100))
	must(p.t, "take a picture", err)
	must(p.t, "keep the picture", os.WriteFile(filepath.Join(dir, name+".png"), picture, 0o600))
}

// check fails the test for what the page did wrong.
func (p *page) check() {
	p.t.Helper()
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, what := range p.complaints {
		p.t.Error(what)
	}
}

const verdict = `document.getElementById("verdict").textContent`

// TestStatusPage opens the page of a real appliance in a real browser: it shows
// what is sent, and says when the appliance goes and finds it when it is back.
func TestStatusPage(t *testing.T) {
	t.Parallel()
	c := appliancetest.DefaultConfig(t.TempDir())
	c.HTTP.OpsListen = freeport.Address(t) // the browser must find it again
	n := appliancetest.StartWithConfig(t, c)
	p := openPage(t, n.OpsURL)
	p.await(verdict + ` === "Ready, and waiting for the first message."`)
	p.do("try to log in", chromedp.Click("#login"), chromedp.SendKeys("#token", "anything"), chromedp.Click("#login-form .primary"))
	p.await(`document.getElementById("login-wrong").textContent.includes("nobody has a token yet")`)
	p.do("leave it", chromedp.Click("#login-cancel"))
	n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=10")
	p.await(verdict + ` === "All is well." && document.getElementById("intake").textContent.includes("Accepted since the start1")`)

	must(t, "stop", n.Stop())
	p.await(verdict + `.startsWith("The appliance ") && document.documentElement.dataset.link === "gone"`)
	appliancetest.StartWithConfig(t, c)
	p.await(`document.documentElement.dataset.link === "live" && document.getElementById("who-node").textContent.startsWith("Node 1, version test, up ")`)
	p.check()
}

// TestPageOfAnAdmin does on the page of a real appliance all that an operator can
// do there, and looks at the appliance for what came of it: a failed message is
// sent again and arrives; a breaker is held, with the operator's name, and what
// it holds back goes out when it is let go; the configuration goes back.
func TestPageOfAnAdmin(t *testing.T) {
	t.Parallel()
	hooks := appliancetest.NewWebhookReceiver(t)
	hooks.FailNext("/down", 2)
	dir := t.TempDir()
	token, meta := filepath.Join(dir, "admin.token"), filepath.Join(dir, "meta.token")
	must(t, "write the token", os.WriteFile(token, []byte("correct-horse\n"), 0o600))
	must(t, "write the other token", os.WriteFile(meta, []byte("EAAG-of-Meta\n"), 0o600))
	base := fmt.Sprintf("http: {admin_token_file: %q, max_body_bytes: %%s}\ndelivery: {max_attempts: 1}\nchannels:\n  webhook: {allow_http: true, allow_cidrs: [127.0.0.0/8]}\n", token)
	f := appliancetest.NewConfigFile(t, fmt.Sprintf(base, "2KiB"))
	n := appliancetest.StartFromFile(t, f, func(o *appliance.Options) { o.DisableFileWatch = true })
	first := n.RunningConfig().Version

	p := openPage(t, n.OpsURL)
	p.await(verdict + ` === "Ready, and waiting for the first message." && getComputedStyle(document.querySelector("#breakers .buttons")).display === "none"`)
	p.do("log in wrongly", chromedp.Click("#login"), chromedp.SendKeys("#token", "wrong-horse"), chromedp.Click("#login-form .primary"))
	p.await(`document.getElementById("login-wrong").textContent === "That is not a token." && document.activeElement.id === "token"`)
	p.do("log in", chromedp.KeyEvent("correct-horse"), chromedp.KeyEvent(kb.Tab), chromedp.KeyEvent("Anna Müller"), chromedp.KeyEvent(kb.Enter))
	p.await(`document.getElementById("login").textContent === "Log out"`)

	adminRequeues(t, p, n, hooks)
	adminHoldsABreaker(t, p, n, hooks)
	adminGoesBack(t, p, n, f, base, meta, first)

	// The token is changed: the page says so and forgets the old one.
	must(t, "change the token", os.WriteFile(token, []byte("battery-staple\n"), 0o600))
	if r := n.ReloadConfig(); len(r.Applied) != 1 || r.Applied[0].Key != "http.admin_token_file" {
		t.Fatalf("reload of a new token: %+v", r)
	}
	p.sure(`#breakers [aria-label="Pause: the breaker of database"]`)
	p.says("Not done: a valid token is needed")
	p.await(`document.getElementById("login").textContent === "Log in" && getComputedStyle(document.querySelector("#breakers .buttons")).display === "none"`)
	if b := breakerOf(t, n, "database"); b.Forced != "" {
		t.Errorf("the old token forced a breaker: %+v", b)
	}
	p.check()
}

// TestPageUnderPressure: the page of a real appliance under high pressure says
// what is refused, where it comes from and what to do, and when it is over, that
// all is well.
func TestPageUnderPressure(t *testing.T) {
	t.Parallel()
	n := appliancetest.Start(t, withConnections(100))
	n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=10")
	p := openPage(t, n.OpsURL)
	p.await(verdict + ` === "All is well."`)
	begun := hold(t, n, 88)
	stands(t, n.Target(), n.Admin, high, "connections")
	p.await(verdict + ` === "Low-priority messages are refused." && document.querySelector("#ladder [aria-current]").textContent === "high"`)
	p.await(`document.getElementById("verdict-more").textContent.includes(" of 100 connections have a request in progress.") && document.getElementById("verdict-do-text").textContent.startsWith("Look for a client that opens too many")`)
	p.await(`/Refused: overloaded[1-9]/.test(document.getElementById("intake").textContent) && document.querySelector("#signals .c-warn").closest(".signal").textContent.startsWith("connections")`)
	if level := breakdown(t, n)["connections"]; level != "high" {
		t.Errorf("the signal's own level is %q in /status.json", level)
	}
	for _, size := range []struct {
		name          string
		width, height int64
	}{{"wide", 1440, 900}, {"phone", 390, 844}} {
		p.do("resize", chromedp.EmulateViewport(size.width, size.height))
		p.await(`innerWidth === ` + fmt.Sprint(size.width) + ` && document.documentElement.scrollWidth <= innerWidth`)
		p.shoot("real-pressure-" + size.name)
	}
	for _, c := range begun {
		c.Close()
	}
	p.await(verdict + ` === "All is well." && document.querySelector("#ladder [aria-current]").textContent === "normal"`)
	p.check()
}

// breakdown is the level that each signal asks for.
func breakdown(t *testing.T, n *appliancetest.Node) map[string]string {
	t.Helper()
	s, err := n.Admin.Status(t.Context())
	must(t, "ask for the status", err)
	levels := map[string]string{}
	for _, signal := range s.Pressure.Signals {
		levels[signal.Name] = signal.Level
	}
	return levels
}

func adminRequeues(t *testing.T, p *page, n *appliancetest.Node, hooks *appliancetest.WebhookReceiver) {
	t.Helper()
	var ids []string
	for range 2 {
		id := n.MustSubmit(map[string]any{"channel": "webhook", "to": hooks.URL + "/down", "body": "again", "client_ref": "order-7"})
		n.WaitForStatus(id, "failed")
		ids = append(ids, id)
	}
	p.do("open the messages and search", chromedp.Click(`nav a[href="messages"]`), chromedp.SendKeys("#find-text", "order-7"))
	p.await(`document.querySelectorAll("#found tr").length === 2 && document.getElementById("found").textContent.includes("` + ids[0] + `")`)
	p.shoot("real-failed")
	p.click(`#found a[href="messages?id=` + ids[0] + `"]`)
	p.await(`!document.getElementById("message").hidden && document.getElementById("timeline").textContent.includes("Attempt 1: ") && document.getElementById("message-now").textContent.startsWith("failed")`)
	p.do("read it", chromedp.Click("#message-text"))
	p.await(`document.getElementById("message-content").textContent === "Textagain"`)
	p.shoot("real-message")
	p.do("think better of it", chromedp.Click("#message-requeue"), chromedp.WaitVisible("#sure-yes"), chromedp.KeyEvent(kb.Escape))
	p.await(`!document.getElementById("sure-dialog").open`)
	if got := hooks.Bodies("/down"); len(got) != 0 {
		t.Fatalf("Escape was taken for yes: %q", got)
	}
	p.sure("#message-requeue")
	p.says("It is in the queue again, as a new message.")
	appliancetest.Eventually(t, time.Minute, "the receiver has the message", func() bool { return len(hooks.Bodies("/down")) == 1 })
	p.do("go back to the search", chromedp.Click("#message-back"), chromedp.SendKeys("#find-text", "order-7"))
	p.await(`document.querySelectorAll("#found tr").length === 3 && !document.getElementById("found-requeue").hidden`)
	p.sure("#found-requeue")
	p.says("1 message is in the queue again. 1 had been requeued before.")
	appliancetest.Eventually(t, time.Minute, "the receiver has the other message", func() bool { return len(hooks.Bodies("/down")) == 2 })
	p.do("go back to the status", chromedp.Click(`nav a[href="./"]`))
}

func adminHoldsABreaker(t *testing.T, p *page, n *appliancetest.Node, hooks *appliancetest.WebhookReceiver) {
	t.Helper()
	// By keyboard: the button, the question's second button, yes.
	p.await(`(document.querySelector('#breakers [aria-label="Pause: the breaker of webhook"]')?.focus(), document.activeElement.dataset.verb === "open")`)
	p.do("press Enter", chromedp.KeyEvent(kb.Enter), chromedp.WaitVisible("#sure-yes"), chromedp.KeyEvent(kb.Tab), chromedp.KeyEvent(kb.Enter))
	p.says("Done")
	p.await(`document.getElementById("breakers").textContent.includes("paused by token(Anna Müller) since")`)
	if b := breakerOf(t, n, "webhook"); b.Forced != "open" || b.ForcedBy != "token(Anna Müller)" {
		t.Errorf("the breaker is %+v", b)
	}
	held := n.MustSubmit(map[string]any{"channel": "webhook", "to": hooks.URL + "/held", "body": "b"})
	appliancetest.Eventually(t, time.Minute, "the message waits for the breaker", func() bool { return n.GetMessage(held).HoldReason == "breaker_open" })
	appliancetest.Eventually(t, time.Minute, "the alert breaker_forced fires", func() bool { return fires(n.Admin, "breaker_forced") })
	p.await(verdict + ` === "Sending to webhook is paused by hand." && document.getElementById("verdict-more").textContent.startsWith("The breaker of webhook is held open by token(Anna Müller). Its messages wait.")`)
	p.shoot("real-held")
	if got := hooks.Bodies("/held"); len(got) != 0 {
		t.Errorf("an open breaker lets %q through", got)
	}
	p.sure(`#breakers [aria-label="Never pause: the breaker of webhook"]`)
	appliancetest.Eventually(t, time.Minute, "the breaker is held closed", func() bool { return breakerOf(t, n, "webhook").Forced == "closed" })
	n.WaitForStatus(held, "delivered")
	p.await(`document.getElementById("breakers").textContent.includes("kept going by token(Anna Müller)")`)
	p.sure(`#breakers [aria-label="Automatic: the breaker of webhook"]`)
	appliancetest.Eventually(t, time.Minute, "the breaker is let go", func() bool {
		b := breakerOf(t, n, "webhook")
		return b.Forced == "" && b.State == "closed"
	})
	appliancetest.Eventually(t, time.Minute, "the alert breaker_forced is over", func() bool { return !fires(n.Admin, "breaker_forced") })
	if len(hooks.Bodies("/held")) != 1 {
		t.Errorf("the held message came %d times", len(hooks.Bodies("/held")))
	}
}

func adminGoesBack(t *testing.T, p *page, n *appliancetest.Node, f *appliancetest.ConfigFile, base, meta string, first uint64) {
	t.Helper()
	f.Write(fmt.Sprintf(base, "8KiB") + fmt.Sprintf("  whatsapp: {enabled: true, api_version: v23.0, phone_number_id: \"1\", access_token_file: %q}\n", meta))
	if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied {
		t.Fatalf("reload: %+v", r)
	}
	back := func(version uint64) string {
		return fmt.Sprintf(`#versions [aria-label="Go back to it: version %d"]`, version)
	}
	p.await(`document.getElementById("config").textContent.includes("Version` + fmt.Sprint(first+1) + `")`)
	p.sure(back(first))
	p.says(fmt.Sprintf("Configuration %d is running again, as version %d.", first, first+2))
	c := n.RunningConfig()
	if c.Version != first+2 {
		t.Errorf("version %d runs", c.Version)
	}
	if got := bodyOf(t, n, 4000); got != http.StatusRequestEntityTooLarge {
		t.Errorf("a large body: %d after the rollback", got)
	}
	list, err := n.Admin.ConfigHistory(t.Context())
	must(t, "history", err)
	if list[0].Actor != "token(Anna Müller)" || list[0].Source != "rollback" || list[0].RollbackTarget != first {
		t.Errorf("the history has %+v", list[0])
	}
	if text, _ := os.ReadFile(f.Path); strings.Contains(string(text), "whatsapp") {
		t.Errorf("the file is not back: %s", text)
	}
	// A version that names a file that is gone is refused, and why is said.
	must(t, "remove the file", os.Remove(meta))
	p.sure(back(first + 1))
	p.says("Not done: channels.whatsapp.access_token_file " + meta + " does not exist")
	if c := n.RunningConfig(); c.Version != first+2 {
		t.Errorf("version %d runs after a refused rollback", c.Version)
	}
	f.Write(fmt.Sprintf(base, "2KiB"))
	n.ReloadConfig()
}

// hold opens connections to an address, on which a request begins and never ends.
func hold(t *testing.T, n *appliancetest.Node, count int) (begun []net.Conn) {
	t.Helper()
	for range count {
		c, err := net.Dial("tcp", n.Addr().String())
		must(t, "connect", err)
		t.Cleanup(func() { c.Close() })
		_, err = fmt.Fprintf(c, "POST /v1/messages HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer %s\r\nContent-Type: application/json\r\nContent-Length: 100\r\n\r\n{", n.APIKey)
		must(t, "begin a request", err)
		begun = append(begun, c)
	}
	return begun
}
