//go:build system

package browser

import (
	"bytes"
	"fmt"
	"image"
	"image/png"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"forebay/appliance/test/testenv/browsertest"
)

// messageID returns the ID of sample message n. A larger n gives an older message.
func messageID(n int) string { return fmt.Sprintf("019ab3c4-5d6e-7f80-8001-%012x", 1000-n) }

// sampleMessages returns these messages, newest first: an email that failed after three attempts,
// the status callback for that email, a queued webhook, and 40 messages on the archive channel.
func sampleMessages() []jsonObject {
	at := func(d time.Duration) time.Time { return timeAgo(2*time.Hour - d) }
	messages := []jsonObject{{
		"id": messageID(0), "account": "acme", "node": 2, "seq": 41, "channel": "email", "to": "mia+orders@example.com",
		"status": "failed", "final": true, "priority": "high", "client_ref": "order-4711",
		"metadata": jsonObject{"tenant": "north"}, "accepted_at": at(0), "stored_at": at(40 * time.Millisecond),
		"failed_at": at(22 * time.Minute), "expires_at": at(24 * time.Hour),
		"error": jsonObject{
			"code": "invalid_recipient", "category": "recipient", "retryable": false, "channel_code": "550 5.1.1",
			"message": "The mailbox does not exist.",
		},
		"attempts": []jsonObject{{"n": 1, "at": at(time.Second), "outcome": "temporary_failure",
			"channel_code": "450 4.2.0", "duration_ms": 112, "cause": "450 4.2.0 greylisted, try again in 300 seconds"},
			{"n": 2, "at": at(6 * time.Minute), "outcome": "temporary_failure", "channel_code": "450 4.2.0",
				"duration_ms": 96}, {"n": 3, "at": at(22 * time.Minute), "outcome": "permanent_failure",
				"channel_code": "550 5.1.1", "duration_ms": 210}},
	}, {
		"id": messageID(1), "account": "acme", "node": 2, "callback": true, "type": "message.failed",
		"channel": "webhook", "to": "https://acme.example.com/forebay", "status": "delivered", "final": true,
		"priority": "high", "client_ref": messageID(0),
		"accepted_at": at(22*time.Minute + time.Second),
		"attempts": []jsonObject{
			{"n": 1, "at": at(22*time.Minute + 2*time.Second), "outcome": "sent", "channel_code": "200",
				"duration_ms": 31},
		},
	}, {
		"id": messageID(2), "account": "northwind", "node": 1, "channel": "webhook",
		"to": "https://hooks.example.com/in", "status": "queued", "final": false, "priority": "normal",
		"accepted_at": at(time.Minute), "hold_reason": "breaker_open",
		"next_attempt_at": time.Now().Add(20 * time.Second).UTC(),
	}}
	for n := range 40 {
		messages = append(messages, jsonObject{
			"id": messageID(3 + n), "account": "initech", "node": 1, "channel": "archive", "status": "stored",
			"final": true, "priority": "normal", "accepted_at": at(-time.Duration(n) * time.Second),
		})
	}
	return messages
}

