//go:build bench

package appliance_test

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
	"forebay/raftstate/limiter"
	"forebay/sink/sinktest"
	"forebay/sink/sinktest/freeport"
)

// limitedAccounts is how many accounts the cost of limits is measured with.
const limitedAccounts = 10_000

// limitedCluster is three appliances, each a process, that are one group.
type limitedCluster struct {
	*testing.B
	file  string // of the configuration of all of them
	nodes []*appliancetest.Process
	keys  []string // one for each of the accounts
}

func startLimitedCluster(b *testing.B, accounts int) *limitedCluster {
	c := &limitedCluster{B: b, file: filepath.Join(b.TempDir(), "forebay.yaml")}
	c.write(true)
	pg := sinktest.StartPostgres(b) // whose breaker is held open: it gets nothing, and knows the nodes' numbers
	addresses, peers := []string{}, "{"
	for n := range 3 {
		addresses = append(addresses, freeport.Address(b))
		peers += fmt.Sprintf("%d: '%s', ", n+1, addresses[n])
	}
	for n, address := range addresses {
		p := appliancetest.NewProcess(b, filepath.Join(b.TempDir(), "data"), "FOREBAY_DATABASE_URL="+pg.URL(), "FOREBAY_DATABASE_MAX_POOL_SIZE=8", "FOREBAY_DATABASE_MIN_POOL_SIZE=1", "FOREBAY_CONFIG="+c.file, fmt.Sprint("FOREBAY_NODE=", n+1),
			"FOREBAY_CLUSTER_LISTEN="+address, "FOREBAY_CLUSTER_PEERS="+peers+"}",
			"FOREBAY_RATE_LIMITING_PLANS={premium: {requests_per_minute: 1000, burst: 200, concurrent: 100}}")
		p.Spawn()
		c.nodes = append(c.nodes, p)
	}
	for _, p := range c.nodes {
		p.WaitUntilReady(time.Minute)
	}
	c.populate(accounts)
	return c
}

// write writes the configuration: whether there are limits.
func (c *limitedCluster) write(on bool) {
	must2(c.B, os.WriteFile(c.file, fmt.Appendf(nil, "rate_limiting: {enabled: %v}\n", on), 0o600))
}

// populate makes the accounts, with a key each.
func (c *limitedCluster) populate(accounts int) {
	c.Helper()
	operator := c.nodes[0].Admin()
	defer operator.Close()
	_, err := operator.ForceBreaker(context.Background(), "database", "open")
	must2(c.B, err)
	c.keys = make([]string, accounts)
	forAll(c.B, accountNames(accounts), func(i int, name string) error {
		if _, err := operator.CreateAccount(context.Background(), cluster.CreateAccountRequest{ID: name, Plan: "premium"}); err != nil {
			return err
		}
		key, err := operator.CreateKey(context.Background(), name, cluster.CreateKeyRequest{Label: "bench"})
		c.keys[i] = key.Secret
		return err
	})
}

// restart starts all nodes anew, with limits or without, and with empty logs: nothing
// takes the messages from them, and a log that grows is compacted at times of its own,
// which cost more than any limit.
func (c *limitedCluster) restart(on bool) {
	c.Helper()
	for _, p := range c.nodes {
		p.Kill()
		if out, err := p.Command("restore", "--component", "wal", "--empty").CombinedOutput(); err != nil {
			c.Fatalf("begin the log anew: %v\n%s", err, out)
		}
		sentinel, _ := filepath.Glob(filepath.Join(p.DataDir, "pre-restore-*"))
		for _, dir := range sentinel {
			must2(c.B, os.RemoveAll(dir))
		}
	}
	c.write(on)
	for _, p := range c.nodes {
		p.Spawn()
	}
	for _, p := range c.nodes {
		p.WaitUntilReady(time.Minute)
	}
}

// load has every node accept from all accounts, as fast as it goes, and returns
// how many messages a second that were and what time of the processor each took.
func (c *limitedCluster) load(span time.Duration) (throughput float64, each time.Duration) {
	c.Helper()
	var used time.Duration
	for _, p := range c.nodes {
		used -= processorTime(c.B, p.PID())
	}
	results := make([]loadtest.Result, len(c.nodes))
	var clients sync.WaitGroup
	for n, p := range c.nodes {
		clients.Go(func() {
			var err error
			if results[n], err = loadtest.Run(context.Background(), loadtest.Config{URL: p.URL, APIKeys: c.keys, Connections: 128, Duration: span,
				BodySizes: []int{32}}); err != nil { // small: the logs stay so, too
				c.Errorf("load node %d: %v", n+1, err)
			}
		})
	}
	clients.Wait()
	for _, p := range c.nodes {
		used += processorTime(c.B, p.PID())
	}
	var taken uint64
	for _, r := range results {
		if r.OK != r.Sent {
			c.Errorf("%d of %d taken: %v", r.OK, r.Sent, r.StatusCodes)
		}
		taken += r.OK
		throughput += r.Throughput
	}
	return throughput, used / time.Duration(max(taken, 1))
}

