package raftstate

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/peernet"
	"forebay/wal/message"
)

// cluster is a simulated multi-node cluster whose nodes can be stopped and started individually.
type cluster struct {
	testing.TB
	peers   map[uint16]string
	dirs    map[uint16]string
	nodes   map[uint16]*testNode
	options []func(*Config)
}

var allocatedAddressCount atomic.Int32

// newAddress returns an address that no other simulation has used recently. If a node starts from
// the files of an earlier simulation, the peer addresses in those files are therefore all outdated.
func newAddress() string { return fmt.Sprint("127.0.0.1:", 20_000+allocatedAddressCount.Add(1)%40_000) }

// newCluster assigns addresses and directories to nodes 1 to n, but does not start them.
func newCluster(t testing.TB, n int, options ...func(*Config)) *cluster {
	c := &cluster{TB: t, peers: map[uint16]string{}, dirs: map[uint16]string{}, nodes: map[uint16]*testNode{},
		options: options}
	for node := range uint16(n) {
		c.peers[node+1], c.dirs[node+1] = newAddress(), t.TempDir()
	}
	return c
}

// start starts a node without waiting for it to become ready.
func (c *cluster) start(node uint16, options ...func(*Config)) *testNode {
	c.Helper()
	if c.dirs[node] == "" {
		c.dirs[node] = c.TempDir()
	}
	setup := func(cfg *Config) {
		cfg.NodeID = node
		cfg.Cluster = ClusterConfig{ListenAddress: c.peers[node], Peers: maps.Clone(c.peers)}
	}
	c.nodes[node] = startNode(c.TB, c.dirs[node], slices.Concat([]func(*Config){setup}, c.options, options)...)
	return c.nodes[node]
}

// startAll starts nodes in the given order, and waits until all of them are ready and are voters.
func (c *cluster) startAll(order ...uint16) *cluster {
	c.Helper()
	for _, n := range order {
		c.start(n)
	}
	for _, n := range order {
		c.nodes[n].waitUntilReady(c)
	}
	c.waitForVoters(order...)
	return c
}

// waitForVoters waits until all of the given nodes are voters.
func (c *cluster) waitForVoters(nodes ...uint16) {
	c.Helper()
	eventually(c, "all nodes are voters", func() bool {
		roles := c.memberRolesSeenBy(c.leader())
		return !slices.ContainsFunc(nodes, func(n uint16) bool { return roles[n] != "voter" && roles[n] != "leader" })
	})
}

func (c *cluster) stop(node uint16) {
	c.nodes[node].stop()
	delete(c.nodes, node)
}

// eventually polls condition until it returns true, and fails the test after waitTimeout.
func eventually(t testing.TB, description string, condition func() bool) {
	t.Helper()
	deadline := time.Now().Add(waitTimeout)
	for !condition() {
		if time.Now().After(deadline) {
			t.Fatalf("timed out after %v waiting until %s", waitTimeout, description)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// leader waits until all running nodes agree on a leader, and returns its ID.
func (c *cluster) leader() uint16 {
	c.Helper()
	var leader uint16
	eventually(c, "all nodes agree on a leader", func() bool {
		leader = 0
		for _, node := range c.nodes {
			l := node.Leader()
			if l == 0 || c.nodes[l] == nil || leader != 0 && l != leader {
				return false
			}
			leader = l
		}
		return c.nodes[leader].Status().Role == "leader"
	})
	return leader
}

func (c *cluster) follower() uint16 {
	c.Helper()
	leader := c.leader()
	for n := range c.nodes {
		if n != leader {
			return n
		}
	}
	c.Fatal("no follower")
	return 0
}

// waitForSameState waits until all running nodes have byte-identical state.
func (c *cluster) waitForSameState() {
	c.Helper()
	var backupJSONByNode map[uint16]string
	eventually(c, "all nodes have the same state", func() bool {
		backupJSONByNode = map[uint16]string{}
		distinctStates := map[string]bool{}
		for n, node := range c.nodes {
			var b bytes.Buffer
			if node.WriteBackup(&b) != nil {
				return false
			}
			backupJSONByNode[n], distinctStates[b.String()] = b.String(), true
		}
		return len(distinctStates) == 1
	})
}

func mustCreateAccount(t testing.TB, node *testNode, id string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	if _, err := node.CreateAccount(ctx, accountToCreate{ID: id, Plan: "basic"}); err != nil {
		t.Fatalf("create %s on node %d: %v\n%s", id, node.cfg.NodeID, err, node.logOutput())
	}
}

func TestThreeNodesStartInAnyOrder(t *testing.T) {
	t.Parallel()
	for _, order := range [][]uint16{{1, 2, 3}, {3, 1, 2}} {
		sim.Run(t, func(t *testing.T) {
			c := newCluster(t, 3).startAll(order...)
			for n := range c.nodes {
				mustCreateAccount(t, c.nodes[n], fmt.Sprintf("by-%d", n))
				if _, err := c.nodes[n].Account(message.AccountID(fmt.Sprintf("by-%d", n))); err != nil {
					t.Errorf("node %d cannot read the account that it has just created: %v", n, err)
				}
			}
			c.waitForSameState()
		})
	}
}

func TestClusterSurvivesLeaderLoss(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		mustCreateAccount(t, c.nodes[1], "before")
		killedNode := c.leader()
		c.stop(killedNode)
		for n := range c.nodes {
			mustCreateAccount(t, c.nodes[n], fmt.Sprintf("without-%d", n))
		}
		c.start(killedNode).waitUntilReady(t)
		c.waitForSameState()
		if got := len(c.nodes[killedNode].Accounts()); got != 3 {
			t.Errorf("the restarted node has %d accounts, want 3", got)
		}
	})
}

func TestAPIKeysSurviveFullClusterRestart(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		apiKeys := c.nodes[2].createAccountsWithKeys(t, 3)
		for _, n := range []uint16{1, 2, 3} {
			c.stop(n)
		}
		c.startAll(2, 3, 1)
		c.waitForSameState()
		for n, node := range c.nodes {
			for _, apiKey := range apiKeys {
				if _, err := node.Authenticate(apiKey, noAccountName); err != nil {
					t.Errorf("node %d: %v", n, err)
				}
			}
		}
	})
}

