//go:build bench

package benchmark

import (
	"context"
	"crypto/tls"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"forebay/appliance/internal/loadtest"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/proxytest"
)

const (
	ladderConnections      = 1000
	ladderDuration         = 8 * time.Second
	ladderBaselineDuration = 4 * time.Second
)

// ladderStep is one workload of BenchmarkLadder. In the zero value, one account sends archive
// messages over plain HTTP to one node with the embedded store.
type ladderStep struct {
	name        string
	netHTTP     bool // net/http serves the requests instead of the event loop
	tls         bool
	idempotency bool // each request has a new Idempotency-Key
	accounts    int  // 0 means 1
	postgres    bool
	events      bool // each message is an event, and is delivered to its account's endpoint
	cluster     bool // three nodes share the load, and keep two replicas of each message
	// The manual's nginx terminates TLS in front of the node, and 1 request in 100 is a list.
	nginx bool
}

var ladderSteps = []ladderStep{
	{name: "plain"},
	{name: "nethttp", netHTTP: true},
	{name: "tls", tls: true},
	{name: "idempotency", idempotency: true},
	{name: "accounts", accounts: 200},
	{name: "postgres", postgres: true},
	{name: "postgres-idempotency", postgres: true, idempotency: true},
	{name: "postgres-events", postgres: true, events: true},
	{name: "production", postgres: true, events: true, idempotency: true, accounts: 200, tls: true},
	{name: "nginx", postgres: true, events: true, idempotency: true, accounts: 200, tls: true,
		nginx: true},
	{name: "cluster", postgres: true, events: true, idempotency: true, accounts: 200, tls: true,
		cluster: true},
}

// BenchmarkLadder goes from the cheapest request to the setup that the manual recommends for
// production, and so shows what each feature costs.
//
// Every connection sends without pause. A message is completed once it is stored or, if it is an
// event, delivered. The rate of completion and the costs per message cover the time from the first
// request until the last message is completed, so a backlog does not improve them. The baseline is
// the rate at which the bare handler accepts the same requests.
func BenchmarkLadder(b *testing.B) {
	for _, step := range ladderSteps {
		b.Run(step.name, func(b *testing.B) {
			samples := map[string][]float64{} // by unit
			for round := range measurementRounds {
				// As a sub-benchmark, each round stops its servers before the next one starts.
				b.Run(fmt.Sprint("round=", round+1), func(b *testing.B) {
					for unit, value := range step.measure(b) {
						b.ReportMetric(value, unit)
						samples[unit] = append(samples[unit], value)
					}
				})
			}
			if len(samples) > 0 && !b.Failed() {
				step.addResultRows(samples)
			}
		})
	}
}

func (s ladderStep) addResultRows(samples map[string][]float64) {
	m := func(unit string) float64 { return median(samples[unit]) }
	addResultRow("ladder, "+s.name+": throughput", fmt.Sprintf(
		"%.0f completed/s (%.2f of the bare handler); %.0f accepted/s, p99 %.0f ms",
		m("completed/s"), m("ratio"), m("accepted/s"), m("ms-p99")), "")
	cost := fmt.Sprintf("%.0f µs of CPU, %.1f KB allocated",
		m("forebay-µs/msg"), m("alloc-B/msg")/1000)
	if s.postgres {
		cost += fmt.Sprintf("; PostgreSQL: %.0f µs of CPU, %.1f KB of WAL",
			m("postgres-µs/msg"), m("postgres-WAL-B/msg")/1000)
	}
	addResultRow("ladder, "+s.name+": cost per message", cost, "")
}

// measure runs the step once and returns its results by unit.
func (s ladderStep) measure(b *testing.B) map[string]float64 {
	certDir := generateServerCert(b)
	bareThroughput := s.measureBareHandler(b, certDir)
	d := s.deploy(b, certDir)
	var urls []string
	for _, p := range d.nodes {
		urls = append(urls, p.URL)
	}
	if s.nginx {
		urls = []string{startManualNginx(b, urls[0], certDir)}
	}

	var start time.Time
	var costsBefore map[string]float64
	load := s.loadConfig(urls, d.apiKeys, ladderDuration)
	load.OnStart = func() { costsBefore, start = d.readCosts(b), time.Now() }
	r := runLoadWithoutRejections(b, load)
	accepted := r.StatusCodes[http.StatusAccepted]
	d.waitUntilCompleted(b, accepted)
	completedRate := float64(accepted) / time.Since(start).Seconds()

	results := map[string]float64{"accepted/s": float64(accepted) / r.Seconds,
		"ms-p99": r.Latency.P99, "completed/s": completedRate, "ratio": completedRate / bareThroughput}
	for unit, total := range d.readCosts(b) {
		results[unit+"/msg"] = (total - costsBefore[unit]) / float64(accepted)
	}
	return results
}

