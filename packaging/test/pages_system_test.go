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

// operate does what an operator does with an appliance that is well.
func operate(m *machine) {
	m.follow("README", "Sending", "acme", "readers")
	m.follow("deployment", "One appliance", "apt install", "apt install -y", "fb_live_…", m.run("cat /root/first.key"))
	m.follow("deployment", "Settings")
	m.follow("deployment", "Starting and stopping")
	m.follow("deployment", "Webhooks")
	m.follow("monitoring", "The page")
	m.follow("tuning", "Tuning")
	m.follow("emergency", "A runaway client")
	var keys struct{ Data []struct{ ID string } }
	must(m.t, "read the keys", json.Unmarshal([]byte(m.run("forebay key list acme --output json")), &keys))
	m.follow("emergency", "A key has leaked", "KEYID", keys.Data[0].ID)
	m.follow("emergency", "Stop calling a service")
	for _, command := range []string{"token create anna --role viewer", "token revoke anna", "audit-log", "account show acme", "account set acme --plan enterprise", "limits show acme", "usage acme --deleted 1", "message list --status failed", "config reload"} {
		m.run("forebay " + command) // of the table of symptoms
	}
	// What the pages before this one have sent to nobody is still in the embedded store: it says so, too.
	if said := m.run("forebay drain --wait || true"); !strings.HasPrefix(said, "restarted") {
		m.t.Errorf("forebay drain --wait says %q of a service that systemd starts again", said)
	}
	m.awaitReady()
	// The first change of today's settings that the history has, and the one before it.
	m.run("sed -i 's/1001/1003/' /etc/forebay/conf.d/50-test.yaml && systemctl reload forebay")
	now, err := strconv.Atoi(m.run(`forebay config history | awk '$2 == "yes" { print $1 }'`))
	must(m.t, "read which version runs", err)
	if said := m.follow("emergency", "Roll back a configuration", "diff 3 4", fmt.Sprint("diff ", now-1, " ", now), "rollback 3", fmt.Sprint("rollback ", now-1)); !strings.Contains(said, "1003") {
		m.t.Errorf("no difference:\n%s", said)
	}
	m.run("grep -q 1001 /etc/forebay/conf.d/50-test.yaml && systemctl reload forebay") // the file is back
	m.follow("deployment", "Addresses")
	if taken := m.run("cat /proc/net/tcp"); !strings.Contains(taken, "0500000A:1F90") { // 10.0.0.5:8080
		m.t.Errorf("nothing listens at the socket's new address:\n%s", taken)
	}
	m.run("rm -r /etc/systemd/system/forebay-api.socket.d && systemctl daemon-reload && systemctl stop 'forebay*' && systemctl start forebay")
}

// takeBack goes back to the former release, then to the backup from before the upgrade,
// and forward again to all that there was.
func takeBack(m *machine) {
	m.run("rm -f /etc/forebay/credentials/database_url")
	later := m.send("", "later")
	m.follow("emergency", "Roll back a release", "apt install", "apt install -y", "forebay status", "forebay message show "+later,
		"env FOREBAY_DATABASE_URL_FILE=/etc/forebay/credentials/database_url ", "")
	m.awaitReady()
	if said := m.run("forebay version"); !strings.Contains(said, formerVersion) {
		m.t.Errorf("%s runs", said)
	}
	m.auditAfter(true)
	m.run("forebay message show " + m.waits)
	m.fails("forebay message show " + later) // accepted after the backup

	m.run("apt install -y /root/forebay_VERSION_amd64.deb && systemctl stop 'forebay*' && cd /var/lib/forebay && rm -r raft wal store INVENTORY && mv pre-restore-*/* . && rmdir pre-restore-* && systemctl start forebay")
	m.awaitReady()
	m.audit()
	m.run("forebay message show " + m.waits)
	m.run("forebay message show " + later)
}

func salvage(m *machine) {
	const unpacked = "QZXJ9K8WVY7H4B3U0G2P" // nothing in it is there twice, so the log writes it as it is
	// Without its database, which the appliance has from its first start on, the log keeps all.
	m.run(`systemctl stop 'forebay*' && rm -r /var/lib/forebay && printf 'database: {url: "postgres://127.0.0.1:1/gone"}\n' > /etc/forebay/conf.d/60-gone.yaml && systemctl start forebay`)
	m.awaitReady()
	m.run("forebay account create first --plan premium && forebay key create first > /root/first.key")
	m.send("", unpacked)
	m.run("systemctl stop 'forebay*'")
	m.flip("/var/lib/forebay/wal", unpacked)
	m.fails("systemctl start forebay")
	said := m.follow("emergency", "The log is damaged", "wal verify", "wal verify || true", // it fails if there is damage
		"forebay verify", "forebay verify || true") // it fails if there was no other copy of the message
	for _, part := range []string{"damaged (1 findings)", "/var/lib/forebay/wal.corrupt-"} {
		if !strings.Contains(said, part) {
			m.t.Errorf("the damage, and where the old log is: not said is %q:\n%s", part, said)
		}
	}
	m.run("systemctl start forebay")
	m.awaitReady()
}

