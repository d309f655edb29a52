package channels

import (
	"net/http"
	"testing"
	"time"

	"forebay/appliance/internal/delivery"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

// Neither a failing account's messages nor the channel's waiting ones include scheduled messages.
func TestStatusDescribesAccountsOwnProvider(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure)
		ann := f.AddTenant(n, "ann", "sms")
		ann.Set("sms", "1")
		f.Vendor.SetStatus("TOKEN-1", http.StatusUnauthorized)
		ann.Send("sms", 2)
		ann.MustSubmit(map[string]any{"channel": "http", "to": acceptance.Patient, "body": "Hello",
			"send_at": time.Now().Add(time.Hour)})
		time.Sleep(time.Minute)

		s, err := n.Admin.Status(t.Context())
		must(t, "get the status", err)
		own, waiting := s.FailingAccounts.OwnCredentials, s.Deliveries.Channel("http").Waiting
		if own.Count != 1 || own.MessagesByChannel["http"] != 2 || waiting.Count != 2 {
			t.Errorf("got %+v and %+v, want 2 messages of one account", own, waiting)
		}
		p, err := admin.Call[delivery.ProviderStatus](t.Context(), n.Admin.Client, "GET /providers/sms", nil)
		if p.From != "each account's own" {
			t.Errorf("got the sender %q, error %v", p.From, err)
		}
	})
}

// Nothing is sent in this test, so only the cause of a wait decides whether it counts.
func TestCustomersOwnTroubleIsNoSharedWait(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		c := appliancetest.StartCluster(t, 3, f.Configure)
		n := c.Nodes[1]
		sendFromFailingNumber := func(name string, status int) acceptance.TenantClient {
			tenant := f.AddTenant(n, name, "sms")
			_, err := n.Admin.PatchAccount(t.Context(), name,
				account.FieldChanges{CallbackURL: new("")})
			must(t, "turn off callbacks", err)
			tenant.Set("sms", name)
			f.Vendor.SetStatus("TOKEN-"+name, status)
			tenant.Send("sms", 2)
			return tenant
		}
		check := func(cause string, wantWaiting int, isShared bool) {
			t.Helper()
			time.Sleep(45 * time.Second)
			for id, n := range c.Nodes {
				d := fetchDeliveries(t, n)
				sms, webhook := d.Channel("http"), d.Channel("webhook")
				if sms.Waiting.Count != wantWaiting || webhook.Waiting.OldestSeconds < 30 {
					t.Errorf("%s, node %d: got %+v, want %d waiting SMS", cause, id, d, wantWaiting)
				}
				if age := n.Metric("forebay_waiting_shared_age_seconds"); age > 0 != isShared {
					t.Errorf("%s, node %d: got a shared wait of %v s", cause, id, age)
				}
			}
		}
		deadURL := f.Receiver.URL + "/dead"
		f.Receiver.FailNext("/dead", 1000)
		for _, name := range []string{"ann", "bob"} {
			sendFromFailingNumber(name, http.StatusUnauthorized).MustSubmit(
				map[string]any{"channel": "webhook", "to": deadURL, "body": "{}"})
		}
		sendFromFailingNumber("cem", http.StatusServiceUnavailable)
		check("dead receivers, rejected tokens and one dead number", 6, false)
		sendFromFailingNumber("dan", http.StatusServiceUnavailable)
		check("the provider fails for several accounts", 8, true)
		_, err := n.Admin.PatchAccount(t.Context(), "dan",
			account.FieldChanges{Suspended: new(true)})
		must(t, "suspend an account", err)
		check("one of them is suspended", 8, false)
	})
}

func TestWaitForHealthyReceiversIsShared(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		receiver := appliancetest.NewWebhookReceiver(t)
		_, err := n.Admin.ForceBreaker(t.Context(), "webhook", "open")
		must(t, "force the breaker open", err)
		for _, name := range []string{"ann", "bob"} {
			n.APIKey = appliancetest.EnsureAccount(t, n.Admin, name, "premium")
			n.MustSubmit(map[string]any{"channel": "webhook", "to": receiver.URL, "body": "{}"})
		}
		time.Sleep(45 * time.Second)
		const series = `forebay_waiting_shared_age_seconds{channel="webhook",priority="normal"}`
		if age := n.Metric(series); age < 30 {
			t.Errorf("got a shared wait of %v s, want at least 30", age)
		}
	})
}
