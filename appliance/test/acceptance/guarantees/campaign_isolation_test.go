package guarantees

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
)

// Small batches and slow commits make the node store about 400 messages a second, so that thousands
// of messages act like hundreds of thousands.
func TestCampaignInWALDoesNotDelayBystander(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const campaignSize, maxWait = 3000, time.Second
		pg, receiver := pgtest.StartPostgres(t), appliancetest.NewWebhookReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), appliancetest.WithWebhooks,
			withBufferCapacity(1000), func(c *config.Config) { c.Buffer.BatchSize = 2 })
		var keys []string
		for i := range 5 {
			keys = append(keys, appliancetest.EnsureAccount(t, n.Admin, fmt.Sprint("shop", i), "development"))
		}
		defer pg.SlowDownCommits(50 * time.Millisecond)()
		testenv.CheckProperty(sim.TB(t), func(rt *rapid.T) {
			defer appliancetest.WaitUntilDrained(t, n.Admin)
			priorities := []string{"normal", "high", "low", "critical"}
			senders := keys[:rapid.IntRange(1, len(keys)).Draw(rt, "accounts")]
			for _, key := range senders {
				line := fmt.Sprintf(`{"channel":"archive","priority":%q,"body":%q}`+"\n",
					rapid.SampledFrom(priorities[:3]).Draw(rt, "priority"),
					strings.Repeat("x", rapid.SampledFrom([]int{10, 1000}).Draw(rt, "size")))
				requestWithAPIKey(t, n, key, "/v1/messages/batch", "application/x-ndjson",
					strings.Repeat(line, campaignSize/len(senders)))
			}
			for _, priority := range rapid.Permutation(priorities).Draw(rt, "bystander") {
				status, r := n.Submit(fmt.Sprintf(
					`{"channel":"webhook","to":%q,"priority":%q,"body":"x"}`, receiver.URL, priority))
				time.Sleep(maxWait)
				if count := receiver.DeliveryCount(r.ID); status != http.StatusAccepted || count != 1 {
					rt.Fatalf("a message of priority %s got %d, and has arrived %d times", priority, status, count)
				}
			}
			if backlog := n.Metric("forebay_wal_backlog_messages"); backlog < campaignSize/10 {
				rt.Fatalf("only %v messages are left, so there was no backlog to pass", backlog)
			}
		})
		if repeated := n.Metric(`forebay_store_rows_total{outcome="already_stored"}`); repeated > 0 {
			t.Errorf("%v messages were inserted twice", repeated)
		}
		appliancetest.CheckNoMessagesMissing(t, n.Admin)
	})
}

// An event is one message in the WAL, and a row for each endpoint in the store. The virtual clock
// stands still while PostgreSQL works, so the test also checks what a row would cost a real server:
// the bystander must not share an insert with many of them. xmin identifies a row's transaction.
func TestEventsInWALDoNotDelayBystander(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const requestCount, batchSize, endpointCount = 6, 20, 50
		pg, receiver := pgtest.StartPostgres(t), appliancetest.NewWebhookReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), appliancetest.WithWebhooks,
			func(c *config.Config) { c.Buffer.BatchSize = batchSize })
		key := appliancetest.EnsureAccount(t, n.Admin, "shop", "development")
		for i := range endpointCount {
			body := fmt.Sprintf(`{"url":"%s/%d"}`, receiver.URL, i)
			r, text := requestWithAPIKey(t, n, key, "/v1/endpoints", "application/json", body)
			if r.status != http.StatusCreated {
				t.Fatalf("create an endpoint: %s", text)
			}
		}
		defer pg.SlowDownCommits(200 * time.Millisecond)()
		line := fmt.Sprintf(`{"channel":"webhook","type":"a.b","body":"x","send_at":%q}`+"\n",
			time.Now().Add(24*time.Hour).Format(time.RFC3339))
		for range requestCount { // one for each worker that is not reserved for critical messages
			requestWithAPIKey(t, n, key, "/v1/messages/batch", "application/x-ndjson", strings.Repeat(line, batchSize))
			time.Sleep(20 * time.Millisecond)
		}
		id := n.MustSubmit(map[string]any{"channel": "webhook", "to": receiver.URL, "body": "x"})
		time.Sleep(time.Second)
		count, backlog := receiver.DeliveryCount(id), n.Metric("forebay_wal_backlog_messages")
		if count != 1 || backlog == 0 {
			t.Errorf("the message has arrived %d times, and has passed %v events", count, backlog)
		}
		appliancetest.WaitUntilDrained(t, n.Admin)

		conn, err := pgtest.Connect(t.Context(), t, pg.URL())
		must(t, "connect", err)
		defer conn.Close(t.Context())
		var total, largest, withBystander int
		must(t, "count the rows of each insert", conn.QueryRow(t.Context(), `
			SELECT sum(n), max(n), max(n) FILTER (WHERE has_bystander) FROM (
				SELECT count(*) AS n, bool_or(id = $1) AS has_bystander FROM messages GROUP BY xmin::text) inserts`,
			id).Scan(&total, &largest, &withBystander))
		wantTotal := requestCount*batchSize*(1+endpointCount) + 1
		if total != wantTotal || largest > 5*batchSize+endpointCount || withBystander != 1 {
			t.Errorf("got %d rows, up to %d in an insert, and %d in the bystander's", total, largest, withBystander)
		}
	})
}