func (s ladderStep) measureBareHandler(b *testing.B, certDir string) (throughput float64) {
	s.nginx = false // the bare handler gets only submissions, and gets them directly
	kind := "bare"
	if s.tls {
		kind = "bare-tls"
	}
	url, pid := startBaselineServer(b, kind, certDir)
	defer syscall.Kill(pid, syscall.SIGKILL)
	load := s.loadConfig([]string{url}, []string{"none"}, ladderBaselineDuration)
	return runLoadWithoutRejections(b, load).Throughput
}

func runLoadWithoutRejections(b *testing.B, c loadtest.Config) loadtest.Result {
	b.Helper()
	r, err := loadtest.Run(b.Context(), c)
	mustSucceed(b, err)
	requireAllConnections(b, r)
	// Submissions get 202, and lists get 200.
	if ok := r.StatusCodes[http.StatusAccepted] + r.StatusCodes[http.StatusOK]; ok != r.SentCount {
		b.Fatalf("%d of %d requests succeeded: %v", ok, r.SentCount, r.RejectionsByCode)
	}
	return r
}

// loadConfig returns the step's load, with the connections divided evenly among urls.
func (s ladderStep) loadConfig(urls, apiKeys []string, d time.Duration) loadtest.Config {
	bodies := s.generateBodies()
	var dialCount atomic.Int64
	return loadtest.Config{
		URL: urls[0], TLS: &tls.Config{InsecureSkipVerify: true}, APIKeys: apiKeys,
		Connections: ladderConnections, Duration: d, Timeout: 30 * time.Second,
		Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
			_, address, _ := strings.Cut(urls[int(dialCount.Add(1))%len(urls)], "://")
			return new(net.Dialer).DialContext(ctx, network, address)
		},
		AppendRequest: func(dst []byte, _ uint64) []byte {
			apiKey, body := apiKeys[rand.N(len(apiKeys))], bodies[rand.N(len(bodies))]
			return s.appendRequest(dst, apiKey, body)
		},
	}
}

func (s ladderStep) appendRequest(dst []byte, apiKey, body string) []byte {
	if s.nginx && rand.N(100) == 0 {
		return fmt.Appendf(dst, "GET /v1/endpoints HTTP/1.1\r\nHost: localhost\r\n"+
			"Authorization: Bearer %s\r\n\r\n", apiKey)
	}
	dst = fmt.Appendf(dst, "POST /v1/messages HTTP/1.1\r\nHost: localhost\r\n"+
		"Authorization: Bearer %s\r\nContent-Type: application/json\r\n", apiKey)
	if s.idempotency { // random like a UUID; ascending keys would be cheaper to index
		dst = fmt.Appendf(dst, "Idempotency-Key: %016x%016x\r\n",
			rand.Uint64(), rand.Uint64())
	}
	return fmt.Appendf(dst, "Content-Length: %d\r\n\r\n%s", len(body), body)
}

// generateBodies returns request bodies of about 600 bytes, each with a different invoice. A single
// repeated body would compress unrealistically well.
func (s ladderStep) generateBodies() []string {
	random := rand.New(rand.NewPCG(1, 1))
	randomText := func(length int) []byte {
		const alphabet = "abcdefghijklmnopqrstuvwxyz0123456789"
		text := make([]byte, length)
		for i := range text {
			text[i] = alphabet[random.IntN(len(alphabet))]
		}
		return text
	}
	// An archive message carries the invoice as text that needs no escaping in JSON.
	asText := strings.NewReplacer(`"`, "'", ":", ": ", ",", ", ")
	bodies := make([]string, 2000)
	for i := range bodies {
		lines := make([]string, 5)
		for j := range lines {
			lines[j] = fmt.Sprintf(`{"sku":%q,"description":%q,"quantity":%d,"cents":%d}`,
				randomText(10), randomText(24), 1+random.IntN(9), 99+random.IntN(99_901))
		}
		invoice := fmt.Sprintf(
			`{"invoice":"in_%s","customer":"cus_%s","currency":"eur","lines":[%s]}`,
			randomText(24), randomText(14), strings.Join(lines, ","))
		if s.events {
			bodies[i] = `{"channel":"webhook","type":"invoice.paid","payload":` + invoice + `}`
		} else {
			bodies[i] = `{"channel":"archive","body":"` + asText.Replace(invoice) + `"}`
		}
	}
	return bodies
}

// ladderDeployment holds the running servers of one round.
type ladderDeployment struct {
	nodes           []*appliancetest.Process
	postgres        *pgtest.Postgres // nil with the embedded store
	apiKeys         []string         // one for each account
	completedMetric string           // the series that counts completed messages
}

