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

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/peernet"
	"forebay/wal/message"
)

// stoppedCluster is the on-disk state of a three-node cluster whose nodes have all stopped. Node 3
// stopped first: it missed the revocation of one key and the creation of the account "newer".
type stoppedCluster struct {
	dirs map[uint16]string
	// The plaintext of the revoked API key and of the key of the account "newer".
	revokedAPIKey, apiKeyOfNewerAccount string
}

// newStoppedCluster runs a cluster in a separate simulation and returns what the stopped nodes
// leave behind. The nodes' directories exist until the test ends.
func newStoppedCluster(t *testing.T) stoppedCluster {
	p := stoppedCluster{dirs: map[uint16]string{1: t.TempDir(), 2: t.TempDir(), 3: t.TempDir()}}
	sim.Run(t, p.populateDataDirs)
	return p
}

func (p *stoppedCluster) populateDataDirs(t *testing.T) {
	c := newCluster(t, 3)
	c.dirs = p.dirs
	c.startAll(1, 2, 3)
	// Move leadership away from node 3 explicitly, so that the test does not depend on the
	// automatic transfer at shutdown.
	if l := c.leader(); l == 3 {
		if err := c.nodes[3].TransferLeadership(t.Context(), 1); err != nil {
			t.Fatal(err)
		}
	}
	mustCreateAccount(t, c.nodes[1], "older")
	key, revoked, err := c.nodes[1].CreateKey(t.Context(), account.Key{Account: "older"})
	if err != nil {
		t.Fatal(err)
	}
	c.waitForSameState()
	c.stop(3)
	mustCreateAccount(t, c.nodes[1], "newer")
	_, newerKeySecret, err := c.nodes[1].CreateKey(t.Context(), account.Key{Account: "newer"})
	if err == nil {
		_, err = c.nodes[1].RevokeKey(t.Context(), account.RevokeKey{ID: key.ID})
	}
	if err != nil {
		t.Fatal(err)
	}
	c.waitForSameState()
	c.stop(2)
	c.stop(1)
	p.revokedAPIKey, p.apiKeyOfNewerAccount = revoked, newerKeySecret
}

// restartScenario is one way in which three stopped nodes can restart.
type restartScenario struct {
	nodesWithIntactDisk []uint16 // nodes that keep their disk; the others start empty
	// The nodes start in this order. The third node starts once the first two are
	// ready or have reported that it is unreachable.
	order [3]uint16
}

func (scenario restartScenario) String() string {
	return fmt.Sprintf("kept %v order %v", scenario.nodesWithIntactDisk, scenario.order)
}

func allRestartScenarios() (list []restartScenario) {
	for _, nodesWithDisk := range [][]uint16{{1, 2, 3}, {1, 2}, {1, 3}, {2, 3}, {1}, {2}, {3}, {}} {
		for _, order := range [][3]uint16{{1, 2, 3}, {2, 1, 3}, {1, 3, 2}, {3, 1, 2}, {2, 3, 1}, {3, 2, 1}} {
			list = append(list, restartScenario{nodesWithDisk, order})
		}
	}
	return list
}

// Three nodes restart in every order, each with either its old disk or an empty one. If a majority
// of the nodes kept their disks, all nodes must end up with that majority's state, and revoked API
// keys must stay revoked. If only one node kept its disk, the cluster must wait until an operator
// runs RecoverCluster.
func TestClusterRestartIsSafeForAnyDiskLossAndStartOrder(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.RaftAddressRace)
	t.Parallel()
	initialCluster := newStoppedCluster(t)
	for _, scenario := range allRestartScenarios() {
		t.Run(scenario.String(), func(t *testing.T) {
			sim.Run(t, func(t *testing.T) { initialCluster.restart(t, scenario) })
		})
	}
}

