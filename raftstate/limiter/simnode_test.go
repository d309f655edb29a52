package limiter

import (
	"context"
	"errors"
	"slices"
	"time"
)

// simNode is a machine with a process of the product.
type simNode struct {
	w    *world
	id   uint16
	rate float64       // of its clock
	skew time.Duration // of the clock by which it leads

	life   int // which process
	up     bool
	began  time.Duration
	clock  *Clock
	client *Client
	end    context.CancelFunc // of Run

	noLeader    bool // since lostAt, by the node's clock
	lostAt      time.Duration
	pausedUntil time.Duration
	cutUntil    time.Duration
	knows       map[string]int // the newest plan of an account that it has had, by its place in the world's
	goesBy      map[string]int // the plan it goes by: after a start it may be an older one for a moment
	alone       *State         // of a leader that nobody follows and that answers all the same; a planted bug

	tasks     []*task
	main      *task // the Client's Run
	running   *task
	answered  bool // main has run since calls were looked at
	listeners []listener
	spare     []listener
	flying    []*request
}

// time is the process's clock.
func (n *simNode) time() time.Duration { return time.Duration(float64(n.w.now-n.began) * n.rate) }

// start begins a new process of the node.
func (n *simNode) start() {
	n.life++
	n.up, n.began, n.clock = true, n.w.now, n.newClock()
	n.noLeader = false
	local := NewLocalServer(LocalConfig{Window: func() time.Duration { return n.w.window }, Limits: n.plan, NodeCount: n.parts, Now: n.time})
	s := NewClient(Config{Node: n.id, Cluster: n, Now: n.time, WallClock: func() time.Time { return simBegins.Add(n.w.now) },
		OnQuotaThreshold: func(string, int64) {}, Source: n.side, Local: local}, n.w.rng.Uint64())
	s.wait = n.wait
	n.client = s
	ctx, cancel := context.WithCancel(context.Background())
	n.end = cancel
	for _, a := range n.w.changed { // its snapshot is older than what it had applied
		n.goesBy[a] = max(0, n.knows[a]-n.w.rng.IntN(3))
		n.follow(a)
	}
	n.w.after(0, n, func() {
		n.main = n.newTask(func() { _ = s.Run(ctx, time.Hour) })
		n.proceed(n.main, wokenByTimeout)
	})
}

// side has the node go on alone when it has not reached a leader for a while.
func (n *simNode) side() LeaseSource {
	switch missing := n.w.leader == nil || n.cutUntil > n.w.now; {
	case !missing || !n.w.faults.share:
		n.noLeader = false
		return SourceCluster
	case !n.noLeader:
		n.noLeader, n.lostAt = true, n.time()
	}
	if n.time()-n.lostAt < goesAlone {
		return SourceCluster
	}
	if n.w.bug == bugNoMemory && n.client.Source() == SourceCluster {
		n.client.cfg.Local.state = NewState()
	}
	for _, a := range n.w.changed { // it reads all of its log
		n.goesBy[a] = n.knows[a]
	}
	return SourceLocal
}

// plan is what the node knows of an account's; it implements Plans.
func (n *simNode) plan(account string) (Limits, bool) {
	l := n.w.plans[account][n.goesBy[account]]
	return l, l != Limits{}
}

// crash ends the process: what was on its way to disk may be there.
func (n *simNode) crash() {
	if !n.up {
		return
	}
	n.w.seen["a node crashes"]++
	if n.client.holds() {
		n.w.seen["a node crashes that holds something"]++
	}
	n.gone()
	n.w.after(n.w.upTo(5*time.Second), n, n.start)
}

// loseDisk has the node's next process start on an empty disk: it serves when it has learned
// all anew from the others.
func (n *simNode) loseDisk() {
	if n.up {
		n.w.seen["a node loses its disk"]++
		n.crash()
	}
}

