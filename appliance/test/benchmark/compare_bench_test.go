//go:build bench

package benchmark

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/internal/loadtest"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
)

// compareToolsDirEnvVar is an environment variable that points to the programs built by `make
// compare`. Its value is a directory that contains NATS and an HTTP front end for the systems under
// comparison.
const compareToolsDirEnvVar = "FOREBAY_COMPARE"

// comparedSystem is one of the systems that the benchmark compares. Each of these systems persists
// a message before acknowledging it.
type comparedSystem struct {
	name string
	// start starts the system with an empty data set. It returns the URL for submissions, the API
	// key, and the IDs of the processes whose memory use is measured.
	start func() (url, key string, pids []int)
	kill  func() // kills all of the system's processes, like kill -9
	// restartAndListClientRefs restarts the system and returns the client_refs of the messages that
	// it still has. It is nil for a system that is not tested for message loss.
	restartAndListClientRefs func(acked map[string]string) map[string]bool
	startDelivery            func() // starts delivering messages to their receivers; nil if delivery is automatic
}

// BenchmarkCompare compares Forebay with common alternatives. The systems are measured in turn,
// with the same client on the same machine. All of them except nginx sync a message to disk before
// they respond.
func BenchmarkCompare(b *testing.B) {
	toolsDir := os.Getenv(compareToolsDirEnvVar)
	testenv.Require(b, toolsDir != "", "run `make compare`")
	for _, connections := range []int{100, 1000, 5000} {
		b.Run(fmt.Sprint("connections=", connections), func(b *testing.B) {
			systems := []comparedSystem{
				nginxUnderTest(b),
				forebayNodeUnderTest(b),
				forebayNodeUnderTest(b, "FOREBAY_HTTP_EVENT_LOOP=false"), // net/http, as below
				newBackendSystem(b, toolsDir, "file", plainFileBackend),
				newBackendSystem(b, toolsDir, "redis", redisBackend),
				newBackendSystem(b, toolsDir, "nats", natsBackend),
				newBackendSystem(b, toolsDir, "copy", postgresBackend),
			}
			results := make([]benchmarkSamples, len(systems))
			for range measurementRounds {
				for i, c := range systems {
					url, key, pids := c.start()
					results[i].addLoadTestSample(b, connections, url, key, pids)
					c.kill()
				}
			}
			for i, c := range systems {
				results[i].addToResultTable(c.name, connections)
			}
		})
	}
	b.Run("killed", func(b *testing.B) {
		for _, c := range []comparedSystem{
			forebayNodeUnderTest(b), newBackendSystem(b, toolsDir, "file", plainFileBackend),
			newBackendSystem(b, toolsDir, "redis", redisBackend), newBackendSystem(b, toolsDir, "nats", natsBackend),
			newBackendSystem(b, toolsDir, "copy", postgresBackend),
		} {
			lostCount, ackedCount := killAndCountLosses(b, &c)
			addResultRow(c.name+": lost by kill -9 under load", fmt.Sprintf("%d of %d", lostCount, ackedCount), "0")
		}
	})
	b.Run("cluster", func(b *testing.B) {
		for _, c := range []comparedSystem{
			forebayClusterUnderTest(b), newBackendSystem(b, toolsDir, "nats", natsClusterBackend),
			newBackendSystem(b, toolsDir, "rabbitmq", rabbitClusterBackend),
		} {
			url, key, pids := c.start()
			var f benchmarkSamples
			for range measurementRounds {
				f.addLoadTestSample(b, 1000, url, key, pids)
			}
			f.addToResultTable("three nodes: "+c.name, 1000)
			c.kill()
		}
	})
	b.Run("receiver", func(b *testing.B) {
		for _, c := range []comparedSystem{
			forebayNodeUnderTest(b), forebayNodeUnderTest(b, "FOREBAY_BUFFER_BATCH_TIMEOUT=1ms"),
			newBackendSystem(b, toolsDir, "redis", redisBackend), newBackendSystem(b, toolsDir, "nats", natsBackend),
		} {
			p50, p99 := measureEndToEndLatency(b, c)
			addResultRow(fmt.Sprintf("%s: latency from request to receiver, %d/s", c.name, deliveriesPerSecond),
				fmt.Sprintf("p50 %.1f ms, p99 %.1f ms", p50, p99), "")
		}
	})
}

// benchmarkSamples holds the samples for one system under comparison: throughput, p50 latency, p99
// latency and memory in MiB, in that order.
type benchmarkSamples [4][]float64

func (f *benchmarkSamples) addLoadTestSample(b *testing.B, connections int, url, key string, pids []int) {
	b.Helper()
	r := runLoad(b,
		loadtest.Config{URL: url, APIKeys: []string{key}, Connections: connections, Duration: 3 * time.Second})
	if r.OK != r.SentCount {
		b.Errorf("%d of %d were not accepted: %v %v", r.SentCount-r.OK, r.SentCount, r.StatusCodes, r.Errors)
	}
	var peakResidentBytes int64
	for _, pid := range pids {
		peakResidentBytes += appliancetest.ReadMemoryUsage(b, pid).PeakResidentBytes
	}
	for n, v := range []float64{r.Throughput, r.Latency.P50, r.Latency.P99, float64(peakResidentBytes >> 20)} {
		f[n] = append(f[n], v)
	}
}

