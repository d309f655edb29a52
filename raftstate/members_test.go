package raftstate

import (
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/peernet"
	"forebay/raftstate/storage"
)

func (c *cluster) roles(node uint16) map[uint16]string {
	roles := map[uint16]string{}
	for _, m := range c.nodes[node].Status().Members {
		roles[m.Node] = m.Role
	}
	return roles
}

// join starts a node that the others do not know yet.
func (c *cluster) join(node uint16, edits ...func(*Config)) *world {
	c.Helper()
	address := newAddress()
	others := maps.Clone(c.peers)
	w := c.start(node, append(edits, func(cfg *Config) {
		cfg.Cluster.Listen, cfg.Cluster.Peers = address, others
	})...)
	w.address = address
	return w
}

func TestMembersComeAndGo(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		texts := c.nodes[1].populate(t, 2)

		// Two more come; both are asked for on a follower.
		follower := c.nodes[c.follower()]
		for node := range uint16(2) {
			node += 4
			w := c.join(node)
			if _, err := w.Authenticate(texts[0], noName); !errors.Is(err, ErrNotReady) {
				t.Errorf("node %d before it is added: got %v, want ErrNotReady", node, err)
			}
			if err := follower.AddMember(t.Context(), node, w.address); err != nil {
				t.Fatalf("add node %d: %v", node, err)
			}
			w.wait(t)
			if _, err := w.Authenticate(texts[0], noName); err != nil {
				t.Errorf("node %d: %v", node, err)
			}
		}
		c.vote(1, 2, 3, 4, 5)
		if err := follower.AddMember(t.Context(), 5, "nowhere"); err == nil {
			t.Error("an address without a port was taken")
		}
		if err := follower.AddMember(t.Context(), 6, c.nodes[4].address); !hasCode(err, CodeInvalidChange) {
			t.Errorf("another node's address: got %v, want %s", err, CodeInvalidChange)
		}

		// The leader goes; another leads, and the one that went serves no more.
		gone := c.leader()
		if err := c.nodes[gone].RemoveMember(t.Context(), gone); err != nil {
			t.Fatalf("remove the leader: %v", err)
		}
		eventually(t, "another leads, and the removed node does not serve", func() bool {
			for n, w := range c.nodes {
				if l := w.Leader(); n != gone && (l == 0 || l == gone) {
					return false
				}
			}
			_, err := c.nodes[gone].Authenticate(texts[0], noName)
			return errors.Is(err, ErrNotReady) && c.nodes[gone].Status().NotMember
		})
		c.stop(gone)
		for n, w := range c.nodes {
			create(t, w, fmt.Sprintf("after-%d", n))
			if _, there := c.roles(n)[gone]; there {
				t.Errorf("node %d still lists node %d", n, gone)
			}
		}
		if err := c.nodes[5].RemoveMember(t.Context(), gone); !hasCode(err, CodeNotMember) {
			t.Errorf("remove it again: got %v, want %s", err, CodeNotMember)
		}
		c.agree()
	})
}

func hasCode(err error, code string) bool {
	e := (*peernet.Error)(nil)
	return errors.As(err, &e) && e.Code == code
}

func TestTransfer(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		to := c.follower()
		for n := range c.nodes {
			if n == to {
				continue
			}
			if err := c.nodes[n].TransferLeadership(t.Context(), to); err != nil {
				t.Fatalf("transfer to node %d: %v", to, err)
			}
			break
		}
		if got := c.leader(); got != to {
			t.Errorf("node %d leads, want %d", got, to)
		}
		if err := c.nodes[to].TransferLeadership(t.Context(), 77); !hasCode(err, CodeNotMember) {
			t.Errorf("transfer to nobody: got %v, want %s", err, CodeNotMember)
		}
		create(t, c.nodes[to], "after")
	})
}

