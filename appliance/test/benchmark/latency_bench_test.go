//go:build bench

package benchmark

import (
	"encoding/json"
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
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/wal/message"
)

// BenchmarkLatency measures the time from the submission of a webhook until the webhook reaches the
// receiver. For comparison, it also measures a minimal outbox server; see
// startBaselineOutboxServer.
//
// The benchmark reports PostgreSQL's CPU use as well, because lower latency costs CPU time. Storing
// messages sooner means smaller batches, and therefore more transactions for the same number of
// messages.
func BenchmarkLatency(b *testing.B) {
	pg := pgtest.StartPostgres(b, pgtest.WithFsync())
	p := appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"),
		"FOREBAY_DATABASE_URL="+pg.URL(),
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true",
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]")
	// This short first run ensures that the database tables exist.
	measureWebhookLatency(b, p.URL, p.APIKey, 1, time.Second)
	addOldPartitions(b, pg)
	plainOutbox := startBaselineOutboxServer(b, pg)
	// Reach a steady state in which PostgreSQL recycles its WAL segments instead of creating new
	// ones.
	for range 6 {
		pg.ExecSQL("SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal()")
	}
	pg.ExecSQL("CHECKPOINT")
	// Flush the page cache now. Otherwise the kernel would write the files created during setup to
	// disk in the middle of a measurement.
	syscall.Sync()
	// Warm up the database connections' caches, and give the node time to finish its startup check
	// for missing messages.
	measureWebhookLatency(b, p.URL, p.APIKey, 1000, 5*time.Second)
	for _, c := range []struct {
		rate  int
		cores string
	}{{20, ""}, {200, "≤ 0.15"}, {1000, ""}} {
		b.Run(fmt.Sprint("rate=", c.rate), func(b *testing.B) {
			measure := func(url string) (p50, p99, cores float64) {
				cpuTimeBefore, start := pg.CPUTime(), time.Now()
				p50, p99 = measureWebhookLatency(b, url, p.APIKey, c.rate, 8*time.Second)
				return p50, p99, float64(pg.CPUTime()-cpuTimeBefore) / float64(time.Since(start))
			}
			p50, p99, cores := measure(p.URL)
			plainOutboxP50, plainOutboxP99, plainOutboxCores := measure(plainOutbox)
			b.ReportMetric(p50, "p50-ms")
			b.ReportMetric(p99, "p99-ms")
			b.ReportMetric(cores, "database-cores")
			b.ReportMetric(plainOutboxP50, "plain-p50-ms")
			b.ReportMetric(plainOutboxP99, "plain-p99-ms")
			b.ReportMetric(cores/plainOutboxCores, "cores/plain")
			name := fmt.Sprintf("webhooks through PostgreSQL, %d/s: ", c.rate)
			addResultRow(name+"latency from request to receiver",
				fmt.Sprintf("p50 %.1f ms, p99 %.1f ms (plain outbox: %.1f, %.1f)",
					p50, p99, plainOutboxP50, plainOutboxP99), "≤ 10 ms, ≤ 40 ms")
			addResultRow(name+"CPU cores used by the database",
				fmt.Sprintf("%.3f (÷ plain outbox: %.2f)", cores, cores/plainOutboxCores), c.cores)
		})
	}
}

