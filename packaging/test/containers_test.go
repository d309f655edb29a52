//go:build containers

package test

import (
	"bytes"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"
)

// TestContainers follows the page on containers on a machine that has Docker and nothing else. It has a build
// tag of its own (make containers), as it takes minutes, and not every machine that runs tests lets containers start.
func TestContainers(t *testing.T) {
	requireRoot(t)
	requirePrograms(t, "mmdebstrap", "unshare", "nsenter")
	m := withDocker(t)
	m.manual = readManual(t)
	must(t, "make a directory", os.MkdirAll(m.root+"/root/dist", 0o755))
	must(t, "make a directory", os.MkdirAll(m.root+"/root/packaging", 0o755))
	m.copy("../../dist/forebay-image.tar", "/root/dist/forebay-image.tar")
	m.copy("../compose.yaml", "/root/packaging/compose.yaml")

	m.run("cd; " + standIns)

	m.follow("containers", "Try it", "serve --dev", "serve --dev > dev.log 2>&1 & timeout 60 sh -c 'until grep -q Ctrl-C dev.log; do sleep 0.2; done'")
	m.run(`cd; grep '^  curl' dev.log > commands; test $(. ./commands | grep -c accepted) = 2; timeout 30 sh -c 'until grep "a webhook has arrived" dev.log; do sleep 0.2; done'; docker stop $(docker ps -q)`)

	m.follow("containers", "Run it")
	m.run("docker rm --force forebay")

	m.follow("containers", "With PostgreSQL", "docker compose down", "")
	m.awaitRows("stored|1")
	compose := func(command string) string {
		return m.run("cd /root/packaging; docker compose --profile cluster " + command)
	}
	compose("down --volumes")

	m.follow("containers", "Three behind a proxy")
	post := func(message string) {
		t.Helper()
		m.run(`cd /root/packaging; curl -sSf -m 30 http://localhost:8080/v1/messages -H "Authorization: Bearer $(cat acme.key)" -H 'Content-Type: application/json' -d '` + message + "'")
	}
	post(`{"channel":"webhook","to":"http://receiver:3000/","body":"Hello"}`)
	m.awaitRows("delivered|1", "stored|1")
	m.run("docker kill packaging-forebay-2-1")
	for range 20 {
		post(`{"channel":"archive","body":"with two"}`)
	}
	m.awaitRows("delivered|1", "stored|21")
	compose("down")
	if left := m.run("docker ps --all --quiet"); left != "" {
		t.Errorf("down leaves containers: %s", left)
	}
	compose("up --detach --wait proxy")
	post(`{"channel":"archive","body":"after a pause"}`)
	m.awaitRows("delivered|1", "stored|22")
	compose("down --volumes")
}

// awaitRows waits until the database has so many messages of each status.
func (m *machine) awaitRows(want ...string) {
	m.t.Helper()
	var rows string
	defer func() { m.t.Log("the database has", strings.Fields(rows)) }()
	eventually(m.t, time.Minute, strings.Join(want, ", "), func() bool {
		var err error
		rows, err = m.try(`cd /root/packaging; docker compose exec -T database psql -h /tmp -U forebay -At -c 'SELECT status, count(*) FROM messages GROUP BY 1 ORDER BY 1'`)
		return err == nil && rows == strings.Join(want, "\n")
	})
}

// standIns makes images by the names that compose.yaml has, of the machine's own software, as there is no
// registry. They do what is asked of them there. A receiver of webhooks goes with them.
const standIns = `
cat > /usr/local/bin/database <<'END'
#!/bin/sh -e
data=/var/lib/postgresql/data
as='setpriv --reuid postgres --regid postgres --init-groups'
if [ ! -e $data/PG_VERSION ]; then
	chown postgres $data
	echo "$POSTGRES_PASSWORD" > /tmp/password
	$as initdb -U "$POSTGRES_USER" --pwfile /tmp/password --auth-host scram-sha-256 $data
	echo 'host all all all scram-sha-256' >> $data/pg_hba.conf
	echo "CREATE DATABASE \"$POSTGRES_USER\"" | $as postgres --single -D $data postgres
fi
exec $as postgres -D $data -h '*' -k /tmp
END
chmod +x /usr/local/bin/database
path="ENV LANG=C.UTF-8 PATH=$(dirname /usr/lib/postgresql/*/bin/initdb):/usr/local/bin:/usr/sbin:/usr/bin"
tar -C / --one-file-system --exclude ./var --exclude ./root --exclude ./usr/lib/llvm* -c . | docker import --change "$path" --change 'CMD ["database"]' --change 'STOPSIGNAL SIGINT' - postgres:17
docker run --name other postgres:17 true
docker commit --change 'CMD ["haproxy"]' --change 'USER haproxy' --change 'STOPSIGNAL SIGUSR1' other haproxy:3.0
docker rm other
cat > packaging/compose.override.yaml <<'END'
x-webhooks: &webhooks
  environment: {FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP: "true", FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS: "[172.16.0.0/12]"}
services:
  forebay-1: *webhooks
  forebay-2: *webhooks
  forebay-3: *webhooks
  proxy: {depends_on: [receiver]}
  receiver:
    image: haproxy:3.0
    profiles: [cluster]
    entrypoint: [sh, -c, 'printf "defaults\n mode http\n timeout client 9s\nfrontend f\n bind :3000\n http-request return status 200\n" > /tmp/f && exec haproxy -db -f /tmp/f']
END
`

// withDocker starts a machine of Debian 13, the first that has Docker Compose 2, in namespaces of its own.
func withDocker(t *testing.T) *machine {
	t.Helper()
	tree := debian(t, "ca-certificates,curl,docker.io,docker-cli,docker-compose,haproxy,iproute2,iptables,postgresql,procps", "trixie")()
	m := &machine{t: t, root: layered(t, tree)}
	images := t.TempDir() // overlays do not lie upon overlays
	var log bytes.Buffer
	cmd := exec.Command("unshare", "--mount", "--uts", "--ipc", "--net", "--pid", "--fork", "--kill-child", "sh", "-ec", `
mount --make-rprivate / && cd "$0"
mkdir -p var/lib/docker old
mount -t proc proc proc && mount --rbind /sys sys && mount --rbind /dev dev && mount --bind "$1" var/lib/docker
for d in run tmp; do mount -t tmpfs $d $d; done
pivot_root . old && umount -l old && mount --make-rshared /
ip link set lo up
exec /usr/sbin/dockerd --log-level error --exec-opt native.cgroupdriver=cgroupfs`, m.root, images)
	cmd.Env = []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin"}
	cmd.Stdout, cmd.Stderr = &log, &log
	must(t, "start the machine", cmd.Start())
	t.Cleanup(func() {
		if t.Failed() {
			said, _ := m.try("cd /root/packaging; docker compose --profile cluster ps --all; docker compose --profile cluster logs --tail 20")
			t.Logf("the containers:\n%s\nDocker:\n%s", said, log.String())
		}
		if m.init != 0 { // Docker ends its containers first
			syscall.Kill(m.init, syscall.SIGTERM)
		}
		cmd.Wait()
	})
	eventually(t, time.Minute, "Docker answers", func() bool {
		m.init = child(cmd.Process.Pid)
		_, err := m.try("docker version")
		return err == nil
	})
	return m
}
