package channels

import (
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/sink/channel/webhook"
)

// orderReceiver is an endpoint's receiver. The body of each event is the event's serial number.
// Even a failing orderReceiver reads each request, so it sees every first attempt.
type orderReceiver struct {
	endpointID, url string

	mu          sync.Mutex // guards the fields below
	random      *rand.Rand
	maxLatency  time.Duration
	status      int
	firstSeen   []int // the events in the order in which their first requests were processed
	overlaps    int   // first requests that arrived while another one was being processed
	inProgress  int
	requests    map[int]int // number of requests by event
	lastArrival time.Time
	accepted    []int // the events in the order in which they first got a 200
}

const statusAbortConnection = -1

func (r *orderReceiver) withLock(f func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	f()
}

func (r *orderReceiver) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	body, _ := io.ReadAll(req.Body)
	event, _ := strconv.Atoi(string(body))
	r.mu.Lock()
	r.requests[event]++
	isFirst, status := r.requests[event] == 1, r.status
	latency := time.Duration(r.random.Int64N(int64(r.maxLatency)))
	if isFirst {
		r.overlaps += min(r.inProgress, 1)
		r.inProgress++
		r.lastArrival = time.Now()
	}
	r.mu.Unlock()
	time.Sleep(latency)
	if isFirst {
		r.withLock(func() {
			r.inProgress--
			r.firstSeen = append(r.firstSeen, event)
		})
	}
	r.withLock(func() {
		if status == http.StatusOK && !slices.Contains(r.accepted, event) {
			r.accepted = append(r.accepted, event)
		}
	})
	if status == statusAbortConnection {
		panic(http.ErrAbortHandler)
	}
	w.WriteHeader(status)
}

// violations returns the pairs of events that were processed in the wrong order, and r.overlaps.
func (r *orderReceiver) violations() (inversions [][]int, overlaps int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for i := 1; i < len(r.firstSeen); i++ {
		if r.firstSeen[i-1] > r.firstSeen[i] {
			inversions = append(inversions, r.firstSeen[i-1:i+1])
		}
	}
	return inversions, r.overlaps
}

// orderFixture submits events to one node, for one ordered and one unordered endpoint.
type orderFixture struct {
	*appliancetest.Cluster
	t                *testing.T
	random           *rand.Rand
	pg               *pgtest.Postgres // nil for the embedded store
	ordered, control *orderReceiver
	acceptingNode    uint16
	eventCount       int
	awaitedEvents    []int // the events that have yet to reach the ordered endpoint
}

func newOrderFixture(t *testing.T, nodeCount int, options ...appliancetest.Option) *orderFixture {
	f := &orderFixture{t: t, acceptingNode: 1, random: rand.New(rand.NewPCG(testenv.Seed(t), 0))}
	options = append(options, appliancetest.WithWebhooks, func(c *config.Config) {
		c.Buffer.BatchSize = 2 // makes the drain's workers race with each other
		c.Delivery.BaseDelay, c.Delivery.MaxDelay = time.Second, 10*time.Second
	})
	f.Cluster = appliancetest.StartCluster(t, nodeCount, options...)
	f.ordered, f.control = f.addReceiver(true), f.addReceiver(false)
	return f
}

func (f *orderFixture) addReceiver(ordered bool) *orderReceiver {
	r := &orderReceiver{random: rand.New(rand.NewPCG(f.random.Uint64(), 0)),
		maxLatency: 40 * time.Millisecond, status: http.StatusOK, requests: map[int]int{}}
	r.url = sim.NewServer(f.t, r).URL
	r.endpointID = f.callAPI("POST", "", map[string]any{"url": r.url, "ordered": ordered}).ID
	return r
}

func (f *orderFixture) callAPI(method, path string, fields map[string]any) httpapi.EndpointView {
	return appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](
		f.Nodes[1], method, path, fields)
}

func (f *orderFixture) sleepUpTo(limit time.Duration) {
	time.Sleep(time.Duration(f.random.Int64N(int64(limit))))
}

// submitBatch submits count events in one request.
func (f *orderFixture) submitBatch(count int) {
	var lines strings.Builder
	for range count {
		f.eventCount++
		f.awaitedEvents = append(f.awaitedEvents, f.eventCount)
		fmt.Fprintf(&lines, `{"channel":"webhook","type":"tick","body":"%d"}`+"\n", f.eventCount)
	}
	status, text := f.Nodes[f.acceptingNode].Request("POST", "/v1/messages/batch?ordered=true",
		lines.String(), "Content-Type", "application/x-ndjson")
	if strings.Count(text, `"accepted"`) != count {
		f.t.Fatalf("submit %d events: %d %s", count, status, text)
	}
}

// submitBurst submits events faster than the ordered endpoint can process them.
func (f *orderFixture) submitBurst() {
	for range 3 {
		f.sleepUpTo(50 * time.Millisecond)
		f.submitBatch(3 + f.random.IntN(15))
	}
}

