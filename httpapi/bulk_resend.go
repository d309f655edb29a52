package httpapi

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"forebay/httpapi/payload"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/wal/message"
)

// BulkResendRequest is the body of POST /v1/endpoints/{id}/resend.
type BulkResendRequest struct {
	Since  string `json:"since"`  // RFC 3339; selects messages accepted at or after this time
	Until  string `json:"until"`  // RFC 3339, optional; selects messages accepted before this time
	Status string `json:"status"` // "failed" (the default) or "all"
	Cursor string `json:"cursor"` // NextCursor of the previous response
}

// BulkResendResponse is the response to POST /v1/endpoints/{id}/resend.
type BulkResendResponse struct {
	Resent     int    `json:"resent"`
	HasMore    bool   `json:"has_more"`
	NextCursor string `json:"next_cursor,omitzero"` // set if HasMore is true
}

const (
	// resendPageSize is how many messages a bulk resend lists at a time.
	resendPageSize = 100
	// maxResendsPerRequest limits how long a bulk resend takes, since each resent message costs an
	// fsync. Once a request has resent this many messages, it finishes the current page of messages
	// and then stops.
	maxResendsPerRequest = 200
	// maxResendPagesPerRequest is the maximum number of pages of messages that one bulk resend
	// request scans. Without this limit, a request that finds few messages to resend could keep
	// scanning for too long.
	maxResendPagesPerRequest = 50
)

// bulkResend is the state of one pass over an endpoint's messages. A pass can span several
// requests, and a cursor carries the state from one request to the next.
type bulkResend struct {
	in         *submissionHandler
	req        *apiRequest
	headerInfo submissionHeaderInfo

	// query.Cursor is the last message that this bulk resend has handled.
	query message.Query
	// includeSuccessful also resends messages that have already reached their recipient.
	includeSuccessful bool
	// startedAt is when the first request of this bulk resend arrived, in whole milliseconds. The
	// bulk resend ignores messages that were accepted after startedAt, and skips messages that have
	// been resent since then. Otherwise it would find its own resends, and would never end if those
	// failed too.
	startedAt   time.Time
	resentCount int // messages resent by this request
}

// bulkResend handles POST /v1/endpoints/{id}/resend. It resends an endpoint's messages, oldest
// first, and gives the resent messages low priority. It may stop early, for example because the
// account has reached a plan limit. The response then contains a cursor from which the client can
// continue.
func (in *submissionHandler) bulkResend(req *apiRequest) (err error) {
	defer in.releaseResources(req)
	b := bulkResend{in: in, req: req}
	if b.headerInfo, err = in.admitRequest(req); err != nil {
		return err
	}

	var params BulkResendRequest
	if err = req.readOptionalJSON(&params); err != nil {
		return err
	}
	id := req.params.ByName("id")
	e, _ := in.cfg.Endpoints.Get(id)
	if !req.mayAccessEndpoint(e) {
		return problem.New(problem.NotFound, "There is no such endpoint.")
	}
	if p := b.initFromRequest(id, params); p != nil {
		return p
	}
	if e.IsDisabled() {
		return disabledEndpointProblem()
	}

	in.cfg.Deliveries.ProbeIfUnreachable(req.r.Context(), e)
	hasMore, err := b.resendPages()
	// After any progress, err is ignored. If it persists, the client's next request gets it.
	if err != nil && b.resentCount == 0 {
		return err
	}

	resp := BulkResendResponse{Resent: b.resentCount, HasMore: hasMore}
	if hasMore {
		resp.NextCursor = fmt.Sprintf("%s.%d", b.query.Cursor, b.startedAt.UnixMilli())
	}
	return req.writeJSON(resp)
}

// initFromRequest validates the request's fields and initializes b from them.
func (b *bulkResend) initFromRequest(endpointID string, r BulkResendRequest) *problem.Problem {
	var fieldErrors []problem.FieldError
	check := func(isValid bool, pointer, violation string) {
		if !isValid {
			fieldErrors = append(fieldErrors,
				problem.FieldError{Pointer: pointer, Detail: violation})
		}
	}

	b.query = message.Query{
		Account:     b.req.principal.Account,
		Channel:     message.ChannelWebhook,
		To:          endpointID,
		Mode:        message.LiveOnly,
		OldestFirst: true,
		Limit:       resendPageSize,
		OmitContent: true,
	}

	b.includeSuccessful, b.startedAt = r.Status == "all", b.req.startedAt.Truncate(time.Millisecond)
	check(b.includeSuccessful || r.Status == "" || r.Status == "failed",
		"#/status", "must be failed or all")

	if r.Cursor != "" {
		idText, millisText, _ := strings.Cut(r.Cursor, ".")
		id, idErr := message.ParseID(idText)
		millis, millisErr := strconv.ParseInt(millisText, 10, 48)
		check(idErr == nil && millisErr == nil,
			"#/cursor", "must be the next_cursor of the previous response")
		b.query.Cursor, b.startedAt = id, time.UnixMilli(millis)
	}

	since, ok := payload.ParseTime(r.Since)
	check(ok, "#/since", invalidTimeDetail)
	b.query.AcceptedAfter, b.query.AcceptedBefore = since, b.startedAt.Add(time.Millisecond)
	if r.Until != "" {
		until, ok := payload.ParseTime(r.Until)
		check(ok, "#/until", invalidTimeDetail)
		check(!ok || until.After(since), "#/until", "must be later than since")
		if until.Before(b.query.AcceptedBefore) {
			b.query.AcceptedBefore = until
		}
	}

	if fieldErrors == nil {
		return nil
	}
	return problem.New(problem.Invalid, "Some fields of the request are not valid.", fieldErrors...)
}

