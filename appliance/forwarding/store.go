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
	lookEvery = 250 * time.Millisecond // how often Watch looks which way is open

	// withdrawAfter is how long a node must have been cut off until it is Withdrawn. If the
	// database fails for all, the others have noticed and said so by then.
	withdrawAfter = 15 * time.Second
)

// Database is what all nodes share.
type Database interface {
	sink.Store
	sink.Queue
	Take(ctx context.Context) error // see postgres.Store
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
	Stored   func([]message.Record) // gets what another node has stored for this one

	// Reconnected is called when this node stops forwarding, normally because it reaches the
	// database again. Deliveries whose outcomes other nodes have recorded are ready for a retry.
	Reconnected func()
}

// Store is the database as long as any node reaches it. What is not in calls.go works only while
// this node does.
type Store struct {
	Database
	cfg Config

	mu sync.Mutex // guards the following
	// since says when this node was found to be cut off while others were not; zero means it isn't.
	since time.Time
	// direct ends when the node is cut off. Writes that are under way are given up then: a network
	// that is silent would keep them waiting.
	direct context.Context
	cut    context.CancelCauseFunc
}

// New returns a Store, which answers other nodes from now on.
func New(c Config) *Store {
	s := &Store{Database: c.Database, cfg: c}
	s.direct, s.cut = context.WithCancelCause(context.Background())
	s.answerOthers()
	return s
}

// Watch finds out which way is open, until ctx ends.
func (s *Store) Watch(ctx context.Context) error {
	return retry.Repeat(ctx, lookEvery, lookEvery, s.look)
}

func (s *Store) look() {
	h := s.Database.Health()
	away := !h.Up && !h.Starting && len(s.helpers()) > 0
	s.mu.Lock()
	reconnected := !away && !s.since.IsZero()
	switch {
	case away && s.since.IsZero():
		s.since = time.Now()
		why := errors.New("this node is cut off from the database")
		s.cut(&sink.UnavailableError{Err: why, OutcomeUnknown: true})
	case reconnected:
		s.since = time.Time{}
		s.direct, s.cut = context.WithCancelCause(context.Background())
	}
	s.mu.Unlock()
	if reconnected {
		s.cfg.Reconnected()
	}
}

// helpers are the other nodes that reach the database.
func (s *Store) helpers() (nodes []uint16) {
	for _, m := range s.cfg.Members() {
		if s.helps(&m) {
			nodes = append(nodes, m.Node)
		}
	}
	return nodes
}

func (s *Store) helps(m *roster.Member) bool {
	return m.Node != s.cfg.Node && m.Reachable && m.Summary != nil && m.Summary.StoreHealthy
}

// Helper returns another node that reaches the database while this one doesn't, and otherwise 0.
func (s *Store) Helper() uint16 {
	if s.cutOff() == 0 {
		return 0
	}
	nodes := s.helpers()
	if len(nodes) == 0 {
		return 0
	}
	return nodes[rand.N(len(nodes))]
}

// cutOff returns for how long only other nodes have reached the database; 0 means that they don't,
// or that this one does.
func (s *Store) cutOff() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.since.IsZero() {
		return 0
	}
	return max(time.Since(s.since), 1)
}

// Withdrawn reports whether load balancers should send this node's clients to others: it has been
// cut off from the database for a while, and a majority of the group has it and accepts messages.
func (s *Store) Withdrawn() bool {
	if s.cutOff() < withdrawAfter {
		return false
	}
	members, able := s.cfg.Members(), 0
	for _, m := range members {
		if s.helps(&m) && m.Summary.Health != admin.StatusUnready {
			able++
		}
	}
	return 2*able > len(members)
}

// Health says whether the store takes messages. The other fields are about the database as this
// node sees it.
func (s *Store) Health() sink.Health {
	h := s.Database.Health()
	if !h.Up && s.Helper() != 0 {
		h.Up, h.DownSince = true, time.Time{}
	}
	return h
}
