package loadtest

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"go.uber.org/goleak"

	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

type submission struct {
	Key, Channel, To, Priority, Body string
	ClientRef                        string `json:"client_ref"`
}

// fakeAPI responds like Forebay's public API and records the submissions that it receives.
type fakeAPI struct {
	mu             sync.Mutex
	submissions    []submission
	beforeResponse func(n int, w http.ResponseWriter) (responded bool) // called before responding to message n
}

func (a *fakeAPI) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var s submission
	if err := json.NewDecoder(r.Body).Decode(&s); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	s.Key = strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ")
	a.mu.Lock()
	n := len(a.submissions)
	a.submissions = append(a.submissions, s)
	a.mu.Unlock()
	if a.beforeResponse != nil && a.beforeResponse(n, w) {
		return
	}
	id := message.NewID(1, uint16(n), 1, message.Normal, uint64(n))
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusAccepted)
	fmt.Fprintf(w, `{"id":%q,"status":"accepted"}`, id)
}

func startServer(t *testing.T, h http.Handler) *httptest.Server {
	t.Helper()
	s := sim.NewUnstartedServer(t, h)
	s.Config.ErrorLog = log.New(io.Discard, "", 0)
	s.Start()
	return s
}

func mustRun(t *testing.T, c Config) Result {
	t.Helper()
	if sim.NetworkOf(t) != nil {
		c.Dial = sim.Dialer(t)
	}
	result, err := Run(t.Context(), c)
	if err != nil {
		t.Fatal(err)
	}
	return result
}

func TestEveryMessageIsSentOnce(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		for _, rate := range []float64{0, 20000} {
			handler := &fakeAPI{}
			server := startServer(t, handler)
			var ackLog bytes.Buffer
			result := mustRun(t, Config{URL: server.URL, APIKeys: []string{"k1", "k2", "k3"}, MessageCount: 2000,
				Connections: 20, MessagesPerSecond: rate, AckLog: &ackLog,
				Priorities: []message.Priority{message.Critical, message.Low}, BodySizes: []int{10, 3000}})
			if result.SentCount != 2000 || result.OK != 2000 || result.StatusCodes[202] != 2000 ||
				len(result.Errors) != 0 || result.UnsentCount != 0 {
				t.Errorf("rate %v: got %+v", rate, result)
			}
			seenRefs, count := map[string]bool{}, map[string]int{}
			for _, s := range handler.submissions {
				seenRefs[s.ClientRef] = true
				count[s.Key]++
				count[s.Priority]++
				count[fmt.Sprint(len(s.Body))]++
				count[fmt.Sprint(s.Priority, " ", len(s.Body))]++
			}
			if len(seenRefs) != 2000 || count["k1"] != 667 || count["k3"] != 666 {
				t.Errorf("rate %v: got %d distinct client_refs and counts %v", rate, len(seenRefs), count)
			}
			if count["low"] != 1000 || count["critical"] != 1000 || count["10"] != 1000 || count["3000"] != 1000 ||
				count["low 3000"] != 500 {
				t.Errorf("rate %v: got an uneven mix of priorities and sizes: %v", rate, count)
			}
			lines := strings.Split(strings.TrimSuffix(ackLog.String(), "\n"), "\n")
			for _, line := range lines {
				id, ref, _ := strings.Cut(line, " ")
				if _, err := message.ParseID(id); err != nil || !seenRefs[ref] {
					t.Fatalf("invalid line in the acknowledgment log: %q", line)
				}
			}
			slices.Sort(lines)
			if len(slices.Compact(lines)) != 2000 {
				t.Errorf("rate %v: got %d lines in the acknowledgment log, want 2000 distinct lines", rate, len(lines))
			}
		}
	})
}

