//go:build system

package test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// checkRoutineOperations runs the manual's procedures for a healthy node.
func checkRoutineOperations(m *machine) {
	m.mustRun("forebay plan list | grep -w CHANNELS")
	m.follow("getting-started", "Send a message", "acme", "readers")
	m.follow("deployment", "Installing a single node", "apt install", "apt install -y", "fb_live_…",
		m.mustRun("cat /root/first.key"))
	m.follow("deployment", "Changing the configuration")
	m.follow("deployment", "Starting and stopping")
	m.follow("deployment", "Webhooks")
	m.follow("billing", "Billing customers")
	m.follow("monitoring", "Checking status from the command line")
	m.follow("tuning", "Measuring performance")
	m.follow("tuning", "Profiling", "seconds=30", "seconds=1")
	m.follow("emergency", "A runaway client")
	var keys struct{ Data []struct{ ID string } }
	must(m.t, "parse key list", json.Unmarshal([]byte(m.mustRun("forebay key list acme --output json")), &keys))
	m.follow("emergency", "Leaked API key", "KEYID", keys.Data[0].ID)
	m.follow("emergency", "Leaked webhook secret")
	m.follow("emergency", "Stop sending to a provider")
	for _, command := range []string{
		"token create anna --role viewer", "token revoke anna", "audit-log", "account show acme",
		"account set acme --plan enterprise", "limits show acme", "usage acme --deleted 1",
		"message list --status failed", "config reload",
	} {
		m.mustRun("forebay " + command) // These commands come from the table of symptoms in the manual.
	}
	// These come from the sections on overrides (billing.md) and platform keys (security.md).
	for _, step := range []struct{ command, want string }{
		{"limits set acme --burst 4321", "4321"},
		{"limits clear acme", "acme"},
		{"key create --platform --prefix user- --plan basic", "fb_live_"},
		{"platform set 'user-*' --plan premium", "premium"},
		{"platform list", "user-*"},
		{"platform secret show 'user-*'", "whsec_"},
		{"platform secret rotate 'user-*'", "whsec_"},
	} {
		if out := m.mustRun("forebay " + step.command); !strings.Contains(out, step.want) {
			m.t.Errorf("forebay %s printed %q, want it to contain %q", step.command, out, step.want)
		}
	}
	// The undeliverable messages from the earlier steps are still in the embedded store. `forebay
	// drain` reports them and may exit with an error, so "|| true" ignores its exit status.
	if out := m.mustRun("forebay drain --wait || true"); !strings.HasPrefix(out, "restarted") {
		m.t.Errorf(
			"forebay drain --wait printed %q, want the prefix \"restarted\", because systemd restarts the service", out)
	}
	m.waitForReady()
	// Change a setting, so that the configuration history has two versions. The steps below compare
	// these versions and roll back to the older one.
	m.mustRun("sed -i 's/1001/1003/' /etc/forebay/conf.d/50-test.yaml && systemctl reload forebay")
	version, err := strconv.Atoi(m.mustRun(`forebay config history | awk '$2 == "yes" { print $1 }'`))
	must(m.t, "parse current configuration version", err)
	if out := m.follow("emergency", "Roll back a configuration", "diff 3 4",
		fmt.Sprint("diff ", version-1, " ", version), "rollback 3",
		fmt.Sprint("rollback ", version-1)); !strings.Contains(out, "1003") {
		m.t.Errorf("the configuration diff lacks the new value 1003:\n%s", out)
	}
	// Check that the rollback has restored the configuration file.
	m.mustRun("grep -q 1001 /etc/forebay/conf.d/50-test.yaml && systemctl reload forebay")
	m.follow("deployment", "Listen addresses")
	// 0500000A:1F90 is how /proc/net/tcp writes 10.0.0.5:8080.
	if sockets := m.mustRun("cat /proc/net/tcp"); !strings.Contains(sockets, "0500000A:1F90") {
		m.t.Errorf("nothing listens on the socket's new address:\n%s", sockets)
	}
	m.mustRun(
		"rm -r /etc/systemd/system/forebay-api.socket.d && systemctl daemon-reload && systemctl stop 'forebay*' " +
			"&& systemctl start forebay")
}

