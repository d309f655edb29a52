package recovery

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate"
	"forebay/sink"
	"forebay/sink/store/embedded"
	"forebay/wal/message"
)

// Review lets an operator see what a restore has undone, and which messages may be sent twice,
// before delivery resumes.
type Review struct {
	Store    sink.Store
	Cluster  *raftstate.Node
	Verifier *SequenceVerifier
}

// Operations returns the admin operations on paused messages and on conflicts.
func (rv Review) Operations() []admin.Operation {
	return slices.Concat(rv.pauseOperations(), rv.conflictOperations())
}

func (rv Review) pauseOperations() []admin.Operation {
	return []admin.Operation{{
		Route:   "GET /messages/may-repeat",
		Summary: "list the paused messages that may already have been sent",
		MinRole: admin.RoleViewer, ReturnsSensitiveData: true,
		Query:   admin.MessageListParameters,
		Command: "message list --may-repeat",
		Handle:  rv.listPossibleRepeats,
	}, {
		Route:   "POST /messages/release",
		Summary: "resume delivery of the messages in a restored store",
		MinRole: admin.RoleOperator, NeedsConfirmation: true,
		Command: "message release",
		Handle:  rv.resumeDeliveryAfterRestore,
		HandleOnNode: admin.NewNodeHandler(func(
			ctx context.Context, _ admin.NodeRequest,
		) (uint64, error) {
			result, err := rv.Verifier.Verify(ctx, time.Time{})
			return result.RecoverableFromWAL, err
		}),
		LongRunning: true,
	}}
}

// currentPause returns the zero value if delivery is not paused.
func (rv Review) currentPause(ctx context.Context) (sink.DeliveryPause, error) {
	if store, ok := rv.Store.(*embedded.Store); ok {
		since, err := store.PausedAt(ctx)
		return sink.DeliveryPause{Since: since, CoversWALs: true}, err
	}
	if state := rv.Cluster.Database.State(); state.DeliveryPaused {
		return sink.DeliveryPause{
			Since: state.PausedAt, CoversWALs: state.PauseCoversWALs, Accounts: state.PausedAccounts,
		}, nil
	}
	return sink.DeliveryPause{}, nil
}

// pendingStatuses are the statuses of the stored messages that still have to be sent.
var pendingStatuses = []message.Status{message.Queued, message.Sending, message.Scheduled}

// visitStored calls visit for each stored message that matches q, until visit returns false. It
// ignores q.Limit.
func (rv Review) visitStored(
	ctx context.Context, q message.Query, visit func(*message.Record) bool,
) error {
	// With a zero At, a query matches the stored status, so no message matches two statuses.
	q.Limit, q.OmitContent, q.At = 1000, true, time.Time{}
	for {
		page, err := rv.Store.List(ctx, q)
		if err != nil {
			return err
		}
		for i := range page.Records {
			if !visit(&page.Records[i]) {
				return nil
			}
		}
		if q.Cursor = page.Next; q.Cursor.IsZero() {
			return nil
		}
	}
}

// countPending counts the pending messages in the store that match both q and include.
func (rv Review) countPending(
	ctx context.Context, q message.Query, include func(*message.Record) bool,
) (count int, err error) {
	for _, q.Status = range pendingStatuses {
		err := rv.visitStored(ctx, q, func(r *message.Record) bool {
			if include(r) {
				count++
			}
			return true
		})
		if err != nil {
			return 0, err
		}
	}
	return count, nil
}

// listPossibleRepeats lists the messages that would be sent a second time, or for the first time,
// if delivery were resumed: the store cannot tell which. The list is empty unless delivery is
// paused.
func (rv Review) listPossibleRepeats(req *admin.Request) (any, error) {
	accountID, err := req.ResolveOptionalAccount(req.Query("account"))
	if err != nil {
		return nil, err
	}
	pause, err := rv.currentPause(req.Context())
	if err != nil {
		return nil, err
	}
	listPage := func(q message.Query) (message.Page, error) {
		q.Account = string(accountID)
		if q.Host != nil {
			q.Host.EndpointIDs = rv.Cluster.Endpoints.IDsOnHost(q.Host)
		}
		return rv.pageOfPossibleRepeats(req.Context(), pause, q)
	}
	page, err := httpapi.ListByQueryString(req.HTTP.URL.RawQuery, listPage)
	if err != nil {
		return nil, err
	}
	return httpapi.NewPage(page, req.MessageView), nil
}

