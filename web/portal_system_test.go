//go:build system

package web_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/httpapi"
	"forebay/raftstate/account"
)

// TestCustomer does all that the page is for, on both sizes of screen.
func TestCustomer(t *testing.T) {
	for _, size := range []string{"desktop", "phone"} {
		t.Run(size, func(t *testing.T) {
			c := newCustomer(t, size)
			witness := watchPage(t, c.ctx, c.node.URL)
			c.do(chromedp.Navigate(c.link("")))
			c.sees("#none", "Receive your first event")
			c.holds(`location.hash === "" && document.title === "Endpoints · Webhooks · Northwind" && document.querySelector(".bar img").naturalWidth > 0`)
			c.picture("01-empty")
			witness.check(t)
			c.addsAnEndpoint()
			witness.forgive() // the addresses that were refused
			c.testsAndVerifies()
			c.mendsAndResends()
			c.switchesOffAndOn()
			witness.check(t) // not later: the page may ask for the endpoint just as it is deleted
			c.click("#delete")
			c.click("#sure-yes")
			c.sees("#none")
		})
	}
}

func (c *customer) types(selector, text string) {
	c.t.Helper()
	value[bool](c.t, c.ctx, fmt.Sprintf(`(document.querySelector(%q).value = "", true)`, selector))
	c.do(chromedp.SendKeys(chromedp.CSS(selector), text))
}

func (c *customer) addsAnEndpoint() {
	c.click("#add-first")
	c.sees("#form-dialog")
	// The platform itself may use both of these.
	c.types("#url", "http://api.example.com"+kb.Enter)
	c.sees("#url-wrong", "must begin with https://")
	c.types("#url", "https://127.0.0.1/"+kb.Enter)
	c.sees("#url-wrong", "cannot be reached from the internet")
	c.picture("02-refused")
	c.types("#url", "https://api.example.com/webhooks")
	c.types("#about", "Bookkeeping")
	c.click("#some")
	c.click("#save")
	c.sees("#form-wrong", "Choose at least one event")
	c.click(`[value="invoice.*"]`)
	c.click(`[value="customer.created"]`)
	c.picture("03-form")
	c.click("#save")
	c.sees("#endpoint", "https://api.example.com/webhooks", "Bookkeeping", "Active", "No events yet")
	c.holds(`document.getElementById("types").innerText === "invoice.*\ncustomer.created" && document.activeElement.id === "address"`)
	c.picture("04-new")
}

func (c *customer) testsAndVerifies() {
	c.click("#test")
	c.sees("#test-dialog")
	c.do(chromedp.SendKeys("#test-type", kb.ArrowDown))
	c.sees("#test-example", "in_4711")
	c.click("#test-send")
	c.sees("#test-result", "Your server has received it", "200 OK", `{"received":true}`)
	c.picture("05-tested")
	c.do(chromedp.KeyEvent(kb.Escape))
	c.holds(`document.activeElement.id === "test" && !/whsec_\w/.test(document.body.textContent)`)

	value[bool](c.t, c.ctx, `(navigator.clipboard.writeText = async (text) => { window.copied = text; }, true)`)
	c.click("#secret-copy")
	c.holds(`window.copied?.startsWith("whsec_") === true`)
	secret, test := value[string](c.t, c.ctx, `copied`), c.received(1)
	hook, err := standardwebhooks.NewWebhook(secret)
	if err != nil || hook.Verify([]byte(test.body), test.head) != nil || test.body != catalogue[1].Example {
		c.t.Errorf("the test event is %+v, and must be the example, signed with the secret from the page (%v)", test, err)
	}
	c.click("#secret-show")
	c.sees("#secret", secret)
	c.click("#secret-rotate")
	c.sees("#sure-dialog", "24 hours")
	c.picture("06-question")
	c.click("#sure-yes")
	c.sees("#secret-note", "The old secret works, too")
	c.holds(fmt.Sprintf(`!document.body.textContent.includes(%q)`, secret))
	for language, install := range map[string]string{"Node.js": "npm install", "Python": "pip install", "Go": "go get", "Ruby": "gem install"} {
		c.click(`[value="` + language + `"]`)
		c.click("#code-copy")
		c.holds(`copied.includes("` + install + `") && copied === document.getElementById("code").textContent`)
	}
}

