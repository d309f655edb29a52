package pgtest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
)

// dataDirTemplateVersion is part of the template directory's name. Increment it whenever
// buildTemplateDir changes.
const dataDirTemplateVersion = 2

var initdbVersion = sync.OnceValues(func() ([]byte, error) {
	return exec.Command(filepath.Join(findPostgresBinDir(), "initdb"), "--version").Output()
})

// ensureTemplateDataDir returns the path of a template data directory, creating the directory if
// necessary. Test servers copy the template instead of running initdb, which takes longer than the
// rest of the startup. The template is cached in the temporary directory across test runs. Its name
// includes the OS user and the PostgreSQL version.
func (p *Postgres) ensureTemplateDataDir() (string, error) {
	version, err := initdbVersion()
	if err != nil {
		return "", fmt.Errorf("run initdb --version: %w", err)
	}
	// The output looks like "initdb (PostgreSQL) 15.18 (Debian …)".
	words := strings.Fields(string(version))
	if len(words) < 3 {
		return "", fmt.Errorf("parse initdb version %q", version)
	}
	uid := os.Geteuid()
	if p.processCredential != nil {
		uid = int(p.processCredential.Uid)
	}
	name := fmt.Sprintf("forebay-pgtest-%d-%d-%s", dataDirTemplateVersion, uid, words[2])
	path := filepath.Join(os.TempDir(), name)
	if info, err := os.Lstat(path); err == nil {
		// The temporary directory is world-writable, so trust the template only if it is owned by
		// the user that the PostgreSQL server runs as.
		if stat, ok := info.Sys().(*syscall.Stat_t); !ok || !info.IsDir() || int(stat.Uid) != uid {
			return "", fmt.Errorf("%s is not a directory owned by user %d: remove it", path, uid)
		}
		return path, nil
	}
	return path, p.buildTemplateDir(path)
}

// buildTemplateDir builds the template in a scratch directory and then renames that directory to
// path. The template is therefore either complete or absent. If two test binaries build it
// concurrently, only one of their templates is kept.
func (p *Postgres) buildTemplateDir(path string) error {
	workDir, err := os.MkdirTemp("", "pginit")
	if err != nil {
		return err
	}
	defer os.RemoveAll(workDir)
	passwordFile := filepath.Join(workDir, "password")
	if err := os.WriteFile(passwordFile, []byte(pgPassword), 0o644); err != nil {
		return err
	}
	if p.processCredential != nil {
		if err := os.Chown(workDir, int(p.processCredential.Uid), int(p.processCredential.Gid)); err != nil {
			return err
		}
	}
	data := filepath.Join(workDir, "data")
	initdb := p.command("initdb", "-D", data, "-N", "-E", "UTF8", "--locale=C.UTF-8", "-U", pgSuperuser,
		"--auth-local=trust", "--auth-host=scram-sha-256", "--pwfile="+passwordFile)
	if out, err := initdb.CombinedOutput(); err != nil {
		return fmt.Errorf("initdb: %w: %s", err, out)
	}
	// In single-user mode, PostgreSQL reads one statement per line. The template is kept small,
	// because each server copies it: it has no template1, and its WAL segment is a sparse file.
	singleUserCmd := p.command("postgres", "--single", "-D", data, "-c", "fsync=off",
		"-c", "wal_init_zero=off", "-c", "wal_recycle=off", "postgres")
	singleUserCmd.Stdin = strings.NewReader("CREATE ROLE " + pgRole + " LOGIN PASSWORD '" + pgPassword + "'\n" +
		"CREATE DATABASE " + pgDatabase + " OWNER " + pgRole + "\n" +
		"ALTER DATABASE template1 IS_TEMPLATE false\nDROP DATABASE template1\n" +
		"SELECT pg_switch_wal()\n")
	if out, err := singleUserCmd.CombinedOutput(); err != nil || strings.Contains(string(out), "ERROR") {
		return fmt.Errorf("create role and database: %v: %s", err, out)
	}
	if err := os.Rename(data, path); err != nil {
		if _, statErr := os.Stat(filepath.Join(path, "PG_VERSION")); statErr != nil {
			return fmt.Errorf("move template into place: %w", err)
		}
	}
	return nil
}
