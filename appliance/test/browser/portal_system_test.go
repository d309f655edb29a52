//go:build system

package browser

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/appliance/test/testenv/proxytest"
	"forebay/httpapi"
	"forebay/raftstate/account"
)

// TestPortalEndpointLifecycle adds, tests, repairs, disables and deletes an endpoint, on a desktop
// and on a phone.
func TestPortalEndpointLifecycle(t *testing.T) {
	for _, viewport := range []string{"desktop", "phone"} {
		t.Run(viewport, func(t *testing.T) {
			c := newPortalFixture(t, viewport)
			monitor := monitorPage(t, c.ctx, c.node.URL)
			c.runActions(browsertest.Navigate(c.createLink("")))
			c.waitForText("#empty-state", "Receive your first event")
			c.waitFor(`location.hash === "" && document.title === "Endpoints · Webhooks · Northwind" && ` +
				`document.querySelector(".top-bar img").naturalWidth > 0`)
			c.checkLayout("01-empty")
			monitor.failOnRecordedProblems(t)
			c.addEndpoint()
			// addEndpoint also tries invalid URLs, and the browser logs each rejection as an error.
			monitor.discardErrors()
			c.sendTestEventAndRotateSecret()
			c.failDeliveryThenResend()
			c.disableThenEnableEndpoint()
			// Check for browser errors before deleting the endpoint. The page polls the endpoint,
			// and a poll that races with the deletion gets a 404, which counts as an error.
			monitor.failOnRecordedProblems(t)
			c.click("#delete")
			c.click("#confirm-yes")
			c.waitForText("#empty-state")
		})
	}
}

func (c *portalFixture) fillField(selector, text string) {
	c.t.Helper()
	evaluateJS[bool](c.t, c.ctx, fmt.Sprintf(`(document.querySelector(%q).value = "", true)`, selector))
	c.runActions(chromedp.SendKeys(chromedp.CSS(selector), text))
}

func (c *portalFixture) addEndpoint() {
	c.click("#add-first")
	c.waitForText("#form-dialog")
	// The portal must reject the next two URLs, even though the node's configuration allows them
	// for endpoints that are created outside the portal.
	c.fillField("#url", "http://api.example.com"+kb.Enter)
	c.waitForText("#url-error", "must start with https://")
	c.fillField("#url", "https://127.0.0.1/"+kb.Enter)
	c.waitForText("#url-error", "is not reachable from the internet")
	c.checkLayout("02-rejected")
	c.fillField("#url", "https://api.example.com/webhooks")
	c.fillField("#description-input", "Bookkeeping")
	c.click("#selected-events")
	c.click("#save")
	c.waitForText("#form-error", "Select at least one event type")
	c.click(`[value="invoice.*"]`)
	c.click(`[value="customer.created"]`)
	c.checkLayout("03-form")
	c.click("#save")
	c.waitForText("#endpoint", "https://api.example.com/webhooks", "Bookkeeping", "No deliveries yet", "No events yet")
	c.waitFor(`document.getElementById("types").innerText === "invoice.*\ncustomer.created" && ` +
		`document.activeElement.id === "endpoint-url"`)
	c.checkLayout("04-new")
}

