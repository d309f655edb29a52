package raftstate

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/peernet"
	"forebay/raftstate/storage"
)

// asks is the configuration with which a stopped node asks the others.
func (c *cluster) asks(node uint16) Config {
	return Config{NodeID: node, Dir: c.dirs[node], Fatal: func(error) {}, Network: hostOf(c.TB, node),
		Cluster: ClusterConfig{Listen: c.peers[node], Peers: c.peers}}
}

// elsewhere wants a node that may begin anew to get its accounts from another one: from any, if that is 0.
func (c *cluster) elsewhere(t *testing.T, node uint16) uint16 {
	t.Helper()
	from, err := FindStateSource(t.Context(), c.asks(node))
	if err != nil || from == node {
		t.Errorf("node %d gets its accounts from node %d, %v", node, from, err)
	}
	return from
}

// nowhere wants the question refused, with these words.
func (c *cluster) nowhere(t *testing.T, node uint16, words ...string) {
	t.Helper()
	from, err := FindStateSource(t.Context(), c.asks(node))
	for _, want := range words {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("node %d gets its accounts from node %d, %v; want an error that says %q", node, from, err, want)
		}
	}
}

func (c *cluster) lose(t *testing.T, nodes ...uint16) {
	t.Helper()
	for _, n := range nodes {
		if err := os.RemoveAll(c.dirs[n]); err != nil {
			t.Fatal(err)
		}
	}
}

// TestBeginAnew: a node may give up its accounts if the others have them, and not if it is the last one.
func TestBeginAnew(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		create(t, c.nodes[1], "acme")
		c.agree()
		backup := c.nodes[1].dump(t)
		create(t, c.nodes[1], "later")
		c.agree()

		c.stop(1)
		c.elsewhere(t, 1)
		log := filepath.Join(c.dirs[1], storage.LogFile)
		if err := os.Rename(log, log+".away"); err != nil { // now it is damaged
			t.Fatal(err)
		}
		c.elsewhere(t, 1)
		if err := os.Rename(log+".away", log); err != nil {
			t.Fatal(err)
		}

		c.stop(2)
		c.nowhere(t, 1, "node 3 has the accounts, too, but no leader: start this node")
		c.stop(3)
		c.lose(t, 2, 3)
		c.nowhere(t, 1, "node 2 does not answer, node 3 does not answer", "`forebay cluster recover` here")
		c.start(2)
		c.start(3)
		c.nowhere(t, 1, "node 2 is empty, node 3 is empty", "`forebay cluster recover` here")

		// An older backup is no reason to give up what is newer.
		c.stop(2)
		if err := RestoreBackup(2, c.dirs[2], "", strings.NewReader(backup)); err != nil {
			t.Fatal(err)
		}
		c.start(2)
		c.nowhere(t, 1, "`forebay cluster recover` here")
		if _, err := Recover(t.Context(), c.asks(1)); err != nil {
			t.Fatal(err)
		}
		c.startAll(1)
		c.agree()
		if got := len(c.nodes[3].Accounts()); got != 2 {
			t.Errorf("%d accounts, want 2", got)
		}
	})
}

// TestBeginAnewWithANewerBackupElsewhere: then this node is the one to give way, and it must not be recovered.
func TestBeginAnewWithANewerBackupElsewhere(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		create(t, c.nodes[1], "acme")
		c.agree()
		c.stop(3)
		create(t, c.nodes[c.leader()], "later")
		c.agree()
		backup := c.nodes[1].dump(t)
		c.stop(1)
		c.stop(2)
		c.lose(t, 1, 2)
		if err := RestoreBackup(2, c.dirs[2], "", strings.NewReader(backup)); err != nil {
			t.Fatal(err)
		}
		c.start(1)
		c.start(2)
		if _, err := Recover(t.Context(), c.asks(3)); err == nil || !strings.Contains(err.Error(), "node 2 has newer accounts, from a backup") {
			t.Errorf("recover: got %v, want a refusal", err)
		}
		if from := c.elsewhere(t, 3); from != 2 {
			t.Errorf("the accounts come from node %d, want 2", from)
		}
		c.lose(t, 3)
		c.start(3)
		for _, w := range c.nodes {
			w.wait(t)
		}
		c.agree()
		if got := len(c.nodes[3].Accounts()); got != 2 {
			t.Errorf("%d accounts, want 2", got)
		}
	})
}

// TestBeginAnewInAnotherGroup: what this node has is compared with what the group has that it is to join.
func TestBeginAnewInAnotherGroup(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 2)
		for n := range c.peers {
			c.start(n, func(cfg *Config) { cfg.Cluster.Peers = nil }).wait(t)
		}
		create(t, c.nodes[2], "acme")
		c.stop(1)
		if from := c.elsewhere(t, 1); from != 0 {
			t.Errorf("it has no accounts, and gets some from node %d", from)
		}
		create(t, c.start(1).wait(t), "only-here")
		c.stop(1)
		c.nowhere(t, 1, "the group of node 2 lacks 1 accounts of this node, or keys of theirs: only-here")
		create(t, c.nodes[2], "only-here")
		c.elsewhere(t, 1)
		w := c.start(1).wait(t)
		if _, _, err := w.CreateKey(t.Context(), account.Key{Account: "only-here"}); err != nil {
			t.Fatal(err)
		}
		c.stop(1)
		c.nowhere(t, 1, "keys of theirs: only-here")
		if _, err := Recover(t.Context(), c.asks(1)); err == nil || !strings.Contains(err.Error(), "the others go on without this node") {
			t.Errorf("recover: got %v, want a refusal", err)
		}
	})
}

// TestRecoverAsksWithGoodCertificates: nodes whose certificates have ended seem lost to each other, and are not.
func TestRecoverAsksWithGoodCertificates(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		ours, others := t.TempDir(), t.TempDir()
		files := func(dir string, node uint16) peernet.TLSFiles {
			cert, key := peernet.NodeFiles(node)
			return peernet.TLSFiles{CertFile: filepath.Join(dir, cert), KeyFile: filepath.Join(dir, key), CAFile: filepath.Join(dir, peernet.CAFile)}
		}
		for _, dir := range []string{ours, others} {
			if _, err := peernet.GenerateCertificates(dir, dir, []uint16{1, 2}); err != nil {
				t.Fatal(err)
			}
		}
		c := newCluster(t, 2, func(cfg *Config) { cfg.Cluster.TLSFiles = files(ours, cfg.NodeID) }).startAll(1, 2)
		c.stop(1)
		for name, tls := range map[string]peernet.TLSFiles{"other certificates": files(others, 1), "no certificates": {}} {
			cfg := c.asks(1)
			cfg.Cluster.TLSFiles = tls
			if _, err := Recover(t.Context(), cfg); err == nil || !strings.Contains(err.Error(), "node 2 may not be lost") {
				t.Errorf("%s: got %v, want a refusal", name, err)
			}
		}
	})
}
