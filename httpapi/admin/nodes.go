package admin

import (
	"context"
	"fmt"
	"net/url"
	"slices"
	"sync"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"github.com/julienschmidt/httprouter"

	"forebay/httpapi"
	"forebay/raftstate/roster"
	"forebay/wal/message"
)

const (
	askLimit  = 5 * time.Second  // how long another node gets to answer
	longLimit = 10 * time.Minute // the same for an operation that is Long
)

// Nodes is the one way in which a node asks another for what an operator or a client wants: it
// names an operation, and the other node runs its Here. The node that asks has checked who may.
type Nodes struct {
	Own     uint16
	Members func() []roster.Member
	// Call carries a request to a node, where Answer gets it, and brings the answer back. Of the
	// errors there, message.ErrNotFound and httpapi.ErrNotCancelable stay what they are. All others
	// are message.ErrUnavailable, and httpapi.ErrAway if the node does not answer.
	Call func(ctx context.Context, node uint16, request []byte) ([]byte, error)
	// Operations is the whole table. It must be set before anybody asks or answers.
	Operations []Operation
}

// NodeRequest asks a node for its share of an operation.
type NodeRequest struct {
	Route string `json:"route"`
	// Account is the one that the operator's path names, or that of the client who asks.
	Account message.AccountID `json:"account,omitzero"`
	Params  map[string]string `json:"params,omitzero"` // the parts of the path, by their names
	Query   url.Values        `json:"query,omitzero"`
	Body    any               `json:"body,omitzero"` // the other node reads it with HereWith
	From    uint16            `json:"-"`             // the node that asks; Answer sets it
}

// ForNodes returns an operator's request as it is passed on. body may be nil.
func (x *Request) ForNodes(body any) NodeRequest {
	params := map[string]string{}
	for _, p := range httprouter.ParamsFromContext(x.Context()) {
		params[p.Key] = p.Value
	}
	return NodeRequest{Route: x.op.Route, Account: x.Account, Params: params,
		Query: x.HTTP.URL.Query(), Body: body}
}

// HereWith makes the Here of an operation for which nodes send each other a body.
func HereWith[Q, A any](
	do func(context.Context, NodeRequest, Q) (A, error),
) func(context.Context, NodeRequest) (any, error) {
	return func(ctx context.Context, q NodeRequest) (any, error) {
		var body Q
		text, sent := q.Body.(*jsontext.Value)
		if !sent || json.Unmarshal(*text, &body) != nil {
			return nil, fmt.Errorf("the body of %q can't be read", q.Route)
		}
		return do(ctx, q, body)
	}
}

// shared returns the operation of a route, if nodes have a share in it.
func (n *Nodes) shared(route string) (*Operation, error) {
	for i := range n.Operations {
		if op := &n.Operations[i]; op.Route == route && op.Here != nil {
			return op, nil
		}
	}
	return nil, fmt.Errorf("nodes do not ask each other for %q", route)
}

// Answer does this node's share of what a member of the cluster asks for.
func (n *Nodes) Answer(ctx context.Context, from uint16, request []byte) ([]byte, error) {
	q := NodeRequest{From: from, Body: new(jsontext.Value)} // only Here knows the body's type
	if err := json.Unmarshal(request, &q); err != nil {
		return nil, fmt.Errorf("read request: %w", err)
	}
	op, err := n.shared(q.Route)
	if err != nil {
		return nil, err
	}
	answer, err := op.Here(ctx, q)
	if err != nil {
		return nil, err
	}
	return json.Marshal(answer)
}

// AskNode has one node, which may be this one, do its share. The errors are those of Nodes.Call,
// and message.ErrNotFound if there is no such node.
func AskNode[T any](ctx context.Context, n *Nodes, node uint16, q NodeRequest) (T, error) {
	var answer T
	if !slices.ContainsFunc(n.Members(), func(m roster.Member) bool { return m.Node == node }) {
		return answer, message.ErrNotFound
	}
	op, err := n.shared(q.Route)
	if err != nil {
		return answer, err
	}
	request, err := json.Marshal(q)
	if err != nil {
		return answer, fmt.Errorf("encode request: %w", err)
	}
	limit := askLimit
	if op.Long {
		limit = longLimit
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	text, err := n.Call(ctx, node, request)
	if err != nil {
		return answer, err
	}
	if err := json.Unmarshal(text, &answer); err != nil {
		return answer, fmt.Errorf("read answer of node %d: %w", node, err)
	}
	return answer, nil
}

// AskOthers asks all nodes but this one at once. take gets one answer after the other.
func AskOthers[T any](ctx context.Context, n *Nodes, q NodeRequest, take func(T, error)) {
	var mu sync.Mutex // held while take runs
	var calls sync.WaitGroup
	for _, m := range n.Members() {
		if m.Node == n.Own {
			continue
		}
		calls.Go(func() {
			var answer T
			var err error
			if m.Reachable {
				answer, err = AskNode[T](ctx, n, m.Node, q)
			} else {
				err = fmt.Errorf("node %d: %w", m.Node, httpapi.ErrAway)
			}
			mu.Lock()
			defer mu.Unlock()
			take(answer, err)
		})
	}
	calls.Wait()
}

// AskAll has every node do its share of an operator's request, also this one if it is no member any
// more. T is what Here returns. There is an error for each node that has given no answer.
func AskAll[T any](x *Request) (answers []T, missed []error) {
	take := func(answer T, err error) {
		if err != nil {
			missed = append(missed, err)
			return
		}
		answers = append(answers, answer)
	}
	q := x.ForNodes(nil)
	own, err := x.op.Here(x.Context(), q)
	if err == nil {
		take(own.(T), nil)
	} else {
		missed = append(missed, err)
	}
	AskOthers(x.Context(), x.Nodes, q, take)
	return answers, missed
}

// Unanswered returns what an answer says of the nodes that AskAll has missed.
func Unanswered(missed []error) (texts []string) {
	for _, err := range missed {
		texts = append(texts, err.Error())
	}
	return texts
}
