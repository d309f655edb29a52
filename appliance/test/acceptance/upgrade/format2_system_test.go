//go:build system

package upgrade

import (
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	clusteradmin "forebay/appliance/internal/cluster"
	"forebay/appliance/internal/delivery"
	"forebay/appliance/test/appliancetest"
	"forebay/httpapi/admin"
)

const (
	unknownAddress = "unknown@example.org" // the relay rejects it
	whatsAppUserID = "US.13491208655302741918"
	customer       = "cus_NffrFeUfNV2Hib" // has its own numbers
)

// format2 uses the features that need format version 2, also on messages that the older release has
// accepted. The account "clinic" has sent some of those, and is suspended while the others wait.
type format2 struct {
	*providerWorkload

	sent, waiting struct{ sms, whatsApp, newsletter *entry }
	// These wait too. The first goes to the recipient of sent.sms, and the second to that of both
	// newsletters.
	smsAfterStop, receipt *entry
	groupEmail            *entry
	unsubscribeLink       string // of sent.newsletter

	// scheduled holds emails that become due throughout the test, so that some are due soon after
	// the finalization, however long the steps before it take.
	scheduled []scheduledEmail
}

type scheduledEmail struct {
	*entry
	sendAt time.Time
}

// prepareFormat2 must be called while the older release runs.
func prepareFormat2(p *providerWorkload) *format2 {
	p.t.Helper()
	f := &format2{providerWorkload: p}
	f.addAccount("clinic", f.callbacks.URL+"/clinic", "mail", "sms", "wa")
	f.sent.sms, f.sent.whatsApp = f.send("clinic", "http", nil), f.send("clinic", "whatsapp", nil)
	f.sent.newsletter = f.send("clinic", "email", fields{"unsubscribe": true})
	for _, e := range []*entry{f.sent.sms, f.sent.whatsApp, f.sent.newsletter} {
		f.waitFor(e, "sent")
	}
	f.unsubscribeLink = regexp.MustCompile(`/unsubscribe/[^>]+`).
		FindString(f.relay.RecentEmails()[0].Text)

	f.forceBreakers("open", "mail", "sms", "wa")
	reader := f.sent.newsletter.to
	f.waiting.sms = f.send("clinic", "http", nil)
	f.waiting.whatsApp = f.send("clinic", "whatsapp", nil)
	f.waiting.newsletter = f.send("clinic", "email", fields{"to": reader, "unsubscribe": true})
	f.receipt = f.send("clinic", "email", fields{"to": reader})
	f.smsAfterStop = f.send("clinic", "http", fields{"to": f.sent.sms.to})
	f.groupEmail = f.send("clinic", "email", fields{"cc": []string{f.newAddress()}})
	f.waitFor(f.groupEmail, "queued")
	f.change("account", "suspend", "clinic")
	f.forceBreakers("auto", "mail", "sms", "wa")

	for i, start := 0, time.Now(); i < 200; i++ { // the last is due after 26 minutes
		sendAt := start.Add(time.Duration(i*i) * 40 * time.Millisecond)
		e := f.send("reminders", "email", fields{"send_at": sendAt})
		e.maxSends = math.MaxInt // it may be in flight when the database stops
		f.scheduled = append(f.scheduled, scheduledEmail{e, sendAt})
	}
	return f
}

func (f *format2) forceBreakers(action string, providers ...string) {
	f.t.Helper()
	for _, name := range providers {
		appliancetest.Eventually(f.t, timeout, "the breaker "+name+" is "+action, func() bool {
			_, err := f.nodes[0].admin.ForceBreaker(f.t.Context(), name, action)
			return err == nil
		})
	}
	f.waitForReplication()
}

// use must be called after the finalization. It restarts no node.
func (f *format2) use() {
	f.t.Helper()
	f.configure("upgraded.yaml", `
providers:
  sms: {reply_account: clinic}
  own-sms: {TWILIO, account_settings: [username, token, from]}
  own-wa: {META, app_secret_file: "SECRET", account_settings: [phone_number_id, access_token]}
  down: {TWILIO, username: u, token_file: "SECRET", from: down, fallback: sms}
`)
	kept, released := f.suppressScheduledEmails()
	f.useWaitingMessages()
	f.useNewMessages()
	f.addCustomer()
	f.useOwnNumbers()
	f.useHeadroom()
	f.waitForUnsent(kept, "suppressed")
	f.waitFor(released, "sent")
	f.waitForSchema("EXISTS (SELECT FROM permissions WHERE subject LIKE '%" + customer + "')")
}

