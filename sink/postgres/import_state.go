package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/raftstate/fence"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// importStage is a value of the column imports.stage.
type importStage int32

const (
	stageAwaited importStage = iota // the node has not connected to the database yet
	stageLiveData
	stageHistory
	stageVerification
	stageVerified
	stageAbandoned // the source was discarded before its copy was verified
)

var stageNames = [...]string{"awaited", "live data", "history", "verification", "verified", "abandoned"}

// importProgress is a row of the table imports.
type importProgress struct {
	Node      uint16
	Stage     importStage
	Version   string
	Cursor    []byte
	Copied    int64
	LastID    message.ID
	StartedAt time.Time
	// Settled means that the copy is verified, and that fencing rejects any database that lacks it.
	// An abandoned import is settled too.
	Settled bool
}

// importSettleTime is how far the epoch must advance after an import. The margin covers an epoch
// that is in the database, but that the cluster has not confirmed yet.
const importSettleTime = fence.MaxFailoverLag + 10*time.Second

var readImportsSQL = fmt.Sprintf(`/* read_imports */ SELECT node, stage, source_version, source_cursor, copied,
	last_id, started_at,
	stage = %d OR stage = %d AND abs(epoch - coalesce((SELECT epoch FROM cluster_owner), 0)) > %d
	FROM imports ORDER BY node`, stageAbandoned, stageVerified, importSettleTime.Milliseconds())

func (p importProgress) lacksHistory() bool { return p.Stage <= stageHistory }

// blocksStore reports whether using the store could send a message twice, or to a suppressed
// recipient.
func (p importProgress) blocksStore() bool { return p.Stage <= stageLiveData }

// isRefused reports whether the node's source is not the one that the database has copied from.
func (p importProgress) isRefused() bool { return p.Stage == stageAwaited && p.Version != "" }

// importState is what this process knows about imports.
type importState struct {
	// active is set from the setup of the database until all imports have settled and this node's
	// source is removed. Otherwise imports cost nothing.
	active        atomic.Bool
	sourceRemoved atomic.Bool
	latest        atomic.Pointer[importList] // not nil while active is set
	failure       atomic.Pointer[error]      // why the last step failed; nil if it succeeded
}

// importList holds the imports of the cluster's members.
type importList []importProgress

// explain returns an error that describes the first import that matches, or nil if none does.
func (l importList) explain(matches func(importProgress) bool) *sink.UnavailableError {
	i := slices.IndexFunc(l, matches)
	if i < 0 {
		return nil
	}
	format := "the embedded store of node %d is being copied to the database; that node logs the progress"
	if l[i].isRefused() {
		format = "the database has an earlier copy from node %d, and the two cannot be merged. To keep " +
			"the embedded store's data, drop the database and create it again. To keep the database's " +
			"data, including pending messages that may have been sent since, stop the node and run " +
			"`forebay restore --component store --empty`"
	} else if l[i].Stage == stageAwaited {
		format = "the embedded store of node %d has yet to be copied to the database: start that " +
			"node with this release and the same database, or remove it from the cluster if it is lost"
	}
	return &sink.UnavailableError{Err: fmt.Errorf(format, l[i].Node)}
}

// refuse is like explain, but returns the type error.
func (l importList) refuse(matches func(importProgress) bool) error {
	if err := l.explain(matches); err != nil {
		return err
	}
	return nil
}

func (l importList) ofNode(node uint16) (_ importProgress, found bool) {
	if i := slices.IndexFunc(l, func(p importProgress) bool { return p.Node == node }); i >= 0 {
		return l[i], true
	}
	return importProgress{}, false
}

func (l importList) allSettled() bool {
	return !slices.ContainsFunc(l, func(p importProgress) bool { return !p.Settled })
}

// HasImportSource reports whether Config.Import is set and has not been removed yet.
func (db *database) HasImportSource() bool {
	return db.cfg.Import != nil && !db.imports.sourceRemoved.Load()
}

func (db *database) members() []uint16 {
	if db.cfg.Members == nil {
		return nil
	}
	return db.cfg.Members()
}

// readImports reads the imports of the cluster's members. If this node has a source that the
// database is not copying from, the node's stage is stageAwaited.
func (db *database) readImports(ctx context.Context, conn *pgx.Conn) (list importList, err error) {
	rows, _ := conn.Query(ctx, readImportsSQL) // CollectRows returns the error
	if list, err = pgx.CollectRows(rows, pgx.RowToStructByPos[importProgress]); err != nil {
		return nil, err
	}
	own, found := list.ofNode(db.cfg.Node)
	members := db.members()
	list = slices.DeleteFunc(list, func(p importProgress) bool {
		return p.Node == db.cfg.Node || !slices.Contains(members, p.Node)
	})
	if db.HasImportSource() && (own.Version != db.cfg.Import.Summary().Version || own.Stage == stageAbandoned) {
		own.Node, own.Stage, own.Settled, found = db.cfg.Node, stageAwaited, false, true
	}
	if found {
		list = append(list, own)
	}
	db.imports.latest.Store(&list)
	return list, nil
}

