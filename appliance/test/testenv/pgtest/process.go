package pgtest

import (
	"bytes"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"forebay/appliance/test/testenv/sim"
)

// StopMode is a PostgreSQL shutdown mode, represented by the signal that requests it.
type StopMode syscall.Signal

// Shutdown modes, named as in pg_ctl.
const (
	// StopFast makes PostgreSQL roll back transactions, disconnect clients and write a checkpoint.
	StopFast      = StopMode(syscall.SIGINT)
	StopImmediate = StopMode(syscall.SIGQUIT) // abort; the next start runs crash recovery
)

// Stop stops the server and waits for it to exit.
func (p *Postgres) Stop(mode StopMode) {
	p.tb.Helper()
	p.signalPostmaster(syscall.Signal(mode))
	<-p.exited
}

// Kill sends SIGKILL to all of the server's processes, and returns once they have all exited.
// Killing only some would not simulate a crash of the whole server, because the surviving processes
// would notice and react.
func (p *Postgres) Kill() { sim.RunOnRealTime(p.tb, p.killAll) }

func (p *Postgres) killAll() {
	p.tb.Helper()
	// Suspend the processes first, so that none can start or exit while they are being killed.
	processes := p.suspendProcesses()
	for _, pid := range processes {
		p.signalProcess(pid, syscall.SIGKILL)
	}
	<-p.exited
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	// The remaining processes are not children of this process, so wait(2) cannot be used on them.
	// Poll until they have exited.
	for _, pid := range processes[1:] {
		for isProcessAlive(pid) {
			<-tick.C
		}
	}
}

// isProcessAlive reports whether the process exists and is not a zombie.
func isProcessAlive(pid int) bool {
	state := processState(pid)
	return state != 0 && state != 'Z' && state != 'X'
}

// processState returns the state letter from /proc/PID/stat, or 0 if the process does not exist.
func processState(pid int) byte {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return 0
	}
	_, rest, _ := bytes.Cut(stat, []byte(") ")) // the state follows the program's name
	if len(rest) == 0 {
		return 0
	}
	return rest[0]
}

// PostmasterPID returns the process ID of the postmaster, the parent of the server's other
// processes.
func (p *Postgres) PostmasterPID() int { return p.process.Pid }

// CPUTime returns the total CPU time used by the postmaster's child processes, including
// those that have exited, such as autovacuum workers.
func (p *Postgres) CPUTime() (cpuTime time.Duration) {
	p.tb.Helper()
	childPIDsText, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%[1]d/children", p.PostmasterPID()))
	if err != nil {
		p.tb.Fatalf("list processes: %v", err)
	}
	for _, pid := range strings.Fields(string(childPIDsText)) {
		// Ignore the error: if the process has exited, stat is empty and adds no CPU time.
		stat, _ := os.ReadFile("/proc/" + pid + "/schedstat")
		first, _, _ := strings.Cut(string(stat), " ")
		ns, _ := strconv.ParseInt(first, 10, 64)
		cpuTime += time.Duration(ns)
	}
	return cpuTime + p.exitedChildrenCPUTime()
}

// exitedChildrenCPUTime returns the postmaster's cutime plus cstime from proc(5), which counts
// hundredths of a second.
func (p *Postgres) exitedChildrenCPUTime() time.Duration {
	p.tb.Helper()
	var userTicks, systemTicks int64
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", p.PostmasterPID()))
	if err == nil {
		fields := strings.Fields(string(stat))
		_, err = fmt.Sscan(fields[15]+" "+fields[16], &userTicks, &systemTicks)
	}
	if err != nil {
		p.tb.Fatalf("read CPU time: %v", err)
	}
	return time.Duration(userTicks+systemTicks) * 10 * time.Millisecond
}

// Pause makes the server hang until Resume is called: connections stay open but get no responses.
// Outside a simulation, Pause suspends the server process. In a simulation, waiting for a suspended
// process would block the virtual clock, so Pause partitions the server's host from the network
// instead.
func (p *Postgres) Pause() {
	p.tb.Helper()
	if network := sim.NetworkOf(p.tb); network != nil {
		network.Isolate(p.Host())
		return
	}
	p.suspendProcesses()
}

// suspendProcesses suspends all of the server's processes with SIGSTOP and returns their PIDs. The
// postmaster's PID comes first. suspendProcesses waits until the kernel reports each process as
// stopped. Until then, the postmaster can still fork and a backend can still respond.
func (p *Postgres) suspendProcesses() []int {
	p.tb.Helper()
	p.signalProcess(p.process.Pid, syscall.SIGSTOP)
	p.waitUntilStopped(p.process.Pid)
	stoppedPIDs := []int{p.process.Pid}
	// The kernel's list of child processes can omit a process while another process is exiting.
	// Read the list repeatedly, until all known processes are stopped and no new process appears.
	for foundNew := true; foundNew; {
		foundNew = false
		for _, pid := range p.childPIDs() {
			if !slices.Contains(stoppedPIDs, pid) {
				p.signalProcess(pid, syscall.SIGSTOP)
				stoppedPIDs, foundNew = append(stoppedPIDs, pid), true
			}
		}
		for _, pid := range stoppedPIDs {
			p.waitUntilStopped(pid)
		}
	}
	return stoppedPIDs
}

// waitUntilStopped waits until the process is suspended or has exited.
func (p *Postgres) waitUntilStopped(pid int) {
	deadline := time.Now().Add(startTimeout)
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for isProcessAlive(pid) && processState(pid) != 'T' {
		if time.Now().After(deadline) {
			p.tb.Fatalf("timed out suspending PostgreSQL process %d, which is in state %c",
				pid, processState(pid))
		}
		<-tick.C
	}
}

// Resume undoes Pause.
func (p *Postgres) Resume() {
	if network := sim.NetworkOf(p.tb); network != nil {
		network.Rejoin(p.Host())
		return
	}
	p.resumeProcesses()
}

func (p *Postgres) resumeProcesses() {
	for _, pid := range p.childPIDs() {
		p.signalProcess(pid, syscall.SIGCONT)
	}
	p.signalPostmaster(syscall.SIGCONT)
}

// signalPostmaster sends a signal to the postmaster (PostgreSQL's main process) if that process is
// still running.
func (p *Postgres) signalPostmaster(s syscall.Signal) {
	select {
	case <-p.exited: // do not signal: another process may have the PID by now
	default:
		p.process.Signal(s)
	}
}

func (p *Postgres) signalProcess(pid int, s syscall.Signal) {
	if err := syscall.Kill(pid, s); err != nil && err != syscall.ESRCH {
		p.tb.Errorf("send %v to process %d of PostgreSQL: %v", s, pid, err)
	}
}

// childPIDs returns the PIDs of the postmaster's child processes. Each child is in its own Unix
// session, so the children cannot be signaled as one process group.
func (p *Postgres) childPIDs() []int {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%d/children", p.process.Pid, p.process.Pid))
	if err != nil {
		return nil // the postmaster has exited
	}
	var pids []int
	for _, field := range strings.Fields(string(text)) {
		if pid, err := strconv.Atoi(field); err == nil {
			pids = append(pids, pid)
		}
	}
	return pids
}