func (rv Review) pageOfPossibleRepeats(
	ctx context.Context, pause sink.DeliveryPause, q message.Query,
) (page message.Page, err error) {
	wantedStatus := q.Status
	for _, q.Status = range pendingStatuses {
		if pause.Since.IsZero() || (wantedStatus != 0 && wantedStatus != q.Status) {
			continue
		}
		// Collect one message more than a page holds, to learn whether another page follows.
		maxRecords := len(page.Records) + q.Limit + 1
		err := rv.visitStored(ctx, q, func(r *message.Record) bool {
			if pause.MayHaveSent(r) {
				page.Records = append(page.Records, *r)
			}
			return len(page.Records) < maxRecords
		})
		if err != nil {
			return message.Page{}, err
		}
	}
	slices.SortFunc(page.Records, func(a, b message.Record) int { return q.CompareIDs(a.ID, b.ID) })
	if len(page.Records) > q.Limit {
		page.Records, page.Next = page.Records[:q.Limit], page.Records[q.Limit-1].ID
	}
	return page, nil
}

// resumeDeliveryAfterRestore resumes delivery of the messages that were paused when the store was
// restored from a backup. Delivery resumes on every node. The call does nothing
// if no messages are paused.
func (rv Review) resumeDeliveryAfterRestore(req *admin.Request) (any, error) {
	consequences, err := rv.describeRelease(req)
	if err == nil {
		err = req.Confirm(consequences)
	}
	if err != nil {
		return nil, err
	}
	if store, ok := rv.Store.(*embedded.Store); ok {
		return nil, store.ResumeDelivery(req.Context())
	}
	return nil, rv.Cluster.Database.ResumeDeliveries(req.Context())
}

// describeRelease says how many messages may be sent twice if delivery is resumed, and whose may be
// sent despite a stop. The result is empty if there are none.
func (rv Review) describeRelease(req *admin.Request) (string, error) {
	pause, err := rv.currentPause(req.Context())
	if err != nil || pause.Since.IsZero() {
		return "", err
	}

	// Count in the WALs first and in the store second. A message that moves to the store in the
	// meantime is then counted twice instead of being missed.
	var countInWALs uint64
	var nodeErrs []error
	if _, isEmbedded := rv.Store.(*embedded.Store); !isEmbedded { // its WAL retains no messages
		var counts []uint64
		counts, nodeErrs = admin.CallAllNodes[uint64](req)
		for _, n := range counts {
			countInWALs += n
		}
	}

	count, err := rv.countPending(req.Context(), message.Query{}, pause.MayHaveSent)
	if err != nil || (count == 0 && countInWALs == 0 && len(nodeErrs) == 0 && len(pause.Accounts) == 0) {
		return "", err
	}

	text := fmt.Sprintf("%d pending messages may already have been sent, and would then arrive "+
		"twice. `forebay message list --may-repeat` lists them.", count)
	if countInWALs > 0 {
		text += fmt.Sprintf(" Up to %d more will join that list within two minutes, when the "+
			"nodes have stored them again from their WALs.", countInWALs)
	}
	if len(nodeErrs) > 0 {
		text += fmt.Sprintf(" The WALs of %d nodes could not be checked for more (%s).",
			len(nodeErrs), strings.Join(admin.NodeErrorStrings(nodeErrs), "; "))
	}
	if len(pause.Accounts) > 0 {
		names := strings.Join(pause.Accounts, ", ")
		if pause.Accounts[0] == "" {
			names = "any account"
		}
		text += " The database lacks cancellations, opt-outs or erasures of " + names +
			". Unless they have been repeated, the messages that they had stopped are sent."
	}
	return text, nil
}
