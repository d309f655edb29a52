//go:build system

package browser

import (
	"context"
	"fmt"
	"net/http"
	"testing"

	"github.com/chromedp/chromedp"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/httpapi"
)

const readmeImageWidth = 1280 // pixels

// TestReadmeImages renders the status page and the portal with realistic data. If
// FOREBAY_TEST_SCREENSHOTS is set, as it is by `make screenshots`, the test saves the images that
// the README shows.
func TestReadmeImages(t *testing.T) {
	t.Run("status page", func(t *testing.T) {
		node, ctx := newFakeNode(t), newBrowserTab(t)
		runActions(t, ctx, emulateScreen(readmeImageWidth, 900, "light"), browsertest.Navigate(node.URL+"/"))
		waitForText(t, ctx, "#health-title", "Forebay is healthy.")
		waitFor(t, ctx, `document.querySelectorAll(".trace").length > 3`)
		screenshotDownToElement(t, ctx, ".chart", "status-page")
	})

	t.Run("portal", func(t *testing.T) {
		c := newPortalFixture(t, "desktop")
		id := appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](c.node, http.MethodPost, "", map[string]any{
			"url":         "https://api.example.com/webhooks",
			"description": "Syncs invoices to our accounting system",
			"types":       []string{"invoice.*", "customer.created"},
		}).ID
		eventTypes := []string{
			"customer.created", "invoice.created", "invoice.paid", "invoice.created", "invoice.overdue", "invoice.paid",
		}
		for i, eventType := range eventTypes {
			c.submitEvent(eventType)
			c.waitForRequests(i + 1)
		}

		c.runActions(emulateScreen(readmeImageWidth, 900, "light"), browsertest.Navigate(c.createLink("")))
		c.click(`#endpoints a[href="?endpoint=` + id + `"]`)
		c.waitFor(`document.querySelectorAll("#deliveries .tag.ok").length === 6`)
		c.waitForText("#endpoint-id", id)
		screenshotDownToElement(t, c.ctx, "#deliveries-table", "portal")
	})
}

// screenshotDownToElement takes a screenshot from the top of the page to just below the first
// element that matches selector.
func screenshotDownToElement(t *testing.T, ctx context.Context, selector, name string) {
	t.Helper()
	const marginPixels = 14
	bottom := evaluateJS[int64](t, ctx,
		fmt.Sprintf(`(scrollTo(0, 0), Math.ceil(document.querySelector(%q).getBoundingClientRect().bottom))`, selector))
	runActions(t, ctx, emulateScreen(readmeImageWidth, bottom+marginPixels, "light"))
	saveScreenshot(t, ctx, chromedp.CaptureScreenshot(), name)
}
