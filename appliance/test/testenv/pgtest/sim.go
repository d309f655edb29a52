package pgtest

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"golang.org/x/sys/unix"

	"forebay/appliance/test/testenv/sim"
)

// Host returns the name of the server's host in a simulated network.
func (p *Postgres) Host() string { return "postgres-" + filepath.Base(p.dir) }

// ShareWithSimulation lets a simulation use a PostgreSQL server that was started outside the
// simulation. Sharing a server is cheaper than starting a new one. The method returns the handle
// that the simulation must use. Only one simulation at a time may use the server. The simulation
// must use a database from NewDatabase, and must not stop the server.
func (p *Postgres) ShareWithSimulation(tb testing.TB) *Postgres {
	tb.Helper()
	sharedPostgres := *p
	sharedPostgres.tb = tb
	sharedPostgres.clock = newVirtualClock(&sharedPostgres)
	sharedPostgres.joinSimulatedNetwork()
	tb.Cleanup(func() { p.databaseCount = sharedPostgres.databaseCount })
	return &sharedPostgres
}

// joinSimulatedNetwork makes the PostgreSQL server reachable from the test's simulated network.
func (p *Postgres) joinSimulatedNetwork() {
	socket := filepath.Join(p.dir, fmt.Sprint(".s.PGSQL.", p.port))
	monitor := &lockWaitMonitor{url: p.socketURL(pgSuperuser, "postgres")}
	p.waitMonitor = monitor
	p.tb.Cleanup(monitor.close)
	sim.NetworkOf(p.tb).AddBridge(p.Host(), socket, func() (net.Conn, error) {
		conn, err := net.DialUnix("unix", nil, &net.UnixAddr{Net: "unix", Name: socket})
		if err != nil {
			return nil, err
		}
		return &backendConn{UnixConn: conn, clock: p.clock, monitor: monitor}, nil
	})
}

// virtualClock passes a simulation's virtual time to PostgreSQL through a file. SQL functions that
// read the file shadow the built-in now() and clock_timestamp() in the search path.
type virtualClock struct {
	file *os.File

	mu              sync.Mutex
	lastWrittenTime time.Time
}

func newVirtualClock(p *Postgres) *virtualClock {
	p.tb.Helper()
	file, err := os.Create(filepath.Join(p.dir, "clock"))
	if err == nil {
		p.tb.Cleanup(func() { _ = file.Close() })
		// Make the file world-readable regardless of the umask, because the server may run as
		// another user.
		err = file.Chmod(0o644)
	}
	if err != nil {
		p.tb.Fatalf("create the clock for PostgreSQL: %v", err)
	}
	return &virtualClock{file: file}
}

// installSQL returns the SQL statements that make the current database use the virtual clock c.
func (c *virtualClock) installSQL() string {
	sql := `DO $$ BEGIN
		EXECUTE format('ALTER DATABASE %I SET search_path = public, virtual, pg_catalog', current_database());
	END $$;
	CREATE SCHEMA virtual; GRANT USAGE ON SCHEMA virtual TO PUBLIC;`
	// Unlike an SQL function, a PL/pgSQL function is parsed only once per connection.
	for _, name := range []string{"now", "clock_timestamp"} {
		sql += fmt.Sprintf(`CREATE FUNCTION virtual.%s() RETURNS timestamptz STABLE SECURITY DEFINER
			LANGUAGE plpgsql AS $$ BEGIN RETURN pg_read_file('%s')::timestamptz; END $$;`,
			name, c.file.Name())
	}
	return sql
}

func (c *virtualClock) writeCurrentTime() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	if now.Equal(c.lastWrittenTime) {
		return nil
	}
	c.lastWrittenTime = now
	_, err := c.file.WriteAt([]byte(now.UTC().Format("2006-01-02 15:04:05.000000Z")), 0)
	return err
}

// backendConn is the real PostgreSQL connection behind a simulated connection. Before each request,
// it passes the current virtual time to PostgreSQL (see virtualClock).
//
// While a request is blocked on another client's lock, backendConn lets virtual time advance. The
// lock holder may be sleeping in virtual time, and would otherwise never wake up to release the
// lock.
type backendConn struct {
	*net.UnixConn
	clock   *virtualClock
	monitor *lockWaitMonitor

	startupBuf []byte // bytes received but not yet parsed, until the backend's PID is known
	// pid is the process ID of the PostgreSQL backend. It is 0 until the server has sent the ID.
	pid            uint32
	waitingForLock bool // the backend was waiting for a lock at the last Read

	copyFromState atomic.Int32
}

// The values of backendConn.copyFromState.
const (
	copyFromIdle        = iota
	copyFromSendingData // the client is sending the data of COPY FROM
	copyFromDataSent    // the client has sent all COPY data; a background read may be pending
)

// ObserveWrite implements sim.NoOpMessageProvider. It watches the client's writes to track the
// progress of COPY FROM, so that NoOpData knows when to unblock pgx.
//
// pgx blocks as follows. During COPY FROM, a background goroutine holds a mutex while it reads from
// the connection. After sending the data, the goroutine that runs the COPY waits for that mutex. It
// therefore stays blocked until the background read returns.
func (c *backendConn) ObserveWrite(p []byte) {
	const headerSize = 5
	if len(p) < headerSize {
		return
	}
	switch messageType := p[0]; {
	// Detect the start of a COPY by the lowercase statement that pgx.Conn.CopyFrom sends.
	case messageType == 'Q' && bytes.HasPrefix(p[headerSize:], []byte("copy ")):
		c.copyFromState.Store(copyFromSendingData)
	case messageType == 'c' || messageType == 'f': // CopyDone, CopyFail
		c.copyFromState.Store(copyFromDataSent)
	case messageType != 'd': // 'd' is CopyData; any other message ends the COPY
		c.copyFromState.Store(copyFromIdle)
	}
}