func (p stoppedCluster) restart(t *testing.T, scenario restartScenario) {
	c := newCluster(t, 3)
	for _, node := range scenario.nodesWithIntactDisk {
		if err := os.CopyFS(c.dirs[node], os.DirFS(p.dirs[node])); err != nil {
			t.Fatal(err)
		}
	}
	c.start(scenario.order[0])
	c.start(scenario.order[1])
	firstTwoNodes := scenario.order[:2]
	if keptDisk := func(n uint16) bool {
		return slices.Contains(scenario.nodesWithIntactDisk, n)
	}; keptDisk(firstTwoNodes[0]) && keptDisk(firstTwoNodes[1]) {
		c.nodes[firstTwoNodes[0]].waitUntilReady(t)
		c.nodes[firstTwoNodes[1]].waitUntilReady(t)
	} else {
		c.checkNotReadyReason(t, fmt.Sprintf("node %d is unreachable", scenario.order[2]), firstTwoNodes...)
	}
	c.start(scenario.order[2])
	if len(scenario.nodesWithIntactDisk) == 1 {
		c.recoverFromSurvivor(t, scenario.nodesWithIntactDisk[0])
	}
	for _, member := range c.nodes {
		member.waitUntilReady(t)
	}
	c.waitForVoters(1, 2, 3)
	c.waitForSameState()
	p.checkAccountsAndKeys(t, c, scenario.nodesWithIntactDisk)
}

// checkNotReadyReason checks that none of the nodes is ready, and that each reports reason in
// Status.WaitingFor.
func (c *cluster) checkNotReadyReason(t *testing.T, reason string, nodes ...uint16) {
	t.Helper()
	for _, n := range nodes {
		node := c.nodes[n]
		eventually(t, fmt.Sprintf("node %d reports %q", n, reason), func() bool {
			return strings.Contains(node.Status().WaitingFor, reason)
		})
		if _, err := node.Authenticate("x", noAccountName); !errors.Is(err, ErrStateNotReady) || node.Leader() != 0 {
			t.Errorf("node %d: got %v and leader %d, want ErrNotReady and no leader", n, err, node.Leader())
		}
	}
}

// recoverFromSurvivor does what an operator does when two of three nodes have lost their disks: it
// runs RecoverCluster on the surviving node.
func (c *cluster) recoverFromSurvivor(t *testing.T, survivor uint16) {
	for n := range c.nodes {
		if n != survivor {
			c.checkNotReadyReason(t, fmt.Sprintf("`forebay cluster recover` on node %d", survivor), n)
			c.checkNotReadyReason(t, fmt.Sprintf("node %d is empty", n), survivor)
		}
	}
	cfg := c.nodes[survivor].cfg
	cfg.Registerer = nil
	c.stop(survivor)
	if _, err := RecoverCluster(t.Context(), cfg, nil); err != nil {
		t.Fatalf("recover with two reachable empty nodes: %v", err)
	}
	c.start(survivor)
}

// checkAccountsAndKeys checks that every node has the accounts and API keys that survived on disk.
// nodesWithDisks lists the nodes that did not lose their disks.
func (p stoppedCluster) checkAccountsAndKeys(t *testing.T, c *cluster, nodesWithDisks []uint16) {
	var accounts []string
	wantRevokedKeyErr, wantNewerKeyErr := message.ErrUnknownAPIKey, message.ErrUnknownAPIKey
	switch {
	case len(nodesWithDisks) == 0:
	case len(nodesWithDisks) == 1 && nodesWithDisks[0] == 3: // only node 3 kept its disk, and its state is out of date
		accounts, wantRevokedKeyErr = []string{"older"}, nil
	default:
		accounts, wantNewerKeyErr = []string{"newer", "older"}, nil
	}
	for n, node := range c.nodes {
		var got []string
		for _, a := range node.Accounts() {
			got = append(got, a.ID)
		}
		if !slices.Equal(got, accounts) {
			t.Errorf("node %d: got accounts %v, want %v", n, got, accounts)
		}
		for apiKey, want := range map[string]error{
			p.revokedAPIKey: wantRevokedKeyErr, p.apiKeyOfNewerAccount: wantNewerKeyErr,
		} {
			if _, err := node.Authenticate(apiKey, noAccountName); !errors.Is(err, want) {
				t.Errorf("node %d: authenticate: got %v, want %v", n, err, want)
			}
		}
	}
}