// suppressScheduledEmails suppresses the recipients of two emails that are about to become due,
// and releases one of them again. If it is too slow for that, it takes the next two.
func (f *format2) suppressScheduledEmails() (kept, released *entry) {
	f.t.Helper()
	for {
		i := slices.IndexFunc(f.scheduled, func(s scheduledEmail) bool {
			return time.Until(s.sendAt) > time.Second
		})
		if i < 0 || i+2 > len(f.scheduled) {
			f.t.Fatal("all scheduled emails have become due")
		}
		dueAt := f.scheduled[i].sendAt
		kept, released = f.scheduled[i].entry, f.scheduled[i+1].entry
		f.scheduled = slices.Delete(f.scheduled, i, i+2)
		f.mustCall("reminders", "PUT", "/v1/suppressions/"+kept.to, "{}")
		f.mustCall("reminders", "PUT", "/v1/suppressions/"+released.to, "{}")
		f.mustCall("reminders", "DELETE", "/v1/suppressions/"+released.to, "")
		if time.Now().Before(dueAt) {
			return kept, released
		}
		for _, e := range []*entry{kept, released} {
			e.minSends = 0
			f.waitForOneOf(e, "sent", "suppressed")
		}
	}
}

func (f *format2) waitForOneOf(e *entry, statuses ...string) {
	f.t.Helper()
	appliancetest.Eventually(f.t, timeout, fmt.Sprint(e.text, " is one of ", statuses), func() bool {
		e.status = f.lookUp(e).Status
		return slices.Contains(statuses, e.status)
	})
}

// useWaitingMessages lets people react to what the older release has sent, and then releases the
// messages that it has left waiting.
func (f *format2) useWaitingMessages() {
	t := f.t
	t.Helper()
	provider, err := admin.Call[delivery.ProviderStatus](t.Context(), f.nodes[0].admin.Client,
		"GET /providers/sms", nil)
	must(t, "show the provider", err)
	patient := f.sent.sms.to
	f.replyBySMS(provider.ReplyURL, patient, "STOP")
	f.post(f.unsubscribeLink, "")
	f.report(f.sent.whatsApp, "read", 0)
	f.change("account", "resume", "clinic")
	f.waitForReplication()
	// While the account was suspended, opt-outs took effect, but no reply was passed on.
	f.replyOnWhatsApp(f.sent.whatsApp, "See you")
	f.replyBySMS(provider.ReplyURL, patient, "Thanks")

	f.waitFor(f.sent.whatsApp, "read")
	f.waitForCallback("clinic", "reply.received", `"text":"See you"`, f.sent.whatsApp.id)
	f.waitForCallback("clinic", "reply.received", `"text":"Thanks"`, patient)
	wantText(t, f.mustCall("clinic", "GET", "/v1/suppressions", ""),
		`"scope":"sms"`, `"scope":"bulk_email"`)
	f.waitForUnsent(f.waiting.newsletter, "suppressed")
	f.waitFor(f.receipt, "sent")
	f.waitFor(f.groupEmail, "sent")
	f.waitForUnsent(f.smsAfterStop, "suppressed")
	f.waitFor(f.send("clinic", "whatsapp", fields{"to": patient}), "sent")
	f.replyBySMS(provider.ReplyURL, patient, "START")
	f.waitFor(f.send("clinic", "http", fields{"to": patient}), "sent")

	f.waitFor(f.waiting.sms, "sent")
	f.report(f.waiting.sms, "undelivered", 0)
	f.waitFor(f.waiting.sms, "undelivered")
	f.waitForCallback("clinic", "message.undelivered", f.waiting.sms.id)

	// Meta's error 1 has an unknown cause, so it is retried.
	e := f.waiting.whatsApp
	f.waitFor(e, "sent")
	f.report(e, "failed", 1)
	e.minSends, e.maxSends = 2, 2
	appliancetest.Eventually(t, timeout, "the reported error is retried", func() bool {
		return f.sendCount(e) == 2
	})
	f.report(e, "delivered", 0)
	f.waitFor(e, "delivered")
}

func (f *format2) useNewMessages() {
	t := f.t
	t.Helper()
	f.addAccount("shop", "", "mail", "sms", "wa", "down")
	m := f.waitFor(f.send("shop", "email", fields{"cc": []string{unknownAddress}}), "sent")
	if len(m.LeftOut) != 1 || m.LeftOut[0].Address != unknownAddress {
		t.Errorf("got %+v, want the unknown recipient left out", m)
	}

	e := f.send("shop", "whatsapp", fields{"provider": "wa", "to": whatsAppUserID})
	f.waitFor(e, "sent")
	if r := f.lastRequest(e); r.userID != whatsAppUserID || r.to != "" {
		t.Errorf("Meta got %+v, want a user ID", r)
	}

	f.forceBreakers("open", "down")
	e = f.send("shop", "http", fields{"provider": "down"})
	f.waitFor(e, "sent")
	wantText(t, f.lastRequest(e).reportURL, "/hooks/http/sms/")
	f.report(e, "delivered", 0)
	f.waitFor(e, "delivered")

	appliancetest.Eventually(t, timeout, "the account has a test key", func() bool {
		key, err := f.nodes[0].admin.CreateKey(t.Context(), "shop",
			clusteradmin.CreateKeyRequest{IsTest: true})
		f.keys.Store("shop-test", key.Secret)
		return err == nil
	})
	f.waitForReplication()
	f.waitForUnsent(f.send("shop-test", "email", nil), "sent")
}

