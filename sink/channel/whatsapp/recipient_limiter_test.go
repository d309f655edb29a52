package whatsapp

import (
	"testing"
	"time"
	"unsafe"

	"forebay/wal/message"
)

// The recipient's phone number is a substring of the message's payload, so both share the same
// memory. The limiter must copy the number. Otherwise the whole payload would stay in memory for as
// long as the limiter tracks the recipient.
func TestRecipientLimiterDoesNotRetainPayload(t *testing.T) {
	m := message.Message{Account: "a", Channel: message.ChannelWhatsApp, To: "+4915112345678", Body: "hello"}
	payload := m.AppendEncoded(nil)
	r, err := message.Entry{Payload: payload}.Record() // decoding makes r.To point into payload, as in production
	if err != nil {
		t.Fatal(err)
	}
	var limiter recipientLimiter
	now := time.Now()
	for _, step := range []struct {
		name string
		do   func()
	}{
		{"reserve", func() { limiter.reserve(r.To, message.Normal, now) }},
		{"recordThrottled", func() { limiter.recordThrottled(r.To, now) }},
	} {
		step.do()
		if len(limiter.recipients) != 1 {
			t.Fatalf("after %s: %d recipients are remembered, want 1", step.name, len(limiter.recipients))
		}
		for to := range limiter.recipients {
			if unsafe.StringData(to) == unsafe.StringData(r.To) {
				t.Errorf("after %s: the tracked recipient shares memory with the payload", step.name)
			}
		}
	}
}
func TestRecipientLimiterEnforcesRate(t *testing.T) {
	var limiter recipientLimiter
	now := time.Date(2026, 11, 24, 12, 0, 0, 0, time.UTC)
	for n := range recipientBurst {
		if wait := limiter.reserve(testRecipient, message.Normal, now); wait != 0 {
			t.Fatalf("message %d of the burst waits %s", n, wait)
		}
	}
	if wait := limiter.reserve(testRecipient, message.Normal, now); wait != minSendIntervalPerRecipient {
		t.Errorf("after the burst: got a wait of %s, want %s", wait, minSendIntervalPerRecipient)
	}
	if wait := limiter.reserve("+4915199999999", message.Normal, now); wait != 0 {
		t.Errorf("another recipient waits %s", wait)
	}
	if wait := limiter.reserve(testRecipient, message.Normal, now.Add(minSendIntervalPerRecipient)); wait != 0 {
		t.Errorf("6 seconds later: got a wait of %s", wait)
	}
	later := now.Add(time.Hour)
	limiter.recordThrottled(testRecipient, later)
	if wait := limiter.reserve(testRecipient, message.Normal, later); wait != minSendIntervalPerRecipient {
		t.Errorf("right after a throttling response: got a wait of %s, want %s", wait, minSendIntervalPerRecipient)
	}
	limiter.reserve("+1", message.Normal, later.Add(100*time.Hour))
	if len(limiter.recipients) != 1 {
		t.Errorf("%d recipients are remembered, want 1", len(limiter.recipients))
	}
}

// Each waiting message gets its own retry time and is admitted at that time.
func TestRecipientLimiterStaggersWaitingMessages(t *testing.T) {
	var limiter recipientLimiter
	const to = "+4915112345678"
	now := time.Now()
	var waits []time.Duration
	for range recipientBurst + 100 {
		if wait := limiter.reserve(to, message.Normal, now); wait > 0 {
			waits = append(waits, wait)
		}
	}
	if wait := limiter.reserve(to, message.Critical, now); wait != minSendIntervalPerRecipient {
		t.Errorf("a critical message waits %v, want it to go ahead of the waiting messages", wait)
	}
	for n, wait := range waits {
		if want := time.Duration(n+1) * minSendIntervalPerRecipient; wait != want {
			t.Fatalf("waiting message %d: got a wait of %v, want %v", n, wait, want)
		}
		if extraWait := limiter.reserve(to, message.Normal, now.Add(wait)); extraWait != 0 {
			t.Fatalf("message %d waited %v and then got another wait of %v", n, wait, extraWait)
		}
	}
	if len(waits) != 100 {
		t.Errorf("%d messages had to wait, want 100", len(waits))
	}
}