// Three nodes restart in various orders. Each node either keeps its disk or is restored from its
// backup. The nodes must form one cluster, with the newest state that any of them had.
func TestRestoredNodesFormOneClusterWithNewestState(t *testing.T) {
	testenv.SkipIfRace(t, testenv.RaftAddressRace)
	t.Parallel()
	dirs := map[uint16]string{1: t.TempDir(), 2: t.TempDir(), 3: t.TempDir()}
	backups := map[uint16]string{}
	sim.Run(t, func(t *testing.T) {
		originalCluster := newCluster(t, 3)
		originalCluster.dirs = dirs
		originalCluster.startAll(1, 2, 3)
		mustCreateAccount(t, originalCluster.nodes[1], "first")
		originalCluster.waitForSameState()
		backups[1] = originalCluster.nodes[1].backupJSON(t)
		mustCreateAccount(t, originalCluster.nodes[1], "second")
		originalCluster.waitForSameState()
		backups[2], backups[3] = originalCluster.nodes[2].backupJSON(t), originalCluster.nodes[3].backupJSON(t)
		mustCreateAccount(t, originalCluster.nodes[1], "third")
		originalCluster.waitForSameState()
		for _, n := range []uint16{1, 2, 3} {
			originalCluster.stop(n)
		}
	})
	for _, tc := range []struct {
		restoredNodes    []uint16
		startOrder       []uint16
		wantAccountCount int
	}{
		{[]uint16{1, 2, 3}, []uint16{1, 2, 3}, 2},
		{[]uint16{1, 2, 3}, []uint16{3, 2, 1}, 2},
		// In the next case, node 3 is not restored and still has its Raft state, which is newer
		// than the backups. Node 3 must therefore become the leader, and for that it needs the vote
		// of a restored node.
		{[]uint16{1, 2}, []uint16{1, 2, 3}, 3},
		{[]uint16{2, 3}, []uint16{1, 3, 2}, 3},
		{[]uint16{1}, []uint16{1, 2, 3}, 3},
	} {
		t.Run(fmt.Sprintf("restored %v order %v", tc.restoredNodes, tc.startOrder), func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				c := newCluster(t, 3)
				for n, dir := range dirs {
					if !slices.Contains(tc.restoredNodes, n) {
						if err := os.CopyFS(c.dirs[n], os.DirFS(dir)); err != nil {
							t.Fatal(err)
						}
					} else if err := RestoreBackup(n, c.dirs[n], "", strings.NewReader(backups[n]), nil); err != nil {
						t.Fatal(err)
					}
				}
				for i, n := range tc.startOrder {
					c.start(n)
					// With two of the three nodes started, the first node must keep waiting and
					// must report the third as unreachable.
					if i == 1 && len(tc.restoredNodes) > 1 {
						c.checkNotReadyReason(t, fmt.Sprintf("node %d is unreachable", tc.startOrder[2]),
							tc.startOrder[0])
					}
				}
				for _, node := range c.nodes {
					node.waitUntilReady(t)
				}
				c.waitForVoters(1, 2, 3)
				c.waitForSameState()
				if got := len(c.nodes[1].Accounts()); got != tc.wantAccountCount {
					t.Errorf("got %d accounts, want %d", got, tc.wantAccountCount)
				}
			})
		})
	}
}

