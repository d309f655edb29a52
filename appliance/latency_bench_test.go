package appliance_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/appliancetest"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// BenchmarkLatency measures the time from the request until a webhook is with its receiver, and
// what that costs PostgreSQL: the sooner a message is stored, the fewer share a transaction.
func BenchmarkLatency(b *testing.B) {
	pg := sinktest.StartPostgres(b, sinktest.WithFsync())
	p := appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"),
		"FOREBAY_DATABASE_URL="+pg.URL(),
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true",
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]")
	timeWebhooks(b, p.URL, p.Key, 1, time.Second) // after which the tables are there
	addOldPartitions(b, pg)
	// Otherwise the kernel writes all that to disk in the middle of a measurement.
	syscall.Sync()
	timeWebhooks(b, p.URL, p.Key, 200, time.Second) // so that the connections know the tables
	for _, c := range []struct {
		rate  int
		cores string
	}{{20, ""}, {200, "≤ 0.15"}, {1000, ""}} {
		b.Run(fmt.Sprint("rate=", c.rate), func(b *testing.B) {
			used, began := pg.ProcessorTime(), time.Now()
			p50, p99 := timeWebhooks(b, p.URL, p.Key, c.rate, 8*time.Second)
			cores := float64(pg.ProcessorTime()-used) / float64(time.Since(began))
			b.ReportMetric(p50, "p50-ms")
			b.ReportMetric(p99, "p99-ms")
			b.ReportMetric(cores, "database-cores")
			name := fmt.Sprintf("webhooks through PostgreSQL, %d/s: ", c.rate)
			report(name+"from the request to the receiver",
				fmt.Sprintf("p50 %.1f ms, p99 %.1f ms", p50, p99), "≤ 10 ms, ≤ 40 ms")
			report(name+"cores of the database", fmt.Sprintf("%.3f", cores), c.cores)
		})
	}
}

// addOldPartitions gives the table messages as many partitions as it has after three months.
func addOldPartitions(b *testing.B, pg *sinktest.Postgres) {
	conn, err := pgx.Connect(b.Context(), pg.URL())
	must2(b, err)
	defer conn.Close(b.Context())
	today := time.Now().Truncate(24 * time.Hour)
	for days := 8; days < 88; days += 4 {
		from, to := today.AddDate(0, 0, -days-4), today.AddDate(0, 0, -days)
		_, err := conn.Exec(b.Context(), fmt.Sprintf(
			"CREATE TABLE old_%d PARTITION OF messages FOR VALUES FROM ('%s') TO ('%s')",
			days, message.FirstID(from), message.FirstID(to)))
		must2(b, err)
	}
}

// timeWebhooks sends so many webhooks a second, and returns how many milliseconds they took from
// before the request until they were with their receiver.
func timeWebhooks(b *testing.B, url, key string, rate int, d time.Duration) (p50, p99 float64) {
	b.Helper()
	var mu sync.Mutex // guards took
	var took []float64
	receiver := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		now := time.Now().UnixNano()
		body, _ := io.ReadAll(r.Body)
		sent, err := strconv.ParseInt(string(body), 10, 64)
		if err != nil {
			b.Error(err)
		}
		mu.Lock()
		defer mu.Unlock()
		took = append(took, float64(now-sent)/1e6)
	}))
	defer receiver.Close()
	client := http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 1000}}
	defer client.CloseIdleConnections()
	send := func() {
		const form = `{"channel":"webhook","to":"%s/x","body":"%d"}`
		body := fmt.Sprintf(form, receiver.URL, time.Now().UnixNano())
		req, _ := http.NewRequest(http.MethodPost, url+"/v1/messages", strings.NewReader(body))
		req.Header.Set("Authorization", "Bearer "+key)
		req.Header.Set("Content-Type", "application/json")
		resp, err := client.Do(req)
		if err != nil {
			b.Errorf("not accepted: %v", err)
			return
		}
		defer resp.Body.Close()
		io.Copy(io.Discard, resp.Body) // so that the connection is used again
		if resp.StatusCode != http.StatusAccepted {
			b.Errorf("not accepted: %s", resp.Status)
		}
	}
	total, began := int(d.Seconds()*float64(rate)), time.Now()
	var senders sync.WaitGroup
	for n := range total {
		<-time.After(time.Until(began.Add(time.Duration(n) * time.Second / time.Duration(rate))))
		senders.Go(send)
	}
	senders.Wait()
	appliancetest.Eventually(b, time.Minute, "all have arrived", func() bool {
		mu.Lock()
		defer mu.Unlock()
		return len(took) >= total
	})
	slices.Sort(took)
	return took[len(took)/2], took[len(took)*99/100]
}
