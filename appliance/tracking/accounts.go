package tracking

import (
	"context"
	"errors"
	"slices"

	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/sink"
	"forebay/wal/message"
)

// ofAccounts returns the operations on all messages of an account, or to a person. Every node has
// a share in them.
func (t *Tracker) ofAccounts() []admin.Operation {
	return []admin.Operation{{
		Route:   "POST /accounts/:account/cancel",
		Summary: "cancel all waiting messages of account :account",
		MinRole: admin.RoleOperator,
		Command: "account cancel ID",
		Handle:  t.cancelAccount,
		HandleOnNode: func(ctx context.Context, q admin.NodeRequest) (any, error) {
			return t.cancelAllHere(ctx, string(q.Account))
		},
		LongRunning: true,
	}, {
		Route: "DELETE /accounts/:account", Summary: "delete account :account",
		MinRole: admin.RoleAdmin, AllowBilling: true,
		Command:      "account delete ID",
		Handle:       t.deleteAccount,
		HandleOnNode: t.leftHere, LongRunning: true,
	}, {
		Route: "POST /erasures", Summary: "erase messages",
		MinRole: admin.RoleAdmin, LoggedFields: "account",
		Command:      "erase",
		Handle:       admin.WithBody(t.eraseAll),
		HandleOnNode: admin.NodeHandlerWithBody(t.erasePage), LongRunning: true,
	}, {
		Route: "POST /exports", Summary: "export messages with their texts",
		MinRole: admin.RoleViewer, LoggedFields: "account",
		Command:      "export",
		Handle:       admin.WithBody(t.export),
		HandleOnNode: admin.NodeHandlerWithBody(t.exportPage), LongRunning: true,
	}}
}

// cancelAccount cancels what waits, on all nodes. After an error some messages may be left.
func (t *Tracker) cancelAccount(x *admin.Request) (any, error) {
	if _, err := t.cfg.Group.Access.Account(x.Account); err != nil {
		return nil, err
	}
	counts, missed := admin.CallAllNodes[int](x)
	var answer CanceledAccount
	for _, n := range counts {
		answer.Canceled += n
	}
	return answer, errors.Join(missed...)
}

var errWaiting = problem.New(problem.MessagesWaiting,
	"messages of the account wait: say what shall become of them, "+
		"waiting=cancel or waiting=send (`forebay account delete ID --waiting cancel`)")

// deleteAccount deletes no account whose messages wait, unless it is told what becomes of them. It
// cancels them once the account is suspended, so that nothing comes after.
func (t *Tracker) deleteAccount(x *admin.Request) (any, error) {
	access, waiting, match := t.cfg.Group.Access, x.Query("waiting"), x.IfMatch()
	if _, err := access.Account(x.Account); err != nil {
		return nil, err
	}
	if !slices.Contains([]string{"", WaitingCancel, WaitingSend}, waiting) {
		return nil, errWaiting
	}
	if waiting == WaitingCancel {
		suspend := account.Changes{Suspended: new(true)}
		update := account.UpdateAccount{ID: x.Account, Changes: suspend, IfVersion: match}
		if _, err := access.UpdateAccount(x.Context(), update); err != nil {
			return nil, err
		}
		match = "" // the account has another version now
	}
	if waiting != WaitingSend {
		left, missed := admin.CallAllNodes[bool](x)
		if len(missed) > 0 {
			return nil, errors.Join(missed...)
		}
		if slices.Contains(left, true) {
			return nil, errWaiting
		}
	}
	return nil, access.DeleteAccount(x.Context(), account.DeleteAccount{ID: x.Account, IfVersion: match})
}

// leftHere cancels the account's messages on this node if the request says so. Otherwise it reports
// whether any of them wait.
func (t *Tracker) leftHere(ctx context.Context, q admin.NodeRequest) (any, error) {
	if q.Query.Get("waiting") == WaitingCancel {
		_, err := t.cancelAllHere(ctx, string(q.Account))
		return false, err
	}
	return t.waitsHere(ctx, string(q.Account))
}

// openInLog returns the messages of an account that wait in this node's log.
func (t *Tracker) openInLog(ctx context.Context, owner string) ([]message.ID, error) {
	ids, err := t.searchLog(ctx, "", owner, func(m *message.Message) bool {
		return m.Account == owner && !m.IsCallback
	})
	ended := func(id message.ID) bool {
		r, there := t.inLog(id)
		return !there || !r.Status.IsPending()
	}
	return slices.DeleteFunc(ids, ended), err
}

var errWaits = errors.New("something waits")

// waitsHere looks in the log and then in the queues of this node, as messages go that way.
func (t *Tracker) waitsHere(ctx context.Context, owner string) (bool, error) {
	ids, err := t.openInLog(ctx, owner)
	if err != nil || len(ids) > 0 {
		return len(ids) > 0, err
	}
	err = t.cfg.Store.VisitPending(ctx, owner, func(all []*sink.Delivery) error {
		if slices.ContainsFunc(all, func(d *sink.Delivery) bool { return !d.Record.IsCallback }) {
			return errWaits
		}
		return nil
	})
	if errors.Is(err, errWaits) {
		return true, nil
	}
	return false, err
}

// cancelAllHere goes the same way as waitsHere, and returns how many messages it has canceled.
func (t *Tracker) cancelAllHere(ctx context.Context, owner string) (int, error) {
	ids, err := t.openInLog(ctx, owner)
	if err != nil {
		return 0, err
	}
	inLog, err := t.cancelInLog(ctx, ids)
	if err != nil {
		return inLog, err
	}
	queued, err := t.cfg.Dispatch.CancelAll(ctx, owner)
	return inLog + queued, err
}

const cancelsAtOnce = 64 // so that they share the log's syncs

// cancelInLog cancels messages that are in the log, but not those that have been stored meanwhile.
func (t *Tracker) cancelInLog(ctx context.Context, ids []message.ID) (n int, err error) {
	cancel := func(id message.ID) (message.Record, error) { return t.cfg.Drain.Cancel(ctx, id) }
	atOnce(cancelsAtOnce, ids, cancel, func(r message.Record, miss error) {
		if miss == nil && r.Status == message.Canceled {
			n++
		} else if err == nil && !errors.Is(miss, sink.ErrNotFound) {
			err = miss
		}
	})
	return n, err
}
