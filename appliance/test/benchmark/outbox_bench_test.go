//go:build bench

package benchmark

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/appliance/internal/outbox"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
)

// BenchmarkOutbox measures how fast the outbox poller submits the backlog of one account. It runs
// once with no added network latency, and once with a 20 ms round trip to Forebay. The baseline
// submits one row per request. The benchmark fails unless the node accepts every row once and in
// order.
func BenchmarkOutbox(b *testing.B) {
	const pollerRows = 10_000
	for _, c := range []struct {
		roundTrip    time.Duration
		baselineRows int
	}{{0, 1000}, {20 * time.Millisecond, 100}} {
		b.Run(fmt.Sprint("roundtrip=", c.roundTrip), func(b *testing.B) {
			pg := pgtest.StartPostgres(b, pgtest.WithFsync())
			pg.ExecSQL("SET ROLE forebay;" + outbox.SchemaSQL)
			db, err := pgxpool.New(b.Context(), pg.URL())
			mustSucceed(b, err)
			defer db.Close()
			node := appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"))
			cfg := outbox.Config{
				DatabaseURL: pg.URL(), URL: node.URL, APIKey: node.APIKey,
				Logger: slog.New(slog.NewTextHandler(b.Output(), nil)),
			}
			if c.roundTrip > 0 {
				cfg.URL = "http://" + startDelayingProxy(b, strings.TrimPrefix(node.URL, "http://"), c.roundTrip/2)
			}
			insertedCount := 0
			measureRate := func(rowCount int, emptyOutbox func(*testing.B, *pgxpool.Pool, outbox.Config)) float64 {
				_, err := db.Exec(b.Context(), `INSERT INTO forebay_outbox (message)
					SELECT json_build_object('channel', 'archive', 'client_ref', n::text, 'body', repeat('x', 512))
					FROM generate_series($1::int, $2::int) n`, insertedCount, insertedCount+rowCount-1)
				mustSucceed(b, err)
				insertedCount += rowCount
				start := time.Now()
				emptyOutbox(b, db, cfg)
				rate := float64(rowCount) / time.Since(start).Seconds()
				waitUntilDrained(b, node)
				return rate
			}
			var baselineRates, pollerRates []float64
			for range measurementRounds {
				baselineRates = append(baselineRates, measureRate(c.baselineRows, submitOneRowPerRequest))
				pollerRates = append(pollerRates, measureRate(pollerRows, runPollerUntilEmpty))
			}

			node.Signal(syscall.SIGTERM)
			mustSucceed(b, node.Wait())
			messages := appliancetest.ReadEmbeddedStoreRows(b, node.DataDir)
			slices.SortFunc(messages, func(x, y appliancetest.Row) int { return cmp.Compare(x.Seq, y.Seq) })
			for i, m := range messages {
				if m.ClientRef != fmt.Sprint(i) {
					b.Fatalf("message %d comes from row %s", i, m.ClientRef)
				}
			}
			if len(messages) != insertedCount {
				b.Fatalf("%d rows became %d messages", insertedCount, len(messages))
			}
			rate, baselineRate := median(pollerRates), median(baselineRates)
			addResultRow(fmt.Sprintf("outbox of one account, in order, round trip %v: throughput ÷ one request per row",
				c.roundTrip),
				fmt.Sprintf("%.1f (%.0f/s ÷ %.0f/s)", rate/baselineRate, rate, baselineRate), "≥ 10")
			b.ReportMetric(rate/baselineRate, "ratio")
		})
	}
}

func runPollerUntilEmpty(b *testing.B, db *pgxpool.Pool, cfg outbox.Config) {
	poller, err := outbox.New(cfg)
	mustSucceed(b, err)
	defer poller.Close()
	ctx, cancel := context.WithTimeout(b.Context(), 10*time.Minute)
	var pollerGoroutine sync.WaitGroup
	defer pollerGoroutine.Wait()
	defer cancel()
	pollerGoroutine.Go(func() {
		defer cancel()
		if err := poller.Run(ctx); err != nil {
			b.Error(err)
		}
	})
	for hasRows := true; hasRows; {
		time.Sleep(20 * time.Millisecond)
		mustSucceed(b, db.QueryRow(ctx, "SELECT min(id) IS NOT NULL FROM forebay_outbox").Scan(&hasRows))
	}
}

// submitOneRowPerRequest empties the outbox with one POST /v1/messages per row. It reads and
// deletes all rows in one statement, to minimize the time spent in the database.
func submitOneRowPerRequest(b *testing.B, db *pgxpool.Pool, cfg outbox.Config) {
	result, _ := db.Query(b.Context(), `WITH deleted AS (DELETE FROM forebay_outbox RETURNING *)
		SELECT id, message::text FROM deleted ORDER BY created_at`) // CollectRows returns any error from Query
	rows, err := pgx.CollectRows(result, pgx.RowToStructByPos[struct{ ID, Message string }])
	mustSucceed(b, err)
	client := http.Client{Transport: &http.Transport{}}
	defer client.CloseIdleConnections()
	for _, row := range rows {
		request, err := http.NewRequest(http.MethodPost, cfg.URL+"/v1/messages", strings.NewReader(row.Message))
		mustSucceed(b, err)
		request.Header = http.Header{
			"Authorization": {"Bearer " + cfg.APIKey}, "Content-Type": {"application/json"},
			"Idempotency-Key": {row.ID},
		}
		response, err := client.Do(request)
		mustSucceed(b, err)
		io.Copy(io.Discard, response.Body) // so that the connection is reused
		response.Body.Close()
		if response.StatusCode != http.StatusAccepted {
			b.Fatalf("not accepted: %s", response.Status)
		}
	}
}

// startDelayingProxy starts a TCP proxy to target that delays the data in each direction, and
// returns the proxy's address.
func startDelayingProxy(b *testing.B, target string, delay time.Duration) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	mustSucceed(b, err)
	var goroutines sync.WaitGroup
	b.Cleanup(func() { listener.Close(); goroutines.Wait() })
	type packet struct {
		data  []byte
		dueAt time.Time
	}
	forward := func(from, to net.Conn) {
		inFlight := make(chan packet, 1000)
		goroutines.Go(func() {
			defer close(inFlight)
			buffer := make([]byte, 64<<10)
			for {
				n, err := from.Read(buffer)
				if err != nil {
					return
				}
				inFlight <- packet{slices.Clone(buffer[:n]), time.Now().Add(delay)}
			}
		})
		goroutines.Go(func() {
			defer to.Close()
			for p := range inFlight {
				time.Sleep(time.Until(p.dueAt))
				// Ignore write errors. If the connection breaks, the goroutines that copy in the
				// opposite direction close the connections.
				to.Write(p.data)
			}
		})
	}
	goroutines.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("tcp", target)
			if err != nil {
				client.Close()
				continue
			}
			forward(client, server)
			forward(server, client)
		}
	})
	return listener.Addr().String()
}