// restore has the appliance use a PostgreSQL whose address is a credential, loses its
// disk, and brings back a backup.
func restore(m *machine) {
	m.run("systemctl stop 'forebay*' && rm -r /var/lib/forebay /etc/forebay/conf.d/60-gone.yaml && systemctl start forebay")
	m.follow("deployment", "PostgreSQL", "createuser --pwprompt forebay", `psql -c "CREATE ROLE forebay LOGIN PASSWORD 'secret'"`, "PASSWORD", "secret", "db.example", "127.0.0.1")
	m.follow("deployment", "Secrets", "TOKEN", "token")
	m.follow("deployment", "Channels", "PASSWORD", "secret")
	m.run("sudo -u forebay test -r /etc/forebay/whatsapp.token")
	m.fails("sudo -u nobody ls /run/credentials/forebay.service")
	eventually(m.t, time.Minute, "the service has its database and its credentials", func() bool {
		said, _ := m.try("forebay status; ls /run/credentials/forebay.service")
		return strings.Contains(said, "postgres, up") && strings.Contains(said, "secret_smtp_password")
	})
	m.run("forebay account create first --plan premium && forebay key create first > /root/first.key")
	m.underLoad(func() {})
	m.follow("deployment", "Restoring a backup", "sudo systemctl stop", m.sending()+"sudo systemctl stop",
		"systemctl start forebay", "systemctl start forebay\nuntil forebay status | grep 'postgres, up'; do sleep 0.1; done") // nobody types the next command as soon
	m.awaitReady()
	m.audit()
	m.follow("emergency", "The database is gone")
	m.follow("emergency", "Messages are missing")
}

// sending is a command that sends what only the database has after the restore.
func (m *machine) sending() string {
	return "forebay send --key-file /root/first.key --wait 10 later\n"
}

func remove(m *machine) {
	m.run("apt remove -y forebay")
	m.fails("systemctl is-active forebay.service")
	m.run("test -d /var/lib/forebay/wal -a -f /etc/forebay/forebay.yaml")
	again := func() { m.run("apt install -y /root/forebay_VERSION_amd64.deb"); m.awaitReady() }
	again()
	m.audit() // with the database that the configuration names
	m.purge("no")
	m.run("test -d /var/lib/forebay/wal -a ! -e /etc/forebay")
	// Nobody has said yet where the database is that the data belong to.
	if said := m.run("apt install -y /root/forebay_VERSION_amd64.deb; journalctl --no-pager -u forebay.service | tail -n 20"); !strings.Contains(said, "Set database.url") {
		m.t.Errorf("without its database it says\n%s", said)
	}
	m.run("systemctl stop 'forebay*' && forebay restore --component store --empty && chown -R forebay: /var/lib/forebay && systemctl start forebay")
	m.awaitReady()
	m.run("dpkg -P forebay") // nobody can be asked
	m.run("test -d /var/lib/forebay/wal -a ! -e /etc/forebay")
	m.run("systemd-run --quiet --unit=taken systemd-socket-activate -l 127.0.0.1:9090 true")
	if said := m.run("apt install -y /root/forebay_VERSION_amd64.deb 2>&1 && dpkg --status forebay"); !strings.Contains(said, "a port is taken") || !strings.Contains(said, "ok installed") {
		m.t.Errorf("where another program has the port, it says\n%s", said)
	}
	m.run("systemctl stop taken 'forebay*' && systemctl start forebay")
	m.awaitReady()
	m.purge("yes")
	m.run("test ! -e /var/lib/forebay")
}

