package forwarding

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/raftstate/peernet"
	"forebay/sink"
	"forebay/wal/message"
)

const (
	rpcInsert              = "store/insert"
	rpcSaveDeliveryChanges = "store/record-changes"
	rpcGet                 = "store/get"
	rpcList                = "store/list"

	rpcTimeout = 30 * time.Second // equal to the timeout of a request sent directly to the database

	// The error codes of forwarded operations.
	codeStoreDown      = "store_down"            // the database is unavailable
	codeOutcomeUnknown = "store_outcome_unknown" // the operation may have taken effect
	codeNotFound       = "not_found"
)

// forwardedStateChange is the part of a sink.DeliveryChange that is sent to the node that forwards
// the change to the database.
type forwardedStateChange struct {
	Record          message.Record `json:"record"`
	State           message.State  `json:"state"`
	RetryDelayNanos int64          `json:"retry_delay_ns"`
}

// getMessageRequest is the request body of rpcGet.
type getMessageRequest struct {
	Account string     `json:"account"`
	ID      message.ID `json:"id"`
	Durable bool       `json:"durable,omitzero"` // see sink.WithDurableReads
}

// Insert implements sink.Store.
func (s *Store) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	node := s.PickForwarderNode()
	if node == 0 {
		ctx, cancel, err := s.beginDirectWrite(ctx)
		if err != nil {
			return nil, err
		}
		defer cancel()
		return s.cfg.Inserter.Insert(ctx, batch)
	}
	var results []sink.InsertResult
	if err := s.forwardOperation(ctx, node, rpcInsert, batch, &results); err != nil {
		return nil, err
	}
	if len(results) != len(batch) {
		const format = "node %d returned %d results for %d messages"
		return nil, fmt.Errorf(format, node, len(results), len(batch))
	}
	storedRecords := make([]*message.Record, len(batch))
	for i, r := range batch {
		r.State = results[i].State
		storedRecords[i] = &r
	}
	s.cfg.Listener.OnStored(storedRecords)
	return results, nil
}

// RecordChanges implements sink.Queue. If the changes are forwarded through another node, that node
// only writes them to the database and schedules no retries. The node that owns a delivery
// schedules the retry later, when it reads the delivery from the database.
func (s *Store) RecordChanges(ctx context.Context, changes []sink.DeliveryChange) error {
	node := s.PickForwarderNode()
	if node == 0 {
		ctx, cancel, err := s.beginDirectWrite(ctx)
		if err != nil {
			return err
		}
		defer cancel()
		return s.Database.RecordChanges(ctx, changes)
	}
	wireChanges := make([]forwardedStateChange, len(changes))
	for i, c := range changes {
		wireChanges[i] = forwardedStateChange{c.Delivery.Record, c.State, int64(c.RetryDelay)}
	}
	return s.forwardOperation(ctx, node, rpcSaveDeliveryChanges, wireChanges, new(struct{}))
}

// Get implements sink.Store.
func (s *Store) Get(ctx context.Context, account string, id message.ID) (
	r message.Record, err error) {
	node := s.PickForwarderNode()
	if node == 0 {
		return s.Database.Get(ctx, account, id)
	}
	req := getMessageRequest{account, id, sink.NeedsDurableReads(ctx)}
	err = s.forwardOperation(ctx, node, rpcGet, req, &r)
	return r, err
}

// GetEnvelope implements sink.Store. It has no RPC of its own.
func (s *Store) GetEnvelope(
	ctx context.Context, account string, id message.ID,
) (message.Record, error) {
	if s.PickForwarderNode() == 0 {
		return s.Database.GetEnvelope(ctx, account, id)
	}
	r, err := s.Get(ctx, account, id)
	return r.Envelope(), err
}

// List implements sink.Store. Durable reads need the direct connection.
func (s *Store) List(ctx context.Context, q message.Query) (page message.Page, err error) {
	node := s.PickForwarderNode()
	if node == 0 || sink.NeedsDurableReads(ctx) {
		return s.Database.List(ctx, q)
	}
	err = s.forwardOperation(ctx, node, rpcList, q, &page)
	return page, err
}

