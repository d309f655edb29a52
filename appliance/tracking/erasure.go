package tracking

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// exportOrErasurePageSize is the number of messages in an exportOrErasurePage. Pages are small
// because each message includes its content, and a whole page must fit in one RPC.
const exportOrErasurePageSize = 10

// queriesForDataSubject returns the queries that find all messages to be exported or erased for a
// data subject. If the subject is an account, the queries find the messages that the account
// submitted. If the subject is an address, the queries find the messages with that address as
// recipient, CC or BCC.
func queriesForDataSubject(req *admin.Request, subject DataSubject) ([]message.Query, error) {
	accountID, err := req.ResolveOptionalAccount(subject.Account)
	if err != nil {
		return nil, err
	}
	to := message.TrimAddress(subject.To)
	if (to == "") == (accountID == "") {
		return nil, problem.New(problem.Invalid,
			"specify exactly one of `to` (a recipient's address) and `account`")
	}
	q := message.Query{To: to, Account: string(accountID), Submitted: true, Limit: exportOrErasurePageSize}
	if to == "" {
		return []message.Query{q}, nil
	}
	// Search for the address both without and with its display name. Emails are indexed by the bare
	// address, and other messages by the recipient exactly as it was submitted.
	var queries []message.Query
	for _, address := range slices.Compact([]string{message.StripDisplayName(to), to}) {
		q.To = address
		ccQuery := q
		ccQuery.MatchCCAndBCC = true
		queries = append(queries, q, ccQuery)
	}
	return queries, nil
}

// exportOrErasurePage is one page of the messages that a node has exported or erased. Nodes send
// these pages to each other.
type exportOrErasurePage struct {
	Page message.Page
	// Backups holds the times at which the node's backups were taken. It is set only on the last
	// page of an erasure.
	Backups []time.Time
}

// visitRecordsOnNode runs the queries on the given node, and calls visit for each matching message.
// It fetches the results with one call per page. The node serves each call with the HandleOnNode
// function of req's admin operation. backupTimes lists the times at which the node's backups were
// taken.
func visitRecordsOnNode(
	req *admin.Request, node uint16, queries []message.Query, visit func(*message.Record) error,
) (backupTimes []time.Time, err error) {
	for _, q := range queries {
		for hasMorePages := true; hasMorePages; hasMorePages = !q.Cursor.IsZero() {
			p, err := admin.CallNode[exportOrErasurePage](req.Context(), req.Nodes, node, req.NewNodeRequest(q))
			if err != nil {
				return nil, err
			}
			for i := range p.Page.Records {
				if err := visit(&p.Page.Records[i]); err != nil {
					return nil, err
				}
			}
			q.Cursor = p.Page.Next
			backupTimes = p.Backups
		}
	}
	return backupTimes, nil
}

// exportMessages streams all messages of a recipient or an account as NDJSON, one line for each
// message.
func (t *Tracker) exportMessages(req *admin.Request, subject DataSubject) (any, error) {
	queries, err := queriesForDataSubject(req, subject)
	if err != nil {
		return nil, err
	}
	out := jsontext.NewEncoder(req.StreamWriter("application/x-ndjson"))
	writeRecord := func(r *message.Record) error {
		line := ExportedMessage{Message: operatorMessageView(r), Content: contentOf(r)}
		return json.MarshalEncode(out, line, json.Deterministic(true))
	}
	for _, m := range t.cfg.Cluster.Members.List() {
		if t.cfg.NodesShareStore && m.Node != t.cfg.Node {
			continue
		}
		if _, err := visitRecordsOnNode(req, m.Node, queries, writeRecord); err != nil {
			return nil, err
		}
	}
	return nil, nil
}

func (t *Tracker) exportLocalMessagePage(
	ctx context.Context, _ admin.NodeRequest, q message.Query,
) (any, error) {
	ids, err := t.findMatchesInWAL(ctx, q)
	if err != nil {
		return nil, err
	}
	page, err := t.waitForStoreThenList(ctx, ids, q)
	return exportOrErasurePage{Page: page}, err
}