// deploy starts the step's servers, and creates its accounts and endpoints.
func (s ladderStep) deploy(b *testing.B, certDir string) (d ladderDeployment) {
	settings := []string{fmt.Sprint("FOREBAY_HTTP_EVENT_LOOP=", !s.netHTTP),
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true",
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]"}
	if s.postgres {
		d.postgres = startProductionPostgres(b)
		url := d.postgres.TCPURL(d.postgres.Password())
		settings = append(settings, "FOREBAY_DATABASE_URL="+url)
	}
	if s.cluster {
		d.nodes = newThreeNodes(b, append(settings, "FOREBAY_BUFFER_REPLICAS=2")...)
	} else {
		dir := filepath.Join(b.TempDir(), "data")
		d.nodes = append(d.nodes, appliancetest.NewProcess(b, dir, settings...))
	}
	for _, p := range d.nodes {
		if s.tls && !s.nginx {
			enableTLS(p, certDir)
		}
		p.Spawn()
	}
	for _, p := range d.nodes {
		p.WaitUntilReady(time.Minute)
	}

	var receiverURL string
	d.completedMetric = `forebay_messages_final_total{channel="archive",status="stored"}`
	if s.events {
		d.completedMetric = `forebay_messages_final_total{channel="webhook",status="delivered"}`
		receiverURL, _ = startNginx(b, "204")
	}
	addEndpoint := func(account string, target appliancetest.APITarget) error {
		if !s.events {
			return nil
		}
		return target.AddEndpoint(receiverURL + "/" + account)
	}
	d.apiKeys = createAccounts(b, d.nodes[0], "a", max(s.accounts, 1), addEndpoint)
	waitUntilIdle(b, d.nodes...)
	return d
}

// startManualNginx runs nginx as the manual configures it, with the one node in the place of all
// three, and returns nginx's HTTPS URL.
func startManualNginx(b *testing.B, nodeURL, certDir string) string {
	certFile, keyFile := serverCertFiles(certDir)
	return proxytest.Nginx(b).WithTLS(b, certFile, keyFile).Start(b, proxytest.Node{URL: nodeURL}).URL
}

func startProductionPostgres(b *testing.B) *pgtest.Postgres {
	return pgtest.StartPostgres(b, pgtest.WithFsync(), pgtest.WithTCP(),
		pgtest.WithMaxConnections(300), pgtest.WithSetting("shared_buffers", "1GB"),
		pgtest.WithSetting("max_wal_size", "8GB"))
}

// createAccounts creates n accounts, named prefix followed by a number from 0, and returns their
// API keys. It calls setUp for each account. The accounts are created concurrently, because a
// cluster takes about a tenth of a second for each change.
func createAccounts(
	b *testing.B, p *appliancetest.Process, prefix string, n int,
	setUp func(account string, target appliancetest.APITarget) error,
) []string {
	admin, apiKeys := p.Admin(), make([]string, n)
	defer admin.Close()
	var group errgroup.Group
	group.SetLimit(20)
	for i := range apiKeys {
		group.Go(func() error {
			name, target := fmt.Sprint(prefix, i), p.Target()
			target.APIKey = appliancetest.EnsureAccount(b, admin, name, "test")
			apiKeys[i] = target.APIKey
			return setUp(name, target)
		})
	}
	mustSucceed(b, group.Wait())
	return apiKeys
}

// readCosts returns the resources that the servers have used since they started, by unit.
func (d ladderDeployment) readCosts(b *testing.B) map[string]float64 {
	costs := map[string]float64{"alloc-B": d.sumMetric("go_memstats_alloc_bytes_total")}
	for _, p := range d.nodes {
		costs["forebay-µs"] += float64(processCPUTime(b, p.PID()).Microseconds())
	}
	if d.postgres != nil {
		costs["postgres-µs"] = float64(d.postgres.CPUTime().Microseconds())
		costs["postgres-WAL-B"] = readPostgresWALPosition(b, d.postgres)
	}
	return costs
}

func readPostgresWALPosition(b *testing.B, pg *pgtest.Postgres) (bytes float64) {
	conn, err := pgtest.Connect(b.Context(), b, pg.AdminURL())
	mustSucceed(b, err)
	defer conn.Close(b.Context())
	const query = "SELECT pg_current_wal_insert_lsn() - '0/0'"
	mustSucceed(b, conn.QueryRow(b.Context(), query).Scan(&bytes))
	return bytes
}

func (d ladderDeployment) sumMetric(series string) (sum float64) {
	for _, p := range d.nodes {
		sum += p.AsNode().Metric(series)
	}
	return sum
}

// waitUntilCompleted fails the benchmark unless all accepted messages are completed.
func (d ladderDeployment) waitUntilCompleted(b *testing.B, accepted uint64) {
	deadline := time.Now().Add(3 * time.Minute)
	for {
		completed := uint64(d.sumMetric(d.completedMetric))
		if completed == accepted {
			return
		}
		if completed > accepted || time.Now().After(deadline) {
			b.Fatalf("%d messages were accepted, but %d were completed", accepted, completed)
		}
		time.Sleep(250 * time.Millisecond) // poll slowly, because scrapes use the nodes' CPU
	}
}
