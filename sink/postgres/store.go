package postgres

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"time"

	"forebay/sink"
	"forebay/sink/retry"
)

// Store implements sink.Store and sink.Queue on PostgreSQL. It is the owner of a queue in a
// database, which a watch keeps an eye on.
type Store struct {
	*owner
	watch      *watch
	searchTime time.Duration // see the constant; shorter in tests
}

var (
	_ sink.Store = (*Store)(nil)
	_ sink.Queue = (*Store)(nil)
)

// New checks the URL, if it is known. It does not connect: Run does.
func New(cfg Config) (*Store, error) {
	cfg.Home = cmp.Or(cfg.Home, fmt.Sprintf("node-%d", cfg.Node))
	cfg.Logger = cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	if err := CheckURL(cfg.URL); err != nil && cfg.AwaitURL == nil {
		return nil, fmt.Errorf("configure PostgreSQL: %w", err)
	}
	db := &database{cfg: cfg, logger: cfg.Logger, kick: make(chan struct{}, 1)}
	db.metrics = sink.NewQueryMetrics(cfg.Registerer, cfg.Logger, db.Pool)
	db.tuning.Store(&cfg.Settings)
	db.health.Store(&sink.Health{Starting: true, DownSince: time.Now(), Kind: "postgres", Detail: notReached})
	o := newOwner(db)
	w := &watch{database: db, owner: o}
	w.follower = &follower{owner: o}
	return &Store{owner: o, watch: w, searchTime: searchTime}, nil
}

// Run implements sink.Store.
func (s *Store) Run(ctx context.Context) error { return s.watch.run(ctx) }

// Take makes the database this group's, whoever has it, and returns when that is done.
func (s *Store) Take(ctx context.Context) error {
	if s.Health().Up {
		return nil
	}
	s.told.Store(true)
	retry.Signal(s.kick)
	return sink.WaitUntilUp(ctx, s)
}
