//go:build containers

package test

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"
)

// TestContainerInstructionsWork runs the commands of the manual's containers page on a machine that
// has Docker but no Forebay installation. The test has its own build tag (`make containers`),
// because it takes minutes and not every test host can start containers.
func TestContainerInstructionsWork(t *testing.T) {
	requireRoot(t)
	requirePrograms(t, "mmdebstrap", "unshare", "nsenter")
	m := bootDockerMachine(t)
	m.manual = readManual(t)
	must(t, "create directory", os.MkdirAll(m.root+"/root/dist", 0o755))
	must(t, "create directory", os.MkdirAll(m.root+"/root/packaging", 0o755))
	m.copyFile("../../dist/forebay-image.tar", "/root/dist/forebay-image.tar")
	m.copyFile("../compose.yaml", "/root/packaging/compose.yaml")

	m.mustRun("cd; " + fakeImagesScript)

	m.follow("containers", "Quick start", "serve --dev",
		"serve --dev > dev.log 2>&1 & timeout 60 sh -c 'until grep -q Ctrl-C dev.log; do sleep 0.2; done'")
	m.mustRun(`cd; grep '^  curl' dev.log > commands; test $(. ./commands | grep -c accepted) = 2; timeout 30 sh -c ` +
		`'until grep "responded 200 to the retry" dev.log; do sleep 0.2; done'; docker stop $(docker ps -q)`)

	m.follow("containers", "Running a single node")
	m.mustRun("docker rm --force forebay")

	out := m.follow("containers", "Configuring a node with only variables")
	if !strings.Contains(out, `"accepted"`) {
		t.Errorf("the message was not accepted:\n%s", out)
	}
	m.mustRun("docker rm --force forebay")

	const exampleURL, receiverURL = "https://hooks.example.org/", "http://receiver:3000/"
	m.follow("containers", "Docker Compose with PostgreSQL", "docker compose down", "", exampleURL, receiverURL)
	m.waitForStatusCounts("delivered|1")
	compose := func(command string) string {
		return m.mustRun("cd /root/packaging; docker compose --profile cluster " + command)
	}
	post := func(message string, curlFlags ...string) {
		t.Helper()
		m.mustRun(`cd /root/packaging; curl -sSf -m 30 http://localhost:8080/v1/messages -H "Authorization: Bearer ` +
			`$(cat acme.key)" -H 'Content-Type: application/json' -d '` + message + "' " + strings.Join(curlFlags, " "))
	}
	// restore loses all volumes and restores them. The old API key must then work again.
	restore := func(node string, replacements ...string) {
		t.Helper()
		m.follow("containers", "Backing up with Compose", replacements...)
		compose("down --volumes")
		m.follow("containers", "Restoring with Compose", replacements...)
		eventually(t, time.Minute, "delivery is paused", func() bool {
			return strings.Contains(compose("exec -T "+node+" /forebay status"), "delivery_paused")
		})
		compose("exec -T " + node + " /forebay message release --yes")
		post(`{"channel":"archive","body":"after a restore"}`)
	}
	restore("forebay")
	m.waitForStatusCounts("delivered|1", "stored|1")
	compose("down --volumes")

	m.follow("containers", "Docker Compose with three nodes", exampleURL, receiverURL)
	post(`{"channel":"archive","body":"with three"}`)
	m.waitForStatusCounts("delivered|1", "stored|1")
	m.mustRun("docker kill packaging-forebay-2-1")
	// When HAProxy marks the node as down, it closes the connection of a request that waits for that
	// node. As the manual says, the client then retries, and its second attempt must succeed.
	for i := range 20 {
		post(`{"channel":"archive","body":"with two"}`,
			fmt.Sprintf("-H 'Idempotency-Key: %d' --retry 1 --retry-all-errors", i))
	}
	m.waitForStatusCounts("delivered|1", "stored|21")
	compose("down")
	if remaining := m.mustRun("docker ps --all --quiet"); remaining != "" {
		t.Errorf("containers remain after docker compose down: %s", remaining)
	}
	compose("up --detach --wait proxy")
	post(`{"channel":"archive","body":"after a pause"}`)
	m.waitForStatusCounts("delivered|1", "stored|22")
	restore("forebay-1", "=(forebay)", "=(forebay-1 forebay-2 forebay-3)", "--wait forebay", "--wait proxy")
	post(`{"channel":"webhook","to":"http://receiver:3000/","body":"Hello again"}`)
	m.waitForStatusCounts("delivered|2", "stored|23")
	compose("down --volumes")
}