func (f *format2) addCustomer() {
	f.t.Helper()
	f.addAccount(customer, f.callbacks.URL+"/"+customer, "own-sms", "own-wa")
	f.mustCall(customer, "PUT", "/v1/providers/own-sms",
		`{"username":"AC1","token":"own-token","from":"42"}`)
	f.mustCall(customer, "PUT", "/v1/providers/own-wa",
		`{"phone_number_id":"42","access_token":"own-token"}`)
	f.waitForReplication()
}

// useOwnNumbers sends from the customer's numbers, and receives reports and replies at them.
func (f *format2) useOwnNumbers() {
	f.t.Helper()
	sms, whatsApp := f.send(customer, "http", nil), f.send(customer, "whatsapp", nil)
	for _, e := range []*entry{sms, whatsApp} {
		f.waitFor(e, "sent")
		if r := f.lastRequest(e); r.token != "own-token" || r.from != "42" {
			f.t.Errorf("the vendor got %+v, want the customer's credentials", r)
		}
		f.report(e, "delivered", 0)
		f.waitFor(e, "delivered")
	}
	var provider struct {
		ReplyURL string `json:"reply_url"`
	}
	text := f.mustCall(customer, "GET", "/v1/providers/own-sms", "")
	must(f.t, "decode "+text, json.Unmarshal([]byte(text), &provider))
	f.replyBySMS(provider.ReplyURL, sms.to, "Thanks")
	f.replyOnWhatsApp(whatsApp, "Thanks")
	f.waitForCallback(customer, "reply.received", sms.to)
	f.waitForCallback(customer, "reply.received", whatsApp.id)
}

// useHeadroom relies on a rate limit window that outlasts the test.
func (f *format2) useHeadroom() {
	f.t.Helper()
	const limit = 20
	f.change("plan", "set", "small", "--requests-per-minute", fmt.Sprint(limit),
		"--burst", fmt.Sprint(limit), "--concurrent", "10")
	f.createAccount(f.nodes[0], "newsletter", "small")
	f.waitForReplication()
	submit := func(priority string) int {
		body := fields{"channel": "archive", "body": "b", "priority": priority}
		return f.target(f.nodes[0], "newsletter").Send("", body, nil).StatusCode
	}
	accepted := 0
	appliancetest.Eventually(f.t, timeout, "low messages reach their limit", func() bool {
		status := submit("low")
		if status == http.StatusAccepted {
			accepted++
		}
		return status == http.StatusTooManyRequests && accepted >= limit*9/10
	})
	if accepted > limit*9/10 {
		f.t.Fatalf("%d low messages were accepted, with a limit of %d", accepted, limit)
	}
	appliancetest.Eventually(f.t, timeout, "a normal message is accepted", func() bool {
		return submit("normal") == http.StatusAccepted
	})
}

func (f *format2) replyBySMS(replyURL, from, text string) {
	f.t.Helper()
	f.postAsTwilio(replyURL,
		url.Values{"MessageSid": {f.uniqueName("SM")}, "From": {from}, "Body": {text}})
}

func (f *format2) replyOnWhatsApp(quoted *entry, text string) {
	f.t.Helper()
	r := f.lastRequest(quoted)
	f.postAsMeta(r.from, "messages", fmt.Sprintf(`{"context":{"id":%q},"from":%q,"id":%q,`+
		`"timestamp":"%d","type":"text","text":{"body":%q}}`,
		r.id, quoted.to[1:], f.uniqueName("wamid."), time.Now().Unix(), text))
}

// waitForCallback waits until the account has received a callback that contains all parts.
func (f *format2) waitForCallback(account string, parts ...string) {
	f.t.Helper()
	appliancetest.Eventually(f.t, timeout, fmt.Sprint(account, " gets ", parts), func() bool {
		return slices.ContainsFunc(f.callbacks.AcceptedBodies("/"+account), func(body string) bool {
			return !slices.ContainsFunc(parts, func(p string) bool { return !strings.Contains(body, p) })
		})
	})
}

// settleScheduledEmails waits for the emails that are due, and cancels the others.
func (f *format2) settleScheduledEmails() {
	f.t.Helper()
	for _, s := range f.scheduled {
		if time.Until(s.sendAt) < time.Second {
			f.waitFor(s.entry, "sent")
			continue
		}
		status, text := f.call("reminders", "POST", "/v1/messages/"+s.id+"/cancel", "")
		if time.Now().Before(s.sendAt) {
			if status != http.StatusOK {
				f.t.Fatalf("cancel %+v: %d %s", *s.entry, status, text)
			}
			f.waitForUnsent(s.entry, "canceled")
		} else {
			s.minSends = 0
			f.waitForOneOf(s.entry, "sent", "canceled")
		}
	}
}
