//go:build system

package browser

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/sink/channel/webhook"
)

// statusWithCustomers returns the status of a node with the given numbers of healthy and stopped
// providers. failing is the number of customers whose webhook receiver fails, as do their own
// credentials for the provider "sms".
func statusWithCustomers(healthy, stopped, failing int) jsonObject {
	s := healthyStatus()
	providers, breakers := s["channels"].([]jsonObject), s["breakers"].([]jsonObject)
	providers = append(providers, jsonObject{"name": "sms", "breaker": "open", "rate": 1,
		"queued": 0, "in_flight": 0, "deferred": 0, "failed": 0})
	var alerts []jsonObject
	var changedKeys []string
	for i := range healthy + stopped {
		name := fmt.Sprintf("clinic-%03d", i)
		provider := jsonObject{"name": name, "breaker": "closed", "rate": 1, "queued": i,
			"in_flight": 0, "deferred": 0, "failed": 2}
		breaker := jsonObject{"name": name, "state": "closed"}
		if i < stopped {
			provider["stop_reason"], breaker["state"] = "The access token has expired.", "open"
			breaker["fatal"] = true
			alerts = append(alerts, alert("channel_stopped", name, "critical",
				"Provider "+name+" has stopped sending.", "Replace the token.", time.Hour))
		}
		providers, breakers = append(providers, provider), append(breakers, breaker)
		changedKeys = append(changedKeys, "providers."+name+".channel")
	}
	s["channels"], s["breakers"], s["alerts"] = providers, breakers, alerts
	lastChange := s["config"].(jsonObject)["history"].([]jsonObject)[0]
	lastChange["version"], lastChange["changed"] = len(providers), changedKeys
	if failing == 0 {
		return s
	}
	backlog := monitor.AccountBacklog{Count: failing, MessagesByChannel: map[string]int{"http": 900}}
	accounts := monitor.FailingAccounts{AccountBacklog: backlog, OwnCredentials: backlog}
	receivers := webhook.FailingReceiverBacklog{ReceiverCount: failing, MessageCount: 900}
	for i := range min(failing, 10) {
		name := fmt.Sprint("salon-", i)
		accounts.Top = append(accounts.Top, monitor.FailingAccount{Breaker: "sms:" + name,
			Provider: "sms", Account: name, Messages: 50 - i, Cause: "the provider responded with 401"})
		receivers.TopReceivers = append(receivers.TopReceivers, webhook.FailingReceiver{
			Name: "webhook:" + name, Host: name + ".example", PendingMessages: 50 - i,
			Since: timeAgo(time.Hour), Cause: "connect: connection refused"})
	}
	s["failing_accounts"], s["webhooks"].(jsonObject)["backlog"] = accounts, receivers
	return s
}

type pageSize struct{ Height, Buttons int }

// measureStatusPage shows a status, and returns the sizes of the node view and the status view,
// first on a phone and then on a desktop.
func measureStatusPage(
	t *testing.T, ctx context.Context, s *fakeNode, status jsonObject,
) (sizes []pageSize) {
	t.Helper()
	version := fmt.Sprint(len(status["channels"].([]jsonObject)) + 1000)
	status["version"] = version
	s.setStatus(status, true)
	waitForText(t, ctx, "#node-info", "version "+version)
	for _, width := range []int64{390, 1280} {
		runActions(t, ctx, emulateScreen(width, 900, "light"))
		for _, view := range []string{"node", "./"} {
			openView(t, ctx, view)
			checkNoOverflow(t, ctx)
			sizes = append(sizes, evaluateJS[pageSize](t, ctx, `({Height: document.body.offsetHeight,
			Buttons: [...document.querySelectorAll("button")].filter((b) => b.checkVisibility()).length})`))
		}
	}
	return sizes
}