// TestOperatorFindsAndResendsMessage follows an operator who investigates a message: log in,
// search, read the timeline and the content, resend the message, and open a message from a shared
// link.
func TestOperatorFindsAndResendsMessage(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	monitor := monitorPage(t, ctx, s.URL)
	s.mu.Lock()
	s.messages = sampleMessages()
	s.mu.Unlock()
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(s.URL+"/messages"))
	waitFor(t, ctx,
		`!document.getElementById("messages-login-hint").hidden && document.getElementById("search-section").hidden`)
	runActions(t, ctx, chromedp.Click("#login-messages"), chromedp.SendKeys("#token", s.token+kb.Enter))
	waitFor(t, ctx, `document.querySelectorAll("#results tr").length === 25`)
	checkScreenshot(t, ctx, "messages-wide-light")
	runActions(t, ctx, chromedp.Click("#results-more"))
	waitFor(t, ctx,
		`document.querySelectorAll("#results tr").length === 42 && document.getElementById("results-more").hidden`)
	waitForText(t, ctx, "#results-note", "Automatic refresh is off")

	const listedIDs = `[...document.querySelectorAll("#results tr")].map((r) => r.dataset.id).join()`
	runActions(t, ctx, chromedp.SendKeys("#filter-text", "mia+orders@example.com"))
	// The page searches while the address is being typed, and a partial address already finds the
	// expected message. Wait until the page's URL contains the whole address, so that the test
	// checks the final search.
	waitFor(t, ctx, `location.search === "?to=`+url.QueryEscape("mia+orders@example.com")+`"`)
	waitFor(t, ctx, listedIDs+` === "`+messageID(0)+`"`)
	// Tab from the search field through the other filters to the first result.
	for range 30 { // allow 30 key presses, because each part of a datetime field is a separate tab stop
		runActions(t, ctx, chromedp.KeyEvent(kb.Tab))
		if evaluateJS[bool](t, ctx, `document.activeElement.matches("#results a")`) {
			break
		}
	}
	runActions(t, ctx, chromedp.KeyEvent(kb.Enter))
	waitFor(t, ctx, `!document.getElementById("message").hidden && document.title.startsWith("Message ")`)
	want := []string{"Created", "Stored", "Deferred with 450 4.2.0", "Refused with 550 5.1.1", "Failed"}
	if got := evaluateJS[[]string](t, ctx,
		`[...document.querySelectorAll("#timeline li > span")].map((e) => (e.querySelector("a") ?? `+
			`e.firstChild).textContent)`); fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("timeline = %q, want %q", got, want)
	}
	if text := evaluateJS[string](t, ctx, `document.getElementById("message").innerText`); !strings.Contains(text,
		"550 5.1.1. The mailbox does not exist.") || !strings.Contains(text, "greylisted, try again") ||
		strings.Contains(text, "on its way") {
		t.Errorf("message details = %q, want the error and the attempt's cause, but not the content", text)
	}
	waitForText(t, ctx, "#callbacks", "message.failed", "Delivered", "acme.example.com")
	waitForText(t, ctx, "#timeline", "2 attempts since")
	checkScreenshot(t, ctx, "message-wide-light")
	for _, violation := range evaluateJS[[]string](t, ctx, accessibilityChecks) {
		// accessibilityChecks reports "only N text elements were checked" if a page has
		// suspiciously little text. Ignore that violation, because this view has little text by
		// design.
		if !strings.HasPrefix(violation, "only ") {
			t.Error(violation)
		}
	}
	if requests := s.recordedRequests(); len(requests) != 0 {
		t.Errorf("the content was fetched before the operator asked for it: %v", requests)
	}
	runActions(t, ctx, chromedp.Click("#content-toggle"))
	waitFor(t, ctx, `document.getElementById("message-content").innerText.includes("It's on its way.")`)
	runActions(t, ctx, chromedp.Click("#message-resend"))
	waitFor(t, ctx, `document.getElementById("confirm-dialog").open`)
	runActions(t, ctx, chromedp.Click("#confirm-yes"))
	waitFor(t, ctx, `document.getElementById("toast").textContent.startsWith("Resent as a new message")`)
	waitFor(t, ctx, `!document.getElementById("message").hidden`)
	if requests := s.recordedRequests(); len(requests) != 2 ||
		requests[1] != "POST /messages/"+messageID(0)+"/resend null" {
		t.Errorf("got admin requests %v, want one for the content and one resend", requests)
	}
	runActions(t, ctx, emulateScreen(390, 844, "dark"))
	checkNoOverflow(t, ctx)
	checkScreenshot(t, ctx, "message-phone-dark")

	// The login session survives a page load. Typing a message ID into the search field also opens
	// the message with that ID.
	runActions(t, ctx, emulateScreen(1280, 900, "dark"), browsertest.Navigate(s.URL+"/messages?id="+messageID(2)))
	// A link that contains a message ID must open that message. The operator must still be logged
	// in after the page has loaded.
	waitFor(t, ctx,
		`document.getElementById("message-status").textContent.includes("waiting for the server to be reachable")`)
	monitor.failOnRecordedProblems(t)
	s.goDown() // simulate a restart of the node
	waitFor(t, ctx, `document.getElementById("message-note").textContent.startsWith("Could not load the message")`)
	s.comeBackOnline()
	waitFor(t, ctx,
		`document.getElementById("message-note").textContent === "" && `+
			`document.getElementById("message-status").textContent.includes("not been sent yet")`)
	monitor.discardErrors()
	runActions(t, ctx, chromedp.Click("#message-back"), chromedp.SendKeys("#filter-text", messageID(0)))
	waitFor(t, ctx, `location.search === "?id=`+messageID(0)+
		`" && document.getElementById("message-status").textContent.includes("did not arrive")`)
	openView(t, ctx, "./")
	waitFor(t, ctx, healthHeadlineJS+
		` === "Forebay is healthy." && document.getElementById("messages-view").hidden && `+
		`document.title.startsWith("Forebay is healthy")`)
	monitor.failOnRecordedProblems(t)
}

