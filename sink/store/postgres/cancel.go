package postgres

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
)

const (
	// cancelTimeout is how long a statement may keep running after its context is done. After that
	// time, pgx closes the statement's connection.
	cancelTimeout = time.Second
	// cancelSettleTime lets a cancel request take effect before the connection is reused. Otherwise
	// the request could cancel the next statement. The value is the one that pgx uses.
	cancelSettleTime = 100 * time.Millisecond
)

// statementCanceler sends the server a cancel request when a statement's context is done.
//
// It replaces pgconn.CancelRequestContextWatcherHandler, which closes the cancel request's
// connection as soon as the statement has ended. PgBouncer 1.18 exits if a client closes that
// connection first (https://github.com/pgbouncer/pgbouncer/pull/846). Like libpq, statementCanceler
// waits for the server to close the connection.
type statementCanceler struct{ conn *pgconn.PgConn }

// HandleCancel implements ctxwatch.Handler. The statement's caller waits until HandleCancel
// returns.
func (c statementCanceler) HandleCancel(context.Context) {
	deadline := time.Now().Add(cancelTimeout)
	ctx, cancel := context.WithDeadline(context.Background(), deadline)
	defer cancel()
	// SetDeadline fails only on a closed connection. If CancelRequest fails, the deadline ends the
	// statement.
	_ = c.conn.Conn().SetDeadline(deadline)
	_ = c.conn.CancelRequest(ctx)
	time.Sleep(cancelSettleTime)
}

// HandleUnwatchAfterCancel implements ctxwatch.Handler.
func (c statementCanceler) HandleUnwatchAfterCancel() {
	_ = c.conn.Conn().SetDeadline(time.Time{}) // fails only on a closed connection
}
