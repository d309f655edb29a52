//go:build bench

package benchmark

import (
	"fmt"
	"math"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"forebay/appliance/test/appliancetest"
)

const (
	surgeAccounts          = 200
	burstInterval          = 10 * time.Second
	burstCount             = 8
	defaultBurstsDuration  = burstCount * burstInterval
	defaultLastingDuration = 20 * time.Second
	// The bare handler has nothing to deliver, so its bursts can follow each other sooner.
	bareBurstInterval   = 3 * time.Second
	bareLastingDuration = 6 * time.Second

	campaignSize, campaignBatchSize, campaignConnections = 300_000, 1000, 8
)

// surgeScenario is one workload of BenchmarkSurge. In the zero value, bursts of events go over
// plain HTTP to one node with PostgreSQL.
type surgeScenario struct {
	name     string
	whatsApp bool
	lasting  bool // every connection sends without pause
	campaign bool // one account hands over campaignSize messages in batches
	newConns bool // each burst opens its own connections
	tls      bool
	embedded bool
	cluster  bool
}

var surgeScenarios = []surgeScenario{
	{name: "webhook-bursts"},
	{name: "webhook-lasting", lasting: true},
	{name: "whatsapp-bursts", whatsApp: true},
	{name: "whatsapp-lasting", whatsApp: true, lasting: true},
	{name: "webhook-campaign", campaign: true},
	{name: "whatsapp-campaign", whatsApp: true, campaign: true},
	{name: "new-connections-bursts", newConns: true},
	{name: "tls-bursts", tls: true},
	{name: "embedded-bursts", embedded: true},
	{name: "three-nodes-bursts", cluster: true},
}

// BenchmarkSurge measures criteria 1.1, 1.3 and 9.3 of packaging/doc/criteria.md. 200 accounts send
// on 10,000 connections, with idempotency keys, to nodes with default settings. The receivers and
// providers take as long as in BenchmarkArrival. Meanwhile there are two bystanders: one account
// sends critical login codes through a WhatsApp number, which a surge of WhatsApp messages uses too,
// and a quiet one sends ordinary events. All accounts have the same plan, and thus the same weight.
//
// Latencies count from the time at which a request was due, which in a burst is the burst's start.
// For bursts, it reports the p99 of the median burst and of the worst one.
// The baseline is the bare handler, which gets the same requests on as many connections. In a
// campaign, it is the time that the node takes to store the campaign.
func BenchmarkSurge(b *testing.B) {
	for _, scenario := range surgeScenarios {
		b.Run(scenario.name, func(b *testing.B) {
			r := newSurgeRun(b, scenario)
			r.deploy(b)
			if r.campaign {
				r.measureCampaign(b)
			} else {
				bare := r.measureBareHandler(b)
				responses, delivered := r.send(b)
				r.reportResponses(b, responses, bare)
				r.reportThroughput(b, responses, delivered)
			}
			r.reportBystander(b, r.codes, "p99 < 2000 ms")
			r.reportBystander(b, r.quiet, r.quietTarget())
			if r.whatsApp {
				r.reportWhatsApp()
			}
			r.reportMemory(b)
		})
	}
}

// targetForBursts drops a target under lasting load. Clients then wait in line by construction.
func (s surgeScenario) targetForBursts(target string) string {
	if s.lasting {
		return ""
	}
	return target
}

func (s surgeScenario) quietTarget() string {
	switch {
	case s.campaign:
		return "p99 < 2000 ms"
	case s.lasting:
		return "p99 < 5000 ms"
	}
	return "p99 < 4000 ms"
}

func (s surgeScenario) addRow(name, result, target string) {
	addResultRow("surge, "+s.name+": "+name, result, target)
}

// surgeRun holds the servers and the traffic of one scenario.
type surgeRun struct {
	surgeScenario
	load         surgeLoad
	certDir      string // empty without TLS
	nodes        []*appliancetest.Process
	vendor       *whatsAppVendor
	codes, quiet *streamRun
	arrivals     atomic.Int64 // not counting the bystanders' messages
}

func newSurgeRun(b *testing.B, s surgeScenario) *surgeRun {
	duration, interval := defaultBurstsDuration, burstInterval
	if s.lasting || s.campaign {
		duration, interval = defaultLastingDuration, 0
	}
	duration = readDuration(b, duration)
	quiet := typicalEvents(1, 2)[0]
	quiet.name = "quiet"
	r := &surgeRun{surgeScenario: s,
		load:  surgeLoad{WhatsApp: s.whatsApp, Duration: duration, BurstInterval: interval, NewConnections: s.newConns},
		codes: newStreamRun(arrivalStream{name: "codes", channel: "whatsapp", rate: 20}, duration, false),
		quiet: newStreamRun(quiet, duration, false)}
	r.codes.critical = true
	if s.tls {
		r.certDir = generateServerCert(b)
	}
	return r
}

