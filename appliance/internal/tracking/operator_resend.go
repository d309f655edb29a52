package tracking

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// historyFinder is ResendHistories or pairedResendHistories.
type historyFinder func(context.Context, string, []message.Record) ([]message.ResendHistory, error)

// resendBatch handles POST /messages/resend. It resends the messages oldest first. It skips an
// unsuccessful message if its history says that it has reached the recipient or is waiting to be
// sent. If the message itself was successful, the resend is forced; see
// message.ResendHistory.NeedsResend.
func (t *Tracker) resendBatch(
	req *admin.Request, body ResendRequest, findHistories historyFinder,
	onResend func(message.ID, *message.Message),
) (*ResendResponse, error) {
	priority, known := message.ParsePriority(cmp.Or(body.Priority, message.Low.String()))
	if !known || len(body.IDs) == 0 || len(body.IDs) > MaxResendBatch {
		return nil, problem.New(problem.Invalid, fmt.Sprintf("invalid resend request: specify 1 "+
			"to %d ids, and a priority of critical, high, normal or low", MaxResendBatch))
	}

	var resp ResendResponse
	// The call is deferred so that the count is logged even if an error ends the batch early.
	defer func() { req.AddLogAttr("resent", resp.ResentCount) }()

	records, rejections, err := t.selectResendable(req.Context(), body.IDs)
	if err != nil {
		return nil, err
	}
	resp.MatchedCount, resp.Rejected = len(records), rejections
	if body.Priority == "" && len(body.IDs) == 1 && len(records) == 1 {
		priority = records[0].Priority
	}

	histories, err := findHistories(req.Context(), "", records)
	if err != nil {
		return nil, err
	}

	if !body.DryRun {
		t.probeEndpoints(req.Context(), records)
	}

	resentGroups := map[message.ResendGroup]bool{}
	for i := range records {
		r, isForced := &records[i], records[i].Status.IsSuccessful()
		if resentGroups[r.ResendGroup()] || !histories[i].NeedsResend(isForced, time.Now()) {
			resp.AlreadyResentCount++
			continue
		}
		resentGroups[r.ResendGroup()] = true
		if body.DryRun {
			continue
		}

		newCopy := func(r *message.Record) message.Message {
			m := r.CopyForResend(time.Now())
			m.Priority = priority
			m.SetResendIdempotencyKey(r.ID, &histories[i], isForced)
			return m
		}
		receipt, err := t.appendResend(req.Context(), r.ID, onResend, newCopy)
		switch {
		case errors.Is(err, message.ErrWALFull), errors.Is(err, message.ErrClosed):
			walFullProblem := problem.New(problem.Unavailable,
				"the WAL is not accepting messages; it is safe to retry the request, because "+
					"messages that were already resent are skipped")
			return nil, fmt.Errorf("%w: %w", walFullProblem, err)
		case receipt.IsIdempotentReplay, errors.Is(err, message.ErrIdempotencyInProgress):
			resp.AlreadyResentCount++
		case err != nil:
			return nil, err
		default:
			resp.ResentCount++
		}
	}
	return &resp, nil
}

// probeEndpoints lets the copies of the records pass their endpoints' open circuit breakers.
func (t *Tracker) probeEndpoints(ctx context.Context, records []message.Record) {
	isProbed := map[string]bool{}
	for i := range records {
		r := &records[i]
		e, _ := t.cfg.Cluster.Endpoints.Get(r.To)
		if e != nil && r.Channel == message.ChannelWebhook && !r.Test && !isProbed[e.ID] {
			isProbed[e.ID] = true
			t.cfg.Deliveries.ProbeIfUnreachable(ctx, e)
		}
	}
}

// resendOne handles POST /messages/MESSAGE/resend. It ignores the other message of a pair, because
// the page has warned of that one.
func (t *Tracker) resendOne(req *admin.Request, onResend func(*message.Message)) (any, error) {
	id, err := message.ParseID(req.Param("message"))
	if err != nil {
		return nil, message.ErrNotFound
	}
	recipients := cmp.Or(req.Query("recipients"), "all")
	if recipients != "all" && recipients != "missed" {
		return nil, httpapi.InvalidParameter("recipients", "must be all or missed")
	}

	ids := []message.ID{id}
	records, rejections, err := t.selectResendable(req.Context(), ids)
	switch {
	case err != nil:
		return nil, err
	case len(rejections) == 0:
	case rejections[0].Code == refusalNotFound:
		return nil, message.ErrNotFound
	default:
		return nil, problem.New(problem.NotResendable, refusalDetails[rejections[0].Code])
	}

	var resp ResendOneResponse
	onCopy := func(copyID message.ID, m *message.Message) {
		resp.ID = cmp.Or(resp.ID, copyID)
		onResend(m)
	}
	if recipients == "missed" {
		err = t.resendToMissedRecipients(req, &records[0], onCopy)
	} else {
		_, err = t.resendBatch(req, ResendRequest{IDs: ids}, t.ResendHistories, onCopy)
	}
	return resp, err
}

