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
	// minExchangeInterval is the pause between an answer and the next request, which all nodes write to their
	// disks.
	minExchangeInterval = 20 * time.Millisecond
	// batchDelay is how long entries are gathered for a request if nobody waits for one.
	batchDelay = 100 * time.Millisecond

	retryInterval        = 50 * time.Millisecond
	exchangeTimeout      = time.Second // bounds one try: a leader that is gone does not say so
	maxReportsPerRequest = 8192
)

// outgoingRequest is the request under way. There is one at a time, and it is repeated until it is
// answered.
type outgoingRequest struct {
	request  Request
	accounts []*accountState
	sentAt   time.Duration // taken just before it was first sent
}

// Run exchanges requests with the group until ctx ends. Then the node gives back everything that it
// holds, if the group answers within grace.
func (c *Client) Run(ctx context.Context, grace time.Duration) error {
	nextMaintenance := c.cfg.Now()
	for ctx.Err() == nil {
		now := c.cfg.Now()
		if now >= nextMaintenance {
			c.switchSource(ctx)
			if source := c.Source(); source != SourceNone {
				// Even if nothing is needed, a new session frees what an earlier process held.
				c.ensureSession(ctx, source)
			}
			c.maintainAccounts(now)
			nextMaintenance = now + maintenanceInterval
		}
		reason := c.wait(ctx, nextMaintenance-now, c.queue.urgent, c.queue.nonEmpty)
		if reason == wokenBySecond {
			c.wait(ctx, batchDelay, c.queue.urgent, nil)
		}
		if reason != wokenByTimeout && c.exchangeQueued(ctx) {
			c.wait(ctx, minExchangeInterval, nil, nil)
		}
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), grace)
	defer cancel()
	c.releaseAllLeases(ctx)
	return nil
}

// exchangeQueued sends what is queued, until it is answered or ctx ends. If a request is still under way
// then, the next round begins with it: it reports tokens as spent, which the group would otherwise
// take for given back.
func (c *Client) exchangeQueued(ctx context.Context) bool {
	for ctx.Err() == nil {
		source := c.Source()
		if source != SourceNone && c.ensureSession(ctx, source) {
			if c.inFlight == nil {
				c.inFlight = c.buildRequest(c.cfg.Now())
			}
			if c.inFlight == nil {
				return false
			}
			if resp, err := c.sendRequest(ctx, source, &c.inFlight.request); err == nil {
				out := c.inFlight
				c.inFlight = nil
				c.applyResponse(out, resp, c.cfg.Now())
				return true
			}
		}
		c.wait(ctx, retryInterval, nil, nil)
		c.switchSource(ctx)
	}
	return false
}

// ensureSession reports whether there is a session with a side. It opens one if there is none.
func (c *Client) ensureSession(ctx context.Context, source LeaseSource) bool {
	session := &c.sessions[source]
	for session.number == 0 {
		openRequest := Request{Node: session.node, Session: session.lastKnown + 1, Nonce: session.nonce}
		resp, err := c.sendRequest(ctx, source, &openRequest)
		if err != nil {
			return false
		}
		session.handleOpenResponse(resp)
	}
	return true
}

// buildRequest makes the next request from the queue. It returns nil if that is empty.
func (c *Client) buildRequest(now time.Duration) *outgoingRequest {
	accounts := c.queue.popBatch(maxReportsPerRequest)
	if len(accounts) == 0 {
		return nil
	}
	request := c.sessions[c.Source()].nextRequest(len(accounts))
	out := &outgoingRequest{request: request, accounts: accounts, sentAt: now}
	for i, acct := range accounts {
		acct.mu.Lock()
		out.request.Reports[i] = acct.buildReportLocked(now)
		acct.mu.Unlock()
	}
	// Local counts whatever this node accepts, so that it can take over.
	if c.Source() == SourceCluster && c.cfg.Local != nil {
		c.cfg.Local.recordSpent(out.request.Reports)
	}
	return out
}

func (c *Client) sendRequest(ctx context.Context, source LeaseSource, req *Request) (*Response, error) {
	ctx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	defer cancel()
	server := c.cfg.Cluster
	if source == SourceLocal {
		server = c.cfg.Local
	}
	resp, err := server.Exchange(ctx, req)
	if err == nil && !resp.matches(req) {
		err = errMismatchedResponse
	}
	if err != nil {
		c.stats.failed.Add(1)
		if source == c.Source() {
			c.failingSince.CompareAndSwap(nil, new(c.cfg.Now()))
		}
		return nil, fmt.Errorf("exchange with the group: %w", err)
	}
	c.stats.succeeded.Add(1)
	c.failingSince.Store(nil)
	return resp, nil
}