// TestLatencyAtFixedRateIncludesServerStall checks that, at a fixed request rate, a
// server stall counts toward the latency of every message that was scheduled during the stall.
func TestLatencyAtFixedRateIncludesServerStall(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		const stall = 400 * time.Millisecond
		handler := &fakeAPI{beforeResponse: func(n int, _ http.ResponseWriter) bool {
			if n == 100 {
				time.Sleep(stall)
			}
			return false
		}}
		server := startServer(t, handler)
		result := mustRun(t, Config{
			URL: server.URL, APIKeys: []string{"k"}, MessageCount: 1000, MessagesPerSecond: 1000, Connections: 1,
		})
		if result.OK != 1000 || result.Mode != "open loop" {
			t.Fatalf("got %+v", result)
		}
		// The latencies of the 400 stalled messages are 1 to 400 ms. The histogram keeps three
		// significant digits.
		if l := result.Latency; l.P50 != 0 || math.Round(l.P90) != 300 || math.Round(l.Max) != 400 {
			t.Errorf("got latency %+v, but 400 of 1,000 messages were due during a stall of %v", l, stall)
		}
	})
}

func TestUnsentMessagesAreCounted(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		release := make(chan struct{})
		handler := &fakeAPI{beforeResponse: func(int, http.ResponseWriter) bool { <-release; return false }}
		server := startServer(t, handler)
		time.AfterFunc(300*time.Millisecond, func() { close(release) })
		result := mustRun(t, Config{
			URL: server.URL, APIKeys: []string{"k"}, MessagesPerSecond: 1000, Duration: 100 * time.Millisecond,
			Connections: 2,
		})
		if result.SentCount != 2 || result.UnsentCount != 98 {
			t.Errorf("sent %d, unsent %d; want 2, 98", result.SentCount, result.UnsentCount)
		}
	})
}

func TestCountsAddUpWhenServerDies(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		var server *httptest.Server
		serverDied := make(chan struct{})
		handler := &fakeAPI{beforeResponse: func(n int, _ http.ResponseWriter) bool {
			if n == 200 {
				go func() {
					defer close(serverDied)
					server.Listener.Close()
					server.CloseClientConnections()
				}()
			}
			return false
		}}
		server = startServer(t, handler)
		var ackLog bytes.Buffer
		result := mustRun(t, Config{
			URL: server.URL, APIKeys: []string{"k"}, MessagesPerSecond: 2000, Duration: 500 * time.Millisecond,
			Connections: 8, AckLog: &ackLog,
		})
		<-serverDied
		if result.OK < 100 || result.Errors["connect"] == 0 {
			t.Errorf("got %+v", result)
		}
		responded := uint64(0)
		for _, n := range result.StatusCodes {
			responded += n
		}
		if unansweredCount := result.Errors["closed"] + result.Errors["malformed"] +
			result.Errors["timeout"]; responded+unansweredCount != result.SentCount {
			t.Errorf("%d responses and %d requests without a response do not add up to the %d sent",
				responded, unansweredCount, result.SentCount)
		}
		if n := uint64(strings.Count(ackLog.String(), "\n")); n != result.OK {
			t.Errorf("got %d lines in the acknowledgment log, want %d", n, result.OK)
		}
	})
}

func TestRunFailsIfServerIsUnreachable(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		closedListener := sim.Listen(t)
		closedListener.Close()
		_, err := Run(t.Context(), Config{
			URL: "http://" + closedListener.Addr().String(), APIKeys: []string{"k"}, MessageCount: 1, Connections: 3,
			Dial: sim.Dialer(t),
		})
		if err == nil || !strings.Contains(err.Error(), "is Forebay running") {
			t.Errorf("got %v", err)
		}
	})
}

func TestTimeoutsAreCounted(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		release := make(chan struct{})
		server := startServer(t,
			&fakeAPI{beforeResponse: func(int, http.ResponseWriter) bool { <-release; return false }})
		defer close(release)
		result := mustRun(t, Config{
			URL: server.URL, APIKeys: []string{"k"}, MessageCount: 4, Connections: 2, Timeout: 50 * time.Millisecond,
		})
		if result.Errors["timeout"] != 4 || result.SentCount != 4 || result.OK != 0 {
			t.Errorf("got %+v", result)
		}
	})
}

