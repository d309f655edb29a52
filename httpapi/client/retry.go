package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"
)

const (
	firstBackoff        = 500 * time.Millisecond
	maxBackoffDoublings = 4
	maxJitter           = 250 * time.Millisecond
	// maxRetryAfter is the longest Retry-After for which a call waits. A longer one, as for an
	// exhausted daily quota, is returned to the caller. A rate limit can ask for somewhat more than
	// its window of one minute.
	maxRetryAfter = 2 * time.Minute
)

func (c *Client) attemptWithRetries(ctx context.Context, r request) error {
	for failures := 1; ; failures++ {
		err := c.attempt(ctx, r)
		if err == nil {
			return nil
		}
		if err := c.waitForRetry(ctx, err, failures); err != nil {
			return err
		}
	}
}

// waitForRetry returns nil when the next attempt is due. If there is to be no further attempt, it
// returns the call's error. failures counts the consecutive failed attempts, and err is the error
// of the last attempt.
func (c *Client) waitForRetry(ctx context.Context, err error, failures int) error {
	delay := firstBackoff << min(failures-1, maxBackoffDoublings)
	var rejection *Error
	if errors.As(err, &rejection) {
		delay = cmp.Or(rejection.RetryAfter, delay)
	}

	maxAttempts := cmp.Or(c.cfg.MaxAttempts, defaultMaxAttempts)
	if !IsTemporary(err) || failures >= maxAttempts || delay > maxRetryAfter {
		return err
	}

	select {
	case <-time.After(delay + rand.N(maxJitter)):
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%w; last attempt: %w", ctx.Err(), err)
	}
}
