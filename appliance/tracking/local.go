package tracking

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/sink/drain"
	"forebay/wal/message"
	"forebay/wal/share"
)

// Log is this node's log. Messages that are not there are sink.ErrNotFound.
type Log interface {
	Lookup(id message.ID) (message.Entry, error)
	// Find returns the messages whose payloads match. It reads the whole log.
	Find(ctx context.Context, match func(payload []byte) bool) ([]message.ID, error)
	// Newest is the ID of the message that was accepted last; zero means none ever was.
	Newest() message.ID
	// Waiting is how many messages the store does not have yet.
	Waiting() int
	// These are the methods of wal.Log.
	Submit(m *message.Message, done func(message.Receipt))
	Append(ctx context.Context, m *message.Message) (message.Receipt, error)
	AppendBatch(ctx context.Context, ms []*message.Message, out []message.Receipt) error
	Repeat(m *message.Message) (r message.Receipt, found bool, err error)
}

// Store is where messages are once they have left the log.
type Store interface {
	sink.Store
	sink.Queue
}

// Config is what a Tracker works with. All fields are required.
type Config struct {
	Node        uint16 // this one
	Shared      bool   // all nodes have the same store
	Log         Log    // the Tracker has another one in its place, if the nodes have to ask each other: see keyedLog
	Store       Store
	Drain       *drain.Drain
	Dispatch    *dispatch.Dispatcher          // of this node's deliveries
	Group       *raftstate.Group              // by which the nodes ask each other
	Destination func(*message.Message) string // see message.Record: the store does not return it
	Requeued    func(*message.Message)        // called with each message that was accepted anew
	Backups     func() []time.Time            // when this node was backed up, as far as it knows
	AuditHere   func(ctx context.Context, node uint16, since time.Time) (admin.Audit, error)
	Logger      *slog.Logger
}

// local finds and changes what this node has in its log, in the store and in its queues.
type local struct {
	Config
	*notifier            // of messages that the store has
	searches  share.Pool // of the log
	looks     share.Pool // places for questions of accounts
}

const (
	looksAtOnce    = 8                      // questions of accounts to the store: more would delay the drain, and fill the memory
	searchesAtOnce = 2                      // one account has at most one
	looksShare     = 4                      // they take at most a quarter of the connections
	looksLimit     = 2 * time.Second        // until there is an answer
	catchUpLimit   = 500 * time.Millisecond // how long a list waits until the newest message is stored
	backlog        = 1000                   // messages with which it does not wait for that
)

// Configure says how many connections the store may have.
func (l *local) Configure(connections int) {
	l.searches.SetSize(searchesAtOnce)
	l.looks.SetSize(int64(max(1, min(looksAtOnce, connections/looksShare))))
}

// look asks the store a question of an account. Only a few are asked at a time, and the accounts take turns. If owner is
// empty, an operator asks, and does not wait.
func look[T any](ctx context.Context, l *local, owner string, ask func(context.Context) (T, error)) (answer T, err error) {
	if owner == "" {
		return ask(ctx)
	}
	ctx, cancel := context.WithTimeoutCause(ctx, looksLimit, message.ErrBusy)
	defer cancel()
	if err := l.looks.Acquire(ctx, owner, 1); err != nil {
		return answer, fmt.Errorf("wait for a place: %w", err)
	}
	defer l.looks.Release(owner, 1)
	return ask(ctx)
}

// here looks for a message in this node's log, and then in the store. In this order it can't miss one that is just being stored.
func (l *local) here(ctx context.Context, owner string, id message.ID) (r message.Record, err error) {
	waiting, inLog := l.inLog(id)
	stored := false
	if !inLog || l.Store.Health().Up { // a database that hangs would keep the client waiting
		r, err = look(ctx, l, owner, func(ctx context.Context) (message.Record, error) { return l.Store.Get(ctx, "", id) })
		stored = err == nil
	}
	if inLog && !stored {
		r, err = waiting, nil
	}
	if err == nil && owner != "" && r.Account != owner {
		return message.Record{}, message.ErrNotFound
	}
	if err != nil {
		return message.Record{}, err
	}
	if stored && r.Status.Open() {
		r.Destination = l.Destination(&r.Message)
		r.State = l.Dispatch.Present(&r)
	}
	return r, nil
}

// inLog returns a message that waits for the store, or a copy of one.
func (l *local) inLog(id message.ID) (message.Record, bool) {
	entry, err := l.Log.Lookup(id)
	if err != nil {
		return message.Record{}, false
	}
	r, err := entry.Record()
	if err == nil && (r.Status == message.Accepted || r.Status == message.Queued) {
		r.HoldReason, r.HoldCause = l.whyInLog(id)
	}
	return r, err == nil
}

