//go:build bench

package benchmark

import (
	"bufio"
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/pgtest"
)

// benchmarkBackend is a message broker or database that Forebay is compared with. A small HTTP
// front end passes submissions to the backend. If the start function is called with restart set to
// true, the backend keeps its existing data.
type benchmarkBackend struct {
	start func(restart bool) (backendAddress string, pids []int)
	kill  func()
}

// newBackendSystem returns a system to compare Forebay with. The system consists of an HTTP front
// end and the backend that newBackend creates. The front end is the program named "compare". The
// argument toolsDir is the directory that contains this program.
func newBackendSystem(
	b *testing.B, toolsDir, kind string, newBackend func(b *testing.B, toolsDir string) benchmarkBackend,
) comparedSystem {
	store := newBackend(b, toolsDir)
	var servers []*exec.Cmd // the HTTP front end and, once started, the process that delivers messages
	var location string
	displayNames := map[string]string{"file": "plain file with group commit",
		"redis": "Redis Streams, appendfsync always", "nats": "NATS JetStream, atomic batches, sync_interval always",
		"copy": "batched COPY into PostgreSQL", "rabbitmq": "RabbitMQ, quorum queues"}
	return comparedSystem{name: displayNames[kind],
		start: func() (string, string, []int) {
			startedLocation, pids := store.start(false)
			location = startedLocation
			address := freeport.Address(b)
			servers = []*exec.Cmd{spawnServer(b, address, filepath.Join(toolsDir, "compare"), address, kind, location)}
			return "http://" + address, "none", append(pids, servers[0].Process.Pid)
		},
		startDelivery: func() {
			cmd := exec.Command(filepath.Join(toolsDir, "compare"), "deliver", kind, location)
			cmd.Stderr = os.Stderr
			mustSucceed(b, cmd.Start())
			servers = append(servers, cmd)
		},
		kill: func() {
			for _, cmd := range servers {
				killProcess(cmd)
			}
			store.kill()
		},
		restartAndListClientRefs: func(map[string]string) map[string]bool {
			location, _ = store.start(true)
			defer store.kill()
			dump := exec.Command(filepath.Join(toolsDir, "compare"), "dump", kind, location)
			dump.Stderr = os.Stderr
			out, err := dump.Output()
			if err != nil {
				b.Errorf("%s: %v", kind, err)
			}
			presentRefs := map[string]bool{}
			for lines := bufio.NewScanner(bytes.NewReader(out)); lines.Scan(); {
				presentRefs[lines.Text()] = true
			}
			return presentRefs
		}}
}

// spawnServer starts a server and waits until it is listening. The server is killed when the
// benchmark ends.
func spawnServer(b *testing.B, address, program string, args ...string) *exec.Cmd {
	b.Helper()
	cmd := exec.Command(program, args...)
	cmd.Stderr = os.Stderr
	if err := cmd.Start(); err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { killProcess(cmd) })
	waitForListener(b, address)
	return cmd
}

func killProcess(cmd *exec.Cmd) {
	if cmd.ProcessState == nil {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	}
}

func plainFileBackend(b *testing.B, _ string) benchmarkBackend {
	var path string
	return benchmarkBackend{kill: func() {}, start: func(restart bool) (string, []int) {
		if !restart {
			path = filepath.Join(b.TempDir(), "messages")
		}
		return path, nil
	}}
}

// singleProcessBackend is a backend that consists of one process with its own data directory.
func singleProcessBackend(b *testing.B, startProcess func(address, dir string) *exec.Cmd, url string) benchmarkBackend {
	var cmd *exec.Cmd
	var dir string
	return benchmarkBackend{kill: func() { killProcess(cmd) }, start: func(restart bool) (string, []int) {
		if !restart {
			dir = b.TempDir()
		}
		address := freeport.Address(b)
		cmd = startProcess(address, dir)
		return url + address, []int{cmd.Process.Pid}
	}}
}

