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

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/peernet"
	"forebay/raftstate/storage"
)

func (c *cluster) memberRolesSeenBy(node uint16) map[uint16]string {
	roles := map[uint16]string{}
	for _, m := range c.nodes[node].Status().Members {
		roles[m.Node] = m.Role
	}
	return roles
}

// startNonMember starts a node that is neither a member nor in the other nodes' cluster.peers.
func (c *cluster) startNonMember(node uint16, options ...func(*Config)) *testNode {
	c.Helper()
	address := newAddress()
	existingPeers := maps.Clone(c.peers)
	startedNode := c.start(node, append(options, func(cfg *Config) {
		cfg.Cluster.ListenAddress, cfg.Cluster.Peers = address, existingPeers
	})...)
	startedNode.address = address
	return startedNode
}

func TestAddAndRemoveMembers(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		apiKeys := c.nodes[1].createAccountsWithKeys(t, 2)

		// Add two nodes. Send both requests to a follower instead of the leader.
		follower := c.nodes[c.follower()]
		for node := range uint16(2) {
			node += 4
			member := c.startNonMember(node)
			if _, err := member.Authenticate(apiKeys[0], noAccountName); !errors.Is(err, ErrStateNotReady) {
				t.Errorf("node %d before it is added: got %v, want ErrNotReady", node, err)
			}
			if err := follower.AddMember(t.Context(), node, member.address); err != nil {
				t.Fatalf("add node %d: %v", node, err)
			}
			member.waitUntilReady(t)
			if _, err := member.Authenticate(apiKeys[0], noAccountName); err != nil {
				t.Errorf("node %d: %v", node, err)
			}
		}
		c.waitForVoters(1, 2, 3, 4, 5)
		if err := follower.AddMember(t.Context(), 5, "nowhere"); err == nil {
			t.Error("an address without a port was accepted")
		}
		if err := follower.AddMember(t.Context(), 6, c.nodes[4].address); !hasCode(err, CodeInvalidMembershipChange) {
			t.Errorf("another node's address: got %v, want %s", err, CodeInvalidMembershipChange)
		}

		// Remove the leader. Another node takes over, and the removed node stops serving.
		removedNode := c.leader()
		if err := c.nodes[removedNode].RemoveMember(t.Context(), removedNode); err != nil {
			t.Fatalf("remove the leader: %v", err)
		}
		eventually(t, "another node is the leader and the removed node stops serving", func() bool {
			for n, member := range c.nodes {
				if l := member.Leader(); n != removedNode && (l == 0 || l == removedNode) {
					return false
				}
			}
			_, err := c.nodes[removedNode].Authenticate(apiKeys[0], noAccountName)
			return errors.Is(err, ErrStateNotReady) && c.nodes[removedNode].Status().IsNonMember
		})
		c.stop(removedNode)
		for n, member := range c.nodes {
			mustCreateAccount(t, member, fmt.Sprintf("after-%d", n))
			if _, listed := c.memberRolesSeenBy(n)[removedNode]; listed {
				t.Errorf("node %d still lists node %d", n, removedNode)
			}
		}
		if err := c.nodes[5].RemoveMember(t.Context(), removedNode); !hasCode(err, CodeNotMember) {
			t.Errorf("remove the node again: got %v, want %s", err, CodeNotMember)
		}
		c.waitForSameState()
	})
}

func hasCode(err error, code string) bool {
	e := (*peernet.Error)(nil)
	return errors.As(err, &e) && e.Code == code
}

func TestTransferLeadership(t *testing.T) {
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
			t.Errorf("got leader %d, want %d", got, to)
		}
		if err := c.nodes[to].TransferLeadership(t.Context(), 77); !hasCode(err, CodeNotMember) {
			t.Errorf("transfer to a non-member: got %v, want %s", err, CodeNotMember)
		}
		mustCreateAccount(t, c.nodes[to], "after")
	})
}

// A leadership transfer to an unreachable node is rejected every time, and the cluster keeps
// accepting changes. A transfer without a target picks a reachable node.
func TestLeadershipTransferToUnreachableNodeIsRejected(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		stopped := c.follower()
		leaderID := c.leader()
		leader := c.nodes[leaderID]
		c.stop(stopped)
		eventually(t, "the leader marks the node unreachable", func() bool {
			return leader.peers.isUnreachable(stopped)
		})
		for i := range 3 {
			mustCreateAccount(t, leader, fmt.Sprintf("before-%d", i)) // makes the stopped node fall behind
			if err := leader.TransferLeadership(t.Context(), stopped); !hasCode(err, CodeUnavailable) {
				t.Errorf("transfer to node %d: got %v, want %s", stopped, err, CodeUnavailable)
			}
		}
		mustCreateAccount(t, leader, "meanwhile")
		if err := leader.TransferLeadership(t.Context(), 0); err != nil {
			t.Fatalf("transfer to any reachable node: %v", err)
		}
		if got := c.leader(); got == leaderID || got == stopped {
			t.Errorf("got leader %d, want the remaining follower", got)
		}
	})
}

