//go:build system

package upgrade

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/wal/compat"
)

// timeout limits every wait. Only a failing test waits that long.
const timeout = 2 * time.Minute

// node is a forebay process whose binary can be replaced.
type node struct {
	*appliancetest.Process
	t          *testing.T
	id         uint16
	admin      appliancetest.Admin
	build      *build
	configFile string
}

// install selects the binary for the node's commands and for its next start. Node 2 also gets the
// build's forebay.yaml. The others keep their first, as when an operator has edited that file.
func (n *node) install(b *build) {
	n.t.Helper()
	if n.build == nil || n.id == 2 && b.config != "" {
		writeConfig(n.t, n.configFile, cmp.Or(b.config, "node: 1"))
	}
	n.build = b
	n.SetBinary(b.path)
}

// writeConfig replaces a file atomically, because the nodes watch it.
func writeConfig(t *testing.T, path, text string) {
	t.Helper()
	must(t, "write "+path, os.WriteFile(path+".new", []byte(text+"\n"), 0o644))
	must(t, "replace "+path, os.Rename(path+".new", path))
}

func (n *node) stop() {
	n.t.Helper()
	n.Signal(syscall.SIGTERM)
	must(n.t, fmt.Sprint("stop node ", n.id), n.Wait())
}

// mustRun runs a forebay command that must succeed, and returns its output.
func (n *node) mustRun(args ...string) string {
	n.t.Helper()
	out, err := n.Output(args...)
	if err != nil {
		n.t.Fatalf("node %d, %s: forebay %s: %v\n%s", n.id, n.build.name, args, err, out)
	}
	return string(out)
}

// mustFail runs a forebay command that must fail and print the text want.
func (n *node) mustFail(want string, args ...string) {
	n.t.Helper()
	var out strings.Builder
	cmd := n.Command(args...)
	cmd.Stdout, cmd.Stderr = &out, &out
	must(n.t, "start forebay", cmd.Start())
	defer time.AfterFunc(timeout, func() { cmd.Process.Kill() }).Stop()
	err := cmd.Wait()
	n.t.Logf("node %d, %s: forebay %s: %v\n%s", n.id, n.build.name, args, err, &out)
	if cmd.ProcessState.ExitCode() <= 0 || !strings.Contains(out.String(), want) {
		n.t.Fatalf("want the command to fail with %q", want)
	}
}

// clusterStatus is part of the output of `forebay cluster status`. It is declared here, rather than
// imported, because every release has to print these fields.
type clusterStatus struct {
	Leader  uint16
	Format  compat.Version `json:"format_version"`
	Members []struct {
		Node      uint16
		Role      string
		Reachable bool
		Version   string
		Formats   compat.Range `json:"format_versions"`
	}
}

// clusterStatus returns the zero value if the node does not respond.
func (n *node) clusterStatus() (status clusterStatus) {
	n.t.Helper()
	if out, err := n.Command("cluster", "status", "--output", "json").Output(); err == nil {
		must(n.t, "decode the cluster status", json.Unmarshal(out, &status))
	}
	return status
}

// cluster is either three nodes with PostgreSQL or one node with the embedded store.
type cluster struct {
	t         *testing.T
	random    *rand.Rand
	nodes     []*node
	pg        *pgtest.Postgres // nil with the embedded store
	configDir string           // holds each node's main file, and a conf.d that they share
	killCount int
}

func startCluster(t *testing.T, b *build, size int) *cluster {
	t.Helper()
	if size == 1 {
		return startNodes(t, b, size, nil)
	}
	return startNodes(t, b, size, pgtest.StartPostgres(t))
}

// startNodes starts a cluster whose nodes use pg or, if that is nil, their embedded stores.
func startNodes(t *testing.T, b *build, size int, pg *pgtest.Postgres) *cluster {
	t.Helper()
	c := &cluster{t: t, pg: pg, random: rand.New(rand.NewPCG(testenv.Seed(t), 0))}
	c.configDir = t.TempDir()
	must(t, "create conf.d", os.Mkdir(filepath.Join(c.configDir, "conf.d"), 0o755))
	keyFile := filepath.Join(t.TempDir(), "key")
	must(t, "write the key", os.WriteFile(keyFile, []byte(strings.Repeat("5a", 32)), 0o600))
	var addresses, peers []string
	for i := range size {
		addresses = append(addresses, freeport.Address(t))
		peers = append(peers, fmt.Sprintf("%d: %q", i+1, addresses[i]))
	}
	for i, address := range addresses {
		configFile := filepath.Join(c.configDir, fmt.Sprintf("node%d.yaml", i+1))
		p := appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "d"),
			fmt.Sprint("FOREBAY_NODE=", i+1),
			"FOREBAY_CONFIG="+configFile,
			"FOREBAY_LOG_LEVEL=warn",
			"FOREBAY_ENCRYPTION_KEY_FILES=["+keyFile+"]",
			"FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true",
			"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]",
			"FOREBAY_CIRCUIT_BREAKER_RECOVERY_TIME=200ms",
			"FOREBAY_DELIVERY_MAX_DELAY=5s")
		if size > 1 {
			p.SetEnv("FOREBAY_CLUSTER_LISTEN="+address,
				"FOREBAY_CLUSTER_PEERS={"+strings.Join(peers, ", ")+"}")
		}
		if c.pg != nil {
			p.SetEnv("FOREBAY_DATABASE_URL="+c.pg.URL(),
				"FOREBAY_DATABASE_MIN_POOL_SIZE=1", "FOREBAY_DATABASE_MAX_POOL_SIZE=8")
		}
		n := &node{Process: p, t: t, id: uint16(i + 1), admin: p.Admin(), configFile: configFile}
		n.install(b)
		if b.initialFormat != 0 {
			must(t, "create the data directory", os.MkdirAll(n.DataDir, 0o700))
			must(t, "set the format version", compat.WriteVersion(n.DataDir, b.initialFormat))
		}
		c.nodes = append(c.nodes, n)
		t.Cleanup(func() {
			n.admin.Close()
			if t.Failed() {
				t.Logf("log of node %d, %s:\n%s", n.id, n.build.name, n.LogTail())
			}
		})
	}
	c.start(c.nodes...)
	c.waitForStore()
	return c
}

