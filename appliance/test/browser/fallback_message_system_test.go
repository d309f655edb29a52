//go:build system

package browser

import (
	"testing"

	"github.com/chromedp/chromedp"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/httpapi/admin"
)

func TestStaffSeeAPairAsOneMessage(t *testing.T) {
	ctx := newBrowserTab(t)
	n := appliancetest.Start(t, func(c *config.Config) { c.Channels.CaptureOnly = true })
	for to, status := range map[string]string{"+0001231": "delivered", "+0001232": "failed"} {
		id := n.MustSubmit(jsonObject{"channel": "whatsapp", "to": to, "body": "Z493817", "ttl_seconds": 3600,
			"client_ref": "codes",
			"fallback":   jsonObject{"channel": "email", "to": "ann@example.org", "subject": "Z493817", "body": "b"}})
		n.WaitForStatus(id, status)
	}
	runActions(t, ctx, emulateScreen(1280, 900, "light"),
		browsertest.Navigate(n.OpsURL+"/messages?account=acme&client_ref=codes"))
	logInWithRole(t, ctx, n, admin.RoleSupport)
	waitForText(t, ctx, "#results-note", "2 shown")
	waitForText(t, ctx, "#campaign", "3\nin total", "1\nEmail fallback not used")
	waitForText(t, ctx, "#results", "WhatsApp, else email")
	runActions(t, ctx, chromedp.Click(chromedp.CSS("#results tr:first-child td:first-child a")))
	waitForText(t, ctx, "#fallback", "ann@example.org")
	waitFor(t, ctx, `!document.body.innerText.includes("Z493817")`)

	runActions(t, ctx, browsertest.Navigate(n.OpsURL+"/messages"))
	waitForText(t, ctx, "#results", "Nothing was sent", "Simulated status: WhatsApp did not arrive; sent by email")
	for statuses, want := range map[[2]string]string{
		{"undelivered", "delivered"}: "ok: WhatsApp did not arrive; delivered by SMS",
		{"sent", "sent"}:             "ok: WhatsApp was not confirmed in time; sent by SMS",
		{"queued", "sent"}:           "ok: WhatsApp could not be sent yet; sent by SMS",
		{"failed", "queued"}:         "warn: WhatsApp did not arrive; trying SMS",
		{"failed", "failed"}:         "bad: WhatsApp did not arrive; SMS failed",
		{"delivered", "canceled"}:    "ok: This message arrived",
	} {
		waitFor(t, ctx, `(import(new URL("outcome.js", document.querySelector("script[type=module]").src)).then((m) => {
			const { kind, answer } = m.outcomeOf({ channel: "whatsapp", status: "`+statuses[0]+`",
				fallback_message: { channel: "sms", fallback_of: "1", status: "`+statuses[1]+`" } });
			window.got = kind + ": " + answer;
		}), window.got === "`+want+`")`)
	}
}

func TestDevModeListsTheTextThatArrived(t *testing.T) {
	ctx := newBrowserTab(t)
	file := appliancetest.NewConfigFile(t, "channels: {capture: true}")
	n := appliancetest.StartFromFile(t, file, func(o *appliance.Options) { o.Files.DevDataDir = o.Config.DataDir })
	for _, to := range []string{"+0001", "+0005"} {
		n.MustSubmit(jsonObject{"channel": "whatsapp", "to": to, "body": "Chat " + to, "ttl_seconds": 3600,
			"fallback": jsonObject{"channel": "sms", "to": to, "body": "<b>Text</b>\n" + to}})
	}
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(n.OpsURL+"/messages"))
	logInWithRole(t, ctx, n, admin.RoleAdmin)
	waitForText(t, ctx, "#results tr:first-child", "<b>Text</b> · +0005", "WhatsApp did not arrive; sent by SMS")
	waitForText(t, ctx, "#results tr:last-child", "Chat +0001", "Simulated", "Delivered")
	waitFor(t, ctx, `!document.body.innerText.includes("Nothing was sent")`)
}

func TestDeadPushTokenIsNotExplainedAsWrongURL(t *testing.T) {
	ctx := newBrowserTab(t)
	runActions(t, ctx, browsertest.Navigate(appliancetest.Start(t).OpsURL+"/messages"))
	for outcome, want := range map[string]string{
		"permanent_failure":    "Last attempt: Refused with 404. The device is gone.",
		"unclassified_failure": "Last attempt: Failed with 404. The URL was not found on the server.",
	} {
		waitFor(t, ctx, `(import(new URL("outcome.js", document.querySelector("script[type=module]").src)).then((m) => {
			window.got = m.outcomeOf({ channel: "http", status: "failed",
				error: { code: "invalid_recipient", channel_code: "404", message: "The device is gone." },
				attempts: [{ outcome: "`+outcome+`", channel_code: "404", cause: "the provider responded with 404" }],
			}).reason;
		}), window.got === "`+want+`")`)
	}
}
