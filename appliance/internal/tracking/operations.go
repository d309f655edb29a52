package tracking

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"strconv"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/access"
	"forebay/httpapi/admin"
	"forebay/sink"
	"forebay/wal/message"
)

// Operations returns the admin operations on the messages of all accounts. onResend is called
// with each message that an operator has resent.
func (t *Tracker) Operations(onResend func(*message.Message)) []admin.Operation {
	return append([]admin.Operation{{
		Route: "GET /messages", Summary: "list messages",
		MinRole: admin.RoleViewer, AllowSupportRole: true,
		ReturnsSensitiveData: true, IsCalledRepeatedly: true,
		Query:   admin.MessageListParameters,
		Command: "message list",
		Handle:  t.listMessagesForOperator,
	}, {
		Route: routeGetMessage, Summary: "show message :message",
		MinRole: admin.RoleViewer, AllowSupportRole: true,
		ReturnsSensitiveData: true, IsCalledRepeatedly: true,
		Command: "message show ID, message follow ID",
		Handle: func(req *admin.Request) (any, error) {
			return t.runActionOnRequestedMessage(req, t.Get)
		},
		HandleOnNode: adaptToNodeHandler(func(
			ctx context.Context, accountID string, id message.ID,
		) (message.Record, error) {
			// The request does not say whether the other node needs the content.
			return t.getLocalMessage(ctx, accountID, id, withContent)
		}),
	}, {
		Route: "GET /messages/:message/content", Summary: "read the content of message :message",
		MinRole: admin.RoleAdmin, ReturnsSensitiveData: true,
		Handle: t.messageContent,
	}, {
		Route: routeCancelMessage, Summary: "cancel message :message",
		MinRole:      admin.RoleOperator,
		Command:      "message cancel ID",
		Handle:       t.cancelForOperator,
		HandleOnNode: adaptToNodeHandler(t.cancelLocalMessage),
	}, {
		Route:   "GET /accounts/:account/messages/counts",
		Summary: "count the messages with a reference of account :account",
		MinRole: admin.RoleViewer, AllowSupportRole: true,
		Query:  access.Inputs{"client_ref": access.AnyRole},
		Handle: t.countCampaignForOperator,
	}, {
		Route:   "POST /accounts/:account/messages/cancel",
		Summary: "cancel the messages with a reference of account :account",
		MinRole: admin.RoleOperator,
		Query:   access.Inputs{"client_ref": access.OperatorRole | access.AdminRole},
		Handle:  t.cancelCampaignForOperator,
	}, {
		Route: "POST /messages/resend", Summary: "resend messages",
		MinRole: admin.RoleOperator, LoggedFields: "ids priority dry_run",
		Body:    access.Inputs{"ids priority dry_run": access.OperatorRole | access.AdminRole},
		Command: "message resend [ID…]",
		Handle: admin.WithJSONBody(func(req *admin.Request, body ResendRequest) (any, error) {
			return t.resendBatch(req, body, t.pairedResendHistories,
				func(_ message.ID, m *message.Message) { onResend(m) })
		}),
	}, {
		Route: "POST /messages/:message/resend", Summary: "resend message :message",
		MinRole: admin.RoleOperator, AllowSupportRole: true,
		Query:  access.Inputs{"recipients": access.AnyRole},
		Handle: func(req *admin.Request) (any, error) { return t.resendOne(req, onResend) },
	}, {
		Route:   "GET /messages/:message/suppressions",
		Summary: "list the suppressions of the recipients of message :message",
		MinRole: admin.RoleViewer, AllowSupportRole: true,
		ReturnsSensitiveData: true, IsCalledRepeatedly: true,
		Handle: t.listRecipientSuppressions,
	}, {
		Route: "GET /usage/:account", Summary: "count the messages of account :account",
		MinRole: admin.RoleViewer, AllowBillingRole: true,
		Query:   access.Inputs{"month deleted": access.AnyRole},
		Command: "usage ACCOUNT",
		Handle:  t.monthlyUsage,
	}, {
		Route:   "DELETE /accounts/:account/suppressions/*address",
		Summary: "remove an address from the suppression list of account :account",
		MinRole: admin.RoleOperator, AllowSupportRole: true,
		Query:  access.Inputs{"scope": access.AnyRole},
		Handle: t.deleteSuppression,
	}}, t.nodeToNodeOperations()...)
}

