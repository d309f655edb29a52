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

	"forebay/appliance/testenv"
)

// Cgroup is a control group of the kernel whose processes get no more than so much
// memory: at the limit the kernel kills one of them.
type Cgroup struct {
	tb            testing.TB
	path          string
	limit         string // file with the limit
	oomEventsFile string // file with a line oom_kill
}

// NewCgroup makes one, with either version of the kernel's interface, for as long as the
// test runs: make it before its processes, which end first then. Only root may.
func NewCgroup(tb testing.TB, memoryLimit int64) *Cgroup {
	tb.Helper()
	testenv.RequireRoot(tb)
	const root = "/sys/fs/cgroup"
	g := &Cgroup{tb: tb, path: filepath.Join(root, "memory", fmt.Sprintf("forebay-test-%d-%d", os.Getpid(), time.Now().UnixNano()))}
	g.limit, g.oomEventsFile = "memory.limit_in_bytes", "memory.oom_control"
	if _, err := os.Stat(filepath.Join(root, "memory")); err != nil {
		g.path = filepath.Join(root, filepath.Base(g.path))
		g.limit, g.oomEventsFile = "memory.max", "memory.events"
	}
	g.create(memoryLimit)
	return g
}

// NewChild creates a control group below g. If bytes is 0, the child has no limit of its own.
func (g *Cgroup) NewChild(bytes int64) *Cgroup {
	g.tb.Helper()
	child := *g
	child.path = filepath.Join(g.path, "child")
	child.create(bytes)
	return &child
}

func (g *Cgroup) create(bytes int64) {
	tb := g.tb
	tb.Helper()
	if g.limit == "memory.max" { // in version 2, the parent must enable the controller
		if err := os.WriteFile(filepath.Join(filepath.Dir(g.path), "cgroup.subtree_control"), []byte("+memory"), 0o644); err != nil {
			tb.Fatalf("have groups limit memory: %v", err)
		}
	}
	if err := os.Mkdir(g.path, 0o755); err != nil {
		tb.Fatalf("make a control group: %v", err)
	}
	tb.Cleanup(func() {
		Eventually(tb, time.Minute, "the control group is empty", func() bool { return os.Remove(g.path) == nil })
	})
	if bytes == 0 {
		return
	}
	if err := os.WriteFile(filepath.Join(g.path, g.limit), strconv.AppendInt(nil, bytes, 10), 0o644); err != nil {
		tb.Fatalf("limit the memory of a control group: %v", err)
	}
}

// Command returns a command that runs a program, with its arguments, inside the control group.
func (g *Cgroup) Command(args ...string) *exec.Cmd {
	shell := []string{"-c", `echo $$ > "$0" && exec "$@"`, filepath.Join(g.path, "cgroup.procs")}
	return exec.Command("sh", append(shell, args...)...)
}

func (g *Cgroup) readFile(file string) string {
	text, err := os.ReadFile(filepath.Join(g.path, file))
	if err != nil {
		g.tb.Error(err)
	}
	return string(text)
}

// OOMKills is how many of its processes the kernel has killed for want of memory.
func (g *Cgroup) OOMKills() int {
	for line := range strings.Lines(g.readFile(g.oomEventsFile)) {
		if n, ok := strings.CutPrefix(strings.TrimSpace(line), "oom_kill "); ok {
			kills, _ := strconv.Atoi(n)
			return kills
		}
	}
	g.tb.Error("the kernel does not say how many it has killed")
	return 0
}
