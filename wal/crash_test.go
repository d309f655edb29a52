package wal

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
)

// runChildUntil starts cmd, a child process that writes to a WAL. Once the child has accepted the
// given number of messages, runChildUntil calls stopChild. It returns after the child has exited
// and all of the child's events have been recorded in h.
func (h *childProcessEventLog) runChildUntil(t *testing.T, cmd *exec.Cmd, messages int, stopChild func()) {
	t.Helper()
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() {
		if t.Failed() {
			_ = cmd.Process.Kill()
			_ = cmd.Wait()
			t.Logf("child stderr:\n%.4000s", stderr.String())
		}
	}()
	countReached, stdoutClosed := make(chan struct{}), make(chan struct{})
	go func() { defer close(stdoutClosed); h.readEvents(stdout, messages, countReached) }()
	select {
	case <-countReached:
		stopChild()
	case <-stdoutClosed:
		if !h.walFailed {
			t.Fatalf("the child exited unexpectedly: %v", cmd.Wait())
		}
	case <-time.After(5 * time.Minute):
		t.Fatal("timed out waiting for the child")
	}
	<-stdoutClosed
	err = cmd.Wait()
	if _, wasKilled := err.(*exec.ExitError); err != nil && !wasKilled {
		t.Fatal(err)
	}
}

func TestKillAtAnyMomentLosesNothing(t *testing.T) {
	t.Parallel()
	rnd := rand.New(rand.NewPCG(testenv.Seed(t), 0))
	cfg := realTimeConfig(filepath.Join(tempDir(t), "wal"), 1<<20)
	events := newChildEventLog()
	total := 0
	for round := range testenv.IterationCount(5, 200) {
		cmd := childCommand(t, "write", "DIR="+cfg.Dir, fmt.Sprint("FROM=", events.nextMessageNumber()))
		events.runChildUntil(t, cmd, rnd.IntN(3000), func() { _ = cmd.Process.Kill() })
		total += len(events.messageNumberByAcceptedID)
		l := mustOpen(t, cfg)
		events.checkAgainstWAL(t, l, rnd.IntN(3) == 0)
		if rnd.IntN(2) == 0 {
			mustClose(t, l)
			continue
		}
		// Give the next child a copy of the open WAL, as if this process had been killed.
		to := filepath.Join(filepath.Dir(cfg.Dir), fmt.Sprint("copy", round))
		copyTree(t, cfg.Dir, to)
		mustClose(t, l)
		if err := os.RemoveAll(cfg.Dir); err != nil {
			t.Fatal(err)
		}
		cfg.Dir = to
	}
	if total == 0 {
		t.Fatal("the children accepted nothing")
	}
	t.Logf("%d messages", events.nextMessageNumber())
}