func (f *orderFixture) awaitFirstAttempts() {
	for start := time.Now(); len(f.awaitedEvents) > 0; time.Sleep(time.Second) {
		if time.Since(start) > 15*time.Minute {
			f.t.Fatalf("the events %v were never attempted", f.awaitedEvents)
		}
		f.ordered.withLock(func() {
			f.awaitedEvents = slices.DeleteFunc(f.awaitedEvents, func(event int) bool {
				return f.ordered.requests[event] > 0
			})
		})
	}
}

// submitDuringFault submits a burst, and lets a fault last for a few more seconds.
func (f *orderFixture) submitDuringFault() {
	f.submitBurst()
	time.Sleep(2 * time.Second)
	f.sleepUpTo(5 * time.Second)
}

// orderFault is a failure that has ended when inject returns.
type orderFault struct {
	name   string
	inject func(f *orderFixture)
}

func receiverFault(name string, status int) orderFault {
	return orderFault{name, func(f *orderFixture) {
		f.ordered.withLock(func() { f.ordered.status = status })
		f.submitDuringFault()
		f.ordered.withLock(func() { f.ordered.status = http.StatusOK })
	}}
}

var orderFaultsOfAnyStore = []orderFault{
	receiverFault("500 responses", http.StatusInternalServerError),
	receiverFault("503 responses", http.StatusServiceUnavailable),
	receiverFault("429 responses", http.StatusTooManyRequests),
	receiverFault("aborted connections", statusAbortConnection),
	{"open circuit breaker", func(f *orderFixture) {
		for _, mode := range []string{"open", "auto"} {
			f.submitBurst()
			name := webhook.ServiceNameForURL(f.ordered.url)
			_, err := f.Nodes[1].Admin.ForceBreaker(f.t.Context(), name, mode)
			must(f.t, "force the breaker", err)
		}
	}},
	{"disabled endpoint", func(f *orderFixture) {
		f.callAPI("POST", "/"+f.ordered.endpointID+"/disable", nil)
		f.sleepUpTo(40 * time.Millisecond)
		f.callAPI("POST", "/"+f.ordered.endpointID+"/enable", nil)
		f.awaitedEvents = nil // these events may have failed without a request
	}},
	{"restart", func(f *orderFixture) {
		f.Stop(1)
		f.Start(1)
	}},
	{"kill", func(f *orderFixture) {
		f.Kill(1)
		time.Sleep(time.Second) // the receiver finishes the request of the killed process
		f.Start(1)
	}},
}

var orderFaultsOfPostgres = []orderFault{
	{"database outage", func(f *orderFixture) {
		f.pg.Kill()
		f.submitDuringFault()
		f.pg.Start()
	}},
	{"kill in a database outage", func(f *orderFixture) {
		f.pg.Stop(pgtest.StopFast)
		f.submitDuringFault()
		f.Kill(1)
		time.Sleep(time.Second)
		f.pg.Start()
		f.Start(1)
	}},
}

var orderFaultsOfCluster = []orderFault{
	{"forwarding", func(f *orderFixture) {
		sim.NetworkOf(f.t).Partition(appliancetest.HostName(1), f.pg.Host())
		f.submitBurst()
		appliancetest.WaitUntilDrained(f.t, f.Nodes[1].Admin) // possible only by forwarding
		f.submitDuringFault()
		f.submitBurst()
		sim.NetworkOf(f.t).Heal()
	}},
	// The queue is taken over before the node gives up on the database and forwards the rest.
	{"forwarding with a gap in the store", func(f *orderFixture) {
		f.awaitFirstAttempts()
		f.pg.ExecSQL(fmt.Sprintf(`CREATE OR REPLACE FUNCTION refuse() RETURNS trigger
			LANGUAGE plpgsql AS $$ BEGIN RAISE 'no space' USING ERRCODE = 'disk_full'; END $$;
			CREATE TRIGGER refuse BEFORE INSERT ON messages FOR EACH ROW WHEN (NEW.body = '%d')
			EXECUTE FUNCTION refuse()`, f.eventCount+1))
		f.submitBatch(10)
		time.Sleep(150 * time.Millisecond)
		sim.NetworkOf(f.t).Partition(appliancetest.HostName(1), f.pg.Host())
		f.pg.ExecSQL(pgtest.DropTriggerSQL("refuse"))
		f.awaitFirstAttempts()
		sim.NetworkOf(f.t).Heal()
	}},
	{"restart that moves the account", func(f *orderFixture) {
		f.ordered.withLock(func() { f.ordered.maxLatency = time.Second })
		f.submitBatch(40)
		f.Stop(1)
		f.acceptingNode = 2
		f.submitBurst()
		f.sleepUpTo(2 * time.Second) // another node may or may not take over the queue
		f.Start(1)
		time.Sleep(f.Nodes[1].StartupConfig().Buffer.BatchTimeout)
		f.acceptingNode = 1
		f.submitDuringFault()
		f.ordered.withLock(func() { f.ordered.maxLatency = 40 * time.Millisecond })
	}},
	{"queue takeover", func(f *orderFixture) {
		f.ordered.withLock(func() { f.ordered.maxLatency = time.Second })
		f.submitBatch(40)
		f.Stop(1)
		stoppedAt := time.Now()
		appliancetest.Eventually(f.t, time.Minute, "another node delivers", func() (ok bool) {
			f.ordered.withLock(func() { ok = f.ordered.lastArrival.After(stoppedAt) })
			return ok
		})
		f.Start(1)
		f.submitDuringFault()
		f.ordered.withLock(func() { f.ordered.maxLatency = 40 * time.Millisecond })
	}},
}

