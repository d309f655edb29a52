package storage

import (
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"
)

// A disk error must not be reported as corruption. An operator who then restored a backup would
// needlessly lose all later changes.
func TestDiskErrorIsNotReportedAsCorruption(t *testing.T) {
	for err, wantCorrupt := range map[error]bool{
		syscall.EIO: false, syscall.ENOSPC: false, errors.New("invalid database"): true,
	} {
		got := classifyOpenError("/data/raft/raft.db", err)
		if errors.As(got, new(*CorruptError)) != wantCorrupt || !strings.Contains(got.Error(), "/data/raft/raft.db") ||
			!errors.Is(got, err) {
			t.Errorf("classifyOpenError(%v) = %v, want it to wrap the error, name the file, "+
				"and report only real corruption", err, got)
		}
	}
}

// forkSimulatingFSM simulates a child process that is forked while Open verifies the Raft log, and
// has not called exec yet. Such a child shares every open file.
type forkSimulatingFSM struct {
	raft.FSM
	t                  *testing.T
	duplicatedFilePath string
	duplicatedFDCount  int // how many open file descriptors for duplicatedFilePath have been duplicated
}

func (f *forkSimulatingFSM) Apply(*raft.Log) any {
	links, _ := filepath.Glob("/proc/self/fd/*")
	for _, link := range links {
		if target, _ := os.Readlink(link); target == f.duplicatedFilePath {
			fd, _ := strconv.Atoi(filepath.Base(link))
			if duplicateFD, err := syscall.Dup(fd); err == nil {
				f.duplicatedFDCount++
				f.t.Cleanup(func() { _ = syscall.Close(duplicateFD) })
			}
		}
	}
	return nil
}

func TestProcessForkedDuringVerificationDoesNotHoldFileLock(t *testing.T) {
	// Use virtual time, so that the test does not take longer if bbolt has to wait for the file
	// lock.
	synctest.Test(t, func(t *testing.T) {
		dir, err := filepath.EvalSymlinks(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		d, err := Open(Config{Dir: dir, Node: 1})
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(d.Log.StoreLog(&raft.Log{Index: 1, Term: 1, Type: raft.LogNoop}), d.Close()); err != nil {
			t.Fatal(err)
		}
		fsm := &forkSimulatingFSM{t: t, duplicatedFilePath: d.LogPath()}
		if err := d.verifyAndReplay(Config{FSM: fsm}); err != nil || fsm.duplicatedFDCount == 0 {
			t.Fatalf("verify: %v; %d descriptors were inherited", err, fsm.duplicatedFDCount)
		}
		if err := d.openLog(false, nil); err != nil {
			t.Fatalf("open for writing: %v", err)
		}
		if err := d.Log.Close(); err != nil {
			t.Error(err)
		}
	})
}
