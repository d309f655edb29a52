package acceptance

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

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/config"
	"forebay/appliance/testenv"
	"forebay/appliance/testenv/sim"
	"forebay/httpapi"
	"forebay/wal/message"
)

// TestEventsOfAPlatform: a platform has many customers with one to five endpoints each, and knows nothing but /v1. They add and change
// endpoints while events flow, some receivers are dead for a while, and the appliance is killed. Each event reaches the endpoints
// that wanted it when it was accepted, and no others; the lists of deliveries say the same as the receivers.
func TestEventsOfAPlatform(t *testing.T) {
	simulate(t, func(t *testing.T) { testEventsOfAPlatform(t) })
}

func testEventsOfAPlatform(t *testing.T, options ...appliancetest.Option) {
	const kills, arrivalInterval = 3, 30 * time.Millisecond
	customers := testenv.Rounds(20, 300)
	s := newShop(t, options...)
	var all sync.WaitGroup
	for i := range customers {
		all.Go(func() { s.customer(i) })
		time.Sleep(arrivalInterval)
		if i > 0 && i%(customers/(kills+1)) == 0 {
			s.node.Kill()
			s.node = appliancetest.StartWithConfig(t, s.node.StartupConfig())
		}
	}
	all.Wait()
	s.dead.Store(false)
	s.compare(kills * unrecorded)
	appliancetest.WaitUntilDrained(t, s.node.Admin)
	appliancetest.CheckNoneMissing(t, s.node.Admin)
}

// shop is the platform, and the receivers of its customers.
type shop struct {
	node      *appliancetest.Node // replaced after each kill, so the customers do not use it
	url       string
	client    *http.Client
	t         *testing.T
	key       string
	receivers *httptest.Server
	dead      atomic.Bool // those whose path says so answer 503

	mu       sync.Mutex                // guards what follows
	secrets  map[string]string         // by receiver: CUSTOMER/NUMBER
	names    map[string]string         // of receivers, by endpoint
	arrived  map[string]map[string]int // by webhook-id and receiver
	expected map[string][]string       // receivers, by event
	owners   map[string]string         // of events
}

func newShop(t *testing.T, options ...appliancetest.Option) *shop {
	s := &shop{t: t, secrets: map[string]string{}, names: map[string]string{}, arrived: map[string]map[string]int{},
		expected: map[string][]string{}, owners: map[string]string{}}
	s.receivers = sim.NewServer(t, s)
	s.dead.Store(true)
	s.node = appliancetest.Start(t, append(options, appliancetest.WithWebhooks, func(c *config.Config) {
		c.HTTP.Listen = "127.0.0.1:8080" // the same after a restart
		c.RateLimiting.Enabled, c.Delivery.MaxDelay = false, time.Second
	})...)
	s.url, s.client = s.node.URL, sim.Client(t)
	key, err := s.node.Admin.CreateKey(t.Context(), "", cluster.CreateKeyRequest{Platform: true, Prefix: "customer-"})
	must(t, "make the platform's key", err)
	s.key = key.Secret
	return s
}

// ServeHTTP is the receiver that the path names: /CUSTOMER/NUMBER/…. It knows its own secret alone.
func (s *shop) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	path := strings.SplitN(r.URL.Path, "/", 4)
	name := path[1] + "/" + path[2]
	s.mu.Lock()
	defer s.mu.Unlock()
	for other, secret := range s.secrets { // any one
		if other != name {
			if hook, bad := standardwebhooks.NewWebhook(secret); bad != nil || hook.Verify(body, r.Header) == nil {
				s.t.Errorf("the secret of %s verifies a webhook for %s (%v)", other, name, bad)
			}
			break
		}
	}
	own, bad := standardwebhooks.NewWebhook(s.secrets[name])
	if err = errors.Join(err, bad); err == nil {
		err = own.Verify(body, r.Header)
	}
	if err != nil || r.Header.Get("forebay-event-type") != "invoice.paid" || string(body) != `{ "of":"`+path[1]+`" }` {
		s.t.Errorf("%s got %q, %v: %v", name, body, r.Header, err)
	}
	if s.dead.Load() && strings.HasPrefix(path[3], "dead") {
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	}
	id := r.Header.Get("webhook-id")
	if s.arrived[id] == nil {
		s.arrived[id] = map[string]int{}
	}
	s.arrived[id][name]++
}

// ask sends a request of a customer until it is answered, also while the appliance is killed, and returns the status.
func (s *shop) ask(customer, method, path, key, body string, into any) int {
	const pause = 20 * time.Millisecond // before each request, so that the kills fall between a customer's steps
	for deadline := time.Now().Add(2 * time.Minute); time.Now().Before(deadline); {
		time.Sleep(pause)
		req, err := http.NewRequest(method, s.url+path, strings.NewReader(body))
		must(s.t, "make a request", err)
		for name, value := range map[string]string{"Authorization": "Bearer " + s.key, "Content-Type": "application/json",
			"Forebay-Account": customer, "Forebay-Plan": "premium", "Idempotency-Key": key} {
			if value != "" {
				req.Header.Set(name, value)
			}
		}
		resp, err := s.client.Do(req)
		if err != nil {
			continue
		}
		answer, err := io.ReadAll(resp.Body)
		resp.Body.Close()
		if err != nil || resp.StatusCode >= 500 || resp.StatusCode == http.StatusConflict && key != "" {
			continue
		}
		if resp.StatusCode < 300 && into != nil {
			must(s.t, method+" "+path, json.Unmarshal(answer, into))
		}
		return resp.StatusCode
	}
	s.t.Errorf("%s %s of %s: no answer", method, path, customer)
	return 0
}

