package guarantees

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil/promlint"
	"pgregory.net/rapid"

	"forebay/appliance/config"
	"forebay/appliance/internal/tracking"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

// Up to 10,000 clients submit a message at the same moment of virtual time, each on a connection of
// its own. Each must get a 202. TestProperty01_ConcurrentRequestsAreAccepted does the same with a
// real process and real sockets.
func TestProperty01_SimultaneousRequestsAreAccepted(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithEmbeddedStore,
			func(c *config.Config) { c.RateLimiting.Enabled = false })
		seed := testenv.Seed(t)
		for _, clients := range []int{1 + int(seed%1000), 10_000} {
			ledger, sizes := appliancetest.NewSubmissionLedger(), slices.Repeat([]int{100}, clients)
			submissions := acceptance.MakeSubmissions(fmt.Sprintf("p01-%d-", clients), seed, sizes, int(message.Normal))
			acceptance.SendAll(ledger, n.Target(), submissions, clients)
			if got := ledger.Count("202"); got != clients {
				t.Errorf("%d of %d requests were accepted: %s", got, clients, ledger.Summary())
			}
		}
	})
}

// The test sets a tiny buffer.capacity and exceeds it while the database is unavailable. Only
// messages with an oversized body may be rejected. Once the database is back, it must contain all
// accepted messages unchanged, and none of the rejected messages.
func TestProperty02_FullBufferRejectsOnlyOversizedMessages(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), withBufferCapacity(100),
			func(c *config.Config) { c.HTTP.MaxBodyBytes = 8 * config.KiB })
		if status, resp := n.Submit(`{"channel":"archive","body":"first","client_ref":"first"}`, "Prefer",
			"wait=30"); status != http.StatusCreated {
			t.Fatalf("%d %+v", status, resp)
		}
		ledger, round := appliancetest.NewSubmissionLedger(), 0
		testenv.CheckProperty(sim.TB(t), func(rt *rapid.T) {
			round++
			bursts := rapid.IntRange(1, 3).Draw(rt, "bursts")
			connections := rapid.IntRange(1, 64).Draw(rt, "connections")
			pg.Pause()
			for b := range bursts {
				acceptance.SendAll(ledger, n.Target(),
					drawSubmissions(rt, fmt.Sprintf("p02-%d-%d-", round, b), 100, testenv.IterationCount(150, 500),
						10_000), connections)
				if b == bursts-1 {
					pg.Resume() // Let the WAL drain to the database only after the last burst.
				}
			}
			if err := acceptance.CheckOutcomes(ledger, "202", "413 too_large"); err != nil {
				rt.Fatal(err)
			}
			appliancetest.WaitUntilDrained(t, n.Admin)
			rows := slices.DeleteFunc(appliancetest.PostgresRows(t, pg.URL()), func(r appliancetest.Row) bool {
				return r.ClientRef == "first"
			})
			if err := ledger.CheckRows(rows); err != nil {
				rt.Fatal(err)
			}
		})
		appliancetest.CheckNoMessagesMissing(t, n.Admin)
		t.Log(ledger.Summary())
	})
}

// Message IDs are valid, unique and increase in order of acceptance, also across restarts.
func TestProperty17_IDsStayUniqueAndAscendingAcrossRestarts(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		ledger, round := appliancetest.NewSubmissionLedger(), 0
		var lastID message.ID
		testenv.CheckProperty(sim.TB(t), func(rt *rapid.T) {
			round++
			for _, result := range acceptance.SendAll(ledger, n.Target(),
				drawSubmissions(rt, fmt.Sprintf("p17-%d-", round), 20, 100, 300), 1) {
				id, err := message.ParseID(result.ID)
				if err != nil || id.Compare(lastID) <= 0 || id.Node() != 1 || result.StatusCode != http.StatusAccepted {
					rt.Fatalf("%+v after %v: %v", result, lastID, err)
				}
				lastID = id
			}
			if rapid.Bool().Draw(rt, "restart") {
				n = n.Restart()
			}
		})
	})
}

