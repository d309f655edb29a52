package forwarding

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"forebay/httpapi/admin"
	"forebay/raftstate/peernet"
	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	checkInterval = 250 * time.Millisecond // how often Watch looks which way is open

	// withdrawDelay is how long a node must have been cut off until it is Withdrawn. If the
	// database fails for all, the others have noticed and said so by then.
	withdrawDelay = 15 * time.Second
)

// Database is what all nodes share.
type Database interface {
	sink.Store
	sink.Queue
	Adopt(ctx context.Context) error // see postgres.Store
}

// Net is for calls between the nodes: see peernet.Net.
type Net interface {
	Call(ctx context.Context, node uint16, path string, body []byte) ([]byte, error)
	Handle(path string, h peernet.Handler)
}

// Config is what a Store works with. All fields are required.
type Config struct {
	Node     uint16
	Database Database // as this node reaches it
	Net      Net
	Members  func() []roster.Member // of the group
	OnStored func([]message.Record) // gets what another node has stored for this one

	// OnReconnect is called when this node stops forwarding, normally because it reaches the
	// database again. Deliveries whose outcomes other nodes have recorded are ready for a retry.
	OnReconnect func()
}

// Store is the database as long as any node reaches it. What is not in calls.go works only while
// this node does.
type Store struct {
	Database
	cfg Config

	mu sync.Mutex // guards the following
	// cutOffSince says when this node was found to be cut off while others were not; zero means it isn't.
	cutOffSince time.Time
	// directCtx ends when the node is cut off. Writes that are under way are given up then: a network
	// that is silent would keep them waiting.
	directCtx    context.Context
	cancelDirect context.CancelCauseFunc
}

// New returns a Store, which answers other nodes from now on.
func New(cfg Config) *Store {
	s := &Store{Database: cfg.Database, cfg: cfg}
	s.directCtx, s.cancelDirect = context.WithCancelCause(context.Background())
	s.registerHandlers()
	return s
}

// Run finds out which way is open, until ctx ends.
func (s *Store) Run(ctx context.Context) error {
	return retry.Repeat(ctx, checkInterval, checkInterval, s.updateRoute)
}

func (s *Store) updateRoute() {
	health := s.Database.Health()
	cutOff := !health.Up && !health.Starting && len(s.forwarders()) > 0
	s.mu.Lock()
	reconnected := !cutOff && !s.cutOffSince.IsZero()
	switch {
	case cutOff && s.cutOffSince.IsZero():
		s.cutOffSince = time.Now()
		cause := errors.New("this node is cut off from the database")
		s.cancelDirect(&sink.UnavailableError{Err: cause, OutcomeUnknown: true})
	case reconnected:
		s.cutOffSince = time.Time{}
		s.directCtx, s.cancelDirect = context.WithCancelCause(context.Background())
	}
	s.mu.Unlock()
	if reconnected {
		s.cfg.OnReconnect()
	}
}

// forwarders are the other nodes that reach the database.
func (s *Store) forwarders() (nodes []uint16) {
	for _, m := range s.cfg.Members() {
		if s.canForward(&m) {
			nodes = append(nodes, m.Node)
		}
	}
	return nodes
}

func (s *Store) canForward(m *roster.Member) bool {
	return m.Node != s.cfg.Node && m.Reachable && m.Summary != nil && m.Summary.StoreHealthy
}

// Forwarder returns another node that reaches the database while this one doesn't, and otherwise 0.
func (s *Store) Forwarder() uint16 {
	if s.cutOffDuration() == 0 {
		return 0
	}
	nodes := s.forwarders()
	if len(nodes) == 0 {
		return 0
	}
	return nodes[rand.N(len(nodes))]
}

// cutOffDuration returns for how long only other nodes have reached the database; 0 means that they don't,
// or that this one does.
func (s *Store) cutOffDuration() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cutOffSince.IsZero() {
		return 0
	}
	return max(time.Since(s.cutOffSince), 1)
}

// IsWithdrawn reports whether load balancers should send this node's clients to others: it has been
// cut off from the database for a while, and a majority of the group has it and accepts messages.
func (s *Store) IsWithdrawn() bool {
	if s.cutOffDuration() < withdrawDelay {
		return false
	}
	members, healthy := s.cfg.Members(), 0
	for _, m := range members {
		if s.canForward(&m) && m.Summary.Health != admin.StatusUnready {
			healthy++
		}
	}
	return 2*healthy > len(members)
}

// Health says whether the store takes messages. The other fields are about the database as this
// node sees it.
func (s *Store) Health() sink.Health {
	h := s.Database.Health()
	if !h.Up && s.Forwarder() != 0 {
		h.Up, h.DownSince = true, time.Time{}
	}
	return h
}
