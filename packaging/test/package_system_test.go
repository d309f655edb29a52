//go:build system

package test

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// TestPackage is the life of an installation, in order, by the manual's own commands
// where it has any. At the end none of the manual's commands is left.
func TestPackage(t *testing.T) {
	requireRoot(t)
	requirePrograms(t, "make", "mmdebstrap", "systemd-nspawn", "nsenter")
	suite, sources := hosts(t)
	tree := debian(t, software, suite, sources...)
	former, deb := packageOf(t, formerVersion), packageOf(t, thisVersion)
	m := boot(t, tree())
	m.manual = readManual(t)
	must(t, "make a directory", os.MkdirAll(m.root+"/root/dist", 0o755))
	m.copy(former, "/root/forebay_OLDER_amd64.deb")
	m.copy(deb, "/root/dist/forebay_VERSION_amd64.deb")
	m.copy(deb, "/root/forebay_VERSION_amd64.deb")

	step := func(name string, f func(*machine)) {
		if !t.Failed() {
			start := time.Now()
			f(m)
			t.Logf("%s: %.1f s", name, time.Since(start).Seconds())
		}
	}
	step("install the release before this one", begin)
	step("upgrade under load", upgrade)
	step("take the release back", takeBack)
	step("the unit", looks)
	step("an operator's day", operate)
	step("restart under load", restart)
	step("reload", reload)
	step("edit", edit)
	step("kill", kill)
	step("hang", hang)
	step("starts that fail", failStarts)
	step("a port that is taken", takePort)
	step("a damaged log", salvage)
	step("a database, and a lost disk", restore)
	step("remove, install again, purge", remove)
	step("a cluster", cluster)
	if !t.Failed() {
		for _, command := range m.manual.left(m.typed.String()) {
			t.Errorf("no test does what the manual says: %s", command)
		}
	}
}

// The release before this one is this program, too, by a lower version.
const (
	formerVersion = "0.0.9~test"
	thisVersion   = "0.1.0~test"
)

func packageOf(t *testing.T, version string) string {
	t.Helper()
	root, err := filepath.Abs("../..")
	must(t, "name the repository", err)
	cmd := exec.Command("make", "--silent", "package", "VERSION="+version, "DEB_VERSION="+version)
	cmd.Dir = root
	output(t, cmd)
	deb := filepath.Join(root, "dist", "forebay_"+version+"_"+output(t, exec.Command("go", "env", "GOARCH"))+".deb")
	t.Cleanup(func() { os.Remove(deb) })
	return deb
}

// begin has the former release take messages, of which one waits for its hour until
// the end of this test.
func begin(m *machine) {
	m.run("dpkg -i /root/forebay_OLDER_amd64.deb")
	m.awaitReady()
	m.run("printf 'buffer: {batch_size: 1001}\n' > /etc/forebay/conf.d/50-test.yaml")
	m.run("forebay account create first --plan premium && forebay key create first > /root/first.key")
	m.waits = m.send("--channel webhook --to https://example.org/ --send-at "+time.Now().Add(time.Hour).UTC().Format(time.RFC3339), "later")
	m.underLoad(func() {})
	m.audit()
}

// send sends a message and returns its id.
func (m *machine) send(options, text string) string {
	m.t.Helper()
	var sent struct{ ID string }
	must(m.t, "read the answer", json.Unmarshal([]byte(m.run("forebay send --output json --key-file /root/first.key "+options+" "+text)), &sent))
	return sent.ID
}

func upgrade(m *machine) {
	before := m.property("MainPID")
	m.follow("emergency", "Before an upgrade")
	m.underLoad(func() {
		m.follow("README", "Run it", "make package", ":", "apt install", "apt install -y")
	})
	if after := m.property("MainPID"); after == before {
		m.t.Error("the old process is still there")
	}
	if shown := m.run("forebay config show"); !strings.Contains(shown, "1001") {
		m.t.Errorf("the upgrade changed the configuration:\n%s", shown)
	}
	m.audit()
	m.run("forebay message show " + m.waits)
}

func looks(m *machine) {
	m.run("test $(stat -c %U:%a /var/lib/forebay) = forebay:700")
	m.run("test $(stat -c %U:%G:%a /run/forebay/admin.sock) = root:forebay:660")
	m.run("systemd-analyze --man=no verify forebay.service forebay-api.socket forebay-ops.socket forebay-admin.socket")
	m.run("test -f /usr/share/man/man1/forebay.1.gz -a -f /usr/share/bash-completion/completions/forebay")
	m.follow("security", "Measures")
}