// A node cannot be removed if the remaining reachable voters would not form a quorum.
func TestRemoveMemberPreservesQuorum(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		stoppedNode := c.follower()
		c.stop(stoppedNode)
		// Removing the running follower must fail. The leader and the stopped node would remain,
		// and the leader alone is not a quorum of those two. The leader must not count the stopped
		// node as reachable, even if that node responded recently.
		leader := c.nodes[c.leader()]
		reachableFollower := c.follower()
		if err := leader.RemoveMember(t.Context(), reachableFollower); !hasCode(err, CodeUnavailable) {
			t.Errorf("remove node %d: got %v, want %s", reachableFollower, err, CodeUnavailable)
		}
		if err := leader.RemoveMember(t.Context(), stoppedNode); err != nil {
			t.Errorf("remove the unreachable node: %v", err)
		}
		mustCreateAccount(t, leader, "after")
	})
}

func TestRecoveryRequiresOtherNodesToBeUnreachable(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		apiKeys := c.nodes[1].createAccountsWithKeys(t, 2)
		c.waitForSameState()
		c.stop(3)
		c.leader() // wait until there is a leader; node 3 may have been the previous one
		cfg := Config{NodeID: 3, Dir: c.dirs[3], Settings: settingsWithPlans("basic"), OnFatal: func(error) {},
			Network: hostOf(t, 3), Cluster: ClusterConfig{ListenAddress: c.peers[3], Peers: c.peers}}
		if _, err := RecoverCluster(t.Context(), cfg, nil); err == nil ||
			!strings.Contains(err.Error(), "is the leader, so the cluster is not lost") {
			t.Fatalf("with a reachable leader: got %v, want a rejection", err)
		}
		c.stop(2)
		// While stopping, node 2 may have transferred leadership to node 1. Node 1 then remains
		// leader for a short time, so retry until it has stepped down.
		eventually(t, "Recover reports that node 1 is reachable and not the leader", func() bool {
			_, err := RecoverCluster(t.Context(), cfg, nil)
			if err == nil || !strings.Contains(err.Error(), "cannot recover") {
				t.Fatalf("while a quorum is possible: got %v, want a rejection", err)
			}
			return strings.Contains(err.Error(), "is still reachable")
		})
		runningCfg := cfg
		runningCfg.NodeID, runningCfg.Dir = 1, c.dirs[1]
		if _, err := RecoverCluster(t.Context(), runningCfg, nil); !errors.Is(err, storage.ErrInUse) {
			t.Fatalf("on a running node: got %v, want ErrInUse", err)
		}
		c.stop(1)
		got, err := RecoverCluster(t.Context(), cfg, nil)
		if err != nil || !slices.Equal(got, []uint16{1, 2}) {
			t.Fatalf("got %v, %v, want nodes 1 and 2 lost", got, err)
		}
		node := c.start(3).waitUntilReady(t)
		for _, apiKey := range apiKeys {
			if _, err := node.Authenticate(apiKey, noAccountName); err != nil {
				t.Errorf("after the recovery: %v", err)
			}
		}
		mustCreateAccount(t, node, "after")
		// An empty node replaces a lost node.
		c.dirs[1] = t.TempDir()
		peers := map[uint16]string{3: c.peers[3]}
		replacementNode := c.start(1, func(cfg *Config) { cfg.Cluster.Peers = peers })
		if err := node.AddMember(t.Context(), 1, c.peers[1]); err != nil {
			t.Fatalf("add a new node 1: %v", err)
		}
		replacementNode.waitUntilReady(t)
		c.waitForSameState()
	})
}

func TestCandidateReportsNoLeader(t *testing.T) {
	for state, want := range map[raft.RaftState]uint16{raft.Follower: 2, raft.Leader: 2, raft.Candidate: 0} {
		if got := knownLeaderID(state, serverID(2)); got != want {
			t.Errorf("%s: got %d, want %d", state, got, want)
		}
	}
}

