package breaker

import (
	"context"
	"slices"
	"time"
)

const (
	reportEvery  = 250 * time.Millisecond // at most one command of a node in this time
	reportWithin = 2 * time.Second        // so long the group may take for one
	turnTime     = time.Second            // how long a node leaves a try to the one before it
	lately       = 10 * time.Second       // a node that got through since doubts nothing
)

// changedLocked has the metrics and the group told of what may have changed.
func (k *Keeper) changedLocked(s *service) {
	k.metrics.count(s)
	k.untold[s] = struct{}{}
}

// report tells the group what has changed here since the last report. If the group doesn't hear it,
// the next one has it again.
func (k *Keeper) report(ctx context.Context, propose func(context.Context, Report) error) {
	r, about := k.news()
	if len(r.News) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, reportWithin)
	defer cancel()
	err := propose(ctx, r)
	if err == nil {
		return
	}
	k.cfg.Logger.Debug("The group could not be told which services work; this node goes by itself.", "err", err)
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, s := range about {
		s.told = time.Time{}
		k.untold[s] = struct{}{}
	}
}

// news returns what the group has to be told, and about which services.
func (k *Keeper) news() (r Report, about []*service) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now := time.Now()
	r = Report{Node: k.cfg.Node, At: now.UTC()}
	for s := range k.untold {
		if len(about) == mostNews {
			break
		}
		delete(k.untold, s)
		known := slices.Contains(s.group.On, k.cfg.Node)
		switch {
		case s.Phase == Closed && (!known || !s.told.Equal(s.Until)):
			s.told = s.Until
			r.News = append(r.News, News{Service: s.name, Closed: true, Wait: max(s.Until.Sub(now), 0).Milliseconds(),
				Tries: s.Tries, Why: s.Why, Barred: s.Barred})
		case s.Phase == Open && (known || s.confirmed && len(s.group.On) > 0):
			r.News = append(r.News, News{Service: s.name})
		default:
			continue
		}
		s.confirmed = false
		about = append(about, s)
	}
	k.claimEarlyProbesLocked(&r, now)
	return r, about
}

// Hear takes in what the group has after a report.
func (k *Keeper) Hear(state *State, r Report) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now := time.Now()
	for _, n := range r.News {
		k.followLocked(n.Service, state.Closed[n.Service], r.Node, now)
	}
}

// Follow takes in all that the group has: settings, orders of operators, and which gates are
// closed.
func (k *Keeper) Follow(state *State, settings Settings) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now := time.Now()
	k.configureLocked(settings, now)
	for name, c := range state.Closed {
		k.followLocked(name, c, 0, now)
	}
	for name := range state.Forced {
		k.serviceLocked(name, now)
	}
	for name, s := range k.services {
		if _, closed := state.Closed[name]; !closed {
			k.followLocked(name, Closure{}, 0, now)
		}
		k.obeyLocked(s, state.Forced[name], now)
	}
}

// configureLocked takes in the group's settings. A shorter recovery time is also for gates that are
// closed now.
func (k *Keeper) configureLocked(next Settings, now time.Time) {
	if next == (Settings{}) || next == k.settings {
		return
	}
	k.settings = next
	rule := k.rule()
	for _, s := range k.services {
		if at := now.Add(rule.wait(s.Tries)); s.Phase == Closed && !s.Trying && at.Before(s.Until) {
			s.Until = at
			k.tellLocked(s) // the subscriber waits for the next try, and asks again when that is
		}
	}
}

// obeyLocked takes in the last order of an operator. A gate for which that has changed starts open.
func (k *Keeper) obeyLocked(s *service, f Force, now time.Time) {
	if f.To == s.forced.To && f.At.Equal(s.forced.At) {
		return
	}
	s.forced = f
	s.Reopen(now)
	k.changedLocked(s)
	k.tellLocked(s)
}

// followLocked takes in how the group has a gate after the report of a node; 0 means that it is not
// known whose it was.
func (k *Keeper) followLocked(name string, c Closure, by uint16, now time.Time) {
	_, known := k.services[name]
	s := k.serviceLocked(name, now)
	if s == nil {
		return
	}
	was, waits := s.group, s.Wait(now)
	s.group = c
	me := k.cfg.Node
	here := slices.Contains(c.On, me)
	granted := c.Version != was.Version && s.early.observe(c, me, now)
	switch {
	case !known && here:
		k.resumeLocked(s, now)
	case s.Phase == Closed && len(c.On) == 0:
		if by != me && slices.Contains(was.On, me) {
			s.Reopen(now) // another node got through; if only that one does, this gate soon closes again
		}
	case s.Phase == Closed && !s.Trying:
		k.waitLocked(s, was, by, now)
	case s.Phase == Open && now.Sub(s.Passed) > lately:
		if slices.ContainsFunc(c.On, func(n uint16) bool { return n != me && !slices.Contains(was.On, n) }) {
			s.Doubt(now)
		}
	}
	k.metrics.count(s)
	if here != (s.Phase == Closed) { // a report was lost, or came late
		k.untold[s] = struct{}{}
	}
	if granted || known && s.Wait(now) < waits {
		k.tellLocked(s)
	}
}

// resumeLocked has a process that has just started go on from where it was before.
func (k *Keeper) resumeLocked(s *service, now time.Time) {
	c := s.group
	s.Close(k.rule(), now)
	s.Since, s.Tries, s.Fails, s.Why, s.Barred = c.Since, c.Tries, 1, c.Why, c.Barred
	s.Until = now.Add(k.turn(c.Tried))
	s.told = s.Until
}

// waitLocked has a closed gate wait for its turn, after this node or another one has tried in vain.
func (k *Keeper) waitLocked(s *service, was Closure, by uint16, now time.Time) {
	c, me := s.group, k.cfg.Node
	switch {
	case c.Tried != me && !c.At.Equal(was.At):
		s.Tries = max(s.Tries, c.Tries)
		s.Until = now.Add(time.Duration(c.Wait)*time.Millisecond + k.turn(c.Tried))
	case by == me && len(c.On) > 1 && !c.At.Equal(was.At): // a claim leaves At unchanged
		s.Until = s.Until.Add(k.turn(me))
	default:
		return
	}
	s.told = s.Until
}

// turn returns how long this node leaves the next try to others, if tried is the node that had the
// last one.
func (k *Keeper) turn(tried uint16) time.Duration {
	members := k.cfg.Members()
	slices.Sort(members)
	me, last, all := slices.Index(members, k.cfg.Node), slices.Index(members, tried), len(members)
	if me < 0 || all < 2 {
		return 0
	}
	return time.Duration((me-last-1+all)%all) * turnTime
}