// The counts in /metrics and in the admin API's status document must match the responses that
// clients received.
func TestProperty20_MetricsAgreeWithWhatWasSent(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		ledger, round := appliancetest.NewSubmissionLedger(), 0
		testenv.CheckProperty(sim.TB(t), func(rt *rapid.T) {
			round++
			invalidCount := rapid.IntRange(0, 20).Draw(rt, "invalid")
			acceptance.SendAll(ledger, n.Target(), drawSubmissions(rt, fmt.Sprintf("p20-%d-", round), 20, 100, 2000), 8)
			for range invalidCount {
				if status, resp := n.Submit(`{"channel":"archive"}`); status != http.StatusUnprocessableEntity {
					rt.Fatalf("%d %+v", status, resp)
				}
			}
			rejectionsBefore := n.Metric(`forebay_submissions_rejected_total{code="invalid"}`)
			n.Submit(`{"channel":"archive"}`)
			if countAfter := n.Metric(`forebay_submissions_rejected_total{code="invalid"}`); countAfter !=
				rejectionsBefore+1 {
				rt.Fatalf("rejection counter went from %v to %v, want an increase of 1", rejectionsBefore, countAfter)
			}
			appliancetest.WaitUntilDrained(t, n.Admin)
			want := float64(ledger.Count("202"))
			if got := n.Metric(`forebay_messages_accepted_total{`); got != want {
				rt.Fatalf("accepted: counted %v, sent %v", got, want)
			}
			if got := n.Metric(`forebay_store_rows_total{outcome="new"}`); got != want {
				rt.Fatalf("stored: counted %v, sent %v", got, want)
			}
			// The request duration histogram must count each of the test's requests exactly once.
			// Each accepted message belongs to exactly one WAL batch and one store batch. The sizes
			// of the WAL batches must therefore add up to the number of accepted messages, and so
			// must the sizes of the store batches.
			acceptedCount := n.Metric(`forebay_http_requests_total{code="202",route="POST /v1/messages"}`)
			countedRequests := acceptedCount +
				n.Metric(`forebay_http_requests_total{code="422",route="POST /v1/messages"}`)
			timedRequests := n.Metric(`forebay_http_request_duration_seconds_count{route="POST /v1/messages"}`)
			if rejected := n.Metric(`forebay_submissions_rejected_total{code="invalid"}`); acceptedCount != want ||
				timedRequests != want+rejected || countedRequests != timedRequests {
				rt.Fatalf("%v responses with 202 (want %v), %v requests counted, %v timed (want %v)",
					acceptedCount, want, countedRequests, timedRequests, want+rejected)
			}
			if storeMessageCount, walMessageCount := n.Metric(`forebay_store_batch_messages_sum`),
				n.Metric(`forebay_wal_batch_messages_sum`); storeMessageCount != want || walMessageCount != want {
				rt.Fatalf("store batches have %v messages and WAL batches %v, want %v",
					storeMessageCount, walMessageCount, want)
			}
			s, err := n.Admin.Status(context.Background())
			if err != nil || float64(s.Intake.AcceptedTotal) != want {
				rt.Fatalf("status: %+v %v, sent %v", s.Intake, err, want)
			}
		})
	})
}

