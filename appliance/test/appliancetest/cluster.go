package appliancetest

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/raftstate/roster"
)

// Cluster is a cluster of nodes that all run in the test process. After StartCluster, the account
// "acme" exists and its API key is valid on all nodes.
type Cluster struct {
	Nodes  map[uint16]*Node // the running nodes, by node ID
	APIKey string

	tb       testing.TB
	configs  map[uint16]config.Config
	postgres *pgtest.Postgres // nil if the options of every node choose its store
	// configDir holds the nodes' configuration files. It is empty until WriteDropIn is called.
	configDir string
}

// StartCluster starts n nodes, numbered from 1, and waits until all are ready. The options are
// applied to the configuration of each node. As in production, the nodes share a PostgreSQL
// database. StartCluster provides one, unless an option is WithPostgres. A single node may use
// WithEmbeddedStore, and then has no cluster port.
func StartCluster(tb testing.TB, n int, options ...Option) *Cluster {
	tb.Helper()
	c := NewCluster(tb, n, options...)
	c.Start(slices.Sorted(maps.Keys(c.configs))...)
	c.APIKey = c.Nodes[1].ensureDefaultAccount()
	for _, node := range c.Nodes {
		node.APIKey = c.APIKey
	}
	c.WaitForAPIKey(c.APIKey)
	return c
}

// WaitForAPIKey waits until every running node accepts the API key. A key that was created on one
// node takes a moment to replicate to the others.
func (c *Cluster) WaitForAPIKey(key string) {
	c.tb.Helper()
	for nodeID, n := range c.Nodes {
		t := n.Target()
		t.APIKey = key
		Eventually(c.tb, time.Minute, fmt.Sprintf("node %d accepts the API key",
			nodeID), func() bool {
			var page any
			status, err := t.Get("/v1/messages?limit=1", &page)
			return err == nil && status == http.StatusOK
		})
	}
}

// NewCluster configures n nodes like StartCluster, but does not start them.
func NewCluster(tb testing.TB, n int, options ...Option) *Cluster {
	tb.Helper()
	c := &Cluster{Nodes: map[uint16]*Node{}, tb: tb, configs: map[uint16]config.Config{}}
	peers := map[uint16]string{}
	for node := range uint16(n) {
		peers[node+1] = freeport.Address(tb)
	}
	for node, address := range peers {
		c.AddNodeConfig(node, address, peers, options...)
	}
	return c
}

// AddNodeConfig configures an additional node without starting it.
func (c *Cluster) AddNodeConfig(node uint16, address string, peers map[uint16]string, options ...Option) {
	c.tb.Helper()
	cfg := DefaultConfig(c.tb.TempDir())
	cfg.NodeID = node
	cfg.Cluster.ListenAddress, cfg.Cluster.Peers = address, maps.Clone(peers)
	const notChosen = "not chosen" // the empty URL would choose the embedded store
	cfg.Database.URL = notChosen
	for _, o := range options {
		o(&cfg)
	}
	if cfg.Database.URL == notChosen {
		if c.postgres == nil {
			// Without fsync, the nodes would raise an alert and report that they are degraded.
			c.postgres = pgtest.StartPostgres(c.tb, pgtest.WithFsync())
		}
		WithPostgres(c.postgres.URL())(&cfg)
	}
	if cfg.UsesEmbeddedStore() && len(peers) == 1 {
		cfg.Cluster.ListenAddress, cfg.Cluster.Peers = "", nil
	}
	c.configs[node] = cfg
}

// Configure changes a node's configuration for its next start.
func (c *Cluster) Configure(node uint16, options ...Option) {
	cfg := c.configs[node]
	cfg.Cluster.Peers = maps.Clone(cfg.Cluster.Peers)
	for _, o := range options {
		o(&cfg)
	}
	c.configs[node] = cfg
}

