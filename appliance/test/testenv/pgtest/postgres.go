// Package pgtest runs real PostgreSQL and pgbouncer servers for tests, on the real network or in a
// simulation. A test can stop, pause and replicate a server.
package pgtest

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/sim"
)

// startTimeout is how long a starting server may take until it accepts connections. The timeout is
// long enough for crash recovery on a busy machine.
const startTimeout = 60 * time.Second

// The roles and the database that exist in the template from which test servers copy their data
// directory. The database is owned by an unprivileged role, because Forebay does not run as a
// superuser in production either.
const (
	pgSuperuser = "postgres"
	pgRole      = "forebay"
	pgDatabase  = "forebay"
	pgPassword  = "forebay-test"
)

// Postgres is a private PostgreSQL server for one test. It injects real faults, by stopping,
// killing or suspending the server's processes with signals.
type Postgres struct {
	tb     testing.TB
	binDir string // contains the PostgreSQL binaries
	// dir contains the server's data, socket and log. The path is kept short, because Unix socket
	// paths have a length limit.
	dir               string
	port              int
	listensOnTCP      bool
	settings          []string // server settings, passed to postgres with -c
	processCredential *syscall.Credential

	process       *os.Process
	exited        chan struct{}    // closed when process has exited
	databaseCount int              // number of databases created by NewDatabase
	clock         *virtualClock    // nil unless the test runs on virtual time (a simulation)
	waitMonitor   *lockWaitMonitor // likewise
}

// PostgresOption changes how StartPostgres starts the server.
type PostgresOption func(*Postgres)

// WithFsync enables fsync, as in production. Use it for benchmarks and for tests that kill the
// server. By default, fsync is off for speed.
func WithFsync() PostgresOption { return WithSetting("fsync", "on") }

// WithTCP makes the server also listen on a free loopback port, with password authentication. See
// TCPURL.
func WithTCP() PostgresOption { return func(p *Postgres) { p.listensOnTCP = true } }

// WithMaxConnections allows n ordinary connections, plus three that are reserved for superusers.
func WithMaxConnections(n int) PostgresOption {
	return func(p *Postgres) {
		p.settings = append(p.settings, "-c", "max_connections="+strconv.Itoa(n+3), "-c",
			"superuser_reserved_connections=3")
	}
}

// WithSetting sets any parameter of postgresql.conf.
func WithSetting(name, value string) PostgresOption {
	return func(p *Postgres) { p.settings = append(p.settings, "-c", name+"="+value) }
}

// StartPostgres starts a private PostgreSQL server on a Unix socket and stops it when the test
// ends. The test is skipped if PostgreSQL is not installed.
//
// In a simulation, Postgres.Host returns the server's host name on the simulated network, and the
// SQL function now() returns the virtual time.
func StartPostgres(tb testing.TB, options ...PostgresOption) *Postgres {
	tb.Helper()
	p := &Postgres{tb: tb, port: 5432,
		settings: []string{"-c", "fsync=off", "-c", "max_connections=150", "-c", "shared_buffers=16MB",
			// Keep shared memory out of /dev/shm, so that a cleanup of that directory cannot break the
			// server.
			"-c", "dynamic_shared_memory_type=mmap"}}
	for _, o := range options {
		o(p)
	}
	p.binDir = findPostgresBinDir()
	testenv.Require(tb, p.binDir != "", "PostgreSQL is not installed")
	var err error
	if p.processCredential, err = unprivilegedCredential(); err == nil {
		err = p.prepareDataDir()
	}
	if err != nil {
		tb.Fatalf("start PostgreSQL: %v", err)
	}
	p.Start()
	if sim.NetworkOf(tb) != nil {
		p.clock = newVirtualClock(p)
		p.joinSimulatedNetwork()
		p.ExecSQL(p.clock.installSQL())
	}
	return p
}

// URL returns the connection string for the test database. It connects over the Unix socket, as the
// unprivileged role that owns the database.
func (p *Postgres) URL() string { return p.socketURL(pgRole, pgDatabase) }

// AdminURL is like URL, but connects as the superuser.
func (p *Postgres) AdminURL() string { return p.socketURL(pgSuperuser, pgDatabase) }

