package pgtest

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"forebay/appliance/test/testenv"
)

const pgbouncerPort = 6432

// StartPgbouncer starts a real pgbouncer in front of p. It uses transaction pooling with a small
// pool, and runs until the test ends. rewriteURL changes a database URL so that connections go
// through pgbouncer. The test is skipped if pgbouncer is not installed. settings are lines of
// pgbouncer.ini that override those defaults.
func (p *Postgres) StartPgbouncer(settings ...string) (rewriteURL func(url string) string) {
	p.tb.Helper()
	pgbouncer := testenv.RequireProgram(p.tb, "pgbouncer")
	config := filepath.Join(p.dir, "pgbouncer.ini")
	text := fmt.Sprintf("[databases]\n* = host=%[1]s port=%[2]d\n[pgbouncer]\nunix_socket_dir=%[1]s\n"+
		"listen_port=%[3]d\nauth_type=trust\nauth_file=%[1]s/users\n"+
		"pool_mode=transaction\ndefault_pool_size=3\nlogfile=%[1]s/pgbouncer.log\n", p.dir, p.port, pgbouncerPort)
	text += strings.Join(settings, "\n") + "\n"
	for name, text := range map[string]string{
		config: text, filepath.Join(p.dir, "users"): fmt.Sprintf("%q \"\"\n", pgRole),
	} {
		if err := os.WriteFile(name, []byte(text), 0o644); err != nil {
			p.tb.Fatalf("start pgbouncer: %v", err)
		}
	}
	cmd := p.command(pgbouncer, "-q", config)
	exited, err := testenv.StartServer(cmd, syscall.SIGQUIT)
	if err != nil {
		p.tb.Fatalf("start pgbouncer: %v", err)
	}
	p.tb.Cleanup(func() {
		_ = cmd.Process.Signal(syscall.SIGKILL)
		<-exited
		if p.tb.Failed() {
			log, _ := os.ReadFile(filepath.Join(p.dir, "pgbouncer.log"))
			p.tb.Logf("end of pgbouncer's log:\n%s", log[max(len(log)-2000, 0):])
		}
	})
	socket := filepath.Join(p.dir, fmt.Sprintf(".s.PGSQL.%d", pgbouncerPort))
	for deadline := time.Now().Add(startTimeout); ; time.Sleep(5 * time.Millisecond) {
		conn, err := net.Dial("unix", socket)
		if err == nil {
			conn.Close()
			break
		}
		if time.Now().After(deadline) {
			log, _ := os.ReadFile(filepath.Join(p.dir, "pgbouncer.log"))
			p.tb.Fatalf("timed out connecting to pgbouncer: %v\n%s", err, log)
		}
	}
	return func(url string) string {
		return strings.Replace(url, fmt.Sprintf("port=%d", p.port), fmt.Sprintf("port=%d", pgbouncerPort), 1)
	}
}