// selectResendable returns the records of the messages that can be resent, and a rejection for each
// remaining ID. The records are sorted by when the original message was accepted. They omit the
// message content, because the content of a whole batch may not fit in memory.
func (t *Tracker) selectResendable(
	ctx context.Context, ids []message.ID,
) (records []message.Record, rejections []ResendRejection, _ error) {
	for _, id := range ids {
		switch r, err := t.GetRecordForResend(ctx, "", id); {
		case errors.Is(err, message.ErrNotFound):
			rejections = append(rejections, ResendRejection{ID: id, Code: refusalNotFound})
		case errors.Is(err, httpapi.ErrNotResendable):
			rejections = append(rejections, ResendRejection{ID: id, Code: refusalNotResendable})
		case err != nil:
			return nil, nil, err
		case t.resendRefusal(&r) != "":
			rejections = append(rejections, ResendRejection{ID: id, Code: t.resendRefusal(&r)})
		default:
			r.Message = r.WithoutContent()
			records = append(records, r)
		}
	}
	slices.SortStableFunc(records, func(a, b message.Record) int {
		return a.WebhookID().Compare(b.WebhookID())
	})
	return records, rejections, nil
}

// appendResend appends the copy that newCopy makes of a message to the WAL, on behalf of an
// operator.
func (t *Tracker) appendResend(
	ctx context.Context, id message.ID, onResend func(message.ID, *message.Message),
	newCopy func(*message.Record) message.Message,
) (message.Receipt, error) {
	defer t.BeginResend()()
	r, err := t.GetRecordForResend(ctx, "", id)
	if err != nil {
		return message.Receipt{}, fmt.Errorf("get message %s: %w", id, err)
	}
	m := newCopy(&r)
	if m.IsEvent() {
		account := message.AccountID(m.Account)
		for _, e := range t.cfg.Cluster.Endpoints.SubscribedTo(account, m.Type) {
			m.EndpointIDs = append(m.EndpointIDs, e.ID)
		}
	}
	receipt, err := t.cfg.WAL.Append(ctx, &m)
	if err == nil && !receipt.IsIdempotentReplay {
		onResend(receipt.ID, &m)
	}
	return receipt, err
}

// The values of httpapi.MessageView.ResendRefusal and ResendRejection.Code.
const (
	refusalNotFound         = "not_found"
	refusalNotResendable    = "not_resendable"
	refusalAccountDeleted   = "account_deleted"
	refusalEndpointDeleted  = "endpoint_deleted"
	refusalEndpointDisabled = "endpoint_disabled"
)

var refusalDetails = map[string]string{
	refusalNotResendable:    "the message is still pending, or its content was deleted",
	refusalAccountDeleted:   "the message's account has been deleted",
	refusalEndpointDeleted:  "the message's endpoint has been deleted",
	refusalEndpointDisabled: "the message's endpoint is disabled, and must be enabled first",
}

// resendRefusal returns why no copy of r could or may reach its recipient, or "".
func (t *Tracker) resendRefusal(r *message.Record) string {
	if t.cfg.Cluster.Access.IsAccountDeleted(message.AccountID(r.Account)) {
		return refusalAccountDeleted
	}
	if r.Channel != message.ChannelWebhook || !endpoint.IsID(r.To) {
		return ""
	}

	switch e, _ := t.cfg.Cluster.Endpoints.Get(r.To); {
	case e == nil:
		return refusalEndpointDeleted
	case e.IsDisabled() && !r.Test:
		return refusalEndpointDisabled
	}
	return ""
}

// resendToMissedRecipients sends each recipient that r has missed a copy of their own, so that each
// has their own history. It skips those for whom an earlier copy has arrived or is pending.
func (t *Tracker) resendToMissedRecipients(
	req *admin.Request, r *message.Record, onResend func(message.ID, *message.Message),
) error {
	missed := r.MissedRecipients()
	if len(missed) == 0 {
		return problem.New(problem.NotResendable,
			"the message has not reached some of its recipients and missed others")
	}

	groups := r.ResendGroups()
	histories, err := t.findResendsOnAllNodes(req.Context(), "", groups)
	if err != nil {
		return err
	}

	resends := resendsOf(groups, histories)
	for _, i := range missed {
		h := resends.OfRecipient(r, i)
		if h.Pending || !h.ArrivedResendID.IsZero() {
			continue
		}
		_, err := t.appendResend(req.Context(), r.ID, onResend, func(r *message.Record) message.Message {
			r.Message = r.ForRecipient(i)
			m := r.CopyForResend(time.Now())
			m.SetResendIdempotencyKey(r.ID, &h, false)
			m.IdempotencyKey += " " + strconv.Itoa(i)
			return m
		})
		if err != nil && !errors.Is(err, message.ErrIdempotencyInProgress) {
			return err
		}
	}
	return nil
}
