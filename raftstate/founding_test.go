package raftstate

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/peernet"
	"forebay/wal/message"
)

// past is what three machines had when all of them were stopped. Node 3 had been away:
// it knows of the key that was revoked meanwhile, and not of the newer account.
type past struct {
	dirs           map[uint16]string
	revoked, newer string // texts of keys
}

// makePast runs a simulation of its own. The directories last until t ends.
func makePast(t *testing.T) past {
	p := past{dirs: map[uint16]string{1: t.TempDir(), 2: t.TempDir(), 3: t.TempDir()}}
	sim.Run(t, p.write)
	return p
}

func (p *past) write(t *testing.T) {
	c := newCluster(t, 3)
	c.dirs = p.dirs
	c.startAll(1, 2, 3)
	if l := c.leader(); l == 3 { // it may hand the lead over when it stops, or not
		if err := c.nodes[3].TransferLeadership(t.Context(), 1); err != nil {
			t.Fatal(err)
		}
	}
	create(t, c.nodes[1], "older")
	key, revoked, err := c.nodes[1].CreateKey(t.Context(), account.Key{Account: "older"})
	if err != nil {
		t.Fatal(err)
	}
	c.agree()
	c.stop(3)
	create(t, c.nodes[1], "newer")
	_, newer, err := c.nodes[1].CreateKey(t.Context(), account.Key{Account: "newer"})
	if err == nil {
		_, err = c.nodes[1].RevokeKey(t.Context(), account.RevokeKey{ID: key.ID})
	}
	if err != nil {
		t.Fatal(err)
	}
	c.agree()
	c.stop(2)
	c.stop(1)
	p.revoked, p.newer = revoked, newer
}

// whatHappened is one of the ways in which three machines come back.
type whatHappened struct {
	kept  []uint16  // the others have an empty disk
	order [3]uint16 // the last one comes late: when the others have done what they can
}

func (h whatHappened) String() string { return fmt.Sprintf("kept %v order %v", h.kept, h.order) }

func allThatCanHappen() (list []whatHappened) {
	for _, undeletable := range [][]uint16{{1, 2, 3}, {1, 2}, {1, 3}, {2, 3}, {1}, {2}, {3}, {}} {
		for _, order := range [][3]uint16{{1, 2, 3}, {2, 1, 3}, {1, 3, 2}, {3, 1, 2}, {2, 3, 1}, {3, 2, 1}} {
			list = append(list, whatHappened{undeletable, order})
		}
	}
	return list
}

// TestMachinesComeBack has three machines start in every order, each with the disk that
// it had or an empty one. What a majority has kept is there again on all of them, and
// nothing that was revoked. Where only one has kept its disk, nobody decides anything
// until an operator says that the others' are lost.
func TestMachinesComeBack(t *testing.T) {
	t.Parallel()
	before := makePast(t)
	for _, h := range allThatCanHappen() {
		t.Run(h.String(), func(t *testing.T) {
			sim.Run(t, func(t *testing.T) { before.comeBack(t, h) })
		})
	}
}

func (p past) comeBack(t *testing.T, h whatHappened) {
	c := newCluster(t, 3)
	for _, node := range h.kept {
		if err := os.CopyFS(c.dirs[node], os.DirFS(p.dirs[node])); err != nil {
			t.Fatal(err)
		}
	}
	c.start(h.order[0])
	c.start(h.order[1])
	early := h.order[:2]
	if has := func(n uint16) bool { return slices.Contains(h.kept, n) }; has(early[0]) && has(early[1]) {
		c.nodes[early[0]].wait(t)
		c.nodes[early[1]].wait(t)
	} else {
		c.wantWaiting(t, fmt.Sprintf("node %d does not answer", h.order[2]), early...)
	}
	c.start(h.order[2])
	if len(h.kept) == 1 {
		c.recoverFrom(t, h.kept[0])
	}
	for _, w := range c.nodes {
		w.wait(t)
	}
	c.vote(1, 2, 3)
	c.agree()
	p.compare(t, c, h.kept)
}

