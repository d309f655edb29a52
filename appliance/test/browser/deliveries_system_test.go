//go:build system

package browser

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/raftstate/roster"
)

func sampleDeliveries() jsonObject {
	channel := func(name string, perMinute, failed, waiting int, p50 float64) monitor.ChannelDeliveries {
		times := monitor.Quantiles{P50: p50, P99: 6 * p50}
		return monitor.ChannelDeliveries{Name: name, Providers: []string{name},
			LastMinute: monitor.OutcomeSummary{Sent: perMinute, Failed: failed},
			LastHour: monitor.OutcomeSummary{
				Sent: 59 * perMinute, Failed: 57 * failed, TimeToSend: times,
				TopFailure: "failed"},
			Waiting: roster.Waiting{Count: waiting, OldestSeconds: float64(waiting) / 100}}
	}
	total := channel("", 230_806, 64, 1187, .181)
	total.Waiting.OldestSeconds = 8.02
	hour := monitor.Period{Start: timeAgo(time.Hour)}
	return jsonObject{"total": total, "hour": hour, "channels": []monitor.ChannelDeliveries{
		channel("email", 43_381, 21, 243, .431),
		channel("webhook", 159_873, 37, 802, .128),
		channel("whatsapp", 27_552, 6, 142, .304)}}
}

// deliveryHistory returns the delivery columns of history point number x.
func deliveryHistory(status jsonObject, x float64) []float64 {
	wave := func(phase float64) float64 {
		return 1 + .14*math.Sin((x-718)/(47+9*phase)) + .04*math.Sin((x-718)/(11+phase)) +
			.025*math.Sin((x-718)/3.7)*math.Sin(x/17+phase)
	}
	values := []float64{.181 * wave(0), 1.1 * wave(1)}
	for i, c := range status["deliveries"].(jsonObject)["channels"].([]monitor.ChannelDeliveries) {
		for j, count := range []int{c.LastMinute.Sent, c.LastMinute.Failed, c.Waiting.Count} {
			values = append(values, math.Round(float64(count)*wave(float64(i-j))))
		}
	}
	return values
}

func sampleAccounts(search string) []monitor.AccountActivity {
	accounts := []monitor.AccountActivity{{
		Account: "acme", RateLimited: 18_213,
		Usage: monitor.PlanUsage{Plan: "premium", RateUsed: 1000, RateLimit: 1000,
			Quotas: []monitor.QuotaUsage{{Period: "month", Limit: 2_000_000, Used: 1_700_000}}},
	}, {
		Account: "northwind", Delayed: true, FailingEndpoints: 2, DisabledEndpoints: 1,
		Usage:   monitor.PlanUsage{Plan: "enterprise", RateUsed: 7420, RateLimit: 10_000},
		Waiting: roster.Waiting{Count: 4312, Scheduled: 20, OldestSeconds: 1500},
	}, {
		Account: "initech", Usage: monitor.PlanUsage{Plan: "basic", RateLimit: 100, Suspended: true},
	}}
	return slices.DeleteFunc(accounts, func(a monitor.AccountActivity) bool {
		return !strings.Contains(a.Account, search)
	})
}

// checkEveryLayout checks the page on a desktop and a phone, in both color schemes.
func checkEveryLayout(t *testing.T, ctx context.Context, name string) {
	t.Helper()
	for _, width := range []int64{390, 1280} {
		for _, scheme := range []string{"dark", "light"} {
			runActions(t, ctx, emulateScreen(width, 900, scheme))
			checkNoOverflow(t, ctx)
			checkScreenshot(t, ctx, fmt.Sprint(name, "-", width, "-", scheme))
		}
	}
}

