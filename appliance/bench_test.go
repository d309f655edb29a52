//go:build bench

package appliance_test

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
	"forebay/sink/sinktest"
	"forebay/wal"
	"forebay/wal/message"
)

// The benchmarks of this file are whole scenarios with real processes, each
// beside its baseline in the same run; they report ratios. Run them with
// `make bench`, which passes -benchtime 1x. The table is printed at the end.

func init() {
	beforeTests = func() {
		if spec := os.Getenv(baselineVariable); spec != "" {
			runBaseline(spec)
		}
	}
	afterTests = printTable
}

// table collects the lines that TestMain prints.
var table struct {
	mu    sync.Mutex
	lines []string
}

func report(what, figure, target string) {
	table.mu.Lock()
	defer table.mu.Unlock()
	table.lines = append(table.lines, what+"\t"+figure+"\t"+target)
}

func printTable() {
	if len(table.lines) == 0 {
		return
	}
	fmt.Println()
	w := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "measure\tfigure\ttarget")
	for _, l := range table.lines {
		fmt.Fprintln(w, l)
	}
	w.Flush()
}

func load(b *testing.B, c loadtest.Config) loadtest.Result {
	b.Helper()
	r, err := mixedLoad(c)
	if err != nil {
		b.Fatal(err)
	}
	return r
}

// mixedLoad sends messages of the size and the priorities that all are measured with.
func mixedLoad(c loadtest.Config) (loadtest.Result, error) {
	c.BodySizes = []int{512}
	c.Priorities = []message.Priority{message.Critical, message.Normal, message.High, message.Normal, message.Low, message.Normal, message.High, message.Normal, message.Low, message.Normal}
	return loadtest.Run(context.Background(), c)
}

func median(v []float64) float64 {
	v = slices.Sorted(slices.Values(v))
	return v[len(v)/2]
}

const rounds = 3 // of the appliance and its baseline in turn; the median counts

// calmRate is a load that leaves the machine room, in messages a second. In a closed
// loop latency is another word for throughput: with ten thousand always under way, the
// mean is ten thousand divided by it.
const calmRate = 10_000

// BenchmarkAccept measures durable acceptance against a handler that decodes the
// same JSON, issues an id and stores nothing. The case connections=10000 measures criterion 1.3:
// it reports the p99 latency with a request in flight on every connection, and at calmRate.
func BenchmarkAccept(b *testing.B) {
	for _, conns := range []int{1000, 10000} {
		b.Run(fmt.Sprintf("connections=%d", conns), func(b *testing.B) {
			var ours, bare, p99, bareP99, calm, memory []float64
			var refused uint64
			for range rounds {
				base, pid := startBaseline(b, "bare", "")
				r := load(b, loadtest.Config{URL: base, APIKeys: []string{"none"}, Connections: conns, Duration: 8 * time.Second})
				bare, bareP99 = append(bare, r.Throughput), append(bareP99, r.Latency.P99)
				m := appliancetest.ReadMemoryUsage(b, pid)

				p := appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"), appliancetest.UnreachableDatabase)
				r = load(b, loadtest.Config{URL: p.URL, APIKeys: []string{p.APIKey}, Connections: conns, Duration: 8 * time.Second})
				requireAllConnections(b, r)
				ours = append(ours, r.Throughput)
				p99 = append(p99, r.Latency.P99)
				memory = append(memory, float64(p.Memory().Peak)/float64(m.Peak))
				refused += r.Sent - r.OK
				r = load(b, loadtest.Config{URL: p.URL, APIKeys: []string{p.APIKey}, Connections: conns, Rate: calmRate, Duration: 4 * time.Second})
				requireAllConnections(b, r)
				calm = append(calm, r.Latency.P99)
				refused += r.Sent - r.OK
				p.Kill()
			}
			name := fmt.Sprintf("accept, %d connections", conns)
			report(name+": throughput ÷ bare handler", fmt.Sprintf("%.2f (%.0f/s ÷ %.0f/s)", median(ours)/median(bare), median(ours), median(bare)), "≥ 0.85")
			report(name+": not 202", fmt.Sprint(refused), "0")
			latency, size := "", "" // with few connections, what any process needs is most of its memory
			if conns == 10000 {
				latency, size = "< 500 ms", "≤ 1.4"
			}
			report(name+": p99", fmt.Sprintf("%.0f ms (bare handler: %.0f ms)", median(p99), median(bareP99)), latency)
			report(fmt.Sprintf("%s, %d messages/s: p99", name, calmRate), fmt.Sprintf("%.0f ms", median(calm)), latency)
			report(name+": peak memory ÷ bare handler", fmt.Sprintf("%.2f", median(memory)), size)
			b.ReportMetric(median(ours)/median(bare), "ratio")
			b.ReportMetric(median(p99), "ms-p99")
			b.ReportMetric(median(calm), "ms-p99-calm")
		})
	}
}

