package httpapi

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"

	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/wal/message"
)

// responder finishes requests. It is the only place where handler errors are turned into responses,
// counted and logged.
type responder struct {
	limits         *atomic.Pointer[Limits]
	metrics        *metrics
	logger         *slog.Logger
	rateLimitStats *rateLimitStats

	lastErrorLoggedAt  atomic.Int64 // when recordRejection last logged an error, in Unix ns
	unloggedErrorCount atomic.Int64 // number of errors not logged since lastErrorLoggedAt
}

// finishRequest writes the problem response if err is not nil, and records the request in the
// metrics and the access log. It reports whether the connection must be aborted.
func (rs *responder) finishRequest(req *apiRequest, err error) (abortConn bool) {
	if err != nil {
		abortConn = rs.writeProblem(req, err)
	}
	rs.observeRequest(req)
	return abortConn
}

// writeProblem responds with the problem that corresponds to err. It writes nothing if the response
// has already started or if the client has disconnected. In those two cases, abort is true and the
// caller must abort the connection.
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
		req.bodyConsumed = true // Keep discardBody from reading the rest of the request body.
		wire.CloseAfterResponse(req.r.Context())
	}

	if writePage := req.route.writeErrorPage; writePage != nil &&
		strings.Contains(firstHeader(req.r.Header, headerAccept), "text/html") {
		p.SetRetryAfterHeader(req.w.Header())
		writePage(req, req.status)
		return false
	}

	req.discardBody()
	p.Write(req.w, req.requestID)
	return false
}

// recordRejection counts a rejected request or a rejected line of a batch. For a 503 with the code
// "unavailable", it also logs the cause, which the client does not see. The cause is logged at most
// once per second, because a failed component makes every request fail for the same reason. Each
// log line includes the number of such rejections that were not logged since the previous line.
func (rs *responder) recordRejection(req *apiRequest, p *problem.Problem) {
	if req.route.submitsMessages {
		rs.metrics.countRejected(p.Code)
	}
	rs.rateLimitStats.record(req.principal.Account, p)
	if p.Code != problem.Unavailable || p.Cause == nil {
		return
	}
	now := time.Now().UnixNano()
	lastLoggedAt := rs.lastErrorLoggedAt.Load()
	if now-lastLoggedAt < int64(time.Second) ||
		!rs.lastErrorLoggedAt.CompareAndSwap(lastLoggedAt, now) {
		rs.unloggedErrorCount.Add(1)
		return
	}
	rs.logger.LogAttrs(req.r.Context(), slog.LevelError, "request rejected",
		slog.String("route", req.route.metricLabel),
		slog.String("code", string(p.Code)),
		slog.String("request_id", req.requestID),
		slog.String("account", req.principal.Account),
		slog.String("cause", p.Cause.Error()),
		slog.Int64("suppressed", rs.unloggedErrorCount.Swap(0)))
}

// observeRequest records a completed request in the metrics and the access log.
func (rs *responder) observeRequest(req *apiRequest) {
	duration := time.Since(req.startedAt)
	req.route.observeRequest(req.status, duration)
	if req.route.submitsOneMessage && req.status < 300 && !req.clientRequestedWait {
		rs.metrics.acceptLatency.Observe(duration.Seconds())
	}
	rs.logAccess(req, duration)
}

var errClientGone = errors.New("client disconnected")

// problemsBySentinelError maps sentinel errors to the problem details (error responses) that
// clients receive. The first matching entry is used.
var problemsBySentinelError = []struct {
	err        error
	code       problem.Code
	retryAfter time.Duration
	detail     string
}{
	{message.ErrNotFound, problem.NotFound, 0,
		"There is no such message."},
	{ErrNodeUnreachable, problem.Unavailable, 5 * time.Second,
		"If the message exists, it is on another node of the cluster, and that node is currently " +
			"unreachable."},
	{message.ErrStoreBusy, problem.Overloaded, 2 * time.Second,
		"The query timed out because too many message queries are running. Retry, or query a " +
			"shorter time range."},
	{message.ErrCommitTimeout, problem.Unavailable, 5 * time.Second,
		"The disk write timed out, so the outcome is unknown and the message may have been " +
			"accepted. If the request has an Idempotency-Key, retry it."},
	{message.ErrAccountMismatch, problem.Forbidden, 0,
		"This key cannot access the account in the Forebay-Account header. Omit the header when " +
			"you use an account's own key."},
	{message.ErrAPIKeyExpired, problem.Unauthenticated, 0,
		"The API key has expired. Ask for a new one."},
	{message.ErrAPIKeyReplaced, problem.Unauthenticated, 0,
		"The API key was replaced by a rotation. Use the key that POST /v1/keys/rotate returned."},
	{message.ErrUnknownAPIKey, problem.Unauthenticated, 0, unauthenticatedDetail},
	{message.ErrIdempotencyInProgress, problem.InProgress, time.Second,
		"The original request with this Idempotency-Key is still in progress."},
	{ErrNotCancelable, problem.NotCancelable, 0,
		"The message has already finished."},
	{ErrStillPending, problem.Unavailable, 2 * time.Second,
		"The message may still be sent, and the cancellation cannot be recorded now. Repeat " +
			"the request."},
	{ErrTooManyStops, problem.RateLimited, 10 * time.Second,
		"Too many of the account's recent cancellations are still being applied."},
	{ErrNotResendable, problem.NotResendable, 0,
		"The message is still pending, or its content has been deleted or is hidden from " +
			"the portal."},
	{message.ErrIdempotencyMismatch, problem.IdempotencyMismatch, 0,
		"This Idempotency-Key was already used with a different message. A retry must " +
			"repeat the same content, including any timestamp in a payload."},
	{message.ErrTooLarge, problem.TooLarge, 0,
		"The message is too large."},
	{message.ErrSuppressionListFull, problem.Invalid, 0,
		"The suppression list has as many entries as the account's plan allows."},
	{message.ErrWALFull, problem.StorageFull, 30 * time.Second,
		"The server has reached its disk limit."},
	{message.ErrClosed, problem.Draining, 5 * time.Second,
		"This node is shutting down. Another node may accept the request."},
	{errClientGone, problem.ClientGone, 0, ""},
}

func forbiddenProblem(detail string) *problem.Problem {
	return problem.New(problem.Forbidden, detail)
}

// invalidFieldProblem returns a 422 problem for a request body with one invalid field.
func invalidFieldProblem(detail, pointer, violation string) *problem.Problem {
	field := problem.FieldError{Pointer: pointer, Detail: violation}
	return problem.New(problem.Invalid, detail, field)
}

// toProblem converts a handler's error to the problem that the client receives. An unrecognized
// error becomes 503 unavailable.
func toProblem(err error) *problem.Problem {
	if p, ok := problem.FromError(err); ok {
		return p
	}
	for _, mapping := range problemsBySentinelError {
		if errors.Is(err, mapping.err) {
			p := problem.New(mapping.code, mapping.detail).WithRetryAfter(mapping.retryAfter)
			p.CloseConn = mapping.code == problem.Draining
			p.Cause = err
			return p
		}
	}
	return problem.Internal(err)
}
