//go:build system

package web_test

// What somebody needs who tries the status page for the first time.

import (
	"bytes"
	"context"
	"fmt"
	"image"
	"image/png"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
)

// enter opens a page of the stage, and logs in.
func enter(t *testing.T, ctx context.Context, s *stage, path string) {
	t.Helper()
	run(t, ctx, look(1280, 900, "light"), chromedp.Navigate(s.URL+path))
	run(t, ctx, chromedp.Click("#login"), chromedp.SendKeys("#token", s.token+kb.Enter))
	reads(t, ctx, "#login", "Log out")
}

// reads waits until an element shows all of the texts.
func reads(t *testing.T, ctx context.Context, selector string, texts ...string) {
	t.Helper()
	for _, text := range texts {
		const shows = `(e => Boolean(e?.checkVisibility() && e.innerText.includes(%q)))(document.querySelector(%q))`
		await(t, ctx, fmt.Sprintf(shows, text, selector))
	}
}

// sayYes clicks a button, says yes to its question, and wants the appliance to get a call.
func sayYes(t *testing.T, ctx context.Context, s *stage, button, call string) {
	t.Helper()
	value[bool](t, ctx, `(document.getElementById("toast").textContent = "", true)`)
	run(t, ctx, chromedp.Click(chromedp.CSS(button)), chromedp.WaitVisible("#sure-yes"), chromedp.Click("#sure-yes"))
	await(t, ctx, `document.getElementById("toast").textContent !== ""`)
	if calls := s.changes(); !slices.Contains(calls, call) {
		t.Errorf("calls: %v, want %s", calls, call)
	}
}

// bothSizes looks at what is shown on a phone, too.
func bothSizes(t *testing.T, ctx context.Context, name string) {
	t.Helper()
	value[bool](t, ctx, `document.getElementById("toast").hidden = true`)
	shoot(t, ctx, name+"-wide-light")
	run(t, ctx, look(390, 844, "dark"))
	await(t, ctx, `innerWidth === 390`)
	notWider(t, ctx)
	shoot(t, ctx, name+"-phone-dark")
	run(t, ctx, look(1280, 900, "light"))
}

// TestWebhooksThatWait: the verdict counts what waits behind the log, too. A receiver that fails
// has its last answer, its messages and "Try now" beside it.
func TestWebhooksThatWait(t *testing.T) {
	s, ctx := newStage(t), browser(t)
	w := watchPage(t, ctx, s.URL)
	s.hold(story())
	quiet := func() object {
		status := healthy()
		status["wal"].(object)["backlog"] = object{}
		status["channels"] = []object{{"name": "webhook", "rate": 0, "queued": 30, "in_flight": 0, "deferred": 400}}
		return status
	}
	s.play(quiet(), true)
	enter(t, ctx, s, "/")
	reads(t, ctx, "#verdict-more", "30 are waiting to be sent, 400 are to be sent later.")

	status := quiet()
	status["webhooks"].(object)["backlog"] = object{"messages": 430, "receivers": 2, "top_receivers": []object{
		{"name": "webhook:ep_abcdefgh23456777", "endpoint": "ep_abcdefgh23456777", "account": "acme",
			"host": "billing.acme.example", "messages": 400, "since": ago(time.Hour),
			"cause": "the receiver answered 503 Service Unavailable"},
		{"name": "webhook:hooks.example.com:443", "host": "hooks.example.com", "messages": 30,
			"since": ago(time.Minute), "cause": "connect: connection refused"}}}
	s.play(status, true)
	reads(t, ctx, "#verdict", "The appliance is well, but webhooks wait.")
	reads(t, ctx, "#verdict-more", "430 webhooks wait for 2 receivers that fail.")
	reads(t, ctx, "#held", "billing.acme.example\nacme", "400 messages wait",
		"Its server is down or too busy.\nthe receiver answered 503",
		"Nothing listens at that address.\nconnect: connection refused")
	bothSizes(t, ctx, "webhooks-wait")
	sayYes(t, ctx, s, "#held li:last-child button", "POST /receivers/webhook:hooks.example.com:443/retry null")
	run(t, ctx, chromedp.Click(chromedp.CSS("#held li:last-child a")))
	await(t, ctx, listed+` === "`+id(2)+`"`)
	w.check(t)
}

// TestTryNowBesideTheAdvice: where an alert asks to have a service tried, a button does that. The
// cause is in plain words, and no breaker is called open or closed.
func TestTryNowBesideTheAdvice(t *testing.T) {
	s, ctx := newStage(t), browser(t)
	w := watchPage(t, ctx, s.URL)
	status := memberAway()
	status["alerts"] = status["alerts"].([]object)[1:]
	status["breakers"].([]object)[1] = object{"name": "email", "state": "open", "since": ago(time.Minute),
		"reason": "dial tcp 10.0.0.25:587: connect: connection refused"}
	s.play(status, true)
	enter(t, ctx, s, "/")
	reads(t, ctx, "#verdict-more", "its messages wait. Nothing listens at that address.")
	reads(t, ctx, "#verdict-technical", "dial tcp 10.0.0.25:587: connect: connection refused")
	reads(t, ctx, "#alerts", "No host has that name.")
	reads(t, ctx, "#breakers", "paused", "working", "Nothing listens at that address.\ndial tcp")
	if text := value[string](t, ctx, `document.querySelector(".parts").innerText`); strings.Contains(text, "closed") ||
		strings.Contains(text, "open") {
		t.Errorf("the parts say: %s", text)
	}
	sayYes(t, ctx, s, "#verdict-do button", "POST /breakers/email/auto null")
	sayYes(t, ctx, s, "#alerts button", "POST /breakers/whatsapp/auto null")

	run(t, ctx, chromedp.Click("#record-more summary"))
	reads(t, ctx, "#record", "anna: delete account acme", "refused: forbidden", "bob: list messages")
	await(t, ctx, `!document.getElementById("record").textContent.includes("/admin/v1")`)
	bothSizes(t, ctx, "try-now")
	w.check(t)
}

