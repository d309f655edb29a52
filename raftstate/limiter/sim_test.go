package limiter

import (
	"bytes"
	"container/heap"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
)

// A simulation of the whole protocol. What decides is the product's: Client with
// its Run, and State, Clock. Between them are a network, clocks, leaders,
// clients and processes that misbehave. It is a list of events in the order of true
// time, one at a time; all chance comes from one seed, and the same seed gives the
// same history.

// faults are what a world does to its parts: chances of a message, or mean times
// between events; 0 means never.
type faults struct {
	lost, twice float64       // of messages, each way
	delay       time.Duration // of messages, at most
	late        float64       // of doubles: up to 10 s
	elections   time.Duration
	crashes     time.Duration
	stops       time.Duration // in good order
	disks       time.Duration // are lost, each with its node's process
	pauses      time.Duration
	partitions  time.Duration
	plans       time.Duration
	drift       float64 // clocks run at 1 ± drift
	refused     float64 // of messages that were admitted, by others than the limiter
	share       bool    // not a fault: without a leader nodes go on alone
}

const (
	simWindow = 10 * time.Second
	electTime = 3 * time.Second       // at most
	followLag = 60 * time.Millisecond // at most, until a node has applied what the group has
	goesAlone = 10 * time.Second      // how long a node waits for a leader
)

type world struct {
	rng    *rand.Rand
	faults faults
	bug    bug
	hold   time.Duration // how long requests are in flight, on average

	now    time.Duration // true time
	events eventQueue
	order  uint64
	steps  int

	window   time.Duration // of all limits
	state    *State
	twin     *State              // of a node that has never restored a snapshot
	plans    map[string][]Limits // as the group had them, the newest last; {}: deleted
	changed  []string            // accounts of which there was more than one
	changes  map[string][]change // when they got it
	leader   *simNode            // nil means there is none
	term     uint64
	asked    []asked // of the leader, for its next command
	commands int

	nodes    []*simNode
	idle     []*task // whose goroutines may be used again
	accepted map[string][]acceptance
	requests map[string][]*request // that were let in
	refused  map[Reason]int
	stored   map[string]int64 // units that accepted requests have stored, by the date in Berlin
	seen     map[string]int   // faults that have had an effect

	lose    map[string]int                             // so many of the next requests and answers
	applied func(together []asked, answers []Response) // for a test that waits for a moment; may be nil
}

type change struct {
	at     time.Duration
	limits Limits
}

type event struct {
	at    time.Duration
	order uint64
	node  *simNode // whose process runs it; nil means nobody's
	life  int
	run   func()
}

type eventQueue []event

func (q eventQueue) Len() int { return len(q) }
func (q eventQueue) Less(i, j int) bool {
	return q[i].at < q[j].at || q[i].at == q[j].at && q[i].order < q[j].order
}
func (q eventQueue) Swap(i, j int) { q[i], q[j] = q[j], q[i] }
func (q *eventQueue) Push(v any)   { *q = append(*q, v.(event)) }
func (q *eventQueue) Pop() any {
	old := *q
	v := old[len(old)-1]
	old[len(old)-1] = event{}
	*q = old[:len(old)-1]
	return v
}

func newWorld(t testing.TB, seed uint64, nodes int, plans map[string]Limits, f faults, b bug) *world {
	w := &world{rng: rand.New(rand.NewPCG(seed, 7)), faults: f, bug: b, hold: 40 * time.Millisecond, state: NewState(),
		twin:  NewState(),
		plans: make(map[string][]Limits, len(plans)), accepted: map[string][]acceptance{}, requests: map[string][]*request{},
		refused: map[Reason]int{}, stored: map[string]int64{}, changes: map[string][]change{}, seen: map[string]int{}, lose: map[string]int{}}
	for a, l := range plans {
		w.plans[a] = []Limits{l}
	}
	w.setWindow(simWindow)
	for i := range nodes {
		w.join(uint16(i + 1))
	}
	t.Cleanup(w.close)
	w.elect()
	w.every(f.elections, w.depose)
	w.every(f.crashes, func() { w.anyNode().crash() })
	w.every(f.stops, func() { w.anyNode().stop() })
	w.every(f.disks, func() { w.anyNode().loseDisk() })
	w.every(f.pauses, func() { w.anyNode().pause(w.upTo(15 * time.Second)) })
	w.every(f.partitions, func() { w.anyNode().cut(w.upTo(4 * time.Minute)) })
	w.every(f.plans, func() {
		w.change("changing", Limits{Rate: 10 + w.rng.Int64N(200), Burst: 1 + w.rng.Int64N(60), Concurrent: 1 + w.rng.Int64N(30)})
	})
	return w
}