func (c *portalFixture) sendTestEventAndRotateSecret() {
	c.click("#test")
	c.waitForText("#test-dialog")
	c.runActions(chromedp.SendKeys("#test-type", kb.ArrowDown))
	c.waitForText("#test-example", `"type": "invoice.paid"`, `"data": {`, "in_4711")
	c.click("#test-send")
	c.waitForText("#test-result", "Test event delivered", "200 OK", `{"received":true}`)
	c.checkLayout("05-tested")
	c.runActions(chromedp.KeyEvent(kb.Escape))
	c.waitFor(`document.activeElement.id === "test" && !/whsec_\w/.test(document.body.textContent)`)

	evaluateJS[bool](c.t, c.ctx, `(navigator.clipboard.writeText = async (text) => { window.copied = text; }, true)`)
	c.click("#secret-copy")
	c.waitFor(`window.copied?.startsWith("whsec_") === true`)
	secret, testEvent := evaluateJS[string](c.t, c.ctx, `copied`), c.waitForRequests(1)
	hasEventShape := strings.HasPrefix(testEvent.body, `{"type":"invoice.paid","timestamp":"`) &&
		strings.HasSuffix(testEvent.body, `Z","data":`+eventCatalog[1].Example+"}")
	verifier, err := standardwebhooks.NewWebhook(secret)
	if err != nil || verifier.Verify([]byte(testEvent.body), testEvent.header) != nil || !hasEventShape {
		c.t.Errorf("got test event %+v, want the catalog's example signed with the copied secret (error: %v)",
			testEvent, err)
	}
	c.click("#secret-show")
	c.waitForText("#secret", secret)
	c.click("#secret-rotate")
	c.waitForText("#confirm-dialog", "24 hours")
	c.checkLayout("06-confirm")
	c.click("#confirm-yes")
	c.waitForText("#secret-note", "The previous secret remains valid")
	c.waitFor(fmt.Sprintf(`!document.body.textContent.includes(%q)`, secret))
	for language, installCommand := range map[string]string{
		"Node.js": "npm install", "Python": "pip install", "Go": "go get", "Ruby": "gem install",
	} {
		c.click(`[value="` + language + `"]`)
		c.click("#code-copy")
		c.waitFor(`/event(\.|\[")type/i.test(copied)`)
		c.waitFor(`copied.includes("` + installCommand + `") && copied === document.getElementById("code").textContent`)
	}
}

func (c *portalFixture) failDeliveryThenResend() {
	c.submitEvent("customer.deleted") // the endpoint does not subscribe to this type
	c.submitEvent("customer.created")
	c.waitForRequests(2)
	c.setResponseStatus(http.StatusServiceUnavailable)
	pendingID := c.submitEvent("invoice.paid")
	c.click("#endpoint .back")
	// If the attempt is still in flight, the failure appears after the page's next poll.
	c.waitForText("#endpoints", "Failing", "Since ", "503 Service Unavailable")
	c.checkLayout("07-list-failing")
	c.click("#endpoints a")
	c.waitForText("#problem", "have been failing since", "503 Service Unavailable", "no healthy upstream")
	c.waitForText("#deliveries tr", "invoice.paid", "Retrying", "Next attempt in")
	c.checkLayout("08-failing")
	c.click("#deliveries button")
	c.waitForText("#delivery-dialog", "503 Service Unavailable", "Next attempt", "webhook-id: "+pendingID,
		`"total": 12.50`, "<b>Tea</b>, green")
	c.checkLayout("09-delivery")
	c.click("#delivery-dialog [data-close]")
	c.click("#test")
	c.click("#test-send")
	c.waitForText("#test-result", "Test event failed", "503")
	c.checkLayout("10-test-failed")
	c.click("#test-dialog [data-close]")

	c.setResponseStatus(http.StatusOK)
	c.click("#problem-resend")
	c.click("#resend-submit")
	if id := c.waitForRequests(3).header.Get("webhook-id"); id != pendingID {
		c.t.Errorf("got webhook-id %s, want the pending event %s", id, pendingID)
	}
	c.triggerRefresh()
	c.waitForText("#deliveries tr:nth-child(2)", "Delivered", "2 attempts") // after the test
	c.waitForText("#state", "Healthy")
	c.click("#deliveries tr:nth-child(2) button")
	c.click("#delivery-resend")
	c.click("#confirm-yes")
	if id := c.waitForRequests(4).header.Get("webhook-id"); id != pendingID {
		c.t.Errorf("got webhook-id %s, want the resent event %s", id, pendingID)
	}
}

