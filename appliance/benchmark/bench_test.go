//go:build bench

package benchmark

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"golang.org/x/sys/unix"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/loadtest"
	"forebay/appliance/recovery"
	"forebay/appliance/testenv/pgtest"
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
	c.Priorities = []message.Priority{message.Critical, message.Normal, message.High, message.Normal, message.Low, message.Normal, message.High, message.Normal, message.Low, message.Normal}
	return loadtest.Run(context.Background(), c)
}

func median(v []float64) float64 {
	v = slices.Sorted(slices.Values(v))
	return v[len(v)/2]
}

// measurementRounds is how many times Forebay and its baseline are each measured, in alternation.
// The median is reported.
const measurementRounds = 3

// moderateLoadRate is a load, in messages per second, that does not saturate the machine. Latency
// is measured at this rate as well as at full load. The latency at full load says nothing new: with
// 10,000 requests always in flight, the mean latency is simply 10,000 divided by the throughput.
const moderateLoadRate = 10_000

// BenchmarkAccept compares Forebay's durable acceptance of messages with a bare handler. The bare
// handler decodes the same JSON and issues an ID, but stores nothing. The benchmark reports the p99
// latency under two loads. In one, every connection always has a request in flight. In the other,
// requests arrive at moderateLoadRate. See also BenchmarkSurge.
func BenchmarkAccept(b *testing.B) {
	for _, connectionCount := range []int{1000, 10000} {
		b.Run(fmt.Sprintf("connections=%d", connectionCount), func(b *testing.B) {
			var forebayThroughput, bareThroughput, p99, bareP99, moderateLoadP99, memorySamples []float64
			var rejectedCount uint64
			for range measurementRounds {
				baselineURL, pid := startBaselineServer(b, "bare", "")
				r := runLoad(b, loadtest.Config{URL: baselineURL, APIKeys: []string{"none"}, Connections: connectionCount, Duration: 8 * time.Second})
				bareThroughput, bareP99 = append(bareThroughput, r.Throughput), append(bareP99, r.Latency.P99)
				m := appliancetest.ReadMemoryUsage(b, pid)

				p := appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"), appliancetest.UnreachableDatabaseSetting)
				r = runLoad(b, loadtest.Config{URL: p.URL, APIKeys: []string{p.APIKey}, Connections: connectionCount, Duration: 8 * time.Second})
				requireAllConnections(b, r)
				forebayThroughput = append(forebayThroughput, r.Throughput)
				p99 = append(p99, r.Latency.P99)
				memorySamples = append(memorySamples, float64(p.Memory().PeakResidentBytes)/float64(m.PeakResidentBytes))
				rejectedCount += r.SentCount - r.OK
				r = runLoad(b, loadtest.Config{URL: p.URL, APIKeys: []string{p.APIKey}, Connections: connectionCount, MessagesPerSecond: moderateLoadRate, Duration: 4 * time.Second})
				requireAllConnections(b, r)
				moderateLoadP99 = append(moderateLoadP99, r.Latency.P99)
				rejectedCount += r.SentCount - r.OK
				p.Kill()
			}
			name := fmt.Sprintf("accept, %d connections", connectionCount)
			addResultRow(name+": throughput ÷ bare handler", fmt.Sprintf("%.2f (%.0f/s ÷ %.0f/s)", median(forebayThroughput)/median(bareThroughput), median(forebayThroughput), median(bareThroughput)), "≥ 0.85")
			addResultRow(name+": responses other than 202", fmt.Sprint(rejectedCount), "0")
			// Latency and memory have targets only at 10,000 connections. With few connections,
			// fixed overhead dominates memory use.
			latencyTarget, memoryTarget := "", ""
			if connectionCount == 10000 {
				latencyTarget, memoryTarget = "< 500 ms", "≤ 1.4"
			}
			addResultRow(name+": p99", fmt.Sprintf("%.0f ms (bare handler: %.0f ms)", median(p99), median(bareP99)), latencyTarget)
			addResultRow(fmt.Sprintf("%s, %d messages/s: p99", name, moderateLoadRate), fmt.Sprintf("%.0f ms", median(moderateLoadP99)), latencyTarget)
			addResultRow(name+": peak memory ÷ bare handler", fmt.Sprintf("%.2f", median(memorySamples)), memoryTarget)
			b.ReportMetric(median(forebayThroughput)/median(bareThroughput), "ratio")
			b.ReportMetric(median(p99), "ms-p99")
			b.ReportMetric(median(moderateLoadP99), "ms-p99-moderate")
		})
	}
}

