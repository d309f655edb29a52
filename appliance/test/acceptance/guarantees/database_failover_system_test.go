//go:build system

package guarantees

import (
	"path/filepath"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
)

// TestDatabaseFailsOver kills the PostgreSQL primary under load and promotes the standby. Forebay
// must keep accepting messages throughout, and must deliver every message on every channel. A
// delivery attempt may be repeated only if it was in flight during the failover.
func TestDatabaseFailsOver(t *testing.T) {
	t.Parallel()
	const maxDuplicates, clientCount, unknownOutcomePolicy = 8, 6, "retry"
	s := newFakeChannelServers(t, testenv.Seed(t))
	primary := pgtest.StartPostgres(t)
	standby := primary.StartStandby()
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"),
		append(s.envVars(t, unknownOutcomePolicy), "FOREBAY_DATABASE_URL="+primary.MultiHostURL(standby))...)
	var mu sync.Mutex
	channelByAckedID := map[string]string{} // the channel of each acknowledged message, by message ID
	count := func() int {
		mu.Lock()
		defer mu.Unlock()
		return len(channelByAckedID)
	}
	stop := make(chan struct{})
	var load sync.WaitGroup
	for client := range clientCount {
		load.Go(func() {
			for i := client; ; i += clientCount {
				select {
				case <-stop:
					return
				case <-time.After(10 * time.Millisecond):
				}
				fields := s.nthMessage(i)
				id := p.Target().TrySubmit(fields)
				if id == "" {
					t.Errorf("message %d was not accepted", i)
					return
				}
				mu.Lock()
				channelByAckedID[id] = fields["channel"].(string)
				mu.Unlock()
			}
		})
	}
	storeHealthIs := func(up bool) func() bool {
		return func() bool {
			status, err := p.Admin().Status(t.Context())
			return err == nil && status.Store.Up == up
		}
	}
	waitForMoreMessages := func(phase string) {
		t.Helper()
		countBefore := count()
		appliancetest.Eventually(t, time.Minute, "messages are accepted "+phase, func() bool {
			return count() > countBefore+200
		})
	}
	waitForMoreMessages("before the failover")
	primary.Kill()
	appliancetest.Eventually(t, time.Minute, "the node reports the store as down", storeHealthIs(false))
	waitForMoreMessages("while there is only a standby")
	standby.Promote()
	appliancetest.Eventually(t, time.Minute, "the node connects to the new primary", storeHealthIs(true))
	waitForMoreMessages("after the failover")
	close(stop)
	load.Wait()
	s.awaitOutcomesAndCheckDuplicates(t, p, channelByAckedID, unknownOutcomePolicy, maxDuplicates)
	verification, err := p.Admin().Verify(t.Context(), time.Time{})
	must(t, "verify", err)
	if verification.MissingCount+verification.RecoverableFromWAL != 0 ||
		verification.AcceptedCount < uint64(len(channelByAckedID)) {
		t.Errorf("verify: %+v", verification)
	}
}
