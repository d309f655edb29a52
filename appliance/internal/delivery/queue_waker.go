package delivery

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"forebay/raftstate/peernet"
	"forebay/sink"
	"forebay/sink/retry"
)

const (
	// rpcWake has neither a request body nor a response body.
	rpcWake     = "delivery/wake"
	wakeTimeout = 2 * time.Second
)

// QueueWakerConfig configures a QueueWaker. All fields are required.
type QueueWakerConfig struct {
	Node       uint16 // this node's ID
	Net        *peernet.Net
	Dispatcher sink.DeliveryListener
	Logger     *slog.Logger
}

// QueueWaker makes the owner of a queue look for due deliveries, instead of sleeping until the due
// time that it knows. If a request is lost, the owner still looks within 30 seconds.
type QueueWaker struct {
	cfg     QueueWakerConfig
	changed chan struct{} // capacity 1

	mu sync.Mutex
	// A node gets one request at a time, which stands for all calls of Wake before it.
	isWanted, isInFlight map[uint16]bool
}

// NewQueueWaker returns a QueueWaker, which serves the requests of other nodes from then on.
func NewQueueWaker(cfg QueueWakerConfig) *QueueWaker {
	cfg.Net.Handle(rpcWake, func(context.Context, uint16, []byte) ([]byte, error) {
		cfg.Dispatcher.OnDeliveriesDue(0)
		return nil, nil
	})
	return &QueueWaker{cfg: cfg, changed: make(chan struct{}, 1),
		isWanted: map[uint16]bool{}, isInFlight: map[uint16]bool{}}
}

// Wake wakes a node, which may be this one. It does not block.
func (w *QueueWaker) Wake(node uint16) {
	if node == w.cfg.Node {
		w.cfg.Dispatcher.OnDeliveriesDue(0)
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.isWanted[node] = true
	retry.TrySignal(w.changed)
}

// Run sends the requests until ctx is done. It always returns nil.
func (w *QueueWaker) Run(ctx context.Context) error {
	var calls sync.WaitGroup
	defer calls.Wait()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-w.changed:
		}
		w.mu.Lock()
		for node := range w.isWanted {
			if !w.isInFlight[node] {
				delete(w.isWanted, node)
				w.isInFlight[node] = true
				calls.Go(func() { w.call(ctx, node) })
			}
		}
		w.mu.Unlock()
	}
}

func (w *QueueWaker) call(ctx context.Context, node uint16) {
	ctx, cancel := context.WithTimeout(ctx, wakeTimeout)
	defer cancel()
	if _, err := w.cfg.Net.Call(ctx, node, rpcWake, nil); err != nil {
		w.cfg.Logger.Debug("Cannot wake the owner of a queue.", "peer", node, "err", err)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	delete(w.isInFlight, node)
	retry.TrySignal(w.changed)
}
