//go:build bench

package benchmark

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
	"golang.org/x/sync/errgroup"

	"forebay/appliance/internal/loadtest"
	"forebay/appliance/test/appliancetest"
	"forebay/raftstate/account"
)

// durationEnvVar names the environment variable that sets how long each run of BenchmarkArrival,
// BenchmarkSurge or BenchmarkEndurance sends messages.
const durationEnvVar = "FOREBAY_BENCH_DURATION"

const (
	defaultArrivalDuration = 70 * time.Second
	// arrivalGracePeriod is how long after the end of a run a message may still arrive.
	arrivalGracePeriod = 3 * time.Second
	// internetRoundTrip is the round-trip time from a node to receivers and providers.
	internetRoundTrip = 40 * time.Millisecond
	// minDeliveredFraction is the part of the offered rate that must be delivered.
	minDeliveredFraction = 0.95
)

// arrivalStream is the traffic of a group of accounts. Each has its own host or provider.
type arrivalStream struct {
	name         string
	channel      string
	accounts     int
	rate         int // messages offered per second, by all accounts together
	responseTime responseTime
	maxP99       time.Duration // the target for the time from request to arrival
}

// arrivalScenario is one workload of BenchmarkArrival.
type arrivalScenario struct {
	name              string
	streams           []arrivalStream
	cluster           bool // three nodes share the load
	databaseRoundTrip time.Duration
	embedded          bool           // the embedded store replaces PostgreSQL
	certDir           string         // from generateServerCert; if set, the public API uses TLS
	instant           bool           // receivers and providers are local, and respond without delay
	relay             bool           // newRelay replaces Forebay
	settings          []string       // environment variables for the nodes
	attachment        attachmentKind // of each email
}

func arrivalScenarios() []arrivalScenario {
	const ms = time.Millisecond
	bystander := arrivalStream{"bystander", "webhook", 20, 50, responseTime{20 * ms, 0}, 150 * ms}
	return []arrivalScenario{
		{name: "webhooks", streams: typicalEvents(200, 2000)},
		{name: "many-hosts", streams: typicalEvents(2000, 1000)},
		{name: "one-endpoint", streams: typicalEvents(1, 500)},
		{name: "neighbor", streams: []arrivalStream{
			{"busy", "webhook", 5, 100, responseTime{900 * ms, 0}, 500 * ms}, bystander}},
		{name: "sms", streams: []arrivalStream{
			{"sms", "sms", 1, 400, responseTime{300 * ms, 0.4}, 500 * ms}}},
		{name: "whatsapp", streams: []arrivalStream{
			{"numbers", "whatsapp", 10, 600, responseTime{400 * ms, 0.4}, 500 * ms}}},
		{name: "email", streams: []arrivalStream{
			{"relay", "email", 1, 25, responseTime{100 * ms, 0}, time.Second}}},
		{name: "slow-provider", streams: []arrivalStream{
			{"slow", "whatsapp", 16, 50, responseTime{10 * time.Second, 0}, 500 * ms}, bystander}},
		{name: "three-nodes", streams: typicalEvents(200, 2000), cluster: true,
			databaseRoundTrip: 2 * ms},
	}
}

// typicalEvents returns one stream of events to receivers with a median response time of 150 ms.
func typicalEvents(hosts, rate int) []arrivalStream {
	const median, maxP99 = 150 * time.Millisecond, 500 * time.Millisecond
	return []arrivalStream{{"events", "webhook", hosts, rate, responseTime{median, 0.7}, maxP99}}
}

// BenchmarkArrival measures delivery to receivers and providers that take time to respond. The
// nodes have default settings and use PostgreSQL, and every request has an idempotency key.
//
// Clients send at a fixed rate. A message's latency lasts from the time at which its request was
// due until the receiver has read the message. Rates and latencies cover the second half of a run,
// and costs cover all of it. The baseline is the same scenario with receivers that respond
// instantly.
func BenchmarkArrival(b *testing.B) {
	for _, scenario := range arrivalScenarios() {
		b.Run(scenario.name, func(b *testing.B) {
			baseline := scenario
			baseline.instant = true
			instant, remote := baseline.run(b, "instant"), scenario.run(b, "remote")
			if instant != nil && remote != nil {
				scenario.addResultRows(remote, instant)
			}
		})
	}
	b.Run("invoices", benchmarkInvoices)
	b.Run("capacity", benchmarkCapacity)
}

