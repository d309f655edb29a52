package recovery

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"forebay/appliance/config"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/fence"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/sink/store/postgres"
)

const (
	journalRetryDelay = time.Second
	journalBatchSize  = 1000 // journal entries in one transaction or one Raft command
)

// AccessJournal detects that a restore has undone changes to endpoints, keys, tokens or accounts.
// It writes such changes to PostgreSQL, and compares them with the cluster's state when the node
// starts. It also writes changed permissions, which Restore reads. See package fence.
type AccessJournal struct {
	cluster *raftstate.Node
	logger  *slog.Logger

	// suspectEndpoints holds the IDs of the endpoints that this node found to be outdated and has
	// not yet reported to the cluster. The pointer is nil until the journal has been read.
	suspectEndpoints atomic.Pointer[map[string]bool]

	mu        sync.Mutex // guards unwritten and changedAt
	unwritten unwrittenChanges
	changedAt map[account.Subject]time.Time // the permissions that wait for the database
	wake      chan struct{}                 // signals a new entry in either
}

// unwrittenChanges holds the changes that wait for the database. Like the journal in the database,
// it keeps at most fence.MaxRemovalsPerAccount removals. The zero value is empty.
type unwrittenChanges struct {
	byID       map[string]fence.AccessChange // the latest change to each object
	removedIDs map[accountAndKind][]string   // oldest first
}

type accountAndKind struct{ account, kind string }

func (u *unwrittenChanges) add(c fence.AccessChange) {
	if u.byID == nil {
		u.byID, u.removedIDs = map[string]fence.AccessChange{}, map[accountAndKind][]string{}
	}
	if c.Removed && !u.byID[c.ID()].Removed {
		group := accountAndKind{c.Account, c.Kind}
		ids := append(u.removedIDs[group], c.ID())
		if len(ids) > fence.MaxRemovalsPerAccount {
			delete(u.byID, ids[0])
			ids = ids[1:]
		}
		u.removedIDs[group] = ids
	}
	u.byID[c.ID()] = c
}

// NewAccessJournal returns a journal that collects the cluster's changes until Run writes them.
func NewAccessJournal(cluster *raftstate.Node, logger *slog.Logger) *AccessJournal {
	j := &AccessJournal{cluster: cluster, logger: logger, wake: make(chan struct{}, 1)}
	cluster.Conflicts.OnAccessChange(j.collect)
	j.changedAt = map[account.Subject]time.Time{}
	cluster.Access.OnPermissionChange(j.collectSubject)
	return j
}

func (j *AccessJournal) collectSubject(subject account.Subject) {
	j.mu.Lock()
	j.changedAt[subject] = time.Now()
	j.mu.Unlock()
	retry.TrySignal(j.wake)
}

func (j *AccessJournal) writePermissions(ctx context.Context, store *postgres.Store) {
	j.mu.Lock()
	changedAt := j.changedAt
	j.changedAt = map[account.Subject]time.Time{}
	j.mu.Unlock()
	for subjects := range slices.Chunk(slices.Collect(maps.Keys(changedAt)), journalBatchSize) {
		var batch []postgres.PermissionChange
		for _, s := range subjects {
			batch = append(batch, postgres.PermissionChange{
				Subject: s, Permissions: j.cluster.Access.PermissionsOf(s), At: changedAt[s]})
		}
		j.retryUntilDone(ctx, store, "write to the access journal", func() error {
			return store.RecordPermissions(ctx, batch)
		})
	}
}

// readLaterPermissions returns the permissions that have changed since the backup was made.
func (b *backupFile) readLaterPermissions(
	ctx context.Context, cfg config.Config,
) (map[account.Subject]account.Permissions, error) {
	database := postgres.Config{URL: cfg.Database.URL.Reveal(), Settings: cfg.Database.Settings}
	if database.URL == "" {
		return nil, errors.New("the database URL is not available: set FOREBAY_DATABASE_URL_FILE")
	}
	state, err := b.readAccounts()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, restoreTimeout)
	defer cancel()
	since := cmp.Or(b.manifest.StartedAt, b.manifest.CreatedAt)
	return postgres.ReadPermissions(ctx, database, state.ClusterID, since)
}