// TestFailingEndpointsDoNotAffectHealth simulates 5,000 customer endpoints, of which 200 are
// failing. The status page must show the failures only in a summary and a list. The node itself
// must still appear healthy.
func TestFailingEndpointsDoNotAffectHealth(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	monitor := monitorPage(t, ctx, s.URL)
	status := healthyStatus()
	status["webhooks"] = jsonObject{"endpoints": 5000, "failing": 188, "disabled": 12, "newly_failing": 7}
	status["channels"].([]jsonObject)[1]["breaker"] = "open"
	breakers := []jsonObject{{"name": "webhook", "state": "closed"}}
	for n := range 200 {
		host := fmt.Sprintf("h%d.example.invalid:443", n)
		breakers = append(breakers, jsonObject{"name": "webhook:" + host, "state": "open"})
		s.endpoints = append(s.endpoints,
			jsonObject{"account": fmt.Sprintf("customer-%d", n), "id": fmt.Sprintf("ep_%016x", n), "host": host,
				"state": "failing", "since": timeAgo(time.Hour),
				"last_response": "503"})
	}
	status["breakers"] = breakers
	s.setStatus(status, true)
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(s.URL+"/"))
	waitFor(t, ctx, healthHeadlineJS+
		` === "Forebay is healthy." && document.getElementById("endpoints-summary").textContent === "5,000 endpoints: `+
		`4,800 healthy, 188 failing, 12 disabled. 7 became failing or disabled in the last 24 hours."`)
	if got := evaluateJS[string](t, ctx,
		`document.getElementById("alerts-section").hidden + document.getElementById("delivery-note").textContent + `+
			`document.querySelectorAll("#breakers li").length`); got != "trueemail, webhook, whatsapp1" {
		t.Errorf("got %s, want no alerts, no blocked channel and one circuit breaker", got)
	}
	runActions(t, ctx, chromedp.Click("#login"), chromedp.SendKeys("#token", s.token+kb.Enter))
	waitFor(t, ctx, `document.getElementById("login").textContent === "Log out"`)
	runActions(t, ctx, chromedp.Click("#endpoints-details summary"))
	waitFor(t, ctx,
		`document.querySelectorAll("#endpoints li").length === 200 && /^h0.example.invalid:443customer-0.*down or `+
			`overloaded.*503/.test(document.querySelector("#endpoints li").textContent)`)
	waitFor(t, ctx, `document.querySelector("#endpoints .actions a").search === "?endpoint=ep_0000000000000000"`)
	clickAndConfirm(t, ctx, s, "#endpoints li:first-child button",
		"POST /receivers/webhook:ep_0000000000000000/retry null")
	monitor.failOnRecordedProblems(t)
}

// A restart resets the node's counters, but not its WAL's sequence number.
func TestRestartedNodeDoesNotAskForFirstMessage(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	status := newNodeStatus()
	status["wal"].(jsonObject)["last_seq"] = 1
	s.setStatus(status, false)
	runActions(t, ctx, browsertest.Navigate(s.URL+"/"))
	waitFor(t, ctx, healthHeadlineJS+` === "Forebay is healthy."`)
}

// Other nodes may have accepted any number of messages, and lost their counters since.
func TestClusterNodeWithUnusedWALDoesNotAskForFirstMessage(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	status := newNodeStatus()
	status["raft"] = healthyStatus()["raft"]
	s.setStatus(status, false)
	runActions(t, ctx, browsertest.Navigate(s.URL+"/"))
	waitFor(t, ctx, healthHeadlineJS+` === "Forebay is healthy."`)
}

