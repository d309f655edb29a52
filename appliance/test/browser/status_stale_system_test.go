//go:build system

package browser

import (
	"context"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/chromedp/chromedp"

	"forebay/appliance/test/testenv/browsertest"
	"forebay/appliance/test/testenv/proxytest"
	"forebay/httpapi/admin"
)

// openThroughFaultyProxy logs in to a real node with one message. Once fault is set, it handles the
// admin requests whose URL contains match.
func openThroughFaultyProxy(
	t *testing.T, path, match string,
) (_ context.Context, fault *atomic.Pointer[http.HandlerFunc]) {
	n := startNodeWithMessage(t)
	target, _ := url.Parse(n.OpsURL)
	proxy := proxytest.NewReverseProxy(target)
	fault = new(atomic.Pointer[http.HandlerFunc])
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		isMatch := strings.HasPrefix(r.URL.Path, "/admin/") && strings.Contains(r.RequestURI, match)
		if handle := fault.Load(); handle != nil && isMatch {
			(*handle)(w, r)
			return
		}
		proxy.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)

	ctx, token := newBrowserTab(t), createToken(t, n, admin.RoleViewer)
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(server.URL+path))
	enterToken(t, ctx, token)
	return ctx, fault
}

func TestAccountPageDropsThePartsThatFailToRefresh(t *testing.T) {
	ctx, fault := openThroughFaultyProxy(t, "/accounts?id=acme", "/messages")
	waitForText(t, ctx, "#account-messages", privateReference)

	fault.Store(new(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusServiceUnavailable)
	})))
	waitForText(t, ctx, "#account-note", "Could not load")
	waitFor(t, ctx, `!/`+privateReference+`|No failures found/.test(document.body.innerText)`)
	waitForText(t, ctx, "#account-plan", "Rate")
}

func TestAccountsViewShowsNoRowsOfAnotherSearch(t *testing.T) {
	ctx, fault := openThroughFaultyProxy(t, "/accounts", "search=zeta")
	waitForText(t, ctx, "#accounts", "acme")

	fault.Store(new(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		<-r.Context().Done()
	})))
	runActions(t, ctx, chromedp.SendKeys("#accounts-search", "zeta"))
	waitFor(t, ctx, `document.querySelectorAll("#accounts tr").length === 0`)
	runActions(t, ctx, chromedp.SendKeys("#accounts-search", "\b\b\b\bac"))
	waitForText(t, ctx, "#accounts", "acme")
}

func TestListOfFailingEndpointsIsClearedByAnError(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	s.endpoints = []jsonObject{{"account": "acme", "id": "ep_1", "host": "a.example",
		"state": "failing", "since": timeAgo(0)}}
	openAndLogIn(t, ctx, s, "/")
	toggle := chromedp.Click("#endpoints-details summary")
	runActions(t, ctx, toggle)
	waitForText(t, ctx, "#endpoints", "a.example")

	s.goDown()
	runActions(t, ctx, toggle, toggle)
	waitForText(t, ctx, "#endpoints-note", "Could not load")
	waitFor(t, ctx, `document.querySelectorAll("#endpoints li").length === 0`)
}