// whyInLog says why the store does not have a message yet.
func (l *local) whyInLog(id message.ID) (reason, cause string) {
	switch h := l.Store.Health(); {
	case !h.Up:
		return sink.HoldStoreDown, "The store is down: " + h.Detail
	case slices.ContainsFunc(l.Drain.Refused(), func(r drain.Refused) bool { return r.ID == id }):
		return sink.HoldStoreDown, "The store refuses it; the journal says why. It is tried again after the next start."
	case id.Node() != l.Node:
		return sink.HoldNode, awayCause(id.Node())
	}
	return sink.HoldTurn, fmt.Sprintf("It is on disk, one of %d messages that wait for the store.", l.Log.Waiting())
}

func (l *local) Wait(ctx context.Context, id message.ID) (message.State, error) {
	return l.notifier.wait(ctx, id, func() (message.State, bool, error) {
		if _, err := l.Log.Lookup(id); !errors.Is(err, sink.ErrNotFound) {
			return message.State{}, false, err
		}
		r, err := l.Store.Get(ctx, "", id)
		return r.State, err == nil, err
	})
}

// notifier wakes requests that wait until their message is stored (Prefer: wait). It hears of that twice: from the store,
// with the new state, and then from the drain, when the log has dropped the message. A request that begins to wait between
// the two hears the second. One that begins later finds that the message is no longer in the log.
type notifier struct {
	mu      sync.Mutex // guards what follows
	waiting map[message.ID][]chan message.State
}

func newNotifier() *notifier { return &notifier{waiting: map[message.ID][]chan message.State{}} }

// Changed must be called with the records that the store has changed: see sink.Hooks.
func (n *notifier) Changed(records []message.Record) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := 0; i < len(records) && len(n.waiting) > 0; i++ {
		n.tellLocked(records[i].ID, records[i].State)
	}
}

// Left must be called with the entries that the log has dropped because they are stored.
func (n *notifier) Left(entries []message.Entry) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := 0; i < len(entries) && len(n.waiting) > 0; i++ {
		n.tellLocked(entries[i].ID, message.State{})
	}
}

func (n *notifier) tellLocked(id message.ID, state message.State) {
	for _, c := range n.waiting[id] {
		select {
		case c <- state:
		default: // it was woken already
		}
	}
}

// wait returns the message's state once it is stored. look returns the state if the log does not have the message any more.
func (n *notifier) wait(ctx context.Context, id message.ID, look func() (state message.State, stored bool, err error)) (message.State, error) {
	told := make(chan message.State, 1)
	n.mu.Lock()
	n.waiting[id] = append(n.waiting[id], told)
	n.mu.Unlock()
	defer n.forget(id, told)
	for {
		if state, stored, err := look(); stored || err != nil {
			return state, err
		}
		select {
		case state := <-told:
			if state.Status != 0 {
				return state, nil
			}
		case <-ctx.Done():
			return message.State{}, context.Cause(ctx)
		}
	}
}

func (n *notifier) forget(id message.ID, told chan message.State) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.waiting[id] = slices.DeleteFunc(n.waiting[id], func(c chan message.State) bool { return c == told })
	if len(n.waiting[id]) == 0 {
		delete(n.waiting, id)
	}
}

// Changed must be called with the records that the store has changed.
func (l *local) Changed(records []message.Record) {
	l.notifier.Changed(records)
	var ids []message.ID
	for i := range records {
		if !records[i].Status.Open() {
			ids = append(ids, records[i].ID)
		}
	}
	l.Dispatch.Forget(ids)
}

func (l *local) Suppress(ctx context.Context, list []message.Suppression, most int) error {
	_, err := look(ctx, l, list[0].Account, func(ctx context.Context) (struct{}, error) {
		return struct{}{}, l.Store.Suppress(ctx, list, most)
	})
	return err
}

func (l *local) Suppressions(ctx context.Context, account, from string, limit int) ([]message.Suppression, error) {
	return look(ctx, l, account, func(ctx context.Context) ([]message.Suppression, error) {
		return l.Store.Suppressions(ctx, account, from, limit)
	})
}

func (l *local) catchUp(ctx context.Context, q *message.Query) {
	if newest := l.Log.Newest(); q.Before.IsZero() && !newest.IsZero() && l.Log.Waiting() < backlog {
		// A client that lists messages right after sending one expects to see it.
		limited, cancel := context.WithTimeout(ctx, catchUpLimit)
		_, _ = l.Wait(limited, newest)
		cancel()
	}
}

