package dispatch

import (
	"context"
	"slices"
	"time"

	"forebay/sink"
	"forebay/sink/anomaly"
	"forebay/sink/retry"
)

const (
	patrolEvery  = 15 * time.Second
	patrolFlows  = 64 // looked at, each time
	overdueAfter = time.Minute
)

func overdue(s sink.StuckMessage, now time.Time) bool { return now.Sub(s.Since) >= overdueAfter }

// patrol finds messages that are overdue: they could be sent, and aren't, though nothing holds them
// or comes before them. That is a fault of this process or of the store.
//
// It is a net below memory and picker, so it doesn't rely on what these
// know: it looks at flows of which a scan has found that something is ready, and at some of those
// in memory, and asks the store for their first messages. While a channel has no time for more,
// others come first, and none of its messages is overdue.
type patrol struct {
	net      *anomaly.Reporter
	last     time.Time                       // when it looked before
	scanned  []sink.Flow                     // that had something ready at the scans since then
	suspects map[sink.Flow]sink.StuckMessage // flows that should move, and the first message of each
	unread   *sink.StuckMessage              // since when the store can't be read; nil means that it can
}

// add has the patrol look at a flow that a scan has found.
func (p *patrol) add(f sink.Flow) {
	if len(p.scanned) < patrolFlows {
		p.scanned = append(p.scanned, f)
	}
}

// Overdue returns the messages that are overdue, the oldest first. There may be more of them.
func (d *Dispatcher) Overdue() (all []sink.StuckMessage) {
	d.mu.Lock()
	defer d.mu.Unlock()
	present := time.Now()
	if o := d.patrol.unread; o != nil && overdue(*o, present) {
		all = append(all, *o)
	}
	for _, o := range d.patrol.suspects {
		if overdue(o, present) {
			all = append(all, o)
		}
	}
	slices.SortFunc(all, func(a, b sink.StuckMessage) int { return a.Since.Compare(b.Since) })
	return all
}

// runPatrol looks for overdue messages until ctx ends.
func (d *Dispatcher) runPatrol(ctx context.Context) {
	_ = retry.Repeat(ctx, patrolEvery, patrolEvery, func() {
		caught := d.findSuspects(ctx, time.Now())
		if len(caught) > 0 {
			d.patrol.net.Report("a delivery is not sent, although nothing holds it or comes first",
				"id", caught[0].ID, "since", caught[0].Since, "deliveries", len(caught))
		}
	})
}

// findSuspects finds the suspects anew. Whoever was one before, with the same message, keeps its
// time. It returns those that have become overdue since the last look.
func (d *Dispatcher) findSuspects(ctx context.Context, now time.Time) (caught []sink.StuckMessage) {
	d.mu.Lock()
	heads := d.headsLocked(now)
	before := d.patrol.last
	d.patrol.last = now
	d.mu.Unlock()

	var found []*sink.Delivery
	if len(heads) > 0 {
		var err error
		if found, err = d.cfg.Queue.ReadFlows(ctx, heads); err != nil {
			return nil // the reader notes that, too
		}
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	suspects := map[sink.Flow]sink.StuckMessage{}
	for _, x := range found {
		if i := d.items[x.Record.ID]; i != nil && i.phase != waiting {
			continue // it is being sent
		}
		o := d.patrol.suspects[x.Flow()]
		if o.ID != x.Record.ID {
			o = sink.StuckMessage{Kind: sink.StuckUnsent, ID: x.Record.ID, Since: now}
		}
		suspects[x.Flow()] = o
		if overdue(o, now) && !overdue(o, before) {
			caught = append(caught, o)
		}
	}
	d.patrol.suspects = suspects
	return caught
}

// headsLocked returns where the first messages of flows are that should move: of the suspects, and
// of others.
func (d *Dispatcher) headsLocked(now time.Time) (heads []sink.Cursor) {
	hadTime := map[*channel]bool{}
	for _, c := range d.channels {
		hadTime[c] = d.hadTimeLocked(c)
	}
	seen := map[sink.Flow]bool{}
	add := func(f sink.Flow) {
		if seen[f] || len(heads) == patrolFlows {
			return
		}
		seen[f] = true
		if hadTime[d.channelLocked(f.Destination)] && d.shouldMoveLocked(f, now) {
			heads = append(heads, sink.Cursor{Flow: f, Limit: 1})
		}
	}
	for f := range d.patrol.suspects {
		add(f)
	}
	for _, f := range d.patrol.scanned {
		add(f)
	}
	d.patrol.scanned = nil
	for _, c := range d.channels {
		looked := 0
		for f := range c.memory.flows { // in random order
			if looked == patrolFlows || !hadTime[c] {
				break
			}
			looked++
			add(f)
		}
	}
	return heads
}

// shouldMoveLocked reports whether nothing holds the messages of a flow.
func (d *Dispatcher) shouldMoveLocked(f sink.Flow, now time.Time) bool {
	c := d.channelLocked(f.Destination)
	if !d.servesLocked(f) || c.down(now) > 0 {
		return false
	}
	to := c.memory.destinations[destinationName{f.Account, f.Destination}]
	if to != nil && to.full() {
		return false
	}
	return d.holdLocked(f, "", now).reason == ""
}

// hadTimeLocked reports whether, since the last look, a channel had nothing to do for a moment, or
// has begun nothing although it has places.
func (d *Dispatcher) hadTimeLocked(c *channel) bool {
	if c.idle.After(d.patrol.last) {
		return true
	}
	if c.began.After(d.patrol.last) {
		return false
	}
	calls := 0
	for _, i := range d.items {
		if i.phase == sending && c.memory.flows[i.flow.Flow] == i.flow {
			calls++
		}
	}
	return calls < c.memory.picker.quick.size
}
