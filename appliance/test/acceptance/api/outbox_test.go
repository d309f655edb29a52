package api

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/outbox"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
)

// checkHasUUIDv7 checks that text contains a UUIDv7 with a time between start and end.
func checkHasUUIDv7(t *testing.T, text string, start, end time.Time) {
	t.Helper()
	const pattern = `([0-9a-f]{8})-([0-9a-f]{4})-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}`
	match := regexp.MustCompile(pattern).FindStringSubmatch(text)
	if match == nil {
		t.Fatalf("no UUIDv7 in %q", text)
	}
	first, last := fmt.Sprintf("%012x", start.UnixMilli()), fmt.Sprintf("%012x", end.UnixMilli())
	if millis := match[1] + match[2]; millis < first || millis > last {
		t.Errorf("%s does not begin with a time between %s and %s", match[0], first, last)
	}
}

// The outbox rows must stay unchanged while the node is overloaded, and while a different server
// responds at the node's URL. The poller must not keep a transaction open between its requests.
func TestOutboxPollerHoldsNoTransactionBetweenRetries(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL)
		respondOverloaded := func(w http.ResponseWriter) {
			p := problem.Problem{Code: problem.Overloaded, RetryAfter: time.Second}
			p.Write(w, "")
		}
		responses := []func(http.ResponseWriter){
			respondOverloaded,
			func(w http.ResponseWriter) { http.Error(w, `{"id":"7"}`, http.StatusAccepted) },
			func(w http.ResponseWriter) { http.Error(w, "a proxy's page", http.StatusForbidden) },
			func(http.ResponseWriter) { panic(http.ErrAbortHandler) },
			func(w http.ResponseWriter) {
				p := problem.Problem{Code: problem.Overloaded, RetryAfter: time.Minute}
				p.Write(w, "")
			},
		}
		var requests atomic.Int32
		var lastResponse atomic.Pointer[time.Time]
		server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			lastResponse.Store(new(time.Now()))
			responses[min(int(requests.Add(1)), len(responses))-1](w)
		}))
		a.InsertMessages("", "order-", 3)
		stop := a.RunPoller(server.URL)
		appliancetest.Eventually(t, time.Minute, "each response has been sent", func() bool {
			return int(requests.Load()) >= len(responses)
		})
		// The last response had a Retry-After of one minute, so the poller is now waiting. Inspect
		// the poller's database connections at a moment between two of its polls.
		time.Sleep(time.Until(lastResponse.Load().Add(5*time.Second + 50*time.Millisecond)))
		const pollerSessionsSQL = "pg_stat_activity WHERE application_name = 'forebay outbox'"
		if sessionCount, busyCount := a.CountRows(pollerSessionsSQL),
			a.CountRows(pollerSessionsSQL+" AND state <> 'idle'"); sessionCount == 0 ||
			busyCount > 0 {
			t.Errorf("%d of the poller's %d connections are not idle", busyCount, sessionCount)
		}
		if n := a.CountRows("forebay_outbox WHERE problem IS NULL"); n != 3 {
			t.Errorf("%d rows are pending, want 3", n)
		}
		stop()

		a.PG.Stop(pgtest.StopFast)
		a.RunPoller(a.Node.URL)
		time.Sleep(time.Second / 2) // long enough for the first poll to fail
		a.PG.Start()
		a.Db.Reset()
		a.AwaitNoRows("true")
		if n := len(a.StopAndReadMessages()); n != 3 || int(requests.Load()) != len(responses) {
			t.Errorf("%d messages and %d rejections, want 3 and %d", n, requests.Load(), len(responses))
		}
	})
}

