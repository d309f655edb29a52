//go:build system

package test

import (
	"encoding/json"
	"fmt"
	"hash/crc32"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// TestPackageLifecycle takes one installation from the first install to the purge. Wherever the
// manual gives commands for a step, the test runs those commands. Finally it checks that every
// command in the manual is covered by a test.
func TestPackageLifecycle(t *testing.T) {
	requireRoot(t)
	requirePrograms(t, "make", "mmdebstrap", "systemd-nspawn", "nsenter")
	suite, sources := readHostRelease(t)
	waitForRootFS := startRootFSBuild(t, machinePackages, suite, sources...)
	previousDeb, currentDeb := buildLastRelease(t), buildPackage(t, currentVersion)
	m := bootMachine(t, waitForRootFS())
	m.manual = readManual(t)
	must(t, "create directory", os.MkdirAll(m.root+"/root/dist", 0o755))
	m.copyFile(previousDeb, "/root/forebay_OLDER_amd64.deb")
	m.copyFile(currentDeb, "/root/dist/forebay_VERSION_amd64.deb")
	m.copyFile(currentDeb, "/root/forebay_VERSION_amd64.deb")

	step := func(name string, f func(*machine)) {
		if !t.Failed() {
			start := time.Now()
			f(m)
			t.Logf("%s: %.1f s", name, time.Since(start).Seconds())
		}
	}
	step("install the previous release", installPreviousRelease)
	step("upgrade under load", checkUpgrade)
	step("roll back the release", checkReleaseRollback)
	step("check the installed files and units", checkInstalledFiles)
	step("run routine operations", checkRoutineOperations)
	step("restart under load", checkRestart)
	step("reload the configuration", checkReload)
	step("edit the configuration", checkConfigEdit)
	step("recover from SIGKILL", checkKillRecovery)
	step("recover from a hang", checkWatchdogRecovery)
	step("recover from failed starts", checkFailedStarts)
	step("start while the ops port is in use", checkOpsPortInUse)
	step("make and restore daily backups", checkDailyBackup)
	step("salvage a corrupt WAL", checkWALSalvage)
	step("restore a backup with PostgreSQL", checkBackupRestore)
	step("install a package that cannot use the data", checkIncompatiblePackage)
	step("remove, reinstall and purge", checkRemoveAndPurge)
	step("form and recover a cluster", checkCluster)
	if !t.Failed() {
		for _, command := range m.manual.findUntested(m.history.String()) {
			t.Errorf("no test covers this part of the manual: %s", command)
		}
	}
}

// currentVersion is the version of the package that is built from the current source. It sorts
// after every release, so that apt treats the package as an upgrade.
const currentVersion = "999.0.0~test"

// buildLastRelease builds the package of the last release in releases.txt and returns its path.
func buildLastRelease(t *testing.T) string {
	t.Helper()
	cmd := exec.Command("../scripts/build-last-release.sh", "package")
	cmd.Stderr = t.Output()
	path, err := cmd.Output()
	must(t, "build the last release", err)
	return strings.TrimSpace(string(path))
}

// checkRunningPackage checks that the service's process runs the binary from the given package.
func (m *machine) checkRunningPackage(deb string) {
	m.t.Helper()
	executable := "/proc/" + m.unitProperty("MainPID") + "/exe"
	m.mustRun("dpkg-deb --fsys-tarfile " + deb + " | tar -xO ./usr/bin/forebay | cmp " + executable)
	m.t.Log(m.mustRun("forebay version"))
}

// buildPackage builds the Debian package with the given version and returns its path.
func buildPackage(t *testing.T, version string) string {
	t.Helper()
	root, err := filepath.Abs("../..")
	must(t, "find repository root", err)
	cmd := exec.Command("make", "--silent", "package", "VERSION="+version, "DEB_VERSION="+version)
	cmd.Dir = root
	commandOutput(t, cmd)
	deb := filepath.Join(root, "dist",
		"forebay_"+version+"_"+commandOutput(t, exec.Command("go", "env", "GOARCH"))+".deb")
	t.Cleanup(func() { os.Remove(deb) })
	return deb
}

// installPreviousRelease installs the previous release and submits messages to it. One message is
// scheduled for an hour later, so that it stays pending during the upgrade and the rollback.
func installPreviousRelease(m *machine) {
	m.mustRun("dpkg -i /root/forebay_OLDER_amd64.deb")
	m.waitForReady()
	m.checkRunningPackage("/root/forebay_OLDER_amd64.deb")
	m.opsAddress = strings.Fields(m.mustRun("systemctl show -P Listen forebay-ops.socket"))[0]
	m.mustRun("printf 'buffer: {batch_size: 1001}\n' > /etc/forebay/conf.d/50-test.yaml")
	m.mustRun("forebay account create first --plan premium && forebay key create first > /root/first.key")
	m.scheduledID = m.sendMessage("--channel webhook --to https://example.org/ --send-at "+
		time.Now().Add(time.Hour).UTC().Format(time.RFC3339), "later")
	m.runUnderLoad(func() {})
	m.verifyNoneMissing()
}

// sendMessage runs `forebay send` and returns the message's ID.
func (m *machine) sendMessage(flags, text string) string {
	m.t.Helper()
	var sent struct{ ID string }
	must(m.t, "parse output of forebay send",
		json.Unmarshal([]byte(m.mustRun("forebay send --output json --key-file /root/first.key "+flags+" "+text)),
			&sent))
	return sent.ID
}

// checkUpgrade upgrades the package under load, and checks that the process is replaced and that
// the configuration and all messages are preserved.
func checkUpgrade(m *machine) {
	m.follow("upgrading", "Back up")
	m.t.Log(m.follow("upgrading", "Check the new release"))
	m.runUnderLoad(func() { m.follow("upgrading", "Install", "apt install", "apt install -y") })
	m.checkRunningPackage("/root/forebay_VERSION_amd64.deb")
	m.checkBackupTimerRuns()
	m.mustRun("systemctl is-active forebay-ops.socket && curl -sSf -m 30 " + m.opsAddress + "/healthz")
	if config := m.mustRun("forebay config show"); !strings.Contains(config, "1001") {
		m.t.Errorf("the upgrade changed the configuration:\n%s", config)
	}
	m.verifyNoneMissing()
	m.mustRun("forebay message show " + m.scheduledID)
}

// checkIncompatiblePackage checks that a package that cannot use the data leaves the running process
// alone, and that `forebay upgrade check` sees the service's environment and credentials. The node
// must use PostgreSQL, with the URL in a credential.
func checkIncompatiblePackage(m *machine) {
	wantOutput := func(script, want string) {
		m.t.Helper()
		if out := m.mustRun(script + " 2>&1"); !strings.Contains(out, want) {
			m.t.Errorf("the output of %s lacks %q:\n%s", script, want, out)
		}
	}
	const formatFile, newerFormat = "/var/lib/forebay/FORMAT", `{"format_version":99}`
	checksum := crc32.Checksum([]byte(newerFormat), crc32.MakeTable(crc32.Castagnoli))
	m.mustRun(fmt.Sprintf("cp %s /root/ && echo '%s %08x' > %[1]s", formatFile, newerFormat, checksum))
	pid := m.unitProperty("MainPID")
	wantOutput("dpkg -i /root/forebay_VERSION_amd64.deb", "NOT restarted")
	if m.unitProperty("MainPID") != pid {
		m.t.Error("the installation stopped the running process")
	}
	m.mustRun("cat /root/FORMAT > " + formatFile)
	wantOutput("sudo -u forebay forebay upgrade check", "no pending migrations")

	m.mustRun("systemctl stop forebay.service") // the sockets keep listening
	wantOutput("forebay upgrade check", "no pending migrations")
	wantOutput("sudo -u forebay forebay upgrade check", "only partly checked")
	const dropIns = "/run/systemd/system/forebay.service.d"
	m.mustRun("mkdir " + dropIns + ` && printf '[Service]\nEnvironment="FOREBAY_DATA_DIR=/a $b"\n` +
		`EnvironmentFile=-/root/env\n' > ` + dropIns + "/env.conf && systemctl daemon-reload")
	wantOutput("forebay upgrade check", "/a $b holds no data")
	wantOutput("echo FOREBAY_DATA_DIR=/c > /root/env && forebay upgrade check", "/c holds no data")
	if m.unitProperty("MainPID") != "0" {
		m.t.Error("the check started the service")
	}
	m.mustRun("rm -r " + dropIns + " && systemctl daemon-reload && systemctl start forebay")
	m.waitForReady()
}

// checkInstalledFiles checks the installed files, their permissions, and the hardening of the unit.
func checkInstalledFiles(m *machine) {
	m.mustRun("test $(stat -c %U:%a /var/lib/forebay) = forebay:700")
	m.mustRun("test $(stat -c %U:%G:%a /run/forebay/admin.sock) = root:forebay:660")
	m.mustRun(
		"systemd-analyze --man=no verify forebay.service forebay-api.socket forebay-ops.socket forebay-admin.socket")
	m.mustRun("systemd-analyze --man=no verify forebay-backup.service forebay-backup.timer")
	m.mustRun("test -f /usr/share/man/man1/forebay.1.gz -a -f /usr/share/bash-completion/completions/forebay")
	m.follow("security", "systemd hardening")
}

// checkRestart checks that restarts under load neither fail a request nor lose a message.
func checkRestart(m *machine) {
	oldPID := m.unitProperty("MainPID")
	m.runUnderLoad(func() {
		for range 2 {
			m.mustRun("systemctl restart forebay.service")
			m.waitForReady()
		}
	})
	if newPID := m.unitProperty("MainPID"); newPID == oldPID {
		m.t.Errorf("process %s was not restarted", oldPID)
	}
	m.verifyNoneMissing()
}

// checkReload checks that `systemctl reload` applies a valid configuration, and that it fails for
// an invalid configuration without stopping the service.
func checkReload(m *machine) {
	m.mustRun(`sed -i 's/1001/1002/' /etc/forebay/conf.d/50-test.yaml`)
	m.mustRun("systemctl reload forebay.service")
	if config := m.mustRun("forebay config show"); !strings.Contains(config, "1002") {
		m.t.Errorf("after the reload, forebay config show lacks the new value 1002:\n%s", config)
	}
	m.mustRun(`sed -i 's/1002/many/' /etc/forebay/conf.d/50-test.yaml`)
	// The command `systemctl reload` waits for the result of the reload. It fails because the node
	// rejects the value "many".
	m.mustFail("systemctl reload forebay.service")
	m.mustRun("systemctl is-active forebay.service")
	m.mustRun(`sed -i 's/many/1001/' /etc/forebay/conf.d/50-test.yaml`)
	m.mustRun("systemctl reload forebay.service")
}

// checkConfigEdit checks that `forebay config edit` can change the packaged configuration file,
// although the service itself cannot write to that file. It also checks that the command rejects an
// invalid change.
func checkConfigEdit(m *machine) {
	m.mustRun("EDITOR='sed -i 1i#edited' forebay config edit forebay.yaml")
	m.mustRun("grep -qx '#edited' /etc/forebay/forebay.yaml")
	m.mustFail("EDITOR='sed -i 1ibufer:' forebay config edit forebay.yaml")
	m.mustRun("EDITOR='sed -i 1d' forebay config edit forebay.yaml")
	m.mustFail("grep -e bufer -e '#edited' /etc/forebay/forebay.yaml")
	m.mustRun("systemctl reload forebay.service") // The reload checks that the service can still read the edited file.
}

// checkKillRecovery checks that systemd restarts a killed process and that no message is lost.
func checkKillRecovery(m *machine) {
	oldPID := m.unitProperty("MainPID")
	m.mustRun("kill -9 " + oldPID)
	m.waitForNewProcess(oldPID)
	m.verifyNoneMissing()
}

// checkFailedStarts checks that the service waits between restarts while it keeps failing to start.
// Once the cause is fixed, the service must come up on its own.
func checkFailedStarts(m *machine) {
	m.mustRun("echo 'bufer: {}' > /etc/forebay/conf.d/60-typo.yaml && kill -9 " + m.unitProperty("MainPID"))
	eventually(m.t, time.Minute, "the service backs off between starts", func() bool {
		return strings.Contains(m.mustRun("journalctl --no-pager -u forebay.service"), "starts failed; retrying in 2s")
	})
	if limit := m.unitProperty("StartLimitIntervalUSec"); limit != "0" {
		m.t.Errorf("StartLimitIntervalUSec = %s, want 0, so that systemd never stops restarting the service", limit)
	}
	m.mustRun("journalctl --no-pager -u forebay.service | grep '60-typo.yaml:1: bufer'")
	m.mustRun("rm /etc/forebay/conf.d/60-typo.yaml")
	m.waitForReady()
}

// checkOpsPortInUse starts the service while another program listens on the ops port. The service
// must start, report the conflict, and listen on the port once the port is free.
func checkOpsPortInUse(m *machine) {
	m.mustRun("systemctl stop 'forebay*'")
	m.mustRun("systemd-run --unit taker systemd-socket-activate --listen " + m.opsAddress + " /bin/cat")
	port := netip.MustParseAddrPort(m.opsAddress).Port()
	eventually(m.t, time.Minute, "the other program listens on the ops port", func() bool {
		_, err := m.tryRun(fmt.Sprintf("grep -q '0100007F:%04X 00000000:0000' /proc/net/tcp", port))
		return err == nil
	})
	m.mustRun("systemctl start forebay.service")
	m.waitForReady()
	reportsConflict := func() bool { return strings.Contains(m.mustRun("forebay status"), "http.ops_listen") }
	eventually(m.t, time.Minute, "the status reports that the ops port is in use", reportsConflict)
	m.mustRun("systemctl stop taker")
	eventually(m.t, time.Minute, "the status no longer reports that the ops port is in use", func() bool {
		return !reportsConflict()
	})
	m.mustRun("systemctl restart forebay.service")
	m.waitForReady()
	m.mustRun("systemctl is-active forebay-ops.socket")
}

// checkWatchdogRecovery checks that the systemd watchdog replaces a process that hangs, and that no
// message is lost.
func checkWatchdogRecovery(m *machine) {
	m.mustRun("mkdir -p /run/systemd/system/forebay.service.d && printf '[Service]\nWatchdogSec=3\n" +
		"TimeoutAbortSec=1\n' > /run/systemd/system/forebay.service.d/test.conf && systemctl daemon-reload && " +
		"systemctl restart forebay.service")
	m.waitForReady()
	oldPID := m.unitProperty("MainPID")
	m.mustRun("kill -STOP " + oldPID)
	m.waitForNewProcess(oldPID)
	if journal := m.mustRun("journalctl --no-pager -u forebay.service"); !strings.Contains(journal,
		"Watchdog timeout") {
		m.t.Errorf("the journal reports no watchdog timeout:\n%s", journal)
	}
	m.mustRun("rm -r /run/systemd/system/forebay.service.d && systemctl daemon-reload")
	m.verifyNoneMissing()
}