// checkReleaseRollback rolls back to the previous release, which must lose nothing. It then upgrades
// again, finalizes, and goes back by restoring the backup from before the upgrade. Finally it
// upgrades a third time and puts back the data that the restore moved aside.
func checkReleaseRollback(m *machine) {
	m.mustRun("rm -f /etc/forebay/credentials/database_url")
	afterBackupID := m.sendMessage("", "later")
	m.follow("upgrading", "Roll back", "apt install", "apt install -y",
		"forebay status", "forebay message show "+afterBackupID)
	m.checkRunningPackage("/root/forebay_OLDER_amd64.deb")
	m.mustFail("systemctl is-failed forebay-backup.timer")

	m.follow("getting-started", "Install the package", "make package", ":",
		"apt install", "apt install -y")
	m.checkRunningPackage("/root/forebay_VERSION_amd64.deb")
	m.follow("upgrading", "Finalize")
	m.mustRun("apt install -y --allow-downgrades /root/forebay_OLDER_amd64.deb")
	m.follow("upgrading", "Go back after finalizing",
		"env FOREBAY_DATABASE_URL_FILE=/etc/forebay/credentials/database_url ", "")
	m.waitForReady()
	m.checkRunningPackage("/root/forebay_OLDER_amd64.deb")
	m.waitForVerification(true)
	m.mustRun("forebay message show " + m.scheduledID)
	m.mustFail("forebay message show " + afterBackupID) // this message was accepted after the backup

	m.mustRun("apt install -y /root/forebay_VERSION_amd64.deb && systemctl stop 'forebay*' && cd /var/lib/forebay && " +
		"rm -r raft wal store INVENTORY && mv pre-restore-*/* . && rmdir pre-restore-* && systemctl start forebay")
	m.waitForReady()
	m.verifyNoneMissing()
	m.mustRun("forebay message show " + m.scheduledID)
	m.mustRun("forebay message show " + afterBackupID)
}

// checkWALSalvage corrupts a message in the WAL, checks that the service does not start, and
// follows the manual's procedure to salvage the WAL.
func checkWALSalvage(m *machine) {
	// The marker contains no repetition, so compression leaves it unchanged and the test can find
	// it in the WAL's files.
	const marker = "QZXJ9K8WVY7H4B3U0G2P"
	// The database is unreachable from the moment the node first starts, so all messages stay in
	// the WAL.
	m.mustRun(`systemctl stop 'forebay*' && rm -r /var/lib/forebay && printf 'database: {url: ` +
		`"postgres://127.0.0.1:1/gone"}\n' > /etc/forebay/conf.d/60-gone.yaml && systemctl start forebay`)
	m.waitForReady()
	m.mustRun("forebay account create first --plan premium && forebay key create first > /root/first.key")
	m.sendMessage("", marker)
	m.mustRun("systemctl stop 'forebay*'")
	m.flipBit("/var/lib/forebay/wal", marker)
	m.mustFail("systemctl start forebay")
	// Append "|| true" to the manual's verify commands, so that their failure does not fail the
	// test. `forebay wal verify` is expected to fail, because it finds the corruption.
	out := m.follow("emergency", "The WAL is corrupt", "wal verify", "wal verify || true",
		// `forebay verify` fails if the corrupt WAL held the only copy of the message.
		"forebay verify", "forebay verify || true")
	for _, want := range []string{"corrupt (1 findings)", "/var/lib/forebay/wal.corrupt-"} {
		if !strings.Contains(out, want) {
			m.t.Errorf("salvage output lacks %q, want the corruption and the path of the old WAL:\n%s", want, out)
		}
	}
	m.mustRun("systemctl start forebay")
	m.waitForReady()
}

