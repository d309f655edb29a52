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
	routeGet             = "GET /messages/:message"
	routeCancel          = "POST /messages/:message/cancel"
	routeList            = "GET /messages"
	routeUsage           = "GET /usage/:account"
	routeFindPending     = "NODE /messages/open"
	routeInFlight        = "NODE /messages/sending"
	routeDeliveries      = "NODE /deliveries"
	routeReports         = "NODE /reports"
	routeIdempotencyKeys = "NODE /idempotency-keys"
	routeEraseCallbacks  = "NODE /erased-callbacks"
)

// internalOperations returns the operations that are only steps of others, so that only nodes ask for them.
func (t *Tracker) internalOperations() []admin.Operation {
	return []admin.Operation{{
		Route: routeFindPending, Summary: "find the open messages that have a client_ref",
		HandleOnNode: accountNodeHandler(t.findPendingLocal),
	}, {
		Route: routeInFlight, Summary: "say which messages are being sent",
		HandleOnNode: accountNodeHandler(func(_ context.Context, _ string, q message.Query) ([]message.ID, error) {
			return t.cfg.Dispatcher.InFlightIDs(&q), nil
		}),
	}, {
		Route: routeDeliveries, Summary: "list the deliveries of an event",
		HandleOnNode: accountNodeHandler(t.eventDeliveriesLocal),
	}, {
		Route: routeReports, Summary: "record what a provider reports",
		HandleOnNode: accountNodeHandler(func(ctx context.Context, _ string, list []message.Report) (any, error) {
			return nil, t.cfg.Store.ApplyReports(ctx, list)
		}),
	}, {
		Route: routeIdempotencyKeys, Summary: "say which idempotency keys are taken",
		HandleOnNode: admin.NodeHandlerWithBody(t.lookupKeysLocal),
	}, {
		Route: routeEraseCallbacks, Summary: "erase the callbacks of another node's messages",
		LongRunning:  true, // it waits for those that are being sent
		HandleOnNode: accountNodeHandler(t.eraseCallbacksLocal),
	}}
}

// newNodeRequest is what forAccount reads on the other node.
func newNodeRequest(route, accountID string, body any) admin.NodeRequest {
	return admin.NodeRequest{Route: route, Account: message.AccountID(accountID), Body: body}
}

// accountNodeHandler makes the Here of an operation from a function that gets the account that asks.
func accountNodeHandler[Q, A any](
	handle func(ctx context.Context, accountID string, body Q) (A, error),
) func(context.Context, admin.NodeRequest) (any, error) {
	return admin.NodeHandlerWithBody(func(ctx context.Context, q admin.NodeRequest, body Q) (A, error) {
		return handle(ctx, string(q.Account), body)
	})
}

// forEachConcurrently calls do for each item, up to most at a time. take gets one answer after the other.
func forEachConcurrently[T, A any](limit int, items []T, fn func(T) (A, error), collect func(A, error)) {
	var (
		mu    sync.Mutex // held while take runs
		wg    sync.WaitGroup
		slots = make(chan struct{}, limit)
	)
	for _, item := range items {
		slots <- struct{}{}
		wg.Go(func() {
			result, err := fn(item)
			<-slots
			mu.Lock()
			defer mu.Unlock()
			collect(result, err)
		})
	}
	wg.Wait()
}
