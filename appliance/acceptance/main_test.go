// Package acceptance tests complete nodes as users and operators see them. The nodes run in-process
// or as separate processes, with real databases, disks, networks and services. Each file is named
// after the behavior that it tests.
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
	"forebay/appliance/testenv/pgtest"
	"forebay/appliance/testenv/sim"
	"forebay/wal/message"
)

// storeFixture is the store that a test's nodes use. It lets the test read the stored messages
// directly.
type storeFixture struct {
	pg *pgtest.Postgres // nil if the test uses the embedded store
}

// forEachStore runs a test in real time, once with the embedded store and once with PostgreSQL.
func forEachStore(t *testing.T, test func(t *testing.T, w storeFixture)) {
	t.Run("store=embedded", func(t *testing.T) {
		t.Parallel()
		test(t, storeFixture{})
	})
	t.Run("store=postgres", func(t *testing.T) {
		t.Parallel()
		test(t, storeFixture{pgtest.StartPostgres(t)})
	})
}

// processEnv returns env plus the environment variables that make a forebay process use the
// fixture's store.
func (w storeFixture) processEnv(env ...string) []string {
	if w.pg != nil {
		env = append(env, "FOREBAY_DATABASE_URL="+w.pg.URL(), "FOREBAY_DATABASE_MIN_POOL_SIZE=1", "FOREBAY_DATABASE_MAX_POOL_SIZE=8")
	}
	return env
}

// readRows returns all stored messages. With the embedded store, the node that uses dir must be
// stopped.
func (w storeFixture) readRows(t *testing.T, dir string) []appliancetest.Row {
	t.Helper()
	if w.pg == nil {
		return appliancetest.ReadEmbeddedStoreRows(t, dir)
	}
	return appliancetest.PostgresRows(t, w.pg.URL())
}

// runVerifyCommand is like appliancetest.CheckNoMessagesMissing, but runs `forebay verify`.
func runVerifyCommand(t *testing.T, p *appliancetest.Process) {
	t.Helper()
	out, err := p.Command("verify", "--output", "json").CombinedOutput()
	var result recovery.VerificationResult
	if err == nil {
		err = json.Unmarshal(out, &result)
	}
	if err != nil || result.MissingCount != 0 || result.PendingCount != 0 || result.AcceptedCount != result.StoredCount {
		t.Fatalf("forebay verify: %v\n%s\n%s", err, out, p.LogTail())
	}
}

func must(t testing.TB, what string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}

// awaitRaftCatchUp returns once the node n has applied all Raft commands committed so far. Without
// this helper, n may not yet have applied a change that was made on another node. That other node
// waits at most half a second for its peers to apply the change.
//
// The helper makes n submit a command that has no effect. A node always waits until it has applied
// its own command, and by then it has applied all earlier commands too.
func awaitRaftCatchUp(t *testing.T, n *appliancetest.Node) {
	t.Helper()
	_, err := n.Admin.ForceBreaker(t.Context(), "email", "auto")
	must(t, "catch up", err)
}

func TestMain(m *testing.M) {
	appliancetest.RunNoisyNeighborIfRequested()
	// Run fewer iterations of each rapid property test, because each iteration needs a running node
	// and the default of 100 would take minutes. Run more tests in parallel than there are CPUs,
	// because most tests spend their time waiting for alerts, elections and timeouts.
	for name, value := range map[string]string{
		"rapid.checks":  strconv.Itoa(testenv.IterationCount(2, 20)),
		"test.parallel": "10",
		"test.run":      os.Getenv("FOREBAYTEST_ACCEPTANCE_RUN"), // see packaging/scripts/test.sh
	} {
		// Flags given on the command line are parsed later and override this value.
		if err := flag.Set(name, value); err != nil {
			panic(err)
		}
	}
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		appliancetest.RemoveBuiltBinary()
		os.Exit(code)
	}),
		// Badger leaks these two goroutines when it fails to open a corrupt directory. In
		// production, the process exits at that point.
		goleak.IgnoreAnyFunction("github.com/dgraph-io/badger/v4.(*DB).monitorCache"),
		goleak.IgnoreAnyFunction("github.com/dgraph-io/ristretto/v2/z.(*AllocatorPool).freeupAllocators"))
}

// runOnVirtualTime runs a test on virtual time, in parallel with other tests.
func runOnVirtualTime(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	t.Parallel()
	sim.Run(t, test)
}