// checkBackupRestore configures the node to use PostgreSQL, with the database URL in a systemd
// credential. It then follows the manual's procedure for restoring a backup after the node has lost
// its disk.
func checkBackupRestore(m *machine) {
	m.mustRun("systemctl stop 'forebay*' && rm -r /var/lib/forebay /etc/forebay/conf.d/60-gone.yaml && systemctl " +
		"start forebay")
	m.follow("deployment", "Setting up PostgreSQL", "createuser --pwprompt forebay",
		`psql -c "CREATE ROLE forebay LOGIN PASSWORD 'secret'"`, "PASSWORD", "secret", "db.example", "127.0.0.1",
		"?sslmode=verify-full", "")
	m.follow("deployment", "Database ownership")
	m.follow("deployment", "Secrets", "TOKEN", "token")
	m.follow("deployment", "Channels", "PASSWORD", "secret")
	m.mustRun("sudo -u forebay test -r /etc/forebay/whatsapp.token")
	m.mustFail("sudo -u nobody ls /run/credentials/forebay.service")
	eventually(m.t, time.Minute, "the service is connected to PostgreSQL and has its credentials", func() bool {
		out, _ := m.tryRun("forebay status; ls /run/credentials/forebay.service")
		return strings.Contains(out, "postgres, up") && strings.Contains(out, "secret_smtp_password")
	})
	m.mustRun("forebay account create first --plan premium && forebay key create first > /root/first.key")
	m.runUnderLoad(func() {})
	m.follow("backup", "Restoring a backup", "sudo systemctl stop", m.sendAfterBackupCommand()+"sudo systemctl stop",
		// After starting the node, wait until it has connected to the database. The manual omits
		// this step, because the node connects before a person can type the next command.
		"systemctl start forebay",
		"systemctl start forebay\nuntil forebay status | grep 'postgres, up'; do sleep 0.1; done")
	m.follow("backup", "Resuming delivery after a restore")
	m.waitForReady()
	m.verifyNoneMissing()
	m.follow("emergency", "The database is down or lost")
	m.follow("emergency", "Messages are missing")
}

// sendAfterBackupCommand returns a shell command that sends a message and waits until the message
// is stored. Run the command after taking a backup, to create a message that is in the database but
// not in the backup.
func (m *machine) sendAfterBackupCommand() string {
	return "forebay send --key-file /root/first.key --wait 10 later\n"
}

// checkRemoveAndPurge checks that removing or purging the package keeps the data, unless the user
// confirms that the data should be deleted. It also checks that the package can be reinstalled
// afterward.
func checkRemoveAndPurge(m *machine) {
	m.mustRun("systemctl start forebay-backup") // with PostgreSQL, whose URL the unit cannot read
	m.mustRun("apt remove -y forebay")
	m.mustFail("systemctl is-active forebay-backup.timer")
	m.mustFail("systemctl is-active forebay.service")
	m.mustRun("test -d /var/lib/forebay/wal -a -f /etc/forebay/forebay.yaml")
	reinstall := func() { m.mustRun("apt install -y /root/forebay_VERSION_amd64.deb"); m.waitForReady() }
	reinstall()
	m.checkBackupTimerRuns()
	// "apt remove" kept the configuration files, so the reinstalled node uses the same database as
	// before and must still find every message.
	m.verifyNoneMissing()
	m.purgeInteractively("no")
	m.mustRun("ls " + backupDir + "/daily-*.zip")
	m.mustFail("find /etc/systemd /var/lib/systemd -name '*forebay-backup*' | grep .")
	m.mustRun("test -d /var/lib/forebay/wal -a ! -e /etc/forebay")
	// Purging the package deleted database.url, but the data directory still belongs to the
	// database that the URL pointed to.
	if out := m.mustRun("apt install -y /root/forebay_VERSION_amd64.deb; " +
		"journalctl --no-pager -u forebay.service | tail -n 20"); !strings.Contains(out, "Set database.url") {
		m.t.Errorf("the journal does not ask for database.url:\n%s", out)
	}
	m.mustRun("systemctl stop 'forebay*' && forebay restore --component store --empty --yes && chown -R forebay: " +
		"/var/lib/forebay && systemctl start forebay")
	m.waitForReady()
	m.mustRun("dpkg -P forebay") // dpkg runs noninteractively, so debconf takes the default answer and keeps the data
	m.mustRun("test -d /var/lib/forebay/wal -a ! -e /etc/forebay")
	m.mustRun("systemd-run --quiet --unit=taken systemd-socket-activate -l 127.0.0.1:8490 true")
	if out := m.mustRun(
		"apt install -y /root/forebay_VERSION_amd64.deb 2>&1 && dpkg --status forebay"); !strings.Contains(out,
		"a port is already in use") || !strings.Contains(out, "ok installed") {
		m.t.Errorf("with the ops port in use, want a warning and a successful installation, got:\n%s", out)
	}
	m.mustRun("systemctl stop taken 'forebay*' && systemctl start forebay")
	m.waitForReady()
	m.purgeInteractively("yes")
	m.mustRun("test ! -e /var/lib/forebay")
	if files := m.mustRun("ls -A " + backupDir); files != "mine.zip" {
		m.t.Errorf("after the purge, %s has %q, want only the administrator's file", backupDir, files)
	}
}