func TestProgressIsReported(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		progressReported := make(chan struct{})
		server := startServer(t, &fakeAPI{beforeResponse: func(n int, _ http.ResponseWriter) bool {
			if n == 3 {
				<-progressReported
			}
			return false
		}})
		var sent, ok uint64
		onProgress := func(s, o uint64) {
			if sent == 0 && s > 0 {
				sent, ok = s, o
				close(progressReported)
			}
		}
		mustRun(t,
			Config{URL: server.URL, APIKeys: []string{"k"}, MessageCount: 5, Connections: 1, OnProgress: onProgress})
		if sent != 3 || ok != 3 {
			t.Errorf("first progress report: got %d sent and %d accepted, want 3 and 3", sent, ok)
		}
	})
}

func TestCancelStopsRunImmediately(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		releaseServer := make(chan struct{})
		server := startServer(t, &fakeAPI{beforeResponse: func(n int, _ http.ResponseWriter) bool {
			if n == 3 {
				cancel()
			}
			<-releaseServer
			return false
		}})
		defer close(releaseServer)
		start := time.Now()
		// If ctx were not canceled, this run would last an hour.
		result, err := Run(ctx, Config{
			URL: server.URL, APIKeys: []string{"k"}, MessagesPerSecond: 1000, Duration: time.Hour, Timeout: time.Hour,
			Connections: 4, Dial: sim.Dialer(t),
		})
		if err != nil || result.Errors["stopped"] != 4 || time.Since(start) != 3*connectInterval+3*time.Millisecond {
			t.Errorf("got %+v, %v after %v", result, err, time.Since(start))
		}
	})
}

// TestRejectionsAndReconnectsAreCounted uses real sockets, so that the default dialer is tested
// too.
func TestRejectionsAndReconnectsAreCounted(t *testing.T) {
	server := startServer(t, &fakeAPI{beforeResponse: func(n int, w http.ResponseWriter) bool {
		if n%2 == 0 {
			return false
		}
		w.Header().Set("Connection", "close")
		w.WriteHeader(http.StatusServiceUnavailable)
		_, _ = io.WriteString(w, `{"type":"/problems/overloaded","title":"x","code":"overloaded"}`)
		return true
	}})
	result := mustRun(t,
		Config{URL: server.URL, APIKeys: []string{"k"}, MessageCount: 100, Connections: 1, Timeout: time.Hour})
	if result.RejectionsByCode["overloaded"] != 50 {
		t.Errorf("got rejections %v, want 50 overloaded", result.RejectionsByCode)
	}
	if diff := cmp.Diff(map[int]uint64{202: 50, 503: 50}, result.StatusCodes); diff != "" || len(result.Errors) != 0 ||
		result.Reconnects != 49 {
		t.Errorf("%s\n%+v", diff, result)
	}
}

func TestLoadTestWorksOverTLS(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		server := sim.NewUnstartedServer(t, &fakeAPI{})
		server.Config.ErrorLog = log.New(io.Discard, "", 0)
		server.StartTLS()
		roots := x509.NewCertPool()
		roots.AddCert(server.Certificate())
		c := Config{URL: server.URL, APIKeys: []string{"k"}, MessageCount: 10, Connections: 2,
			TLS: &tls.Config{RootCAs: roots}, Dial: sim.Dialer(t)}
		if result := mustRun(t, c); result.OK != 10 {
			t.Errorf("got %+v", result)
		}
		c.TLS = nil
		if _, err := Run(t.Context(), c); err == nil || !strings.Contains(err.Error(), "certificate") {
			t.Errorf("untrusted certificate: got %v, want a certificate error", err)
		}
	})
}

func TestValidateRejectsInvalidConfig(t *testing.T) {
	good := Config{APIKeys: []string{"k"}}
	if err := good.Validate(); err != nil {
		t.Fatal(err)
	}
	for want, change := range map[string]func(*Config){
		"no API key":          func(c *Config) { c.APIKeys = nil },
		"an API key":          func(c *Config) { c.APIKeys = []string{"a\nb"} },
		"not a valid API URL": func(c *Config) { c.URL = "localhost:8080" },
		"negative":            func(c *Config) { c.Connections = -1 },
	} {
		c := good
		change(&c)
		if err := c.Validate(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v", want, err)
		}
	}
	if _, err := Run(t.Context(), Config{APIKeys: []string{"k"}, Connections: 900_000}); err == nil ||
		!strings.Contains(err.Error(), "ulimit -n") {
		t.Errorf("file limit: %v", err)
	}
}
