//go:build system

package acceptance

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/raftstate/roster"
	"forebay/sink/sinktest/freeport"
)

// threeWithDatabase are three processes that are a group and have one database, each by its
// own URL.
func threeWithDatabase(t *testing.T, urls [3]string, settings ...string) (nodes []*appliancetest.Process) {
	t.Helper()
	var addresses, peers []string
	for n := range 3 {
		addresses = append(addresses, freeport.Address(t))
		peers = append(peers, fmt.Sprintf("%d: %q", n+1, addresses[n]))
	}
	for n, address := range addresses {
		p := appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"), fmt.Sprint("FOREBAY_NODE=", n+1), "FOREBAY_DATABASE_URL="+urls[n],
			"FOREBAY_CLUSTER_LISTEN="+address, "FOREBAY_CLUSTER_PEERS={"+strings.Join(peers, ", ")+"}")
		p.SetEnv(settings...)
		p.Spawn()
		nodes = append(nodes, p)
	}
	for _, p := range nodes {
		p.WaitUntilReady(time.Minute)
	}
	awaitVotes(t, nodes...)
	nodes[0].APIKey = nodes[0].EnsureDefaultAccount()
	for _, p := range nodes[1:] {
		p.APIKey = nodes[0].APIKey
	}
	return nodes
}

// awaitVotes waits until each node knows that all have a vote. They are ready before that.
func awaitVotes(t *testing.T, nodes ...*appliancetest.Process) {
	t.Helper()
	voteless := func(m roster.Member) bool { return m.Role != "voter" && m.Role != "leader" }
	for _, p := range nodes {
		c := p.Admin()
		appliancetest.Eventually(t, time.Minute, "all nodes have a vote", func() bool {
			s, err := c.Status(t.Context())
			return err == nil && len(s.Raft.Members) == len(nodes) && !slices.ContainsFunc(s.Raft.Members, voteless)
		})
		c.Close()
	}
}
