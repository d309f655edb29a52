package tracking

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/sink"
	"forebay/sink/embedded"
	"forebay/wal/message"
)

// AllMessages is a Tracker for operators: see admin.Messages.
type AllMessages struct{ *Tracker }

// ForOperators returns t as operators use it. From now on, it answers other nodes about that, too.
func ForOperators(t *Tracker) AllMessages {
	all := AllMessages{t}
	answer(t.nodes, callWaiting, all.waitingHere)
	answer(t.nodes, callPage, all.pageHere)
	answer(t.nodes, callAudit, func(ctx context.Context, q auditQuestion) (admin.Audit, error) {
		return t.AuditHere(ctx, q.Node, q.Since)
	})
	return all
}

func (t AllMessages) ListAny(ctx context.Context, q message.Query) (message.Page, error) {
	return t.listAll(ctx, listQuestion{q, true})
}

// Resendable implements httpapi.Life. A delivery has the text of its event.
func (t *Tracker) Resendable(ctx context.Context, owner string, id message.ID) (message.Record, error) {
	r, err := t.Get(ctx, owner, id)
	if err == nil && !r.Event.IsZero() {
		var event message.Record
		event, err = t.Get(ctx, owner, r.Event)
		r.Carry(&event.Message)
	}
	textless := r.Body+r.HTML == "" && r.Parts == nil
	if err == nil && (r.Status.Open() || textless || !r.Channel.Valid()) {
		err = httpapi.ErrNotResendable
	}
	return r, err
}

// requeue sends a message again, as one of many: once within the time for which idempotency keys are kept. A dry run only
// checks whether that can be done.
func (t AllMessages) requeue(ctx context.Context, id message.ID, priority message.Priority, dry bool) (message.Receipt, error) {
	r, err := t.Resendable(ctx, "", id)
	if err != nil || dry {
		return message.Receipt{}, err
	}
	anew := r.Again(time.Now())
	anew.Priority = priority
	anew.OnlyOnce(id)
	receipt, err := t.Log.Append(ctx, &anew)
	if err == nil && !receipt.Replayed {
		t.Requeued(&anew)
	}
	return receipt, err
}