// wantWaiting wants none of the nodes to be ready, and all of them to say for what they
// wait.
func (c *cluster) wantWaiting(t *testing.T, what string, nodes ...uint16) {
	t.Helper()
	for _, n := range nodes {
		w := c.nodes[n]
		eventually(t, fmt.Sprintf("node %d says: %s", n, what), func() bool { return strings.Contains(w.Status().WaitingFor, what) })
		if _, err := w.Authenticate("x", noName); !errors.Is(err, ErrNotReady) || w.Leader() != 0 {
			t.Errorf("node %d: got %v and leader %d, want ErrNotReady and none", n, err, w.Leader())
		}
	}
}

// recoverFrom is what an operator does when two of three disks are lost.
func (c *cluster) recoverFrom(t *testing.T, undeletable uint16) {
	for n := range c.nodes {
		if n != undeletable {
			c.wantWaiting(t, fmt.Sprintf("`forebay cluster recover` on node %d", undeletable), n)
			c.wantWaiting(t, fmt.Sprintf("node %d is empty", n), undeletable)
		}
	}
	cfg := c.nodes[undeletable].cfg
	cfg.Registerer = nil
	c.stop(undeletable)
	if _, err := Recover(t.Context(), cfg); err != nil {
		t.Fatalf("recover, with two empty nodes that answer: %v", err)
	}
	c.start(undeletable)
}

// compare wants on all nodes what those that kept their disk had.
func (p past) compare(t *testing.T, c *cluster, undeletable []uint16) {
	var accounts []string
	older, newer := message.ErrUnknownAPIKey, message.ErrUnknownAPIKey
	switch {
	case len(undeletable) == 0:
	case len(undeletable) == 1 && undeletable[0] == 3: // the two that knew better are lost
		accounts, older = []string{"older"}, nil
	default:
		accounts, newer = []string{"newer", "older"}, nil
	}
	for n, w := range c.nodes {
		var got []string
		for _, a := range w.Accounts() {
			got = append(got, a.ID)
		}
		if !slices.Equal(got, accounts) {
			t.Errorf("node %d has the accounts %v, want %v", n, got, accounts)
		}
		for text, want := range map[string]error{p.revoked: older, p.newer: newer} {
			if _, err := w.Authenticate(text, noName); !errors.Is(err, want) {
				t.Errorf("node %d: got %v for a key, want %v", n, err, want)
			}
		}
	}
}

// TestMachinesAreRestored: three machines come back, each with its own disk or restored from its backup,
// at once or in turn. There is one group, with the newest state that any of them had.
func TestMachinesAreRestored(t *testing.T) {
	t.Parallel()
	dirs := map[uint16]string{1: t.TempDir(), 2: t.TempDir(), 3: t.TempDir()}
	backups := map[uint16]string{}
	sim.Run(t, func(t *testing.T) {
		before := newCluster(t, 3)
		before.dirs = dirs
		before.startAll(1, 2, 3)
		create(t, before.nodes[1], "first")
		before.agree()
		backups[1] = before.nodes[1].dump(t)
		create(t, before.nodes[1], "second")
		before.agree()
		backups[2], backups[3] = before.nodes[2].dump(t), before.nodes[3].dump(t)
		create(t, before.nodes[1], "third")
		before.agree()
		for _, n := range []uint16{1, 2, 3} {
			before.stop(n)
		}
	})
	for _, tc := range []struct {
		restored []uint16
		order    []uint16
		accounts int
	}{
		{[]uint16{1, 2, 3}, []uint16{1, 2, 3}, 2},
		{[]uint16{1, 2, 3}, []uint16{3, 2, 1}, 2},
		{[]uint16{1, 2}, []uint16{1, 2, 3}, 3}, // node 3 needs a vote of theirs
		{[]uint16{2, 3}, []uint16{1, 3, 2}, 3},
		{[]uint16{1}, []uint16{1, 2, 3}, 3},
	} {
		t.Run(fmt.Sprintf("restored %v order %v", tc.restored, tc.order), func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				c := newCluster(t, 3)
				for n, dir := range dirs {
					if !slices.Contains(tc.restored, n) {
						if err := os.CopyFS(c.dirs[n], os.DirFS(dir)); err != nil {
							t.Fatal(err)
						}
					} else if err := RestoreBackup(n, c.dirs[n], "", strings.NewReader(backups[n])); err != nil {
						t.Fatal(err)
					}
				}
				for i, n := range tc.order {
					c.start(n)
					if i == 1 && len(tc.restored) > 1 { // who can't know waits, and says for whom
						c.wantWaiting(t, fmt.Sprintf("node %d does not answer", tc.order[2]), tc.order[0])
					}
				}
				for _, w := range c.nodes {
					w.wait(t)
				}
				c.vote(1, 2, 3)
				c.agree()
				if got := len(c.nodes[1].Accounts()); got != tc.accounts {
					t.Errorf("%d accounts, want %d", got, tc.accounts)
				}
			})
		})
	}
}

