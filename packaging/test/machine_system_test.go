//go:build system || containers

// Package test installs Forebay's Debian package on a machine with a real systemd. It carries out
// operator procedures and injects failures on that installation, and also tests the container
// image. The tests must run as root. They need the Debian packages systemd-container and
// mmdebstrap, which `make test-system` installs.
package test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// machine is a Debian container. Its init process is systemd, except in the Docker test, where it
// is dockerd.
type machine struct {
	t           *testing.T
	root        string // host path of the root directory
	initPID     int    // host PID of the machine's init process
	manual      *manual
	history     strings.Builder // every script that was run on the machine
	scheduledID string          // ID of a message that is scheduled for an hour after the start of the test
	opsAddress  string          // of the previous release, which an upgrade must keep
}

// machinePackages lists the packages that are installed on top of minimal Debian: the dependencies
// of the Forebay package and the programs that the manual's commands use.
const machinePackages = "systemd,systemd-sysv,dbus,debconf,init-system-helpers,procps,ca-certificates,sudo,curl,postgresql"

// readHostRelease returns the host's Debian codename and the path of the host's apt sources file.
// sources is empty if there is no such file.
func readHostRelease(t *testing.T) (suite string, sources []string) {
	t.Helper()
	release, err := os.ReadFile("/etc/os-release")
	must(t, "read /etc/os-release", err)
	for line := range strings.Lines(string(release)) {
		if name, ok := strings.CutPrefix(strings.TrimSpace(line), "VERSION_CODENAME="); ok {
			suite = name
		}
	}
	for _, file := range []string{"/etc/apt/sources.list.d/debian.sources", "/etc/apt/sources.list"} {
		if _, err := os.Stat(file); err == nil {
			return suite, []string{file}
		}
	}
	return suite, nil
}

// startRootFSBuild starts building a Debian root file system with the given packages in the
// background. The returned function waits for the build and returns the directory. The result is
// kept in the user's cache directory, like Go's build cache, for later runs and other checkouts.
func startRootFSBuild(t *testing.T, packages, suite string, sources ...string) (waitForBuild func() string) {
	t.Helper()
	cache, err := os.UserCacheDir()
	must(t, "find cache directory", err)
	cachedDir := filepath.Join(cache, "forebay-test",
		fmt.Sprintf("%s-%08x", suite, crc32.ChecksumIEEE([]byte(packages))))
	if _, err := os.Stat(cachedDir); err == nil {
		return func() string { return cachedDir }
	}
	buildDir := fmt.Sprint(cachedDir, ".", os.Getpid())
	must(t, "create build directory", os.MkdirAll(buildDir, 0o755))
	args := append([]string{"--variant=minbase", "--dpkgopt=force-unsafe-io", "--include=" + packages, suite, buildDir},
		sources...)
	var log bytes.Buffer
	build := exec.Command("mmdebstrap", args...)
	build.Stdout, build.Stderr = &log, &log
	must(t, "start mmdebstrap", build.Start())
	wait := sync.OnceValue(build.Wait)
	t.Cleanup(func() { // stops the build if the test fails before waiting for it
		build.Process.Signal(syscall.SIGTERM)
		wait()
		// buildDir can remain even after a successful build. That happens if another test run
		// finished first and put its own root file system in the cache.
		os.RemoveAll(buildDir)
	})
	return func() string {
		if err := wait(); err != nil {
			t.Fatalf("%v: %v\n%s", build, err, log.String())
		}
		if err := os.Rename(buildDir, cachedDir); err != nil && !errors.Is(err, syscall.ENOTEMPTY) &&
			!errors.Is(err, syscall.EEXIST) {
			t.Fatalf("move root file system into the cache: %v", err)
		}
		return cachedDir
	}
}

// mountOverlay mounts a writable overlay on rootFS and returns the mount point. Changes are
// discarded when the test ends.
func mountOverlay(t *testing.T, rootFS string) (root string) {
	t.Helper()
	dir := t.TempDir()
	mount := func(source, target, fsType, options string) {
		must(t, "create "+target, os.MkdirAll(target, 0o755))
		must(t, "mount "+target, syscall.Mount(source, target, fsType, 0, options))
		t.Cleanup(func() { syscall.Unmount(target, syscall.MNT_DETACH) })
	}
	mount("tmpfs", dir+"/layer", "tmpfs", "mode=755")
	for _, d := range []string{"upper", "work"} {
		must(t, "create overlay directory", os.Mkdir(dir+"/layer/"+d, 0o755))
	}
	mount("overlay", dir+"/root", "overlay",
		"lowerdir="+rootFS+",upperdir="+dir+"/layer/upper,workdir="+dir+"/layer/work")
	return dir + "/root"
}

// bootMachine boots systemd on a writable overlay of rootFS and waits until the boot has finished.
func bootMachine(t *testing.T, rootFS string) *machine {
	t.Helper()
	m := &machine{t: t, root: mountOverlay(t, rootFS)}
	var log bytes.Buffer
	cmd := exec.Command("systemd-nspawn", "--directory", m.root, "--register=no", "--keep-unit", "--boot",
		"--private-network", "--quiet", "--machine=forebay-"+strconv.Itoa(os.Getpid()))
	cmd.Stdout, cmd.Stderr = &log, &log
	leave := enterControlGroup(t)
	must(t, "start systemd-nspawn", cmd.Start())
	leave()
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()
	t.Cleanup(func() {
		if m.initPID != 0 {
			syscall.Kill(m.initPID, syscall.SIGKILL)
		}
		cmd.Process.Kill()
		<-exited
		if t.Failed() {
			t.Logf("machine console:\n%s", log.String())
		}
	})
	eventually(t, 2*time.Minute, "the machine has booted", func() bool {
		m.initPID = onlyChildPID(cmd.Process.Pid)
		_, err := m.tryRun("systemctl is-active --quiet multi-user.target")
		return err == nil
	})
	return m
}

