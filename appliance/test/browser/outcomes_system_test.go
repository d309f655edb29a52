//go:build system

package browser

import (
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/httpapi/admin"
)

func TestFailedWebhookIsFoundByItsReference(t *testing.T) {
	ctx := newBrowserTab(t)
	receiver := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/secret-gone" {
			http.Error(w, "secret echo", http.StatusGone)
		}
	}))
	defer receiver.Close()
	n := appliancetest.Start(t, appliancetest.WithWebhooks)
	n.MustSubmit(jsonObject{"channel": "archive", "body": "b"})
	for i := range 29 { // more than the list asks for at once
		n.AddEndpoint(fmt.Sprint(receiver.URL, "/secret-", i))
	}
	gone, _ := n.AddEndpoint(receiver.URL + "/secret-gone")
	id := n.MustSubmit(jsonObject{
		"channel": "webhook", "type": "build.passed", "body": "{}", "client_ref": "build-7"})
	open := func(path string) { runActions(t, ctx, browsertest.Navigate(n.OpsURL+path)) }
	checkPage := func(name string) {
		t.Helper()
		checkDesktopAndPhoneLayout(t, ctx, name)
		for _, scheme := range []string{"dark", "light"} {
			runActions(t, ctx, emulateScreen(1280, 900, scheme))
			for _, violation := range findAxeViolations(t, ctx) {
				t.Errorf("%s, %s: %s", name, scheme, violation)
			}
		}
	}
	runActions(t, ctx, emulateScreen(1280, 900, "light"))
	open("/messages?id=" + id)
	logInWithRole(t, ctx, n, admin.RoleSupport)
	waitForText(t, ctx, "#message-status.bad", "reached 29 of 30 endpoints", "410 Gone")
	waitForText(t, ctx, "#event-deliveries tr", gone, "Failed")
	waitFor(t, ctx, `document.getElementById("message-resend").hidden`)
	checkPage("event")
	runActions(t, ctx, chromedp.Click("#event-deliveries td:first-child a"))
	waitForText(t, ctx, "#message-status", "once the endpoint is enabled")
	waitForText(t, ctx, "#message-title", "build.passed to 127.0.0.1:")

	open("/messages?client_ref=build-7")
	waitForText(t, ctx, "#results tr:only-child .tag.bad", "1 of 30 failed")
	evaluateJS[bool](t, ctx, `fetch("admin/v1/messages?client_ref=build-7")
		.then(async (response) => (window.list = await response.text())), true`)
	waitFor(t, ctx, `"list" in window`)
	list := evaluateJS[string](t, ctx, "list")
	if !strings.Contains(list, gone) || strings.Contains(list, "secret") {
		t.Errorf("got %s, want the failed delivery without its path and response", list)
	}
	open("/messages")
	waitForText(t, ctx, "#results-note", "2 shown, newest first.")
	open("/messages?client_ref=build-7&status=delivered")
	runActions(t, ctx, chromedp.Click("#results-more"))
	waitForText(t, ctx, "#results-note", "29 shown, newest first.")
	open("/messages?client_ref=uild-7&status=failed") // a part of the reference
	waitForText(t, ctx, "#results tr:only-child", gone, "410 Gone")
	open("/messages?client_ref=build-7&status=failed")
	waitForText(t, ctx, "#results tr:only-child", gone, "410 Gone")
	evaluateJS[bool](t, ctx, `{
		const realFetch = fetch;
		window.fetch = (url, options) => /messages\/0/.test(url)
			? Promise.reject((window.lookupError = new Error())) : realFetch(url, options);
		true }`)
	openView(t, ctx, "messages")
	waitForText(t, ctx, "#results-note", "2 shown, newest first.")
	waitFor(t, ctx, `"lookupError" in window`)
	open("/messages?status=failed")
	waitForText(t, ctx, "#results tr:only-child", gone, "410 Gone")

	page := monitorPage(t, ctx, n.OpsURL) // would record a forbidden request
	runActions(t, ctx, chromedp.Click(`#results a[href^="accounts"]`))
	waitForText(t, ctx, "#account-view:not([aria-busy]) #account-failures", "410 Gone")
	waitFor(t, ctx, `!/Plan|Endpoints|Providers/.test(document.body.innerText)`)
	page.failOnRecordedProblems(t)
	logOut(t, ctx)
	logInWithRole(t, ctx, n, admin.RoleViewer)
	waitForText(t, ctx, "#account-view:not([aria-busy]) #account-endpoints li", gone, "Disabled")
	checkPage("account")
	if err := n.Admin.EnableEndpoint(t.Context(), gone); err != nil {
		t.Fatal(err)
	}
	waitForText(t, ctx, "#account-endpoints li", "Failing") // the page refreshes itself
}

