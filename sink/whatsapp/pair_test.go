package whatsapp

import (
	"testing"
	"time"
	"unsafe"

	"forebay/wal/message"
)

// TestPairsKeepNoPayload: a recipient's number is a part of the message's payload, which
// must not stay in memory for as long as the recipient is remembered.
func TestPairsKeepNoPayload(t *testing.T) {
	m := message.Message{Account: "a", Channel: message.ChannelWhatsApp, To: "+4915112345678", Body: "hello"}
	payload := m.AppendEncoded(nil)
	r, err := message.Entry{Payload: payload}.Record() // as the dispatcher gets it
	if err != nil {
		t.Fatal(err)
	}
	var p recipientLimiter
	now := time.Now()
	for _, step := range []struct {
		name string
		do   func()
	}{
		{"take", func() { p.reserve(r.To, message.Normal, now) }},
		{"refused", func() { p.recordThrottled(r.To, now) }},
	} {
		step.do()
		if len(p.recipients) != 1 {
			t.Fatalf("after %s: %d recipients are remembered, want 1", step.name, len(p.recipients))
		}
		for to := range p.recipients {
			if unsafe.StringData(to) == unsafe.StringData(r.To) {
				t.Errorf("after %s: the recipient that is remembered is a part of the payload", step.name)
			}
		}
	}
}
func TestPairsPace(t *testing.T) {
	var p recipientLimiter
	now := time.Date(2026, 11, 24, 12, 0, 0, 0, time.UTC)
	for n := range recipientBurst {
		if wait := p.reserve(someone, message.Normal, now); wait != 0 {
			t.Fatalf("message %d of the burst waits %s", n, wait)
		}
	}
	if wait := p.reserve(someone, message.Normal, now); wait != recipientInterval {
		t.Errorf("after the burst: got a wait of %s, want %s", wait, recipientInterval)
	}
	if wait := p.reserve("+4915199999999", message.Normal, now); wait != 0 {
		t.Errorf("another recipient waits %s", wait)
	}
	if wait := p.reserve(someone, message.Normal, now.Add(recipientInterval)); wait != 0 {
		t.Errorf("6 seconds later: got a wait of %s", wait)
	}
	later := now.Add(time.Hour)
	p.recordThrottled(someone, later)
	if wait := p.reserve(someone, message.Normal, later); wait != recipientInterval {
		t.Errorf("right after a refusal: got a wait of %s, want %s", wait, recipientInterval)
	}
	p.reserve("+1", message.Normal, later.Add(100*time.Hour))
	if len(p.recipients) != 1 {
		t.Errorf("%d recipients are remembered, want 1", len(p.recipients))
	}
}

// TestPairsGiveEachAMoment: who has to wait is not told the same moment as others, and is taken then.
func TestPairsGiveEachAMoment(t *testing.T) {
	var p recipientLimiter
	const to = "+4915112345678"
	now := time.Now()
	var waits []time.Duration
	for range recipientBurst + 100 {
		if wait := p.reserve(to, message.Normal, now); wait > 0 {
			waits = append(waits, wait)
		}
	}
	if wait := p.reserve(to, message.Critical, now); wait != recipientInterval {
		t.Errorf("a critical message waits %v, behind all others", wait)
	}
	for n, wait := range waits {
		if want := time.Duration(n+1) * recipientInterval; wait != want {
			t.Fatalf("number %d of those that wait is told %v, want %v", n, wait, want)
		}
		if again := p.reserve(to, message.Normal, now.Add(wait)); again != 0 {
			t.Fatalf("number %d has waited %v, and is told another %v", n, wait, again)
		}
	}
	if len(waits) != 100 {
		t.Errorf("%d wait, want 100", len(waits))
	}
}
