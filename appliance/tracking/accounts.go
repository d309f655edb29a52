package tracking

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"

	"forebay/httpapi/access"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/sink"
	"forebay/wal/message"
)

// accountAdminOperations returns the admin operations that act on all messages of an account, or on
// all messages to one recipient. Each of these operations runs on every node.
func (t *Tracker) accountAdminOperations() []admin.Operation {
	return []admin.Operation{{
		Route:   "POST /accounts/:account/cancel",
		Summary: "cancel all waiting messages of account :account",
		MinRole: admin.RoleOperator,
		Command: "account cancel ID",
		Handle:  t.cancelAccountMessages,
		HandleOnNode: admin.NewNodeHandler(func(
			ctx context.Context, q admin.NodeRequest,
		) (message.CancelCounts, error) {
			return t.cancelLocalAccountMessages(ctx, string(q.Account))
		}),
		LongRunning: true,
	}, {
		Route: "DELETE /accounts/:account", Summary: "delete account :account",
		MinRole: admin.RoleAdmin, AllowBillingRole: true,
		Query:        access.Inputs{"waiting": access.AdminRole | access.BillingRole},
		Headers:      access.Inputs{"If-Match": access.AnyRole},
		Command:      "account delete ID",
		Handle:       t.deleteAccount,
		HandleOnNode: admin.NewNodeHandler(t.prepareLocalAccountDeletion), LongRunning: true,
	}, {
		Route: "POST /erasures", Summary: "erase messages",
		MinRole: admin.RoleAdmin, LoggedFields: "account",
		Body:         access.Inputs{"to account": access.AdminRole},
		Command:      "erase",
		Handle:       admin.WithJSONBody(t.eraseWithCopies),
		HandleOnNode: admin.NodeHandlerWithBody(t.eraseLocalMessagePage), LongRunning: true,
	}, {
		Route: "POST /exports", Summary: "export messages with their content",
		MinRole: admin.RoleViewer, LoggedFields: "account",
		Body:         access.Inputs{"to account": access.AnyRole},
		Command:      "export",
		Handle:       admin.WithJSONBody(t.exportMessages),
		HandleOnNode: admin.NodeHandlerWithBody(t.exportLocalMessagePage), LongRunning: true,
	}}
}

// cancelAccountMessages cancels an account's pending messages on all nodes. After an error, some
// messages may remain pending, and repeating the request cancels them.
func (t *Tracker) cancelAccountMessages(req *admin.Request) (any, error) {
	if _, err := t.cfg.Cluster.Access.Account(req.Account); err != nil {
		return nil, err
	}
	defer t.startReportingCancelProgress(req)()
	canceledCounts, nodeErrs := admin.CallAllNodes[message.CancelCounts](req)
	var resp CancelAccountMessagesResponse
	for _, n := range canceledCounts {
		resp.Add(n)
	}
	return resp, errors.Join(nodeErrs...)
}

var errMessagesPending = problem.New(problem.MessagesWaiting,
	"the account has pending messages: specify waiting=cancel to cancel them or waiting=send to "+
		"deliver them (`forebay account delete ID --waiting cancel`)")

// deleteAccount deletes an account. If the account has pending messages, the query parameter
// "waiting" must say whether to cancel or deliver those messages. If they are to be canceled,
// deleteAccount first suspends the account, so that no new messages arrive.
func (t *Tracker) deleteAccount(req *admin.Request) (any, error) {
	access, pendingAction, ifVersion := t.cfg.Cluster.Access, req.Query("waiting"), req.IfMatch()
	if _, err := access.Account(req.Account); err != nil {
		return nil, err
	}
	if !slices.Contains([]string{"", PendingActionCancel, PendingActionSend}, pendingAction) {
		return nil, errMessagesPending
	}
	if pendingAction == PendingActionCancel {
		suspendChanges := account.FieldChanges{Suspended: new(true)}
		update := account.UpdateAccount{ID: req.Account, FieldChanges: suspendChanges, IfVersion: ifVersion}
		if _, err := access.UpdateAccount(req.Context(), update); err != nil {
			return nil, err
		}
		// The update above has already checked the client's If-Match version, and has changed the
		// account's version. Checking the old version again would fail, so clear it.
		ifVersion = ""
		defer t.startReportingCancelProgress(req)()
	}
	if pendingAction != PendingActionSend {
		hasPending, nodeErrs := admin.CallAllNodes[bool](req)
		if len(nodeErrs) > 0 {
			return nil, errors.Join(nodeErrs...)
		}
		if slices.Contains(hasPending, true) {
			return nil, errMessagesPending
		}
	}
	return nil, access.DeleteAccount(req.Context(), account.DeleteAccount{ID: req.Account, IfVersion: ifVersion})
}