// Four sources must report the same message counts: the metrics, the node's status, `forebay
// verify` and the account's usage. This holds for submitted and resent messages, with or without
// callbacks, and for every final message status.
func TestProperty20_AllCountsAgree(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		callbacks := appliancetest.NewWebhookReceiver(t)
		storedCount, failed, submitted := 0, []string{}, 0
		testenv.CheckProperty(sim.TB(t), func(rt *rapid.T) {
			for range rapid.IntRange(0, 10).Draw(rt, "stored") {
				n.MustSubmit(map[string]any{"channel": "archive", "body": "x"})
				storedCount++
			}
			// Submit webhooks that are accepted but cannot be delivered, because their URL has a
			// private IP address.
			for i := range rapid.IntRange(1, 5).Draw(rt, "rejected") {
				m := map[string]any{"channel": "webhook", "to": "https://10.0.0.1/x", "body": "x"}
				if i == 0 || rapid.Bool().Draw(rt, "with a callback") {
					m["callback_url"] = callbacks.URL + "/callback"
				}
				failed = append(failed, n.MustSubmit(m))
			}
			submitted = storedCount + len(failed)
			appliancetest.WaitUntilDrained(t, n.Admin)
			for range rapid.IntRange(1, 3).Draw(rt, "resent") {
				// The selected message may have been resent already. In that case no new message is
				// created.
				id := rapid.SampledFrom(failed).Draw(rt, "which")
				_, err := n.Admin.ResendMessages(t.Context(),
					tracking.ResendRequest{IDs: []message.ID{parseID(rt, id)}})
				must(t, "resend", err)
			}
			appliancetest.WaitUntilDrained(t, n.Admin)
			verification, err := n.Admin.Verify(t.Context(), time.Time{})
			must(t, "verify", err)
			usage, err := n.Admin.Usage(t.Context(), "acme", "")
			must(t, "usage", err)
			s, err := n.Admin.Status(t.Context())
			must(t, "status", err)
			acceptedCount := n.Metric(`forebay_messages_accepted_total{`)
			if float64(verification.AcceptedCount) != acceptedCount || float64(usage.Total) != acceptedCount ||
				float64(s.Intake.AcceptedTotal) != acceptedCount || acceptedCount < float64(submitted) {
				rt.Fatalf("accepted messages: verification %d, metric %v, usage %d, status %d; %d were submitted",
					verification.AcceptedCount, acceptedCount, usage.Total, s.Intake.AcceptedTotal, submitted)
			}
			if storedCount, finalCount := n.Metric(`forebay_store_rows_total{outcome="new"}`),
				n.Metric(`forebay_messages_final_total{`); verification.StoredCount != verification.AcceptedCount ||
				verification.FinalStatusCount != verification.StoredCount ||
				storedCount != float64(verification.StoredCount) ||
				finalCount != float64(verification.FinalStatusCount) {
				rt.Fatalf("verification reports %+v, but the metrics count %v stored and %v final",
					verification, storedCount, finalCount)
			}
		})
		appliancetest.Eventually(t, time.Minute, "a callback arrives", func() bool {
			return len(callbacks.AcceptedBodies("/callback")) > 0
		})
		if n.Metric(`forebay_messages_accepted_total{`) == float64(submitted) {
			t.Error("control: no resend created a new message")
		}
	})
}

func parseID(t *rapid.T, text string) message.ID {
	t.Helper()
	id, err := message.ParseID(text)
	if err != nil {
		t.Fatal(err)
	}
	return id
}

// All of Forebay's own metrics pass the Prometheus linter.
func TestMetricsPassPromlint(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=10")
		problems, err := promlint.New(strings.NewReader(n.ScrapeMetrics())).Lint()
		must(t, "lint", err)
		for _, p := range problems {
			if strings.HasPrefix(p.Metric, "forebay_") {
				t.Errorf("%s: %s", p.Metric, p.Text)
			}
		}
	})
}

// Messages accumulate in the WAL during a database outage. After the outage, those with a higher
// priority must be stored no later than those with a lower priority.
func TestProperty21_HigherPriorityIsStoredFirst(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), withBufferCapacity(100),
			func(c *config.Config) { c.Buffer.BatchSize = smallBatchSize })
		if status, result := n.Submit(`{"channel":"archive","body":"first"}`, "Prefer",
			"wait=30"); status != http.StatusCreated {
			t.Fatalf("%d %+v", status, result)
		}
		ledger, round := appliancetest.NewSubmissionLedger(), 0
		testenv.CheckProperty(sim.TB(t), func(rt *rapid.T) {
			round++
			// Stop the database, and send a first set of messages just to make the drain detect the
			// outage. The drain picks up some messages before it detects the outage, and may store
			// those ahead of later messages that have a higher priority.
			pg.Stop(pgtest.StopFast)
			blockingResults := acceptance.SendAll(ledger, n.Target(),
				acceptance.MakeSubmissions(fmt.Sprintf("p21-%d-first-", round), 1, slices.Repeat([]int{1}, 40), 0), 1)
			appliancetest.Eventually(t, time.Minute, "the drain detects the outage", func() bool {
				s, err := n.Admin.Status(context.Background())
				return err == nil && s.Store.DownSince != nil
			})
			// The drain workers may take up to maxMessagesInDrainWorkers messages from the WAL
			// before they detect the database outage. Those messages are stored first, whatever
			// their priority, so the check of priority order skips them. Send
			// maxMessagesInDrainWorkers extra messages, so that enough messages remain to be
			// checked.
			sizes := slices.Repeat([]int{rapid.IntRange(1, 50).Draw(rt, "size")},
				maxMessagesInDrainWorkers+rapid.IntRange(140, 180).Draw(rt, "count"))
			results := acceptance.SendAll(ledger, n.Target(),
				acceptance.MakeSubmissions(fmt.Sprintf("p21-%d-", round), rapid.Uint64().Draw(rt, "seed"), sizes,
					message.NumPriorities), 1)
			pg.Start()
			appliancetest.WaitUntilDrained(t, n.Admin)
			rank := map[string]int{} // maps a message ID to the message's position in the order of acceptance
			for i, result := range results {
				rank[result.ID] = i
			}
			var rows []appliancetest.Row
			foundCount, transactions := 0, queryInsertTransactionIDs(t, pg)
			for _, row := range appliancetest.PostgresRows(t, pg.URL()) {
				if position, ok := rank[row.ID]; ok {
					foundCount++
					if position >= maxMessagesInDrainWorkers {
						row.StoredAt = transactions[row.ID]
						rows = append(rows, row)
					}
				}
			}
			if foundCount != len(results) || len(blockingResults) != 40 {
				rt.Fatalf("%d rows, want %d", foundCount, len(results))
			}
			if err := checkPriorityOrder(rows); err != nil {
				rt.Fatal(err)
			}
		})
	})
}

