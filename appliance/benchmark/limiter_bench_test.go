//go:build bench

package benchmark

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv/freeport"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/raftstate/limiter"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// The benchmarks in this file call a node's limiter client directly. Going through HTTP and the WAL
// would cost so much more that the limiter's cost could not be measured.

// limiterNode is a node of a real Raft cluster, with its limiter client.
type limiterNode struct {
	*raftstate.Node
	client   *limiter.Client
	registry *prometheus.Registry
}

// startLimiterNodes starts a three-node Raft cluster on the loopback interface.
func startLimiterNodes(b *testing.B) (members []*limiterNode) {
	peers := map[uint16]string{}
	for n := range uint16(3) {
		peers[n+1] = freeport.Address(b)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var runningNodes sync.WaitGroup
	b.Cleanup(func() {
		cancel()
		runningNodes.Wait()
		for _, m := range members {
			mustSucceed(b, m.Close())
		}
	})
	for node, address := range peers {
		m := &limiterNode{registry: prometheus.NewRegistry()}
		var err error
		m.Node, err = raftstate.Open(raftstate.Config{NodeID: node, Dir: b.TempDir(), Registerer: m.registry,
			Settings: raftstate.Settings{CircuitBreaker: breaker.DefaultSettings(), RateLimiting: raftstate.RateLimitSettings{
				EnforceClusterWide: true, Window: account.Duration(time.Minute),
				Plans: map[string]account.Plan{"premium": {RequestsPerMinute: 1000, Burst: 200, MaxConcurrent: 100}}}},
			Cluster: raftstate.ClusterConfig{ListenAddress: address, Peers: peers},
			OnFatal: func(err error) { b.Errorf("node %d: %v", node, err) }})
		mustSucceed(b, err)
		m.client = limiter.NewClient(limiter.Config{Node: node, LeaseServer: m.Limits}, rand.Uint64())
		m.Limits.AttachClient(m.client)
		runningNodes.Go(func() { _ = m.Run(ctx) })
		runningNodes.Go(func() { _ = m.client.Run(ctx, time.Second) })
		members = append(members, m)
	}
	readyCtx, cancelReady := context.WithTimeout(ctx, time.Minute)
	defer cancelReady()
	for _, m := range members {
		mustSucceed(b, m.WaitReady(readyCtx))
	}
	return members
}

// accountNames returns n distinct account names.
func accountNames(n int) []string {
	names := make([]string, n)
	for i := range names {
		names[i] = fmt.Sprintf("account-%d", i)
	}
	return names
}

// forEachConcurrently calls f for every name, with enough concurrency that the resulting Raft
// commands are batched.
func forEachConcurrently(b *testing.B, names []string, f func(i int, name string) error) {
	b.Helper()
	pendingIndexes := make(chan int)
	var workerGroup sync.WaitGroup
	for range 100 { // only 100 workers, because the admin API allows fewer connections than the public API
		workerGroup.Go(func() {
			for i := range pendingIndexes {
				if err := f(i, names[i]); err != nil {
					b.Errorf("account %s: %v", names[i], err)
				}
			}
		})
	}
	for i := range names {
		pendingIndexes <- i
	}
	close(pendingIndexes)
	workerGroup.Wait()
	if b.Failed() {
		b.FailNow()
	}
}

// leaseCommandCount returns how many lease commands the node has applied.
func (m *limiterNode) leaseCommandCount(b *testing.B) (n float64) {
	b.Helper()
	families, err := m.registry.Gather()
	mustSucceed(b, err)
	for _, f := range families {
		if f.GetName() != "forebay_raft_commands_total" {
			continue
		}
		for _, c := range f.GetMetric() {
			if c.GetLabel()[0].GetValue() == "lease" {
				n += c.GetCounter().GetValue()
			}
		}
	}
	return n
}

// admitOneMessage asks a limiter client to admit one message for the named account.
func admitOneMessage(client *limiter.Client, name string, l limiter.Limits) error {
	permit, decision := client.Admit(context.Background(), name, l)
	if decision.Reason == limiter.ReasonNone {
		var got int64
		got, decision = permit.AcquireTokens(context.Background(), 1, 0)
		permit.ChargeOrRefundTokens(got)
		permit.Release()
	}
	if decision.Reason != limiter.ReasonNone {
		return errors.New("rejected: " + decision.Reason.String())
	}
	return nil
}

// runLimiterLoad makes admission decisions for random accounts, spread evenly over the nodes. The
// parameter rate is the target number of decisions per second. It returns the rate actually reached
// and the number of rejections.
func runLimiterLoad(nodes []*limiterNode, accountIDs []string, l limiter.Limits, rate float64, duration time.Duration) (achievedRate float64, rejected int64) {
	const workers = 256
	var decisionCount, rejections atomic.Int64
	start, dueRequests := time.Now(), make(chan int, 1024)
	var workerGroup sync.WaitGroup
	for range workers {
		workerGroup.Go(func() {
			for i := range dueRequests {
				if admitOneMessage(nodes[i%len(nodes)].client, accountIDs[rand.IntN(len(accountIDs))], l) != nil {
					rejections.Add(1)
				}
				decisionCount.Add(1)
			}
		})
	}
	ticker := time.NewTicker(time.Millisecond)
	defer ticker.Stop()
	for sent := 0; time.Since(start) < duration; <-ticker.C {
		for until := int(time.Since(start).Seconds() * rate); sent < until; sent++ {
			dueRequests <- sent
		}
	}
	close(dueRequests)
	workerGroup.Wait()
	return float64(decisionCount.Load()) / time.Since(start).Seconds(), rejections.Load()
}

// BenchmarkLimitCommands measures how many Raft commands the limiter issues while three nodes admit
// 20,000 messages per second for 10,000 accounts. It measures a cold phase, in which the nodes see
// each account for the first time, and then a warm phase.
//
// The benchmark uses real Raft, including disk and network. It leaves out HTTP and the WAL, because
// with them a two-CPU machine could not reach that message rate.
func BenchmarkLimitCommands(b *testing.B) {
	const rate = 20_000
	members := startLimiterNodes(b)
	names := accountNames(rateLimitedAccountCount)
	forEachConcurrently(b, names, func(_ int, name string) error {
		_, err := members[0].Access.UpdateAccount(context.Background(), account.UpdateAccount{ID: message.AccountID(name), FieldChanges: account.FieldChanges{Plan: new("premium")}, WebhookSecret: secret.GenerateSigningSecret()})
		return err
	})
	l, ok := members[0].Limits.ForAccount(names[0])
	if !ok {
		b.Fatal("the accounts have no limits")
	}
	for _, phase := range []struct {
		name     string
		duration time.Duration
	}{{"cold", 8 * time.Second}, {"warm", 20 * time.Second}} {
		commandsBefore, cpuTimeBefore, start := members[0].leaseCommandCount(b), selfCPUTime(b), time.Now()
		achievedRate, rejected := runLimiterLoad(members, names, l, rate, phase.duration)
		commands := (members[0].leaseCommandCount(b) - commandsBefore) / time.Since(start).Seconds()
		cpuPerDecision := (selfCPUTime(b) - cpuTimeBefore).Seconds() / achievedRate / time.Since(start).Seconds()
		if achievedRate < 0.98*rate || rejected > 0 {
			b.Errorf("%s: got %.0f decisions per second and %d rejections, want %d and none", phase.name, achievedRate, rejected, rate)
		}
		addResultRow(fmt.Sprintf("Raft commands for the limits of 10,000 %s accounts on three nodes, %.0f decisions/s, without HTTP", phase.name, achievedRate),
			fmt.Sprintf("%.0f/s (%.1f µs of CPU per decision, including all nodes and the load generator)", commands, 1e6*cpuPerDecision), "< 200/s")
		b.ReportMetric(commands, "commands/s,"+phase.name)
	}
}

// fakeCluster runs the limiter's state machine in the benchmark's own process. The benchmark
// advances the state machine's clock manually.
type fakeCluster struct {
	mu    sync.Mutex // guards the fields below
	now   time.Duration
	state *limiter.State
}

var unreachablyHighLimits = limiter.Limits{Rate: 100_000_000, Burst: 1_000_000, MaxConcurrent: 100_000}

func (cluster *fakeCluster) Exchange(_ context.Context, q *limiter.Request) (*limiter.Response, error) {
	cluster.mu.Lock()
	defer cluster.mu.Unlock()
	response, _ := cluster.state.Apply(cluster.now.Milliseconds(), q,
		func(string) (limiter.Limits, bool) { return unreachablyHighLimits, true })
	return &response, nil
}

func (cluster *fakeCluster) clock() time.Duration {
	cluster.mu.Lock()
	defer cluster.mu.Unlock()
	return cluster.now
}

// advanceClock moves the clock forward by d, and deletes the idle accounts from cluster.state.
func (cluster *fakeCluster) advanceClock(d time.Duration) {
	cluster.mu.Lock()
	defer cluster.mu.Unlock()
	cluster.now += d
	now := cluster.now.Milliseconds()
	cluster.state.DeleteIdleAccounts(now, cluster.state.IdleAccounts(now))
}

func (cluster *fakeCluster) accountCount() int {
	cluster.mu.Lock()
	defer cluster.mu.Unlock()
	return cluster.state.UsageByAccount.Len()
}

// startClient starts a limiter client for the cluster. If now is nil, the client uses the real
// clock.
func startClient(b *testing.B, cluster *fakeCluster, now func() time.Duration) *limiter.Client {
	b.Helper()
	client := limiter.NewClient(limiter.Config{Node: 1, LeaseServer: cluster, Now: now}, 1)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- client.Run(ctx, time.Second) }()
	b.Cleanup(func() {
		cancel()
		mustSucceed(b, <-done)
	})
	return client
}

