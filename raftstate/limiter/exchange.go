package limiter

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

const (
	// sendEvery is the pause between an answer and the next request, which all nodes write to their
	// disks.
	sendEvery = 20 * time.Millisecond
	// gatherFor is how long entries are gathered for a request if nobody waits for one.
	gatherFor = 100 * time.Millisecond

	retryPause      = 50 * time.Millisecond
	exchangeTimeout = time.Second // bounds one try: a leader that is gone does not say so
	entriesARequest = 8192
)

// outgoing is the request under way. There is one at a time, and it is repeated until it is
// answered.
type outgoing struct {
	request Request
	entries []*entry
	sent    time.Duration // taken just before it was first sent
}

// Run exchanges requests with the group until ctx ends. Then the node gives back everything that it
// holds, if the group answers within grace.
func (s *Client) Run(ctx context.Context, grace time.Duration) error {
	next := s.cfg.Now()
	for ctx.Err() == nil {
		now := s.cfg.Now()
		if now >= next {
			s.follow(ctx)
			if side := s.Side(); side != Nobody {
				// Even if nothing is needed, a new session frees what an earlier process held.
				s.open(ctx, side)
			}
			s.look(now)
			next = now + lookEvery
		}
		woken := s.wait(ctx, next-now, s.queue.hurry, s.queue.filled)
		if woken == bySecond {
			s.wait(ctx, gatherFor, s.queue.hurry, nil)
		}
		if woken != timeUp && s.round(ctx) {
			s.wait(ctx, sendEvery, nil, nil)
		}
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), grace)
	defer cancel()
	s.giveBack(ctx)
	return nil
}

// round sends what is queued, until it is answered or ctx ends. If a request is still under way
// then, the next round begins with it: it reports tokens as spent, which the group would otherwise
// take for given back.
func (s *Client) round(ctx context.Context) bool {
	for ctx.Err() == nil {
		side := s.Side()
		if side != Nobody && s.open(ctx, side) {
			if s.under == nil {
				s.under = s.prepare(s.cfg.Now())
			}
			if s.under == nil {
				return false
			}
			if answer, err := s.ask(ctx, side, &s.under.request); err == nil {
				out := s.under
				s.under = nil
				s.accept(out, answer, s.cfg.Now())
				return true
			}
		}
		s.wait(ctx, retryPause, nil, nil)
		s.follow(ctx)
	}
	return false
}

// open reports whether there is a session with a side. It opens one if there is none.
func (s *Client) open(ctx context.Context, side Side) bool {
	c := &s.sessions[side]
	for c.session == 0 {
		opening := Request{Node: c.node, Session: c.newest + 1, Nonce: c.nonce}
		answer, err := s.ask(ctx, side, &opening)
		if err != nil {
			return false
		}
		c.opened(answer)
	}
	return true
}

// prepare makes the next request from the queue. It returns nil if that is empty.
func (s *Client) prepare(now time.Duration) *outgoing {
	entries := s.queue.next(entriesARequest)
	if len(entries) == 0 {
		return nil
	}
	request := s.sessions[s.Side()].request(len(entries))
	out := &outgoing{request: request, entries: entries, sent: now}
	for i, e := range entries {
		e.mu.Lock()
		out.request.Entries[i] = e.prepareLocked(now)
		e.mu.Unlock()
	}
	// Local counts whatever this node accepts, so that it can take over.
	if s.Side() == Together && s.cfg.Local != nil {
		s.cfg.Local.note(out.request.Entries)
	}
	return out
}

func (s *Client) ask(ctx context.Context, side Side, q *Request) (*Answer, error) {
	ctx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	defer cancel()
	group := s.cfg.Group
	if side == Alone {
		group = s.cfg.Local
	}
	answer, err := group.Exchange(ctx, q)
	if err == nil && !answer.fits(q) {
		err = errAnswer
	}
	if err != nil {
		s.stats.failed.Add(1)
		if side == s.Side() {
			s.failing.CompareAndSwap(nil, new(s.cfg.Now()))
		}
		return nil, fmt.Errorf("exchange with the group: %w", err)
	}
	s.stats.answered.Add(1)
	s.failing.Store(nil)
	return answer, nil
}

