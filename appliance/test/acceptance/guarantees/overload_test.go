package guarantees

import (
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

// The pressure level is computed from several signals. Each test in this file drives up a signal
// that a test can control, and checks the effect on clients. TestProperty05_BackpressureIsVisible
// covers the backlog signal.

// pressureSignalValue returns the current value of a pressure signal.
func pressureSignalValue(t *testing.T, c appliancetest.AdminAPI, signal string) float64 {
	t.Helper()
	s, err := c.Status(t.Context())
	must(t, "get the status", err)
	i := slices.IndexFunc(s.Pressure.Signals, func(s monitor.PressureSignal) bool { return s.Name == signal })
	return s.Pressure.Signals[i].Value
}

// TestPressureLevelRisesWithWALUsage fills the WAL to its limit while the database breaker is
// forced open. Every message has a callback URL. Once the breaker is released, the WAL must drain,
// the pressure must return to normal, and every callback must arrive.
func TestPressureLevelRisesWithWALUsage(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, receiver := pgtest.StartPostgres(t), appliancetest.NewWebhookReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithWebhooks, appliancetest.WithPostgres(pg.URL()),
			func(c *config.Config) { c.Buffer.MaxDiskBytes = 128 * config.MiB })
		_, err := n.Admin.ForceBreaker(t.Context(), "database", "open")
		must(t, "force the database breaker open", err)
		r := rand.New(rand.NewPCG(testenv.Seed(t), 0))
		text := randomBase64Text(r, 200_000)
		acceptedCount := 0
		// Messages are submitted with critical priority, so that they are rejected only when the
		// WAL is full.
		send := func() (ok bool) {
			status, body := n.Request("POST", "/v1/messages", `{"channel":"archive","priority":"critical","body":"`+
				text[r.IntN(1000):]+`","callback_url":"`+receiver.URL+`/callback"}`)
			if ok = status == http.StatusAccepted; ok {
				acceptedCount++
			} else if !strings.Contains(body, "storage_full") {
				t.Fatalf("a critical message: %d %s", status, body)
			}
			return ok
		}
		fillWAL := func() {
			for send() {
			}
		}
		fillWAL()
		// Pass fillWAL so that the WAL is refilled during the wait. Otherwise a compaction could
		// free space and lower the pressure.
		acceptance.AwaitPressure(t, n.Target(), n.Admin, acceptance.StorageFullBehavior, "wal", fillWAL)
		_, err = n.Admin.ForceBreaker(t.Context(), "database", "auto")
		must(t, "release the database breaker", err)
		appliancetest.Eventually(t, time.Minute, "messages are accepted again", func() bool {
			status, _ := n.Submit(acceptance.ArchiveMessageJSON)
			return status == http.StatusAccepted
		})
		appliancetest.WaitUntilDrained(t, n.Admin)
		appliancetest.Eventually(t, 3*time.Minute, "the WAL pressure returns to normal", func() bool {
			return pressureLevel(t, n.Target()) == "normal"
		})
		appliancetest.Eventually(t, time.Minute, "all callbacks arrive", func() bool {
			return len(receiver.AcceptedBodies("/callback")) >= acceptedCount
		})
		if got := len(receiver.AcceptedBodies("/callback")); got != acceptedCount {
			t.Errorf("got %d callbacks, want %d", got, acceptedCount)
		}
	})
}

// TestPressureFollowsMemoryUsage uses configuration reloads to set the memory thresholds below and
// above the process's actual memory use.
func TestPressureFollowsMemoryUsage(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		// The thresholds are fractions of 8 GiB. The values below assume that the test process uses
		// more than 16 MiB of memory and less than 4 GiB.
		thresholds := func(elevated, high, critical float64) string {
			return fmt.Sprintf("memory: {limit: 8GiB, elevated: %v, high: %v, critical: %v}\n",
				elevated, high, critical)
		}
		f := appliancetest.NewConfigFile(t, thresholds(.9, .95, .99))
		n := appliancetest.StartFromFile(t, f, func(o *appliance.Options) { o.DisableFileWatch = true })
		acceptance.AwaitPressure(t, n.Target(), n.Admin, acceptance.NormalPressureBehavior, "")
		for _, step := range []struct {
			text string
			want acceptance.BehaviorAtPressureLevel
		}{
			{thresholds(.001, .95, .99), acceptance.ElevatedPressureBehavior},
			{thresholds(.0005, .001, .99), acceptance.HighPressureBehavior},
			{thresholds(.0005, .001, .002), acceptance.CriticalPressureBehavior},
			{thresholds(.9, .95, .99), acceptance.NormalPressureBehavior},
		} {
			f.Write(step.text)
			n.ReloadConfig()
			wantSignal := "memory"
			if step.want == acceptance.NormalPressureBehavior {
				wantSignal = ""
			}
			acceptance.AwaitPressure(t, n.Target(), n.Admin, step.want, wantSignal)
		}
	})
}

