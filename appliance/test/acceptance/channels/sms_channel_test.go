package channels

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

func TestSMSKeepsTheChannelThatItWasSubmittedWith(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newSMSVendors(t, "sms", "preset: twilio", "newer", "channel: sms, preset: twilio")
		n := v.start(options...)
		for i, c := range []struct{ channel, provider string }{
			{"sms", "sms"}, {"sms", "newer"}, {"http", "sms"}, {"http", "newer"},
		} {
			submission := smsSubmission(c.provider, acceptance.PhoneNumber(i))
			submission["channel"] = c.channel
			id := n.MustSubmit(submission)
			n.WaitForStatus(id, "sent")
			v.requestsFor(acceptance.PhoneNumber(i))[0].report(n, "delivered")
			wantSMS(t, n, id, "delivered final")
		}
		time.Sleep(time.Minute)
		usage := n.MustGet("/v1/usage?format=csv")
		for _, channel := range []string{"sms", "http"} {
			listed := strings.Count(n.MustGet("/v1/messages?channel="+channel), `"channel":`)
			counted := n.Metric(`forebay_messages_accepted_total{channel="` + channel)
			if listed != 2 || counted != 2 || !strings.Contains(usage, ","+channel+",delivered,2") {
				t.Errorf("%s: listed %d, counted %v, and the usage is\n%s",
					channel, listed, counted, usage)
			}
		}
	})
}

func TestSMSUnderEitherNameNeedsSMSInThePlan(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := newSMSVendors(t, "sms", "preset: twilio", "chat", "preset: slack").start()
		acme, err := n.Admin.Account(t.Context(), "acme")
		must(t, "read the account", err)
		for planChannel, want := range map[string][4]int{
			"http": {403, 403, 202, 403}, "sms": {202, 202, 403, 403}, "email": {403, 403, 403, 403},
		} {
			_, err := admin.Call[any](t.Context(), n.Admin.Client, "PUT /plans/"+acme.Plan,
				map[string]any{"channels": []string{planChannel}})
			must(t, "change the plan", err)
			for i, m := range [][]any{
				{"sms", "sms", acceptance.Patient}, {"http", "sms", " " + acceptance.Patient},
				{"http", "chat", "C0123456789"}, {"sms", "chat", "C0123456789"},
			} {
				status, r := n.Submit(
					fmt.Sprintf(`{"channel":%q,"provider":%q,"to":%q,"body":"Hello"}`, m...))
				if status != want[i] {
					t.Errorf("a plan with %s: %v got %d, want %d", planChannel, m, status, want[i])
				} else if status == http.StatusAccepted && m[1] == "sms" {
					n.WaitForStatus(r.ID, "sent") // the drain checks the plan again
				}
			}
		}
	})
}

// The providers "email" and "whatsapp" serve every account, but one named "sms" never has.
func TestSMSUsesOnlyAnAssignedProviderForPhoneNumbers(t *testing.T) {
	testenv.SkipIfShort(t)
	for isCaptured, want := range map[bool]int{false: 403, true: 202} {
		t.Run(fmt.Sprint("capture=", isCaptured), func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				v := newSMSVendors(t, "sms", "channel: sms, preset: twilio", "chat", "preset: slack")
				n := v.start(func(c *config.Config) { c.Channels.CaptureOnly = isCaptured })
				acme, err := n.Admin.Account(t.Context(), "acme")
				must(t, "read the account", err)
				_, err = admin.Call[any](t.Context(), n.Admin.Client, "PUT /plans/"+acme.Plan,
					map[string]any{"providers": []string{"sms"}}) // the account's own list overrides it
				must(t, "change the plan", err)
				sendWith := func(providers ...string) (status, requests int) {
					_, err := n.Admin.PatchAccount(t.Context(), "acme",
						account.FieldChanges{Providers: &providers})
					must(t, "assign the providers", err)
					status, r := n.Submit(`{"channel":"sms","to":"` + acceptance.Patient + `","body":"Hello"}`)
					if status == http.StatusAccepted {
						n.WaitForStatus(r.ID, "sent")
					}
					return status, len(v.requestsFor(acceptance.Patient))
				}
				if status, requests := sendWith("chat"); status != want || requests != 0 {
					t.Errorf("without the provider: got %d and %d requests", status, requests)
				}
				if status, requests := sendWith("chat", "sms"); status != 202 || requests != 1 {
					t.Errorf("with the provider: got %d and %d requests", status, requests)
				}
			})
		})
	}
}
