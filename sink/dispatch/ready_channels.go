package dispatch

import (
	"forebay/raftstate/fairshare"
	"forebay/wal/message"
)

// readyChannels decides which channel starts the node's next attempt. It holds the channels that
// may have something to send. A channel leaves when it has nothing, and returns when its cache or
// its circuit breaker changes or its timer fires. Channels that are idle or blocked thus cost the
// other channels nothing.
//
// Every second turn goes by priorityOrder, and the others disregard priority: see isPriorityTurn.
// Channels share each kind of turn in proportion to their accounts. Otherwise all webhooks together
// would get no more turns than one account's provider.
type readyChannels struct {
	// queues holds, for each priority, the channels that may have such a message. All ready
	// channels are also in the queue anyPriority.
	queues [anyPriority + 1]fairshare.Queue[*channel]
	// virtualTimes holds the turnsPerAccount of the channel that last had a turn in each queue. A
	// channel joins the queue no lower, and so gets no credit for having been idle.
	virtualTimes [anyPriority + 1]float64
	requests     int
}

const anyPriority = message.NumPriorities

// readyPosition is a channel's position in one of the queues of readyChannels.
type readyPosition struct {
	entry           fairshare.Entry[*channel]
	turnsPerAccount float64
}

// isPriorityTurn reports whether priority decides who gets the node's capacity for the request with
// the given number. The other turns go round among all who are waiting. By priorityOrder alone,
// one account that marks everything critical would leave the others a thirtieth of the node.
func isPriorityTurn(request int) bool { return request%2 == 0 }

func (r *readyChannels) add(c *channel) {
	for queue := range r.queues {
		p := &c.readyPositions[queue]
		if !p.entry.IsQueued() && (queue == anyPriority || c.accountsIn(queue) > 0) {
			p.turnsPerAccount = max(p.turnsPerAccount, r.virtualTimes[queue])
			r.queues[queue].Push(&p.entry, c, p.turnsPerAccount)
		}
	}
}

func (r *readyChannels) remove(c *channel) {
	for queue := range c.readyPositions {
		c.readyPositions[queue].entry.Remove()
	}
}

// next returns the channel whose turn it is, or nil if no channel is ready, and its queue. With
// onlyCritical, it considers only the channels that have a critical message.
func (r *readyChannels) next(onlyCritical bool) (c *channel, queue int) {
	if onlyCritical {
		return r.firstWith(int(message.Critical)), int(message.Critical)
	}
	if isPriorityTurn(r.requests) {
		for _, priority := range priorityOrder(r.requests / 2) {
			if c := r.firstWith(priority); c != nil {
				return c, priority
			}
		}
	}
	c, _ = r.queues[anyPriority].Peek()
	return c, anyPriority
}

// firstWith returns the first channel that still has a message of the given priority, or nil.
func (r *readyChannels) firstWith(priority int) *channel {
	for {
		c, ok := r.queues[priority].Peek()
		if !ok || c.cache.scheduler.peekSubqueue(priority) != nil {
			return c
		}
		c.readyPositions[priority].entry.Remove()
	}
}

// recordRequest charges c for the turn that next has given it.
func (r *readyChannels) recordRequest(c *channel, queue int) {
	r.requests++
	p := &c.readyPositions[queue]
	r.virtualTimes[queue] = p.turnsPerAccount
	p.turnsPerAccount += 1 / float64(max(c.accountsIn(queue), 1))
	p.entry.SetUsage(p.turnsPerAccount)
}

// accountsIn returns the number of accounts for which c waits in a queue of readyChannels.
func (c *channel) accountsIn(queue int) int {
	if queue == anyPriority {
		return len(c.cache.accounts)
	}
	return c.cache.scheduler.queues[queue].Len()
}
