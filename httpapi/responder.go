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

// adapter ends requests. It is the only place where errors are answered, counted and logged.
type adapter struct {
	inForce *atomic.Pointer[Limits]
	metrics *metrics
	logger  *slog.Logger
	limited *limitedCounts

	causeAt atomic.Int64 // when a cause was logged last, in Unix ns
	causes  atomic.Int64 // number of those that were not logged since then
}

// end reports whether the connection must be cut off.
func (a *adapter) end(x *exchange, err error) (abort bool) {
	if err != nil {
		abort = a.refuse(x, err)
	}
	a.measure(x)
	return abort
}

// refuse answers with a problem. If that is too late, it reports that the connection must be cut
// off.
func (a *adapter) refuse(x *exchange, err error) (abort bool) {
	if x.r.Context().Err() != nil && errors.Is(err, context.Canceled) {
		err = errClientGone
	}
	p := problemOf(err)
	x.code = p.Code
	a.note(x, p)
	if x.status != 0 {
		return true
	}
	x.status = p.Code.Status()
	if p.Code == problem.ClientGone {
		return true
	}
	if p.Code == problem.Unauthenticated {
		x.set("WWW-Authenticate", "Bearer")
	}
	if p.CloseConn {
		x.set("Connection", "close")
		x.received = true // no more of it will be read
		wire.CloseAfterResponse(x.r.Context())
	}
	x.finishBody()
	p.Write(x.w, x.requestID)
	return false
}

// note counts a refused request, or line of a batch, and logs the cause if the client is not told
// it. When a part of the appliance fails, every request fails for the same reason. So there is at
// most one line a second, which says how many others there were.
func (a *adapter) note(x *exchange, p *problem.Problem) {
	if x.route.submits {
		a.metrics.refuse(p.Code)
	}
	a.limited.note(x.who.Account, p)
	if p.Code != problem.Unavailable || p.Cause == nil {
		return
	}
	now := time.Now().UnixNano()
	last := a.causeAt.Load()
	if now-last < int64(time.Second) || !a.causeAt.CompareAndSwap(last, now) {
		a.causes.Add(1)
		return
	}
	a.logger.LogAttrs(x.r.Context(), slog.LevelError, "request refused",
		slog.String("route", x.route.label),
		slog.String("code", string(p.Code)),
		slog.String("request_id", x.requestID),
		slog.String("account", x.who.Account),
		slog.String("cause", p.Cause.Error()),
		slog.Int64("suppressed", a.causes.Swap(0)))
}

// measure counts an answered request, and writes the access log.
func (a *adapter) measure(x *exchange) {
	took := time.Since(x.start)
	a.metrics.requests.WithLabelValues(x.route.label, strconv.Itoa(x.status)).Inc()
	a.metrics.duration.WithLabelValues(x.route.label).Observe(took.Seconds())
	if x.route.single && x.status < 300 && !x.waited {
		a.metrics.single.Observe(took.Seconds())
	}
	a.log(x, took)
}

var errClientGone = errors.New("client has gone")

// refusals are the answers to errors that clients are told of. The first one that fits counts.
var refusals = []struct {
	of     error
	code   problem.Code
	retry  time.Duration
	detail string
}{
	{message.ErrNotFound, problem.NotFound, 0,
		"There is no such message."},
	{ErrAway, problem.Unavailable, 5 * time.Second,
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

func forbidden(detail string) *problem.Problem { return problem.New(problem.Forbidden, detail) }

// invalid is the problem with a body of which one member breaks its rule.
func invalid(detail, pointer, rule string) *problem.Problem {
	return problem.New(problem.Invalid, detail, problem.FieldError{Pointer: pointer, Detail: rule})
}

func problemOf(err error) *problem.Problem {
	if p, ok := problem.FromError(err); ok {
		return p
	}
	for _, r := range refusals {
		if errors.Is(err, r.of) {
			p := problem.New(r.code, r.detail).WithRetryAfter(r.retry)
			p.CloseConn = r.code == problem.Draining
			p.Cause = err
			return p
		}
	}
	return problem.Internal(err)
}
