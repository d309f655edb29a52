package acceptance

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

	"github.com/google/go-cmp/cmp"

	"forebay/appliance"
	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/monitor"
	"forebay/appliance/testenv"
	"forebay/appliance/testenv/sim"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// Each level of the ladder is raised here by each signal that can be caused, and
// seen where clients see it; the backlog's by TestProperty05.

// level is what a client meets on one.
type level struct {
	Pressure string // the header
	Accepted string // priorities, by their first letters
	Code     string // of the others' refusal
	Lists    bool   // they are answered
}

// The levels as package pressure describes them.
var (
	normal   = level{"", "chnl", "", true}
	elevated = level{"elevated", "chnl", "", true}
	high     = level{"high", "chn", "overloaded", false}
	critical = level{"critical", "c", "overloaded", false}
	full     = level{"critical", "", "storage_full", false}
)

// climb is where a client stands: what its messages and lists are answered.
func climb(t *testing.T, target appliancetest.Target) (r level) {
	t.Helper()
	call := func(method, path, body string) *http.Response {
		req, err := http.NewRequestWithContext(t.Context(), method, target.URL+path, strings.NewReader(body))
		must(t, "make a request", err)
		req.Header.Set("Authorization", "Bearer "+target.APIKey)
		req.Header.Set("Content-Type", "application/json")
		resp, err := target.Client.Do(req)
		must(t, "ask", err)
		resp.Body.Close()
		return resp
	}
	for p := range message.Priority(message.NumPriorities) {
		resp := call(http.MethodPost, "/v1/messages", `{"channel":"archive","body":"b","priority":"`+p.String()+`"}`)
		r.Pressure = resp.Header.Get("Forebay-Pressure")
		switch resp.StatusCode {
		case http.StatusAccepted:
			r.Accepted += p.String()[:1]
		case http.StatusServiceUnavailable:
			if resp.Header.Get("Retry-After") == "" {
				t.Errorf("%s is refused without Retry-After", p)
			}
		default:
			t.Errorf("%s: got %d", p, resp.StatusCode)
		}
	}
	if len(r.Accepted) < message.NumPriorities { // low goes first
		a := appliancetest.NewLedger().Submit(target, appliancetest.Submission{ClientRef: "refused", Priority: message.Low, Body: "b"})
		r.Code = a.ProblemCode
	}
	r.Lists = call(http.MethodGet, "/v1/messages?limit=1", "").StatusCode == http.StatusOK
	return r
}

// stands waits until clients meet that level, and the signal is the reason. keep is called
// again and again meanwhile: it keeps the signal where it is.
func stands(t *testing.T, target appliancetest.Target, c appliancetest.AdminAPI, want level, signal string, keep ...func()) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(20 * time.Millisecond) {
		for _, f := range keep {
			f()
		}
		got, top := climb(t, target), topSignal(t, c)
		if got == want && (signal == "" || top == signal) {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("for %s (-want +got):\n%stop signal %s", signal, cmp.Diff(want, got), top)
		}
	}
}

func topSignal(t *testing.T, c appliancetest.AdminAPI) string {
	t.Helper()
	s, err := c.Status(t.Context())
	must(t, "ask for the status", err)
	return s.Pressure.Signals[0].Name
}

// signalValue is a signal now.
func signalValue(t *testing.T, c appliancetest.AdminAPI, signal string) float64 {
	t.Helper()
	s, err := c.Status(t.Context())
	must(t, "ask for the status", err)
	i := slices.IndexFunc(s.Pressure.Signals, func(s monitor.PressureSignal) bool { return s.Name == signal })
	return s.Pressure.Signals[i].Value
}

