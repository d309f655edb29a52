package raftstate

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/peernet"
	"forebay/raftstate/storage"
)

// offlineConfig returns the configuration with which a stopped node queries its peers.
func (c *cluster) offlineConfig(node uint16) Config {
	return Config{NodeID: node, Dir: c.dirs[node], OnFatal: func(error) {}, Network: hostOf(c.TB, node),
		Cluster: ClusterConfig{ListenAddress: c.peers[node], Peers: c.peers}}
}

// mustFindRestoreSource checks that FindRestoreSourcePeer allows the given node to discard its Raft
// state. It returns the ID of the peer that would send the accounts back to that node, or 0 if
// there are no accounts.
func (c *cluster) mustFindRestoreSource(t *testing.T, node uint16) uint16 {
	t.Helper()
	source, err := FindRestoreSourcePeer(t.Context(), c.offlineConfig(node))
	if err != nil || source == node {
		t.Errorf("node %d: got source %d, %v, want another node and no error", node, source, err)
	}
	return source
}

// wantNoRestoreSource checks that FindRestoreSourcePeer fails with an error that contains all of
// the substrings.
func (c *cluster) wantNoRestoreSource(t *testing.T, node uint16, substrings ...string) {
	t.Helper()
	source, err := FindRestoreSourcePeer(t.Context(), c.offlineConfig(node))
	for _, want := range substrings {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("node %d: got source %d, %v, want an error that contains %q", node, source, err, want)
		}
	}
}

func (c *cluster) wipeDisks(t *testing.T, nodes ...uint16) {
	t.Helper()
	for _, n := range nodes {
		if err := os.RemoveAll(c.dirs[n]); err != nil {
			t.Fatal(err)
		}
	}
}

// A node's Raft state may be discarded if other nodes also have the accounts. Discarding is not
// allowed if the node has the last copy of the accounts.
func TestLastCopyOfRaftStateCannotBeDiscarded(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		mustCreateAccount(t, c.nodes[1], "acme")
		c.waitForSameState()
		backup := c.nodes[1].backupJSON(t)
		mustCreateAccount(t, c.nodes[1], "later")
		c.waitForSameState()

		c.stop(1)
		c.mustFindRestoreSource(t, 1)
		raftLogPath := filepath.Join(c.dirs[1], storage.LogFile)
		// without the Raft log file, the Raft state counts as corrupt
		if err := os.Rename(raftLogPath, raftLogPath+".away"); err != nil {
			t.Fatal(err)
		}
		c.mustFindRestoreSource(t, 1)
		if err := os.Rename(raftLogPath+".away", raftLogPath); err != nil {
			t.Fatal(err)
		}

		c.stop(2)
		c.wantNoRestoreSource(t, 1, "node 3 also has the accounts, but there is no leader: start this node")
		c.stop(3)
		c.wipeDisks(t, 2, 3)
		c.wantNoRestoreSource(t, 1, "node 2 is unreachable, node 3 is unreachable", "`forebay cluster recover` here")
		c.start(2)
		c.start(3)
		c.wantNoRestoreSource(t, 1, "node 2 is empty, node 3 is empty", "`forebay cluster recover` here")

		// A node must not discard its Raft state if no peer can supply that state again. Here the
		// peer has only been restored from an older backup.
		c.stop(2)
		if err := RestoreBackup(2, c.dirs[2], "", strings.NewReader(backup), nil); err != nil {
			t.Fatal(err)
		}
		c.start(2)
		c.wantNoRestoreSource(t, 1, "`forebay cluster recover` here")
		if _, err := RecoverCluster(t.Context(), c.offlineConfig(1), nil); err != nil {
			t.Fatal(err)
		}
		c.startAll(1)
		c.waitForSameState()
		if got := len(c.nodes[3].Accounts()); got != 2 {
			t.Errorf("got %d accounts, want 2", got)
		}
	})
}