// resendPages continues the pass until the pass is complete, an error occurs, or the request has
// reached one of its limits.
func (b *bulkResend) resendPages() (hasMore bool, _ error) {
	for range maxResendPagesPerRequest {
		wire.ResetWriteDeadline(b.req.r.Context())
		page, err := b.in.cfg.Messages.List(b.req.r.Context(), b.query)
		if err != nil {
			return true, fmt.Errorf("list messages: %w", err)
		}
		if err = b.resendRecords(slices.DeleteFunc(page.Records, b.excludesMessage)); err != nil {
			return true, err
		}
		b.query.Cursor = page.Next
		if page.Next.IsZero() || b.resentCount >= maxResendsPerRequest {
			break
		}
	}
	return !b.query.Cursor.IsZero(), nil
}

// excludesMessage reports whether a message can be ruled out for resending without reading its
// resend history:
//
//   - A test event or a duplicate is always excluded.
//   - A failed, expired or rejected message is not excluded.
//   - Any other message is excluded unless the resend is forced.
//
// Even a forced resend excludes a message of the last kind if that message is itself a resend. This
// keeps the new copies in the same order as the original messages.
func (b *bulkResend) excludesMessage(r message.Record) bool {
	if r.IsTestEvent {
		return true
	}
	switch r.Status {
	case message.Failed, message.Expired, message.Rejected:
		return false
	case message.Duplicate:
		return true
	}
	return !b.includeSuccessful || !r.ResendOf.IsZero()
}

// resendRecords resends each record whose message.ResendHistory shows that it still needs a resend,
// and skips the others. The histories of all records are fetched in one call, so a skipped record
// needs no query or write of its own.
func (b *bulkResend) resendRecords(records []message.Record) error {
	if len(records) == 0 {
		return nil
	}
	histories, err := b.in.cfg.Messages.ResendHistories(b.req.r.Context(), b.query.Account, records)
	if err != nil {
		return fmt.Errorf("find earlier resends: %w", err)
	}
	resentGroups := map[message.ResendGroup]bool{}
	for i := range records {
		group, history := records[i].ResendGroup(), &histories[i]
		resentInThisPass := resentGroups[group] || !history.LastResendID.Time().Before(b.startedAt)
		if !resentInThisPass && history.NeedsResend(b.includeSuccessful, b.req.startedAt) {
			switch err := b.resendMessage(records[i].ID, history); {
			case err == nil, errors.Is(err, message.ErrIdempotencyInProgress):
				resentGroups[group] = true
			// Ignore the errors for a message whose content has been deleted, and skip that
			// message. A later resend of the message may still have the content.
			case !errors.Is(err, ErrNotResendable) && !errors.Is(err, message.ErrNotFound):
				return err
			}
		}
		b.query.Cursor = records[i].ID
	}
	return nil
}

// resendMessage submits a copy of one message. It submits nothing if a concurrent request has just
// resent the same message. If that other request is still writing its copy, resendMessage returns
// message.ErrIdempotencyInProgress.
func (b *bulkResend) resendMessage(id message.ID, history *message.ResendHistory) error {
	in, req := b.in, b.req
	defer in.cfg.Messages.BeginResend()()
	r, reservation, err := in.loadContent(req, id, in.cfg.Messages.GetRecordForResend)
	if err != nil {
		return err
	}
	defer func() {
		req.message = req.message.WithoutContent()
		in.bodyBudget.Release(reservation)
	}()
	if err = in.buildResentMessage(req, &r, ResendRequest{}, &b.headerInfo); err != nil {
		return err
	}
	req.message.Priority = message.Low
	req.message.SetResendIdempotencyKey(id, history, b.includeSuccessful)
	req.walReceipt, req.isIdempotentReplay = message.Receipt{}, false
	if err = in.acquireQuota(req); err != nil || req.isIdempotentReplay {
		return err
	}
	in.writeToWAL(req)
	if err = in.chargeOrRefundQuota(req); err == nil && !req.walReceipt.IsIdempotentReplay {
		b.resentCount++
	}
	return err
}