// startBaselineOutboxServer starts a minimal webhook server as a baseline, and returns the server's
// URL. For each webhook, the server inserts a row, posts the webhook, and deletes the row. It uses
// two prepared statements and a table with one index.
func startBaselineOutboxServer(b *testing.B, pg *pgtest.Postgres) string {
	pool, err := pgxpool.New(b.Context(), pg.NewDatabase()+"&pool_max_conns=16&pool_min_conns=16")
	mustSucceed(b, err)
	b.Cleanup(pool.Close)
	_, err = pool.Exec(b.Context(), "CREATE TABLE outbox (id bigserial PRIMARY KEY, body text)")
	mustSucceed(b, err)
	client := http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 1000}}
	b.Cleanup(client.CloseIdleConnections)
	deliver := func(r *http.Request) error {
		var m struct{ To, Body string }
		if err := json.NewDecoder(r.Body).Decode(&m); err != nil {
			return err
		}
		var id int64
		const insert = "INSERT INTO outbox (body) VALUES ($1) RETURNING id"
		if err := pool.QueryRow(r.Context(), insert, m.Body).Scan(&id); err != nil {
			return err
		}
		resp, err := client.Post(m.To, "text/plain", strings.NewReader(m.Body))
		if err != nil {
			return err
		}
		resp.Body.Close()
		_, err = pool.Exec(r.Context(), "DELETE FROM outbox WHERE id = $1", id)
		return err
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := deliver(r); err != nil {
			b.Error(err)
		}
		w.WriteHeader(http.StatusAccepted)
	}))
	b.Cleanup(server.Close)
	return server.URL
}

// addOldPartitions gives the messages table as many partitions as it would have after three months.
func addOldPartitions(b *testing.B, pg *pgtest.Postgres) {
	conn, err := pgx.Connect(b.Context(), pg.URL())
	mustSucceed(b, err)
	defer conn.Close(b.Context())
	today := time.Now().Truncate(24 * time.Hour)
	for days := 8; days < 88; days += 4 {
		from, to := today.AddDate(0, 0, -days-4), today.AddDate(0, 0, -days)
		_, err := conn.Exec(b.Context(), fmt.Sprintf(
			"CREATE TABLE old_%d PARTITION OF messages FOR VALUES FROM ('%s') TO ('%s')",
			days, message.MinIDAt(from), message.MinIDAt(to)))
		mustSucceed(b, err)
	}
}

// measureWebhookLatency submits webhooks at the given rate per second for the duration d. It
// returns latency percentiles in milliseconds. A webhook's latency runs from just before its
// submission until its arrival at the receiver.
func measureWebhookLatency(b *testing.B, url, key string, rate int, d time.Duration) (p50, p99 float64) {
	b.Helper()
	flushDirtyPages()
	var mu sync.Mutex // guards latencies
	var latencies []float64
	receiver := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		now := time.Now().UnixNano()
		body, _ := io.ReadAll(r.Body)
		sentUnixNanos, err := strconv.ParseInt(string(body), 10, 64)
		if err != nil {
			b.Error(err)
		}
		mu.Lock()
		defer mu.Unlock()
		latencies = append(latencies, float64(now-sentUnixNanos)/1e6)
	}))
	defer receiver.Close()
	client := http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 1000}}
	defer client.CloseIdleConnections()
	send := func() {
		const bodyFormat = `{"channel":"webhook","to":"%s/x","body":"%d"}`
		body := fmt.Sprintf(bodyFormat, receiver.URL, time.Now().UnixNano())
		req, _ := http.NewRequest(http.MethodPost, url+"/v1/messages", strings.NewReader(body))
		req.Header.Set("Authorization", "Bearer "+key)
		req.Header.Set("Content-Type", "application/json")
		resp, err := client.Do(req)
		if err != nil {
			b.Errorf("not accepted: %v", err)
			return
		}
		defer resp.Body.Close()
		io.Copy(io.Discard, resp.Body) // so that the connection is reused
		if resp.StatusCode != http.StatusAccepted {
			b.Errorf("not accepted: %s", resp.Status)
		}
	}
	messageCount, start := int(d.Seconds()*float64(rate)), time.Now()
	var senders sync.WaitGroup
	for n := range messageCount {
		time.Sleep(time.Until(start.Add(time.Duration(n) * time.Second / time.Duration(rate))))
		senders.Go(send)
	}
	senders.Wait()
	appliancetest.Eventually(b, time.Minute, "all webhooks have arrived", func() bool {
		mu.Lock()
		defer mu.Unlock()
		return len(latencies) >= messageCount
	})
	slices.Sort(latencies)
	return latencies[len(latencies)/2], latencies[len(latencies)*99/100]
}