// findMatchesInWAL returns the IDs of the messages that match q and are still in the WAL. The
// caller waits for those messages to reach the store before it fetches the first page of results.
// For a later page, findMatchesInWAL returns nil.
func (t *Tracker) findMatchesInWAL(ctx context.Context, q message.Query) ([]message.ID, error) {
	if !q.Cursor.IsZero() {
		return nil, nil
	}
	if health := t.cfg.Store.Health(); !health.Up {
		return nil, &sink.UnavailableError{Err: errors.New(health.Detail)}
	}
	return t.searchWAL(ctx, "", q.Account, func(m *message.Message) bool {
		return q.Matches(&message.Record{Message: *m})
	})
}

// waitForStoreThenList waits until the store has the messages with the given IDs, and then runs
// the query.
func (t *Tracker) waitForStoreThenList(
	ctx context.Context, ids []message.ID, q message.Query,
) (message.Page, error) {
	for _, id := range ids {
		if _, err := t.WaitUntilStored(ctx, id); err != nil {
			return message.Page{}, err
		}
	}
	return t.cfg.Store.List(ctx, q)
}

const erasureBackupsNotice = "These backups, and any backups of the database, still contain the " +
	"messages: delete the backups, or erase the messages again after a restore. The messages " +
	"disappear from the nodes' WALs and WAL replicas within minutes."

// eraseDataSubject erases all messages of a data subject, which is a recipient or an account. Only
// the messages' sequence numbers are kept. Pending messages are canceled. If the subject is a
// recipient, the recipient's address is also removed from all suppression lists.
func (t *Tracker) eraseDataSubject(
	req *admin.Request, subject DataSubject,
) (ErasureResponse, error) {
	queries, err := queriesForDataSubject(req, subject)
	if err != nil {
		return ErasureResponse{}, err
	}
	for i := range queries {
		// The messages of an account include its callbacks and the deliveries of its events.
		queries[i].Submitted = queries[i].To != ""
	}
	resp := ErasureResponse{NextSteps: erasureBackupsNotice}
	oldestAcceptedAt := time.Now()
	count := func(r *message.Record) error {
		resp.foundAny = true
		if !r.IsAutoGenerated() {
			resp.Erased++
		}
		if r.AcceptedAt().Before(oldestAcceptedAt) {
			oldestAcceptedAt = r.AcceptedAt()
		}
		return nil
	}
	for _, m := range t.cfg.Cluster.Members.List() {
		backupTimes, err := visitRecordsOnNode(req, m.Node, queries, count)
		if err != nil {
			return ErasureResponse{}, err
		}
		resp.AffectedBackupTimes = append(resp.AffectedBackupTimes, backupTimes...)
	}
	resp.AffectedBackupTimes = slices.DeleteFunc(resp.AffectedBackupTimes, oldestAcceptedAt.After)
	return resp, nil
}

func (t *Tracker) eraseLocalMessagePage(
	ctx context.Context, _ admin.NodeRequest, q message.Query,
) (any, error) {
	q.OmitContent = true
	ids, err := t.findMatchesInWAL(ctx, q)
	if err != nil {
		return nil, err
	}
	if _, err := t.cancelInWAL(ctx, ids); err != nil {
		return nil, err
	}
	page, err := t.waitForStoreThenList(ctx, ids, q)
	if err != nil {
		return nil, err
	}
	p := exportOrErasurePage{Page: page}
	if err := t.eraseRecordsWithCopies(ctx, q, page.Records); err != nil {
		return nil, err
	}
	if !page.Next.IsZero() {
		return p, nil
	}
	p.Backups = t.cfg.BackupTimes()
	return p, t.unsuppressForAllAccounts(ctx, message.NormalizeRecipient(q.To))
}

func (t *Tracker) unsuppressForAllAccounts(ctx context.Context, address string) error {
	if address == "" {
		return nil
	}
	var removals []message.Suppression
	for _, id := range t.cfg.Cluster.Access.AccountIDs() {
		removals = append(removals, message.Suppression{Account: string(id), Address: address})
	}
	return t.cfg.Store.UpdateSuppressions(ctx, removals, 0)
}