// TCPURL returns the connection string for TCP with the given password. It requires WithTCP.
func (p *Postgres) TCPURL(password string) string {
	return fmt.Sprintf("postgres://%s:%s@127.0.0.1:%d/%s?sslmode=disable", pgRole, password, p.port, pgDatabase)
}

// Password returns the unprivileged role's password, for use with TCPURL.
func (p *Postgres) Password() string { return pgPassword }

// Dir returns the directory that contains the server's data, socket and log.
func (p *Postgres) Dir() string { return p.dir }

func (p *Postgres) socketURL(user, db string) string {
	return fmt.Sprintf("postgres://%s@/%s?host=%s&port=%d", user, db, p.dir, p.port)
}

// NewDatabase creates another empty database on the same server and returns its connection string.
// This is much faster than starting another server.
func (p *Postgres) NewDatabase() string {
	p.tb.Helper()
	p.databaseCount++
	name := "forebay_" + strconv.Itoa(p.databaseCount)
	p.ExecSQL("CREATE DATABASE " + name + " TEMPLATE template0 OWNER " + pgRole)
	if p.clock != nil {
		p.execInDatabase(name, p.clock.installSQL())
	}
	return p.socketURL(pgRole, name)
}

// ExecSQL runs a statement in the test database as the superuser, typically to inject a fault.
func (p *Postgres) ExecSQL(sql string, args ...any) {
	p.tb.Helper()
	p.execInDatabase(pgDatabase, sql, args...)
}

func (p *Postgres) execInDatabase(db, sql string, args ...any) {
	p.tb.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	conn, err := Connect(ctx, p.tb, p.socketURL(pgSuperuser, db))
	if err == nil {
		_, err = conn.Exec(ctx, sql, args...)
		conn.Close(ctx)
	}
	if err != nil {
		p.tb.Fatalf("exec %q: %v", sql, err)
	}
}

// Connect opens a connection for a test's own queries, like pgx.Connect. In a simulation it
// connects through the simulated network. The queries then see the virtual time, and can wait for
// locks without stopping the virtual clock.
func Connect(ctx context.Context, tb testing.TB, url string) (*pgx.Conn, error) {
	config, err := pgx.ParseConfig(url)
	if err != nil {
		return nil, err
	}
	config.DialFunc = sim.Dialer(tb)
	return pgx.ConnectConfig(ctx, config)
}

// DropTriggerSQL returns statements that drop the named trigger on the messages table, if the
// trigger exists. They take locks in the same order as an insert: first the parent table, then the
// partitions. A plain DROP TRIGGER locks the partitions first, and can therefore deadlock with an
// insert.
func DropTriggerSQL(name string) string {
	return "LOCK TABLE messages; DROP TRIGGER IF EXISTS " + name + " ON messages"
}

// Start restarts the server after Stop or Kill and waits until it accepts connections.
func (p *Postgres) Start() { sim.RunOnRealTime(p.tb, p.start) }

func (p *Postgres) start() {
	p.tb.Helper()
	if err := p.launchPostmaster(); err != nil {
		p.tb.Fatalf("start PostgreSQL: %v", err)
	}
	deadline := time.Now().Add(startTimeout)
	for {
		ctx, cancel := context.WithDeadline(context.Background(), deadline)
		conn, err := pgx.Connect(ctx, p.AdminURL())
		if err == nil {
			conn.Close(ctx)
		}
		cancel()
		if err == nil {
			return
		}
		select {
		case <-p.exited:
			p.tb.Fatalf("PostgreSQL exited during startup; its log:\n%s", p.logTail())
		case <-time.After(5 * time.Millisecond):
		}
		if time.Now().After(deadline) {
			p.tb.Fatalf("timed out connecting to PostgreSQL (%v); its log:\n%s", err, p.logTail())
		}
	}
}