// beginDirectWrite returns a context for a write that this node sends to the database itself,
// rather than through another node. The context is canceled when this node is cut off from the
// database, and the write's outcome is then unknown.
//
// A node that has just lost its last forwarder still counts as cut off. Its write must not start,
// and fails with a known outcome.
func (s *Store) beginDirectWrite(ctx context.Context) (_ context.Context, release func(), _ error) {
	s.mu.Lock()
	directRouteCtx := s.directWritesCtx
	s.mu.Unlock()
	if directRouteCtx.Err() != nil {
		return nil, nil, &sink.UnavailableError{Err: errCutOff}
	}
	directCtx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(directRouteCtx, func() { cancel(context.Cause(directRouteCtx)) })
	return directCtx, func() { stop(); cancel(nil) }, nil
}

// forwardOperation sends an operation to another node as an RPC. It returns the errors that
// sink.Store specifies.
func (s *Store) forwardOperation(ctx context.Context, node uint16, path string, req, resp any) error {
	body, err := json.Marshal(req)
	if err != nil {
		return fmt.Errorf("encode request for node %d: %w", node, err)
	}

	callCtx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	respBody, err := s.cfg.Net.Call(callCtx, node, path, body)
	code := peernet.CodeOf(err)
	if err != nil && code != codeNotFound {
		s.forwarderChoice.Store(uint32(s.jitter.Uint64()))
	}

	switch {
	case err == nil:
		if err = json.Unmarshal(respBody, resp); err != nil {
			err = fmt.Errorf("decode response from node %d: %w", node, err)
		}
		return err
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case code == codeNotFound:
		return sink.ErrNotFound
	case code == codeStoreDown, code == peernet.CodeUnknownRPC:
		return &sink.UnavailableError{Err: err}
	case code == codeOutcomeUnknown, errors.Is(err, peernet.ErrUnreachable):
		return &sink.UnavailableError{Err: err, OutcomeUnknown: true}
	}
	return err
}

// insertForPeer can be called while this node is starting, before its Inserter is ready.
func (s *Store) insertForPeer(ctx context.Context, _ uint16, batch []message.Record) ([]sink.InsertResult, error) {
	if health := s.Database.Health(); health.FirstConnectPending {
		return nil, &sink.UnavailableError{Err: errors.New(health.Detail)}
	}
	return s.cfg.Inserter.Insert(ctx, batch)
}

func (s *Store) recordChangesForPeer(ctx context.Context, peer uint16, wireChanges []forwardedStateChange) (
	none struct{}, err error) {
	changes := make([]sink.DeliveryChange, len(wireChanges))
	for i, c := range wireChanges {
		d := &sink.Delivery{Record: c.Record}
		changes[i] = sink.DeliveryChange{Delivery: d, State: c.State, RetryDelay: time.Duration(c.RetryDelayNanos)}
	}
	return none, s.Database.RecordChangesOf(sink.WithReservedConnections(ctx), peer, changes)
}

// registerHandlers registers the handlers for operations that other nodes forward to this node.
func (s *Store) registerHandlers() {
	registerHandler(s, rpcInsert, s.insertForPeer)
	registerHandler(s, rpcSaveDeliveryChanges, s.recordChangesForPeer)
	registerHandler(s, rpcList, func(ctx context.Context, _ uint16, q message.Query) (message.Page, error) {
		return s.Database.List(ctx, q)
	})
	registerHandler(s, rpcGet, func(ctx context.Context, _ uint16, req getMessageRequest) (message.Record, error) {
		if req.Durable {
			ctx = sink.WithDurableReads(ctx)
		}
		return s.Database.Get(ctx, req.Account, req.ID)
	})
}

// registerHandler registers the function handle as the RPC handler for path. The registered handler
// decodes requests from JSON and encodes responses as JSON. It also converts the store's errors to
// error codes.
func registerHandler[Req, Resp any](s *Store, path string, handle func(context.Context, uint16, Req) (Resp, error)) {
	s.cfg.Net.Handle(path, func(ctx context.Context, peer uint16, body []byte) ([]byte, error) {
		var req Req
		if err := json.Unmarshal(body, &req); err != nil {
			return nil, fmt.Errorf("decode forwarded request: %w", err)
		}
		resp, err := handle(ctx, peer, req)
		unavailableErr, isDown := errors.AsType[*sink.UnavailableError](err)
		switch {
		case err == nil:
			return json.Marshal(resp)
		case errors.Is(err, sink.ErrNotFound):
			return nil, peernet.NewError(codeNotFound, err.Error())
		case isDown && unavailableErr.OutcomeUnknown, errors.Is(err, sink.ErrPartlyStored):
			return nil, peernet.NewError(codeOutcomeUnknown, err.Error())
		case isDown:
			return nil, peernet.NewError(codeStoreDown, err.Error())
		}
		return nil, err
	})
}
