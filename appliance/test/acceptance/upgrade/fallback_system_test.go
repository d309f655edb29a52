//go:build system

package upgrade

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