var errMismatchedResponse = errors.New("the answer is to another request")

// applyResponse processes the answer to out. If it names another session, this one is over, and so is
// everything that it was lent.
func (c *Client) applyResponse(out *outgoingRequest, resp *Response, now time.Duration) {
	if resp.Session != out.request.Session {
		c.sessions[c.Source()].invalidate(resp.Session)
		c.forEachAccount(func(acct *accountState) (enqueue bool) {
			acct.resetSessionLocked()
			return true
		})
		return
	}
	for i, acct := range out.accounts {
		acct.mu.Lock()
		acct.applyGrantLocked(&resp.Grants[i], out.sentAt, now)
		acct.mu.Unlock()
		for _, percent := range resp.Grants[i].CrossedThresholds {
			c.cfg.OnQuotaThreshold(acct.account, percent)
		}
	}
}

// releaseAllLeases returns everything that the node holds, so that the other nodes need not wait until the
// leases run out.
func (c *Client) releaseAllLeases(ctx context.Context) {
	if source := c.Source(); source == SourceNone || c.sessions[source].number == 0 {
		return // nothing is held
	}
	if c.inFlight != nil && !c.exchangeQueued(ctx) {
		return
	}
	c.forEachAccount(func(acct *accountState) (enqueue bool) {
		acct.returnUnused = true
		return acct.lease.holdsAnything()
	})
	for sent := true; sent; {
		sent = c.exchangeQueued(ctx)
	}
}

// clientSession numbers this process's requests, so that the group carries out each of them once.
type clientSession struct {
	node      uint16
	nonce     uint64 // tells processes apart that open the same session
	number    uint64 // 0 means none is open
	lastKnown uint64 // while none is open: the node's last session, as far as this process knows
	seq       uint64 // of the last request
}

// handleOpenResponse processes the answer to a request that opens a session. If it names that of another
// process, the next try is for the session after that.
func (s *clientSession) handleOpenResponse(resp *Response) {
	if resp.Session == s.lastKnown+1 && resp.Seq == s.nonce {
		s.number, s.seq = resp.Session, 0
		return
	}
	s.lastKnown = resp.Session
}

func (s *clientSession) nextRequest(n int) Request {
	s.seq++
	return Request{Node: s.node, Session: s.number, Seq: s.seq, Reports: make([]Report, n)}
}

// invalidate ends the session. The next one will be newer than newest.
func (s *clientSession) invalidate(lastKnown uint64) { s.number, s.lastKnown = 0, lastKnown }

// exchangeQueue has the accounts that the next requests to the group are about.
type exchangeQueue struct {
	nonEmpty chan struct{} // capacity 1: there are entries
	urgent   chan struct{} // capacity 1: somebody waits for one of them

	mu       sync.Mutex // guards all below; may be taken with an entry's lock held
	accounts []*accountState
}

// push puts e, which must be locked, into the next request. An entry that was dropped while the
// caller waited for its lock stays out: it would report that the node holds nothing, and the group
// would take that for the report of the account's new entry.
func (q *exchangeQueue) push(acct *accountState) {
	if acct.queued || acct.evictable {
		return
	}
	acct.queued = true
	q.mu.Lock()
	q.accounts = append(q.accounts, acct)
	q.mu.Unlock()
	trySignal(q.nonEmpty)
}

// popBatch removes up to n entries and returns them, the oldest first.
func (q *exchangeQueue) popBatch(n int) []*accountState {
	q.mu.Lock()
	defer q.mu.Unlock()
	n = min(n, len(q.accounts))
	list := slices.Clone(q.accounts[:n])
	q.accounts = slices.Delete(q.accounts, 0, n)
	if len(q.accounts) > 0 {
		trySignal(q.urgent)
	}
	return list
}

// Reclaim has the node give back what it holds of these accounts and does not use, because other
// nodes need it. A client that was refused there was told to come again in a second, and must be
// let in then.
func (c *Client) Reclaim(accounts []string) {
	for _, account := range accounts {
		acct := c.accounts.lockIfPresent(account)
		if acct == nil {
			continue
		}
		hasUnused := acct.lease.tokens.free > 0 || acct.lease.slots.leased > acct.lease.slots.inFlight
		if hasUnused && acct.waiters.isEmpty() {
			acct.returnUnused = true
			c.queue.push(acct)
			trySignal(c.queue.urgent)
		}
		acct.mu.Unlock()
	}
}