func (c *portalFixture) disableThenEnableEndpoint() {
	c.click("#toggle")
	c.click("#confirm-yes")
	c.waitForText("#problem", "is disabled")
	missedEventID := c.submitEvent("invoice.overdue")
	c.triggerRefresh()
	c.waitForText("#deliveries tr", "invoice.overdue", "Missed")
	c.checkLayout("11-disabled")
	c.click("#edit")
	c.waitForText("#form-dialog")
	c.fillField("#url", "https://new.example.com/in"+kb.Enter)
	c.waitForText("#endpoint-url", "https://new.example.com/in")
	c.click("#problem-resend")
	c.waitForText("#resend-dialog")
	c.checkLayout("12-resend")
	c.click("#resend-submit")
	c.waitForText("#toast", "1 event resent")
	if id := c.waitForRequests(5).header.Get("webhook-id"); id != missedEventID {
		c.t.Errorf("got webhook-id %s, want the missed event %s", id, missedEventID)
	}
	c.runActions(browsertest.Load(chromedp.Reload())) // the API key must survive a reload
	c.waitForText("#deliveries tr", "invoice.overdue", "resend", "Delivered")
	c.waitForText("#types", "invoice.*", "customer.created")
	c.checkLayout("13-recovered")
}

// TestPortalIsUsableByKeyboardWithManyDeliveries uses the portal under difficult conditions. Texts
// are long, there are thousands of deliveries, the brand color is unreadable on white, and no event
// types are configured. Most steps use only the keyboard.
func TestPortalIsUsableByKeyboardWithManyDeliveries(t *testing.T) {
	c := newPortalFixture(t, "desktop", func(cfg *config.Config) {
		cfg.Portal.Color, cfg.Portal.EventTypes = "#ffd60a", nil
		cfg.RateLimiting.Window = account.Duration(time.Second)
	})
	addEndpoint := func(fields map[string]any) string {
		// Endpoints are listed by creation time, and their order within one millisecond is random.
		defer time.Sleep(time.Millisecond)
		return appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](c.node, "POST", "", fields).ID
	}
	longEndpointID := addEndpoint(
		map[string]any{"url": "https://integrations-gateway-eu-central.example.com/v2/tenants/" +
			strings.Repeat("8f14e45fceea167a", 9) + "?token=abc",
			"description": strings.Repeat("Feeds the warehouse. ", 9),
			"types":       []string{"order.*", "a." + strings.Repeat("very_long", 9), "b.c", "d.e", "f.g"}})
	addEndpoint(map[string]any{
		"url": "https://crm.example.com/hooks", "description": "Sales",
		"types": []string{"customer.created", "customer.deleted"},
	})
	appliancetest.MustCallEndpointsAPI[any](c.node, "POST", "/"+longEndpointID+"/disable", nil)
	c.submitEvent("customer.created")
	var batch strings.Builder
	for i := range 5000 {
		fmt.Fprintf(&batch, `{"channel":"webhook","type":"order.n%d","payload":{}}`+"\n", i)
	}
	if status, text := c.node.Request("POST", "/v1/messages/batch", batch.String(), "Content-Type",
		"application/x-ndjson", "Accept", "*/*"); status >= 300 {
		t.Fatalf("submit events: %d %s", status, text)
	}
	appliancetest.WaitUntilDrained(t, c.node.Admin)
	c.waitForRequests(1)
	checkBothViewports := func(name string) {
		for _, c.viewport = range []string{"phone", "desktop"} {
			c.checkLayout(name)
		}
	}
	keys := func(wantFocus string, keys ...string) {
		t.Helper()
		for _, key := range keys {
			c.runActions(chromedp.KeyEvent(key))
		}
		c.waitFor(`document.activeElement.matches("` + wantFocus + `")`)
	}

	c.runActions(browsertest.Navigate(c.createLink("")))
	c.waitForText("#endpoints", "Disabled", "2 more", "Last delivery")
	checkBothViewports("14-list-long")
	c.runAxe("endpoint list")
	keys("#url", kb.Tab, kb.Enter)
	c.runAxe("endpoint form")
	keys("#types-input", "https://inside.example.com/", kb.Tab, kb.Tab, kb.ArrowRight, kb.Tab)
	keys("#endpoint-url", "order.n1, refund.*", kb.Enter)
	c.waitForText("#types", "order.n1", "refund.*")
	keys("#test-type", kb.Tab, kb.Tab, kb.Enter)
	keys("#test-send", kb.Tab, kb.Tab, kb.Tab, kb.Enter)
	// The endpoint's host name resolves to a loopback address. The platform's own URLs may use such
	// an address, but a customer's endpoint may not.
	c.waitForText("#test-result", "Not a public address")
	keys("#test", kb.Escape)
	evaluateJS[bool](t, c.ctx, `(history.back(), true)`)
	c.waitFor(`document.activeElement.id === "overview-title"`)
	keys("#endpoint-url", kb.Tab, kb.Tab, kb.Enter)
	c.waitForText("#deliveries tr", "order.n4999")
	c.click("#older")
	c.waitForText("#deliveries tr", "order.n4984")
	c.waitForText("#page-number", "Page 2")
	checkBothViewports("15-thousands")
	c.runAxe("endpoint view")
	c.click("#newer")
	c.waitForText("#deliveries tr", "order.n4999")
	evaluateJS[bool](t, c.ctx, `(document.getElementById("resend").focus(), true)`)
	keys("#filter-type-text", kb.Tab, kb.Tab, "order.n0")
	c.waitForText("#deliveries tr", "order.n0")
	keys("#delivery-dialog *", kb.Tab, kb.Tab, kb.Enter)
	c.waitForText("#request-headers", "order.n0")
	c.runAxe("delivery details")

	// Switch to the basic plan, which allows a burst of only 20 messages. The bulk resend must then
	// wait whenever it hits the rate limit, and keep going until the user stops it.
	if _, err := c.node.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Plan: new("basic")}); err != nil {
		t.Fatal(err)
	}
	keys("#deliveries button", kb.Escape)
	c.click("#resend")
	c.click("#resend-submit")
	c.waitFor(`parseInt(document.getElementById("resend-progress").textContent) > 25`)
	c.click("#resend-dialog [data-close]")
	c.waitForText("#toast", "Stopped.", "events resent")
}

