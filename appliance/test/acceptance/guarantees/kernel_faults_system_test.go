//go:build system

package guarantees

import (
	"context"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/raftstate/account"
	"forebay/raftstate/peernet"
)

// TestClusterSurvivesKernelFaults injects the faults that the cluster simulation cannot model: a
// frozen process, a link that works in one direction only, packet loss and a stalled disk. The
// cluster must keep accepting Raft writes and lose none of them. It must also keep rate limiting an
// account that sends more than its plan allows.
func TestClusterSurvivesKernelFaults(t *testing.T) {
	t.Parallel()
	const window, rate, burst = 10 * time.Second, 100, 20
	c := startNamespacedCluster(t, "FOREBAY_RATE_LIMITING_WINDOW="+window.String(),
		// Without this setting, a node that has lost quorum would accept messages beyond the plan's
		// limit.
		"FOREBAY_RATE_LIMITING_WITHOUT_QUORUM=reject",
		fmt.Sprintf("FOREBAY_RATE_LIMITING_PLANS={tight: {requests_per_minute: %d, burst: %d, concurrent: 50}}",
			rate, burst))
	key := appliancetest.EnsureAccount(t, c.admins[1], "greedy", "tight")
	acceptanceLog := appliancetest.NewAcceptanceLog()
	ctx, stop := context.WithCancel(t.Context())
	var loadGoroutines sync.WaitGroup
	defer loadGoroutines.Wait()
	defer stop()
	for _, p := range c.nodes {
		target := p.Target()
		target.APIKey = key
		loadGoroutines.Go(func() { acceptanceLog.RunLoad(ctx, target, 0, 2, 100*time.Millisecond) })
	}

	t.Log("the leader is frozen")
	leader, followers := c.awaitLeader()
	c.nodes[leader].Freeze()
	c.awaitAccountCreation(followers...)
	c.nodes[leader].Signal(syscall.SIGCONT)
	c.awaitConvergence()

	t.Log("the leader receives packets, but its outgoing packets are lost")
	leader, followers = c.awaitLeader()
	for _, n := range followers {
		c.network.CutLink(leader, n)
	}
	if c.network.Ping(leader, followers[0]) {
		t.Error("the link still works")
	}
	c.awaitAccountCreation(followers...)
	c.network.Heal()
	c.awaitConvergence()

	t.Log("30 % of all packets are lost")
	c.network.DropPackets(30)
	appliancetest.Eventually(t, time.Minute, "100 packets are lost", func() bool {
		return c.network.DroppedPackets() >= 100
	})
	c.awaitAccountCreation(1, 2, 3)
	c.network.Heal()
	c.awaitConvergence()

	t.Log("the leader's disk stalls")
	leader, followers = c.awaitLeader()
	diskStall := c.nodes[leader].StallDisk(10 * time.Minute)
	appliancetest.Eventually(t, time.Minute, "a sync is blocked, and the node reports that it is not ready",
		func() bool {
			status, _ := c.nodes[leader].Target().Get("/readyz", new(any))
			return diskStall.StalledSyncs() > 0 && status == http.StatusServiceUnavailable
		})
	c.awaitAccountCreation(followers...)
	diskStall.End()
	c.nodes[leader].WaitUntilReady(time.Minute)
	c.awaitConvergence()

	appliancetest.Eventually(t, time.Minute, "the account has reached its limit", func() bool {
		return acceptanceLog.CountWithOutcome("202") > rate && acceptanceLog.CountWithOutcome("429 rate_limited") > 0
	})
	stop()
	loadGoroutines.Wait()
	must(t, "check the limit", acceptanceLog.CheckRateLimit(window, rate, burst))
}

// netNamespaceCluster is a cluster of three processes, each in its own network namespace.
type netNamespaceCluster struct {
	t       *testing.T
	network *appliancetest.Network
	nodes   map[int]*appliancetest.Process
	admins  map[int]appliancetest.Admin

	accountCreateAttempts int      // number of attempts so far to create an account
	createdAccountIDs     []string // IDs of the accounts whose creation was acknowledged
}