// deploy starts the receivers, providers and nodes, and creates the accounts.
func (r *surgeRun) deploy(b *testing.B) {
	ca, providers := newCertificateAuthority(b), map[string]any{}
	r.vendor = startWhatsAppVendor(b, ca, providers, func(body []byte) {
		if _, err := parseMessageNumber(body); err == nil {
			r.codes.recordArrival(body)
		} else {
			r.arrivals.Add(1)
		}
	})
	deployment := arrivalScenario{cluster: r.cluster, embedded: r.embedded, certDir: r.certDir}
	if r.embedded {
		// This frees the file descriptors that the store reserves. With a limit of 20,000 open files,
		// the node would otherwise close idle connections to make room for the bystanders.
		deployment.settings = []string{"FOREBAY_BUFFER_MAX_DISK_BYTES=8GiB"}
	}
	r.nodes = deployment.startNodes(b, ca, providers)
	for _, p := range r.nodes {
		r.load.URLs = append(r.load.URLs, p.URL)
	}
	r.codes.apiKeys = createWhatsAppAccounts(b, r.nodes[0], "codes", 1)
	r.quiet.startRemoteHosts(b, ca, nil)
	r.quiet.createAccounts(b, r.nodes[0])
	if r.whatsApp {
		r.load.APIKeys = createWhatsAppAccounts(b, r.nodes[0], "campaign", surgeAccounts)
	} else {
		// This stream only supplies hosts and accounts. surgeClients send its messages.
		events := newStreamRun(typicalEvents(surgeAccounts, 0)[0], 0, false)
		events.service.onArrival = func([]byte) { r.arrivals.Add(1) }
		events.startRemoteHosts(b, ca, nil)
		events.createAccounts(b, r.nodes[0])
		r.load.APIKeys = events.apiKeys
	}
}

// createWhatsAppAccounts is like createAccounts, and divides the accounts evenly among the numbers
// of whatsAppVendor.
func createWhatsAppAccounts(b *testing.B, p *appliancetest.Process, prefix string, n int) []string {
	admin := p.Admin()
	defer admin.Close()
	var count atomic.Int64
	return createAccounts(b, p, prefix, n, func(name string, _ appliancetest.APITarget) error {
		return assignProvider(b, admin, name, whatsAppProviderName(int(count.Add(1))%whatsAppNumbers))
	})
}

func (r *surgeRun) measureBareHandler(b *testing.B) surgeResult {
	kind := "bare"
	if r.tls {
		kind = "bare-tls"
	}
	url, pid := startBaselineServer(b, kind, r.certDir)
	defer syscall.Kill(pid, syscall.SIGKILL)
	load := r.load
	load.URLs, load.Duration = []string{url}, bareLastingDuration
	if !r.lasting {
		load.Duration, load.BurstInterval = burstCount*bareBurstInterval, bareBurstInterval
	}
	clients := connectSurgeClients(b, load)
	defer clients.disconnect()
	flushDirtyPages()
	result, err := clients.send()
	mustSucceed(b, err)
	requireAllConnections(b, result.Result)
	if result.OK != result.SentCount {
		b.Fatalf("the bare handler rejected requests: %v", result.StatusCodes)
	}
	return result
}

// send runs the surge and the bystanders, and waits for arrivalGracePeriod. delivered counts the
// messages of the surge that arrived before that period.
func (r *surgeRun) send(b *testing.B) (responses surgeResult, delivered int64) {
	clients := connectSurgeClients(b, r.load)
	waitUntilIdle(b, r.nodes...)
	r.vendor.reportTo(r.load.URLs)
	var senders errgroup.Group
	r.startBystander(b, &senders, r.codes)
	r.startBystander(b, &senders, r.quiet)
	senders.Go(func() (err error) {
		responses, err = clients.send()
		return err
	})
	time.Sleep(r.load.Duration)
	delivered = r.arrivals.Load()
	r.vendor.reportTo(nil)
	time.Sleep(arrivalGracePeriod)
	mustSucceed(b, senders.Wait())
	return responses, delivered
}

// measureCampaign hands over the first account's campaign while the bystanders send.
func (r *surgeRun) measureCampaign(b *testing.B) {
	node, events := r.nodes[0], ladderStep{events: true}.generateBodies()
	target := node.Target()
	target.APIKey = r.load.APIKeys[0]
	waitUntilIdle(b, node)
	r.vendor.reportTo(r.load.URLs)
	var bystanders errgroup.Group
	r.startBystander(b, &bystanders, r.codes)
	r.startBystander(b, &bystanders, r.quiet)
	start := time.Now()
	var clients sync.WaitGroup
	for client := range campaignConnections {
		clients.Go(func() {
			for batch := client; batch < campaignSize/campaignBatchSize; batch += campaignConnections {
				var lines strings.Builder
				for i := batch * campaignBatchSize; i < (batch+1)*campaignBatchSize; i++ {
					body := events[i%len(events)]
					if r.whatsApp {
						body = whatsAppReminder(uint64(i))
					}
					fmt.Fprintf(&lines, `{"idempotency_key":"campaign-%d",%s`+"\n", i, body[1:])
				}
				postBatch(b, target, lines.String(), campaignBatchSize)
			}
		})
	}
	clients.Wait()
	accepted := time.Since(start).Seconds()
	appliancetest.Eventually(b, 10*time.Minute, "the campaign is stored", func() bool {
		time.Sleep(time.Second / 2)
		return node.AsNode().Metric("forebay_wal_backlog_messages") < campaignBatchSize
	})
	stored := time.Since(start).Seconds()
	mustSucceed(b, bystanders.Wait())
	r.vendor.reportTo(nil)
	time.Sleep(arrivalGracePeriod)
	ratio := r.quiet.summarizeFrom(0).p99 / 1000 / stored
	r.addRow("quiet account's p99 ÷ time to store",
		fmt.Sprintf("%.3f (accepted in %.0f s, stored after %.0f s)", ratio, accepted, stored), "")
	b.ReportMetric(ratio, "ratio")
}

