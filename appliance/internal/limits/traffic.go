package limits

import (
	"sync"
	"time"
)

// trafficResolution is how much too early a message can leave a trafficCounter's window.
const trafficResolution = 100 * time.Millisecond

// trafficCounter counts the messages that this node has charged to each account, by the time of the
// charge. The cluster's own record cannot tell operators that: far from an account's limit, a node
// reports its spent tokens up to a minute late, and they count from then.
//
// Its methods are safe for concurrent use. Only countWithin frees memory.
type trafficCounter struct {
	startedAt time.Time

	mu        sync.RWMutex // held while an accountTraffic is in use, so that it is not removed
	byAccount map[string]*accountTraffic
}

type accountTraffic struct {
	mu    sync.Mutex
	total int64
	slots []trafficSlot // oldest first
}

type trafficSlot struct {
	start time.Duration // since trafficCounter.startedAt
	count int64
}

func newTrafficCounter() *trafficCounter {
	return &trafficCounter{startedAt: time.Now(), byAccount: map[string]*accountTraffic{}}
}

func (c *trafficCounter) add(account string, count int64) {
	now := time.Since(c.startedAt)
	c.mu.RLock()
	t := c.byAccount[account]
	if t != nil {
		t.add(count, now)
	}
	c.mu.RUnlock()
	if t != nil {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.byAccount[account] == nil {
		c.byAccount[account] = &accountTraffic{}
	}
	c.byAccount[account].add(count, now)
}

func (t *accountTraffic) add(count int64, now time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.slots) == 0 || now-t.slots[len(t.slots)-1].start >= trafficResolution {
		t.slots = append(t.slots, trafficSlot{start: now})
	}
	t.slots[len(t.slots)-1].count += count
	t.total += count
}

// countWithin returns the nonzero counts of the window that ends now, and forgets older messages.
func (c *trafficCounter) countWithin(window time.Duration) map[string]int64 {
	cutoff := time.Since(c.startedAt) - window
	var idle []string
	c.mu.RLock()
	counts := make(map[string]int64, len(c.byAccount))
	for account, t := range c.byAccount {
		if count := t.countAfter(cutoff); count > 0 {
			counts[account] = count
		} else {
			idle = append(idle, account)
		}
	}
	c.mu.RUnlock()

	for _, account := range idle {
		c.mu.Lock()
		if t := c.byAccount[account]; t != nil && t.total == 0 {
			delete(c.byAccount, account)
		}
		c.mu.Unlock()
	}
	return counts
}

func (t *accountTraffic) countAfter(cutoff time.Duration) int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	for len(t.slots) > 0 && t.slots[0].start <= cutoff {
		t.total -= t.slots[0].count
		t.slots = t.slots[1:]
	}
	return t.total
}
