package channels

import (
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
)

// postStatusOfLastMessage posts, after 5 s, a report about the last message that meta accepted.
// The fields are from Meta's reference for status webhooks.
func postStatusOfLastMessage(t *testing.T, meta *fakes.WhatsAppServer, n *appliancetest.Node, status string) {
	time.Sleep(5 * time.Second)
	_, data, _ := strings.Cut(string(meta.LastBody()), `"biz_opaque_callback_data":"`)
	data, _, _ = strings.Cut(data, `"`)
	update := map[string]any{"id": "wamid.1", "status": status, "timestamp": time.Now().Unix(),
		"biz_opaque_callback_data": data}
	if status == "failed" {
		update["errors"] = []any{map[string]any{"code": 131047, "message": "Re-engagement message"}}
	}
	body := fakes.WhatsAppStatusBody(update)
	code, text := n.RequestWithoutDefaultHeaders("POST", "/hooks/whatsapp", string(body),
		"X-Hub-Signature-256", fakes.HubSignature(fakes.WhatsAppAppSecret, body))
	if code != 200 {
		t.Errorf("post the status %s: %d %s", status, code, text)
	}
}

// Meta responds with 200 to every test here. The operator talks to node 1, and Meta to node 2.
func TestProviderTestSucceedsOnlyIfWhatsAppReportsDelivery(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		meta := acceptance.NewUnlimitedWhatsAppServer(t, 1, fakes.NewFaultRules(t, 1))
		c := appliancetest.StartCluster(t, 2, acceptance.WithWhatsApp(t, meta))
		for _, test := range []struct {
			statuses, wantErr string
			wantWait          time.Duration
		}{
			{"sent failed", "131047", 10 * time.Second},
			{"delivered", "", 5 * time.Second},
			{"read", "", 5 * time.Second},
			{"sent", "may be offline", 20 * time.Second},
			{"", "/hooks/whatsapp", 20 * time.Second},
		} {
			posted := make(chan struct{})
			go func() {
				defer close(posted)
				for status := range strings.FieldsSeq(test.statuses) {
					postStatusOfLastMessage(t, meta, c.Nodes[2], status)
				}
			}()
			start := time.Now()
			resp, err := c.Nodes[1].Admin.TestProvider(t.Context(), "whatsapp", acceptance.PhoneNumber(0))
			waited := time.Since(start).Truncate(time.Second)
			<-posted
			if (err == nil) != (test.wantErr == "") || err != nil && !strings.Contains(err.Error(), test.wantErr) ||
				waited != test.wantWait {
				t.Errorf("%+v: got %+v, %v after %v", test, resp, err, waited)
			}
		}
	})
}

func TestProviderTestSeesReportThatPrecedesResponse(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		rules := fakes.NewFaultRules(t, 1).ForRecipient(acceptance.PhoneNumber(0),
			fakes.FaultStatusUpdatesBeforeResponse)
		meta := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
		meta.SetAsyncFailureRate(1)
		n := appliancetest.Start(t, acceptance.WithWhatsApp(t, meta))
		meta.PostUpdatesTo(n.URL + "/hooks/whatsapp")
		_, err := n.Admin.TestProvider(t.Context(), "whatsapp", acceptance.PhoneNumber(0))
		if err == nil || !strings.Contains(err.Error(), "131026") {
			t.Errorf("got %v, want the reported error", err)
		}
	})
}

func TestProviderTestWaitsForReportThatAnotherProviderVerifies(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		meta := acceptance.NewUnlimitedWhatsAppServer(t, 1, fakes.NewFaultRules(t, 1))
		n := appliancetest.Start(t, acceptance.WithWhatsApp(t, meta), func(c *config.Config) {
			second := config.Provider{Channel: "whatsapp", WhatsApp: c.Channels.WhatsApp,
				UnknownOutcomePolicy: "retry"}
			second.WhatsApp.AppSecretFile = acceptance.NewKeyFile(t)
			c.Providers = map[string]*config.Provider{"second": &second}
		})
		var posted sync.WaitGroup
		posted.Go(func() { postStatusOfLastMessage(t, meta, n, "delivered") })
		_, err := n.Admin.TestProvider(t.Context(), "second", acceptance.PhoneNumber(0))
		posted.Wait()
		must(t, "test the provider", err)
	})
}