func startNamespacedCluster(t *testing.T, settings ...string) *netNamespaceCluster {
	c := &netNamespaceCluster{t: t, network: appliancetest.NewNetwork(t, 3),
		nodes: map[int]*appliancetest.Process{}, admins: map[int]appliancetest.Admin{}}
	settings = append(startSharedDatabase(t), settings...)
	certs := t.TempDir()
	_, err := peernet.GenerateCertificates(certs, certs, []uint16{1, 2, 3})
	must(t, "generate certificates", err)
	address := func(n int) string { return c.network.Address(n) + ":7000" }
	for n := 1; n <= 3; n++ {
		cert, key := peernet.NodeCertFileNames(uint16(n))
		p := appliancetest.NewProcess(t, t.TempDir(), fmt.Sprint("FOREBAY_NODE=", n),
			"FOREBAY_CLUSTER_LISTEN="+address(n),
			fmt.Sprintf("FOREBAY_CLUSTER_PEERS={1: %q, 2: %q, 3: %q}", address(1), address(2), address(3)),
			"FOREBAY_CLUSTER_TLS_CERT_FILE="+filepath.Join(certs, cert),
			"FOREBAY_CLUSTER_TLS_KEY_FILE="+filepath.Join(certs, key),
			"FOREBAY_CLUSTER_TLS_CA_FILE="+filepath.Join(certs, peernet.CAFile))
		p.SetEnv(settings...)
		p.SetNamespace(c.network.Namespace(n))
		p.Spawn()
		c.nodes[n], c.admins[n] = p, p.Admin()
		t.Cleanup(c.admins[n].Close)
	}
	for _, p := range c.nodes {
		p.WaitUntilReady(time.Minute)
	}
	acceptance.AwaitAllVoters(t, c.nodes[1], c.nodes[2], c.nodes[3])
	return c
}

// awaitLeader waits until all nodes report the same leader.
func (c *netNamespaceCluster) awaitLeader() (leader int, followers []int) {
	c.t.Helper()
	appliancetest.Eventually(c.t, time.Minute, "all nodes agree on a leader", func() bool {
		reportedLeaders := map[int]bool{}
		for _, admin := range c.admins {
			status, _ := admin.Cluster(c.t.Context()) // after an error, status.Leader is 0
			leader = int(status.Leader)
			reportedLeaders[leader] = true
		}
		return leader != 0 && len(reportedLeaders) == 1
	})
	return leader, slices.DeleteFunc([]int{1, 2, 3}, func(n int) bool { return n == leader })
}

// awaitAccountCreation waits until one of the given nodes acknowledges the creation of an account.
func (c *netNamespaceCluster) awaitAccountCreation(nodes ...int) {
	c.t.Helper()
	appliancetest.Eventually(c.t, time.Minute, "the cluster accepts a write", func() bool {
		ctx, cancel := context.WithTimeout(c.t.Context(), 5*time.Second)
		defer cancel()
		// Use a new account ID for each attempt, because an attempt that got no response may still
		// have created its account.
		c.accountCreateAttempts++
		id := fmt.Sprint("account-", c.accountCreateAttempts)
		_, err := c.admins[nodes[c.accountCreateAttempts%len(nodes)]].CreateAccount(ctx,
			cluster.CreateAccountRequest{ID: id, Plan: "tight"})
		if err == nil {
			c.createdAccountIDs = append(c.createdAccountIDs, id)
		}
		return err == nil
	})
}

// awaitConvergence creates another account, and then waits until every node knows every account
// whose creation was acknowledged.
func (c *netNamespaceCluster) awaitConvergence() {
	c.t.Helper()
	c.awaitAccountCreation(1, 2, 3)
	for n, adminClient := range c.admins {
		appliancetest.Eventually(c.t, time.Minute, fmt.Sprintf("node %d has all accounts", n), func() bool {
			// On an error, the list is empty and the check is repeated.
			accounts, _ := adminClient.Accounts(c.t.Context())
			return !slices.ContainsFunc(c.createdAccountIDs, func(id string) bool {
				return !slices.ContainsFunc(accounts, func(a account.Account) bool { return a.ID == id })
			})
		})
	}
}