func TestOutboxSubmitsUrgentRowsWhileLowRowsWait(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		plan := account.Plan{RequestsPerMinute: 100, Burst: 100, MaxConcurrent: 4, MessagesPerMonth: 10}
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL, acceptance.WithSmallPlan(time.Minute, plan))
		a.APIKey = acceptance.EnsureAccountOnSmallPlan(t, a.Node)
		var requests atomic.Int32
		proxy := a.NewProxy()
		server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			requests.Add(1)
			proxy.ServeHTTP(w, r)
		}))
		const insertSQL = "INSERT INTO forebay_outbox (message) SELECT $1::json FROM generate_series(1, $2::int)"
		a.Exec(insertSQL, acceptance.ArchiveMessageWithPriority("low"), 12)
		a.RunPoller(server.URL)
		time.Sleep(5 * time.Second)
		before := requests.Load()
		a.Exec(insertSQL, acceptance.ArchiveMessageWithPriority("normal"), 1)
		time.Sleep(1500 * time.Millisecond)
		if n := a.CountRows("forebay_outbox"); n != 3 {
			t.Errorf("%d rows are left, want the 3 low ones", n)
		}
		time.Sleep(50 * time.Second)
		if n := requests.Load() - before; n != 1 {
			t.Errorf("got %d requests while the low rows had to wait, want 1", n)
		}
		time.Sleep(5 * time.Second)
		if n := requests.Load() - before; n != 2 {
			t.Errorf("got %d requests after a minute, want 2", n)
		}
	})
}

// Two accounts of a platform copy the manual's examples, and have the same order number.
func TestOutboxExampleAllowsSameOrderNumberInTwoAccounts(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL, acceptance.WithCapture)
		inserts := regexp.MustCompile(`(?s)INSERT INTO forebay_outbox .*?\);`).
			FindAllString(acceptance.ReadManualPages(t, "outbox.md"), -1)
		for _, sql := range inserts {
			a.Exec("TRUNCATE forebay_outbox")
			for _, name := range []string{"acme", "globex"} {
				a.Exec(strings.NewReplacer("acme", name, "your order", name).Replace(sql))
			}
		}

		// The rows of the last example are still there.
		appliancetest.EnsureAccount(t, a.Node.Admin, "globex", "basic")
		a.UsePlatformKey()
		stop := a.RunPoller(a.Node.URL)
		a.AwaitNoRows("true")
		stop()

		var got []string
		for _, row := range a.StopAndReadMessages() {
			got = append(got, row.Body)
		}
		slices.Sort(got)
		if want := []string{"Thank you for acme.", "Thank you for globex."}; !slices.Equal(got, want) {
			t.Errorf("the node has %q, want %q", got, want)
		}
	})
}

// Neither a permanently rejected outbox row nor the rows of a rate-limited account may block later
// rows.
func TestOutboxIsNotBlockedByInvalidOrThrottledRows(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL, acceptance.WithCapture,
			func(c *config.Config) { c.HTTP.MaxBodyBytes = 64 << 10 })
		appliancetest.EnsureAccount(t, a.Node.Admin, "a-small", "basic")
		a.UsePlatformKey()
		const good = `{"channel":"archive","body":"b"}`
		a.Node.Submit(`{"channel":"archive","body":"another"}`, "Idempotency-Key", "used")
		oversizedMessage := `{"channel":"archive","body":"` + strings.Repeat("x", 4<<20) + `"}`
		invalidRows := []struct{ id, account, message, problem string }{
			{"field", "acme", `{"channel":"archive","bdoy":"b"}`, "bdoy is not a known field"},
			{"large", "acme", oversizedMessage, "too_large"},
			{"used", "acme", good, "idempotency_mismatch"},
			{"two\nlines", "acme", good, "Idempotency-Key"},
			{"unknown", "nobody", good, "account does not exist"},
			{"also unknown", "nobody", good, "account does not exist"},
			{"link", "acme", `{"channel":"email","to":"ann@example.org","subject":"s","body":"b",` +
				`"unsubscribe":true}`, "http.public_url"},
			{"array", "acme", `[]`, "malformed"},
			{"empty", "acme", `{ }`, "channel is required"},
			{"own key", "acme", `{"channel":"archive","body":"b","idempotency_key":"k"}`, "idempotency_key"},
			{"name", "two\nlines", good, "The account must"},
		}
		for _, row := range invalidRows {
			a.Exec("INSERT INTO forebay_outbox VALUES ($1, $2, $3)", row.id, row.account, row.message)
		}
		// The account "a-small" is throttled. At its plan's rate limit, submitting 2,000 messages
		// takes twenty minutes.
		a.InsertMessages("a-small", "small-", 2000)
		a.InsertMessages("acme", "acme-", 120)
		a.RunPoller(a.Node.URL)
		a.AwaitNoRows("problem IS NULL AND account <> 'a-small'")

		for _, row := range invalidRows {
			if got := a.ReadProblemColumn(row.id); !strings.Contains(got, row.problem) {
				t.Errorf("the problem of %q is %q, want %q in it", row.id, got, row.problem)
			}
		}
		if n := a.CountRows("forebay_outbox WHERE problem IS NOT NULL"); n != len(invalidRows) {
			t.Errorf("%d rows have a problem, want %d", n, len(invalidRows))
		}
		// The account "a-small" has used up its burst allowance. The poller must keep posting that
		// account's rows at the rate that the plan allows.
		a.AwaitNoRows("id = 'small-22'")
		a.Exec("UPDATE forebay_outbox SET message = $1, problem = NULL WHERE id = 'field'", good)
		a.AwaitNoRows("id = 'field'")
	})
}

