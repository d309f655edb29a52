package api

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/erasure"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/admin"
)

// submitCopies submits count copies of a message, and waits until all of them are stored.
func submitCopies(t *testing.T, n *appliancetest.Node, count int, messageJSON string) {
	t.Helper()
	_, text := n.Request(http.MethodPost, "/v1/messages/batch",
		strings.Repeat(messageJSON+"\n", count), "Content-Type", "application/x-ndjson")
	if got := strings.Count(text, `"status":"accepted"`); got != count {
		t.Fatalf("%d of %d messages were accepted: %.300s", got, count, text)
	}
	appliancetest.WaitUntilDrained(t, n.Admin)
}

func scheduledWebhookJSON(extraFields string) string {
	return fmt.Sprintf(`{"channel":"webhook","to":"http://127.0.0.1:1/","body":"x","send_at":%q%s}`,
		time.Now().Add(time.Hour).Format(time.RFC3339), extraFields)
}

// TestAccountErasureWorksInBatches erases an account that has finished messages, pending messages
// with callbacks, and events with pending deliveries. The erasure must leave nothing of the
// account, and must not query the store once per message.
func TestAccountErasureWorksInBatches(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		const countPerKind = 400
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		n.AddEndpoint("http://127.0.0.1:1/events")
		submitCopies(t, n, countPerKind, `{"channel":"archive","body":"x"}`)
		submitCopies(t, n, countPerKind, `{"channel":"webhook","type":"a","payload":1}`)
		submitCopies(t, n, countPerKind,
			scheduledWebhookJSON(`,"callback_url":"http://127.0.0.1:1/"`))
		time.Sleep(10 * time.Second)

		const queryCountMetric = "forebay_store_query_duration_seconds_count"
		queryCountBefore := n.Metric(queryCountMetric)
		for _, want := range []int{3 * countPerKind, 0} {
			response, err := admin.Call[erasure.Response](t.Context(), n.Admin.Client,
				"POST /erasures", erasure.DataSubject{Account: "acme"})
			if err != nil || response.Erased != want {
				t.Fatalf("got %+v, %v; want %d erased", response, err, want)
			}
		}
		if count := n.Metric(queryCountMetric) - queryCountBefore; count > countPerKind/4 {
			t.Errorf("the erasure took %v store queries, want at most %d", count, countPerKind/4)
		}
		page, err := n.Admin.ListMessages(t.Context(), appliancetest.MessageQuery{Account: "acme"})
		if err != nil || len(page.Data) > 0 || page.HasMore {
			t.Errorf("the account still has messages: %s, %v", page.Data, err)
		}
		appliancetest.CheckNoMessagesMissing(t, n.Admin)
	})
}

// TestInterruptedBulkOperationCanBeRepeated interrupts an operation at its first progress report.
// The operation is stuck then, because another session has locked one of the messages. The batches
// before that message must have taken effect, and a second request must do the rest.
func TestInterruptedBulkOperationCanBeRepeated(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const count, firstBatchSize = 600, 500
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithWebhooks,
			appliancetest.WithPostgres(pg.URL()))
		submitCopies(t, n, count, scheduledWebhookJSON(""))
		conn, err := pgtest.Connect(t.Context(), t, pg.URL())
		must(t, "connect", err)
		defer conn.Close(t.Context())
		_, err = conn.Exec(t.Context(),
			"BEGIN; SELECT FROM messages ORDER BY id DESC LIMIT 1 FOR UPDATE")
		must(t, "lock the newest message", err)

		ctx, interrupt := context.WithCancel(t.Context())
		var progress admin.Progress
		n.Admin.OnProgress = func(p admin.Progress) {
			progress = p
			interrupt()
		}
		_, err = n.Admin.CancelAccountMessages(ctx, "acme")
		if want := (admin.Progress{Action: "canceled",
			Count: firstBatchSize}); err == nil || progress != want {
			t.Fatalf("got progress %+v and error %v, want %+v and an error", progress, err, want)
		}
		time.Sleep(5 * time.Second)
		_, err = conn.Exec(t.Context(), "ROLLBACK")
		must(t, "release the lock", err)
		response, err := n.Admin.CancelAccountMessages(t.Context(), "acme")
		if err != nil || response.Canceled != count-firstBatchSize {
			t.Errorf("got %+v, %v; want the remaining %d canceled", response, err,
				count-firstBatchSize)
		}
	})
}
