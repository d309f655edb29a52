//go:build system

package browser

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"golang.org/x/net/dns/dnsmessage"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi"
	"forebay/wal/message"
	"forebay/web"
)

// portalFixture simulates a customer who uses the portal. It consists of a browser tab and a
// webhook receiver, both connected to a real node.
//
// The portal accepts only public URLs, but the receiver runs locally. A fake DNS server therefore
// resolves the receiver's host name to a public IP address, and the node connects through a proxy
// that tunnels to the local receiver.
type portalFixture struct {
	t        *testing.T
	ctx      context.Context // the chromedp context of the browser tab
	node     *appliancetest.Node
	viewport string // the viewport: "desktop" or "phone"

	mu                 sync.Mutex // guards the fields below
	receiverStatusCode int        // the HTTP status with which the receiver responds
	requests           []receivedRequest
}

type receivedRequest struct {
	header http.Header
	body   string
}

const logoSVG = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 32 32"><rect width="32" height="32" rx="8" ` +
	`fill="#635bff"/>` +
	`<path d="M9 22l7-13 7 13" fill="none" stroke="#fff" stroke-width="3.5" stroke-linecap="round" ` +
	`stroke-linejoin="round"/></svg>`

var eventCatalog = []web.EventType{
	{Name: "invoice.created", Description: "An invoice was issued."},
	{Name: "invoice.paid", Description: "An invoice was paid in full.",
		Example: `{"invoice":"in_4711","total":12.5,"currency":"EUR"}`},
	{Name: "invoice.overdue", Description: "An invoice is past its due date."},
	{Name: "customer.created", Description: "A customer was added.", Example: `{"id":"cu_7"}`},
	{Name: "customer.deleted", Description: "A customer was deleted."},
}

func newPortalFixture(t *testing.T, viewport string, options ...appliancetest.Option) *portalFixture {
	testenv.RequireProgram(t, "chromium") // if Chromium is missing, skip the test before starting a node
	c := &portalFixture{t: t, viewport: viewport, receiverStatusCode: http.StatusOK}
	dir := t.TempDir()
	writeFile := func(name string, content []byte) string {
		if err := os.WriteFile(filepath.Join(dir, name), content, 0o600); err != nil {
			t.Fatal(err)
		}
		return filepath.Join(dir, name)
	}
	receiver := httptest.NewTLSServer(c) // the httptest certificate is valid for *.example.com
	t.Cleanup(receiver.Close)
	t.Setenv("SSL_CERT_FILE",
		writeFile("ca.pem", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: receiver.Certificate().Raw})))
	proxy := httptest.NewServer(newTunnelProxy(receiver.Listener.Addr().String()))
	t.Cleanup(proxy.Close)
	defaultResolver := net.DefaultResolver
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: dialFakeDNS}
	t.Cleanup(func() { net.DefaultResolver = defaultResolver })

	c.node = appliancetest.Start(t, append([]appliancetest.Option{appliancetest.WithWebhooks, func(cfg *config.Config) {
		cfg.Channels.ProxyURL = message.Secret(proxy.URL)
		// Set the retry delay to an hour, so that no automatic retry happens during the test.
		cfg.Delivery.BaseDelay, cfg.Delivery.MaxDelay = time.Hour, time.Hour
		cfg.Portal = web.PortalSettings{
			Name: "Northwind", Color: "#635bff", LogoFile: writeFile("logo.svg", []byte(logoSVG)),
			EventTypes: eventCatalog,
		}
	}}, options...)...)
	c.ctx = newBrowserTab(t)
	c.setColorScheme("light")
	return c
}

// ServeHTTP is the customer's webhook receiver. It records only the requests that it accepts.
func (c *portalFixture) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	c.mu.Lock()
	defer c.mu.Unlock()
	w.WriteHeader(c.receiverStatusCode)
	if c.receiverStatusCode != http.StatusOK {
		fmt.Fprint(w, `<b>upstream connect error</b>: no healthy upstream`)
		return
	}
	c.requests = append(c.requests, receivedRequest{r.Header, string(body)})
	fmt.Fprint(w, `{"received":true}`)
}

func (c *portalFixture) setResponseStatus(status int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.receiverStatusCode = status
}