// An application must be able to put any text into a message, whatever the database's character
// encoding. The text must neither make the application's transaction fail nor block the outbox.
func TestOutboxHandlesAnyTextAndEncoding(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for _, encoding := range []string{"UTF8", "LATIN1"} {
		t.Run(encoding, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				a := acceptance.NewOutboxApp(t, outbox.SchemaSQL)
				a.PG.ExecSQL("CREATE DATABASE shop OWNER forebay TEMPLATE template0 LOCALE 'C' " +
					"ENCODING " + encoding)
				a.UseDatabase(strings.Replace(a.PG.URL(), "/forebay?", "/shop?", 1), outbox.SchemaSQL)
				for _, fields := range []string{
					`"body":"Grüße","priority":"low"`,
					`"body":"\"\u20ac\\u\\","priority":"high"`,
					`"body":"half an emoji: \ud83d"`,
					`"body":"b","\u0000\u20ac":1`,
				} {
					a.Exec("INSERT INTO forebay_outbox (message) VALUES ($1)", `{"channel":"archive",`+fields+`}`)
				}
				a.RunPoller(a.Node.URL)
				a.AwaitNoRows("problem IS NULL")
				var bodies []string
				for _, row := range a.StopAndReadMessages() {
					bodies = append(bodies, row.Body)
				}
				if want := []string{`"€\u\`, "half an emoji: \ufffd", "Grüße"}; !slices.Equal(bodies, want) {
					t.Errorf("the node has %q, want %q", bodies, want)
				}
			})
		})
	}
}

// The poller posts a backlog of rows in batches. Batching must not change a message's payload
// bytes, even if its JSON has line breaks, repeated member names or unpaired surrogates. Posting
// the same message again alone, with the same idempotency key, must not create a second message.
func TestOutboxPostsBatchesThatMatchSingleMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL, appliancetest.WithWebhooks)
		const multilinePayload = "[{\"a\":1}, \r\n {\"a\":2,\"a\":\"\\ud83d\"}]"
		messagesByID := map[string]string{
			`"indented\`: "\n{\r\n  \"channel\": \"webhook\",\n  \"type\": \"t\",\n  \"payload\": { \"a\" : 1.0 }\n}\n",
			"payload":    `{"channel":"webhook","type":"t","payload":` + multilinePayload + `}`,
		}
		for _, id := range slices.Sorted(maps.Keys(messagesByID)) {
			a.InsertMessages("", "before "+id, 100)
			a.Exec("INSERT INTO forebay_outbox (id, message) VALUES ($1, $2)", id, messagesByID[id])
		}
		a.InsertMessages("", "after", 100)
		var requests atomic.Int32
		proxy := a.NewProxy()
		proxy.ModifyResponse = func(*http.Response) error { requests.Add(1); return nil }
		a.RunPoller(sim.NewServer(t, proxy).URL)
		a.AwaitNoRows("true")
		if n := requests.Load(); n > 10 {
			t.Errorf("302 rows took %d requests", n)
		}
		for id, message := range messagesByID {
			if status, response := a.Node.Submit(message, "Idempotency-Key",
				strconv.Quote(id)); status != http.StatusAccepted {
				t.Errorf("%s as a single message: got %d %+v", id, status, response)
			}
		}
		messages := a.StopAndReadMessages()
		if len(messages) != 302 || messages[100].Body != `{ "a" : 1.0 }` || messages[201].Body != multilinePayload {
			t.Errorf("got %d messages, want 302; the payloads are %q and %q",
				len(messages), messages[100].Body, messages[201].Body)
		}
	})
}

func TestOutboxKeepsTheTraceOfEachRow(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL, appliancetest.WithWebhooks)
		requests := make(chan *http.Request, 3)
		receiver := sim.NewServer(t, http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			requests <- r
		}))
		const format = "00-%s-b7ad6b7169203331-01"
		for i := range cap(requests) {
			traceID := fmt.Sprintf("%032d", i+1)
			a.Exec("INSERT INTO forebay_outbox (message) VALUES ($1)",
				fmt.Sprintf(`{"channel":"webhook","to":"%s/%s","body":"{}","traceparent":%q}`,
					receiver.URL, traceID, fmt.Sprintf(format, traceID)))
		}
		a.RunPoller(a.Node.URL)
		a.AwaitNoRows("true")
		for range cap(requests) {
			r := <-requests
			traceID := r.URL.Path[1:]
			if got := r.Header.Get("Traceparent"); got != fmt.Sprintf(format, traceID) {
				t.Errorf("got traceparent %q, want trace %s", got, traceID)
			}
			view, err := a.Node.Admin.Message(t.Context(), r.Header.Get("Webhook-Id"))
			if err != nil || !strings.Contains(string(view), `"trace_id":"`+traceID) {
				t.Errorf("the admin API returned %s, %v, want trace_id %s", view, err, traceID)
			}
		}
	})
}

