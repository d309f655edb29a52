//go:build bench

package benchmark

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
)

// resourceColumns names the resources, in the order in which they are printed. A server's CPU time
// is divided by the messages that all nodes have accepted, so the servers' figures add up.
var resourceColumns = []string{"heap MB", "goroutines", "descriptors", "series",
	"WAL MB", "Raft MB", "store MB", "CPU µs/msg"}

const (
	// maxSampleInterval is short enough to catch a directory near its peak before a compaction.
	maxSampleInterval = 10 * time.Second
	minSampleCount    = 9
	maxPrintedSamples = 30
)

// resourceHistory samples the resources that the servers of BenchmarkEndurance use.
//
// Most resources rise and fall with compactions, snapshots and retention, so neither two single
// samples nor a fitted slope show whether they level off. The history instead compares the last
// third of the samples with the middle third. The first third is the warm-up. Growth at a constant
// rate from zero gives a ratio of 1.5 for the peaks, and of 2 for the troughs. A leak on the heap
// shows first in the troughs, because the peaks are mostly the buffers of compactions.
type resourceHistory struct {
	b        *testing.B
	servers  []*sampledServer
	start    time.Time
	interval time.Duration // at which the caller must call addSample

	sampleCount, finalSampleCount int
	lastAccepted                  int64
}

// sampledServer is a node or PostgreSQL.
type sampledServer struct {
	name        string
	read        func() (valueByColumn map[string]float64, cpuTime time.Duration)
	lastCPUTime time.Duration
	samples     map[string][]float64 // by column
}

// newResourceHistory prints the header of the table of samples. pg may be nil.
func newResourceHistory(
	b *testing.B, nodes []*appliancetest.Process, pg *pgtest.Postgres, duration time.Duration,
) *resourceHistory {
	h := &resourceHistory{b: b, start: time.Now(),
		interval: min(maxSampleInterval, duration/minSampleCount)}
	h.finalSampleCount = int(duration / h.interval)
	for i, p := range nodes {
		h.addServer(fmt.Sprint("node ", i+1), func() (map[string]float64, time.Duration) {
			values := readNodeResources(b, p)
			if pg == nil {
				values["store MB"] = measureDirectoryMB(b, filepath.Join(p.DataDir, "store"))
			}
			return values, processCPUTime(b, p.PID())
		})
	}
	if pg != nil {
		h.addServer("database", func() (map[string]float64, time.Duration) {
			return map[string]float64{"store MB": measureDatabaseMB(b, pg)}, pg.CPUTime()
		})
	}
	fmt.Printf("\n%s\n", b.Name())
	printSampleRow("time", "accepted", "server", resourceColumns)
	return h
}

func (h *resourceHistory) addServer(name string, read func() (map[string]float64, time.Duration)) {
	_, cpuTime := read()
	h.servers = append(h.servers, &sampledServer{name, read, cpuTime, map[string][]float64{}})
}

func (h *resourceHistory) isComplete() bool { return h.sampleCount >= h.finalSampleCount }

// addSample samples every server, and prints some of the samples. accepted is the number of
// messages that the nodes have accepted so far.
func (h *resourceHistory) addSample(accepted int64) {
	h.sampleCount++
	messageCount := max(accepted-h.lastAccepted, 1)
	h.lastAccepted = accepted
	elapsed := time.Since(h.start).Round(time.Second)
	printEvery := (h.finalSampleCount + maxPrintedSamples - 1) / maxPrintedSamples
	for _, s := range h.servers {
		values, cpuTime := s.read()
		values["CPU µs/msg"] = float64((cpuTime - s.lastCPUTime).Microseconds() / messageCount)
		s.lastCPUTime = cpuTime
		cells := make([]string, len(resourceColumns))
		for i, column := range resourceColumns {
			if value, ok := values[column]; ok {
				s.samples[column] = append(s.samples[column], value)
				cells[i] = formatResource(column, value)
			}
		}
		if h.sampleCount%printEvery == 0 {
			printSampleRow(elapsed.String(), fmt.Sprint(accepted), s.name, cells)
		}
	}
}

