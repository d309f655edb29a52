package acceptance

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

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/testenv"
	"forebay/appliance/testenv/sim"
	"forebay/appliance/tracking"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// TestProperty02_OverCapacity: any load over a tiny capacity, while the database is away
// and comes back, is kept on disk or refused; what was accepted is in the database,
// unchanged, and what was refused, here for its size, is not.
func TestProperty02_OverCapacity(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg := sinktest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), withCapacity(100), func(c *config.Config) { c.HTTP.MaxBodyBytes = 8 * config.KiB })
		if status, a := n.Submit(`{"channel":"archive","body":"first","client_ref":"first"}`, "Prefer", "wait=30"); status != http.StatusCreated {
			t.Fatalf("%d %+v", status, a)
		}
		ledger, round := appliancetest.NewLedger(), 0
		rapid.Check(sim.TB(t), func(rt *rapid.T) {
			round++
			bursts := rapid.IntRange(1, 3).Draw(rt, "bursts")
			connections := rapid.IntRange(1, 64).Draw(rt, "connections")
			pg.Pause()
			for b := range bursts {
				sendAll(ledger, n.Target(), submissionsOf(rt, fmt.Sprintf("p02-%d-%d-", round, b), 100, testenv.Rounds(150, 500), 10_000), connections)
				if b == bursts-1 {
					pg.Resume() // the drain begins before the last burst, or after it
				}
			}
			if err := checkOutcomes(ledger, "202", "413 too_large"); err != nil {
				rt.Fatal(err)
			}
			appliancetest.WaitUntilDrained(t, n.Admin)
			rows := slices.DeleteFunc(appliancetest.PostgresRows(t, pg.URL()), func(r appliancetest.Row) bool { return r.ClientRef == "first" })
			if err := ledger.Compare(rows); err != nil {
				rt.Fatal(err)
			}
		})
		appliancetest.CheckNoneMissing(t, n.Admin)
		t.Log(ledger.Summary())
	})
}

// TestProperty17_IDsAcrossRestarts: ids are valid, unique and rise in the order
// of acceptance, also from one start to the next.
func TestProperty17_IDsAcrossRestarts(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		ledger, round := appliancetest.NewLedger(), 0
		var last message.ID
		rapid.Check(sim.TB(t), func(rt *rapid.T) {
			round++
			for _, a := range sendAll(ledger, n.Target(), submissionsOf(rt, fmt.Sprintf("p17-%d-", round), 20, 100, 300), 1) {
				id, err := message.ParseID(a.ID)
				if err != nil || id.Compare(last) <= 0 || id.Node() != 1 || a.StatusCode != http.StatusAccepted {
					rt.Fatalf("%+v after %v: %v", a, last, err)
				}
				last = id
			}
			if rapid.Bool().Draw(rt, "restart") {
				n = n.Restart()
			}
		})
	})
}

// TestProperty20_MetricsAgreeWithWhatWasSent: what /metrics and /status count is
// what clients saw.
func TestProperty20_MetricsAgreeWithWhatWasSent(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		ledger, round := appliancetest.NewLedger(), 0
		rapid.Check(sim.TB(t), func(rt *rapid.T) {
			round++
			bad := rapid.IntRange(0, 20).Draw(rt, "invalid")
			sendAll(ledger, n.Target(), submissionsOf(rt, fmt.Sprintf("p20-%d-", round), 20, 100, 2000), 8)
			for range bad {
				if status, a := n.Submit(`{"channel":"archive"}`); status != http.StatusUnprocessableEntity {
					rt.Fatalf("%d %+v", status, a)
				}
			}
			before := n.Metric(`forebay_submissions_rejected_total{code="invalid"}`)
			n.Submit(`{"channel":"archive"}`)
			if after := n.Metric(`forebay_submissions_rejected_total{code="invalid"}`); after != before+1 {
				rt.Fatalf("refused: %v, then %v", before, after)
			}
			appliancetest.WaitUntilDrained(t, n.Admin)
			want := float64(ledger.Count("202"))
			if got := n.Metric(`forebay_messages_accepted_total{`); got != want {
				rt.Fatalf("accepted: counted %v, sent %v", got, want)
			}
			if got := n.Metric(`forebay_store_rows_total{outcome="new"}`); got != want {
				rt.Fatalf("stored: counted %v, sent %v", got, want)
			}
			// Each request is in the histogram of its route once, and each row came by
			// one batch: what the two count together is what was sent.
			answered := n.Metric(`forebay_http_requests_total{code="202",route="POST /v1/messages"}`)
			asked := answered + n.Metric(`forebay_http_requests_total{code="422",route="POST /v1/messages"}`)
			timed := n.Metric(`forebay_http_request_duration_seconds_count{route="POST /v1/messages"}`)
			if refused := n.Metric(`forebay_submissions_rejected_total{code="invalid"}`); answered != want || timed != want+refused || asked != timed {
				rt.Fatalf("%v answers 202 (want %v), %v requests counted, %v timed (want %v)", answered, want, asked, timed, want+refused)
			}
			if batched, committed := n.Metric(`forebay_store_batch_messages_sum`), n.Metric(`forebay_wal_batch_messages_sum`); batched != want || committed != want {
				rt.Fatalf("batches hold %v and commits %v messages, sent %v", batched, committed, want)
			}
			s, err := n.Admin.Status(context.Background())
			if err != nil || float64(s.Intake.AcceptedTotal) != want {
				rt.Fatalf("status: %+v %v, sent %v", s.Intake, err, want)
			}
		})
	})
}

