package erasure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// takeoverWait is how long the cancellation of an account's messages waits for other nodes to take
// over the WAL and the queues of an unreachable node. It covers the longer wait for a message that
// the node was sending.
const takeoverWait = 90 * time.Second

// cancelAccountMessages cancels an account's pending messages on all nodes. After an error, some
// messages may remain pending, and repeating the request cancels them.
//
// An unreachable node is no error once the others have its messages.
func (e *Eraser) cancelAccountMessages(req *admin.Request) (any, error) {
	if _, err := e.cfg.Cluster.Access.Account(req.Account); err != nil {
		return nil, err
	}
	defer e.startReportingCancelProgress(req)()

	// IDs have a resolution of one millisecond, and the current one must be included.
	q := message.Query{Account: string(req.Account), NoCallbacks: true,
		AcceptedBefore: time.Now().Add(time.Millisecond)}
	var resp CancelAccountMessagesResponse
	unreachable, err := cancelOnAllNodes(req, &resp.CancelCounts)

	ctx, cancel := context.WithTimeout(req.Context(), takeoverWait)
	defer cancel()
	for len(unreachable) > 0 {
		if e.isNothingPending(ctx, q, unreachable) {
			resp.Warning = fmt.Sprintf("Unreachable nodes: %v. Their stored and replicated "+
				"messages are canceled. They may have messages without a replica, so keep the "+
				"account suspended, and repeat the request when they are back.", unreachable)
			return resp, nil
		}
		if retry.Sleep(ctx, time.Second) != nil {
			break
		}
		unreachable, err = cancelOnAllNodes(req, &resp.CancelCounts)
	}

	if err != nil && (resp.Canceled > 0 || !errors.Is(err, errCancelNeedsStore)) {
		err = admin.PartlyDone(fmt.Sprintf("at least %d messages were canceled (%d maybe sent), "+
			"but others may be pending, so keep the account suspended and repeat the request",
			resp.Canceled, resp.MaybeSent), err)
	}
	return resp, err
}

// cancelOnAllNodes runs cancelLocalAccountMessages on every node, and adds the counts to total. If
// the only error is that nodes are unreachable, it also returns those nodes.
func cancelOnAllNodes(
	req *admin.Request, total *message.CancelCounts,
) (unreachable []uint16, _ error) {
	counts, nodeErrs := admin.CallAllNodes[message.CancelCounts](req)
	for _, n := range counts {
		total.Add(n)
	}
	for _, err := range nodeErrs {
		nodeErr, ok := errors.AsType[*admin.UnreachableNodeError](err)
		if !ok {
			return nil, err
		}
		unreachable = append(unreachable, nodeErr.Node)
	}
	slices.Sort(unreachable)
	return unreachable, errors.Join(nodeErrs...)
}

// isNothingPending waits until the other nodes' WAL replicas of the messages that match q are in
// the store, and reports whether it is certain that none of the stored messages is pending.
func (e *Eraser) isNothingPending(ctx context.Context, q message.Query, unreachable []uint16) bool {
	nodeReq := admin.NodeRequest{Route: routeAwaitCopies, Body: []message.Query{q}}
	for _, m := range e.cfg.Cluster.Members.List() {
		if slices.Contains(unreachable, m.Node) {
			continue
		}
		if _, err := admin.CallNode[any](ctx, e.cfg.Nodes, m.Node, nodeReq); err != nil {
			return false
		}
	}
	q.Limit, q.OmitContent = 1, true
	for _, q.Status = range []message.Status{message.Scheduled, message.Queued, message.Sending} {
		for hasMorePages := true; hasMorePages; hasMorePages = !q.Cursor.IsZero() {
			page, err := e.cfg.Store.List(sink.WithDurableReads(ctx), q)
			if err != nil || len(page.Records) > 0 {
				return false
			}
			q.Cursor = page.Next
		}
	}
	return true
}

var errMessagesPending = problem.New(problem.MessagesWaiting,
	"the account has pending messages: specify waiting=cancel to cancel them or waiting=send to "+
		"deliver them (`forebay account delete ID --waiting cancel`)")

