//go:build system

package upgrade

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/wal/message"
)

const (
	// maxRepeatsPerKill is how many deliveries a killed node may repeat, because it had not
	// recorded their outcomes. See the package comment of sink/dispatch.
	maxRepeatsPerKill = 256

	loadInterval  = 80 * time.Millisecond // the pause between two requests of one client
	archivePrefix = "archive-"            // starts the client_ref of each message in the ledger
)

// workload plays the clients of a cluster, and remembers what the cluster has promised them. It
// uses these accounts:
//
//	live      sends archive messages and events without pause
//	waiting   has an endpoint that fails, so its deliveries wait in the store
//	limited   has a monthly quota, and always exhausts it
//	tenant-N  is created along the way, with an endpoint
type workload struct {
	*cluster
	keys     sync.Map     // API keys by account
	serial   atomic.Int64 // makes names unique
	receiver *appliancetest.WebhookReceiver
	// providers, unless it is nil, sends messages of its own during each step.
	providers *providerWorkload

	ledger *appliancetest.SubmissionLedger
	keyed  []keyedSubmission

	mu            sync.Mutex
	liveEvents    []string       // payloads of the acknowledged events; guarded by mu
	settledCounts map[string]int // deliveries by payload at the end of the previous step

	waitingEndpoint string
	waitingEvents   []string

	quota     int
	quotaUsed map[time.Month]int

	tenants []tenant
}

// keyedSubmission is an acknowledged submission with an idempotency key.
type keyedSubmission struct {
	appliancetest.Submission
	id         string
	acceptedBy *node
}

type tenant struct{ account, endpoint, url, secret string }

func newWorkload(c *cluster) *workload {
	c.t.Helper()
	w := &workload{cluster: c, quotaUsed: map[time.Month]int{},
		receiver: appliancetest.NewWebhookReceiver(c.t),
		ledger:   appliancetest.NewSubmissionLedger()}
	failing := appliancetest.NewWebhookReceiver(c.t)
	failing.FailNext("/", math.MaxInt)
	n := c.nodes[0]
	w.raiseQuota()
	w.createAccount(n, "limited", "limited")
	w.createAccount(n, "live", "test")
	w.createAccount(n, "waiting", "test")
	w.callEndpoints(n, "live", "POST", "", w.receiver.URL+"/live")
	w.waitingEndpoint = w.callEndpoints(n, "waiting", "POST", "", failing.URL+"/").ID
	w.step("use "+n.build.name, w.exercise)
	return w
}

func (w *workload) uniqueName(prefix string) string { return fmt.Sprint(prefix, w.serial.Add(1)) }

func (w *workload) key(account string) string {
	key, _ := w.keys.Load(account)
	return key.(string)
}

func (w *workload) target(n *node, account string) appliancetest.APITarget {
	return appliancetest.APITarget{URL: n.URL, APIKey: w.key(account), Client: n.Client}
}

// step runs action while clients send messages to every node, and then checks the deliveries.
func (w *workload) step(description string, action func()) {
	w.t.Helper()
	w.t.Log(time.Now().Format(time.TimeOnly), description)
	killsBefore := w.killCount
	w.waitForReplication()
	stopLoad := w.startLoad()
	defer stopLoad()
	w.waitForTraffic()
	action()
	w.waitForTraffic()
	stopLoad()
	w.checkLiveEvents((w.killCount - killsBefore) * maxRepeatsPerKill)
	if w.providers != nil {
		w.providers.settle()
	}
}

// startLoad starts two clients for each node. One sends archive messages. The other sends events,
// and retries on the next node with the same idempotency key, as behind a load balancer.
func (w *workload) startLoad() (stop func()) {
	ctx, cancel := context.WithCancel(w.t.Context())
	var targets []appliancetest.APITarget
	for _, n := range w.nodes {
		targets = append(targets, w.target(n, "live"))
	}
	var clients sync.WaitGroup
	if w.providers != nil {
		clients.Go(func() { w.providers.run(ctx) })
	}
	for i, target := range targets {
		seed := w.random.Uint64()
		submissions := appliancetest.MixedSubmissions(w.uniqueName(archivePrefix)+"-", 500)
		clients.Go(func() { w.ledger.RunLoad(ctx, target, 1, loadInterval, seed, submissions) })
		clients.Go(func() {
			name, next := w.uniqueName("event-"), i
			for ; ctx.Err() == nil; time.Sleep(loadInterval) {
				payload, accepted := w.sendEvent(targets[next%len(targets)], name)
				next++
				if accepted {
					w.mu.Lock()
					w.liveEvents = append(w.liveEvents, payload)
					w.mu.Unlock()
					name, next = w.uniqueName("event-"), i
				}
			}
		})
	}
	return func() {
		cancel()
		clients.Wait()
	}
}

