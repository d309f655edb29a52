package tracking

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/sink/embedded"
	"forebay/wal/message"
)

// Operations returns what operators can do with the messages of all accounts.
func (t *Tracker) Operations() []admin.Operation {
	return slices.Concat(t.messageOperations(), t.accountOperations(), t.storeOperations(), t.internalOperations())
}

func (t *Tracker) messageOperations() []admin.Operation {
	return []admin.Operation{{
		Route: routeList, Summary: "list messages",
		MinRole: admin.RoleViewer, Sensitive: true, Polled: true,
		Command:      "message list",
		Handle:       t.listForOperator,
		HandleOnNode: accountNodeHandler(t.listLocal),
	}, {
		Route: routeGet, Summary: "look at message :message",
		MinRole: admin.RoleViewer, Sensitive: true, Polled: true,
		Command:      "message show ID, message follow ID",
		Handle:       func(req *admin.Request) (any, error) { return applyAndView(req, t.Get) },
		HandleOnNode: accountNodeHandler(t.getLocal),
	}, {
		Route: "GET /messages/:message/content", Summary: "read the text of message :message",
		MinRole: admin.RoleViewer, Sensitive: true,
		Handle: t.messageContent,
	}, {
		Route: routeCancel, Summary: "cancel message :message",
		MinRole:      admin.RoleOperator,
		Command:      "message cancel ID",
		Handle:       func(req *admin.Request) (any, error) { return applyAndView(req, t.Cancel) },
		HandleOnNode: accountNodeHandler(t.cancelLocal),
	}, {
		Route: "POST /messages/resend", Summary: "send messages again",
		MinRole: admin.RoleOperator, LoggedFields: "ids priority dry_run",
		Command: "message resend [ID…]",
		Handle:  admin.WithBody(t.resendBatch),
	}, {
		Route: routeUsage, Summary: "count the messages of account :account",
		MinRole:      admin.RoleViewer,
		Command:      "usage ACCOUNT",
		Handle:       t.monthlyUsage,
		HandleOnNode: accountNodeHandler(t.usageLocal),
	}, {
		Route:   "DELETE /accounts/:account/suppressions/*address",
		Summary: "take an address off the suppression list of account :account",
		MinRole: admin.RoleOperator,
		Handle:  t.unsuppress,
	}}
}

func (t *Tracker) storeOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "POST /messages/release", Summary: "release the messages of a restored store",
		MinRole: admin.RoleOperator,
		Command: "message release",
		Handle:  t.releaseRestoredMessages,
	}, {
		Route: "POST /database/adopt", Summary: "take over the database of another appliance",
		MinRole: admin.RoleAdmin,
		Command: "database adopt",
		Handle:  t.adoptDatabase,
	}}
}

// operatorView returns a message as operators see it: with the causes that its account does not see.
func operatorView(r *message.Record) any {
	v := httpapi.NewMessageView(r)
	v.Account = message.AccountID(r.Account).Name().String()
	v.Node, v.Seq = r.ID.Node(), r.Seq
	v.Test, v.Callback = r.Test, r.IsCallback
	for i := range v.Attempts {
		v.Attempts[i].Cause = r.Attempts[i].Cause
	}
	v.HoldCause = r.HoldCause
	if v.HoldCause == "" && r.Status == message.Sent && !v.Final {
		v.HoldCause = "The provider has taken it, and may still report what became of it."
	}
	if !v.Final {
		v.WaitingSince = message.Timestamp{Time: waitingSince(r)}
	}
	return v
}

// waitingSince returns when something was last done for a message: it was accepted, tried or sent.
func waitingSince(r *message.Record) time.Time {
	since := r.AcceptedAt()
	if n := len(r.Attempts); n > 0 {
		since = r.Attempts[n-1].At.Add(r.Attempts[n-1].Duration)
	}
	return slices.MaxFunc([]time.Time{since, r.SentAt, r.DeliveredAt}, time.Time.Compare)
}

func contentOf(r *message.Record) MessageContent {
	return MessageContent{Subject: r.Subject, Body: r.Body, HTML: r.HTML, Parts: r.Parts}
}

// applyAndView does something with the message that the path names, and answers with its view.
func applyAndView(
	req *admin.Request, action func(context.Context, string, message.ID) (message.Record, error),
) (any, error) {
	id, err := message.ParseID(req.Param("message"))
	if err != nil {
		return nil, message.ErrNotFound // no message has such an id
	}
	r, err := action(req.Context(), "", id)
	if err != nil {
		return nil, err
	}
	return operatorView(&r), nil
}

func (t *Tracker) messageContent(req *admin.Request) (any, error) {
	id, err := message.ParseID(req.Param("message"))
	if err != nil {
		return nil, message.ErrNotFound
	}
	r, err := t.Get(req.Context(), "", id)
	if err != nil {
		return nil, err
	}
	req.Log("admin: the text of a message was read", "message", r.ID, "account", r.Account)
	return contentOf(&r), nil
}

func (t *Tracker) listForOperator(req *admin.Request) (any, error) {
	accountID, err := req.ResolveOptionalAccount(req.Query("account"))
	if err != nil {
		return nil, err
	}
	list := func(q message.Query) (message.Page, error) {
		q.Account = string(accountID)
		return t.listAllNodes(req.Context(), "", q)
	}
	extraParams := []string{"account", "contains", "callbacks"}
	page, err := httpapi.ListByQuery(req.HTTP.URL.RawQuery, extraParams, list)
	if err != nil {
		return nil, err
	}
	return httpapi.NewPage(page, operatorView), nil
}