func TestMessagePageAnswersFirst(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	openAndLogIn(t, ctx, s, "/messages")
	attempt := func(outcome, code, cause string) []jsonObject {
		return []jsonObject{
			{"n": 1, "at": timeAgo(0), "outcome": outcome, "channel_code": code, "cause": cause}}
	}
	bounce := attempt("sent", "250", "the email bounced: 550 5.1.1 user unknown")
	for _, tc := range []struct {
		fields     jsonObject
		kind, want string
	}{
		{jsonObject{"channel": "webhook", "status": "queued", "hold_reason": "retry_budget",
			"attempts": attempt("temporary_failure", "502", "")},
			"warn", "not arrived yet.*Last attempt: 502 Bad Gateway.*retried.*waiting for"},
		{jsonObject{"status": "undelivered", "attempts": bounce},
			"bad", "did not arrive.*mailbox does not exist.*user unknown.*not be retried"},
		{jsonObject{"status": "delivered", "attempts": bounce}, "bad", "did not arrive.*bounced"},
		{jsonObject{"status": "undelivered", "error": jsonObject{"code": "complaint"}},
			"warn", "arrived, and was reported as spam"},
		{jsonObject{"status": "sent", "sent_at": timeAgo(0), "left_out": []jsonObject{
			{"address": "bob@example.org", "error": jsonObject{"code": "bounce"}}}},
			"warn", "not reached all.*bob@example.org"},
		{jsonObject{"status": "expired", "maybe_sent": true}, "bad", "may have arrived"},
		{jsonObject{"status": "expired", "error": jsonObject{"message": "its last hold_reason was breaker_open"}},
			"bad", "expired while it was waiting for the server"},
		{jsonObject{"status": "stored", "type": "a.b", "to": nil, "delivery_summary": jsonObject{
			"counts": jsonObject{"delivered": 50}, "partial": true,
			"worst": jsonObject{"status": "delivered"}}}, "", `50 of 50\+`},
	} {
		m := jsonObject{"id": messageID(0), "account": "acme", "channel": "email",
			"to": "ann@example.org", "accepted_at": timeAgo(time.Minute), "trace_id": "4bf92f35"}
		maps.Copy(m, tc.fields)
		s.setMessages([]jsonObject{m})
		runActions(t, ctx, browsertest.Navigate(s.URL+"/messages?id="+messageID(0)))
		waitForText(t, ctx, "#message-details", "Trace ID\n4bf92f35")
		waitFor(t, ctx, fmt.Sprintf(`(e => e.className === "banner %s" && /%s/s.test(e.innerText))(
			document.getElementById("message-status"))`, tc.kind, tc.want))
	}
}

