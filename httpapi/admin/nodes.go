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
	nodeCallTimeout     = 5 * time.Second  // how long another node gets to answer
	longNodeCallTimeout = 10 * time.Minute // the same for an operation that is Long
)

// NodeRPC is the one way in which a node asks another for what an operator or a client wants: it
// names an operation, and the other node runs its Here. The node that asks has checked who may.
type NodeRPC struct {
	LocalID uint16
	Members func() []roster.Member
	// Call carries a request to a node, where Answer gets it, and brings the answer back. Of the
	// errors there, message.ErrNotFound and httpapi.ErrNotCancelable stay what they are. All others
	// are message.ErrUnavailable, and httpapi.ErrNodeUnreachable if the node does not answer.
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
	Body    any               `json:"body,omitzero"` // the other node reads it with NodeHandlerWithBody
	From    uint16            `json:"-"`             // the node that asks; Answer sets it
}

// NewNodeRequest returns an operator's request as it is passed on. body may be nil.
func (req *Request) NewNodeRequest(body any) NodeRequest {
	params := map[string]string{}
	for _, p := range httprouter.ParamsFromContext(req.Context()) {
		params[p.Key] = p.Value
	}
	return NodeRequest{Route: req.op.Route, Account: req.Account, Params: params,
		Query: req.HTTP.URL.Query(), Body: body}
}

// NodeHandlerWithBody makes the Here of an operation for which nodes send each other a body.
func NodeHandlerWithBody[Body, Result any](
	handle func(context.Context, NodeRequest, Body) (Result, error),
) func(context.Context, NodeRequest) (any, error) {
	return func(ctx context.Context, nodeReq NodeRequest) (any, error) {
		var body Body
		raw, hasBody := nodeReq.Body.(*jsontext.Value)
		if !hasBody || json.Unmarshal(*raw, &body) != nil {
			return nil, fmt.Errorf("the body of %q can't be read", nodeReq.Route)
		}
		return handle(ctx, nodeReq, body)
	}
}

// findNodeOperation returns the operation of a route, if nodes have a share in it.
func (n *NodeRPC) findNodeOperation(route string) (*Operation, error) {
	for i := range n.Operations {
		if op := &n.Operations[i]; op.Route == route && op.HandleOnNode != nil {
			return op, nil
		}
	}
	return nil, fmt.Errorf("nodes do not ask each other for %q", route)
}

// HandleCall does this node's share of what a member of the cluster asks for.
func (n *NodeRPC) HandleCall(ctx context.Context, from uint16, request []byte) ([]byte, error) {
	nodeReq := NodeRequest{From: from, Body: new(jsontext.Value)} // only Here knows the body's type
	if err := json.Unmarshal(request, &nodeReq); err != nil {
		return nil, fmt.Errorf("read request: %w", err)
	}
	op, err := n.findNodeOperation(nodeReq.Route)
	if err != nil {
		return nil, err
	}
	result, err := op.HandleOnNode(ctx, nodeReq)
	if err != nil {
		return nil, err
	}
	return json.Marshal(result)
}

// CallNode has one node, which may be this one, do its share. The errors are those of Nodes.Call,
// and message.ErrNotFound if there is no such node.
func CallNode[T any](ctx context.Context, n *NodeRPC, node uint16, nodeReq NodeRequest) (T, error) {
	var result T
	if !slices.ContainsFunc(n.Members(), func(m roster.Member) bool { return m.Node == node }) {
		return result, message.ErrNotFound
	}
	op, err := n.findNodeOperation(nodeReq.Route)
	if err != nil {
		return result, err
	}
	request, err := json.Marshal(nodeReq)
	if err != nil {
		return result, fmt.Errorf("encode request: %w", err)
	}
	timeout := nodeCallTimeout
	if op.LongRunning {
		timeout = longNodeCallTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	response, err := n.Call(ctx, node, request)
	if err != nil {
		return result, err
	}
	if err := json.Unmarshal(response, &result); err != nil {
		return result, fmt.Errorf("read answer of node %d: %w", node, err)
	}
	return result, nil
}

// CallOtherNodes asks all nodes but this one at once. take gets one answer after the other.
func CallOtherNodes[T any](ctx context.Context, n *NodeRPC, nodeReq NodeRequest, onResult func(T, error)) {
	var mu sync.Mutex // held while take runs
	var calls sync.WaitGroup
	for _, m := range n.Members() {
		if m.Node == n.LocalID {
			continue
		}
		calls.Go(func() {
			var result T
			var err error
			if m.Reachable {
				result, err = CallNode[T](ctx, n, m.Node, nodeReq)
			} else {
				err = fmt.Errorf("node %d: %w", m.Node, httpapi.ErrNodeUnreachable)
			}
			mu.Lock()
			defer mu.Unlock()
			onResult(result, err)
		})
	}
	calls.Wait()
}

// CallAllNodes has every node do its share of an operator's request, also this one if it is no member any
// more. T is what Here returns. There is an error for each node that has given no answer.
func CallAllNodes[T any](req *Request) (results []T, nodeErrs []error) {
	collect := func(result T, err error) {
		if err != nil {
			nodeErrs = append(nodeErrs, err)
			return
		}
		results = append(results, result)
	}
	nodeReq := req.NewNodeRequest(nil)
	localResult, err := req.op.HandleOnNode(req.Context(), nodeReq)
	if err == nil {
		collect(localResult.(T), nil)
	} else {
		nodeErrs = append(nodeErrs, err)
	}
	CallOtherNodes(req.Context(), req.Nodes, nodeReq, collect)
	return results, nodeErrs
}

// ErrorStrings returns what an answer says of the nodes that CallAllNodes has missed.
func ErrorStrings(nodeErrs []error) (texts []string) {
	for _, err := range nodeErrs {
		texts = append(texts, err.Error())
	}
	return texts
}