// TestARestoredNodeIsRecovered: the two other machines are lost for good, and an operator says so.
func TestARestoredNodeIsRecovered(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		before := newCluster(t, 3).startAll(1, 2, 3)
		create(t, before.nodes[1], "acme")
		before.agree()
		backup := before.nodes[1].dump(t)
		for _, n := range []uint16{1, 2, 3} {
			before.stop(n)
		}
		c := newCluster(t, 3)
		if err := RestoreBackup(1, c.dirs[1], "", strings.NewReader(backup)); err != nil {
			t.Fatal(err)
		}
		c.start(1)
		c.wantWaiting(t, "node 2 does not answer, node 3 does not answer", 1)
		cfg := c.nodes[1].cfg
		c.stop(1)
		if _, err := Recover(t.Context(), cfg); err != nil {
			t.Fatal(err)
		}
		c.startAll(1, 2, 3)
		c.agree()
		if got := len(c.nodes[3].Accounts()); got != 1 {
			t.Errorf("%d accounts, want 1", got)
		}
	})
}

// TestNodesOfTwoGroups: certificates and numbers fit, and yet they do not talk. Both say
// why, once.
func TestNodesOfTwoGroups(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 2)
		for n := range c.peers {
			c.start(n, func(cfg *Config) { cfg.Cluster.Peers = nil }).wait(t)
			c.stop(n)
		}
		for n := range c.peers {
			create(t, c.start(n).wait(t), fmt.Sprintf("only-on-%d", n))
		}
		for n, w := range c.nodes {
			other := 3 - n
			eventually(t, "it says that the other is of another group", func() bool {
				return strings.Contains(w.logged(),
					fmt.Sprintf("node %d belongs to another group (%s)", other, c.nodes[other].disk.IncarnationID))
			})
			if err := w.AddMember(t.Context(), other, c.peers[other]); err != nil {
				t.Fatal(err)
			}
			if _, err := w.Net.Call(t.Context(), other, rpcMembershipChange, nil); !errors.Is(err, peernet.ErrUnreachable) {
				t.Errorf("node %d calls the other: got %v, want peernet.ErrUnreachable", n, err)
			}
		}
		for n, w := range c.nodes {
			if got := w.Accounts(); len(got) != 1 || len(w.voters()) != 1 {
				t.Errorf("node %d has %v and the members %v", n, got, w.servers())
			}
		}
	})
}