// checkCluster runs three nodes on one machine: the packaged service and two more processes. The
// two processes use the service's configuration, except for the per-node settings. checkCluster
// follows the manual to form a cluster, to recover from a lost quorum, and to grow a single node
// into a cluster.
func checkCluster(m *machine) {
	m.mustRun("apt install -y /root/forebay_VERSION_amd64.deb")
	// The two extra processes have no systemd credentials, so the URL is in the configuration.
	useNewDatabase := func(name string) {
		m.mustRun("sudo -u postgres createdb -O forebay -E UTF8 -T template0 " + name)
		m.mustRun(`echo 'database: {url: "postgres://forebay:secret@127.0.0.1/` + name +
			`"}' > /etc/forebay/conf.d/20-database.yaml`)
	}
	useNewDatabase("formed")
	toLoopback := []string{"10.0.0.1:", "127.0.0.1:", "10.0.0.2:", "127.0.0.2:", "10.0.0.3:", "127.0.0.3:"}
	startNode := func(n, peersEnv string) string {
		return "install -m 0640 -g forebay /root/certs/node-" + n + "*.pem /etc/forebay/cluster/\n" +
			"systemd-run --quiet --unit=node" + n + " --uid=forebay --property=StateDirectory=node" + n +
			" env FOREBAY_NODE=" + n + " FOREBAY_DATA_DIR=/var/lib/node" + n +
			" FOREBAY_HTTP_LISTEN=127.0.0.1:808" + n + " FOREBAY_HTTP_OPS_LISTEN=127.0.0.1:909" + n +
			" FOREBAY_HTTP_ADMIN_SOCKET=/var/lib/node" + n + "/admin.sock" + peersEnv +
			" FOREBAY_CLUSTER_LISTEN=127.0.0." + n + ":7070 FOREBAY_CLUSTER_TLS_CERT_FILE=/etc/forebay/cluster/node-" +
			n + ".pem" +
			" FOREBAY_CLUSTER_TLS_KEY_FILE=/etc/forebay/cluster/node-" + n +
			"-key.pem forebay serve --config /etc/forebay/forebay.yaml\n"
	}
	startService := "sudo systemctl start forebay"
	m.follow("deployment", "Setting up a three-node cluster",
		append(toLoopback, startService, startNode("2", "")+startNode("3", "")+startService)...)
	eventually(m.t, time.Minute, "the cluster has a leader", func() bool {
		out, _ := m.tryRun("forebay cluster status")
		return regexp.MustCompile(`leader +[123]`).MatchString(out)
	})
	m.checkBackupTimerRuns() // after a first installation
	m.mustRun("systemctl stop node2 node3")
	m.mustRun("systemctl start forebay-backup") // needs no quorum
	m.follow("emergency", "The cluster has lost its quorum")
	m.follow("emergency", "A lost node returns after recovery", "sudo systemctl stop 'forebay*'",
		"systemctl is-active node2 && exit 1",
		"sudo forebay restore",
		"env FOREBAY_NODE=2 FOREBAY_DATA_DIR=/var/lib/node2 FOREBAY_HTTP_ADMIN_SOCKET=/var/lib/node2/admin.sock "+
			"forebay restore",
		"/var/lib/forebay", "/var/lib/node2", startService, startNode("2", ""))
	eventually(m.t, time.Minute, "the lost node is a voter again", func() bool {
		out, _ := m.tryRun("forebay cluster status")
		return regexp.MustCompile(`(?m)^2 .*voter +yes`).MatchString(out)
	})
	useNewDatabase("grown")
	m.mustRun(
		"sed -i 's/, 2: .*}/}/' /etc/forebay/conf.d/40-cluster.yaml && systemctl stop node2 'forebay*' && rm -r " +
			"/var/lib/forebay /var/lib/node2 /var/lib/node3 && systemctl start forebay")
	singlePeerEnv := " FOREBAY_CLUSTER_PEERS='{1: \"127.0.0.1:7070\"}'"
	m.follow("deployment", "Growing from one node to three",
		append(toLoopback, "forebay cluster add 2",
			startNode("2", singlePeerEnv)+startNode("3", singlePeerEnv)+"forebay cluster add 2")...)
	eventually(m.t, time.Minute, "all three nodes are reachable voters", func() bool {
		out, _ := m.tryRun("forebay cluster status")
		return len(regexp.MustCompile(`(?m)^[123] .*(leader|voter) +yes`).FindAllString(out, -1)) == 3
	})
}