// awaitMembersSQL makes a database without messages wait for the members that have never used it.
const awaitMembersSQL = `/* await_imports */ INSERT INTO imports (node)
	SELECT member FROM unnest($1::int4[]) member
	WHERE member NOT IN (SELECT created_by FROM queues) AND (SELECT id FROM messages ORDER BY id LIMIT 1) IS NULL
	ORDER BY member ON CONFLICT DO NOTHING`

const beginImportSQL = `/* begin_import */ INSERT INTO imports AS earlier
		(node, stage, source_version, last_id, retention_cutoff, started_at) VALUES ($1, $2, $3, $4, $5, $6)
	ON CONFLICT (node) DO UPDATE SET stage = $2, source_version = $3, last_id = $4, retention_cutoff = $5, started_at = $6
		WHERE earlier.source_version = ''`

// registerImport makes this node's row in the table imports agree with its source, and returns all
// imports. It needs no transaction. It must run before the node creates its first queue.
func (db *database) registerImport(ctx context.Context, conn *pgx.Conn) (importList, error) {
	list, err := db.readImports(ctx, conn)
	own, found := list.ofNode(db.cfg.Node)
	switch {
	case !found || own.isRefused():
		return list, err
	case db.HasImportSource() && own.Stage == stageAwaited:
		source := db.cfg.Import.Summary()
		if _, err = conn.Exec(ctx, awaitMembersSQL, db.members()); err == nil {
			_, err = conn.Exec(ctx, beginImportSQL, own.Node, stageLiveData, source.Version,
				source.LastID, source.RetentionCutoff, time.Now())
		}
	case own.Stage == stageAwaited:
		_, err = conn.Exec(ctx, "/* skip_import */ DELETE FROM imports WHERE node = $1", own.Node)
	case !db.HasImportSource() && own.Stage < stageVerified:
		db.logger.Error("The copy of this node's embedded store is unfinished, and the store is "+
			"no longer available. `forebay verify` counts the missing messages.",
			"stage", stageNames[own.Stage])
		_, err = conn.Exec(ctx, "/* abandon_import */ UPDATE imports SET stage = $2 WHERE node = $1", own.Node, stageAbandoned)
	default:
		return list, nil
	}
	if err != nil {
		return nil, err
	}
	return db.readImports(ctx, conn)
}

// detectImports is part of the database's setup.
func (db *database) detectImports(ctx context.Context, conn *pgx.Conn) error {
	list, err := db.registerImport(ctx, conn)
	if err == nil && (db.HasImportSource() || !list.allSettled()) {
		db.imports.active.Store(true)
	}
	return err
}

type ignoreImportsKey struct{}

// ignoreImports returns a context whose transactions run even while an import blocks the store.
func ignoreImports(ctx context.Context) context.Context {
	return context.WithValue(ctx, ignoreImportsKey{}, true)
}

// opsThatNeedHistory would give wrong results while any message has yet to be imported.
var opsThatNeedHistory = []string{"count", "find_missing", "first_seq_since", "find_resends"}

// guardAgainstImports makes the body of a transaction fail if it needs data that is not imported
// yet. The check is part of the transaction, because a failover can undo an import's last batches.
func (db *database) guardAgainstImports(
	ctx context.Context, op string, fn func(context.Context, *pgx.Conn) error,
) func(context.Context, *pgx.Conn) error {
	if !db.imports.active.Load() || ctx.Value(ignoreImportsKey{}) != nil {
		return fn
	}
	mustWaitFor := importProgress.blocksStore
	if slices.Contains(opsThatNeedHistory, op) {
		mustWaitFor = importProgress.lacksHistory
	}
	return func(ctx context.Context, conn *pgx.Conn) error {
		list, err := db.readImports(ctx, conn)
		if err == nil {
			err = list.refuse(mustWaitFor)
		}
		if err != nil {
			return err
		}
		return fn(ctx, conn)
	}
}

// Health implements sink.Store. The store counts as down while an import blocks it.
func (s *Store) Health() sink.Health {
	h := s.database.Health()
	if !h.Up || !s.imports.active.Load() {
		return h
	}
	list := *s.imports.latest.Load()
	h.Importing = slices.ContainsFunc(list, importProgress.lacksHistory)
	if reason := list.explain(importProgress.blocksStore); reason != nil {
		h.Up, h.DownSince, h.Detail = false, s.createdAt, reason.Err.Error()
		if failure := s.imports.failure.Load(); failure != nil {
			h.Detail = (*failure).Error()
		}
	}
	return h
}

// AwaitImports returns nil once all imports have settled and this node's source is removed. It
// returns an *sink.UnavailableError if the store is down or this node's import makes no progress.
func (s *Store) AwaitImports(ctx context.Context) error {
	for s.HasImportSource() || s.imports.active.Load() {
		if h := s.Health(); !h.Up {
			return &sink.UnavailableError{Err: errors.New(h.Detail)}
		}
		if failure := s.imports.failure.Load(); failure != nil {
			return &sink.UnavailableError{Err: *failure}
		}
		// The other node may be down for a long time.
		if err := s.imports.latest.Load().refuse(func(p importProgress) bool {
			return p.Node != s.cfg.Node && p.Stage < stageVerified
		}); err != nil {
			return err
		}
		if err := retry.Sleep(ctx, importPollInterval); err != nil {
			return err
		}
	}
	return nil
}