// setWindow is for a world in which nothing has happened yet.
func (w *world) setWindow(window time.Duration) {
	w.window = window
	if w.bug == bugShortWindow {
		window = window * 9 / 10
	}
	w.state.SetWindow(0, window.Milliseconds())
	w.twin.SetWindow(0, window.Milliseconds())
}

// join adds a node, whose process starts.
func (w *world) join(id uint16) *simNode {
	n := &simNode{w: w, id: id, rate: 1 + w.faults.drift*(2*w.rng.Float64()-1), knows: map[string]int{}, goesBy: map[string]int{}}
	w.nodes = append(w.nodes, n)
	n.start()
	return n
}

// close ends what is under way.
func (w *world) close() {
	for _, n := range w.nodes {
		n.kill()
	}
	for _, t := range w.idle {
		t.stop()
	}
	w.idle = nil
}

func (w *world) anyNode() *simNode { return w.nodes[w.rng.IntN(len(w.nodes))] }

func (w *world) upTo(d time.Duration) time.Duration {
	return time.Duration(w.rng.Int64N(int64(d) + 1))
}

func (w *world) chance(p float64) bool { return p > 0 && w.rng.Float64() < p }

// loses reports whether a message is lost, by chance or because a test wants it.
func (w *world) loses(what string) bool {
	if w.lose[what] > 0 {
		w.lose[what]--
		return true
	}
	return w.chance(w.faults.lost)
}

func (w *world) after(d time.Duration, n *simNode, run func()) {
	w.order++
	e := event{at: w.now + d, order: w.order, node: n, run: run}
	if n != nil {
		e.life = n.life
	}
	heap.Push(&w.events, e)
}

// every runs f at random moments, on average once in mean.
func (w *world) every(mean time.Duration, f func()) {
	if mean == 0 {
		return
	}
	w.after(time.Duration(w.rng.ExpFloat64()*float64(mean)), nil, func() {
		f()
		w.every(mean, f)
	})
}

func (w *world) run(until time.Duration) {
	for len(w.events) > 0 && w.events[0].at <= until {
		e := heap.Pop(&w.events).(event)
		w.now = e.at
		if e.node != nil {
			if e.life != e.node.life {
				continue // of a process that is gone
			}
			if e.node.pausedUntil > w.now {
				w.order++
				e.at, e.order = e.node.pausedUntil, w.order
				heap.Push(&w.events, e)
				continue
			}
		}
		w.steps++
		e.run()
		if e.node != nil {
			e.node.wake()
		}
	}
	w.now = until
}

// depose takes the lead from whoever has it; the next leader comes after a while.
func (w *world) depose() {
	if w.leader != nil {
		w.leader = nil
		w.after(w.upTo(electTime), nil, w.elect)
	}
}

// elect makes a new leader: it restores the state from its bytes, and its clock
// goes on from the last stamp.
func (w *world) elect() {
	var able []*simNode
	for _, n := range w.nodes {
		if n.up && n.pausedUntil <= w.now && n.cutUntil <= w.now {
			able = append(able, n)
		}
	}
	if len(able) == 0 {
		w.after(100*time.Millisecond, nil, w.elect)
		return
	}
	w.restore()
	w.leader, w.term, w.asked = able[w.rng.IntN(len(able))], w.term+1, nil
	stamp := uint64(w.state.Now)
	if w.bug == bugClockAhead {
		stamp += 3000
	}
	w.leader.clock.Reset(stamp, w.term)
}

// restore has the state go on from its snapshot, which must be that of a node that has
// applied the same log from its beginning.
func (w *world) restore() {
	saved := stateBytes(w.state)
	if replayed := stateBytes(w.twin); w.bug == noBug && !bytes.Equal(saved, replayed) {
		panic(fmt.Sprintf("the same log has come to two states:\n%s\n%s", saved, replayed))
	}
	s := restored(saved)
	if again := stateBytes(s); !bytes.Equal(saved, again) {
		panic(fmt.Sprintf("a restored state has other bytes:\n%s\n%s", saved, again))
	}
	w.state = s
}

func stateBytes(s *State) []byte {
	text, err := json.Marshal(s, json.Deterministic(true))
	if err != nil {
		panic(err)
	}
	return text
}

func restored(text []byte) *State {
	s := NewState()
	if err := json.Unmarshal(text, s); err != nil {
		panic(err)
	}
	return s
}

// plan implements Plans.
func (w *world) plan(account string) (Limits, bool) {
	l := w.plans[account]
	if len(l) == 0 {
		return Limits{}, false
	}
	return l[len(l)-1], l[len(l)-1] != Limits{}
}