// Messages stay in order even though the rate limit admits only part of each batch request. A proxy
// between the outbox poller and the node forwards the request's lines slowly. After one line is
// rejected, new rate limit tokens therefore become available while later lines are still arriving.
// Those lines must not use the new tokens to overtake the rejected line.
func TestOutboxKeepsOrderAtRateLimit(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL)
		a.APIKey = appliancetest.EnsureAccount(t, a.Node.Admin, "small", "basic")
		proxy := a.NewProxy()
		server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			r.Body = slowBody{r.Body}
			proxy.ServeHTTP(w, r)
		}))
		proxy.Transport = &http.Transport{DialContext: sim.Dialer(t), WriteBufferSize: 1, DisableKeepAlives: true}
		a.InsertMessages("", "order-", 60)
		a.RunPoller(server.URL)
		a.AwaitNoRows("true")
		if a.Node.Metric(`forebay_submissions_rejected_total`) == 0 {
			t.Error("control: no row was rejected")
		}
		a.StopAndCheckMessageOrder("order-", 60)
	})
}

// slowBody yields 2,000 bytes per second.
type slowBody struct{ io.ReadCloser }

func (b slowBody) Read(p []byte) (int, error) {
	time.Sleep(50 * time.Millisecond)
	return b.ReadCloser.Read(p[:min(len(p), 100)])
}

// One poller hangs while it submits an account's first rows. A second poller must not submit that
// account's later rows, but must still serve other accounts.
func TestOutboxKeepsOrderWhileAnotherPollerHangs(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL)
		a.UsePlatformKey()
		hanging, proxy := make(chan struct{}), a.NewProxy()
		signalHanging := sync.OnceFunc(func() { close(hanging) })
		server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.ContentLength == 0 {
				proxy.ServeHTTP(w, r)
				return
			}
			signalHanging()
			time.Sleep(5 * time.Second)
			w.WriteHeader(http.StatusGatewayTimeout)
		}))
		a.InsertMessages("acme", "order-", 400)
		stopHangingPoller := a.RunPoller(server.URL)
		<-hanging
		a.InsertMessages("nobody", "other-", 1)
		a.RunPoller(a.Node.URL)
		time.Sleep(time.Second)
		if a.ReadProblemColumn("other-1") == "" {
			t.Error("the other account was not served")
		}
		stopHangingPoller()
		a.AwaitNoRows("problem IS NULL")
		a.StopAndCheckMessageOrder("order-", 400)
	})
}