func (c *customer) mendsAndResends() {
	c.event("customer.deleted") // which was not chosen
	c.event("customer.created")
	c.received(2)
	c.answer(http.StatusServiceUnavailable)
	waits := c.event("invoice.paid")
	c.click(".back")
	c.sees("#endpoints", "Failing", "Since ", "503 Service Unavailable") // by itself, if the attempt is not over yet
	c.picture("07-list-failing")
	c.click("#endpoints a")
	c.sees("#problem", "have been failing since", "503 Service Unavailable", "no healthy upstream")
	c.sees("#deliveries tr", "invoice.paid", "Retrying", "Next try in")
	c.picture("08-failing")
	c.click("#deliveries button")
	c.sees("#delivery-dialog", "503 Service Unavailable", "Next try", "webhook-id: "+waits, `"total": 12.50`, "<b>Tea</b>, green")
	c.picture("09-delivery")
	c.click("#delivery-dialog [data-close]")
	c.click("#test")
	c.click("#test-send")
	c.sees("#test-result", "The test has failed", "503")
	c.picture("10-test-failed")
	c.click("#test-dialog [data-close]")

	c.answer(http.StatusOK)
	c.click("#problem-resend")
	c.click("#resend-go")
	if id := c.received(3).head.Get("webhook-id"); id != waits {
		c.t.Errorf("the server got %s, want %s, which has waited", id, waits)
	}
	c.comesBack()
	c.sees("#deliveries tr", "Delivered", "2 attempts")
	c.sees("#state", "Active")
	c.click("#deliveries button")
	c.click("#delivery-resend")
	if id := c.received(4).head.Get("webhook-id"); id != waits {
		c.t.Errorf("the server got %s, want %s once more", id, waits)
	}
}

func (c *customer) switchesOffAndOn() {
	c.click("#switch")
	c.click("#sure-yes")
	c.sees("#problem", "switched off")
	missed := c.event("invoice.overdue")
	c.comesBack()
	c.sees("#deliveries tr", "invoice.overdue", "Missed")
	c.picture("11-off")
	c.click("#edit")
	c.sees("#form-dialog")
	c.types("#url", "https://new.example.com/in"+kb.Enter)
	c.sees("#address", "https://new.example.com/in")
	c.click("#problem-resend")
	c.sees("#resend-dialog")
	c.picture("12-resend")
	c.click("#resend-go")
	c.sees("#toast", "1 event is sent again")
	if id := c.received(5).head.Get("webhook-id"); id != missed {
		c.t.Errorf("the server got %s, want %s, which it has missed", id, missed)
	}
	c.do(chromedp.Reload()) // the key is still there
	c.sees("#deliveries tr", "invoice.overdue", "resent", "Delivered")
	c.sees("#types", "invoice.*", "customer.created")
	c.picture("13-mended")
}

