package dispatch

// readyChannels is a round-robin queue of the channels that may have something to send. A channel
// leaves the queue when it has nothing, and returns when its cache or its circuit breaker changes
// or its timer fires. Channels that are idle or blocked thus cost the other channels nothing.
type readyChannels struct {
	queue          []*channel
	requestsInTurn int // requests that the first channel has started in its current turn
}

func (r *readyChannels) add(c *channel) {
	if !c.isReady {
		c.isReady = true
		r.queue = append(r.queue, c)
	}
}

// first returns the channel whose turn it is, or nil if no channel is ready.
func (r *readyChannels) first() *channel {
	if len(r.queue) == 0 {
		return nil
	}
	return r.queue[0]
}

func (r *readyChannels) removeFirst() {
	r.queue[0].isReady, r.requestsInTurn = false, 0
	if len(r.queue) == 1 {
		r.queue = r.queue[:0] // keep the array
	} else {
		r.queue = r.queue[1:]
	}
}

// recordRequest ends the first channel's turn once it has started as many requests as it has
// accounts. Otherwise all webhooks together would get no more turns than one account's provider.
func (r *readyChannels) recordRequest() {
	r.requestsInTurn++
	if c := r.first(); r.requestsInTurn >= len(c.cache.accounts) {
		r.removeFirst()
		r.add(c)
	}
}
