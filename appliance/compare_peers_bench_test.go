//go:build bench

package appliance_test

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

	"forebay/sink/sinktest"
	"forebay/sink/sinktest/freeport"
)

// backend is what stands behind the HTTP server of the others: begin starts it, on what is
// there if again.
type backend struct {
	begin func(again bool) (where string, pids []int)
	kill  func()
}

// peer is another way to keep messages, behind the HTTP server in tools.
func peer(b *testing.B, tools, kind string, behind func(b *testing.B, tools string) backend) contender {
	back := behind(b, tools)
	var servers []*exec.Cmd // in front of it
	var where string
	names := map[string]string{"file": "a plain file, synced for all that wait", "redis": "Redis Streams, appendfsync always", "nats": "NATS JetStream, atomic batches, sync_interval always",
		"copy": "COPY into PostgreSQL of all that wait", "rabbitmq": "RabbitMQ, quorum queues"}
	return contender{name: names[kind],
		start: func() (string, string, []int) {
			at, pids := back.begin(false)
			where = at
			address := freeport.Address(b)
			servers = []*exec.Cmd{spawn(b, address, filepath.Join(tools, "compare"), address, kind, where)}
			return "http://" + address, "none", append(pids, servers[0].Process.Pid)
		},
		deliver: func() {
			cmd := exec.Command(filepath.Join(tools, "compare"), "deliver", kind, where)
			cmd.Stderr = os.Stderr
			must2(b, cmd.Start())
			servers = append(servers, cmd)
		},
		kill: func() {
			for _, cmd := range servers {
				kill(cmd)
			}
			back.kill()
		},
		survivors: func(map[string]string) map[string]bool {
			where, _ = back.begin(true)
			defer back.kill()
			dump := exec.Command(filepath.Join(tools, "compare"), "dump", kind, where)
			dump.Stderr = os.Stderr
			out, err := dump.Output()
			if err != nil {
				b.Errorf("%s: %v", kind, err)
			}
			there := map[string]bool{}
			for lines := bufio.NewScanner(bytes.NewReader(out)); lines.Scan(); {
				there[lines.Text()] = true
			}
			return there
		}}
}

// spawn runs a server until it is killed, and waits until it listens.
func spawn(b *testing.B, address, program string, args ...string) *exec.Cmd {
	b.Helper()
	cmd := exec.Command(program, args...)
	cmd.Stderr = os.Stderr
	if err := cmd.Start(); err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { kill(cmd) })
	awaitListener(b, address)
	return cmd
}

func kill(cmd *exec.Cmd) {
	if cmd.ProcessState == nil {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	}
}

func plainFile(b *testing.B, _ string) backend {
	var path string
	return backend{kill: func() {}, begin: func(again bool) (string, []int) {
		if !again {
			path = filepath.Join(b.TempDir(), "messages")
		}
		return path, nil
	}}
}

// server is a backend that is one process with a directory of its own.
func server(b *testing.B, run func(address, dir string) *exec.Cmd, url string) backend {
	var cmd *exec.Cmd
	var dir string
	return backend{kill: func() { kill(cmd) }, begin: func(again bool) (string, []int) {
		if !again {
			dir = b.TempDir()
		}
		address := freeport.Address(b)
		cmd = run(address, dir)
		return url + address, []int{cmd.Process.Pid}
	}}
}

func redisServer(b *testing.B, _ string) backend {
	return server(b, func(address, dir string) *exec.Cmd {
		_, port, _ := strings.Cut(address, ":")
		return spawn(b, address, "redis-server", "--bind", "127.0.0.1", "--port", port, "--dir", dir, "--appendonly", "yes", "--appendfsync", "always", "--save", "", "--loglevel", "warning")
	}, "")
}

func natsServer(b *testing.B, tools string) backend {
	return server(b, func(address, dir string) *exec.Cmd {
		return startNATS(b, tools, address, dir, "")
	}, "nats://")
}

func startNATS(b *testing.B, tools, address, dir, more string) *exec.Cmd {
	config := filepath.Join(dir, "nats.conf")
	must2(b, os.WriteFile(config, fmt.Appendf(nil, "listen: %q\njetstream { store_dir: %q, sync_interval: always }\n%s", address, dir, more), 0o600))
	return spawn(b, address, filepath.Join(tools, "nats-server"), "-c", config, "-l", filepath.Join(dir, "log"))
}

// peerCluster is a backend of three servers that is started once.
func peerCluster(b *testing.B, url string, start func(dirs, clients []string) []*exec.Cmd) backend {
	var cmds []*exec.Cmd
	return backend{begin: func(bool) (string, []int) {
		var dirs, clients, urls []string
		for range 3 {
			dirs, clients = append(dirs, b.TempDir()), append(clients, freeport.Address(b))
			urls = append(urls, url+clients[len(clients)-1])
		}
		cmds = start(dirs, clients)
		var pids []int
		for i, cmd := range cmds {
			awaitListener(b, clients[i])
			pids = append(pids, cmd.Process.Pid)
		}
		return strings.Join(urls, ","), pids
	}, kill: func() {
		for _, cmd := range cmds {
			kill(cmd)
		}
	}}
}