// gone is a process's end, whichever it was.
func (n *simNode) gone() {
	for _, r := range n.flying {
		if r.busy > 0 && n.w.rng.IntN(2) == 0 {
			n.accept(r, r.busy)
		}
		r.to = n.w.now
	}
	n.flying = nil
	n.kill()
	n.life++
	n.up, n.pausedUntil = false, 0
	if n.w.leader == n {
		n.w.depose()
	}
}

// stop ends the process in good order: requests end first, then Run gives back what it
// holds, as far as the group answers within a second.
func (n *simNode) stop() {
	if !n.up {
		return
	}
	n.w.seen["a node is stopped"]++
	n.up = false
	if n.w.leader == n {
		n.w.depose()
	}
	n.w.after(time.Second, n, n.end)
	n.w.after(2*time.Second, n, func() { n.gone(); n.w.after(n.w.upTo(3*time.Second), n, n.start) })
}

// pause has the process stand still, and its clock go on.
func (n *simNode) pause(d time.Duration) {
	n.w.seen["a node is paused"]++
	n.pausedUntil = n.w.now + d
	if n.w.leader == n {
		n.w.depose()
	}
}

// cut parts the node from the group.
func (n *simNode) cut(d time.Duration) {
	n.w.seen["a node is cut off"]++
	n.cutUntil = n.w.now + d
	if n.w.leader == n {
		n.w.depose()
	}
}

// follow has the node learn of an account's newest plan, as soon as it can.
func (n *simNode) follow(account string) {
	w := n.w
	w.after(max(0, n.cutUntil-w.now)+w.upTo(followLag), n, func() {
		if n.cutUntil > w.now {
			n.follow(account)
			return
		}
		for n.goesBy[account] < len(w.plans[account])-1 {
			n.goesBy[account]++
			if l := w.plans[account][n.goesBy[account]]; l != (Limits{}) {
				n.change(account, l)
			}
		}
		n.knows[account] = n.goesBy[account]
	})
}

// holds reports whether the node has anything to spend.
func (s *Client) holds() (any bool) {
	for _, e := range s.accounts.list {
		any = any || e.lease.tokens.free > 0 || e.lease.slots.limit > 0
	}
	return any
}

var errNoAnswer = errors.New("no answer")

// Exchange implements Group, over a network that loses, doubles and delays.
func (n *simNode) Exchange(_ context.Context, req *Request) (*Response, error) {
	if n.w.leader == nil && n.alone == nil {
		n.sleep(time.Millisecond)
		return nil, errNoAnswer
	}
	var resp *Response
	done := make(chan struct{}, 1)
	n.carry(req, func(a *Response) {
		if resp == nil {
			resp = a
		}
		trySignal(done)
	})
	if n.wait(context.Background(), exchangeTimeout, done, nil) == wokenByTimeout || resp == nil {
		n.w.seen["an exchange fails"]++
		return nil, errNoAnswer
	}
	n.spoilAnswer(req, resp)
	return resp, nil
}

// carry takes a request to the leader and the answer back, if nothing happens. Of what is
// lost the node may be told, by a connection that breaks: then answered gets none.
func (n *simNode) carry(req *Request, answered func(*Response)) {
	w, life := n.w, n.life
	lose := func(what string) {
		w.seen[what+" is lost"]++
		if w.chance(0.7) {
			w.after(w.upTo(w.faults.delay), n, func() { answered(nil) })
		}
	}
	copies := 1
	if w.chance(w.faults.twice) {
		copies++
	}
	sent := *req
	for i := range copies {
		delay := w.upTo(w.faults.delay)
		if i > 0 {
			w.seen["a request comes twice"]++
			if w.chance(w.faults.late) {
				delay = w.upTo(10 * time.Second)
			}
		}
		if n.cutUntil > w.now {
			if n.alone != nil {
				resp, _ := n.alone.Apply(w.now.Milliseconds(), ofThree(*req), w.plan)
				w.after(delay, n, func() { answered(&resp) })
			}
			continue
		}
		if w.loses("a request") {
			lose("a request")
			continue
		}
		w.after(delay, nil, func() {
			w.ask(asked{sent, func(a *Response) {
				if n.life != life || n.cutUntil > w.now || w.loses("an answer") {
					lose("an answer")
					return
				}
				resp := *a // the state keeps it for a repeat
				resp.Grants = slices.Clone(a.Grants)
				w.after(w.upTo(w.faults.delay), n, func() { answered(&resp) })
			}})
		})
	}
}

