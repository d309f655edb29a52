package httpapi

import (
	"context"
	"errors"
	"log/slog"
	"strconv"
	"sync/atomic"
	"time"

	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/wal/message"
)

// responder ends requests. It is the only place where errors are answered, counted and logged.
type responder struct {
	limits         *atomic.Pointer[Limits]
	metrics        *metrics
	logger         *slog.Logger
	rateLimitStats *rateLimitStats

	lastCauseLoggedAt atomic.Int64 // when a cause was logged last, in Unix ns
	suppressedCauses  atomic.Int64 // number of those that were not logged since then
}

// finishRequest reports whether the connection must be cut off.
func (rs *responder) finishRequest(req *apiRequest, err error) (abort bool) {
	if err != nil {
		abort = rs.writeProblem(req, err)
	}
	rs.observeRequest(req)
	return abort
}

// writeProblem answers with a problem. If that is too late, it reports that the connection must be cut
// off.
func (rs *responder) writeProblem(req *apiRequest, err error) (abort bool) {
	if req.r.Context().Err() != nil && errors.Is(err, context.Canceled) {
		err = errClientGone
	}
	p := toProblem(err)
	req.problemCode = p.Code
	rs.recordRejection(req, p)
	if req.status != 0 {
		return true
	}
	req.status = p.Code.Status()
	if p.Code == problem.ClientGone {
		return true
	}
	if p.Code == problem.Unauthenticated {
		req.setHeader("WWW-Authenticate", "Bearer")
	}
	if p.CloseConn {
		req.setHeader("Connection", "close")
		req.bodyRead = true // no more of it will be read
		wire.CloseAfterResponse(req.r.Context())
	}
	req.discardBody()
	p.Write(req.w, req.requestID)
	return false
}

// recordRejection counts a refused request, or line of a batch, and logs the cause if the client is not told
// it. When a part of the appliance fails, every request fails for the same reason. So there is at
// most one line a second, which says how many others there were.
func (rs *responder) recordRejection(req *apiRequest, p *problem.Problem) {
	if req.route.submitsMessages {
		rs.metrics.countRejected(p.Code)
	}
	rs.rateLimitStats.record(req.principal.Account, p)
	if p.Code != problem.Unavailable || p.Cause == nil {
		return
	}
	now := time.Now().UnixNano()
	last := rs.lastCauseLoggedAt.Load()
	if now-last < int64(time.Second) || !rs.lastCauseLoggedAt.CompareAndSwap(last, now) {
		rs.suppressedCauses.Add(1)
		return
	}
	rs.logger.LogAttrs(req.r.Context(), slog.LevelError, "request refused",
		slog.String("route", req.route.label),
		slog.String("code", string(p.Code)),
		slog.String("request_id", req.requestID),
		slog.String("account", req.principal.Account),
		slog.String("cause", p.Cause.Error()),
		slog.Int64("suppressed", rs.suppressedCauses.Swap(0)))
}

// observeRequest counts an answered request, and writes the access log.
func (rs *responder) observeRequest(req *apiRequest) {
	took := time.Since(req.start)
	rs.metrics.requests.WithLabelValues(req.route.label, strconv.Itoa(req.status)).Inc()
	rs.metrics.duration.WithLabelValues(req.route.label).Observe(took.Seconds())
	if req.route.singleMessage && req.status < 300 && !req.longRunning {
		rs.metrics.acceptLatency.Observe(took.Seconds())
	}
	rs.logAccess(req, took)
}

var errClientGone = errors.New("client has gone")

// errorProblems are the answers to errors that clients are told of. The first one that fits counts.
var errorProblems = []struct {
	err        error
	code       problem.Code
	retryAfter time.Duration
	detail     string
}{
	{message.ErrNotFound, problem.NotFound, 0,
		"There is no such message."},
	{ErrNodeUnreachable, problem.Unavailable, 5 * time.Second,
		"If there is such a message, it is on another node of the cluster, " +
			"which does not answer now."},
	{message.ErrStoreBusy, problem.Overloaded, 2 * time.Second,
		"There are too many questions about messages to answer this one in time. " +
			"Ask again, or ask for a shorter period."},
	{message.ErrCommitTimeout, problem.Unavailable, 5 * time.Second,
		"The disk did not answer in time, so the message may have been accepted. " +
			"With an Idempotency-Key, send it again."},
	{message.ErrAccountMismatch, problem.Forbidden, 0,
		"This key may not name that account in Forebay-Account. " +
			"With an account's own key, name none."},
	{message.ErrUnknownAPIKey, problem.Unauthenticated, 0, unauthenticatedDetail},
	{message.ErrIdempotencyInProgress, problem.InProgress, time.Second,
		"The first request with this Idempotency-Key is still under way."},
	{ErrNotCancelable, problem.NotCancelable, 0,
		"The message is being sent, or is final already."},
	{ErrNotResendable, problem.NotResendable, 0,
		"The message is still on its way, or its text has been deleted."},
	{message.ErrIdempotencyMismatch, problem.IdempotencyMismatch, 0,
		"This Idempotency-Key was used with another message."},
	{message.ErrTooLarge, problem.TooLarge, 0,
		"The message is too large."},
	{message.ErrSuppressionListFull, problem.Invalid, 0,
		"The suppression list has as many addresses as the account's plan allows."},
	{message.ErrWALFull, problem.StorageFull, 30 * time.Second,
		"The appliance has no room on its disk."},
	{message.ErrClosed, problem.Draining, 5 * time.Second,
		"The appliance is shutting down. Another one may accept this."},
	{errClientGone, problem.ClientGone, 0, ""},
}

func forbiddenProblem(detail string) *problem.Problem { return problem.New(problem.Forbidden, detail) }

// invalidFieldProblem is the problem with a body of which one member breaks its rule.
func invalidFieldProblem(detail, pointer, violation string) *problem.Problem {
	return problem.New(problem.Invalid, detail, problem.FieldError{Pointer: pointer, Detail: violation})
}

func toProblem(err error) *problem.Problem {
	if p, ok := problem.FromError(err); ok {
		return p
	}
	for _, mapping := range errorProblems {
		if errors.Is(err, mapping.err) {
			p := problem.New(mapping.code, mapping.detail).WithRetryAfter(mapping.retryAfter)
			p.CloseConn = mapping.code == problem.Draining
			p.Cause = err
			return p
		}
	}
	return problem.Internal(err)
}
