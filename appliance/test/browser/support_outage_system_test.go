//go:build system

package browser

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/admin"
)

// openAsSupport opens a path of the status page in a new tab, and logs in.
func openAsSupport(t *testing.T, n *appliancetest.Node, path string) context.Context {
	t.Helper()
	ctx := newBrowserTab(t)
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(n.OpsURL+path))
	logInWithRole(t, ctx, n, admin.RoleSupport)
	return ctx
}

func TestSupportResendsAnEmailToThoseWhoMissedIt(t *testing.T) {
	relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
	n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay))
	n.Request("PUT", "/v1/suppressions/bob@example.org", `{"reason": "bounce"}`)
	fields := acceptance.EmailTo("ann@example.org")
	fields["cc"] = []string{"bob@example.org", "eve@example.org"}
	id := n.MustSubmit(fields)
	n.WaitForStatus(id, "sent")

	ctx := openAsSupport(t, n, "/messages?id="+id)
	waitForText(t, ctx, "#message-status", "bob@example.org is on the account's suppression list")
	runActions(t, ctx, chromedp.Click("#suppressions button"), chromedp.Click("#confirm-yes"))
	waitForText(t, ctx, "#message-status", "has since been removed")
	checkDesktopAndPhoneLayout(t, ctx, "partly-sent")

	runActions(t, ctx, chromedp.Click("#message-resend-all"))
	waitForText(t, ctx, "#confirm-text", "Those who already have it get it twice")
	runActions(t, ctx, chromedp.Click(chromedp.CSS(`#confirm-dialog [value="no"]`)), chromedp.Click("#message-resend"))
	waitForText(t, ctx, "#confirm-text", "gets a copy of their own: bob@example.org.")
	runActions(t, ctx, chromedp.Click("#confirm-yes"))
	waitForText(t, ctx, "#message-status.ok", "The provider accepted this message")
	if emails := relay.RecentEmails(); len(emails) != 2 || emails[1].To != "bob@example.org" {
		t.Errorf("got %+v, want one copy, to Bob alone", emails)
	}

	openView(t, ctx, "messages")
	waitForText(t, ctx, `#results [data-id="`+id+`"]`, "Resent", "The copy was sent")
	runActions(t, ctx, browsertest.Navigate(n.OpsURL+"/messages?id="+id))
	waitForText(t, ctx, "#message-status.ok", "resent to those who missed it")
	waitForText(t, ctx, "#resends tr:only-child", "bob@example.org")
	waitFor(t, ctx, `document.getElementById("message-resend").hidden`)
	checkDesktopAndPhoneLayout(t, ctx, "resent-to-missed")
}

func TestSupportIsNotOfferedAResendThatIsRefused(t *testing.T) {
	n := appliancetest.Start(t, appliancetest.WithWebhooks)
	endpoint, _ := n.AddEndpoint(appliancetest.NewWebhookReceiver(t).URL)
	id := acceptance.SubmitWebhook(n, endpoint, nil)
	n.WaitForStatus(id, "delivered")
	ctx := openAsSupport(t, n, "/messages?id="+id)
	waitFor(t, ctx, `document.getElementById("message-resend")?.hidden === false`)

	for _, step := range []struct {
		change func()
		reason string
	}{
		{func() { n.Request("POST", "/v1/endpoints/"+endpoint+"/disable", "") }, "once the endpoint is enabled"},
		{func() { n.Request("DELETE", "/v1/endpoints/"+endpoint, "") }, "endpoint has been deleted"},
		{func() { _ = n.Admin.DeleteAccount(t.Context(), "acme", "cancel") }, "account has been deleted"},
	} {
		step.change()
		runActions(t, ctx, browsertest.Load(chromedp.Reload()))
		waitForText(t, ctx, "#message-status", step.reason)
		waitFor(t, ctx, `document.getElementById("message-resend").hidden`)
	}
}

func TestOnlyAnAdminSeesSubjects(t *testing.T) {
	n := appliancetest.Start(t, acceptance.WithCapture)
	const subject = "739184 is your login code"
	for _, priority := range []string{"high", "critical"} {
		n.WaitForStatus(n.MustSubmit(jsonObject{
			"channel":  "email",
			"to":       "ann@example.org",
			"priority": priority,
			"subject":  subject,
			"body":     "b",
		}), "sent")
	}

	ctx := openAsSupport(t, n, "/messages")
	const isHidden = `!document.body.textContent.includes("739184 is")`
	waitForText(t, ctx, "#results-note", "2 shown")
	waitFor(t, ctx, isHidden)
	runActions(t, ctx, chromedp.Click("#results tr:last-child a"))
	waitForText(t, ctx, "#message-title", "ann@example.org")
	waitFor(t, ctx, isHidden)

	logOut(t, ctx)
	logInWithRole(t, ctx, n, admin.RoleAdmin)
	openView(t, ctx, "messages")
	waitForText(t, ctx, "#results tr:first-child", subject)
}

func TestSearchKeepsItsPagesAndDropsItsRowsAfterAnError(t *testing.T) {
	database := pgtest.StartPostgres(t)
	n := appliancetest.Start(t, appliancetest.WithPostgres(database.URL()), acceptance.WithCapture)
	n.Request("PUT", "/v1/suppressions/ann@example.org", "{}")
	for range 30 {
		n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("ann@example.org")), "suppressed")
	}

	ctx := newBrowserTab(t)
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(n.OpsURL+"/messages?to=ann@example.org"))
	logInWithRole(t, ctx, n, admin.RoleOperator)
	wantRows := func(count int) {
		t.Helper()
		waitFor(t, ctx, fmt.Sprintf(`document.querySelectorAll("#results tr").length === %d`, count))
	}
	wantRows(25)
	runActions(t, ctx, chromedp.Click("#results-more"))
	wantRows(30)

	// A copy appears in the list only once the page has loaded it again.
	runActions(t, ctx, chromedp.Click("#results tr:last-child a"))
	waitForText(t, ctx, "#message-state", "Suppressed")
	n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("ann@example.org")), "suppressed")
	evaluateJS[bool](t, ctx, `(history.back(), true)`)
	waitForText(t, ctx, "#results-note", "31 shown")
	waitForText(t, ctx, "#results-resend", "Resend 31")

	database.Kill()
	appliancetest.Eventually(
		t,
		time.Minute,
		"the node has noticed",
		func() bool { return n.Metric("forebay_store_up") == 0 },
	)
	runActions(t, ctx, chromedp.SendKeys("#filter-text", "x"+kb.Enter))
	waitForText(t, ctx, "#results-note", "The search failed")
	wantRows(0)
	waitFor(t, ctx, `document.getElementById("results-resend").hidden`)
}
