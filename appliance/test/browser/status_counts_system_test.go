//go:build system

package browser

import (
	"context"
	"fmt"
	"maps"
	"net/url"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/httpapi/admin"
)

// waitForExactText waits until the text of an element is want.
func waitForExactText(t *testing.T, ctx context.Context, selector, want string) {
	t.Helper()
	waitFor(t, ctx, fmt.Sprintf(`document.querySelector(%q)?.textContent === %q`, selector, want))
}

func TestCountsBecomeLowerBoundsWhenTheNodeRestarts(t *testing.T) {
	ctx, receiver := newBrowserTab(t), appliancetest.NewWebhookReceiver(t)
	n := appliancetest.Start(t, appliancetest.WithWebhooks, appliancetest.WithEmbeddedStore)
	token := createToken(t, n, admin.RoleViewer)
	sendAndCheck := func(count int, want string) {
		runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(n.OpsURL+"/"))
		enterToken(t, ctx, token)
		for range count {
			n.MustSubmit(jsonObject{"channel": "webhook", "to": receiver.URL, "body": "{}"})
		}
		waitForExactText(t, ctx, "#top-accounts td:nth-child(2)", want)
		openView(t, ctx, "accounts")
		waitForText(t, ctx, "#accounts .usage", "\n"+want+" of ")
		waitForExactText(t, ctx, "#total-sent .metric", want)
		waitForExactText(t, ctx, `#deliveries [data-key="webhook"] td a`, want)
	}

	sendAndCheck(5, "5") // a new node has forgotten nothing
	n = n.Restart()
	sendAndCheck(2, "≥\u00a02")
	waitForText(t, ctx, `#accounts [data-label="429 responses"]`, "≥\u00a00")
	checkDesktopAndPhoneLayout(t, ctx, "restarted-accounts")

	openView(t, ctx, "./")
	waitForText(t, ctx, "#deliveries-scope", "lower bound", "node 1")
	waitForExactText(t, ctx, "#total-failed .metric", "≥\u00a00")
	waitForExactText(t, ctx, `#channels [data-key="webhook"] td:last-child`, "≥\u00a00")
	checkDesktopAndPhoneLayout(t, ctx, "restarted-status")
}

func TestTotalsAreLowerBoundsWithoutAnUnreachableNode(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	s.setStatus(memberUnreachableStatus(), false)
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(s.URL+"/node"))
	waitForText(t, ctx, "#nodes-total", "≥\u00a0539", "≥\u00a092")
}

func TestCountsLinkToTheMessagesThatTheyCount(t *testing.T) {
	ctx := newBrowserTab(t)
	n := startNodeWithSMSVendor(t, "sms", new(smsVendorStub))
	n.Request("PUT", "/v1/suppressions/+4915112300001", "")
	sendSMSCode(n, 1, 60)
	n.WaitForStatus(sendSMSCode(n, 2, 1), "expired")
	sendSMSCode(n, 3, 3600)

	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(n.OpsURL+"/"))
	logInWithRole(t, ctx, n, admin.RoleViewer)
	var linked [][2]string // the URL and the count of each link
	checkLink := func(selector, count string, want url.Values) {
		t.Helper()
		waitForExactText(t, ctx, selector, count)
		link, err := url.Parse(evaluateJS[string](t, ctx,
			fmt.Sprintf(`document.querySelector(%q).href`, selector)))
		if err != nil {
			t.Fatal(err)
		}

		linked = append(linked, [2]string{link.String(), count})
		got := link.Query()
		// The hour moves on in whole minutes, which it may do at any moment.
		start, err := time.Parse(time.RFC3339, got.Get("failed_after"))
		if age := time.Since(start); err == nil && start.Equal(start.Truncate(time.Minute)) &&
			age >= 59*time.Minute && age < 61*time.Minute {
			got.Set("failed_after", "HOUR")
		}
		if !maps.EqualFunc(got, want, func(a, b []string) bool { return a[0] == b[0] }) {
			t.Errorf("%s links to %s, want %s", selector, link, want.Encode())
		}
	}

	failed := url.Values{"channel": {"sms"}, "failed_after": {"HOUR"}, "callbacks": {"false"}}
	checkLink(`#deliveries [data-key="sms"] [data-label="Failed"] a`, "2", failed)
	checkLink(`#channels [data-key="texts"] td:last-child a`, "2", failed)
	checkLink(`#deliveries [data-key="sms"] [data-label="Waiting now"] a`, "1",
		url.Values{"channel": {"sms"}, "outcome": {"waiting"}, "callbacks": {"true"}})
	openView(t, ctx, "accounts")
	checkLink(`#accounts [data-label="Waiting now"] a`, "1",
		url.Values{"account": {"acme"}, "outcome": {"waiting"}, "callbacks": {"true"}})

	for _, link := range linked {
		runActions(t, ctx, browsertest.Navigate(link[0]))
		waitForText(t, ctx, "#results-note", link[1]+" shown")
	}
}