// WriteDropIn replaces a drop-in file that all nodes read on top of their configuration, when they
// start and when they reload. Make the first call before any node starts. Later calls may be
// concurrent with starts.
func (c *Cluster) WriteDropIn(yaml string) error {
	if c.configDir == "" {
		c.configDir = c.tb.TempDir()
	}

	for node := range c.configs {
		dir := c.configFiles(node).DropInDir()
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return err
		}
		temporary := filepath.Join(c.configDir, "temporary")
		if err := os.WriteFile(temporary, []byte(yaml), 0o600); err != nil {
			return err
		}
		if err := os.Rename(temporary, filepath.Join(dir, "test.yaml")); err != nil {
			return err
		}
	}
	return nil
}

func (c *Cluster) configFiles(node uint16) config.Files {
	return config.Files{Path: filepath.Join(c.configDir, HostName(node), "forebay.yaml")}
}

// startOptions returns the options for the next start of a node. If there is a drop-in file, it
// writes the node's configuration to the main file, and loads both.
func (c *Cluster) startOptions(node uint16) appliance.Options {
	c.tb.Helper()
	cfg := c.configs[node]
	if c.configDir == "" {
		return appliance.Options{Config: cfg}
	}

	// The YAML would show the URL redacted.
	files := c.configFiles(node)
	files.Environ = []string{"FOREBAY_DATABASE_URL=" + cfg.Database.URL.Reveal()}
	cfg.Database.URL = ""
	if err := os.WriteFile(files.Path, []byte(cfg.YAML()), 0o600); err != nil {
		c.tb.Fatalf("write the configuration: %v", err)
	}

	cfg, _, err := files.Load()
	if err != nil {
		c.tb.Fatalf("load the configuration: %v", err)
	}
	return appliance.Options{Config: cfg, Files: files, DisableFileWatch: true}
}

// Start starts the given nodes concurrently and waits until all of them are ready and are Raft
// voters.
func (c *Cluster) Start(nodes ...uint16) {
	c.tb.Helper()
	for _, n := range nodes {
		c.StartWithoutWaiting(n)
	}
	for _, n := range nodes {
		c.Nodes[n].waitReady()
		Eventually(c.tb, time.Minute, fmt.Sprintf("node %d is a voter", n), func() bool {
			return slices.ContainsFunc(c.Nodes[n].raftStatus().Members, func(m roster.Member) bool {
				return m.Node == n && (m.Role == "voter" || m.Role == "leader")
			})
		})
	}
}

// StartWithoutWaiting starts a node without waiting until it is ready.
func (c *Cluster) StartWithoutWaiting(node uint16) *Node {
	c.tb.Helper()
	n := launchWithOptions(c.tb, c.startOptions(node))
	n.APIKey = c.APIKey
	c.Nodes[node] = n
	return n
}

// Stop stops a node gracefully.
func (c *Cluster) Stop(node uint16) {
	c.tb.Helper()
	n := c.Nodes[node]
	delete(c.Nodes, node)
	if err := n.Stop(); err != nil {
		c.tb.Fatalf("stop node %d: %v", node, err)
	}
}

// Kill simulates kill -9 of a node; see Node.Kill.
func (c *Cluster) Kill(node uint16) {
	c.tb.Helper()
	n := c.Nodes[node]
	delete(c.Nodes, node)
	n.Kill()
}

// WaitForLeader waits until all running nodes agree on a leader that is also running, and returns
// its ID.
func (c *Cluster) WaitForLeader() uint16 {
	c.tb.Helper()
	var leader uint16
	Eventually(c.tb, time.Minute, "the nodes agree on a leader", func() bool {
		leader = 0
		for _, n := range c.Nodes {
			s := n.raftStatus()
			if s.Leader == 0 || c.Nodes[s.Leader] == nil || leader != 0 && s.Leader != leader {
				return false
			}
			leader = s.Leader
		}
		return c.Nodes[leader].raftStatus().Role == "leader"
	})
	return leader
}

// Followers returns the IDs of the running nodes other than the leader, in ascending order.
func (c *Cluster) Followers() []uint16 {
	c.tb.Helper()
	leader := c.WaitForLeader()
	return slices.DeleteFunc(slices.Sorted(maps.Keys(c.Nodes)), func(n uint16) bool { return n == leader })
}

func (n *Node) raftStatus() roster.Status {
	s, err := n.Admin.Status(context.Background())
	if err != nil {
		return roster.Status{}
	}
	return s.Raft
}
