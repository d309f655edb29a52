package limiter

import (
	"math"
	"time"
)

// lease is what the group has lent this node of one account.
type lease struct {
	tokens tokens
	slots  slots
	until  time.Duration // when it ends: nothing is admitted with it from then on
	epoch  uint32        // how often it was revoked; earlier tokens go back to the group
}

// expire drops what is unused when the lease has ended.
func (l *lease) expire(now time.Duration) {
	if now >= l.until && (l.tokens.free > 0 || l.slots.limit > l.slots.inFlight) {
		l.tokens.drop()
		l.slots.limit = l.slots.inFlight
	}
}

// revoke drops what the node holds and what the group is about to grant. Until the next answer, no
// request is admitted, even if others end: the cluster may have more requests in flight than the
// new limits allow.
func (l *lease) revoke() {
	l.tokens.drop()
	l.slots.limit = 0
	l.epoch++
}

// renew adds what the group has granted in answer to a request.
func (l *lease) renew(g *Grant, asked pendingRequest, until time.Duration) {
	l.until = until
	l.slots.lent = max(g.Slots, asked.slots, asked.inFlight)
	if asked.epoch == l.epoch {
		l.tokens.free += g.Tokens
		l.tokens.low = l.tokens.free / 2
		l.slots.limit = g.Slots
	}
}

// lose drops what was lent to an earlier session. Messages and requests under way go on.
func (l *lease) lose() {
	l.revoke()
	l.tokens.spent = 0
	l.slots.lent = 0
	l.until = 0
}

// holds reports whether there is something to give back or to report to the group.
func (l *lease) holds() bool { return l.tokens.free > 0 || l.tokens.spent > 0 || l.slots.lent > 0 }

// tokens are those that this node has of an account, one for each message. A token is busy while
// its message is being accepted. Then it is spent, or free again if the message was refused.
type tokens struct {
	free  int64
	busy  int64
	spent int64 // since the last report to the group
	low   int64 // the group is asked for more when free has come down to this
}

func (t *tokens) take(n int64) (got int64) {
	got = min(n, t.free)
	t.free -= got
	t.busy += got
	return got
}

func (t *tokens) drop() { t.free, t.low = 0, 0 }

// slots are those that this node has of an account, one for each request in flight.
type slots struct {
	limit    int64 // how many requests may be in flight
	inFlight int64
	peak     int64 // the recent peak of inFlight, which fades
	lent     int64 // how many the group counts as this node's; at least limit
}

// need returns how many slots to ask for: enough for the requests that wait, and for a quarter more
// than the recent peak.
func (s *slots) need(waiting, concurrent int64) int64 {
	n := max(s.inFlight+waiting, s.peak) + max(1, s.peak/4)
	return min(n, max(concurrent, s.inFlight))
}

const (
	// A node holds tokens for electCover, at the usual demand: an election takes less.
	electCover = 4 * time.Second
	// If more than half of the plan is left, it holds them until it would go on without a leader.
	aloneCover = 10 * time.Second

	usualOver = 10 * time.Second // the time over which the usual demand is averaged
)

// demand measures how fast an account uses tokens on this node.
type demand struct {
	used  time.Duration // when the last request or message came
	asked time.Duration // when the group was last asked
	taken int64         // how many tokens messages have needed since then
	usual float64       // tokens a second, averaged over usualOver
}

// measure updates the usual demand. It is called whenever the group is asked.
func (d *demand) measure(now time.Duration) {
	passed := max(now-d.asked, 10*time.Millisecond)
	d.usual = (d.usual*usualOver.Seconds() + float64(d.taken)) / (usualOver + passed).Seconds()
	d.asked, d.taken = now, 0
}

// stock returns how many tokens to hold. That is the demand of twice the cover, as the node asks
// for more when half of them are left, but at most a tenth of the plan and half of the bucket:
// after a single large batch, the demand is not the usual one.
func (d *demand) stock(cover time.Duration, l Limits) int64 {
	twice := int64(math.Ceil(2 * d.usual * cover.Seconds()))
	least := l.Rate / leastParts
	if l.Window > 0 {
		least = min(least, max(quotaStock, l.Rate/quotaParts))
	}
	return max(1, min(max(twice, least), l.Rate/stockParts, l.Burst/2))
}
