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
	"forebay/sink/retry"
	"forebay/wal/message"
)

const pageSize = 10 // messages, with all their texts: more may not fit one call

// queriesFor returns the queries that find all messages of a person: those of an account, or those
// to an address and those of which it has got a copy.
func queriesFor(x *admin.Request, p Person) ([]message.Query, error) {
	owner, err := x.ResolveOptionalAccount(p.Account)
	if err != nil {
		return nil, err
	}
	to := message.TrimAddress(p.To)
	if (to == "") == (owner == "") {
		return nil, problem.New(problem.Invalid,
			"say whose messages: `to` an address, or those of an `account`")
	}
	q := message.Query{To: to, Account: string(owner), Submitted: true, Limit: pageSize}
	if to == "" {
		return []message.Query{q}, nil
	}
	// E-mails are kept under the address alone, and other messages under what was written.
	var queries []message.Query
	for _, address := range slices.Compact([]string{message.StripDisplayName(to), to}) {
		q.To = address
		copied := q
		copied.Copied = true
		queries = append(queries, q, copied)
	}
	return queries, nil
}

// personPage has some messages of a person, as one node gives them to another.
type personPage struct {
	Page    message.Page
	Backups []time.Time // of that node, with the last page of an erasure
}

// eachOf calls visit with the messages of a person that a node has, page by page. It returns the
// times of that node's backups.
func eachOf(
	x *admin.Request, node uint16, queries []message.Query, visit func(*message.Record) error,
) (backups []time.Time, err error) {
	for _, q := range queries {
		for more := true; more; more = !q.Before.IsZero() {
			p, err := admin.CallNode[personPage](x.Context(), x.Nodes, node, x.NewNodeRequest(q))
			if err != nil {
				return nil, err
			}
			for i := range p.Page.Records {
				if err := visit(&p.Page.Records[i]); err != nil {
					return nil, err
				}
			}
			q.Before = p.Page.Next
			backups = p.Backups
		}
	}
	return backups, nil
}

// export streams a copy of a person's messages, a line for each.
func (t *Tracker) export(x *admin.Request, p Person) (any, error) {
	queries, err := queriesFor(x, p)
	if err != nil {
		return nil, err
	}
	out := jsontext.NewEncoder(x.StreamWriter("application/x-ndjson"))
	write := func(r *message.Record) error {
		line := CopiedMessage{Message: view(r), Content: contentOf(r)}
		return json.MarshalEncode(out, line, json.Deterministic(true))
	}
	for _, m := range t.cfg.Group.Members.List() {
		if t.cfg.Shared && m.Node != t.cfg.Node {
			continue
		}
		if _, err := eachOf(x, m.Node, queries, write); err != nil {
			return nil, err
		}
	}
	return nil, nil
}

func (t *Tracker) exportPage(
	ctx context.Context, _ admin.NodeRequest, q message.Query,
) (any, error) {
	ids, err := t.unstored(ctx, q)
	if err != nil {
		return nil, err
	}
	list, err := t.listAfter(ctx, ids, q)
	return personPage{Page: list}, err
}

// unstored returns what a query matches in the log. That matters only before the first page.
func (t *Tracker) unstored(ctx context.Context, q message.Query) ([]message.ID, error) {
	if !q.Before.IsZero() || !t.cfg.Store.Health().Up {
		return nil, nil
	}
	return t.searchLog(ctx, "", q.Account, func(m *message.Message) bool {
		return q.Matches(&message.Record{Message: *m})
	})
}

// listAfter asks the store once it has these messages.
func (t *Tracker) listAfter(
	ctx context.Context, ids []message.ID, q message.Query,
) (message.Page, error) {
	for _, id := range ids {
		if _, err := t.WaitUntilStored(ctx, id); err != nil {
			return message.Page{}, err
		}
	}
	return t.cfg.Store.List(ctx, q)
}

const backupsStay = "These backups, and those of the database, still have the messages: delete " +
	"them, or erase the messages again after a restore. In the nodes' logs, and in their copies " +
	"on other nodes, the messages are gone within minutes."

// eraseAll leaves nothing of a person's messages but their numbers. It cancels what waits, and
// takes the address off all suppression lists.
func (t *Tracker) eraseAll(x *admin.Request, p Person) (any, error) {
	queries, err := queriesFor(x, p)
	if err != nil {
		return nil, err
	}
	answer := Erasure{Next: backupsStay}
	oldest := time.Now()
	count := func(r *message.Record) error {
		answer.Erased++
		if r.AcceptedAt().Before(oldest) {
			oldest = r.AcceptedAt()
		}
		return nil
	}
	for _, m := range t.cfg.Group.Members.List() {
		backups, err := eachOf(x, m.Node, queries, count)
		if err != nil {
			return nil, err
		}
		answer.Backups = append(answer.Backups, backups...)
	}
	answer.Backups = slices.DeleteFunc(answer.Backups, oldest.After)
	return answer, nil
}