// GetResendable implements httpapi.MessageService. A delivery has the text of its event.
func (t *Tracker) GetResendable(
	ctx context.Context, accountID string, id message.ID,
) (message.Record, error) {
	r, err := t.Get(ctx, accountID, id)
	if err == nil && !r.EventID.IsZero() {
		var event message.Record
		event, err = t.Get(ctx, accountID, r.EventID)
		r.CopyEventContent(&event.Message)
	}
	hasText := r.Body != "" || r.HTML != "" || r.Parts != nil
	if err == nil && (r.Status.IsPending() || !hasText || !r.Channel.Valid()) {
		err = httpapi.ErrNotResendable
	}
	return r, err
}

// resend sends a message again, as one of many: once within the time for which idempotency keys
// are kept. A dry run only checks whether that can be done.
func (t *Tracker) resend(
	ctx context.Context, id message.ID, priority message.Priority, dryRun bool,
) (message.Receipt, error) {
	r, err := t.GetResendable(ctx, "", id)
	if err != nil || dryRun {
		return message.Receipt{}, err
	}
	resent := r.NewResend(time.Now())
	resent.Priority = priority
	resent.SetResendIdempotencyKey(id)
	receipt, err := t.cfg.WAL.Append(ctx, &resent)
	if err == nil && !receipt.Replayed {
		t.cfg.OnResend(&resent)
	}
	return receipt, err
}

func (t *Tracker) resendBatch(req *admin.Request, body ResendRequest) (any, error) {
	priority, known := message.ParsePriority(cmp.Or(body.Priority, message.Low.String()))
	if !known || len(body.IDs) == 0 || len(body.IDs) > MaxResendBatch {
		return nil, problem.New(problem.Invalid, fmt.Sprintf("the order is not valid: name 1 to "+
			"%d ids, and the priority critical, high, normal or low", MaxResendBatch))
	}
	var resp ResendResponse
	defer func() { req.AddLogAttr("requeued", resp.Resent) }() // also those before an error
	reject := func(id message.ID, code string) {
		resp.Rejected = append(resp.Rejected, ResendRejection{ID: id, Code: code})
	}
	for _, id := range body.IDs {
		receipt, err := t.resend(req.Context(), id, priority, body.DryRun)
		switch {
		case errors.Is(err, message.ErrNotFound):
			reject(id, "not_found")
		case errors.Is(err, httpapi.ErrNotResendable):
			reject(id, "not_resendable")
		case errors.Is(err, message.ErrWALFull), errors.Is(err, message.ErrClosed):
			full := problem.New(problem.Unavailable,
				"the log takes nothing now; what was requeued so far is repeated harmlessly")
			return nil, fmt.Errorf("%w: %w", full, err)
		case err != nil:
			return nil, err
		case body.DryRun:
		case receipt.Replayed:
			resp.AlreadyResent++
		default:
			resp.Resent++
		}
	}
	resp.Matched = len(body.IDs) - len(resp.Rejected)
	return resp, nil
}

// monthlyUsage also counts the messages of accounts that were deleted.
func (t *Tracker) monthlyUsage(req *admin.Request) (any, error) {
	from, to, ok := httpapi.ParseMonth(req.Query("month"), time.Now())
	if !ok {
		return nil, httpapi.InvalidParameter("month", "must be a month, such as 2026-11")
	}
	accountID := req.Account
	if text := req.Query("deleted"); text != "" {
		nth, err := strconv.Atoi(text)
		if err != nil || nth < 1 {
			return nil, httpapi.InvalidParameter("deleted",
				"must be 1 for the first deleted account of this name, 2 for the next")
		}
		accountID = accountID.Name().ID(nth)
	}
	q := message.UsageQuery{Account: string(accountID), From: from, To: to}
	counts, err := t.Usage(req.Context(), q)
	if err == nil && len(counts) == 0 {
		_, err = t.cfg.Cluster.Access.Account(accountID)
	}
	return httpapi.NewUsageView(accountID, from, counts), err
}

func (t *Tracker) unsuppress(req *admin.Request) (any, error) {
	address := message.NormalizeAddress(strings.TrimPrefix(req.Param("address"), "/"))
	entry := message.Suppression{Account: string(req.Account), Address: address}
	return nil, t.UpdateSuppressions(req.Context(), []message.Suppression{entry}, 0)
}

// releaseRestoredMessages has the messages sent that have waited since the store was restored: those in the common
// database for all nodes. If none are held, it does nothing.
func (t *Tracker) releaseRestoredMessages(req *admin.Request) (any, error) {
	if store, ok := t.cfg.Store.(*embedded.Store); ok {
		return nil, store.ResumeDelivery(req.Context())
	}
	return nil, t.cfg.Cluster.Database.ResumeDeliveries(req.Context())
}

func (t *Tracker) adoptDatabase(req *admin.Request) (any, error) {
	database, ok := t.cfg.Store.(interface{ Adopt(context.Context) error })
	if !ok {
		return nil, problem.New(problem.Invalid, "this appliance has no database: see database.url")
	}
	ctx, cancel := context.WithTimeout(req.Context(), 20*time.Second)
	defer cancel()
	if err := database.Adopt(ctx); err != nil {
		return nil, problem.New(problem.Unavailable, "the database can't be taken: "+err.Error())
	}
	return map[string]string{"database": "adopted"}, nil
}
