//go:build system

package browser

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/httpapi/admin"
	"forebay/raftstate/endpoint"
)

func logInWithRole(t *testing.T, ctx context.Context, n *appliancetest.Node, role string) {
	t.Helper()
	// Leave the page, which would reload itself when the first token is created.
	url := evaluateJS[string](t, ctx, `location.href`)
	runActions(t, ctx, browsertest.Navigate(n.OpsURL+"/healthz"))
	token := createToken(t, n, role)
	runActions(t, ctx, browsertest.Navigate(url))
	enterToken(t, ctx, token)
}

// TestStatusPageExplainsAnIncidentOnARealNode follows an operator through all four views while
// login codes are stuck behind a dead relay, an endpoint fails, and an account exceeds its plan.
func TestStatusPageExplainsAnIncidentOnARealNode(t *testing.T) {
	ctx := newBrowserTab(t)
	n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) {
		c.Delivery.BaseDelay, c.Delivery.MaxDelay = time.Hour, time.Hour
		e := &c.Channels.Email
		e.Enabled, e.Host, e.Port, e.TLS, e.From = true, "127.0.0.1", 1, "none", "a@example.org"
	})
	acmeKey := n.APIKey
	n.APIKey = appliancetest.EnsureAccount(t, n.Admin, "initech", "basic")
	for range 40 {
		n.Submit(`{"channel":"archive","body":"b"}`)
	}
	n.APIKey = acmeKey
	for i := range 12 {
		n.MustSubmit(map[string]any{"channel": "email", "to": fmt.Sprint("user", i, "@example.org"),
			"subject": "Your login code", "body": "4711"})
	}
	publish := func(eventType string) string {
		return n.MustSubmit(map[string]any{"channel": "webhook", "type": eventType, "body": "{}"})
	}
	publish("customer.created")
	healthy, failing := appliancetest.NewWebhookReceiver(t), appliancetest.NewWebhookReceiver(t)
	failing.FailNext("/secret-path", 1000)
	n.AddEndpoint(healthy.URL + "/hooks")
	n.AddEndpoint(failing.URL + "/secret-path")
	eventID := publish("invoice.paid")

	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(n.OpsURL+"/"))
	waitForText(t, ctx, "#total-waiting .metric", "13")
	waitForText(t, ctx, "#total-sent .metric", "1")
	waitForText(t, ctx, "#endpoints-summary", "1 healthy, 1 failing")
	list, err := n.Admin.Endpoints(t.Context(), "")
	if err != nil || len(list) != 1 || list[0].State != endpoint.StateFailing {
		t.Fatalf("forebay endpoint list: got %+v, %v; want the failing endpoint", list, err)
	}
	logInWithRole(t, ctx, n, admin.RoleViewer)

	openView(t, ctx, "messages")
	waitForText(t, ctx, "#results", "1 of 2 retrying", "No endpoint subscribed", "customer.created")
	checkEveryLayout(t, ctx, "real-messages")
	const rowCount = `document.querySelectorAll("#results tr").length`
	runActions(t, ctx, chromedp.Click("#filters summary"),
		chromedp.SendKeys("#filter-host", list[0].Host))
	waitFor(t, ctx, rowCount+` === 1`)
	openView(t, ctx, "messages")
	runActions(t, ctx, chromedp.SendKeys("#filter-type", "customer.created"))
	waitForText(t, ctx, "#results tr:only-child", "customer.created")
	runActions(t, ctx, chromedp.Click("#results a"))
	waitForText(t, ctx, "#message-status", "not sent to anyone")
	checkEveryLayout(t, ctx, "real-unmatched-event")

	openView(t, ctx, "./")
	waitForText(t, ctx, "#deliveries tr", "email Alert", "12")
	checkEveryLayout(t, ctx, "real-status")
	openView(t, ctx, "accounts")
	waitForText(t, ctx, `#accounts [data-key="acme"]`, "13", "1 failing")
	waitForText(t, ctx, "#accounts", " of 100", "limit: burst", "Data today", "B/day")
	checkEveryLayout(t, ctx, "real-accounts")
	runActions(t, ctx, chromedp.Click(`#accounts [data-key="acme"] th a`))
	waitForText(t, ctx, "#account-endpoints li", "Failing", "503 Service Unavailable")
	waitForText(t, ctx, "#account-providers", "email", "Failing")
	waitForText(t, ctx, "#account-failures", "invoice.paid", "Retrying", "user11@example.org")
	checkEveryLayout(t, ctx, "real-account")
	runActions(t, ctx, browsertest.Navigate(n.OpsURL+"/accounts?id=initech"))
	waitForText(t, ctx, "#account-plan", "run into a limit", "basic", " of 100")

	// Only the admin role sees the path of an endpoint's URL.
	runActions(t, ctx, browsertest.Navigate(n.OpsURL+"/messages?id="+eventID),
		chromedp.Click("#event-deliveries td:first-child a"))
	waitForText(t, ctx, "#message-details", failing.URL+"/…")
	logOut(t, ctx)
	logInWithRole(t, ctx, n, admin.RoleAdmin)
	waitForText(t, ctx, "#message-details", failing.URL+"/secret-path")
}