// TestEventPageListsDeliveries checks that an event's page shows its delivery to each
// endpoint, and that the event can be canceled while a delivery is queued. The node sends no
// delivery_summary.
func TestEventPageListsDeliveries(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	monitor := monitorPage(t, ctx, s.URL)
	at := time.Now().Add(-time.Minute).UTC()
	s.mu.Lock()
	s.messages = []jsonObject{{"id": "01a2a21c-3802-7000-8000-6048d919f8eb", "account": "acme", "node": 1,
		"channel": "webhook", "type": "invoice.paid",
		"status": "stored", "final": true, "priority": "normal", "accepted_at": at, "stored_at": at,
		"deliveries": []jsonObject{
			{"id": "01a2a21c-3802-7000-8000-6048d919f8ec", "endpoint": "ep_one", "status": "delivered", "final": true},
			{"id": "01a2a21c-3802-7000-8000-6048d919f8ed", "endpoint": "ep_two", "status": "queued", "final": false}}}}
	s.mu.Unlock()
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(s.URL+"/messages"))
	runActions(t, ctx, chromedp.Click("#login-messages"), chromedp.SendKeys("#token", s.token+kb.Enter))
	waitFor(t, ctx, `document.querySelectorAll("#results tr").length === 1`)
	runActions(t, ctx, chromedp.Click("#results a"))
	waitFor(t, ctx, `!document.getElementById("message").hidden && !document.getElementById("message-cancel").hidden`)
	text := evaluateJS[string](t, ctx, `document.getElementById("message").innerText`)
	for _, want := range []string{"ep_one", "ep_two", "Pending", "See deliveries", "invoice.paid"} {
		if !strings.Contains(text, want) {
			t.Errorf("message details do not contain %q: %s", want, text)
		}
	}
	monitor.failOnRecordedProblems(t)
}

func TestMessageShowsItsProviderAndScheduledTime(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	messages := sampleMessages()[:3]
	messages[0]["provider"], messages[0]["scheduled_at"] = "mail-eu", timeAgo(2*time.Hour-time.Second/2)
	messages[2] = jsonObject{"id": messageID(2), "account": "acme", "node": 1, "channel": "http",
		"provider": "sms", "provider_assumed": true, "status": "scheduled", "hold_reason": "scheduled",
		"accepted_at": timeAgo(time.Minute), "scheduled_at": timeAgo(-time.Hour)}
	s.setMessages(messages)
	openAndLogIn(t, ctx, s, "/messages")
	waitForText(t, ctx, "#results", "Scheduled")
	runActions(t, ctx, browsertest.Navigate(s.URL+"/messages?id="+messageID(0)))
	waitForText(t, ctx, "#message-details", "Provider\nmail-eu\n", "Scheduled for\n")
	waitForText(t, ctx, "#timeline li:nth-child(3):not(.upcoming)", "Scheduled to be sent")
	runActions(t, ctx, browsertest.Navigate(s.URL+"/messages?id="+messageID(2)))
	waitForText(t, ctx, "#message-details", "sms (the account’s current default)")
	waitForText(t, ctx, "#timeline .upcoming", "Scheduled to be sent")
	waitFor(t, ctx, `document.getElementById("callbacks-card").hidden`)
}

// resultIDsJS is a JavaScript expression for the comma-separated message IDs in the search results.
const resultIDsJS = `[...document.querySelectorAll("#results tr")].map((r) => r.dataset.id).join()`