// requireAllConnections fails the benchmark unless every connection was open for the whole run. If
// some connections had dropped, the latencies would have been measured with fewer connections than
// the benchmark's name says.
func requireAllConnections(b *testing.B, r loadtest.Result) {
	b.Helper()
	if len(r.Errors) > 0 || r.Reconnects > 0 {
		b.Errorf("not all connections stayed open: errors %v, %d reconnects", r.Errors, r.Reconnects)
	}
}

// BenchmarkInsertPerRequest compares Forebay's acceptance of messages with a plain HTTP handler
// that runs one INSERT per request through a connection pool.
func BenchmarkInsertPerRequest(b *testing.B) {
	pg := pgtest.StartPostgres(b, pgtest.WithFsync())
	var forebayThroughput, baselineThroughput []float64
	for range measurementRounds {
		baselineURL, _ := startBaselineServer(b, "insert", pg.URL())
		r := runLoad(b, loadtest.Config{URL: baselineURL, APIKeys: []string{"none"}, Connections: 1000, Duration: 8 * time.Second})
		baselineThroughput = append(baselineThroughput, r.Throughput)
		p := appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"), appliancetest.UnreachableDatabaseSetting)
		r = runLoad(b, loadtest.Config{URL: p.URL, APIKeys: []string{p.APIKey}, Connections: 1000, Duration: 8 * time.Second})
		forebayThroughput = append(forebayThroughput, r.Throughput)
		p.Kill()
	}
	addResultRow("accept, 1000 connections: throughput ÷ one INSERT per request", fmt.Sprintf("%.1f (%.0f/s ÷ %.0f/s)", median(forebayThroughput)/median(baselineThroughput), median(forebayThroughput), median(baselineThroughput)), "≥ 5")
	b.ReportMetric(median(forebayThroughput)/median(baselineThroughput), "ratio")
}

// BenchmarkClientToRow measures end-to-end throughput from the client to rows in PostgreSQL, with
// client, node and database on one machine. The clock stops when the last row is stored. The
// benchmark also measures batch requests, which high-volume clients use because they cost little
// per message. As a baseline for the machine's speed, it measures a bare HTTP handler that stores
// nothing.
func BenchmarkClientToRow(b *testing.B) {
	baselineURL, _ := startBaselineServer(b, "bare", "")
	baselineThroughput := runLoad(b, loadtest.Config{URL: baselineURL, APIKeys: []string{"none"}, Connections: 256, Duration: 8 * time.Second}).Throughput
	for _, mode := range []struct {
		name, target string
		send         func(*testing.B, *appliancetest.Process, time.Duration) (accepted uint64)
	}{
		{"one message per request", "≥ 25,000/s", func(b *testing.B, p *appliancetest.Process, d time.Duration) uint64 {
			return runLoad(b, loadtest.Config{URL: p.URL, APIKeys: []string{p.APIKey}, Connections: 256, Duration: d}).OK
		}},
		{"batches of 500", "", sendBatches},
	} {
		b.Run(strings.ReplaceAll(mode.name, " ", "_"), func(b *testing.B) {
			pg := pgtest.StartPostgres(b, pgtest.WithFsync())
			p := appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"), "FOREBAY_DATABASE_URL="+pg.URL())
			mode.send(b, p, 2*time.Second)
			waitUntilDrained(b, p)
			storedBefore, start := storedCount(b, p), time.Now()
			accepted := mode.send(b, p, 20*time.Second)
			sendDuration := time.Since(start)
			waitUntilDrained(b, p)
			elapsed := time.Since(start)
			rows := storedCount(b, p) - storedBefore
			if rows != accepted {
				b.Fatalf("%d acknowledged, %d rows", accepted, rows)
			}
			rate := float64(rows) / elapsed.Seconds()
			addResultRow("client to row in PostgreSQL, "+mode.name, fmt.Sprintf("%.0f rows/s (%.2f of the bare handler; last row %.1f s after the last request)",
				rate, rate/baselineThroughput, (elapsed-sendDuration).Seconds()), mode.target)
			b.ReportMetric(rate, "rows/s")
		})
	}
}

