//go:build system

package browser

import (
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
