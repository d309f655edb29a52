package channels

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/raftstate/breaker"
)

// repairableReceiver refuses connections until it is started.
type repairableReceiver struct {
	t       *testing.T
	address string

	mu         sync.Mutex
	status     int
	acceptedAt []time.Time // of real events
}

func newRepairableReceiver(t *testing.T) *repairableReceiver {
	l := sim.Listen(t)
	must(t, "free the port", l.Close())
	return &repairableReceiver{t: t, address: l.Addr().String(), status: http.StatusOK}
}

func (r *repairableReceiver) url(path string) string { return "http://" + r.address + path }
func (r *repairableReceiver) breakerName() string    { return "webhook:" + r.address }

func (r *repairableReceiver) start() {
	l, err := sim.NetworkOf(r.t).Host(sim.ServerHost).Listen("tcp", r.address)
	must(r.t, "listen", err)
	r.serve(l)
}

func (r *repairableReceiver) serve(l net.Listener) {
	server := &httptest.Server{Listener: l, Config: &http.Server{Handler: r}}
	server.Start()
	r.t.Cleanup(server.Close)
}

func (r *repairableReceiver) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	r.mu.Lock()
	defer r.mu.Unlock()
	w.WriteHeader(r.status)
	if r.status == http.StatusOK && req.Header.Get("forebay-test-event") == "" {
		r.acceptedAt = append(r.acceptedAt, time.Now())
	}
}

func (r *repairableReceiver) respondWith(status int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.status = status
}

func (r *repairableReceiver) accepted() []time.Time {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.acceptedAt)
}

func getJSON[T any](t *testing.T, n *appliancetest.Node, path string) (v T) {
	t.Helper()
	must(t, "decode "+path, json.Unmarshal([]byte(n.MustGet(path)), &v))
	return v
}

func healthOf(t *testing.T, n *appliancetest.Node, id string) httpapi.EndpointHealthView {
	t.Helper()
	return getJSON[httpapi.EndpointHealthView](t, n, "/v1/endpoints/"+id+"/health")
}

func mustPost(t *testing.T, n *appliancetest.Node, path, body string) (text string) {
	t.Helper()
	status, text := n.Request(http.MethodPost, path, body)
	if status >= 300 {
		t.Fatalf("POST %s: got %d %s", path, status, text)
	}
	return text
}

func TestTryingNowReleasesTheBacklogOfAllNodes(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, acceptance.WithLongBackoff,
			func(c *config.Config) { c.CircuitBreaker.RecoveryTime = time.Hour })
		idle := c.Nodes[3] // has no message for the endpoint, and takes the click

		for _, action := range []struct{ path, body string }{
			{"/v1/endpoints/ENDPOINT/test", ""},
			{"/v1/endpoints/ENDPOINT/retry", ""},
			{"/v1/endpoints/ENDPOINT/enable", ""},
			{"/v1/endpoints/ENDPOINT/resend", `{"since": "1999-01-01T00:00:00Z", "until": "1999-01-02T00:00:00Z"}`},
			{"/v1/messages/EXPIRED/resend", ""},
		} {
			receiver := newRepairableReceiver(t)
			id, _ := c.Nodes[1].AddEndpoint(receiver.url("/"))
			acceptance.AwaitRaftCatchUp(t, c.Nodes[2])
			expired := acceptance.SubmitWebhook(c.Nodes[1], id, map[string]any{"ttl_seconds": 1})
			for i := range 30 {
				acceptance.SubmitWebhook(c.Nodes[uint16(1+i%2)], id, nil)
			}
			time.Sleep(5 * time.Second)

			h := healthOf(t, idle, id)
			if h.State != "failing" || h.Waiting.Count != 30 || h.Waiting.HoldReason != "breaker_open" ||
				h.Waiting.NextAttemptAt.IsZero() || h.Failed.Count != 1 || h.LastAttempt.NoResponse != "connection_refused" {
				t.Fatalf("in the outage: got %+v, %+v", h, h.LastAttempt)
			}

			receiver.start()
			clickedAt := time.Now()
			mustPost(t, idle, strings.NewReplacer("ENDPOINT", id, "EXPIRED", expired).Replace(action.path), action.body)
			time.Sleep(3 * time.Second)
			if got := receiver.accepted(); len(got) < 30 || got[0].Sub(clickedAt) > 2*time.Second {
				t.Errorf("%s at %v: got deliveries at %v, want 30 that start within 2 s", action.path, clickedAt, got)
			}
			if h = healthOf(t, idle, id); h.State != "healthy" || h.Waiting.Count != 0 {
				t.Errorf("after %s: got %+v, want a healthy endpoint without a backlog", action.path, h)
			}
		}
	})
}

