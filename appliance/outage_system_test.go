//go:build system

package appliance_test

import (
	"context"
	"net/http"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/loadtest"
	"forebay/appliance/recovery"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// outage is a way in which a database stops and comes back.
type outage struct {
	name        string
	stop, start func(*sinktest.Postgres)
}

var outages = []outage{
	{"hangs", func(pg *sinktest.Postgres) { pg.Pause() }, (*sinktest.Postgres).Resume},
	{"is shut down", func(pg *sinktest.Postgres) { pg.Stop(sinktest.StopFast) }, (*sinktest.Postgres).Start},
}

// shedding is what came of a load during an outage.
type shedding struct {
	bulk, urgent loadtest.Result
	peak         int64 // of the process's own memory, bytes
	backlog      uint64
}

// during stops the database, sends the bulk of a load, of all priorities but
// critical, beside critical messages at a steady pace on connections of their
// own, starts the database again, and wants everything that was accepted to
// arrive there.
func (o outage) during(tb testing.TB, p *appliancetest.Process, pg *sinktest.Postgres, bulk loadtest.Config) (s shedding) {
	tb.Helper()
	c := p.Admin()
	defer c.Close()
	var before recovery.Verification
	appliancetest.Eventually(tb, time.Minute, "the store answers", func() (up bool) {
		var err error
		before, err = c.Verify(context.Background(), time.Time{})
		return err == nil
	})
	o.stop(pg)
	memory := p.WatchMemory()
	bulk.URL, bulk.APIKeys, bulk.Timeout = p.URL, []string{p.APIKey}, time.Minute
	bulk.Priorities = []message.Priority{message.High, message.Normal, message.Normal, message.Low, message.Normal, message.High, message.Normal, message.Normal, message.Low}
	const idle = 5 * time.Second // at most, of a connection: the appliance closes one without a first request after ten
	urgent := loadtest.Config{URL: p.URL, APIKeys: bulk.APIKeys, Timeout: time.Minute, Connections: 50 * int(min(bulk.Duration, idle)/time.Second), Rate: 50, Count: uint64(50 * bulk.Duration.Seconds()),
		Priorities: []message.Priority{message.Critical}}
	var running sync.WaitGroup
	send := func(c loadtest.Config, into *loadtest.Result) {
		running.Go(func() {
			var err error
			if *into, err = loadtest.Run(context.Background(), c); err != nil {
				tb.Errorf("load: %v", err)
			}
		})
	}
	send(bulk, &s.bulk)
	send(urgent, &s.urgent)
	running.Wait()
	s.peak = memory.Stop()
	status, err := c.Status(context.Background())
	if err != nil {
		tb.Fatalf("ask for the status: %v", err)
	}
	for _, n := range status.WAL.Backlog {
		s.backlog += n
	}
	o.start(pg)
	want := before.Stored + before.Pending + s.bulk.OK + s.urgent.OK
	appliancetest.Eventually(tb, 5*time.Minute, "everything that was accepted has arrived", func() bool {
		time.Sleep(100 * time.Millisecond) // asking costs the appliance something
		a, err := c.Verify(context.Background(), time.Time{})
		return err == nil && a.Pending == 0 && a.Stored >= want
	})
	if a, err := c.Verify(context.Background(), time.Time{}); err != nil || a.Missing != 0 || a.Stored != want {
		tb.Errorf("audit: %+v %v, want %d stored and none missing", a, err, want)
	}
	return s
}

// refusals of critical messages, and answers to them that never came.
func (s shedding) refusals() (n uint64) {
	for code, count := range s.urgent.StatusCodes {
		if code != http.StatusAccepted {
			n += count
		}
	}
	for _, count := range s.urgent.Errors {
		n += count
	}
	return n + s.urgent.Unsent
}

// TestSheddingInAnOutage: a database that hangs, and one that is shut down, under
// more load than the appliance can take. No critical message is refused, the
// process stays inside its memory limit, and all that was accepted arrives.
func TestSheddingInAnOutage(t *testing.T) {
	t.Parallel()
	for _, o := range outages {
		t.Run("database="+o.name, func(t *testing.T) {
			t.Parallel()
			const limit = 256 << 20
			pg := sinktest.StartPostgres(t)
			p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "FOREBAY_DATABASE_URL="+pg.URL(), "FOREBAY_MEMORY_LIMIT=256MiB", "FOREBAY_BUFFER_CAPACITY=500")
			s := o.during(t, p, pg, loadtest.Config{Connections: 256, Duration: time.Second, BodySizes: []int{4096}})
			t.Logf("bulk: %d accepted, %v %v; critical: %d accepted, p99 %.0f ms; backlog %d; peak %d MiB of %d",
				s.bulk.OK, s.bulk.StatusCodes, s.bulk.Errors, s.urgent.OK, s.urgent.Latency.P99, s.backlog, s.peak>>20, limit>>20)
			if n := s.refusals(); n > 0 || s.urgent.OK == 0 {
				t.Errorf("%d critical messages were refused or not answered, %d accepted: %v %v", n, s.urgent.OK, s.urgent.StatusCodes, s.urgent.Errors)
			}
			if s.peak >= limit {
				t.Errorf("the process used %d bytes of its own, its limit is %d", s.peak, limit)
			}
			if taken := s.bulk.OK + s.urgent.OK; uint64(s.backlog) < taken/2 {
				t.Errorf("%d messages waited at the end: the database was there", s.backlog)
			}
		})
	}
}