// change gives an account other limits, or with none deletes it. The nodes learn of it
// one after the other.
func (w *world) change(account string, l Limits) {
	if _, there := w.plans[account]; !there {
		return
	}
	w.plans[account] = append(w.plans[account], l)
	w.changes[account] = append(w.changes[account], change{w.now, l})
	if !slices.Contains(w.changed, account) {
		w.changed = append(w.changed, account)
	}
	for _, n := range w.nodes {
		n.follow(account)
	}
}

// arrive has clients send requests for an account to a node, on average gap
// apart.
func (w *world) arrive(account string, pick func() *simNode, gap time.Duration) {
	w.after(time.Duration(w.rng.ExpFloat64()*float64(gap)), nil, func() {
		n := pick()
		w.after(0, n, func() { n.serve(&request{account: account, size: 1}) })
		w.arrive(account, pick, gap)
	})
}

// send has a client send messages to a node, all in one request.
func (w *world) send(n *simNode, account string, messages int64) *request {
	r := &request{account: account, size: messages, hold: time.Millisecond}
	w.after(0, n, func() { n.serve(r) })
	return r
}

// outcome runs the world until a request is over.
func (w *world) outcome(r *request) *request {
	for limit := w.now + time.Minute; !r.done && w.now < limit; {
		w.run(w.now + time.Millisecond)
	}
	return r
}

// spend sends messages one by one until one is refused.
func (w *world) spend(n *simNode, account string) (accepted int64, v Decision) {
	for {
		r := w.outcome(w.send(n, account, 1))
		if v = r.verdict(); v.Reason != Allowed || !r.done {
			return accepted, v
		}
		accepted += r.got
	}
}

// asked is what a node wants of the leader.
type asked struct {
	request Request
	answer  func(*Response)
}

// ask is where a node's request reaches the leader: what comes within a few ms travels
// in one command.
func (w *world) ask(a asked) {
	if w.leader == nil {
		return
	}
	if w.asked = append(w.asked, a); len(w.asked) == 1 {
		term := w.term
		w.after(w.upTo(8*time.Millisecond), nil, func() { w.propose(term) })
	}
}

// propose has the leader stamp a command, and the group agree to it. Where the leader is
// gone before it has answered, the command may have been carried out or not.
func (w *world) propose(term uint64) {
	if w.leader == nil || w.term != term {
		return
	}
	together := w.asked
	w.asked = nil
	stamp, ok := w.leader.clock.Stamp(term)
	if !ok {
		panic("the leader's clock is not of its term")
	}
	if w.bug == bugOwnClock {
		stamp = uint64((w.leader.time() + w.leader.skew).Milliseconds())
	}
	w.after(w.upTo(w.faults.delay), nil, func() {
		led := func() bool { return w.leader != nil && w.term == term }
		if w.term != term || !led() && w.chance(0.5) {
			w.seen["a command is lost with its leader"]++
			return
		}
		answers := w.apply(int64(stamp), together)
		if !led() {
			w.seen["a leader is gone between the grant and its answer"]++
			return
		}
		for i, a := range together {
			a.answer(&answers[i])
		}
	})
}

// away reports whether the leader hears nothing of a node.
func (w *world) away(node uint16) bool {
	return !slices.ContainsFunc(w.nodes, func(n *simNode) bool {
		return n.id == node && n.up && n.pausedUntil <= w.now && n.cutUntil <= w.now
	})
}

// apply is what every node does with commands that come at the same time.
func (w *world) apply(stamp int64, together []asked) (answers []Response) {
	for _, a := range together {
		answers = append(answers, w.applyOne(stamp, a.request))
	}
	if w.applied != nil {
		w.applied(together, answers)
	}
	return answers
}

func (w *world) applyOne(stamp int64, req Request) Response {
	w.commands++
	cmd := &req
	for _, n := range w.nodes {
		if !w.away(n.id) {
			cmd.ReachableNodes = append(cmd.ReachableNodes, n.id)
		}
	}
	w.spoilRequest(cmd)
	resp, reclaim := w.state.Apply(stamp, cmd, w.plan)
	w.twin.Apply(stamp, cmd, w.plan)
	w.spoilState(cmd)
	if len(reclaim) > 0 {
		for _, n := range w.nodes {
			if n.cutUntil <= w.now {
				w.after(w.upTo(followLag), n, func() { n.client.Reclaim(reclaim) })
			}
		}
	}
	return resp
}

// newClock is a node's, for when it leads.
func (n *simNode) newClock() *Clock {
	return &Clock{Now: func() time.Duration { return n.time() + n.skew }}
}