// The outbox poller logs an error if it cannot get an account's advisory lock for a long time. A
// short wait is not logged, because another poller may be holding the lock as part of its normal
// work.
func TestOutboxLogsErrorIfAccountLockStaysHeld(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL)
		tx, err := a.Db.Begin(t.Context())
		must(t, "begin", err)
		defer tx.Rollback(t.Context())
		// The advisory lock has two keys: the table's OID and the hash of the account name. The
		// empty account name hashes to 0.
		_, err = tx.Exec(t.Context(), "SELECT pg_advisory_xact_lock('forebay_outbox'::regclass::oid::int, 0)")
		must(t, "lock the account", err)
		a.InsertMessages("", "order-", 1)
		for duration, wantLines := range map[time.Duration]int{5 * time.Second: 0, 65 * time.Second: 1} {
			var log strings.Builder
			a.Log = &log
			must(t, "run the poller", a.RunPollerFor(duration, a.Node.URL))
			if strings.Count(log.String(), "advisory lock") != wantLines {
				t.Errorf("after %v: got the log %q, want %d lines about the lock", duration, &log, wantLines)
			}
		}
	})
}

// If Forebay would accept a row in a request of its own, then batching must not cause that row to
// be rejected or held up.
func TestOutboxSubmitsRowsThatFailOnlyInBatches(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	const maxBodyBytes = 64 << 10
	for name, interfere := range map[string]func(w http.ResponseWriter, r *http.Request) (responded bool){
		"line is too large": func(http.ResponseWriter, *http.Request) bool { return false },
		"firewall rejects large batches": func(w http.ResponseWriter, r *http.Request) bool {
			isBlocked := r.URL.Path == "/v1/messages/batch" && r.ContentLength > 2000
			if isBlocked {
				http.Error(w, "blocked", http.StatusForbidden)
			}
			return isBlocked
		},
		"batch is cut off": func(_ http.ResponseWriter, r *http.Request) bool {
			if r.URL.Path == "/v1/messages/batch" && r.ContentLength > 2000 {
				r.Body, r.ContentLength = io.NopCloser(io.LimitReader(r.Body, 2000)), 2000
			}
			return false
		},
	} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				a := acceptance.NewOutboxApp(t, outbox.SchemaSQL, func(c *config.Config) {
					c.HTTP.MaxBodyBytes = maxBodyBytes
				})
				a.InsertMessages("", "order-", 60)
				a.Exec(`UPDATE forebay_outbox SET message = (rpad(rtrim(message::text, '}'), $1) || '}')::json
					WHERE id = 'order-60'`, maxBodyBytes-1)
				proxy := a.NewProxy()
				a.RunPoller(sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					if !interfere(w, r) {
						proxy.ServeHTTP(w, r)
					}
				})).URL)
				a.AwaitNoRows("problem IS NULL")
				a.StopAndCheckMessageOrder("order-", 60)
			})
		})
	}
}

// A proxy rejects the requests of one account, as a web application firewall might. The rejections
// do not come from Forebay, so the poller must not mark that account's rows as rejected. Other
// accounts must not be slowed down.
func TestOutboxIsNotSlowedByFailingAccount(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL)
		a.UsePlatformKey()
		proxy := a.NewProxy()
		server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get("Forebay-Account") == "blocked" {
				http.Error(w, "blocked", http.StatusForbidden)
				return
			}
			proxy.ServeHTTP(w, r)
		}))
		a.InsertMessages("blocked", "blocked-", 2)
		a.InsertMessages("acme", "first-", 1)
		a.RunPoller(server.URL)
		a.AwaitNoRows("account = 'acme'")
		for i := range 5 {
			a.InsertMessages("acme", fmt.Sprint(i, "-"), 1)
			time.Sleep(300 * time.Millisecond)
			if n := a.CountRows("forebay_outbox WHERE problem IS NULL"); n != 2 {
				t.Fatalf("%d rows are pending, want only the 2 of the blocked account", n)
			}
		}
	})
}

