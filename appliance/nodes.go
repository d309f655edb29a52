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

const callOperation = "operation"

// keptErrors mean the same on the node that has asked. They travel under the codes that clients get
// for them.
var keptErrors = map[problem.Code]error{
	problem.NotFound:      message.ErrNotFound,
	problem.NotCancelable: httpapi.ErrNotCancelable,
}

func (a *Appliance) answerNode(ctx context.Context, from uint16, request []byte) ([]byte, error) {
	answer, err := a.nodes.HandleCall(ctx, from, request)
	if err == nil {
		return answer, nil
	}
	for code, kept := range keptErrors {
		if errors.Is(err, kept) {
			return nil, peernet.NewError(string(code), kept.Error())
		}
	}
	return nil, peernet.NewError(string(problem.Unavailable), err.Error())
}

// callNode is Nodes.Call. A node that does not know the call is still starting.
func (a *Appliance) callNode(ctx context.Context, node uint16, request []byte) ([]byte, error) {
	answer, err := a.group.Net.Call(ctx, node, callOperation, request)
	if err == nil {
		return answer, nil
	}
	code := peernet.CodeOf(err)
	if kept := keptErrors[problem.Code(code)]; kept != nil {
		return nil, kept
	}
	if errors.Is(err, peernet.ErrUnreachable) || code == peernet.CodeUnknownRPC {
		return nil, fmt.Errorf("ask node %d: %w: %w", node, httpapi.ErrNodeUnreachable, err)
	}
	return nil, fmt.Errorf("ask node %d: %w: %w", node, message.ErrUnavailable, err)
}
