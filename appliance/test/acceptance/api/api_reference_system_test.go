//go:build system

package api

import (
	"bytes"
	"encoding/json"
	"io"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"testing"

	"go.yaml.in/yaml/v4"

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

func TestDevelopmentNodeAcceptsEveryExampleOfAPIReference(t *testing.T) {
	t.Parallel()
	address := freeport.Address(t)
	s := newTutorialSession(t, "FOREBAY_HTTP_LISTEN="+address, "FOREBAY_HTTP_OPS_LISTEN="+freeport.Address(t))
	s.enter("# Terminal 1\nbin/forebay serve --dev")
	s.awaitOutput("Press Ctrl-C to stop.")
	key := regexp.MustCompile(`fb_live_[\w-]+`).FindString(s.output())

	var spec struct {
		Paths map[string]struct {
			Post struct {
				RequestBody struct {
					Content map[string]struct {
						Examples map[string]struct{ Value any }
					}
				} `yaml:"requestBody"`
			}
		}
	}
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	document, err := client.Get("http://" + address + "/openapi.yaml")
	must(t, "get the document", err)
	defer document.Body.Close()
	must(t, "parse the document", yaml.NewDecoder(document.Body).Decode(&spec))
	examples := spec.Paths["/v1/messages"].Post.RequestBody.Content["application/json"].Examples
	names := slices.Sorted(maps.Keys(examples))
	if want := []string{"email", "event", "fallback", "push", "sms", "whatsapp"}; !slices.Equal(names, want) {
		t.Errorf("got the examples %v, want %v", names, want)
	}
	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			body, err := json.Marshal(examples[name].Value)
			must(t, "encode the example", err)
			req, err := http.NewRequest(http.MethodPost, "http://"+address+"/v1/messages", bytes.NewReader(body))
			must(t, "create the request", err)
			req.Header = http.Header{"Authorization": {"Bearer " + key}, "Content-Type": {"application/json"}}
			resp, err := client.Do(req)
			must(t, "submit the example", err)
			defer resp.Body.Close()
			if response, _ := io.ReadAll(resp.Body); resp.StatusCode != http.StatusAccepted {
				t.Errorf("%s: got %s, want 202: %s", body, resp.Status, response)
			}
		})
	}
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