// TestLevelsOfTheLog lets the log grow to its limit while the store takes nothing, with
// messages of which each has a callback, and lets the store go: the log drains, the pressure
// goes with it, and everything is told.
func TestLevelsOfTheLog(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg, hooks := sinktest.StartPostgres(t), appliancetest.NewWebhookReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithWebhooks, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) { c.Buffer.MaxDiskBytes = 128 * config.MiB })
		_, err := n.Admin.ForceBreaker(t.Context(), "database", "open")
		must(t, "hold the store back", err)
		r := rand.New(rand.NewPCG(testenv.Seed(t), 0))
		text := letters(r, 200_000)
		accepted := 0
		send := func() (taken bool) { // critical, so that none is refused before the log is full
			status, answer := n.Request("POST", "/v1/messages", `{"channel":"archive","priority":"critical","body":"`+text[r.IntN(1000):]+`","callback_url":"`+hooks.URL+`/told"}`)
			if taken = status == http.StatusAccepted; taken {
				accepted++
			} else if !strings.Contains(answer, "storage_full") {
				t.Fatalf("a critical message: %d %s", status, answer)
			}
			return taken
		}
		fill := func() {
			for send() {
			}
		}
		fill()
		stands(t, n.Target(), n.Admin, full, "wal", fill) // it packs what it has meanwhile
		_, err = n.Admin.ForceBreaker(t.Context(), "database", "auto")
		must(t, "let the store go", err)
		appliancetest.Eventually(t, time.Minute, "something is accepted again", func() bool {
			status, _ := n.Submit(storeBody)
			return status == http.StatusAccepted
		})
		appliancetest.WaitUntilDrained(t, n.Admin)
		appliancetest.Eventually(t, 3*time.Minute, "the log's pressure clears by itself", func() bool { return levelOf(t, n.Target()) == "normal" })
		appliancetest.Eventually(t, time.Minute, "every message is told", func() bool { return len(hooks.Bodies("/told")) >= accepted })
		if got := len(hooks.Bodies("/told")); got != accepted {
			t.Errorf("%d callbacks of %d messages", got, accepted)
		}
	})
}

// TestLevelsOfMemory moves the thresholds, live, under and over what the process uses.
func TestLevelsOfMemory(t *testing.T) {
	simulate(t, func(t *testing.T) {
		// The process of the tests uses more than 16 MiB and less than 4 GiB.
		thresholds := func(elevated, high, critical float64) string {
			return fmt.Sprintf("memory: {limit: 8GiB, elevated: %v, high: %v, critical: %v}\n", elevated, high, critical)
		}
		f := appliancetest.NewConfigFile(t, thresholds(.9, .95, .99))
		n := appliancetest.StartFromFile(t, f, func(o *appliance.Options) { o.DisableFileWatch = true })
		stands(t, n.Target(), n.Admin, normal, "")
		for _, step := range []struct {
			text string
			want level
		}{{thresholds(.001, .95, .99), elevated}, {thresholds(.0005, .001, .99), high}, {thresholds(.0005, .001, .002), critical}, {thresholds(.9, .95, .99), normal}} {
			f.Write(step.text)
			n.ReloadConfig()
			signal := "memory"
			if step.want == normal {
				signal = ""
			}
			stands(t, n.Target(), n.Admin, step.want, signal)
		}
	})
}

// withConnections allows so many connections. Those that do nothing stay open meanwhile.
func withConnections(most int) appliancetest.Option {
	return func(c *config.Config) { c.HTTP.MaxConnections, c.HTTP.ReadTimeout = most, 10*time.Minute }
}

// TestLevelsOfConnections opens connections whose request never ends; others do not
// count. They stop at high, and a level holds until it is clearly left.
func TestLevelsOfConnections(t *testing.T) { simulate(t, testLevelsOfConnections) }

