//go:build bench

package appliance_test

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

	"forebay/appliance/appliancetest"
	"forebay/appliance/loadtest"
	"forebay/sink/sinktest"
)

// toolsVariable names the directory with the programs that `make compare` builds: the HTTP
// server in front of the others, and NATS.
const toolsVariable = "FOREBAY_COMPARE"

// contender is one way to keep a message before the answer.
type contender struct {
	name string
	// start runs it with nothing in it, and returns where messages go, the key, and the
	// processes whose memory counts.
	start func() (url, key string, pids []int)
	kill  func() // all of it, as kill -9 does
	// survivors are the references of the messages that are there after another start; nil means it keeps none.
	survivors func(acked map[string]string) map[string]bool
	deliver   func() // begins to post messages to their receivers; nil means it does by itself
}

// BenchmarkCompare puts the appliance beside what people use instead: the same client, the
// same machine, in turn; all but nginx have synced a message to disk when they answer.
func BenchmarkCompare(b *testing.B) {
	tools := os.Getenv(toolsVariable)
	if tools == "" {
		b.Skip("run `make compare`")
	}
	for _, connections := range []int{100, 1000, 5000} {
		b.Run(fmt.Sprint("connections=", connections), func(b *testing.B) {
			all := []contender{ceiling(b), ours(b), peer(b, tools, "file", plainFile), peer(b, tools, "redis", redisServer), peer(b, tools, "nats", natsServer), peer(b, tools, "copy", postgresServer)}
			figures := make([]figure, len(all))
			for range rounds {
				for i, c := range all {
					url, key, pids := c.start()
					figures[i].add(b, connections, url, key, pids)
					c.kill()
				}
			}
			for i, c := range all {
				figures[i].report(c.name, connections)
			}
		})
	}
	b.Run("killed", func(b *testing.B) {
		for _, c := range []contender{ours(b), peer(b, tools, "file", plainFile), peer(b, tools, "redis", redisServer), peer(b, tools, "nats", natsServer), peer(b, tools, "copy", postgresServer)} {
			lost, acked := lostByKill(b, &c)
			report(c.name+": lost by kill -9 under load", fmt.Sprintf("%d of %d", lost, acked), "0")
		}
	})
	b.Run("cluster", func(b *testing.B) {
		for _, c := range []contender{ourCluster(b), peer(b, tools, "nats", natsCluster), peer(b, tools, "rabbitmq", rabbitCluster)} {
			url, key, pids := c.start()
			var f figure
			for range rounds {
				f.add(b, 1000, url, key, pids)
			}
			f.report("three nodes: "+c.name, 1000)
			c.kill()
		}
	})
	b.Run("receiver", func(b *testing.B) {
		for _, c := range []contender{ours(b), ours(b, "FOREBAY_BUFFER_BATCH_TIMEOUT=1ms"), peer(b, tools, "redis", redisServer), peer(b, tools, "nats", natsServer)} {
			p50, p99 := toReceiver(b, c)
			report(fmt.Sprintf("%s: from the request to the receiver, %d/s", c.name, deliveryRate), fmt.Sprintf("p50 %.1f ms, p99 %.1f ms", p50, p99), "")
		}
	})
}

// figure has what was measured of one contender: throughput, p50, p99, and MiB of memory.
type figure [4][]float64

func (f *figure) add(b *testing.B, connections int, url, key string, pids []int) {
	b.Helper()
	r := load(b, loadtest.Config{URL: url, APIKeys: []string{key}, Connections: connections, Duration: 3 * time.Second})
	if r.OK != r.Sent {
		b.Errorf("%d of %d were not accepted: %v %v", r.Sent-r.OK, r.Sent, r.StatusCodes, r.Errors)
	}
	var peak int64
	for _, pid := range pids {
		peak += appliancetest.ReadMemoryUsage(b, pid).Peak
	}
	for n, v := range []float64{r.Throughput, r.Latency.P50, r.Latency.P99, float64(peak >> 20)} {
		f[n] = append(f[n], v)
	}
}

