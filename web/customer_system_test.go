//go:build system

package web_test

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

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/testenv"
	"forebay/httpapi"
	"forebay/wal/message"
	"forebay/web"
)

// customer is somebody with a browser and a server, whose platform runs a real appliance. Addresses
// from the page must be public, so the appliance reaches the server as in a company's network: a
// name server says that it is on the internet, and a proxy leads there.
type customer struct {
	t    *testing.T
	ctx  context.Context // of the browser
	node *appliancetest.Node
	size string // of the window: desktop or phone

	mu     sync.Mutex // guards what follows
	status int        // that the server answers
	got    []call
}

type call struct {
	head http.Header
	body string
}

const logo = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 32 32"><rect width="32" height="32" rx="8" fill="#635bff"/>` +
	`<path d="M9 22l7-13 7 13" fill="none" stroke="#fff" stroke-width="3.5" stroke-linecap="round" stroke-linejoin="round"/></svg>`

var catalogue = []web.EventType{
	{Name: "invoice.created", Description: "An invoice was issued."},
	{Name: "invoice.paid", Description: "An invoice was paid in full.", Example: `{"invoice":"in_4711","total":12.5,"currency":"EUR"}`},
	{Name: "invoice.overdue", Description: "An invoice is past its due date."},
	{Name: "customer.created", Description: "A customer was added."},
	{Name: "customer.deleted", Description: "A customer was deleted."},
}

func newCustomer(t *testing.T, size string, options ...appliancetest.Option) *customer {
	testenv.RequireProgram(t, "chromium") // skip before a node is started
	c := &customer{t: t, size: size, status: http.StatusOK}
	dir := t.TempDir()
	write := func(name string, content []byte) string {
		if err := os.WriteFile(filepath.Join(dir, name), content, 0o600); err != nil {
			t.Fatal(err)
		}
		return filepath.Join(dir, name)
	}
	server := httptest.NewTLSServer(c) // its certificate is for *.example.com
	t.Cleanup(server.Close)
	t.Setenv("SSL_CERT_FILE", write("ca.pem", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})))
	proxy := httptest.NewServer(tunnelTo(server.Listener.Addr().String()))
	t.Cleanup(proxy.Close)
	usual := net.DefaultResolver
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: nameServer}
	t.Cleanup(func() { net.DefaultResolver = usual })

	c.node = appliancetest.Start(t, append([]appliancetest.Option{appliancetest.WithWebhooks, func(cfg *config.Config) {
		cfg.Channels.ProxyURL = message.Secret(proxy.URL)
		cfg.Delivery.BaseDelay, cfg.Delivery.MaxDelay = time.Hour, time.Hour // only the customer has anything tried again
		cfg.Portal = web.PortalSettings{Name: "Northwind", Color: "#635bff", LogoFile: write("logo.svg", []byte(logo)), EventTypes: catalogue}
	}}, options...)...)
	c.ctx = browser(t)
	c.look("light")
	return c
}

func (c *customer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	c.mu.Lock()
	defer c.mu.Unlock()
	w.WriteHeader(c.status)
	if c.status != http.StatusOK {
		fmt.Fprint(w, `<b>upstream connect error</b>: no healthy upstream`)
		return
	}
	c.got = append(c.got, call{r.Header, string(body)})
	fmt.Fprint(w, `{"received":true}`)
}

func (c *customer) answer(status int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.status = status
}

// received waits until the server has taken n requests, and returns the last one.
func (c *customer) received(n int) (last call) {
	c.t.Helper()
	appliancetest.Eventually(c.t, time.Minute, fmt.Sprintf("the server has %d requests", n), func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		if len(c.got) == n {
			last = c.got[n-1]
		}
		return len(c.got) == n
	})
	return last
}

// tunnelTo is a proxy that leads everything to one server.
func tunnelTo(address string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		far, err := net.Dial("tcp", address)
		if err != nil {
			w.WriteHeader(http.StatusBadGateway)
			return
		}
		near, _, _ := http.NewResponseController(w).Hijack()
		fmt.Fprint(near, "HTTP/1.1 200 OK\r\n\r\n")
		pass := func(to, from net.Conn) { io.Copy(to, from); to.Close() }
		go pass(far, near)
		pass(near, far)
	}
}