func (s arrivalScenario) addResultRows(remote, instant *arrivalResult) {
	for i, stream := range s.streams {
		got, baseline := remote.streams[i], instant.streams[i]
		addResultRow(fmt.Sprintf("arrival, %s: %s, %d offered/s", s.name, stream.name, stream.rate),
			fmt.Sprintf("%.2f (%v ÷ instant: %v)", got.rate/baseline.rate, got, baseline),
			fmt.Sprintf("≥ %.0f/s, p99 ≤ %v",
				minDeliveredFraction*float64(stream.rate), stream.maxP99))
	}
	addResultRow("arrival, "+s.name+": cost",
		fmt.Sprintf("%s (instant: %s)", remote.describeCost(), instant.describeCost()), "")
}

// benchmarkCapacity compares the highest rates that a node sustains with remote and with instant
// receivers, and with that of a relay that stores nothing. It then offers more than the node can
// deliver, with a limit on the node's memory.
func benchmarkCapacity(b *testing.B) {
	instantRate, _ := findCapacity(b, "instant", arrivalScenario{instant: true})
	remoteRate, atCapacity := findCapacity(b, "remote", arrivalScenario{})
	relayRate, _ := findCapacity(b, "relay", arrivalScenario{relay: true})
	if relayRate > 0 && remoteRate > 0 {
		addResultRow("arrival, capacity: Forebay ÷ a relay that stores nothing",
			fmt.Sprintf("%.2f (%d/s ÷ %d/s)", float64(remoteRate)/float64(relayRate),
				remoteRate, relayRate), "")
	}
	if instantRate == 0 || remoteRate == 0 {
		return
	}
	addResultRow("arrival, capacity: 150 ms receivers ÷ instant receivers",
		fmt.Sprintf("%.2f (%d/s ÷ %d/s)", float64(remoteRate)/float64(instantRate),
			remoteRate, instantRate), "≥ 0.85")
	addResultRow("arrival, capacity: cost", atCapacity.describeCost(), "")

	const memoryLimit = "716MiB"
	overload := arrivalScenario{streams: typicalEvents(200, remoteRate*3/2),
		settings: []string{"FOREBAY_MEMORY_LIMIT=" + memoryLimit}}
	if r := overload.run(b, "overload"); r != nil {
		addResultRow("arrival, capacity: 1.5 times as much offered",
			fmt.Sprintf("%v; %s", r.streams[0], r.describeCost()), "≤ "+memoryLimit)
	}
}

// findCapacity returns, to within 5%, the highest rate of events to 200 hosts that meets the
// stream's targets, and the result at that rate. It returns 0 if it finds none. Every rate is
// tried on a new node and database.
func findCapacity(
	b *testing.B, name string, scenario arrivalScenario,
) (sustained int, result *arrivalResult) {
	const firstRate, minRate, precision = 2000, 100, 1.05
	tooHigh := math.MaxInt
	for rate := firstRate; float64(tooHigh) > precision*float64(sustained) && rate >= minRate; {
		scenario.streams = typicalEvents(200, rate)
		r := scenario.run(b, fmt.Sprintf("%s/rate=%d", name, rate))
		if r == nil {
			return 0, nil
		}
		if r.streams[0].meetsTargets(scenario.streams[0]) {
			sustained, result = rate, r
		} else {
			tooHigh = rate
		}
		rate = min(2*rate, sustained+(tooHigh-sustained)/2)
	}
	if sustained == 0 {
		b.Errorf("%s: not even %d events a second are sustained", name, tooHigh)
	}
	return sustained, result
}

// arrivalResult is the result of one run.
type arrivalResult struct {
	streams     []streamResult
	connections int64   // opened to receivers and providers
	cores       float64 // used by all nodes together
	peakMiB     int64   // the highest resident memory of any node
}

func (r *arrivalResult) describeCost() string {
	return fmt.Sprintf("%d connections, %.2f cores, %d MiB", r.connections, r.cores, r.peakMiB)
}

type streamResult struct {
	rate float64 // arrivals per second
	// The latencies are in milliseconds. They are infinite if too few messages arrived.
	p50, p99    float64
	notAccepted uint64 // messages that were rejected, got no response, or were never sent
	missing     int    // messages that were due, but have not arrived
	repeated    int    // arrivals of messages that had already arrived
}

