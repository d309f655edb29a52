//go:build system

package browser

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi"
	"forebay/raftstate/account"
	"forebay/web"
)

// withoutProxy makes the node connect to the endpoints' URLs itself, and wait an hour to probe.
func withoutProxy(c *config.Config) {
	c.Channels.ProxyURL, c.CircuitBreaker.RecoveryTime = "", time.Hour
}

// addStoppedEndpoint returns an endpoint that refuses connections until start is called.
func (c *portalFixture) addStoppedEndpoint() (id string, start func()) {
	address := freeport.Address(c.t)
	id, _ = c.node.AddEndpoint("http://" + address + "/")
	return id, func() {
		l, err := net.Listen("tcp", address)
		if err != nil {
			c.t.Fatal(err)
		}
		server := &httptest.Server{Listener: l, Config: &http.Server{Handler: c}}
		server.Start()
		c.t.Cleanup(server.Close)
	}
}

func (c *portalFixture) openEndpoint(id string) {
	c.t.Helper()
	c.runActions(browsertest.Navigate(c.createLink("")))
	c.click(`#endpoints a[href$="` + id + `"]`)
	c.waitForText("#endpoint-id", id)
}

// changeEndpoint does what another tab would.
func (c *portalFixture) changeEndpoint(method, path string, fields jsonObject) {
	c.t.Helper()
	appliancetest.MustCallEndpointsAPI[any](c.node, method, path, fields)
}

// missEvents lets count events fail for good, and leaves the endpoint enabled.
func (c *portalFixture) missEvents(id string, count int) {
	c.changeEndpoint("POST", "/"+id+"/disable", nil)
	for range count {
		c.node.WaitForStatus(c.node.MustSubmit(jsonObject{
			"channel": "webhook", "to": id, "type": "invoice.paid", "body": "{}"}), "failed")
	}
	c.changeEndpoint("POST", "/"+id+"/enable", nil)
}

func (c *portalFixture) sendTest(texts ...string) {
	c.t.Helper()
	c.click("#test")
	c.click("#test-send")
	c.waitForText("#test-result", texts...)
	c.click("#test-dialog [data-close]")
}

func TestPortalTellsAnEventAndItsResendAsOneStory(t *testing.T) {
	c := newPortalFixture(t, "desktop")
	id, _ := c.node.AddEndpoint("https://api.example.com/webhooks")
	c.missEvents(id, 20) // more than a page, so that no original is listed beside its copy
	c.openEndpoint(id)
	c.click("#resend")
	c.click("#resend-submit")
	c.waitForRequests(20)

	c.waitForText("#deliveries tr", "Delivered")
	c.click("#older")
	c.waitForText("#deliveries tr:last-child", "Resent", "Delivered by a resend")
	c.checkEveryAppearance("30-resent")
	c.click("#deliveries tr:last-child button")
	c.click("#delivery-resend")
	c.waitForText("#confirm-dialog", "already received this event")
	c.click(`#confirm-dialog [value="no"]`)
	c.click("#delivery-show-resend")
	c.waitForText("#delivery-dialog", "Your server received this event", "Resend requested")
	c.click("#delivery-dialog [data-close]")

	c.setField("#filter-status", "failed")
	c.waitForText("#no-deliveries", "No deliveries match")
	c.waitFor(`document.getElementById("failed-detail").hidden`)
	c.waitForRequests(20)
}

func TestPortalTriesNowWhenAsked(t *testing.T) {
	c := newPortalFixture(t, "desktop", withoutProxy)
	id, start := c.addStoppedEndpoint()
	c.openEndpoint(id)
	for range 6 {
		c.sendTest("Test event failed", "Connection")
	}

	for range 20 {
		c.submitEvent("invoice.paid")
	}
	c.waitForText("#deliveries", "Waiting for the server")
	c.sendTest("Test event failed", "Connection")
	start()
	c.click("#retry")
	c.waitForRequests(20)
	c.waitForText("#state", "Healthy")
}

func TestPortalTakesHealthFromAttempts(t *testing.T) {
	c := newPortalFixture(t, "desktop")
	id, _ := c.node.AddEndpoint("https://api.example.com/webhooks")
	c.setResponseStatus(http.StatusInternalServerError)
	c.openEndpoint(id)
	c.sendTest("Test event failed")
	c.waitForText("#deliveries tr", "test", "Failed")
	c.waitForText("#state", "No deliveries yet")

	for _, status := range []int{500, 200, 503} {
		c.setResponseStatus(status)
		c.submitEvent("invoice.paid")
		c.waitForText("#state", map[bool]string{true: "Healthy", false: "Failing"}[status == 200])
	}
	c.click("#resend")
	c.click("#resend-submit")
	c.waitForText("#toast", "no failed events", "Pending events are being retried")
	c.runActions(browsertest.Load(chromedp.Reload()))
	c.waitForText("#waiting-count", "2 events")
	c.waitForText("#problem", "503 Service Unavailable")
}

