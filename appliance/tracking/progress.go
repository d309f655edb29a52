package tracking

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

func (t *Tracker) localCancelProgress(
	_ context.Context, accountID string, _ struct{},
) (cancelProgress, error) {
	progress := cancelProgress{Node: t.cfg.Node}
	if counter, ok := t.cancelCounters.Load(accountID); ok {
		progress.Canceled = int(counter.(*atomic.Int64).Load())
	}
	return progress, nil
}

// startReportingCancelProgress polls all nodes for the number of canceled messages of req's
// account, and reports the sum to the client. Call stop before the response is written.
func (t *Tracker) startReportingCancelProgress(req *admin.Request) (stop func()) {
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
		accountID := string(req.Account)
		for retry.Sleep(ctx, admin.ProgressInterval) == nil {
			collect(t.localCancelProgress(ctx, accountID, struct{}{}))
			nodeReq := newNodeRequest(routeCancelProgress, accountID, struct{}{})
			admin.CallOtherNodes(ctx, t.cfg.Nodes, nodeReq, collect)
			req.ReportProgress(admin.Progress{Action: "canceled", Count: total})
		}
	})
	return func() {
		cancel()
		poller.Wait()
	}
}
