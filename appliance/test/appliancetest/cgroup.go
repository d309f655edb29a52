package appliancetest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
)

// Cgroup is a Linux control group with a memory limit. When the limit is reached, the kernel kills
// one of the group's processes.
type Cgroup struct {
	tb              testing.TB
	path            string
	memoryLimitFile string // name of the file that holds the memory limit
	oomEventsFile   string // name of the file that has the oom_kill counter
}

// NewCgroup creates a control group (cgroup v1 or v2) that is limited to memoryLimit bytes. The
// group is removed when the test ends. NewCgroup requires root.
//
// Call NewCgroup before creating the processes that will run in the group. Cleanups run in reverse
// order, so the processes are then stopped before the group is removed.
func NewCgroup(tb testing.TB, memoryLimit int64) *Cgroup {
	tb.Helper()
	testenv.RequireRoot(tb)
	const root = "/sys/fs/cgroup"
	g := &Cgroup{
		tb:   tb,
		path: filepath.Join(root, "memory", fmt.Sprintf("forebay-test-%d-%d", os.Getpid(), time.Now().UnixNano())),
	}
	g.memoryLimitFile, g.oomEventsFile = "memory.limit_in_bytes", "memory.oom_control"
	if _, err := os.Stat(filepath.Join(root, "memory")); err != nil {
		g.path = filepath.Join(root, filepath.Base(g.path))
		g.memoryLimitFile, g.oomEventsFile = "memory.max", "memory.events"
	}
	g.createWithMemoryLimit(memoryLimit)
	return g
}

// NewChild creates a control group below g. If limitBytes is 0, the child has no limit of its own.
func (g *Cgroup) NewChild(limitBytes int64) *Cgroup {
	g.tb.Helper()
	child := *g
	child.path = filepath.Join(g.path, "child")
	child.createWithMemoryLimit(limitBytes)
	return &child
}

func (g *Cgroup) createWithMemoryLimit(bytes int64) {
	tb := g.tb
	tb.Helper()
	// This is cgroup v2, where the parent cgroup must enable the memory controller.
	if g.memoryLimitFile == "memory.max" {
		if err := os.WriteFile(filepath.Join(filepath.Dir(g.path), "cgroup.subtree_control"), []byte("+memory"),
			0o644); err != nil {
			tb.Fatalf("enable the memory controller: %v", err)
		}
	}
	if err := os.Mkdir(g.path, 0o755); err != nil {
		tb.Fatalf("create control group: %v", err)
	}
	tb.Cleanup(func() {
		Eventually(tb, time.Minute, "the control group is empty", func() bool { return os.Remove(g.path) == nil })
	})
	if bytes == 0 {
		return
	}
	if err := os.WriteFile(filepath.Join(g.path, g.memoryLimitFile), strconv.AppendInt(nil, bytes, 10),
		0o644); err != nil {
		tb.Fatalf("set memory limit of control group: %v", err)
	}
}

// Command returns a command that runs a program, with its arguments, inside the control group.
func (g *Cgroup) Command(args ...string) *exec.Cmd {
	shellArgs := []string{"-c", `echo $$ > "$0" && exec "$@"`, filepath.Join(g.path, "cgroup.procs")}
	return exec.Command("sh", append(shellArgs, args...)...)
}

func (g *Cgroup) readFile(file string) string {
	text, err := os.ReadFile(filepath.Join(g.path, file))
	if err != nil {
		g.tb.Error(err)
	}
	return string(text)
}

// OOMKills returns the number of the group's processes that the kernel's OOM killer has killed.
func (g *Cgroup) OOMKills() int {
	for line := range strings.Lines(g.readFile(g.oomEventsFile)) {
		if n, ok := strings.CutPrefix(strings.TrimSpace(line), "oom_kill "); ok {
			kills, _ := strconv.Atoi(n)
			return kills
		}
	}
	g.tb.Error("the control group has no oom_kill counter")
	return 0
}