func (t *Tracker) cancelForOperator(req *admin.Request) (any, error) {
	return t.runActionOnRequestedMessage(req, func(
		ctx context.Context, accountID string, id message.ID,
	) (message.Record, error) {
		r, err := t.Cancel(ctx, accountID, id)
		if errors.Is(err, httpapi.ErrCancelPending) {
			req.ResponseStatus, err = http.StatusAccepted, nil
		}
		return r, err
	})
}

// runActionOnRequestedMessage calls action for the message whose ID is in the request's URL path.
// It converts the record that action returns to the admin API's representation.
func (t *Tracker) runActionOnRequestedMessage(
	req *admin.Request, action func(context.Context, string, message.ID) (message.Record, error),
) (any, error) {
	id, err := message.ParseID(req.Param("message"))
	if err != nil {
		return nil, message.ErrNotFound // a malformed ID cannot belong to any message
	}
	r, err := action(req.Context(), "", id)
	if err != nil {
		return nil, err
	}
	if r.ID.IsZero() { // stopped, but unreadable for now
		return httpapi.MessageIDView{ID: id}, nil
	}

	// Only a lookup can fail here without having had an effect.
	resends, err := t.FindResends(req.Context(), "", r)
	if err != nil && req.HTTP.Method == http.MethodGet {
		return nil, err
	}

	v := t.viewWithResends(req, &r, resends)
	if r.IsEvent() {
		isPartial := len(r.Deliveries) == maxEventDeliveries
		t.addSummary(req, &v, summarize(r.Deliveries, resends, isPartial))
	}
	t.addEndpointURLs(req, &v, true)
	t.addProvider(&v, &r)
	t.addFallbackMessage(req, &v, &r, nil, nil)
	t.explainBounces(req.Context(), &v, &r)
	v.Title = t.findTitles(req, r)[r.ID]
	t.addTexts(req, &v)
	return v.WithRequestedID(id), nil
}

// viewWithResends returns the view of r, with what became of its resends and whether it can have
// another.
func (t *Tracker) viewWithResends(
	req *admin.Request, r *message.Record, resends message.Resends,
) httpapi.MessageView {
	v := req.MessageView(r)
	v.AddResends(r, resends)
	if !r.Status.IsPending() {
		v.ResendRefusal = t.resendRefusal(r)
	}
	return v
}

// addProvider names the provider of r, which must not come from a list.
func (t *Tracker) addProvider(v *httpapi.MessageView, r *message.Record) {
	if !r.Channel.HasProviders() || r.Test {
		return
	}
	destination := cmp.Or(r.CurrentProvider, t.cfg.Router.Destination(&r.Message))
	v.Provider = sink.ParseRoute(destination).Provider
	v.IsProviderAssumed = r.CurrentProvider == "" && (r.Parts == nil || r.Parts.Provider == "")
}

func (t *Tracker) messageContent(req *admin.Request) (any, error) {
	id, err := message.ParseID(req.Param("message"))
	if err != nil {
		return nil, message.ErrNotFound
	}
	r, err := t.findOriginal(req.Context(), "", id, withContent)
	if err != nil {
		return nil, err
	}
	req.Log("admin: message content was read", "message", r.ID, "account", r.Account)
	return admin.NewMessageContent(&r), nil
}