func testLevelsOfConnections(t *testing.T) {
	n := appliancetest.Start(t, withConnections(100))
	var begun []net.Conn
	holdOpen := func(open int) { // beside the one that the test asks through
		for len(begun) < open-1 {
			c := sim.Dial(t, n.Addr().String())
			t.Cleanup(func() { c.Close() })
			_, err := fmt.Fprintf(c, "POST /v1/messages HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer %s\r\nContent-Type: application/json\r\nContent-Length: 100\r\n\r\n{", n.APIKey)
			must(t, "begin a request", err)
			begun = append(begun, c)
		}
		for len(begun) > open-1 {
			begun[len(begun)-1].Close()
			begun = begun[:len(begun)-1]
		}
	}
	for _, step := range []struct {
		open int
		want level
	}{{50, normal}, {71, elevated}, {67, elevated}, {88, high}, {98, high}, {82, high}, {67, elevated}, {60, normal}} {
		holdOpen(step.open)
		stands(t, n.Target(), n.Admin, step.want, "connections")
	}
}

// TestLevelsOfAge: messages that wait long make the appliance say so, and refuse
// nothing, for the log is what an outage of the store is for.
func TestLevelsOfAge(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg := sinktest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) { c.Alerts.BacklogAge = 200 * time.Millisecond })
		stands(t, n.Target(), n.Admin, normal, "")
		_, err := n.Admin.ForceBreaker(t.Context(), "database", "open")
		must(t, "hold the store back", err)
		stands(t, n.Target(), n.Admin, elevated, "age")
		appliancetest.Eventually(t, time.Minute, "they wait for longer than all thresholds", func() bool { return signalValue(t, n.Admin, "age") > 1.2 })
		stands(t, n.Target(), n.Admin, elevated, "age")
		_, err = n.Admin.ForceBreaker(t.Context(), "database", "auto")
		must(t, "let the store go", err)
		stands(t, n.Target(), n.Admin, normal, "")
	})
}

// TestLevelsOfTheStore: a database whose every insert takes seconds.
func TestLevelsOfTheStore(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg := sinktest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
		stands(t, n.Target(), n.Admin, normal, "")
		appliancetest.WaitUntilDrained(t, n.Admin)
		pg.ExecSQL("CREATE FUNCTION dawdle() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END $$")
		pg.ExecSQL("CREATE TRIGGER dawdle BEFORE INSERT ON messages FOR EACH STATEMENT EXECUTE FUNCTION dawdle()")
		release := holdLockRepeatedly(t, pg, 3600*time.Millisecond)
		defer release()
		stands(t, n.Target(), n.Admin, elevated, "store")
		release()
		pg.ExecSQL(sinktest.DropTriggerSQL("dawdle"))
		appliancetest.WaitUntilDrained(t, n.Admin)
		stands(t, n.Target(), n.Admin, normal, "")
	})
}

// holdLockRepeatedly holds advisory lock 1 for d at a time, and lets the waiting statements pass in
// between, until release is called. Unlike pg_sleep, waiting for a lock takes virtual time.
func holdLockRepeatedly(t *testing.T, pg *sinktest.Postgres, d time.Duration) (release func()) {
	t.Helper()
	conn, err := sinktest.Connect(t.Context(), t, pg.URL())
	must(t, "connect", err)
	_, err = conn.Exec(t.Context(), "SELECT pg_advisory_lock(1)")
	must(t, "take the lock", err)
	var released atomic.Bool
	var holder sync.WaitGroup
	holder.Go(func() {
		defer conn.Close(t.Context())
		for time.Sleep(d); !released.Load(); time.Sleep(d) {
			if _, err := conn.Exec(t.Context(), "SELECT pg_advisory_unlock(1), pg_advisory_lock(1)"); err != nil {
				t.Errorf("pass the lock on: %v", err)
				return
			}
		}
	})
	return func() {
		released.Store(true)
		holder.Wait()
	}
}

