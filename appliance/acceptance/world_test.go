// Package acceptance tests what users and operators see of whole appliances, in this process
// and in others of their own, with real databases, disks, networks and services. Each file is
// named after a behaviour.
package acceptance

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"forebay/appliance/appliancetest"
	"forebay/appliance/recovery"
	"forebay/appliance/testenv"
	"forebay/appliance/testenv/sim"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// world is a store that appliances of a test use, and how to read it from
// outside.
type world struct {
	pg *sinktest.Postgres // nil means the embedded store
}

// worlds runs a test with either store.
func worlds(t *testing.T, test func(t *testing.T, w world)) {
	t.Run("store=embedded", func(t *testing.T) {
		t.Parallel()
		test(t, world{})
	})
	t.Run("store=postgres", func(t *testing.T) {
		t.Parallel()
		test(t, world{sinktest.StartPostgres(t)})
	})
}

// settings are those of a process.
func (w world) settings(more ...string) []string {
	if w.pg != nil {
		more = append(more, "FOREBAY_DATABASE_URL="+w.pg.URL(), "FOREBAY_DATABASE_MIN_POOL_SIZE=1", "FOREBAY_DATABASE_MAX_POOL_SIZE=8")
	}
	return more
}

// rows reads the store; the appliance that used dir is stopped.
func (w world) rows(t *testing.T, dir string) []appliancetest.Row {
	t.Helper()
	if w.pg == nil {
		return appliancetest.EmbeddedRows(t, dir)
	}
	return appliancetest.PostgresRows(t, w.pg.URL())
}

// commandAudit is appliancetest.CheckNoneMissing through `forebay audit`.
func commandAudit(t *testing.T, p *appliancetest.Process) {
	t.Helper()
	out, err := p.Command("verify", "--output", "json").CombinedOutput()
	var a recovery.Verification
	if err == nil {
		err = json.Unmarshal(out, &a)
	}
	if err != nil || a.Missing != 0 || a.Pending != 0 || a.Accepted != a.Stored {
		t.Fatalf("forebay verify: %v\n%s\n%s", err, out, p.LogTail())
	}
}

func must(t testing.TB, what string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}

// catchUp returns when a node has all changes of the group so far. Whoever made them has waited for
// that, but only for half a second. A node always waits for a change of its own.
func catchUp(t *testing.T, n *appliancetest.Node) {
	t.Helper()
	_, err := n.Admin.ForceBreaker(t.Context(), "email", "auto")
	must(t, "catch up", err)
}

func TestMain(m *testing.M) {
	// Each check needs an appliance: rapid's hundred would take minutes.
	// And most tests wait for most of their time, for alerts, elections and timeouts:
	// more run at once than there are processors.
	for name, value := range map[string]string{"rapid.checks": strconv.Itoa(testenv.Rounds(2, 20)), "test.parallel": "10"} {
		if err := flag.Set(name, value); err != nil { // the command line, parsed later, wins
			panic(err)
		}
	}
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		appliancetest.RemoveBinary()
		os.Exit(code)
	}),
		// Badger leaves these two behind where it refuses a damaged directory. The program ends then.
		goleak.IgnoreAnyFunction("github.com/dgraph-io/badger/v4.(*DB).monitorCache"),
		goleak.IgnoreAnyFunction("github.com/dgraph-io/ristretto/v2/z.(*AllocatorPool).freeupAllocators"))
}

// simulate runs a test on virtual time, in parallel with other tests.
func simulate(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	t.Parallel()
	sim.Run(t, test)
}

// stores runs a test on virtual time, once with each store.
func stores(t *testing.T, test func(t *testing.T, options ...appliancetest.Option)) {
	t.Run("store=embedded", func(t *testing.T) {
		simulate(t, func(t *testing.T) { test(t) })
	})
	t.Run("store=postgres", func(t *testing.T) {
		simulate(t, func(t *testing.T) {
			test(t, appliancetest.WithPostgres(sinktest.StartPostgres(t).URL()))
		})
	})
}

func TestMessageReachesTheStore(t *testing.T) {
	t.Parallel()
	stores(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, options...)
		status, a := n.Submit(`{"channel":"archive","body":"hello","client_ref":"r1"}`)
		if status != 202 || a.Status != "accepted" {
			t.Fatalf("%d %+v", status, a)
		}
		if status, v := n.Get("/v1/messages/" + a.ID); status != 200 || v.ID != a.ID {
			t.Fatalf("%d %+v", status, v)
		}
		appliancetest.Eventually(t, time.Minute, "the message is stored", func() bool {
			_, v := n.Get("/v1/messages/" + a.ID)
			return v.Status == "stored"
		})
		status, waited := n.Submit(`{"channel":"archive","body":"hello again"}`, "Prefer", "wait=10")
		if status != 201 || waited.Status != "stored" {
			t.Fatalf("Prefer: wait: %d %+v", status, waited)
		}
		n = n.Restart()
		for _, id := range []string{a.ID, waited.ID} {
			// Ready comes before the database is: until then the answer is 503.
			appliancetest.Eventually(t, time.Minute, id+" is found after a restart", func() bool {
				status, v := n.Get("/v1/messages/" + id)
				return status == 200 && v.Status == "stored"
			})
		}
		audit, err := n.Admin.Verify(context.Background(), time.Time{})
		if err != nil || audit.Accepted != 2 || audit.Missing != 0 || audit.Stored != 2 {
			t.Fatalf("%+v %v", audit, err)
		}
	})
}

// makeSubmissions makes messages of these sizes, all of one lane, or of any.
func makeSubmissions(prefix string, seed uint64, sizes []int, lane int) []appliancetest.Submission {
	r := rand.New(rand.NewPCG(seed, 1))
	out := make([]appliancetest.Submission, len(sizes))
	for i, size := range sizes {
		p := message.Priority(lane)
		if lane >= message.NumPriorities {
			p = message.Priority(r.IntN(message.NumPriorities))
		}
		out[i] = appliancetest.Submission{ClientRef: fmt.Sprint(prefix, i), Priority: p, Body: appliancetest.RandomText(r, size)}
	}
	return out
}

// sendAll sends all of them, so many at a time, and returns when the last answer
// is there. The answers are in the order of the submissions.
func sendAll(ledger *appliancetest.Ledger, t appliancetest.Target, submissions []appliancetest.Submission, connections int) []appliancetest.SubmitResult {
	answers := make([]appliancetest.SubmitResult, len(submissions))
	next := make(chan int)
	var senders sync.WaitGroup
	for range connections {
		senders.Go(func() {
			for i := range next {
				answers[i] = ledger.Submit(t, submissions[i])
			}
		})
	}
	for i := range submissions {
		next <- i
	}
	close(next)
	senders.Wait()
	return answers
}