// TestPortalReportsConnectionAndSessionProblems checks what the portal tells the user about a slow
// API, a lost connection, an expired link and a suspended account. The portal is served through a
// proxy with a path prefix.
func TestPortalReportsConnectionAndSessionProblems(t *testing.T) {
	c := newPortalFixture(t, "phone")
	c.node.AddEndpoint("https://api.example.com/webhooks")
	var apiStallMu sync.RWMutex // API requests block while the write lock is held
	var disconnected atomic.Bool
	target, _ := url.Parse(c.node.URL)
	reverseProxy := proxytest.NewReverseProxy(target)
	reverseProxy.Transport = c.node.Client.Transport
	proxy := httptest.NewServer(http.StripPrefix("/below",
		http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if strings.HasPrefix(r.URL.Path, "/v1/") {
				apiStallMu.RLock()
				defer apiStallMu.RUnlock()
			}
			if disconnected.Load() {
				panic(http.ErrAbortHandler)
			}
			reverseProxy.ServeHTTP(w, r)
		})))
	t.Cleanup(proxy.Close)
	openNewLink := func(body string) {
		link := strings.Replace(c.createLink(body), c.node.URL, proxy.URL+"/below", 1)
		c.runActions(browsertest.Load(chromedp.Evaluate[chromedp.Void](fmt.Sprintf(`location.href = %q`, link))))
	}
	c.runActions(browsertest.Navigate(proxy.URL + "/below/portal/"))
	c.waitForText("#session-ended", "An access link is required", "Northwind")
	func() {
		apiStallMu.Lock()
		defer apiStallMu.Unlock()
		openNewLink("")
		c.waitForText("#loading")
		c.checkLayout("16-slow")
	}()
	c.waitForText("#endpoints", "No deliveries yet")
	disconnected.Store(true)
	c.triggerRefresh()
	c.waitForText("#refresh-error", "Retrying automatically")
	c.waitFor(`!document.querySelector("#endpoints li")`)
	c.checkLayout("17-disconnected")
	disconnected.Store(false)
	c.waitFor(`document.getElementById("refresh-error").hidden`)

	// Change only the URL fragment. This is what happens when a site that embeds the portal points
	// its iframe at a new portal link.
	openNewLink(`{"ttl_seconds":1}`)
	c.waitForText("#session-ended", "This link has expired")
	c.checkLayout("18-expired")
	c.runActions(browsertest.Navigate(c.createLink("")))
	c.waitForText("#endpoints")
	if _, err := c.node.Admin.PatchAccount(t.Context(), "acme",
		account.FieldChanges{Suspended: new(true)}); err != nil {
		t.Fatal(err)
	}
	c.triggerRefresh()
	c.waitForText("#session-ended", "Your account is suspended")
}