// sendEvent submits an event. A response that a client would not retry fails the test.
func (w *workload) sendEvent(to appliancetest.APITarget, name string) (payload string, ok bool) {
	payload = fmt.Sprintf(`{"name":%q}`, name)
	result := to.Send("",
		map[string]any{"channel": "webhook", "type": "a.b", "payload": json.RawMessage(payload)},
		http.Header{"Idempotency-Key": {name}})
	ok = result.StatusCode == http.StatusAccepted
	if !ok && !isRetryable(result) {
		w.t.Errorf("submit %s: %+v", name, result)
	}
	return payload, ok
}

func isRetryable(r appliancetest.SubmitResult) bool {
	return slices.Contains([]int{0, http.StatusConflict, http.StatusTooManyRequests,
		http.StatusServiceUnavailable}, r.StatusCode)
}

// waitForTraffic waits until every node has accepted more messages.
func (w *workload) waitForTraffic() {
	w.t.Helper()
	accepted := func(n *node) uint64 {
		status, err := n.admin.Status(w.t.Context())
		must(w.t, fmt.Sprint("get the status of node ", n.id), err)
		return status.WAL.LastSeq
	}
	before := map[*node]uint64{}
	for _, n := range w.nodes {
		before[n] = accepted(n)
	}
	w.waitForAll("accepts messages", func(n *node) bool { return accepted(n) >= before[n]+10 })
}

// waitForReplication returns once every node has applied all committed Raft commands. Each node
// proposes a command without effect, and so has to apply all earlier commands.
func (w *workload) waitForReplication() {
	w.t.Helper()
	w.waitForAll("has applied all changes", func(n *node) bool {
		n.WaitUntilReady(timeout) // fails immediately if the process has exited
		_, err := n.admin.ForceBreaker(w.t.Context(), "email", "auto")
		return err == nil
	})
}

// waitForDeliveries waits until each payload has arrived at path, and the account has no delivery
// whose outcome is unrecorded. It returns the number of deliveries of each payload.
func (w *workload) waitForDeliveries(account, path string, payloads []string) map[string]int {
	w.t.Helper()
	for _, n := range w.nodes {
		appliancetest.WaitUntilDrained(w.t, n.admin)
	}
	var counts map[string]int
	appliancetest.Eventually(w.t, timeout, "every event has arrived at "+path, func() bool {
		for _, status := range []string{"queued", "sending"} {
			page, err := w.nodes[0].admin.ListMessages(w.t.Context(),
				appliancetest.MessageQuery{Account: account, Status: status, Limit: 1})
			if err != nil || len(page.Data) > 0 {
				return false
			}
		}
		counts = map[string]int{}
		for _, body := range w.receiver.AcceptedBodies(path) {
			counts[body]++
		}
		return !slices.ContainsFunc(payloads, func(p string) bool { return counts[p] == 0 })
	})
	return counts
}

// checkLiveEvents checks that every acknowledged event has arrived. Only the events of the current
// step may have been repeated, and only maxRepeats times in total.
func (w *workload) checkLiveEvents(maxRepeats int) {
	w.t.Helper()
	counts, repeats := w.waitForDeliveries("live", "/live", w.liveEvents), 0
	for payload, count := range counts {
		if settled, ok := w.settledCounts[payload]; !ok {
			repeats += count - 1
		} else if count != settled {
			w.t.Fatalf("%s was delivered again after its delivery had been recorded", payload)
		}
	}
	if repeats > maxRepeats {
		w.t.Fatalf("%d deliveries were repeated, want at most %d", repeats, maxRepeats)
	}
	w.settledCounts = counts
}

