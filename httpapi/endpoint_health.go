package httpapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

const (
	// The parameter limit says at which number a count stops.
	defaultCountLimit = 1000
	maxCountLimit     = 100_000
	// countTime is how long a count goes on to read further pages.
	countTime     = time.Second
	countPageSize = 1000

	// stateUntried means that no attempt says whether an endpoint works.
	stateUntried = "untried"
)

// EndpointHealthView is the response to GET /v1/endpoints/{id}/health.
type EndpointHealthView struct {
	// State is that of EndpointView, or stateUntried.
	State        string            `json:"state"`
	FailingSince message.Timestamp `json:"since,omitzero"`
	LastAttempt  *LastAttemptView  `json:"last_attempt,omitzero"`
	Waiting      WaitingView       `json:"waiting"`
	Failed       BoundedCount      `json:"failed"`
}

// LastAttemptView is the latest attempt to deliver to an endpoint. Test events do not count.
type LastAttemptView struct {
	At        message.Timestamp `json:"at"`
	Delivered bool              `json:"delivered"`
	// Code is as in EndpointView.LastResponse.
	Code       string `json:"code,omitzero"`
	NoResponse string `json:"no_response,omitzero"`
	Response   string `json:"response,omitzero"`
}

// BoundedCount is the number of messages that a list with the same filters has.
type BoundedCount struct {
	Count int `json:"count"`
	// IsLowerBound means that the count has stopped early.
	IsLowerBound bool `json:"at_least,omitzero"`
}

// WaitingView counts the waiting messages, and says why and until when the next of them waits.
type WaitingView struct {
	BoundedCount  `json:",embed"`
	HoldReason    string            `json:"hold_reason,omitzero"`
	NextAttemptAt message.Timestamp `json:"next_attempt_at,omitzero"`
}

// healthSurvey collects what an endpoint's stored messages say about its health.
type healthSurvey struct {
	messages MessageService
	query    message.Query

	next      message.Record // the waiting message that is due first
	attempted message.Record // the message with the latest attempt
}

func (a *API) getEndpointHealth(req *apiRequest, e *endpoint.Endpoint) (_ any, err error) {
	survey, limit, err := a.newHealthSurvey(req, e)
	if err != nil {
		return nil, err
	}

	ctx := req.r.Context()
	var v EndpointHealthView
	if v.Waiting.BoundedCount, err = survey.count(ctx, message.OutcomeWaiting, limit); err != nil {
		return nil, err
	}
	if v.Failed, err = survey.count(ctx, message.OutcomeFailed, limit); err != nil {
		return nil, err
	}

	if err = survey.explainWait(ctx, &v.Waiting); err != nil {
		return nil, err
	}

	latest := a.cfg.Deliveries.LatestAttempts(ctx, e)[0]
	// A node that has restarted has forgotten its attempts, so a later success may be stored too.
	if latest.At.IsZero() || lastRequestOf(&survey.attempted).At.After(latest.At) {
		if err = survey.findNewestAttempt(ctx); err != nil {
			return nil, err
		}
	}

	v.setState(req, e, latest, &survey.attempted)
	return v, nil
}

func (a *API) newHealthSurvey(
	req *apiRequest, e *endpoint.Endpoint,
) (_ *healthSurvey, limit int, _ error) {
	values, p := parseParameters(dropEmptyParameters(req.r.URL.RawQuery))
	if p != nil {
		return nil, 0, p
	}
	limit, err := strconv.Atoi(cmp.Or(values.Get("limit"), strconv.Itoa(defaultCountLimit)))
	if err != nil || limit < 1 || limit > maxCountLimit {
		return nil, 0, InvalidParameter("limit", fmt.Sprint("must be from 1 to ", maxCountLimit))
	}

	values.Del("limit")
	q, p := ParseQuery(values.Encode())
	if p != nil {
		return nil, 0, p
	}
	q.Account, q.Channel, q.To, q.Mode = e.Account, message.ChannelWebhook, e.ID, message.LiveOnly
	return &healthSurvey{messages: a.cfg.Messages, query: q}, limit, nil
}

// count counts the messages with an outcome, until it has reached limit or countTime has passed.
func (s *healthSurvey) count(
	ctx context.Context, outcome message.Outcome, limit int,
) (c BoundedCount, _ error) {
	q := s.query
	q.Outcome = outcome
	for start := time.Now(); ; {
		q.Limit = min(limit-c.Count, countPageSize)
		page, err := s.messages.List(ctx, q)
		if err != nil {
			return c, fmt.Errorf("list %s messages: %w", outcome, err)
		}
		for i := range page.Records {
			s.observe(&page.Records[i])
		}

		c.Count += len(page.Records)
		c.IsLowerBound, q.Cursor = !page.Next.IsZero(), page.Next
		if !c.IsLowerBound || c.Count >= limit || time.Since(start) > countTime {
			return c, nil
		}
	}
}

