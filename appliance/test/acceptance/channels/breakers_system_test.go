//go:build system

package channels

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/raftstate/breaker"
)

// TestLockedTableOpensBreaker blocks an insert with a table lock. The insert must count as failed
// as soon as its timeout expires, even if the call has not returned yet, so that the database's
// circuit breaker opens. After the lock is released, the message is stored exactly once.
//
// This test needs real time. pgx holds a mutex while a COPY waits for the server, and a virtual
// clock cannot advance while another goroutine is waiting for that mutex.
func TestLockedTableOpensBreaker(t *testing.T) {
	t.Parallel()
	pg := pgtest.StartPostgres(t)
	n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) {
		c.CircuitBreaker = breaker.Settings{FailureThreshold: 1, Timeout: time.Second, RecoveryTime: time.Second}
	})
	n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "archive", "body": "before"}), "stored")
	conn, err := pgx.Connect(t.Context(), pg.AdminURL())
	must(t, "connect", err)
	defer conn.Close(context.Background())
	_, err = conn.Exec(t.Context(), "BEGIN; LOCK TABLE messages IN ACCESS EXCLUSIVE MODE")
	must(t, "lock the table", err)
	id := n.MustSubmit(map[string]any{"channel": "archive", "body": "meanwhile"})
	appliancetest.Eventually(t, time.Minute, "the breaker opens while the insert waits", func() bool {
		b := acceptance.MustBreakerStatus(t, n, "database")
		return b.State != "closed" && strings.Contains(b.Reason, "no response within 1s")
	})
	_, err = conn.Exec(t.Context(), "ROLLBACK")
	must(t, "unlock the table", err)
	n.WaitForStatus(id, "stored")
	appliancetest.Eventually(t, time.Minute, "the breaker closes", func() bool {
		return acceptance.MustBreakerStatus(t, n, "database").State == "closed"
	})
	appliancetest.CheckNoMessagesMissing(t, n.Admin)
}
