package dispatch

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"forebay/raftstate/breaker"
	"forebay/raftstate/fairshare"
	"forebay/sink"
	"forebay/wal/message"
)

// memory has some of the store's deliveries for a channel. It is a cache: what isn't in it is read
// from the store when its turn comes. It has no lock of its own.
type memory struct {
	items        map[message.ID]*item // shared by all channels
	accounts     map[string]*account
	destinations map[destinationName]*destination
	flows        map[sink.Flow]*flow
	weight       func(account string) int
	scan         scan

	// Whoever acts on a flow next finds it in one of these: see update.
	picker         picker
	toRead         flowSet
	awaitingBudget flowSet
	pauses         pauses
	paused         uint64 // how many pauses have begun

	budget  int // bytes; one half is for deliveries and one for flows
	bytes   int // that the deliveries have
	largest int // the size of the largest delivery lately
}

type flowSet map[*flow]struct{}

func (s flowSet) set(f *flow, member bool) {
	if member {
		s[f] = struct{}{}
	} else {
		delete(s, f)
	}
}

const (
	itemCost = 600 // bytes of a delivery, beside its message
	flowCost = 1000
	mostRead = 1024 // deliveries read at a time, as their sizes are only known afterwards
)

func newMemory(items map[message.ID]*item, weight func(string) int) *memory {
	return &memory{
		items:          items,
		accounts:       map[string]*account{},
		destinations:   map[destinationName]*destination{},
		flows:          map[sink.Flow]*flow{},
		weight:         weight,
		toRead:         flowSet{},
		awaitingBudget: flowSet{},
	}
}

// update keeps the rule of flows: as long as a flow has a delivery, here or in the store, somebody
// will act on it. It is called after each change of a flow, and nothing else decides who that is.
//
//	it can send now                   the picker, in its turn
//	memory is running out of it       the reader
//	it pauses, or is away             resume, when the pause ends
//	its retry budget is spent         channel.probe
//	it is being read, or has calls    whoever does that, by calling update at the end
//	none of these                     nobody: it has nothing left, and is removed
func (m *memory) update(f *flow) {
	if f.leftToStore() {
		m.dropItems(f)
	}
	if f.empty() && f.calls == 0 && m.flows[f.Flow] == f {
		f.until = time.Time{}
		m.removeFlow(f)
	}
	m.picker.add(f)
	m.toRead.set(f, f.needsRead())
	m.awaitingBudget.set(f, f.awaitsBudget())
	m.pauses.update(f)
}

// flow returns a flow, and makes it if there is none.
func (m *memory) flow(key sink.Flow) *flow {
	if f := m.flows[key]; f != nil {
		return f
	}
	// The names may share the memory of a message.
	key.Account = strings.Clone(key.Account)
	key.Destination = strings.Clone(key.Destination)
	a := m.accounts[key.Account]
	if a == nil {
		a = &account{name: key.Account, weight: float64(m.weight(key.Account))}
		m.accounts[a.name] = a
	}
	name := destinationName{key.Account, key.Destination}
	d := m.destinations[name]
	if d == nil {
		d = newDestination(a, key.Destination)
		m.destinations[name] = d
	}
	f := &flow{Flow: key, destination: d, heads: firstHeads}
	a.flows++
	d.flows = append(d.flows, f)
	m.flows[key] = f
	return f
}

// removeFlow is for update. With their last flow go the destination and the account.
func (m *memory) removeFlow(f *flow) {
	delete(m.flows, f.Flow)
	d := f.destination
	d.flows = slices.DeleteFunc(d.flows, func(other *flow) bool { return other == f })
	if len(d.flows) == 0 {
		delete(m.destinations, destinationName{f.Account, f.Destination})
	}
	d.account.flows--
	if d.account.flows == 0 {
		delete(m.accounts, f.Account)
	}
}

// room returns how many more flows there may be.
func (m *memory) room() int { return max(m.budget/2/flowCost, 1) - len(m.flows) }

// makeRoom drops some flows whose messages are left to the store, if there is less room than
// wanted. The next scan will find them again.
func (m *memory) makeRoom(wanted int) {
	tries := 16 * wanted
	for _, f := range m.flows { // in random order, so that some are found quickly if there are many
		if m.room() >= wanted || tries == 0 || len(m.awaitingBudget)+len(m.pauses) == 0 {
			return
		}
		tries--
		if f.leftToStore() && f.calls == 0 {
			m.drop(f)
			m.scan.expect()
		}
	}
}

// admit returns a flow, or nil if it is new and there is no room for it.
func (m *memory) admit(key sink.Flow) *flow {
	if f := m.flows[key]; f != nil {
		return f
	}
	m.makeRoom(1)
	if m.room() <= 0 {
		m.scan.hurry()
		return nil
	}
	return m.flow(key)
}

// miss notes that the store has ready deliveries of a flow that are not in memory.
func (m *memory) miss(key sink.Flow) {
	f := m.admit(key)
	if f == nil || f.leftToStore() || f.state == probing {
		return // its state says so already
	}
	f.restart()
	m.update(f)
}

func (m *memory) free() int { return m.budget/2 - m.bytes }

// mayGrow reports whether a flow has less than its share of the memory. Its next delivery may take
// it beyond that: otherwise a large one would never get in.
func (m *memory) mayGrow(f *flow) bool { return fairshare.Allows(f.bytes, 1, m.free()) }