// A customer rotates an endpoint's secret, a proxy loses the response, and the customer retries.
// The secret that the customer's server uses must stay valid. A rotation after the retry must count
// as a new change.
func TestPortalRotatesSecretOnceWhenRequestIsRetried(t *testing.T) {
	c := newPortalFixture(t, "desktop")
	id, receiverSecret := c.node.AddEndpoint("https://api.example.com/webhooks")
	target, _ := url.Parse(c.node.URL)
	reverseProxy := proxytest.NewReverseProxy(target)
	reverseProxy.Transport = c.node.Client.Transport
	var rotationCount atomic.Int32
	reverseProxy.ModifyResponse = func(r *http.Response) error {
		if strings.HasSuffix(r.Request.URL.Path, "/rotate") && rotationCount.Add(1) == 1 {
			r.StatusCode = http.StatusBadGateway
		}
		return nil
	}
	proxy := httptest.NewServer(reverseProxy)
	t.Cleanup(proxy.Close)
	c.runActions(browsertest.Navigate(strings.Replace(c.createLink(""), c.node.URL, proxy.URL, 1)))
	c.click("#endpoints a")
	for i, wantReceiverSecret := range []bool{true, true, false} {
		c.click("#secret-rotate")
		c.click("#confirm-yes")
		appliancetest.Eventually(t, time.Minute, "the rotation is requested", func() bool {
			return int(rotationCount.Load()) > i
		})
		c.waitFor(`!document.getElementById("secret-rotate").hasAttribute("aria-busy")`)
		if text := c.node.MustGet("/v1/endpoints/" + id + "/secret"); strings.Contains(text,
			receiverSecret) != wantReceiverSecret {
			t.Errorf("after %d clicks: got %s; the first secret is %s", i+1, text, receiverSecret)
		}
	}
}

func TestPortalShowsSecretAsTextWithSignatureHeaders(t *testing.T) {
	c := newPortalFixture(t, "desktop", func(cfg *config.Config) {
		cfg.Channels.Webhook.SignatureHeaders = map[string]string{"X-Sig": "{{.HMAC .Body | hex}}"}
	})
	id := appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](c.node, "POST", "",
		map[string]any{"url": "https://example.com/", "secret_text": strings.Repeat("k", 65)}).ID
	c.runActions(browsertest.Navigate(c.createLink("")))
	c.click("#endpoints a")
	c.click("#secret-show")
	c.waitForText("#secret-text-note", "cannot be shown as text")
	c.click("#secret-rotate")
	c.waitForText("dialog[open]", "right away")
	c.click("#confirm-yes")
	c.waitForText("#secret-text-note", "only the new secret")
	text := appliancetest.MustCallEndpointsAPI[httpapi.EndpointSecretView](c.node, "GET",
		"/"+id+"/secret", nil).SecretText
	c.waitForText("#secret-text", text)
	c.checkLayout("secret-text")
	c.click("#secret-show")
	c.waitFor(fmt.Sprintf(`!document.body.textContent.includes(%q)`, text))
	evaluateJS[bool](c.t, c.ctx,
		`(navigator.clipboard.writeText = async (text) => { window.copied = text; }, true)`)
	c.click("#secret-text-copy")
	c.waitFor(fmt.Sprintf(`window.copied === %q`, text))
}

