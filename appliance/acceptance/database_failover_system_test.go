//go:build system

package acceptance

import (
	"path/filepath"
	"sync"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv"
	"forebay/sink/sinktest"
)

// TestDatabaseFailsOver kills the database under load, and its standby takes over. Messages are
// accepted all the time. Each arrives, over whichever channel; twice only what was in flight.
func TestDatabaseFailsOver(t *testing.T) {
	t.Parallel()
	const workers, clients, policy = 8, 6, "retry"
	s := newServices(t, testenv.Seed(t))
	primary := sinktest.StartPostgres(t)
	standby := primary.StartStandby()
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), append(s.settings(t, workers, policy), "FOREBAY_DATABASE_URL="+primary.MultiHostURL(standby))...)
	var mu sync.Mutex
	acked := map[string]string{} // id → channel
	count := func() int {
		mu.Lock()
		defer mu.Unlock()
		return len(acked)
	}
	stop := make(chan struct{})
	var load sync.WaitGroup
	for client := range clients {
		load.Go(func() {
			for i := client; ; i += clients {
				select {
				case <-stop:
					return
				case <-time.After(10 * time.Millisecond):
				}
				order := s.order(i)
				id := p.Target().TrySubmit(order)
				if id == "" {
					t.Errorf("message %d was not accepted", i)
					return
				}
				mu.Lock()
				acked[id] = order["channel"].(string)
				mu.Unlock()
			}
		})
	}
	store := func(up bool) func() bool {
		return func() bool {
			status, err := p.Admin().Status(t.Context())
			return err == nil && status.Store.Up == up
		}
	}
	more := func(during string) {
		t.Helper()
		before := count()
		appliancetest.Eventually(t, time.Minute, "messages are accepted "+during, func() bool { return count() > before+200 })
	}
	more("before")
	primary.Kill()
	appliancetest.Eventually(t, time.Minute, "the appliance notices", store(false))
	more("while there is only a standby")
	standby.Promote()
	appliancetest.Eventually(t, time.Minute, "the appliance finds the new server", store(true))
	more("afterwards")
	close(stop)
	load.Wait()
	s.await(t, p, acked, policy, workers)
	audit, err := p.Admin().Verify(t.Context(), time.Time{})
	must(t, "audit", err)
	if audit.Missing+audit.RecoverableFromWAL != 0 || audit.Accepted < uint64(len(acked)) {
		t.Errorf("audit: %+v", audit)
	}
}
