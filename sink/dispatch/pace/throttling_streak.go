package pace

import (
	"slices"
	"strings"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

const (
	// FallbackDuration is how long a channel's messages go to its fallback channel. The period
	// starts when a request to the channel's own provider gets no response, or shows that the
	// provider throttles everything.
	FallbackDuration = 5 * time.Second
	// minTotalThrottlingDuration is how long a provider must throttle and accept nothing to count
	// as throttling everything. A limit per second lets a request through in that time.
	minTotalThrottlingDuration = 2 * time.Second
)

// throttlingStreak describes the throttling responses since a provider last accepted a message.
type throttlingStreak struct {
	startedAt  time.Time // zero if there were none
	recipients recipientSet
}

func (s *throttlingStreak) extend(recipient string, now time.Time) {
	if s.startedAt.IsZero() {
		s.startedAt = now
	}
	s.recipients.add(recipient)
}

// manyRecipients is how many recipients a provider must throttle or refuse in a row before its
// responses "for this recipient" are taken to apply to all of them.
const manyRecipients = 5

// recipientSet holds up to manyRecipients distinct recipients.
type recipientSet []string

func (s *recipientSet) add(recipient string) {
	if !s.hasMany() && !slices.Contains(*s, recipient) {
		*s = append(*s, strings.Clone(recipient))
	}
}

func (s *recipientSet) hasMany() bool { return len(*s) >= manyRecipients }

// detectTotalThrottling looks for a provider that throttles everything, as during a ban or after a
// daily limit. It is called for each of a provider's throttling responses, and may change v.
//
// Such a provider's messages go to its fallback. Without a fallback they are not held, because one
// account's messages may be the cause; the rate limit slows them down.
func (p *Pacer) detectTotalThrottling(
	r *Request, priorAttempts []message.Attempt, v *Verdict, now time.Time,
) {
	if v.Err.IsConcurrencyLimit && r.InFlight > 1 {
		return // the provider is working on the other requests
	}

	streak := &p.streak
	streak.extend(r.Recipient, now)
	acceptsNothing := now.Sub(p.history.lastAcceptedAt()) >= minTotalThrottlingDuration

	if v.Err.AffectsRecipientOnly {
		if !acceptsNothing || !streak.recipients.hasMany() {
			return
		}
		v.Err = new(*v.Err)
		v.Err.AffectsRecipientOnly = false
		v.Err.Code = "channel_rate_limited"
		v.Err.Text = "The provider is rate limiting requests."
	}

	isLasting := now.Sub(streak.startedAt) >= minTotalThrottlingDuration
	isLongWait := v.Err.RetryAfter > FallbackDuration
	switch {
	case v.Err.IsProviderWide && (isLasting || isLongWait):
		pause := max(v.Err.RetryAfter, p.throttle.cooldownAt(now))
		p.throttlesEverythingUntil = now.Add(max(pause, FallbackDuration))
	case isLasting:
		if until := now.Add(FallbackDuration); until.After(p.throttlesEverythingUntil) {
			p.throttlesEverythingUntil = until
		}
		v.PrefersFallback = true
	// The message would be asleep by the time that the streak has lasted. It moves only once, or
	// two providers that are each other's fallback would pass it back and forth.
	case isLongWait && (acceptsNothing || r.IsCritical):
		v.PrefersFallback = len(priorAttempts) == 0 ||
			priorAttempts[len(priorAttempts)-1].Outcome != sink.OutcomeThrottled.String()
	}
}