// present returns the state that a record from the store has at this moment.
func (l *local) present(r *message.Record, sending []message.ID) message.State {
	if !r.Status.Open() {
		return r.State
	}
	r.Destination = l.Destination(&r.Message)
	s := l.Dispatch.Present(r)
	if s.Status == message.Queued && slices.Contains(sending, r.ID) {
		s.Status, s.HoldReason, s.NextAttemptAt = message.Sending, "", time.Time{}
	}
	return s
}

// beingSent returns the newest messages that are being sent and that the store lists as queued, at most one more than
// the limit.
func (l *local) beingSent(ctx context.Context, q message.Query, sending []message.ID) (all []message.Record, err error) {
	for _, id := range newest(sending, len(sending)) {
		r, err := l.Store.Get(ctx, "", id)
		if err != nil && !errors.Is(err, sink.ErrNotFound) {
			return nil, err
		}
		if err != nil || r.StatusAt(q.At) != message.Queued {
			continue // it was sent meanwhile, or the store lists it as being sent
		}
		r.State, r.Message = l.present(&r, sending), r.Message.Outline()
		if all = append(all, r); len(all) > q.Limit {
			break
		}
	}
	return all, nil
}

func newest(ids []message.ID, limit int) []message.ID {
	slices.SortFunc(ids, func(x, y message.ID) int { return bytes.Compare(y[:], x[:]) })
	ids = slices.Compact(ids)
	return ids[:min(len(ids), limit)]
}

type findQuestion struct {
	Owner string `json:"owner"`
	Ref   string `json:"client_ref"`
	Limit int    `json:"limit"`
}

func (l *local) findHere(ctx context.Context, q findQuestion) ([]message.ID, error) {
	ids, err := l.searchLog(ctx, q.Owner, q.Ref, func(m *message.Message) bool {
		return m.Account == q.Owner && m.ClientRef == q.Ref
	})
	if err != nil {
		return nil, err
	}
	page, err := look(ctx, l, q.Owner, func(ctx context.Context) (message.Page, error) {
		return l.Store.List(ctx, message.Query{Account: q.Owner, ClientRef: q.Ref, Limit: q.Limit, Outline: true})
	})
	if err != nil && !l.Store.Health().Up {
		return newest(ids, q.Limit), nil // what is in the log can be canceled without the store
	}
	for _, r := range page.Records {
		if r.Status.Open() {
			ids = append(ids, r.ID)
		}
	}
	return newest(ids, q.Limit), err
}

// searchLog returns the messages in the log that match. All of them contain text. The search may read the whole log, so
// accounts share a few places for it. An empty owner means an operator.
func (l *local) searchLog(ctx context.Context, owner, text string, match func(*message.Message) bool) ([]message.ID, error) {
	if err := l.searches.Acquire(ctx, owner, 1); err != nil {
		return nil, fmt.Errorf("%w: %w", message.ErrUnavailable, err)
	}
	defer l.searches.Release(owner, 1)
	part := []byte(text)
	ids, err := l.Log.Find(ctx, func(payload []byte) bool {
		if !bytes.Contains(payload, part) { // this rules out most messages
			return false
		}
		m, err := message.Decode(payload)
		return err == nil && match(&m)
	})
	if err != nil {
		return nil, fmt.Errorf("%w: %w", message.ErrUnavailable, err)
	}
	return ids, nil
}

// cancelHere cancels a message that is in this node's log or in a queue that it owns.
func (l *local) cancelHere(ctx context.Context, owner string, id message.ID) (message.Record, error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), askLimit) // goes on if the client hangs up
	defer cancel()
	for {
		r, err := l.here(ctx, owner, id) // is ErrNotFound if it is another account's
		if err != nil {
			return r, err
		}
		if !r.Status.Open() && (r.Status != message.Canceled || !r.StoredAt.IsZero()) {
			return ended(r)
		}
		r, err = l.Drain.Cancel(ctx, id)
		if errors.Is(err, sink.ErrNotFound) {
			r, err = l.Dispatch.Cancel(ctx, id)
		}
		switch {
		case errors.Is(err, sink.ErrNotFound) && ctx.Err() == nil:
			continue // it has ended, or was stored, since we looked
		case errors.Is(err, dispatch.ErrTooLate):
			return r, httpapi.ErrNotCancelable
		case err != nil:
			return r, err
		}
		return ended(r)
	}
}

// ended is the answer about a message that can't be canceled any more.
func ended(r message.Record) (message.Record, error) {
	if r.Status == message.Canceled {
		return r, nil
	}
	return r, httpapi.ErrNotCancelable
}
