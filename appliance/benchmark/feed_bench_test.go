//go:build bench

package benchmark

import (
	"bufio"
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/loadtest"
)

// BenchmarkFeed measures the CPU time that a node spends serving the status page's live feed to
// twenty viewers. The result is a percentage of the machine's total CPU capacity. Accepting
// messages is CPU-bound, so this percentage is also the share of message throughput that the
// viewers cost. Measuring the throughput directly would be too noisy.
func BenchmarkFeed(b *testing.B) {
	const viewerCount, measureDuration = 20, 15 * time.Second
	p := appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"), appliancetest.UnreachableDatabaseSetting)
	// Submit some messages first, so that the status page's live feed has data to show.
	runLoad(b, loadtest.Config{URL: p.URL, APIKeys: []string{p.APIKey}, Connections: 64, MessagesPerSecond: 500, Duration: 5 * time.Second})
	measureCPUShare := func() float64 {
		cpuTimeBefore := procStatCPUTime(b, p.PID())
		runLoad(b, loadtest.Config{URL: p.URL, APIKeys: []string{p.APIKey}, Connections: 4, MessagesPerSecond: 50, Duration: measureDuration})
		return (procStatCPUTime(b, p.PID()) - cpuTimeBefore).Seconds() / measureDuration.Seconds() / float64(runtime.NumCPU())
	}
	cpuWithoutViewers := measureCPUShare()
	ctx, cancel := context.WithCancel(context.Background())
	var viewersWG sync.WaitGroup
	var events atomic.Int64
	for range viewerCount {
		viewersWG.Go(func() {
			r, _ := http.NewRequestWithContext(ctx, http.MethodGet, p.OpsURL+"/events", nil)
			resp, err := http.DefaultClient.Do(r)
			if err != nil {
				b.Error(err)
				return
			}
			defer resp.Body.Close()
			for lines := bufio.NewScanner(resp.Body); lines.Scan(); {
				if strings.HasPrefix(lines.Text(), "data:") {
					events.Add(1)
				}
			}
		})
	}
	costWithViewers := measureCPUShare()
	cancel()
	viewersWG.Wait()
	http.DefaultClient.CloseIdleConnections()
	if n := events.Load(); n < viewerCount*int64(measureDuration/time.Second)/2 {
		b.Errorf("%d viewers saw %d events in %v", viewerCount, n, measureDuration)
	}
	addResultRow(fmt.Sprintf("CPU use of the live feed with %d viewers", viewerCount), fmt.Sprintf("%.2f %% (%.2f %% ‒ %.2f %%, %d events)", 100*(costWithViewers-cpuWithoutViewers), 100*costWithViewers, 100*cpuWithoutViewers, events.Load()), "< 1 %")
	b.ReportMetric(100*(costWithViewers-cpuWithoutViewers), "%CPU")
}

// procStatCPUTime returns the CPU time used by the process pid: utime plus stime from proc(5),
// which counts hundredths of a second.
func procStatCPUTime(b *testing.B, pid int) time.Duration {
	b.Helper()
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		b.Fatal(err)
	}
	fields := strings.Fields(string(text[strings.LastIndexByte(string(text), ')')+1:]))
	var userTicks, systemTicks int64
	if _, err := fmt.Sscan(fields[11]+" "+fields[12], &userTicks, &systemTicks); err != nil {
		b.Fatal(err)
	}
	return time.Duration(userTicks+systemTicks) * 10 * time.Millisecond
}
