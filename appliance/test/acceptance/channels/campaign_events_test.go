package channels

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi"
)

// submitEvents submits count events for each client_ref, in turns.
func submitEvents(t *testing.T, n *appliancetest.Node, count int, sendAt time.Time, clientRefs ...string) {
	t.Helper()
	var lines strings.Builder
	for i := range count * len(clientRefs) {
		fmt.Fprintf(&lines, `{"channel":"webhook","type":"price.changed","body":"x","client_ref":%q,"send_at":%q}`+"\n",
			clientRefs[i%len(clientRefs)], sendAt.Format(time.RFC3339))
	}
	status, text := n.Request("POST", "/v1/messages/batch", lines.String(), "Content-Type", "application/x-ndjson")
	if status != http.StatusOK || strings.Contains(text, `"error"`) {
		t.Fatalf("submit the events: got %d %.300s", status, text)
	}
	appliancetest.WaitUntilDrained(t, n.Admin)
}

func countScheduled(t *testing.T, n *appliancetest.Node) (count int) {
	t.Helper()
	const path = "/v1/messages?channel=webhook&status=scheduled&limit=100"
	for cursor := ""; ; {
		var page httpapi.Page[httpapi.MessageView]
		must(t, "list", json.Unmarshal([]byte(n.MustGet(path+cursor)), &page))
		if count += len(page.Data); !page.HasMore {
			return count
		}
		cursor = "&cursor=" + page.NextCursor
	}
}

func TestCancelingReachesEveryEventAndCountsItOnce(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		// The first request ends within an event that is not among the newest, after 10,000 deliveries.
		const endpoints, events, otherEvents = 7, 1550, 20
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		useUnlimitedPlan(t, n)
		for i := range endpoints {
			n.AddEndpoint(fmt.Sprint("http://127.0.0.1:1/", i))
		}
		sendAt := time.Now().Add(time.Hour)
		submitEvents(t, n, otherEvents, sendAt, "import", "other")
		submitEvents(t, n, events-otherEvents, sendAt, "import")

		if got := cancelAsClient(t, n, "import"); got != events {
			t.Errorf("the responses add up to %d events, want %d", got, events)
		}
		if got, want := countScheduled(t, n), otherEvents*endpoints; got != want {
			t.Errorf("%d deliveries are still scheduled, want the %d of the other reference", got, want)
		}
		checkCampaignCounts(t, n, "import", fmt.Sprint(events, " webhook stored"))
		if text := n.MustGet("/v1/messages?channel=webhook&client_ref=import"); strings.Contains(text, `"event"`) {
			t.Errorf("the list for the reference has deliveries: %.300s", text)
		}
	})
}

// The search for pending messages ends before it reaches the events. One request cannot cancel all
// of their deliveries, so the node must finish the campaign.
func TestEventsBehindFinishedMessagesAreALargeCampaign(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		useUnlimitedPlan(t, n)
		for i := range 7 {
			n.AddEndpoint(fmt.Sprint("http://127.0.0.1:1/", i))
		}

		finished := strings.Repeat(`{"channel":"archive","body":"x","client_ref":"import"}`+"\n", 1001)
		n.Request("POST", "/v1/messages/batch", finished, "Content-Type", "application/x-ndjson")
		submitEvents(t, n, 1550, time.Now().Add(time.Hour), "import")
		checkCampaignCounts(t, n, "import", "1001 archive stored, 1550 webhook stored")

		if !cancelCampaign(t, n, "import").HasMore {
			t.Fatal("one request has canceled everything")
		}
		time.Sleep(time.Minute)
		if got := countScheduled(t, n); got != 0 {
			t.Errorf("%d deliveries are still scheduled", got)
		}
	})
}
