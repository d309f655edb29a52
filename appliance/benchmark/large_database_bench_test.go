//go:build bench

package benchmark

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/jackc/pgx/v5"

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/erasure"
	"forebay/appliance/testenv/freeport"
	"forebay/appliance/testenv/pgtest"
	"forebay/httpapi"
	"forebay/httpapi/admin"
)

// scaleEnvVar names the environment variable that scales BenchmarkLargeDatabase. The default is 1.
const scaleEnvVar = "FOREBAY_BENCH_SCALE"

// The size of BenchmarkLargeDatabase at scale 1.
const (
	fullHistoryEvents   = 1_000_000 // each event has two deliveries, so this is 3 million rows
	fullBacklog         = 1_000_000
	fullAccounts        = 2000
	endpointsPerAccount = 10
	// fullBurst is how many webhooks are delivered while a long transaction is open.
	fullBurst = 60_000
)

// The accounts that have a role in BenchmarkLargeDatabase. Account number N is named "aN".
const (
	backlogAccount     = 0 // has the backlog, all of it for the account's first endpoint
	erasedAccount      = 1 // has 10 % of the history
	exportedAccount    = 2 // has 2 % of the history
	sqlBaselineAccount = 3 // has 2 % of the history
	trafficAccount     = 4 // sends webhooks during the long transaction
	idleAccount        = 5 // has nothing pending
	firstSmallAccount  = 6 // this account and all later ones share the rest of the history
)

// largeDatabase is one node on a PostgreSQL server, and a receiver for the node's webhooks.
type largeDatabase struct {
	b           *testing.B
	scale       float64
	node        *appliancetest.Process
	admin       appliancetest.Admin
	conn        *pgx.Conn
	databaseURL string
	receiverURL string
	endpointIDs [][]string // by account number
	// deliveredCount counts the webhooks that the receiver has accepted.
	deliveredCount atomic.Int64
	// usedSmallAccounts counts the accounts that timeCorrection has used.
	usedSmallAccounts int
}

// BenchmarkLargeDatabase measures operations whose cost must not depend on the size of the
// database. The database has 4 million messages from 96 days, 20,000 endpoints, and a backlog of a
// million webhooks. The variable FOREBAY_BENCH_SCALE, such as 0.05, multiplies these numbers.
func BenchmarkLargeDatabase(b *testing.B) {
	d := startLargeDatabase(b)
	d.createEndpoints()
	cancelIdleAccount := func() {
		_, err := d.admin.CancelAccountMessages(b.Context(), accountName(idleAccount))
		mustSucceed(b, err)
	}
	d.measureLongTransaction("empty queue")
	// A cancellation also searches the WAL, so no traffic passes between these two measurements.
	cancelBeforeFill := medianDuration(cancelIdleAccount)
	d.fill()
	d.addDurationRow("cancel for an account with nothing pending ÷ on a small database",
		medianDuration(cancelIdleAccount), cancelBeforeFill, "≤ 2")
	d.measureLongTransaction("full queue")
	d.measureLists()
	d.measureExportAndErasure()
	d.measureEndpointChanges()
}

func startLargeDatabase(b *testing.B) *largeDatabase {
	d := &largeDatabase{b: b, scale: 1}
	if text := os.Getenv(scaleEnvVar); text != "" {
		var err error
		if d.scale, err = strconv.ParseFloat(text,
			64); err != nil || d.scale < 0.01 || d.scale > 20 {
			b.Fatalf("%s is %q, want a number from 0.01 to 20", scaleEnvVar, text)
		}
	}
	receiver := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/broken" {
			w.Header().Set("Retry-After", "3600")
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		d.deliveredCount.Add(1)
	}))
	b.Cleanup(receiver.Close)
	pg := pgtest.StartPostgres(b, pgtest.WithFsync(),
		pgtest.WithSetting("shared_preload_libraries", "pg_stat_statements"),
		pgtest.WithSetting("shared_buffers", "1GB"), pgtest.WithSetting("max_wal_size", "8GB"),
		// At this level, filling a table in the transaction that created it bypasses the WAL.
		pgtest.WithSetting("wal_level", "minimal"), pgtest.WithSetting("max_wal_senders", "0"))
	d.receiverURL, d.databaseURL = receiver.URL, pg.AdminURL()
	d.conn = d.connect()
	d.node = appliancetest.StartProcess(b, filepath.Join(b.TempDir(), "data"),
		"FOREBAY_DATABASE_URL="+d.databaseURL, "FOREBAY_DATABASE_RETENTION=100d",
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true",
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]")
	d.node.WaitForStore()
	d.exec("CREATE EXTENSION pg_stat_statements")
	d.admin = d.node.Admin()
	b.Cleanup(d.admin.Close)
	return d
}