func TestPortalResendsOnlyEventsInChosenTimeRange(t *testing.T) {
	c := newPortalFixture(t, "phone")
	id, _ := c.node.AddEndpoint("https://api.example.com/webhooks")
	appliancetest.MustCallEndpointsAPI[any](c.node, "POST", "/"+id+"/disable", nil)
	c.submitEvent("invoice.paid")
	c.runActions(browsertest.Navigate(c.createLink("")))
	c.click("#endpoints a")
	c.waitForText("#deliveries tr", "invoice.paid", "Missed")
	for _, period := range []struct{ until, selector, want string }{
		{"2019-01-01T00:00", "#resend-error", "must be after its start"},
		{"2021-01-01T00:00", "#toast", "no failed events to resend"},
		{"", "#toast", "1 event resent"},
	} {
		if !evaluateJS[bool](t, c.ctx, `document.getElementById("resend-dialog").open`) {
			c.click("#resend")
		}
		evaluateJS[bool](t, c.ctx, fmt.Sprintf(`(() => {
			for (const [name, value] of [["period", ""], ["since", "2020-01-01T00:00"], ["until", %q]]) {
				const field = document.getElementById("resend-" + name);
				field.value = value;
				field.dispatchEvent(new Event("change"));
			}
			return true;
		})()`, period.until))
		c.checkLayout("19-resend-period")
		c.click("#resend-submit")
		c.waitForText(period.selector, period.want)
	}
}

// TestOnlyAllowedSitesCanEmbedPortal checks that browsers load the portal in an iframe only on the
// sites in portal.frame_ancestors.
func TestOnlyAllowedSitesCanEmbedPortal(t *testing.T) {
	startEmbeddingSite := func() string {
		s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			io.WriteString(w, `<!doctype html><iframe onload="document.title = 'loaded'" src="`+
				r.URL.Query().Get("link")+`"></iframe>`)
		}))
		t.Cleanup(s.Close)
		return s.URL
	}
	allowedSite, otherSite := startEmbeddingSite(), startEmbeddingSite()
	c := newPortalFixture(t, "desktop", func(cfg *config.Config) { cfg.Portal.FrameAncestors = []string{allowedSite} })
	const listRequestsMetric = `forebay_http_requests_total{code="200",route="GET /v1/endpoints"}`
	c.runActions(browsertest.Navigate(otherSite + "?link=" + url.QueryEscape(c.createLink(""))))
	c.waitFor(`document.title === "loaded"`)
	if c.node.Metric(`forebay_http_requests_total{code="200",route="GET /portal/{file}"}`) > 1 {
		t.Error("the portal loaded its assets in a site that is not in portal.frame_ancestors")
	}
	c.runActions(browsertest.Navigate(allowedSite + "?link=" + url.QueryEscape(c.createLink(""))))
	appliancetest.Eventually(t, time.Minute, "the portal requests the endpoints", func() bool {
		return c.node.Metric(listRequestsMetric) > 0
	})
}

