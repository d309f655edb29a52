package appliance

import (
	"context"
	"errors"
	"fmt"

	"forebay/httpapi"
	"forebay/httpapi/problem"
	"forebay/raftstate"
	"forebay/raftstate/peernet"
	"forebay/raftstate/roster"
	"forebay/wal/message"
)

// rpcAdminOperation names the RPC that carries admin.NodeRPC calls between nodes over the cluster
// port.
const rpcAdminOperation = "admin/operation"

// sentinelErrorsByCode lists the sentinel errors that keep their identity across an RPC between
// nodes, so that the caller can test for them with errors.Is. In the RPC response, each error is
// encoded as the problem code that an API client would get for that error.
var sentinelErrorsByCode = map[problem.Code]error{
	problem.NotFound:      message.ErrNotFound,
	problem.NotCancelable: httpapi.ErrNotCancelable,
}

func (a *Appliance) handleNodeRPC(ctx context.Context, _ uint16, request []byte) ([]byte, error) {
	response, err := a.nodeRPC.HandleCall(ctx, request)
	if err == nil {
		return response, nil
	}
	for code, sentinel := range sentinelErrorsByCode {
		if errors.Is(err, sentinel) {
			return nil, peernet.NewError(string(code), sentinel.Error())
		}
	}
	return nil, peernet.NewError(string(problem.Unavailable), err.Error())
}

// adminPeers implements admin.Peers.
type adminPeers struct{ cluster *raftstate.Node }

func (p adminPeers) Members() []roster.Member { return p.cluster.Members.List() }

// Call treats a node that is still starting, and has no handler for the RPC yet, as unreachable.
func (p adminPeers) Call(ctx context.Context, node uint16, request []byte) ([]byte, error) {
	response, err := p.cluster.Net.Call(ctx, node, rpcAdminOperation, request)
	if err == nil {
		return response, nil
	}
	code := peernet.CodeOf(err)
	if sentinelErr := sentinelErrorsByCode[problem.Code(code)]; sentinelErr != nil {
		return nil, sentinelErr
	}
	if errors.Is(err, peernet.ErrUnreachable) || code == peernet.CodeUnknownRPC {
		return nil, fmt.Errorf("call node %d: %w: %w", node, httpapi.ErrNodeUnreachable, err)
	}
	return nil, fmt.Errorf("call node %d: %w: %w", node, message.ErrUnavailable, err)
}
