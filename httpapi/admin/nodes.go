package admin

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"reflect"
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
	nodeCallTimeout        = 5 * time.Second  // timeout for a call to another node
	longRunningCallTimeout = 10 * time.Minute // replaces nodeCallTimeout for LongRunning operations
)

// NodeRPC lets a node call other nodes on behalf of an operator or an API client. Each call names
// an Operation, and the receiving node runs that Operation's HandleOnNode function. The calling
// node is responsible for authorization.
type NodeRPC struct {
	LocalID uint16
	Peers   Peers
	// Operations lists all operations, including those that only other nodes may call. The field
	// must be set before any RPC is sent or received.
	Operations []Operation
}

// Peers reaches the members of the cluster.
type Peers interface {
	Members() []roster.Member
	// Call sends an encoded request to another node and returns the encoded response. The other
	// node passes the request to HandleCall. If HandleCall fails with message.ErrNotFound or
	// httpapi.ErrNotCancelable, Call returns that error. Every other error matches
	// message.ErrUnavailable. If the node did not respond, the error also matches
	// httpapi.ErrNodeUnreachable.
	Call(ctx context.Context, node uint16, request []byte) ([]byte, error)
}

// UnreachableNodeError names a node that did not respond. It matches httpapi.ErrNodeUnreachable.
type UnreachableNodeError struct {
	Node uint16
	err  error
}

func (e *UnreachableNodeError) Error() string { return e.err.Error() }
func (e *UnreachableNodeError) Unwrap() error { return e.err }

// NodeRequest asks a node to run its part of an operation (Operation.HandleOnNode).
type NodeRequest struct {
	Route string `json:"route"`
	// Account is the account that the request is about. For an operator's request, the account is
	// taken from the URL path. For a public API request, it is the account of the client's API key.
	Account message.AccountID `json:"account,omitzero"`
	Params  map[string]string `json:"params,omitzero"` // path parameters by name
	Query   url.Values        `json:"query,omitzero"`
	Body    any               `json:"body,omitzero"` // decoded by NodeHandlerWithBody
}

// NewNodeRequest converts the operator's request into a request for other nodes. body may be nil.
func (req *Request) NewNodeRequest(body any) NodeRequest {
	params := map[string]string{}
	for _, p := range httprouter.ParamsFromContext(req.Context()) {
		params[p.Key] = p.Value
	}
	return NodeRequest{Route: req.op.Route, Account: req.Account, Params: params,
		Query: req.HTTP.URL.Query(), Body: body}
}

// NodeHandler runs one node's part of an operation; see Operation.HandleOnNode.
type NodeHandler struct {
	// Body and Result are the types that nodes exchange as JSON. Nodes of different releases must
	// agree on them (see package compat), so a golden test records them. Body is nil if the request
	// has no body.
	Body, Result reflect.Type

	handle func(context.Context, NodeRequest) (any, error)
}

// NewNodeHandler returns a handler for requests without a body.
func NewNodeHandler[Result any](
	handle func(context.Context, NodeRequest) (Result, error),
) *NodeHandler {
	return &NodeHandler{
		Result: reflect.TypeFor[Result](),
		handle: func(ctx context.Context, req NodeRequest) (any, error) { return handle(ctx, req) },
	}
}

// NodeHandlerWithBody returns a handler that first decodes NodeRequest.Body from JSON. The body is
// required.
func NodeHandlerWithBody[Body, Result any](
	handle func(context.Context, NodeRequest, Body) (Result, error),
) *NodeHandler {
	h := NewNodeHandler(func(ctx context.Context, nodeReq NodeRequest) (none Result, _ error) {
		var body Body
		raw, hasBody := nodeReq.Body.(*jsontext.Value)
		if !hasBody || json.Unmarshal(*raw, &body) != nil {
			return none, fmt.Errorf("decode body of %q: missing or invalid JSON", nodeReq.Route)
		}
		return handle(ctx, nodeReq, body)
	})
	h.Body = reflect.TypeFor[Body]()
	return h
}

// findNodeOperation returns the operation with the given route, or an error if there is none with a
// HandleOnNode function.
func (n *NodeRPC) findNodeOperation(route string) (*Operation, error) {
	for i := range n.Operations {
		if op := &n.Operations[i]; op.Route == route && op.HandleOnNode != nil {
			return op, nil
		}
	}
	return nil, fmt.Errorf("no node-to-node operation has the route %q", route)
}

