package appliance_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/config"
	"forebay/appliance/monitor"
	"forebay/appliance/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/sink/sinktest"
)

// TestFailingEndpointsAreTold: an endpoint that answers 410 or has failed for days is
// switched off. Its account is told before and then, by its feed and its callback address;
// operators find it in the status and the list of endpoints, and no alert is raised.
func TestFailingEndpointsAreTold(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) {
			c.CircuitBreaker.FailureThreshold = 1000 // a host behind an open breaker fails no more
		})
		told := appliancetest.NewWebhookReceiver(t)
		address := told.URL + "/account"
		_, err := n.Admin.PatchAccount(t.Context(), "acme", account.Changes{CallbackURL: &address})
		must(t, "set the callback address", err)
		rules := sinktest.NewFaultRules(t, 3).ForRecipient("/gone", "410").ForRecipient("/ill", "503")
		r := sinktest.NewWebhookReceiver(t, false, rules)
		gone, secret := n.AddEndpoint(r.URL() + "/gone")
		r.AddSecret(secret)
		ill, secret := n.AddEndpoint(r.URL() + "/ill")
		r.AddSecret(secret)
		events := n.OpenStream()
		awaitTold := func(kind, id string) {
			t.Helper()
			appliancetest.Eventually(t, time.Minute, kind+" is told of "+id, func() bool {
				return strings.Contains(events.First(kind), id) && slices.ContainsFunc(told.Bodies("/account"), func(body string) bool {
					return strings.Contains(body, kind) && strings.Contains(body, id)
				})
			})
		}
		awaitCount := func(failing, disabled int) {
			t.Helper()
			var s monitor.Status
			appliancetest.Eventually(t, time.Minute, fmt.Sprintf("%d endpoints fail and %d are off", failing, disabled), func() bool {
				s, err = n.Admin.Status(t.Context())
				must(t, "status", err)
				return s.Webhooks.Failing == failing && s.Webhooks.Disabled == disabled
			})
			if len(s.Alerts) > 0 {
				t.Errorf("an account's address raises an alert: %+v", s.Alerts)
			}
		}
		awaitCount(0, 0)

		n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "webhook", "to": gone, "body": "{}"}), "failed")
		awaitTold("endpoint.disabled", gone)
		awaitCount(0, 1)

		// An endpoint is switched off after five days of failures: three are over when this one fails again.
		must(t, "look back", n.KeepHealth(t.Context(), ill, endpoint.Health{FailingSince: time.Now().Add(-72 * time.Hour)}))
		late := n.MustSubmit(map[string]any{"channel": "webhook", "to": ill, "body": "{}"})
		awaitTold("endpoint.failing", ill)
		awaitCount(1, 1)
		list, err := n.Admin.Endpoints(t.Context(), "")
		must(t, "list the endpoints", err)
		if len(list) != 2 || list[0].ID != gone || list[0].DisabledReason != endpoint.DisabledGone || list[0].URL != "" || list[1].ID != ill ||
			list[1].State != endpoint.Failing || list[1].LastResponse != "503" || list[1].Account != "acme" {
			t.Fatalf("endpoints that fail: %+v", list)
		}
		if rules.Hits("503") == 0 || rules.Hits("410") == 0 {
			t.Error("no fault was seen: nothing is proved")
		}
		rules.Clear()
		n.WaitForStatus(late, "delivered") // a success that came later would end what is kept below
		awaitCount(0, 1)
		must(t, "switch it on", n.Admin.EnableEndpoint(t.Context(), gone))
		awaitCount(0, 0)

		rules.ForRecipient("/ill", "503")
		must(t, "look back", n.KeepHealth(t.Context(), ill, endpoint.Health{FailingSince: time.Now().Add(-121 * time.Hour), Warned: true}))
		n.MustSubmit(map[string]any{"channel": "webhook", "to": ill, "body": "{}"})
		awaitCount(0, 1)
	})
}

// TestCallbackOfAnAccountIsHeldToTheConfiguration: an account's callback address may
// be http exactly where those of messages may.
func TestCallbackOfAnAccountIsHeldToTheConfiguration(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		plain := "http://127.0.0.1:1/hook"
		for _, allowed := range []bool{false, true} {
			options := []appliancetest.Option{}
			if allowed {
				options = append(options, appliancetest.WithWebhooks)
			}
			n := appliancetest.Start(t, options...)
			_, patched := n.Admin.PatchAccount(t.Context(), "acme", account.Changes{CallbackURL: &plain})
			_, created := n.Admin.CreateAccount(t.Context(), cluster.CreateAccountRequest{ID: "other", Plan: "development", CallbackURL: plain})
			for what, err := range map[string]error{"change": patched, "create": created} {
				if allowed != (err == nil) || !allowed && !strings.Contains(err.Error(), "channels.webhook.allow_http") {
					t.Errorf("allow_http %v: %s an account with %s: %v", allowed, what, plain, err)
				}
			}
			a, err := n.Admin.Account(t.Context(), "acme")
			must(t, "show the account", err)
			if got := a.CallbackURL == plain; got != allowed {
				t.Errorf("allow_http %v: the account's address is %q", allowed, a.CallbackURL)
			}
			status, text := n.Request(http.MethodPost, "/v1/messages", `{"channel":"archive","body":"b","callback_url":"`+plain+`"}`)
			if (status == http.StatusAccepted) != allowed {
				t.Errorf("allow_http %v: a message with that address: %d %s", allowed, status, text)
			}
		}
	})
}