// simulateWithEachStore runs a test on virtual time, once with the embedded store and once with
// PostgreSQL.
func simulateWithEachStore(t *testing.T, test func(t *testing.T, options ...appliancetest.Option)) {
	t.Run("store=embedded", func(t *testing.T) {
		runOnVirtualTime(t, func(t *testing.T) { test(t, appliancetest.WithEmbeddedStore) })
	})
	t.Run("store=postgres", func(t *testing.T) {
		runOnVirtualTime(t, func(t *testing.T) {
			test(t, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
		})
	})
}

// startNodes starts a cluster of n nodes. If the options choose the embedded store, it starts a
// single node, to which all n node IDs refer.
func startNodes(t *testing.T, n int, options ...appliancetest.Option) *appliancetest.Cluster {
	t.Helper()
	cfg := appliancetest.DefaultConfig(t.TempDir())
	for _, o := range options {
		o(&cfg)
	}
	if !cfg.UsesEmbeddedStore() {
		return appliancetest.StartCluster(t, n, options...)
	}
	c := appliancetest.StartCluster(t, 1, append(options, appliancetest.WithEmbeddedStore)...)
	for id := range uint16(n) {
		c.Nodes[id+1] = c.Nodes[1]
	}
	return c
}

func TestMessageReachesTheStore(t *testing.T) {
	t.Parallel()
	simulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, options...)
		status, resp := n.Submit(`{"channel":"archive","body":"hello","client_ref":"r1"}`)
		if status != 202 || resp.Status != "accepted" {
			t.Fatalf("%d %+v", status, resp)
		}
		if status, v := n.Get("/v1/messages/" + resp.ID); status != 200 || v.ID != resp.ID {
			t.Fatalf("%d %+v", status, v)
		}
		appliancetest.Eventually(t, time.Minute, "the message is stored", func() bool {
			_, v := n.Get("/v1/messages/" + resp.ID)
			return v.Status == "stored"
		})
		status, waitResponse := n.Submit(`{"channel":"archive","body":"hello again"}`, "Prefer", "wait=10")
		if status != 201 || waitResponse.Status != "stored" {
			t.Fatalf("Prefer: wait: %d %+v", status, waitResponse)
		}
		n = n.Restart()
		for _, id := range []string{resp.ID, waitResponse.ID} {
			// The node becomes ready before its store does. Until the store is ready, lookups get
			// 503.
			appliancetest.Eventually(t, time.Minute, id+" is found after a restart", func() bool {
				status, v := n.Get("/v1/messages/" + id)
				return status == 200 && v.Status == "stored"
			})
		}
		verification, err := n.Admin.Verify(context.Background(), time.Time{})
		if err != nil || verification.AcceptedCount != 2 || verification.MissingCount != 0 || verification.StoredCount != 2 {
			t.Fatalf("%+v %v", verification, err)
		}
	})
}

// makeSubmissions returns one submission for each body size. Every submission has the given
// priority. To get random priorities instead, pass message.NumPriorities or a greater value.
func makeSubmissions(prefix string, seed uint64, sizes []int, priority int) []appliancetest.Submission {
	r := rand.New(rand.NewPCG(seed, 1))
	out := make([]appliancetest.Submission, len(sizes))
	for i, size := range sizes {
		p := message.Priority(priority)
		if priority >= message.NumPriorities {
			p = message.Priority(r.IntN(message.NumPriorities))
		}
		out[i] = appliancetest.Submission{ClientRef: fmt.Sprint(prefix, i), Priority: p, Body: appliancetest.RandomText(r, size)}
	}
	return out
}

// sendAll submits the messages over the given number of concurrent connections, and returns the
// results in the order of the submissions.
func sendAll(ledger *appliancetest.SubmissionLedger, target appliancetest.APITarget, submissions []appliancetest.Submission, connectionCount int) []appliancetest.SubmitResult {
	results := make([]appliancetest.SubmitResult, len(submissions))
	pendingIndexes := make(chan int)
	var clients sync.WaitGroup
	for range connectionCount {
		clients.Go(func() {
			for i := range pendingIndexes {
				results[i] = ledger.Submit(target, submissions[i])
			}
		})
	}
	for i := range submissions {
		pendingIndexes <- i
	}
	close(pendingIndexes)
	clients.Wait()
	return results
}