// RecoverCluster must work on a node whose only data is a restored backup, after the other two
// nodes have been lost permanently.
func TestRecoverFromRestoredBackup(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		originalCluster := newCluster(t, 3).startAll(1, 2, 3)
		mustCreateAccount(t, originalCluster.nodes[1], "acme")
		originalCluster.waitForSameState()
		backup := originalCluster.nodes[1].backupJSON(t)
		for _, n := range []uint16{1, 2, 3} {
			originalCluster.stop(n)
		}
		c := newCluster(t, 3)
		if err := RestoreBackup(1, c.dirs[1], "", strings.NewReader(backup), nil); err != nil {
			t.Fatal(err)
		}
		c.start(1)
		c.checkNotReadyReason(t, "node 2 is unreachable, node 3 is unreachable", 1)
		cfg := c.nodes[1].cfg
		c.stop(1)
		if _, err := RecoverCluster(t.Context(), cfg, nil); err != nil {
			t.Fatal(err)
		}
		c.startAll(1, 2, 3)
		c.waitForSameState()
		if got := len(c.nodes[3].Accounts()); got != 1 {
			t.Errorf("got %d accounts, want 1", got)
		}
	})
}

// Two separately bootstrapped nodes must reject each other's RPCs, even though each has the address
// and node ID that the other expects. Both nodes must log the reason.
func TestNodesOfDifferentClustersRejectEachOther(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 2)
		for n := range c.peers {
			c.start(n, func(cfg *Config) { cfg.Cluster.Peers = nil }).waitUntilReady(t)
			c.stop(n)
		}
		for n := range c.peers {
			mustCreateAccount(t, c.start(n).waitUntilReady(t), fmt.Sprintf("only-on-%d", n))
		}
		for n, node := range c.nodes {
			other := 3 - n
			eventually(t, "the node logs that its peer belongs to a different cluster", func() bool {
				return strings.Contains(node.logOutput(),
					fmt.Sprintf("node %d belongs to a different cluster (%s)",
						other, c.nodes[other].raftStorage.IncarnationID))
			})
			if err := node.AddMember(t.Context(), other, c.peers[other]); err != nil {
				t.Fatal(err)
			}
			if _, err := node.Net.Call(t.Context(), other, rpcMembershipChange, nil); !errors.Is(err,
				peernet.ErrUnreachable) {
				t.Errorf("RPC from node %d: got %v, want peernet.ErrUnreachable", n, err)
			}
		}
		for n, node := range c.nodes {
			if got := node.Accounts(); len(got) != 1 || len(node.voters()) != 1 {
				t.Errorf("node %d: got accounts %v and members %v, want one account and one voter",
					n, got, node.servers())
			}
		}
	})
}

func TestNodeWithoutStateMayJoinButNotMakeChanges(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 1).startAll(1)
		n, err := peernet.Open(peernet.Config{Node: 2, Peers: c.nodes[1].peers,
			Logger: c.nodes[1].cfg.Logger, Network: hostOf(t, 2)})
		if err != nil {
			t.Fatal(err)
		}
		for path, wantAllowed := range map[string]bool{rpcJoin: true, rpcMembershipChange: false, rpcPropose: false} {
			_, err := n.Call(t.Context(), 1, path, []byte("{}"))
			if rejected := peernet.CodeOf(err) == peernet.CodeOtherCluster; rejected == wantAllowed {
				t.Errorf("%s: got %v, want CodeOtherCluster for every RPC except join", path, err)
			}
		}
		if err := n.Close(); err != nil {
			t.Error(err)
		}
	})
}

// A node that was removed from the cluster can be added again, either with its old state or with an
// empty disk. Until then, the cluster's members reject the node's RPCs.
func TestRemovedNodeCanBeAddedAgain(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		removed := c.follower()
		leader := c.nodes[c.leader()]
		for _, withEmptyDisk := range []bool{false, true} {
			if err := leader.RemoveMember(t.Context(), removed); err != nil {
				t.Fatal(err)
			}
			eventually(t, "the members reject the removed node's RPCs", func() bool {
				for n := range c.nodes {
					for _, path := range []string{rpcMembershipChange, rpcPropose, rpcRequestLease} {
						if _, err := c.nodes[removed].Net.Call(t.Context(), n, path, []byte("{}")); n != removed &&
							!hasCode(err, "not_member") {
							return false
						}
					}
				}
				return true
			})
			if withEmptyDisk {
				c.stop(removed)
				c.dirs[removed] = t.TempDir()
				c.start(removed)
			}
			eventually(t, "the removed node stops serving", func() bool {
				_, err := c.nodes[removed].Authenticate("x", noAccountName)
				return errors.Is(err, ErrStateNotReady)
			})
			if err := leader.AddMember(t.Context(), removed, c.peers[removed]); err != nil {
				t.Fatal(err)
			}
			c.waitForVoters(1, 2, 3)
			ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
			defer cancel()
			eventually(t, "the re-added node is ready", func() bool { return c.nodes[removed].Status().Ready })
			if _, err := c.nodes[removed].CreateAccount(ctx,
				accountToCreate{ID: fmt.Sprintf("after-%v", withEmptyDisk), Plan: "basic"}); err != nil {
				t.Error(err)
			}
		}
		c.waitForSameState()
	})
}