// TestWhatAnEmptyNodeMayAsk: for its place in the group, and for nothing else.
func TestWhatAnEmptyNodeMayAsk(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 1).startAll(1)
		n, err := peernet.Open(peernet.Config{Node: 2, LookupAddresses: func(uint16) []string { return []string{c.peers[1]} },
			Logger: c.nodes[1].cfg.Logger, Network: hostOf(t, 2)})
		if err != nil {
			t.Fatal(err)
		}
		for path, allowed := range map[string]bool{rpcJoin: true, rpcMembershipChange: false, rpcPropose: false} {
			_, err := n.Call(t.Context(), 1, path, []byte("{}"))
			if refused := peernet.CodeOf(err) == peernet.CodeOtherCluster; refused == allowed {
				t.Errorf("%s: got %v", path, err)
			}
		}
		if err := n.Close(); err != nil {
			t.Error(err)
		}
	})
}

// TestRemovedAndAddedAgain: with the state that it has, and with an empty disk. Meanwhile nobody listens
// to it.
func TestRemovedAndAddedAgain(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		gone := c.follower()
		leader := c.nodes[c.leader()]
		for _, empty := range []bool{false, true} {
			if err := leader.RemoveMember(t.Context(), gone); err != nil {
				t.Fatal(err)
			}
			eventually(t, "it is not let in any more", func() bool {
				for n := range c.nodes {
					for _, path := range []string{rpcMembershipChange, rpcPropose, rpcLease} {
						if _, err := c.nodes[gone].Net.Call(t.Context(), n, path, []byte("{}")); n != gone &&
							!hasCode(err, "not_member") {
							return false
						}
					}
				}
				return true
			})
			if empty {
				c.stop(gone)
				c.dirs[gone] = t.TempDir()
				c.start(gone)
			}
			eventually(t, "the removed node does not serve", func() bool {
				_, err := c.nodes[gone].Authenticate("x", noName)
				return errors.Is(err, ErrNotReady)
			})
			if err := leader.AddMember(t.Context(), gone, c.peers[gone]); err != nil {
				t.Fatal(err)
			}
			c.vote(1, 2, 3)
			ctx, cancel := context.WithTimeout(t.Context(), patience)
			defer cancel()
			eventually(t, "it serves again", func() bool { return c.nodes[gone].Status().Ready })
			if _, err := c.nodes[gone].CreateAccount(ctx, newAccount{ID: fmt.Sprintf("after-%v", empty), Tier: "basic"}); err != nil {
				t.Error(err)
			}
		}
		c.agree()
	})
}

// TestWhoWaitsSaysSo when that changes, and each minute, so that it stands at the end of
// every log.
func TestWhoWaitsSaysSo(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var r logThrottle
		said := ""
		for _, text := range []string{"a", "a", "b", "b", "b", "b"} {
			if r.shouldLog(text) {
				said += text
			}
			time.Sleep(logRepeatInterval / 2)
		}
		if said != "abb" {
			t.Errorf("said %q, want abb", said)
		}
	})
}

// TestAFounderThatWasReplaced gets the beginning of its group first, in which it alone had a vote. It must not lead with that.
func TestAFounderThatWasReplaced(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		g, err := Open(Config{NodeID: 1, Dir: t.TempDir(), Settings: settings("basic"), Fatal: func(error) {},
			Logger: slog.New(slog.DiscardHandler), Network: hostOf(t, 1),
			Cluster: ClusterConfig{Listen: newAddress(),
				Peers: map[uint16]string{1: newAddress(), 2: newAddress()}}})
		if err != nil {
			t.Fatal(err)
		}
		defer g.Close()
		g.server.catchingUp.Store(true)
		if err := errors.Join(g.bootstrapper.bootstrap(), g.startRaft()); err != nil {
			t.Fatal(err)
		}
		select {
		case <-g.server.raft.LeaderCh():
			t.Error("it leads before it has caught up")
		case <-time.After(4 * heartbeatTimeout):
		}
		g.readiness.becomeReady()
		eventually(t, "it leads afterwards", func() bool { return g.server.raft.State() == raft.Leader })
	})
}
