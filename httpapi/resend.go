package httpapi

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"forebay/httpapi/body"
	"forebay/httpapi/payload"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// ResendRequest is the body of POST /v1/messages/{id}/resend, which may be missing.
type ResendRequest struct {
	// Endpoint is the only one of the account's endpoints that gets an event again.
	Endpoint string `json:"endpoint"`
}

// resend sends a message again. The new one goes the way of all others: within the plan's limits,
// and through the log.
func (in *intake) resend(req *apiRequest) error {
	defer in.releaseResources(req)
	meta, err := in.admitRequest(req)
	if err != nil {
		return err
	}
	var params ResendRequest
	if err = req.readOptionalJSON(&in.bodies, &params); err != nil {
		return err
	}
	id, err := message.ParseID(req.params.ByName("id"))
	if err != nil {
		return message.ErrNotFound // no message has such an id
	}
	original, err := in.cfg.Messages.GetResendable(req.r.Context(), req.principal.Account, id)
	if err != nil {
		return fmt.Errorf("find the message %s: %w", id, err)
	}
	toEndpoint := original.Channel == message.ChannelWebhook && endpoint.IsID(original.To)
	if !req.principal.HasScope(account.ScopeSend) && !toEndpoint {
		return forbiddenProblem("This key may only send again what was sent to an endpoint.")
	}
	reservation := body.Reservation{Bytes: int64(original.SizeHint()), Owner: req.principal.Account}
	if reserved := in.bodies.Reserve(req.r.Context(), reservation); !reserved {
		return body.OverloadedProblem()
	}
	req.reservation = reservation
	wire.ResetWriteDeadline(req.r.Context())
	if err = in.buildResend(req, &original, params, &meta); err != nil {
		return err
	}
	if err = in.acquireQuota(req); err != nil {
		return err
	}
	return in.appendAndRespond(req)
}

// buildResend makes the new message. What the account's plan or the appliance no longer has is refused,
// as for any other message.
func (in *intake) buildResend(req *apiRequest, original *message.Record, params ResendRequest, meta *submissionMeta) error {
	m := &req.message
	*m = original.NewResend(time.Now())
	m.Test = m.Test || req.principal.Test
	m.Priority = max(m.Priority, req.principal.Plan.MaxPriority())
	if params.Endpoint != "" {
		if m.Channel != message.ChannelWebhook || m.Type == "" {
			const detail = "Only an event can be sent to one endpoint."
			return invalidFieldProblem(detail, "#/endpoint", "is for events only")
		}
		if !endpoint.IsID(params.Endpoint) { // an address would lead past the rules for endpoints
			return problem.New(problem.Invalid, "The message cannot be sent again.",
				problem.FieldError{Pointer: "#/endpoint", Detail: "is not the id of an endpoint"})
		}
		m.To = params.Endpoint
	}
	if violation := in.cfg.ResolveRecipient(m); violation != "" {
		return invalidFieldProblem("The message cannot be sent again.", "#/endpoint", violation)
	}
	channel := m.Channel.String()
	switch {
	case !req.principal.Plan.AllowsChannel(channel):
		return forbiddenProblem("The account's plan does not have channel " + channel + ".")
	case !m.Test && !in.limits.Load().Channels.Has(m.Channel):
		return forbiddenProblem("The channel " + channel + " is not enabled on this appliance.")
	case !in.cfg.HasProvider(m):
		return forbiddenProblem("The account no longer has the sender of this message.")
	}
	if p := shedByPriority(in.cfg.Pressure(), m.Priority); p != nil {
		return p
	}
	m.TraceParent, m.RequestID = meta.traceParent, meta.requestID
	if meta.idempotencyKey != "" {
		identity := message.Message{Channel: m.Channel, To: m.To, ResendOf: original.ID}
		m.IdempotencyKey, m.Fingerprint = meta.idempotencyKey, identity.PayloadFingerprint()
	}
	return nil
}

// BulkResendRequest is the body of POST /v1/endpoints/{id}/resend.
type BulkResendRequest struct {
	Since  string `json:"since"`  // when the first of the messages was accepted
	Status string `json:"status"` // failed or all; empty means failed
	Cursor string `json:"cursor"` // NextCursor of the previous answer
}

type BulkResendResponse struct {
	Resent     int    `json:"resent"`
	HasMore    bool   `json:"has_more"`
	NextCursor string `json:"next_cursor,omitzero"` // with HasMore
}

const (
	resendPageSize      = 100 // messages that are looked at together
	maxResentPerRequest = 200 // after which a request sends no further page, as each message costs a sync
)

