package dispatch

import (
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/dispatch/pace"
	"forebay/wal/message"
)

// providerProgress records what has happened to a provider's messages since it last accepted one,
// whatever the cause. It only serves alerts. The dispatcher's lock guards it.
//
// Retries do not count. A few full mailboxes can be retried for a day while nothing else is sent.
type providerProgress struct {
	lastAcceptedAt time.Time
	// deferredCount counts the messages that were put off at their first turn.
	deferredCount int
	deferred      Stall
}

// Stall says that a provider has had new messages to send, but has accepted none.
type Stall struct {
	Since time.Time
	// Account is set if all of these messages belong to one account. It is the account's ID.
	Account string
	// LastError is the error code of the last failed attempt, if there was one.
	LastError string
}

// add includes a message that has been waiting since the given time.
func (s *Stall) add(account string, since time.Time) {
	if s.Since.IsZero() {
		s.Since, s.Account = since, account
	}
	if since.Before(s.Since) {
		s.Since = since
	}
	if account != s.Account {
		s.Account = ""
	}
}

// record is called with the change that ends a message's turn.
func (p *providerProgress) record(entry *cacheEntry, change *sink.DeliveryChange, now time.Time) {
	switch state := &change.State; {
	// An email that was accepted for some of its recipients is still pending.
	case state.Status.IsSuccessful(), state.SentAt.After(entry.Record.SentAt):
		*p = providerProgress{lastAcceptedAt: now}
	case state.Status.IsPending() && !entry.subqueue.IsRetry && entry.fallbackChannel == "":
		p.deferredCount++
		p.deferred.add(entry.Record.Account, now)
		if state.Error != nil {
			p.deferred.LastError = state.Error.Code + " " + state.Error.ChannelCode
		}
	}
}

// recordAvailability replaces record if each account has its own credentials. Only the failures
// that no account can fix then count: the provider is unreachable, or rejects everything that is
// sent with the operator's token.
func (p *providerProgress) recordAvailability(
	account string, res *attemptResult, sharesToken bool, now time.Time,
) {
	result := breakerResultOf(res.err)
	if sharesToken && result == breaker.OutcomeFatalFailure {
		// One such response is enough, even if only one account is sending.
		account, p.deferredCount = "", max(p.deferredCount, pace.MinRejectionsForOutage)
	}
	switch {
	case result == breaker.OutcomeFailure, account == "", sharesToken && res.verdict.IsInOutage:
		p.deferredCount++
		p.deferred.add(account, now)
		p.deferred.LastError = res.err.Code + " " + res.err.ChannelCode
	case result != breaker.OutcomeNeutral:
		*p = providerProgress{lastAcceptedAt: now}
	}
}

// stall returns the zero value unless, since the provider last accepted a message, several messages
// have been put off or any is waiting for its first turn.
func (c *channel) stall() (s Stall) {
	if c.name == message.ChannelWebhook.String() {
		return Stall{} // a failing receiver concerns only its owner
	}
	if c.progress.deferredCount >= pace.MinRejectionsForOutage {
		s = c.progress.deferred
	}
	if c.settings.IsPerAccount && s.Account != "" {
		return Stall{}
	} else if c.settings.IsPerAccount {
		return s
	}
	for _, q := range c.cache.subqueues {
		if !q.IsRetry && len(q.entries) > 0 {
			s.add(q.Account, q.entries[0].cachedAt)
			s.LastError = c.progress.deferred.LastError
		}
	}
	if !s.Since.IsZero() && s.Since.Before(c.progress.lastAcceptedAt) {
		s.Since = c.progress.lastAcceptedAt
	}
	return s
}