// ttl_seconds counts from an outbox row's creation, as measured by the database's clock. In this
// test, the database's clock is a day ahead of the poller's clock. The test also drops the response
// to the poller's first request. The rows are older by the time the poller retries, so the retry
// carries a smaller TTL.
func TestOutboxCountsTTLFromRowCreation(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL, appliancetest.WithWebhooks)
		a.Exec(`CREATE FUNCTION public.clock_timestamp() RETURNS timestamptz
			LANGUAGE sql AS $$ SELECT virtual.now() + interval '1 day' $$`)
		for id, age := range map[string]string{"stale": "3 hours", "recent-1": "100 s", "recent-2": "100 s"} {
			a.Exec(
				`INSERT INTO forebay_outbox (id, created_at, message) VALUES ($1, public.clock_timestamp() - $2::interval,
				'{"channel": "webhook", "type": "code", "body": "4711", "ttl_seconds": 300}')`,
				id,
				age,
			)
		}
		wantExpiry := time.Now().Add(200 * time.Second)
		var responseLost atomic.Bool
		proxy := a.NewProxy()
		a.RunPoller(sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.ContentLength > 0 && !responseLost.Swap(true) {
				proxy.ServeHTTP(httptest.NewRecorder(), r)
				time.Sleep(5 * time.Second)
				panic(http.ErrAbortHandler)
			}
			proxy.ServeHTTP(w, r)
		})).URL)
		a.AwaitNoRows("problem IS NULL")
		if text, n := a.ReadProblemColumn("stale"), a.CountRows("forebay_outbox"); n != 1 ||
			!strings.Contains(text, "10800 seconds") {
			t.Errorf("%d rows remain, want only the stale row, whose problem is %q", n, text)
		}
		appliancetest.WaitUntilDrained(t, a.Node.Admin)
		var page struct {
			Data []struct {
				ExpiresAt time.Time `json:"expires_at"`
			}
		}
		_, err := a.Node.Target().Get("/v1/messages", &page)
		if err != nil || len(page.Data) != 2 {
			t.Fatalf("got the messages %+v (%v), want 2", page.Data, err)
		}
		for _, m := range page.Data {
			if m.ExpiresAt.Unix() != wantExpiry.Unix() {
				t.Errorf("a message expires at %v, want %v", m.ExpiresAt, wantExpiry)
			}
		}
	})
}

// The poller starts out connected to a real PostgreSQL standby. It must reconnect as soon as the
// database URL leads to the primary. The standby's outbox is empty, so the poller has no rows to
// update or delete. It must therefore notice that it is on a standby without ever seeing a write
// fail.
func TestOutboxReplacesReadOnlyConnection(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL)
		standby := a.PG.StartStandby()
		a.PG.DetachStandby(standby)
		var shouldDialStandby atomic.Bool
		shouldDialStandby.Store(true)
		a.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			if shouldDialStandby.Load() {
				address = strings.Replace(address, a.PG.Dir(), standby.Dir(), 1)
			}
			return sim.Dialer(t)(ctx, network, address)
		}
		stop := a.RunPoller(a.Node.URL)
		time.Sleep(3 * time.Second)
		shouldDialStandby.Store(false)
		a.InsertMessages("", "after the switch-", 1)
		a.AwaitNoRows("true")

		// Make the open connections read-only, as happens when a connection pooler switches to a
		// standby.
		const sessionsSQL = "pg_stat_activity WHERE application_name = 'forebay outbox'"
		a.PG.ExecSQL("ALTER SYSTEM SET default_transaction_read_only = on")
		a.PG.ExecSQL("SELECT pg_reload_conf()")
		appliancetest.Eventually(t, time.Minute, "the poller has disconnected", func() bool {
			return a.CountRows(sessionsSQL) == 0
		})
		stop()
		a.PG.ExecSQL("ALTER SYSTEM RESET default_transaction_read_only")
		a.PG.Stop(pgtest.StopFast)
		a.PG.Start()
		a.Db.Reset()

		a.DatabaseURL = strings.TrimSuffix(standby.MultiHostURL(a.PG), "&target_session_attrs=read-write")
		a.InsertMessages("", "standby listed first-", 1)
		a.RunPoller(a.Node.URL)
		a.AwaitNoRows("true")
	})
}

