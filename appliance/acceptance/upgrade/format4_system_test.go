//go:build system

package upgrade

import (
	"fmt"
	"net/http"
)

// checkFallbackNeedsFinalization must be called while every node runs the current source at format
// version 3.
func (p *providerWorkload) checkFallbackNeedsFinalization() {
	p.t.Helper()
	_, text := p.call("reminders", http.MethodPost, "/v1/messages", fmt.Sprintf(
		`{"channel": "whatsapp", "to": %[1]q, "body": "b", "ttl_seconds": 600,
		"fallback": {"channel": "sms", "to": %[1]q, "body": "b"}}`, p.newPhoneNumber()))
	wantText(p.t, text, `"status":403`, finalizeCommand)
}

// sendWithFallback leaves a WhatsApp message waiting for its delivery report. fail reports that the
// message has not arrived, and waits for the SMS.
func (p *providerWorkload) sendWithFallback() (fail func()) {
	p.t.Helper()
	sms := &entry{account: "reminders", channel: "sms", to: p.newPhoneNumber(),
		text: p.uniqueName("fallback-"), minSends: 1, maxSends: 1}
	first := p.send(sms.account, "whatsapp", fields{"ttl_seconds": 3600,
		"fallback": fields{"channel": sms.channel, "to": sms.to, "body": sms.text}})
	sms.id = p.waitFor(first, "sent").Fallback
	return func() {
		p.t.Helper()
		p.waitFor(sms, "scheduled")
		const undeliverable = 131026
		p.report(first, "failed", undeliverable)
		p.waitFor(first, "undelivered")
		p.waitFor(sms, "sent")
		p.entries = append(p.entries, sms)
	}
}
