package tracking

import (
	"context"
	"sync"

	"forebay/httpapi/admin"
	"forebay/wal/message"
)

// The operations for which the tracker asks other nodes, on behalf of clients, providers and
// operators alike. Without an account in the request, an operator asks.
const (
	routeGet        = "GET /messages/:message"
	routeCancel     = "POST /messages/:message/cancel"
	routeList       = "GET /messages"
	routeUsage      = "GET /usage/:account"
	routeFind       = "NODE /messages/open"
	routeSending    = "NODE /messages/sending"
	routeDeliveries = "NODE /deliveries"
	routeReports    = "NODE /reports"
	routeKeys       = "NODE /idempotency-keys"
	routeCallbacks  = "NODE /erased-callbacks"
)

// ofNodes returns the operations that are only steps of others, so that only nodes ask for them.
func (t *Tracker) ofNodes() []admin.Operation {
	return []admin.Operation{{
		Route: routeFind, Summary: "find the open messages that have a client_ref",
		HandleOnNode: forAccount(t.findHere),
	}, {
		Route: routeSending, Summary: "say which messages are being sent",
		HandleOnNode: forAccount(func(_ context.Context, _ string, q message.Query) ([]message.ID, error) {
			return t.cfg.Dispatch.InFlightIDs(&q), nil
		}),
	}, {
		Route: routeDeliveries, Summary: "list the deliveries of an event",
		HandleOnNode: forAccount(t.deliveriesHere),
	}, {
		Route: routeReports, Summary: "record what a provider reports",
		HandleOnNode: forAccount(func(ctx context.Context, _ string, list []message.Report) (any, error) {
			return nil, t.cfg.Store.ApplyReports(ctx, list)
		}),
	}, {
		Route: routeKeys, Summary: "say which idempotency keys are taken",
		HandleOnNode: admin.NodeHandlerWithBody(t.keysHere),
	}, {
		Route: routeCallbacks, Summary: "erase the callbacks of another node's messages",
		LongRunning:  true, // it waits for those that are being sent
		HandleOnNode: forAccount(t.eraseCallbacksHere),
	}}
}

// request is what forAccount reads on the other node.
func request(route, owner string, body any) admin.NodeRequest {
	return admin.NodeRequest{Route: route, Account: message.AccountID(owner), Body: body}
}

// forAccount makes the Here of an operation from a function that gets the account that asks.
func forAccount[Q, A any](
	do func(ctx context.Context, owner string, body Q) (A, error),
) func(context.Context, admin.NodeRequest) (any, error) {
	return admin.NodeHandlerWithBody(func(ctx context.Context, q admin.NodeRequest, body Q) (A, error) {
		return do(ctx, string(q.Account), body)
	})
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