// startBystander returns once the bystander is sending, or has failed to connect.
func (r *surgeRun) startBystander(b *testing.B, senders *errgroup.Group, bystander *streamRun) {
	load := bystander.loadConfig(r.load.URLs)
	// Responses may take 8 s before a message waits for a connection. Each connection still gets
	// its first request within http.read_timeout.
	load.Connections = 8 * bystander.stream.rate
	started := make(chan struct{})
	recordStart, signalStart := load.OnStart, sync.OnceFunc(func() { close(started) })
	load.OnStart = func() { recordStart(); signalStart() }
	senders.Go(func() error {
		defer signalStart()
		return bystander.send(b, load)
	})
	<-started
}

func (r *surgeRun) reportResponses(b *testing.B, responses, bare surgeResult) {
	p99, bareP99 := responses.p99(), bare.p99()
	detail := fmt.Sprintf("p50 %.0f ms ÷ %.0f ms", responses.Latency.P50, bare.Latency.P50)
	if !r.lasting {
		worst := slices.Max(responses.BurstP99s)
		detail = fmt.Sprintf("worst of %d bursts %.0f ms ÷ %.0f ms",
			len(responses.BurstP99s), worst, slices.Max(bare.BurstP99s))
		b.ReportMetric(worst, "worst-ms-p99")
	}
	r.addRow("p99 of the 202 ÷ bare handler",
		fmt.Sprintf("%.2f (%.0f ms ÷ %.0f ms; %s)", p99/bareP99, p99, bareP99, detail),
		r.targetForBursts("< 2, or < 500 ms"))
	b.ReportMetric(p99, "ms-p99")
	b.ReportMetric(p99/bareP99, "ratio")

	notAccepted := responses.SentCount - responses.StatusCodes[http.StatusAccepted] +
		r.codes.notAccepted + r.quiet.notAccepted
	text := fmt.Sprint(notAccepted)
	if notAccepted > 0 || len(responses.Errors) > 0 || responses.Reconnects > 0 {
		text += fmt.Sprintf(" (rejections %v, errors %v, %d reconnects)",
			responses.RejectionsByCode, responses.Errors, responses.Reconnects)
	}
	r.addRow("requests without a 202", text, "0")
}

func (r *surgeRun) reportThroughput(b *testing.B, responses surgeResult, delivered int64) {
	seconds := r.load.Duration.Seconds()
	acceptedRate := float64(responses.OK) / max(seconds, responses.Seconds)
	deliveredRate := float64(delivered) / seconds
	r.addRow("throughput",
		fmt.Sprintf("%.0f accepted/s, %.0f delivered/s", acceptedRate, deliveredRate), "")
	b.ReportMetric(acceptedRate, "accepted/s")
	b.ReportMetric(deliveredRate, "delivered/s")
}

// reportBystander also gives the second half of the run alone, by when the node has connected to
// the receivers and learned their concurrency.
func (r *surgeRun) reportBystander(b *testing.B, bystander *streamRun, target string) {
	format := func(ms float64) string {
		if math.IsInf(ms, 1) {
			return "∞"
		}
		return fmt.Sprintf("%.0f ms", ms)
	}
	whole, half := bystander.summarizeFrom(0), bystander.summarizeFrom(bystander.duration/2)
	text := fmt.Sprintf("p50 %s, p99 %s (second half: %s, %s)",
		format(whole.p50), format(whole.p99), format(half.p50), format(half.p99))
	if whole.missing > 0 {
		text += fmt.Sprintf("; %d of %d DID NOT ARRIVE", whole.missing, len(bystander.arrivedAt))
	}
	r.addRow(bystander.stream.name+", time to arrival", text, target)
	b.ReportMetric(whole.p99, bystander.stream.name+"-ms-p99")
}

func (r *surgeRun) reportWhatsApp() {
	v := r.vendor
	r.addRow("failed delivery reports", v.describeFailedReports(), "none")
	r.addRow("most requests to a number in 1 s", fmt.Sprint(v.peakRate()), "")
}

func (r *surgeRun) reportMemory(b *testing.B) {
	var peakMiB int64
	for _, p := range r.nodes {
		peakMiB = max(peakMiB, p.Memory().PeakResidentBytes>>20)
	}
	r.addRow("peak memory of a node", fmt.Sprint(peakMiB, " MiB"), "")
	b.ReportMetric(float64(peakMiB), "peak-MiB")
}
