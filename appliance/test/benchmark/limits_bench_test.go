//go:build bench

package benchmark

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/pgtest"
)

// rateLimitedCluster is a cluster of three Forebay processes with rate-limited accounts.
type rateLimitedCluster struct {
	*testing.B
	configFile string // shared by all nodes
	nodes      []*appliancetest.Process
	apiKeys    []string // one API key per account
}

func startRateLimitedCluster(b *testing.B, accounts int) *rateLimitedCluster {
	c := &rateLimitedCluster{B: b, configFile: filepath.Join(b.TempDir(), "forebay.yaml")}
	c.writeConfig(true)
	// The nodes need the database only to get their initial sequence numbers. Afterward,
	// createAccounts forces the database's circuit breaker open, which blocks all inserts of
	// messages.
	pg := pgtest.StartPostgres(b)
	addresses, peersYAML := []string{}, "{"
	for n := range 3 {
		addresses = append(addresses, freeport.Address(b))
		peersYAML += fmt.Sprintf("%d: '%s', ", n+1, addresses[n])
	}
	for n, address := range addresses {
		p := appliancetest.NewProcess(b, filepath.Join(b.TempDir(), "data"), "FOREBAY_DATABASE_URL="+pg.URL(),
			"FOREBAY_DATABASE_MAX_POOL_SIZE=8", "FOREBAY_DATABASE_MIN_POOL_SIZE=1", "FOREBAY_CONFIG="+c.configFile,
			fmt.Sprint("FOREBAY_NODE=", n+1),
			"FOREBAY_CLUSTER_LISTEN="+address, "FOREBAY_CLUSTER_PEERS="+peersYAML+"}",
			"FOREBAY_RATE_LIMITING_PLANS={premium: {requests_per_minute: 1000, burst: 200, concurrent: 100}}")
		p.Spawn()
		c.nodes = append(c.nodes, p)
	}
	for _, p := range c.nodes {
		p.WaitUntilReady(time.Minute)
	}
	c.createAccounts(accounts)
	return c
}

// writeConfig writes the configuration file, with rate limiting enabled or disabled.
func (c *rateLimitedCluster) writeConfig(rateLimiting bool) {
	mustSucceed(c.B,
		os.WriteFile(c.configFile, fmt.Appendf(nil, "rate_limiting: {enabled: %v}\n", rateLimiting), 0o600))
}

// createAccounts creates the given number of accounts, each with one API key. It also forces the
// database's circuit breaker open.
func (c *rateLimitedCluster) createAccounts(accounts int) {
	c.Helper()
	adminClient := c.nodes[0].Admin()
	defer adminClient.Close()
	_, err := adminClient.ForceBreaker(context.Background(), "database", "open")
	mustSucceed(c.B, err)
	c.apiKeys = make([]string, accounts)
	forEachConcurrently(c.B, accountNames(accounts), func(i int, name string) error {
		if _, err := adminClient.CreateAccount(context.Background(),
			cluster.CreateAccountRequest{ID: name, Plan: "premium"}); err != nil {
			return err
		}
		key, err := adminClient.CreateKey(context.Background(), name, cluster.CreateKeyRequest{Label: "bench"})
		c.apiKeys[i] = key.Secret
		return err
	})
}

// submissionTarget returns an APITarget for submitting to a node as the given account.
func (c *rateLimitedCluster) submissionTarget(node, account int) appliancetest.APITarget {
	t := c.nodes[node].Target()
	t.APIKey = c.apiKeys[account]
	return t
}

// BenchmarkLimitElection measures the latency of an account's first message during or just after a
// leader election. A new account submits every 30 ms, starting when the leader is killed.
func BenchmarkLimitElection(b *testing.B) {
	const elections, accountsPerElection = 5, 100
	c := startRateLimitedCluster(b, elections*accountsPerElection)
	var latencies []float64
	rejected := 0
	for round := range elections {
		leader := c.waitForLeader()
		c.nodes[leader].Kill()
		results := make([]appliancetest.SubmitResult, accountsPerElection)
		var clientGroup sync.WaitGroup
		for i := range results {
			survivor := (leader + 1 + i%2) % len(c.nodes)
			clientGroup.Go(func() {
				results[i] = appliancetest.NewAcceptanceLog().
					Submit(c.submissionTarget(survivor, round*accountsPerElection+i), survivor)
			})
			time.Sleep(30 * time.Millisecond)
		}
		clientGroup.Wait()
		for _, a := range results {
			latencies = append(latencies, a.Latency.Seconds())
			if a.StatusCode != http.StatusAccepted {
				rejected++
			}
		}
		c.nodes[leader].Spawn()
		c.nodes[leader].WaitUntilReady(time.Minute)
	}
	slices.Sort(latencies)
	p99 := latencies[len(latencies)*99/100]
	addResultRow(fmt.Sprintf("first message of an account while a leader is elected, %d elections: p99", elections),
		fmt.Sprintf("%.1f s (median %.0f ms; %d of %d rejected)",
			p99, 1000*median(latencies), rejected, len(latencies)), "< 3 s")
	b.ReportMetric(p99, "s,p99")
}

// waitForLeader waits until all nodes agree on the leader, and returns the leader's index in
// c.nodes.
func (c *rateLimitedCluster) waitForLeader() (index int) {
	c.Helper()
	appliancetest.Eventually(c.B, time.Minute, "all nodes agree on a leader", func() bool {
		seenLeaders := map[uint16]bool{}
		for _, p := range c.nodes {
			adminClient := p.Admin()
			s, err := adminClient.Cluster(context.Background())
			adminClient.Close()
			if err != nil || s.Leader == 0 {
				return false
			}
			seenLeaders[s.Leader], index = true, int(s.Leader)-1
		}
		return len(seenLeaders) == 1
	})
	return index
}