// subscriber is an endpoint of a customer's.
type subscriber struct {
	ID   string
	URL  string
	name string // of its receiver
	gets bool   // invoice.paid
}

// add makes an endpoint, once, although nobody may hear the answer to that.
func (s *shop) add(customer string, number int) subscriber {
	kinds := []string{"*", "invoice.*", "user.created", "invoice.paid"}
	e := subscriber{name: fmt.Sprint(customer, "/", number), gets: kinds[number%4] != "user.created"}
	url := s.receivers.URL + "/" + e.name + map[bool]string{true: "/dead", false: "/up"}[number%5 == 1]
	if status := s.ask(customer, "POST", "/v1/endpoints", "", fmt.Sprintf(`{"url":%q,"types":[%q]}`, url, kinds[number%4]), &e); status >= 300 {
		var list struct{ Data []subscriber }
		s.ask(customer, "GET", "/v1/endpoints", "", "", &list)
		at := slices.IndexFunc(list.Data, func(e subscriber) bool { return e.URL == url })
		if at < 0 {
			s.t.Errorf("%s can't have the endpoint %s: %d", customer, url, status)
			return e
		}
		e.ID = list.Data[at].ID
	}
	var secret message.WebhookSecret
	s.ask(customer, "GET", "/v1/endpoints/"+e.ID+"/secret", "", "", &secret)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.secrets[e.name], s.names[e.ID] = secret.Secret, e.name
	return e
}

// customer adds endpoints and changes them, with an event after each step.
func (s *shop) customer(i int) {
	name := fmt.Sprint("customer-", i)
	var own []subscriber
	send := func(step string) {
		var event appliancetest.ResponseBody
		s.ask(name, "POST", "/v1/messages", step, `{"channel":"webhook","type":"invoice.paid","payload":{ "of":"`+name+`" }}`, &event)
		s.mu.Lock()
		defer s.mu.Unlock()
		s.owners[event.ID], s.expected[event.ID] = name, []string{}
		for _, e := range own {
			if e.gets {
				s.expected[event.ID] = append(s.expected[event.ID], e.name)
			}
		}
	}
	for n := range 1 + i%5 {
		own = append(own, s.add(name, n))
		send(fmt.Sprint("with ", n))
	}
	first, last := &own[0], &own[len(own)-1]
	s.ask(name, "PATCH", "/v1/endpoints/"+last.ID, "", fmt.Sprintf(`{"url":"%s/%s/moved"}`, s.receivers.URL, last.name), nil)
	send("moved")
	s.ask(name, "PATCH", "/v1/endpoints/"+first.ID, "", `{"types":["user.created"]}`, nil)
	first.gets = false
	send("unsubscribed")
}

// compare waits until all deliveries have arrived, and compares their lists with what the receivers got. No more than most are there
// twice: a kill can only repeat what was not recorded.
func (s *shop) compare(most int) {
	twice := 0
	for id, want := range s.expected {
		var event httpapi.MessageView
		appliancetest.Eventually(s.t, 3*time.Minute, "the deliveries of "+id, func() bool {
			event = httpapi.MessageView{}
			s.ask(s.owners[id], "GET", "/v1/messages/"+id, "", "", &event)
			return event.Status == "stored" && !slices.ContainsFunc(event.Deliveries, func(d httpapi.DeliveryView) bool { return !d.Final })
		})
		var listed []string
		for _, d := range event.Deliveries {
			listed = append(listed, s.names[d.Endpoint])
			if d.Status != "delivered" {
				s.t.Errorf("%s at %s: %s", id, s.names[d.Endpoint], d.Status)
			}
		}
		s.mu.Lock()
		got := slices.Sorted(maps.Keys(s.arrived[id]))
		for _, times := range s.arrived[id] {
			twice += times - 1
		}
		s.mu.Unlock()
		slices.Sort(listed)
		slices.Sort(want)
		if !slices.Equal(listed, want) || !slices.Equal(got, want) {
			s.t.Errorf("%s of %s: the list has %v, the receivers %v, want %v", id, s.owners[id], listed, got, want)
		}
	}
	if len(s.arrived) > len(s.expected) || twice > most {
		s.t.Errorf("%d events arrived of %d, %d deliveries twice", len(s.arrived), len(s.expected), twice)
	}
	s.t.Logf("%d events to %d endpoints, %d deliveries twice", len(s.expected), len(s.names), twice)
}
