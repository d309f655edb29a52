package acceptance

import (
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/httpapi"
	"forebay/raftstate/endpoint"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// TestEndpoints: each has a secret and headers of its own, by which address or id it is named, and
// no receiver's secret verifies another's or the account's. One that is gone stays switched off
// over a restart.
func TestEndpoints(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		rules := sinktest.NewFaultRules(t, 1).ForRecipient("/gone", "410")
		one, two := sinktest.NewWebhookReceiver(t, false, rules, "whsec_"), sinktest.NewWebhookReceiver(t, false, rules, "whsec_")
		idOne, secretOne := n.AddEndpoint(one.URL() + "/one?key=1")
		idTwo, secretTwo := n.AddEndpoint(two.URL() + "/two")
		one.AddSecret(secretOne)
		two.AddSecret(secretTwo)
		own, err := n.Admin.WebhookSecret(t.Context(), "acme")
		must(t, "ask for the account's secret", err)
		appliancetest.EndpointRequest[httpapi.EndpointView](n, "PATCH", "/"+idOne, map[string]any{"headers": map[string]any{"authorization": "Bearer 4711"}})
		for to, want := range map[string]string{idOne: idOne, one.URL() + "/one?key=1": idOne, idTwo: idTwo, two.URL() + "/two": idTwo} {
			id := n.MustSubmit(map[string]any{"channel": "webhook", "to": to, "body": "{}"})
			n.WaitForStatus(id, "delivered")
			if _, text := n.Request("GET", "/v1/messages/"+id, ""); !strings.Contains(text, `"to":"`+want+`"`) {
				t.Errorf("a message to %s: %s", to, text)
			}
		}
		if status, text := n.Request("POST", "/v1/messages", `{"channel":"webhook","to":"ep_aaaaaaaaaaaaaaaa","body":"x"}`); status != 422 ||
			!strings.Contains(text, "#/to") {
			t.Errorf("to no endpoint: %d %s", status, text)
		}
		if got := one.Requests()[0].Header.Get("Authorization"); got != "Bearer 4711" || two.Requests()[0].Header.Get("Authorization") != "" {
			t.Errorf("the first one got the header %q, and the other one %v", got, two.Requests()[0].Header)
		}
		if secretOne == secretTwo || own.Secret == secretOne {
			t.Error("two have the same secret")
		}

		rotated := appliancetest.EndpointRequest[message.WebhookSecret](n, "POST", "/"+idOne+"/secret/rotate", nil)
		if rotated.Previous != secretOne || rotated.Secret == secretOne {
			t.Errorf("rotated: %+v", rotated)
		}
		for _, good := range []string{rotated.Secret, secretOne} {
			one.AddSecret(good)
			n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "webhook", "to": idOne, "body": "{}"}), "delivered")
		}

		idGone, secret := n.AddEndpoint(two.URL() + "/gone")
		two.AddSecret(secret)
		refused := func(want string) {
			t.Helper()
			v := n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "webhook", "to": idGone, "body": "{}"}), "failed")
			if v.Error.Code != want {
				t.Errorf("got %s, want %s", v.Error.Code, want)
			}
		}
		refused("recipient_refused")
		refused("endpoint_disabled")
		n = n.Restart()
		refused("endpoint_disabled")
		if e := appliancetest.EndpointRequest[httpapi.EndpointView](n, "GET", "/"+idGone, nil); e.DisabledReason != endpoint.DisabledGone || e.LastResponse != "410" {
			t.Errorf("the endpoint that is gone: %+v", e)
		}
		if answer := appliancetest.EndpointRequest[httpapi.AttemptView](n, "POST", "/"+idGone+"/test", nil); answer.ChannelCode != "410" {
			t.Errorf("a test of it: %+v", answer)
		}
		rules.Clear()
		if answer := appliancetest.EndpointRequest[httpapi.AttemptView](n, "POST", "/"+idGone+"/test", map[string]any{"type": "a.b"}); answer.Outcome != "sent" {
			t.Errorf("a test after it came back: %+v", answer)
		}
		appliancetest.EndpointRequest[httpapi.EndpointView](n, "POST", "/"+idGone+"/enable", nil)
		n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "webhook", "to": idGone, "body": "{}"}), "delivered")
		if wrong := slices.Concat(one.Violations(), two.Violations()); len(wrong) > 0 {
			t.Errorf("a real receiver would refuse: %q", wrong)
		}
	})
}

// TestEndpointMoves: what waits for an address that has been dead for long arrives at the new one
// within moments, although its next try is hours away. What waits for an endpoint is canceled with
// it. Both also hold after a restart.
func TestEndpointMoves(t *testing.T) {
	t.Parallel()
	stores(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks, withLongPauses)...)
		r := sinktest.NewWebhookReceiver(t, false, nil)
		moves, secret := n.AddEndpoint("http://127.0.0.1:1/moves")
		r.AddSecret(secret)
		ends, _ := n.AddEndpoint("http://127.0.0.1:1/ends")
		waiting := map[string][]string{}
		for _, to := range []string{moves, ends, moves, ends, moves, ends} {
			id := n.MustSubmit(map[string]any{"channel": "webhook", "to": to, "body": "{}"})
			waiting[to] = append(waiting[to], id)
			appliancetest.Eventually(t, time.Minute, "it waits", func() bool { return n.GetMessage(id).Status == "queued" })
		}
		n = n.Restart()
		appliancetest.EndpointRequest[httpapi.EndpointView](n, "PATCH", "/"+moves, map[string]any{"url": r.URL() + "/new"})
		appliancetest.EndpointRequest[any](n, http.MethodDelete, "/"+ends, nil)
		for _, id := range waiting[moves] {
			n.WaitForStatus(id, "delivered")
		}
		for _, id := range waiting[ends] {
			n.WaitForStatus(id, "canceled")
		}
	})
}

// withLongPauses has a message that failed wait for an hour.
func withLongPauses(c *config.Config) {
	c.Delivery.BaseDelay, c.Delivery.MaxDelay = time.Hour, 4*time.Hour
}
