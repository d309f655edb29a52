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
	return slices.Concat(t.ofMessages(), t.ofAccounts(), t.ofStore(), t.ofNodes())
}

func (t *Tracker) ofMessages() []admin.Operation {
	return []admin.Operation{{
		Route: routeList, Summary: "list messages",
		MinRole: admin.RoleViewer, Sensitive: true, Polled: true,
		Command:      "message list",
		Handle:       t.listAny,
		HandleOnNode: forAccount(t.listHere),
	}, {
		Route: routeGet, Summary: "look at message :message",
		MinRole: admin.RoleViewer, Sensitive: true, Polled: true,
		Command:      "message show ID, message follow ID",
		Handle:       func(x *admin.Request) (any, error) { return viewAfter(x, t.Get) },
		HandleOnNode: forAccount(t.here),
	}, {
		Route: "GET /messages/:message/content", Summary: "read the text of message :message",
		MinRole: admin.RoleViewer, Sensitive: true,
		Handle: t.content,
	}, {
		Route: routeCancel, Summary: "cancel message :message",
		MinRole:      admin.RoleOperator,
		Command:      "message cancel ID",
		Handle:       func(x *admin.Request) (any, error) { return viewAfter(x, t.Cancel) },
		HandleOnNode: forAccount(t.cancelHere),
	}, {
		Route: "POST /messages/resend", Summary: "send messages again",
		MinRole: admin.RoleOperator, LoggedFields: "ids priority dry_run",
		Command: "message resend [ID…]",
		Handle:  admin.WithBody(t.requeueAll),
	}, {
		Route: routeUsage, Summary: "count the messages of account :account",
		MinRole:      admin.RoleViewer,
		Command:      "usage ACCOUNT",
		Handle:       t.usage,
		HandleOnNode: forAccount(t.usageHere),
	}, {
		Route:   "DELETE /accounts/:account/suppressions/*address",
		Summary: "take an address off the suppression list of account :account",
		MinRole: admin.RoleOperator,
		Handle:  t.unsuppress,
	}}
}

func (t *Tracker) ofStore() []admin.Operation {
	return []admin.Operation{{
		Route: "POST /messages/release", Summary: "release the messages of a restored store",
		MinRole: admin.RoleOperator,
		Command: "message release",
		Handle:  t.release,
	}, {
		Route: "POST /database/adopt", Summary: "take over the database of another appliance",
		MinRole: admin.RoleAdmin,
		Command: "database adopt",
		Handle:  t.takeDatabase,
	}}
}

