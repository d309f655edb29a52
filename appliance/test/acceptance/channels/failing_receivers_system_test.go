//go:build system

package channels

import (
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

// TestStatusPageShowsFailingReceivers creates webhooks whose next attempts are hours away. Some go
// to a registered endpoint and some to a plain URL. The status page of a real node must report
// these webhooks, link to them, and let the operator retry them immediately.
func TestStatusPageShowsFailingReceivers(t *testing.T) {
	t.Parallel()
	webhooks := appliancetest.NewWebhookReceiver(t)
	webhooks.FailNext("/endpoint", 1)
	webhooks.FailNext("/own", 1)
	n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) {
		c.Channels.CaptureOnly = true
		c.Delivery.BaseDelay, c.Delivery.MaxDelay = 24*time.Hour, 24*time.Hour
	})
	endpoint, _ := n.AddEndpoint(webhooks.URL + "/endpoint")
	firstID := n.MustSubmit(map[string]any{"channel": "webhook", "to": endpoint, "body": "b"})
	secondMessageID := n.MustSubmit(map[string]any{"channel": "webhook", "to": webhooks.URL + "/own", "body": "b"})
	mail := acceptance.EmailTo("ann@example.org")
	mail["html"], mail["client_ref"] = "<h1>Thank you</h1>", "Order-4711"
	mail["callback_url"] = webhooks.URL + "/4711"
	emailID := n.MustSubmit(mail)

	token, err := admin.Call[cluster.CreateTokenResponse](t.Context(), n.Admin.Client, "POST /tokens",
		account.Operator{Name: "a", Role: admin.RoleAdmin})
	must(t, "create a token", err)
	p := acceptance.OpenPage(t, n.OpsURL)
	p.LogIn(token.Secret)
	p.AwaitCondition(`document.querySelectorAll("#failing-receivers [data-key]").length === 2 && ` +
		acceptance.ReadHealthTitleJS + ` === "Forebay is healthy."`)
	p.AwaitCondition(`document.getElementById("failing-receivers").textContent.includes("down or overloaded.the ` +
		`receiver responded with 503")`)
	p.SaveScreenshot("real-receivers")
	const listedIDs = `[...document.querySelectorAll("#results tr")].map((r) => r.dataset.id).join()`
	for rowSelector, id := range map[string]string{"ep_": firstID, "127.": secondMessageID} {
		rowSelector = `#failing-receivers [data-key^="webhook:` + rowSelector + `"] `
		p.Click(rowSelector + ".actions a")
		p.AwaitCondition(listedIDs + ` === "` + id + `"`)
		p.Click(`nav a[href="./"]`)
		p.ClickAndConfirm(rowSelector + "button")
		n.WaitForStatus(id, "delivered")
	}
	p.AwaitCondition(acceptance.ReadHealthTitleJS + ` === "Forebay is healthy."`)

	p.Do("search", chromedp.Click(`nav a[href="messages"]`), chromedp.SendKeys("#filter-text", "4711"))
	p.AwaitCondition(listedIDs + ` === "` + emailID + `"`)
	p.Click("#filter-callbacks")
	p.AwaitCondition(`document.getElementById("results").textContent.includes("Callback")`)
	newMessageID := n.MustSubmit(map[string]any{"channel": "archive", "body": "b", "client_ref": "note-4711"})
	p.AwaitCondition(listedIDs + `.includes("` + newMessageID + `")`)
	p.Click(`#results a[href="messages?id=` + emailID + `"]`)
	p.Do("show the message content", chromedp.Click("#content-toggle"))
	p.AwaitCondition(`document.querySelector("iframe")?.contentDocument?.body?.innerText === "Thank you"`)
	p.CheckNoProblems()
}