func printSampleRow(elapsed, accepted, server string, cells []string) {
	fmt.Printf("%7s %9s  %-8s", elapsed, accepted, server)
	for _, cell := range cells {
		fmt.Printf(" %11s", cell)
	}
	fmt.Println()
}

func formatResource(column string, value float64) string {
	if strings.HasSuffix(column, "MB") {
		return fmt.Sprintf("%.1f", value)
	}
	return fmt.Sprintf("%.0f", value)
}

// addResultRows adds the trend of each resource to the summary table.
func (h *resourceHistory) addResultRows(prefix string) {
	for _, s := range h.servers {
		for _, column := range resourceColumns {
			samples := s.samples[column]
			if len(samples) == 0 {
				continue
			}
			n, third := len(samples), len(samples)/3
			compare := func(summarize func([]float64) float64) string {
				last, middle := summarize(samples[n-third:]), summarize(samples[n-2*third:n-third])
				return fmt.Sprintf("%.2f (%s ÷ %s)",
					last/middle, formatResource(column, last), formatResource(column, middle))
			}
			addResultRow(fmt.Sprintf("%s, %s: %s, last ÷ middle third", prefix, s.name, column),
				fmt.Sprintf("peak %s, mean %s, trough %s",
					compare(slices.Max), compare(mean), compare(slices.Min)), "about 1")
		}
	}
}

func mean(values []float64) float64 {
	var sum float64
	for _, v := range values {
		sum += v
	}
	return sum / float64(len(values))
}

// readNodeResources returns values by column. The heap is what was live at the node's last garbage
// collection, because forcing one would add to the CPU time.
func readNodeResources(b *testing.B, p *appliancetest.Process) map[string]float64 {
	valueBySeries := map[string]string{}
	for line := range strings.Lines(p.AsNode().ScrapeMetrics()) {
		if i := strings.LastIndexByte(line, ' '); i > 0 && line[0] != '#' {
			valueBySeries[line[:i]] = strings.TrimSpace(line[i:])
		}
	}
	metric := func(series string) float64 {
		value, err := strconv.ParseFloat(valueBySeries[series], 64)
		must(b, "read the metric "+series, err)
		return value
	}
	return map[string]float64{
		"heap MB":     metric("go_gc_heap_live_bytes") / 1e6,
		"goroutines":  metric("go_goroutines"),
		"descriptors": metric("process_open_fds"),
		"series":      float64(len(valueBySeries)),
		"WAL MB":      measureDirectoryMB(b, filepath.Join(p.DataDir, "wal")),
		"Raft MB":     measureDirectoryMB(b, filepath.Join(p.DataDir, "raft")),
	}
}

// measureDirectoryMB counts allocated blocks, because Badger's files are sparse.
func measureDirectoryMB(b *testing.B, dir string) float64 {
	var bytes int64
	mustSucceed(b, filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil {
			bytes += info.Sys().(*syscall.Stat_t).Blocks * 512
		} else if path != dir && errors.Is(err, fs.ErrNotExist) { // the node has just deleted it
			return nil
		}
		return err
	}))
	return float64(bytes) / 1e6
}

// measureDatabaseMB returns the size of the tables and indexes, without PostgreSQL's own WAL.
func measureDatabaseMB(b *testing.B, pg *pgtest.Postgres) float64 {
	conn, err := pgtest.Connect(b.Context(), b, pg.AdminURL())
	mustSucceed(b, err)
	defer conn.Close(b.Context())
	var bytes int64
	const query = "SELECT pg_database_size(current_database())"
	mustSucceed(b, conn.QueryRow(b.Context(), query).Scan(&bytes))
	return float64(bytes) / 1e6
}
