//go:build system

package web_test

import (
	"fmt"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
)

func id(n int) string { return fmt.Sprintf("019ab3c4-5d6e-7f80-8001-%012x", 1000-n) }

// story is a message that failed after three attempts, with one callback, among others.
func story() []object {
	at := func(d time.Duration) time.Time { return ago(2*time.Hour - d) }
	all := []object{{
		"id": id(0), "account": "acme", "node": 2, "seq": 41, "channel": "email", "to": "mia+orders@example.com", "status": "failed", "final": true, "priority": "high", "client_ref": "order-4711",
		"metadata": object{"tenant": "north"}, "accepted_at": at(0), "stored_at": at(40 * time.Millisecond), "failed_at": at(22 * time.Minute), "expires_at": at(24 * time.Hour),
		"error": object{"code": "invalid_recipient", "category": "recipient", "retryable": false, "channel_code": "550 5.1.1", "message": "The mailbox does not exist."},
		"attempts": []object{{"n": 1, "at": at(time.Second), "outcome": "temporary_failure", "channel_code": "450 4.2.0", "duration_ms": 112, "cause": "450 4.2.0 greylisted, try again in 300 seconds"},
			{"n": 2, "at": at(6 * time.Minute), "outcome": "temporary_failure", "channel_code": "450 4.2.0", "duration_ms": 96}, {"n": 3, "at": at(22 * time.Minute), "outcome": "permanent_failure", "channel_code": "550 5.1.1", "duration_ms": 210}},
	}, {
		"id": id(1), "account": "acme", "node": 2, "callback": true, "channel": "webhook", "to": "https://acme.example.com/forebay", "status": "delivered", "final": true, "priority": "high", "client_ref": id(0),
		"accepted_at": at(22*time.Minute + time.Second), "attempts": []object{{"n": 1, "at": at(22*time.Minute + 2*time.Second), "outcome": "sent", "channel_code": "200", "duration_ms": 31}},
	}, {
		"id": id(2), "account": "northwind", "node": 1, "channel": "webhook", "to": "https://hooks.example.com/in", "status": "queued", "final": false, "priority": "normal",
		"accepted_at": at(time.Minute), "hold_reason": "breaker_open", "next_attempt_at": time.Now().Add(20 * time.Second).UTC(),
	}}
	for n := range 40 {
		all = append(all, object{"id": id(3 + n), "account": "initech", "node": 1, "channel": "archive", "status": "stored", "final": true, "priority": "normal", "accepted_at": at(-time.Duration(n) * time.Second)})
	}
	return all
}

