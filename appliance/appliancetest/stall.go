package appliancetest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"forebay/appliance/testenv"
)

// DiskStall is a disk that has stopped answering one process.
type DiskStall struct {
	traceFile string // file
	cmd       *exec.Cmd
}

// StallDisk has the disk of the process stop: from now on every sync of it takes
// as long as given, by strace, which needs leave to trace (root). It returns once
// all threads are traced.
func (p *Process) StallDisk(syncDelay time.Duration) *DiskStall {
	p.tb.Helper()
	testenv.RequireRoot(p.tb)
	s := &DiskStall{traceFile: filepath.Join(p.tb.TempDir(), "stall")}
	const syscalls = "fsync,fdatasync,msync"
	s.cmd = exec.Command(testenv.RequireProgram(p.tb, "strace"), "-f", "-o", s.traceFile, "-e", "trace="+syscalls,
		"-e", fmt.Sprintf("inject=%s:delay_enter=%d", syscalls, syncDelay.Microseconds()), "-p", fmt.Sprint(p.PID()))
	stderrFile := filepath.Join(p.tb.TempDir(), "said")
	out, err := os.Create(stderrFile)
	if err != nil {
		p.tb.Fatal(err)
	}
	defer out.Close()
	s.cmd.Stderr = out
	if err := s.cmd.Start(); err != nil {
		p.tb.Fatalf("strace (this test needs root, and strace): %v", err)
	}
	p.tb.Cleanup(s.End)
	Eventually(p.tb, time.Minute, "strace is attached", func() bool {
		text, err := os.ReadFile(stderrFile)
		return err == nil && strings.Contains(string(text), "attached")
	})
	return s
}

// End has the disk run again; what was under way goes on at once. It may be
// called again, and after the process has ended.
func (s *DiskStall) End() {
	if s.cmd.ProcessState == nil {
		s.cmd.Process.Kill()
		s.cmd.Wait()
	}
}

// StalledSyncs is how many syncs were held up so far.
func (s *DiskStall) StalledSyncs() int {
	text, err := os.ReadFile(s.traceFile)
	if err != nil {
		return 0
	}
	return strings.Count(string(text), "sync(")
}