// TestTransferToANodeThatIsAway is refused, however often it is asked for, and the
// group goes on; the lead goes to one that answers.
func TestTransferToANodeThatIsAway(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		away := c.follower()
		leads := c.leader()
		leader := c.nodes[leads]
		c.stop(away)
		eventually(t, "the leader notices", func() bool { return leader.peers.isUnreachable(away) })
		for i := range 3 {
			create(t, leader, fmt.Sprintf("before-%d", i)) // which the other does not have
			if err := leader.TransferLeadership(t.Context(), away); !hasCode(err, CodeUnavailable) {
				t.Errorf("transfer to node %d: got %v, want %s", away, err, CodeUnavailable)
			}
		}
		create(t, leader, "meanwhile")
		if err := leader.TransferLeadership(t.Context(), 0); err != nil {
			t.Fatalf("transfer to whoever is there: %v", err)
		}
		if got := c.leader(); got == leads || got == away {
			t.Errorf("node %d leads", got)
		}
	})
}

// TestRemoveKeepsAMajority: a node is not removed if those that are left could
// not go on.
func TestRemoveKeepsAMajority(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		away := c.follower()
		c.stop(away)
		leader := c.nodes[c.leader()] // which may have heard from it a moment ago
		other := c.follower()
		if err := leader.RemoveMember(t.Context(), other); !hasCode(err, CodeUnavailable) {
			t.Errorf("remove node %d: got %v, want %s", other, err, CodeUnavailable)
		}
		if err := leader.RemoveMember(t.Context(), away); err != nil {
			t.Errorf("remove the node that is away: %v", err)
		}
		create(t, leader, "after")
	})
}

func TestRecover(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		texts := c.nodes[1].populate(t, 2)
		c.agree()
		c.stop(3)
		c.leader() // node 3 may have been it
		cfg := Config{NodeID: 3, Dir: c.dirs[3], Settings: settings("basic"), Fatal: func(error) {},
			Network: hostOf(t, 3), Cluster: ClusterConfig{Listen: c.peers[3], Peers: c.peers}}
		if _, err := Recover(t.Context(), cfg); err == nil || !strings.Contains(err.Error(), "leads the group") {
			t.Fatalf("while a leader answers: got %v, want a refusal", err)
		}
		c.stop(2)
		// Node 2 may have handed the lead over to node 1, which has it for a moment.
		eventually(t, "node 1 knows no leader, and a majority could be had", func() bool {
			_, err := Recover(t.Context(), cfg)
			if err == nil || !strings.Contains(err.Error(), "refused") {
				t.Fatalf("while a majority could be had: got %v, want a refusal", err)
			}
			return strings.Contains(err.Error(), "answers, too")
		})
		busy := cfg
		busy.NodeID, busy.Dir = 1, c.dirs[1]
		if _, err := Recover(t.Context(), busy); !errors.Is(err, storage.ErrInUse) {
			t.Fatalf("of a running node: got %v, want ErrInUse", err)
		}
		c.stop(1)
		got, err := Recover(t.Context(), cfg)
		if err != nil || !slices.Equal(got, []uint16{1, 2}) {
			t.Fatalf("got %v, %v, want nodes 1 and 2 lost", got, err)
		}
		w := c.start(3).wait(t)
		for _, text := range texts {
			if _, err := w.Authenticate(text, noName); err != nil {
				t.Errorf("after the recovery: %v", err)
			}
		}
		create(t, w, "after")
		// New nodes take the lost ones' places.
		c.dirs[1] = t.TempDir()
		peers := map[uint16]string{3: c.peers[3]}
		fresh := c.start(1, func(cfg *Config) { cfg.Cluster.Peers = peers })
		if err := w.AddMember(t.Context(), 1, c.peers[1]); err != nil {
			t.Fatalf("add a new node 1: %v", err)
		}
		fresh.wait(t)
		c.agree()
	})
}

func TestACandidateKnowsNoLeader(t *testing.T) {
	for state, want := range map[raft.RaftState]uint16{raft.Follower: 2, raft.Leader: 2, raft.Candidate: 0} {
		if got := effectiveLeader(state, serverID(2)); got != want {
			t.Errorf("%s: got %d, want %d", state, got, want)
		}
	}
}

