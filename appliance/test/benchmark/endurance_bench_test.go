//go:build bench

package benchmark

import (
	"context"
	cryptorand "crypto/rand"
	"encoding/base64"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
)

// The load is about 50 messages a second. Most of its bytes are in a few large messages, which
// cause flushes and compactions at little cost in CPU time.
const (
	newAccountInterval     = 2 * time.Second
	accountSendingTime     = time.Minute
	accountMessageInterval = 2 * time.Second / 3
	orderedMessageInterval = time.Second / 5
	attachmentBytes        = 75_000 // before Base64; one message in ten has an attachment
	maxScheduleDelay       = time.Minute
	receiverErrorRate      = 0.02
	// enduranceArrivalTimeout is how long after an account's last request a message may arrive.
	enduranceArrivalTimeout = maxScheduleDelay + 4*time.Minute
)

// BenchmarkEndurance shows whether the resources that nodes use level off under a steady load in
// which nothing but one account lasts. The nodes are built with endurancePatches, and keep messages
// and idempotency keys for minutes.
//
// The baseline of each resource is its own use earlier in the run; see resourceHistory. The
// benchmark fails only if a request is rejected, or if an accepted message does not reach a
// receiver that is up.
func BenchmarkEndurance(b *testing.B) {
	duration, binary := readDuration(b, time.Hour), filepath.Join(b.TempDir(), "forebay")
	overlay := testenv.WriteOverlay(b, repositoryRoot, applyEndurancePatches(b))
	build := exec.Command("go", "build", "-overlay", overlay,
		"-ldflags=-s -w", "-o", binary, "forebay/appliance/cmd/forebay")
	if output, err := build.CombinedOutput(); err != nil {
		b.Fatalf("build forebay with endurancePatches: %v\n%s", err, output)
	}
	for _, name := range []string{"embedded", "cluster"} {
		b.Run(name, func(b *testing.B) {
			r := &enduranceRun{b: b, ca: newCertificateAuthority(b),
				events: ladderStep{events: true}.generateBodies()}
			r.startNodes(binary, name == "cluster")
			r.measure(duration).addResultRows("endurance, " + name)
			addResultRow("endurance, "+name+": failures", fmt.Sprintf("%d (%d messages accepted)",
				r.failures.Load(), r.accepted.Load()), "0")
		})
	}
}

// enduranceRun is one sub-benchmark of BenchmarkEndurance.
type enduranceRun struct {
	b        *testing.B
	ca       *certificateAuthority
	events   []string // request bodies
	nodes    []*appliancetest.Process
	postgres *pgtest.Postgres // nil with the embedded store

	accepted, failures atomic.Int64
}

func (r *enduranceRun) startNodes(binary string, cluster bool) {
	settings := []string{"SSL_CERT_FILE=" + r.ca.file,
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]",
		"FOREBAY_DATABASE_RETENTION=4m", "FOREBAY_BUFFER_IDEMPOTENCY_TTL=2m"}
	if cluster {
		r.postgres = startProductionPostgres(r.b)
		url := r.postgres.TCPURL(r.postgres.Password())
		r.nodes = newThreeNodes(r.b, append(settings, "FOREBAY_DATABASE_URL="+url)...)
	} else {
		dir := filepath.Join(r.b.TempDir(), "data")
		r.nodes = append(r.nodes, appliancetest.NewProcess(r.b, dir, settings...))
	}
	for _, p := range r.nodes {
		p.SetBinary(binary)
		p.Spawn()
	}
	for _, p := range r.nodes {
		p.WaitUntilReady(time.Minute)
	}
}

// measure runs the load for duration, and then waits until the accepted messages have arrived.
func (r *enduranceRun) measure(duration time.Duration) *resourceHistory {
	var clients sync.WaitGroup
	defer clients.Wait()
	ctx, stopSending := context.WithCancel(r.b.Context())
	defer stopSending()

	ordered := r.newAccount("ordered", true)
	clients.Go(func() { ordered.run(ctx, orderedMessageInterval) })
	clients.Go(func() { r.sendToDeadHosts(ctx) })

	history := newResourceHistory(r.b, r.nodes, r.postgres, duration)
	sampleTicks, accountTicks := time.Tick(history.interval), time.Tick(newAccountInterval)
	for accountCount := 0; !history.isComplete(); {
		select {
		case <-sampleTicks:
			history.addSample(r.accepted.Load())
		case <-accountTicks:
			accountCount++
			account := r.newAccount(fmt.Sprint("customer", accountCount), false)
			clients.Go(func() {
				ctx, cancel := context.WithTimeout(ctx, accountSendingTime)
				defer cancel()
				account.run(ctx, accountMessageInterval)
			})
		}
	}
	return history
}

// fail marks the benchmark as failed, but lets it go on, because the trends are still of interest.
// It prints at once, whereas b.Error would print only at the end.
func (r *enduranceRun) fail(err error) {
	const maxPrinted = 20
	if r.failures.Add(1) <= maxPrinted {
		fmt.Println("FAILURE:", err)
	}
	r.b.Fail()
}

// post sends a request with a new idempotency key, and reports whether it got wantStatus. Anything
// else is a failure of the benchmark.
func (r *enduranceRun) post(
	p *appliancetest.Process, apiKey, path, body string, wantStatus int,
) bool {
	ctx, cancel := context.WithTimeout(r.b.Context(), time.Minute)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, "POST", p.URL+path, strings.NewReader(body))
	if err != nil {
		r.fail(err)
		return false
	}
	req.Header = http.Header{"Authorization": {"Bearer " + apiKey},
		"Content-Type": {"application/json"}, "Idempotency-Key": {cryptorand.Text()}}
	resp, err := p.Client.Do(req)
	if err != nil {
		r.fail(err)
		return false
	}
	defer resp.Body.Close()
	text, _ := io.ReadAll(resp.Body) // the status decides, even if the body is cut off
	if resp.StatusCode != wantStatus {
		r.fail(fmt.Errorf("POST %s: %s: %s", req.URL, resp.Status, text))
	}
	return resp.StatusCode == wantStatus
}