// Node 2 restores a backup that is newer than node 3's Raft state. Node 3 is then allowed to
// discard its own state, and RecoverCluster must fail on node 3.
func TestStateMayBeDiscardedIfPeerHasNewerBackup(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		mustCreateAccount(t, c.nodes[1], "acme")
		c.waitForSameState()
		c.stop(3)
		mustCreateAccount(t, c.nodes[c.leader()], "later")
		c.waitForSameState()
		backup := c.nodes[1].backupJSON(t)
		c.stop(1)
		c.stop(2)
		c.wipeDisks(t, 1, 2)
		if err := RestoreBackup(2, c.dirs[2], "", strings.NewReader(backup), nil); err != nil {
			t.Fatal(err)
		}
		c.start(1)
		c.start(2)
		if _, err := RecoverCluster(t.Context(), c.offlineConfig(3), nil); err == nil ||
			!strings.Contains(err.Error(), "node 2 has newer accounts from a backup") {
			t.Errorf("recover: got %v, want a rejection", err)
		}
		if sourceNode := c.mustFindRestoreSource(t, 3); sourceNode != 2 {
			t.Errorf("got source %d, want 2", sourceNode)
		}
		c.wipeDisks(t, 3)
		c.start(3)
		for _, node := range c.nodes {
			node.waitUntilReady(t)
		}
		c.waitForSameState()
		if got := len(c.nodes[3].Accounts()); got != 2 {
			t.Errorf("got %d accounts, want 2", got)
		}
	})
}

// A node that is about to join a cluster may have Raft state of its own. It may discard that state
// only if the cluster already has all of the node's accounts and API keys. This also applies if the
// node used to belong to a different cluster.
func TestStateMayBeDiscardedOnlyIfClusterHasAllAccountsAndKeys(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 2)
		for n := range c.peers {
			c.start(n, func(cfg *Config) { cfg.Cluster.Peers = nil }).waitUntilReady(t)
		}
		mustCreateAccount(t, c.nodes[2], "acme")
		c.stop(1)
		if source := c.mustFindRestoreSource(t, 1); source != 0 {
			t.Errorf("node without accounts: got source %d, want 0", source)
		}
		mustCreateAccount(t, c.start(1).waitUntilReady(t), "only-here")
		c.stop(1)
		c.wantNoRestoreSource(t, 1,
			"the cluster of node 2 is missing 1 of this node's accounts, or some of their keys: only-here")
		mustCreateAccount(t, c.nodes[2], "only-here")
		c.mustFindRestoreSource(t, 1)
		node := c.start(1).waitUntilReady(t)
		if _, _, err := node.CreateKey(t.Context(), account.Key{Account: "only-here"}); err != nil {
			t.Fatal(err)
		}
		c.stop(1)
		c.wantNoRestoreSource(t, 1, "some of their keys: only-here")
		if _, err := RecoverCluster(t.Context(), c.offlineConfig(1), nil); err == nil ||
			!strings.Contains(err.Error(), "the other nodes are running without this node") {
			t.Errorf("recover: got %v, want a rejection", err)
		}
	})
}

// RecoverCluster must refuse to run while a peer is still running. That includes a peer that is
// unreachable only because of expired or mismatched certificates: the certificate error shows that
// the peer responded.
func TestRecoverFailsOnTLSMismatch(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		ourCertDir, otherCertDir := t.TempDir(), t.TempDir()
		tlsFilesFor := func(dir string, node uint16) peernet.TLSFiles {
			cert, key := peernet.NodeCertFileNames(node)
			return peernet.TLSFiles{
				CertFile: filepath.Join(dir, cert), KeyFile: filepath.Join(dir, key),
				CAFile: filepath.Join(dir, peernet.CAFile),
			}
		}
		for _, dir := range []string{ourCertDir, otherCertDir} {
			if _, err := peernet.GenerateCertificates(dir, dir, []uint16{1, 2}); err != nil {
				t.Fatal(err)
			}
		}
		c := newCluster(t, 2, func(cfg *Config) { cfg.Cluster.TLSFiles = tlsFilesFor(ourCertDir, cfg.NodeID) }).
			startAll(1, 2)
		c.stop(1)
		for name, tls := range map[string]peernet.TLSFiles{
			"other certificates": tlsFilesFor(otherCertDir, 1), "no certificates": {},
		} {
			cfg := c.offlineConfig(1)
			cfg.Cluster.TLSFiles = tls
			if _, err := RecoverCluster(t.Context(), cfg, nil); err == nil ||
				!strings.Contains(err.Error(), "node 2 may not be lost") {
				t.Errorf("%s: got %v, want a rejection", name, err)
			}
		}
	})
}
