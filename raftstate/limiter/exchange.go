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
	// minLeaseRequestInterval is the minimum pause between the response to one lease request and
	// this node's next lease request. Every lease request is written to the Raft log of every node,
	// so the pause limits the rate of disk writes.
	minLeaseRequestInterval = 20 * time.Millisecond
	// leaseRequestBatchDelay is how long the client delays a lease request, so that one request can
	// cover several accounts. There is no delay if a caller is waiting for the response.
	leaseRequestBatchDelay = 100 * time.Millisecond

	leaseRetryInterval = 50 * time.Millisecond
	// leaseRequestTimeout limits each attempt to send a lease request. It is needed because a dead
	// leader never responds, not even with an error.
	leaseRequestTimeout        = time.Second
	maxAccountsPerLeaseRequest = 8192
)

// inFlightLeaseRequest is the lease request in flight. There is only one at a time, and it is
// retried until it gets a response.
type inFlightLeaseRequest struct {
	request  Request
	accounts []*accountState
	sentAt   time.Duration // the time just before the first attempt to send the request
}

// Run sends lease requests until ctx is canceled. It then gives all of the node's leases back to
// the cluster, and waits for the cluster's response for at most shutdownGrace.
func (c *Client) Run(ctx context.Context, shutdownGrace time.Duration) error {
	nextMaintenance := c.cfg.Now()
	for ctx.Err() == nil {
		now := c.cfg.Now()
		if now >= nextMaintenance {
			c.switchLeaseSource(ctx)
			if leaseSource := c.LeaseSource(); leaseSource != LeaseSourceNone {
				// Open a session even if no lease is needed, because opening a session frees the
				// leases that this node held before its process restarted.
				c.ensureSession(ctx, leaseSource)
			}
			c.maintainLeasesAndEvictIdle(now)
			nextMaintenance = now + accountMaintenanceInterval
		}

		reason := c.waitForSignal(ctx, nextMaintenance-now,
			c.queue.sendNowSignal, c.queue.nonEmptySignal)
		if reason == wokenBySecondChannel {
			c.waitForSignal(ctx, leaseRequestBatchDelay, c.queue.sendNowSignal, nil)
		}
		if reason != wokenByTimeout && c.sendQueuedLeaseRequest(ctx) {
			c.waitForSignal(ctx, minLeaseRequestInterval, nil, nil)
		}
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), shutdownGrace)
	defer cancel()
	c.releaseAllLeases(ctx)
	return nil
}

// sendQueuedLeaseRequest sends a lease request for the queued accounts, and retries until a
// response arrives or ctx is canceled. It reports whether a response arrived.
//
// If ctx is canceled first, the next call begins by resending the unanswered request. That request
// reports the tokens that this node has spent. If the request were lost, the cluster would treat
// those tokens as unused.
func (c *Client) sendQueuedLeaseRequest(ctx context.Context) bool {
	for ctx.Err() == nil {
		leaseSource := c.LeaseSource()
		if leaseSource != LeaseSourceNone && c.ensureSession(ctx, leaseSource) {
			if c.inFlightRequest == nil {
				c.inFlightRequest = c.buildRequest(c.cfg.Now())
			}
			if c.inFlightRequest == nil {
				return false
			}
			resp, err := c.sendRequest(ctx, leaseSource, &c.inFlightRequest.request)
			if err == nil {
				out := c.inFlightRequest
				c.inFlightRequest = nil
				c.applyResponse(out, resp, c.cfg.Now())
				return true
			}
		}
		c.waitForSignal(ctx, leaseRetryInterval, nil, nil)
		c.switchLeaseSource(ctx)
	}
	return false
}

// ensureSession opens a session (see clientSession) with the given lease source, unless one is
// already open. It reports whether a session is open afterward.
func (c *Client) ensureSession(ctx context.Context, source LeaseSource) bool {
	session := &c.sessionsBySource[source]
	for session.number == 0 {
		openRequest := Request{
			Node: session.node, Session: session.lastKnownSessionNumber + 1, Nonce: session.nonce,
		}
		resp, err := c.sendRequest(ctx, source, &openRequest)
		if err != nil {
			return false
		}
		session.handleOpenResponse(resp)
	}
	return true
}