// TestAGroupDoesNotGrowByItsConfiguration: a node that was alone keeps its accounts when
// it gets peers, and they join it when they are added.
func TestAGroupDoesNotGrowByItsConfiguration(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := closedDir(t, false)
		c := newCluster(t, 2)
		c.dirs[1] = dir
		first, second := c.start(1).wait(t), c.start(2)
		eventually(t, "node 2 says how it gets in", func() bool {
			return strings.Contains(second.Status().WaitingFor, "`forebay cluster add 2 "+c.peers[2]+"`")
		})
		if err := first.AddMember(t.Context(), 2, c.peers[2]); err != nil {
			t.Fatalf("add: %v", err)
		}
		second.wait(t)
		c.vote(1, 2)
		c.agree()
		if got := len(second.Accounts()); got != 20 {
			t.Errorf("node 2 has %d accounts, want 20", got)
		}
		// The state of a group cannot be opened without a port.
		c.stop(2)
		c.stop(1)
		if err := reopen(dir, 1); err == nil || !strings.Contains(err.Error(), "cluster.listen is empty") {
			t.Errorf("without a port: got %v, want a refusal", err)
		}
	})
}

// TestClusterOverTLS: certificates are replaced while all runs.
func TestClusterOverTLS(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		renew := func() {
			if _, err := peernet.GenerateCertificates(dir, dir, []uint16{1, 2, 3}); err != nil {
				t.Fatal(err)
			}
		}
		renew()
		c := newCluster(t, 3, func(cfg *Config) {
			cert, key := peernet.NodeFiles(cfg.NodeID)
			cfg.Cluster.TLSFiles = peernet.TLSFiles{CertFile: filepath.Join(dir, cert), KeyFile: filepath.Join(dir, key),
				CAFile: filepath.Join(dir, peernet.CAFile)}
		}).startAll(1, 2, 3)
		create(t, c.nodes[c.follower()], "over-tls")
		renew()
		back := c.follower()
		c.stop(back)
		c.start(back).wait(t) // with new connections to all
		create(t, c.nodes[back], "renewed")
		c.agree()
	})
}

// TestALeaderKeepsWhatWasAgreed: plans that were changed while the group runs
// outlive a change of leader, whatever the new one was started with.
func TestALeaderKeepsWhatWasAgreed(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		agreed := settings("agreed")
		agreed.RateLimiting.Window = account.Duration(30 * time.Second)
		if err := c.nodes[c.follower()].Plans.Configure(t.Context(), agreed, ""); err != nil {
			t.Fatal(err)
		}
		to := c.follower()
		if err := c.nodes[c.leader()].TransferLeadership(t.Context(), to); err != nil {
			t.Fatal(err)
		}
		create := newAccount{ID: "after", Tier: "agreed"}
		if _, err := c.nodes[to].CreateAccount(t.Context(), create); err != nil {
			t.Errorf("the plan is gone with the leader: %v", err)
		}
		if got := c.nodes[to].Limits.Window(); got != 30*time.Second {
			t.Errorf("the window is %v again", got)
		}
	})
}

// TestNoChangeWithoutAQuorum: whoever asks for one is told at once why not, and what to do.
func TestNoChangeWithoutAQuorum(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		c.stop(3)
		c.stop(2)
		w := c.nodes[1]
		eventually(t, "node 1 goes on alone", w.WithoutQuorum)
		began := time.Now()
		for what, err := range map[string]error{
			"remove a node":   w.RemoveMember(t.Context(), 3),
			"add an operator": w.AddOperator(t.Context(), account.Operator{Name: "anna"}),
		} {
			if !hasCode(err, CodeUnavailable) || !errors.Is(err, ErrNotReady) ||
				!strings.Contains(err.Error(), "node 2 does not answer, node 3 does not answer") ||
				!strings.Contains(err.Error(), "`forebay cluster recover`") {
				t.Errorf("%s: got %v, want %s", what, err, CodeUnavailable)
			}
		}
		if took := time.Since(began); took != 0 {
			t.Errorf("the answers took %v", took)
		}
	})
}
