//go:build system

package postgres

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// measuredStore counts the pages that PostgreSQL accesses to execute the store's statements.
type measuredStore struct {
	*Store
	admin *pgx.Conn
}

// openMeasuredStore starts a store under the worst conditions that must not affect its plans. The
// store is behind pgbouncer in transaction mode, and an open transaction preserves every dead row.
func openMeasuredStore(t *testing.T) *measuredStore {
	pg := pgtest.StartPostgres(t, pgtest.WithSetting("shared_preload_libraries", "pg_stat_statements"),
		pgtest.WithSetting("autovacuum", "off"), pgtest.WithSetting("shared_buffers", "128MB"))
	pg.ExecSQL("CREATE EXTENSION pg_stat_statements")
	s := &measuredStore{admin: connect(t, pg.AdminURL())}
	url := pg.StartPgbouncer()(pg.URL())
	s.Store = newStore(t, url, &logBuffer{}, func(c *Config) { c.Node, c.Format = 7, sinktest.NewestFormat() })
	s.searchTimeout = time.Hour // on a slow machine, a search would stop early and read fewer pages
	// Set the store up without Run, so that no health checks and no maintenance are counted.
	s.monitor.conn = &serverConn{Conn: connect(t, url), sockets: newSocketGroup()}
	if err := errors.Join(s.monitor.setUpDatabase(t.Context(), s.monitor.conn.Conn), s.openPool()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	s.ready.Store(true)
	s.setHealth(true, "")
	if _, err := connect(t, pg.AdminURL()).Exec(t.Context(),
		"BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1"); err != nil {
		t.Fatal(err)
	}
	return s
}

func (s *measuredStore) Flush(t *testing.T) { s.execAsAdmin(t, "ANALYZE") }

func (s *measuredStore) execAsAdmin(t *testing.T, sql string) {
	t.Helper()
	if _, err := s.admin.Exec(t.Context(), sql); err != nil {
		t.Fatalf("%s: %v", sql, err)
	}
}

func (s *measuredStore) CountPages(t *testing.T, run func()) int {
	t.Helper()
	total := func() (pages int) {
		err := s.admin.QueryRow(t.Context(), `SELECT coalesce(sum(shared_blks_hit + shared_blks_read), 0)
			FROM pg_stat_statements(false) WHERE userid <> current_user::regrole`).Scan(&pages)
		if err != nil {
			t.Fatal(err)
		}
		return pages
	}
	before := total()
	run()
	return total() - before
}

func TestCostDoesNotDependOnOtherAccounts(t *testing.T) {
	t.Parallel()
	sinktest.RunIsolationSuite(t, func(t *testing.T) sinktest.MeasuredStore { return openMeasuredStore(t) })
}

// TestCostDoesNotDependOnStatistics runs the frequent operations on the same data under different
// planner statistics. No statistics may make an operation read many more pages than other
// statistics do.
func TestCostDoesNotDependOnStatistics(t *testing.T) {
	t.Parallel()
	s := openMeasuredStore(t)
	operations := append(sinktest.NewTenantWorkload(t, s, sinktest.IsolationNeighborItems).Operations(),
		s.sharedOperations()...)
	const (
		ownRelations = "IN (SELECT oid FROM pg_class WHERE relnamespace = 'public'::regnamespace AND relkind " +
			"IN ('r', 'i'))"
		setRowCount = "UPDATE pg_class SET relpages = greatest(pg_relation_size(oid) / 8192, 1), " +
			"reltuples = COUNT WHERE oid " + ownRelations + ";"
		clearColumns  = "DELETE FROM pg_statistic WHERE starelid " + ownRelations + ";"
		updateColumns = "UPDATE pg_statistic SET stakind1 = 0, stakind2 = 0, stakind3 = 0, ASSIGNMENT WHERE starelid " +
			ownRelations + ";"
	)
	rowCount := func(count string) string { return strings.Replace(setRowCount, "COUNT", count, 1) }
	columns := func(assignment string) string { return strings.Replace(updateColumns, "ASSIGNMENT", assignment, 1) }
	// Some operations add messages, which the lists then find. Make one round in advance, so that
	// the newest messages are of the same kinds in every measured round.
	sinktest.CountPagesOfEach(t, s, operations)
	var names []string
	var pagesByStatistics [][]int
	for _, statistics := range []struct{ name, sql string }{
		{"missing", "SELECT"},
		{"accurate", "ANALYZE"},
		// ANALYZE counts only live rows. These are the statistics of a delivery queue that is empty
		// except for the dead rows that an old transaction preserves.
		{"no rows", rowCount("0")},
		{"every value is the same", rowCount("relpages * 100") + columns("stadistinct = 1")},
		{"a billion unique rows", rowCount("1e9") + columns("stadistinct = -1")},
		{"two rows", rowCount("2") + clearColumns},
	} {
		s.execAsAdmin(t, statistics.sql)
		names = append(names, statistics.name)
		pagesByStatistics = append(pagesByStatistics, sinktest.CountPagesOfEach(t, s, operations))
	}
	for i, op := range operations {
		best, worst := 0, 0
		for n, pages := range pagesByStatistics {
			if pages[i] < pagesByStatistics[best][i] {
				best = n
			}
			if pages[i] > pagesByStatistics[worst][i] {
				worst = n
			}
		}
		fewest, most := pagesByStatistics[best][i], pagesByStatistics[worst][i]
		t.Logf("%s: %d to %d pages", op, fewest, most)
		if !sinktest.WithinFactorOfTwo(most, fewest) {
			t.Errorf("%s: %d pages with the statistics %q, but %d with %q", op, most, names[worst], fewest, names[best])
		}
	}
}

// sharedOperations returns the frequent operations that sinktest.TenantWorkload lacks, because they
// serve all accounts or exist only in this store.
func (s *measuredStore) sharedOperations() []sinktest.StoreOperation {
	gen := recordGenerator{nodeNumber: 7, baseTime: time.Now()}
	operation := func(method, variant string, run func(context.Context) (any, error)) sinktest.StoreOperation {
		return sinktest.StoreOperation{Method: method, Variant: variant, Run: func(ctx context.Context) error {
			_, err := run(ctx)
			return err
		}}
	}
	list := func(variant string, q message.Query) sinktest.StoreOperation {
		q.Limit = 2
		return operation("List", variant, func(ctx context.Context) (any, error) { return s.List(ctx, q) })
	}
	// changeBatch inserts a batch of messages and records the same change for each.
	changeBatch := func(ctx context.Context, status message.Status, retryDelay time.Duration) error {
		batch := gen.webhookRecords(5)
		results, err := s.Insert(ctx, batch)
		changes := make([]sink.DeliveryChange, len(results))
		for i := range results {
			batch[i].State = results[i].State
			changes[i] = newDeliveryChange(batch[i], results[i].State, retryDelay)
			changes[i].State.Status = status
		}
		return errors.Join(err, s.RecordChanges(ctx, changes))
	}
	return []sinktest.StoreOperation{
		operation("RecordChanges", "a batch", func(ctx context.Context) (any, error) {
			return nil, changeBatch(ctx, message.Sent, 0)
		}),
		operation("MarkDueDeliveriesReady", "", func(ctx context.Context) (any, error) {
			err := changeBatch(ctx, message.Scheduled, time.Millisecond)
			time.Sleep(2 * time.Millisecond) // on the clock of PostgreSQL, which is real
			ready, _, markErr := s.MarkDueDeliveriesReady(ctx, 5)
			if len(ready) != 5 {
				err = errors.Join(err, errors.New("the deliveries did not become ready"))
			}
			return nil, errors.Join(err, markErr)
		}),
		operation("MarkDueDeliveriesReady", "more than a batch", func(ctx context.Context) (any, error) {
			err := changeBatch(ctx, message.Queued, time.Millisecond)
			time.Sleep(2 * time.Millisecond)
			_, _, firstErr := s.MarkDueDeliveriesReady(ctx, 2)
			_, _, restErr := s.MarkDueDeliveriesReady(ctx, 5)
			return nil, errors.Join(err, firstErr, restErr)
		}),
		operation("ListExpired", "by group", func(ctx context.Context) (any, error) {
			return queryInTx(ctx, s.database, "list_expired", pgx.RowToStructByPos[timeEntry], s.expiry.byGroupSQL,
				s.processID, 10, []message.ID{}, "")
		}),
		operation("ScanSubqueues", "", func(ctx context.Context) (any, error) {
			return s.ScanSubqueues(ctx,
				sink.Subqueue{Queue: s.Ownership().Queues[0], Priority: message.Normal, Account: "account-m"}, 1)
		}),
		operation("ListExpired", "", func(ctx context.Context) (any, error) { return s.ListExpired(ctx, 10) }),
		operation("FinalizeUnreportedMessages", "", func(ctx context.Context) (any, error) {
			return s.FinalizeUnreportedMessages(ctx, time.Now(), 10)
		}),
		operation("LookupIdempotencyKeys", "", func(ctx context.Context) (any, error) {
			return s.LookupIdempotencyKeys(ctx, []string{"account-m", "account-n"}, []string{"key-1", "key-2"})
		}),
		operation("ListSenders", "", func(ctx context.Context) (any, error) {
			return s.ListSenders(ctx, "sms", "+4940123456")
		}),
		list("all accounts", message.Query{}),
		list("all accounts, failed", message.Query{Status: message.Failed}),
		list("all accounts, scheduled", message.Query{Status: message.Scheduled}),
		list("all accounts, to", message.Query{To: "ada@example.com"}),
		list("all accounts, client_ref", message.Query{ClientRef: "order-1"}),
		list("all accounts, unused client_ref", message.Query{ClientRef: "unused"}),
	}
}
