//go:build system

package browser

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"forebay/appliance/test/testenv/browsertest"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/proxytest"
	"forebay/httpapi/admin"
)

// startOAuth2Proxy starts a stand-in that lets everyone sign in, and returns its address. It follows
// https://oauth2-proxy.github.io/oauth2-proxy/configuration/integrations/nginx.
func startOAuth2Proxy(t *testing.T) string {
	mux := http.NewServeMux()
	mux.HandleFunc("/oauth2/auth", func(w http.ResponseWriter, r *http.Request) {
		cookie, err := r.Cookie("_oauth2_proxy")
		if err != nil || cookie.Value == "" {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		w.Header().Set("X-Auth-Request-Email", cookie.Value)
		w.WriteHeader(http.StatusAccepted)
	})
	mux.HandleFunc("/oauth2/sign_in", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, `<html><form action="/oauth2/start">Sign in <input id="email" name="email">
			<input type="hidden" name="rd" value=%q></form>`, r.Header.Get("X-Auth-Request-Redirect"))
	})
	setCookie := func(w http.ResponseWriter, r *http.Request) {
		http.SetCookie(w, &http.Cookie{Name: "_oauth2_proxy", Value: r.FormValue("email"), Path: "/"})
		http.Redirect(w, r, r.FormValue("rd"), http.StatusFound)
	}
	mux.HandleFunc("/oauth2/start", setCookie)
	mux.HandleFunc("/oauth2/sign_out", setCookie)
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	return server.Listener.Addr().String()
}

func TestSingleSignOnRecipeMapsPeopleToTokens(t *testing.T) {
	n, ctx := startNodeWithMessage(t), newBrowserTab(t)
	replacements := []string{
		"ANNAS_TOKEN", createToken(t, n, admin.RoleAdmin),
		"SAMS_TOKEN", createToken(t, n, admin.RoleSupport),
		"127.0.0.1:8490", n.OpsAddr().String(), "127.0.0.1:4180", startOAuth2Proxy(t),
		"ssl_certificate", "#",
	}
	startNginx := func(changes ...string) string {
		address := freeport.Address(t)
		changes = append(changes, "443 ssl;", address+"; location = /readyz { return 200; }")
		return proxytest.StartNginx(t, address, proxytest.ConfigFromManual(t,
			"access.md#Single sign-on", "nginx", append(changes, replacements...)...))
	}
	url := startNginx()

	const change = "POST /breakers/database/auto"
	for _, test := range []struct {
		person, request, site string
		want                  int
	}{
		{"", "GET /messages", "same-origin", 401},
		{"eve@example.org", "GET /messages", "same-origin", 401},
		{"sam@example.org", "GET /messages", "same-origin", 200},
		{"sam@example.org", change, "same-origin", 403},
		{"anna@example.org", change, "same-origin", 200},
		{"anna@example.org", change, "same-site", 403},
		{"anna@example.org", change, "cross-site", 403},
	} {
		method, path, _ := strings.Cut(test.request, " ")
		req, _ := http.NewRequest(method, url+"/admin/v1"+path, nil)
		req.Header.Set("Cookie", "_oauth2_proxy="+test.person)
		req.Header.Set("Sec-Fetch-Site", test.site)
		req.Header.Set("X-Auth-Request-Email", "anna@example.org") // forged
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != test.want {
			t.Errorf("%+v: got %d", test, resp.StatusCode)
		}
	}

	signIn := func(email string) {
		waitForText(t, ctx, "body", "Sign in")
		runActions(t, ctx, browsertest.Load(chromedp.SendKeys("#email", email+kb.Enter)))
	}
	// With -count, the shared browser still has the cookie of this test's previous run.
	runActions(t, ctx, browsertest.Navigate(url+"/oauth2/sign_out?rd=/messages"))
	signIn("sam@example.org")
	waitForText(t, ctx, "#results", privateReference)
	waitForText(t, ctx, "#connection-text", "Live")

	// If the proxy ignores the logout, the page must not pretend that it has happened.
	runActions(t, ctx, browsertest.Navigate(startNginx("if ($request", "#")))
	waitForText(t, ctx, "#connection-text", "Live")
	runActions(t, ctx, chromedp.Click("#login"))
	waitForText(t, ctx, "#toast", "You are still logged in")

	runActions(t, ctx, browsertest.Navigate(url+"/messages"))
	waitForText(t, ctx, "#login", "Log out")
	logOut(t, ctx)
	signIn("eve@example.org")
	checkOnlyLoginForm(t, ctx)
}