func restart(m *machine) {
	before := m.property("MainPID")
	m.underLoad(func() {
		for range 2 {
			m.run("systemctl restart forebay.service")
			m.awaitReady()
		}
	})
	if after := m.property("MainPID"); after == before {
		m.t.Errorf("the process %s was not restarted", before)
	}
	m.audit()
}

func reload(m *machine) {
	m.run(`sed -i 's/1001/1002/' /etc/forebay/conf.d/50-test.yaml`)
	m.run("systemctl reload forebay.service")
	if shown := m.run("forebay config show"); !strings.Contains(shown, "1002") {
		m.t.Errorf("after a reload forebay config show says\n%s", shown)
	}
	m.run(`sed -i 's/1002/many/' /etc/forebay/conf.d/50-test.yaml`)
	m.fails("systemctl reload forebay.service") // waits for the answer, which is no
	m.run("systemctl is-active forebay.service")
	m.run(`sed -i 's/many/1001/' /etc/forebay/conf.d/50-test.yaml`)
	m.run("systemctl reload forebay.service")
}

// edit changes the packaged file, which the service itself can't write.
func edit(m *machine) {
	m.run("EDITOR='sed -i 1i#edited' forebay config edit forebay.yaml")
	m.run("grep -qx '#edited' /etc/forebay/forebay.yaml")
	m.fails("EDITOR='sed -i 1ibufer:' forebay config edit forebay.yaml")
	m.run("EDITOR='sed -i 1d' forebay config edit forebay.yaml")
	m.fails("grep -e bufer -e '#edited' /etc/forebay/forebay.yaml")
	m.run("systemctl reload forebay.service") // it can still read the file
}

func kill(m *machine) {
	before := m.property("MainPID")
	m.run("kill -9 " + before)
	m.awaitOther(before)
	m.audit()
}

// failStarts: what keeps the service from starting for a while does not keep it down.
func failStarts(m *machine) {
	m.run("mv /etc/forebay/forebay.yaml /root/ && kill -9 " + m.property("MainPID"))
	eventually(m.t, time.Minute, "it tries again, more slowly", func() bool {
		return strings.Contains(m.run("journalctl --no-pager -u forebay.service"), "starts have failed; trying again in 2s")
	})
	if limit := m.property("StartLimitIntervalUSec"); limit != "0" {
		m.t.Errorf("systemd gives up when too many starts fail within %s", limit)
	}
	m.run("mv /root/forebay.yaml /etc/forebay/")
	m.awaitReady()
}

// takePort has another program listen where the status page is when the service starts, as Prometheus does by default.
func takePort(m *machine) {
	m.run("systemctl stop 'forebay*'")
	m.run("systemd-run --unit taker systemd-socket-activate --listen 127.0.0.1:9090 /bin/cat")
	eventually(m.t, time.Minute, "the port is taken", func() bool {
		_, err := m.try("grep -q 0100007F:2382 /proc/net/tcp")
		return err == nil
	})
	m.run("systemctl start forebay.service")
	m.awaitReady()
	said := func() bool { return strings.Contains(m.run("forebay status"), "http.ops_listen") }
	eventually(m.t, time.Minute, "it says that the port is taken", said)
	m.run("systemctl stop taker")
	eventually(m.t, time.Minute, "the status page is there", func() bool { return !said() })
	m.run("systemctl restart forebay.service")
	m.awaitReady()
	m.run("systemctl is-active forebay-ops.socket")
}

func hang(m *machine) {
	m.run("mkdir -p /run/systemd/system/forebay.service.d && printf '[Service]\nWatchdogSec=3\nTimeoutAbortSec=1\n' > /run/systemd/system/forebay.service.d/test.conf && systemctl daemon-reload && systemctl restart forebay.service")
	m.awaitReady()
	before := m.property("MainPID")
	m.run("kill -STOP " + before)
	m.awaitOther(before)
	if log := m.run("journalctl --no-pager -u forebay.service"); !strings.Contains(log, "Watchdog timeout") {
		m.t.Errorf("no watchdog in the journal:\n%s", log)
	}
	m.run("rm -r /run/systemd/system/forebay.service.d && systemctl daemon-reload")
	m.audit()
}
