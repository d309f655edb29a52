//go:build system

package browser

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"forebay/appliance/test/testenv/browsertest"
	"forebay/httpapi/admin"
)

// TestStatusPageRendersEveryStateCleanly renders the status page for each node state, at three
// widths and in the light and dark color schemes. There must be no layout overflow, no console
// errors and no requests to other origins.
func TestStatusPageRendersEveryStateCleanly(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	browserMonitor := monitorPage(t, ctx, s.URL)
	for _, tc := range []struct {
		name        string
		status      jsonObject
		withHistory bool
		title       string
		state       string
	}{
		{"healthy", healthyStatus(), true, "Forebay is healthy.", "ok"},
		{"empty", newNodeStatus(), false, "Ready for the first message.", "ok"},
		{"database-down", databaseDownStatus(), true, "The database is down.", "bad"},
		{"backlog-growing", statusWithGrowingBacklog(), true, "Low-priority messages are being rejected.", "bad"},
		{"member-unreachable", memberUnreachableStatus(), true, "Node 2 is unreachable.", "warn"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			s.setStatus(tc.status, tc.withHistory)
			runActions(t, ctx, browsertest.Navigate(s.URL+"/"))
			for _, size := range []struct {
				name          string
				width, height int64
			}{{"phone", 390, 844}, {"tablet", 820, 1180}, {"wide", 1440, 900}} {
				for _, scheme := range []string{"light", "dark"} {
					if tc.name != "healthy" && (size.name == "wide") != (scheme == "light") {
						// Testing every state in every size and color scheme would take a minute
						// and add no coverage.
						continue
					}
					runActions(t, ctx, emulateScreen(size.width, size.height, scheme))
					waitFor(t, ctx, `document.getElementById("health-title").textContent === "`+tc.title+
						`" && document.querySelectorAll(".plot").length === 8 && `+
						`document.querySelector(".plot").childElementCount > 3`)
					state := evaluateJS[string](t, ctx, `document.documentElement.dataset.state`)
					hasHorizontalOverflow := evaluateJS[bool](t, ctx,
						`document.documentElement.scrollWidth > innerWidth || `+
							`[...document.querySelectorAll("#status-view .scroll")].some((e) => e.scrollWidth > `+
							`e.clientWidth)`)
					wrongScheme := evaluateJS[bool](t, ctx,
						`(getComputedStyle(document.documentElement).backgroundColor === "rgb(15, 17, 21)") !== `+
							fmt.Sprint(scheme == "dark"))
					if state != tc.state || hasHorizontalOverflow || wrongScheme {
						t.Errorf("%s %s: state = %q, want %q; overflow = %v; wrong color scheme = %v",
							size.name, scheme, state, tc.state, hasHorizontalOverflow, wrongScheme)
					}
					checkScreenshot(t, ctx, tc.name+"-"+size.name+"-"+scheme)
					openView(t, ctx, "node")
					checkNoOverflow(t, ctx)
					openView(t, ctx, "./")
				}
			}
			browserMonitor.failOnRecordedProblems(t)
		})
	}
}

