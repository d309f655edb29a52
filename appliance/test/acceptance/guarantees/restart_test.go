package guarantees

import (
	"fmt"
	"maps"
	"syscall"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
)

// stopGracefully sends SIGTERM to the process. The test fails unless the process exits with status
// 0.
func stopGracefully(t *testing.T, p *appliancetest.Process) {
	t.Helper()
	p.Signal(syscall.SIGTERM)
	if err := p.Wait(); err != nil {
		t.Fatalf("forebay did not stop gracefully: %v\n%s", err, p.LogTail())
	}
}

// A proxy keeps more connections open than a quiet node needs, and may use one at any moment of a
// shutdown. It moves to another node if the connection is closed, but passes a 503 on to its client.
func TestIdleConnectionIsServedOrClosedDuringShutdown(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		before, during := appliancetest.NewSubmissionLedger(), appliancetest.NewSubmissionLedger()
		connections := make([]appliancetest.APITarget, 50)
		for i := range connections {
			connections[i] = appliancetest.APITarget{URL: n.URL, APIKey: n.APIKey, Client: sim.Client(t)}
			before.Submit(connections[i], appliancetest.Submission{ClientRef: fmt.Sprint(i), Body: "x"})
		}
		must(t, "open the connections", acceptance.CheckOutcomes(before, "202"))

		n.RequestShutdown()
		start := time.Now()
		for i, connection := range connections {
			time.Sleep(time.Until(start.Add(time.Duration(i+1) * 30 * time.Millisecond)))
			during.Submit(connection, appliancetest.Submission{ClientRef: fmt.Sprint(i), Body: "x"})
		}
		// With the default shutdown timeout, open connections have one second for a last request.
		want := map[string]int{"202": 33, "no response": 17}
		if got := during.OutcomeCounts(); !maps.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
	})
}

// A node may be stopped gracefully at any moment and under any load. Each request then gets either
// a complete response or a closed connection, and every acknowledged message exists after the next
// start.
func TestProperty08_GracefulStopAtAnyMoment(t *testing.T) {
	t.Parallel()
	acceptance.SimulateWithEachStoreFixture(t,
		func(t *testing.T, w acceptance.StoreFixture, options ...appliancetest.Option) {
			round := 0
			n := appliancetest.Start(t, options...)
			ledger := appliancetest.NewSubmissionLedger()
			testenv.CheckProperty(sim.TB(t), func(rt *rapid.T) {
				round++
				connections := rapid.IntRange(1, 40).Draw(rt, "connections")
				// The node must be stopped while requests are in flight. Requests take no virtual time,
				// so they are in flight only at the instants when the clients send them. Those instants
				// are the multiples of LoadSubmissionInterval.
				delay := acceptance.LoadSubmissionInterval * time.Duration(rapid.IntRange(1, 6).Draw(rt,
					"pauses before the stop"))
				var stopErr error
				acceptance.RunLoadDuring(ledger, n.Target(), connections, fmt.Sprintf("s%d-", round),
					uint64(round), func() {
						time.Sleep(delay)
						stopErr = n.Stop()
					})
				if stopErr != nil {
					rt.Fatalf("stop: %v", stopErr)
				}
				n = n.Restart()
				if err := acceptance.CheckOutcomes(ledger, "202", "503 draining", "no response"); err != nil {
					rt.Fatal(err)
				}
				if err := ledger.CheckMessageLookups(n.Target(), ledger.AckedRefsByID(), ""); err != nil {
					rt.Fatal(err)
				}
				ledger.RetryUnknownOutcomes(n.Target())
			})
			appliancetest.WaitUntilDrained(t, n.Admin)
			appliancetest.CheckNoMessagesMissing(t, n.Admin)
			must(t, "stop", n.Stop())
			must(t, "compare the store with the submitted messages", ledger.CheckRows(w.ReadRows(t, n.DataDir())))
			t.Log(ledger.Summary())
		})
}
