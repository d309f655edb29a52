package pgtest

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/test/testenv/sim"
)

// Virtual time must advance while COPY FROM is blocked. This case needs special handling, because
// during COPY FROM pgx reads from the connection in a background goroutine that holds a mutex.
func TestVirtualTimeAdvancesWhileCopyFromIsBlocked(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		pg := StartPostgres(t)
		pg.ExecSQL("CREATE TABLE numbers (n int PRIMARY KEY); GRANT ALL ON numbers TO PUBLIC")
		connect := func() *pgx.Conn {
			config, err := pgx.ParseConfig(pg.URL())
			if err != nil {
				t.Fatal(err)
			}
			config.DialFunc = sim.NetworkOf(t).Host("node").DialContext
			conn, err := pgx.ConnectConfig(t.Context(), config)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { conn.Close(context.Background()) })
			return conn
		}
		copyConn, otherConn := connect(), connect()
		exec := func(sql string) func() {
			return func() {
				if _, err := otherConn.Exec(t.Context(), sql); err != nil {
					t.Errorf("%s: %v", sql, err)
				}
			}
		}
		for n, obstacle := range []struct {
			name       string
			begin, end func()
		}{
			{"row lock", exec("BEGIN; INSERT INTO numbers VALUES (0)"), exec("ROLLBACK")},
			{"table lock", exec("BEGIN; LOCK TABLE numbers IN SHARE MODE"), exec("ROLLBACK")},
			{"partition", pg.Pause, pg.Resume},
		} {
			obstacle.begin()
			start := time.Now()
			var wg sync.WaitGroup
			wg.Go(func() {
				time.Sleep(time.Second)
				obstacle.end()
			})
			_, err := copyConn.PgConn().CopyFrom(t.Context(), strings.NewReader(fmt.Sprintln(n)),
				"copy numbers from stdin")
			if elapsed := time.Since(start); err != nil || elapsed < time.Second {
				t.Errorf("%s: COPY ended after %v with error %v, want it to succeed after a second",
					obstacle.name, elapsed, err)
			}
			wg.Wait()
		}
	})
}

func TestDeadlockTakesNoVirtualTime(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		pg := StartPostgres(t, WithSetting("deadlock_timeout", "300ms"))
		start := time.Now()

		var wg sync.WaitGroup
		var detectedAfter time.Duration
		for first := range 2 {
			conn, err := Connect(t.Context(), t, pg.URL())
			if err != nil {
				t.Fatal(err)
			}

			wg.Go(func() {
				defer conn.Close(t.Context())
				for _, lock := range []int{first, 1 - first} {
					time.Sleep(time.Second)
					_, err := conn.Exec(t.Context(), "SELECT pg_advisory_lock($1)", lock)
					if err != nil && strings.Contains(err.Error(), "deadlock detected") {
						detectedAfter = time.Since(start)
					}
				}
			})
		}
		wg.Wait()

		// The victim may be in a pause of a millisecond, because it has blocked first.
		if detectedAfter.Truncate(time.Second) != 2*time.Second {
			t.Errorf("the deadlock was detected after %v, want 2s", detectedAfter)
		}
	})
}