func (j *AccessJournal) collect(change fence.AccessChange) {
	if change.At.IsZero() {
		change.At = time.Now()
	}
	j.mu.Lock()
	j.unwritten.add(change)
	j.mu.Unlock()
	retry.TrySignal(j.wake)
}

// IsEndpointPaused reports whether deliveries to an endpoint must wait, because the endpoint may be
// outdated. All endpoints are paused from the node's start until Run has read the journal.
func (j *AccessJournal) IsEndpointPaused(id string) bool {
	suspects := j.suspectEndpoints.Load()
	return suspects == nil || (*suspects)[id] || j.cluster.Conflicts.IsEndpointPaused(id)
}

// Run compares the journal with the cluster's state, and then writes changes to the journal until
// ctx is canceled. It calls onPauseChange when the results of IsEndpointPaused may have changed.
func (j *AccessJournal) Run(ctx context.Context, store *postgres.Store, onPauseChange func()) error {
	if j.cluster.WaitReady(ctx) != nil {
		return nil
	}
	j.retryUntilDone(ctx, store, "compare the access journal with the cluster's state", func() error {
		return j.reportConflicts(ctx, store, onPauseChange)
	})
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-j.wake:
		}
		j.mu.Lock()
		changesByID := j.unwritten.byID
		j.unwritten = unwrittenChanges{}
		j.mu.Unlock()
		changes := slices.Collect(maps.Values(changesByID))
		for batch := range slices.Chunk(changes, journalBatchSize) {
			j.retryUntilDone(ctx, store, "write to the access journal", func() error {
				return store.RecordAccessChanges(ctx, batch)
			})
		}
		j.writePermissions(ctx, store)
	}
}

// retryUntilDone calls attempt whenever the store is up, until attempt succeeds or ctx is canceled.
// Only the first failure is logged.
func (j *AccessJournal) retryUntilDone(
	ctx context.Context, store sink.Store, action string, attempt func() error,
) {
	for isFirst := true; sink.WaitUntilUp(ctx, store) == nil; isFirst = false {
		err := attempt()
		if err == nil || ctx.Err() != nil {
			return
		}
		if isFirst {
			j.logger.Warn("cannot "+action+"; will retry", "err", err)
		}
		if retry.Sleep(ctx, journalRetryDelay) != nil {
			return
		}
	}
}

func (j *AccessJournal) reportConflicts(ctx context.Context, store *postgres.Store, onPauseChange func()) error {
	var unapplied []fence.AccessChange
	err := store.VisitAccessJournal(ctx, func(page []fence.AccessChange) {
		for _, deletion := range j.cluster.Conflicts.FindUnjournaledDeletions(page) {
			j.collect(deletion)
		}
		unapplied = append(unapplied, j.cluster.Conflicts.FilterUnapplied(page)...)
	})
	if err != nil {
		return err
	}

	setSuspects := func(changes []fence.AccessChange) {
		suspects := map[string]bool{}
		for _, c := range changes {
			if c.Kind == fence.KindEndpoint {
				suspects[c.Object] = true
			}
		}
		j.suspectEndpoints.Store(&suspects)
		onPauseChange()
	}

	// Reporting conflicts needs a quorum. Resume the unaffected endpoints first, so that their
	// deliveries do not wait for a quorum.
	setSuspects(unapplied)
	if len(unapplied) == 0 {
		return nil
	}

	for batch := range slices.Chunk(unapplied, journalBatchSize) {
		if err := j.cluster.Conflicts.Report(ctx, batch); err != nil {
			return err
		}
	}
	setSuspects(nil)
	return nil
}