func TestTryingNowNeitherHammersAHostNorTouchesANeighbor(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n, receiver := appliancetest.Start(t, appliancetest.WithWebhooks), newRepairableReceiver(t)
		var endpoints []string
		for i := range 3 {
			id, _ := n.AddEndpoint(receiver.url(fmt.Sprint("/", i)))
			endpoints = append(endpoints, id)
			for range 5 {
				acceptance.SubmitWebhook(n, id, nil)
			}
		}
		time.Sleep(5 * time.Second)

		ownKey, neighborKey := n.APIKey, appliancetest.EnsureAccount(t, n.Admin, "neighbor", "enterprise")
		n.APIKey = neighborKey
		neighbors := acceptance.SubmitWebhook(n, receiver.url("/neighbor"), nil)
		n.APIKey = ownKey

		clickFor := func(seconds int) (attempts float64) {
			before := n.Metric(`forebay_channel_attempts_total`)
			for i := range 20 * seconds {
				n.Request(http.MethodPost, "/v1/endpoints/"+endpoints[i%3]+"/retry", "")
				time.Sleep(time.Second / 20)
			}
			return n.Metric(`forebay_channel_attempts_total`) - before
		}
		before := acceptance.MustBreakerStatus(t, n, receiver.breakerName())
		if got := clickFor(10); got < 9 || got > 11 {
			t.Errorf("200 clicks in 10 s made %v attempts, want one a second", got)
		}
		if after := acceptance.MustBreakerStatus(
			t,
			n,
			receiver.breakerName(),
		); !after.NextProbeAt.Equal(
			before.NextProbeAt,
		) {
			t.Errorf("the regular probe has moved from %v to %v", before.NextProbeAt, after.NextProbeAt)
		}

		_, err := n.Admin.ForceBreaker(t.Context(), receiver.breakerName(), "open")
		must(t, "force the breaker open", err)
		receiver.start()
		test := mustPost(t, n, "/v1/endpoints/"+endpoints[0]+"/test", "")
		if got := clickFor(3); got != 0 || !strings.Contains(test, "not_attempted") {
			t.Errorf("behind a forced breaker: got %v attempts and the test %s, want none", got, test)
		}

		n.APIKey = neighborKey
		if got := n.GetMessage(neighbors).Attempts; len(got) != 0 {
			t.Errorf("the neighbor's message was used as a probe: %+v", got)
		}
	})
}

func TestRetriesOfAHostThatRespondsAreLimited(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n, receiver := appliancetest.Start(
			t,
			appliancetest.WithWebhooks,
			acceptance.WithLongBackoff,
		), newRepairableReceiver(
			t,
		)
		receiver.respondWith(http.StatusInternalServerError)
		receiver.start()
		id, _ := n.AddEndpoint(receiver.url("/"))
		waiting := acceptance.SubmitWebhook(n, id, nil)

		statuses := map[int]int{}
		for i := range 45 {
			time.Sleep(2 * time.Second)
			status, _ := n.Request(http.MethodPost, "/v1/endpoints/"+id+[]string{"/retry", "/enable"}[i%2], "")
			statuses[status]++
		}
		if got := n.Metric(`forebay_channel_attempts_total`); got != 7 || statuses[http.StatusTooManyRequests] != 39 {
			t.Errorf("45 requests in 90 s: got %v attempts and %v, want 6 retries", got, statuses)
		}

		receiver.respondWith(http.StatusOK)
		mustPost(t, n, "/v1/endpoints/"+id+"/test", "")
		time.Sleep(2 * time.Second)
		if got := n.GetMessage(waiting).Status; got != "delivered" {
			t.Errorf("after a test has arrived, the message is %s", got)
		}
	})
}

func TestTestsAreAlwaysSentAndNeverOpenTheBreaker(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n, receiver := appliancetest.Start(t, appliancetest.WithWebhooks), newRepairableReceiver(t)
		id, _ := n.AddEndpoint(receiver.url("/"))
		failTests := func() {
			t.Helper()
			for range 8 {
				if got := mustPost(
					t,
					n,
					"/v1/endpoints/"+id+"/test",
					"",
				); !strings.Contains(
					got,
					"connection_refused",
				) {
					t.Fatalf("got %s, want a refused connection", got)
				}
			}
		}

		failTests()
		state := acceptance.MustBreakerStatus(t, n, receiver.breakerName()).State
		if h := healthOf(t, n, id); state != breaker.StateClosed || h.State != "untried" || h.Failed.Count != 0 {
			t.Errorf("after failed tests: got the breaker %s and %+v, want them to count nowhere", state, h)
		}

		for range 10 {
			acceptance.SubmitWebhook(n, id, nil)
		}
		time.Sleep(5 * time.Second)
		if state := acceptance.MustBreakerStatus(t, n, receiver.breakerName()).State; state != breaker.StateOpen {
			t.Fatalf("after failed deliveries, the breaker is %s", state)
		}
		failTests()
	})
}