// onlyChildPID returns the PID of a process's only child. It returns 0 if the process has no child
// or several children. systemd-nspawn can briefly have several children, because it starts a
// short-lived child before it starts init.
func onlyChildPID(parent int) int {
	children, _ := os.ReadFile(fmt.Sprintf("/proc/%d/task/%[1]d/children", parent))
	pid, _ := strconv.Atoi(strings.TrimSpace(string(children)))
	return pid
}

// enterControlGroup moves this process into a new cgroup, and returns a function that moves the
// process back. A systemd-nspawn process that is started in between inherits the new cgroup, and
// can create the cgroups that it needs next to that one. On a host that runs systemd,
// enterControlGroup does nothing, because systemd manages the cgroups.
func enterControlGroup(t *testing.T) (leave func()) {
	const hierarchy = "/sys/fs/cgroup/systemd"
	if _, err := os.Stat("/run/systemd/system"); err == nil {
		return func() {}
	}
	if _, err := os.Stat(hierarchy); err != nil {
		return func() {}
	}
	cgroup := fmt.Sprintf("%s/forebay-test-%d", hierarchy, os.Getpid())
	must(t, "create cgroup", os.MkdirAll(cgroup+"/nspawn", 0o755))
	membership, err := os.ReadFile("/proc/self/cgroup")
	must(t, "read /proc/self/cgroup", err)
	original := hierarchy
	for line := range strings.Lines(string(membership)) {
		if path, ok := strings.CutPrefix(strings.SplitN(strings.TrimSpace(line), ":", 2)[1], "name=systemd:"); ok {
			original += path
		}
	}
	moveTo := func(dir string) {
		must(t, "enter "+dir, os.WriteFile(dir+"/cgroup.procs", []byte(strconv.Itoa(os.Getpid())), 0o644))
	}
	moveTo(cgroup + "/nspawn")
	return func() { moveTo(original) }
}

// tryRun runs a shell script on the machine and returns its combined output.
func (m *machine) tryRun(script string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	m.history.WriteString(script + "\n")
	out, err := m.command(ctx, script).CombinedOutput()
	return strings.TrimSpace(string(out)), err
}

// command returns a command that runs a shell script in the machine's namespaces.
func (m *machine) command(ctx context.Context, script string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, "nsenter", "--target", strconv.Itoa(m.initPID), "--mount", "--uts", "--ipc",
		"--net", "--pid", "--cgroup", "--root", "--wd", "bash", "-c", script)
	cmd.WaitDelay = time.Second // a background process of the script may keep the output pipe open
	cmd.Env = []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND=noninteractive", "HOME=/root",
		"USER=root", "LC_ALL=C.UTF-8"}
	return cmd
}

// mustRun is like tryRun, but fails the test if the script fails.
func (m *machine) mustRun(script string) string {
	m.t.Helper()
	out, err := m.tryRun(script)
	if err != nil {
		journal, _ := m.tryRun("journalctl --no-pager -n 40 -u 'forebay*'")
		m.t.Fatalf("%s: %v\n%s\n%s", script, err, out, journal)
	}
	return out
}

// mustFail is like tryRun, but fails the test unless the script exits with a nonzero status.
func (m *machine) mustFail(script string) string {
	m.t.Helper()
	out, err := m.tryRun(script)
	if !errors.As(err, new(*exec.ExitError)) {
		m.t.Fatalf("%s: got error %v, want a nonzero exit status\n%s", script, err, out)
	}
	return out
}

// copyFile copies a file from the host to the machine.
func (m *machine) copyFile(from, to string) {
	m.t.Helper()
	content, err := os.ReadFile(from)
	must(m.t, "read "+from, err)
	must(m.t, "write "+to, os.WriteFile(m.root+to, content, 0o644))
}

// requireRoot skips the test unless it runs as root. Package testenv cannot be used for this,
// because it belongs to the main Go module, on which this module does not depend.
func requireRoot(t *testing.T) {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Skip("the test needs root")
	}
}

// requirePrograms skips the test if one of the programs is not installed.
func requirePrograms(t *testing.T, names ...string) {
	t.Helper()
	for _, name := range names {
		if _, err := exec.LookPath(name); err != nil {
			t.Skipf("%s is not installed", name)
		}
	}
}

func must(t *testing.T, action string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", action, err)
	}
}

func commandOutput(t *testing.T, cmd *exec.Cmd) string {
	t.Helper()
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %v\n%s", cmd, err, out)
	}
	return strings.TrimSpace(string(out))
}

// eventually polls cond until it returns true, and fails the test after the timeout.
func eventually(t *testing.T, timeout time.Duration, description string, cond func() bool) {
	t.Helper()
	deadline := time.Now().Add(timeout)
	for !cond() {
		if time.Now().After(deadline) {
			t.Fatalf("timed out after %v waiting until %s", timeout, description)
		}
		time.Sleep(200 * time.Millisecond) // Poll slowly, because most cond functions start a process on each call.
	}
}
