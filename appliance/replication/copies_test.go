package replication

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/peernet"
	"forebay/raftstate/roster"
	"forebay/sink/retry"
	"forebay/wal"
	"forebay/wal/message"
)

// store is one that all nodes share.
type store struct {
	mu   sync.Mutex // guards what follows
	up   bool
	has  map[message.ID]string // states
	seqs map[uint64]message.ID
}

func (s *store) isUp() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.up
}

func (s *store) set(up bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.up = up
}

func (s *store) offer(_ context.Context, entries []message.Entry) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.up {
		return errors.New("down")
	}
	for _, e := range entries {
		if _, known := s.has[e.ID]; !known {
			s.has[e.ID] = string(e.Progress)
		}
		if of, used := s.seqs[e.Seq]; used && of != e.ID && e.ID.Node() == of.Node() {
			return fmt.Errorf("number %d stands for two messages", e.Seq)
		}
		s.seqs[e.Seq] = e.ID
	}
	return nil
}

// network are nodes that can be cut off.
type network struct {
	t     testing.TB
	mu    sync.Mutex // guards what follows
	nodes map[uint16]*node
	cut   map[uint16]bool
	late  map[uint16]time.Duration // answers
	free  map[uint16]int64         // bytes that a disk must have: see wal.Config
	store *store
}

// node is a member of a network: it implements Net.
type node struct {
	*network
	number  uint16
	dir     string
	log     *wal.Log
	copier  *Replicator
	holder  *Follower
	answers peernet.Handler
	stop    context.CancelFunc
	running sync.WaitGroup
}

func newNetwork(t testing.TB) *network {
	t.TempDir() // all of these go after the nodes have ended
	n := &network{t: t, nodes: map[uint16]*node{}, cut: map[uint16]bool{}, late: map[uint16]time.Duration{}, free: map[uint16]int64{}, store: &store{has: map[message.ID]string{}, seqs: map[uint64]message.ID{}}}
	t.Cleanup(func() {
		for _, x := range n.nodes {
			x.end()
		}
	})
	return n
}

func (n *node) Handle(_ string, h peernet.Handler) { n.answers = h }

func (n *node) members() (list []roster.Member) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := range uint16(3) {
		list = append(list, roster.Member{Node: i + 1, Reachable: n.nodes[i+1] != nil && !n.cut[i+1] && !n.cut[n.number]})
	}
	return list
}

func (n *node) Call(ctx context.Context, to uint16, _ string, body []byte) ([]byte, error) {
	n.mu.Lock()
	other := n.nodes[to]
	ended := n.nodes[n.number] != n // its goroutines may still be stopping
	away, late := ended || other == nil || n.cut[to] || n.cut[n.number], n.late[to]
	n.mu.Unlock()
	if away || retry.Wait(ctx, late) != nil {
		return nil, peernet.ErrUnreachable
	}
	return other.answers(ctx, n.number, slices.Clone(body))
}

// start begins a node in a directory, which may be that of an earlier one.
func (n *network) start(number uint16, dir string, copies int) *node {
	n.t.Helper()
	x := &node{network: n, number: number, dir: dir, copier: NewReplicator(copies)}
	var err error
	if x.log, err = wal.Open(wal.Config{Dir: dir, Node: number, MemTableSize: 2 << 20, Limits: wal.Limits{MinFreeDiskBytes: message.Size(n.free[number])}, RetainCompleted: true, Replicate: x.copier.OnCommit}); err != nil {
		n.t.Fatal(err)
	}
	cfg := Config{Node: number, Log: x.log, Net: x, Members: x.members, Logger: slog.New(slog.DiscardHandler), IsStoreUp: n.store.isUp, StoreEntries: n.store.offer}
	x.copier.Config = cfg
	x.holder = NewFollower(x.copier)
	ctx, stop := context.WithCancel(context.Background())
	x.stop = stop
	n.mu.Lock()
	n.nodes[number] = x
	n.mu.Unlock()
	x.running.Go(func() { _ = x.copier.Run(ctx) })
	x.running.Go(func() { _ = x.holder.Run(ctx) })
	return x
}

