//go:build bench

package benchmark

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"text/tabwriter"
	"time"

	"golang.org/x/sys/unix"

	"forebay/appliance/config"
	"forebay/appliance/internal/loadtest"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/appliancetest"
	"forebay/wal"
	"forebay/wal/message"
)

// The benchmarks in this file are end-to-end scenarios with real processes. Each reports a ratio to
// a baseline measured in the same run. Run them with `make bench`, which passes -benchtime 1x. A
// summary table is printed at the end.

func init() {
	beforeTests = func() {
		if baselineSpec := os.Getenv(baselineEnvVar); baselineSpec != "" {
			runBaselineServer(baselineSpec)
		}
		if loadJSON := os.Getenv(surgeLoadEnvVar); loadJSON != "" {
			if err := runSurgeClients(loadJSON); err != nil {
				panic(err)
			}
			os.Exit(0)
		}
	}
	afterTests = printResultTable
}

// resultTable collects the rows of the summary table that TestMain prints.
var resultTable struct {
	mu    sync.Mutex
	lines []string
}

func addResultRow(name, result, target string) {
	resultTable.mu.Lock()
	defer resultTable.mu.Unlock()
	resultTable.lines = append(resultTable.lines, name+"\t"+result+"\t"+target)
}

func printResultTable() {
	if len(resultTable.lines) == 0 {
		return
	}
	fmt.Println()
	w := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "benchmark\tresult\ttarget")
	for _, l := range resultTable.lines {
		fmt.Fprintln(w, l)
	}
	w.Flush()
}

func runLoad(b *testing.B, c loadtest.Config) loadtest.Result {
	b.Helper()
	r, err := runMixedLoad(c)
	if err != nil {
		b.Fatal(err)
	}
	return r
}

// runMixedLoad runs a load test with the message size and mix of priorities that all benchmarks
// use.
func runMixedLoad(c loadtest.Config) (loadtest.Result, error) {
	c.BodySizes = []int{512}
	c.Priorities = []message.Priority{
		message.Critical, message.Normal, message.High, message.Normal, message.Low, message.Normal, message.High,
		message.Normal, message.Low, message.Normal,
	}
	return loadtest.Run(context.Background(), c)
}

func median(v []float64) float64 {
	v = slices.Sorted(slices.Values(v))
	return v[len(v)/2]
}

// measurementRounds is how many times Forebay and its baseline are each measured, in alternation.
// The median is reported.
const measurementRounds = 3

// requireAllConnections fails the benchmark unless every connection was open for the whole run. If
// some connections had dropped, the latencies would have been measured with fewer connections than
// the benchmark's name says.
func requireAllConnections(b *testing.B, r loadtest.Result) {
	b.Helper()
	if len(r.Errors) > 0 || r.Reconnects > 0 {
		b.Errorf("not all connections stayed open: errors %v, %d reconnects", r.Errors, r.Reconnects)
	}
}

func waitUntilDrained(b *testing.B, p *appliancetest.Process) {
	b.Helper()
	c := p.Admin()
	defer c.Close()
	appliancetest.Eventually(b, 10*time.Minute, "the WAL is drained", func() bool {
		time.Sleep(100 * time.Millisecond) // poll slowly, because status requests use the node's CPU
		s, err := c.Status(context.Background())
		if err != nil {
			return false
		}
		var n uint64
		for _, count := range s.WAL.Backlog {
			n += count
		}
		return n == 0
	})
}

// fillWAL creates a data directory whose WAL holds n messages, as after a long database outage.
func fillWAL(b *testing.B, dir string, n int) {
	b.Helper()
	mustSucceed(b, os.MkdirAll(dir, 0o700))
	// Opening the data directory writes its inventory file. Without that file, a node that finds
	// only a WAL in the directory would report that its Raft state and its store are lost.
	dataDir, err := recovery.Open(config.Config{NodeID: 1, DataDir: dir}, slog.New(slog.DiscardHandler))
	mustSucceed(b, err)
	mustSucceed(b, dataDir.Close())
	l, err := wal.Open(wal.Config{Dir: filepath.Join(dir, "wal"), Node: 1})
	if err != nil {
		b.Fatal(err)
	}
	const batchSize = 2000
	ms, out := make([]*message.Message, batchSize), make([]message.Receipt, batchSize)
	for i := range ms {
		ms[i] = &message.Message{
			Account: "acme", Channel: message.ChannelArchive, Priority: message.Priority(i % message.NumPriorities),
			Body: strings.Repeat("a message of five hundred and twelve bytes, ", 12)[:512], ClientRef: "backlog",
		}
	}
	for done := 0; done < n; done += batchSize {
		if err := l.AppendBatch(context.Background(), ms, out); err != nil {
			b.Fatal(err)
		}
	}
	if err := l.Close(); err != nil {
		b.Fatal(err)
	}
}

