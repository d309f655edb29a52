//go:build bench

package appliance_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/loadtest"
	"forebay/sink/sinktest"
	"forebay/sink/sinktest/freeport"
)

// BenchmarkCopies measures what another machine's copies cost those who send, beside one copy: two that are synced before the
// answer, while the database is down; and buffer.copies: auto, while it is up. All nodes and the load share the processors, so the
// work of the other node counts, too. With apart, it does not, as if the node that gets the messages had a machine of its own.
func BenchmarkCopies(b *testing.B) {
	for name, apart := range map[string]bool{"two": false, "apart": true} {
		b.Run(name, func(b *testing.B) {
			busy100, busy1000, calm := copiesBeside(b, "2", apart, func() string { return appliancetest.UnreachableDatabase })
			for _, f := range []struct {
				connections int
				pair
				target string
			}{{100, busy100, "≥ 0.75"}, {1000, busy1000, "≥ 0.85"}} {
				if apart {
					f.target = ""
				}
				report(fmt.Sprintf("two copies (%s), %d connections: throughput ÷ one copy", name, f.connections), f.String(), f.target)
				b.ReportMetric(f.ratio(), fmt.Sprintf("ratio_%d", f.connections))
			}
			report(fmt.Sprintf("two copies (%s), 2,000 messages/s: p99 in µs ÷ one copy", name), calm.String(), "≤ 2.5")
		})
	}
	b.Run("auto", func(b *testing.B) {
		busy100, busy1000, _ := copiesBeside(b, "auto", false, func() string { return "FOREBAY_DATABASE_URL=" + sinktest.StartPostgres(b, sinktest.WithFsync()).URL() })
		report("replicas: auto, 100 connections: throughput ÷ one copy", busy100.String(), "1, but for noise")
		report("replicas: auto, 1000 connections: throughput ÷ one copy", busy1000.String(), "1, but for noise")
	})
}

// pair has the figures of a setting of buffer.copies, and those of one copy.
type pair struct{ copied, one []float64 }

func (p pair) ratio() float64 { return median(p.copied) / median(p.one) }

func (p pair) String() string {
	return fmt.Sprintf("%.2f (%.0f ÷ %.0f)", p.ratio(), median(p.copied), median(p.one))
}

// copiesBeside measures the throughput with 100 and 1,000 connections, and the p99 with room to spare.
func copiesBeside(b *testing.B, copies string, apart bool, database func() string) (busy100, busy1000, calm pair) {
	b.Helper()
	for range rounds {
		for _, setting := range []string{"1", copies} {
			nodes := threeNodes(b, database(), "FOREBAY_BUFFER_REPLICAS="+setting)
			if apart {
				separate(b, nodes)
			}
			measure := func(p *pair, connections int, rate float64) {
				r := load(b, loadtest.Config{URL: nodes[0].URL, APIKeys: []string{nodes[0].APIKey}, Connections: connections, Rate: rate, Duration: 3 * time.Second})
				v, to := r.Throughput, &p.one
				if rate > 0 {
					v = r.Latency.P99 * 1000
				}
				if setting != "1" {
					to = &p.copied
				}
				*to = append(*to, v)
			}
			measure(&calm, 100, 2000)
			measure(&busy100, 100, 0)
			measure(&busy1000, 1000, 0)
			for _, p := range nodes {
				p.Kill()
			}
		}
	}
	return busy100, busy1000, calm
}

// threeNodes starts a cluster with these settings. The first node has a key.
func threeNodes(b *testing.B, settings ...string) (nodes []*appliancetest.Process) {
	b.Helper()
	addresses := []string{freeport.Address(b), freeport.Address(b), freeport.Address(b)}
	for n, address := range addresses {
		p := appliancetest.NewProcess(b, filepath.Join(b.TempDir(), "data"), append(settings, fmt.Sprint("FOREBAY_NODE=", n+1),
			"FOREBAY_CLUSTER_LISTEN="+address, fmt.Sprintf("FOREBAY_CLUSTER_PEERS={1: %q, 2: %q, 3: %q}", addresses[0], addresses[1], addresses[2]))...)
		p.Spawn()
		nodes = append(nodes, p)
	}
	for _, p := range nodes {
		p.WaitUntilReady(time.Minute)
	}
	nodes[0].APIKey = nodes[0].EnsureDefaultAccount()
	return nodes
}

// separate gives the first node one half of the processors, and the other nodes and this process the other half until the end.
func separate(b *testing.B, nodes []*appliancetest.Process) {
	b.Helper()
	all := runtime.NumCPU()
	half := max(all/2, 1)
	bind := func(pid, first, last int) {
		if out, err := exec.Command("taskset", "-a", "-c", "-p", fmt.Sprintf("%d-%d", first, last), strconv.Itoa(pid)).CombinedOutput(); err != nil {
			b.Fatalf("taskset: %v: %s", err, out)
		}
	}
	bind(nodes[0].PID(), 0, half-1)
	for _, pid := range []int{nodes[1].PID(), nodes[2].PID(), os.Getpid()} {
		bind(pid, all-half, all-1)
	}
	b.Cleanup(func() { bind(os.Getpid(), 0, all-1) })
}