// bulkResend sends again what went to an endpoint, the newest first and with low priority. It goes
// as far as the account's plan allows, and says where to go on.
func (in *intake) bulkResend(req *apiRequest) error {
	defer in.releaseResources(req)
	meta, err := in.admitRequest(req)
	if err != nil {
		return err
	}
	var params BulkResendRequest
	if err = req.readOptionalJSON(&in.bodies, &params); err != nil {
		return err
	}
	id := req.params.ByName("id")
	if e, _ := in.cfg.Endpoints.Get(id); e == nil || e.Account != req.principal.Account {
		return problem.New(problem.NotFound, "There is no such endpoint.")
	}
	q := message.Query{
		Account: req.principal.Account,
		Channel: message.ChannelWebhook,
		To:      id,
		Limit:   resendPageSize,
		Outline: true,
	}
	if p := params.applyToQuery(&q); p != nil {
		return p
	}
	resp, err := in.resendMatching(req, q, params.Status == "all", &meta)
	if err != nil && resp.Resent == 0 {
		return err
	}
	return req.writeJSON(resp)
}

// applyToQuery checks the order, and has the query find its messages.
func (r *BulkResendRequest) applyToQuery(q *message.Query) *problem.Problem {
	var fieldErrors []problem.FieldError
	var ok bool
	if q.AcceptedAfter, ok = payload.ParseTime(r.Since); !ok {
		fieldErrors = append(fieldErrors, problem.FieldError{Pointer: "#/since", Detail: timeRule})
	}
	if r.Status != "" && r.Status != "failed" && r.Status != "all" {
		fieldErrors = append(fieldErrors, problem.FieldError{Pointer: "#/status", Detail: "must be failed or all"})
	}
	if r.Cursor != "" {
		var err error
		if q.Before, err = message.ParseID(r.Cursor); err != nil {
			const violation = "must be next_cursor of the previous answer"
			fieldErrors = append(fieldErrors, problem.FieldError{Pointer: "#/cursor", Detail: violation})
		}
	}
	if fieldErrors == nil {
		return nil
	}
	const detail = "The request breaks rules; all of them are listed."
	return problem.New(problem.Invalid, detail, fieldErrors...)
}

// failureStatuses are the statuses of the messages that are sent again unless all are asked for.
var failureStatuses = []message.Status{message.Failed, message.Expired, message.Rejected}

// resendMatching returns an error together with what was sent before it.
func (in *intake) resendMatching(
	req *apiRequest, q message.Query, anyStatus bool, meta *submissionMeta,
) (resp BulkResendResponse, _ error) {
	for {
		wire.ResetWriteDeadline(req.r.Context())
		page, err := in.cfg.Messages.List(req.r.Context(), q)
		for i := 0; i < len(page.Records) && err == nil; i++ {
			r := &page.Records[i]
			failed := slices.Contains(failureStatuses, r.Status)
			var sent bool
			if failed || anyStatus && r.ResendOf.IsZero() { // a copy that has arrived need not come again
				sent, err = in.resendOne(req, r.ID, meta)
			}
			if sent {
				resp.Resent++
			}
			if err == nil {
				q.Before = r.ID
			}
		}
		if err == nil && page.Next.IsZero() {
			return resp, nil
		}
		if err != nil || resp.Resent >= maxResentPerRequest {
			resp.HasMore, resp.NextCursor = true, q.Before.String()
			return resp, err
		}
		q.Before = page.Next
	}
}

// resendOne sends one of many messages again, unless it is on its way, its text is gone, or
// somebody has done so before.
func (in *intake) resendOne(req *apiRequest, id message.ID, meta *submissionMeta) (sent bool, err error) {
	r, err := in.cfg.Messages.GetResendable(req.r.Context(), req.principal.Account, id)
	if errors.Is(err, ErrNotResendable) {
		return false, nil
	}
	if err != nil {
		return false, fmt.Errorf("find the message %s: %w", id, err)
	}
	if err = in.buildResend(req, &r, ResendRequest{}, meta); err != nil {
		return false, err
	}
	req.message.Priority = message.Low
	req.message.SetResendIdempotencyKey(r.ID)
	req.receipt, req.replayed = message.Receipt{}, false
	if err = in.acquireQuota(req); err != nil || req.replayed {
		return false, err
	}
	in.writeToWAL(req)
	if err = in.settleQuota(req); err != nil {
		return false, err
	}
	return !req.receipt.Replayed, nil
}