// BenchmarkLimits measures what the limits cost three nodes that accept from ten
// thousand accounts: first while each node meets each account, for whose first
// message it asks the group, and then for as long as it takes that all of them need
// more and report what they have spent. Each pair is compared by itself, for the
// machine may change from one to the next.
func BenchmarkLimits(b *testing.B) {
	const meeting, span, pairs = 5 * time.Second, 30 * time.Second, 5
	c := startLimitedCluster(b, limitedAccounts)
	var rates, costs, cold, with, without []float64
	for i := range pairs {
		var first, rate [2]float64
		var cost [2]time.Duration
		for j := range 2 { // every other pair the other way round
			on := (i + j) % 2
			c.restart(on == 1)
			first[on], _ = c.load(meeting)
			rate[on], cost[on] = c.load(span)
		}
		b.Logf("with limits %.0f/s, %v each (%.0f/s at first); without %.0f/s, %v each (%.0f/s)", rate[1], cost[1], first[1], rate[0], cost[0], first[0])
		rates, costs, cold = append(rates, rate[1]/rate[0]), append(costs, float64(cost[1])/float64(cost[0])), append(cold, first[1]/first[0])
		with, without = append(with, rate[1]), append(without, rate[0])
	}
	const what = "accept on three nodes, 10,000 accounts: "
	report(what+"throughput with limits ÷ without",
		fmt.Sprintf("%.3f (%.0f/s ÷ %.0f/s; median of %d pairs)", median(rates), median(with), median(without), pairs), "≥ 0.95")
	report(what+"processor time a message with limits ÷ without", fmt.Sprintf("%.3f", median(costs)), "")
	report(what+"throughput in the first five seconds, when no node knows any account", fmt.Sprintf("%.3f", median(cold)), "")
	b.ReportMetric(median(rates), "ratio")
}

// target is a node as an account sees it.
func (c *limitedCluster) target(node, account int) appliancetest.Target {
	t := c.nodes[node].Target()
	t.APIKey = c.keys[account]
	return t
}

// BenchmarkLimitShare measures how much of its plan an account gets that asks for more
// all the time, on one node and on three: in how many windows it gets the messages of two.
func BenchmarkLimitShare(b *testing.B) {
	c := startLimitedCluster(b, 2)
	var alone, spread float64
	var both sync.WaitGroup
	both.Go(func() { alone = c.share(0, 0) })
	both.Go(func() { spread = c.share(1, 0, 1, 2) })
	both.Wait()
	const what = "part of its plan that an account gets on "
	report(what+"one node", fmt.Sprintf("%.3f", alone), "≥ 0.97, never over 1")
	report(what+"three nodes", fmt.Sprintf("%.3f", spread), "≥ 0.95, never over 1")
	b.ReportMetric(alone, "alone")
	b.ReportMetric(spread, "spread")
}

// share has an account ask these nodes for more than its plan, "premium", until it has
// had that twice and one message more, and wants it never to have had more in a window.
func (c *limitedCluster) share(account int, nodes ...int) float64 {
	c.Helper()
	const rate, burst, windows = 1000, 200, 2
	ctx, stop := context.WithTimeout(context.Background(), 2*windows*limiter.DefaultWindow)
	defer stop()
	taken, began := appliancetest.NewAcceptanceLog(), time.Now()
	var clients sync.WaitGroup
	for _, n := range nodes {
		clients.Go(func() { taken.RunLoad(ctx, c.target(n, account), n, 1, time.Duration(len(nodes))*10*time.Millisecond) })
	}
	for taken.Count("202") <= windows*rate && ctx.Err() == nil {
		time.Sleep(10 * time.Millisecond)
	}
	took := time.Since(began)
	stop()
	clients.Wait()
	if err := taken.CheckRateLimit(limiter.DefaultWindow, rate, burst); err != nil {
		c.Errorf("account %d: %v", account, err)
	}
	return float64(windows*limiter.DefaultWindow) / float64(took)
}

// BenchmarkLimitElection measures how long the first message of an account takes that
// comes while there is no leader, or just after: one every 30 ms from its death on.
func BenchmarkLimitElection(b *testing.B) {
	const elections, each = 5, 100
	c := startLimitedCluster(b, elections*each)
	var took []float64
	refused := 0
	for round := range elections {
		leader := c.leader()
		c.nodes[leader].Kill()
		answers := make([]appliancetest.SubmitResult, each)
		var clients sync.WaitGroup
		for i := range answers {
			left := (leader + 1 + i%2) % len(c.nodes)
			clients.Go(func() { answers[i] = appliancetest.NewAcceptanceLog().Submit(c.target(left, round*each+i), left) })
			time.Sleep(30 * time.Millisecond)
		}
		clients.Wait()
		for _, a := range answers {
			took = append(took, a.Latency.Seconds())
			if a.StatusCode != http.StatusAccepted {
				refused++
			}
		}
		c.nodes[leader].Spawn()
		c.nodes[leader].WaitUntilReady(time.Minute)
	}
	slices.Sort(took)
	p99 := took[len(took)*99/100]
	report(fmt.Sprintf("first message of an account while a leader is elected, %d elections: p99", elections),
		fmt.Sprintf("%.1f s (median %.0f ms; %d of %d refused)", p99, 1000*median(took), refused, len(took)), "< 3 s")
	b.ReportMetric(p99, "s,p99")
}

// leader waits until all nodes agree on who leads, and returns its place.
func (c *limitedCluster) leader() (place int) {
	c.Helper()
	appliancetest.Eventually(c.B, time.Minute, "all nodes agree on a leader", func() bool {
		seen := map[uint16]bool{}
		for _, p := range c.nodes {
			operator := p.Admin()
			s, err := operator.Cluster(context.Background())
			operator.Close()
			if err != nil || s.Leader == 0 {
				return false
			}
			seen[s.Leader], place = true, int(s.Leader)-1
		}
		return len(seen) == 1
	})
	return place
}