// run injects the faults in random order, each while the ordered endpoint has a backlog.
func (f *orderFixture) run(faults []orderFault) {
	for range testenv.IterationCount(1, 10) {
		for _, i := range f.random.Perm(len(faults)) {
			f.submitBurst()
			faults[i].inject(f)
			f.submitBurst()
			f.awaitFirstAttempts()
			if inversions, overlaps := f.ordered.violations(); len(inversions)+overlaps > 0 {
				f.t.Fatalf("%s: %d overlaps, inversions %v", faults[i].name, overlaps, inversions)
			}
		}
	}
	inversions, _ := f.control.violations()
	f.t.Logf("the unordered endpoint saw %d inversions in %d events", len(inversions), f.eventCount)
	if len(inversions) == 0 {
		f.t.Error("the unordered endpoint saw no inversion, so the test proves nothing")
	}
}

func TestOrderedEndpointGetsFirstAttemptsInOrderDespiteFaults(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	t.Run("store=embedded", func(t *testing.T) {
		acceptance.RunOnVirtualTime(t, func(t *testing.T) {
			newOrderFixture(t, 1, appliancetest.WithEmbeddedStore).run(orderFaultsOfAnyStore)
		})
	})
	for nodeCount, faults := range map[int][]orderFault{
		1: orderFaultsOfAnyStore, 3: orderFaultsOfCluster,
	} {
		t.Run(fmt.Sprint("store=postgres,nodes=", nodeCount), func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				pg := pgtest.StartPostgres(t)
				f := newOrderFixture(t, nodeCount, appliancetest.WithPostgres(pg.URL()))
				f.pg = pg
				f.run(slices.Concat(faults, orderFaultsOfPostgres))
			})
		})
	}
}

func TestOrderedEndpointAcceptsEventsInOrderDespiteHiccups(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := newOrderFixture(t, 1, options...)
		for _, status := range []int{429, 502, 503, 504, statusAbortConnection} {
			f.submitBurst()
			receiverFault("", status).inject(f)
			f.awaitFirstAttempts()
		}
		time.Sleep(time.Second)
		f.ordered.withLock(func() {
			if got := f.ordered.accepted; len(got) != f.eventCount || !slices.IsSorted(got) {
				t.Errorf("the receiver accepted %v, want 1 to %d in order", got, f.eventCount)
			}
		})
	})
}

// The nodes must not take turns, which would cost a poll of the store for each event.
func TestOrderedEndpointKeepsUpIfEventsAreSpreadOverNodes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := newOrderFixture(t, 3)
		for i := range 150 {
			f.acceptingNode = uint16(1 + i%3)
			f.submitBatch(1)
			time.Sleep(20 * time.Millisecond)
		}
		start := time.Now()
		f.awaitFirstAttempts()
		if lag := time.Since(start); lag > 10*time.Second {
			t.Errorf("the last event arrived %v after it was accepted", lag)
		}
	})
}

func TestResendsDoNotDelayOrderedEndpoint(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := newOrderFixture(t, 1, options...)
		n, r := f.Nodes[1], f.control
		if !f.callAPI("PATCH", "/"+r.endpointID, map[string]any{"ordered": true}).Ordered {
			t.Fatal("the endpoint has not become ordered")
		}
		id := n.MustSubmit(map[string]any{"channel": "webhook", "to": r.endpointID, "body": "0"})
		n.WaitForStatus(id, "delivered")
		r.withLock(func() { r.maxLatency = 4 * time.Second })
		for range 20 {
			if status, text := n.Request("POST", "/v1/messages/"+id+"/resend", ""); status != 202 {
				t.Fatalf("resend: %d %s", status, text)
			}
		}
		f.submitBatch(1)
		time.Sleep(n.StartupConfig().Buffer.BatchTimeout)
		r.withLock(func() {
			if r.requests[0] < 2 || r.requests[1] != 1 {
				t.Errorf("got the request counts %v, want a resend and the new event", r.requests)
			}
		})
		// Deleting the endpoint must also reach the destination of the resends.
		f.callAPI("DELETE", "/"+r.endpointID, nil)
		time.Sleep(time.Second)
		if text := n.MustGet("/v1/messages?status=canceled"); !strings.Contains(text, id) {
			t.Errorf("no resend was canceled: %s", text)
		}
	})
}