// cluster makes three appliances of one machine: the package's, and two processes that
// have its configuration but for what is a node's own.
func cluster(m *machine) {
	m.run("apt install -y /root/forebay_VERSION_amd64.deb")
	local := []string{"10.0.0.1:", "127.0.0.1:", "10.0.0.2:", "127.0.0.2:", "10.0.0.3:", "127.0.0.3:"}
	node := func(n, peers string) string {
		return "install -m 0640 -g forebay /root/certs/node-" + n + "*.pem /etc/forebay/cluster/\n" +
			"systemd-run --quiet --unit=node" + n + " --uid=forebay --property=StateDirectory=node" + n + " env FOREBAY_NODE=" + n + " FOREBAY_DATA_DIR=/var/lib/node" + n +
			" FOREBAY_HTTP_LISTEN=127.0.0.1:808" + n + " FOREBAY_HTTP_OPS_LISTEN=127.0.0.1:909" + n + " FOREBAY_HTTP_ADMIN_SOCKET=/var/lib/node" + n + "/admin.sock" + peers +
			" FOREBAY_CLUSTER_LISTEN=127.0.0." + n + ":7070 FOREBAY_CLUSTER_TLS_CERT_FILE=/etc/forebay/cluster/node-" + n + ".pem" +
			" FOREBAY_CLUSTER_TLS_KEY_FILE=/etc/forebay/cluster/node-" + n + "-key.pem forebay serve --config /etc/forebay/forebay.yaml\n"
	}
	start := "sudo systemctl start forebay"
	m.follow("deployment", "Three appliances", append(local, start, node("2", "")+node("3", "")+start)...)
	eventually(m.t, time.Minute, "the three have a leader", func() bool {
		said, _ := m.try("forebay cluster status")
		return regexp.MustCompile(`leader +[123]`).MatchString(said)
	})
	m.run("systemctl stop node2 node3")
	m.follow("emergency", "The cluster has lost its quorum")
	m.follow("emergency", "A lost node comes back after all", "sudo systemctl stop 'forebay*'", "systemctl is-active node2 && exit 1",
		"sudo forebay restore", "env FOREBAY_NODE=2 FOREBAY_DATA_DIR=/var/lib/node2 FOREBAY_HTTP_ADMIN_SOCKET=/var/lib/node2/admin.sock forebay restore",
		"/var/lib/forebay", "/var/lib/node2", start, node("2", ""))
	eventually(m.t, time.Minute, "the lost node votes again", func() bool {
		said, _ := m.try("forebay cluster status")
		return regexp.MustCompile(`(?m)^2 .*voter +yes`).MatchString(said)
	})
	m.run("sed -i 's/, 2: .*}/}/' /etc/forebay/conf.d/40-cluster.yaml && systemctl stop node2 'forebay*' && rm -r /var/lib/forebay /var/lib/node2 /var/lib/node3 && systemctl start forebay")
	alone := " FOREBAY_CLUSTER_PEERS='{1: \"127.0.0.1:7070\"}'"
	m.follow("deployment", "From one to three", append(local, "forebay cluster add 2", node("2", alone)+node("3", alone)+"forebay cluster add 2")...)
	eventually(m.t, time.Minute, "three nodes vote and are heard of", func() bool {
		said, _ := m.try("forebay cluster status")
		return len(regexp.MustCompile(`(?m)^[123] .*(leader|voter) +yes`).FindAllString(said, -1)) == 3
	})
}

// purge purges the package at a terminal, where debconf asks, and answers.
func (m *machine) purge(answer string) {
	m.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	cmd := m.command(ctx, `script -qec "env DEBIAN_FRONTEND=readline TERM=dumb apt purge -y forebay" /dev/null`)
	in, err := cmd.StdinPipe()
	must(m.t, "type", err)
	out, screen := io.Pipe()
	cmd.Stdout, cmd.Stderr = screen, screen
	must(m.t, "purge", cmd.Start())
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait(); screen.Close() }()
	var said bytes.Buffer
	for chunk := make([]byte, 4096); ; {
		n, err := out.Read(chunk)
		asked := strings.Contains(said.String(), "Delete all messages and accounts of Forebay?")
		said.Write(chunk[:n])
		if !asked && strings.Contains(said.String(), "Delete all messages and accounts of Forebay?") {
			io.WriteString(in, answer+"\n")
		}
		if err != nil {
			break
		}
	}
	if err := <-ended; err != nil || !strings.Contains(said.String(), "Delete all messages") {
		m.t.Fatalf("purge, and answer %s: %v\n%s", answer, err, said.String())
	}
}

// flip changes one bit wherever the text stands in the files of a directory.
func (m *machine) flip(dir, text string) {
	m.t.Helper()
	changed := 0
	must(m.t, "look for the text", filepath.WalkDir(m.root+dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return err
		}
		content, err := os.ReadFile(path)
		if at := bytes.Index(content, []byte(text)); err == nil && at >= 0 {
			content[at] ^= 1
			changed++
			err = os.WriteFile(path, content, 0o600)
		}
		return err
	}))
	if changed == 0 {
		m.t.Fatalf("%q is nowhere in %s: nothing is damaged", text, dir)
	}
}
