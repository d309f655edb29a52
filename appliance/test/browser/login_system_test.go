//go:build system

package browser

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/proxytest"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
	"forebay/web"
)

// createToken creates the token anna-ROLE. A node's first token makes an open page reload itself,
// which fails any script that the test is running there. With a page open, use logInWithRole.
func createToken(t *testing.T, n *appliancetest.Node, role string) string {
	t.Helper()
	token, err := admin.Call[cluster.CreateTokenResponse](t.Context(), n.Admin.Client,
		"POST /tokens", account.Operator{Name: "anna-" + role, Role: role})
	if err != nil {
		t.Fatal(err)
	}
	return token.Secret
}

// enterToken logs in on a page that shows the form.
func enterToken(t *testing.T, ctx context.Context, token string) {
	t.Helper()
	waitForText(t, ctx, "#login-title", "Log in")
	runActions(t, ctx, chromedp.SendKeys("#token", token+kb.Enter))
	waitForText(t, ctx, "#login", "Log out")
}

func logOut(t *testing.T, ctx context.Context) {
	t.Helper()
	runActions(t, ctx, browsertest.Load(chromedp.Evaluate[chromedp.Void](`document.getElementById("login").click()`)))
}

const privateReference = "private-reference"

func startNodeWithMessage(t *testing.T) *appliancetest.Node {
	n := appliancetest.Start(t)
	n.MustSubmit(jsonObject{"channel": "archive", "body": "b", "client_ref": privateReference})
	appliancetest.WaitUntilDrained(t, n.Admin)
	return n
}

// checkOnlyLoginForm also looks for data in the hidden parts of the document.
func checkOnlyLoginForm(t *testing.T, ctx context.Context) {
	t.Helper()
	waitForText(t, ctx, "#login-title", "Log in")
	waitFor(t, ctx, `!document.getElementById("main").checkVisibility()`)
	html := evaluateJS[string](t, ctx, `document.documentElement.outerHTML`)
	for _, data := range []string{privateReference, "acme", "Node 1"} {
		if strings.Contains(html, data) {
			t.Errorf("the page contains %q without a login", data)
		}
	}
}

func TestLogoutLeavesNoData(t *testing.T) {
	n, ctx := startNodeWithMessage(t), newBrowserTab(t)
	token := createToken(t, n, admin.RoleViewer)
	monitor := monitorPage(t, ctx, n.OpsURL)
	runActions(t, ctx, browsertest.Navigate(n.OpsURL+"/messages"))
	checkOnlyLoginForm(t, ctx)
	waitFor(t, ctx, `document.activeElement.id === "token"`)
	checkEveryLayout(t, ctx, "login")
	enterToken(t, ctx, token)
	waitForText(t, ctx, "#results", privateReference)
	monitor.failOnRecordedProblems(t)

	runActions(t, ctx, browsertest.Navigate(n.OpsURL+"/accounts"))
	waitForText(t, ctx, "#accounts", "acme")
	logOut(t, ctx)
	checkOnlyLoginForm(t, ctx)
	runActions(t, ctx, browsertest.Load(chromedp.Evaluate[chromedp.Void](`history.back()`)))
	checkOnlyLoginForm(t, ctx)

	// The role metrics has no admin operations, so only the feed can notice a revocation.
	enterToken(t, ctx, createToken(t, n, admin.RoleMetrics))
	waitForText(t, ctx, "#node-info", "Node 1")
	runActions(t, ctx, browsertest.Load(chromedp.Func(func(context.Context, *chromedp.Target) error {
		_, err := admin.Call[any](t.Context(), n.Admin.Client, "DELETE /tokens/anna-metrics", nil)
		return err
	})))
	checkOnlyLoginForm(t, ctx)
}

// TestCredentialsFromPublicAddressNeedTLSOrProxy shows that a node responds in this way.
func TestPageAsksForNoTokenThatWouldBeRefused(t *testing.T) {
	mux := http.NewServeMux()
	mux.Handle("/", web.Handler())
	mux.HandleFunc("/login", func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusForbidden)
		_, _ = io.WriteString(w, `{"code":"forbidden","detail":"the request arrived without TLS"}`)
	})
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)

	ctx := newBrowserTab(t)
	runActions(t, ctx, browsertest.Navigate(server.URL))
	const hasControlsJS = `[...document.querySelectorAll("input, button")].some(e => e.checkVisibility())`
	if evaluateJS[bool](t, ctx, hasControlsJS) {
		t.Fatal("the page offers a login")
	}
	waitForText(t, ctx, "#login-error", "the request arrived without TLS")
}

