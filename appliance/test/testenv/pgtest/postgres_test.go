package pgtest

import (
	"context"
	"errors"
	"os"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// queryInt runs a query that returns a single integer.
func queryInt(t *testing.T, url, sql string) (n int, err error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	conn, err := pgx.Connect(ctx, url)
	if err != nil {
		return 0, err
	}
	defer conn.Close(ctx)
	return n, conn.QueryRow(ctx, sql).Scan(&n)
}

func checkQueryResult(t *testing.T, url, sql string, wantResult int) {
	t.Helper()
	if got, err := queryInt(t, url, sql); err != nil || got != wantResult {
		t.Errorf("%s = %d, error %v; want %d", sql, got, err, wantResult)
	}
}

func TestPostgresKeepsDataAcrossStopModes(t *testing.T) {
	pg := StartPostgres(t, WithFsync(), WithMaxConnections(7))
	checkQueryResult(t, pg.URL(), "SELECT count(*) FROM pg_settings WHERE name = 'fsync' AND setting = 'on'", 1)
	checkQueryResult(t, pg.URL(), "SELECT setting::int FROM pg_settings WHERE name = 'max_connections'", 10)
	pg.ExecSQL("CREATE TABLE kept AS SELECT generate_series(1, $1::int) AS n", 3)
	pg.ExecSQL("GRANT SELECT ON kept TO forebay")
	for name, stop := range map[string]func(){
		"fast":      func() { pg.Stop(StopFast) },
		"immediate": func() { pg.Stop(StopImmediate) },
		"kill":      pg.Kill,
	} {
		stop()
		if _, err := queryInt(t, pg.URL(), "SELECT 1"); err == nil {
			t.Errorf("%s: the server still responds after being stopped", name)
		}
		pg.Start()
		checkQueryResult(t, pg.URL(), "SELECT count(*) FROM kept", 3)
	}
}

func TestPostgresCreatesDatabasesAndListensOnTCP(t *testing.T) {
	pg := StartPostgres(t, WithTCP(), WithSetting("work_mem", "5MB"))
	firstDatabaseURL, secondDatabaseURL := pg.NewDatabase(), pg.NewDatabase()
	if firstDatabaseURL == secondDatabaseURL {
		t.Fatalf("both databases have the URL %s", firstDatabaseURL)
	}
	checkQueryResult(t, firstDatabaseURL,
		"SELECT count(*) FROM pg_class WHERE relnamespace = 'public'::regnamespace", 0)
	checkQueryResult(t, pg.TCPURL(pg.Password()), "SELECT setting::int FROM pg_settings WHERE name = 'work_mem'", 5<<10)
	var pgErr *pgconn.PgError
	if _, err := queryInt(t, pg.TCPURL("wrong"), "SELECT 1"); !errors.As(err, &pgErr) || pgErr.Code != "28P01" {
		t.Errorf("wrong password: error %v, want 28P01", err)
	}
	if _, err := os.Stat(pg.Dir()); err != nil {
		t.Errorf("directory: %v", err)
	}
}