func (n *node) end() {
	n.mu.Lock()
	if n.nodes[n.number] == n {
		delete(n.nodes, n.number)
	}
	n.mu.Unlock()
	n.stop()
	n.running.Wait()
	_ = n.log.Close()
}

func (n *node) accept(count int) (ids []message.ID) {
	n.t.Helper()
	for range count {
		r, err := n.log.Append(n.t.Context(), &message.Message{Account: "a", Channel: message.ChannelArchive, Priority: message.Priority(len(ids) % 4), Body: "b"})
		if err != nil {
			n.t.Fatal(err)
		}
		ids = append(ids, r.ID)
	}
	return ids
}

// eventually polls a condition on virtual time. It gives up well before ownerTimeout, so a test that
// needs an owner to count as lost has to sleep for that long itself.
func (n *network) eventually(what string, is func() bool) {
	n.t.Helper()
	const timeout = ownerTimeout / 4
	for end := time.Now().Add(timeout); !is(); time.Sleep(checkInterval / 5) {
		if time.Now().After(end) {
			n.t.Fatalf("not within %v: %s", timeout, what)
		}
	}
}

func (n *network) stores(ids []message.ID) func() bool {
	return func() bool {
		n.store.mu.Lock()
		defer n.store.mu.Unlock()
		return !slices.ContainsFunc(ids, func(id message.ID) bool { _, there := n.store.has[id]; return !there })
	}
}

func (n *network) dir() string { return filepath.Join(n.t.TempDir(), "wal") }

// TestLostOwner: whatever two machines have outlives one, whichever it is, and a new machine with the same number uses none of
// its numbers again. With one copy it is lost.
func TestLostOwner(t *testing.T) {
	t.Parallel()
	for copies, mode := range map[int]string{1: "control", 2: "two", -1: "auto"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				n := newNetwork(t)
				owner := n.start(1, n.dir(), copies)
				n.start(2, n.dir(), copies)
				third := n.start(3, n.dir(), copies)
				if copies == 2 {
					n.eventually("node 2 copies node 1", func() bool { return !owner.copier.IsUnreplicated() && owner.copier.WaitReplicated(message.ID{}) })
				}
				ids := owner.accept(50)
				if copies == 2 && !owner.copier.WaitReplicated(ids[49]) {
					t.Fatal("nobody takes copies")
				}
				held := func(x *node) func() bool {
					return func() bool {
						blocks, err := x.log.ListBlocks()
						return err == nil && len(blocks[1]) >= 50
					}
				}
				if copies != 1 {
					n.eventually("node 2 has all", held(n.nodes[2]))
					n.nodes[2].end() // the holder is lost first
					n.eventually("node 3 has all", held(third))
				}
				to := owner.log.LastIssued()
				owner.end()
				third.end()
				third = n.start(3, third.dir, copies)
				owner = n.start(1, n.dir(), copies)
				if former := owner.copier.HasReplicasOfPreviousWAL(t.Context()); former != (copies != 1) {
					t.Errorf("a new machine hears of copies: %v", former)
				}
				if copies != 1 {
					if err := owner.log.AdvanceTo(t.Context(), to); err != nil {
						t.Fatal(err)
					}
				}
				more := owner.accept(10)
				if copies != 1 {
					n.eventually("node 3 has what the new one accepted", func() bool { _, err := third.log.Lookup(more[9]); return err == nil })
				}
				owner.end()
				n.store.set(true)
				if copies != 1 {
					time.Sleep(ownerTimeout)
					n.eventually("the store has what both accepted", n.stores(append(ids, more...)))
					return
				}
				if blocks, err := third.log.ListBlocks(); err != nil || len(blocks) > 0 {
					t.Errorf("the control keeps what was on one machine only: %v %v", blocks, err)
				}
			})
		})
	}
}