func (d *largeDatabase) scaled(n int) int { return int(float64(n) * d.scale) }

func accountName(number int) string { return fmt.Sprint("a", number) }

func (d *largeDatabase) connect() *pgx.Conn {
	conn, err := pgx.Connect(d.b.Context(), d.databaseURL)
	mustSucceed(d.b, err)
	d.b.Cleanup(func() { conn.Close(context.Background()) })
	return conn
}

// exec runs SQL statements, which are formatted as by fmt.Sprintf.
func (d *largeDatabase) exec(format string, args ...any) {
	d.b.Helper()
	_, err := d.conn.Exec(d.b.Context(), fmt.Sprintf(format, args...))
	mustSucceed(d.b, err)
}

// queryInt runs a query that returns one number. The query is formatted as by fmt.Sprintf.
func (d *largeDatabase) queryInt(format string, args ...any) (n int) {
	d.b.Helper()
	mustSucceed(d.b, d.conn.QueryRow(d.b.Context(), fmt.Sprintf(format, args...)).Scan(&n))
	return n
}

// waitUntil polls more often at first, so that short waits are measured accurately.
func (d *largeDatabase) waitUntil(what string, isDone func() bool) {
	d.b.Helper()
	for start := time.Now(); !isDone(); time.Sleep(time.Millisecond + time.Since(start)/50) {
		if time.Since(start) > 20*time.Minute {
			d.b.Fatalf("timed out waiting until %s", what)
		}
	}
}

// request calls the public API on behalf of an account, and returns the ID in the response.
func (d *largeDatabase) request(account int, method, path, body string) string {
	status, text := d.node.AsNode().Request(method, path, body, "Forebay-Account",
		accountName(account))
	var response appliancetest.ResponseBody
	if err := json.Unmarshal([]byte(text), &response); err != nil || status/100 != 2 {
		d.b.Errorf("%s %s: %d %s", method, path, status, text)
	}
	return response.ID
}

func (d *largeDatabase) webhookJSON(account, endpoint int) string {
	return fmt.Sprintf(`{"channel":"webhook","to":%q,"body":%q}`,
		d.endpointIDs[account][endpoint], strings.Repeat("a thing that was sold, ", 12))
}

func (d *largeDatabase) changeURL(account, endpoint int, url string) {
	d.request(account, http.MethodPatch, "/v1/endpoints/"+d.endpointIDs[account][endpoint],
		fmt.Sprintf(`{"url":%q}`, url))
}

func (d *largeDatabase) createEndpoints() {
	key, err := admin.Call[cluster.CreateKeyResponse](d.b.Context(), d.admin.Client, "POST /keys",
		cluster.CreateKeyRequest{IsPlatformKey: true})
	mustSucceed(d.b, err)
	d.node.APIKey = key.Secret
	d.endpointIDs = make([][]string, max(d.scaled(fullAccounts), 20))
	const workerCount = 16
	var workers sync.WaitGroup
	for worker := range workerCount {
		workers.Go(func() {
			for account := worker; account < len(d.endpointIDs); account += workerCount {
				body := cluster.CreateAccountRequest{ID: accountName(account), Plan: "test"}
				if _, err := d.admin.CreateAccount(d.b.Context(), body); err != nil {
					d.b.Error(err)
				}
				for i := range endpointsPerAccount {
					id := d.request(account, http.MethodPost, "/v1/endpoints",
						fmt.Sprintf(`{"url":"%s/%d","types":["t%[2]d.*"]}`, d.receiverURL, i))
					d.endpointIDs[account] = append(d.endpointIDs[account], id)
				}
			}
		})
	}
	workers.Wait()
	if d.b.Failed() {
		d.b.FailNow()
	}
}

