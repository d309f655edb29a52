package acceptance

import (
	"context"
	"fmt"
	"syscall"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv/sim"
)

// stopGracefully stops a process with SIGTERM, which must succeed.
func stopGracefully(t *testing.T, p *appliancetest.Process) {
	t.Helper()
	p.Signal(syscall.SIGTERM)
	if err := p.Wait(); err != nil {
		t.Fatalf("forebay did not stop gracefully: %v\n%s", err, p.LogTail())
	}
}

// checkOutcomes fails for answers that the moment does not explain.
func checkOutcomes(ledger *appliancetest.Ledger, allowed ...string) error {
	for got, n := range ledger.Outcomes() {
		known := false
		for _, a := range allowed {
			known = known || a == got
		}
		if !known {
			return fmt.Errorf("%d answers were %q, want only %q", n, got, allowed)
		}
	}
	return nil
}

// loadPause is the time between two messages of a connection. Without it, a load would stop a
// virtual clock, and on real time it would take the processors from other tests.
const loadPause = 40 * time.Millisecond

// loadWhile sends messages while during runs, and returns when the last answer
// is there.
func loadWhile(ledger *appliancetest.Ledger, target appliancetest.Target, connections int, prefix string, seed uint64, during func()) {
	ctx, cancel := context.WithCancel(context.Background())
	loaded := make(chan struct{})
	go func() {
		defer close(loaded)
		ledger.RunLoad(ctx, target, connections, loadPause, seed, appliancetest.MixedSubmissions(prefix, 2000))
	}()
	during()
	cancel()
	<-loaded
}

// TestProperty08_GracefulStopAtAnyMoment: a stop at any moment under any load
// gives each request either a whole answer or a closed connection, and each
// acknowledged message is there after the next start.
func TestProperty08_GracefulStopAtAnyMoment(t *testing.T) {
	t.Parallel()
	simulateWorlds(t, func(t *testing.T, w world, options ...appliancetest.Option) {
		round := 0
		n := appliancetest.Start(t, options...)
		ledger := appliancetest.NewLedger()
		rapid.Check(sim.TB(t), func(rt *rapid.T) {
			round++
			connections := rapid.IntRange(1, 40).Draw(rt, "connections")
			// Requests take no virtual time, so the stop only meets some in flight if it comes
			// at an instant when the connections send.
			after := loadPause * time.Duration(rapid.IntRange(1, 6).Draw(rt, "pauses before the stop"))
			var stopped error
			loadWhile(ledger, n.Target(), connections, fmt.Sprintf("s%d-", round), uint64(round), func() {
				time.Sleep(after)
				stopped = n.Stop()
			})
			if stopped != nil {
				rt.Fatalf("stop: %v", stopped)
			}
			n = n.Restart()
			if err := checkOutcomes(ledger, "202", "503 draining", "no answer"); err != nil {
				rt.Fatal(err)
			}
			if err := ledger.CheckLookups(n.Target(), ledger.Acked(), ""); err != nil {
				rt.Fatal(err)
			}
			ledger.RetryUnresolved(n.Target())
		})
		appliancetest.WaitUntilDrained(t, n.Admin)
		appliancetest.CheckNoneMissing(t, n.Admin)
		must(t, "stop", n.Stop())
		must(t, "compare the store with what was sent", ledger.Compare(w.rows(t, n.DataDir())))
		t.Log(ledger.Summary())
	})
}