// purgeInteractively purges the package on a pseudo-terminal and replies to debconf's question
// about deleting the data.
func (m *machine) purgeInteractively(reply string) {
	m.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	cmd := m.command(ctx, `script -qec "env DEBIAN_FRONTEND=readline TERM=dumb apt purge -y forebay" /dev/null`)
	stdin, err := cmd.StdinPipe()
	must(m.t, "open stdin pipe", err)
	out, outWriter := io.Pipe()
	cmd.Stdout, cmd.Stderr = outWriter, outWriter
	must(m.t, "start apt purge", cmd.Start())
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait(); outWriter.Close() }()
	var transcript bytes.Buffer
	for chunk := make([]byte, 4096); ; {
		n, err := out.Read(chunk)
		asked := strings.Contains(transcript.String(), "Delete all messages and accounts stored by Forebay?")
		transcript.Write(chunk[:n])
		if !asked && strings.Contains(transcript.String(), "Delete all messages and accounts stored by Forebay?") {
			io.WriteString(stdin, reply+"\n")
		}
		if err != nil {
			break
		}
	}
	if err := <-exited; err != nil || !strings.Contains(transcript.String(), "Delete all messages") {
		m.t.Fatalf("purge with reply %s: got error %v, want success after the debconf question:\n%s",
			reply, err, transcript.String())
	}
}

// flipBit flips one bit in the first occurrence of text in each file under dir on the machine.
func (m *machine) flipBit(dir, text string) {
	m.t.Helper()
	changed := 0
	must(m.t, "corrupt files", filepath.WalkDir(m.root+dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return err
		}
		content, err := os.ReadFile(path)
		if offset := bytes.Index(content, []byte(text)); err == nil && offset >= 0 {
			content[offset] ^= 1
			changed++
			err = os.WriteFile(path, content, 0o600)
		}
		return err
	}))
	if changed == 0 {
		m.t.Fatalf("no file contains %q under %s, so nothing was corrupted", text, dir)
	}
}
