//go:build system

package browser

import (
	"fmt"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/httpapi/admin"
)

// TestSupportAnswersWhetherACustomerGotTheirMessage does support's job on a real node with 200
// accounts, each of which has written to one person.
func TestSupportAnswersWhetherACustomerGotTheirMessage(t *testing.T) {
	ctx := newBrowserTab(t)
	n := appliancetest.Start(t, func(c *config.Config) { c.Channels.CaptureOnly = true })
	for i := range 200 {
		n.APIKey = appliancetest.EnsureAccount(t, n.Admin, fmt.Sprint("salon-", i), "enterprise")
		email, phone := fmt.Sprint("customer", i, "@example.org"), fmt.Sprint("+49151", 12345600+i)
		if reason := map[int]string{70: "bounce", 198: "complaint"}[i]; reason != "" {
			n.Request("PUT", "/v1/suppressions/"+email, `{"reason":"`+reason+`"}`)
		}
		reference := fmt.Sprint("booking-", 4000+i)
		n.MustSubmit(jsonObject{"channel": "email", "to": email, "priority": "critical",
			"subject": "Your code is Z493817", "body": "Z493817"})
		n.MustSubmit(jsonObject{"channel": "email", "to": email, "client_ref": reference,
			"priority": "high", "subject": "Your appointment on Friday at 10:30", "body": "b"})
		n.MustSubmit(jsonObject{"channel": "whatsapp", "to": phone, "client_ref": reference,
			"template": jsonObject{"name": "appointment_reminder", "language": "en"}})
	}
	appliancetest.WaitUntilDrained(t, n.Admin)
	click := func(selector string) { runActions(t, ctx, chromedp.Click(chromedp.CSS(selector))) }
	search := func(text string, wantRows int) {
		openView(t, ctx, "messages")
		waitFor(t, ctx, `document.querySelectorAll("#results tr").length === 25`)
		runActions(t, ctx, chromedp.SendKeys("#filter-text", text+kb.Enter))
		waitForText(t, ctx, "#results-note", fmt.Sprint(wantRows, " shown, newest first."))
	}
	checkPage := func(name string) {
		checkDesktopAndPhoneLayout(t, ctx, "support-"+name)
		waitFor(t, ctx, `!/Z493817|Your appointment|Show content|as curl|Accounts|unsuccessful/
			.test(document.body.innerText)`)
	}

	token := createToken(t, n, admin.RoleSupport)
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(n.OpsURL+"/messages"))
	enterToken(t, ctx, token)
	waitForText(t, ctx, "#results", "appointment_reminder",
		"customer199@example.org\nEmail · critical")
	checkPage("list")
	runActions(t, ctx, emulateScreen(390, 844, "light"))
	for _, number := range []string{"+49 151 12345670", "0151 12345670"} {
		search(number, 1)
		waitForText(t, ctx, "#results tr:only-child", "+4915112345670")
	}
	waitFor(t, ctx, `document.getElementById("results").getBoundingClientRect().bottom < 844`)
	runActions(t, ctx, emulateScreen(1280, 900, "light"))
	checkPage("search")

	click("#results tr:only-child td:first-child a")
	waitForText(t, ctx, "#related", "customer70@example.org", "Suppressed")
	click("#related a")
	waitForText(t, ctx, "#suppressions", "A message to this address bounced")
	checkPage("bounce")
	click("#message-resend")
	waitForText(t, ctx, "#confirm-text", "will not be sent to customer70@example.org",
		"may have replaced this one: WhatsApp to +4915112345670")
	checkPage("resend")
	click(`#confirm-dialog [value="no"]`)
	click("#suppressions button")
	click("#confirm-yes")
	waitFor(t, ctx, `document.getElementById("suppressions-card").hidden`)
	click("#message-resend")
	click("#confirm-yes")
	waitForText(t, ctx, "#message-details", "Resend of", "Priority\nhigh")
	waitForText(t, ctx, "#message-status:not(.ok)", "nothing was sent", "Simulated status: sent")
	checkPage("copy")
	click("#message-back")
	waitFor(t, ctx, `document.getElementById("filter-text").value === "0151 12345670"`)

	search("customer198@example.org", 2)
	click("#results tr:last-child a")
	waitForText(t, ctx, "#suppressions", "reported an email as spam", "Your role cannot remove")
	waitFor(t, ctx, `!document.querySelector("#suppressions button")`)
	checkPage("complaint")
	openView(t, ctx, "./")
	waitForText(t, ctx, "#connection-text", "Live")
	checkPage("overview")
	openView(t, ctx, "node")
	checkPage("node")
}