// view returns a message as operators see it: with the causes that its account does not see.
func view(r *message.Record) any {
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

// viewAfter does something with the message that the path names, and answers with its view.
func viewAfter(
	x *admin.Request, do func(context.Context, string, message.ID) (message.Record, error),
) (any, error) {
	id, err := message.ParseID(x.Param("message"))
	if err != nil {
		return nil, message.ErrNotFound // no message has such an id
	}
	r, err := do(x.Context(), "", id)
	if err != nil {
		return nil, err
	}
	return view(&r), nil
}

func (t *Tracker) content(x *admin.Request) (any, error) {
	id, err := message.ParseID(x.Param("message"))
	if err != nil {
		return nil, message.ErrNotFound
	}
	r, err := t.Get(x.Context(), "", id)
	if err != nil {
		return nil, err
	}
	x.Log("admin: the text of a message was read", "message", r.ID, "account", r.Account)
	return contentOf(&r), nil
}

func (t *Tracker) listAny(x *admin.Request) (any, error) {
	owner, err := x.ResolveOptionalAccount(x.Query("account"))
	if err != nil {
		return nil, err
	}
	list := func(q message.Query) (message.Page, error) {
		q.Account = string(owner)
		return t.listAll(x.Context(), "", q)
	}
	more := []string{"account", "contains", "callbacks"}
	page, err := httpapi.ListByQuery(x.HTTP.URL.RawQuery, more, list)
	if err != nil {
		return nil, err
	}
	return httpapi.NewPage(page, view), nil
}

// GetResendable implements httpapi.MessageService. A delivery has the text of its event.
func (t *Tracker) GetResendable(
	ctx context.Context, owner string, id message.ID,
) (message.Record, error) {
	r, err := t.Get(ctx, owner, id)
	if err == nil && !r.EventID.IsZero() {
		var event message.Record
		event, err = t.Get(ctx, owner, r.EventID)
		r.CopyEventContent(&event.Message)
	}
	hasText := r.Body != "" || r.HTML != "" || r.Parts != nil
	if err == nil && (r.Status.IsPending() || !hasText || !r.Channel.Valid()) {
		err = httpapi.ErrNotResendable
	}
	return r, err
}

// requeue sends a message again, as one of many: once within the time for which idempotency keys
// are kept. A dry run only checks whether that can be done.
func (t *Tracker) requeue(
	ctx context.Context, id message.ID, priority message.Priority, dry bool,
) (message.Receipt, error) {
	r, err := t.GetResendable(ctx, "", id)
	if err != nil || dry {
		return message.Receipt{}, err
	}
	anew := r.NewResend(time.Now())
	anew.Priority = priority
	anew.SetResendIdempotencyKey(id)
	receipt, err := t.cfg.Log.Append(ctx, &anew)
	if err == nil && !receipt.Replayed {
		t.cfg.Requeued(&anew)
	}
	return receipt, err
}

func (t *Tracker) requeueAll(x *admin.Request, order RequeueOrder) (any, error) {
	priority, known := message.ParsePriority(cmp.Or(order.Priority, message.Low.String()))
	if !known || len(order.IDs) == 0 || len(order.IDs) > MaxRequeue {
		return nil, problem.New(problem.Invalid, fmt.Sprintf("the order is not valid: name 1 to "+
			"%d ids, and the priority critical, high, normal or low", MaxRequeue))
	}
	var answer RequeueAnswer
	defer func() { x.AddLogAttr("requeued", answer.Requeued) }() // also those before an error
	refuse := func(id message.ID, code string) {
		answer.Refused = append(answer.Refused, RequeueFailed{ID: id, Code: code})
	}
	for _, id := range order.IDs {
		receipt, err := t.requeue(x.Context(), id, priority, order.DryRun)
		switch {
		case errors.Is(err, message.ErrNotFound):
			refuse(id, "not_found")
		case errors.Is(err, httpapi.ErrNotResendable):
			refuse(id, "not_resendable")
		case errors.Is(err, message.ErrWALFull), errors.Is(err, message.ErrClosed):
			full := problem.New(problem.Unavailable,
				"the log takes nothing now; what was requeued so far is repeated harmlessly")
			return nil, fmt.Errorf("%w: %w", full, err)
		case err != nil:
			return nil, err
		case order.DryRun:
		case receipt.Replayed:
			answer.Repeated++
		default:
			answer.Requeued++
		}
	}
	answer.Matched = len(order.IDs) - len(answer.Refused)
	return answer, nil
}

// usage also counts the messages of accounts that were deleted.
func (t *Tracker) usage(x *admin.Request) (any, error) {
	from, to, ok := httpapi.ParseMonth(x.Query("month"), time.Now())
	if !ok {
		return nil, httpapi.InvalidParameter("month", "must be a month, such as 2026-11")
	}
	owner := x.Account
	if text := x.Query("deleted"); text != "" {
		nth, err := strconv.Atoi(text)
		if err != nil || nth < 1 {
			return nil, httpapi.InvalidParameter("deleted",
				"must be 1 for the first deleted account of this name, 2 for the next")
		}
		owner = owner.Name().ID(nth)
	}
	q := message.UsageQuery{Account: string(owner), From: from, To: to}
	counts, err := t.Usage(x.Context(), q)
	if err == nil && len(counts) == 0 {
		_, err = t.cfg.Group.Access.Account(owner)
	}
	return httpapi.NewUsageView(owner, from, counts), err
}

func (t *Tracker) unsuppress(x *admin.Request) (any, error) {
	address := message.NormalizeAddress(strings.TrimPrefix(x.Param("address"), "/"))
	entry := message.Suppression{Account: string(x.Account), Address: address}
	return nil, t.UpdateSuppressions(x.Context(), []message.Suppression{entry}, 0)
}

// release has the messages sent that have waited since the store was restored: those in the common
// database for all nodes. If none are held, it does nothing.
func (t *Tracker) release(x *admin.Request) (any, error) {
	if held, ok := t.cfg.Store.(*embedded.Store); ok {
		return nil, held.ResumeDelivery(x.Context())
	}
	return nil, t.cfg.Group.Database.ResumeDeliveries(x.Context())
}

func (t *Tracker) takeDatabase(x *admin.Request) (any, error) {
	database, ok := t.cfg.Store.(interface{ Adopt(context.Context) error })
	if !ok {
		return nil, problem.New(problem.Invalid, "this appliance has no database: see database.url")
	}
	ctx, cancel := context.WithTimeout(x.Context(), 20*time.Second)
	defer cancel()
	if err := database.Adopt(ctx); err != nil {
		return nil, problem.New(problem.Unavailable, "the database can't be taken: "+err.Error())
	}
	return map[string]string{"database": "adopted"}, nil
}
