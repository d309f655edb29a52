package dispatch

import (
	"time"

	"forebay/raftstate/breaker"
	"forebay/raftstate/fairshare"
	"forebay/wal/message"
)

// picker decides which of a channel's deliveries is next. It has no lock, no clock and no store.
// Whose turn it is, and who has had its share, is for package share to say.
//
// There are two sets of places for calls, because a call to a dead destination costs hardly
// anything but its place.
//
//   - The quick places are for destinations whose last call was a quick success. The highest
//     priority comes first, then the account that has used the least call time for its weight. Its
//     destinations take turns.
//   - The slow places are for all others. The account with the fewest calls comes first, as far as
//     fairshare.Allows. Its destinations take turns, and every other turn is for one that was never
//     called: most of these answer at once, and then need no slow place any more.
type picker struct {
	quick, slow places
	lines       [lines]fairshare.Queue[*account] // of the accounts that have something to send
	// floor is the call time of the last account with a quick call. One that was idle begins there.
	floor float64
}

// places is a set of places for calls.
type places struct {
	size  int
	busy  int
	turns int // how many calls have begun
}

func (p *places) free() int { return p.size - p.busy }

// For quick calls there is a line for each lane. The two lines for slow places have all lanes:
// otherwise an account's important messages to dead destinations would keep its messages to new
// ones waiting, however healthy these are.
const (
	slowLine    = message.NumPriorities
	untriedLine = message.NumPriorities + 1
	lines       = message.NumPriorities + 2
)

// lineOf returns in which of its account's lines a flow belongs.
func lineOf(f *flow) int {
	switch f.destination.speed {
	case quick:
		return int(f.Priority)
	case untried:
		return untriedLine
	}
	return slowLine
}

func forSlowPlaces(line int) bool { return line >= slowLine }

type account struct {
	name      string
	weight    float64
	flows     int
	used      float64                          // seconds of quick calls, divided by the weight
	slowCalls int                              // under way
	waiting   [lines][]*flow                   // these take turns; some may have nothing to send now
	places    [lines]fairshare.Entry[*account] // in picker.lines, as far as flows are waiting
}

// has returns how much the account has of what a line waits for.
func (a *account) has(line int) float64 {
	if forSlowPlaces(line) {
		return float64(a.slowCalls)
	}
	return a.used
}

// charge adds to the call time that the account has used, and tells its lines what it has now.
func (a *account) charge(seconds float64) {
	a.used += seconds / a.weight
	for line := range a.places {
		a.places[line].SetUsage(a.has(line))
	}
}

// calls returns how many calls are under way.
func (p *picker) calls() int { return p.quick.busy + p.slow.busy }

// quickFree reports whether a quick call may begin. spare is how many more of them all channels
// together may have.
func (p *picker) quickFree(spare int) bool { return p.quick.busy < min(p.quick.size, spare) }

func (p *picker) placesOf(i *item) *places {
	if i.slow {
		return &p.slow
	}
	return &p.quick
}

// add puts a flow into one of its account's lines, if it can send and is in none.
func (p *picker) add(f *flow) {
	if f.inLine || !f.canSend() {
		return
	}
	f.inLine = true
	a := f.destination.account
	line := lineOf(f)
	a.waiting[line] = append(a.waiting[line], f)
	if !a.places[line].IsQueued() {
		a.used = max(a.used, p.floor)
		a.charge(0)
		p.lines[line].Push(&a.places[line], a, a.has(line))
	}
}

// pick returns the next delivery to be sent, with its place acquired, or nil. may decides last
// whether a flow may go. If not, it must see to it that the flow can't send.
func (p *picker) pick(now time.Time, spare int, may func(*flow) bool) *item {
	if p.quickFree(spare) {
		for _, lane := range laneOrder(p.quick.turns) {
			if f := p.pickFrom(lane, p.quick.turns, may); f != nil {
				return p.acquire(f, now)
			}
		}
	}
	if p.slow.free() > 0 {
		order := [...]int{slowLine, untriedLine}
		if p.slow.turns%2 == 1 {
			order = [...]int{untriedLine, slowLine}
		}
		for _, line := range order {
			if f := p.pickFrom(line, p.slow.turns, may); f != nil {
				return p.acquire(f, now)
			}
		}
	}
	return nil
}

// pickFrom returns the best flow of the destination whose turn it is in a line, or nil.
func (p *picker) pickFrom(line, turn int, may func(*flow) bool) *flow {
	for {
		f := p.removeFirst(line)
		if f == nil {
			return nil
		}
		best := f.destination.first(turn)
		if may(best) {
			return best
		}
		p.add(f)
	}
}

// removeFirst removes the next flow that can send from a line. It returns nil if there is none.
func (p *picker) removeFirst(line int) *flow {
	for {
		a, ok := p.lines[line].Peek()
		if !ok {
			return nil
		}
		if forSlowPlaces(line) && !fairshare.Allows(a.slowCalls, 1, p.slow.free()) {
			return nil // those behind it have at least as many
		}
		for len(a.waiting[line]) > 0 {
			f := a.waiting[line][0]
			a.waiting[line][0] = nil
			a.waiting[line] = a.waiting[line][1:]
			f.inLine = false
			if f.canSend() && lineOf(f) == line {
				return f
			}
			p.add(f)
		}
		a.waiting[line] = nil
		a.places[line].Remove()
	}
}

// acquire removes the next delivery from f.items, gives it a place for its call, and charges its
// account for that.
func (p *picker) acquire(f *flow, now time.Time) *item {
	i := f.items[0]
	f.items[0] = nil
	f.items = f.items[1:]

	d := f.destination
	a := d.account
	i.began = now
	i.slow = d.speed != quick
	p.placesOf(i).turns++
	p.placesOf(i).busy++
	d.calls++
	f.calls++
	if i.slow {
		a.slowCalls++
	} else {
		p.floor = max(p.floor, a.used)
		i.charged = d.cost
	}
	a.charge(i.charged)
	p.addAll(d)
	return i
}

func (p *picker) addAll(d *destination) {
	for _, f := range d.flows {
		p.add(f)
	}
}

// slowDown moves a call to a slow place, so that it keeps no quick place from others.
func (p *picker) slowDown(i *item, now time.Time) {
	if i.slow {
		return
	}
	a := i.flow.destination.account
	p.quick.busy--
	p.slow.busy++
	a.slowCalls++
	a.charge(now.Sub(i.began).Seconds() - i.charged)
	i.slow = true
	i.charged = 0
}

// release frees the place of a call. took says how many seconds it counts.
func (p *picker) release(i *item, took float64) {
	d := i.flow.destination
	a := d.account
	p.placesOf(i).busy--
	d.calls--
	i.flow.calls--
	if i.slow {
		a.slowCalls--
		took = 0
	}
	a.charge(took - i.charged)
}

// done ends a call and learns from it.
func (p *picker) done(i *item, v breaker.Outcome, now time.Time) {
	p.release(i, max(now.Sub(i.began).Seconds(), minCost))
	d := i.flow.destination
	d.learn(v, i.began, now, max(p.quick.size, 1))
	p.addAll(d)
}
