//go:build system

package test

import (
	"slices"
	"strings"
	"time"
)

const backupDir = "/var/backups/forebay"

// checkBackupTimerRuns checks that the timer is enabled and waits for its next run.
func (m *machine) checkBackupTimerRuns() {
	m.t.Helper()
	m.mustRun("systemctl is-enabled forebay-backup.timer && systemctl is-active forebay-backup.timer")
}

// checkDailyBackup checks the rotation, the permissions and the failures of the daily backup, and
// restores one. The node must use the embedded store.
func checkDailyBackup(m *machine) {
	list := func() []string { return strings.Fields(m.mustRun("ls -A " + backupDir)) }
	// The earlier steps have stopped 'forebay*' and started only the service.
	m.checkBackupTimerRuns()
	m.mustRun("forebay status -o json | grep -q overdue_at")
	// The timer must not add a backup if the test runs at midnight.
	m.mustRun("systemctl disable --now forebay-backup.timer && " +
		"systemctl stop forebay-backup.service && rm -rf " + backupDir)
	m.mustFail("forebay status -o json | grep -q overdue_at")

	id := m.sendMessage("", "saved")
	m.follow("backup", "Daily backups")
	first := backupDir + "/" + list()[0]
	if got := m.mustRun("stat -c %U:%a " + backupDir + " " + first); got != "root:700\nroot:600" {
		m.t.Errorf("the directory and the backup have the permissions %q, want root's only", got)
	}

	// Seven old backups, a file of the administrator's, and the remains of a killed backup.
	m.mustRun("cd " + backupDir + " && rm daily-* && touch daily-2001010{1..7}T000000Z.zip mine.zip")
	before := list()
	m.mustRun("touch " + backupDir + "/.daily-20010108T000000Z.zip.forebay-1")
	wantFailure := func(want string) {
		m.t.Helper()
		m.mustFail("systemctl start forebay-backup")
		m.mustRun("systemctl is-failed forebay-backup && systemctl reset-failed forebay-backup")
		m.waitForJournal("forebay-backup", want)
		if got := list(); !slices.Equal(got, before) {
			m.t.Errorf("after a failed backup, got the files %v, want %v", got, before)
		}
	}
	const settings = "/etc/forebay/conf.d/70-backup.yaml"
	// Leave the node enough space to accept messages, but none to spare.
	m.mustRun("free=$(df --output=avail -B1 /var/lib/forebay | tail -n 1) && " +
		`echo "buffer: {min_free_disk_bytes: $((free * 6 / 10))}" > ` + settings +
		" && systemctl reload forebay")
	wantFailure("the WAL needs that space")
	m.waitForJournal("forebay", "The backup of node 1 failed")
	m.mustRun("rm " + settings + " && systemctl stop forebay.service") // the sockets keep listening
	wantFailure("the node is not running")
	m.mustFail("systemctl is-active forebay.service")

	m.mustRun("systemctl start forebay && systemctl start forebay-backup")
	after := list()
	if len(after) != 8 || !slices.Equal(after[:6], before[1:7]) || after[7] != "mine.zip" {
		m.t.Fatalf("got the files %v, want a new backup in place of the oldest of %v", after, before)
	}

	m.mustRun("systemctl stop 'forebay*' && rm -r /var/lib/forebay && forebay restore --yes " +
		backupDir + "/" + after[6] + " && chown -R forebay: /var/lib/forebay")
	// The installation starts the node, but must respect that the timer is disabled.
	m.mustRun("dpkg -i /root/forebay_VERSION_amd64.deb")
	m.waitForReady()
	m.mustRun("forebay message show " + id)
	m.sendMessage("", "again") // needs the restored API key
	m.mustFail("systemctl is-enabled forebay-backup.timer || systemctl is-active forebay-backup.timer")
	m.mustRun("systemctl enable --now forebay-backup.timer")
}

// waitForJournal waits until a unit has logged the text.
func (m *machine) waitForJournal(unit, text string) {
	m.t.Helper()
	eventually(m.t, time.Minute, unit+" has logged "+text, func() bool {
		return strings.Contains(m.mustRun("journalctl --no-pager -t "+unit), text)
	})
}