// buildRequest builds the next request from the queued accounts. It returns nil if the queue is
// empty.
func (c *Client) buildRequest(now time.Duration) *inFlightLeaseRequest {
	accounts := c.queue.popBatch(maxAccountsPerLeaseRequest)
	if len(accounts) == 0 {
		return nil
	}
	request := c.sessionsBySource[c.LeaseSource()].nextRequest(len(accounts))
	out := &inFlightLeaseRequest{request: request, accounts: accounts, sentAt: now}
	for i, acct := range accounts {
		acct.mu.Lock()
		out.request.Reports[i] = acct.buildLeaseReportLocked(now)
		acct.mu.Unlock()
	}
	// Report this node's spent tokens to the LocalServer too. The LocalServer takes over rate
	// limiting if the cluster loses its quorum, and must then know how many messages this node has
	// already accepted.
	if c.LeaseSource() == LeaseSourceCluster && c.cfg.LocalServer != nil {
		c.cfg.LocalServer.recordSpentTokens(out.request.Reports)
	}
	return out
}

func (c *Client) sendRequest(
	ctx context.Context, source LeaseSource, req *Request,
) (*Response, error) {
	ctx, cancel := context.WithTimeout(ctx, leaseRequestTimeout)
	defer cancel()
	leaseServer := c.cfg.LeaseServer
	if source == LeaseSourceLocal {
		leaseServer = c.cfg.LocalServer
	}
	resp, err := leaseServer.Exchange(ctx, req)
	if err == nil && !resp.matchesRequest(req) {
		err = errMismatchedResponse
	}
	if err != nil {
		c.stats.failedLeaseRequests.Add(1)
		if source == c.LeaseSource() {
			c.leaseRequestsFailingSince.CompareAndSwap(nil, new(c.cfg.Now()))
		}
		return nil, fmt.Errorf("send lease request: %w", err)
	}
	c.stats.succeededLeaseRequests.Add(1)
	c.leaseRequestsFailingSince.Store(nil)
	return resp, nil
}

var errMismatchedResponse = errors.New("response does not match the request")

// applyResponse processes the response to a lease request by passing each grant to its account. If
// the response has a different session number than the request, the cluster has ended this
// process's session. In that case, applyResponse drops all leases instead.
func (c *Client) applyResponse(out *inFlightLeaseRequest, resp *Response, now time.Duration) {
	if resp.Session != out.request.Session {
		c.sessionsBySource[c.LeaseSource()].invalidate(resp.Session)
		c.forEachAccount(func(acct *accountState) (needsLeaseRequest bool) {
			acct.resetSessionLocked()
			return true
		})
		return
	}
	shares := int64(1)
	if c.LeaseSource() == LeaseSourceLocal {
		shares = c.cfg.LocalServer.cfg.NodeCount()
	}
	for i, acct := range out.accounts {
		g := &resp.Grants[i]
		acct.mu.Lock()
		acct.applyGrantLocked(g, out.sentAt, now)
		room := acct.limits.DividedBy(shares).headroom()
		acct.lease.tokens.headroomShortfall =
			max(0, room.rate-g.RemainingTokens, room.burst-g.TokensInBucket)
		acct.mu.Unlock()
		for _, percent := range g.CrossedQuotaPercents {
			c.cfg.OnQuotaThreshold(acct.account, percent)
		}
	}
}

// releaseAllLeases gives all of this node's leases back to the cluster. A lease is the share of an
// account's limits that is reserved for this node. The other nodes can then use those shares
// without waiting for the leases to expire.
func (c *Client) releaseAllLeases(ctx context.Context) {
	leaseSource := c.LeaseSource()
	if leaseSource == LeaseSourceNone || c.sessionsBySource[leaseSource].number == 0 {
		return // without a session there are no leases
	}
	if c.inFlightRequest != nil && !c.sendQueuedLeaseRequest(ctx) {
		return
	}
	c.forEachAccount(func(acct *accountState) (needsLeaseRequest bool) {
		acct.shouldReturnUnusedLease = true
		return acct.lease.holdsTokensOrSlots()
	})
	for requestSent := true; requestSent; {
		requestSent = c.sendQueuedLeaseRequest(ctx)
	}
}