// requireAllConnections fails the benchmark unless every connection was open for the whole run.
// Otherwise the latencies would be those of fewer connections than the benchmark's name says.
func requireAllConnections(b *testing.B, r loadtest.Result) {
	b.Helper()
	if len(r.Errors) > 0 || r.Reconnects > 0 {
		b.Errorf("not all connections stayed open: errors %v, %d reconnects", r.Errors, r.Reconnects)
	}
}

// BenchmarkInsertPerRequest measures against a handler that does one INSERT for
// each request, through a pool.
func BenchmarkInsertPerRequest(b *testing.B) {
	pg := sinktest.StartPostgres(b, sinktest.WithFsync())
	var ours, theirs []float64
	for range rounds {
		base, _ := startBaseline(b, "insert", pg.URL())
		r := load(b, loadtest.Config{URL: base, APIKeys: []string{"none"}, Connections: 1000, Duration: 8 * time.Second})
		theirs = append(theirs, r.Throughput)
		p := appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"), appliancetest.UnreachableDatabase)
		r = load(b, loadtest.Config{URL: p.URL, APIKeys: []string{p.APIKey}, Connections: 1000, Duration: 8 * time.Second})
		ours = append(ours, r.Throughput)
		p.Kill()
	}
	report("accept, 1000 connections: throughput ÷ one INSERT a request", fmt.Sprintf("%.1f (%.0f/s ÷ %.0f/s)", median(ours)/median(theirs), median(ours), median(theirs)), "≥ 5")
	b.ReportMetric(median(ours)/median(theirs), "ratio")
}

// BenchmarkToRow measures from the client to the row: client, appliance and
// database share the machine. The clock stops when the last row is there. Clients
// with much to send put it into batches, of which a line costs them little. The bare
// handler, which neither keeps nor stores anything, says how fast the machine is.
func BenchmarkToRow(b *testing.B) {
	base, _ := startBaseline(b, "bare", "")
	bare := load(b, loadtest.Config{URL: base, APIKeys: []string{"none"}, Connections: 256, Duration: 8 * time.Second}).Throughput
	for _, way := range []struct {
		name, target string
		send         func(*testing.B, *appliancetest.Process, time.Duration) (accepted uint64)
	}{
		{"one message a request", "≥ 25,000/s", func(b *testing.B, p *appliancetest.Process, d time.Duration) uint64 {
			return load(b, loadtest.Config{URL: p.URL, APIKeys: []string{p.APIKey}, Connections: 256, Duration: d}).OK
		}},
		{"batches of 500", "", sendBatches},
	} {
		b.Run(strings.ReplaceAll(way.name, " ", "_"), func(b *testing.B) {
			pg := sinktest.StartPostgres(b, sinktest.WithFsync())
			p := appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"), "FOREBAY_DATABASE_URL="+pg.URL())
			way.send(b, p, 2*time.Second)
			awaitStored(b, p)
			before, start := stored(b, p), time.Now()
			accepted := way.send(b, p, 20*time.Second)
			sent := time.Since(start)
			awaitStored(b, p)
			took := time.Since(start)
			rows := stored(b, p) - before
			if rows != accepted {
				b.Fatalf("%d acknowledged, %d rows", accepted, rows)
			}
			rate := float64(rows) / took.Seconds()
			report("client to row in PostgreSQL, "+way.name, fmt.Sprintf("%.0f rows/s (%.2f of the bare handler; the last of them %.1f s after the client)",
				rate, rate/bare, (took-sent).Seconds()), way.target)
			b.ReportMetric(rate, "rows/s")
		})
	}
}

