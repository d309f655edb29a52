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

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/peernet"
	"forebay/wal/message"
)

// cluster is a group of several nodes in a simulation, each of which can be stopped
// and started.
type cluster struct {
	testing.TB
	peers map[uint16]string
	dirs  map[uint16]string
	nodes map[uint16]*world
	edits []func(*Config)
}

var addressCount atomic.Int32

// newAddress returns an address that no other simulation has used lately. A node that starts from
// the files of an earlier simulation therefore finds that all of its peers have moved.
func newAddress() string { return fmt.Sprint("127.0.0.1:", 20_000+addressCount.Add(1)%40_000) }

// newCluster names n nodes and starts none.
func newCluster(t testing.TB, n int, edits ...func(*Config)) *cluster {
	c := &cluster{TB: t, peers: map[uint16]string{}, dirs: map[uint16]string{}, nodes: map[uint16]*world{}, edits: edits}
	for node := range uint16(n) {
		c.peers[node+1], c.dirs[node+1] = newAddress(), t.TempDir()
	}
	return c
}

// start starts a node and does not wait.
func (c *cluster) start(node uint16, edits ...func(*Config)) *world {
	c.Helper()
	if c.dirs[node] == "" {
		c.dirs[node] = c.TempDir()
	}
	setup := func(cfg *Config) {
		cfg.NodeID = node
		cfg.Cluster = ClusterConfig{Listen: c.peers[node], Peers: maps.Clone(c.peers)}
	}
	c.nodes[node] = open(c.TB, c.dirs[node], slices.Concat([]func(*Config){setup}, c.edits, edits)...)
	return c.nodes[node]
}

func (c *cluster) startAll(order ...uint16) *cluster {
	c.Helper()
	for _, n := range order {
		c.start(n)
	}
	for _, n := range order {
		c.nodes[n].wait(c)
	}
	c.vote(order...)
	return c
}

// vote waits until nodes have a vote.
func (c *cluster) vote(nodes ...uint16) {
	c.Helper()
	eventually(c, "all have a vote", func() bool {
		roles := c.roles(c.leader())
		return !slices.ContainsFunc(nodes, func(n uint16) bool { return roles[n] != "voter" && roles[n] != "leader" })
	})
}

func (c *cluster) stop(node uint16) {
	c.nodes[node].stop()
	delete(c.nodes, node)
}

func eventually(t testing.TB, what string, holds func() bool) {
	t.Helper()
	deadline := time.Now().Add(patience)
	for !holds() {
		if time.Now().After(deadline) {
			t.Fatalf("not within %v: %s", patience, what)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// leader waits for one that all nodes that run agree on.
func (c *cluster) leader() uint16 {
	c.Helper()
	var leader uint16
	eventually(c, "all agree on a leader", func() bool {
		leader = 0
		for _, w := range c.nodes {
			l := w.Leader()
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

// agree waits until all nodes that run have the same state, byte for byte.
func (c *cluster) agree() {
	c.Helper()
	var dumps map[uint16]string
	eventually(c, "all nodes have the same state", func() bool {
		dumps = map[uint16]string{}
		distinct := map[string]bool{}
		for n, w := range c.nodes {
			var b bytes.Buffer
			if w.WriteBackup(&b) != nil {
				return false
			}
			dumps[n], distinct[b.String()] = b.String(), true
		}
		return len(distinct) == 1
	})
}

func create(t testing.TB, w *world, id string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	if _, err := w.CreateAccount(ctx, newAccount{ID: id, Tier: "basic"}); err != nil {
		t.Fatalf("create %s on node %d: %v\n%s", id, w.cfg.NodeID, err, w.logged())
	}
}

func TestThreeNodesStartInAnyOrder(t *testing.T) {
	t.Parallel()
	for _, order := range [][]uint16{{1, 2, 3}, {3, 1, 2}} {
		sim.Run(t, func(t *testing.T) {
			c := newCluster(t, 3).startAll(order...)
			for n := range c.nodes {
				create(t, c.nodes[n], fmt.Sprintf("by-%d", n))
				if _, err := c.nodes[n].Account(message.AccountID(fmt.Sprintf("by-%d", n))); err != nil {
					t.Errorf("node %d does not see what it has just made: %v", n, err)
				}
			}
			c.agree()
		})
	}
}

func TestLeaderKilledOthersGoOn(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		create(t, c.nodes[1], "before")
		killed := c.leader()
		c.stop(killed)
		for n := range c.nodes {
			create(t, c.nodes[n], fmt.Sprintf("without-%d", n))
		}
		c.start(killed).wait(t)
		c.agree()
		if got := len(c.nodes[killed].Accounts()); got != 3 {
			t.Errorf("the node that was away has %d accounts, want 3", got)
		}
	})
}

func TestAllRestart(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		texts := c.nodes[2].populate(t, 3)
		for _, n := range []uint16{1, 2, 3} {
			c.stop(n)
		}
		c.startAll(2, 3, 1)
		c.agree()
		for n, w := range c.nodes {
			for _, text := range texts {
				if _, err := w.Authenticate(text, noName); err != nil {
					t.Errorf("node %d: %v", n, err)
				}
			}
		}
	})
}

// TestCatchUpBySnapshot keeps a node away for longer than the others keep their
// logs.
func TestCatchUpBySnapshot(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3, func(cfg *Config) { cfg.SnapshotThreshold = 20 }).startAll(1, 2, 3)
		away := c.follower()
		c.stop(away)
		leader := c.nodes[c.leader()]
		for i := range 60 {
			create(t, leader, fmt.Sprintf("a-%d", i))
		}
		if err := leader.Snapshot(t.Context()); err != nil {
			t.Fatal(err)
		}
		first, err := leader.disk.Log.FirstIndex()
		if err != nil || first < 40 {
			t.Fatalf("the leader's log begins at %d, %v: nothing had to be caught up by snapshot", first, err)
		}
		w := c.start(away).wait(t)
		if got := len(w.Accounts()); got != 60 {
			t.Errorf("ready with %d accounts, want 60", got)
		}
		c.agree()
	})
}

