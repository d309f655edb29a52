//go:build bench

package benchmark

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"testing"
	"time"

	"forebay/appliance/internal/loadtest"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/pgtest"
)

// BenchmarkReplicas measures how much WAL replication slows clients down, relative to no
// replication (buffer.replicas set to 1). It has three cases:
//
//   - "two": buffer.replicas is 2 and the database is down. Both replicas are synced to disk before
//     the client gets a response.
//   - "pinned": the same as "two", but the node that receives the messages has CPUs of its own, as
//     if it ran on a separate machine.
//   - "database": buffer.replicas is 2 and the database is up.
//
// In the cases "two" and "database", all nodes and the load generator share the CPUs, so the WAL
// follower's work affects the result.
func BenchmarkReplicas(b *testing.B) {
	for name, pinCPUs := range map[string]bool{"two": false, "pinned": true} {
		b.Run(name, func(b *testing.B) {
			busy100Conns, busy1000Conns, moderateLoadSamples := compareWithSingleReplica(b, pinCPUs, func() string {
				return appliancetest.UnreachableDatabaseSetting
			})
			for _, f := range []struct {
				connections int
				replicaBenchmarkSamples
				target string
			}{{100, busy100Conns, "≥ 0.75"}, {1000, busy1000Conns, "≥ 0.85"}} {
				if pinCPUs {
					f.target = ""
				}
				addResultRow(fmt.Sprintf("two replicas (%s), %d connections: throughput ÷ one replica",
					name, f.connections), f.String(), f.target)
				b.ReportMetric(f.ratio(), fmt.Sprintf("ratio_%d", f.connections))
			}
			addResultRow(fmt.Sprintf("two replicas (%s), 2,000 messages/s: p99 in µs ÷ one replica", name),
				moderateLoadSamples.String(), "≤ 2.5")
		})
	}
	b.Run("database", func(b *testing.B) {
		busy100Conns, busy1000Conns, _ := compareWithSingleReplica(b, false, func() string {
			return "FOREBAY_DATABASE_URL=" + pgtest.StartPostgres(b, pgtest.WithFsync()).URL()
		})
		addResultRow("two replicas (database), 100 connections: throughput ÷ one replica", busy100Conns.String(), "")
		addResultRow("two replicas (database), 1000 connections: throughput ÷ one replica", busy1000Conns.String(), "")
	})
}

// replicaBenchmarkSamples holds two sets of benchmark samples: those for the tested value of
// buffer.replicas, and those for the baseline, in which buffer.replicas is 1.
type replicaBenchmarkSamples struct{ replicated, baseline []float64 }

func (p replicaBenchmarkSamples) ratio() float64 { return median(p.replicated) / median(p.baseline) }

func (p replicaBenchmarkSamples) String() string {
	return fmt.Sprintf("%.2f (%.0f ÷ %.0f)", p.ratio(), median(p.replicated), median(p.baseline))
}

// compareWithSingleReplica compares the values 1 and 2 of the setting buffer.replicas. It measures
// the throughput with 100 connections, the throughput with 1,000 connections, and the p99 latency
// under moderate load.
func compareWithSingleReplica(
	b *testing.B, pinCPUs bool, databaseSetting func() string,
) (busy100Conns, busy1000Conns, moderateLoad replicaBenchmarkSamples) {
	b.Helper()
	for range measurementRounds {
		for _, replicaSetting := range []string{"1", "2"} {
			nodes := startThreeNodes(b, databaseSetting(), "FOREBAY_BUFFER_REPLICAS="+replicaSetting)
			if pinCPUs {
				pinToCPUs(b, nodes)
			}
			measureInto := func(p *replicaBenchmarkSamples, connections int, rate float64) {
				r := runLoad(b, loadtest.Config{
					URL: nodes[0].URL, APIKeys: []string{nodes[0].APIKey}, Connections: connections,
					MessagesPerSecond: rate, Duration: 3 * time.Second,
				})
				v, to := r.Throughput, &p.baseline
				if rate > 0 {
					v = r.Latency.P99 * 1000
				}
				if replicaSetting != "1" {
					to = &p.replicated
				}
				*to = append(*to, v)
			}
			measureInto(&moderateLoad, 100, 2000)
			measureInto(&busy100Conns, 100, 0)
			measureInto(&busy1000Conns, 1000, 0)
			for _, p := range nodes {
				p.Kill()
			}
		}
	}
	return busy100Conns, busy1000Conns, moderateLoad
}

// newThreeNodes prepares a cluster whose nodes get settings as environment variables.
func newThreeNodes(b *testing.B, settings ...string) (nodes []*appliancetest.Process) {
	b.Helper()
	addresses := []string{freeport.Address(b), freeport.Address(b), freeport.Address(b)}
	for n, address := range addresses {
		p := appliancetest.NewProcess(b, filepath.Join(b.TempDir(), "data"),
			append(settings, fmt.Sprint("FOREBAY_NODE=", n+1),
				"FOREBAY_CLUSTER_LISTEN="+address, fmt.Sprintf("FOREBAY_CLUSTER_PEERS={1: %q, 2: %q, 3: %q}",
					addresses[0], addresses[1], addresses[2]))...)
		nodes = append(nodes, p)
	}
	return nodes
}

// startThreeNodes starts the cluster of newThreeNodes, and sets the APIKey field of the first node.
func startThreeNodes(b *testing.B, settings ...string) []*appliancetest.Process {
	b.Helper()
	nodes := newThreeNodes(b, settings...)
	for _, p := range nodes {
		p.Spawn()
	}
	for _, p := range nodes {
		p.WaitUntilReady(time.Minute)
	}
	nodes[0].APIKey = nodes[0].EnsureDefaultAccount()
	return nodes
}

// pinToCPUs splits the CPUs into two halves until the benchmark ends. The first node runs on one
// half. The other nodes and this process share the other half.
func pinToCPUs(b *testing.B, nodes []*appliancetest.Process) {
	b.Helper()
	cpuCount := runtime.NumCPU()
	halfCPUCount := max(cpuCount/2, 1)
	pin := func(pid, firstCPU, lastCPU int) {
		if out, err := exec.Command("taskset", "-a", "-c", "-p", fmt.Sprintf("%d-%d", firstCPU, lastCPU),
			strconv.Itoa(pid)).CombinedOutput(); err != nil {
			b.Fatalf("taskset: %v: %s", err, out)
		}
	}
	pin(nodes[0].PID(), 0, halfCPUCount-1)
	for _, pid := range []int{nodes[1].PID(), nodes[2].PID(), os.Getpid()} {
		pin(pid, cpuCount-halfCPUCount, cpuCount-1)
	}
	b.Cleanup(func() { pin(os.Getpid(), 0, cpuCount-1) })
}
