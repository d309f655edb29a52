package postgres

import (
	"context"
	"errors"
	"net"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
)

var errSocketsClosed = errors.New("the server no longer responds, or has been replaced")

// socketGroup is a set of sockets that can be closed together, without any help from the server.
//
// A context cannot do that. When a statement's context is done, pgx sends a cancel request and
// waits for the server to close the connection. If the server's machine is dead, the connection
// keeps its place in the pool for another 15 s.
type socketGroup struct {
	ctx context.Context
	// close closes the group's sockets, and makes its dials fail from then on.
	close context.CancelFunc
}

func newSocketGroup() *socketGroup {
	ctx, cancel := context.WithCancel(context.Background())
	return &socketGroup{ctx: ctx, close: cancel}
}

// include adds all sockets that are opened with c to the group, even those of cancel requests.
func (g *socketGroup) include(c *pgconn.Config) {
	dial := c.DialFunc
	c.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		if g.ctx.Err() != nil {
			return nil, errSocketsClosed
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(g.ctx, cancel)()
		conn, err := dial(ctx, network, address)
		switch {
		case err == nil:
			return &groupedSocket{conn, context.AfterFunc(g.ctx, func() { _ = conn.Close() })}, nil
		case g.ctx.Err() != nil:
			return nil, errSocketsClosed
		}
		return nil, err
	}
}

// errCommitPending means that awaitCommit has stopped waiting. The connection is closed.
var errCommitPending = errors.New("the commit is still in progress")

// awaitCommit calls exec, which runs a statement that commits on a connection in g. If that takes
// longer than limit, awaitCommit closes the group, and the server finishes the commit on its own. A
// cancel request would instead end the server's wait for its synchronous standby, and make a change
// visible that a failover can lose. If g is nil, there is no time limit.
func (g *socketGroup) awaitCommit(limit time.Duration, exec func() error) error {
	if g == nil {
		return exec()
	}
	timer := time.AfterFunc(limit, g.close)
	err := exec()
	if !timer.Stop() {
		return errCommitPending
	}
	return err
}

type groupedSocket struct {
	net.Conn
	leaveGroup func() bool
}

func (s *groupedSocket) Close() error {
	s.leaveGroup()
	return s.Conn.Close()
}
