package channels

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// TestWebhooksUseEndpointSecretAndHeaders checks that webhooks use their endpoint's signing secret
// and headers. Each endpoint must have a secret of its own, shared neither with other endpoints nor with the account. An endpoint that was
// disabled by a 410 response must stay disabled after a restart.
func TestWebhooksUseEndpointSecretAndHeaders(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		rules := fakes.NewFaultRules(t, 1).ForRecipient("/gone", "410")
		receiverOne, receiverTwo := fakes.NewWebhookReceiver(t, false, rules, "whsec_"),
			fakes.NewWebhookReceiver(t, false, rules, "whsec_")
		firstEndpointID, secretOne := n.AddEndpoint(receiverOne.URL() + "/one?key=1")
		secondEndpointID, secondEndpointSecret := n.AddEndpoint(receiverTwo.URL() + "/two")
		receiverOne.AddSecret(secretOne)
		receiverTwo.AddSecret(secondEndpointSecret)
		accountSecret, err := n.Admin.WebhookSecret(t.Context(), "acme")
		must(t, "get the account's secret", err)
		appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](n, "PATCH", "/"+firstEndpointID,
			map[string]any{"headers": map[string]any{"authorization": "Bearer 4711"}})
		for _, to := range []string{firstEndpointID, secondEndpointID} {
			id := n.MustSubmit(map[string]any{"channel": "webhook", "to": to, "body": "{}"})
			n.WaitForStatus(id, "delivered")
			if _, text := n.Request("GET", "/v1/messages/"+id, ""); !strings.Contains(text, `"to":"`+to+`"`) {
				t.Errorf("a message to %s: %s", to, text)
			}
		}
		if status, text := n.Request("POST", "/v1/messages",
			`{"channel":"webhook","to":"ep_aaaaaaaaaaaaaaaa","body":"x"}`); status != 422 ||
			!strings.Contains(text, "#/to") {
			t.Errorf("message to an unknown endpoint: got %d %s, want 422", status, text)
		}
		if got := receiverOne.Requests()[0].Header.Get("Authorization"); got != "Bearer 4711" ||
			receiverTwo.Requests()[0].Header.Get("Authorization") != "" {
			t.Errorf("the first endpoint got Authorization %q, and the second got the headers %v",
				got, receiverTwo.Requests()[0].Header)
		}
		if secretOne == secondEndpointSecret || accountSecret.Secret == secretOne {
			t.Error("an endpoint shares its secret with another endpoint or the account")
		}

		rotatedSecret := appliancetest.MustCallEndpointsAPI[message.WebhookSecret](n, "POST",
			"/"+firstEndpointID+"/secret/rotate", nil)
		if rotatedSecret.Previous != secretOne || rotatedSecret.Secret == secretOne {
			t.Errorf("rotated: %+v", rotatedSecret)
		}
		for _, validSecret := range []string{rotatedSecret.Secret, secretOne} {
			receiverOne.AddSecret(validSecret)
			n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "webhook", "to": firstEndpointID, "body": "{}"}),
				"delivered")
		}

		goneEndpointID, secret := n.AddEndpoint(receiverTwo.URL() + "/gone")
		receiverTwo.AddSecret(secret)
		wantFailure := func(want string) {
			t.Helper()
			v := n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "webhook", "to": goneEndpointID, "body": "{}"}),
				"failed")
			if v.Error.Code != want {
				t.Errorf("got %s, want %s", v.Error.Code, want)
			}
		}
		wantFailure("recipient_refused")
		wantFailure("endpoint_disabled")
		n = n.Restart()
		wantFailure("endpoint_disabled")
		if e := appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](n, "GET", "/"+goneEndpointID,
			nil); e.DisabledReason != endpoint.DisabledAfterHTTP410 || e.LastResponse != "410" {
			t.Errorf("endpoint after a 410: got %+v, want it disabled", e)
		}
		sendTestEvent := func() httpapi.AttemptView {
			return appliancetest.MustCallEndpointsAPI[httpapi.AttemptView](n, "POST", "/"+goneEndpointID+"/test", nil)
		}
		if attempt := sendTestEvent(); attempt.Error == nil || attempt.Error.Code != "endpoint_disabled" {
			t.Errorf("test event to a disabled endpoint: got %+v, want endpoint_disabled", attempt)
		}
		appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](n, "POST", "/"+goneEndpointID+"/enable", nil)
		// A 410 response to a test event must not disable the endpoint again.
		if attempt := sendTestEvent(); attempt.ChannelCode != "410" {
			t.Errorf("test event: got %+v, want 410", attempt)
		}
		rules.Clear()
		if attempt := sendTestEvent(); attempt.Outcome != "sent" {
			t.Errorf("test event after the receiver has recovered: got %+v, want sent", attempt)
		}
		n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "webhook", "to": goneEndpointID, "body": "{}"}),
			"delivered")
		if violations := slices.Concat(receiverOne.Violations(), receiverTwo.Violations()); len(violations) > 0 {
			t.Errorf("a real receiver would reject: %q", violations)
		}
	})
}