// TestMessageListFiltersAndRefreshes checks three things about the message list:
//   - It shows callbacks only if the user asks for them.
//   - It refreshes without losing the keyboard focus.
//   - A search for part of a message's client reference finds the message.
func TestMessageListFiltersAndRefreshes(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	browserMonitor := monitorPage(t, ctx, s.URL)
	messages := sampleMessages()
	s.setMessages(messages[1:3])
	openAndLogIn(t, ctx, s, "/messages")
	waitFor(t, ctx, resultIDsJS+` === "`+messageID(2)+`"`)
	runActions(t, ctx, chromedp.Click("#filters summary"), chromedp.Click("#filter-callbacks"))
	waitFor(t, ctx, resultIDsJS+` === "`+messageID(1)+","+messageID(2)+`"`)

	evaluateJS[bool](t, ctx, `(document.querySelector("#results a").focus(), true)`)
	s.setMessages(messages[:3])
	status := healthyStatus()
	status["store"].(jsonObject)["stored"] = 1
	s.setStatus(status, true)
	waitFor(t, ctx, resultIDsJS+` === "`+messageID(0)+","+messageID(1)+","+messageID(2)+`"`)
	waitFor(t, ctx, `document.activeElement.closest("tr").dataset.id === "`+messageID(1)+`"`)
	checkDesktopAndPhoneLayout(t, ctx, "list")

	runActions(t, ctx, chromedp.SendKeys("#filter-text", "4711"))
	waitForText(t, ctx, "#results-note", "1 shown with “4711” in the reference or recipient")
	waitFor(t, ctx, resultIDsJS+` === "`+messageID(0)+`"`)
	browserMonitor.failOnRecordedProblems(t)
}

// TestEmailPreviewIsSandboxed checks that an email's HTML is shown with its styles and inline
// images, but runs no scripts and makes no network connections. Attachments must be download links.
func TestEmailPreviewIsSandboxed(t *testing.T) {
	var connEvents atomic.Int32
	externalServer := httptest.NewUnstartedServer(http.NotFoundHandler())
	externalServer.Config.ConnState = func(net.Conn, http.ConnState) { connEvents.Add(1) }
	externalServer.Start()
	defer externalServer.Close()
	var logo bytes.Buffer
	if err := png.Encode(&logo, image.NewGray(image.Rect(0, 0, 48, 24))); err != nil {
		t.Fatal(err)
	}
	s, ctx := newFakeNode(t), newBrowserTab(t)
	s.messageContent = jsonObject{"subject": "Your invoice",
		"names": jsonObject{"mia+orders@example.com": "Mia Example"},
		"from":  "Shop <shop@example.org>", "to": []string{"mia+orders@example.com", "bob@example.com"},
		"html": strings.ReplaceAll(`<link rel="preconnect" href="SPY"><meta http-equiv="refresh" content="0;SPY">
			<style>@import "SPY/css"; body { font-family: sans-serif; background: url(SPY/paper) }</style>
			<script>parent.document.title = "owned"</script><iframe src="SPY/frame"></iframe>
			<img src="cid:logo" id="logo" onload="parent.document.title = 'owned'">
			<h1 style="color: rgb(200, 60, 0)">Thank you, Mia</h1><img src="SPY/pixel" alt="Our shop">
			<p>Your invoice is attached. <a href="SPY/pay">Pay now</a></p>`, "SPY", externalServer.URL),
		"attachments": []jsonObject{
			{"filename": "invoice.pdf", "content_type": "application/pdf", "content": []byte("%PDF-1.7")},
			{"filename": "logo.png", "content": logo.Bytes(), "content_id": "logo"},
			{"filename": "terms.pdf", "url": "https://files.example.org/terms.pdf"}}}
	s.setMessages(sampleMessages())
	openAndLogIn(t, ctx, s, "/messages?id="+messageID(0))
	waitForText(t, ctx, "#timeline", "defers unknown senders", "450 4.2.0 greylisted")
	runActions(t, ctx, chromedp.Click("#content-toggle"))
	waitForText(t, ctx, "#message-content", "Mia Example", "invoice.pdf\napplication/pdf · 8 B",
		"Fetched from https://files")
	waitForText(t, ctx, "#message-content", "Shop <shop@example.org>", ">, bob@example.com")
	const previewDocument = `document.querySelector("iframe").contentDocument`
	waitFor(t, ctx, previewDocument+`?.getElementById("logo")?.naturalWidth === 48`)
	waitFor(t, ctx, `getComputedStyle(`+previewDocument+`.querySelector("h1")).color === "rgb(200, 60, 0)"`)
	evaluateJS[bool](t, ctx, `(`+previewDocument+`.querySelector("a").click(), true)`)
	checkDesktopAndPhoneLayout(t, ctx, "email-preview")
	waitFor(t, ctx, previewDocument+`.body.innerText.includes("Thank you, Mia") && !document.title.includes("owned")`)
	if n := connEvents.Load(); n != 0 {
		t.Errorf("the preview caused %d connection events on the external server, want 0", n)
	}
	file := evaluateJS[string](t, ctx, `(a => a.download + " " + a.href)(document.querySelector("a[download]"))`)
	if file != "invoice.pdf data:application/octet-stream;base64,JVBERi0xLjc=" {
		t.Errorf("first attachment link = %s, want invoice.pdf as application/octet-stream", file)
	}
	waitFor(t, ctx, `!document.getElementById("message-content").textContent.includes("JVBER")`)
}

