package acceptance

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/sink/sinktest"
)

// TestIdempotency: under one key there is one message, whoever asks, however
// often, also at the same time and after a restart.
func TestIdempotency(t *testing.T) {
	t.Parallel()
	stores(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, options...)
		ledger := appliancetest.NewLedger()
		one := appliancetest.Submission{ClientRef: "one", Body: "first", IdempotencyKey: "k-1"}
		first := ledger.Submit(n.Target(), one)
		if first.StatusCode != http.StatusAccepted || first.Replayed {
			t.Fatalf("first: %+v", first)
		}
		other := ledger.Submit(n.Target(), appliancetest.Submission{ClientRef: "two", Body: "first", IdempotencyKey: "k-2"})
		if other.StatusCode != http.StatusAccepted || other.ID == first.ID {
			t.Fatalf("another key: %+v", other)
		}
		again := func(when string) {
			t.Helper()
			if a := ledger.Submit(n.Target(), one); a.StatusCode != http.StatusAccepted || a.ID != first.ID || !a.Replayed {
				t.Errorf("the same again %s: %+v, want %s replayed", when, a, first.ID)
			}
			if status, a := n.Submit(`{"channel":"archive","priority":"critical","client_ref":"one","body":"something else"}`, "Idempotency-Key", one.IdempotencyKey); status != 422 || a.Code != "idempotency_mismatch" {
				t.Errorf("another payload %s: %d %+v", when, status, a)
			}
		}
		again("at once")
		appliancetest.WaitUntilDrained(t, n.Admin)
		again("after it was stored")
		n = n.Restart()
		again("after a restart")

		ids := concurrently(ledger, "same-", 60, 6, n.Target())
		for key, answers := range ids {
			distinct := slices.Compact(slices.Sorted(slices.Values(answers)))
			if len(distinct) != 1 {
				t.Errorf("%s was accepted as %q, want one id", key, distinct)
			}
		}
		must(t, "the answers", checkOutcomes(ledger, "202", "409 in_progress"))
		appliancetest.WaitUntilDrained(t, n.Admin)
		appliancetest.CheckNoneMissing(t, n.Admin)
		must(t, "stop", n.Stop())
		var rows []appliancetest.Row
		if url := string(n.StartupConfig().Database.URL); url != "" {
			rows = appliancetest.PostgresRows(t, url)
		} else {
			rows = appliancetest.EmbeddedRows(t, n.DataDir())
		}
		if len(rows) != 2+len(ids) {
			t.Errorf("%d rows, want %d", len(rows), 2+len(ids))
		}
		must(t, "compare the store with what was sent", ledger.Compare(rows))
	})
}

// concurrently sends each of so many keyed messages several times at once, to the targets in
// turn, and returns the ids by key.
func concurrently(ledger *appliancetest.Ledger, prefix string, keys, times int, targets ...appliancetest.Target) map[string][]string {
	var mu sync.Mutex
	ids := map[string][]string{}
	var senders sync.WaitGroup
	for k := range keys {
		for i := range times {
			senders.Go(func() {
				target := targets[i%len(targets)]
				s := appliancetest.Submission{ClientRef: fmt.Sprint(prefix, k), Body: "b", IdempotencyKey: fmt.Sprint(prefix, k)}
				a := ledger.Submit(target, s)
				for a.StatusCode == http.StatusConflict { // in progress: the client asks again
					time.Sleep(time.Millisecond)
					a = ledger.Submit(target, s)
				}
				mu.Lock()
				defer mu.Unlock()
				ids[s.IdempotencyKey] = append(ids[s.IdempotencyKey], a.ID)
			})
		}
	}
	senders.Wait()
	return ids
}

// TestClaimsAcrossNodes: a request that is repeated at another node gets the first answer,
// with or without Prefer and in a batch, as long as the database answers. While it
// hangs, the repeat is accepted after a moment, and becomes a duplicate.
func TestClaimsAcrossNodes(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg := sinktest.StartPostgres(t)
		nodes := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pg.URL())).Nodes
		one, two := nodes[1], nodes[2]
		const body, other = `{"channel":"archive","body":"once"}`, `{"channel":"archive","body":"other"}`
		appliancetest.Eventually(t, time.Minute, "the second node has the database", func() bool {
			s, err := two.Admin.Status(t.Context())
			return err == nil && s.Store.Up
		})

		for i, prefer := range [][]string{nil, {"Prefer", "wait=1"}} {
			key := []string{"Idempotency-Key", fmt.Sprint("k", i)}
			_, first := one.Submit(body, append(key, "Prefer", "wait=30")...)
			headers := slices.Concat(key, prefer)
			if status, again := two.Submit(body, headers...); status/100 != 2 || again.ID != first.ID {
				t.Errorf("repeat with %q: %d %+v, want %s", headers, status, again, first.ID)
			}
			if status, a := two.Submit(other, headers...); status != http.StatusUnprocessableEntity || a.Code != "idempotency_mismatch" {
				t.Errorf("another payload with %q: %d %+v, want 422 idempotency_mismatch", headers, status, a)
			}
		}
		batch := func(n *appliancetest.Node) string {
			_, text := n.Request(http.MethodPost, "/v1/messages/batch", body+"\n", "Content-Type", "application/x-ndjson", "Idempotency-Key", "lines")
			var a appliancetest.ResponseBody
			must(t, "read "+text, json.Unmarshal([]byte(text), &a))
			return a.ID
		}
		id := batch(one)
		appliancetest.WaitUntilDrained(t, one.Admin)
		if again := batch(two); id == "" || again != id {
			t.Errorf("the repeated batch was accepted as %q, want %q", again, id)
		}

		_, first := one.Submit(body, "Idempotency-Key", "late", "Prefer", "wait=30")
		pg.Pause()
		began := time.Now()
		status, late := two.Submit(body, "Idempotency-Key", "late")
		if took := time.Since(began); status != http.StatusAccepted || late.ID == first.ID || took != 50*time.Millisecond {
			t.Errorf("while the database hangs: %d %+v after %v, want another message after 50ms", status, late, took)
		}
		pg.Resume()
		appliancetest.WaitUntilDrained(t, two.Admin)
		var v struct {
			Status      string
			Final       bool
			DuplicateOf string `json:"duplicate_of"`
		}
		if status, err := two.Target().Get("/v1/messages/"+late.ID, &v); err != nil || status != http.StatusOK || v.Status != "duplicate" || v.DuplicateOf != first.ID || !v.Final {
			t.Fatalf("the duplicate: %d %+v %v", status, v, err)
		}
	})
}

// TestPreferWait: with the database up the answer is 201 and says what became of
// the message; with it down it is 202, after the time that was asked for.
func TestPreferWait(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg := sinktest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
		ledger := appliancetest.NewLedger()
		up := ledger.Submit(n.Target(), appliancetest.Submission{ClientRef: "up", Body: "b", WaitSeconds: 30})
		if up.StatusCode != http.StatusCreated || up.MessageStatus != "stored" || up.PreferenceApplied != "wait=30" {
			t.Fatalf("with the database up: %+v", up)
		}
		pg.Stop(sinktest.StopFast)
		down := ledger.Submit(n.Target(), appliancetest.Submission{ClientRef: "down", Body: "b", WaitSeconds: 1})
		if down.StatusCode != http.StatusAccepted || down.MessageStatus != "accepted" || down.Latency != time.Second {
			t.Fatalf("with the database down: %+v", down)
		}
		pg.Start()
		appliancetest.WaitUntilDrained(t, n.Admin)
		must(t, "look up all", ledger.CheckLookups(n.Target(), ledger.Acked(), "stored"))
	})
}