// Listing peers in the configuration does not change the cluster's membership. A standalone node
// keeps its accounts, and the peers join only after they have been added as members.
func TestConfiguredPeersAreNotAddedAutomatically(t *testing.T) {
	testenv.SkipIfRace(t, testenv.RaftAddressRace)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := newPopulatedRaftDir(t, false)
		c := newCluster(t, 2)
		c.dirs[1] = dir
		first, second := c.start(1).waitUntilReady(t), c.start(2)
		eventually(t, "node 2 reports the command that adds it", func() bool {
			return strings.Contains(second.Status().WaitingFor, "`forebay cluster add 2 "+c.peers[2]+"`")
		})
		if err := first.AddMember(t.Context(), 2, c.peers[2]); err != nil {
			t.Fatalf("add: %v", err)
		}
		second.waitUntilReady(t)
		c.waitForVoters(1, 2)
		c.waitForSameState()
		if got := len(second.Accounts()); got != 20 {
			t.Errorf("node 2 has %d accounts, want 20", got)
		}
		// A node whose Raft state lists several members cannot start without a cluster port.
		c.stop(2)
		c.stop(1)
		if err := openAndClose(dir, 1); err == nil || !strings.Contains(err.Error(), "cluster.listen is empty") {
			t.Errorf("without a cluster port: got %v, want an error that names cluster.listen", err)
		}
	})
}

// A cluster works over mutual TLS, and keeps working when the certificates are renewed while it is
// running.
func TestClusterWorksOverTLSAcrossCertificateRenewal(t *testing.T) {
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
			cert, key := peernet.NodeCertFileNames(cfg.NodeID)
			cfg.Cluster.TLSFiles = peernet.TLSFiles{CertFile: filepath.Join(dir, cert),
				KeyFile: filepath.Join(dir, key),
				CAFile:  filepath.Join(dir, peernet.CAFile)}
		}).startAll(1, 2, 3)
		mustCreateAccount(t, c.nodes[c.follower()], "over-tls")
		renew()
		restartedNode := c.follower()
		c.stop(restartedNode)
		// The restart forces new connections, which use the renewed certificates.
		c.start(restartedNode).waitUntilReady(t)
		mustCreateAccount(t, c.nodes[restartedNode], "renewed")
		c.waitForSameState()
	})
}

// Settings that were changed at runtime survive a leader change, whatever configuration the new
// leader was started with.
func TestSettingsSurviveLeaderChange(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		changedSettings := settingsWithPlans("agreed")
		changedSettings.RateLimiting.Window = account.Duration(30 * time.Second)
		if err := c.nodes[c.follower()].Plans.ReplaceClusterSettings(t.Context(), changedSettings, ""); err != nil {
			t.Fatal(err)
		}
		to := c.follower()
		if err := c.nodes[c.leader()].TransferLeadership(t.Context(), to); err != nil {
			t.Fatal(err)
		}
		createCommand := accountToCreate{ID: "after", Plan: "agreed"}
		if _, err := c.nodes[to].CreateAccount(t.Context(), createCommand); err != nil {
			t.Errorf("create an account on the new plan after the leader change: %v", err)
		}
		if got := c.nodes[to].Limits.RateLimitWindow(); got != 30*time.Second {
			t.Errorf("got window %v after the leader change, want 30s", got)
		}
	})
}

// Without a quorum, an attempt to change the cluster's members or its replicated state fails
// immediately. The error gives the reason and the remedy.
func TestMembershipOrStateChangeFailsImmediatelyWithoutQuorum(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		c.stop(3)
		c.stop(2)
		node := c.nodes[1]
		eventually(t, "node 1 reports that it has no quorum", node.HasLostQuorum)
		start := time.Now()
		for operation, err := range map[string]error{
			"remove a node":   node.RemoveMember(t.Context(), 3),
			"add an operator": node.AddOperator(t.Context(), account.Operator{Name: "anna"}),
		} {
			if !hasCode(err, CodeUnavailable) || !errors.Is(err, ErrStateNotReady) ||
				!strings.Contains(err.Error(), "node 2 is unreachable, node 3 is unreachable") ||
				!strings.Contains(err.Error(), "`forebay cluster recover`") {
				t.Errorf("%s: got %v, want %s", operation, err, CodeUnavailable)
			}
		}
		if elapsed := time.Since(start); elapsed != 0 {
			t.Errorf("the changes failed after %v, want immediately", elapsed)
		}
	})
}