func TestStatusPageNeverShowsAnUnknownBacklogAsEmpty(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(s.URL+"/"))
	for _, tc := range []struct {
		count        int
		deliveries   jsonObject
		want, reason string
	}{
		{0, jsonObject{}, "0", "No deliveries are waiting."},
		{0, jsonObject{"uncounted": []string{"node 2"}}, "unknown", "node 2 cannot be counted"},
		{7, jsonObject{"uncounted": []string{"node 2"}}, "≥\u00a07", "more may be waiting"},
		{0, jsonObject{"estimated": true}, "unknown", "number of waiting deliveries is unknown"},
		{7, jsonObject{"estimated": true}, "≈\u00a07", "are estimated"},
	} {
		tc.deliveries["total"] = monitor.ChannelDeliveries{Waiting: roster.Waiting{Count: tc.count}}
		tc.deliveries["channels"] = []any{}
		status := healthyStatus()
		status["deliveries"] = tc.deliveries
		s.setStatus(status, false)
		waitForText(t, ctx, "#total-waiting .metric", tc.want)
		waitForText(t, ctx, "#status-view", tc.reason)
	}
}

func TestOnlyAlertsColorAChannel(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	for _, tc := range []struct{ alert, subject, headline, colored string }{
		{"", "", "Forebay is healthy.", ""},
		{"webhooks_failing", "", "Most webhook deliveries", "webhook"},
		{"messages_rejected", "relay", "Messages are not arriving", "email"},
		{"messages_rejected", "relay/acme", "Account acme", ""},
	} {
		status := statusWithCustomers(0, 0, 1)
		relay := status["channels"].([]jsonObject)[0]
		relay["name"], relay["channel"] = "relay", "email"
		channels := status["deliveries"].(jsonObject)["channels"].([]monitor.ChannelDeliveries)
		channels[0].Providers = []string{"relay"}
		channels[0].LastMinute.Sent, channels[1].LastMinute.Sent = 0, 0
		if tc.alert != "" {
			status["alerts"] = []jsonObject{alert(tc.alert, tc.subject, "critical", "A.", "B.", 0)}
		}
		s.setStatus(status, false)
		runActions(t, ctx, browsertest.Navigate(s.URL+"/"))
		waitForText(t, ctx, ".headline", tc.headline)
		waitForText(t, ctx, "#failing-receivers", "salon-0.example")
		waitFor(t, ctx, `[...document.querySelectorAll("#deliveries tr:has(.bad, .warn)")]
			.map((row) => row.dataset.key).join() === "`+tc.colored+`"`)
	}
}

func TestCallbacksHaveTheirOwnRow(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	status := healthyStatus()
	status["deliveries"].(jsonObject)["callbacks"] = monitor.ChannelDeliveries{
		LastHour: monitor.OutcomeSummary{Sent: 40, Failed: 3, TopFailure: "expired"}}
	s.setStatus(status, true)
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(s.URL+"/"))
	waitForText(t, ctx, "#deliveries tr:last-child", "callbacks", "40", "not in the totals")
	const links = `[...document.querySelectorAll("#deliveries a[href*='channel=webhook']")]`
	waitFor(t, ctx, links+`.map((a) => new URL(a.href).searchParams.get("callbacks")).join() ===
		"false,true,only"`) // failed webhooks, waiting webhooks, failed callbacks
}

func TestAccountsViewShowsUsageAndSearches(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	page := monitorPage(t, ctx, s.URL)
	openAndLogIn(t, ctx, s, "/accounts")
	waitForText(t, ctx, "#accounts", "1,000 of 1,000", "1.7M of 2M", "18,213", "oldest 25 min",
		"2 failing, 1 disabled", "suspended")
	checkDesktopAndPhoneLayout(t, ctx, "accounts")
	runActions(t, ctx, chromedp.SendKeys("#accounts-search", "north"))
	const rowCount = `document.querySelectorAll("#accounts tr").length`
	waitFor(t, ctx, rowCount+` === 1 && location.search === "?search=north"`)
	logOut(t, ctx)
	waitFor(t, ctx, rowCount+` === 0`)
	page.failOnRecordedProblems(t)
}
