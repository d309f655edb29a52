//go:build system

package postgres

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
)

// TestOldestTransactionIsNamed holds back the xmin horizon in each way that PostgreSQL offers. The
// store's role has no privileges, and the transactions belong to another role unless noted.
func TestOldestTransactionIsNamed(t *testing.T) {
	t.Parallel()
	pg := pgtest.StartPostgres(t, pgtest.WithSetting("max_prepared_transactions", "1"),
		pgtest.WithSetting("hot_standby_feedback", "on"), pgtest.WithSetting("wal_receiver_status_interval", "1"),
		pgtest.WithSetting("wal_retrieve_retry_interval", "100"))
	s, monitorConn := newStore(t, pg.URL(), &logBuffer{}, nil), connect(t, pg.StartPgbouncer()(pg.URL()))
	begin := func(url, application, sql string) (*pgx.Conn, int) {
		conn := connect(t, url)
		if _, err := conn.Exec(t.Context(), "SET application_name = "+application+"; "+sql); err != nil {
			t.Fatal(err)
		}
		return conn, int(conn.PgConn().PID())
	}
	// await waits for a transaction with an age, or for none. A PID of -1 stands for any process.
	await := func(want sink.OldestTransaction) {
		t.Helper()
		eventually(t, "oldest transaction", func() error {
			s.monitor.lastTransactionCheckAt = time.Time{}
			s.monitor.checkOldestTransaction(t.Context(), monitorConn)
			got := s.Health().OldestTransaction
			hasAge := got.AgeSeconds > 0
			if got.AgeSeconds = 0; want.PID == -1 && got.PID > 0 {
				got.PID = -1
			}
			if got != want || hasAge != (want.Kind != "") {
				return fmt.Errorf("got %+v (has an age: %v), want %+v", got, hasAge, want)
			}
			return nil
		})
	}
	const holdSnapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 'a secret'"
	otherDatabaseURL := strings.Replace(pg.AdminURL(), "/forebay?", "/postgres?", 1)

	t.Log("a snapshot in another database does no harm")
	conn, _ := begin(otherDatabaseURL, "harmless", holdSnapshot)
	await(sink.OldestTransaction{})
	conn.Close(t.Context())

	t.Log("a snapshot of another role, and then a newer snapshot of the store's own role")
	conn, pid := begin(pg.AdminURL(), "pg_dump", holdSnapshot)
	pg.ExecSQL("SELECT pg_current_xact_id()")
	ownConn, ownPID := begin(pg.URL(), "psql", holdSnapshot)
	await(sink.OldestTransaction{
		Kind: sink.TransactionKindSession, PID: pid, User: "postgres", Application: "pg_dump", Database: "forebay",
	})
	conn.Close(t.Context())
	await(sink.OldestTransaction{
		Kind: sink.TransactionKindSession, PID: ownPID, User: "forebay", Application: "psql", Database: "forebay",
	})
	ownConn.Close(t.Context())

	t.Log("a write in another database, rather than a reader whose snapshot it holds back")
	conn, pid = begin(otherDatabaseURL, "billing", "BEGIN; SELECT pg_current_xact_id()")
	reader, _ := begin(pg.AdminURL(), "reader", holdSnapshot)
	await(sink.OldestTransaction{
		Kind: sink.TransactionKindSession, PID: pid, User: "postgres", Application: "billing", Database: "postgres",
	})
	conn.Close(t.Context())
	reader.Close(t.Context())

	t.Log("a prepared transaction")
	begin(pg.AdminURL(), "shop", "BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'order-7'")
	await(sink.OldestTransaction{
		Kind: sink.TransactionKindPrepared, Name: "order-7", User: "postgres", Database: "forebay",
	})
	pg.ExecSQL("ROLLBACK PREPARED 'order-7'")
	await(sink.OldestTransaction{})

	t.Log("a standby's feedback, without and with a slot")
	standby := pg.StartStandby()
	begin(standby.AdminURL(), "report", holdSnapshot)
	await(sink.OldestTransaction{
		Kind: sink.TransactionKindStandby, PID: -1, User: "postgres", Application: "walreceiver",
	})
	pg.ExecSQL("SELECT pg_create_physical_replication_slot('reports')")
	standby.ExecSQL("ALTER SYSTEM SET primary_slot_name = 'reports'")
	reloadConfig(standby)
	await(sink.OldestTransaction{Kind: sink.TransactionKindReplicationSlot, PID: -1, Name: "reports"})
	standby.Kill()
	await(sink.OldestTransaction{Kind: sink.TransactionKindReplicationSlot, Name: "reports"})
}
