//go:build system

package acceptance

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
)

// TestPageOfFailingReceivers: webhooks wait for an endpoint and for another address, and their next
// attempts are hours away. The page of a real appliance says so, leads to them, and has them sent.
func TestPageOfFailingReceivers(t *testing.T) {
	t.Parallel()
	hooks := appliancetest.NewWebhookReceiver(t)
	hooks.FailNext("/endpoint", 1)
	hooks.FailNext("/own", 1)
	token := filepath.Join(t.TempDir(), "admin.token")
	must(t, "write the token", os.WriteFile(token, []byte("correct-horse\n"), 0o600))
	n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) {
		c.HTTP.AdminTokenFile, c.Channels.CaptureOnly = token, true
		c.Delivery.BaseDelay, c.Delivery.MaxDelay = 24*time.Hour, 24*time.Hour
	})
	endpoint, _ := n.AddEndpoint(hooks.URL + "/endpoint")
	first := n.MustSubmit(map[string]any{"channel": "webhook", "to": endpoint, "body": "b"})
	second := n.MustSubmit(map[string]any{"channel": "webhook", "to": hooks.URL + "/own", "body": "b"})
	mail := mailTo("ann@example.org")
	mail["html"], mail["client_ref"] = "<h1>Thank you</h1>", "Order-4711"
	mail["callback_url"] = hooks.URL + "/4711"
	mailed := n.MustSubmit(mail)

	p := openPage(t, n.OpsURL)
	p.do("log in", chromedp.Click("#login"), chromedp.SendKeys("#token", "correct-horse"+kb.Enter))
	p.await(`document.getElementById("login").textContent === "Log out"`)
	p.await(`document.getElementById("verdict-more").textContent.startsWith("2 webhooks wait for 2 receivers")`)
	p.await(`document.getElementById("held").textContent.includes("down or too busy.the receiver answered 503")`)
	p.shoot("real-receivers")
	const listed = `[...document.querySelectorAll("#found tr")].map((r) => r.dataset.id).join()`
	for row, id := range map[string]string{"ep_": first, "127.": second} {
		row = `#held [data-key^="webhook:` + row + `"] `
		p.click(row + "a")
		p.await(listed + ` === "` + id + `"`)
		p.click(`nav a[href="./"]`)
		p.sure(row + "button")
		n.WaitForStatus(id, "delivered")
	}
	p.await(verdict + ` === "All is well."`)

	p.do("search", chromedp.Click(`nav a[href="messages"]`), chromedp.SendKeys("#find-text", "4711"))
	p.await(listed + ` === "` + mailed + `"`)
	p.click("#find-callbacks")
	p.await(`document.getElementById("found").textContent.includes("webhook, callback")`)
	live := n.MustSubmit(map[string]any{"channel": "archive", "body": "b", "client_ref": "note-4711"})
	p.await(listed + `.includes("` + live + `")`)
	p.click(`#found a[href="messages?id=` + mailed + `"]`)
	p.do("read it", chromedp.Click("#message-text"))
	p.await(`document.querySelector("iframe")?.contentDocument?.body?.innerText === "Thank you"`)
	p.check()
}