func TestPortalFiltersAndFindsDeliveries(t *testing.T) {
	c := newPortalFixture(t, "desktop")
	id, _ := c.node.AddEndpoint("https://api.example.com/webhooks")
	deliver := func(eventType, status string) (webhookID, deliveryID string) {
		webhookID = c.submitEvent(eventType)
		c.node.WaitForStatus(webhookID, "stored")
		var event httpapi.MessageView
		err := json.Unmarshal([]byte(c.node.MustGet("/v1/messages/"+webhookID)), &event)
		if err != nil {
			t.Fatal(err)
		}
		deliveryID = event.Deliveries[0].ID.String()
		c.node.WaitForStatus(deliveryID, status)
		return webhookID, deliveryID
	}
	webhookID, paid := deliver("invoice.paid", "delivered")
	_, unlisted := deliver("not.in_catalog", "delivered")
	c.setResponseStatus(http.StatusServiceUnavailable)
	expired := c.node.MustSubmit(map[string]any{
		"channel": "webhook", "to": id, "type": "invoice.paid", "body": "{}", "ttl_seconds": 1})
	c.node.WaitForStatus(expired, "expired")
	appliancetest.MustCallEndpointsAPI[any](c.node, "POST", "/"+id+"/disable", nil)
	failed := []string{expired} // newest first, and more than one response holds
	for range 32 {
		_, deliveryID := deliver("invoice.overdue", "failed")
		failed = slices.Insert(failed, 0, deliveryID)
	}
	c.setResponseStatus(http.StatusOK)
	appliancetest.MustCallEndpointsAPI[any](c.node, "POST", "/"+id+"/enable", nil)

	c.runActions(browsertest.Navigate(c.createLink("")))
	c.click("#endpoints a")
	c.waitForText("#filters")
	c.setField("#filter-status", "delivered")
	c.waitForDeliveries(unlisted, paid)
	c.setField("#filter-type", "not.in_catalog")
	c.waitForDeliveries(unlisted)
	c.setField("#filter-status", "failed")
	c.waitForText("#no-deliveries", "No deliveries match")
	c.checkEveryAppearance("20-no-matches")
	c.setField("#filter-type", "")
	for page := range slices.Chunk(failed, 15) {
		c.waitForDeliveries(page...)
		c.click("#older")
	}
	c.checkEveryAppearance("21-filtered")

	// A search by ID ignores the other filters. A webhook-id also finds the event's resends.
	c.setField("#filter-id", " "+strings.ToUpper(webhookID))
	c.waitForDeliveries(paid)
	c.click("#deliveries button")
	c.waitForText("#delivery-dialog", webhookID, paid)
	c.checkEveryAppearance("22-delivery")
	c.click("#delivery-resend")
	c.click("#confirm-yes")
	c.waitForText("#deliveries tr", "resend", "Delivered")
	c.waitForText("#deliveries tr:nth-child(2):last-child", "invoice.paid")
	c.checkEveryAppearance("23-search")
	c.setField("#filter-id", paid)
	c.waitForDeliveries(paid)
	private := c.node.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
	for text, want := range map[string]string{
		private: "no delivery with this ID", "../secret": "complete",
	} {
		c.setField("#filter-id", text)
		c.waitForText("#no-deliveries", want)
	}
	c.click("#filter-clear")
	c.waitForText("#deliveries", "Delivered", "Missed")
}

func TestPortalShowsEventCatalog(t *testing.T) {
	c := newPortalFixture(t, "desktop")
	c.node.AddEndpoint("https://api.example.com/webhooks")
	monitor := monitorPage(t, c.ctx, c.node.URL)
	c.runActions(browsertest.Navigate(c.createLink("")))
	c.waitForText("#endpoints", "No deliveries yet")
	c.checkEveryAppearance("24-overview")
	c.click("#catalog-link")
	c.waitFor(`document.activeElement.id === "event-catalog-title"`)
	c.runActions(browsertest.Load(chromedp.Reload()))
	for _, eventType := range eventCatalog {
		c.waitForText("#event-groups", eventType.Name, eventType.Description)
	}
	c.click("#event-groups summary")
	c.waitForText(".example", `"type": "invoice.paid"`, `"timestamp": "`, `"data": {`, "in_4711")
	c.checkEveryAppearance("25-catalog")
	monitor.failOnRecordedProblems(t)
}