// request is a client's, and what becomes of it.
type request struct {
	account string
	node    uint16
	size    int64 // messages, that come together
	stores  int64 // units that these store together
	day     string
	hold    time.Duration

	from, to time.Duration // in flight; to 0: still
	enter    Decision
	limits   Limits // as bound has them when it was let in
	got      int64
	take     Decision
	took     time.Duration
	knew     int
	life     int
	aloneIn  bool  // the node was alone when it let it in
	alone    bool  // and when it took its tokens
	busy     int64 // taken, and not known yet whether they are accepted
	done     bool
}

// verdict is the last that the client has been told.
func (r *request) verdict() Decision {
	if r.enter.Reason != Allowed {
		return r.enter
	}
	return r.take
}

// serve does what the API does with a request: enter, take, write to disk, settle, leave.
func (n *simNode) serve(r *request) {
	if !n.up {
		return
	}
	w := n.w
	r.node = n.id
	if r.hold == 0 {
		r.hold = time.Duration(w.rng.ExpFloat64() * float64(w.hold))
	}
	n.spawn(func() {
		defer func() { r.done = true }()
		l := w.plans[r.account][n.goesBy[r.account]]
		if l == (Limits{}) {
			return // who is deleted is not let in
		}
		var p Permit
		p, r.enter = n.client.Admit(context.Background(), r.account, l)
		if r.enter.Reason != Allowed {
			w.refused[r.enter.Reason]++
			return
		}
		r.from, r.limits, r.aloneIn = w.now, w.bound(r.account, n.knows[r.account]), n.client.Source() == SourceLocal
		w.requests[r.account] = append(w.requests[r.account], r)
		n.flying = append(n.flying, r)
		r.knew = n.knows[r.account]
		r.got, r.take = p.AcquireTokens(context.Background(), r.size)
		if r.got > 0 && r.stores > 0 {
			r.day = inBerlin(w.now)
			if v := p.AcquireStorage(context.Background(), r.stores); v.Reason != Allowed {
				p.SettleTokens(0)
				r.got, r.take = 0, v
			}
		}
		if r.size == 1 { // more than one may have been taken one after the other
			r.knew = n.knows[r.account]
		}
		r.busy, r.took, r.life, r.alone = r.got, w.now, n.life, n.client.Source() == SourceLocal
		if r.alone && r.got > 0 {
			w.seen["a node accepts alone"]++
		}
		if r.got < r.size {
			w.refused[r.take.Reason]++
		}
		n.sleep(r.hold)
		r.busy = 0
		if r.got > 0 {
			counted := r.got
			if w.chance(w.faults.refused) {
				counted = w.rng.Int64N(r.got)
			}
			n.accept(r, counted)
			p.SettleTokens(counted)
			p.SettleStorage(r.stores * min(1, counted))
		}
		p.Release()
		n.land(r)
	})
}

func (n *simNode) land(r *request) {
	r.to = n.w.now
	for i, other := range n.flying {
		if other == r {
			last := len(n.flying) - 1
			n.flying[i], n.flying[last] = n.flying[last], nil
			n.flying = n.flying[:last]
			return
		}
	}
}

// accept counts messages when they are on disk; if their process has stood still before
// that, when they took their tokens.
func (n *simNode) accept(r *request, messages int64) {
	at := n.w.now
	if at-r.took > LeaseDuration-localLeaseDuration {
		at = r.took
	}
	if messages > 0 {
		n.w.stored[r.day] += r.stores
	}
	for range messages {
		n.w.accepted[r.account] = append(n.w.accepted[r.account],
			acceptance{at, r.took, n.w.bound(r.account, r.knew), process{n.id, r.life}, r.alone})
	}
}