var errAnswer = errors.New("the answer is to another request")

// accept processes the answer to out. If it names another session, this one is over, and so is
// everything that it was lent.
func (s *Client) accept(out *outgoing, answer *Answer, now time.Duration) {
	if answer.Session != out.request.Session {
		s.sessions[s.Side()].lost(answer.Session)
		s.each(func(e *entry) (exchange bool) {
			e.loseLocked()
			return true
		})
		return
	}
	for i, e := range out.entries {
		e.mu.Lock()
		e.acceptLocked(&answer.Grants[i], out.sent, now)
		e.mu.Unlock()
		for _, percent := range answer.Grants[i].Reached {
			s.cfg.Reached(e.account, percent)
		}
	}
}

// giveBack returns everything that the node holds, so that the other nodes need not wait until the
// leases run out.
func (s *Client) giveBack(ctx context.Context) {
	if side := s.Side(); side == Nobody || s.sessions[side].session == 0 {
		return // nothing is held
	}
	if s.under != nil && !s.round(ctx) {
		return
	}
	s.each(func(e *entry) (exchange bool) {
		e.give = true
		return e.lease.holds()
	})
	for sent := true; sent; {
		sent = s.round(ctx)
	}
}

// ownSession numbers this process's requests, so that the group carries out each of them once.
type ownSession struct {
	node    uint16
	nonce   uint64 // tells processes apart that open the same session
	session uint64 // 0 means none is open
	newest  uint64 // while none is open: the node's last session, as far as this process knows
	seq     uint64 // of the last request
}

// opened processes the answer to a request that opens a session. If it names that of another
// process, the next try is for the session after that.
func (c *ownSession) opened(a *Answer) {
	if a.Session == c.newest+1 && a.Seq == c.nonce {
		c.session, c.seq = a.Session, 0
		return
	}
	c.newest = a.Session
}

func (c *ownSession) request(n int) Request {
	c.seq++
	return Request{Node: c.node, Session: c.session, Seq: c.seq, Entries: make([]Entry, n)}
}

// lost ends the session. The next one will be newer than newest.
func (c *ownSession) lost(newest uint64) { c.session, c.newest = 0, newest }

// queue has the accounts that the next requests to the group are about.
type queue struct {
	filled chan struct{} // capacity 1: there are entries
	hurry  chan struct{} // capacity 1: somebody waits for one of them

	mu      sync.Mutex // guards all below; may be taken with an entry's lock held
	entries []*entry
}

// push puts e, which must be locked, into the next request. An entry that was dropped while the
// caller waited for its lock stays out: it would report that the node holds nothing, and the group
// would take that for the report of the account's new entry.
func (q *queue) push(e *entry) {
	if e.queued || e.gone {
		return
	}
	e.queued = true
	q.mu.Lock()
	q.entries = append(q.entries, e)
	q.mu.Unlock()
	signal(q.filled)
}

// next removes up to n entries and returns them, the oldest first.
func (q *queue) next(n int) []*entry {
	q.mu.Lock()
	defer q.mu.Unlock()
	n = min(n, len(q.entries))
	list := slices.Clone(q.entries[:n])
	q.entries = slices.Delete(q.entries, 0, n)
	if len(q.entries) > 0 {
		signal(q.hurry)
	}
	return list
}

// Reclaim has the node give back what it holds of these accounts and does not use, because other
// nodes need it. A client that was refused there was told to come again in a second, and must be
// let in then.
func (s *Client) Reclaim(accounts []string) {
	for _, account := range accounts {
		e := s.accounts.known(account)
		if e == nil {
			continue
		}
		spare := e.lease.tokens.free > 0 || e.lease.slots.lent > e.lease.slots.inFlight
		if spare && e.waiting.none() {
			e.give = true
			s.queue.push(e)
			signal(s.queue.hurry)
		}
		e.mu.Unlock()
	}
}