func TestStatusPageDoesNotGrowWithCustomers(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	page := monitorPage(t, ctx, s.URL)
	openAndLogIn(t, ctx, s, "/")
	waitFor(t, ctx, `document.querySelectorAll(".trace").length > 3`)
	for name, statuses := range map[string][2]jsonObject{
		"healthy":          {statusWithCustomers(20, 0, 0), statusWithCustomers(200, 0, 0)},
		"some-stopped":     {statusWithCustomers(18, 2, 0), statusWithCustomers(198, 2, 0)},
		"failing-accounts": {statusWithCustomers(20, 0, 20), statusWithCustomers(200, 0, 900)},
		"many-failing":     {statusWithCustomers(10, 10, 20), statusWithCustomers(100, 100, 900)},
	} {
		few := measureStatusPage(t, ctx, s, statuses[0])
		many := measureStatusPage(t, ctx, s, statuses[1])
		t.Logf("%s: %+v with 20 customers, %+v with 200", name, few, many)
		if height := many[len(many)-1].Height; height > 2*900 {
			t.Errorf("%s: the overview is %d pixels tall, more than two screens", name, height)
		}
		if height := many[1].Height; name == "healthy" && height > 2*900 {
			t.Errorf("on a phone, the overview is %d pixels tall, more than two screens", height)
		}
		const wrappedLines = 50 // pixels; longer numbers may wrap
		for i := range few {
			if many[i].Height > few[i].Height+wrappedLines || many[i].Buttons > few[i].Buttons {
				t.Errorf("%s: the page grew from %+v to %+v", name, few[i], many[i])
			}
		}
		checkDesktopAndPhoneLayout(t, ctx, "customers-"+name)
	}
	page.failOnRecordedProblems(t)
}

func TestCollapsedListsShowTheWorstAndKeepTheRestReachable(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	page := monitorPage(t, ctx, s.URL)
	s.setStatus(statusWithCustomers(180, 20, 900), true)
	openAndLogIn(t, ctx, s, "/")
	openView(t, ctx, "node")
	waitForText(t, ctx, "#channels tr", "clinic-019 stopped") // it has the most queued messages
	for _, list := range []struct {
		view, section, rows, note string
		collapsed, expanded       int
	}{
		{"./", "#alerts", ".alert-remediation", "And 17 more.", 2, 19}, // the headline has the first
		{"node", "#panel-channels", "tbody tr", "17 more need attention. 184 are healthy.", 3, 204},
		{"node", "#panel-breakers", "li", "17 more need attention. 183 are healthy.", 3, 203},
		{"./", "#failing-receivers-section", "li", "And 897 more.", 3, 10},
		{"./", "#failing-accounts-section", "li", "And 897 more.", 3, 10},
	} {
		openView(t, ctx, list.view)
		rowCount := fmt.Sprintf(`document.querySelectorAll("%s %s").length === `, list.section, list.rows)
		waitForText(t, ctx, list.section+" .list-footer", list.note)
		waitFor(t, ctx, fmt.Sprint(rowCount, list.collapsed))
		runActions(t, ctx, chromedp.Click(chromedp.CSS(list.section+" .list-footer button")))
		waitFor(t, ctx, fmt.Sprint(rowCount, list.expanded))
	}
	// The lists stay expanded when the next status arrives.
	s.setStatus(statusWithCustomers(181, 20, 900), true)
	waitFor(t, ctx, `document.querySelectorAll("#channels tr").length === 205`)
	openView(t, ctx, "node")
	clickAndConfirm(t, ctx, s, `#breakers [data-key="clinic-200"] [data-action=open]`,
		"POST /breakers/clinic-200/open null")
	openView(t, ctx, "./")
	clickAndConfirm(t, ctx, s, "#failing-accounts button", "POST /breakers/sms:salon-0/auto null")
	if evaluateJS[bool](t, ctx, `!!document.querySelector("a[href*='channel=clinic']")`) {
		t.Error("a link uses a provider's name as a channel")
	}
	page.failOnRecordedProblems(t)
}

func TestFailingAccountsDoNotAffectHealth(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	status := statusWithCustomers(20, 0, 900)
	s.setStatus(status, true)
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(s.URL+"/"))
	waitForText(t, ctx, "#health-title", "Forebay is healthy.")
	waitForText(t, ctx, "#failing-accounts li", "salon-0\nprovider sms", "50 queued messages")
	openView(t, ctx, "node")
	waitForText(t, ctx, "#panel-channels", "All 24 are healthy.")
	openView(t, ctx, "./")
	for _, violation := range evaluateJS[[]string](t, ctx, accessibilityChecks) {
		t.Error(violation)
	}
}
