package limiter

import (
	"cmp"
	"slices"
)

// usage is what counts against one account. Times are cluster time in ms.
type usage struct {
	Spent []subWindow `json:"spent,omitempty"` // ascending by end
	Total int64       `json:"total,omitzero"`  // the sum of Spent

	// Level is how full the bucket is. A token has as many parts as the window has ms, so Rate
	// parts flow in each ms. What is in the bucket and what nodes hold is together never more than
	// Burst.
	Level  int64  `json:"level"`
	Filled int64  `json:"refilled_at"` // the time up to which the bucket has been filled
	Limits Limits `json:"limits"` // those at that time

	Reached int `json:"thresholds_reached,omitzero"` // how many of the stages its use has come to

	Holdings []Holding `json:"leases,omitempty"` // ascending by node

	cloned uint64 // what State.cloned was when this was copied
}

// subWindow is what was spent in the part of the window that ended at End.
type subWindow struct {
	End int64 `json:"end"`
	N   int64 `json:"n"`
}

// Holding is what a node has been lent of an account.
type Holding struct {
	Node   uint16 `json:"node"`
	Tokens int64  `json:"tokens,omitzero"`
	Slots  int64  `json:"slots,omitzero"`
	Until  int64  `json:"expires_at"` // cluster time in ms; the node stops spending before
}

// active reports whether the node may still spend it.
func (h *Holding) active(now int64) bool { return h.Until > now }

// advance brings the usage up to now: it drops what does not count any more, and fills the bucket.
func (a *usage) advance(now, window int64, l Limits) {
	a.fill(now, window, l)
	held := hold(window)
	n := 0
	for n < len(a.Spent) && a.Spent[n].End+held <= now {
		a.Total -= a.Spent[n].N
		n++
	}
	a.Spent = slices.Delete(a.Spent, 0, n)
	counts := max(held, slotGrace.Milliseconds()) // how long after the end of its lease
	a.Holdings = slices.DeleteFunc(a.Holdings, func(h Holding) bool {
		return h.Until+counts <= now
	})
}

// fill fills the bucket up to now, by the old or the new limits, whichever are lower. The bucket
// gets more room whenever a holding ends, so this goes from one such end to the next.
func (a *usage) fill(now, window int64, l Limits) {
	rate, burst := min(a.Limits.Rate, l.Rate), min(a.Limits.Burst, l.Burst)
	for a.Filled < now {
		next := now
		for i := range a.Holdings {
			if u := a.Holdings[i].Until; u > a.Filled && u < next {
				next = u
			}
		}
		room := (burst-a.outstanding(a.Filled))*window - a.Level
		if passed := next - a.Filled; room > 0 {
			if passed > room/rate {
				a.Level += room
			} else {
				a.Level += passed * rate
			}
		}
		a.Filled = next
	}
	a.Limits = l
	a.clamp(now, window, l)
}

// clamp keeps the sum of what is in the bucket and what nodes may spend from exceeding Burst.
func (a *usage) clamp(now, window int64, l Limits) {
	a.Level = max(0, min(a.Level, (l.Burst-a.outstanding(now))*window))
}

// outstanding returns how many tokens nodes may still spend.
func (a *usage) outstanding(now int64) (n int64) {
	for i := range a.Holdings {
		if a.Holdings[i].active(now) {
			n += a.Holdings[i].Tokens
		}
	}
	return n
}

// counted returns how many messages count against Rate.
func (a *usage) counted(now, window int64) int64 {
	n := a.Total
	for i := range a.Holdings {
		if a.Holdings[i].Until+hold(window) > now {
			n += a.Holdings[i].Tokens
		}
	}
	return n
}

// slotsBeside returns how many slots the other nodes have.
func (a *usage) slotsBeside(node uint16) (n int64) {
	for i := range a.Holdings {
		if a.Holdings[i].Node != node {
			n += a.Holdings[i].Slots
		}
	}
	return n
}

// spend counts n tokens as spent at a time, which is usually now.
func (a *usage) spend(n, at, window int64) {
	if n == 0 {
		return
	}
	part := max(1, window/subWindows)
	if a.Limits.Window > 0 { // a quota does not come back bit by bit
		part = window
	}
	end := (at + part - 1) / part * part
	a.Total += n
	// The last part can end later if the window was longer before.
	if last := len(a.Spent) - 1; last >= 0 && a.Spent[last].End >= end {
		a.Spent[last].N += n
		return
	}
	a.Spent = append(a.Spent, subWindow{End: end, N: n})
}

var stages = [...]int64{80, 100} // the parts of a quota, in percent, at which its account is told

