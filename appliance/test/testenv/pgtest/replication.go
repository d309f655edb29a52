package pgtest

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
)

// StartStandby starts a standby server that is a synchronous streaming replica of p. From then on,
// each commit on p waits for the standby. The standby is read-only until Promote is called.
func (p *Postgres) StartStandby() *Postgres {
	p.tb.Helper()
	s := p.baseBackup("--write-recovery-conf")
	s.Start()
	// Enable synchronous replication only after the base backup, so that the standby does not
	// inherit the setting.
	p.ExecSQL("ALTER SYSTEM SET synchronous_standby_names = '*'")
	p.ExecSQL("SELECT pg_reload_conf()")
	return s
}

// Backup takes a base backup of p and returns a new server that uses the backup as its data. The
// new server does not run until its Start method is called.
func (p *Postgres) Backup() *Postgres {
	p.tb.Helper()
	return p.baseBackup()
}

func (p *Postgres) baseBackup(args ...string) *Postgres {
	p.tb.Helper()
	s := &Postgres{tb: p.tb, binDir: p.binDir, port: p.port, processCredential: p.processCredential,
		settings: p.settings, clock: p.clock}
	if err := s.copyFrom(p, args); err != nil {
		p.tb.Fatalf("take base backup: %v", err)
	}
	if s.clock != nil {
		s.joinSimulatedNetwork()
	}
	return s
}

func (p *Postgres) copyFrom(primary *Postgres, args []string) (err error) {
	if p.dir, err = os.MkdirTemp("", "pg"); err != nil {
		return err
	}
	p.tb.Cleanup(p.cleanup)
	if p.processCredential != nil {
		if err := os.Chown(p.dir, int(p.processCredential.Uid), int(p.processCredential.Gid)); err != nil {
			return err
		}
	}
	args = append(args, "--host="+primary.dir, "--port="+strconv.Itoa(primary.port), "--username="+pgSuperuser,
		"--pgdata="+filepath.Join(p.dir, "data"), "--checkpoint=fast")
	out, err := p.command("pg_basebackup", args...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("run pg_basebackup: %w: %s", err, out)
	}
	return nil
}

// Promote promotes a standby to primary. The old primary must already be stopped.
func (p *Postgres) Promote() {
	p.tb.Helper()
	p.ExecSQL("SELECT pg_promote()")
}

// MultiHostURL returns a connection string that lists both servers, p and standby. A client
// connects to the one that is currently the primary.
func (p *Postgres) MultiHostURL(standby *Postgres) string {
	return fmt.Sprintf("postgres://%s@/%s?host=%s,%s&port=%d,%d&target_session_attrs=read-write",
		pgRole, pgDatabase, p.dir, standby.dir, p.port, standby.port)
}

// DetachStandby stops replication to standby. From then on, p commits without waiting for the
// standby.
func (p *Postgres) DetachStandby(standby *Postgres) {
	p.tb.Helper()
	p.ExecSQL("ALTER SYSTEM RESET synchronous_standby_names")
	p.ExecSQL("SELECT pg_reload_conf()")
	standby.ExecSQL("ALTER SYSTEM SET primary_conninfo = ''")
	standby.ExecSQL("SELECT pg_reload_conf()")
}

// FailOver simulates a failover. It kills the primary p, swaps the data directories of p and
// standby, and starts p again as the promoted server. Clients therefore find the standby's data at
// p's address.
//
// Afterward, standby is stopped and holds the old primary's data. Call standby.Start to simulate
// the old primary coming back.
func (p *Postgres) FailOver(standby *Postgres) {
	p.tb.Helper()
	p.Kill()
	standby.Stop(StopFast)
	p.RestoreFrom(standby)
	p.Promote()
}

// RestoreFrom starts p with the data of other, which gets p's data. Both must be stopped.
func (p *Postgres) RestoreFrom(other *Postgres) {
	p.tb.Helper()
	data, otherData, swapDir := filepath.Join(p.dir, "data"), filepath.Join(other.dir, "data"),
		filepath.Join(p.dir, "swap")
	for _, move := range [][2]string{{data, swapDir}, {otherData, data}, {swapDir, otherData}} {
		if err := os.Rename(move[0], move[1]); err != nil {
			p.tb.Fatalf("swap data directories: %v", err)
		}
	}
	p.Start()
}
