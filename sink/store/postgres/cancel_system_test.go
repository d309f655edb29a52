//go:build system

package postgres

import (
	"context"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/test/testenv/pgtest"
)

// TestPgbouncerSurvivesCanceledStatements cancels running statements behind a real pgbouncer.
// Version 1.18 exits if the client hangs up on a cancel request; see statementCanceler. Whether the
// client hangs up first is a race, so the test cancels several statements.
func TestPgbouncerSurvivesCanceledStatements(t *testing.T) {
	t.Parallel()
	pg := pgtest.StartPostgres(t)
	cfg := testConfig(pg.StartPgbouncer()(pg.URL()))
	poolCfg, err := cfg.poolConfig()
	if err != nil {
		t.Fatal(err)
	}
	for i := range 20 {
		conn, err := pgx.ConnectConfig(t.Context(), poolCfg.ConnConfig)
		if err != nil {
			t.Fatalf("connect after %d cancellations: %v", i, err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
		if _, err := conn.Exec(ctx, "SELECT pg_sleep(5)"); err == nil {
			t.Error("the statement was not canceled")
		}
		cancel()
		conn.Close(t.Context())
	}
}