// exercise writes every kind of state through every node, and checks that every node still has the
// state from earlier calls, whichever release wrote it.
func (w *workload) exercise() {
	w.t.Helper()
	w.takeSnapshots() // first, so that the next start reads both a snapshot and commands
	w.raiseQuota()
	for _, n := range w.nodes {
		w.changeTenants(n)
		w.addWaitingEvent(n)
		w.addKeyedSubmission(n)
	}
	w.waitForReplication()
	w.exhaustQuota()
	for _, n := range w.nodes {
		w.checkTenants(n)
		w.checkReplays(n)
	}
}

func (w *workload) createAccount(n *node, account, plan string) {
	w.t.Helper()
	w.keys.Store(account, appliancetest.EnsureAccount(w.t, n.admin, account, plan))
}

// callEndpoints sends a request to /v1/endpoints, with url in the body unless it is empty. Like a
// real client, it retries after a 503.
func (w *workload) callEndpoints(
	n *node, account, method, path, url string,
) (response struct{ ID, URL, Secret string }) {
	w.t.Helper()
	client, key := n.AsNode(), w.uniqueName("change-")
	client.APIKey = w.key(account)
	var body, text string
	if url != "" {
		body = fmt.Sprintf(`{"url":%q}`, url)
	}
	var status int
	appliancetest.Eventually(w.t, timeout, "the endpoints API is available", func() bool {
		status, text = client.Request(method, "/v1/endpoints"+path, body, "Idempotency-Key", key)
		return status != http.StatusServiceUnavailable
	})
	if status >= 300 {
		w.t.Fatalf("node %d, %s: %s /v1/endpoints%s as %s: %d %s",
			n.id, n.build.name, method, path, account, status, text)
	}
	must(w.t, "decode "+text, json.Unmarshal([]byte(text), &response))
	return response
}

// changeTenants creates an account with an endpoint, and changes the endpoint of a random account.
func (w *workload) changeTenants(n *node) {
	w.t.Helper()
	added := tenant{account: w.uniqueName("tenant-"), url: w.receiver.URL + "/new"}
	w.createAccount(n, added.account, "test")
	added.endpoint = w.callEndpoints(n, added.account, "POST", "", added.url).ID
	added.secret = w.callEndpoints(n, added.account, "GET", "/"+added.endpoint+"/secret", "").Secret
	w.tenants = append(w.tenants, added)

	changed := &w.tenants[w.random.IntN(len(w.tenants))]
	changed.url = w.uniqueName(w.receiver.URL + "/changed-")
	w.callEndpoints(n, changed.account, "PATCH", "/"+changed.endpoint, changed.url)
}

func (w *workload) checkTenants(n *node) {
	w.t.Helper()
	for _, want := range w.tenants {
		got := want
		got.url = w.callEndpoints(n, want.account, "GET", "/"+want.endpoint, "").URL
		got.secret = w.callEndpoints(n, want.account, "GET", "/"+want.endpoint+"/secret", "").Secret
		if got != want || got.secret == "" {
			w.t.Fatalf("node %d, %s: got %+v, want %+v", n.id, n.build.name, got, want)
		}
	}
}

func (w *workload) addWaitingEvent(n *node) {
	w.t.Helper()
	name := w.uniqueName("waiting-")
	appliancetest.Eventually(w.t, timeout, name+" is accepted", func() bool {
		payload, accepted := w.sendEvent(w.target(n, "waiting"), name)
		if accepted {
			w.waitingEvents = append(w.waitingEvents, payload)
		}
		return accepted
	})
}

// deliverWaitingEvents points the failing endpoint to a working URL, and checks that every waiting
// event arrives exactly once.
func (w *workload) deliverWaitingEvents() {
	w.t.Helper()
	path := w.uniqueName("/repaired-")
	w.callEndpoints(w.nodes[0], "waiting", "PATCH", "/"+w.waitingEndpoint, w.receiver.URL+path)
	for payload, count := range w.waitForDeliveries("waiting", path, w.waitingEvents) {
		if count != 1 {
			w.t.Fatalf("%s was delivered %d times", payload, count)
		}
	}
}

// submit sends an archive message until it is acknowledged.
func (w *workload) submit(n *node, s appliancetest.Submission) (r appliancetest.SubmitResult) {
	w.t.Helper()
	appliancetest.Eventually(w.t, timeout, s.ClientRef+" is acknowledged", func() bool {
		r = w.ledger.Submit(w.target(n, "live"), s)
		if r.ID == "" && r.RetryAfter == "" {
			w.t.Fatalf("node %d, %s: submit %s: %+v", n.id, n.build.name, s.ClientRef, r)
		}
		return r.ID != ""
	})
	return r
}

