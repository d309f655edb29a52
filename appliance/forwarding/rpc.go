package forwarding

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/raftstate/peernet"
	"forebay/sink"
	"forebay/wal/message"
)

const (
	callInsert = "store/insert"
	callRecord = "store/record"
	callGet    = "store/get"
	callList   = "store/list"

	callLimit = 30 * time.Second // as for a call to the database

	// Why another node has not done what it was asked.
	codeDown      = "store_down"            // the database does not answer
	codeUndecided = "store_outcome_unknown" // it may have done it
	codeNotFound  = "not_found"
)

// change is what another node needs of a sink.Change.
type change struct {
	Record message.Record
	State  message.State
	Again  int64 // ns
}

// question asks for one message.
type question struct {
	Account string
	ID      message.ID
}

// Insert implements sink.Store.
func (s *Store) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	node := s.Helper()
	if node == 0 {
		ctx, end := s.untilCutOff(ctx)
		defer end()
		return s.Database.Insert(ctx, batch)
	}
	var results []sink.InsertResult
	if err := s.ask(ctx, node, callInsert, batch, &results); err != nil {
		return nil, err
	}
	if len(results) != len(batch) {
		const format = "node %d has %d results for %d messages"
		return nil, fmt.Errorf(format, node, len(results), len(batch))
	}
	stored := slices.Clone(batch)
	for i := range stored {
		stored[i].State = results[i].State
	}
	s.cfg.Stored(stored)
	return results, nil
}

// RecordChanges implements sink.Queue. The other node does not own the deliveries. So those that have to
// be sent again are due when their owner finds them.
func (s *Store) RecordChanges(ctx context.Context, changes []sink.Change) error {
	node := s.Helper()
	if node == 0 {
		ctx, end := s.untilCutOff(ctx)
		defer end()
		return s.Database.RecordChanges(ctx, changes)
	}
	packed := make([]change, len(changes))
	for i, c := range changes {
		packed[i] = change{c.Delivery.Record, c.State, int64(c.RetryDelay)}
	}
	return s.ask(ctx, node, callRecord, packed, new(struct{}))
}

// Get implements sink.Store.
func (s *Store) Get(ctx context.Context, account string, id message.ID) (
	r message.Record, err error) {
	node := s.Helper()
	if node == 0 {
		return s.Database.Get(ctx, account, id)
	}
	err = s.ask(ctx, node, callGet, question{account, id}, &r)
	return r, err
}

// List implements sink.Store.
func (s *Store) List(ctx context.Context, q message.Query) (found message.Page, err error) {
	node := s.Helper()
	if node == 0 {
		return s.Database.List(ctx, q)
	}
	err = s.ask(ctx, node, callList, q, &found)
	return found, err
}

// untilCutOff returns a context for a call to the database that ends when this node is cut off from
// it.
func (s *Store) untilCutOff(ctx context.Context) (until context.Context, end func()) {
	s.mu.Lock()
	direct := s.direct
	s.mu.Unlock()
	until, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(direct, func() { cancel(context.Cause(direct)) })
	return until, func() { stop(); cancel(nil) }
}

// ask has another node do something. Errors are those of sink.Store.
func (s *Store) ask(ctx context.Context, node uint16, call string, question, into any) error {
	body, err := json.Marshal(question)
	if err != nil {
		return fmt.Errorf("encode a question for node %d: %w", node, err)
	}
	calling, cancel := context.WithTimeout(ctx, callLimit)
	defer cancel()
	text, err := s.cfg.Net.Call(calling, node, call, body)
	code := peernet.CodeOf(err)
	switch {
	case err == nil:
		if err = json.Unmarshal(text, into); err != nil {
			err = fmt.Errorf("read the answer of node %d: %w", node, err)
		}
		return err
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case code == codeNotFound:
		return sink.ErrNotFound
	case code == codeDown, code == peernet.CodeUnknownRPC:
		return &sink.UnavailableError{Err: err}
	case code == codeUndecided, errors.Is(err, peernet.ErrUnreachable):
		return &sink.UnavailableError{Err: err, OutcomeUnknown: true}
	}
	return err
}

// answerOthers has this node do for others what they ask.
func (s *Store) answerOthers() {
	answer(s, callInsert, s.Database.Insert)
	answer(s, callList, s.Database.List)
	answer(s, callRecord, func(ctx context.Context, packed []change) (none struct{}, err error) {
		changes := make([]sink.Change, len(packed))
		for i, c := range packed {
			d := &sink.Delivery{Record: c.Record}
			changes[i] = sink.Change{Delivery: d, State: c.State, RetryDelay: time.Duration(c.Again)}
		}
		return none, s.Database.RecordChanges(ctx, changes)
	})
	answer(s, callGet, func(ctx context.Context, q question) (message.Record, error) {
		return s.Database.Get(ctx, q.Account, q.ID)
	})
}

// answer registers the function that answers a call of other nodes.
func answer[Q, A any](s *Store, call string, do func(context.Context, Q) (A, error)) {
	s.cfg.Net.Handle(call, func(ctx context.Context, _ uint16, body []byte) ([]byte, error) {
		var q Q
		if err := json.Unmarshal(body, &q); err != nil {
			return nil, fmt.Errorf("read question: %w", err)
		}
		a, err := do(ctx, q)
		down, isDown := errors.AsType[*sink.UnavailableError](err)
		switch {
		case err == nil:
			return json.Marshal(a)
		case errors.Is(err, sink.ErrNotFound):
			return nil, peernet.NewError(codeNotFound, err.Error())
		case isDown && down.OutcomeUnknown:
			return nil, peernet.NewError(codeUndecided, err.Error())
		case isDown:
			return nil, peernet.NewError(codeDown, err.Error())
		}
		return nil, err
	})
}
