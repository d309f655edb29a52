//go:build system

package test

import (
	"os/exec"
	"strings"
	"testing"
)

// TestMakePatchesOnlyThePinnedBadger works in a copy without .git, whose path has a space and a
// symbolic link.
func TestMakePatchesOnlyThePinnedBadger(t *testing.T) {
	requirePrograms(t, "make", "git")
	dir := t.TempDir()
	shell := func(script string) *exec.Cmd { return exec.Command("sh", "-ec", script, "sh", dir) }
	commandOutput(t, shell(`mkdir "$1/Ann's copy"; ln -s "Ann's copy" "$1/link"; cd ../..
		cp -r --parents Makefile go.mod go.sum httpapi/client/go.mod packaging/badger \
			packaging/scripts "$1/link"`))
	const printReplacement = `cd "$1/link"; make --silent VERSION=test print --eval \
		'print: patched-badger; $(PATCHED) go list -m github.com/dgraph-io/badger/v4'`
	got := commandOutput(t, shell(printReplacement))
	if !strings.HasSuffix(got, "=> ./bin/badger") {
		t.Errorf("make builds with %s, want ./bin/badger", got)
	}
	commandOutput(t, shell(`cd "$1/link"; grep -q readErr bin/badger/table/iterator.go
		sed -i 's/^Version: .*/Version: v4.0.0/' packaging/badger/compaction.patch`))
	out, err := shell(printReplacement).CombinedOutput()
	if err == nil || !strings.Contains(string(out), "is for Badger v4.0.0") {
		t.Errorf("with a patch for another version: got %v and %q, want a failure", err, out)
	}
}