// A response that arrives after the operator has moved on must not appear in the new place.
func TestLateResponsesStayWithTheirMessage(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	s.mu.Lock()
	s.messages = sampleMessages()
	s.mu.Unlock()
	runActions(t, ctx, emulateScreen(1280, 900, "light"),
		browsertest.Navigate(s.URL+"/messages?id="+messageID(0)))
	runActions(t, ctx, chromedp.Click("#login-messages"), chromedp.SendKeys("#token", s.token+kb.Enter))
	waitForText(t, ctx, "#message-state", "Failed")
	// The page gets a held response with its body, and so handles it in the task that releases it.
	evaluateJS[bool](t, ctx, `{
		const realFetch = fetch;
		window.held = [];
		window.fetch = async (url, options) => {
			const isHeld = window.pattern?.test(url), response = await realFetch(url, options);
			if (!isHeld) return response;
			const body = await response.text();
			await new Promise((release) => held.push(release));
			return Object.assign(response, { text: async () => body });
		};
		true }`)
	hold := func(pattern string, count int, request browserAction) {
		evaluateJS[bool](t, ctx, `window.pattern = /`+pattern+`/, true`)
		runActions(t, ctx, request)
		waitFor(t, ctx, fmt.Sprintf(`held.length >= %d && delete window.pattern`, count))
	}
	release := func() { evaluateJS[bool](t, ctx, `held.splice(0).forEach((f) => f()), true`) }
	wantHidden := func(id, when string) {
		if evaluateJS[bool](t, ctx, `document.getElementById("`+id+`").checkVisibility()`) {
			t.Errorf("#%s is shown %s", id, when)
		}
	}

	hold("content", 1, chromedp.Click("#content-toggle"))
	runActions(t, ctx, chromedp.Click("#message-back"))
	waitFor(t, ctx, `!document.getElementById("results-more").hidden`)
	hold("messages", 2, chromedp.SendKeys("#filter-text", "x"+kb.Enter))
	wantHidden("results-more", "for the previous search")
	wantHidden("results", "of the previous search")
	evaluateJS[bool](t, ctx, `document.getElementById("filter-text").value = "", true`)
	runActions(t, ctx, chromedp.SendKeys("#filter-text", messageID(3)+kb.Enter))
	waitForText(t, ctx, "#message-state", "Stored")
	release()
	wantHidden("message-content", "under another message")

	hold("suppressions", 1, chromedp.Click("#message-resend"))
	runActions(t, ctx, chromedp.Click("#message-back"))
	release()
	wantHidden("confirm-dialog", "over the list")
}

func TestRowKeepsFocusWhenAnEarlierRowChanges(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	runActions(t, ctx, browsertest.Navigate(s.URL+"/"))
	evaluateJS[bool](t, ctx, `import("/assets/static/dom.js").then((dom) => (window.dom = dom)), true`)
	waitFor(t, ctx, `"dom" in window`)
	got := evaluateJS[string](t, ctx, `{
		const list = document.body.appendChild(dom.el("div")),
			show = (keys) => dom.syncList(list, keys, String, (key) => dom.el("button", {}, key));
		show(["a", "b"]);
		list.lastChild.focus();
		show(["c", "b"]);
		list.textContent + " " + document.activeElement.dataset.key }`)
	if got != "cb b" {
		t.Errorf("rows and focus: got %q, want %q", got, "cb b")
	}
}