func (r streamResult) meetsTargets(s arrivalStream) bool {
	return r.rate >= minDeliveredFraction*float64(s.rate) && r.repeated == 0 &&
		r.p99 <= float64(s.maxP99.Milliseconds())
}

func (r streamResult) String() string {
	text := fmt.Sprintf("%.0f/s, p50 %.0f ms, p99 %.0f ms", r.rate, r.p50, r.p99)
	if r.notAccepted > 0 || r.repeated > 0 {
		text += fmt.Sprintf(", %d not accepted, %d repeated", r.notAccepted, r.repeated)
	}
	return text
}

// run measures the scenario in a sub-benchmark, which stops its servers before run returns. The
// result is nil if the sub-benchmark fails or is not selected.
func (s arrivalScenario) run(b *testing.B, name string) (r *arrivalResult) {
	b.Run(name, func(b *testing.B) {
		r = s.measure(b)
		for i, stream := range r.streams {
			prefix := s.streams[i].name + "-"
			b.ReportMetric(stream.rate, prefix+"delivered/s")
			b.ReportMetric(stream.p50, prefix+"ms-p50")
			b.ReportMetric(stream.p99, prefix+"ms-p99")
		}
		b.ReportMetric(float64(r.connections), "connections")
		b.ReportMetric(r.cores, "cores")
		b.ReportMetric(float64(r.peakMiB), "peak-MiB")
	})
	return r
}

func (s arrivalScenario) measure(b *testing.B) *arrivalResult {
	duration, ca := readDuration(b, defaultArrivalDuration), newCertificateAuthority(b)
	var runs []*streamRun
	providers := map[string]any{}
	for _, stream := range s.streams {
		run := newStreamRun(stream, duration, s.instant)
		run.startRemoteHosts(b, ca, providers)
		run.attachments = s.attachment.prepare(b, ca)
		runs = append(runs, run)
	}
	urls, pids := s.startServers(b, ca, providers, runs)
	var cpuTime time.Duration
	for _, pid := range pids {
		cpuTime -= processCPUTime(b, pid)
	}
	start := time.Now()
	var clients errgroup.Group
	for _, run := range runs {
		clients.Go(func() error { return run.send(b, run.loadConfig(urls)) })
	}
	mustSucceed(b, clients.Wait())
	for _, pid := range pids {
		cpuTime += processCPUTime(b, pid)
	}
	result := &arrivalResult{cores: cpuTime.Seconds() / time.Since(start).Seconds()}
	time.Sleep(arrivalGracePeriod)
	for _, run := range runs {
		result.streams = append(result.streams, run.summarizeFrom(duration/2))
		result.connections += run.service.connections.Load()
	}
	for _, pid := range pids {
		memory := appliancetest.ReadMemoryUsage(b, pid)
		result.peakMiB = max(result.peakMiB, memory.PeakResidentBytes>>20)
	}
	return result
}

func readDuration(b *testing.B, defaultDuration time.Duration) time.Duration {
	text := cmp.Or(os.Getenv(durationEnvVar), defaultDuration.String())
	duration, err := time.ParseDuration(text)
	if err != nil || duration < time.Second {
		b.Fatalf("%s is %q, want a duration of at least 1s", durationEnvVar, text)
	}
	return duration
}

// startServers starts the nodes or the relay, and gives the runs their API keys.
func (s arrivalScenario) startServers(
	b *testing.B, ca *certificateAuthority, providers map[string]any, runs []*streamRun,
) (urls []string, pids []int) {
	if s.relay {
		for _, run := range runs {
			run.apiKeys = slices.Collect(maps.Values(run.endpointURLs))
		}
		url, pid := startBaselineServer(b, "relay", ca.file)
		return []string{url}, []int{pid}
	}
	nodes := s.startNodes(b, ca, providers)
	for _, run := range runs {
		run.createAccounts(b, nodes[0])
	}
	waitUntilIdle(b, nodes...)
	for _, p := range nodes {
		urls, pids = append(urls, p.URL), append(pids, p.PID())
	}
	return urls, pids
}

