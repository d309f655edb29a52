//go:build system

package browser

import (
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"forebay/appliance/config"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/httpapi/admin"
)

func TestStaffSeeAndCancelACampaign(t *testing.T) {
	ctx := newBrowserTab(t)
	n := appliancetest.Start(t, func(c *config.Config) { c.Channels.CaptureOnly = true })
	submit := func(clientRef string, delay time.Duration) string {
		return n.MustSubmit(jsonObject{"channel": "email", "to": "ann@example.org", "subject": "Sale", "body": "b",
			"client_ref": clientRef, "send_at": time.Now().Add(delay).Format(time.RFC3339)})
	}
	n.WaitForStatus(submit("spring sale", 0), "sent")
	for range 3 {
		submit("spring sale", time.Hour)
	}
	otherID := submit("spring+sale", time.Hour)
	appliancetest.WaitUntilDrained(t, n.Admin)
	click := func(selector string) { runActions(t, ctx, chromedp.Click(chromedp.CSS(selector))) }
	openAs := func(role string) {
		runActions(t, ctx, emulateScreen(1280, 900, "light"),
			browsertest.Navigate(n.OpsURL+"/messages?account=acme&client_ref=spring%20sale"))
		logInWithRole(t, ctx, n, role)
		waitForText(t, ctx, "#campaign", "4\nin total", "3\nEmail scheduled", "1\nEmail sent")
	}

	openAs(admin.RoleSupport)
	waitFor(t, ctx, `document.getElementById("campaign-cancel").hidden`)
	click(`#campaign a[href*="status=sent"]`)
	waitForText(t, ctx, "#results-note", "1 shown")
	waitForText(t, ctx, "#campaign [aria-current]", "Email sent")
	logOut(t, ctx)

	openAs(admin.RoleOperator)
	checkDesktopAndPhoneLayout(t, ctx, "campaign")
	click("#campaign-cancel")
	waitForText(t, ctx, "#confirm-title", "Cancel 3 messages?")
	click("#confirm-yes")
	waitForText(t, ctx, "#campaign", "3\nEmail canceled")
	waitFor(t, ctx, `document.getElementById("campaign-cancel").hidden`)
	n.WaitForStatus(otherID, "scheduled")
}

func TestPageDoesNotCallMessageInFlightCanceled(t *testing.T) {
	ctx := newBrowserTab(t)
	n := appliancetest.Start(t, appliancetest.WithWebhooks)
	mayRespond := make(chan struct{})
	receiver := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { <-mayRespond }))
	defer receiver.Close()
	defer close(mayRespond)
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(n.OpsURL+"/messages"))
	logInWithRole(t, ctx, n, admin.RoleOperator)

	id := n.MustSubmit(jsonObject{"channel": "webhook", "to": receiver.URL, "body": "b", "client_ref": "sale"})
	n.WaitForStatus(id, "sending")
	cancel := func(path, button, want string) {
		runActions(t, ctx, browsertest.Navigate(n.OpsURL+path),
			chromedp.Click(chromedp.CSS(button)), chromedp.Click("#confirm-yes"))
		waitForText(t, ctx, "#toast", want)
	}
	cancel("/messages?id="+id, "#message-cancel", "Message stopped. An attempt in flight may still arrive.")
	cancel("/messages?account=acme&client_ref=sale", "#campaign-cancel", "The messages are stopped.")
}

func TestCampaignDoesNotHideTheTimeToSendLoginCodes(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	took := func(seconds float64) monitor.OutcomeSummary {
		return monitor.OutcomeSummary{Sent: 1, TimeToSend: monitor.Quantiles{P50: seconds, P99: 2 * seconds}}
	}
	status := healthyStatus()
	status["deliveries"].(jsonObject)["priorities"] = []monitor.PriorityDeliveries{
		{Name: "critical", LastHour: took(0.4)}, {Name: "high"}, {Name: "low", LastHour: took(25)}}
	s.setStatus(status, false)
	runActions(t, ctx, browsertest.Navigate(s.URL+"/"))
	waitForText(t, ctx, "#total-time .metric", "400")
	waitForText(t, ctx, "#total-time .note", "critical median", "low 25")
	checkDesktopAndPhoneLayout(t, ctx, "time-by-priority")
}
