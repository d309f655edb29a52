package tracking

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate"
	"forebay/raftstate/peernet"
	"forebay/wal/message"
)

// callOperation asks for a node's share of what an operator wants: see admin.Operation.
const callOperation = "operation"

// What nodes ask each other on behalf of clients and providers. Operators who look for messages use
// the same calls, without an owner.
const (
	callGet        = "message/get"
	callCancel     = "message/cancel"
	callFind       = "message/find"       // by client_ref
	callList       = "message/list"       // a page of what a node's own store has
	callUsage      = "message/usage"      // how many messages of an account that has
	callDeliveries = "message/deliveries" // of an event
	callSending    = "message/sending"    // what is being sent at this moment
	callReports    = "message/reports"    // providers' reports, to be recorded
)

const (
	// askLimit is how long another node gets to answer.
	askLimit = 5 * time.Second
	// workLimit is how long it gets if it may have to go through many messages.
	workLimit = 10 * time.Minute

	// Why a node does not do what another asks.
	codeNoMessage   = "no_message"
	codeTooLate     = "too_late"
	codeUnavailable = "unavailable"
)

type question struct {
	ID    message.ID `json:"id"`
	Owner string     `json:"owner"` // the account that asks; empty means an operator
}

// nodes are those of the group, which ask each other.
type nodes struct {
	own     uint16 // this one
	members *raftstate.Members
	net     *peernet.Net
}

// answer registers the function that answers a call of other nodes.
func answer[Q, A any](n nodes, call string, do func(context.Context, Q) (A, error)) {
	n.net.Handle(call, func(ctx context.Context, _ uint16, body []byte) ([]byte, error) {
		var q Q
		if err := json.Unmarshal(body, &q); err != nil {
			return nil, fmt.Errorf("read question: %w", err)
		}
		a, err := do(ctx, q)
		switch {
		case errors.Is(err, message.ErrNotFound):
			return nil, &peernet.Error{Code: codeNoMessage, Detail: "there is no such message"}
		case errors.Is(err, httpapi.ErrNotCancelable):
			return nil, &peernet.Error{Code: codeTooLate, Detail: "it is too late to cancel it"}
		case err != nil:
			return nil, &peernet.Error{Code: codeUnavailable, Detail: err.Error()}
		}
		return json.Marshal(a)
	})
}

// found is a message in the log's encodings, and what they don't have.
type found struct {
	Entry     message.Entry `json:"entry"`
	Hold      *message.Hold `json:"hold,omitzero"`
	HoldCause string        `json:"hold_cause,omitzero"`
}

// aboutOne adapts do, which returns one message of this node, to answer.
func aboutOne(
	do func(ctx context.Context, owner string, id message.ID) (message.Record, error),
) func(context.Context, question) (found, error) {
	return func(ctx context.Context, q question) (found, error) {
		r, err := do(ctx, q.Owner, q.ID)
		return found{entryOf(&r), r.Hold, r.HoldCause}, err
	}
}

func entryOf(r *message.Record) message.Entry {
	return message.Entry{ID: r.ID, Seq: r.Seq, Accepted: r.Accepted, Payload: r.Message.Append(nil),
		Progress: r.State.Append(nil)}
}

// page is some messages, as one node gives them to another.
type page struct {
	Entries []message.Entry `json:"entries"`
	Next    message.ID      `json:"next"`    // see message.Page
	Backups []time.Time     `json:"backups"` // of that node, with the last page of an erasure
}

func pageOf(list message.Page) page {
	p := page{Next: list.Next}
	for i := range list.Records {
		p.Entries = append(p.Entries, entryOf(&list.Records[i]))
	}
	return p
}

func (p page) records() ([]message.Record, error) {
	var all []message.Record
	for _, e := range p.Entries {
		r, err := e.Record()
		if err != nil {
			return nil, err
		}
		all = append(all, r)
	}
	return all, nil
}

// ask calls another node. The error is ErrNotFound if there is no such node or message,
// ErrNotCancelable, ErrAway if the node does not answer, or ErrUnavailable.
func (n nodes) ask(ctx context.Context, node uint16, call string, question, into any) error {
	isIt := func(m raftstate.Member) bool { return m.Node == node }
	if !slices.ContainsFunc(n.members.All(), isIt) {
		return message.ErrNotFound
	}
	body, err := json.Marshal(question)
	if err != nil {
		return fmt.Errorf("encode question: %w", err)
	}
	limit := askLimit
	if q, ok := question.(admin.NodeRequest); ok && q.Long {
		limit = workLimit
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	text, err := n.net.Call(ctx, node, call, body)
	switch code := peernet.CodeOf(err); {
	case err == nil:
		if err := json.Unmarshal(text, into); err != nil {
			return fmt.Errorf("read answer of node %d: %w", node, err)
		}
		return nil
	case code == codeNoMessage:
		return message.ErrNotFound
	case code == codeTooLate:
		return httpapi.ErrNotCancelable
	case errors.Is(err, peernet.ErrUnreachable), code == peernet.CodeUnknownCall:
		return fmt.Errorf("ask node %d: %w: %w", node, httpapi.ErrAway, err)
	}
	return fmt.Errorf("ask node %d: %w: %w", node, message.ErrUnavailable, err)
}

// AnswerOperations has do answer the requests of operators that other nodes pass on.
func (t *Tracker) AnswerOperations(
	do func(context.Context, admin.NodeRequest) (jsontext.Value, error),
) {
	answer(t.nodes, callOperation, do)
}

// AskNode implements admin.Nodes. Its errors are those of ask.
func (t *Tracker) AskNode(
	ctx context.Context, node uint16, q admin.NodeRequest,
) (text jsontext.Value, err error) {
	err = t.nodes.ask(ctx, node, callOperation, q, &text)
	return text, err
}

// AskOthers implements admin.Nodes.
func (t *Tracker) AskOthers(
	ctx context.Context, q admin.NodeRequest, take func(jsontext.Value, error),
) {
	askOthers(ctx, t.nodes, callOperation, q, take)
}

// askOthers asks all other nodes at once. take gets one answer after the other.
func askOthers[A any](
	ctx context.Context, n nodes, call string, question any, take func(A, error),
) {
	isOwn := func(m raftstate.Member) bool { return m.Node == n.own }
	others := slices.DeleteFunc(slices.Clone(n.members.All()), isOwn)
	atOnce(len(others), others, func(m raftstate.Member) (a A, err error) {
		if !m.Reachable {
			return a, fmt.Errorf("node %d: %w", m.Node, httpapi.ErrAway)
		}
		err = n.ask(ctx, m.Node, call, question, &a)
		return a, err
	}, take)
}

// atOnce calls do for each item, up to most at a time. take gets one answer after the other.
func atOnce[T, A any](most int, items []T, do func(T) (A, error), take func(A, error)) {
	var (
		mu     sync.Mutex // held while take runs
		calls  sync.WaitGroup
		places = make(chan struct{}, most)
	)
	for _, item := range items {
		places <- struct{}{}
		calls.Go(func() {
			a, err := do(item)
			<-places
			mu.Lock()
			defer mu.Unlock()
			take(a, err)
		})
	}
	calls.Wait()
}
