package channels

import (
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
)

func TestMetasPriceIsShown(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	// From Meta's "Status messages webhook reference".
	const price = `,"pricing":{"billable":true,"pricing_model":"PMP","type":"regular","category":"marketing"}`
	const shown = `"pricing":{"billable":true,"category":"marketing","type":"regular"}`
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		meta := acceptance.NewUnlimitedWhatsAppServer(t, 1, fakes.NewFaultRules(t, 1))
		meta.PauseUpdates()
		callbacks := make(chan string, 100)
		app := sim.NewServer(t, http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
			body, _ := io.ReadAll(req.Body)
			callbacks <- string(body)
		}))
		n := appliancetest.Start(t, append(options, acceptance.WithWhatsApp(t, meta), appliancetest.WithWebhooks)...)
		submission := acceptance.WhatsAppSubmission(acceptance.PhoneNumber(0))
		submission["callback_url"] = app.URL
		id := n.MustSubmit(submission)
		providerID := n.WaitForStatus(id, "sent").ProviderID
		time.Sleep(10 * time.Second)
		for len(callbacks) > 0 {
			<-callbacks
		}
		for _, update := range []struct {
			status, price string
			callbacks     int
		}{{"sent", price, 0}, {"delivered", price, 1}, {"read", "", 1}} {
			body := fmt.Sprintf(`{"object":"whatsapp_business_account","entry":[{"changes":[{"value":{
					"metadata":{"phone_number_id":%q},"statuses":[{"id":%q,"status":%q,"timestamp":"%d"%s}]}}]}]}`,
				fakes.WhatsAppNumberID, providerID, update.status, max(time.Now().Unix(), 1e9), update.price)
			status, text := n.RequestWithoutDefaultHeaders("POST", "/hooks/whatsapp", body,
				"X-Hub-Signature-256", fakes.HubSignature(fakes.WhatsAppAppSecret, []byte(body)))
			time.Sleep(10 * time.Second)
			if status != http.StatusOK || len(callbacks) != update.callbacks {
				t.Fatalf("%+v: got %d %s and %d callbacks", update, status, text, len(callbacks))
			}
			views := []string{n.MustGet("/v1/messages/" + id), n.MustGet("/v1/messages?channel=whatsapp")}
			for range update.callbacks {
				views = append(views, <-callbacks)
			}
			for _, view := range views {
				if !strings.Contains(view, shown) {
					t.Errorf("%s: got %s", update.status, view)
				}
			}
		}
	})
}

func TestPlanWithoutSMSRefusesOnlyNewMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		v := newSMSVendors(t, "sms", "preset: twilio")
		c := acceptance.Cell{Node: v.start(func(c *config.Config) {
			plan := c.RateLimiting.Plans["enterprise"]
			plan.Channels = []string{"http", "sms"}
			c.RateLimiting.Plans["http"] = plan
		}), T: t}

		c.Call("PATCH /accounts/acme", account.FieldChanges{Plan: new("http")})
		sms := map[string]any{"channel": "http", "to": acceptance.Patient, "body": "Hello"}
		c.WaitForStatus(c.MustSubmit(sms), "sent")
		scheduled := c.MustSubmit(map[string]any{"channel": "sms", "to": acceptance.Patient, "body": "Hello",
			"send_at": time.Now().Add(5 * time.Minute)})

		sent := c.MustSubmit(sms)
		c.WaitForStatus(sent, "sent")
		v.requestsFor(acceptance.Patient)[1].report(c.Node, "undelivered")
		c.WaitForStatus(sent, "undelivered")

		c.Call("PUT /plans/http", map[string]any{"channels": []string{"http"}})
		c.Node = c.Restart()
		line := `{"channel":"http","to":"` + acceptance.Patient + `","body":"Hello"}`
		for _, r := range [][3]string{
			{"/v1/messages", line, "application/json"},
			{"/v1/messages/batch", line + "\n", "application/x-ndjson"},
			{"/v1/messages/" + sent + "/resend", "", "application/json"},
		} {
			status, text := c.Request("POST", r[0], r[1], "Content-Type", r[2])
			if !strings.Contains(text, "does not include the channel sms") {
				t.Errorf("%s: got %d %s", r[0], status, text)
			}
		}
		c.Call("POST /messages/"+sent+"/resend", nil) // only the drain checks an operator's resend
		time.Sleep(5 * time.Minute)
		c.WaitForStatus(scheduled, "sent")
		rejected := c.MustGet("/v1/messages?status=rejected")
		if got := len(v.requestsFor(acceptance.Patient)); got != 3 ||
			!strings.Contains(rejected, "channel_not_in_plan") {
			t.Errorf("the vendor got %d requests, want 3; rejected: %s", got, rejected)
		}
	})
}

func TestImportedPlanAllowsSMSOnlyIfTheExportedPlanDid(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		for version, wantSMS := range map[int]bool{2: true, 3: false} {
			c := acceptance.StartCell(t)
			c.MustImport("", acceptance.ExampleExport(t, 3, "\n  \"version\": 3", fmt.Sprint(`"version": `, version)),
				acceptance.ExampleDifference)
			f := c.Export("shop-ann", "shop-bob")
			if f.Version != version || slices.Contains(f.Plans[0].Channels, "sms") != wantSMS {
				t.Errorf("version %d: got version %d and %q", version, f.Version, f.Plans[0].Channels)
			}
		}
	})
}