// If row-level security may hide rows from the poller, the poller exits before it submits anything.
// The poller also exits if a trigger prevents it from deleting rows.
func TestOutboxExitsIfRowsAreHiddenOrCannotBeDeleted(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL)
		a.PG.ExecSQL("CREATE ROLE pollers; CREATE ROLE poller LOGIN IN ROLE pollers")
		a.DatabaseURL = strings.Replace(a.PG.URL(), "//forebay@", "//poller@", 1)
		const policy = "CREATE POLICY p ON forebay_outbox "
		const allowAll = "CREATE POLICY poller ON forebay_outbox TO poller USING (true);"
		for i, c := range []struct{ sql, wantError string }{
			{"", "restricts SELECT, UPDATE, DELETE for the role poller; run " + strings.TrimSuffix(allowAll, ";")},
			{policy + "TO forebay USING (true)", "restricts SELECT, UPDATE, DELETE"},
			{policy + "USING (account = current_setting('app.tenant', true))", "restricts SELECT, UPDATE, DELETE"},
			{policy + "FOR SELECT USING (true); CREATE POLICY u ON forebay_outbox FOR UPDATE USING (true)",
				"restricts DELETE for"},
			{allowAll + policy + "AS RESTRICTIVE FOR DELETE USING (false)", "restricts DELETE for"},
			{policy + "USING (account = current_setting('app.tenant'))", "restricts SELECT, UPDATE, DELETE"},
			{policy + "USING (account IS NULL)", "restricts SELECT, UPDATE, DELETE"},
			{policy + "USING (current_user = 'shop')", "restricts SELECT, UPDATE, DELETE"},
			{policy + "USING (current_setting('app.is_admin')::bool)", "fails for the role poller"},
			{policy + "USING (current_user = 'poller')", ""},
			{allowAll + policy + "AS RESTRICTIVE USING (pg_has_role('pollers', 'USAGE'))", ""},
			{allowAll + policy + "USING (account = current_setting('app.tenant'))", ""},
			{allowAll + policy + "USING (false)", ""},
			{allowAll + policy + "AS RESTRICTIVE TO forebay USING (false)", ""},
			{policy + "TO pollers USING (true)", ""},
			{policy + "USING (true)", ""},
			{allowAll + `CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
				CREATE TRIGGER keep BEFORE DELETE ON forebay_outbox FOR EACH ROW EXECUTE FUNCTION skip()`,
				"only 0 of 1 rows"},
		} {
			a.Exec("DROP TABLE forebay_outbox;" + outbox.SchemaSQL +
				`GRANT SELECT, UPDATE, DELETE ON forebay_outbox TO pollers;
				ALTER TABLE forebay_outbox ENABLE ROW LEVEL SECURITY;` + c.sql)
			a.InsertMessages("", fmt.Sprint(i, "-"), 1)
			err := a.RunPollerFor(2*time.Second, a.Node.URL)
			rowCount := a.CountRows("forebay_outbox")
			if c.wantError == "" && (err != nil || rowCount != 0) ||
				c.wantError != "" && !strings.Contains(fmt.Sprint(err), c.wantError) {
				t.Errorf("%s: got the error %v and %d rows, want the error %q", c.sql, err, rowCount, c.wantError)
			}
		}
		if n := len(a.StopAndReadMessages()); n != 8 {
			t.Errorf("the node has %d messages, want 8", n)
		}
	})
}

