package sinktest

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

// ask runs a query for one number.
func ask(t *testing.T, url, sql string) (n int, err error) {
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

func want(t *testing.T, url, sql string, number int) {
	t.Helper()
	if got, err := ask(t, url, sql); err != nil || got != number {
		t.Errorf("%s = %d, error %v; want %d", sql, got, err, number)
	}
}

func TestPostgresStops(t *testing.T) {
	pg := StartPostgres(t, WithFsync(), WithMaxConnections(7))
	want(t, pg.URL(), "SELECT count(*) FROM pg_settings WHERE name = 'fsync' AND setting = 'on'", 1)
	want(t, pg.URL(), "SELECT setting::int FROM pg_settings WHERE name = 'max_connections'", 10)
	pg.ExecSQL("CREATE TABLE kept AS SELECT generate_series(1, $1::int) AS n", 3)
	pg.ExecSQL("GRANT SELECT ON kept TO forebay")
	for name, stop := range map[string]func(){
		"fast":      func() { pg.Stop(StopFast) },
		"immediate": func() { pg.Stop(StopImmediate) },
		"kill":      pg.Kill,
	} {
		stop()
		if _, err := ask(t, pg.URL(), "SELECT 1"); err == nil {
			t.Errorf("%s: it still answers", name)
		}
		pg.Start()
		want(t, pg.URL(), "SELECT count(*) FROM kept", 3)
	}
}

func TestPostgresDatabases(t *testing.T) {
	pg := StartPostgres(t, WithTCP(), WithSetting("work_mem", "5MB"))
	one, two := pg.NewDatabase(), pg.NewDatabase()
	if one == two {
		t.Fatalf("two databases at %s", one)
	}
	want(t, one, "SELECT count(*) FROM pg_class WHERE relnamespace = 'public'::regnamespace", 0)
	want(t, pg.TCPURL(pg.Password()), "SELECT setting::int FROM pg_settings WHERE name = 'work_mem'", 5<<10)
	var refused *pgconn.PgError
	if _, err := ask(t, pg.TCPURL("wrong"), "SELECT 1"); !errors.As(err, &refused) || refused.Code != "28P01" {
		t.Errorf("wrong password: error %v, want 28P01", err)
	}
	if _, err := os.Stat(pg.Dir()); err != nil {
		t.Errorf("directory: %v", err)
	}
}