func natsCluster(b *testing.B, tools string) backend {
	return peerCluster(b, "nats://", func(dirs, clients []string) (cmds []*exec.Cmd) {
		routes := []string{freeport.Address(b), freeport.Address(b), freeport.Address(b)}
		for i := range clients {
			cmds = append(cmds, startNATS(b, tools, clients[i], dirs[i], fmt.Sprintf("server_name: n%d\ncluster { name: compare, listen: %q, routes: [%q, %q, %q] }\n",
				i, routes[i], "nats://"+routes[0], "nats://"+routes[1], "nats://"+routes[2])))
		}
		return cmds
	})
}

// rabbitCluster runs Debian's RabbitMQ, which syncs what a quorum queue confirms.
func rabbitCluster(b *testing.B, _ string) backend {
	return peerCluster(b, "amqp://", func(dirs, clients []string) (cmds []*exec.Cmd) {
		port := strconv.Itoa(freeport.Port(b))                                                             // where Erlang's nodes find each other
		spawn(b, "127.0.0.1:"+port, "sh", "-c", "exec epmd -address 127.0.0.1 -port "+port+" 2>/dev/null") // it complains of whoever only looks
		for i, dir := range dirs {
			must2(b, os.WriteFile(filepath.Join(dir, ".erlang.cookie"), []byte("compare"), 0o400))
			must2(b, os.WriteFile(filepath.Join(dir, "rabbitmq.conf"), fmt.Appendf(nil, "listeners.tcp.1 = %s\ncluster_formation.peer_discovery_backend = classic_config\n"+
				"cluster_formation.classic_config.nodes.1 = r0@localhost\ncluster_formation.classic_config.nodes.2 = r1@localhost\ncluster_formation.classic_config.nodes.3 = r2@localhost\n", clients[i]), 0o600))
			cmd := exec.Command("/usr/lib/rabbitmq/bin/rabbitmq-server")
			cmd.Env = append(os.Environ(), "HOME="+dir, "ERL_EPMD_ADDRESS=127.0.0.1", "ERL_EPMD_PORT="+port, "RABBITMQ_NODENAME=r"+strconv.Itoa(i)+"@localhost",
				"RABBITMQ_DIST_PORT="+strconv.Itoa(freeport.Port(b)), "RABBITMQ_MNESIA_BASE="+dir, "RABBITMQ_LOG_BASE="+dir, "RABBITMQ_ENABLED_PLUGINS_FILE="+filepath.Join(dir, "plugins"),
				"RABBITMQ_CONFIG_FILE="+filepath.Join(dir, "rabbitmq.conf"), "RABBITMQ_CONF_ENV_FILE=/dev/null", "RUNNING_UNDER_SYSTEMD=1", // it is the process itself, then
				"RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=-kernel inet_dist_use_interface {127,0,0,1}")
			must2(b, cmd.Start())
			b.Cleanup(func() { kill(cmd) })
			cmds = append(cmds, cmd)
		}
		return cmds
	})
}

// ceiling answers 202 and keeps nothing: no server that does can be faster with this client.
func ceiling(b *testing.B) contender {
	var cmd *exec.Cmd
	return contender{name: "nginx, which stores nothing",
		start: func() (string, string, []int) {
			dir, address := b.TempDir(), freeport.Address(b)
			config := filepath.Join(dir, "nginx.conf")
			must2(b, os.WriteFile(config, fmt.Appendf(nil, `daemon off; master_process off; pid pid; worker_rlimit_nofile 20000;
events { worker_connections 10000; }
http { access_log off; keepalive_requests 1000000000; default_type application/json;
client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
server { listen %s; location / { return 202 '{"id":"$request_id","status":"accepted"}'; } } }`, address), 0o600))
			cmd = spawn(b, address, "nginx", "-e", "stderr", "-p", dir, "-c", config)
			return "http://" + address, "none", []int{cmd.Process.Pid}
		},
		kill: func() { kill(cmd) }}
}

// postgresServer is one server for all runs; its memory, which many processes share, is not
// counted.
func postgresServer(b *testing.B, _ string) backend {
	var pg *sinktest.Postgres
	var killed atomic.Bool
	var url string
	return backend{kill: func() { killed.Store(true); pg.Kill() }, begin: func(again bool) (string, []int) {
		if pg == nil {
			pg = sinktest.StartPostgres(b, sinktest.WithFsync())
		} else if killed.CompareAndSwap(true, false) {
			pg.Start()
		}
		if !again {
			url = pg.NewDatabase()
		}
		return url, nil
	}}
}