// TestChannelsShowWhyTheyAreNotSending checks that a stopped channel and a throttled channel each
// show the reason, and that their rows still fit on a phone.
func TestChannelsShowWhyTheyAreNotSending(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	browserMonitor := monitorPage(t, ctx, s.URL)
	status := healthyStatus()
	channels := status["channels"].([]jsonObject)
	channels[0]["stop_reason"] = "channel_auth"
	channels[2]["throttled_until"] = time.Now().Add(20 * time.Minute).UTC()
	status["breakers"].([]jsonObject)[1]["state"] = "open"
	status["alerts"] = []jsonObject{
		alert("channel_stopped", "email", "warning",
			"The SMTP relay is unreachable, so its circuit breaker is open and its messages stay queued: "+
				"connection refused.", "Check it.", time.Minute),
	}
	s.setStatus(status, true)
	runActions(t, ctx, emulateScreen(390, 844, "light"), browsertest.Navigate(s.URL+"/node"))
	waitFor(t, ctx,
		`/^whatsapp healthy throttled until .*\d\d:\d\d.*,email stopped channel_auth,webhook `+
			`healthy$/.test([...document.querySelectorAll("#channels tr")].map((row) => `+
			`row.firstElementChild.innerText.replace(/\s+/g, " ").trim()).join())`)
	// Check three things: the detail text does not repeat the headline, a count has a link only if a
	// search finds just those messages, and the page offers to retry the open breaker.
	waitFor(
		t,
		ctx,
		`document.getElementById("health-detail").textContent === "Its circuit breaker is open and its messages stay queued. Nothing is listening at that address." && document.getElementById("delivery-note").textContent === "3 messages waiting for email"
		&& document.querySelector('#channels a[href^="messages?channel=email&failed_after="]').textContent === "1,197" && document.querySelectorAll("#channels a[href]").length === 1 && !document.querySelector('#breakers [aria-label="Retry now: circuit breaker for email"]').disabled`,
	)
	// A channel's name and its state must be separated by a space, or screen readers would read
	// them as one word.
	for _, wantPhrase := range []string{"email stopped", "webhook healthy"} {
		if row := evaluateJS[string](t, ctx, `document.getElementById("channels").textContent`); !strings.Contains(row,
			wantPhrase) {
			t.Errorf("%q not found in %q", wantPhrase, row)
		}
	}
	if evaluateJS[bool](t, ctx,
		`document.documentElement.scrollWidth > innerWidth || document.querySelector("#panel-channels `+
			`.scroll").scrollWidth > document.querySelector("#panel-channels .scroll").clientWidth`) {
		t.Error("the page or the channels table overflows horizontally")
	}
	checkScreenshot(t, ctx, "channel-throttled-phone-light")
	browserMonitor.failOnRecordedProblems(t)
}

// healthHeadlineJS is a JavaScript expression for the status page's health headline.
const healthHeadlineJS = `document.getElementById("health-title").textContent`

// TestStatusPageUpdatesLiveAndReconnects checks that status changes appear without reloading the
// page. When the node stops, the page must report the node as unreachable. The page must keep
// showing the last status, grayed out and labeled with its age. When the node returns, the page
// must reconnect automatically.
func TestStatusPageUpdatesLiveAndReconnects(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	monitor := monitorPage(t, ctx, s.URL)
	runActions(t, ctx, emulateScreen(1440, 900, "light"), browsertest.Navigate(s.URL+"/"))
	waitFor(t, ctx, healthHeadlineJS+
		` === "Forebay is healthy." && document.getElementById("connection-text").textContent === "Live"`)
	s.setStatus(databaseDownStatus(), true)
	waitFor(t, ctx,
		healthHeadlineJS+` === "The database is down." && document.title.startsWith("The database is down")`)
	silenced := healthyStatus()
	silenced["silenced_alerts"] = []jsonObject{
		alert("database_unsafe", "", "critical", "fsync is off.", "Turn it on.", time.Hour),
	}
	s.setStatus(silenced, true)
	waitFor(t, ctx, healthHeadlineJS+
		` === "Forebay is healthy." && document.querySelector("#alerts .tag")?.textContent === "silenced"`)
	s.setStatus(healthyStatus(), true)
	waitFor(t, ctx, healthHeadlineJS+` === "Forebay is healthy."`)
	monitor.failOnRecordedProblems(t)
	s.goDown()
	waitFor(t, ctx, healthHeadlineJS+
		` === "Forebay is unreachable." && document.getElementById("connection-text").textContent.startsWith("No `+
		`response for")`)
	waitFor(t, ctx,
		`getComputedStyle(document.querySelector(".pipeline").parentElement).filter === "grayscale(1)" && `+
			`document.getElementById("intake-rate").textContent === "1,285"`)
	if announcement := evaluateJS[string](t, ctx,
		`document.getElementById("announcement").textContent`); !strings.HasPrefix(announcement,
		"Forebay is unreachable. What to do: On the server, run systemctl status forebay") {
		t.Errorf("screen reader announcement = %q, want the headline and the remediation", announcement)
	}
	checkScreenshot(t, ctx, "unreachable-wide-light")
	runActions(t, ctx, emulateScreen(390, 844, "dark"))
	checkScreenshot(t, ctx, "unreachable-phone-dark")
	monitor.discardErrors() // Console errors are expected here, because the browser logs each failed connection.
	s.comeBackOnline()
	waitFor(t, ctx, healthHeadlineJS+
		` === "Forebay is healthy." && document.getElementById("connection-text").textContent === "Live"`)
	monitor.discardErrors()
	waitFor(t, ctx, `document.querySelectorAll(".trace").length > 3`)
	monitor.failOnRecordedProblems(t)
}

