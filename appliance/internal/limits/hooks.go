package limits

import (
	"strings"
	"sync"
	"time"

	"forebay/httpapi"
	"forebay/raftstate/fairshare"
	"forebay/wal/message"
)

// The limits in this file apply to what arrives at the hooks. Strangers can cause such requests, so
// they are counted apart from the account's messages and queries. Like the limit on queries, they
// are counted in each node's memory, and need no lease.

const (
	// replyRateMultiplier sets an account's rate limit for replies, as a multiple of its rate limit
	// for messages. It is the number of callbacks that a message usually causes.
	replyRateMultiplier = 4
	// replyCreditLifetime is the minimum time for which a sent message lets a reply pass. The
	// maximum is twice as long.
	replyCreditLifetime = time.Hour
)

// AdmitHookRequest counts a request to a hook against the account's limit, which is as high as that
// for its queries. It returns 0 if the request is within the limit, and else the time until one is.
func (lim *Limiter) AdmitHookRequest(accountID string) (retryAfter time.Duration) {
	return lim.takeHookToken(&lim.hookRequests, accountID, httpapi.ReadRateLimitMultiplier, 1)
}

// AdmitReply is like AdmitHookRequest, for a reply that would become a callback. Each node allows
// its share of the limit, and the replies that ExpectReplies has announced.
func (lim *Limiter) AdmitReply(accountID string) (retryAfter time.Duration) {
	retryAfter = lim.takeHookToken(&lim.replies, accountID, replyRateMultiplier, lim.nodeCount())
	if retryAfter > 0 && lim.replyCredits.take(accountID) {
		return 0
	}
	return retryAfter
}

// ExpectReplies allows one more reply for each of the records that has just been sent or delivered.
//
// Scheduled messages leave much faster than the plan has accepted them, and their replies return as
// fast. A delivery counts too, because a load balancer spreads the reports over the nodes as it
// spreads the replies, whichever node has sent the messages.
func (lim *Limiter) ExpectReplies(records []*message.Record) {
	for _, r := range records {
		hasReplies := r.Channel == message.ChannelWhatsApp ||
			r.Channel.Transport() == message.ChannelHTTP
		if hasReplies && !r.Test && (r.Status == message.Sent || r.Status == message.Delivered) {
			lim.replyCredits.add(r.Account)
		}
	}
}

// takeHookToken applies a limit of multiplier/divisor times the account's rate limit for messages.
// An account that does not exist has the lowest limit.
func (lim *Limiter) takeHookToken(
	buckets *fairshare.RateLimiter, accountID string, multiplier, divisor int64,
) (retryAfter time.Duration) {
	limits, _ := lim.raft.Limits.ForAccount(accountID)
	if !lim.Enabled.Load() || limits.ShadowMode {
		return 0
	}
	limit := max(1, limits.Rate*multiplier/max(1, divisor))
	_, retryAfter = buckets.TakeTokens(accountID, 1, int(limit), lim.raft.Limits.RateLimitWindow(),
		false)
	return retryAfter
}

// replyCredits counts the replies that each account may receive beyond its rate limit. The zero
// value is ready to use.
type replyCredits struct {
	mu sync.Mutex
	// newer has the credits from the current period of replyCreditLifetime, and older those from
	// the period before it.
	newer, older map[string]*int64
	periodStart  time.Time
}

func (c *replyCredits) add(accountID string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.expireLocked()
	if c.newer[accountID] == nil {
		// The ID may share memory with a whole message.
		c.newer[strings.Clone(accountID)] = new(int64)
	}
	*c.newer[accountID]++
}

func (c *replyCredits) take(accountID string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.expireLocked()
	for _, count := range []*int64{c.older[accountID], c.newer[accountID]} {
		if count != nil && *count > 0 {
			*count--
			return true
		}
	}
	return false
}

func (c *replyCredits) expireLocked() {
	age := time.Since(c.periodStart)
	switch {
	case age >= 2*replyCreditLifetime:
		c.newer, c.older, c.periodStart = map[string]*int64{}, nil, time.Now()
	case age >= replyCreditLifetime:
		c.newer, c.older = map[string]*int64{}, c.newer
		c.periodStart = c.periodStart.Add(replyCreditLifetime)
	}
}