// NoOpData implements sim.NoOpMessageProvider. During COPY FROM, it returns an empty NoticeResponse
// message, which unblocks pgx's background read. The extra notice is harmless, because the
// PostgreSQL protocol lets a server send a notice at any time.
func (c *backendConn) NoOpData() []byte {
	if c.copyFromState.Load() == copyFromSendingData || c.copyFromState.CompareAndSwap(copyFromDataSent, copyFromIdle) {
		return []byte{'N', 0, 0, 0, 5, 0}
	}
	return nil
}

func (c *backendConn) Write(p []byte) (int, error) {
	if err := c.clock.writeCurrentTime(); err != nil {
		return 0, err
	}
	return c.UnixConn.Write(p)
}

func (c *backendConn) Read(p []byte) (int, error) {
	// pollTimeout is how long to wait, in real time, for data from the PostgreSQL backend before
	// checking whether the backend is blocked on a lock. The value affects only the number of
	// checks, not what the client sees.
	const pollTimeout = 20 * time.Millisecond
	timeout := pollTimeout
	if c.waitingForLock {
		timeout = 0
	}
	for c.pid != 0 && !c.waitReadable(timeout) {
		// During a COPY, the server may be waiting for data that a simulated network partition is
		// delaying.
		if c.copyFromState.Load() != copyFromIdle {
			return 0, sim.ErrServerBlocked
		}
		if c.waitingForLock = c.monitor.isWaiting(c.pid); c.waitingForLock {
			return 0, sim.ErrServerBlocked
		}
		timeout = pollTimeout
	}
	c.waitingForLock = false
	n, err := c.UnixConn.Read(p)
	if c.pid == 0 {
		c.parseBackendPID(p[:n])
	}
	return n, err
}

// waitReadable waits until a read would return without blocking, or until timeout has passed. The
// timeout is measured in real time, not virtual time.
func (c *backendConn) waitReadable(timeout time.Duration) bool {
	readyCount := 0
	rawConn, err := c.SyscallConn()
	if err == nil {
		err = rawConn.Control(func(fd uintptr) {
			fds := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}
			readyCount, _ = unix.Poll(fds, int(timeout.Milliseconds())) // EINTR counts as not ready
		})
	}
	return readyCount > 0 || err != nil
}

// parseBackendPID looks for the BackendKeyData message, which holds the backend's PID, among the
// server's first messages. Each message consists of a type byte, a length, and a body. The length
// counts the length field and the body (PostgreSQL manual, "Message Formats").
func (c *backendConn) parseBackendPID(received []byte) {
	const headerSize = 5
	c.startupBuf = append(c.startupBuf, received...)
	for len(c.startupBuf) >= headerSize {
		size := 1 + int(binary.BigEndian.Uint32(c.startupBuf[1:]))
		if len(c.startupBuf) < size {
			return
		}
		if c.startupBuf[0] == 'K' {
			c.pid, c.startupBuf = binary.BigEndian.Uint32(c.startupBuf[headerSize:]), nil
			return
		}
		c.startupBuf = c.startupBuf[size:]
	}
}

// lockWaitMonitor queries a PostgreSQL server to find out which of its backends are blocked on
// locks.
type lockWaitMonitor struct {
	url string
	// includesCommits means that a commit's wait for the disk or a standby counts as a wait for a
	// lock, because only the test ends it.
	includesCommits atomic.Bool

	mu   sync.Mutex
	conn *pgconn.PgConn // nil until first use, and after an error
}

// isWaiting reports whether a backend waits for a lock that another backend holds. A deadlock does
// not count: the server ends it after a real second, in which virtual time would race ahead.
func (m *lockWaitMonitor) isWaiting(pid uint32) bool {
	sql := fmt.Sprintf(`
		WITH RECURSIVE blockers (pid) AS (
			SELECT unnest(pg_blocking_pids(%[1]d))
			UNION SELECT unnest(pg_blocking_pids(pid)) FROM blockers)
		SELECT FROM blockers HAVING bool_and(pid <> %[1]d)`, pid)
	if m.includesCommits.Load() {
		sql += fmt.Sprintf(" OR (SELECT wait_event ~ '^WAL|Sync' FROM pg_stat_get_activity(%d))", pid)
	}
	return m.hasRow(sql)
}

// hasRow reports whether a query succeeds and returns a row.
func (m *lockWaitMonitor) hasRow(sql string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	ctx := context.Background()
	var err error
	if m.conn == nil {
		if m.conn, err = pgconn.Connect(ctx, m.url); err != nil {
			// The connection attempt failed because the server is stopping. A stopping server also
			// closes the connections of its backends, so none of them is waiting for a lock.
			return false
		}
	}
	results, err := m.conn.Exec(ctx, sql).ReadAll()
	if err != nil {
		_ = m.conn.Close(ctx)
		m.conn = nil
		return false
	}
	return len(results[0].Rows) > 0
}

func (m *lockWaitMonitor) close() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.conn != nil {
		_ = m.conn.Close(context.Background())
	}
}
