package forwarding

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"forebay/httpapi/admin"
	"forebay/raftstate/peernet"
	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	forwardingCheckInterval = 250 * time.Millisecond // how often Run checks whether to forward

	// loadBalancerWithdrawDelay is how long a node must be cut off from the database before it asks
	// load balancers to avoid it (see Store.ShouldLeaveLoadBalancer). The delay gives the other
	// nodes time to report that they cannot reach the database either. If they report that, all
	// nodes stay in the load balancer.
	loadBalancerWithdrawDelay = 15 * time.Second
)

var errCutOff = errors.New("this node is cut off from the database")

// Database is the store that all nodes share.
type Database interface {
	sink.Store
	sink.Queue
	Adopt(ctx context.Context) error // see postgres.Store.Adopt
	// RecordChangesOf is RecordChanges on behalf of another node, whose queues it then checks.
	RecordChangesOf(ctx context.Context, node uint16, changes []sink.DeliveryChange) error
}

// RPCTransport carries RPCs between nodes. It is implemented by peernet.Net.
type RPCTransport interface {
	Call(ctx context.Context, node uint16, path string, body []byte) ([]byte, error)
	Handle(path string, h peernet.Handler)
}

// Config configures a Store. All fields are required.
type Config struct {
	Node     uint16
	Database Database // this node's direct connection to the database
	Net      RPCTransport
	Members  roster.Lister
	Listener Listener
	Inserter Inserter
	Seed     uint64 // seeds the choice of a forwarder; 0 means a random seed
}

// Inserter makes the inserts on the direct connection, for this node and for its peers. It is
// implemented by stops.Service.
type Inserter interface {
	Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error)
}

// Listener learns of the changes that other nodes have made on this node's behalf.
type Listener interface {
	// OnStored is called with this node's messages after another node has stored them.
	OnStored([]*message.Record)
	// RequestRescan is called when this node stops forwarding, normally because the node can reach
	// the database again. While forwarding, the node may have written scheduled retries to the
	// database through other nodes.
	RequestRescan()
}

// Store wraps a Database, and forwards Insert, RecordChanges, Get and List through another node
// while this node is cut off from the database. All other methods need the direct connection.
type Store struct {
	Database
	cfg    Config
	jitter *retry.Jitter
	// forwarderChoice is a random number that selects the forwarder. It changes only when a
	// forwarded operation fails. Each change of forwarder delays ordered endpoints, because the new
	// forwarder has to wait for the deliveries of the previous one.
	forwarderChoice atomic.Uint32

	mu sync.Mutex // guards the fields below
	// databaseUnreachableSince is when this node became cut off from the database, or zero if it is
	// not cut off. A node is cut off if it cannot reach the database although other nodes can.
	databaseUnreachableSince time.Time
	// directWritesCtx is canceled when this node is cut off from the database. The cancellation
	// aborts the writes that this node is sending straight to the database, without forwarding.
	// Those writes would otherwise hang on a network that drops packets silently.
	directWritesCtx    context.Context
	cancelDirectWrites context.CancelCauseFunc
}

// New returns a Store. The Store immediately starts to serve the database operations that other
// nodes forward to this node.
func New(cfg Config) *Store {
	s := &Store{Database: cfg.Database, cfg: cfg, jitter: retry.NewJitter(cfg.Seed)}
	s.directWritesCtx, s.cancelDirectWrites = context.WithCancelCause(context.Background())
	s.forwarderChoice.Store(uint32(s.jitter.Uint64()))
	s.registerHandlers()
	return s
}

// Run periodically chooses between the direct connection and forwarding, until ctx is canceled.
func (s *Store) Run(ctx context.Context) error {
	return retry.RunPeriodically(ctx, forwardingCheckInterval, forwardingCheckInterval, s.updateForwardingRoute)
}

func (s *Store) updateForwardingRoute() {
	health := s.Database.Health()
	cutOffFromDatabase := !health.Up && !health.FirstConnectPending &&
		len(s.peersWithDatabaseAccess()) > 0
	s.mu.Lock()
	reconnected := !cutOffFromDatabase && !s.databaseUnreachableSince.IsZero()
	switch {
	case cutOffFromDatabase && s.databaseUnreachableSince.IsZero():
		s.databaseUnreachableSince = time.Now()
		s.cancelDirectWrites(&sink.UnavailableError{Err: errCutOff, OutcomeUnknown: true})
	case reconnected:
		s.databaseUnreachableSince = time.Time{}
		s.directWritesCtx, s.cancelDirectWrites = context.WithCancelCause(context.Background())
	}
	s.mu.Unlock()
	if reconnected {
		s.cfg.Listener.RequestRescan()
	}
}

// peersWithDatabaseAccess returns the other nodes that can reach the database.
func (s *Store) peersWithDatabaseAccess() (nodes []uint16) {
	for _, m := range s.cfg.Members.List() {
		if s.canForwardThrough(&m) {
			nodes = append(nodes, m.Node)
		}
	}
	return nodes
}

func (s *Store) canForwardThrough(m *roster.Member) bool {
	return m.Node != s.cfg.Node && m.Reachable && m.Summary != nil && m.Summary.StoreHealthy
}

// MayForward reports whether an operation that starts now may go through another node.
func (s *Store) MayForward() bool {
	return !s.Database.Health().Up || s.timeCutOffFromDatabase() > 0
}

// PickForwarderNode picks a node that can forward this node's requests to the database, and
// returns its ID. The result is 0 if this node needs no forwarding, or if no other node can reach
// the database.
func (s *Store) PickForwarderNode() uint16 {
	if s.timeCutOffFromDatabase() == 0 {
		return 0
	}
	forwarderIDs := s.peersWithDatabaseAccess()
	if len(forwarderIDs) == 0 {
		return 0
	}
	return forwarderIDs[s.forwarderChoice.Load()%uint32(len(forwarderIDs))]
}

// timeCutOffFromDatabase returns how long this node has been cut off from the database. A node is
// cut off if it cannot reach the database but other nodes can. The result is 0 if this node can
// reach the database, and also if no node can.
func (s *Store) timeCutOffFromDatabase() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.databaseUnreachableSince.IsZero() {
		return 0
	}
	return max(time.Since(s.databaseUnreachableSince), 1)
}

// ShouldLeaveLoadBalancer reports whether load balancers should send this node's clients to other
// nodes. Two conditions must hold: this node has been cut off from the database for
// loadBalancerWithdrawDelay, and a majority of the cluster's nodes can reach the database and
// accept messages.
func (s *Store) ShouldLeaveLoadBalancer() bool {
	if s.timeCutOffFromDatabase() < loadBalancerWithdrawDelay {
		return false
	}
	members, healthyPeerCount := s.cfg.Members.List(), 0
	for _, m := range members {
		if s.canForwardThrough(&m) && m.Summary.Health != admin.StatusUnready {
			healthyPeerCount++
		}
	}
	return 2*healthyPeerCount > len(members)
}

// Health returns the store's health. Up is true if this node can store messages, either directly or
// by forwarding them through another node. If forwarding is possible, DownSince is zero. All other
// fields describe only this node's direct connection to the database.
func (s *Store) Health() sink.Health {
	h := s.Database.Health()
	if !h.Up && s.PickForwarderNode() != 0 {
		h.Up, h.DownSince = true, time.Time{}
	}
	return h
}