// deleteAccount deletes an account. If the account has pending messages, the query parameter
// "waiting" must say whether to cancel or deliver those messages. If they are to be canceled,
// deleteAccount first suspends the account, so that no new messages arrive.
func (e *Eraser) deleteAccount(req *admin.Request) (any, error) {
	access, pendingAction, ifVersion := e.cfg.Cluster.Access, req.Query("waiting"), req.IfMatch()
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
		defer e.startReportingCancelProgress(req)()
	}

	if pendingAction != PendingActionSend {
		hasPending, nodeErrs := admin.CallAllNodes[bool](req)
		if len(nodeErrs) > 0 && pendingAction == PendingActionCancel {
			return nil, admin.PartlyDone("the account is suspended and messages may have been "+
				"canceled, but it is not deleted, so repeat the request", errors.Join(nodeErrs...))
		}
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
func (e *Eraser) prepareLocalAccountDeletion(
	ctx context.Context, q admin.NodeRequest,
) (bool, error) {
	if q.Query.Get("waiting") == PendingActionCancel {
		_, err := e.cancelLocalAccountMessages(ctx, string(q.Account))
		return false, err
	}
	return e.hasLocalPendingMessages(ctx, string(q.Account))
}

// listAccountIDsInWAL returns the IDs of an account's messages in this node's WAL, excluding
// callbacks.
func (e *Eraser) listAccountIDsInWAL(ctx context.Context, accountID string) ([]message.ID, error) {
	return e.searchWAL(ctx, accountID, func(m *message.Message) bool {
		return m.Account == accountID && !m.IsCallback
	})
}

func (e *Eraser) isPendingInWAL(id message.ID, q message.Query) bool {
	entry, err := e.cfg.WAL.LookupMessage(id)
	if err != nil {
		return false
	}
	r, err := entry.Record()
	return err == nil && r.Status.IsPending() && q.Matches(&r)
}

var errFoundPendingMessage = errors.New("found a pending message")

// hasLocalPendingMessages reports whether this node has any pending messages for the account. It
// checks the WAL before the store's delivery queues, because messages move from the WAL to the
// store. Checking in the opposite order could miss a message that moves between the two checks.
func (e *Eraser) hasLocalPendingMessages(ctx context.Context, accountID string) (bool, error) {
	ids, err := e.listAccountIDsInWAL(ctx, accountID)
	if err != nil {
		return false, err
	}
	isPending := func(id message.ID) bool { return e.isPendingInWAL(id, message.Query{}) }
	if slices.ContainsFunc(ids, isPending) {
		return true, nil
	}
	filter := sink.PendingFilter{Account: accountID}
	ctx = sink.WithDurableReads(ctx)
	err = e.cfg.Store.VisitPending(ctx, filter, func(deliveries []*sink.Delivery) error {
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
func (e *Eraser) cancelLocalAccountMessages(
	ctx context.Context, accountID string,
) (total message.CancelCounts, _ error) {
	// Without the store, the cancellation would fail only after all the work on the WAL.
	if !e.cfg.Store.Health().Up {
		return total, errCancelNeedsStore
	}
	counter := new(atomic.Int64)
	e.cancelCounters.Store(accountID, counter)
	defer e.cancelCounters.CompareAndDelete(accountID, counter)
	addCanceled := func(batch message.CancelCounts) {
		total.Add(batch)
		counter.Store(int64(total.Canceled))
	}

	ids, err := e.listAccountIDsInWAL(ctx, accountID)
	if err == nil {
		err = e.cancelInWAL(ctx, ids, message.Query{}, addCanceled)
	}
	if err == nil {
		err = e.cfg.Dispatcher.CancelAll(sink.WithDurableReads(ctx), accountID, addCanceled)
	}
	return total, err
}

// maxConcurrentCancels is how many messages are canceled in parallel. Parallel cancellations are
// faster because they share the WAL's fsyncs.
const maxConcurrentCancels = 64

// cancelInWAL cancels messages in the WAL, and calls onCanceled with the counts of messages that
// each batch has canceled. It skips messages that do not match q, are no longer pending or have
// been drained to the store in the meantime. It stops after the first batch with an error.
func (e *Eraser) cancelInWAL(
	ctx context.Context, ids []message.ID, q message.Query, onCanceled func(message.CancelCounts),
) error {
	for batch := range slices.Chunk(ids, sink.PendingBatchSize) {
		var mu sync.Mutex // guards counts
		var counts message.CancelCounts
		var cancels errgroup.Group
		cancels.SetLimit(maxConcurrentCancels)
		for _, id := range batch {
			cancels.Go(func() error {
				if !e.isPendingInWAL(id, q) {
					return nil
				}
				r, err := e.cfg.Drain.Cancel(ctx, id)
				if errors.Is(err, sink.ErrNotFound) {
					return nil
				}
				if err == nil {
					mu.Lock()
					defer mu.Unlock()
					counts.Count(&r.State)
				}
				return err
			})
		}
		err := cancels.Wait()
		onCanceled(counts)
		if err = cmp.Or(err, context.Cause(ctx)); err != nil {
			return err
		}
	}
	return nil
}