// startNodes starts the nodes and their store. providers is the configuration section of that name.
func (s arrivalScenario) startNodes(
	b *testing.B, ca *certificateAuthority, providers map[string]any,
) (nodes []*appliancetest.Process) {
	providersJSON, err := json.Marshal(providers)
	mustSucceed(b, err)
	settings := append([]string{"SSL_CERT_FILE=" + ca.file,
		"FOREBAY_PROVIDERS=" + string(providersJSON),
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]"}, s.settings...)
	if !s.embedded {
		settings = append(settings, "FOREBAY_DATABASE_URL="+s.startDatabase(b))
	}
	if s.cluster {
		nodes = newThreeNodes(b, settings...)
	} else {
		dir := filepath.Join(b.TempDir(), "data")
		nodes = append(nodes, appliancetest.NewProcess(b, dir, settings...))
	}
	for _, p := range nodes {
		if s.certDir != "" {
			enableTLS(p, s.certDir)
		}
		p.Spawn()
	}
	for _, p := range nodes {
		p.WaitUntilReady(time.Minute)
	}
	return nodes
}

// startDatabase starts PostgreSQL, and returns the URL at which the nodes reach it.
func (s arrivalScenario) startDatabase(b *testing.B) string {
	pg := startProductionPostgres(b)
	databaseURL, err := url.Parse(pg.TCPURL(pg.Password()))
	mustSucceed(b, err)
	if s.databaseRoundTrip > 0 {
		databaseURL.Host = startDelayingProxy(b, databaseURL.Host, s.databaseRoundTrip/2)
	}
	return databaseURL.String()
}

// streamRun sends the messages of one stream, and records when they arrive.
type streamRun struct {
	stream       arrivalStream
	duration     time.Duration
	service      remoteService
	endpointURLs map[string]string // by account; empty if the accounts have providers
	apiKeys      []string
	critical     bool   // the messages have that priority
	attachments  string // that field of each email, with a leading comma; may be empty
	notAccepted  uint64

	mu        sync.Mutex  // guards the fields below
	start     time.Time   // message i is due i/stream.rate seconds later
	arrivedAt []time.Time // by message number; zero until the message arrives
	repeated  int
}

// A message's content has its number between these marks.
const numberStartMark, numberEndMark = "arrival-", "-end"

func newStreamRun(stream arrivalStream, duration time.Duration, instant bool) *streamRun {
	r := &streamRun{stream: stream, duration: duration, endpointURLs: map[string]string{},
		arrivedAt: make([]time.Time, int(float64(stream.rate)*duration.Seconds()))}
	r.service.onArrival = r.recordArrival
	if !instant {
		r.service.roundTrip, r.service.responseTime = internetRoundTrip, stream.responseTime
	}
	return r
}

// startRemoteHosts starts a host for each account. If the host is a provider, startRemoteHosts adds
// its settings to providers, under the name of the account.
func (r *streamRun) startRemoteHosts(
	b *testing.B, ca *certificateAuthority, providers map[string]any,
) {
	tokenFile := filepath.Join(b.TempDir(), "token")
	mustSucceed(b, os.WriteFile(tokenFile, []byte("0123456789abcdef"), 0o600))
	for i := range r.stream.accounts {
		switch name := fmt.Sprint(r.stream.name, i); r.stream.channel {
		case "webhook":
			r.endpointURLs[name] = r.service.startHTTPSHost(b, ca)
		case "sms":
			providers[name] = map[string]any{"channel": "sms",
				"url":   r.service.startHTTPSHost(b, ca),
				"body":  `{"to": {{json .To}}, "text": {{json .Body}}}`,
				"rules": []map[string]string{{"status": "2xx", "outcome": "sent"}}}
		case "whatsapp":
			providers[name] = map[string]any{"channel": "whatsapp", "access_token_file": tokenFile,
				"app_secret_file": tokenFile,
				"base_url":        r.service.startHTTPSHost(b, ca),
				"phone_number_id": fmt.Sprint(1000 + i)}
		case "email":
			providers[name] = map[string]any{"channel": "email", "from": name + "@example.com",
				"host": "127.0.0.1", "port": r.service.startSMTPRelay(b), "tls": "none"}
		}
	}
}

func (r *streamRun) createAccounts(b *testing.B, p *appliancetest.Process) {
	admin := p.Admin()
	defer admin.Close()
	setUp := func(name string, target appliancetest.APITarget) error {
		if r.stream.channel == "webhook" {
			return target.AddEndpoint(r.endpointURLs[name])
		}
		return assignProvider(b, admin, name, name)
	}
	r.apiKeys = createAccounts(b, p, r.stream.name, r.stream.accounts, setUp)
}

func assignProvider(b *testing.B, admin appliancetest.Admin, accountName, provider string) error {
	changes := account.FieldChanges{Providers: &[]string{provider}}
	_, err := admin.PatchAccount(b.Context(), accountName, changes)
	return err
}

// loadConfig returns the load that offers the stream's messages to the nodes at urls, each message
// from a random account.
func (r *streamRun) loadConfig(urls []string) loadtest.Config {
	step := ladderStep{events: true, idempotency: true}
	events := step.generateBodies()
	load := step.loadConfig(urls, r.apiKeys, r.duration)
	load.MessagesPerSecond, load.MessageCount = float64(r.stream.rate), uint64(len(r.arrivedAt))
	// The node closes a new connection if its first request takes too long to come.
	load.Connections = min(load.Connections, r.stream.rate)
	load.AppendRequest = func(dst []byte, i uint64) []byte {
		mark := numberStartMark + strconv.FormatUint(i, 10) + numberEndMark
		var body string
		switch r.stream.channel {
		case "webhook":
			body = strings.Replace(events[rand.N(len(events))], `"eur"`, `"`+mark+`"`, 1)
		case "email":
			body = fmt.Sprintf(
				`{"channel":"email","to":"u%d@example.org","subject":"Receipt","body":%q%s}`,
				i, mark, r.attachments)
		default:
			body = fmt.Sprintf(`{"channel":%q,"to":"+491511%07d","body":%q}`,
				r.stream.channel, i, mark)
		}
		if r.critical {
			body = `{"priority":"critical",` + body[1:]
		}
		return step.appendRequest(dst, r.apiKeys[rand.N(len(r.apiKeys))], body)
	}
	load.OnStart = func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.start = time.Now()
	}
	return load
}

