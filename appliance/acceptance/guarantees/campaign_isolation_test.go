package guarantees

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/acceptance"
	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/testenv"
	"forebay/appliance/testenv/pgtest"
	"forebay/appliance/testenv/sim"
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