// TestHolderLostAfterOwner: what one machine alone has is copied again while the store is down, by two nodes at a time, whether a new
// machine has said that its log lacks it, or the owner is just silent.
func TestHolderLostAfterOwner(t *testing.T) {
	t.Parallel()
	for _, x := range []struct {
		mode     string
		copies   int
		replaced bool
	}{{"two", 2, true}, {"auto", -1, true}, {"two, silent", 2, false}, {"auto, silent", -1, false}} {
		t.Run(x.mode, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				n := newNetwork(t)
				owner, second, third := n.start(1, n.dir(), x.copies), n.start(2, n.dir(), x.copies), n.start(3, n.dir(), x.copies)
				has := func(x *node, count int) func() bool {
					return func() bool {
						blocks, err := x.log.ListBlocks()
						return err == nil && len(blocks[1]) == count
					}
				}
				n.eventually("the others know that node 1 is new", func() bool { return owner.copier.cleanupRounds.Load() > 0 })
				ids := owner.accept(50)
				n.eventually("node 2 alone has copies", func() bool { return has(second, 50)() && has(third, 0)() })
				owner.end()
				if x.replaced {
					n.start(1, n.dir(), x.copies)
				} else {
					time.Sleep(ownerTimeout - 2*rpcTimeout)
					if !has(third, 0)() {
						t.Error("node 3 has copies before the owner counts as lost")
					}
				}
				n.eventually("node 3 has them, too", has(third, 50))
				second.end()
				if !x.replaced && !n.start(1, n.dir(), x.copies).copier.HasReplicasOfPreviousWAL(t.Context()) {
					t.Error("a new machine does not learn of the copies that node 3 has from node 2")
				}
				n.store.set(true)
				n.eventually("the store has all", n.stores(ids))
				n.eventually("no copy is left", has(third, 0))
			})
		})
	}
}

// TestOwnerReturns: a node that was cut off for long finds its messages on two others. Both have forgotten them, or follow its log again,
// before a message counts as canceled.
func TestOwnerReturns(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		owner, second, third := n.start(1, n.dir(), 2), n.start(2, n.dir(), 2), n.start(3, n.dir(), 2)
		n.eventually("node 2 alone copies node 1", func() bool { return owner.copier.cleanupRounds.Load() > 0 && owner.copier.ConfirmChanges() })
		id := owner.accept(1)[0]
		cut := func(is bool) {
			n.mu.Lock()
			defer n.mu.Unlock()
			n.cut[1] = is
		}
		state := func(x *node) string {
			e, err := x.log.Lookup(id)
			if err != nil {
				return "none"
			}
			return string(e.Progress)
		}
		n.eventually("node 2 has a copy", func() bool { return state(second) == "" })
		cut(true)
		time.Sleep(ownerTimeout) // longer than followerSilenceTimeout and failedPeerCooldown, too
		n.eventually("node 3 has one, too", func() bool { return state(third) == "" })
		cut(false)
		if err := owner.log.UpdateState(t.Context(), id, []byte("canceled")); err != nil {
			t.Fatal(err)
		}
		n.eventually("nobody would send it", owner.copier.ConfirmChanges)
		for _, x := range []*node{second, third} {
			if s := state(x); s == "" {
				t.Errorf("node %d would send a message that is canceled", x.number)
			}
		}
	})
}

// TestFormerHolder: a node that is cut off may still offer messages as they were. So nothing is sure of them until it has
// answered, and has forgotten its copies.
func TestFormerHolder(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		owner, second, third := n.start(1, n.dir(), 2), n.start(2, n.dir(), 2), n.start(3, n.dir(), 2)
		n.eventually("node 2 copies node 1, and node 3 does not", func() bool { return owner.copier.FollowerNode() == 2 && owner.copier.ConfirmChanges() })
		id := owner.accept(1)[0]
		cut := func(is bool) {
			n.mu.Lock()
			defer n.mu.Unlock()
			n.cut[2] = is
		}
		has := func(x *node) bool { _, err := x.log.Lookup(id); return err == nil }
		n.eventually("node 2 has a copy", func() bool { return has(second) })
		cut(true)
		n.eventually("node 3 has one", func() bool { return has(third) })
		if owner.copier.ConfirmChanges() {
			t.Error("node 2 may offer what it has, and that counts for nothing")
		}
		if err := owner.log.UpdateState(t.Context(), id, []byte("canceled")); err != nil {
			t.Fatal(err)
		}
		cut(false)
		n.eventually("node 2 has forgotten its copy", owner.copier.ConfirmChanges)
		if e, err := third.log.Lookup(id); err != nil || string(e.Progress) != "canceled" || has(second) {
			t.Errorf("node 3 has %q %v, node 2 has a copy: %v", e.Progress, err, has(second))
		}
	})
}