func (t *Tracker) listMessagesForOperator(req *admin.Request) (any, error) {
	accountID, err := req.ResolveOptionalAccount(req.Query("account"))
	if err != nil {
		return nil, err
	}

	listPage := func(q message.Query) (message.Page, error) {
		q.Account = string(accountID)
		if q.Host != nil {
			q.Host.EndpointIDs = t.cfg.Cluster.Endpoints.IDsOnHost(q.Host)
		}

		list := func(q message.Query) (message.Page, error) {
			return t.listMessages(req.Context(), "", q)
		}
		isNationalNumber := normalizePhoneFilter(&q)
		isForTrouble := q.Outcome != "" || !q.FailedAfter.IsZero()
		if isForTrouble { // as in the status page's counts, a test key's messages are no trouble
			q.Mode = message.LiveOnly
		}
		if !isForTrouble && q.Status == 0 && q.Type == "" && q.WebhookID.IsZero() &&
			q.Host == nil && !q.OnlyCallbacks && !isNationalNumber {
			return list(q)
		}
		return skipEmptyPages(q, list)
	}

	page, err := httpapi.ListByQueryString(req.HTTP.URL.RawQuery, listPage)
	if err != nil {
		return nil, err
	}

	resends, err := t.FindResends(req.Context(), "", page.Records...)
	if err != nil {
		return nil, err
	}

	summaries := summarizeEvents(req.Context(), liveLister{t}, page.Records)
	titles := t.findTitles(req, page.Records...)
	return httpapi.NewPage(page, func(r *message.Record) httpapi.MessageView {
		v := t.viewWithResends(req, r, resends)
		v.Title = titles[r.ID]
		t.addFallbackMessage(req, &v, r, page.Records, resends)
		t.addTexts(req, &v)
		if summary, isKnown := summaries[r.ID]; isKnown {
			t.addSummary(req, &v, summary)
		}
		t.addEndpointURLs(req, &v, accountID != "")
		return v
	}), nil
}

// emptyPageSkipTimeout is how long skipEmptyPages searches before it returns an empty page.
const emptyPageSkipTimeout = 10 * time.Second

// skipEmptyPages returns the first page that has a message or is the last page. The statuses that
// most messages end in, such as "delivered", have no index, nor do event types, webhook IDs and
// hosts. A store may therefore return many empty pages before it reaches a matching message, for
// example behind a large backlog.
func skipEmptyPages(
	q message.Query, list func(message.Query) (message.Page, error),
) (message.Page, error) {
	for start := time.Now(); ; {
		page, err := list(q)
		isSkippable := len(page.Records) == 0 && !page.Next.IsZero()
		if err != nil || !isSkippable || time.Since(start) >= emptyPageSkipTimeout {
			return page, err
		}
		q.Cursor = page.Next
	}
}

// monthlyUsage returns an account's message counts for one month. The name of a deleted account can
// be reused, so several accounts may have had the same name. The query parameter deleted=N selects
// the Nth deleted account with that name, counting from 1.
func (t *Tracker) monthlyUsage(req *admin.Request) (any, error) {
	from, to, ok := httpapi.ParseMonth(req.Query("month"), time.Now())
	if !ok {
		return nil, httpapi.InvalidParameter("month", "must be a month, such as 2026-11")
	}
	accountID := req.Account
	if text := req.Query("deleted"); text != "" {
		deletedAccountOrdinal, err := strconv.Atoi(text)
		if err != nil || deletedAccountOrdinal < 1 {
			return nil, httpapi.InvalidParameter("deleted",
				"must be 1 for the first deleted account of this name, 2 for the next")
		}
		accountID = accountID.Name().ID(deletedAccountOrdinal)
	}
	q := message.UsageQuery{Account: string(accountID), From: from, To: to}
	counts, err := t.Usage(req.Context(), q)
	if err == nil && len(counts) == 0 {
		_, err = t.cfg.Cluster.Access.Account(accountID)
	}
	return httpapi.NewUsageView(accountID, from, counts), err
}