// sendBatches has eight clients send batches for so long, and returns how many
// messages were accepted.
func sendBatches(b *testing.B, p *appliancetest.Process, d time.Duration) uint64 {
	const lines, clients = 500, 8
	var batch strings.Builder
	for i := range lines {
		fmt.Fprintf(&batch, `{"channel":"archive","priority":%q,"body":%q}`+"\n", message.Priority(i%message.NumPriorities), strings.Repeat("a message of five hundred and twelve bytes, ", 12)[:512])
	}
	var sent atomic.Uint64
	var all sync.WaitGroup
	end := time.Now().Add(d)
	for range clients {
		all.Go(func() {
			for time.Now().Before(end) {
				postBatch(b, p.Target(), batch.String(), lines)
				sent.Add(lines)
			}
		})
	}
	all.Wait()
	return sent.Load()
}

func awaitStored(b *testing.B, p *appliancetest.Process) {
	b.Helper()
	c := p.Admin()
	defer c.Close()
	appliancetest.Eventually(b, 10*time.Minute, "the log is empty", func() bool {
		time.Sleep(100 * time.Millisecond) // asking costs the appliance something
		s, err := c.Status(context.Background())
		if err != nil {
			return false
		}
		var n uint64
		for _, lane := range s.WAL.Backlog {
			n += lane
		}
		return n == 0
	})
}

func stored(b *testing.B, p *appliancetest.Process) uint64 {
	b.Helper()
	c := p.Admin()
	defer c.Close()
	a, err := c.Verify(context.Background(), time.Time{})
	if err != nil || a.Missing != 0 {
		b.Fatalf("audit: %+v %v", a, err)
	}
	return a.Stored
}

// fill makes a log with n messages, as a long outage of the database leaves it.
func fill(b *testing.B, dir string, n int) {
	b.Helper()
	must2(b, os.MkdirAll(dir, 0o700))
	first, err := recovery.Open(config.Config{NodeID: 1, DataDir: dir}, slog.New(slog.DiscardHandler)) // else a start would miss the other parts
	must2(b, err)
	must2(b, first.Close())
	l, err := wal.Open(wal.Config{Dir: filepath.Join(dir, "wal"), Node: 1})
	if err != nil {
		b.Fatal(err)
	}
	const group = 2000
	ms, out := make([]*message.Message, group), make([]message.Receipt, group)
	for i := range ms {
		ms[i] = &message.Message{Account: "acme", Channel: message.ChannelArchive, Priority: message.Priority(i % message.NumPriorities), Body: strings.Repeat("a message of five hundred and twelve bytes, ", 12)[:512], ClientRef: "backlog"}
	}
	for done := 0; done < n; done += group {
		if err := l.AppendBatch(context.Background(), ms, out); err != nil {
			b.Fatal(err)
		}
	}
	if err := l.Close(); err != nil {
		b.Fatal(err)
	}
}

// awaitRest waits until the kernel has written what filling the logs left to write, and
// the appliances have merged their tables: neither is a matter of what waits.
func awaitRest(b *testing.B, nodes ...*appliancetest.Process) {
	b.Helper()
	syscall.Sync()
	used := func() (total time.Duration) {
		for _, p := range nodes {
			total += processorOf(b, p.PID())
		}
		return total
	}
	appliancetest.Eventually(b, 5*time.Minute, "the appliances rest", func() bool {
		before := used()
		time.Sleep(time.Second)
		return used()-before < 100*time.Millisecond*time.Duration(len(nodes))
	})
}

// processorOf is the processor time that a process has used.
func processorOf(b *testing.B, pid int) time.Duration {
	b.Helper()
	const ofProcess = 2                 // clock_getcpuclockid(3)
	clock := int32(^pid)<<3 | ofProcess // as the kernel's MAKE_PROCESS_CPUCLOCK
	var t unix.Timespec
	must2(b, unix.ClockGettime(clock, &t))
	return time.Duration(t.Nano())
}