// A browser that answered the Basic challenge of release 0.4.0 keeps sending the password.
func TestLogoutOverridesRememberedPasswordInAllTabs(t *testing.T) {
	n := startNodeWithMessage(t)
	target, _ := url.Parse(n.OpsURL)
	mux := http.NewServeMux()
	mux.Handle("/", proxytest.NewReverseProxy(target))
	mux.HandleFunc("/challenge", func(w http.ResponseWriter, r *http.Request) {
		if _, _, ok := r.BasicAuth(); !ok {
			w.Header().Set("WWW-Authenticate", `Basic realm="forebay"`)
			w.WriteHeader(http.StatusUnauthorized)
		}
	})
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	withPassword := strings.Replace(server.URL, "//", "//a:"+createToken(t, n, "viewer")+"@", 1)
	openTab := func() context.Context {
		ctx := newBrowserTab(t)
		runActions(t, ctx, browsertest.Navigate(withPassword+"/challenge"),
			browsertest.Navigate(server.URL+"/messages"))
		waitForText(t, ctx, "#results", privateReference)
		return ctx
	}
	first, second := openTab(), openTab()
	runActions(t, first, browsertest.Load(chromedp.Func(func(context.Context, *chromedp.Target) error {
		logOut(t, second)
		return nil
	})))
	checkOnlyLoginForm(t, first)
	checkOnlyLoginForm(t, second)
}

// The manual's proxy replaces Host, and over plain HTTP, a browser sends no Sec-Fetch headers.
func TestLoginWorksThroughProxyWithoutTLS(t *testing.T) {
	n, ctx, address := startNodeWithMessage(t), newBrowserTab(t), freeport.Address(t)
	token := createToken(t, n, admin.RoleViewer)
	proxyURL := proxytest.StartNginx(t, address, proxytest.ConfigFromManual(t, "monitoring.md",
		"nginx", "443 ssl", address, "ssl_certificate", "#", "127.0.0.1:8490", n.OpsAddr().String()))
	proxyURL = strings.Replace(proxyURL, "127.0.0.1", "status.test", 1)
	runActions(t, ctx, browsertest.Navigate(proxyURL+"/messages"))
	enterToken(t, ctx, token)
	waitForText(t, ctx, "#results", privateReference)
	logOut(t, ctx)
	checkOnlyLoginForm(t, ctx)
	runActions(t, ctx, browsertest.Navigate(proxyURL+"/status.json")) // fails on a Basic challenge
	waitForText(t, ctx, "body", "log in on the status page")
}

func TestTokenWithACurlyQuoteIsCalledInvalid(t *testing.T) {
	n, ctx := appliancetest.Start(t), newBrowserTab(t)
	token := createToken(t, n, admin.RoleViewer)
	runActions(t, ctx, browsertest.Navigate(n.OpsURL+"/"))
	waitForText(t, ctx, "#login-title", "Log in")
	runActions(t, ctx, chromedp.SendKeys("#token", token+"”"+kb.Enter))
	waitForText(t, ctx, "#login-error", "Invalid token. It contains the character ”")
}

func TestUserWhoIsLoggedInIsNotToldToLogIn(t *testing.T) {
	n, ctx := appliancetest.Start(t), newBrowserTab(t)
	token := createToken(t, n, admin.RoleMetrics)
	runActions(t, ctx, browsertest.Navigate(n.OpsURL+"/"))
	enterToken(t, ctx, token)
	for _, path := range []string{"/messages", "/accounts", "/accounts?id=acme"} {
		runActions(t, ctx, browsertest.Navigate(n.OpsURL+path))
		waitForText(t, ctx, "main", "Your role cannot view")
		waitFor(t, ctx, `!/log in/i.test(document.body.innerText)`)
	}
}
