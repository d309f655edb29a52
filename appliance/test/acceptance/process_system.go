//go:build system

package acceptance

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/freeport"
	"forebay/raftstate/roster"
)

// StartThreeProcessCluster starts a cluster of three processes that share one database. urls[i] is
// the database URL for node i+1.
func StartThreeProcessCluster(t *testing.T, urls [3]string, settings ...string) (nodes []*appliancetest.Process) {
	t.Helper()
	var addresses, peers []string
	for n := range 3 {
		addresses = append(addresses, freeport.Address(t))
		peers = append(peers, fmt.Sprintf("%d: %q", n+1, addresses[n]))
	}
	for n, address := range addresses {
		p := appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"), fmt.Sprint("FOREBAY_NODE=", n+1),
			"FOREBAY_DATABASE_URL="+urls[n],
			"FOREBAY_CLUSTER_LISTEN="+address, "FOREBAY_CLUSTER_PEERS={"+strings.Join(peers, ", ")+"}")
		p.SetEnv(settings...)
		p.Spawn()
		nodes = append(nodes, p)
	}
	for _, p := range nodes {
		p.WaitUntilReady(time.Minute)
	}
	AwaitAllVoters(t, nodes...)
	nodes[0].APIKey = nodes[0].EnsureDefaultAccount()
	for _, p := range nodes[1:] {
		p.APIKey = nodes[0].APIKey
	}
	return nodes
}

// AwaitAllVoters waits until every node reports all nodes as Raft voters. Waiting for readiness is
// not enough, because nodes become ready before they are all voters.
func AwaitAllVoters(t *testing.T, nodes ...*appliancetest.Process) {
	t.Helper()
	isNonvoter := func(m roster.Member) bool { return m.Role != "voter" && m.Role != "leader" }
	for _, p := range nodes {
		c := p.Admin()
		appliancetest.Eventually(t, time.Minute, "all nodes are voters", func() bool {
			s, err := c.Status(t.Context())
			return err == nil && len(s.Raft.Members) == len(nodes) && !slices.ContainsFunc(s.Raft.Members, isNonvoter)
		})
		c.Close()
	}
}