// waitForRequests waits until the receiver has accepted exactly n requests, and returns the last
// request.
func (c *portalFixture) waitForRequests(n int) (last receivedRequest) {
	c.t.Helper()
	appliancetest.Eventually(c.t, time.Minute, fmt.Sprintf("the receiver has accepted %d requests", n), func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		if len(c.requests) == n {
			last = c.requests[n-1]
		}
		return len(c.requests) == n
	})
	return last
}

// newTunnelProxy returns an HTTP CONNECT proxy that tunnels every connection to address.
func newTunnelProxy(address string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		upstream, err := net.Dial("tcp", address)
		if err != nil {
			w.WriteHeader(http.StatusBadGateway)
			return
		}
		client, _, _ := http.NewResponseController(w).Hijack()
		fmt.Fprint(client, "HTTP/1.1 200 OK\r\n\r\n")
		copyAndClose := func(to, from net.Conn) { io.Copy(to, from); to.Close() }
		go copyAndClose(upstream, client)
		copyAndClose(client, upstream)
	}
}

// dialFakeDNS returns a connection to a DNS server that handles one query. It resolves
// inside.example.com to 127.0.0.1 and every other name to a public address.
func dialFakeDNS(context.Context, string, string) (net.Conn, error) {
	server, client := net.Pipe()
	go func() {
		defer server.Close()
		var m dnsmessage.Message
		query := make([]byte, 1500)
		if n, err := server.Read(query); err != nil || m.Unpack(query[2:n]) != nil {
			return
		}
		q, address := m.Questions[0], [4]byte{93, 184, 215, 14}
		if q.Name.String() == "inside.example.com." {
			address = [4]byte{127, 0, 0, 1}
		}
		m.Response, m.Authoritative = true, true
		if q.Type == dnsmessage.TypeA {
			m.Answers = []dnsmessage.Resource{
				{Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class},
					Body: &dnsmessage.AResource{A: address}},
			}
		}
		response, _ := m.Pack()
		server.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(response))), response...))
	}()
	return client, nil
}

// createLink creates a portal link, as a platform built on Forebay would. body is the JSON request
// body, and may be empty.
func (c *portalFixture) createLink(body string) string {
	c.t.Helper()
	var link httpapi.PortalLink
	if status, text := c.node.Request(http.MethodPost, "/v1/portal", body); status != http.StatusOK ||
		json.Unmarshal([]byte(text), &link) != nil {
		c.t.Fatalf("create portal link: %d %s", status, text)
	}
	return link.URL
}

// submitEvent submits an event of the given type as a platform would, and returns its ID.
func (c *portalFixture) submitEvent(eventType string) string {
	c.t.Helper()
	status, reply := c.node.Submit(`{"channel":"webhook","type":"` + eventType + `",` +
		`"payload":{"type":"` + eventType + `","timestamp":"2026-11-23T13:20:00.000Z",` +
		`"data":{"invoice":"in_4711","total":12.50,"lines":[{"text":"<b>Tea</b>, green","paid":true}]}}}`)
	if status != http.StatusAccepted {
		c.t.Fatalf("submit event: %d %+v", status, reply)
	}
	return reply.ID
}

func (c *portalFixture) setColorScheme(scheme string) {
	c.t.Helper()
	if c.viewport == "phone" {
		c.runActions(emulateScreen(375, 760, scheme))
	} else {
		c.runActions(emulateScreen(1200, 860, scheme))
	}
}

func (c *portalFixture) runActions(actions ...browserAction) {
	c.t.Helper()
	runActions(c.t, c.ctx, actions...)
}

func (c *portalFixture) waitFor(expression string) { c.t.Helper(); waitFor(c.t, c.ctx, expression) }

func (c *portalFixture) click(selector string) {
	c.t.Helper()
	// Elements behind a modal dialog are visible but cannot be clicked.
	c.waitFor(fmt.Sprintf(`((e) => !!e?.checkVisibility() && !e.hasAttribute("aria-busy") &&
		(!document.querySelector(":modal") || !!e.closest(":modal")))(document.querySelector(%q))`, selector))
	// Scroll the element to the center, because a toast may cover the bottom of the viewport.
	evaluateJS[bool](c.t, c.ctx,
		fmt.Sprintf(`(document.querySelector(%q).scrollIntoView({block: "center"}), true)`, selector))
	c.runActions(chromedp.Click(chromedp.CSS(selector)))
}

