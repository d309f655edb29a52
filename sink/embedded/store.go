package embedded

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"sync/atomic"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// ErrFailed means that Badger has failed. The process must start again, because what Badger has in
// memory may not be on disk.
var ErrFailed = errors.New("embedded store has failed")

// Store implements sink.Store and sink.Queue on Badger.
type Store struct {
	*tree
	began time.Time // when it was opened

	owned atomic.Pointer[sink.Ownership]
	// firstDue is an Instant before which nothing is due. So Wake need not pass the keys that were
	// deleted there.
	firstDue atomic.Int64
	passed   atomic.Pointer[message.SeqPosition] // how far an audit has got
}

// Open opens the store in its directory. If the disk has too little room, or checking the files
// takes longer than a moment, the store is down until Run opens it. It returns an error if the
// directory is in use, damaged, or from another version.
func Open(cfg Config) (*Store, error) {
	cfg = cfg.withDefaults()
	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, fmt.Errorf("make directory of embedded store: %w", err)
	}
	s := newStore(cfg)
	s.tune(cfg.Settings)
	s.owned.Store(&sink.Ownership{}) // until it is open
	s.passed.Store(&message.SeqPosition{})
	ctx, cancel := context.WithTimeout(context.Background(), cfg.checkIn)
	defer cancel()
	if err := s.open(ctx); err != nil && ctx.Err() == nil {
		return nil, err
	}
	return s, nil
}

func newStore(cfg Config) *Store {
	t := &tree{cfg: cfg, log: cfg.Logger, turn: make(chan struct{}, 1)}
	noPool := func() sink.PoolStats { return sink.PoolStats{} }
	t.metrics = sink.NewQueryMetrics(cfg.Registerer, cfg.Logger, noPool)
	t.failed, t.fail = context.WithCancelCause(context.Background())

	return &Store{tree: t, began: time.Now()}
}

// open opens Badger if the disk has room and the files are whole. Open calls it first, and later
// only Run.
func (s *Store) open(ctx context.Context) error {
	if !s.look() {
		return nil // Run tries again
	}
	db, err := s.openFiles(ctx)
	if err != nil {
		return fmt.Errorf("open embedded store in %s: %w", s.cfg.Dir, err)
	}
	head, held, err := headOf(db.DB)
	if err != nil {
		err = fmt.Errorf("open embedded store in %s: %w", s.cfg.Dir, err)
		return errors.Join(err, db.Close())
	}
	s.head = head
	for lane := range s.highest {
		s.highest[lane] = head.ID
	}
	s.db.Store(db)
	s.own(held)
	return nil
}

// Run opens the store if Open could not, watches the disk, deletes what is too old and looks for
// damage.
func (s *Store) Run(ctx context.Context) error {
	look := time.NewTicker(time.Second)
	defer look.Stop()
	var retained time.Time
	checked := time.Now() // all files were checked before Badger was opened
	for {
		if s.db.Load() == nil {
			if err := s.open(ctx); err != nil && ctx.Err() == nil {
				return err
			}
			s.cfg.Hooks.OnDue(0)
		}
		s.look()
		if db := s.db.Load(); db != nil {
			db.PauseCompactorsIfIdle()
			s.perform(ctx, &retained, time.Minute, "delete old messages", s.deleteOld)
			s.perform(ctx, &checked, 24*time.Hour, "look for damaged files", s.checkTables)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-s.failed.Done():
			return fmt.Errorf("%w: %s", ErrFailed, context.Cause(s.failed))
		case <-look.C:
		}
	}
}

func (s *Store) deleteOld(ctx context.Context) error {
	return errors.Join(s.retain(ctx), s.dropTexts(ctx))
}

// perform does something if it was last done long enough ago. It logs an error, unless the store is
// down.
func (s *Store) perform(
	ctx context.Context, last *time.Time, every time.Duration, what string,
	do func(context.Context) error,
) {
	if time.Since(*last) < every {
		return
	}
	*last = time.Now()
	if err := do(ctx); err != nil && ctx.Err() == nil && !errors.As(err, new(*sink.UnavailableError)) {
		s.log.Error("The store cannot "+what+".", "err", err)
	}
}

// ReadHead reads the head of a store that no process has open, however large it is, and changes
// nothing. It returns the zero head for a store that is new or not there.
func ReadHead(dir string) (h Head, err error) {
	newest, value := uint64(0), []byte(nil)
	err = badgerfile.ScanFiles(dir, headKey, false, func(e badgerfile.Entry) {
		if bytes.Equal(e.Key, headKey) && e.Version > newest {
			newest, value = e.Version, bytes.Clone(e.Value)
		}
	})
	switch {
	case errors.Is(err, fs.ErrNotExist) || err == nil && newest == 0:
		return h, nil
	case err == nil:
		value, err = unseal(headKey, value)
	}
	if err == nil {
		h, err = decodeHead(value)
	}
	if isDamaged(err) {
		err = damaged(err)
	}
	if err != nil {
		err = fmt.Errorf("read the embedded store in %s: %w", dir, err)
	}
	return h, err
}

// headOf returns the head of an open store, and whether its messages are held. A new store gets its
// first head.
func headOf(db *badger.DB) (h Head, held bool, err error) {
	err = db.Update(func(txn *badger.Txn) error {
		data, err := get(txn, headKey)
		if errors.Is(err, sink.ErrNotFound) {
			data = h.encode()
			err = txn.Set(headKey, seal(headKey, data))
		}
		if err == nil {
			h, err = decodeHead(data)
		}
		if err != nil {
			return err
		}
		if _, err = get(txn, heldKey); errors.Is(err, sink.ErrNotFound) {
			return nil
		}
		held = err == nil
		return err
	})
	return h, held, err
}
