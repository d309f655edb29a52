package api

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/standard-webhooks/standard-webhooks/libraries/go"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/wal/message"
)

// This test simulates a platform: a product that sends webhooks to its own customers through the
// /v1 API alone. Each of the many customers has one to five endpoints. While events are submitted,
// the customers add and change endpoints, some receivers are temporarily down, and the node is
// killed repeatedly. Each event must reach exactly the endpoints that were subscribed when the
// event was accepted. The event's list of deliveries must match what the receivers got.
func TestEventsReachExactlyTheSubscribedEndpoints(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) { testPlatformEventFanOut(t) })
}

func testPlatformEventFanOut(t *testing.T, options ...appliancetest.Option) {
	const killCount, arrivalInterval = 3, 30 * time.Millisecond
	customers := testenv.IterationCount(20, 300)
	s := newMultiTenantFixture(t, options...)
	var wg sync.WaitGroup
	for i := range customers {
		wg.Go(func() { s.runCustomer(i) })
		time.Sleep(arrivalInterval)
		if i > 0 && i%(customers/(killCount+1)) == 0 {
			s.node.Kill()
			s.node = appliancetest.StartWithConfig(t, s.node.StartupConfig())
		}
	}
	wg.Wait()
	s.inOutage.Store(false)
	s.checkDeliveries(killCount * acceptance.MaxUnrecordedAttempts)
	appliancetest.WaitUntilDrained(t, s.node.Admin)
	appliancetest.CheckNoMessagesMissing(t, s.node.Admin)
}

// multiTenantFixture simulates a multi-tenant platform and its customers' webhook receivers.
type multiTenantFixture struct {
	// The node field is replaced each time the test kills the node. Concurrent goroutines must
	// therefore use the url field instead.
	node           *appliancetest.Node
	url            string
	client         *http.Client
	t              *testing.T
	apiKey         string
	receiverServer *httptest.Server
	inOutage       atomic.Bool // while set, webhook requests whose path contains "dead" get a 503

	mu sync.Mutex // guards the maps below
	// secrets maps each receiver's name to the receiver's signing secret. The names have the form
	// CUSTOMER/NUMBER.
	secrets       map[string]string
	receiverNames map[string]string // receiver name by endpoint ID
	// Deliveries received, by webhook-id header and then by receiver name.
	arrivalCounts              map[string]map[string]int
	expectedReceiversByEventID map[string][]string // receiver names by event ID
	customerByEventID          map[string]string
}

func newMultiTenantFixture(t *testing.T, options ...appliancetest.Option) *multiTenantFixture {
	s := &multiTenantFixture{t: t, secrets: map[string]string{}, receiverNames: map[string]string{},
		arrivalCounts:              map[string]map[string]int{},
		expectedReceiversByEventID: map[string][]string{}, customerByEventID: map[string]string{}}
	s.receiverServer = sim.NewServer(t, s)
	s.inOutage.Store(true)
	s.node = appliancetest.Start(t, append(options, appliancetest.WithWebhooks, func(c *config.Config) {
		c.HTTP.Listen = "127.0.0.1:8080" // a fixed port, so that the address survives a restart
		c.RateLimiting.Enabled, c.Delivery.MaxDelay = false, time.Second
	})...)
	s.url, s.client = s.node.URL, sim.Client(t)
	key, err := s.node.Admin.CreateKey(t.Context(), "",
		cluster.CreateKeyRequest{IsPlatformKey: true, AccountPrefix: "customer-"})
	must(t, "create the platform key", err)
	s.apiKey = key.Secret
	return s
}

