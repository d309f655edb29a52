package api

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
)

// TestIdempotencyKeyCreatesOneMessage checks that requests with the same idempotency key create
// only one message. This must also hold if the requests are concurrent, or if the node restarts
// between them.
func TestIdempotencyKeyCreatesOneMessage(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, options...)
		ledger := appliancetest.NewSubmissionLedger()
		submission := appliancetest.Submission{ClientRef: "one", Body: "first", IdempotencyKey: "k-1"}
		firstResult := ledger.Submit(n.Target(), submission)
		if firstResult.StatusCode != http.StatusAccepted || firstResult.Replayed {
			t.Fatalf("first: %+v", firstResult)
		}
		conflictResult := ledger.Submit(n.Target(),
			appliancetest.Submission{ClientRef: "two", Body: "first", IdempotencyKey: "k-2"})
		if conflictResult.StatusCode != http.StatusAccepted || conflictResult.ID == firstResult.ID {
			t.Fatalf("another key: %+v", conflictResult)
		}
		checkRepeat := func(when string) {
			t.Helper()
			if a := ledger.Submit(n.Target(), submission); a.StatusCode != http.StatusAccepted ||
				a.ID != firstResult.ID || !a.Replayed {
				t.Errorf("repeat %s: got %+v, want %s replayed", when, a, firstResult.ID)
			}
			if status, a := n.Submit(
				`{"channel":"archive","priority":"critical","client_ref":"one","body":"something else"}`,
				"Idempotency-Key", submission.IdempotencyKey); status != 422 || a.Code != "idempotency_mismatch" {
				t.Errorf("different payload %s: got %d %+v, want 422 idempotency_mismatch", when, status, a)
			}
		}
		checkRepeat("immediately")
		appliancetest.WaitUntilDrained(t, n.Admin)
		checkRepeat("after it was stored")
		n = n.Restart()
		checkRepeat("after a restart")

		ids := submitConcurrently(ledger, "same-", 60, 6, n.Target())
		for key, messageIDs := range ids {
			distinctIDs := slices.Compact(slices.Sorted(slices.Values(messageIDs)))
			if len(distinctIDs) != 1 {
				t.Errorf("%s was accepted as %q, want one id", key, distinctIDs)
			}
		}
		must(t, "check the responses", acceptance.CheckOutcomes(ledger, "202", "409 in_progress"))
		appliancetest.WaitUntilDrained(t, n.Admin)
		appliancetest.CheckNoMessagesMissing(t, n.Admin)
		must(t, "stop", n.Stop())
		rows := n.StoredRows()
		if len(rows) != 2+len(ids) {
			t.Errorf("%d rows, want %d", len(rows), 2+len(ids))
		}
		must(t, "compare the store with what was sent", ledger.CheckRows(rows))
	})
}

// submitConcurrently submits duplicate requests concurrently, rotating through the targets. The
// result maps each idempotency key to the message IDs in the responses for that key.
//
// The parameters set the size of the load:
//   - keyCount is the number of distinct idempotency keys.
//   - submitsPerKey is the number of requests per key.
func submitConcurrently(
	ledger *appliancetest.SubmissionLedger, prefix string, keyCount, submitsPerKey int,
	targets ...appliancetest.APITarget,
) map[string][]string {
	var mu sync.Mutex
	ids := map[string][]string{}
	var clients sync.WaitGroup
	for k := range keyCount {
		for i := range submitsPerKey {
			clients.Go(func() {
				target := targets[i%len(targets)]
				s := appliancetest.Submission{
					ClientRef: fmt.Sprint(prefix, k), Body: "b", IdempotencyKey: fmt.Sprint(prefix, k),
				}
				a := ledger.Submit(target, s)
				// 409 means that another request with the same idempotency key is still in
				// progress, so retry.
				for a.StatusCode == http.StatusConflict {
					time.Sleep(time.Millisecond)
					a = ledger.Submit(target, s)
				}
				mu.Lock()
				defer mu.Unlock()
				ids[s.IdempotencyKey] = append(ids[s.IdempotencyKey], a.ID)
			})
		}
	}
	clients.Wait()
	return ids
}

