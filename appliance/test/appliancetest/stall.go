package appliancetest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"forebay/appliance/test/testenv"
)

// DiskStall makes the disk appear unresponsive to one process.
type DiskStall struct {
	traceFile string // output file of strace
	cmd       *exec.Cmd
}

// StallDisk uses strace to delay every sync call of the process by syncDelay. It requires root for
// ptrace, and returns once all threads are traced.
func (p *Process) StallDisk(syncDelay time.Duration) *DiskStall {
	p.tb.Helper()
	testenv.RequireRoot(p.tb)
	s := &DiskStall{traceFile: filepath.Join(p.tb.TempDir(), "stall")}
	const syscalls = "fsync,fdatasync,msync"
	s.cmd = exec.Command(testenv.RequireProgram(p.tb, "strace"), "-f", "-o", s.traceFile, "-e", "trace="+syscalls,
		"-e", fmt.Sprintf("inject=%s:delay_enter=%d", syscalls, syncDelay.Microseconds()), "-p", fmt.Sprint(p.PID()))
	stderrFile := filepath.Join(p.tb.TempDir(), "stderr")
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

// End ends the stall, and the delayed syncs continue immediately. It may be called more than once,
// and after the process has exited.
func (s *DiskStall) End() {
	if s.cmd.ProcessState == nil {
		s.cmd.Process.Kill()
		s.cmd.Wait()
	}
}

// StalledSyncs returns the number of syncs that have been delayed so far.
func (s *DiskStall) StalledSyncs() int {
	text, err := os.ReadFile(s.traceFile)
	if err != nil {
		return 0
	}
	return strings.Count(string(text), "sync(")
}