// TestPoorHolder: one that is slow, hangs or has no room is replaced while messages come.
func TestPoorHolder(t *testing.T) {
	t.Parallel()
	for fault, make := range map[string]func(n *network){
		"slow": func(n *network) { n.late[2] = slowFollowerLatency * 3 / 2 }, "hangs": func(n *network) { n.late[2] = time.Hour }, "full": func(n *network) { n.free[2] = 1 << 60 },
	} {
		t.Run(fault, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				n := newNetwork(t)
				make(n)
				owner, second, third := n.start(1, n.dir(), 2), n.start(2, n.dir(), 2), n.start(3, n.dir(), 2)
				n.eventually("another node copies node 1", func() bool { return owner.copier.WaitReplicated(owner.accept(1)[0]) })
				has := func(x *node, id message.ID) bool { _, err := x.log.Lookup(id); return err == nil }
				n.eventually("that is node 3", func() bool {
					id := owner.accept(1)[0]
					return owner.copier.WaitReplicated(id) && has(third, id) && !has(second, id)
				})
			})
		})
	}
}

// TestNoBetterHolder: a slow one is kept as long as no other is much faster: it would get all that waits anew.
func TestNoBetterHolder(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		config := n.start(1, n.dir(), 1).copier.Config
		n.start(2, n.dir(), 1)
		n.start(3, n.dir(), 1)
		for _, x := range []struct {
			holder, other time.Duration
			kept          bool
		}{{slowFollowerLatency, 0, true}, {2 * slowFollowerLatency, 0, false}, {2 * slowFollowerLatency, 3 * slowFollowerLatency / 2, true}, {4 * slowFollowerLatency, 3 * slowFollowerLatency / 2, false}} {
			c := NewReplicator(2)
			c.Config, c.follower.node, c.latencies = config, 2, map[uint16]time.Duration{2: x.holder, 3: x.other}
			c.updateFollowerChoice()
			if (c.follower.node == 2) != x.kept {
				t.Errorf("answers take %v, and at another node %v: kept is %v", x.holder, x.other, !x.kept)
			}
		}
	})
}

// TestOtherOrphans: what nobody else has is copied, also if it comes in place of as many others.
func TestOtherOrphans(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		c := NewReplicator(2)
		c.Config, c.follower.node = n.start(1, n.dir(), 1).copier.Config, 2
		for node := range uint16(3) {
			id := message.RandomID(time.Now(), 3+node, message.Normal)
			c.setOrphans([]message.ID{id})
			c.updateFollowerChoice()
			if !slices.Contains(c.follower.backlog, id) {
				t.Errorf("the %d. block is not copied", node+1)
			}
		}
	})
}

// TestStopOfHolder: what it has of a node that is silent is given to the store at once. If that is down, the machine is needed.
func TestStopOfHolder(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		owner, second := n.start(1, n.dir(), 2), n.start(2, n.dir(), 2)
		n.eventually("node 2 copies node 1", func() bool { return owner.copier.WaitReplicated(owner.accept(1)[0]) })
		ids := owner.accept(20)
		n.eventually("it has all", func() bool {
			return !slices.ContainsFunc(ids, func(id message.ID) bool { _, err := second.log.Lookup(id); return err != nil })
		})
		stop := func() uint16 { return second.holder.DrainBeforeStop(t.Context(), time.Now().Add(time.Minute)) }
		if left := stop(); left != 0 {
			t.Errorf("node %d is taken for silent", left)
		}
		owner.end()
		if left := stop(); left != 1 {
			t.Errorf("without the store, messages of node %d are left, want 1", left)
		}
		n.store.set(true)
		if left := stop(); left != 0 || !n.stores(ids)() {
			t.Errorf("messages of node %d are left", left)
		}
	})
}