// waitForText waits until an element is visible and contains all of the texts.
func (c *portalFixture) waitForText(selector string, texts ...string) {
	c.t.Helper()
	textsJSON, _ := json.Marshal(append([]string{""}, texts...))
	c.waitFor(
		fmt.Sprintf(`((e) => !!e?.checkVisibility() && %s.every((t) => `+
			`e.innerText.includes(t)))(document.querySelector(%q))`, textsJSON, selector))
}

// triggerRefresh makes the portal refresh immediately instead of at its next poll.
func (c *portalFixture) triggerRefresh() {
	evaluateJS[bool](c.t, c.ctx, `document.dispatchEvent(new Event("visibilitychange"))`)
}

// checkLayout runs the accessibility checks and looks for horizontal overflow, in both color
// schemes. If FOREBAY_TEST_SCREENSHOTS is set, it also saves screenshots under name.
func (c *portalFixture) checkLayout(name string) {
	c.t.Helper()
	// Scroll to the top, so that an open dialog appears at the top of a full-page screenshot.
	evaluateJS[bool](c.t, c.ctx, `(scrollTo(0, 0), true)`)
	for _, scheme := range []string{"dark", "light"} {
		c.setColorScheme(scheme)
		violations := evaluateJS[[]string](c.t, c.ctx,
			accessibilityChecks+
				`.concat([document.documentElement, ...document.querySelectorAll("dialog[open], dialog[open] div, .card")]
			.filter((e) => e.scrollWidth > e.clientWidth + 1).map((e) => e.tagName + "." + e.className + " overflows horizontally"))`)
		for _, violation := range violations {
			// accessibilityChecks reports "only N text elements were checked" for a page with
			// little text. Ignore that violation, because some portal views do have little text.
			if !strings.HasPrefix(violation, "only ") {
				c.t.Errorf("%s, %s: %s", name, scheme, violation)
			}
		}
		if os.Getenv("FOREBAY_TEST_SCREENSHOTS") != "" {
			checkScreenshot(c.t, c.ctx, "portal-"+name+"-"+c.viewport+"-"+scheme)
		}
	}
}

// runAxe fails the test for each violation that axe-core finds, whatever its impact.
func (c *portalFixture) runAxe(view string) {
	c.t.Helper()
	if evaluateJS[bool](c.t, c.ctx, `!window.axe`) {
		evaluateJS[bool](c.t, c.ctx, loadAxeSource(c.t)+"\n;true")
	}
	evaluateJS[bool](c.t, c.ctx, `window.violations = null; axe.run().then((r) => {
		violations = r.violations.map((v) => v.id + ": " + v.nodes[0].target); }); true`)
	c.waitFor(`violations !== null`)
	for _, violation := range evaluateJS[[]string](c.t, c.ctx, `violations`) {
		c.t.Errorf("%s: axe-core violation: %s", view, violation)
	}
}

// checkEveryAppearance runs checkLayout and axe-core on a phone and a desktop, in both color
// schemes.
func (c *portalFixture) checkEveryAppearance(name string) {
	c.t.Helper()
	evaluateJS[bool](c.t, c.ctx, `document.getElementById("toast").hidden = true`)
	for _, c.viewport = range []string{"phone", "desktop"} {
		c.checkLayout(name)
		for _, scheme := range []string{"dark", "light"} {
			c.setColorScheme(scheme)
			c.runAxe(name + ", " + c.viewport + ", " + scheme)
		}
	}
}

// setField replaces the value of a text field or a <select> in one step, as pasting does.
func (c *portalFixture) setField(selector, value string) {
	c.t.Helper()
	evaluateJS[bool](c.t, c.ctx, fmt.Sprintf(`((e) => (e.value = %q,
		e.dispatchEvent(new Event("input", {bubbles: true}))))(document.querySelector(%q))`,
		value, selector))
}

// waitForDeliveries waits until the table shows exactly the deliveries with the given IDs.
func (c *portalFixture) waitForDeliveries(ids ...string) {
	c.t.Helper()
	c.waitFor(fmt.Sprintf(`[...document.querySelectorAll("#deliveries tr")]
		.map((row) => row.dataset.key).join() === %q`, strings.Join(ids, ",")))
}