// explainWait says why the next message waits, which only the node that has the message knows.
func (s *healthSurvey) explainWait(ctx context.Context, v *WaitingView) error {
	if s.next.ID.IsZero() {
		return nil
	}

	next, err := s.messages.Get(ctx, s.query.Account, s.next.ID)
	switch {
	case errors.Is(err, message.ErrNotFound): // erased meanwhile
		return nil
	case err != nil:
		return fmt.Errorf("get message %s: %w", s.next.ID, err)
	}

	v.HoldReason, v.NextAttemptAt.Time = next.HoldReason, next.NextAttemptAt
	s.observe(&next)
	return nil
}

// findNewestAttempt observes the newest messages, until one of them has an attempt.
func (s *healthSurvey) findNewestAttempt(ctx context.Context) error {
	q := s.query
	q.AcceptedAfter, q.AcceptedBefore, q.Limit = time.Time{}, time.Time{}, maxPageSize
	for start := time.Now(); ; {
		page, err := s.messages.List(ctx, q)
		if err != nil {
			return fmt.Errorf("list messages: %w", err)
		}

		isFound := false
		for i := range page.Records {
			isFound = s.observe(&page.Records[i]) || isFound
		}
		if q.Cursor = page.Next; isFound || q.Cursor.IsZero() || time.Since(start) > countTime {
			return nil
		}
	}
}

// observe notes a message, and reports whether it has an attempt that counts.
func (s *healthSurvey) observe(r *message.Record) (isAttempted bool) {
	if r.IsTestEvent {
		return false
	}
	// Of the messages that are due at the same time, the oldest is sent first.
	isDueFirst := s.next.ID.IsZero() || !r.NextAttemptAt.After(s.next.NextAttemptAt)
	if r.Status.IsPending() && isDueFirst {
		s.next = *r
	}

	at := lastRequestOf(r).At
	if at.After(lastRequestOf(&s.attempted).At) {
		s.attempted = *r
	}
	return !at.IsZero()
}

// lastRequestOf returns the last attempt that says whether the receiver works, or the zero Attempt.
// One that has found the endpoint disabled made no request, and a busy receiver is not failing.
func lastRequestOf(r *message.Record) message.Attempt {
	attempts := r.Attempts
	if r.Error != nil && r.Error.Code == "endpoint_disabled" && len(attempts) > 0 {
		attempts = attempts[:len(attempts)-1]
	}
	if len(attempts) == 0 || attempts[len(attempts)-1].Outcome == "throttled" {
		return message.Attempt{}
	}
	return attempts[len(attempts)-1]
}

// setState judges by the attempt that the nodes remember, or else by that of a stored message.
func (v *EndpointHealthView) setState(
	req *apiRequest, e *endpoint.Endpoint, latest endpoint.Attempt, attempted *message.Record,
) {
	stored := lastRequestOf(attempted)
	isStoredFailure := !stored.At.IsZero() && stored.Outcome != "sent"
	// An attempt from before a change may be that of another URL.
	isOutdated := e.State() == endpoint.StateHealthy && stored.At.Before(e.UpdatedAt)
	if stored.At.After(latest.At) && !isOutdated {
		latest = endpoint.Attempt{At: stored.At.Add(stored.Duration), Response: stored.ChannelCode}
		if isStoredFailure {
			latest.FailingSince = latest.At
		}
		if isStoredFailure && stored.ChannelCode == "" && attempted.Error != nil {
			latest.Response, latest.Cause = attempted.Error.Code, stored.Cause
		}
	}

	health := e.Health.After(latest)
	v.State, v.FailingSince.Time = health.State(), health.FailingSince
	if latest.At.IsZero() {
		if v.State == endpoint.StateHealthy {
			v.State = stateUntried
		}
		return
	}

	v.LastAttempt = &LastAttemptView{At: message.Timestamp{Time: latest.At},
		Delivered: !latest.Failed(), NoResponse: noResponseReason(latest.Cause)}
	if latest.Failed() {
		v.LastAttempt.Code = latest.Response
	}
	// The nodes remember no response bodies, so show that of a stored attempt with the same status.
	if latest.Failed() && stored.ChannelCode == latest.Response {
		v.LastAttempt.Response = req.redactAttempt(AttemptView{
			Response: stored.Response, IsResponsePrivate: stored.IsResponsePrivate}).Response
	}
}