// ServeHTTP acts as many webhook receivers. The URL path /CUSTOMER/NUMBER/… selects the receiver.
// The request's signature must be valid for the selected receiver's secret, and invalid for another
// receiver's secret.
func (s *multiTenantFixture) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	path := strings.SplitN(r.URL.Path, "/", 4)
	name := path[1] + "/" + path[2]
	s.mu.Lock()
	defer s.mu.Unlock()
	// Check that the webhook's signature is not valid under a different secret. Trying one other
	// secret is enough.
	for otherName, secret := range s.secrets {
		if otherName != name {
			if otherVerifier, secretErr := standardwebhooks.NewWebhook(secret); secretErr != nil ||
				otherVerifier.Verify(body, r.Header) == nil {
				s.t.Errorf("the secret of %s verifies a webhook for %s (%v)", otherName, name, secretErr)
			}
			break
		}
	}
	verifier, secretErr := standardwebhooks.NewWebhook(s.secrets[name])
	if err = errors.Join(err, secretErr); err == nil {
		err = verifier.Verify(body, r.Header)
	}
	if err != nil || r.Header.Get("forebay-event-type") != "invoice.paid" || string(body) != `{ "of":"`+path[1]+`" }` {
		s.t.Errorf("%s got %q, %v: %v", name, body, r.Header, err)
	}
	if s.inOutage.Load() && strings.HasPrefix(path[3], "dead") {
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	}
	id := r.Header.Get("webhook-id")
	if s.arrivalCounts[id] == nil {
		s.arrivalCounts[id] = map[string]int{}
	}
	s.arrivalCounts[id][name]++
}

// requestWithRetry sends a request on behalf of a customer and returns the status code. It retries
// until the response shows whether the request succeeded, so the caller does not notice a restart
// of the node.
func (s *multiTenantFixture) requestWithRetry(
	customer, method, path, idempotencyKey, body string, responseDst any,
) int {
	// Pause before each request to spread a customer's requests over time. The test then has time
	// to kill nodes between those requests.
	const pause = 20 * time.Millisecond
	for deadline := time.Now().Add(2 * time.Minute); time.Now().Before(deadline); {
		time.Sleep(pause)
		req, err := http.NewRequest(method, s.url+path, strings.NewReader(body))
		must(s.t, "make a request", err)
		for name, value := range map[string]string{"Authorization": "Bearer " + s.apiKey,
			"Content-Type":    "application/json",
			"Forebay-Account": customer, "Forebay-Plan": "premium", "Idempotency-Key": idempotencyKey} {
			if value != "" {
				req.Header.Set(name, value)
			}
		}
		resp, err := s.client.Do(req)
		if err != nil {
			continue
		}
		respBody, err := io.ReadAll(resp.Body)
		resp.Body.Close()
		if err != nil || resp.StatusCode >= 500 || resp.StatusCode == http.StatusConflict && idempotencyKey != "" {
			continue
		}
		if resp.StatusCode < 300 && responseDst != nil {
			must(s.t, method+" "+path, json.Unmarshal(respBody, responseDst))
		}
		return resp.StatusCode
	}
	s.t.Errorf("%s %s of %s: no response", method, path, customer)
	return 0
}

// customerEndpoint is a webhook endpoint that a customer has registered.
type customerEndpoint struct {
	ID                string
	URL               string
	receiverName      string
	subscribesToEvent bool // whether the endpoint subscribes to invoice.paid
}

// addEndpoint creates an endpoint exactly once. If the response to the request is lost, the retried
// request may be rejected as a duplicate. addEndpoint then looks up the existing endpoint by its
// URL.
func (s *multiTenantFixture) addEndpoint(customer string, endpointNumber int) customerEndpoint {
	eventTypes := []string{"*", "invoice.*", "user.created", "invoice.paid"}
	e := customerEndpoint{
		receiverName:      fmt.Sprint(customer, "/", endpointNumber),
		subscribesToEvent: eventTypes[endpointNumber%4] != "user.created",
	}
	url := s.receiverServer.URL + "/" + e.receiverName +
		map[bool]string{true: "/dead", false: "/up"}[endpointNumber%5 == 1]
	if status := s.requestWithRetry(customer, "POST", "/v1/endpoints", "",
		fmt.Sprintf(`{"url":%q,"types":[%q]}`, url, eventTypes[endpointNumber%4]), &e); status >= 300 {
		var list struct{ Data []customerEndpoint }
		s.requestWithRetry(customer, "GET", "/v1/endpoints", "", "", &list)
		index := slices.IndexFunc(list.Data, func(e customerEndpoint) bool { return e.URL == url })
		if index < 0 {
			s.t.Errorf("%s cannot create the endpoint %s: %d", customer, url, status)
			return e
		}
		e.ID = list.Data[index].ID
	}
	var secret message.WebhookSecret
	s.requestWithRetry(customer, "GET", "/v1/endpoints/"+e.ID+"/secret", "", "", &secret)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.secrets[e.receiverName], s.receiverNames[e.ID] = secret.Secret, e.receiverName
	return e
}