// A node that was down while the leader truncated its Raft log must catch up from a snapshot.
func TestLaggingNodeCatchesUpFromSnapshot(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3, func(cfg *Config) { cfg.SnapshotThreshold = 20 }).startAll(1, 2, 3)
		stoppedNodeID := c.follower()
		c.stop(stoppedNodeID)
		leader := c.nodes[c.leader()]
		for i := range 60 {
			mustCreateAccount(t, leader, fmt.Sprintf("a-%d", i))
		}
		if err := leader.Snapshot(t.Context()); err != nil {
			t.Fatal(err)
		}
		firstIndex, err := leader.raftStorage.Log.FirstIndex()
		if err != nil || firstIndex < 40 {
			t.Fatalf("the leader's Raft log starts at %d (%v), want it truncated so that a snapshot is needed",
				firstIndex, err)
		}
		node := c.start(stoppedNodeID).waitUntilReady(t)
		if got := len(node.Accounts()); got != 60 {
			t.Errorf("ready with %d accounts, want 60", got)
		}
		c.waitForSameState()
	})
}

// A new node must receive the Raft log in a few large batches, because each batch costs a round
// trip. With Raft's default of 64 entries per batch, a replacement node on a busy machine was still
// not ready after two minutes.
func TestNewNodeCatchesUpInFewBatches(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 1).startAll(1)
		leader := c.nodes[1]
		const commandCount = 2000
		var wg sync.WaitGroup
		for i := range 50 {
			wg.Go(func() {
				for j := range commandCount / 50 {
					s := settingsWithPlans()
					s.RateLimiting.Window = account.Duration(time.Duration(1000+i+j) * time.Millisecond)
					if err := leader.Plans.ReplaceClusterSettings(t.Context(), s, ""); err != nil {
						t.Error(err)
					}
				}
			})
		}
		wg.Wait()
		node := c.startNonMember(2)
		store := &batchCountingLogStore{LogStore: node.watchdog.LogStore}
		// Replacing the LogStore is not a data race, because Raft does not use the LogStore until
		// the node is a member.
		node.watchdog.LogStore = store
		if err := leader.AddMember(t.Context(), 2, node.address); err != nil {
			t.Fatal(err)
		}
		node.waitUntilReady(t)
		t.Logf("ready after %d batches", store.batchCount.Load())
		if got, maxBatches := int(store.batchCount.Load()), commandCount/64/2; got == 0 || got > maxBatches {
			t.Errorf("got %d batches for %d commands, want at most %d", got, commandCount, maxBatches)
		}
	})
}

// batchCountingLogStore counts the batches of entries that a follower stores.
type batchCountingLogStore struct {
	raft.LogStore
	batchCount atomic.Int32
}

func (s *batchCountingLogStore) StoreLogs(logs []*raft.Log) error {
	s.batchCount.Add(1)
	return s.LogStore.StoreLogs(logs)
}