// TestPressureLevelTracksBusyConnections raises the pressure by opening connections with unfinished
// requests; idle connections do not count. Connections alone cannot raise the pressure level above
// "high". A level persists until the number of connections has fallen clearly below that level's
// threshold (hysteresis).
func TestPressureLevelTracksBusyConnections(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, testPressureLevelTracksBusyConnections)
}

func testPressureLevelTracksBusyConnections(t *testing.T) {
	n := appliancetest.Start(t, acceptance.WithMaxConnections(100))
	var conns []net.Conn
	// openConnCount is the total number of connections, including the one that AwaitPressure uses.
	setOpenConnections := func(openConnCount int) {
		for len(conns) < openConnCount-1 {
			c := sim.Dial(t, n.Addr().String())
			t.Cleanup(func() { c.Close() })
			_, err := fmt.Fprintf(c,
				"POST /v1/messages HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer %s\r\n"+
					"Content-Type: application/json\r\nContent-Length: 100\r\n\r\n{", n.APIKey)
			must(t, "begin a request", err)
			conns = append(conns, c)
		}
		for len(conns) > openConnCount-1 {
			conns[len(conns)-1].Close()
			conns = conns[:len(conns)-1]
		}
	}
	for _, step := range []struct {
		openConnCount int
		want          acceptance.BehaviorAtPressureLevel
	}{
		{50, acceptance.NormalPressureBehavior}, {71, acceptance.ElevatedPressureBehavior},
		{67, acceptance.ElevatedPressureBehavior}, {88, acceptance.HighPressureBehavior},
		{98, acceptance.HighPressureBehavior}, {82, acceptance.HighPressureBehavior},
		{67, acceptance.ElevatedPressureBehavior}, {60, acceptance.NormalPressureBehavior},
	} {
		setOpenConnections(step.openConnCount)
		acceptance.AwaitPressure(t, n.Target(), n.Admin, step.want, "connections")
	}
}

// When messages have waited in the WAL for too long, the node's pressure level rises to "elevated".
// The node must still accept new messages, because the purpose of the WAL is to buffer messages
// during a store outage.
func TestBacklogAgeRaisesPressureWithoutRejecting(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) {
			c.Alerts.BacklogAgeThreshold = 200 * time.Millisecond
		})
		acceptance.AwaitPressure(t, n.Target(), n.Admin, acceptance.NormalPressureBehavior, "")
		_, err := n.Admin.ForceBreaker(t.Context(), "database", "open")
		must(t, "force the database breaker open", err)
		acceptance.AwaitPressure(t, n.Target(), n.Admin, acceptance.ElevatedPressureBehavior, "age")
		appliancetest.Eventually(t, time.Minute, "the backlog's age exceeds all thresholds", func() bool {
			return pressureSignalValue(t, n.Admin, "age") > 1.2
		})
		acceptance.AwaitPressure(t, n.Target(), n.Admin, acceptance.ElevatedPressureBehavior, "age")
		_, err = n.Admin.ForceBreaker(t.Context(), "database", "auto")
		must(t, "release the database breaker", err)
		acceptance.AwaitPressure(t, n.Target(), n.Admin, acceptance.NormalPressureBehavior, "")
	})
}

// The node's pressure level must be "elevated" for as long as every insert into the database takes
// several seconds.
func TestPressureLevelRisesWithStoreLatency(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
		acceptance.AwaitPressure(t, n.Target(), n.Admin, acceptance.NormalPressureBehavior, "")
		appliancetest.WaitUntilDrained(t, n.Admin)
		pg.ExecSQL("CREATE FUNCTION dawdle() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM " +
			"pg_advisory_xact_lock_shared(1); RETURN NULL; END $$")
		pg.ExecSQL("CREATE TRIGGER dawdle BEFORE INSERT ON messages FOR EACH STATEMENT EXECUTE FUNCTION dawdle()")
		release := holdLockRepeatedly(t, pg, 3600*time.Millisecond)
		defer release()
		acceptance.AwaitPressure(t, n.Target(), n.Admin, acceptance.ElevatedPressureBehavior, "store")
		release()
		pg.ExecSQL(pgtest.DropTriggerSQL("dawdle"))
		appliancetest.WaitUntilDrained(t, n.Admin)
		acceptance.AwaitPressure(t, n.Target(), n.Admin, acceptance.NormalPressureBehavior, "")
	})
}

// holdLockRepeatedly takes PostgreSQL advisory lock 1 in a loop until release is called. It holds
// the lock for the duration d each time, and lets the waiting statements run in between. pg_sleep
// would delay statements in real time, whereas this lock is held for a span of the simulation's
// virtual time.
func holdLockRepeatedly(t *testing.T, pg *pgtest.Postgres, d time.Duration) (release func()) {
	t.Helper()
	conn, err := pgtest.Connect(t.Context(), t, pg.URL())
	must(t, "connect", err)
	_, err = conn.Exec(t.Context(), "SELECT pg_advisory_lock(1)")
	must(t, "acquire the lock", err)
	var stopRequested atomic.Bool
	var lockHolder sync.WaitGroup
	lockHolder.Go(func() {
		defer conn.Close(t.Context())
		for time.Sleep(d); !stopRequested.Load(); time.Sleep(d) {
			if _, err := conn.Exec(t.Context(), "SELECT pg_advisory_unlock(1), pg_advisory_lock(1)"); err != nil {
				t.Errorf("release and reacquire the lock: %v", err)
				return
			}
		}
	})
	return func() {
		stopRequested.Store(true)
		lockHolder.Wait()
	}
}