func (t AllMessages) Requeue(ctx context.Context, order admin.RequeueOrder) (answer admin.RequeueAnswer, err error) {
	priority, _ := message.ParsePriority(order.Priority)
	for _, id := range order.IDs {
		receipt, err := t.requeue(ctx, id, priority, order.DryRun)
		switch {
		case errors.Is(err, message.ErrNotFound):
			answer.Refused = append(answer.Refused, admin.RequeueFailed{ID: id, Code: "not_found"})
		case errors.Is(err, httpapi.ErrNotResendable):
			answer.Refused = append(answer.Refused, admin.RequeueFailed{ID: id, Code: "not_resendable"})
		case errors.Is(err, message.ErrFull), errors.Is(err, message.ErrClosed):
			full := problem.New(problem.Unavailable, "the log takes nothing now; what was requeued so far is repeated harmlessly")
			return answer, fmt.Errorf("%w: %w", full, err)
		case err != nil:
			return answer, err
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

const cancelsAtOnce = 64 // so that they share the log's syncs

type waitingQuestion struct {
	Owner  string `json:"owner"`
	Cancel bool   `json:"cancel"`
}

// Waiting says how many messages of an account were canceled, or whether any wait.
type Waiting struct {
	Canceled int  `json:"canceled"`
	Waits    bool `json:"waits"`
}

// Waiting reports whether a message of an account waits on any node, or cancels all that do. After an error some may be left.
func (t AllMessages) Waiting(ctx context.Context, owner string, cancel bool) (all Waiting, err error) {
	q := waitingQuestion{owner, cancel}
	all, err = t.waitingHere(ctx, q)
	askOthers(ctx, t.nodes, callWaiting, q, func(w Waiting, miss error) {
		all, err = Waiting{all.Canceled + w.Canceled, all.Waits || w.Waits}, errors.Join(err, miss)
	})
	return all, err
}

var errWaits = errors.New("something waits")

// waitingHere looks in the log and then in the queues of this node, as messages go that way.
func (t AllMessages) waitingHere(ctx context.Context, q waitingQuestion) (w Waiting, err error) {
	ids, err := t.searchLog(ctx, "", q.Owner, func(m *message.Message) bool { return m.Account == q.Owner && !m.Callback })
	ids = slices.DeleteFunc(ids, func(id message.ID) bool {
		r, there := t.inLog(id)
		return !there || !r.Status.Open() // canceled before
	})
	switch {
	case err != nil:
		return w, err
	case len(ids) > 0 && !q.Cancel:
		return Waiting{Waits: true}, nil
	case !q.Cancel:
		err = t.Store.Waiting(ctx, q.Owner, func(all []*sink.Delivery) error {
			if slices.ContainsFunc(all, func(d *sink.Delivery) bool { return !d.Record.Callback }) {
				return errWaits
			}
			return nil
		})
		if errors.Is(err, errWaits) {
			return Waiting{Waits: true}, nil
		}
		return w, err
	}
	if w.Canceled, err = t.cancelInLog(ctx, ids); err == nil {
		var n int
		n, err = t.Dispatch.CancelAll(ctx, q.Owner)
		w.Canceled += n
	}
	return w, err
}

// cancelInLog cancels messages that are in the log, but not those that have been stored meanwhile.
func (t AllMessages) cancelInLog(ctx context.Context, ids []message.ID) (n int, err error) {
	cancel := func(id message.ID) (message.Record, error) { return t.Drain.Cancel(ctx, id) }
	atOnce(cancelsAtOnce, ids, cancel, func(r message.Record, miss error) {
		if miss == nil && r.Status == message.Canceled {
			n++
		} else if err == nil && !errors.Is(miss, sink.ErrNotFound) {
			err = miss
		}
	})
	return n, err
}

func (t AllMessages) CancelAccount(ctx context.Context, id message.AccountID) (admin.CanceledAccount, error) {
	if _, err := t.Group.Access.Account(id); err != nil {
		return admin.CanceledAccount{}, err
	}
	done, err := t.Waiting(ctx, string(id), true)
	return admin.CanceledAccount{Canceled: done.Canceled}, err
}

// DeleteAccount cancels what waits once the account is suspended, so that nothing comes after.
func (t AllMessages) DeleteAccount(ctx context.Context, id message.AccountID, waiting, match string) error {
	if _, err := t.Group.Access.Account(id); err != nil {
		return err
	}
	switch waiting {
	case admin.WaitingSend:
	case admin.WaitingCancel:
		stop := true
		update := account.UpdateAccount{ID: id, Changes: account.Changes{Suspended: &stop}, If: match}
		if _, err := t.Group.Access.UpdateAccount(ctx, update); err != nil {
			return err
		}
		match = "" // the account has another version now
		if _, err := t.Waiting(ctx, string(id), true); err != nil {
			return err
		}
	default:
		left, err := t.Waiting(ctx, string(id), false)
		if err != nil {
			return err
		}
		if left.Waits || waiting != "" {
			return problem.New(problem.Waiting, "messages of the account wait: say what shall become of them, "+
				"waiting=cancel or waiting=send (`forebay account delete ID --waiting cancel`)")
		}
	}
	return t.Group.Access.DeleteAccount(ctx, account.DeleteAccount{ID: id, If: match})
}

const pageSize = 10 // messages, with all their texts: more may not fit one call

type pageQuestion struct {
	message.Query
	Erase bool `json:"erase"`
}

type page struct {
	Entries []message.Entry `json:"entries"`
	Next    message.ID      `json:"next"` // see message.Page
	Backups []time.Time     `json:"backups"`
}

// Each calls visit with all messages of an account, or to an address, also as a copy, on all nodes. With erase, it leaves
// nothing of them but their numbers, cancels what waits, and takes the address off all suppression lists. It returns the
// times of backups.
func (t AllMessages) Each(ctx context.Context, q message.Query, erase bool, visit func(*message.Record) error) (backups []time.Time, err error) {
	if address := message.WithoutName(q.To); address != q.To {
		// E-mails are kept under the address alone, and other messages under what was written.
		mails := q
		mails.To = address
		if _, err := t.Each(ctx, mails, erase, visit); err != nil {
			return nil, err
		}
	}
	q.Limit, q.Outline = pageSize, erase
	for _, m := range t.Group.Members.All() {
		if !erase && t.Shared && m.Node != t.Node {
			continue
		}
		for _, q.Copied = range []bool{false, true} {
			if q.Copied && q.To == "" {
				break
			}
			var p page
			for more := true; more; more = !p.Next.IsZero() {
				q.Before, p = p.Next, page{}
				if err := t.ask(ctx, m.Node, callPage, pageQuestion{q, erase}, &p); err != nil {
					return nil, err
				}
				for _, e := range p.Entries {
					r, err := e.Record()
					if err == nil {
						err = visit(&r)
					}
					if err != nil {
						return nil, err
					}
				}
			}
			if !q.Copied {
				backups = append(backups, p.Backups...)
			}
		}
	}
	return backups, nil
}

// pageHere answers for this node. Before the first page it waits until the messages in its log are stored.
func (t AllMessages) pageHere(ctx context.Context, q pageQuestion) (p page, err error) {
	if q.Before.IsZero() && t.Store.Health().Up {
		all := q.Query
		ids, err := t.searchLog(ctx, "", q.Account, func(m *message.Message) bool {
			return all.Matches(&message.Record{Message: *m})
		})
		if q.Erase && err == nil {
			_, err = t.cancelInLog(ctx, ids)
		}
		for i := 0; i < len(ids) && err == nil; i++ {
			_, err = t.Wait(ctx, ids[i])
		}
		if err != nil {
			return p, err
		}
	}
	list, err := t.Store.List(ctx, q.Query)
	for i := range list.Records {
		p.Entries = append(p.Entries, entryOf(&list.Records[i]))
	}
	if p.Next, p.Backups = list.Next, t.Backups(); err == nil && q.Erase {
		err = t.erase(ctx, list.Records)
	}
	if address := message.ListedAs(q.To); err == nil && q.Erase && address != "" && p.Next.IsZero() {
		var lists []message.Suppression
		for _, id := range t.Group.Access.AccountIDs() {
			lists = append(lists, message.Suppression{Account: string(id), Address: address})
		}
		err = t.Store.Suppress(ctx, lists, 0)
	}
	return p, err
}

func (t AllMessages) erase(ctx context.Context, all []message.Record) error {
	ids := make([]message.ID, 0, len(all))
	for i := 0; i < len(all); i++ {
		r := all[i]
		for r.Status.Open() {
			now, err := t.Cancel(ctx, "", r.ID)
			if errors.Is(err, httpapi.ErrNotCancelable) && sink.Wait(ctx, 100*time.Millisecond) == nil { // it was being sent
				now, err = t.Get(ctx, "", r.ID)
			}
			if r = now; err != nil {
				return err
			}
		}
		ids = append(ids, all[i].ID)
		if r.IsEvent() {
			deliveries, err := t.deliveries(ctx, "", &r)
			if err != nil {
				return err
			}
			all = append(all, deliveries...)
		}
		callbacks := message.Query{ClientRef: all[i].ID.String(), Limit: 100, Outline: true}
		for more := !r.Derived(); more; more = !callbacks.Before.IsZero() {
			found, err := t.Store.List(ctx, callbacks)
			if err != nil {
				return err
			}
			// Clients may have given other messages the same client_ref, and those stay.
			all = append(all, slices.DeleteFunc(found.Records, func(r message.Record) bool { return !r.Callback })...)
			callbacks.Before = found.Next
		}
	}
	return t.Store.Erase(ctx, ids)
}

type auditQuestion struct {
	Node  uint16    `json:"node"`
	Since time.Time `json:"since"`
}

// Audit has a node audit itself; 0 means this one. If that node is gone, its messages are in the common store and in
// copies on other nodes. The answer that misses the fewest messages counts.
func (t AllMessages) Audit(ctx context.Context, node uint16, since time.Time) (best admin.Audit, err error) {
	if node == 0 || node == t.Node {
		return t.AuditHere(ctx, t.Node, since)
	}
	q := auditQuestion{node, since}
	err = t.ask(ctx, node, callAudit, q, &best)
	unknown := errors.Is(err, message.ErrNotFound)
	if t.Shared && (unknown || errors.Is(err, httpapi.ErrAway)) {
		for _, m := range t.Group.Members.All() {
			if !m.Reachable {
				continue
			}
			var one admin.Audit
			if failed := t.ask(ctx, m.Node, callAudit, q, &one); err != nil || failed == nil && one.Missing < best.Missing {
				best, err = one, failed
			}
		}
	}
	if unknown && best.Accepted == 0 && (err == nil || !t.Shared) {
		err = problem.New(problem.NotFound, fmt.Sprintf("there is no node %d, and no message that it has accepted; "+
			"`forebay cluster status` lists the nodes", node))
	}
	return best, err
}

// Release has the messages sent that have waited since the store was restored: those in the common database for all nodes.
func (t AllMessages) Release(ctx context.Context) error {
	if held, ok := t.Store.(*embedded.Store); ok {
		return held.Release(ctx)
	}
	return t.Group.Database.Release(ctx)
}

// Usage also counts the messages of accounts that were deleted.
func (t AllMessages) Usage(ctx context.Context, q message.UsageQuery) ([]message.UsageCount, error) {
	counts, err := t.Tracker.Usage(ctx, q)
	if err == nil && len(counts) == 0 {
		_, err = t.Group.Access.Account(message.AccountID(q.Account))
		return nil, err
	}
	return counts, err
}

// Take has the appliance go on with a database that belongs to another one.
func (t AllMessages) Take(ctx context.Context) error {
	database, ok := t.Store.(interface{ Take(context.Context) error })
	if !ok {
		return problem.New(problem.Invalid, "this appliance has no database: see database.url")
	}
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	if err := database.Take(ctx); err != nil {
		return problem.New(problem.Unavailable, "the database can't be taken: "+err.Error())
	}
	return nil
}