func TestResendShowsOnTheFailedEventAndDelivery(t *testing.T) {
	ctx := newBrowserTab(t)
	var isRepaired atomic.Bool
	receiver := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if !isRepaired.Load() {
			w.WriteHeader(http.StatusGone)
		}
	}))
	defer receiver.Close()
	n := appliancetest.Start(t, appliancetest.WithWebhooks)
	endpointID, _ := n.AddEndpoint(receiver.URL)
	id := n.MustSubmit(jsonObject{"channel": "webhook", "type": "build.passed", "body": "{}"})
	openEvent := browsertest.Navigate(n.OpsURL + "/messages?id=" + id)
	runActions(t, ctx, emulateScreen(1280, 900, "light"), openEvent)
	logInWithRole(t, ctx, n, admin.RoleSupport)
	waitForText(t, ctx, "#message-status.bad", "410 Gone")
	appliancetest.Eventually(t, time.Minute, "the endpoint is disabled", func() bool {
		return strings.Contains(n.MustGet("/v1/endpoints/"+endpointID), `"disabled"`)
	})
	isRepaired.Store(true)
	if err := n.Admin.EnableEndpoint(t.Context(), endpointID); err != nil {
		t.Fatal(err)
	}
	openDelivery := chromedp.Click("#event-deliveries td:first-child a")
	runActions(t, ctx, openDelivery, chromedp.Click("#message-resend"),
		chromedp.Click("#confirm-yes"))
	waitForText(t, ctx, "#message-details", "Resend of")

	runActions(t, ctx, openEvent)
	waitForText(t, ctx, "#message-status.ok", "event was resent, and the copy arrived")
	waitForText(t, ctx, "#event-deliveries", "Resent", "The copy arrived")
	checkDesktopAndPhoneLayout(t, ctx, "resent-event")
	runActions(t, ctx, openDelivery)
	waitForText(t, ctx, "#message-status.ok", "message was resent, and the copy arrived")
	waitForText(t, ctx, "#resends tr:only-child", "Delivered")
	waitFor(t, ctx, `document.getElementById("message-resend").hidden`)
}

func TestMessagesOfATestKeyDoNotClaimToHaveArrived(t *testing.T) {
	ctx, receiver := newBrowserTab(t), appliancetest.NewWebhookReceiver(t)
	n := appliancetest.Start(t, appliancetest.WithWebhooks)
	n.AddEndpoint(receiver.URL + "/hooks")
	key, err := n.Admin.CreateKey(t.Context(), "acme", cluster.CreateKeyRequest{IsTest: true})
	if err != nil {
		t.Fatal(err)
	}
	n.APIKey = key.Secret
	id := n.MustSubmit(jsonObject{"channel": "webhook", "to": receiver.URL + "/hooks", "body": "{}",
		"callback_url": receiver.URL + "/callbacks"})
	n.MustSubmit(jsonObject{"channel": "webhook", "type": "build.passed", "body": "{}"})
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(n.OpsURL+"/messages"))
	logInWithRole(t, ctx, n, admin.RoleSupport)
	waitForText(t, ctx, "#results tr", "build.passed", "Simulated", "Nothing was sent")
	runActions(t, ctx, chromedp.Click("#results tr:first-child td:first-child a"))
	waitForText(t, ctx, "#message-status", "event was simulated", "status: delivered")
	waitFor(t, ctx, `!document.querySelector("#message .ok")`)
	n.WaitForStatus(id, "delivered")
	runActions(t, ctx, browsertest.Navigate(n.OpsURL+"/messages?id="+id))
	waitForText(t, ctx, "#message-status", "message was simulated")
	// The callback is real, and so fails: a test key may post only to public hosts.
	waitForText(t, ctx, "#callbacks .tag.bad", "Failed")
	checkDesktopAndPhoneLayout(t, ctx, "simulated")
}