// BenchmarkBacklog measures whether acceptance and start suffer from what waits.
// The appliances take turns, so that what else the machine does meets them alike.
func BenchmarkBacklog(b *testing.B) {
	backlogs := []int{0, 1_000_000, 5_000_000}
	nodes, p99 := make([]*appliancetest.Process, len(backlogs)), make([][]float64, len(backlogs))
	for i, n := range backlogs {
		dir := filepath.Join(b.TempDir(), "data")
		fill(b, dir, n)
		nodes[i] = appliancetest.StartProcess(b, dir, appliancetest.UnreachableDatabase)
	}
	for range 5 {
		for i, p := range nodes {
			awaitRest(b, nodes...)
			r := load(b, loadtest.Config{URL: p.URL, APIKeys: []string{p.APIKey}, Connections: 256, Rate: 5000, Duration: 15 * time.Second})
			p99[i] = append(p99[i], r.Latency.P99)
		}
	}
	for i, n := range backlogs {
		b.Logf("p99 with %d waiting, in ms: %.1f", n, p99[i])
		if n > 0 {
			report(fmt.Sprintf("p99 of acceptance with %d waiting ÷ with none", n),
				fmt.Sprintf("%.2f (%.2f ms ÷ %.2f ms)", median(p99[i])/median(p99[0]), median(p99[i]), median(p99[0])), "≤ 1.2")
		}
	}
	for i, p := range nodes {
		p.Kill()
		start := time.Now()
		p.Spawn()
		p.WaitUntilReady(time.Minute)
		target := ""
		if backlogs[i] == 1_000_000 {
			target = "≤ 2 s"
		}
		report(fmt.Sprintf("ready after kill -9 with %d waiting", backlogs[i]), fmt.Sprintf("%.2f s", time.Since(start).Seconds()), target)
		p.Kill()
	}
}

// BenchmarkDrain measures the drain alone against plain COPY of the same rows,
// and the memory of a long one.
func BenchmarkDrain(b *testing.B) {
	const rows = 500_000
	dir := filepath.Join(b.TempDir(), "data")
	fill(b, dir, rows)
	var drain, copied []float64
	for range rounds {
		pg := sinktest.StartPostgres(b, sinktest.WithFsync())
		fresh := filepath.Join(b.TempDir(), "data")
		if out, err := exec.Command("cp", "-r", "--sparse=always", dir, fresh).CombinedOutput(); err != nil {
			b.Fatalf("%v: %s", err, out)
		}
		p := appliancetest.StartProcess(b, fresh, "FOREBAY_DATABASE_URL="+pg.URL())
		start := firstRow(b, pg)
		awaitStored(b, p)
		drain = append(drain, rows/time.Since(start).Seconds())
		p.Signal(syscall.SIGTERM)
		p.Wait()
		copied = append(copied, copyRows(b, pg))
	}
	report("the drain alone ÷ COPY of the same rows", fmt.Sprintf("%.2f (%.0f/s ÷ %.0f/s)", median(drain)/median(copied), median(drain), median(copied)), "≥ 0.6")
	b.ReportMetric(median(drain)/median(copied), "ratio")
}

// firstRow waits until rows arrive and says when that was.
func firstRow(b *testing.B, pg *sinktest.Postgres) time.Time {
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

// copyRows reads the rows that the drain wrote, empties the table, and measures
// COPY of them into it.
func copyRows(b *testing.B, pg *sinktest.Postgres) float64 {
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

// BenchmarkDrainMemory measures the memory of draining five million messages.
func BenchmarkDrainMemory(b *testing.B) {
	const backlog = 5_000_000
	pg := sinktest.StartPostgres(b, sinktest.WithFsync())
	dir := filepath.Join(b.TempDir(), "data")
	fill(b, dir, backlog)
	p := appliancetest.StartProcess(b, dir, "FOREBAY_DATABASE_URL="+pg.URL())
	stop := make(chan struct{})
	var anonymous, resident int64
	var watch sync.WaitGroup
	watch.Go(func() {
		for {
			select {
			case <-stop:
				return
			case <-time.After(50 * time.Millisecond):
				m := p.Memory()
				anonymous, resident = max(anonymous, m.Anonymous), max(resident, m.Resident)
			}
		}
	})
	start := time.Now()
	awaitStored(b, p)
	took := time.Since(start)
	close(stop)
	watch.Wait()
	report(fmt.Sprintf("memory while %d drain", backlog), fmt.Sprintf("%d MiB of its own; %d MiB with cached pages of its files (%.0f rows/s)", anonymous>>20, resident>>20, backlog/took.Seconds()), "< 300 MiB")
}
