//go:build system

package api

import (
	"net/http"
	"regexp"
	"testing"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/freeport"
)

// A new user follows the greeting's link, and sends the first example without typing anything.
// The test is not parallel, because the viewer needs a CPU for seconds to draw the document.
func TestRequestFromAPIReferenceIsDelivered(t *testing.T) {
	s := newTutorialSession(t, "FOREBAY_HTTP_LISTEN="+freeport.Address(t),
		"FOREBAY_HTTP_OPS_LISTEN="+freeport.Address(t))
	s.enter("# Terminal 1\nbin/forebay serve --dev")
	s.awaitOutput("Press Ctrl-C to stop.")
	link := regexp.MustCompile(`API reference +(\S+)/docs(#\S+)`).FindStringSubmatch(s.output())
	if link == nil {
		t.Fatal("the greeting has no link to the API reference")
	}
	p := acceptance.OpenPageAt(t, link[1], "/"+link[2]) // the redirect to /docs keeps the fragment
	p.AwaitCondition(`document.querySelector(".authorize.locked") !== null`)
	p.AwaitCondition(`location.pathname === "/docs" && !document.body.innerText.includes("surrogate")`)
	p.Click("#operations-messages-submitMessage .opblock-summary-control")
	p.AwaitCondition(`document.querySelector(".body-param__text")?.value.includes("demo.hello") === true`)
	p.Click(".execute")
	p.AwaitCondition(`document.querySelector(".live-responses-table tbody td")?.textContent === "202"`)
	s.awaitOutput("webhook received: demo.hello\nsignature verified, responded 200")
	p.SaveScreenshot("api-reference")
	p.CheckNoProblems()
}

func TestAPIReferenceNeedsDevelopmentMode(t *testing.T) {
	t.Parallel()
	n := appliancetest.Start(t)
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	for _, path := range []string{"/", "/docs", "/docs/", "/docs/swagger-ui-bundle.js"} {
		resp, err := client.Get(n.URL + path)
		must(t, "get "+path, err)
		resp.Body.Close()
		if resp.StatusCode != http.StatusNotFound {
			t.Errorf("%s: got %s, want 404", path, resp.Status)
		}
	}
}