// prepareLocalAccountDeletion does this node's part of deleting an account. If the request has the
// query parameter waiting=cancel, it cancels the account's pending messages on this node. Otherwise
// it reports whether the account has pending messages on this node.
func (t *Tracker) prepareLocalAccountDeletion(
	ctx context.Context, q admin.NodeRequest,
) (bool, error) {
	if q.Query.Get("waiting") == PendingActionCancel {
		_, err := t.cancelLocalAccountMessages(ctx, string(q.Account))
		return false, err
	}
	return t.hasLocalPendingMessages(ctx, string(q.Account))
}

// listAccountIDsInWAL returns the IDs of an account's messages in this node's WAL, excluding
// callbacks.
func (t *Tracker) listAccountIDsInWAL(ctx context.Context, accountID string) ([]message.ID, error) {
	return t.searchWAL(ctx, accountID, func(m *message.Message) bool {
		return m.Account == accountID && !m.IsCallback
	})
}

func (t *Tracker) isPendingInWAL(id message.ID) bool {
	r, found := t.getFromWAL(id)
	return found && r.Status.IsPending()
}

var errFoundPendingMessage = errors.New("found a pending message")

// hasLocalPendingMessages reports whether this node has any pending messages for the account. It
// checks the WAL before the store's delivery queues, because messages move from the WAL to the
// store. Checking in the opposite order could miss a message that moves between the two checks.
func (t *Tracker) hasLocalPendingMessages(ctx context.Context, accountID string) (bool, error) {
	ids, err := t.listAccountIDsInWAL(ctx, accountID)
	if err != nil {
		return false, err
	}
	if slices.ContainsFunc(ids, t.isPendingInWAL) {
		return true, nil
	}
	filter := sink.PendingFilter{Account: accountID}
	err = t.cfg.Store.VisitPending(ctx, filter, func(deliveries []*sink.Delivery) error {
		if slices.ContainsFunc(deliveries, func(d *sink.Delivery) bool { return !d.Record.IsCallback }) {
			return errFoundPendingMessage
		}
		return nil
	})
	if errors.Is(err, errFoundPendingMessage) {
		return true, nil
	}
	return false, err
}

var errCancelNeedsStore = problem.New(problem.Unavailable,
	"the store is down, so the account's messages cannot be canceled: repeat the request when the "+
		"store is up, and keep the account suspended until then so that none of them is sent")

// cancelLocalAccountMessages cancels the account's pending messages on this node and counts
// them. It cancels the messages in the WAL first, and then those in the delivery
// queues. In this order, a message that moves from the WAL to a queue in the meantime cannot be
// missed.
func (t *Tracker) cancelLocalAccountMessages(
	ctx context.Context, accountID string,
) (total message.CancelCounts, _ error) {
	// Without the store, the cancellation would fail only after all the work on the WAL.
	if !t.cfg.Store.Health().Up {
		return total, errCancelNeedsStore
	}
	counter := new(atomic.Int64)
	t.cancelCounters.Store(accountID, counter)
	defer t.cancelCounters.CompareAndDelete(accountID, counter)
	addCanceled := func(batch message.CancelCounts) {
		total.Add(batch)
		counter.Store(int64(total.Canceled))
	}

	ids, err := t.listAccountIDsInWAL(ctx, accountID)
	if err == nil {
		err = t.cancelInWAL(ctx, ids, addCanceled)
	}
	if err == nil {
		err = t.cfg.Dispatcher.CancelAll(ctx, accountID, addCanceled)
	}
	return total, err
}

// maxConcurrentCancels is how many messages are canceled in parallel. Parallel cancellations are
// faster because they share the WAL's fsyncs.
const maxConcurrentCancels = 64

// cancelInWAL cancels messages in the WAL, and calls onCanceled with the counts of messages that
// each batch has canceled. It skips messages that are no longer pending or have been drained to the
// store in the meantime. It stops after the first batch with an error.
func (t *Tracker) cancelInWAL(
	ctx context.Context, ids []message.ID, onCanceled func(message.CancelCounts),
) (err error) {
	cancel := func(id message.ID) (message.Record, error) {
		if !t.isPendingInWAL(id) {
			return message.Record{}, sink.ErrNotFound
		}
		return t.cfg.Drain.Cancel(ctx, id)
	}
	for batch := range slices.Chunk(ids, sink.PendingBatchSize) {
		var counts message.CancelCounts
		collect := func(r message.Record, cancelErr error) {
			if cancelErr == nil {
				counts.Count(&r.State)
			} else if err == nil && !errors.Is(cancelErr, sink.ErrNotFound) {
				err = cancelErr
			}
		}
		forEachConcurrently(maxConcurrentCancels, batch, cancel, collect)
		onCanceled(counts)
		if err = cmp.Or(err, context.Cause(ctx)); err != nil {
			return err
		}
	}
	return nil
}