// nameServer answers one question: inside.example.com is this machine, and all else is public.
func nameServer(context.Context, string, string) (net.Conn, error) {
	ours, theirs := net.Pipe()
	go func() {
		defer ours.Close()
		var m dnsmessage.Message
		question := make([]byte, 1500)
		if n, err := ours.Read(question); err != nil || m.Unpack(question[2:n]) != nil {
			return
		}
		q, address := m.Questions[0], [4]byte{93, 184, 215, 14}
		if q.Name.String() == "inside.example.com." {
			address = [4]byte{127, 0, 0, 1}
		}
		m.Response, m.Authoritative = true, true
		if q.Type == dnsmessage.TypeA {
			m.Answers = []dnsmessage.Resource{{Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class}, Body: &dnsmessage.AResource{A: address}}}
		}
		answer, _ := m.Pack()
		ours.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(answer))), answer...))
	}()
	return theirs, nil
}

// link asks for one as the platform does.
func (c *customer) link(order string) string {
	c.t.Helper()
	var link httpapi.PortalLink
	if status, text := c.node.Request(http.MethodPost, "/v1/portal", order); status != http.StatusOK || json.Unmarshal([]byte(text), &link) != nil {
		c.t.Fatalf("ask for a link: %d %s", status, text)
	}
	return link.URL
}

// event has the platform send one, and returns its id.
func (c *customer) event(kind string) string {
	c.t.Helper()
	status, reply := c.node.Submit(`{"channel":"webhook","type":"` + kind + `",` +
		`"payload":{"invoice":"in_4711","total":12.50,"lines":[{"text":"<b>Tea</b>, green","paid":true}]}}`)
	if status != http.StatusAccepted {
		c.t.Fatalf("send an event: %d %+v", status, reply)
	}
	return reply.ID
}

func (c *customer) look(scheme string) {
	c.t.Helper()
	if c.size == "phone" {
		c.do(look(375, 760, scheme))
	} else {
		c.do(look(1200, 860, scheme))
	}
}

func (c *customer) do(steps ...step) { c.t.Helper(); run(c.t, c.ctx, steps...) }

func (c *customer) holds(expression string) { c.t.Helper(); await(c.t, c.ctx, expression) }

func (c *customer) click(selector string) {
	c.t.Helper()
	// What is behind a dialog is visible, but takes no click.
	c.holds(fmt.Sprintf(`((e) => !!e?.checkVisibility() && !e.hasAttribute("aria-busy") &&
		(!document.querySelector(":modal") || !!e.closest(":modal")))(document.querySelector(%q))`, selector))
	// It is brought away from the edge, where the last toast may cover it.
	value[bool](c.t, c.ctx, fmt.Sprintf(`(document.querySelector(%q).scrollIntoView({block: "center"}), true)`, selector))
	c.do(chromedp.Click(chromedp.CSS(selector)))
}

// sees waits until an element shows all the texts.
func (c *customer) sees(selector string, texts ...string) {
	c.t.Helper()
	wanted, _ := json.Marshal(append([]string{""}, texts...))
	c.holds(fmt.Sprintf(`((e) => !!e?.checkVisibility() && %s.every((t) => e.innerText.includes(t)))(document.querySelector(%q))`, wanted, selector))
}

// comesBack saves the seconds until the page would ask again by itself.
func (c *customer) comesBack() {
	value[bool](c.t, c.ctx, `document.dispatchEvent(new Event("visibilitychange"))`)
}

// picture holds what the page shows against the audit and the window's width, in both schemes.
func (c *customer) picture(name string) {
	c.t.Helper()
	value[bool](c.t, c.ctx, `(scrollTo(0, 0), true)`) // a dialog is where the window is
	for _, scheme := range []string{"dark", "light"} {
		c.look(scheme)
		breaches := value[[]string](c.t, c.ctx, audit+`.concat([document.documentElement, ...document.querySelectorAll("dialog[open], dialog[open] div, .card")]
			.filter((e) => e.scrollWidth > e.clientWidth + 1).map((e) => e.tagName + "." + e.className + " is too narrow for what it has"))`)
		for _, breach := range breaches {
			if !strings.HasPrefix(breach, "only ") { // some states have few words
				c.t.Errorf("%s, %s: %s", name, scheme, breach)
			}
		}
		if os.Getenv("FOREBAY_TEST_SCREENSHOTS") != "" {
			shoot(c.t, c.ctx, "portal-"+name+"-"+c.size+"-"+scheme)
		}
	}
}
