package pgtest

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink/retry"
)

// This file has the faults of a server that responds, but whose commits are slow, stuck or lost.
// They are for simulations.

// StallCommits makes the server wait for a synchronous standby that does not exist. A durable commit
// then keeps its locks and stays invisible, and no standby that exists gets to acknowledge it.
func (p *Postgres) StallCommits() {
	p.tb.Helper()
	p.waitMonitor.includesCommits.Store(true)
	p.setStandbyNames("absent")
}

func (p *Postgres) setStandbyNames(names string) {
	p.tb.Helper()
	p.ExecSQL("ALTER SYSTEM SET synchronous_standby_names = '" + names + "'")
	p.ExecSQL("SELECT pg_reload_conf()")
	// The checkpointer applies the setting, and handles the signal before it begins a checkpoint.
	p.ExecSQL("CHECKPOINT")
}

// SlowDownCommits makes each durable commit take as long as on a disk that needs syncTime for each
// sync: the commit waits for the sync in progress, and then for its own. The function end restores
// the speed, and returns the number of commits that were delayed.
func (p *Postgres) SlowDownCommits(syncTime time.Duration) (end func() (delayedCount int)) {
	p.tb.Helper()
	p.StallCommits()
	conn, err := Connect(p.tb.Context(), p.tb, p.AdminURL())
	if err != nil {
		p.tb.Fatalf("slow down commits: %v", err)
	}
	// Canceling the wait for a standby completes the commit.
	const syncSQL = `SELECT array_agg(backend_xid::text),
			count(CASE WHEN backend_xid::text = ANY($1) THEN pg_cancel_backend(pid) END)
		FROM pg_stat_activity WHERE wait_event = 'SyncRep'`
	ctx, cancel := context.WithCancel(p.tb.Context())
	var syncer sync.WaitGroup
	delayedCount := 0
	syncer.Go(func() {
		defer conn.Close(context.Background())
		var waiting []string
		for count := 0; retry.Sleep(ctx, syncTime) == nil; delayedCount += count {
			err := conn.QueryRow(context.Background(), syncSQL, waiting).Scan(&waiting, &count)
			if err != nil {
				p.tb.Errorf("complete slow commits: %v", err)
			}
		}
	})
	p.tb.Cleanup(syncer.Wait)
	return func() int {
		cancel()
		syncer.Wait()
		p.setStandbyNames("")
		p.waitMonitor.includesCommits.Store(false)
		return delayedCount
	}
}

// StallDisk uses strace to make every sync of the server hang until the test ends. It requires root.
func (p *Postgres) StallDisk() {
	p.tb.Helper()
	testenv.RequireRoot(p.tb)
	const syscalls = "fsync,fdatasync"
	cmd := exec.Command(testenv.RequireProgram(p.tb, "strace"), "-f", "-o", filepath.Join(p.dir, "syncs"),
		"-e", "trace="+syscalls, "-e", "inject="+syscalls+":delay_enter=3600s")
	pids := append(p.childPIDs(), p.PostmasterPID())
	for _, pid := range pids {
		cmd.Args = append(cmd.Args, "-p", fmt.Sprint(pid))
	}
	p.waitMonitor.includesCommits.Store(true)
	if err := cmd.Start(); err != nil {
		p.tb.Fatalf("start strace: %v", err)
	}
	p.tb.Cleanup(func() {
		_ = cmd.Process.Kill() // the syncs continue
		_ = cmd.Wait()
	})
	sim.RunOnRealTime(p.tb, func() {
		for deadline := time.Now().Add(startTimeout); len(pids) > 0; time.Sleep(time.Millisecond) {
			status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pids[0])) // empty after an exit
			if !bytes.Contains(status, []byte("TracerPid:\t0\n")) {
				pids = pids[1:]
			} else if time.Now().After(deadline) {
				p.tb.Fatalf("timed out attaching strace to process %d", pids[0])
			}
		}
	})
}

// SuspendWALWriter keeps asynchronous commits in the server's memory until the next durable commit,
// so that Kill loses them.
func (p *Postgres) SuspendWALWriter() {
	p.tb.Helper()
	for _, pid := range p.childPIDs() {
		title, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)) // empty after an exit
		if bytes.Contains(title, []byte("walwriter")) {
			p.suspendWhileIdle(pid)
			return
		}
	}
	p.tb.Fatal("PostgreSQL has no WAL writer")
}

// suspendWhileIdle suspends a background process at a point where it holds no lock.
func (p *Postgres) suspendWhileIdle(pid int) {
	for {
		p.signalProcess(pid, syscall.SIGSTOP)
		sim.RunOnRealTime(p.tb, func() { p.waitUntilStopped(pid) })
		if p.waitMonitor.hasRow(fmt.Sprintf(
			"SELECT FROM pg_stat_get_activity(%d) WHERE wait_event_type = 'Activity'", pid)) {
			return
		}
		p.signalProcess(pid, syscall.SIGCONT)
		sim.RunOnRealTime(p.tb, func() { time.Sleep(time.Millisecond) })
	}
}