// runCustomer adds and changes the endpoints of customer i, and submits an event after each step.
func (s *multiTenantFixture) runCustomer(i int) {
	name := fmt.Sprint("customer-", i)
	var endpoints []customerEndpoint
	send := func(idempotencyKey string) {
		var event appliancetest.ResponseBody
		s.requestWithRetry(name, "POST", "/v1/messages", idempotencyKey,
			`{"channel":"webhook","type":"invoice.paid","payload":{ "of":"`+name+`" }}`, &event)
		s.mu.Lock()
		defer s.mu.Unlock()
		s.customerByEventID[event.ID], s.expectedReceiversByEventID[event.ID] = name, []string{}
		for _, e := range endpoints {
			if e.subscribesToEvent {
				s.expectedReceiversByEventID[event.ID] = append(s.expectedReceiversByEventID[event.ID], e.receiverName)
			}
		}
	}
	for n := range 1 + i%5 {
		endpoints = append(endpoints, s.addEndpoint(name, n))
		send(fmt.Sprint("with ", n))
	}
	firstEndpoint, lastEndpoint := &endpoints[0], &endpoints[len(endpoints)-1]
	s.requestWithRetry(name, "PATCH", "/v1/endpoints/"+lastEndpoint.ID, "",
		fmt.Sprintf(`{"url":"%s/%s/moved"}`, s.receiverServer.URL, lastEndpoint.receiverName), nil)
	send("moved")
	s.requestWithRetry(name, "PATCH", "/v1/endpoints/"+firstEndpoint.ID, "", `{"types":["user.created"]}`, nil)
	firstEndpoint.subscribesToEvent = false
	send("unsubscribed")
}

// checkDeliveries waits until all deliveries have a final status. It then compares each event's
// list of deliveries with what the receivers got.
//
// At most maxDuplicates deliveries may arrive more than once. A duplicate arises when a node is
// killed after sending a delivery but before recording the outcome. Only a few deliveries are in
// that state at any moment.
func (s *multiTenantFixture) checkDeliveries(maxDuplicates int) {
	duplicates := 0
	for id, want := range s.expectedReceiversByEventID {
		var event httpapi.MessageView
		appliancetest.Eventually(s.t, 3*time.Minute, "the deliveries of "+id, func() bool {
			event = httpapi.MessageView{}
			s.requestWithRetry(s.customerByEventID[id], "GET", "/v1/messages/"+id, "", "", &event)
			return event.Status == "stored" &&
				!slices.ContainsFunc(event.Deliveries, func(d httpapi.DeliveryView) bool { return !d.Final })
		})
		var listedReceivers []string
		for _, d := range event.Deliveries {
			listedReceivers = append(listedReceivers, s.receiverNames[d.Endpoint])
			if d.Status != "delivered" {
				s.t.Errorf("%s at %s: %s", id, s.receiverNames[d.Endpoint], d.Status)
			}
		}
		s.mu.Lock()
		got := slices.Sorted(maps.Keys(s.arrivalCounts[id]))
		for _, times := range s.arrivalCounts[id] {
			duplicates += times - 1
		}
		s.mu.Unlock()
		slices.Sort(listedReceivers)
		slices.Sort(want)
		if !slices.Equal(listedReceivers, want) || !slices.Equal(got, want) {
			s.t.Errorf("%s of %s: listed deliveries %v, received by %v, want %v",
				id, s.customerByEventID[id], listedReceivers, got, want)
		}
	}
	if len(s.arrivalCounts) > len(s.expectedReceiversByEventID) || duplicates > maxDuplicates {
		s.t.Errorf("%d events arrived of %d, with %d duplicate deliveries",
			len(s.arrivalCounts), len(s.expectedReceiversByEventID), duplicates)
	}
	s.t.Logf("%d events to %d endpoints, %d duplicate deliveries",
		len(s.expectedReceiversByEventID), len(s.receiverNames), duplicates)
}
