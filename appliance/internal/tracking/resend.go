package tracking

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// GetRecordForResend implements httpapi.MessageService.
func (t *Tracker) GetRecordForResend(
	ctx context.Context, accountID string, id message.ID,
) (message.Record, error) {
	r, err := t.GetWithContent(ctx, accountID, id)
	hasText := r.Body != "" || r.HTML != "" || r.Parts != nil
	if err == nil && (r.Status.IsPending() || !hasText || !r.Channel.Valid()) {
		err = httpapi.ErrNotResendable
	}

	// A reply exists nowhere else, so it must be able to reach a corrected URL. Changing the record
	// instead of its copy also makes the resend history that of the new URL.
	if r.IsReply() {
		acct, _ := t.cfg.Cluster.Access.AccountAndPlan(r.Account)
		platform, _ := t.cfg.Cluster.Access.PlatformOf(message.AccountID(r.Account))
		r.To = cmp.Or(acct.CallbackRecipient(platform), r.To)
	}
	return r, err
}

// ResendHistories implements httpapi.MessageService.
func (t *Tracker) ResendHistories(
	ctx context.Context, accountID string, records []message.Record,
) ([]message.ResendHistory, error) {
	groups := make([]message.ResendGroup, len(records))
	for i := range records {
		groups[i] = records[i].ResendGroup()
	}
	histories, err := t.findResendsOnAllNodes(ctx, accountID, groups)
	if err != nil {
		return nil, err
	}

	for i := range records {
		r, h := &records[i], &histories[i]
		h.Add(r)
		if r.ResendOf.IsZero() || h.Arrived || h.Pending {
			continue
		}

		// The record is a failed resend. Look up the original message, which may have reached its
		// recipient.
		original, err := t.Get(ctx, accountID, r.ResendOf)
		if errors.Is(err, message.ErrNotFound) {
			continue // retention has deleted the original
		}
		if err != nil {
			return nil, fmt.Errorf("get message %s: %w", r.ResendOf, err)
		}
		for _, m := range append(original.Deliveries, original) {
			if m.ResendGroup() == groups[i] {
				h.Add(&m)
			}
		}
	}
	return histories, nil
}

// resendLookupTimeout is how long another node has to report the resends that it knows of.
const resendLookupTimeout = time.Second

// findResendsOnAllNodes asks every node for the resends that it knows of, and merges the results.
// This node already sees all resends except those that are still in other nodes' WALs, so a node
// that does not respond is ignored.
func (t *Tracker) findResendsOnAllNodes(
	ctx context.Context, accountID string, groups []message.ResendGroup,
) ([]message.ResendHistory, error) {
	histories, err := t.findLocalResends(ctx, accountID, groups)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, resendLookupTimeout)
	defer cancel()
	req := newNodeRequest(routeFindResends, accountID, groups)
	admin.CallOtherNodes(ctx, t.cfg.Nodes, req, func(remote []message.ResendHistory, _ error) {
		for i := range remote {
			histories[i].Merge(remote[i])
		}
	})
	return histories, nil
}

// findLocalResends summarizes the resends in the store, including any that this node has just
// accepted.
func (t *Tracker) findLocalResends(
	ctx context.Context, accountID string, groups []message.ResendGroup,
) ([]message.ResendHistory, error) {
	t.awaitNewestMessageStored(ctx)
	query := func(ctx context.Context) ([]message.ResendHistory, error) {
		return t.cfg.Store.ResendHistories(ctx, groups)
	}
	return withQuerySlot(ctx, t, accountID, query)
}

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

		receipt, err := t.appendResend(req.Context(), r.ID, priority, &histories[i], isForced,
			onResend)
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

// resendOne handles POST /messages/MESSAGE/resend. It ignores the other message of a pair, because
// the page has warned of that one.
func (t *Tracker) resendOne(req *admin.Request, onResend func(*message.Message)) (any, error) {
	id, err := message.ParseID(req.Param("message"))
	if err != nil {
		return nil, message.ErrNotFound
	}
	var resp ResendOneResponse
	batch, err := t.resendBatch(req, ResendRequest{IDs: []message.ID{id}}, t.ResendHistories,
		func(copyID message.ID, m *message.Message) {
			resp.ID = copyID
			onResend(m)
		})
	switch {
	case err != nil || len(batch.Rejected) == 0:
		return resp, err
	case batch.Rejected[0].Code == "not_found":
		return nil, message.ErrNotFound
	}
	return nil, problem.New(problem.NotResendable,
		"the message is still pending, or its content was deleted")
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
			rejections = append(rejections, ResendRejection{ID: id, Code: "not_found"})
		case errors.Is(err, httpapi.ErrNotResendable):
			rejections = append(rejections, ResendRejection{ID: id, Code: "not_resendable"})
		case err != nil:
			return nil, nil, err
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

// appendResend appends a copy of a message to the WAL on behalf of an operator.
func (t *Tracker) appendResend(
	ctx context.Context, id message.ID, priority message.Priority, history *message.ResendHistory,
	isForced bool, onResend func(message.ID, *message.Message),
) (message.Receipt, error) {
	defer t.BeginResend()()
	r, err := t.GetRecordForResend(ctx, "", id)
	if err != nil {
		return message.Receipt{}, fmt.Errorf("get message %s: %w", id, err)
	}
	m := r.CopyForResend(time.Now())
	m.Priority = priority
	m.SetResendIdempotencyKey(id, history, isForced)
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

// activeResends tracks the resends that may have read their original, but whose copy is not in the
// WAL yet.
type activeResends struct {
	mu   sync.Mutex
	done map[chan struct{}]bool // each channel is closed when its resend ends
}

// BeginResend implements httpapi.MessageService.
func (t *Tracker) BeginResend() (end func()) {
	r, done := &t.activeResends, make(chan struct{})
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.done == nil {
		r.done = map[chan struct{}]bool{}
	}
	r.done[done] = true
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.done, done)
		close(done)
	}
}

// AwaitResends waits until the resends that are active on this node at the time of the call have
// ended.
func (t *Tracker) AwaitResends(ctx context.Context) error {
	t.activeResends.mu.Lock()
	active := slices.Collect(maps.Keys(t.activeResends.done))
	t.activeResends.mu.Unlock()
	for _, done := range active {
		select {
		case <-done:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}