// reach returns the stages that a quota has come to since the last call.
func (a *usage) reach(l Limits) (reached []int64) {
	n := 0
	for n < len(stages) && a.Total*100 >= l.Rate*stages[n] {
		n++
	}
	reached = stages[min(a.Reached, n):n]
	a.Reached = n
	return reached
}

// holding returns the index of a node's holding, or where it would be inserted.
func (a *usage) holding(node uint16) (i int, found bool) {
	return slices.BinarySearchFunc(a.Holdings, node, func(h Holding, node uint16) int {
		return cmp.Compare(h.Node, node)
	})
}

// settle processes a node's report. Tokens that the node has neither spent nor kept are free again.
func (a *usage) settle(h *Holding, e *Entry, now, window int64, l Limits) {
	a.spend(e.Spent, now, window)
	before := h.Tokens - e.Spent
	h.Tokens = max(0, min(e.Held, before))
	if back := before - h.Tokens; back > 0 && h.active(now) {
		a.Level += back * window
	}
	h.Slots = min(h.Slots, max(e.Slots, e.InFlight))
	if !h.active(now) { // the lease has run out: only busy tokens may still be spent
		h.Tokens = min(e.Busy, h.Tokens)
	}
	a.clamp(now, window, l)
}

// release ends the holding of a dead process. Its tokens count as spent.
func (a *usage) release(node uint16, now, window int64) {
	i, found := a.holding(node)
	if !found {
		return
	}
	a.spend(a.Holdings[i].Tokens, now, window)
	a.Holdings = slices.Delete(a.Holdings, i, i+1)
}

// idle reports whether nothing counts any more and the bucket is full again.
func (a *usage) idle(now, window int64) bool {
	a.advance(now, window, a.Limits)
	return len(a.Spent) == 0 && len(a.Holdings) == 0 && a.Level >= a.Limits.Burst*window
}

const reclaimTime = 900 // ms until nodes have given back what they do not use: see Reclaim

// wait returns for how many ms a node gets no token, if nothing is accepted meanwhile, and because
// of which limit. Nodes that are here give back what they do not use. What the others hold has to
// run out.
func (a *usage) wait(node uint16, now, window int64, l Limits, here []uint16) (Reason, int64) {
	var tokens, slots, until int64 // what nodes hold that are away
	for i := range a.Holdings {
		h := &a.Holdings[i]
		if slices.Contains(here, h.Node) {
			continue
		}
		slots += h.Slots
		until = max(until, h.Until)
		if h.active(now) {
			tokens += h.Tokens
		}
	}
	waits := [...]int64{Rate: a.waitRate(node, now, window, l, here)}
	if slots >= l.Concurrent {
		waits[Concurrent] = until + max(hold(window), slotGrace.Milliseconds()) - now
	}
	switch {
	case tokens >= l.Burst:
		waits[Burst] = until + window/l.Rate + 1 - now
	case a.Level < window:
		waits[Burst] = (window-a.Level)/l.Rate + 1
		if a.outstanding(now) >= l.Burst {
			waits[Burst] += reclaimTime
		}
	}
	reason, longest := Allowed, int64(0)
	for r, wait := range waits {
		if wait > 0 && wait >= longest {
			reason, longest = Reason(r), wait
		}
	}
	return reason, longest
}

// waitRate returns the ms until Rate allows a node one more message.
func (a *usage) waitRate(node uint16, now, window int64, l Limits, here []uint16) int64 {
	over := a.counted(now, window) - l.Rate + 1
	if over <= 0 {
		return 0
	}
	ends := slices.Clone(a.Spent)
	for i := range a.Holdings {
		switch h := &a.Holdings[i]; {
		case h.Until+hold(window) <= now: // this does not count any more
		case h.Node == node: // the node is spending these tokens
			ends = append(ends, subWindow{End: now, N: h.Tokens})
		case slices.Contains(here, h.Node):
			over -= h.Tokens
		default:
			ends = append(ends, subWindow{End: h.Until, N: h.Tokens})
		}
	}
	if over <= 0 {
		return reclaimTime
	}
	slices.SortStableFunc(ends, func(x, y subWindow) int { return cmp.Compare(x.End, y.End) })
	for _, s := range ends {
		over -= s.N
		if over <= 0 {
			return s.End + hold(window) - now
		}
	}
	return hold(window) // not reached, as ends has everything that counts
}

// reset returns the ms until some of the window's tokens come back, and 0 if none are used.
func (a *usage) reset(now, window int64) int64 {
	if len(a.Spent) == 0 {
		if a.counted(now, window) == 0 {
			return 0
		}
		return hold(window)
	}
	return max(1, a.Spent[0].End+hold(window)-now)
}