// queryInsertTransactionIDs returns a map from each message's ID to the ID of the PostgreSQL
// transaction that wrote the message. The transaction IDs give the order of the inserts. The column
// stored_at cannot give that order: the virtual clock does not advance during an insert, so
// consecutive inserts can have the same timestamp.
func queryInsertTransactionIDs(t *testing.T, pg *pgtest.Postgres) map[string]int64 {
	t.Helper()
	conn, err := pgtest.Connect(t.Context(), t, pg.URL())
	must(t, "connect", err)
	defer conn.Close(t.Context())
	var transactions map[string]int64
	const query = "SELECT json_object_agg(id, xmin::text::bigint) FROM messages"
	must(t, "read the transaction IDs", conn.QueryRow(t.Context(), query).Scan(&transactions))
	return transactions
}

// maxMessagesInDrainWorkers is how many messages the drain workers can hold in
// TestProperty21_HigherPriorityIsStoredFirst. There are four workers, and each holds one batch of
// at most 5 * smallBatchSize messages.
const (
	smallBatchSize            = 4
	maxMessagesInDrainWorkers = 4 * 5 * smallBatchSize
)

// checkPriorityOrder checks that higher-priority messages were stored first. It tolerates a message
// that was stored ahead of a limited number of higher-priority messages, because concurrent insert
// batches can commit in any order.
func checkPriorityOrder(rows []appliancetest.Row) error {
	// Four workers concurrently insert batches from the WAL into the store. An express worker's
	// message can be stored ahead of all the messages that they are still inserting.
	const maxOvertakenMessages = maxMessagesInDrainWorkers
	rows = slices.Clone(rows)
	slices.SortStableFunc(rows, func(a, b appliancetest.Row) int { return cmp.Compare(a.StoredAt, b.StoredAt) })
	var remainingByPriority [message.NumPriorities]int // number of rows not yet visited, by priority
	for _, row := range rows {
		remainingByPriority[priorityOf(row)]++
	}
	for _, row := range rows {
		p := priorityOf(row)
		remainingByPriority[p]--
		higherPriorityRemaining := 0
		for _, n := range remainingByPriority[:p] {
			higherPriorityRemaining += n
		}
		if higherPriorityRemaining > maxOvertakenMessages {
			return fmt.Errorf("a message of priority %v was stored before %d messages of higher priority",
				p, higherPriorityRemaining)
		}
	}
	return nil
}

// This tests the helper checkPriorityOrder. The helper must report an error if messages of mixed
// priorities were stored in order of acceptance rather than in order of priority.
func TestCheckPriorityOrderDetectsWrongOrder(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	var rows []appliancetest.Row
	for i := range 1800 {
		rows = append(rows,
			appliancetest.Row{Priority: message.Priority(i % message.NumPriorities).String(), StoredAt: int64(i)})
	}
	if checkPriorityOrder(rows) == nil {
		t.Error("checkPriorityOrder accepts rows that are not ordered by priority")
	}
	slices.SortStableFunc(rows, func(a, b appliancetest.Row) int { return cmp.Compare(priorityOf(a), priorityOf(b)) })
	for i := range rows {
		rows[i].StoredAt = int64(i)
	}
	must(t, "rows in order of priority", checkPriorityOrder(rows))
}

func priorityOf(row appliancetest.Row) message.Priority {
	p, _ := message.ParsePriority(row.Priority)
	return p
}
