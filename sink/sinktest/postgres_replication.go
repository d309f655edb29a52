package sinktest

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
)

// StartStandby starts a server that follows this one, which from then on commits nothing that the
// other doesn't have. Clients can only read there until Promote.
func (p *Postgres) StartStandby() *Postgres {
	p.tb.Helper()
	s := p.baseBackup("--write-recovery-conf")
	s.Start()
	p.ExecSQL("ALTER SYSTEM SET synchronous_standby_names = '*'") // in this server's own file
	p.ExecSQL("SELECT pg_reload_conf()")
	return s
}

// Backup copies the server as it is now. The copy does not run before Start.
func (p *Postgres) Backup() *Postgres {
	p.tb.Helper()
	return p.baseBackup()
}

func (p *Postgres) baseBackup(args ...string) *Postgres {
	p.tb.Helper()
	s := &Postgres{tb: p.tb, binDir: p.binDir, port: p.port, owner: p.owner, settings: p.settings, clock: p.clock}
	if err := s.copyFrom(p, args); err != nil {
		p.tb.Fatalf("copy PostgreSQL: %v", err)
	}
	if s.clock != nil {
		s.joinSimulation()
	}
	return s
}

func (p *Postgres) copyFrom(primary *Postgres, args []string) (err error) {
	if p.dir, err = os.MkdirTemp("", "pg"); err != nil {
		return err
	}
	p.tb.Cleanup(p.cleanup)
	if p.owner != nil {
		if err := os.Chown(p.dir, int(p.owner.Uid), int(p.owner.Gid)); err != nil {
			return err
		}
	}
	args = append(args, "--host="+primary.dir, "--port="+strconv.Itoa(primary.port), "--username="+pgSuperuser,
		"--pgdata="+filepath.Join(p.dir, "data"), "--checkpoint=fast")
	out, err := p.command("pg_basebackup", args...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("copy the primary: %w: %s", err, out)
	}
	return nil
}

// Promote makes a standby the server that is written to. The one that it followed must be gone.
func (p *Postgres) Promote() {
	p.tb.Helper()
	p.ExecSQL("SELECT pg_promote()")
}

// MultiHostURL is the connection string of whichever of two servers can be written to.
func (p *Postgres) MultiHostURL(standby *Postgres) string {
	return fmt.Sprintf("postgres://%s@/%s?host=%s,%s&port=%d,%d&target_session_attrs=read-write", pgRole, pgDatabase, p.dir, standby.dir, p.port, standby.port)
}

// DetachStandby has a standby follow no longer, and commits without it.
func (p *Postgres) DetachStandby(standby *Postgres) {
	p.tb.Helper()
	p.ExecSQL("ALTER SYSTEM RESET synchronous_standby_names")
	p.ExecSQL("SELECT pg_reload_conf()")
	standby.ExecSQL("ALTER SYSTEM SET primary_conninfo = ''")
	standby.ExecSQL("SELECT pg_reload_conf()")
}

// FailOver kills the server. From then on its standby answers in its place, with what it has. What
// the server had is left to the standby, which has stopped: Start makes it the old primary that
// comes back.
func (p *Postgres) FailOver(standby *Postgres) {
	p.tb.Helper()
	p.Kill()
	standby.Stop(StopFast)
	primaryData, standbyData, swapDir := filepath.Join(p.dir, "data"), filepath.Join(standby.dir, "data"), filepath.Join(p.dir, "aside")
	for _, move := range [][2]string{{primaryData, swapDir}, {standbyData, primaryData}, {swapDir, standbyData}} {
		if err := os.Rename(move[0], move[1]); err != nil {
			p.tb.Fatalf("fail over: %v", err)
		}
	}
	p.Start()
	p.Promote()
}