// HandleCall serves a request that another node sent with Call, and returns the result as JSON.
func (n *NodeRPC) HandleCall(ctx context.Context, request []byte) ([]byte, error) {
	// The body stays raw JSON, because only the operation's HandleOnNode knows its type.
	nodeReq := NodeRequest{Body: new(jsontext.Value)}
	if err := json.Unmarshal(request, &nodeReq); err != nil {
		return nil, fmt.Errorf("read request: %w", err)
	}
	op, err := n.findNodeOperation(nodeReq.Route)
	if err != nil {
		return nil, err
	}
	result, err := op.HandleOnNode.handle(ctx, nodeReq)
	if err != nil {
		return nil, err
	}
	return json.Marshal(result)
}

// CallNode runs nodeReq on one node, which may be the local node. It returns message.ErrNotFound if
// the node is not a cluster member. For other errors, see Peers.Call.
func CallNode[T any](ctx context.Context, n *NodeRPC, node uint16, nodeReq NodeRequest) (T, error) {
	var result T
	isNode := func(m roster.Member) bool { return m.Node == node }
	if !slices.ContainsFunc(n.Peers.Members(), isNode) {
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
		timeout = longRunningCallTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var watcher sync.WaitGroup
	if op.LongRunning {
		watcher.Go(func() {
			n.waitUntilUnreachable(ctx, node)
			cancel()
		})
	}

	response, err := n.Peers.Call(ctx, node, request)
	cancel()
	watcher.Wait()
	if errors.Is(err, httpapi.ErrNodeUnreachable) {
		err = &UnreachableNodeError{node, err}
	}
	if err != nil {
		return result, err
	}

	if err := json.Unmarshal(response, &result); err != nil {
		return result, fmt.Errorf("decode response from node %d: %w", node, err)
	}
	return result, nil
}

// waitUntilUnreachable blocks until ctx is done, or node has been unreachable for nodeCallTimeout.
// A call to a frozen node would otherwise last for the whole longRunningCallTimeout.
func (n *NodeRPC) waitUntilUnreachable(ctx context.Context, node uint16) {
	isReachable := func(m roster.Member) bool { return m.Node == node && m.Reachable }
	for reachedAt := time.Now(); time.Since(reachedAt) < nodeCallTimeout; {
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Second):
		}
		if slices.ContainsFunc(n.Peers.Members(), isReachable) {
			reachedAt = time.Now()
		}
	}
}

// CallOtherNodes runs nodeReq concurrently on every member except the local node, and waits for all
// calls to finish. onResult is called once per node, never concurrently.
func CallOtherNodes[T any](
	ctx context.Context, n *NodeRPC, nodeReq NodeRequest, onResult func(T, error),
) {
	var mu sync.Mutex // serializes calls to onResult
	var calls sync.WaitGroup
	for _, m := range n.Peers.Members() {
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
				err = &UnreachableNodeError{m.Node, err}
			}
			mu.Lock()
			defer mu.Unlock()
			onResult(result, err)
		})
	}
	calls.Wait()
}

// CallAllNodes runs the HandleOnNode function of req's operation on every cluster member. The local
// node is always included, even after it has been removed from the cluster. T must be the type that
// HandleOnNode returns. nodeErrs has one error for each node that failed or did not respond.
func CallAllNodes[T any](req *Request) (results []T, nodeErrs []error) {
	collect := func(result T, err error) {
		if err != nil {
			nodeErrs = append(nodeErrs, err)
			return
		}
		results = append(results, result)
	}
	nodeReq := req.NewNodeRequest(nil)
	localResult, err := req.op.HandleOnNode.handle(req.Context(), nodeReq)
	if err == nil {
		collect(localResult.(T), nil)
	} else {
		nodeErrs = append(nodeErrs, err)
	}
	CallOtherNodes(req.Context(), req.Nodes, nodeReq, collect)
	return results, nodeErrs
}

// NodeErrorStrings converts the errors from CallAllNodes to strings, for use in a response such as
// ListResponse.NodeErrors.
func NodeErrorStrings(nodeErrs []error) (texts []string) {
	for _, err := range nodeErrs {
		texts = append(texts, err.Error())
	}
	return texts
}