func redisBackend(b *testing.B, _ string) benchmarkBackend {
	return singleProcessBackend(b, func(address, dir string) *exec.Cmd {
		_, port, _ := strings.Cut(address, ":")
		return spawnServer(b, address, "redis-server", "--bind", "127.0.0.1", "--port", port, "--dir", dir,
			"--appendonly", "yes", "--appendfsync", "always", "--save", "", "--loglevel", "warning")
	}, "")
}

func natsBackend(b *testing.B, toolsDir string) benchmarkBackend {
	return singleProcessBackend(b, func(address, dir string) *exec.Cmd {
		return startNATS(b, toolsDir, address, dir, "")
	}, "nats://")
}

func startNATS(b *testing.B, toolsDir, address, dir, extraConfig string) *exec.Cmd {
	config := filepath.Join(dir, "nats.conf")
	mustSucceed(b, os.WriteFile(config,
		fmt.Appendf(nil, "listen: %q\njetstream { store_dir: %q, sync_interval: always }\n%s",
			address, dir, extraConfig), 0o600))
	return spawnServer(b, address, filepath.Join(toolsDir, "nats-server"), "-c", config, "-l",
		filepath.Join(dir, "log"))
}

// newThreeServerBackend returns a backend that consists of three servers. The backend cannot be
// restarted.
func newThreeServerBackend(
	b *testing.B, url string, start func(dirs, clientAddrs []string) []*exec.Cmd,
) benchmarkBackend {
	var cmds []*exec.Cmd
	return benchmarkBackend{start: func(bool) (string, []int) {
		var dirs, clientAddrs, urls []string
		for range 3 {
			dirs, clientAddrs = append(dirs, b.TempDir()), append(clientAddrs, freeport.Address(b))
			urls = append(urls, url+clientAddrs[len(clientAddrs)-1])
		}
		cmds = start(dirs, clientAddrs)
		var pids []int
		for i, cmd := range cmds {
			waitForListener(b, clientAddrs[i])
			pids = append(pids, cmd.Process.Pid)
		}
		return strings.Join(urls, ","), pids
	}, kill: func() {
		for _, cmd := range cmds {
			killProcess(cmd)
		}
	}}
}

func natsClusterBackend(b *testing.B, toolsDir string) benchmarkBackend {
	return newThreeServerBackend(b, "nats://", func(dirs, clientAddresses []string) (cmds []*exec.Cmd) {
		routes := []string{freeport.Address(b), freeport.Address(b), freeport.Address(b)}
		for i := range clientAddresses {
			cmds = append(cmds, startNATS(b, toolsDir, clientAddresses[i], dirs[i],
				fmt.Sprintf("server_name: n%d\ncluster { name: compare, listen: %q, routes: [%q, %q, %q] }\n",
					i, routes[i], "nats://"+routes[0], "nats://"+routes[1], "nats://"+routes[2])))
		}
		return cmds
	})
}