// The poller exits at startup if its API URL can never work, even if the outbox is empty. It keeps
// running if Forebay may later become reachable at the URL.
func TestOutboxExitsOnlyIfAPIURLIsPermanentlyUnusable(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL)
		a.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			if host, _, _ := strings.Cut(address, ":"); strings.HasSuffix(host, ".invalid") {
				return nil, &net.DNSError{Name: host, Err: "no such host", IsNotFound: host == "typo.invalid"}
			}
			return sim.Dialer(t)(ctx, network, address)
		}
		respondWith := func(status int) string {
			return sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				http.Error(w, "{}", status)
			})).URL
		}
		tlsURL := sim.NewTLSServer(t, a.NewProxy()).URL
		stoppedServer := sim.NewServer(t, a.NewProxy())
		stoppedServer.Close()
		for url, wantError := range map[string]string{
			a.Node.URL + "/v1": "404 Not Found",
			a.Node.OpsURL:      "--url",
			tlsURL:             "certificate",
			strings.Replace(tlsURL, "https:", "http:", 1): "400 Bad Request",
			strings.Replace(respondWith(200), "http:", "https:",
				1): "HTTP response to HTTPS client",
			sim.NewServer(t, http.RedirectHandler("https://a.example/", http.StatusFound)).URL: "https://a.example/",
			"http://typo.invalid": "no such host",
			respondWith(200):      "200 OK",
			respondWith(401):      "401 Unauthorized",
			respondWith(501):      "501 Not Implemented",

			"http://dns-outage.invalid": "",
			stoppedServer.URL:           "",
			respondWith(429):            "",
			respondWith(502):            "",
			respondWith(503):            "",
		} {
			err := a.RunPollerFor(15*time.Second, url)
			if (err != nil) != (wantError != "") || !strings.Contains(fmt.Sprint(err), wantError) {
				t.Errorf("%s: got the error %v, want %q", url, err, wantError)
			}
		}
	})
}

// The poller keeps a row while the only copy of its message is on one node's disk. A node without a
// WAL follower does not hold up the outbox as long as that node's database stores the messages.
func TestOutboxKeepsRowsUntilMessagesAreReplicatedOrStored(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		store := pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(store.URL()))
		a := &acceptance.OutboxApp{T: t, PG: pgtest.StartPostgres(t), Node: c.Nodes[1], APIKey: c.Nodes[1].APIKey}
		a.UseDatabase(a.PG.URL(), outbox.SchemaSQL)
		a.RunPoller(a.Node.URL)
		a.InsertMessages("", "replicated", 1)
		a.AwaitNoRows("true")
		appliancetest.WaitUntilDrained(t, a.Node.Admin)
		c.Stop(2)
		c.Stop(3)
		store.Stop(pgtest.StopFast)
		time.Sleep(5 * time.Second)

		for _, step := range []struct {
			prefix      string
			added, want int
		}{{"single", 1, 1}, {"batch", 4, 5}} {
			a.InsertMessages("", step.prefix, step.added)
			time.Sleep(10 * time.Second)
			if got := a.CountRows("forebay_outbox WHERE problem IS NULL"); got != step.want {
				t.Fatalf("%s: got %d pending rows, want %d", step.prefix, got, step.want)
			}
		}
		store.Start()
		a.AwaitNoRows("true")
		if rows := appliancetest.PostgresRows(t, store.URL()); len(rows) != 6 {
			t.Errorf("got %d stored messages, want 6", len(rows))
		}
	})
}

func TestOutboxGeneratesUUIDv7(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := &acceptance.OutboxApp{T: t}
		a.UseDatabase(pgtest.StartPostgres(t).URL(), outbox.SchemaSQL)
		var id string
		var start, end time.Time
		row := a.Db.QueryRow(t.Context(), `INSERT INTO forebay_outbox (message) VALUES ('{}')
			RETURNING id, statement_timestamp(), clock_timestamp()`)
		must(t, "insert a row", row.Scan(&id, &start, &end))
		checkHasUUIDv7(t, id, start, end)
	})
}