// BenchmarkLimitDecision measures a complete rate-limit decision (Admit, AcquireTokens,
// ChargeOrRefundTokens and Release) for an account that the node has already seen. The baseline is
// the unavoidable minimum: looking up the account by name and reading the clock.
func BenchmarkLimitDecision(b *testing.B) {
	const decisionCount = 500_000
	client := startClient(b, &fakeCluster{state: limiter.NewState()}, nil)
	names, indexByAccount := accountNames(rateLimitedAccountCount), sync.Map{}
	forEachConcurrently(b, names, func(i int, name string) error {
		indexByAccount.Store(name, i)
		return admitOneMessage(client, name, unreachablyHighLimits)
	})
	// Stay on one thread and measure its CPU time. Elapsed time would be distorted by other
	// processes.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	nsPerCall := func(f func(name string)) float64 {
		start := threadCPUTime(b)
		for i := range decisionCount {
			f(names[i%len(names)])
		}
		return float64(threadCPUTime(b)-start) / decisionCount
	}
	var limiterNsPerCall, baselineNsPerCall []float64
	for range 2*measurementRounds + 1 {
		limiterNsPerCall = append(limiterNsPerCall, nsPerCall(func(name string) {
			if err := admitOneMessage(client, name, unreachablyHighLimits); err != nil {
				b.Fatalf("%s: %v", name, err)
			}
		}))
		baselineNsPerCall = append(baselineNsPerCall, nsPerCall(func(name string) {
			_, _ = indexByAccount.Load(name)
			_ = time.Now()
		}))
	}
	allocations := testing.AllocsPerRun(10_000, func() { _ = admitOneMessage(client, names[0], unreachablyHighLimits) })
	addResultRow("limiter decision for one of 10,000 warm accounts", fmt.Sprintf("%.0f ns, %.0f allocations (%.1f × a map lookup and a clock read)",
		median(limiterNsPerCall), allocations, median(limiterNsPerCall)/median(baselineNsPerCall)), "< 300 ns, 0")
	b.ReportMetric(median(limiterNsPerCall), "ns/decision")
}

