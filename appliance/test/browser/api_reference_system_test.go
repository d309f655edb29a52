//go:build system

package browser

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"

	"forebay/appliance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/browsertest"
)

// openAPIReference opens /docs with the key of a new node's account. The account has no endpoints.
func openAPIReference(t *testing.T, ctx context.Context) *appliancetest.Node {
	t.Helper()
	file := appliancetest.NewConfigFile(t, "channels: {capture: true}")
	n := appliancetest.StartFromFile(t, file, func(o *appliance.Options) { o.Files.DevDataDir = o.Config.DataDir })
	runActions(t, ctx, browsertest.Navigate(n.URL+"/docs#"+n.APIKey))
	waitFor(t, ctx, `document.querySelector(".authorize.locked") !== null`)
	return n
}

// findInOperation returns a JavaScript expression for an element of an operation.
func findInOperation(operationID, selector string) string {
	return fmt.Sprintf(`document.querySelector(".opblock[id$=-%s] %s")`, operationID, selector)
}

func clickInOperation(t *testing.T, ctx context.Context, operationID, selector string) {
	t.Helper()
	waitFor(t, ctx, `(e => Boolean(e) && (e.click(), true))(`+findInOperation(operationID, selector)+`)`)
}

// executeAPIExample expands an operation, sends the prefilled request, and returns the response as the page shows it.
func executeAPIExample(t *testing.T, ctx context.Context, operationID string) (status, body string) {
	t.Helper()
	clickInOperation(t, ctx, operationID, ".opblock-summary-control")
	waitFor(t, ctx, `Boolean(`+findInOperation(operationID, ".body-param__text")+`?.value)`)
	clickInOperation(t, ctx, operationID, ".execute")

	statusCell := findInOperation(operationID, ".live-responses-table tbody td")
	bodyBlock := findInOperation(operationID, ".live-responses-table .highlight-code pre")
	waitFor(t, ctx, statusCell+` !== null`)
	return evaluateJS[string](t, ctx, statusCell+`.textContent`),
		evaluateJS[string](t, ctx, bodyBlock+`?.textContent ?? ""`)
}

func TestAPIReferenceSendsExamplesThatAreNotJSON(t *testing.T) {
	ctx := newBrowserTab(t)
	n := openAPIReference(t, ctx)

	status, body := executeAPIExample(t, ctx, "submitBatch")
	if status != "200" || strings.Count(body, `"status":"accepted"`) != 2 || !strings.HasPrefix(body, `{"index":0`) {
		t.Errorf("batch: got %s %s, want only two accepted lines", status, body)
	}

	if status, body := executeAPIExample(t, ctx, "importSuppressions"); status != "204" {
		t.Errorf("import: got %s %s, want 204", status, body)
	}
	if list := n.MustGet("/v1/suppressions"); strings.Count(list, `"address"`) != 2 {
		t.Errorf("got the suppression list %s, want two entries", list)
	}
}

func TestAPIReferenceFitsOnAPhone(t *testing.T) {
	ctx := newBrowserTab(t)
	// Unlike a narrow window, a phone lays out a page 980 pixels wide unless the page says otherwise.
	runActions(t, ctx, chromedp.EmulateViewport(375, 667, chromedp.EmulateMobile))
	openAPIReference(t, ctx)
	checkFits := func(name, selector string) {
		t.Helper()
		if got := evaluateJS[int](t, ctx, `document.documentElement.scrollWidth`); got != 375 {
			t.Errorf("%s: the page is %d pixels wide, want 375. Beyond the edge: %s", name, got,
				evaluateJS[string](t, ctx, `[...new Set([...document.querySelectorAll("body *")]
					.filter((e) => e.getBoundingClientRect().right > 375)
					.map((e) => e.tagName + "." + e.getAttribute("class")))].slice(0, 20).join()`))
		}
		evaluateJS[bool](t, ctx, fmt.Sprintf(`document.querySelector(%q).scrollIntoView(), true`, selector))
		saveScreenshot(t, ctx, chromedp.CaptureScreenshot(), "api-reference-phone-"+name)
	}
	checkFits("collapsed", "#operations-tag-endpoints")

	// The viewer needs more than a minute to draw all operations at once. These have the longest patterns, the longest
	// path, and a callback's headers.
	for _, id := range []string{"listMessages", "getEndpointDelivery", "onEndpoint"} {
		clickInOperation(t, ctx, id, ".opblock-summary-control")
		waitFor(t, ctx, findInOperation(id, ".responses-wrapper")+` !== null`)
		checkFits(id, ".opblock.is-open")
		clickInOperation(t, ctx, id, ".opblock-summary-control")
	}

	executeAPIExample(t, ctx, "submitMessage")
	checkFits("response", ".request-url")
	checkFits("headers", ".headers-wrapper")

	clickInOperation(t, ctx, "submitMessage", ".opblock-section-request-body [data-name=model]")
	waitFor(t, ctx, findInOperation("submitMessage", ".json-schema-2020-12-property")+` !== null`)
	checkFits("schema", ".opblock-section-request-body")
}