// TestStatusPageWorksByKeyboard uses only the keyboard to reach the skip link, step through a
// chart, log in, and force a circuit breaker open.
func TestStatusPageWorksByKeyboard(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	monitor := monitorPage(t, ctx, s.URL)
	runActions(t, ctx, emulateScreen(1440, 900, "light"), browsertest.Navigate(s.URL+"/"))
	waitFor(t, ctx, healthHeadlineJS+` === "Forebay is healthy."`)
	checkFocus := func(want string) {
		t.Helper()
		if got := evaluateJS[string](t, ctx,
			`document.activeElement.id || document.activeElement.className.baseVal || `+
				`document.activeElement.className`); got != want {
			t.Fatalf("focused element = %q, want %q", got, want)
		}
	}
	waitFor(t, ctx, `document.querySelectorAll(".trace").length > 3`)
	runActions(t, ctx, chromedp.KeyEvent(kb.Tab))
	checkFocus("skip-link")
	if outline := evaluateJS[string](t, ctx,
		`getComputedStyle(document.activeElement).outlineStyle`); outline != "solid" {
		t.Errorf("focus outline style = %s, want solid", outline)
	}
	// Move the focus past the four navigation links.
	runActions(t, ctx, chromedp.KeyEvent(strings.Repeat(kb.Tab, 5)))
	checkFocus("login")
	// Move the focus past the links to the failed and waiting messages of three channels.
	tabsToChart := strings.Repeat(kb.Tab, 7)
	runActions(t, ctx, chromedp.KeyEvent(tabsToChart))
	checkFocus("plot")
	runActions(t, ctx, chromedp.KeyEvent(kb.ArrowLeft), chromedp.KeyEvent(kb.ArrowLeft))
	if label := evaluateJS[string](t, ctx,
		`document.activeElement.getAttribute("aria-label")`); !strings.HasPrefix(label, "Sent per minute, at ") {
		t.Errorf("chart aria-label = %q, want it to describe the selected point", label)
	}
	// Log in, first with a wrong token.
	runActions(t, ctx, chromedp.KeyEvent(tabsToChart, chromedp.KeyModifiers(chromedp.ModifierShift)))
	checkFocus("login")
	runActions(t, ctx, chromedp.KeyEvent(kb.Enter))
	waitFor(t, ctx, `document.activeElement.id === "token"`)
	runActions(t, ctx, chromedp.KeyEvent("wrong"), chromedp.KeyEvent(kb.Enter))
	waitFor(t, ctx, `document.getElementById("login-error").textContent === "Invalid token."`)
	monitor.discardErrors() // A console error is expected here, because the browser logs the 401 response.
	runActions(t, ctx, chromedp.KeyEvent(s.token), chromedp.KeyEvent(kb.Enter))
	waitFor(t, ctx,
		`!document.getElementById("login-dialog").open && document.getElementById("login").textContent === "Log out"`)
	monitor.failOnRecordedProblems(t)
	waitFor(t, ctx, `document.activeElement.id === "login"`)
	runActions(t, ctx, chromedp.KeyEvent(kb.Tab, chromedp.KeyModifiers(chromedp.ModifierShift)),
		chromedp.KeyEvent(kb.Enter)) // opens the node view
	// Press the breaker's button. Cancel the confirmation dialog the first time, and confirm the
	// second time.
	waitFor(t, ctx,
		`(document.querySelector('#breakers [aria-label="Force open: circuit breaker for whatsapp"]')?.focus(), `+
			`document.activeElement.dataset.action === "open")`)
	runActions(t, ctx, chromedp.KeyEvent(kb.Enter))
	waitFor(t, ctx, `document.getElementById("confirm-dialog").open`)
	checkScreenshot(t, ctx, "confirm-wide-light")
	runActions(t, ctx, chromedp.KeyEvent(kb.Escape))
	waitFor(t, ctx, `!document.getElementById("confirm-dialog").open`)
	if requests := s.recordedRequests(); len(requests) != 0 {
		t.Fatalf("got admin requests %v after pressing Escape, want none", requests)
	}
	runActions(t, ctx, chromedp.KeyEvent(kb.Enter))
	waitFor(t, ctx, `document.getElementById("confirm-dialog").open`)
	runActions(t, ctx, chromedp.KeyEvent(kb.Tab), chromedp.KeyEvent(kb.Enter))
	waitFor(t, ctx, `document.getElementById("toast").textContent.startsWith("Circuit breaker updated")`)
	if requests := s.recordedRequests(); len(requests) != 1 || requests[0] != "POST /breakers/whatsapp/open null" {
		t.Errorf("got admin requests %v, want one that forces the whatsapp breaker open", requests)
	}
	monitor.failOnRecordedProblems(t)
}