// A removed node that kept serving would accept messages that no member replicates or can erase.
func TestRemovedNodeStopsServingBeforeRemovalReturns(t *testing.T) {
	t.Parallel()
	for role, chooseNode := range map[string]func(*cluster) uint16{
		"follower": (*cluster).follower, "leader": (*cluster).leader,
	} {
		t.Run(role, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				c := newCluster(t, 3).startAll(1, 2, 3)
				node := chooseNode(c)
				if err := c.nodes[node%3+1].RemoveMember(t.Context(), node); err != nil {
					t.Fatal(err)
				}
				const step = heartbeatTimeout / 10
				for elapsed := time.Duration(0); elapsed < 2*quorumLossTimeout; elapsed += step {
					_, err := c.nodes[node].Authenticate("x", noAccountName)
					if !errors.Is(err, ErrStateNotReady) {
						t.Fatalf("%v after the removal, Authenticate returns %v, want %v",
							elapsed, err, ErrStateNotReady)
					}
					time.Sleep(step)
				}
				// The advice for a lost quorum would make an operator start a second cluster.
				acme := accountToCreate{ID: "acme", Plan: "basic"}
				_, err := c.nodes[node].CreateAccount(t.Context(), acme)
				if !strings.Contains(fmt.Sprint(err), "not a member") {
					t.Errorf("CreateAccount returns %v, want an error about the membership", err)
				}
			})
		})
	}
}

// logThrottle lets a log message through whenever its text changes, and repeats an unchanged
// message once a minute. The latest log output therefore always shows why a node is waiting.
func TestLogThrottleSuppressesUnchangedMessageForOneMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var throttle logThrottle
		loggedTexts := ""
		for _, text := range []string{"a", "a", "b", "b", "b", "b"} {
			if throttle.shouldLog(text) {
				loggedTexts += text
			}
			time.Sleep(logRepeatInterval / 2)
		}
		if loggedTexts != "abb" {
			t.Errorf("logged %q, want abb", loggedTexts)
		}
	})
}

// A node bootstraps the cluster and then loses its disk. When the node rejoins, it first receives
// the initial Raft configuration, in which it was the only voter. The node must not elect itself
// based on that configuration.
func TestReplacedBootstrapNodeDoesNotElectItself(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node, err := Open(Config{NodeID: 1, Dir: t.TempDir(), Settings: settingsWithPlans("basic"),
			OnFatal: func(error) {},
			Logger:  slog.New(slog.DiscardHandler), Network: hostOf(t, 1),
			Cluster: ClusterConfig{ListenAddress: newAddress(),
				Peers: map[uint16]string{1: newAddress(), 2: newAddress()}}})
		if err != nil {
			t.Fatal(err)
		}
		defer node.Close()
		node.server.catchingUp.Store(true)
		if err := errors.Join(node.bootstrapper.bootstrap(), node.startRaft()); err != nil {
			t.Fatal(err)
		}
		select {
		case <-node.server.raft.LeaderCh():
			t.Error("the node became leader before it had caught up")
		case <-time.After(4 * heartbeatTimeout):
		}
		node.readiness.becomeReady()
		eventually(t, "the node becomes leader after catching up", func() bool {
			return node.server.raft.State() == raft.Leader
		})
	})
}
