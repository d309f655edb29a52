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

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/loadtest"
	"forebay/appliance/testenv/freeport"
	"forebay/appliance/testenv/pgtest"
	"forebay/raftstate/limiter"
)

// rateLimitedAccountCount is the number of accounts in the benchmarks of rate limiting.
const rateLimitedAccountCount = 10_000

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
		p := appliancetest.NewProcess(b, filepath.Join(b.TempDir(), "data"), "FOREBAY_DATABASE_URL="+pg.URL(), "FOREBAY_DATABASE_MAX_POOL_SIZE=8", "FOREBAY_DATABASE_MIN_POOL_SIZE=1", "FOREBAY_CONFIG="+c.configFile, fmt.Sprint("FOREBAY_NODE=", n+1),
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
	mustSucceed(c.B, os.WriteFile(c.configFile, fmt.Appendf(nil, "rate_limiting: {enabled: %v}\n", rateLimiting), 0o600))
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
		if _, err := adminClient.CreateAccount(context.Background(), cluster.CreateAccountRequest{ID: name, Plan: "premium"}); err != nil {
			return err
		}
		key, err := adminClient.CreateKey(context.Background(), name, cluster.CreateKeyRequest{Label: "bench"})
		c.apiKeys[i] = key.Secret
		return err
	})
}

// restart restarts all nodes with rate limiting enabled or disabled. It also empties their WALs,
// which are never drained in this benchmark. A growing WAL is compacted at unpredictable times, and
// those compactions would affect the result more than rate limiting does.
func (c *rateLimitedCluster) restart(enableRateLimiting bool) {
	c.Helper()
	for _, p := range c.nodes {
		p.Kill()
		if out, err := p.Command("restore", "--component", "wal", "--empty", "--yes").CombinedOutput(); err != nil {
			c.Fatalf("reinitialize the WAL: %v\n%s", err, out)
		}
		oldDirs, _ := filepath.Glob(filepath.Join(p.DataDir, "pre-restore-*"))
		for _, dir := range oldDirs {
			mustSucceed(c.B, os.RemoveAll(dir))
		}
	}
	c.writeConfig(enableRateLimiting)
	for _, p := range c.nodes {
		p.Spawn()
	}
	for _, p := range c.nodes {
		p.WaitUntilReady(time.Minute)
	}
}

// runLoad submits messages from all accounts to every node as fast as possible. It returns the
// messages per second and the CPU time per message.
func (c *rateLimitedCluster) runLoad(span time.Duration) (throughput float64, cpuPerMessage time.Duration) {
	c.Helper()
	var cpuTime time.Duration
	for _, p := range c.nodes {
		cpuTime -= procStatCPUTime(c.B, p.PID())
	}
	results := make([]loadtest.Result, len(c.nodes))
	var clients sync.WaitGroup
	for n, p := range c.nodes {
		clients.Go(func() {
			var err error
			if results[n], err = loadtest.Run(context.Background(), loadtest.Config{URL: p.URL, APIKeys: c.apiKeys, Connections: 128, Duration: span,
				BodySizes: []int{32}}); err != nil { // small messages keep the WALs small
				c.Errorf("load node %d: %v", n+1, err)
			}
		})
	}
	clients.Wait()
	for _, p := range c.nodes {
		cpuTime += procStatCPUTime(c.B, p.PID())
	}
	var accepted uint64
	for _, r := range results {
		if r.OK != r.SentCount {
			c.Errorf("%d of %d accepted: %v", r.OK, r.SentCount, r.StatusCodes)
		}
		accepted += r.OK
		throughput += r.Throughput
	}
	return throughput, cpuTime / time.Duration(max(accepted, 1))
}