func TestPortalCountsAndExplainsTrouble(t *testing.T) {
	c := newPortalFixture(t, "desktop", withoutProxy,
		func(cfg *config.Config) { cfg.Channels.Webhook.Timeout = 2 * time.Second })
	id, _ := c.addStoppedEndpoint()
	for range 17 {
		c.submitEvent("invoice.paid")
	}
	c.openEndpoint(id)
	c.waitForText("#problem", "Connection refused")
	c.waitForText("#waiting-detail", "17 events", "could not be reached", "Next attempt in")

	expired := c.node.MustSubmit(jsonObject{"channel": "webhook", "to": id, "body": "{}", "ttl_seconds": 1})
	c.waitForText("#failed-count", "1 event")
	c.checkEveryAppearance("31-outage")
	c.click("#failed-count")
	c.waitForDeliveries(expired)
	c.waitForText("#deliveries", "Expired while the server was unreachable")
	c.click("#waiting-count")
	c.waitFor(`document.querySelectorAll("#deliveries tr").length === 15`)
	c.click("#older")
	c.waitFor(`document.querySelectorAll("#deliveries tr").length === 2`)
	c.click("#endpoint .back")
	c.waitForText("#endpoints", "Connection refused", "17 waiting, 1 failed")

	misbehave := http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/hang" {
			<-t.Context().Done()
		}
		panic(http.ErrAbortHandler)
	})
	plain, secure := httptest.NewServer(misbehave), httptest.NewUnstartedServer(misbehave)
	secure.TLS = &tls.Config{Certificates: []tls.Certificate{newSelfSignedCertificate(t)}}
	secure.StartTLS()
	t.Cleanup(plain.Close)
	t.Cleanup(secure.Close)
	for url, want := range map[string]string{
		secure.URL: "Certificate not trusted",
		strings.Replace(plain.URL, "http:", "https:", 1): "TLS handshake failed",
		plain.URL + "/drop": "Connection dropped",
		plain.URL + "/hang": "Timed out",
	} {
		id, _ := c.node.AddEndpoint(url)
		c.openEndpoint(id)
		c.sendTest(want)
	}
}

// newSelfSignedCertificate returns one that the node does not trust, unlike that of httptest.
func newSelfSignedCertificate(t *testing.T) tls.Certificate {
	public, private, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{NotAfter: time.Now().Add(time.Hour), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	if err != nil {
		t.Fatal(err)
	}
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private}
}

func TestPortalShowsTheTotalOfALongResendAndWhatRemains(t *testing.T) {
	c := newPortalFixture(t, "desktop")
	id, _ := c.node.AddEndpoint("https://api.example.com/webhooks")
	c.missEvents(id, 150)
	if _, err := c.node.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Plan: new("basic")}); err != nil {
		t.Fatal(err)
	}

	c.openEndpoint(id)
	c.click("#resend")
	c.click("#resend-submit")
	c.waitForText("#resend-progress", " of 150 resent", " to go")
	c.runActions(browsertest.Load(chromedp.Reload()))
	appliancetest.Eventually(t, time.Minute, "the page counts the events that have not arrived", func() bool {
		text := evaluateJS[string](t, c.ctx, `document.getElementById("failed-count").textContent`)
		c.mu.Lock()
		defer c.mu.Unlock()
		return text == fmt.Sprint(150-len(c.requests), " events")
	})
}