// add takes a ready delivery into memory, if there is room. read says that it was found by reading
// its flow on; otherwise it was announced.
func (m *memory) add(d *sink.Delivery, read bool) {
	id := d.Record.ID
	if m.items[id] != nil {
		return
	}
	f := m.admit(d.Flow())
	if f == nil {
		return
	}
	switch {
	case f.leftToStore():
	case !read && f.state == behind && id.Compare(f.after) > 0: // it will be read in its turn
	case !m.mayGrow(f):
		m.miss(f.Flow)
	default:
		i := &item{Delivery: d, flow: f, size: sizeOf(&d.Record), since: time.Now()}
		m.items[id] = i
		m.bytes += i.size
		m.largest = max(i.size, m.largest-m.largest/64)
		f.bytes += i.size
		f.items = append(f.items, i)
		m.update(f)
	}
}

// sizeOf returns about how many bytes the delivery of a message takes.
func sizeOf(r *message.Record) int {
	size := itemCost + r.SizeHint()
	for _, a := range r.Attempts {
		size += len(a.Response)
	}
	return size
}

// release frees the memory of a delivery, which is no longer among the items of its flow.
func (m *memory) release(i *item) {
	m.bytes -= i.size
	i.flow.bytes -= i.size
	delete(m.items, i.Record.ID)
}

// remove takes a waiting delivery out of its flow.
func (m *memory) remove(i *item) {
	f := i.flow
	f.items = slices.DeleteFunc(f.items, func(other *item) bool { return other == i })
	m.update(f)
}

func (m *memory) dropItems(f *flow) {
	for _, i := range f.items {
		m.release(i)
	}
	f.items = nil
}

// drop has memory know nothing of a flow any more, as soon as its calls have ended.
func (m *memory) drop(f *flow) {
	m.dropItems(f)
	f.state = complete
	m.update(f)
}

// pick returns the next delivery to be sent, or nil: see picker.pick.
func (m *memory) pick(now time.Time, spare int, may func(*flow) bool) *item {
	return m.picked(m.picker.pick(now, spare, may))
}

// pickLeastSuspect is pick for a service that fails: see suspects.
func (m *memory) pickLeastSuspect(
	now time.Time, spare int, may func(*flow) bool, s suspects,
) *item {
	for m.picker.quickFree(spare) {
		f := s.first(m.flows)
		if f == nil {
			break
		}
		if may(f) {
			return m.picked(m.picker.acquire(f, now))
		}
	}
	return nil
}

// picked notes that a delivery has left its flow, unless it is nil.
func (m *memory) picked(i *item) *item {
	if i == nil {
		return nil
	}
	f := i.flow
	if f.state == probing {
		f.state = overBudget
		f.after = i.Record.ID // the next probe is the message after it
	}
	m.update(f)
	return i
}

// done ends a call and learns from it.
func (m *memory) done(i *item, v breaker.Outcome, now time.Time) {
	m.picker.done(i, v, now)
	m.update(i.flow)
}

// pause has no call of a flow begin before the given time.
func (m *memory) pause(f *flow, until time.Time) {
	m.paused++
	f.pauseNumber = m.paused
	f.until = until
	m.update(f)
}

// sendAway leaves the deliveries of a flow to the store until the given time.
func (m *memory) sendAway(f *flow, until time.Time) {
	f.state = away
	m.pause(f, until)
}

// awaitBudget leaves the deliveries of a flow to the store while their retry budget is spent.
func (m *memory) awaitBudget(f *flow) {
	if !f.awaitsBudget() {
		f.after = message.ID{}
	}
	f.state = overBudget
	f.until = time.Time{}
	m.update(f)
}

// letGo ends whatever keeps a flow from being sent.
func (m *memory) letGo(f *flow) {
	if f.state == away || f.awaitsBudget() {
		f.restart()
	}
	f.until = time.Time{}
	m.update(f)
}

// resume ends the pauses that are over.
func (m *memory) resume(now time.Time) {
	for len(m.pauses) > 0 && !m.pauses[0].until.After(now) {
		f := m.pauses[0]
		if f.state == away {
			f.restart()
		}
		f.until = time.Time{}
		m.update(f)
	}
}

// ask returns where to read on, as far as there is room. Each of these reads must be ended: see
// channel.endRead.
func (m *memory) ask(now time.Time) (from []sink.Cursor) {
	// It is at least one, even if that may be larger than what is free.
	left := min(mostRead, m.free()/max(m.largest, itemCost)+1)
	for f := range m.toRead {
		if left <= 0 || m.free() <= 0 {
			break
		}
		if !m.mayGrow(f) {
			continue
		}
		if now.Sub(f.asked) < time.Second/2 {
			f.heads = min(2*f.heads, mostRead)
		} else {
			f.heads = max(f.heads/2, firstHeads)
		}
		f.asked = now
		limit := min(max(f.heads-len(f.items), 1), left)
		left -= limit
		from = append(from, sink.Cursor{Flow: f.Flow, After: f.after, Limit: limit})
		if f.state == behind {
			f.state = reading
			m.update(f)
		}
	}
	slices.SortFunc(from, func(a, b sink.Cursor) int { // the store reads neighbours faster
		byAccount := strings.Compare(a.Account, b.Account)
		return cmp.Or(byAccount, strings.Compare(a.Destination, b.Destination))
	})
	return from
}

// scanStep returns what to scan next, and for how many flows there is room. ok is false if there is
// nothing to scan now, or too little room to make it worthwhile.
func (m *memory) scanStep(now time.Time, queues []sink.QueueID) (at span, flows int, ok bool) {
	m.scan.beginIfDue(now, queues)
	if len(m.scan.spans) == 0 {
		return at, 0, false
	}
	m.makeRoom(scanFlows)
	flows = min(m.room(), scanFlows)
	worthwhile := max(min(scanFlows, m.budget/flowCost)/16, 1)
	if flows < worthwhile {
		return at, 0, false
	}
	return m.scan.removeFirst(), flows, true
}

// waiting returns how many deliveries wait in memory.
func (m *memory) waiting() (n int) {
	for _, f := range m.flows {
		n += len(f.items)
	}
	return n
}