const listed = `[...document.querySelectorAll("#found tr")].map((r) => r.dataset.id).join()`

// TestListOfMessages: it has callbacks only when asked, follows what happens, and finds a message
// by a part of its reference.
func TestListOfMessages(t *testing.T) {
	s, ctx := newStage(t), browser(t)
	w := watchPage(t, ctx, s.URL)
	all := story()
	s.hold(all[1:3])
	enter(t, ctx, s, "/messages")
	await(t, ctx, listed+` === "`+id(2)+`"`)
	run(t, ctx, chromedp.Click("#find-callbacks"))
	await(t, ctx, listed+` === "`+id(1)+","+id(2)+`"`)

	value[bool](t, ctx, `(document.querySelector("#found a").focus(), true)`)
	s.hold(all[:3])
	status := healthy()
	status["store"].(object)["stored"] = 1
	s.play(status, true)
	await(t, ctx, listed+` === "`+id(0)+","+id(1)+","+id(2)+`"`)
	await(t, ctx, `document.activeElement.closest("tr").dataset.id === "`+id(1)+`"`)
	bothSizes(t, ctx, "list")

	run(t, ctx, chromedp.SendKeys("#find-text", "4711"))
	reads(t, ctx, "#found-note", "1 shown with “4711” in reference or recipient")
	await(t, ctx, listed+` === "`+id(0)+`"`)
	w.check(t)
}

// TestPictureOfAMail: its HTML is shown with its styles and attached pictures, but it runs nothing
// and reaches nobody. Its attachments are files.
func TestPictureOfAMail(t *testing.T) {
	var reached atomic.Int32
	spy := httptest.NewUnstartedServer(http.NotFoundHandler())
	spy.Config.ConnState = func(net.Conn, http.ConnState) { reached.Add(1) }
	spy.Start()
	defer spy.Close()
	var logo bytes.Buffer
	if err := png.Encode(&logo, image.NewGray(image.Rect(0, 0, 48, 24))); err != nil {
		t.Fatal(err)
	}
	s, ctx := newStage(t), browser(t)
	s.content = object{"subject": "Your invoice", "names": object{"mia+orders@example.com": "Mia Example"},
		"html": strings.ReplaceAll(`<link rel="preconnect" href="SPY"><meta http-equiv="refresh" content="0;SPY">
			<style>@import "SPY/css"; body { font-family: sans-serif; background: url(SPY/paper) }</style>
			<script>parent.document.title = "owned"</script><iframe src="SPY/frame"></iframe>
			<img src="cid:logo" id="logo" onload="parent.document.title = 'owned'">
			<h1 style="color: rgb(200, 60, 0)">Thank you, Mia</h1><img src="SPY/pixel" alt="Our shop">
			<p>Your invoice is attached. <a href="SPY/pay">Pay now</a></p>`, "SPY", spy.URL),
		"attachments": []object{
			{"filename": "invoice.pdf", "content_type": "application/pdf", "content": []byte("%PDF-1.7")},
			{"filename": "logo.png", "content": logo.Bytes(), "content_id": "logo"},
			{"filename": "terms.pdf", "url": "https://files.example.org/terms.pdf"}}}
	s.hold(story())
	enter(t, ctx, s, "/messages?id="+id(0))
	reads(t, ctx, "#timeline", "lets strangers wait", "450 4.2.0 greylisted")
	run(t, ctx, chromedp.Click("#message-text"))
	reads(t, ctx, "#message-content", "Mia Example", "invoice.pdf\napplication/pdf · 8 B", "Fetched from https://files")
	const mail = `document.querySelector("iframe").contentDocument`
	await(t, ctx, mail+`?.getElementById("logo")?.naturalWidth === 48`)
	await(t, ctx, `getComputedStyle(`+mail+`.querySelector("h1")).color === "rgb(200, 60, 0)"`)
	value[bool](t, ctx, `(`+mail+`.querySelector("a").click(), true)`)
	bothSizes(t, ctx, "mail")
	await(t, ctx, mail+`.body.innerText.includes("Thank you, Mia") && !document.title.includes("owned")`)
	if n := reached.Load(); n != 0 {
		t.Errorf("the mail has reached out %d times", n)
	}
	file := value[string](t, ctx, `(a => a.download + " " + a.href)(document.querySelector("a[download]"))`)
	if file != "invoice.pdf data:application/octet-stream;base64,JVBERi0xLjc=" {
		t.Errorf("the first file is %s", file)
	}
	await(t, ctx, `!document.getElementById("message-content").textContent.includes("JVBER")`)
}