func TestPortalManagesCustomHeaders(t *testing.T) {
	c := newPortalFixture(t, "desktop")
	const nameField = ".header-row:last-child input"
	const valueField = nameField + " + input"
	requestCount := 0
	saveAndCheckHeaders := func(want string) {
		t.Helper()
		c.click("#save")
		c.waitFor(`!document.querySelector(".header-row")`)
		c.submitEvent("invoice.paid")
		requestCount++
		h := c.waitForRequests(requestCount).header
		if got := h.Get("Authorization") + "," + h.Get("X-Team"); got != want {
			t.Errorf("the receiver got the header values %q, want %q", got, want)
		}
	}
	c.runActions(browsertest.Navigate(c.createLink("")))
	c.click("#add-first")
	c.click("#header-add")
	c.setField("#url", "https://api.example.com/webhooks")
	c.setField(nameField, "Authorization")
	c.setField(valueField, "Bearer hush")
	c.click("#header-add")
	c.setField(valueField, "billing")
	for name, want := range map[string]string{
		"authorization": "listed twice", "a b": "only letters", "X-Real-IP": "X-Real-IP is not",
	} {
		c.setField(nameField, name)
		c.click("#save")
		c.waitForText("#headers-error", want)
	}
	c.setField(nameField, "X-Team")
	c.checkEveryAppearance("26-headers-new")
	saveAndCheckHeaders("Bearer hush,billing")
	c.waitForText("#header-names", "Authorization", "X-Team")
	c.checkEveryAppearance("27-headers-saved")

	c.click("#edit")
	c.click(".header-row:last-child button")
	saveAndCheckHeaders("Bearer hush,")
	c.waitFor(`document.getElementById("header-names").innerText === "Authorization"`)

	c.click("#edit")
	c.waitForText("#form-dialog")
	c.setField("#url", "https://new.example.com/webhooks")
	c.click("#save")
	c.waitForText("#form-dialog", "never sent to a new URL", "Enter a value for Authorization")
	c.checkEveryAppearance("28-headers-new-url")
	c.setField(valueField, "Bearer new")
	saveAndCheckHeaders("Bearer new,")
	c.waitForText("#endpoint-url", "new.example.com")

	id := evaluateJS[string](t, c.ctx, `new URLSearchParams(location.search).get("endpoint")`)
	appliancetest.MustCallEndpointsAPI[any](c.node, "PATCH", "/"+id,
		map[string]any{"headers": map[string]string{"X-Team": "platform"}})
	c.triggerRefresh()
	c.waitForText("#header-names", "X-Team")
	c.click("#edit")
	c.waitForText("#form-dialog", "managed by Northwind", "add a new endpoint")
	c.checkEveryAppearance("29-headers-locked")
	saveAndCheckHeaders("Bearer new,platform")
}

func TestPortalShowsWhenADeliveryIsScheduled(t *testing.T) {
	c := newPortalFixture(t, "desktop")
	appliancetest.MustCallEndpointsAPI[any](c.node, http.MethodPost, "",
		map[string]any{"url": "https://api.example.com/webhooks"})
	c.node.MustSubmit(map[string]any{"channel": "webhook", "type": "invoice.overdue", "body": "{}",
		"send_at": time.Now().Add(time.Hour)})
	c.runActions(browsertest.Navigate(c.createLink("")))
	c.click("#endpoints a")
	c.click("#deliveries button")
	c.waitForText("#timeline li:nth-child(2):last-child", "Scheduled to be sent")
	c.waitForText("#request-body", "hidden until the scheduled time")
	c.checkLayout("scheduled")
}

func TestPortalNamesADeliveryWithoutTypeByItsID(t *testing.T) {
	c := newPortalFixture(t, "desktop")
	endpoint := appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](c.node, http.MethodPost, "",
		map[string]any{"url": "https://api.example.com/webhooks"})
	id := c.node.MustSubmit(map[string]any{"channel": "webhook", "to": endpoint.ID, "body": "{}"})
	c.runActions(browsertest.Navigate(c.createLink("")))
	c.click("#endpoints a")
	c.waitForText("#deliveries button", "Webhook …"+id[len(id)-8:])
}