func (t *Tracker) erasePage(
	ctx context.Context, _ admin.NodeRequest, q message.Query,
) (any, error) {
	q.Outline = true
	ids, err := t.unstored(ctx, q)
	if err != nil {
		return nil, err
	}
	if _, err := t.cancelInLog(ctx, ids); err != nil {
		return nil, err
	}
	list, err := t.listAfter(ctx, ids, q)
	if err != nil {
		return nil, err
	}
	p := personPage{Page: list}
	if err := t.erase(ctx, list.Records); err != nil {
		return nil, err
	}
	if !list.Next.IsZero() {
		return p, nil
	}
	p.Backups = t.cfg.Backups()
	return p, t.unsuppressEverywhere(ctx, message.NormalizeAddress(q.To))
}

func (t *Tracker) unsuppressEverywhere(ctx context.Context, address string) error {
	if address == "" {
		return nil
	}
	var lists []message.Suppression
	for _, id := range t.cfg.Group.Access.AccountIDs() {
		lists = append(lists, message.Suppression{Account: string(id), Address: address})
	}
	return t.cfg.Store.UpdateSuppressions(ctx, lists, 0)
}

// erase erases messages, and what was made of them: the deliveries of events, and callbacks.
func (t *Tracker) erase(ctx context.Context, all []message.Record) error {
	ids := make([]message.ID, 0, len(all))
	for i := 0; i < len(all); i++ { // all grows meanwhile
		ids = append(ids, all[i].ID)
		r, err := t.end(ctx, all[i])
		if err != nil {
			return err
		}
		if r.IsEvent() {
			deliveries, err := t.deliveries(ctx, "", &r)
			if err != nil {
				return err
			}
			all = append(all, deliveries...)
		}
		if !r.IsDerived() {
			callbacks, err := t.callbacksOf(ctx, all[i].ID)
			if err != nil {
				return err
			}
			all = append(all, callbacks...)
		}
	}
	// This comes first: once the messages are erased, a second try would not find them.
	if err := t.eraseCallbacksElsewhere(ctx, all); err != nil {
		return err
	}
	return t.cfg.Store.Erase(ctx, ids)
}

// eraseCallbacksElsewhere erases the callbacks of messages in the stores of other nodes: one that
// is requeued comes into that of the node that was asked.
func (t *Tracker) eraseCallbacksElsewhere(ctx context.Context, of []message.Record) (err error) {
	var ids []message.ID
	for i := range of {
		if !of[i].IsDerived() {
			ids = append(ids, of[i].ID)
		}
	}
	if t.cfg.Shared || len(ids) == 0 {
		return nil
	}
	admin.CallOtherNodes(ctx, t.cfg.Nodes, request(routeCallbacks, "", ids),
		func(_ any, miss error) { err = errors.Join(err, miss) })
	return err
}

func (t *Tracker) eraseCallbacksHere(ctx context.Context, _ string, of []message.ID) (any, error) {
	var all []message.Record
	for _, id := range of {
		callbacks, err := t.callbacksOf(ctx, id)
		if err != nil {
			return nil, err
		}
		all = append(all, callbacks...)
	}
	if len(all) == 0 {
		return nil, nil
	}
	return nil, t.erase(ctx, all)
}

// end cancels a message that is open. While it is being sent, end waits for the outcome.
func (t *Tracker) end(ctx context.Context, r message.Record) (message.Record, error) {
	for r.Status.IsPending() {
		now, err := t.Cancel(ctx, "", r.ID)
		if errors.Is(err, httpapi.ErrNotCancelable) {
			if err := retry.Wait(ctx, 100*time.Millisecond); err != nil {
				return r, err
			}
			now, err = t.Get(ctx, "", r.ID)
		}
		if err != nil {
			return r, err
		}
		r = now
	}
	return r, nil
}

func (t *Tracker) callbacksOf(ctx context.Context, id message.ID) (all []message.Record, _ error) {
	q := message.Query{ClientRef: id.String(), Limit: 100, Outline: true}
	for more := true; more; more = !q.Before.IsZero() {
		found, err := t.cfg.Store.List(ctx, q)
		if err != nil {
			return nil, err
		}
		for _, r := range found.Records {
			if r.IsCallback { // clients may have given other messages the same client_ref
				all = append(all, r)
			}
		}
		q.Before = found.Next
	}
	return all, nil
}
