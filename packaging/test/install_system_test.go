//go:build system

package test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func TestMakeInstallPutsPatchedProductUnderPrefix(t *testing.T) {
	requirePrograms(t, "make", "git")
	stage := filepath.Join(t.TempDir(), "Ann's stage")
	commandOutput(t, exec.Command("sh", "-ec", `umask 077; make -C ../.. install DESTDIR="$1" PREFIX=/opt/fb`,
		"sh", stage))

	prefix := stage + "/opt/fb/"
	for file, want := range map[string]os.FileMode{
		"bin": 0o755, "bin/forebay": 0o755, "share/man/man1/forebay-backup.1": 0o644,
		"share/bash-completion/completions/forebay": 0o644, "share/doc/forebay/backup.md": 0o644,
		"share/forebay/forebay.yaml": 0o644, "share/forebay/forebay.rules.yml": 0o644,
	} {
		if info, err := os.Stat(prefix + file); err != nil {
			t.Error(err)
		} else if got := info.Mode().Perm(); got != want {
			t.Errorf("%s has the mode %v, want %v", file, got, want)
		}
	}
	version := commandOutput(t, exec.Command(prefix+"bin/forebay", "version", "-o", "json"))
	if !strings.Contains(version, `"badger_patched": true`) {
		t.Errorf("got %s, want a binary with the patch for Badger", version)
	}
}

func TestPlainGoBuildRefusesToServe(t *testing.T) {
	dir := t.TempDir()
	build := exec.Command("go", "build", "-C", "../..", "-overlay=", "-ldflags=-s", "-o", dir,
		"./appliance/cmd/forebay")
	commandOutput(t, build)
	out, err := exec.Command(dir+"/forebay", "serve", "--config", dir+"/none.yaml").CombinedOutput()
	if err == nil || !strings.Contains(string(out), "`make build`") {
		t.Errorf("got %v and %q, want a failure that says to use make", err, out)
	}
}