// clientSession numbers this process's lease requests, so that the replicated State applies each
// request only once.
type clientSession struct {
	node uint16
	// Nonce distinguishes this process from another process of the same node that tries to open a
	// session with the same number.
	nonce  uint64
	number uint64 // the session number; 0 if no session is open
	// While no session is open, the node asks to open session lastKnownSessionNumber+1.
	lastKnownSessionNumber uint64
	seq                    uint64 // the sequence number of the last request
}

// handleOpenResponse processes the response to a request that opens a session. If the response
// shows that the session belongs to another process with this node's ID, no session is opened. The
// next attempt to open a session then asks for the number resp.Session+1.
func (s *clientSession) handleOpenResponse(resp *Response) {
	if resp.Session == s.lastKnownSessionNumber+1 && resp.Seq == s.nonce {
		s.number, s.seq = resp.Session, 0
		return
	}
	s.lastKnownSessionNumber = resp.Session
}

func (s *clientSession) nextRequest(n int) Request {
	s.seq++
	return Request{
		Node: s.node, Session: s.number, Seq: s.seq, Reports: make([]AccountLeaseReport, n),
	}
}

// invalidate ends the session. lastKnownNumber is the highest session number known to have been
// used; the next session gets a higher number.
func (s *clientSession) invalidate(lastKnownNumber uint64) {
	s.number, s.lastKnownSessionNumber = 0, lastKnownNumber
}

// leaseRequestQueue holds the accounts to include in the next lease requests.
type leaseRequestQueue struct {
	nonEmptySignal chan struct{} // capacity 1; signaled when an account is queued
	sendNowSignal  chan struct{} // capacity 1; signaled when a request should be sent without delay

	mu       sync.Mutex // guards accounts; may be locked while an accountState's mu is held
	accounts []*accountState
}

// push queues acct for the next lease request. acct must be locked.
//
// push does nothing if acct is marked for eviction. A new accountState may replace acct, with a
// lease of its own. If acct then reported its empty lease, the cluster would wrongly apply that
// report to the new lease.
func (q *leaseRequestQueue) push(acct *accountState) {
	if acct.queuedForLeaseRequest || acct.evictable {
		return
	}
	acct.queuedForLeaseRequest = true
	q.mu.Lock()
	q.accounts = append(q.accounts, acct)
	q.mu.Unlock()
	trySignal(q.nonEmptySignal)
}

// popBatch removes and returns up to n accounts, oldest first.
func (q *leaseRequestQueue) popBatch(n int) []*accountState {
	q.mu.Lock()
	defer q.mu.Unlock()
	n = min(n, len(q.accounts))
	poppedAccounts := slices.Clone(q.accounts[:n])
	q.accounts = slices.Delete(q.accounts, 0, n)
	if len(q.accounts) > 0 {
		trySignal(q.sendNowSignal)
	}
	return poppedAccounts
}

// ReturnUnusedLeases immediately gives this node's unused tokens and concurrency slots for the
// given accounts back to the cluster. It is called when another node has run short of tokens or
// slots for those accounts. The other node has just told an API client to retry in a second, so the
// tokens and slots must be available by then.
func (c *Client) ReturnUnusedLeases(accounts []string) {
	for _, account := range accounts {
		acct := c.accounts.lockIfPresent(account)
		if acct == nil {
			continue
		}
		acct.contendedUntil = c.cfg.Now() + leaseIdleTimeout
		lease := &acct.lease
		hasUnused := lease.tokens.free > 0 || lease.slots.leased > lease.slots.inFlight
		if hasUnused && acct.waiters.isEmpty() {
			acct.shouldReturnUnusedLease = true
			c.queue.push(acct)
			trySignal(c.queue.sendNowSignal)
		}
		acct.mu.Unlock()
	}
}