func TestNodeAddressChangeIsReplicated(t *testing.T) {
	testenv.SkipIfRace(t, testenv.RaftAddressRace)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		movedNode := c.follower()
		c.stop(movedNode)
		mustCreateAccount(t, c.nodes[c.leader()], "while-it-moves")
		address := newAddress()
		c.start(movedNode, func(cfg *Config) {
			cfg.Cluster.ListenAddress, cfg.Cluster.Peers[movedNode], cfg.Cluster.AdvertiseAddress = address,
				address, address
		}).waitUntilReady(t)
		mustCreateAccount(t, c.nodes[movedNode], "after")
		c.waitForSameState()
		for n, node := range c.nodes {
			eventually(t, fmt.Sprintf("node %d knows the new address of node %d", n, movedNode),
				func() bool { return node.peers.Addresses(movedNode)[0] == address })
		}
	})
}

func TestChangesApplyOnceDuringLeaderChange(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		survivors := []*testNode{}
		killedNodeID := c.leader()
		for n, node := range c.nodes {
			if n != killedNodeID {
				survivors = append(survivors, node)
			}
		}
		var wg sync.WaitGroup
		for i, node := range survivors {
			wg.Go(func() {
				for j := range 25 {
					mustCreateAccount(t, node, fmt.Sprintf("n%d-%d", i, j))
				}
			})
		}
		mustCreateAccount(t, survivors[0], "first")
		c.stop(killedNodeID)
		wg.Wait()
		c.start(killedNodeID).waitUntilReady(t)
		c.waitForSameState()
		for n, node := range c.nodes {
			if got := len(node.Accounts()); got != 51 {
				t.Errorf("node %d has %d accounts, want 51 (none duplicated or lost)", n, got)
			}
		}
	})
}

func TestRPCsBetweenNodes(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		c.nodes[2].Net.Handle("test/echo", func(_ context.Context, from uint16, body []byte) ([]byte, error) {
			if len(body) == 0 {
				return nil, peernet.NewError("empty", "nothing to say")
			}
			return fmt.Appendf(nil, "%d says %s", from, body), nil
		})
		for _, from := range []uint16{1, 2} {
			got, err := c.nodes[from].Net.Call(t.Context(), 2, "test/echo", []byte("hello"))
			if want := fmt.Sprintf("%d says hello", from); err != nil || string(got) != want {
				t.Errorf("got %q, %v, want %q", got, err, want)
			}
		}
		wantCode := func(node uint16, code string, body []byte) {
			t.Helper()
			_, err := c.nodes[1].Net.Call(t.Context(), node, "test/echo", body)
			if e := (*peernet.Error)(nil); !errors.As(err, &e) || e.Code != code {
				t.Errorf("got %v, want code %s", err, code)
			}
		}
		wantCode(2, "empty", nil)
		wantCode(3, peernet.CodeUnknownRPC, []byte("x"))
		c.stop(3)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := c.nodes[1].Net.Call(ctx, 3, "test/echo", nil); !errors.Is(err, peernet.ErrUnreachable) {
			t.Errorf("got %v, want peernet.ErrUnreachable", err)
		}
	})
}

// A new API key must work on every node as soon as CreateKey returns, whichever node created it,
// and even while one node is down.
func TestNewAPIKeyWorksOnAllNodesImmediately(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		if _, err := c.nodes[c.leader()].CreateAccount(t.Context(),
			accountToCreate{ID: "acme", Plan: "basic"}); err != nil {
			t.Fatal(err)
		}
		countRejections := func(rounds int) (n int) {
			for i := range rounds {
				creatorNode := c.nodes[slices.Sorted(maps.Keys(c.nodes))[i%len(c.nodes)]]
				_, apiKey, err := creatorNode.CreateKey(t.Context(), account.Key{Account: "acme"})
				if err != nil {
					t.Fatal(err)
				}
				for _, member := range c.nodes {
					if _, err := member.Authenticate(apiKey, noAccountName); err != nil {
						t.Logf("round %d, node %d: %v", i, member.cfg.NodeID, err)
						n++
					}
				}
			}
			return n
		}
		eventually(t, "all nodes have responded to each other's pings", func() bool {
			for _, member := range c.nodes {
				for node := range c.nodes {
					if node != member.cfg.NodeID && !member.peers.respondedRecently(node) {
						return false
					}
				}
			}
			return true
		})
		if n := countRejections(30); n > 0 {
			t.Errorf("a new key was rejected by another node in %d of 60 attempts", n)
		}
		c.stop(c.follower())
		if n := countRejections(10); n > 0 {
			t.Errorf("with one node down: a new key was rejected in %d of 10 attempts", n)
		}
	})
}