// addKeyedSubmission waits until the submission is stored, because an idempotency key belongs to
// the first message that reaches the store with that key.
func (w *workload) addKeyedSubmission(n *node) {
	w.t.Helper()
	name := w.uniqueName(archivePrefix)
	s := appliancetest.Submission{ClientRef: name, IdempotencyKey: name, Body: name,
		Priority: message.Normal}
	id, client := w.submit(n, s).ID, n.AsNode()
	client.APIKey = w.key("live")
	client.WaitForStatus(id, "stored")
	w.keyed = append(w.keyed, keyedSubmission{s, id, n})
}

// checkReplays repeats all keyed submissions. The node that accepted a submission must replay its
// response. Another node may accept it again if the database is slow. The ledger then checks that
// the copy is stored as a duplicate.
func (w *workload) checkReplays(n *node) {
	w.t.Helper()
	for _, k := range w.keyed {
		result := w.submit(n, k.Submission)
		if n == k.acceptedBy && (!result.Replayed || result.ID != k.id) {
			w.t.Fatalf("node %d, %s: got %+v, want a replay of %s",
				n.id, n.build.name, result, k.id)
		}
	}
}

func (w *workload) raiseQuota() {
	w.t.Helper()
	w.quota += 10
	w.change("plan", "set", "limited", "--per-month", fmt.Sprint(w.quota),
		"--requests-per-minute", "100000", "--burst", "10000", "--concurrent", "100")
}

// exhaustQuota sends messages until one has been accepted and all nodes reject further messages. A
// release that lost the usage counted by another release would accept too many.
func (w *workload) exhaustQuota() {
	w.t.Helper()
	anyAccepted := false
	appliancetest.Eventually(w.t, timeout, "the raised quota is exhausted", func() bool {
		allRejected := true
		for _, n := range w.nodes {
			fields := map[string]any{"channel": "archive", "body": "b"}
			result := w.target(n, "limited").Send("", fields, nil)
			allRejected = allRejected && result.StatusCode == http.StatusTooManyRequests
			if id, err := message.ParseID(result.ID); err == nil {
				anyAccepted = true
				month := id.Time().UTC().Month()
				w.quotaUsed[month]++
				if w.quotaUsed[month] > w.quota {
					w.t.Fatalf("node %d, %s: exceeded the quota of %d", n.id, n.build.name, w.quota)
				}
			}
		}
		return anyAccepted && allRejected
	})
}

// stopAndAudit delivers the waiting events, stops all nodes, and compares the store and the
// receiver with everything that was acknowledged.
func (w *workload) stopAndAudit() {
	w.t.Helper()
	w.ledger.RetryUnknownOutcomes(w.target(w.nodes[0], "live"))
	w.deliverWaitingEvents()
	w.checkLiveEvents(0)
	for _, n := range w.nodes {
		n.mustRun("verify")
	}
	w.stopAll()
	var rows []appliancetest.Row
	if w.pg != nil {
		rows = appliancetest.PostgresRows(w.t, w.pg.URL())
	} else {
		rows = appliancetest.ReadEmbeddedStoreRows(w.t, w.nodes[0].DataDir)
	}
	rows = slices.DeleteFunc(rows, func(r appliancetest.Row) bool {
		return !strings.HasPrefix(r.ClientRef, archivePrefix)
	})
	must(w.t, "compare the store with the ledger", w.ledger.CheckRows(rows))

	// A receiver can discard a repeated delivery only if it has the same webhook-id.
	events := len(w.settledCounts) + len(w.waitingEvents)
	if ids := len(w.receiver.DeliveryCountsByID()); ids != events {
		w.t.Fatalf("%d events arrived with %d different IDs", events, ids)
	}
	w.t.Logf("archive messages: %s", w.ledger.Summary())
	w.t.Logf("events: %d delivered, %d of them after waiting; %d repeats after %d kills",
		events, len(w.waitingEvents),
		len(w.receiver.AcceptedBodies("/live"))-len(w.settledCounts), w.killCount)
	w.t.Logf("quota: %d, used: %v; tenants: %d", w.quota, w.quotaUsed, len(w.tenants))
}
