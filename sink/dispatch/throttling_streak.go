package dispatch

import (
	"slices"
	"strings"
	"time"

	"forebay/sink"
)

const (
	// minTotalThrottlingDuration is how long a provider must throttle and accept nothing to count
	// as throttling everything. A limit per second lets a request through in that time.
	minTotalThrottlingDuration = 2 * time.Second
	// minRecipientsForTotalThrottling is how many recipients a provider must throttle in a row
	// before its limits "for this recipient" are taken for a limit on all of them.
	minRecipientsForTotalThrottling = 5
)

// throttlingStreak describes the throttling responses since a provider last accepted a message.
type throttlingStreak struct {
	startedAt  time.Time // zero if there were none
	recipients []string  // distinct, and at most minRecipientsForTotalThrottling
}

func (s *throttlingStreak) extend(recipient string, now time.Time) {
	if s.startedAt.IsZero() {
		s.startedAt = now
	}
	if !s.hasManyRecipients() && !slices.Contains(s.recipients, recipient) {
		s.recipients = append(s.recipients, strings.Clone(recipient))
	}
}

func (s *throttlingStreak) hasManyRecipients() bool {
	return len(s.recipients) >= minRecipientsForTotalThrottling
}

// detectTotalThrottling looks for a provider that throttles everything, as during a ban or after a
// daily limit. It is called for each of a provider's throttling responses, and may change res.
//
// Such a provider's messages go to its fallback. Without a fallback they are not held, because one
// account's messages may be the cause; the rate limit slows them down.
func (c *channel) detectTotalThrottling(entry *cacheEntry, res *attemptResult, now time.Time) {
	if res.err.IsConcurrencyLimit && c.inFlight() > 1 {
		return // the provider is working on the other requests
	}
	streak := &c.throttlingStreak
	streak.extend(entry.Record.To, now)
	acceptsNothing := now.Sub(c.history.lastAcceptedAt()) >= minTotalThrottlingDuration
	if res.err.AffectsRecipientOnly {
		if !acceptsNothing || !streak.hasManyRecipients() {
			return
		}
		res.err = new(*res.err)
		res.err.AffectsRecipientOnly = false
		res.err.Code = "channel_rate_limited"
		res.err.Text = "The provider is rate limiting requests."
	}
	isLasting := now.Sub(streak.startedAt) >= minTotalThrottlingDuration
	isLongWait := res.err.RetryAfter > fallbackRoutingDuration
	switch {
	case res.err.IsProviderWide && (isLasting || isLongWait):
		pause := max(res.err.RetryAfter, c.throttle.cooldownAt(now))
		c.throttlesEverythingUntil = now.Add(max(pause, fallbackRoutingDuration))
	case isLasting:
		if until := now.Add(fallbackRoutingDuration); until.After(c.throttlesEverythingUntil) {
			c.throttlesEverythingUntil = until
		}
		res.prefersFallback = true
	// The message would be asleep by the time that the streak has lasted. It moves only once, or
	// two providers that are each other's fallback would pass it back and forth.
	case isLongWait && (acceptsNothing || isCriticalFirstAttempt(entry.subqueue.Subqueue)):
		lastOutcome := lastAttempt(&entry.Record.State).Outcome
		res.prefersFallback = lastOutcome != sink.OutcomeThrottled.String()
	}
}