func (f *benchmarkSamples) addToResultTable(name string, connections int) {
	addResultRow(fmt.Sprintf("%s, %d connections", name, connections),
		fmt.Sprintf("%.0f/s, p50 %.1f ms, p99 %.1f ms, %.0f MiB",
			median(f[0]), median(f[1]), median(f[2]), median(f[3])), "")
}

const deliveriesPerSecond = 1000 // a rate too low to saturate any of the compared systems

// measureEndToEndLatency sends webhooks for five seconds and returns latency percentiles in
// milliseconds. A webhook's latency runs from just before its submission until it reaches the
// receiver.
func measureEndToEndLatency(b *testing.B, c comparedSystem) (p50, p99 float64) {
	b.Helper()
	url, key, _ := c.start()
	defer c.kill()
	if c.startDelivery != nil {
		c.startDelivery()
	}
	return measureWebhookLatency(b, url, key, deliveriesPerSecond, 5*time.Second)
}

// killAndCountLosses kills the system under test (c) during a load run, restarts it, and counts the
// acknowledged messages that are missing afterward.
func killAndCountLosses(b *testing.B, c *comparedSystem) (lost, acked int) {
	url, key, _ := c.start()
	var lines bytes.Buffer
	killTimer := time.AfterFunc(2*time.Second, c.kill)
	defer killTimer.Stop()
	if _, err := runMixedLoad(loadtest.Config{
		URL: url, APIKeys: []string{key}, Connections: 100, Duration: 3 * time.Second, AckLog: &lines,
	}); err != nil {
		b.Fatal(err)
	}
	ids := map[string]string{} // message IDs by client_ref
	for line := range strings.Lines(lines.String()) {
		id, ref, _ := strings.Cut(strings.TrimSpace(line), " ")
		ids[ref] = id
	}
	survivingRefs := c.restartAndListClientRefs(ids)
	for ref := range ids {
		if !survivingRefs[ref] {
			lost++
		}
	}
	return lost, len(ids)
}

// forebayNodeUnderTest is a single Forebay node with the embedded store and the given environment
// variables.
func forebayNodeUnderTest(b *testing.B, settings ...string) comparedSystem {
	var p *appliancetest.Process
	settings = append(settings, "FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true",
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]")
	return comparedSystem{name: strings.Join(append([]string{"forebay"}, settings[:len(settings)-2]...), ", "),
		start: func() (string, string, []int) {
			p = appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"), settings...)
			return p.URL, p.APIKey, []int{p.PID()}
		},
		kill: func() { p.Kill() },
		restartAndListClientRefs: func(ackedRefsByID map[string]string) map[string]bool {
			p.Start()
			defer p.Kill()
			return checkWhichMessagesExist(b, p, ackedRefsByID)
		}}
}

// checkWhichMessagesExist asks the node for each acknowledged message. The result maps each
// message's client_ref to whether the node has the message.
func checkWhichMessagesExist(b *testing.B, p *appliancetest.Process, ackedIDsByRef map[string]string) map[string]bool {
	refs, existsByRef := make(chan string), map[string]bool{}
	var mu sync.Mutex // guards existsByRef
	var workers sync.WaitGroup
	for range 32 {
		workers.Go(func() {
			for ref := range refs {
				req, _ := http.NewRequest(http.MethodGet, p.URL+"/v1/messages/"+ackedIDsByRef[ref], nil)
				req.Header.Set("Authorization", "Bearer "+p.APIKey)
				resp, err := p.Client.Do(req)
				if err != nil {
					b.Error(err)
					continue
				}
				resp.Body.Close()
				mu.Lock()
				existsByRef[ref] = resp.StatusCode == http.StatusOK
				mu.Unlock()
			}
		})
	}
	for ref := range ackedIDsByRef {
		refs <- ref
	}
	close(refs)
	workers.Wait()
	return existsByRef
}

// forebayClusterUnderTest is a three-node Forebay cluster with PostgreSQL. Each message is synced
// to disk on two nodes before it is acknowledged.
func forebayClusterUnderTest(b *testing.B) comparedSystem {
	var nodes []*appliancetest.Process
	return comparedSystem{name: "forebay, two replicas",
		start: func() (string, string, []int) {
			nodes = startThreeNodes(b, "FOREBAY_DATABASE_URL="+pgtest.StartPostgres(b, pgtest.WithFsync()).URL(),
				"FOREBAY_BUFFER_REPLICAS=2")
			return nodes[0].URL, nodes[0].APIKey, []int{nodes[0].PID(), nodes[1].PID(), nodes[2].PID()}
		},
		kill: func() {
			for _, p := range nodes {
				p.Kill()
			}
		}}
}