// start starts the given nodes. It then waits until each node of the cluster knows a leader, and
// reports every member as a reachable voter with the version that the test installed there.
func (c *cluster) start(nodes ...*node) {
	c.t.Helper()
	for _, n := range nodes {
		n.Spawn()
	}
	for _, n := range c.nodes {
		n.WaitUntilReady(timeout)
		// Two builds can have the same version, so ask the kernel which one is running.
		running, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", n.PID()))
		if err != nil || running != n.build.path {
			c.t.Fatalf("node %d runs %s (%v), want %s", n.id, running, err, n.build.path)
		}
	}
	c.waitForAll("reports all members and their versions", func(n *node) bool {
		status := n.clusterStatus()
		for _, m := range status.Members {
			b := c.nodes[m.Node-1].build
			isCurrent := m.Version == b.Version && m.Formats == b.Formats
			if !m.Reachable || m.Role == "nonvoter" || !isCurrent {
				return false
			}
		}
		return status.Leader != 0 && len(status.Members) == len(c.nodes)
	})
}

func (c *cluster) stopAll() {
	c.t.Helper()
	for _, n := range c.nodes {
		n.stop()
	}
}

// replaceAll stops all nodes, and starts them with the build b.
func (c *cluster) replaceAll(b *build) {
	c.t.Helper()
	c.stopAll()
	for _, n := range c.nodes {
		n.install(b)
	}
	c.start(c.nodes...)
	c.waitForStore()
}

// kill sends SIGKILL to the given nodes at the same time.
func (c *cluster) kill(nodes ...*node) {
	for _, n := range nodes {
		n.Signal(syscall.SIGKILL)
	}
	for _, n := range nodes {
		n.Wait()
		c.killCount++
	}
}

// waitForAll waits until the condition has held for each node.
func (c *cluster) waitForAll(description string, condition func(*node) bool) {
	c.t.Helper()
	for _, n := range c.nodes {
		appliancetest.EventuallyWithSlowPolling(c.t, timeout,
			fmt.Sprintf("node %d (%s) %s", n.id, n.build.name, description),
			func() bool { return condition(n) })
	}
}

// waitForStore waits until every node uses the store itself. A node that cannot use the database's
// schema would otherwise go unnoticed, because it forwards its messages to the other nodes.
func (c *cluster) waitForStore() {
	c.t.Helper()
	c.waitForAll("is connected to the store", func(n *node) bool {
		n.WaitUntilReady(timeout) // fails immediately if the process has exited
		status, err := n.admin.Status(c.t.Context())
		return err == nil && status.Store.Up && !status.Store.ForwardsViaPeers
	})
}

// waitForFormat waits until every node reports the format version and has recorded it on disk.
func (c *cluster) waitForFormat(want compat.Version) {
	c.t.Helper()
	c.waitForAll(fmt.Sprint("is at format version ", want), func(n *node) bool {
		return n.clusterStatus().Format == want && n.formatOnDisk() == want
	})
}

func (n *node) formatOnDisk() compat.Version {
	n.t.Helper()
	version, err := compat.ReadVersion(n.DataDir)
	must(n.t, "read the format version", err)
	return version
}

// elect makes the given node the Raft leader.
func (c *cluster) elect(leader *node) {
	c.t.Helper()
	c.waitForAll(fmt.Sprint("follows node ", leader.id), func(n *node) bool {
		status, err := n.admin.Cluster(c.t.Context())
		if err == nil && status.Leader != leader.id {
			status, err = n.admin.TransferLeadership(c.t.Context(), leader.id)
		}
		return err == nil && status.Leader == leader.id
	})
}

// change runs an idempotent command that changes the Raft state. Like an operator, it repeats the
// command if an election has interrupted it. Any other failure fails the test.
func (c *cluster) change(args ...string) {
	c.t.Helper()
	n := c.shuffledNodes()[0]
	appliancetest.EventuallyWithSlowPolling(c.t, timeout, fmt.Sprint(args, " succeeds"),
		func() bool {
			before, _ := n.admin.Cluster(c.t.Context())
			out, err := n.Output(args...)
			after, _ := n.admin.Cluster(c.t.Context())
			hadElection := before.Term != after.Term || before.Leader == 0 || after.Leader == 0
			if err != nil && !hadElection {
				c.t.Fatalf("node %d, %s: forebay %s: %v\n%s", n.id, n.build.name, args, err, out)
			}
			return err == nil
		})
}

// takeSnapshots makes every node write a Raft snapshot, which is a side effect of re-encryption.
func (c *cluster) takeSnapshots() {
	c.t.Helper()
	c.change("encryption", "reencrypt")
}

func (c *cluster) shuffledNodes() []*node {
	nodes := slices.Clone(c.nodes)
	c.random.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })
	return nodes
}