// TestMessages follows the way of somebody who is asked what became of a message: log in,
// search as one types, open it, read its story and its text, and send a colleague there.
func TestMessages(t *testing.T) {
	s, ctx := newStage(t), browser(t)
	w := watchPage(t, ctx, s.URL)
	s.mu.Lock()
	s.messages = story()
	s.mu.Unlock()
	run(t, ctx, look(1280, 900, "light"), chromedp.Navigate(s.URL+"/messages"))
	await(t, ctx, `!document.getElementById("messages-closed").hidden && document.getElementById("search-section").hidden`)
	run(t, ctx, chromedp.Click("#login-messages"), chromedp.SendKeys("#token", s.token+kb.Enter))
	await(t, ctx, `document.querySelectorAll("#found tr").length === 25`)
	shoot(t, ctx, "messages-wide-light")
	run(t, ctx, chromedp.Click("#found-more"))
	await(t, ctx, `document.querySelectorAll("#found tr").length === 42 && document.getElementById("found-more").hidden`)
	reads(t, ctx, "#found-note", "The list stands still")

	const refs = `[...document.querySelectorAll("#found tr")].map((r) => r.dataset.id).join()`
	run(t, ctx, chromedp.SendKeys("#find-text", "mia+orders@example.com"))
	await(t, ctx, `location.search === "?to=`+url.QueryEscape("mia+orders@example.com")+`"`) // a part of it finds the same
	await(t, ctx, refs+` === "`+id(0)+`"`)
	// By keyboard: from the search over five more fields to the table, and to its first message.
	for range 30 { // a time has a field for each of its parts
		run(t, ctx, chromedp.KeyEvent(kb.Tab))
		if value[bool](t, ctx, `document.activeElement.matches("#found a")`) {
			break
		}
	}
	run(t, ctx, chromedp.KeyEvent(kb.Enter))
	await(t, ctx, `!document.getElementById("message").hidden && document.title.startsWith("Message ")`)
	want := []string{"Accepted, and safe on disk", "Stored", "Attempt 1: to be tried again", "Attempt 2: to be tried again", "Attempt 3: refused for good", "Failed", "Callback to https://acme.example.com/forebay"}
	if got := value[[]string](t, ctx, `[...document.querySelectorAll("#timeline li > span")].map((e) => (e.querySelector("a") ?? e.firstChild).textContent)`); fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("the story is %q, want %q", got, want)
	}
	if text := value[string](t, ctx, `document.getElementById("message").innerText`); !strings.Contains(text, "The mailbox does not exist. (550 5.1.1)") || !strings.Contains(text, "greylisted, try again") || strings.Contains(text, "on its way") {
		t.Errorf("the message says %q", text)
	}
	shoot(t, ctx, "message-wide-light")
	for _, breach := range value[[]string](t, ctx, audit) {
		if !strings.HasPrefix(breach, "only ") { // this page has fewer texts
			t.Error(breach)
		}
	}
	if calls := s.changes(); len(calls) != 0 {
		t.Errorf("the text was read before it was asked for: %v", calls)
	}
	run(t, ctx, chromedp.Click("#message-text"))
	await(t, ctx, `document.getElementById("message-content").innerText.includes("It's on its way.")`)
	run(t, ctx, chromedp.Click("#message-requeue"))
	await(t, ctx, `document.getElementById("sure-dialog").open`)
	run(t, ctx, chromedp.Click("#sure-yes"))
	await(t, ctx, `document.getElementById("toast").textContent.startsWith("It is in the queue again")`)
	if calls := s.changes(); len(calls) != 2 || calls[1] != `POST /messages/resend {"ids":["`+id(0)+`"]}` {
		t.Errorf("calls: %v", calls)
	}
	run(t, ctx, look(390, 844, "dark"))
	await(t, ctx, `innerWidth === 390`)
	notWider(t, ctx)
	shoot(t, ctx, "message-phone-dark")

	// The login holds in what is opened next. An id in the search leads to its message, too.
	run(t, ctx, look(1280, 900, "dark"), chromedp.Navigate(s.URL+"/messages?id="+id(2)))
	await(t, ctx, `document.getElementById("message-now").textContent.startsWith("queued It waits for its service to be reached again")`)
	w.check(t)
	s.vanish() // the appliance restarts meanwhile
	await(t, ctx, `document.getElementById("message-note").textContent.startsWith("It could not be read")`)
	s.appear()
	await(t, ctx, `document.getElementById("message-note").textContent === "" && document.getElementById("message-now").textContent.startsWith("queued")`)
	w.forgive()
	run(t, ctx, chromedp.Click("#message-back"), chromedp.SendKeys("#find-text", id(0)))
	await(t, ctx, `location.search === "?id=`+id(0)+`" && document.getElementById("message-now").textContent.startsWith("failed")`)
	run(t, ctx, chromedp.Click(`nav a[href="./"]`))
	await(t, ctx, verdict+` === "All is well." && document.getElementById("messages-view").hidden && document.title.startsWith("All is well")`)
	w.check(t)
}

// TestOthersAddresses: 200 dead endpoints of 5,000 are a line and a list, and no
// reason to look up for whoever runs the appliance.
func TestOthersAddresses(t *testing.T) {
	s, ctx := newStage(t), browser(t)
	w := watchPage(t, ctx, s.URL)
	status := healthy()
	status["webhooks"] = object{"endpoints": 5000, "failing": 188, "disabled": 12, "newly_failing": 7, "attempted_urls": 900, "successful_urls": 880}
	status["channels"].([]object)[1]["breaker"] = "open"
	breakers := []object{{"name": "webhook", "state": "closed"}}
	for n := range 200 {
		host := fmt.Sprintf("h%d.example.invalid:443", n)
		breakers = append(breakers, object{"name": "webhook:" + host, "state": "open"})
		s.endpoints = append(s.endpoints, object{"account": fmt.Sprintf("customer-%d", n), "id": fmt.Sprintf("ep_%016x", n), "host": host, "state": "failing", "since": ago(time.Hour),
			"last_response": "503"})
	}
	status["breakers"] = breakers
	s.play(status, true)
	run(t, ctx, look(1280, 900, "light"), chromedp.Navigate(s.URL+"/"))
	await(t, ctx, verdict+` === "All is well." && document.getElementById("endpoints-line").textContent === "200 of 5,000 endpoints fail, 12 of them switched off; 7 since yesterday. Their accounts are told."`)
	if said := value[string](t, ctx, `document.getElementById("alerts-section").hidden + document.getElementById("out-note").textContent + document.querySelectorAll("#breakers li").length`); said != "trueemail, webhook, whatsapp1" {
		t.Errorf("the page makes more of it: %s", said)
	}
	run(t, ctx, chromedp.Click("#login"), chromedp.SendKeys("#token", s.token+kb.Enter))
	await(t, ctx, `document.getElementById("login").textContent === "Log out"`)
	run(t, ctx, chromedp.Click("#endpoints-more summary"))
	await(t, ctx, `document.querySelectorAll("#endpoints li").length === 200 && /^h0.example.invalid:443customer-0.*down or too busy.*503/.test(document.querySelector("#endpoints li").textContent)`)
	await(t, ctx, `document.querySelector("#endpoints a").search === "?endpoint=ep_0000000000000000"`)
	sayYes(t, ctx, s, "#endpoints li:first-child button", "POST /receivers/webhook:ep_0000000000000000/retry null")
	w.check(t)
}