// levelOf is the level an appliance stands on, as its answers say it.
func levelOf(t *testing.T, target appliancetest.Target) string {
	t.Helper()
	req, err := http.NewRequest(http.MethodPost, target.URL+"/v1/messages", strings.NewReader(`{}`)) // counts for nothing: refused
	must(t, "make a request", err)
	req.Header.Set("Authorization", "Bearer "+target.APIKey)
	req.Header.Set("Content-Type", "application/json")
	resp, err := target.Client.Do(req)
	must(t, "ask", err)
	resp.Body.Close()
	if level := resp.Header.Get("Forebay-Pressure"); level != "" {
		return level
	}
	return "normal"
}

// TestProperty05_BackpressureShows: fills below, at and over 80 % of a real
// appliance whose store is held back, in random order: from the threshold on
// backpressure is on, in the header, in the status and in the log; when the
// backlog has drained it is off.
func TestProperty05_BackpressureShows(t *testing.T) {
	simulate(t, func(t *testing.T) {
		seed := testenv.Seed(t)
		r := rand.New(rand.NewPCG(seed, 5))
		pg := sinktest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), withCapacity(100))
		ledger := appliancetest.NewLedger()
		sent := 0
		for round, fill := range []int{80 + r.IntN(60), 1 + r.IntN(60), 80, 79} {
			_, err := n.Admin.ForceBreaker(t.Context(), "database", "open")
			must(t, "hold the store back", err)
			for range fill {
				sent++
				if a := ledger.Submit(n.Target(), appliancetest.Submission{ClientRef: fmt.Sprint("p05-", sent), Priority: message.Priority(sent % message.NumPriorities), Body: "b"}); a.StatusCode != http.StatusAccepted {
					t.Fatalf("round %d: %+v", round, a)
				}
			}
			want := "normal"
			if fill >= 80 {
				want = "elevated"
			}
			appliancetest.Eventually(t, time.Minute, fmt.Sprintf("seed %d: %s at a fill of %d", seed, want, fill), func() bool {
				status, err := n.Admin.Status(t.Context())
				must(t, "ask for the status", err)
				backlog := slices.IndexFunc(status.Pressure.Signals, func(s monitor.PressureSignal) bool { return s.Name == "backlog" })
				return status.Pressure.Level == want && levelOf(t, n.Target()) == want && status.WAL.Backpressure == (want == "elevated") &&
					status.Pressure.Signals[backlog].Value >= float64(fill)/100
			})
			_, err = n.Admin.ForceBreaker(t.Context(), "database", "auto")
			must(t, "let the store go", err)
			appliancetest.WaitUntilDrained(t, n.Admin)
			appliancetest.Eventually(t, time.Minute, "normal again", func() bool { return levelOf(t, n.Target()) == "normal" })
		}
		must(t, "look up all", ledger.CheckLookups(n.Target(), ledger.Acked(), "stored"))
		appliancetest.CheckNoneMissing(t, n.Admin)
	})
}

// TestSignalsAreThere: all seven signals are measured, in the status and in the
// metrics, beside those of the breakers.
func TestSignalsAreThere(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		var status monitor.Status
		appliancetest.Eventually(t, time.Minute, "all signals are measured", func() bool {
			var err error
			status, err = n.Admin.Status(t.Context())
			must(t, "ask for the status", err)
			measured := 0
			for _, s := range status.Pressure.Signals {
				if s.Detail != "" {
					measured++
				}
			}
			return measured == 7
		})
		// A limit that comes from the machine's memory is no round number of bytes.
		for _, s := range status.Pressure.Signals {
			if s.Name == "memory" && !regexp.MustCompile(`^\d+([MG]iB)? of \d+[MG]iB \(memory\.limit\)$`).MatchString(s.Detail) {
				t.Errorf("memory: %s", s.Detail)
			}
		}
		text := n.ScrapeMetrics()
		for _, name := range []string{"forebay_pressure_level 0", `forebay_pressure_signal{signal="memory"}`, `forebay_breaker_state{name="database"} 0`, `forebay_breaker_transitions_total{name="whatsapp",to="open"} 0`} {
			if !strings.Contains(text, name) {
				t.Errorf("metrics lack %s", name)
			}
		}
	})
}