func TestVerdicts(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	runActions(t, ctx, browsertest.Navigate(s.URL+"/"))
	evaluateJS[bool](t, ctx, `import("/assets/static/outcome.js").then((module) => {
		const at = "2027-01-01T10:00:00Z";
		const message = (status, fields) => ({
			account: "acme", channel: "webhook", to: "ep_a", accepted_at: at, status, ...fields });
		const attempt = (outcome, channel_code, n = 1) => ({ n, at, outcome, channel_code });
		Object.assign(window, {
			at, message, attempt,
			arrived: message("delivered", { attempts: [attempt("sent", "200")] }),
			gone: message("failed", { attempts: [attempt("permanent_failure", "410")] }),
			newEvent: (counts, deliveries, fields) => message("stored", { to: "", type: "a.b",
				deliveries, delivery_summary: { counts, worst: deliveries[0] }, ...fields }),
			verdict(m) {
				const o = module.outcomeOf(m);
				return [o.kind, o.label, o.response, o.detail, o.answer, o.reason,
					o.next, ...module.timelineEntries(m).map((e) => [e.title, e.detail])].join(";");
			},
		});
	}), true`)
	waitFor(t, ctx, `"verdict" in window`)
	evaluateJS[bool](t, ctx,
		`import("/assets/portal/status.js").then((m) => window.portal = m), true`)
	waitFor(t, ctx, `window.portal?.deliveryStatus(
		{...arrived, attempts: [attempt("sent", "test")]}).label === "Simulated"`)
	for _, tc := range []struct{ name, message, want string }{
		{"test key", `message("queued", {test: true})`, "^;Simulated;Nothing was sent"},
		{"captured", `message("sent", {channel: "email", attempts: [attempt("sent", "test")]})`,
			"^;Simulated.*channels.capture"},
		{"test event", `newEvent({delivered: 1}, [arrived], {test: true})`,
			"^;.*event was simulated"},
		{"test callback", `{...arrived, test: true, callback: true}`, "^ok;Delivered;200 OK"},
		{"copy arrived", `{...gone, resend: {outcome: "arrived"}}`, "^ok;Resent.*the copy arrived"},
		{"copy pending", `{...gone, resend: {outcome: "pending"}}`, "^warn.*on its way"},
		{"copy failed", `{...gone, resend: {outcome: "failed"}}`, "^bad.*A resend failed.*did not arrive"},
		{"original arrived", `{...gone, original_arrived: true}`, "^;Failed.*but the original had"},
		{"erased", `{status: "stored", channel: "email"}`, "^;Erased"},
		{"erased delivery", `newEvent({erased: 1, delivered: 1}, [{status: "stored"}, arrived])`,
			"^;1 of 2 erased"},
		{"open breaker", `message("queued", {hold_reason: "breaker_open"})`,
			"^;Pending;;Waiting for the server"},
		{"Cc deferred", `message("queued", {channel: "email", attempts: [attempt("sent", "250")],
			left_out: [{status: "queued", error: {code: "x"}}]})`, "^warn;Partly sent.*be retried"},
		{"no response", `message("queued", {attempts: [attempt("unknown"), attempt("throttled")]})`,
			"^warn;Retrying.*message may have arrived"},
		{"disabled after 502", `message("failed", {error: {code: "endpoint_disabled"}, resend_refusal: "endpoint_disabled",
			attempts: [attempt("temporary_failure", "502"), attempt("permanent_failure")]})`,
			"^bad;Missed;502.*Last attempt: 502.*once the endpoint is enabled"},
		{"delivery after 410", `{...gone, resend_refusal: "endpoint_disabled"}`, "once the endpoint is enabled"},
		{"event after 410", `newEvent({failed: 1}, [gone])`, "must be enabled first"},
		{"scheduled", `message("scheduled", {scheduled_at: at, hold_reason: "scheduled"})`,
			"will be sent on"},
		{"scheduled but held", `message("scheduled", {scheduled_at: at, hold_reason: "suspended"})`,
			"Waiting for its suspended.*not be sent before"},
		{"time of arrival", `newEvent({delivered: 2}, [arrived, arrived])`,
			"^ok.*Delivered to 2 endpoints"},
		{"dropped attempts", `message("queued", {attempts: [attempt("throttled", "429", 35)]})`,
			"35 attempts.*34 more before that"},
	} {
		got := evaluateJS[string](t, ctx, "verdict("+tc.message+")")
		if !regexp.MustCompile(tc.want).MatchString(got) {
			t.Errorf("%s: got %q, want a match of %q", tc.name, got, tc.want)
		}
	}
}