// fill writes the history and the backlog with SQL, while the node is down. The rows are copies of
// rows that the node has written, so they have realistic values in every column.
func (d *largeDatabase) fill() {
	start := time.Now()
	d.changeURL(backlogAccount, 0, "http://"+freeport.Address(d.b))
	pendingID := d.request(backlogAccount, http.MethodPost, "/v1/messages",
		d.webhookJSON(backlogAccount, 0))
	eventID := d.request(trafficAccount, http.MethodPost, "/v1/messages", fmt.Sprintf(
		`{"channel":"webhook","type":"t1.paid","payload":%q}`, strings.Repeat("an invoice line, ",
			18)))
	d.waitUntil("the model messages have been attempted", func() bool {
		return d.queryInt(`SELECT count(*) FROM messages WHERE attempts IS NOT NULL
			AND (id = '%s' OR event = '%s')`, pendingID, eventID) == 2
	})
	d.node.Kill()
	d.exec(`SET maintenance_work_mem = '512MB';
		CREATE TEMPORARY TABLE history_model AS SELECT m.*, part FROM generate_series(0, 2) part
			JOIN messages m ON CASE part WHEN 0 THEN id ELSE event END = '%s';
		CREATE TEMPORARY TABLE backlog_model AS SELECT * FROM messages WHERE id = '%s';
		CREATE TEMPORARY TABLE delivery_model AS SELECT * FROM deliveries WHERE id = '%[2]s';
		CREATE TEMPORARY TABLE endpoint_ids (account_number int PRIMARY KEY, ids text[])`, eventID,
		pendingID)
	_, err := d.conn.CopyFrom(d.b.Context(), pgx.Identifier{"endpoint_ids"},
		[]string{"account_number", "ids"},
		pgx.CopyFromSlice(len(d.endpointIDs), func(i int) ([]any, error) {
			return []any{i, d.endpointIDs[i]}, nil
		}))
	mustSucceed(d.b, err)
	d.exec("ANALYZE history_model, backlog_model, delivery_model, endpoint_ids")
	d.fillHistory()
	d.fillBacklog()
	d.exec("VACUUM ANALYZE")
	d.exec("CHECKPOINT")
	d.node.Start()
	d.node.WaitForStore()
	addResultRow("large database: size",
		fmt.Sprintf("%d messages, %d pending, %d endpoints, %d MiB; filled in %v",
			d.queryInt("SELECT count(*) FROM messages"),
			d.queryInt("SELECT count(*) FROM deliveries"),
			len(d.endpointIDs)*endpointsPerAccount,
			d.queryInt("SELECT pg_database_size(current_database())")>>20,
			time.Since(start).Round(time.Second)), "")
}

// copiedIDSQL returns an SQL expression for the ID of a copied message, from the columns ms (the
// time of acceptance) and n. The ID has the node number 9 and normal priority; see message.NewID.
// part is an expression for the last digit: 0 for a submitted message, more for an event's
// delivery.
func copiedIDSQL(part string) string {
	return "(lpad(to_hex(ms), 12, '0') || '700080026' || lpad(to_hex(n), 7, '0')" +
		" || '000' || " + part + ")::uuid"
}

// selectListSQL returns a select list with all columns of a table. A column has the expression
// that the last of the overrides gives it, and otherwise the value in the model row m.
func (d *largeDatabase) selectListSQL(table string, overrides ...map[string]string) string {
	rows, _ := d.conn.Query(d.b.Context(), `SELECT attname FROM pg_attribute
		WHERE attrelid = $1::text::regclass AND attnum > 0 ORDER BY attnum`, table)
	columns, err := pgx.CollectRows(rows, pgx.RowTo[string])
	mustSucceed(d.b, err)
	for i, name := range columns {
		columns[i] = "m." + name
		for _, override := range overrides {
			if expression, ok := override[name]; ok {
				columns[i] = expression
			}
		}
	}
	return strings.Join(columns, ", ")
}

// copiedMessageColumns holds the SQL expressions that all copied messages share.
var copiedMessageColumns = map[string]string{"id": copiedIDSQL("0"), "node": "9", "seq": "n",
	"accepted_at": "to_timestamp(ms / 1e3::float8)", "stored_at": "to_timestamp(ms / 1e3::float8)"}

