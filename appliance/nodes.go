package appliance

import (
	"context"
	"errors"
	"fmt"

	"forebay/httpapi"
	"forebay/httpapi/problem"
	"forebay/raftstate/peernet"
	"forebay/wal/message"
)

// This file carries the requests of admin.NodeRPC over the cluster's port.

const rpcOperation = "operation"

// sentinelErrorsByCode mean the same on the node that has asked. They travel under the codes that clients get
// for them.
var sentinelErrorsByCode = map[problem.Code]error{
	problem.NotFound:      message.ErrNotFound,
	problem.NotCancelable: httpapi.ErrNotCancelable,
}

func (a *Appliance) handleNodeCall(ctx context.Context, from uint16, request []byte) ([]byte, error) {
	response, err := a.nodeRPC.HandleCall(ctx, from, request)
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

// callNode is Nodes.Call. A node that does not know the call is still starting.
func (a *Appliance) callNode(ctx context.Context, node uint16, request []byte) ([]byte, error) {
	response, err := a.cluster.Net.Call(ctx, node, rpcOperation, request)
	if err == nil {
		return response, nil
	}
	code := peernet.CodeOf(err)
	if sentinel := sentinelErrorsByCode[problem.Code(code)]; sentinel != nil {
		return nil, sentinel
	}
	if errors.Is(err, peernet.ErrUnreachable) || code == peernet.CodeUnknownRPC {
		return nil, fmt.Errorf("ask node %d: %w: %w", node, httpapi.ErrNodeUnreachable, err)
	}
	return nil, fmt.Errorf("ask node %d: %w: %w", node, message.ErrUnavailable, err)
}