// BenchmarkLimits measures the cost of rate limiting on three nodes that accept messages from
// 10,000 accounts. It first measures a cold start. In that phase, a node cannot accept an account's
// first message until it has leased tokens for the account from the cluster. The second phase is
// long enough for the nodes to renew every lease and report their usage. Each run with limits is
// paired with a run without limits, because the machine's speed may drift.
func BenchmarkLimits(b *testing.B) {
	const coldStartDuration, measuredDuration, runPairCount = 5 * time.Second, 30 * time.Second, 5
	c := startRateLimitedCluster(b, rateLimitedAccountCount)
	var throughputRatios, cpuCostRatios, coldStartRatios, ratesWithLimits, ratesWithoutLimits []float64
	for i := range runPairCount {
		var coldRate, rate [2]float64
		var cpuCosts [2]time.Duration
		// Run once with limits and once without. The order alternates from one pair of runs to the
		// next.
		for j := range 2 {
			on := (i + j) % 2
			c.restart(on == 1)
			coldRate[on], _ = c.runLoad(coldStartDuration)
			rate[on], cpuCosts[on] = c.runLoad(measuredDuration)
		}
		b.Logf("with limits %.0f/s, %v each (%.0f/s cold); without %.0f/s, %v each (%.0f/s cold)", rate[1], cpuCosts[1], coldRate[1], rate[0], cpuCosts[0], coldRate[0])
		throughputRatios, cpuCostRatios, coldStartRatios = append(throughputRatios, rate[1]/rate[0]), append(cpuCostRatios, float64(cpuCosts[1])/float64(cpuCosts[0])), append(coldStartRatios, coldRate[1]/coldRate[0])
		ratesWithLimits, ratesWithoutLimits = append(ratesWithLimits, rate[1]), append(ratesWithoutLimits, rate[0])
	}
	const prefix = "accept on three nodes, 10,000 accounts: "
	addResultRow(prefix+"throughput with limits ÷ without",
		fmt.Sprintf("%.3f (%.0f/s ÷ %.0f/s; median of %d pairs)", median(throughputRatios), median(ratesWithLimits), median(ratesWithoutLimits), runPairCount), "≥ 0.95")
	addResultRow(prefix+"CPU time per message with limits ÷ without", fmt.Sprintf("%.3f", median(cpuCostRatios)), "")
	addResultRow(prefix+"throughput in the first five seconds, before any node has a lease", fmt.Sprintf("%.3f", median(coldStartRatios)), "")
	b.ReportMetric(median(throughputRatios), "ratio")
}

// submissionTarget returns an APITarget for submitting to a node as the given account.
func (c *rateLimitedCluster) submissionTarget(node, account int) appliancetest.APITarget {
	t := c.nodes[node].Target()
	t.APIKey = c.apiKeys[account]
	return t
}

// BenchmarkLimitUtilization measures how much of its plan's rate an account gets when it keeps
// trying to exceed that rate. It does so on one node and across three nodes.
//
// The account sends until it has used up the quota of two rate limit windows. The result is the
// length of two windows divided by the time that the account needed.
func BenchmarkLimitUtilization(b *testing.B) {
	c := startRateLimitedCluster(b, 2)
	var oneNodeUtilization, threeNodeUtilization float64
	var measurements sync.WaitGroup
	measurements.Go(func() { oneNodeUtilization = c.measurePlanUtilization(0, 0) })
	measurements.Go(func() { threeNodeUtilization = c.measurePlanUtilization(1, 0, 1, 2) })
	measurements.Wait()
	const prefix = "fraction of its plan that an account gets on "
	addResultRow(prefix+"one node", fmt.Sprintf("%.3f", oneNodeUtilization), "≥ 0.97, never over 1")
	addResultRow(prefix+"three nodes", fmt.Sprintf("%.3f", threeNodeUtilization), "≥ 0.95, never over 1")
	b.ReportMetric(oneNodeUtilization, "one-node")
	b.ReportMetric(threeNodeUtilization, "three-nodes")
}

// measurePlanUtilization overloads the given nodes with one account's messages. It returns the rate
// of accepted messages as a fraction of the rate limit of the account's plan ("premium"). It stops
// once the nodes have accepted more than two rate limit windows' worth of messages. The benchmark
// fails if the account exceeds its plan in any window.
func (c *rateLimitedCluster) measurePlanUtilization(accountIndex int, nodes ...int) float64 {
	c.Helper()
	const rate, burst, windows = 1000, 200, 2
	ctx, stop := context.WithTimeout(context.Background(), 2*windows*limiter.DefaultRateLimitWindow)
	defer stop()
	acceptanceLog, start := appliancetest.NewAcceptanceLog(), time.Now()
	var clients sync.WaitGroup
	for _, n := range nodes {
		clients.Go(func() {
			acceptanceLog.RunLoad(ctx, c.submissionTarget(n, accountIndex), n, 1, time.Duration(len(nodes))*10*time.Millisecond)
		})
	}
	for acceptanceLog.CountWithOutcome("202") <= windows*rate && ctx.Err() == nil {
		time.Sleep(10 * time.Millisecond)
	}
	elapsed := time.Since(start)
	stop()
	clients.Wait()
	if err := acceptanceLog.CheckRateLimit(limiter.DefaultRateLimitWindow, rate, burst); err != nil {
		c.Errorf("account %d: %v", accountIndex, err)
	}
	return float64(windows*limiter.DefaultRateLimitWindow) / float64(elapsed)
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
				results[i] = appliancetest.NewAcceptanceLog().Submit(c.submissionTarget(survivor, round*accountsPerElection+i), survivor)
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
		fmt.Sprintf("%.1f s (median %.0f ms; %d of %d rejected)", p99, 1000*median(latencies), rejected, len(latencies)), "< 3 s")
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