// fillHistory creates 24 partitions of four days. Each partition gets its indexes only after its
// rows, which is several times faster than the opposite order. The oldest message is scheduled.
func (d *largeDatabase) fillHistory() {
	const partitionCount, partitionDays, dayMillis = 24, 4, 24 * 60 * 60 * 1000
	eventsPerPartition := int64(d.scaled(fullHistoryEvents) / partitionCount)
	selectList := d.selectListSQL("messages", copiedMessageColumns, map[string]string{
		"id":      copiedIDSQL("part"),
		"seq":     "CASE part WHEN 0 THEN n ELSE 0 END",
		"account": "'a' || account_number",
		"event":   "CASE WHEN part > 0 THEN " + copiedIDSQL("0") + " END",
		"recipient": fmt.Sprintf("CASE WHEN part > 0 THEN ids[1 + (n / 7 + part) %% %d] END",
			endpointsPerAccount),
		"status": "CASE WHEN part > 0 AND n % 53 = 0 THEN 'failed' ELSE m.status END",
	})
	accountSQL := fmt.Sprintf(`CASE WHEN n %% 50 < 5 THEN %d WHEN n %% 50 = 5 THEN %d
		WHEN n %% 50 = 6 THEN %d
		ELSE %d + n * 7919 / 50 %% %d END`, erasedAccount, exportedAccount, sqlBaselineAccount,
		firstSmallAccount, len(d.endpointIDs)-firstSmallAccount)
	endDay := (time.Now().UnixMilli()/dayMillis - 1) / partitionDays * partitionDays
	for p := range int64(partitionCount) {
		from := (endDay - (partitionCount-p)*partitionDays) * dayMillis
		table := time.UnixMilli(from).UTC().Format("messages_2006_01_02")
		d.exec(`CREATE TABLE %[1]s (LIKE messages);
			INSERT INTO %[1]s SELECT %[2]s
				FROM (SELECT n, %[3]d + (n - %[4]d) * %[5]d AS ms, %[6]s AS account_number
				FROM generate_series(%[4]d::int8, %[7]d) n) numbered
			JOIN endpoint_ids USING (account_number) CROSS JOIN history_model m ORDER BY n, part;
			ALTER TABLE messages ATTACH PARTITION %[1]s
				FOR VALUES FROM ('%012[3]x00000000000000000000')
					TO ('%012[8]x00000000000000000000')`,
			table, selectList, from, p*eventsPerPartition+1,
			partitionDays*dayMillis/eventsPerPartition,
			accountSQL, (p+1)*eventsPerPartition, from+partitionDays*dayMillis)
	}
	d.exec(`UPDATE messages SET status = 'scheduled', scheduled_at = now() + '1 day' WHERE id = (
		SELECT id FROM messages WHERE account = '%s' AND derived
			ORDER BY id LIMIT 1)`, accountName(firstSmallAccount))
}

// fillBacklog adds pending webhooks from the last 12 hours. Half of them are ready and wait behind
// an open circuit breaker. The other half wait for a retry tomorrow.
func (d *largeDatabase) fillBacklog() {
	const period = 12 * time.Hour
	count, firstNumber := d.scaled(fullBacklog), d.scaled(fullHistoryEvents)+1
	numbered := fmt.Sprintf(`(SELECT n, %d + (n - %d) * %d / %d AS ms, n %% 2 = 0 AS is_retry
		FROM generate_series(%[2]d::int8, %[2]d + %[4]d - 1) n) numbered`,
		time.Now().Add(-period).UnixMilli(), firstNumber, period.Milliseconds(), count)
	d.exec("INSERT INTO messages SELECT %s FROM %s, backlog_model m",
		d.selectListSQL("messages", copiedMessageColumns, map[string]string{
			"attempts":        "CASE WHEN is_retry THEN m.attempts END",
			"error":           "CASE WHEN is_retry THEN m.error END",
			"hold_reason":     "CASE WHEN is_retry THEN m.hold_reason END",
			"next_attempt_at": "CASE WHEN is_retry THEN now() + '1 day' END",
		}), numbered)
	d.exec("INSERT INTO deliveries SELECT %s FROM %s, delivery_model m",
		d.selectListSQL("deliveries", map[string]string{
			"id":        copiedIDSQL("0"),
			"attempted": "is_retry",
			"due_at":    "CASE WHEN is_retry THEN now() + '1 day' ELSE '-infinity' END",
		}), numbered)
}

func timeCall(call func()) time.Duration {
	start := time.Now()
	call()
	return time.Since(start)
}

func medianDuration(call func()) time.Duration {
	var samples []float64
	for range 5 {
		samples = append(samples, float64(timeCall(call)))
	}
	return time.Duration(median(samples))
}

func (d *largeDatabase) addDurationRow(
	name string, measured, baseline time.Duration, target string,
) {
	addResultRow("large database: "+name, fmt.Sprintf("%.2f (%v ÷ %v)",
		measured.Seconds()/baseline.Seconds(),
		measured.Round(100*time.Microsecond), baseline.Round(100*time.Microsecond)), target)
}