// sendBatches sends batches from eight clients for the duration d, and returns how many messages
// were accepted.
func sendBatches(b *testing.B, p *appliancetest.Process, d time.Duration) uint64 {
	const lines, clientCount = 500, 8
	var batch strings.Builder
	for i := range lines {
		fmt.Fprintf(&batch, `{"channel":"archive","priority":%q,"body":%q}`+"\n", message.Priority(i%message.NumPriorities), strings.Repeat("a message of five hundred and twelve bytes, ", 12)[:512])
	}
	var sent atomic.Uint64
	var wg sync.WaitGroup
	deadline := time.Now().Add(d)
	for range clientCount {
		wg.Go(func() {
			for time.Now().Before(deadline) {
				postBatch(b, p.Target(), batch.String(), lines)
				sent.Add(lines)
			}
		})
	}
	wg.Wait()
	return sent.Load()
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

func storedCount(b *testing.B, p *appliancetest.Process) uint64 {
	b.Helper()
	c := p.Admin()
	defer c.Close()
	a, err := c.Verify(context.Background(), time.Time{})
	if err != nil || a.MissingCount != 0 {
		b.Fatalf("verify: %+v %v", a, err)
	}
	return a.StoredCount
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
		ms[i] = &message.Message{Account: "acme", Channel: message.ChannelArchive, Priority: message.Priority(i % message.NumPriorities), Body: strings.Repeat("a message of five hundred and twelve bytes, ", 12)[:512], ClientRef: "backlog"}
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
			r := runLoad(b, loadtest.Config{URL: p.URL, APIKeys: []string{p.APIKey}, Connections: 256, MessagesPerSecond: 5000, Duration: 15 * time.Second})
			p99[i] = append(p99[i], r.Latency.P99)
		}
	}
	for i, n := range backlogSizes {
		b.Logf("p99 with a backlog of %d, in ms: %.1f", n, p99[i])
		if n > 0 {
			addResultRow(fmt.Sprintf("p99 of acceptance with a backlog of %d ÷ with no backlog", n),
				fmt.Sprintf("%.2f (%.2f ms ÷ %.2f ms)", median(p99[i])/median(p99[0]), median(p99[i]), median(p99[0])), "≤ 1.2")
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
		addResultRow(fmt.Sprintf("ready after kill -9 with a backlog of %d", backlogSizes[i]), fmt.Sprintf("%.2f s", time.Since(start).Seconds()), targetText)
		p.Kill()
	}
}

// BenchmarkDrain measures how fast messages are drained from the WAL to PostgreSQL while no new
// messages are submitted. The baseline is a plain COPY of the same rows.
func BenchmarkDrain(b *testing.B) {
	const rows = 500_000
	dir := filepath.Join(b.TempDir(), "data")
	fillWAL(b, dir, rows)
	var drainRates, postgresCopyRates []float64
	for range measurementRounds {
		pg := pgtest.StartPostgres(b, pgtest.WithFsync())
		dataDirCopy := filepath.Join(b.TempDir(), "data")
		if out, err := exec.Command("cp", "-r", "--sparse=always", dir, dataDirCopy).CombinedOutput(); err != nil {
			b.Fatalf("%v: %s", err, out)
		}
		p := appliancetest.StartProcess(b, dataDirCopy, "FOREBAY_DATABASE_URL="+pg.URL())
		start := waitForFirstRow(b, pg)
		waitUntilDrained(b, p)
		drainRates = append(drainRates, rows/time.Since(start).Seconds())
		p.Signal(syscall.SIGTERM)
		p.Wait()
		postgresCopyRates = append(postgresCopyRates, measurePostgresCopyRate(b, pg))
	}
	addResultRow("drain throughput ÷ COPY of the same rows", fmt.Sprintf("%.2f (%.0f/s ÷ %.0f/s)", median(drainRates)/median(postgresCopyRates), median(drainRates), median(postgresCopyRates)), "≥ 0.6")
	b.ReportMetric(median(drainRates)/median(postgresCopyRates), "ratio")
}