// pressureLevel returns the node's pressure level according to the Forebay-Pressure response
// header.
func pressureLevel(t *testing.T, target appliancetest.APITarget) string {
	t.Helper()
	// Send an invalid message on purpose. The node rejects it, so it does not add to the backlog.
	req, err := http.NewRequest(http.MethodPost, target.URL+"/v1/messages", strings.NewReader(`{}`))
	must(t, "make a request", err)
	req.Header.Set("Authorization", "Bearer "+target.APIKey)
	req.Header.Set("Content-Type", "application/json")
	resp, err := target.Client.Do(req)
	must(t, "send the request", err)
	resp.Body.Close()
	if level := resp.Header.Get("Forebay-Pressure"); level != "" {
		return level
	}
	return "normal"
}

// TestProperty05_BackpressureIsVisible forces the database's circuit breaker open, so that a
// backlog builds up in the WAL. It tests three backlog sizes: below, at and above 80 % of the
// backlog's capacity. From 80 % on, backpressure must show in the response header, the pressure
// level and the WAL's status. Backpressure must end once the backlog has drained.
func TestProperty05_BackpressureIsVisible(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		seed := testenv.Seed(t)
		r := rand.New(rand.NewPCG(seed, 5))
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), withBufferCapacity(100))
		ledger := appliancetest.NewSubmissionLedger()
		sentCount := 0
		for round, fillPercent := range []int{80 + r.IntN(60), 1 + r.IntN(60), 80, 79} {
			_, err := n.Admin.ForceBreaker(t.Context(), "database", "open")
			must(t, "force the database breaker open", err)
			for range fillPercent {
				sentCount++
				if result := ledger.Submit(n.Target(), appliancetest.Submission{
					ClientRef: fmt.Sprint("p05-", sentCount),
					Priority:  message.Priority(sentCount % message.NumPriorities), Body: "b",
				}); result.StatusCode != http.StatusAccepted {
					t.Fatalf("round %d: %+v", round, result)
				}
			}
			want := "normal"
			if fillPercent >= 80 {
				want = "elevated"
			}
			appliancetest.Eventually(t, time.Minute,
				fmt.Sprintf("seed %d: %s at a fill of %d", seed, want, fillPercent), func() bool {
					status, err := n.Admin.Status(t.Context())
					must(t, "get the status", err)
					backlogSignalIndex := slices.IndexFunc(status.Pressure.Signals,
						func(s monitor.PressureSignal) bool {
							return s.Name == "backlog"
						})
					return status.Pressure.Level == want && pressureLevel(t, n.Target()) == want &&
						status.WAL.Backpressure == (want == "elevated") &&
						status.Pressure.Signals[backlogSignalIndex].Value >= float64(fillPercent)/100
				})
			_, err = n.Admin.ForceBreaker(t.Context(), "database", "auto")
			must(t, "release the database breaker", err)
			appliancetest.WaitUntilDrained(t, n.Admin)
			appliancetest.Eventually(t, time.Minute, "the pressure returns to normal", func() bool {
				return pressureLevel(t, n.Target()) == "normal"
			})
		}
		must(t, "look up all messages", ledger.CheckMessageLookups(n.Target(), ledger.AckedRefsByID(), "stored"))
		appliancetest.CheckNoMessagesMissing(t, n.Admin)
	})
}

// All seven pressure signals appear in the node's status. The metrics report the pressure and the
// state of the circuit breakers.
func TestAllPressureSignalsAreReported(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		var status monitor.Status
		appliancetest.Eventually(t, time.Minute, "all signals are measured", func() bool {
			var err error
			status, err = n.Admin.Status(t.Context())
			must(t, "get the status", err)
			measuredCount := 0
			for _, s := range status.Pressure.Signals {
				if s.Detail != "" {
					measuredCount++
				}
			}
			return measuredCount == 7
		})
		// By default, the setting memory.limit is derived from the machine's memory and is not a
		// round number. The signal's Detail text must show the limit rounded to MiB or GiB.
		for _, s := range status.Pressure.Signals {
			if s.Name == "memory" &&
				!regexp.MustCompile(`^\d+([MG]iB)? of \d+[MG]iB \(memory\.limit\)$`).MatchString(s.Detail) {
				t.Errorf("memory: %s", s.Detail)
			}
		}
		text := n.ScrapeMetrics()
		for _, name := range []string{
			"forebay_pressure_level 0", `forebay_pressure_signal{signal="memory"}`,
			`forebay_breaker_state{name="database"} 0`,
			`forebay_breaker_transitions_total{name="whatsapp",to="open"} 0`,
		} {
			if !strings.Contains(text, name) {
				t.Errorf("metrics lack %s", name)
			}
		}
	})
}