// launchPostmaster starts the postmaster process without waiting for it to be ready.
func (p *Postgres) launchPostmaster() error {
	args := []string{"-D", filepath.Join(p.dir, "data"), "-k", p.dir, "-p", strconv.Itoa(p.port)}
	if !p.listensOnTCP {
		args = append(args, "-c", "listen_addresses=")
	} else {
		args = append(args, "-c", "listen_addresses=127.0.0.1")
	}
	cmd := p.command("postgres", append(args, p.settings...)...)
	log, err := os.OpenFile(filepath.Join(p.dir, "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	cmd.Stdout, cmd.Stderr = log, log
	exited, err := testenv.StartServer(cmd, syscall.SIGQUIT)
	if err == nil {
		p.process, p.exited = cmd.Process, exited
	}
	return err
}

// prepareDataDir creates the server's directory and copies the template data directory into it.
func (p *Postgres) prepareDataDir() error {
	template, err := p.ensureTemplateDataDir()
	if err != nil {
		return err
	}
	if p.dir, err = os.MkdirTemp("", "pg"); err != nil {
		return err
	}
	p.tb.Cleanup(p.cleanup)
	if p.processCredential != nil {
		if err := os.Chown(p.dir, int(p.processCredential.Uid), int(p.processCredential.Gid)); err != nil {
			return err
		}
	}
	if out, err := p.command("/bin/cp", "-a", "--reflink=auto", template, filepath.Join(p.dir, "data")).
		CombinedOutput(); err != nil {
		return fmt.Errorf("copy template: %w: %s", err, out)
	}
	if p.listensOnTCP {
		p.port = freeport.Port(p.tb)
	}
	return err
}

// cleanup stops the server and removes its directory at the end of the test.
func (p *Postgres) cleanup() {
	if p.process != nil {
		p.resumeProcesses()
		p.signalPostmaster(syscall.SIGQUIT)
		<-p.exited
	}
	if p.tb.Failed() {
		p.tb.Logf("end of PostgreSQL's log:\n%s", p.logTail())
	}
	if err := os.RemoveAll(p.dir); err != nil {
		p.tb.Errorf("remove PostgreSQL: %v", err)
	}
}

func (p *Postgres) logTail() []byte {
	text, err := os.ReadFile(filepath.Join(p.dir, "log"))
	if err != nil {
		return []byte(err.Error())
	}
	lines := bytes.Split(bytes.TrimSpace(text), []byte("\n"))
	return bytes.Join(lines[max(0, len(lines)-20):], []byte("\n"))
}

// command returns a command that runs as the server's OS user.
func (p *Postgres) command(program string, args ...string) *exec.Cmd {
	if !filepath.IsAbs(program) {
		program = filepath.Join(p.binDir, program)
	}
	cmd := exec.Command(program, args...)
	cmd.Dir = "/" // the server's OS user may have no access to the current directory
	cmd.Env = append(os.Environ(), "LC_ALL=C.UTF-8", "TZ=UTC")
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: p.processCredential}
	return cmd
}

// findPostgresBinDir returns the directory of the PostgreSQL binaries, or "" if PostgreSQL is not
// installed. By default it picks the newest installed version. To test against a specific version,
// set $FOREBAY_TEST_POSTGRES to that version's directory.
func findPostgresBinDir() string {
	if dir := os.Getenv("FOREBAY_TEST_POSTGRES"); dir != "" {
		return dir
	}
	// Ignore the error: Glob fails only for a malformed pattern.
	initdbPaths, _ := filepath.Glob("/usr/lib/postgresql/*/bin/initdb")
	newestBinDir, newestVersion := "", -1
	for _, path := range initdbPaths {
		dir := filepath.Dir(path)
		if version, err := strconv.Atoi(filepath.Base(filepath.Dir(dir))); err == nil && version > newestVersion {
			newestBinDir, newestVersion = dir, version
		}
	}
	if newestBinDir != "" {
		return newestBinDir
	}
	if path, err := exec.LookPath("initdb"); err == nil {
		return filepath.Dir(path)
	}
	return ""
}

// unprivilegedCredential returns the OS user to run the server as. PostgreSQL refuses to run as
// root, so if this process is root, the result is the user "nobody". Otherwise the result is nil,
// which means the current user.
func unprivilegedCredential() (*syscall.Credential, error) {
	if os.Geteuid() != 0 {
		return nil, nil
	}
	account, err := user.Lookup("nobody")
	if err != nil {
		return nil, err
	}
	uid, err := strconv.ParseUint(account.Uid, 10, 32)
	if err != nil {
		return nil, err
	}
	gid, err := strconv.ParseUint(account.Gid, 10, 32)
	return &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}, err
}