func (f *figure) report(name string, connections int) {
	report(fmt.Sprintf("%s, %d connections", name, connections), fmt.Sprintf("%.0f/s, p50 %.1f ms, p99 %.1f ms, %.0f MiB", median(f[0]), median(f[1]), median(f[2]), median(f[3])), "")
}

const deliveryRate = 1000 // messages a second, which leaves all of them room

// toReceiver sends webhooks for some seconds, and returns how many milliseconds they took from before the
// request until they were with their receiver.
func toReceiver(b *testing.B, c contender) (p50, p99 float64) {
	b.Helper()
	url, key, _ := c.start()
	defer c.kill()
	if c.deliver != nil {
		c.deliver()
	}
	return timeWebhooks(b, url, key, deliveryRate, 5*time.Second)
}

// lostByKill counts the acknowledged messages that are gone after everything was killed.
func lostByKill(b *testing.B, c *contender) (lost, acked int) {
	url, key, _ := c.start()
	var lines bytes.Buffer
	killed := time.AfterFunc(2*time.Second, c.kill)
	defer killed.Stop()
	if _, err := mixedLoad(loadtest.Config{URL: url, APIKeys: []string{key}, Connections: 100, Duration: 3 * time.Second, AckLog: &lines}); err != nil {
		b.Fatal(err)
	}
	ids := map[string]string{} // by reference
	for line := range strings.Lines(lines.String()) {
		id, ref, _ := strings.Cut(strings.TrimSpace(line), " ")
		ids[ref] = id
	}
	there := c.survivors(ids)
	for ref := range ids {
		if !there[ref] {
			lost++
		}
	}
	return lost, len(ids)
}

// ours is an appliance with its embedded store, and these settings.
func ours(b *testing.B, settings ...string) contender {
	var p *appliancetest.Process
	settings = append(settings, "FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true", "FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]")
	return contender{name: strings.Join(append([]string{"forebay"}, settings[:len(settings)-2]...), ", "),
		start: func() (string, string, []int) {
			p = appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"), settings...)
			return p.URL, p.APIKey, []int{p.PID()}
		},
		kill: func() { p.Kill() },
		survivors: func(acked map[string]string) map[string]bool {
			p.Start()
			defer p.Kill()
			return found(b, p, acked)
		}}
}

// found asks the appliance for each message.
func found(b *testing.B, p *appliancetest.Process, acked map[string]string) map[string]bool {
	refs, there := make(chan string), map[string]bool{}
	var mu sync.Mutex // guards there
	var askers sync.WaitGroup
	for range 32 {
		askers.Go(func() {
			for ref := range refs {
				req, _ := http.NewRequest(http.MethodGet, p.URL+"/v1/messages/"+acked[ref], nil)
				req.Header.Set("Authorization", "Bearer "+p.APIKey)
				resp, err := p.Client.Do(req)
				if err != nil {
					b.Error(err)
					continue
				}
				resp.Body.Close()
				mu.Lock()
				there[ref] = resp.StatusCode == http.StatusOK
				mu.Unlock()
			}
		})
	}
	for ref := range acked {
		refs <- ref
	}
	close(refs)
	askers.Wait()
	return there
}

// ourCluster is three appliances, two of which have synced a message before its answer, with the PostgreSQL that they drain into.
func ourCluster(b *testing.B) contender {
	var nodes []*appliancetest.Process
	return contender{name: "forebay, two copies",
		start: func() (string, string, []int) {
			nodes = threeNodes(b, "FOREBAY_DATABASE_URL="+sinktest.StartPostgres(b, sinktest.WithFsync()).URL(), "FOREBAY_BUFFER_REPLICAS=2")
			return nodes[0].URL, nodes[0].APIKey, []int{nodes[0].PID(), nodes[1].PID(), nodes[2].PID()}
		},
		kill: func() {
			for _, p := range nodes {
				p.Kill()
			}
		}}
}
