package delivery

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"forebay/raftstate/roster"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
)

// CountBacklog counts every ten seconds how much waits in the store's queues, or less often, so
// that it takes the store at most a hundredth of the time.
func (d *Delivery) CountBacklog(ctx context.Context) error {
	for wait := time.Duration(0); retry.Wait(ctx, wait) == nil; {
		began := time.Now()
		if counts, err := d.cfg.Store.Backlog(ctx); err == nil {
			d.backlog.Store(&counts)
		}
		wait = max(10*time.Second, 100*time.Since(began))
	}
	return nil
}

// waiting returns how many of this node's deliveries over a channel are ready, and how many are due
// later.
func (d *Delivery) waiting(c string) (ready, later uint64) {
	for _, n := range *d.backlog.Load() {
		if channel, _, _ := strings.Cut(strings.TrimPrefix(n.Service, "test:"), ":"); channel == c && n.OwnerNode == d.cfg.Node {
			ready, later = ready+uint64(n.Ready), later+uint64(n.Deferred)
		}
	}
	return ready, later
}

// Off returns how many of this node's deliveries wait for each channel that is not on.
func (d *Delivery) Off() map[string]int {
	off, on := map[string]int{}, d.InUse.Load().on
	for _, n := range *d.backlog.Load() {
		channel, _, _ := strings.Cut(n.Service, ":")
		if n.OwnerNode == d.cfg.Node && channel != dispatch.TestChannel && on[channel] == nil {
			off[channel] += n.Ready + n.Deferred
		}
	}
	return off
}

// Queues returns how much waits in the queues that a node has created, by the nodes that own them
// now.
func (d *Delivery) Queues(node uint16) (queues []roster.Queue) {
	for _, n := range *d.backlog.Load() {
		if n.CreatorNode != node {
			continue
		}
		i := slices.IndexFunc(queues, func(q roster.Queue) bool { return q.Owner == n.OwnerNode })
		if i < 0 {
			i, queues = len(queues), append(queues, roster.Queue{Owner: n.OwnerNode})
		}
		queues[i].Waiting += uint64(n.Ready + n.Deferred)
	}
	return queues
}

// Status returns the status of the channels that are on. rate turns a growing count into a rate.
func (d *Delivery) Status(rate func(name string, count uint64) float64) []dispatch.ChannelStats {
	worst := d.cfg.Group.Breakers.WorstStatuses()
	list := d.Stats()
	for i := range list {
		c := &list[i]
		ready, later := d.waiting(c.Name)
		c.Queued, c.Deferred = max(c.Queued, int(ready)), int(later)
		c.Rate = rate("sent by "+c.Name, c.Sent)
		c.Breaker = string(worst[c.Name].State)
		c.ThrottledUntil = c.ThrottledUntil.UTC()
		if why, _ := d.unread.Load(c.Name); why != nil {
			c.MailboxError = fmt.Sprint(why)
		}
	}
	return list
}