// threadCPUTime returns the CPU time used by the calling thread; see getrusage(2).
func threadCPUTime(b *testing.B) time.Duration { return rusageCPUTime(b, unix.RUSAGE_THREAD) }

// selfCPUTime returns the CPU time used by this process.
func selfCPUTime(b *testing.B) time.Duration { return rusageCPUTime(b, unix.RUSAGE_SELF) }

func rusageCPUTime(b *testing.B, who int) time.Duration {
	b.Helper()
	var usage unix.Rusage
	mustSucceed(b, unix.Getrusage(who, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// BenchmarkLimitMemory measures the memory used by an idle account, and checks that the account is
// eventually evicted.
func BenchmarkLimitMemory(b *testing.B) {
	const accounts = 50_000
	heapBytes := func() float64 {
		runtime.GC()
		runtime.GC() // The second collection frees the objects that were waiting for finalizers.
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		return float64(m.HeapAlloc)
	}
	names := accountNames(accounts)
	baselineHeap := heapBytes()
	cluster := &fakeCluster{state: limiter.NewState()}
	client := startClient(b, cluster, cluster.clock)
	forEachConcurrently(b, names, func(_ int, name string) error { return admitOneMessage(client, name, unreachablyHighLimits) })
	activeHeap := heapBytes() - baselineHeap
	cluster.advanceClock(limiter.LeaseDuration / 2) // let the accounts sit idle for half a lease duration
	appliancetest.Eventually(b, time.Minute, "the node has returned the leases of idle accounts", func() bool {
		// Keep advancing the fake clock, because the client looks for idle accounts only once per
		// second of fake time.
		cluster.advanceClock(100 * time.Millisecond)
		return client.Status().TrackedAccounts == 0
	})
	if cluster.accountCount() != accounts {
		b.Fatalf("the cluster has state for %d accounts, want all %d, because their windows have not ended", cluster.accountCount(), accounts)
	}
	idleHeap := heapBytes() - baselineHeap
	cluster.advanceClock(time.Hour)
	if n := cluster.accountCount(); n != 0 {
		b.Errorf("the cluster still has state for %d accounts whose usage has expired", n)
	}
	remainingHeap := heapBytes() - baselineHeap
	addResultRow("memory per idle account in the Raft state", fmt.Sprintf("%.0f bytes (%.0f more on a node for a minute after its last request; %.0f left per account after eviction)",
		idleHeap/accounts, (activeHeap-idleHeap)/accounts, remainingHeap/accounts), "< 400 bytes")
	b.ReportMetric(idleHeap/accounts, "bytes")
	runtime.KeepAlive(names)
}