// rabbitClusterBackend runs Debian's RabbitMQ, whose quorum queues sync a message before confirming
// it.
func rabbitClusterBackend(b *testing.B, _ string) benchmarkBackend {
	return newThreeServerBackend(b, "amqp://", func(dirs, clientAddresses []string) (cmds []*exec.Cmd) {
		// Pick a port for epmd, the daemon through which Erlang nodes find each other.
		port := strconv.Itoa(freeport.Port(b))
		// Discard epmd's stderr, because epmd logs an error each time spawnServer checks whether
		// the port is open.
		spawnServer(b, "127.0.0.1:"+port, "sh", "-c", "exec epmd -address 127.0.0.1 -port "+port+" 2>/dev/null")
		for i, dir := range dirs {
			mustSucceed(b, os.WriteFile(filepath.Join(dir, ".erlang.cookie"), []byte("compare"), 0o400))
			mustSucceed(b, os.WriteFile(filepath.Join(dir, "rabbitmq.conf"),
				fmt.Appendf(nil, "listeners.tcp.1 = %s\ncluster_formation.peer_discovery_backend = classic_config\n"+
					"cluster_formation.classic_config.nodes.1 = r0@localhost\n"+
					"cluster_formation.classic_config.nodes.2 = r1@localhost\n"+
					"cluster_formation.classic_config.nodes.3 = r2@localhost\n", clientAddresses[i]), 0o600))
			cmd := exec.Command("/usr/lib/rabbitmq/bin/rabbitmq-server")
			cmd.Env = append(os.Environ(), "HOME="+dir, "ERL_EPMD_ADDRESS=127.0.0.1", "ERL_EPMD_PORT="+port,
				"RABBITMQ_NODENAME=r"+strconv.Itoa(i)+"@localhost",
				"RABBITMQ_DIST_PORT="+strconv.Itoa(freeport.Port(b)), "RABBITMQ_MNESIA_BASE="+dir,
				"RABBITMQ_LOG_BASE="+dir, "RABBITMQ_ENABLED_PLUGINS_FILE="+filepath.Join(dir, "plugins"),
				// RUNNING_UNDER_SYSTEMD makes RabbitMQ's start script exec the server instead of
				// running the server as a child process.
				"RABBITMQ_CONFIG_FILE="+filepath.Join(dir, "rabbitmq.conf"), "RABBITMQ_CONF_ENV_FILE=/dev/null",
				"RUNNING_UNDER_SYSTEMD=1",
				"RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=-kernel inet_dist_use_interface {127,0,0,1}")
			mustSucceed(b, cmd.Start())
			b.Cleanup(func() { killProcess(cmd) })
			cmds = append(cmds, cmd)
		}
		return cmds
	})
}

// nginxUnderTest returns an nginx server that responds with 202 and stores nothing. Its throughput
// is an upper bound: no server that persists messages can be faster with this client.
func nginxUnderTest(b *testing.B) comparedSystem {
	var cmd *exec.Cmd
	return comparedSystem{name: "nginx, which stores nothing",
		start: func() (string, string, []int) {
			var url string
			url, cmd = startNginx(b, `202 '{"id":"$request_id","status":"accepted"}'`)
			return url, "none", []int{cmd.Process.Pid}
		},
		kill: func() { killProcess(cmd) }}
}

// startNginx starts an nginx server that sends the same response to every request. response holds
// the arguments of nginx's return directive.
func startNginx(b *testing.B, response string) (url string, cmd *exec.Cmd) {
	const format = `daemon off; master_process off; pid pid; worker_rlimit_nofile 20000;
events { worker_connections 10000; }
http { access_log off; keepalive_requests 1000000000; default_type application/json;
client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
server { listen %s; location / { return %s; } } }`
	nginx, dir, address := testenv.RequireProgram(b, "nginx"), b.TempDir(), freeport.Address(b)
	config := filepath.Join(dir, "nginx.conf")
	mustSucceed(b, os.WriteFile(config, fmt.Appendf(nil, format, address, response), 0o600))
	cmd = spawnServer(b, address, nginx, "-e", "stderr", "-p", dir, "-c", config)
	return "http://" + address, cmd
}

// postgresBackend returns a backend that uses one PostgreSQL server for all runs. The server's
// memory use is not measured. PostgreSQL consists of many processes that share memory, so adding up
// their memory use would count the shared part repeatedly.
func postgresBackend(b *testing.B, _ string) benchmarkBackend {
	var pg *pgtest.Postgres
	var killed atomic.Bool
	var url string
	return benchmarkBackend{kill: func() { killed.Store(true); pg.Kill() }, start: func(restart bool) (string, []int) {
		if pg == nil {
			pg = pgtest.StartPostgres(b, pgtest.WithFsync())
		} else if killed.CompareAndSwap(true, false) {
			pg.Start()
		}
		if !restart {
			url = pg.NewDatabase()
		}
		return url, nil
	}}
}
