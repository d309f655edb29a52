package guarantees

import (
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/admin"
)

// Without the journal, a cancellation times out while its commit waits for the standby, which makes it
// visible on the primary alone. The failover undoes it, so no repeat may get 200 before then.
func TestAcknowledgedCancellationSurvivesFailover(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, r := pgtest.StartPostgres(t), appliancetest.NewWebhookReceiver(t)
		n := appliancetest.Start(t,
			appliancetest.WithPostgres(pg.URL()), appliancetest.WithWebhooks, acceptance.BeforeFinalizing(t))
		later := map[string]any{"send_at": time.Now().Add(time.Minute)}
		id, control := acceptance.SubmitWebhook(n, r.URL+"/", later), acceptance.SubmitWebhook(n, r.URL+"/", later)
		appliancetest.WaitUntilDrained(t, n.Admin)
		standby := pg.StartStandby()
		pg.DetachStandby(standby)
		pg.StallCommits()
		cancel := func(id string) bool {
			status, _ := n.Request("POST", "/v1/messages/"+id+"/cancel", "")
			return status == 200
		}
		for _, id := range []string{id, control} {
			if cancel(id) || n.GetMessage(id).Status != "canceled" {
				t.Fatal("want a failed request whose cancellation is visible")
			}
		}
		isAcknowledged := cancel(id)
		pg.FailOver(standby)
		appliancetest.Eventually(t, time.Minute, "the cancellation gets 200", func() bool {
			return isAcknowledged || cancel(id)
		})
		time.Sleep(time.Minute)
		if r.DeliveryCount(id) != 0 || r.DeliveryCount(control) != 1 {
			t.Errorf("deliveries: got %v, want only %s", r.DeliveryCountsByID(), control)
		}
	})
}

// Without the journal, and while no standby confirms a commit, a request must fail even if it has
// nothing left to change.
func TestRepeatedRequestsWaitForSynchronousStandby(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, f := pgtest.StartPostgres(t), acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), f.Configure, acceptance.BeforeFinalizing(t))
		replyURL := f.AddTenant(n, "ann", "sms").Set("sms", "1").ReplyURL
		id := acceptance.SubmitWebhook(n, f.Receiver.URL+"/",
			map[string]any{"client_ref": "r", "send_at": time.Now().Add(time.Hour)})
		n.WaitForStatus(id, "scheduled")
		appliancetest.EnsureAccount(t, n.Admin, "gone", "premium")
		client := func(method, path, body string) func() bool {
			return func() bool {
				status, _ := n.Request(method, path, body)
				return status/100 == 2
			}
		}
		operator := func(route string, body any) func() bool {
			return func() bool {
				_, err := admin.Call[any](t.Context(), n.Admin.Client, route, body)
				return err == nil
			}
		}
		requests := []struct {
			name     string
			succeeds func() bool
		}{
			{"cancel", client("POST", "/v1/messages/"+id+"/cancel", "")},
			{"cancel by reference", client("POST", "/v1/messages/cancel?client_ref=r", "")},
			{"cancel an account's messages", operator("POST /accounts/acme/cancel", nil)},
			{"suppress", client("PUT", "/v1/suppressions/a@example.org", "")},
			{"unsuppress", client("DELETE", "/v1/suppressions/b@example.org", "")},
			{"lift", operator("DELETE /accounts/acme/suppressions/b@example.org", nil)},
			{"erase a person", operator("POST /erasures", map[string]any{"to": "b@example.org"})},
			{"erase an account", operator("POST /erasures", map[string]any{"account": "gone"})},
			{"START", func() bool { return acceptance.PostSMSFrom(n, replyURL, 1, "START") == 200 }},
			{"STOP", func() bool { return acceptance.PostSMSFrom(n, replyURL, 2, "STOP") == 200 }},
		}
		for range 2 {
			for _, r := range requests {
				if !r.succeeds() {
					t.Fatalf("%s: failed on a healthy database", r.name)
				}
			}
		}
		pg.StallCommits()
		wantFailure := func(name string, succeeds func() bool) {
			result := make(chan bool, 1)
			go func() { result <- succeeds() }()
			// Waiting for all the timeouts would take so long that the database counted as down.
			for len(result) == 0 {
				time.Sleep(100 * time.Millisecond)
				pg.ExecSQL(`SELECT pg_terminate_backend(pid) FROM pg_stat_activity
					WHERE wait_event = 'SyncRep' AND query = 'COMMIT'`)
			}
			if <-result {
				t.Errorf("%s: succeeded without the standby", name)
			}
			n.MustGet("/v1/messages/" + id) // ordinary reads do not wait
		}
		for _, r := range requests {
			wantFailure(r.name, r.succeeds)
		}
		wantFailure("delete an account", operator("DELETE /accounts/gone", nil))
	})
}
