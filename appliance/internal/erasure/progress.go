package erasure

import (
	"context"
	"sync"
	"sync/atomic"

	"forebay/httpapi/admin"
	"forebay/sink/retry"
)

// cancelProgress says how many of an account's messages the running cancellation on one node has
// canceled so far. Nodes send it to each other.
type cancelProgress struct {
	Node uint16 `json:"node"`
	// 0 if no cancellation is running.
	Canceled int `json:"canceled"`
}

func (e *Eraser) localCancelProgress(
	_ context.Context, q admin.NodeRequest, _ struct{},
) (cancelProgress, error) {
	progress := cancelProgress{Node: e.cfg.Nodes.LocalID}
	if counter, ok := e.cancelCounters.Load(string(q.Account)); ok {
		progress.Canceled = int(counter.(*atomic.Int64).Load())
	}
	return progress, nil
}

// startReportingCancelProgress polls all nodes for the number of canceled messages of req's
// account, and reports the sum to the client. Call stop before the response is written.
func (e *Eraser) startReportingCancelProgress(req *admin.Request) (stop func()) {
	ctx, cancel := context.WithCancel(req.Context())
	// A node forgets its count when its part ends, so the highest count of each node is kept.
	canceledByNode, total := map[uint16]int{}, 0
	collect := func(p cancelProgress, err error) {
		if err == nil && p.Canceled > canceledByNode[p.Node] {
			total += p.Canceled - canceledByNode[p.Node]
			canceledByNode[p.Node] = p.Canceled
		}
	}
	var poller sync.WaitGroup
	poller.Go(func() {
		nodeReq := admin.NodeRequest{Route: routeCancelProgress, Account: req.Account,
			Body: struct{}{}}
		for retry.Sleep(ctx, admin.ProgressInterval) == nil {
			collect(e.localCancelProgress(ctx, nodeReq, struct{}{}))
			admin.CallOtherNodes(ctx, e.cfg.Nodes, nodeReq, collect)
			req.ReportProgress(admin.Progress{Action: "canceled", Count: total})
		}
	})
	return func() {
		cancel()
		poller.Wait()
	}
}