// TestANewNodeCatchesUpInFewSteps: each is a round to a node that may have little time to
// itself. With raft's batches of 64, one that was replaced on a busy machine was not ready
// after two minutes.
func TestANewNodeCatchesUpInFewSteps(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 1).startAll(1)
		leader := c.nodes[1]
		const commands = 2000
		var filling sync.WaitGroup
		for i := range 50 {
			filling.Go(func() {
				for j := range commands / 50 {
					s := settings()
					s.RateLimiting.Window = account.Duration(time.Duration(1000+i+j) * time.Millisecond)
					if err := leader.Plans.Configure(t.Context(), s, ""); err != nil {
						t.Error(err)
					}
				}
			})
		}
		filling.Wait()
		w := c.join(2)
		steps := &countingStore{LogStore: w.watchdog.LogStore}
		w.watchdog.LogStore = steps // which is not used before the node is a member
		if err := leader.AddMember(t.Context(), 2, w.address); err != nil {
			t.Fatal(err)
		}
		w.wait(t)
		t.Logf("ready after %d steps", steps.stored.Load())
		if got, most := int(steps.stored.Load()), commands/64/2; got == 0 || got > most {
			t.Errorf("%d steps for %d commands, want at most %d", got, commands, most)
		}
	})
}

// countingStore counts how often a leader has sent entries.
type countingStore struct {
	raft.LogStore
	stored atomic.Int32
}

func (s *countingStore) StoreLogs(logs []*raft.Log) error {
	s.stored.Add(1)
	return s.LogStore.StoreLogs(logs)
}

func TestNodeThatMovedIsFoundAgain(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		mover := c.follower()
		c.stop(mover)
		create(t, c.nodes[c.leader()], "while-it-moves")
		moved := newAddress()
		c.start(mover, func(cfg *Config) {
			cfg.Cluster.Listen, cfg.Cluster.Peers[mover], cfg.Cluster.Advertise = moved, moved, moved
		}).wait(t)
		create(t, c.nodes[mover], "after")
		c.agree()
		for n, w := range c.nodes {
			eventually(t, fmt.Sprintf("node %d knows where node %d is", n, mover),
				func() bool { return w.peers.addresses(mover)[0] == moved })
		}
	})
}

func TestChangesFromAllNodesWhileTheLeaderChanges(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		survivors := []*world{}
		killed := c.leader()
		for n, w := range c.nodes {
			if n != killed {
				survivors = append(survivors, w)
			}
		}
		var all sync.WaitGroup
		for i, w := range survivors {
			all.Go(func() {
				for j := range 25 {
					create(t, w, fmt.Sprintf("n%d-%d", i, j))
				}
			})
		}
		create(t, survivors[0], "first")
		c.stop(killed)
		all.Wait()
		c.start(killed).wait(t)
		c.agree()
		for n, w := range c.nodes {
			if got := len(w.Accounts()); got != 51 {
				t.Errorf("node %d has %d accounts, want 51: each once, none lost", n, got)
			}
		}
	})
}

func TestCallsBetweenNodes(t *testing.T) {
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

// TestAKeyIsKnownEverywhereWhenItIsTold: whoever is told of a key may use it on any
// node at once, whichever node made it, also while one is away.
func TestAKeyIsKnownEverywhereWhenItIsTold(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		if _, err := c.nodes[c.leader()].CreateAccount(t.Context(), newAccount{ID: "acme", Tier: "basic"}); err != nil {
			t.Fatal(err)
		}
		unknown := func(rounds int) (n int) {
			for i := range rounds {
				by := c.nodes[slices.Sorted(maps.Keys(c.nodes))[i%len(c.nodes)]]
				_, text, err := by.CreateKey(t.Context(), account.Key{Account: "acme"})
				if err != nil {
					t.Fatal(err)
				}
				for _, w := range c.nodes {
					if _, err := w.Authenticate(text, noName); err != nil {
						n++
					}
				}
			}
			return n
		}
		eventually(t, "all have heard of each other", func() bool {
			for _, w := range c.nodes {
				for node := range c.nodes {
					if node != w.cfg.NodeID && !w.peers.respondedRecently(node) {
						return false
					}
				}
			}
			return true
		})
		if n := unknown(30); n > 0 {
			t.Errorf("a key was told of and not known on another node %d times of 60", n)
		}
		c.stop(c.follower())
		if n := unknown(10); n > 0 {
			t.Errorf("with a node away: not known %d times of 10", n)
		}
	})
}