func TestPortalShowsAndSavesNothingStale(t *testing.T) {
	c := newPortalFixture(t, "desktop", withoutProxy)
	slow := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { <-t.Context().Done() }))
	t.Cleanup(slow.Close)
	slowID, _ := c.node.AddEndpoint(slow.URL)
	id, start := c.addStoppedEndpoint()
	start()
	c.changeEndpoint("PATCH", "/"+id, jsonObject{"types": []string{"invoice.paid"}})
	get := func() httpapi.EndpointView {
		return appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](c.node, "GET", "/"+id, nil)
	}

	// A test that is still running belongs to its own endpoint.
	c.openEndpoint(slowID)
	c.click("#test")
	c.click("#test-send")
	c.click("#test-dialog [data-close]")
	c.click("#endpoint .back")
	c.click(`#endpoints a[href$="` + id + `"]`)
	c.waitForText("#endpoint-id", id)
	c.click("#test")
	c.waitFor(`document.getElementById("test-dialog").open && !document.querySelector("#test-send[aria-busy]")`)
	c.click("#test-send")
	c.waitForText("#test-result", "Test event delivered")
	c.click("#test-dialog [data-close]")

	// Another tab rotates the secret.
	c.click("#secret-show")
	c.waitForText("#secret-show", "Hide")
	secret := appliancetest.MustCallEndpointsAPI[httpapi.EndpointSecretView](
		c.node,
		"POST",
		"/"+id+"/secret/rotate",
		nil,
	)
	evaluateJS[bool](t, c.ctx, `(navigator.clipboard.writeText = async (text) => { window.copied = text; }, true)`)
	c.click("#secret-copy")
	c.waitFor(fmt.Sprintf(`window.copied === %q`, secret.Secret))
	c.click("#secret-rotate")
	c.waitForText("#confirm-dialog", "stops working now")
	c.click(`#confirm-dialog [value="no"]`)

	// Another tab changes the endpoint while the form is open.
	c.click("#edit")
	c.click(`[value="invoice.*"]`)
	c.click(`[value="invoice.*"]`)
	c.click(`#catalog [value="customer.deleted"]`)
	c.changeEndpoint("PATCH", "/"+id,
		jsonObject{"types": []string{"invoice.paid", "customer.created"}, "description": "From the other tab"})
	c.click("#save")
	c.waitForText("#toast", "Changes saved")
	if e := get(); e.Description != "From the other tab" ||
		strings.Join(e.Types, " ") != "invoice.paid customer.created customer.deleted" {
		t.Errorf("got %+v, want the changes of both tabs", e)
	}

	c.click("#resend")
	c.waitForText("#resend-dialog")
	c.changeEndpoint("POST", "/"+id+"/disable", nil)
	c.click("#resend-submit")
	c.waitForText("#confirm-dialog", "has been disabled")
	c.click(`#confirm-dialog [value="no"]`)
	c.click("#resend-dialog [data-close]")
	if e := get(); e.State != "disabled" {
		t.Errorf("the endpoint is %s, although the customer declined to enable it", e.State)
	}

	c.changeEndpoint("DELETE", "/"+id, nil)
	c.triggerRefresh()
	c.waitForText("#toast", "no longer exists")
	c.waitForText("#overview")
}

func TestPortalKeepsTheTestDialogUsableAndItsNumbersExact(t *testing.T) {
	c := newPortalFixture(t, "phone", withoutProxy, func(cfg *config.Config) {
		cfg.Portal.EventTypes = []web.EventType{{Name: "order.paid", Example: `{"id":9007199254740993,"total":12.50}`}}
	})
	receiver := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, strings.Repeat("<p>Bad gateway, says the proxy.</p>\n", 100), http.StatusBadGateway)
	}))
	t.Cleanup(receiver.Close)
	id, _ := c.node.AddEndpoint(receiver.URL)
	c.openEndpoint(id)
	c.click("#test")
	c.click("#test-send")
	c.waitForText("#test-result", "502 Bad Gateway")

	for _, size := range [][2]int64{{375, 600}, {1366, 680}} {
		c.runActions(emulateScreen(size[0], size[1], "light"))
		c.waitFor(`document.getElementById("test-send").getBoundingClientRect().bottom <= innerHeight &&
			document.querySelector("#test-form .fields").clientHeight > 200`)
	}
	c.checkEveryAppearance("32-long-response")
	c.waitForText("#test-example", "9007199254740993", "12.50")
}

func TestPortalListsEndpointsWithoutTheirCountsWhileTheDatabaseIsDown(t *testing.T) {
	database := pgtest.StartPostgres(t)
	c := newPortalFixture(t, "desktop", appliancetest.WithPostgres(database.URL()))
	id, _ := c.node.AddEndpoint("https://api.example.com/webhooks")
	c.setResponseStatus(http.StatusInternalServerError)
	c.submitEvent("invoice.paid")
	c.openEndpoint(id)
	c.click("#endpoint .back")
	c.waitForText("#endpoints", "1 waiting")

	database.Kill()
	c.waitForText("#refresh-error", "could not be updated")
	c.waitForText("#endpoints", "api.example.com", "Failing")
	c.waitFor(`!document.getElementById("endpoints").innerText.includes("waiting")`)
}