// TestStatusPageControlsMatchOperatorRole checks that the page shows only the controls that the
// token's role may use.
func TestStatusPageControlsMatchOperatorRole(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	browserMonitor := monitorPage(t, ctx, s.URL)
	runActions(t, ctx, emulateScreen(1440, 900, "light"), browsertest.Navigate(s.URL+"/"))
	waitFor(t, ctx, healthHeadlineJS+` === "Forebay is healthy."`)
	const visibleControls = `Object.entries({ breakers: "#breakers .actions", auditLog: "#audit-log-details" })
		.filter(([, selector]) => !document.querySelector(selector).hidden).map(([name]) => name).join()`
	const loginLabel = `document.getElementById("login").textContent`
	for role, want := range map[string]string{
		admin.RoleViewer: "", admin.RoleOperator: "breakers", admin.RoleAdmin: "breakers,auditLog",
	} {
		s.mu.Lock()
		s.role = role
		s.mu.Unlock()
		runActions(t, ctx, chromedp.Click("#login"), chromedp.SendKeys("#token", s.token+kb.Enter))
		waitFor(t, ctx, loginLabel+` === "Log out" && !document.getElementById("login-dialog").open`)
		waitFor(t, ctx, visibleControls+` === "`+want+`"`)
		logOut(t, ctx)
		waitFor(t, ctx, loginLabel+` === "Log in"`)
	}
	browserMonitor.failOnRecordedProblems(t)
}

// TestStatusPageEscapesUntrustedValues checks that HTML in alerts, names and recipients is shown as
// text.
func TestStatusPageEscapesUntrustedValues(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	monitor := monitorPage(t, ctx, s.URL)
	const attack = `<img src=x onerror="document.title='owned'"><script>document.title="owned"</script>`
	status := memberUnreachableStatus()
	status["alerts"].([]jsonObject)[0]["summary"] = attack
	status["breakers"].([]jsonObject)[1]["name"] = attack
	status["limiter"].(jsonObject)["top_accounts"].([]jsonObject)[0]["account"] = attack
	s.setStatus(status, true)
	s.mu.Lock()
	s.messages = []jsonObject{
		{"id": "019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f", "account": attack, "channel": "email", "to": attack,
			"client_ref": attack, "status": "failed", "accepted_at": timeAgo(0),
			"error": jsonObject{"code": "x", "message": attack}},
	}
	s.mu.Unlock()
	runActions(t, ctx, emulateScreen(1440, 900, "dark"), browsertest.Navigate(s.URL+"/"))
	waitFor(t, ctx, healthHeadlineJS+` === "Node 2 is unreachable."`)
	runActions(t, ctx, chromedp.Click("#login"), chromedp.SendKeys("#token", s.token+kb.Enter))
	waitFor(t, ctx, `document.getElementById("login").textContent === "Log out"`)
	checkScreenshot(t, ctx, "logged-in-wide-dark")
	openView(t, ctx, "messages")
	waitFor(t, ctx, `document.querySelectorAll("#results tr").length === 1`)
	if n := evaluateJS[int](t, ctx, `document.querySelectorAll("img, script:not([src])").length`); n != 0 {
		t.Errorf("untrusted text created %d elements, want 0", n)
	}
	if title := evaluateJS[string](t, ctx, `document.title`); strings.Contains(title, "owned") {
		t.Error("an injected script ran")
	}
	runActions(t, ctx, emulateScreen(390, 844, "dark"))
	checkNoOverflow(t, ctx)
	runActions(t, ctx, chromedp.Click("#results a"))
	waitFor(t, ctx, `!document.getElementById("message").hidden`)
	checkNoOverflow(t, ctx)
	if n := evaluateJS[int](t, ctx, `document.querySelectorAll("img, script:not([src])").length`); n != 0 {
		t.Errorf("untrusted text created %d elements, want 0", n)
	}
	monitor.failOnRecordedProblems(t)
}