// waitUntilIdle waits until the kernel has flushed the data written by fillWAL and the nodes have
// finished compaction. That work results from the benchmark's setup and must not be measured as a
// cost of the backlog.
func waitUntilIdle(b *testing.B, nodes ...*appliancetest.Process) {
	b.Helper()
	syscall.Sync()
	totalCPUTime := func() (totalCPUTime time.Duration) {
		for _, p := range nodes {
			totalCPUTime += processCPUTime(b, p.PID())
		}
		return totalCPUTime
	}
	appliancetest.Eventually(b, 5*time.Minute, "the nodes are idle", func() bool {
		cpuTimeBefore := totalCPUTime()
		time.Sleep(time.Second)
		return totalCPUTime()-cpuTimeBefore < 100*time.Millisecond*time.Duration(len(nodes))
	})
}

// processCPUTime returns the CPU time used by the process pid.
func processCPUTime(b *testing.B, pid int) time.Duration {
	b.Helper()
	const cpuClockSched = 2 // the Linux kernel's CPUCLOCK_SCHED; see clock_getcpuclockid(3)
	// Compute the ID of the process's CPU clock, as the kernel's MAKE_PROCESS_CPUCLOCK macro does.
	clockID := int32(^pid)<<3 | cpuClockSched
	var t unix.Timespec
	mustSucceed(b, unix.ClockGettime(clockID, &t))
	return time.Duration(t.Nano())
}

// BenchmarkBacklog measures whether a large backlog slows down acceptance or startup. It alternates
// between nodes with different backlog sizes, so that background noise on the machine affects all
// of them equally.
func BenchmarkBacklog(b *testing.B) {
	backlogSizes := []int{0, 1_000_000, 5_000_000}
	nodes, p99 := make([]*appliancetest.Process, len(backlogSizes)), make([][]float64, len(backlogSizes))
	for i, n := range backlogSizes {
		dir := filepath.Join(b.TempDir(), "data")
		fillWAL(b, dir, n)
		nodes[i] = appliancetest.StartProcess(b, dir, appliancetest.UnreachableDatabaseSetting)
	}
	for range 5 {
		for i, p := range nodes {
			waitUntilIdle(b, nodes...)
			r := runLoad(b, loadtest.Config{
				URL: p.URL, APIKeys: []string{p.APIKey}, Connections: 256, MessagesPerSecond: 5000,
				Duration: 15 * time.Second,
			})
			p99[i] = append(p99[i], r.Latency.P99)
		}
	}
	for i, n := range backlogSizes {
		b.Logf("p99 with a backlog of %d, in ms: %.1f", n, p99[i])
		if n > 0 {
			addResultRow(fmt.Sprintf("p99 of acceptance with a backlog of %d ÷ with no backlog", n),
				fmt.Sprintf("%.2f (%.2f ms ÷ %.2f ms)", median(p99[i])/median(p99[0]), median(p99[i]), median(p99[0])),
				"≤ 1.2")
		}
	}
	for i, p := range nodes {
		p.Kill()
		start := time.Now()
		p.Spawn()
		p.WaitUntilReady(time.Minute)
		targetText := ""
		if backlogSizes[i] == 1_000_000 {
			targetText = "≤ 2 s"
		}
		addResultRow(fmt.Sprintf("ready after kill -9 with a backlog of %d", backlogSizes[i]),
			fmt.Sprintf("%.2f s", time.Since(start).Seconds()), targetText)
		p.Kill()
	}
}

// flushDirtyPages writes the page cache to disk. Call it before measuring latency. Otherwise the
// kernel may write the binaries that were just built during the measurement, which stalls every
// fsync on the machine for about 100 ms.
func flushDirtyPages() { syscall.Sync() }

// postBatch submits lines as one batch and checks that all n messages are accepted.
func postBatch(b *testing.B, target appliancetest.APITarget, lines string, n int) {
	b.Helper()
	req, err := http.NewRequest("POST", target.URL+"/v1/messages/batch", strings.NewReader(lines))
	mustSucceed(b, err)
	req.Header.Set("Authorization", "Bearer "+target.APIKey)
	req.Header.Set("Content-Type", "application/x-ndjson")
	resp, err := (&http.Client{}).Do(req)
	mustSucceed(b, err)
	defer resp.Body.Close()
	acceptedCount := 0
	for s := bufio.NewScanner(resp.Body); s.Scan(); {
		if !strings.Contains(s.Text(), `"status":"accepted"`) {
			b.Fatalf("a batch line was not accepted: %s", s.Text())
		}
		acceptedCount++
	}
	if _, err := io.Copy(io.Discard, resp.Body); err != nil || acceptedCount != n {
		b.Fatalf("%d of %d accepted: %v", acceptedCount, n, err)
	}
}

func mustSucceed(b *testing.B, err error) {
	b.Helper()
	if err != nil {
		b.Fatal(err)
	}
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