// waitForStatusCounts waits until the database's message counts by status equal want. Each element
// has the form "status|count", sorted by status.
func (m *machine) waitForStatusCounts(want ...string) {
	m.t.Helper()
	var rows string
	defer func() { m.t.Log("message counts by status:", strings.Fields(rows)) }()
	eventually(m.t, time.Minute, strings.Join(want, ", "), func() bool {
		var err error
		rows, err = m.tryRun(`cd /root/packaging; docker compose exec -T database psql -h /tmp -U forebay -At -c ` +
			`'SELECT status, count(*) FROM messages GROUP BY 1 ORDER BY 1'`)
		return err == nil && rows == strings.Join(want, "\n")
	})
}

// fakeImagesScript builds substitutes for the PostgreSQL and HAProxy images that compose.yaml uses.
// The test machine cannot reach a container registry, so the script builds them from the machine's
// own packages. The substitutes support only what compose.yaml needs. The script also adds a
// webhook receiver to the Compose project.
const fakeImagesScript = `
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
path="ENV LANG=C.UTF-8 PGHOST=/tmp PATH=$(dirname /usr/lib/postgresql/*/bin/initdb):/usr/local/bin:/usr/sbin:/usr/bin"
tar -C / --one-file-system --exclude ./var --exclude ./root --exclude ./usr/lib/llvm* -c . | docker import --change "$path" --change 'CMD ["database"]' --change 'STOPSIGNAL SIGINT' - postgres:17
docker run --name other postgres:17 true
docker commit --change 'CMD ["haproxy"]' --change 'USER haproxy' --change 'STOPSIGNAL SIGUSR1' other haproxy:3.0
docker rm other
cat > packaging/compose.override.yaml <<'END'
x-webhooks: &webhooks
  environment: {FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP: "true", FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS: "[172.16.0.0/12]"}
services:
  forebay: *webhooks
  forebay-1: *webhooks
  forebay-2: *webhooks
  forebay-3: *webhooks
  proxy: {depends_on: [receiver]}
  receiver:
    image: haproxy:3.0
    entrypoint: [sh, -c, 'printf "defaults\n mode http\n timeout client 9s\nfrontend f\n bind :3000\n http-request return status 200\n" > /tmp/f && exec haproxy -db -f /tmp/f']
END
`

// bootDockerMachine starts dockerd on a Debian 13 file system, in new namespaces. Debian 13 is the
// first release that has Docker Compose 2.
func bootDockerMachine(t *testing.T) *machine {
	t.Helper()
	rootFS := startRootFSBuild(t,
		"ca-certificates,curl,docker.io,docker-cli,docker-compose,haproxy,iproute2,iptables,postgresql,procps",
		"trixie")()
	m := &machine{t: t, root: mountOverlay(t, rootFS)}
	// Keep Docker's data directory outside the test machine's root file system. That root is an
	// overlayfs, and Docker cannot put its own overlayfs on top of another one.
	dockerDataDir := t.TempDir()
	var log bytes.Buffer
	cmd := exec.Command("unshare", "--mount", "--uts", "--ipc", "--net", "--pid", "--fork", "--kill-child",
		"sh", "-ec", `
mount --make-rprivate / && cd "$0"
mkdir -p var/lib/docker old
mount -t proc proc proc && mount --rbind /sys sys && mount --rbind /dev dev && mount --bind "$1" var/lib/docker
for d in run tmp; do mount -t tmpfs $d $d; done
pivot_root . old && umount -l old && mount --make-rshared /
ip link set lo up
exec /usr/sbin/dockerd --log-level error --exec-opt native.cgroupdriver=cgroupfs`, m.root, dockerDataDir)
	cmd.Env = []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin"}
	cmd.Stdout, cmd.Stderr = &log, &log
	must(t, "start machine", cmd.Start())
	t.Cleanup(func() {
		if t.Failed() {
			containerLogs, _ := m.tryRun(
				"cd /root/packaging; docker compose --profile cluster ps --all; " +
					"docker compose --profile cluster logs --tail 20")
			t.Logf("containers:\n%s\ndockerd log:\n%s", containerLogs, log.String())
		}
		if m.initPID != 0 { // Use SIGTERM, so that dockerd stops its containers before it exits.
			syscall.Kill(m.initPID, syscall.SIGTERM)
		}
		cmd.Wait()
	})
	eventually(t, time.Minute, "dockerd responds", func() bool {
		m.initPID = onlyChildPID(cmd.Process.Pid)
		_, err := m.tryRun("docker version")
		return err == nil
	})
	return m
}