// TestFirstMessage: an empty appliance shows how to send a message, and then that it has come.
func TestFirstMessage(t *testing.T) {
	s, ctx := newStage(t), browser(t)
	w := watchPage(t, ctx, s.URL)
	s.play(empty(), false)
	run(t, ctx, look(1280, 900, "light"), chromedp.Navigate(s.URL+"/"))
	await(t, ctx, `document.getElementById("first-title").textContent === "Send the first message"`)
	await(t, ctx, `document.getElementById("first-code").textContent !== ""`)
	want := `curl -sS -w '\n' http://127.0.0.1:8080/v1/messages -H "Authorization: Bearer fb_live_dev" -H 'Content-Type: application/json' -d '{"channel":"archive","body":"Hello, Forebay"}'`
	if got := value[string](t, ctx, `document.getElementById("first-code").textContent`); got != want {
		t.Errorf("the command is %s", got)
	}
	run(t, ctx, chromedp.Click("#first-copy"))
	await(t, ctx, `document.getElementById("toast").textContent === "The command is copied."`)
	status := empty()
	status["intake"].(object)["accepted_total"], status["intake"].(object)["latency"] = 1, object{"p50": .001, "p90": .001, "p99": .0012}
	status["wal"].(object)["last_seq"] = 1
	s.play(status, false)
	await(t, ctx, `document.getElementById("first-title").textContent === "It has arrived" && document.querySelectorAll("#first-steps .done").length === 2`)
	shoot(t, ctx, "first-message-wide-light")
	// One that has had messages is not new because it was restarted.
	status = empty()
	status["wal"].(object)["last_seq"] = 4711
	s.play(status, false)
	await(t, ctx, verdict+` === "All is well." && document.getElementById("first-section").hidden`)
	w.check(t)
}

// TestStoryOfAnEvent: it says what became of the event at each endpoint, and it can be canceled while a delivery waits.
func TestStoryOfAnEvent(t *testing.T) {
	s, ctx := newStage(t), browser(t)
	w := watchPage(t, ctx, s.URL)
	at := time.Now().Add(-time.Minute).UTC()
	s.mu.Lock()
	s.messages = []object{{"id": "01a2a21c-3802-7000-8000-6048d919f8eb", "account": "acme", "node": 1, "channel": "webhook", "type": "invoice.paid",
		"status": "stored", "final": true, "priority": "normal", "accepted_at": at, "stored_at": at, "deliveries": []object{
			{"id": "01a2a21c-3802-7000-8000-6048d919f8ec", "endpoint": "ep_one", "status": "delivered", "final": true},
			{"id": "01a2a21c-3802-7000-8000-6048d919f8ed", "endpoint": "ep_two", "status": "queued", "final": false}}}}
	s.mu.Unlock()
	run(t, ctx, look(1280, 900, "light"), chromedp.Navigate(s.URL+"/messages"))
	run(t, ctx, chromedp.Click("#login-messages"), chromedp.SendKeys("#token", s.token+kb.Enter))
	await(t, ctx, `document.querySelectorAll("#found tr").length === 1`)
	run(t, ctx, chromedp.Click("#found a"))
	await(t, ctx, `!document.getElementById("message").hidden && !document.getElementById("message-cancel").hidden`)
	text := value[string](t, ctx, `document.getElementById("message").innerText`)
	for _, want := range []string{"Delivery to ep_one", "Delivery to ep_two", "queued", "invoice.paid"} {
		if !strings.Contains(text, want) {
			t.Errorf("the page does not say %q: %s", want, text)
		}
	}
	w.check(t)
}
