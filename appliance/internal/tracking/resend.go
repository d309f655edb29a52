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
		histories[i].Add(&records[i])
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
	for i, remote := range t.findRemoteResends(ctx, accountID, groups) {
		histories[i].Merge(remote)
	}
	return histories, nil
}

// findRemoteResends merges the histories of the other nodes. It returns nil if none has any.
func (t *Tracker) findRemoteResends(
	ctx context.Context, accountID string, groups []message.ResendGroup,
) (histories []message.ResendHistory) {
	ctx, cancel := context.WithTimeout(ctx, resendLookupTimeout)
	defer cancel()
	req := newNodeRequest(routeFindResends, accountID, groups)
	admin.CallOtherNodes(ctx, t.cfg.Nodes, req, func(remote []message.ResendHistory, _ error) {
		if histories == nil {
			histories = remote
			return
		}
		for i := range remote {
			histories[i].Merge(remote[i])
		}
	})
	return histories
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

// FindResends implements httpapi.MessageService.
func (t *Tracker) FindResends(
	ctx context.Context, accountID string, records ...message.Record,
) (message.Resends, error) {
	// The records may be many resends of one message, whose group must be read only once.
	wanted := map[message.ResendGroup]bool{}
	for i := range records {
		for _, group := range records[i].ResendGroups() {
			wanted[group] = true
		}
	}
	if len(wanted) == 0 {
		return nil, nil
	}

	groups := slices.Collect(maps.Keys(wanted))
	query := func(ctx context.Context) ([]message.ResendHistory, error) {
		return t.cfg.Store.ResendHistories(ctx, groups)
	}
	histories, err := withQuerySlot(ctx, t, accountID, query)
	if errors.Is(err, message.ErrUnavailable) && !errors.Is(err, message.ErrStoreBusy) {
		// Another node may still reach the store, and the records may have come from there.
		histories = t.findRemoteResends(ctx, accountID, groups)
	}
	if histories == nil {
		return nil, fmt.Errorf("find resends: %w", err)
	}
	return resendsOf(groups, histories), nil
}

func resendsOf(groups []message.ResendGroup, histories []message.ResendHistory) message.Resends {
	resends := message.Resends{}
	for i, h := range histories {
		if !h.LastResendID.IsZero() {
			resends[groups[i]] = h
		}
	}
	return resends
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
