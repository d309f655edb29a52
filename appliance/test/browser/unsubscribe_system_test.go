//go:build system

package browser

import (
	"regexp"
	"testing"

	"github.com/chromedp/chromedp"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/appliance/test/testenv/fakes"
)

func TestRecipientUnsubscribesOnAPhone(t *testing.T) {
	ctx := newBrowserTab(t)
	relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
	n := appliancetest.Start(t, func(c *config.Config) {
		e := &c.Channels.Email
		e.Enabled, e.Host, e.Port, e.TLS = true, relay.Host(), relay.Port(), "none"
		e.From, c.HTTP.PublicURL = "Northwind Books <news@example.org>", "https://example.org"
	})
	newsletter := map[string]any{"channel": "email", "to": "ann@example.org", "subject": "News",
		"body": "text", "unsubscribe": true}
	n.WaitForStatus(n.MustSubmit(newsletter), "sent")
	path := regexp.MustCompile(`/unsubscribe/[^>]+`).FindString(relay.RecentEmails()[0].Text)
	checkPage := func(name string, texts ...string) {
		t.Helper()
		waitForText(t, ctx, "main", texts...)
		checkNoOverflow(t, ctx)
		checkScreenshot(t, ctx, "unsubscribe-"+name)
	}

	runActions(t, ctx, emulateScreen(320, 640, "light"), browsertest.Navigate(n.URL+path[:len(path)-1]))
	checkPage("broken", "This link does not work")

	runActions(t, ctx, emulateScreen(390, 844, "light"), browsertest.Navigate(n.URL+path))
	checkPage("question", "from Northwind Books?")
	if got := evaluateJS[int](t, ctx, `document.querySelector("button").offsetHeight`); got < 44 {
		t.Errorf("the button is %d pixels tall, too small for a finger", got)
	}
	n.WaitForStatus(n.MustSubmit(newsletter), "sent")

	runActions(t, ctx, emulateScreen(390, 844, "dark"), browsertest.Load(chromedp.Click("form > button")))
	checkPage("confirmed", "You are unsubscribed", "from Northwind Books.")
	n.WaitForStatus(n.MustSubmit(newsletter), "suppressed")
}