// send runs a load from r.loadConfig.
func (r *streamRun) send(b *testing.B, load loadtest.Config) error {
	result, err := loadtest.Run(b.Context(), load)
	r.notAccepted = load.MessageCount - result.OK
	if r.notAccepted > 0 {
		b.Logf("%s: %d not sent; rejections %v; errors %v",
			r.stream.name, result.UnsentCount, result.RejectionsByCode, result.Errors)
	}
	if err == nil && result.OK == 0 {
		err = errors.New("no message was accepted")
	}
	return err
}

func parseMessageNumber(body []byte) (int, error) {
	_, rest, _ := bytes.Cut(body, []byte(numberStartMark))
	digits, _, _ := bytes.Cut(rest, []byte(numberEndMark))
	return strconv.Atoi(string(digits))
}

func (r *streamRun) recordArrival(body []byte) {
	now := time.Now()
	i, err := parseMessageNumber(body)
	if err != nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.arrivedAt[i].IsZero() {
		r.arrivedAt[i] = now
	} else {
		r.repeated++
	}
}

// summarizeFrom returns the result for the part of the run that follows offset.
func (r *streamRun) summarizeFrom(offset time.Duration) streamResult {
	r.mu.Lock()
	defer r.mu.Unlock()
	from, end := r.start.Add(offset), r.start.Add(r.duration)
	arrivalCount, missing := 0, 0
	var latencies []float64
	for i, arrivedAt := range r.arrivedAt {
		if arrivedAt.After(from) && arrivedAt.Before(end) {
			arrivalCount++
		}
		dueAt := r.start.Add(time.Duration(i) * time.Second / time.Duration(r.stream.rate))
		switch {
		case dueAt.Before(from):
		case arrivedAt.IsZero():
			latencies = append(latencies, math.Inf(1))
			missing++
		default:
			latencies = append(latencies, arrivedAt.Sub(dueAt).Seconds()*1000)
		}
	}
	slices.Sort(latencies)
	return streamResult{rate: float64(arrivalCount) / end.Sub(from).Seconds(),
		p50: latencies[len(latencies)/2], p99: latencies[len(latencies)*99/100],
		notAccepted: r.notAccepted, missing: missing, repeated: r.repeated}
}