// TestClocksApart: a node whose clock is days ahead is lost, and comes back as a new machine with the right time. The ids of what it had
// accepted lie in the future; the store gets it at once.
func TestClocksApart(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		owner := n.start(1, n.dir(), 2)
		n.start(2, n.dir(), 2)
		if err := owner.log.AdvanceTo(t.Context(), message.SeqPosition{ID: message.MinIDAt(time.Now().Add(72 * time.Hour))}); err != nil {
			t.Fatal(err)
		}
		n.eventually("node 2 copies node 1", func() bool { return owner.copier.WaitReplicated(owner.accept(1)[0]) })
		ids := owner.accept(20)
		owner.copier.WaitReplicated(ids[19])
		owner.end()
		n.start(1, n.dir(), 2)
		n.store.set(true)
		n.eventually("the store has what the lost one had accepted", n.stores(ids))
	})
}

// TestSubmitWaitsForTheHolder: when a caller is called back, the other machine has the message,
// or the receipt says that it has not.
func TestSubmitWaitsForTheHolder(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		owner := n.start(1, n.dir(), 2)
		log := NewLog(owner.copier, nil)
		submit := func() message.Receipt {
			receipt := make(chan message.Receipt)
			log.Submit(&message.Message{Account: "a", Body: "b"}, func(r message.Receipt) { receipt <- r })
			return <-receipt
		}
		if r := submit(); r.Err != nil || !r.Unreplicated {
			t.Errorf("without another node: got %+v, want that it is alone", r)
		}
		n.mu.Lock()
		n.late[2] = 20 * time.Millisecond
		n.mu.Unlock()
		holder := n.start(2, n.dir(), 2)
		n.eventually("node 2 has a message when it is answered", func() bool {
			r := submit()
			_, err := holder.log.Lookup(r.ID)
			return r.Err == nil && !r.Unreplicated && err == nil
		})
	})
}

// TestRepeatsAfterAStart: messages from before it wait for one call together, not for one each.
func TestRepeatsAfterAStart(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		owner := n.start(1, n.dir(), 2)
		ids := owner.accept(3)
		owner.end()
		c := n.start(1, owner.dir, 2).copier
		c.WaitReplicated(ids[0])
		c.mu.Lock()
		defer c.mu.Unlock()
		if last := ids[len(ids)-1]; c.lastFinished.upTo.ID.Compare(last) < 0 {
			t.Errorf("the first call counts up to %s, want %s", c.lastFinished.upTo.ID, last)
		}
	})
}

// TestAwaitDoesNotWaitForLaterCalls: otherwise each message of a group would wait for a call of
// its own.
func TestAwaitDoesNotWaitForLaterCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // which fails if Await blocks
		call := func(ms uint64) *changeBatch {
			to := message.SeqPosition{ID: message.NewID(ms, 0, 1, message.Normal, 0)}
			return &changeBatch{upTo: to, done: make(chan struct{})}
		}
		c := NewReplicator(2)
		c.lastFinished, c.lastSent, c.pending = call(1), call(2), call(3)
		close(c.lastFinished.done)
		if !c.WaitReplicated(c.lastFinished.upTo.ID) {
			t.Error("a message that the holder has is alone")
		}
	})
}

// TestCommitDuringFirstCall needs the race detector. Until the first changes are sent, Copier.sent
// and Copier.next are one object, and cleanUpFormerFollowers already calls the other nodes.
func TestCommitDuringFirstCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		n.late[2] = rpcTimeout / 2
		n.start(2, n.dir(), 1)
		c := n.start(1, n.dir(), -1).copier
		// A real commit would synchronize with the copier through the WAL and hide the race.
		time.Sleep(checkInterval + rpcTimeout/4)
		c.OnCommit(nil, message.SeqPosition{ID: message.MinIDAt(time.Now())})
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.lastSent != c.pending {
			t.Error("the commit came after the first call, so the test shows nothing")
		}
	})
}