func (r *enduranceRun) submit(p *appliancetest.Process, apiKey, body string) (accepted bool) {
	accepted = r.post(p, apiKey, "/v1/messages", body, http.StatusAccepted)
	if accepted {
		r.accepted.Add(1)
	}
	return accepted
}

func (r *enduranceRun) randomNode() *appliancetest.Process { return r.nodes[rand.N(len(r.nodes))] }

// sendToDeadHosts sends messages that are retried until they expire, each to a new host that
// refuses connections.
func (r *enduranceRun) sendToDeadHosts(ctx context.Context) {
	admin := r.nodes[0].Admin()
	defer admin.Close()
	apiKey := appliancetest.EnsureAccount(r.b, admin, "dead-hosts", "test")
	repeatUntilDone(ctx, newAccountInterval, func(n int) {
		const format = `{"channel":"webhook","to":"https://127.2.%d.%d:4443/","payload":{},` +
			`"ttl_seconds":30}`
		r.submit(r.randomNode(), apiKey, fmt.Sprintf(format, byte(n>>8), byte(n)))
	})
}

// repeatUntilDone calls f with 0, 1, 2 and so on, at most once in each interval.
func repeatUntilDone(ctx context.Context, interval time.Duration, f func(n int)) {
	for n, ticks := 0, time.Tick(interval); ; n++ {
		select {
		case <-ctx.Done():
			return
		case <-ticks:
			f(n)
		}
	}
}

// enduranceAccount is an account with one endpoint, on a host of its own.
type enduranceAccount struct {
	benchmark *enduranceRun
	name, url string
	ordered   bool

	mu      sync.Mutex   // guards pending
	pending map[int]bool // the numbers of the messages that have yet to arrive
}

// newAccount starts the account's host. The host stays up after the account is deleted, so it is
// up to the nodes to close their connections.
func (r *enduranceRun) newAccount(name string, ordered bool) *enduranceAccount {
	a := &enduranceAccount{benchmark: r, name: name, ordered: ordered, pending: map[int]bool{}}
	receiver := &remoteService{roundTrip: internetRoundTrip, errorRate: receiverErrorRate,
		responseTime: responseTime{internetRoundTrip, 0.4}, onArrival: func(body []byte) {
			if n, err := parseMessageNumber(body); err == nil {
				a.removePending(n)
			}
		}}
	a.url = receiver.startHTTPSHost(r.b, r.ca)
	return a
}

// run creates the account, sends messages until ctx is done, waits for them to arrive, and deletes
// the account.
func (a *enduranceAccount) run(ctx context.Context, interval time.Duration) {
	r := a.benchmark
	home := r.randomNode()
	admin := home.Admin()
	defer admin.Close()
	apiKey := appliancetest.EnsureAccount(r.b, admin, a.name, "test")
	endpoint := fmt.Sprintf(`{"url":%q,"ordered":%t}`, a.url, a.ordered)
	if !r.post(home, apiKey, "/v1/endpoints", endpoint, http.StatusCreated) {
		return
	}
	repeatUntilDone(ctx, interval, func(n int) {
		node := home // the order holds only among the messages that one node has accepted
		if !a.ordered {
			node = r.randomNode()
		}
		a.addPending(n) // the message may arrive before the response
		if !r.submit(node, apiKey, a.generateMessage(n)) {
			a.removePending(n)
		}
	})
	deadline := time.Now().Add(enduranceArrivalTimeout)
	for a.countPending() > 0 && time.Now().Before(deadline) {
		time.Sleep(time.Second)
	}
	if n := a.countPending(); n > 0 {
		r.fail(fmt.Errorf("%d accepted messages of the account %s did not arrive", n, a.name))
	}
	if err := admin.DeleteAccount(r.b.Context(), a.name, "cancel"); err != nil {
		r.fail(fmt.Errorf("delete the account %s: %w", a.name, err))
	}
}

// generateMessage returns the request body for message n. Of ten messages, one is large, one is
// scheduled, and one goes to a URL that is used only once.
func (a *enduranceAccount) generateMessage(n int) string {
	const eventType = `"type":"invoice.paid"`
	routing, content := eventType, fmt.Sprintf(`"%s%d%s"`, numberStartMark, n, numberEndMark)
	switch rand.N(10) {
	case 0:
		attachment := make([]byte, attachmentBytes)
		cryptorand.Read(attachment)
		content += `,"pdf":"` + base64.StdEncoding.EncodeToString(attachment) + `"`
	case 1:
		sendAt := time.Now().Add(rand.N(maxScheduleDelay))
		routing += fmt.Sprintf(`,"send_at":%q`, sendAt.Format(time.RFC3339))
	case 2:
		routing = fmt.Sprintf(`"to":"%s/jobs/%d"`, a.url, n)
	}
	events := a.benchmark.events
	body := strings.Replace(events[rand.N(len(events))], eventType, routing, 1)
	return strings.Replace(body, `"eur"`, content, 1)
}

func (a *enduranceAccount) addPending(n int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.pending[n] = true
}

func (a *enduranceAccount) removePending(n int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.pending, n)
}

func (a *enduranceAccount) countPending() int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.pending)
}