func TestEndpointStateFollowsTheLatestAttemptOfAnyNode(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, acceptance.WithLongBackoff)
		receiver := newRepairableReceiver(t)
		receiver.start()
		id, _ := c.Nodes[1].AddEndpoint(receiver.url("/"))
		acceptance.AwaitRaftCatchUp(t, c.Nodes[2])
		want := func(when, state string) {
			t.Helper()
			time.Sleep(time.Second)
			listed, err := c.Nodes[3].Admin.Endpoints(t.Context(), "acme")
			must(t, "list the endpoints", err)
			got := []string{healthOf(t, c.Nodes[3], id).State, listed[0].State,
				getJSON[httpapi.EndpointView](t, c.Nodes[3], "/v1/endpoints/"+id).State}
			if len(slices.Compact(slices.Clone(got))) != 1 || got[0] != state {
				t.Errorf("%s: got %v, want %s", when, got, state)
			}
		}

		// From the second failure on node 1, nothing is written to Raft.
		for i, status := range []int{500, 200, 500, 200, 500} {
			receiver.respondWith(status)
			acceptance.SubmitWebhook(c.Nodes[uint16(1+i%2)], id, nil)
			want(fmt.Sprint("response ", i+1), map[int]string{200: "healthy", 500: "failing"}[status])
		}
		if unhealthy, err := c.Nodes[1].Admin.Endpoints(t.Context(), ""); err != nil || len(unhealthy) != 1 {
			t.Errorf("the unhealthy endpoints: got %+v, %v; want one", unhealthy, err)
		}

		if got := mustPost(t, c.Nodes[3], "/v1/endpoints/"+id+"/enable", ""); !strings.Contains(got, `"failing"`) {
			t.Errorf("enabling: got %s, want an endpoint that is still failing", got)
		}
	})
}

func TestEndpointHealthSurvivesARestart(t *testing.T) {
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		id, _ := n.AddEndpoint(appliancetest.NewWebhookReceiver(t).URL)
		n.WaitForStatus(acceptance.SubmitWebhook(n, id, nil), "delivered")
		for range 101 { // more than a page
			mustPost(t, n, "/v1/endpoints/"+id+"/test", "")
		}

		n = n.Restart()
		if h := healthOf(t, n, id); h.State != "healthy" || !h.LastAttempt.Delivered {
			t.Errorf("got %+v, want the delivery from before the restart", h)
		}

		time.Sleep(time.Second)
		n.Request(http.MethodPatch, "/v1/endpoints/"+id, `{"url": "http://127.0.0.1:9/"}`)
		if h := healthOf(t, n, id); h.State != "untried" {
			t.Errorf("with a new URL: got %+v, want an untried endpoint", h)
		}
	})
}

func TestOldFailureDoesNotOutweighASuccessThatANodeHasForgotten(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, acceptance.WithLongBackoff)
		receiver := newRepairableReceiver(t)
		receiver.start()
		id, _ := c.Nodes[1].AddEndpoint(receiver.url("/"))
		acceptance.AwaitRaftCatchUp(t, c.Nodes[2])
		for i, status := range []int{200, 500, 200} {
			receiver.respondWith(status)
			acceptance.SubmitWebhook(c.Nodes[uint16(min(1+i, 2))], id, nil)
			time.Sleep(2 * time.Second)
		}

		c.Stop(2)
		if h := healthOf(t, c.Nodes[1], id); h.State != "healthy" || h.Waiting.Count != 1 {
			t.Errorf("got %+v, want a healthy endpoint with one waiting message", h)
		}
	})
}

func TestOrderedEndpointKeepsTheAttemptsOfAMessageThatEnds(t *testing.T) {
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		fewRetries := func(c *config.Config) { c.Delivery.BaseDelay, c.Delivery.MaxDelay = time.Second, time.Minute }
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks, fewRetries)...)
		receiver := newRepairableReceiver(t)
		receiver.respondWith(http.StatusGatewayTimeout)
		receiver.start()

		for status, fields := range map[string]map[string]any{"canceled": nil, "expired": {"ttl_seconds": 8}} {
			endpoint := appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](n, http.MethodPost, "",
				map[string]any{"url": receiver.url("/" + status), "ordered": true})
			before := n.Metric(`forebay_channel_attempts_total`)
			id := acceptance.SubmitWebhook(n, endpoint.ID, fields)
			time.Sleep(5 * time.Second)
			if status == "canceled" {
				mustPost(t, n, "/v1/messages/"+id+"/cancel", "")
			}

			got := len(n.WaitForStatus(id, status).Attempts)
			if want := n.Metric(`forebay_channel_attempts_total`) - before; want < 2 || got != int(want) {
				t.Errorf("%s: got %d attempts for %v requests", status, got, want)
			}
		}
	})
}