// waitForFirstRow waits until the messages table has a row and returns the current time.
func waitForFirstRow(b *testing.B, pg *pgtest.Postgres) time.Time {
	b.Helper()
	pool, err := pgxpool.New(context.Background(), pg.URL())
	if err != nil {
		b.Fatal(err)
	}
	defer pool.Close()
	appliancetest.Eventually(b, time.Minute, "rows arrive", func() bool {
		var n int
		err := pool.QueryRow(context.Background(), "SELECT count(*) FROM (SELECT 1 FROM messages LIMIT 1) x").Scan(&n)
		return err == nil && n > 0
	})
	return time.Now()
}

// measurePostgresCopyRate exports the rows that the drain wrote, truncates the table, and returns
// how many rows per second COPY loads back into it.
func measurePostgresCopyRate(b *testing.B, pg *pgtest.Postgres) float64 {
	b.Helper()
	ctx := context.Background()
	pool, err := pgxpool.New(ctx, pg.URL())
	if err != nil {
		b.Fatal(err)
	}
	defer pool.Close()
	file := filepath.Join(b.TempDir(), "rows.bin")
	f, err := os.Create(file)
	if err != nil {
		b.Fatal(err)
	}
	defer f.Close()
	conn, err := pool.Acquire(ctx)
	if err != nil {
		b.Fatal(err)
	}
	defer conn.Release()
	tag, err := conn.Conn().PgConn().CopyTo(ctx, f, "COPY (SELECT * FROM messages) TO STDOUT (FORMAT binary)")
	if err != nil {
		b.Fatal(err)
	}
	if _, err := pool.Exec(ctx, "TRUNCATE messages"); err != nil {
		b.Fatal(err)
	}
	if _, err := f.Seek(0, 0); err != nil {
		b.Fatal(err)
	}
	start := time.Now()
	in, err := conn.Conn().PgConn().CopyFrom(ctx, f, "COPY messages FROM STDIN (FORMAT binary)")
	if err != nil || in.RowsAffected() != tag.RowsAffected() {
		b.Fatalf("COPY: %v rows, %v", in, err)
	}
	return float64(in.RowsAffected()) / time.Since(start).Seconds()
}

// BenchmarkDrainMemory measures memory use while draining five million messages.
func BenchmarkDrainMemory(b *testing.B) {
	const backlog = 5_000_000
	pg := pgtest.StartPostgres(b, pgtest.WithFsync())
	dir := filepath.Join(b.TempDir(), "data")
	fillWAL(b, dir, backlog)
	p := appliancetest.StartProcess(b, dir, "FOREBAY_DATABASE_URL="+pg.URL())
	stop := make(chan struct{})
	var peakAnonymousBytes, peakResidentBytes int64
	var sampler sync.WaitGroup
	sampler.Go(func() {
		for {
			select {
			case <-stop:
				return
			case <-time.After(50 * time.Millisecond):
				m := p.Memory()
				peakAnonymousBytes, peakResidentBytes = max(peakAnonymousBytes, m.AnonymousBytes), max(peakResidentBytes, m.ResidentBytes)
			}
		}
	})
	start := time.Now()
	waitUntilDrained(b, p)
	elapsed := time.Since(start)
	close(stop)
	sampler.Wait()
	addResultRow(fmt.Sprintf("memory while draining %d messages", backlog), fmt.Sprintf("%d MiB anonymous; %d MiB including file-backed pages (%.0f rows/s)", peakAnonymousBytes>>20, peakResidentBytes>>20, backlog/elapsed.Seconds()), "< 300 MiB")
}

// flushDirtyPages writes the page cache to disk. Call it before measuring latency. Otherwise the
// kernel may write the binaries that were just built during the measurement, which stalls every
// fsync on the machine for about 100 ms.
func flushDirtyPages() { syscall.Sync() }