// eraseRecords erases the given messages and all messages derived from them. Derived messages are
// status callbacks and the deliveries of an event to its endpoints.
func (t *Tracker) eraseRecords(ctx context.Context, records []message.Record) error {
	ids := make([]message.ID, 0, len(records))
	for i := 0; i < len(records); i++ { // not a range loop, because the body appends to records
		ids = append(ids, records[i].ID)
		r, err := t.cancelOrWaitUntilFinal(ctx, records[i])
		if err != nil {
			return err
		}
		if r.IsEvent() {
			deliveries, err := t.listEventDeliveries(ctx, "", &r)
			if err != nil {
				return err
			}
			records = append(records, deliveries...)
		}
		if !r.IsAutoGenerated() {
			callbacks, err := t.callbacksOf(ctx, records[i].ID)
			if err != nil {
				return err
			}
			records = append(records, callbacks...)
		}
	}
	// First erase the messages' callbacks on the other nodes, and then the messages. A callback can
	// only be found through its message. If the messages were erased first and the erasure then
	// failed, a retry could not find the callbacks.
	if err := t.eraseRemoteCallbacks(ctx, records); err != nil {
		return err
	}
	return t.cfg.Store.EraseMessages(ctx, ids)
}

// eraseRemoteCallbacks erases the status callbacks for the given messages from the other nodes'
// stores.
//
// If each node has its own store, a callback and its message can be on different nodes. That
// happens when a callback is resent: the new copy is stored on whichever node handled the resend
// request.
func (t *Tracker) eraseRemoteCallbacks(ctx context.Context, records []message.Record) (err error) {
	var ids []message.ID
	for i := range records {
		if !records[i].IsAutoGenerated() {
			ids = append(ids, records[i].ID)
		}
	}
	if t.cfg.NodesShareStore || len(ids) == 0 {
		return nil
	}
	admin.CallOtherNodes(ctx, t.cfg.Nodes, newNodeRequest(routeEraseCallbacks, "", ids),
		func(_ any, nodeErr error) { err = errors.Join(err, nodeErr) })
	return err
}

func (t *Tracker) eraseLocalCallbacks(ctx context.Context, _ string, messageIDs []message.ID) (any, error) {
	var records []message.Record
	for _, id := range messageIDs {
		callbacks, err := t.callbacksOf(ctx, id)
		if err != nil {
			return nil, err
		}
		records = append(records, callbacks...)
	}
	if len(records) == 0 {
		return nil, nil
	}
	return nil, t.eraseRecords(ctx, records)
}

// cancelOrWaitUntilFinal cancels a pending message. If the message is being sent,
// cancelOrWaitUntilFinal waits for the outcome of the attempt.
func (t *Tracker) cancelOrWaitUntilFinal(ctx context.Context, r message.Record) (message.Record, error) {
	for r.Status.IsPending() {
		currentRecord, err := t.Cancel(ctx, "", r.ID)
		if errors.Is(err, httpapi.ErrNotCancelable) {
			if err := retry.Sleep(ctx, 100*time.Millisecond); err != nil {
				return r, err
			}
			currentRecord, err = t.Get(ctx, "", r.ID)
		}
		if err != nil {
			return r, err
		}
		r = currentRecord
	}
	return r, nil
}

func (t *Tracker) callbacksOf(ctx context.Context, id message.ID) (callbacks []message.Record, _ error) {
	q := message.Query{ClientRef: id.String(), Limit: 100, OmitContent: true}
	for hasMorePages := true; hasMorePages; hasMorePages = !q.Cursor.IsZero() {
		found, err := t.cfg.Store.List(ctx, q)
		if err != nil {
			return nil, err
		}
		for _, r := range found.Records {
			// A callback's client_ref is the ID of the message that it reports on. A client may
			// have given an ordinary message the same client_ref, so check IsCallback too.
			if r.IsCallback {
				callbacks = append(callbacks, r)
			}
		}
		q.Cursor = found.Next
	}
	return callbacks, nil
}
