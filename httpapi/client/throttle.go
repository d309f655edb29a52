package client

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"slices"
	"sync"
	"time"
)

// maxPause is the longest Retry-After that other calls share. A message with a fallback can be told
// to wait longer, for a whole rate limit window, while messages without one would fit.
const maxPause = time.Minute

// priorities is indexed by rank.
var priorities = [...]Priority{PriorityCritical, PriorityHigh, PriorityNormal, PriorityLow}

// throttle coordinates the submissions of a client and of the clients derived from it.
//
// A 429 pauses its account, at its priority and below. An attempt during the pause makes no
// request, and fails with that 429. Every call thus keeps its own retries, jitter and limit on
// attempts, and holds no slot while it waits.
type throttle struct {
	slots slots

	mu       sync.Mutex               // also guards each accountState
	accounts map[string]*accountState // only the accounts that have a call in progress
}

type accountState struct {
	calls    int
	progress int // counts the messages that got through
	pauses   [len(priorities)]pause
}

type pause struct {
	until     time.Time
	rejection *Error
}

// sendCall is one call that submits messages.
type sendCall struct {
	client       *Client
	account      *accountState
	failures     int
	seenProgress int // account.progress at the previous failure
}

// beginSend starts a call, which the caller must end.
func (c *Client) beginSend() *sendCall {
	c.throttle.mu.Lock()
	defer c.throttle.mu.Unlock()
	account := cmp.Or(c.throttle.accounts[c.account], &accountState{})
	c.throttle.accounts[c.account] = account
	account.calls++
	return &sendCall{client: c, account: account, seenProgress: account.progress}
}

func (s *sendCall) end() {
	s.client.throttle.mu.Lock()
	defer s.client.throttle.mu.Unlock()
	s.account.calls--
	if s.account.calls == 0 {
		delete(s.client.throttle.accounts, s.client.account)
	}
}

// attempt calls send in a slot, unless the account is paused. Only the 429 of a single message to a
// single recipient starts a pause, because a larger request can be rejected while others would fit.
func (s *sendCall) attempt(
	ctx context.Context, priority Priority, isSingle bool, send func() error,
) error {
	// The server rejects an unknown priority.
	rank := max(0, slices.Index(priorities[:], cmp.Or(priority, PriorityNormal)))
	slots := &s.client.throttle.slots
	if err := slots.acquire(ctx, rank); err != nil {
		return err
	}
	defer slots.release()
	if err := s.checkPause(rank); err != nil {
		return err
	}
	err := send()
	if ctx.Err() != nil {
		return err
	}
	slots.recordOutcome(!errors.Is(err, ErrNoResponse))
	// Without retries, a pause would cost other calls their only attempt.
	rejection := asRateLimit(err)
	if rejection != nil && isSingle && s.client.cfg.MaxAttempts != 1 {
		s.startPause(rank, *rejection)
	}
	return err
}

func (s *sendCall) checkPause(rank int) error {
	s.client.throttle.mu.Lock()
	defer s.client.throttle.mu.Unlock()
	p := s.account.pauses[rank]
	remaining := time.Until(p.until)
	if remaining <= 0 {
		return nil
	}
	remaining = (remaining + time.Second - 1).Truncate(time.Second)
	return &Error{Problem: p.rejection.Problem, RetryAfter: min(remaining, maxPause)}
}

func (s *sendCall) startPause(rank int, rejection Error) {
	s.client.throttle.mu.Lock()
	defer s.client.throttle.mu.Unlock()

	pauses, now := &s.account.pauses, time.Now()
	// If the requests that were in flight extended a pause, the first retries would fall into it.
	isPaused := pauses[rank].until.After(now)
	if isPaused || rejection.RetryAfter == 0 || rejection.RetryAfter > maxPause {
		return
	}

	pauses[rank] = pause{now.Add(rejection.RetryAfter), &rejection}
	// Lower priorities resume after the jitter, so that this one gets the first tokens.
	later := pause{pauses[rank].until.Add(maxJitter), &rejection}
	for lower := rank + 1; lower < len(pauses); lower++ {
		if later.until.After(pauses[lower].until) {
			pauses[lower] = later
		}
	}
}

func (s *sendCall) recordProgress() {
	s.client.throttle.mu.Lock()
	defer s.client.throttle.mu.Unlock()
	s.account.progress++
	s.failures = 0
}

// waitForRetry is [Client.waitForRetry], except that by default a 429 starts the count of failures
// anew if the account has made progress since the previous failure.
func (s *sendCall) waitForRetry(ctx context.Context, err error) error {
	s.client.throttle.mu.Lock()
	progress := s.account.progress
	s.client.throttle.mu.Unlock()
	if progress != s.seenProgress && s.client.cfg.MaxAttempts == 0 && asRateLimit(err) != nil {
		s.failures = 0
	}
	s.seenProgress = progress
	s.failures++
	return s.client.waitForRetry(ctx, err, s.failures)
}

// asRateLimit returns nil unless err is a 429.
func asRateLimit(err error) *Error {
	var rejection *Error
	if errors.As(err, &rejection) && rejection.Status == http.StatusTooManyRequests {
		return rejection
	}
	return nil
}