// TestCustomerWithMuch has long texts and thousands of deliveries, a colour that can't be read on
// white, no catalogue, and no mouse.
func TestCustomerWithMuch(t *testing.T) {
	c := newCustomer(t, "desktop", func(cfg *config.Config) {
		cfg.Portal.Color, cfg.Portal.EventTypes = "#ffd60a", nil
		cfg.RateLimiting.Window = account.Duration(time.Second)
	})
	add := func(fields map[string]any) string {
		// The page lists endpoints by age, and those of the same millisecond in random order.
		defer time.Sleep(time.Millisecond)
		return appliancetest.EndpointRequest[httpapi.EndpointView](c.node, "POST", "", fields).ID
	}
	long := add(map[string]any{"url": "https://integrations-gateway-eu-central.example.com/v2/tenants/" + strings.Repeat("8f14e45fceea167a", 9) + "?token=abc",
		"description": strings.Repeat("Feeds the warehouse. ", 9), "types": []string{"order.*", "a." + strings.Repeat("very_long", 9), "b.c", "d.e", "f.g"}})
	add(map[string]any{"url": "https://crm.example.com/hooks", "description": "Sales", "types": []string{"customer.created", "customer.deleted"}})
	appliancetest.EndpointRequest[any](c.node, "POST", "/"+long+"/disable", nil)
	c.event("customer.created")
	var batch strings.Builder
	for i := range 5000 {
		fmt.Fprintf(&batch, `{"channel":"webhook","type":"order.n%d","payload":{}}`+"\n", i)
	}
	if status, text := c.node.Request("POST", "/v1/messages/batch", batch.String(), "Content-Type", "application/x-ndjson", "Accept", "*/*"); status >= 300 {
		t.Fatalf("send the events: %d %s", status, text)
	}
	appliancetest.WaitUntilDrained(t, c.node.Admin)
	c.received(1)
	both := func(name string) {
		for _, c.size = range []string{"phone", "desktop"} {
			c.picture(name)
		}
	}
	keys := func(focused string, keys ...string) {
		t.Helper()
		for _, key := range keys {
			c.do(chromedp.KeyEvent(key))
		}
		c.holds(`document.activeElement.matches("` + focused + `")`)
	}
	source := axe(t)
	audited := func(view string) {
		t.Helper()
		value[bool](t, c.ctx, source+"\n;window.found = null; axe.run().then((r) => { found = r.violations.map((v) => v.id + ': ' + v.nodes[0].target); }); true")
		c.holds(`found !== null`)
		for _, breach := range value[[]string](t, c.ctx, `found`) {
			t.Errorf("%s: axe-core finds %s", view, breach)
		}
	}

	c.do(chromedp.Navigate(c.link("")))
	c.sees("#endpoints", "Switched off", "2 more", "Last delivery")
	both("14-list-long")
	audited("the list")
	keys("#url", kb.Tab, kb.Enter)
	audited("the form")
	keys("#typed", "https://inside.example.com/", kb.Tab, kb.Tab, kb.ArrowRight, kb.Tab)
	keys("#address", "order.n1, refund.*", kb.Enter)
	c.sees("#types", "order.n1", "refund.*")
	keys("#test-type", kb.Tab, kb.Tab, kb.Enter)
	keys("#test-send", kb.Tab, kb.Tab, kb.Enter)
	c.sees("#test-result", "Not a public address") // the name leads to where only the platform's own addresses may
	keys("#test", kb.Escape)
	value[bool](t, c.ctx, `(history.back(), true)`)
	c.holds(`document.activeElement.id === "overview-title"`)
	keys("#address", kb.Tab, kb.Tab, kb.Enter)
	c.sees("#deliveries tr", "order.n4999")
	c.click("#older")
	c.sees("#deliveries tr", "order.n4984")
	c.sees("#page", "Page 2")
	both("15-thousands")
	audited("an endpoint")
	c.click("#newer")
	c.sees("#deliveries tr", "order.n4999")
	value[bool](t, c.ctx, `(document.getElementById("resend").focus(), true)`)
	keys("#delivery-dialog *", kb.Tab, kb.Enter)
	c.sees("#request-head", "order.n4999")
	audited("a delivery")

	// This plan lets 20 go at once: the page waits, and goes on until it is stopped.
	if _, err := c.node.Admin.PatchAccount(t.Context(), "acme", account.Changes{Plan: new("basic")}); err != nil {
		t.Fatal(err)
	}
	keys("#deliveries button", kb.Escape)
	c.click("#resend")
	c.click("#resend-go")
	c.holds(`parseInt(document.getElementById("resend-progress").textContent) > 25`)
	c.click("#resend-dialog [data-close]")
	c.sees("#toast", "Stopped.", "events are sent again")
}

