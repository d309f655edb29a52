package httpapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

const (
	// testEventStartTimeout is how long a test event may wait for its attempt to start. After that
	// time the event is canceled, so that the client learns promptly that nothing was sent.
	testEventStartTimeout = 5 * time.Second
	// testEventTTL expires a test event that could not be canceled, for example because of a crash.
	testEventTTL = maxPreferHeaderWait

	// The interval between two lookups of a test event doubles from the minimum to the maximum.
	minTestEventPollInterval = 10 * time.Millisecond
	maxTestEventPollInterval = 250 * time.Millisecond
)

// sendTestEvent handles POST /v1/endpoints/{id}/test. It submits an example event as an ordinary
// message, so the plan and the endpoint's state apply to the event. It passes a circuit breaker
// that failures have opened. The response describes the message's only attempt.
func (a *API) sendTestEvent(req *apiRequest) error {
	in := a.intake
	defer in.releaseResources(req)
	meta, err := in.admitRequest(req)
	if err != nil {
		return err
	}
	if err = a.buildTestEvent(req, &meta); err != nil {
		return err
	}
	if err = in.acquireQuota(req); err != nil {
		return err
	}
	in.writeToWAL(req)
	if err = in.chargeOrRefundQuota(req); err != nil {
		return err
	}
	req.clientRequestedWait = true
	r := a.awaitTestEvent(req)
	if e := in.endpointOf(&r.Message); e != nil && r.Status.IsSuccessful() {
		a.releaseBacklog(req.r.Context(), e)
	}
	return req.writeJSON(req.redactAttempt(newTestEventResult(&r)))
}

// releaseBacklog follows a test that has arrived. A healthy endpoint's retries keep their backoff,
// because their failures concern only them.
func (a *API) releaseBacklog(ctx context.Context, e *endpoint.Endpoint) {
	health := e.Health.After(a.cfg.Deliveries.LatestAttempts(ctx, e)[0])
	if health.State() == endpoint.StateFailing {
		a.cfg.Deliveries.RetryNow(ctx, e)
	} else {
		a.cfg.Deliveries.ProbeIfUnreachable(ctx, e)
	}
}

// buildTestEvent sets req.message to the test event that the request asks for.
func (a *API) buildTestEvent(req *apiRequest, meta *submissionHeaderInfo) error {
	e, err := a.findEndpoint(req)
	if err != nil {
		return err
	}

	var params struct {
		Type string `json:"type"`
	}
	if err = req.readOptionalJSON(&params); err != nil {
		return err
	}
	eventType := cmp.Or(params.Type, "test")
	if !endpoint.ValidEventType(eventType) {
		return invalidFieldProblem("The event type is not valid.",
			"#/type", endpoint.EventTypeRuleText)
	}

	// The body has the shape in which the clients publish events.
	body, err := json.Marshal(struct {
		Type      string            `json:"type"`
		Timestamp message.Timestamp `json:"timestamp"`
		Data      jsontext.Value    `json:"data"`
	}{eventType, message.Timestamp{Time: req.startedAt},
		exampleData(a.cfg.Portal.EventTypes(), eventType)})
	if err != nil {
		return fmt.Errorf("encode test event: %w", err)
	}

	req.message = message.Message{
		Account: req.principal.Account,
		Channel: message.ChannelWebhook,
		// The high priority lets the event overtake the endpoint's backlog, if the plan allows it.
		Priority:    max(message.High, req.principal.Plan.MaxPriority()),
		IsTestEvent: true,
		Type:        eventType,
		To:          e.ID,
		Body:        string(body),
		TTL:         testEventTTL,
		TraceParent: meta.traceParent,
		RequestID:   meta.requestID,
	}
	if retention := req.principal.Plan.MessageTextRetention; retention > 0 {
		req.message.ContentExpiresAt = req.startedAt.Add(time.Duration(retention))
	}

	return a.intake.checkMessageAllowed(req)
}

// awaitTestEvent waits until the request's test event has a final status, and returns the event's
// record. If the wait times out or the node shuts down, the record is zero.
//
// The function polls, because the node that makes the attempt is not necessarily this node.
func (a *API) awaitTestEvent(req *apiRequest) message.Record {
	ctx, cancel := context.WithDeadline(req.r.Context(), req.startedAt.Add(maxPreferHeaderWait))
	defer cancel()
	defer context.AfterFunc(a.admission.shutdownStartedCtx, cancel)()
	account, id := req.principal.Account, req.walReceipt.ID
	for interval, isStopped := minTestEventPollInterval, false; ; {
		select {
		case <-time.After(interval):
			interval = min(2*interval, maxTestEventPollInterval)
		case <-ctx.Done():
			return message.Record{}
		}
		r, err := a.cfg.Messages.Get(ctx, account, id)
		isWaiting := err == nil && r.Status.IsPending() && r.Status != message.Sending
		if isWaiting && !isStopped && time.Since(req.startedAt) >= testEventStartTimeout {
			r, err = a.cfg.Messages.Cancel(ctx, account, id)
			isStopped = errors.Is(err, ErrCancelPending)
		}
		// After an error, such as an attempt that has just started, the next iteration tries again.
		if err == nil && !r.Status.IsPending() {
			return r
		}
	}
}

// newTestEventResult returns the response for the result of awaitTestEvent.
func newTestEventResult(r *message.Record) AttemptView {
	switch {
	case r.HasAttempts():
		result := newAttemptViews(r)[len(r.Attempts)-1]
		result.Number, result.At, result.Error = 0, message.Timestamp{}, r.Error
		return result
	case r.ID.IsZero():
		return AttemptView{Outcome: "unknown", Error: &message.Failure{
			Code: "outcome_unknown", Category: "channel", Retryable: true,
			Message: "The test event's result is not known yet.",
		}}
	}
	return AttemptView{Outcome: "not_attempted", Error: cmp.Or(r.Error, &message.Failure{
		Code: "channel_unavailable", Category: "channel", Retryable: true,
		Message: "The test event was not sent, because deliveries to the endpoint are paused or " +
			"delayed. Try again later.",
	})}
}