// TestIdempotencyKeyIsHonoredAcrossNodes sends a request to one node and repeats it on another node
// with the same idempotency key. It covers requests with and without a Prefer header, and batch
// requests.
//
// The repeated request gets the original response: after a short delay if the database hangs.
func TestIdempotencyKeyIsHonoredAcrossNodes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		nodes := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pg.URL())).Nodes
		node1, node2 := nodes[1], nodes[2]
		const body, otherBody = `{"channel":"archive","body":"once"}`, `{"channel":"archive","body":"other"}`

		for i, prefer := range [][]string{nil, {"Prefer", "wait=1"}} {
			key := []string{"Idempotency-Key", fmt.Sprint("k", i)}
			_, first := node1.Submit(body, append(key, "Prefer", "wait=30")...)
			headers := slices.Concat(key, prefer)
			if status, repeatResponse := node2.Submit(body, headers...); status/100 != 2 ||
				repeatResponse.ID != first.ID {
				t.Errorf("repeat with %q: %d %+v, want %s", headers, status, repeatResponse, first.ID)
			}
			if status, a := node2.Submit(otherBody, headers...); status != http.StatusUnprocessableEntity ||
				a.Code != "idempotency_mismatch" {
				t.Errorf("another payload with %q: %d %+v, want 422 idempotency_mismatch", headers, status, a)
			}
		}
		submitBatch := func(n *appliancetest.Node) string {
			_, text := n.Request(http.MethodPost, "/v1/messages/batch", body+"\n", "Content-Type",
				"application/x-ndjson", "Idempotency-Key", "lines")
			var a appliancetest.ResponseBody
			must(t, "read "+text, json.Unmarshal([]byte(text), &a))
			return a.ID
		}
		id := submitBatch(node1)
		appliancetest.WaitUntilDrained(t, node1.Admin)
		if repeatID := submitBatch(node2); id == "" || repeatID != id {
			t.Errorf("the repeated batch was accepted as %q, want %q", repeatID, id)
		}

		_, first := node1.Submit(body, "Idempotency-Key", "late", "Prefer", "wait=30")
		pg.Pause()
		start := time.Now()
		status, lateResponse := node2.Submit(body, "Idempotency-Key", "late")
		if elapsed := time.Since(start); status != http.StatusAccepted || lateResponse.ID != first.ID ||
			elapsed != 50*time.Millisecond {
			t.Errorf("while the database hangs: %d %+v after %v, want the original after 50ms",
				status, lateResponse, elapsed)
		}
		pg.Resume()
	})
}

// TestPreferWaitRespondsWhenStoredOrTimedOut checks requests with the header "Prefer: wait". While
// the database is up, the response is 201 with the message's final status. While the database is
// down, the response is 202 and arrives once the requested wait time has passed.
func TestPreferWaitRespondsWhenStoredOrTimedOut(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
		ledger := appliancetest.NewSubmissionLedger()
		up := ledger.Submit(n.Target(), appliancetest.Submission{ClientRef: "up", Body: "b", WaitSeconds: 30})
		if up.StatusCode != http.StatusCreated || up.MessageStatus != "stored" || up.PreferenceApplied != "wait=30" {
			t.Fatalf("with the database up: %+v", up)
		}
		pg.Stop(pgtest.StopFast)
		resultWhileDown := ledger.Submit(n.Target(),
			appliancetest.Submission{ClientRef: "down", Body: "b", WaitSeconds: 1})
		if resultWhileDown.StatusCode != http.StatusAccepted || resultWhileDown.MessageStatus != "accepted" ||
			resultWhileDown.Latency != time.Second {
			t.Fatalf("with the database down: %+v", resultWhileDown)
		}
		pg.Start()
		appliancetest.WaitUntilDrained(t, n.Admin)
		must(t, "look up all messages", ledger.CheckMessageLookups(n.Target(), ledger.AckedRefsByID(), "stored"))
	})
}