// TestPendingMessagesAreRetriedOnURLChangeAndCanceledOnEndpointDeletion queues messages, restarts
// the node, and then checks two things:
//
//   - When an endpoint's dead URL is replaced with a working one, the endpoint's pending messages
//     are delivered promptly. They do not wait for their next retry, which is about an hour away.
//   - Deleting an endpoint cancels its pending messages.
func TestPendingMessagesAreRetriedOnURLChangeAndCanceledOnEndpointDeletion(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks, acceptance.WithLongBackoff)...)
		r := fakes.NewWebhookReceiver(t, false, nil)
		movedEndpointID, secret := n.AddEndpoint("http://127.0.0.1:1/moves")
		r.AddSecret(secret)
		deletedEndpointID, _ := n.AddEndpoint("http://127.0.0.1:1/ends")
		pendingIDsByEndpoint := map[string][]string{}
		for _, to := range []string{
			movedEndpointID, deletedEndpointID, movedEndpointID, deletedEndpointID, movedEndpointID, deletedEndpointID,
		} {
			id := n.MustSubmit(map[string]any{"channel": "webhook", "to": to, "body": "{}"})
			pendingIDsByEndpoint[to] = append(pendingIDsByEndpoint[to], id)
			appliancetest.Eventually(t, time.Minute, "the message is queued", func() bool {
				return n.GetMessage(id).Status == "queued"
			})
		}
		n = n.Restart()
		appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](n, "PATCH", "/"+movedEndpointID,
			map[string]any{"url": r.URL() + "/new"})
		appliancetest.MustCallEndpointsAPI[any](n, http.MethodDelete, "/"+deletedEndpointID, nil)
		for _, id := range pendingIDsByEndpoint[movedEndpointID] {
			n.WaitForStatus(id, "delivered")
		}
		for _, id := range pendingIDsByEndpoint[deletedEndpointID] {
			n.WaitForStatus(id, "canceled")
		}
	})
}

// A client rotates an endpoint's secret, but the response is lost. The client retries on another
// node, possibly after all nodes have restarted. The secret that the receiver uses must stay valid.
func TestRetriedSecretRotationAppliesOnceAcrossNodesAndRestarts(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks)
		r := fakes.NewWebhookReceiver(t, false, nil)
		id, secret := c.Nodes[1].AddEndpoint(r.URL())
		r.AddSecret(secret)
		responses := map[string]bool{}
		var mu sync.Mutex
		rotateOnAllNodes := func() {
			var clients sync.WaitGroup
			for _, n := range c.Nodes {
				clients.Go(func() {
					status, text := n.Request("POST", "/v1/endpoints/"+id+"/secret/rotate", "",
						"Idempotency-Key", "rotate")
					if status != http.StatusOK || !strings.Contains(text, `"previous":"`+secret) {
						t.Errorf("rotate: got %d %s, want 200 with the receiver's secret as the previous one",
							status, text)
					}
					mu.Lock()
					defer mu.Unlock()
					responses[text] = true
				})
			}
			clients.Wait()
		}
		rotateOnAllNodes()
		for node := range uint16(3) {
			c.Kill(node + 1)
		}
		c.Start(1, 2, 3)
		rotateOnAllNodes()
		if len(responses) != 1 {
			t.Errorf("got %d different responses, want 1", len(responses))
		}
		n := c.Nodes[2]
		n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "webhook", "to": id, "body": "{}"}), "delivered")
	})
}

// Every admin API operation that changes an endpoint must reject unknown JSON fields and honor the
// Idempotency-Key header. The test gets the operations from GET /operations, so it also covers
// operations that are added later.
func TestOperatorEndpointChangesRejectUnknownFieldsAndAreIdempotent(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const token = "correct-horse"
		n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) { c.HTTP.AdminToken = token })
		id, _ := n.AddEndpoint("https://hooks.test/in")
		routes, err := admin.Call[admin.ListResponse[string]](t.Context(), n.Admin.Client, "GET /operations", nil)
		must(t, "list the operations", err)
		testedCount := 0
		for _, route := range routes.Data {
			method, path, _ := strings.Cut(route, " ")
			if method == http.MethodGet || !strings.HasPrefix(path, "/endpoints") {
				continue
			}
			testedCount++
			send := func(body string) string {
				url := n.OpsURL + "/admin/v1" + strings.Replace(path, ":endpoint", id, 1)
				req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
				must(t, route, err)
				req.Header = http.Header{
					"Authorization": {"Bearer " + token}, "Content-Type": {"application/json"},
					"Idempotency-Key": {route},
				}
				resp, err := n.Client.Do(req)
				must(t, route, err)
				defer resp.Body.Close()
				return fmt.Sprint(resp.StatusCode, " ", resp.Header.Get("Idempotent-Replayed"))
			}
			got, want := []string{send(`{"unheard_of":1}`), send("{}"), send("{}")},
				[]string{"400 ", "200 ", "200 true"}
			if !slices.Equal(got, want) {
				t.Errorf("%s: got the statuses and Idempotent-Replayed headers %q, want %q", route, got, want)
			}
		}
		if testedCount == 0 {
			t.Error("no operation changes an endpoint")
		}
	})
}