// TestCustomerOnABadLine: the page says when it waits, when it has no connection, and when its link
// has ended. It is below a path of a proxy here.
func TestCustomerOnABadLine(t *testing.T) {
	c := newCustomer(t, "phone")
	c.node.AddEndpoint("https://api.example.com/webhooks")
	var slow sync.RWMutex // while it is locked, the API does not answer
	var cut atomic.Bool
	target, _ := url.Parse(c.node.URL)
	forward := httputil.NewSingleHostReverseProxy(target)
	forward.Transport = c.node.Client.Transport
	line := httptest.NewServer(http.StripPrefix("/below", http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.URL.Path, "/v1/") {
			slow.RLock()
			defer slow.RUnlock()
		}
		if cut.Load() {
			panic(http.ErrAbortHandler)
		}
		forward.ServeHTTP(w, r)
	})))
	t.Cleanup(line.Close)
	open := func(order string) {
		value[bool](t, c.ctx, fmt.Sprintf(`(location.href = %q, true)`, strings.Replace(c.link(order), c.node.URL, line.URL+"/below", 1)))
	}
	c.do(chromedp.Navigate(line.URL + "/below/portal/"))
	c.sees("#ended", "This page needs a link", "Northwind")
	func() {
		slow.Lock()
		defer slow.Unlock()
		c.do(chromedp.Navigate("about:blank"), chromedp.Navigate(strings.Replace(c.link(""), c.node.URL, line.URL+"/below", 1)))
		c.sees("#loading")
		c.picture("16-slow")
	}()
	c.sees("#endpoints", "No events yet")
	cut.Store(true)
	c.comesBack()
	c.sees("#trouble", "keeps trying")
	c.picture("17-cut")
	cut.Store(false)
	c.holds(`document.getElementById("trouble").hidden`)

	// Only what stands behind # changes, as when a platform gives its frame a new link.
	open(`{"ttl_seconds":1}`)
	appliancetest.Eventually(t, time.Minute, "the page says that its link has expired", func() bool {
		text, _ := chromedp.Run(c.ctx, chromedp.Evaluate[string](`document.body.innerText`)) // it fails while the page loads
		return strings.Contains(text, "This link has expired")
	})
	c.picture("18-expired")
	c.do(chromedp.Navigate("about:blank"), chromedp.Navigate(c.link("")))
	c.sees("#endpoints")
	if _, err := c.node.Admin.PatchAccount(t.Context(), "acme", account.Changes{Suspended: new(true)}); err != nil {
		t.Fatal(err)
	}
	c.comesBack()
	c.sees("#ended", "Your account is suspended")
}

// TestPortalInAFrame: the browser shows the page within the sites that the settings name, and no other.
func TestPortalInAFrame(t *testing.T) {
	site := func() string {
		s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			io.WriteString(w, `<!doctype html><iframe onload="document.title = 'loaded'" src="`+r.URL.Query().Get("link")+`"></iframe>`)
		}))
		t.Cleanup(s.Close)
		return s.URL
	}
	named, other := site(), site()
	c := newCustomer(t, "desktop", func(cfg *config.Config) { cfg.Portal.FrameAncestors = []string{named} })
	const asked = `forebay_http_requests_total{code="200",route="GET /v1/endpoints"}`
	c.do(chromedp.Navigate(other + "?link=" + url.QueryEscape(c.link(""))))
	c.holds(`document.title === "loaded"`)
	if c.node.Metric(`forebay_http_requests_total{code="200",route="GET /portal/{file}"}`) > 1 {
		t.Error("the page has loaded its files within a site that is not named")
	}
	c.do(chromedp.Navigate(named + "?link=" + url.QueryEscape(c.link(""))))
	appliancetest.Eventually(t, time.Minute, "the page asks for the endpoints", func() bool { return c.node.Metric(asked) > 0 })
}