func (d *largeDatabase) addRateRow(
	name string, rowsPerSecond, sqlRowsPerSecond float64, target string,
) {
	addResultRow("large database: "+name+" ÷ one UPDATE statement",
		fmt.Sprintf("%.2f (%.0f ÷ %.0f rows/s)",
			rowsPerSecond/sqlRowsPerSecond, rowsPerSecond, sqlRowsPerSecond), target)
}

// measureLongTransaction compares the pages that recording an outcome reads before and during
// another session's long transaction. That transaction keeps VACUUM from removing dead rows.
func (d *largeDatabase) measureLongTransaction(situation string) {
	webhook := d.webhookJSON(trafficAccount, 0)
	deliver := func(count int) {
		want := d.deliveredCount.Load() + int64(count)
		status, text := d.node.AsNode().Request(http.MethodPost, "/v1/messages/batch",
			strings.Repeat(webhook+"\n", count),
			"Forebay-Account", accountName(trafficAccount), "Content-Type", "application/x-ndjson")
		if strings.Count(text, `"status":"accepted"`) != count {
			d.b.Fatalf("submit a batch: %d %.300s", status, text)
		}
		d.waitUntil("the webhooks have arrived",
			func() bool { return d.deliveredCount.Load() >= want })
	}
	measurePagesPerOutcome := func() float64 {
		const outcomeCount, recordingDelay = 40, 50 * time.Millisecond
		time.Sleep(time.Second) // lets the node record the earlier outcomes
		d.exec("SELECT pg_stat_statements_reset()")
		for range outcomeCount {
			deliver(1)
			time.Sleep(recordingDelay)
		}
		pages := d.queryInt(`SELECT coalesce(sum(shared_blks_hit + shared_blks_read), 0)
			FROM pg_stat_statements WHERE query LIKE '/* update_states */%%'`)
		if pages == 0 {
			d.b.Fatal("pg_stat_statements has no statement named update_states")
		}
		return float64(pages) / outcomeCount
	}
	baseline := measurePagesPerOutcome()
	other := d.connect()
	_, err := other.Exec(d.b.Context(), "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
	mustSucceed(d.b, err)
	const rounds = 3
	worst := 0.0
	for range rounds {
		for remaining := d.scaled(fullBurst) / rounds; remaining > 0; remaining -= 1000 {
			deliver(min(remaining, 1000))
		}
		time.Sleep(time.Second)
		d.exec("VACUUM ANALYZE deliveries") // autovacuum does the same, at an unpredictable time
		worst = max(worst, measurePagesPerOutcome())
	}
	mustSucceed(d.b, other.Close(d.b.Context()))
	addResultRow("large database: pages per recorded outcome during a long transaction "+
		"÷ before, "+situation,
		fmt.Sprintf("%.2f (%.0f ÷ %.0f)", worst/baseline, worst, baseline), "≤ 2")
}

// measureLists measures how long an operator waits for the first message with a given status.
func (d *largeDatabase) measureLists() {
	timeFirstPage := func(query string) time.Duration {
		return medianDuration(func() {
			page, err := admin.Call[httpapi.Page[any]](d.b.Context(), d.admin.Client,
				"GET /messages"+query, nil)
			if err != nil || len(page.Data) == 0 {
				d.b.Errorf("the first page of GET /messages%s is empty; error %v", query, err)
			}
		})
	}
	baseline := timeFirstPage("")
	for _, status := range []string{"scheduled", "queued", "failed"} {
		d.addDurationRow("first page of "+status+" messages ÷ of all messages",
			timeFirstPage("?status="+status), baseline, "≤ 3")
	}
	beforeTraffic := time.Now().Add(-time.Hour).UTC().Format(time.RFC3339)
	d.addDurationRow("first page of delivered messages, behind the backlog ÷ of all messages",
		timeFirstPage("?status=delivered&accepted_before="+beforeTraffic), baseline, "")
}

// measureRowsPerSecond runs an operation that handles count rows.
func measureRowsPerSecond(count int, operation func()) float64 {
	return float64(count) / timeCall(operation).Seconds()
}

func (d *largeDatabase) countMessages(account int, condition string) int {
	return d.queryInt("SELECT count(*) FROM messages WHERE account = '%s' AND %s",
		accountName(account), condition)
}

// measureUpdateRate is the baseline for the bulk operations: one statement that rewrites the rows
// of an account, with all their index entries.
func (d *largeDatabase) measureUpdateRate() float64 {
	return measureRowsPerSecond(d.countMessages(sqlBaselineAccount, "true"), func() {
		d.exec("UPDATE messages SET derived = NOT derived WHERE account = '%s'",
			accountName(sqlBaselineAccount))
	})
}

func (d *largeDatabase) measureExportAndErasure() {
	baseline := d.measureUpdateRate()
	exportRate := measureRowsPerSecond(d.countMessages(exportedAccount, "NOT derived"), func() {
		subject := erasure.DataSubject{Account: accountName(exportedAccount)}
		_, err := d.admin.Stream(d.b.Context(), "POST /exports", subject, io.Discard)
		mustSucceed(d.b, err)
	})
	d.addRateRow("export an account", exportRate, baseline, "")
	erasureRate := measureRowsPerSecond(d.countMessages(erasedAccount, "true"), func() {
		subject := erasure.DataSubject{Account: accountName(erasedAccount)}
		_, err := admin.Call[any](d.b.Context(), d.admin.Client, "POST /erasures", subject)
		mustSucceed(d.b, err)
	})
	if n := d.countMessages(erasedAccount, "true"); n > 0 {
		d.b.Errorf("%d messages were not erased", n)
	}
	d.addRateRow("erase an account", erasureRate, baseline, "≥ 5,000 rows/s")
}

// timeCorrection lets a small account correct the URL of an endpoint whose message waits for a
// retry in an hour. It returns the time until the message arrives. otherChange runs just before the
// correction.
func (d *largeDatabase) timeCorrection(otherChange func()) time.Duration {
	account := firstSmallAccount + d.usedSmallAccounts
	d.usedSmallAccounts++
	d.changeURL(account, 0, d.receiverURL+"/broken")
	time.Sleep(time.Second) // lets the node handle that change first
	id := d.request(account, http.MethodPost, "/v1/messages", d.webhookJSON(account, 0))
	d.waitUntil("the message is deferred", func() bool {
		return d.queryInt(`SELECT count(*) FROM deliveries
			WHERE id = '%s' AND due_at > now() + '10 min'`, id) == 1
	})
	otherChange()
	deliveredBefore := d.deliveredCount.Load()
	return timeCall(func() {
		d.changeURL(account, 0, d.receiverURL+"/corrected")
		d.waitUntil("the message has arrived",
			func() bool { return d.deliveredCount.Load() > deliveredBefore })
	})
}

// measureEndpointChanges measures how the endpoint changes of the account with the backlog affect
// other accounts. It ends by canceling the backlog.
func (d *largeDatabase) measureEndpointChanges() {
	var alone, afterOtherChange []float64
	for round := range measurementRounds {
		alone = append(alone, float64(d.timeCorrection(func() {})))
		afterOtherChange = append(afterOtherChange, float64(d.timeCorrection(func() {
			d.changeURL(backlogAccount, 1, fmt.Sprint(d.receiverURL, "/moved", round))
		})))
	}
	baseline := time.Duration(median(alone))
	const name = "delivery to a corrected URL after another account has changed "
	d.addDurationRow(name+"a healthy endpoint ÷ alone", time.Duration(median(afterOtherChange)),
		baseline, "≤ 2")

	updateRate := d.measureUpdateRate()
	var changedAt time.Time
	duringRelease := d.timeCorrection(func() {
		changedAt = time.Now()
		d.changeURL(backlogAccount, 0, "http://"+freeport.Address(d.b))
	})
	d.addDurationRow(name+"the endpoint with the backlog ÷ alone", duringRelease, baseline, "≤ 5")
	d.waitUntil("no retry waits until tomorrow", func() bool {
		return d.queryInt(`SELECT count(*) FROM (SELECT FROM deliveries
			WHERE isfinite(due_at) AND due_at > now() + '12 h' LIMIT 1) found`) == 0
	})
	d.addRateRow("make the backlog's retries due after a URL change",
		float64(d.scaled(fullBacklog)/2)/time.Since(changedAt).Seconds(), updateRate, "")

	cancelRate := measureRowsPerSecond(d.countMessages(backlogAccount, "status = 'queued'"),
		func() {
			_, err := d.admin.CancelAccountMessages(d.b.Context(), accountName(backlogAccount))
			mustSucceed(d.b, err)
		})
	d.addRateRow("cancel the backlog", cancelRate, updateRate, "")
}