// TestProperty20_EveryCountIsTheSame: however messages came, of clients or accepted
// anew, with callbacks or without, and whatever became of them, the counters, the
// audit and an account's usage say the same of them.
func TestProperty20_EveryCountIsTheSame(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		told := appliancetest.NewWebhookReceiver(t)
		stored, failed, submitted := 0, []string{}, 0
		rapid.Check(sim.TB(t), func(rt *rapid.T) {
			for range rapid.IntRange(0, 10).Draw(rt, "stored") {
				n.MustSubmit(map[string]any{"channel": "archive", "body": "x"})
				stored++
			}
			for i := range rapid.IntRange(1, 5).Draw(rt, "rejected") { // for where they lead
				m := map[string]any{"channel": "webhook", "to": "https://10.0.0.1/x", "body": "x"}
				if i == 0 || rapid.Bool().Draw(rt, "with a callback") {
					m["callback_url"] = told.URL + "/told"
				}
				failed = append(failed, n.MustSubmit(m))
			}
			submitted = stored + len(failed)
			appliancetest.WaitUntilDrained(t, n.Admin)
			for range rapid.IntRange(1, 3).Draw(rt, "requeued") {
				id := rapid.SampledFrom(failed).Draw(rt, "which") // perhaps once more, which accepts nothing
				_, err := n.Admin.Resend(t.Context(), tracking.ResendRequest{IDs: []message.ID{parseID(rt, id)}})
				must(t, "requeue", err)
			}
			appliancetest.WaitUntilDrained(t, n.Admin)
			a, err := n.Admin.Verify(t.Context(), time.Time{})
			must(t, "audit", err)
			u, err := n.Admin.Usage(t.Context(), "acme", "")
			must(t, "usage", err)
			s, err := n.Admin.Status(t.Context())
			must(t, "status", err)
			accepted := n.Metric(`forebay_messages_accepted_total{`)
			if float64(a.Accepted) != accepted || float64(u.Total) != accepted || float64(s.Intake.AcceptedTotal) != accepted || accepted < float64(submitted) {
				rt.Fatalf("accepted: the audit says %d, the counter %v, the usage %d, the status %d; %d were submitted",
					a.Accepted, accepted, u.Total, s.Intake.AcceptedTotal, submitted)
			}
			if rows, final := n.Metric(`forebay_store_rows_total{outcome="new"}`), n.Metric(`forebay_messages_final_total{`); a.Stored != a.Accepted ||
				a.Final != a.Stored || rows != float64(a.Stored) || final != float64(a.Final) {
				rt.Fatalf("the audit says %+v, the counters %v stored and %v final", a, rows, final)
			}
		})
		appliancetest.Eventually(t, time.Minute, "a callback arrives", func() bool { return len(told.Bodies("/told")) > 0 })
		if n.Metric(`forebay_messages_accepted_total{`) == float64(submitted) {
			t.Error("nothing was accepted anew: nothing is proved")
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

// TestMetricsAreClean: the whole of /metrics passes Prometheus's own lint.
func TestMetricsAreClean(t *testing.T) {
	simulate(t, func(t *testing.T) {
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

// TestProperty21_CriticalFirst: of what waits while the database is away, what
// is more important is stored no later, and equals in the order of acceptance.
func TestProperty21_CriticalFirst(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg := sinktest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), withCapacity(100), func(c *config.Config) { c.Buffer.BatchSize = smallBatch })
		if status, a := n.Submit(`{"channel":"archive","body":"first"}`, "Prefer", "wait=30"); status != http.StatusCreated {
			t.Fatalf("%d %+v", status, a)
		}
		ledger, round := appliancetest.NewLedger(), 0
		rapid.Check(sim.TB(t), func(rt *rapid.T) {
			round++
			// A first message tells the pipeline that the database is away: what is
			// taken before it knows is not ordered with what comes later.
			pg.Stop(sinktest.StopFast)
			blockers := sendAll(ledger, n.Target(), makeSubmissions(fmt.Sprintf("p21-%d-first-", round), 1, slices.Repeat([]int{1}, 40), 0), 1)
			appliancetest.Eventually(t, time.Minute, "the pipeline has met the outage", func() bool {
				s, err := n.Admin.Status(context.Background())
				return err == nil && s.Store.DownSince != nil
			})
			// Each worker may take a batch before it learns of the outage, in the order
			// of acceptance and not of what comes later. So what is looked at are those
			// accepted after as many as they can hold.
			sizes := slices.Repeat([]int{rapid.IntRange(1, 50).Draw(rt, "size")}, heldByWorkers+rapid.IntRange(140, 180).Draw(rt, "count"))
			answers := sendAll(ledger, n.Target(), makeSubmissions(fmt.Sprintf("p21-%d-", round), rapid.Uint64().Draw(rt, "seed"), sizes, message.NumPriorities), 1)
			pg.Start()
			appliancetest.WaitUntilDrained(t, n.Admin)
			rank := map[string]int{} // by id: place among those that waited
			for i, a := range answers {
				rank[a.ID] = i
			}
			var rows []appliancetest.Row
			found, transactions := 0, insertingTransactions(t, pg)
			for _, row := range appliancetest.PostgresRows(t, pg.URL()) {
				if at, ok := rank[row.ID]; ok {
					found++
					if at >= heldByWorkers {
						row.StoredAt = transactions[row.ID]
						rows = append(rows, row)
					}
				}
			}
			if found != len(answers) || len(blockers) != 40 {
				rt.Fatalf("%d rows, want %d", found, len(answers))
			}
			if err := inOrder(rows); err != nil {
				rt.Fatal(err)
			}
		})
	})
}

// insertingTransactions returns the ID of the transaction that wrote each message. These IDs give
// the order of the inserts; stored_at does not, because inserts take no virtual time.
func insertingTransactions(t *testing.T, pg *sinktest.Postgres) map[string]int64 {
	t.Helper()
	conn, err := sinktest.Connect(t.Context(), t, pg.URL())
	must(t, "connect", err)
	defer conn.Close(t.Context())
	var transactions map[string]int64
	const query = "SELECT json_object_agg(id, xmin::text::bigint) FROM messages"
	must(t, "read the transaction IDs", conn.QueryRow(t.Context(), query).Scan(&transactions))
	return transactions
}

// heldByWorkers is how many messages the workers of the pipeline can have in
// hand in that test: four of them, each the largest batch.
const (
	smallBatch    = 4
	heldByWorkers = 4 * 5 * smallBatch
)

// inOrder looks that what is more important was not stored later. Batches that
// are under way at once may end in any order: so many messages may come later
// than a less important one, and no more.
func inOrder(rows []appliancetest.Row) error {
	const overtaken = heldByWorkers * 3 / 4 // of the other workers
	rows = slices.Clone(rows)
	slices.SortStableFunc(rows, func(a, b appliancetest.Row) int { return cmp.Compare(a.StoredAt, b.StoredAt) })
	var later [message.NumPriorities]int // by lane: how many are still to come
	for _, row := range rows {
		later[laneOf(row)]++
	}
	for _, row := range rows {
		p := laneOf(row)
		later[p]--
		more := 0
		for _, n := range later[:p] {
			more += n
		}
		if more > overtaken {
			return fmt.Errorf("a message of lane %v is stored before %d that are more important", p, more)
		}
	}
	return nil
}

// TestInOrderCanFail is the control: rows in the order of acceptance.
func TestInOrderCanFail(t *testing.T) {
	t.Parallel()
	var rows []appliancetest.Row
	for i := range 1800 {
		rows = append(rows, appliancetest.Row{Priority: message.Priority(i % message.NumPriorities).String(), StoredAt: int64(i)})
	}
	if inOrder(rows) == nil {
		t.Error("rows that were stored as they came pass for ordered by priority")
	}
	slices.SortStableFunc(rows, func(a, b appliancetest.Row) int { return cmp.Compare(laneOf(a), laneOf(b)) })
	for i := range rows {
		rows[i].StoredAt = int64(i)
	}
	must(t, "rows in order of priority", inOrder(rows))
}

func laneOf(row appliancetest.Row) message.Priority {
	p, _ := message.ParsePriority(row.Priority)
	return p
}