// Every node recognizes a retry by the idempotency key in the original batch line. The retry may be
// a line of another batch or a single message, and it may have a smaller TTL than the original.
func TestIdempotencyKeyOfBatchLineIsHonoredAcrossNodes(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		nodes := acceptance.StartNodes(t, 3, options...).Nodes
		submitLines := func(n *appliancetest.Node, ttlSeconds int, keys ...string) (ids []string) {
			var batch strings.Builder
			for _, key := range keys {
				fmt.Fprintf(&batch, `{"idempotency_key":%q,"channel":"archive","body":"b","ttl_seconds":%d}`+"\n",
					key, ttlSeconds)
			}
			_, text := n.Request(http.MethodPost, "/v1/messages/batch", batch.String(), "Content-Type",
				"application/x-ndjson")
			for line := range strings.Lines(text) {
				var result appliancetest.ResponseBody
				if err := json.Unmarshal([]byte(line), &result); err != nil || result.ID == "" {
					t.Fatalf("the line was not accepted: %s", line)
				}
				ids = append(ids, result.ID)
			}
			appliancetest.WaitUntilDrained(t, n.Admin)
			return ids
		}
		first := submitLines(nodes[1], 300, "a", "b")
		second := submitLines(nodes[2], 200, "c", "b", "a")
		if slices.Contains(first, second[0]) || second[1] != first[1] || second[2] != first[0] {
			t.Errorf("the keys a, b have the IDs %q, but c, b, a have %q", first, second)
		}
		for id, n := range nodes {
			status, single := n.Submit(`{"channel":"archive","body":"b","ttl_seconds":100}`, "Idempotency-Key", "b")
			if status != http.StatusAccepted || single.ID != first[1] {
				t.Errorf("a single message on node %d: got %d %+v, want %s", id, status, single, first[1])
			}
		}
	})
}

// A standalone node does not look up keys in the database while its WAL has all of them. When the
// WAL lacks a key, a retry must still get the original response.
func TestStandaloneNodeLooksUpKeysThatItsWALLacks(t *testing.T) {
	testenv.SkipIfShort(t)
	for name, usedBeforeCopy := range map[string]bool{"empty WAL": false, "older WAL": true} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				const body = `{"channel":"archive","body":"once"}`
				const queries = `forebay_store_query_duration_seconds_count{query="find_claims"}`
				pg := pgtest.StartPostgres(t)
				n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
				if usedBeforeCopy {
					before := n.Metric(queries)
					n.Submit(body, "Idempotency-Key", "early", "Prefer", "wait=30")
					if lookups := n.Metric(queries) - before; lookups != 0 {
						t.Errorf("a new installation made %v lookups, want 0", lookups)
					}
				}
				must(t, "stop", n.Stop())
				cfg, oldCopy := n.StartupConfig(), filepath.Join(t.TempDir(), "copy")
				appliancetest.CopyDir(t, cfg.DataDir, oldCopy)
				n = appliancetest.StartWithConfig(t, cfg)
				_, first := n.Submit(body, "Idempotency-Key", "k", "Prefer", "wait=30")
				must(t, "stop", n.Stop())

				must(t, "remove the data directory", os.RemoveAll(cfg.DataDir))
				appliancetest.CopyDir(t, oldCopy, cfg.DataDir)
				n = appliancetest.StartWithConfig(t, cfg)
				status, retry := n.Submit(body, "Idempotency-Key", "k")
				if status/100 != 2 || retry.ID != first.ID {
					t.Errorf("retry: %d %+v, want message %s", status, retry, first.ID)
				}
			})
		})
	}
}
