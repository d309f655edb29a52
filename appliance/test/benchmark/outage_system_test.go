//go:build system

package benchmark

import (
	"context"
	"net/http"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"forebay/appliance/internal/loadtest"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/wal/message"
)

// outageScenario is one way for the database to go down and come back.
type outageScenario struct {
	name        string
	stop, start func(*pgtest.Postgres)
}

var outages = []outageScenario{
	{"hangs", func(pg *pgtest.Postgres) { pg.Pause() }, (*pgtest.Postgres).Resume},
	{"is shut down", func(pg *pgtest.Postgres) { pg.Stop(pgtest.StopFast) }, (*pgtest.Postgres).Start},
}

// outageLoadResult is the result of a load test that runs while the database is down.
type outageLoadResult struct {
	bulkResult, criticalResult loadtest.Result
	peakMemoryBytes            int64 // peak anonymous memory of the process, in bytes
	backlogMessages            uint64
}

// runUnderLoad stops the database and then sends two loads at once, on separate connections. The
// bulk load has messages of every priority except critical. The other load has critical messages at
// a steady rate. runUnderLoad then restarts the database and checks that every accepted message is
// stored.
func (o outageScenario) runUnderLoad(
	tb testing.TB, p *appliancetest.Process, pg *pgtest.Postgres, bulkLoad loadtest.Config,
) (s outageLoadResult) {
	tb.Helper()
	c := p.Admin()
	defer c.Close()
	var verificationBefore recovery.VerificationResult
	appliancetest.Eventually(tb, time.Minute, "the store is up", func() (up bool) {
		var err error
		verificationBefore, err = c.Verify(context.Background(), time.Time{})
		return err == nil
	})
	o.stop(pg)
	memory := p.WatchMemory()
	bulkLoad.URL, bulkLoad.APIKeys, bulkLoad.Timeout = p.URL, []string{p.APIKey}, time.Minute
	bulkLoad.Priorities = []message.Priority{
		message.High, message.Normal, message.Normal, message.Low, message.Normal, message.High, message.Normal,
		message.Normal, message.Low,
	}
	// The node closes a connection that has been idle for 10 s. Use few enough connections that
	// each one sends a request at least every 5 s.
	const maxConnIdleTime = 5 * time.Second
	criticalLoad := loadtest.Config{URL: p.URL, APIKeys: bulkLoad.APIKeys, Timeout: time.Minute,
		Connections: 50 * int(min(bulkLoad.Duration, maxConnIdleTime)/time.Second), MessagesPerSecond: 50,
		MessageCount: uint64(50 * bulkLoad.Duration.Seconds()),
		Priorities:   []message.Priority{message.Critical}}
	var loadTestsWG sync.WaitGroup
	send := func(c loadtest.Config, resultDst *loadtest.Result) {
		loadTestsWG.Go(func() {
			var err error
			if *resultDst, err = loadtest.Run(context.Background(), c); err != nil {
				tb.Errorf("load: %v", err)
			}
		})
	}
	send(bulkLoad, &s.bulkResult)
	send(criticalLoad, &s.criticalResult)
	loadTestsWG.Wait()
	s.peakMemoryBytes = memory.StopAndGetPeak()
	status, err := c.Status(context.Background())
	if err != nil {
		tb.Fatalf("get status: %v", err)
	}
	for _, n := range status.WAL.Backlog {
		s.backlogMessages += n
	}
	o.start(pg)
	want := verificationBefore.StoredCount + verificationBefore.PendingCount + s.bulkResult.OK + s.criticalResult.OK
	appliancetest.Eventually(tb, 5*time.Minute, "all accepted messages are stored", func() bool {
		// Poll slowly, because each poll makes the node spend CPU time on a verification.
		time.Sleep(100 * time.Millisecond)
		a, err := c.Verify(context.Background(), time.Time{})
		return err == nil && a.PendingCount == 0 && a.StoredCount >= want
	})
	if a, err := c.Verify(context.Background(), time.Time{}); err != nil || a.MissingCount != 0 ||
		a.StoredCount != want {
		tb.Errorf("verify: got %+v %v, want %d stored and none missing", a, err, want)
	}
	return s
}

// criticalMessageFailures counts the critical messages that were rejected, got no response or were
// never sent.
func (s outageLoadResult) criticalMessageFailures() (n uint64) {
	for code, count := range s.criticalResult.StatusCodes {
		if code != http.StatusAccepted {
			n += count
		}
	}
	for _, count := range s.criticalResult.Errors {
		n += count
	}
	return n + s.criticalResult.UnsentCount
}

// TestOverloadDuringOutageNeverShedsCriticalMessages overloads a node while its database hangs or
// is shut down. No critical message may be rejected, the process must stay within its memory limit,
// and every accepted message must be stored in the end.
func TestOverloadDuringOutageNeverShedsCriticalMessages(t *testing.T) {
	t.Parallel()
	for _, o := range outages {
		t.Run("database="+o.name, func(t *testing.T) {
			t.Parallel()
			const limit = 256 << 20
			pg := pgtest.StartPostgres(t)
			p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "FOREBAY_DATABASE_URL="+pg.URL(),
				"FOREBAY_MEMORY_LIMIT=256MiB", "FOREBAY_BUFFER_CAPACITY=500")
			s := o.runUnderLoad(t, p, pg,
				loadtest.Config{Connections: 256, Duration: time.Second, BodySizes: []int{4096}})
			t.Logf("bulk: %d accepted, %v %v; critical: %d accepted, p99 %.0f ms; backlog %d; peak %d MiB of %d",
				s.bulkResult.OK, s.bulkResult.StatusCodes, s.bulkResult.Errors, s.criticalResult.OK,
				s.criticalResult.Latency.P99, s.backlogMessages, s.peakMemoryBytes>>20, limit>>20)
			if n := s.criticalMessageFailures(); n > 0 || s.criticalResult.OK == 0 {
				t.Errorf("%d critical messages were rejected or got no response, and %d were accepted: %v %v",
					n, s.criticalResult.OK, s.criticalResult.StatusCodes, s.criticalResult.Errors)
			}
			if s.peakMemoryBytes >= limit {
				t.Errorf("got %d bytes of anonymous memory, want less than the limit of %d", s.peakMemoryBytes, limit)
			}
			if accepted := s.bulkResult.OK + s.criticalResult.OK; uint64(s.backlogMessages) < accepted/2 {
				t.Errorf("the backlog was only %d messages at the end, so the database was not really down",
					s.backlogMessages)
			}
		})
	}
}
