package message

import (
	"testing"
	"time"
)

// TestRemainingTimeUsesRecordAge checks how a message's remaining delay and remaining TTL are
// computed. Both must be based on the message age that the WAL reports, not on the local clock.
func TestRemainingTimeUsesRecordAge(t *testing.T) {
	acceptedAt := time.UnixMilli(1_700_000_000_000).UTC() // years before the local clock's time
	for _, c := range []struct {
		name                 string
		sendAt               time.Time
		ttl, age             time.Duration
		delay, wantRemaining time.Duration
		wantExpires          bool
	}{
		{name: "no delay, no TTL"},
		{name: "expires", ttl: time.Hour, age: time.Minute, wantRemaining: 59 * time.Minute, wantExpires: true},
		{name: "expired", ttl: time.Minute, age: time.Hour, wantRemaining: -59 * time.Minute, wantExpires: true},
		{name: "scheduled", sendAt: acceptedAt.Add(time.Hour), ttl: time.Minute, age: time.Minute,
			delay: 59 * time.Minute, wantRemaining: time.Hour, wantExpires: true},
		{name: "send time has passed", sendAt: acceptedAt.Add(time.Hour), age: 2 * time.Hour},
	} {
		r := Record{ID: RandomID(acceptedAt, 7, High), Message: Message{SendAt: c.sendAt, TTL: c.ttl},
			AgeSinceAcceptance: c.age}
		if r.ID.Node() != 7 || r.ID.Priority() != High || !r.ID.Valid() || !r.AcceptedAt().Equal(acceptedAt) {
			t.Errorf("%s: id %s", c.name, r.ID)
		}
		if remaining, expires := r.RemainingTTL(); r.RemainingDelay() != c.delay ||
			remaining != c.wantRemaining || expires != c.wantExpires {
			t.Errorf("%s: got delay %v, TTL %v %v; want %v, %v %v", c.name, r.RemainingDelay(),
				remaining, expires, c.delay, c.wantRemaining, c.wantExpires)
		}
	}
}

func TestSMSWithoutReportIsFinalAfterFourDays(t *testing.T) {
	r := Record{Message: Message{Channel: ChannelHTTP},
		State: State{Status: Sent, SentAt: goldenTime(0), ReportExpectation: ReportExpected}}
	end := r.SentAt.Add(4 * 24 * time.Hour)
	for now, want := range map[time.Time]Status{end.Add(-time.Second): Delivered, end: Sent} {
		got := r.MergeReport(State{Status: Delivered}, now).Status
		if got != want || r.IsImmutable(now) != (want == Sent) {
			t.Errorf("after %v: a report yields %v, want %v", now.Sub(r.SentAt), got, want)
		}
	}
	if r.AwaitsReport() {
		t.Error("the store would time out the wait for a report, and send a callback")
	}
}

// MaybeSent delays finality if it stands for a lost record, but not if it stands for a 5xx response.
func TestUndeliveredWhatsAppMessageIsFinalAfterServerError(t *testing.T) {
	now := goldenTime(0)
	accepted := Attempt{At: now, Outcome: "sent"}
	refused := Attempt{At: now, Outcome: "temporary_failure", ChannelCode: "504"}
	for _, c := range []struct {
		channel  Channel
		attempts []Attempt
		want     bool
	}{
		{ChannelWhatsApp, []Attempt{refused, accepted}, true},
		{ChannelWhatsApp, []Attempt{accepted}, false},
		{ChannelEmail, []Attempt{refused, accepted}, false},
	} {
		r := Record{Message: Message{Channel: c.channel},
			State: State{Status: Undelivered, SentAt: now, MaybeSent: true, Attempts: c.attempts}}
		if got := r.IsImmutable(now); got != c.want {
			t.Errorf("%v after %+v: got IsImmutable %t, want %t", c.channel, c.attempts, got, c.want)
		}
	}
}

func TestLateSentReportDoesNotReopenFinalMessage(t *testing.T) {
	now := goldenTime(0)
	r := Record{Message: Message{Channel: ChannelWhatsApp}, State: State{
		Status: Failed, FailedAt: now, MaybeSent: true,
		Attempts: []Attempt{{At: now, Outcome: "temporary_failure", ChannelCode: "504"}},
	}}

	for _, status := range []Status{Sent, Delivered} {
		report := Report{Channel: ChannelWhatsApp, ProviderID: "wamid.1", Status: status, At: now}
		r.State = r.MergeReport(report.ToPartialState(), now)
		if r.Status != Failed || !r.IsImmutable(now) {
			t.Fatalf("after the report %v: got %+v, want the final status failed", status, r.State)
		}
	}
}
