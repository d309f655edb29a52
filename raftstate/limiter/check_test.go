package limiter

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"
)

// acceptance is a message's, in true time, and the limits that hold for it.
type acceptance struct {
	at     time.Duration
	took   time.Duration // when it took its token
	limits Limits
	by     process
	alone  bool // admitted without the group
}

// process is one life of a node.
type process struct {
	node uint16
	life int
}

// bound is what holds for what a node does now that has had an account's plan of that
// number: the most of that plan and of all later ones. A node that knows of a lowered
// plan keeps to it; one that cannot know may spend what it was lent before. To delete an
// account keeps new requests out, and says nothing to those that are in.
func (w *world) bound(account string, knew int) Limits {
	plans := w.plans[account]
	for knew > 0 && plans[knew] == (Limits{}) {
		knew--
	}
	l := plans[knew]
	for _, p := range plans[knew+1:] {
		l = most(l, p)
	}
	return l
}

func most(a, b Limits) Limits {
	return Limits{Rate: max(a.Rate, b.Rate), Burst: max(a.Burst, b.Burst), Concurrent: max(a.Concurrent, b.Concurrent)}
}

// check is the exact checker: it slides a window over every start point, replays
// the bucket, and counts what is in flight at every moment, all in true time. It
// returns what is wrong first.
//
// What the group has admitted keeps to the plan, and what a node admits alone to its part
// of it. So in any window there is no more than the plan, and a part for each node that
// was alone.
func (w *world) check() error {
	for account, accepted := range w.accepted {
		slices.SortStableFunc(accepted, func(a, b acceptance) int { return cmp.Compare(a.at, b.at) })
		group := slices.DeleteFunc(slices.Clone(accepted), func(a acceptance) bool { return a.alone })
		if err := w.checkWindow(account, group); err != nil {
			return err
		}
		if err := w.checkBucket(account, group); err != nil {
			return err
		}
		if err := w.checkAlone(account, accepted); err != nil {
			return err
		}
	}
	for account, requests := range w.requests {
		requests = slices.DeleteFunc(slices.Clone(requests), func(r *request) bool { return r.aloneIn })
		if err := w.checkFlights(account, requests); err != nil {
			return err
		}
	}
	return nil
}

// checkAlone wants that a process which admits a message alone has admitted no more than
// its part in the window, with what the group had lent it before. (Of what it has accepted,
// some may be from after it was back with the group, while the message was on its way to disk.)
// With the processes before it, a node may be over that by its part of the burst: see Local.
func (w *world) checkAlone(account string, accepted []acceptance) error {
	parts := int64(len(w.nodes))
	processes, nodes := map[process][]acceptance{}, map[uint16][]acceptance{}
	for _, a := range accepted {
		if own := a.limits.Divide(parts); a.alone {
			a.limits = own
			processes[a.by] = append(processes[a.by], a)
			a.limits.Rate += own.Burst
			nodes[a.by.node] = append(nodes[a.by.node], a)
		} else {
			a.limits.Rate = math.MaxInt64 // the group's, and held against its limit
			processes[a.by] = append(processes[a.by], a)
		}
	}
	for p, list := range processes {
		for i := range list {
			list[i].at = list[i].took
		}
		slices.SortStableFunc(list, func(a, b acceptance) int { return cmp.Compare(a.at, b.at) })
		if err := w.checkWindow(fmt.Sprintf("%s, by node %d alone", account, p.node), list); err != nil {
			return err
		}
	}
	for node, list := range nodes {
		if err := w.checkWindow(fmt.Sprintf("%s, by node %d alone and started anew", account, node), list); err != nil {
			return err
		}
		if err := w.checkBucket(account, list); err != nil {
			return err
		}
	}
	return nil
}

// checkWindow slides a window over every start point.
func (w *world) checkWindow(account string, accepted []acceptance) error {
	from := 0
	for i, a := range accepted {
		for accepted[from].at <= a.at-w.window {
			from++
		}
		if n := int64(i - from + 1); n > a.limits.Rate {
			return fmt.Errorf("%s: %d accepted in the %s that end at %s, limit %d", account, n, w.window, a.at, a.limits.Rate)
		}
	}
	return nil
}

// checkBucket allows for clocks that are 0.2 % apart. A bucket that has been made
// smaller keeps what fits. Between two messages it may have filled under a third plan.
func (w *world) checkBucket(account string, accepted []acceptance) error {
	if len(accepted) == 0 {
		return nil
	}
	before := accepted[0]
	level := float64(before.limits.Burst)
	for _, a := range accepted {
		rate := max(before.limits.Rate, a.limits.Rate)
		for _, c := range w.changes[account] {
			if c.at >= before.at && c.at <= a.at {
				rate = max(rate, c.limits.Rate)
			}
		}
		perSecond := float64(rate) / w.window.Seconds() * 1.002
		level = min(float64(a.limits.Burst), level+(a.at-before.at).Seconds()*perSecond)
		before = a
		if level--; level < -1e-3 {
			return fmt.Errorf("%s: the bucket of %d is overdrawn by %.3f at %s", account, a.limits.Burst, -level, a.at)
		}
	}
	return nil
}

// checkFlights wants room for each request at the moment it is let in. Of one whose
// process has stood still for longer than any lease its client has had no answer for
// as long, and the group has given the slot to others.
func (w *world) checkFlights(account string, requests []*request) error {
	type edge struct {
		at    time.Duration
		by    int64
		limit int64
	}
	edges := make([]edge, 0, 2*len(requests))
	for _, r := range requests {
		to := r.to
		if to == 0 {
			to = w.now
		}
		edges = append(edges, edge{r.from, 1, r.limits.Concurrent}, edge{min(to, r.from+LeaseDuration), -1, 0})
	}
	slices.SortFunc(edges, func(a, b edge) int {
		return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.by, b.by)) // who leaves at a moment makes room at it
	})
	n := int64(0)
	for _, e := range edges {
		if n += e.by; e.by > 0 && n > e.limit {
			return fmt.Errorf("%s: %d in flight at %s, limit %d", account, n, e.at, e.limit)
		}
	}
	return nil
}