// TestDelayedWebhooksAreShownWithTheirReceivers checks two things. The health summary must count
// queued and deferred deliveries in addition to the WAL backlog. Each failing receiver must be
// listed with its last error, a link to its messages and a retry button.
func TestDelayedWebhooksAreShownWithTheirReceivers(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	monitor := monitorPage(t, ctx, s.URL)
	s.setMessages(sampleMessages())
	statusWithEmptyWAL := func() jsonObject {
		status := healthyStatus()
		status["wal"].(jsonObject)["backlog"] = jsonObject{}
		status["channels"] = []jsonObject{{"name": "webhook", "rate": 0, "queued": 30, "in_flight": 0, "deferred": 400}}
		return status
	}
	s.setStatus(statusWithEmptyWAL(), true)
	openAndLogIn(t, ctx, s, "/")
	waitForText(t, ctx, "#health-detail", "1,187 deliveries are waiting.")

	status := statusWithEmptyWAL()
	status["webhooks"].(jsonObject)["backlog"] = jsonObject{"messages": 430, "receivers": 2,
		"top_receivers": []jsonObject{
			{"name": "webhook:ep_abcdefgh23456777", "endpoint": "ep_abcdefgh23456777", "account": "acme",
				"host": "billing.acme.example", "messages": 400, "since": timeAgo(time.Hour),
				"cause": "the receiver responded with 503 Service Unavailable"},
			{"name": "webhook:hooks.example.com:443", "host": "hooks.example.com", "messages": 30,
				"since": timeAgo(time.Minute), "cause": "connect: connection refused"}}}
	s.setStatus(status, true)
	waitForText(t, ctx, "#health-title", "Forebay is healthy.")
	waitForText(t, ctx, "#failing-receivers", "billing.acme.example\nacme", "400 queued messages",
		"The server is down or overloaded.\nthe receiver responded with 503",
		"Nothing is listening at that address.\nconnect: connection refused")
	checkDesktopAndPhoneLayout(t, ctx, "webhooks-delayed")
	clickAndConfirm(t, ctx, s, "#failing-receivers li:last-child button",
		"POST /receivers/webhook:hooks.example.com:443/retry null")
	runActions(t, ctx, chromedp.Click(chromedp.CSS("#failing-receivers li:last-child a")))
	waitFor(t, ctx, resultIDsJS+` === "`+messageID(2)+`"`)
	monitor.failOnRecordedProblems(t)
}

// TestBreakerAlertsOfferRetryButton checks that a circuit breaker alert has a retry button and
// explains its cause in plain words. The list of breakers uses the labels "open" and "closed", but
// the list of channels must label a working channel "healthy", not "closed". The test also checks
// the page's audit log.
func TestBreakerAlertsOfferRetryButton(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	monitor := monitorPage(t, ctx, s.URL)
	status := memberUnreachableStatus()
	status["alerts"] = status["alerts"].([]jsonObject)[1:]
	status["breakers"].([]jsonObject)[1] = jsonObject{"name": "email", "state": "open", "since": timeAgo(time.Minute),
		"reason": "dial tcp 10.0.0.25:587: connect: connection refused"}
	s.setStatus(status, true)
	openAndLogIn(t, ctx, s, "/")
	waitForText(t, ctx, "#health-detail", "its messages stay queued. Nothing is listening at that address.")
	waitForText(t, ctx, "#health-technical", "dial tcp 10.0.0.25:587: connect: connection refused")
	waitForText(t, ctx, "#alerts", "The host name was not found in DNS.")
	openView(t, ctx, "node")
	waitForText(t, ctx, "#breakers", "open\nemail", "closed\nwebhook",
		"Nothing is listening at that address.\ndial tcp")
	channelsText := evaluateJS[string](t, ctx, `document.getElementById("channels").innerText`)
	if strings.Contains(channelsText, "closed") || !strings.Contains(channelsText, "healthy") {
		t.Errorf("a channel with a closed breaker is not labeled healthy: %s", channelsText)
	}
	openView(t, ctx, "./")
	clickAndConfirm(t, ctx, s, "#remediation button", "POST /breakers/email/auto null")
	clickAndConfirm(t, ctx, s, "#alerts button", "POST /breakers/whatsapp/auto null")

	openView(t, ctx, "node")
	runActions(t, ctx, chromedp.Click("#audit-log-details summary"))
	waitForText(t, ctx, "#audit-log", "anna: delete account acme", "rejected: forbidden", "bob: list messages")
	waitFor(t, ctx, `!document.getElementById("audit-log").textContent.includes("/admin/v1")`)
	checkDesktopAndPhoneLayout(t, ctx, "retry-now")
	monitor.failOnRecordedProblems(t)
}
