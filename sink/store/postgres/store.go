package postgres

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"time"

	"forebay/sink"
	"forebay/sink/coalesce"
	"forebay/sink/retry"
	"forebay/wal/compat"
)

// Store implements sink.Store and sink.Queue on PostgreSQL. It has two parts. The ownershipManager
// runs transactions and holds this process's delivery queues. The healthMonitor checks whether the
// database is up.
type Store struct {
	*ownershipManager
	monitor       *healthMonitor
	searchTimeout time.Duration // defaultSearchTimeout, except in tests
	createdAt     time.Time
	deferred      timeIndex
	expiry        expiryScan

	envelopeLookups   *coalesce.Batcher[*wantedMessage]
	providerIDLookups *coalesce.Batcher[*providerIDLookup] // the tenant is the channel
}

var (
	_ sink.Store = (*Store)(nil)
	_ sink.Queue = (*Store)(nil)
)

// New returns a Store that is not yet connected; Run connects it. An invalid cfg.URL is an error
// only if cfg.WaitForURL is nil.
func New(cfg Config) (*Store, error) {
	cfg.DataDirID = cmp.Or(cfg.DataDirID, fmt.Sprintf("node-%d", cfg.Node))
	cfg.Logger = cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	cfg.Format = cmp.Or(cfg.Format, compat.NewTracker(compat.Supported()))
	if err := CheckURL(cfg.URL); err != nil && cfg.WaitForURL == nil {
		return nil, fmt.Errorf("configure PostgreSQL: %w", err)
	}

	db := &database{cfg: cfg, logger: cfg.Logger, healthCheckTrigger: make(chan struct{}, 1)}
	db.jitter = retry.NewJitter(cfg.Seed)
	rand.Read(db.processID[:]) // never fails
	var err error
	if db.schema, err = readSchema(migrationFiles); err != nil {
		return nil, err
	}
	db.metrics = sink.NewQueryMetrics(cfg.Registerer, cfg.Logger, db.PoolStats)
	db.settings.Store(&cfg.Settings)
	db.poolSockets.Store(newSocketGroup())
	db.health.Store(&sink.Health{
		FirstConnectPending: true, DownSince: time.Now(), Kind: "postgres", Detail: NotConnectedDetail,
	})

	o := newQueueOwner(db)
	m := &healthMonitor{database: db, queueOwner: o}
	m.epochTracker = &epochTracker{ownershipManager: o}

	s := &Store{ownershipManager: o, monitor: m, searchTimeout: defaultSearchTimeout, createdAt: time.Now()}
	s.deferred = newTimeIndex("list_due", "due_at", "due_at > '-infinity'")
	s.expiry.timeIndex = newTimeIndex("list_expired", "expires_at", "expires_at <= now()")
	s.envelopeLookups = coalesce.New(s.loadEnvelopes, coalesce.Options{})
	s.providerIDLookups = coalesce.New(s.findByProviderIDs, coalesce.Options{PerTenant: true})
	return s, nil
}

// Run implements sink.Store.
func (s *Store) Run(ctx context.Context) error {
	// Maintenance can hold its connection for minutes, which a small shared half cannot spare.
	return s.monitor.run(sink.WithReservedConnections(ctx))
}

// Adopt makes this node's cluster the owner of the database, even if another cluster owns it. Adopt
// blocks until the store is up or ctx is done.
func (s *Store) Adopt(ctx context.Context) error {
	if s.Health().Up {
		return nil
	}
	s.forceDatabaseTakeover.Store(true)
	// If the adoption fails, it must not take effect later, when the operator no longer expects it.
	defer s.forceDatabaseTakeover.Store(false)
	retry.TrySignal(s.healthCheckTrigger)
	return sink.WaitUntilUp(ctx, s)
}
