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

	"forebay/appliance/testenv/sim"
	"forebay/wal/message"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

type submission struct {
	Key, Channel, To, Priority, Body string
	ClientRef                        string `json:"client_ref"`
}

// api answers as the appliance does and keeps what it got.
type api struct {
	mu   sync.Mutex
	got  []submission
	hook func(n int, w http.ResponseWriter) (answered bool) // before the answer to message n
}

func (a *api) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var s submission
	if err := json.NewDecoder(r.Body).Decode(&s); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	s.Key = strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ")
	a.mu.Lock()
	n := len(a.got)
	a.got = append(a.got, s)
	a.mu.Unlock()
	if a.hook != nil && a.hook(n, w) {
		return
	}
	id := message.NewID(1, uint16(n), 1, message.Normal, uint64(n))
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusAccepted)
	fmt.Fprintf(w, `{"id":%q,"status":"accepted"}`, id)
}

func serve(t *testing.T, h http.Handler) *httptest.Server {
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

func TestEveryMessageOnce(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		for _, rate := range []float64{0, 20000} {
			handler := &api{}
			server := serve(t, handler)
			var acked bytes.Buffer
			result := mustRun(t, Config{URL: server.URL, APIKeys: []string{"k1", "k2", "k3"}, Count: 2000, Connections: 20, Rate: rate, AckLog: &acked,
				Priorities: []message.Priority{message.Critical, message.Low}, BodySizes: []int{10, 3000}})
			if result.Sent != 2000 || result.OK != 2000 || result.StatusCodes[202] != 2000 || len(result.Errors) != 0 || result.Unsent != 0 {
				t.Errorf("rate %v: got %+v", rate, result)
			}
			refs, count := map[string]bool{}, map[string]int{}
			for _, s := range handler.got {
				refs[s.ClientRef] = true
				count[s.Key]++
				count[s.Priority]++
				count[fmt.Sprint(len(s.Body))]++
				count[fmt.Sprint(s.Priority, " ", len(s.Body))]++
			}
			if len(refs) != 2000 || count["k1"] != 667 || count["k3"] != 666 {
				t.Errorf("rate %v: %d different refs, %v", rate, len(refs), count)
			}
			if count["low"] != 1000 || count["critical"] != 1000 || count["10"] != 1000 || count["3000"] != 1000 || count["low 3000"] != 500 {
				t.Errorf("rate %v: the mix is %v", rate, count)
			}
			lines := strings.Split(strings.TrimSuffix(acked.String(), "\n"), "\n")
			for _, line := range lines {
				id, ref, _ := strings.Cut(line, " ")
				if _, err := message.ParseID(id); err != nil || !refs[ref] {
					t.Fatalf("acknowledged: %q", line)
				}
			}
			slices.Sort(lines)
			if len(slices.Compact(lines)) != 2000 {
				t.Errorf("rate %v: %d acknowledgements written", rate, len(lines))
			}
		}
	})
}

// A server that stalls once: the open loop reports the stall for every message
// that was due in it.
func TestStallIsReported(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		const stall = 400 * time.Millisecond
		handler := &api{hook: func(n int, _ http.ResponseWriter) bool {
			if n == 100 {
				time.Sleep(stall)
			}
			return false
		}}
		server := serve(t, handler)
		result := mustRun(t, Config{URL: server.URL, APIKeys: []string{"k"}, Count: 1000, Rate: 1000, Connections: 1})
		if result.OK != 1000 || result.Mode != "open loop" {
			t.Fatalf("got %+v", result)
		}
		// The latencies of those 400 messages are 1 to 400 ms. The histogram keeps three digits.
		if l := result.Latency; l.P50 != 0 || math.Round(l.P90) != 300 || math.Round(l.Max) != 400 {
			t.Errorf("latency is %+v; 400 messages of 1,000 were due in a stall of %v", l, stall)
		}
	})
}

func TestUnsentIsCounted(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		release := make(chan struct{})
		handler := &api{hook: func(int, http.ResponseWriter) bool { <-release; return false }}
		server := serve(t, handler)
		time.AfterFunc(300*time.Millisecond, func() { close(release) })
		result := mustRun(t, Config{URL: server.URL, APIKeys: []string{"k"}, Rate: 1000, Duration: 100 * time.Millisecond, Connections: 2})
		if result.Sent != 2 || result.Unsent != 98 {
			t.Errorf("sent %d, unsent %d; want 2, 98", result.Sent, result.Unsent)
		}
	})
}

func TestServerDies(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		var server *httptest.Server
		dead := make(chan struct{})
		handler := &api{hook: func(n int, _ http.ResponseWriter) bool {
			if n == 200 {
				go func() {
					defer close(dead)
					server.Listener.Close()
					server.CloseClientConnections()
				}()
			}
			return false
		}}
		server = serve(t, handler)
		var acked bytes.Buffer
		result := mustRun(t, Config{URL: server.URL, APIKeys: []string{"k"}, Rate: 2000, Duration: 500 * time.Millisecond, Connections: 8, AckLog: &acked})
		<-dead
		if result.OK < 100 || result.Errors["connect"] == 0 {
			t.Errorf("got %+v", result)
		}
		answered := uint64(0)
		for _, n := range result.StatusCodes {
			answered += n
		}
		if lost := result.Errors["closed"] + result.Errors["malformed"] + result.Errors["timeout"]; answered+lost != result.Sent {
			t.Errorf("%d answers and %d without one are not the %d sent", answered, lost, result.Sent)
		}
		if n := uint64(strings.Count(acked.String(), "\n")); n != result.OK {
			t.Errorf("%d acknowledgements written, %d counted", n, result.OK)
		}
	})
}

func TestNobodyThere(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		closed := sim.Listen(t)
		closed.Close()
		_, err := Run(t.Context(), Config{URL: "http://" + closed.Addr().String(), APIKeys: []string{"k"}, Count: 1, Connections: 3, Dial: sim.Dialer(t)})
		if err == nil || !strings.Contains(err.Error(), "is the appliance running") {
			t.Errorf("got %v", err)
		}
	})
}

func TestTimeout(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		release := make(chan struct{})
		server := serve(t, &api{hook: func(int, http.ResponseWriter) bool { <-release; return false }})
		defer close(release)
		result := mustRun(t, Config{URL: server.URL, APIKeys: []string{"k"}, Count: 4, Connections: 2, Timeout: 50 * time.Millisecond})
		if result.Errors["timeout"] != 4 || result.Sent != 4 || result.OK != 0 {
			t.Errorf("got %+v", result)
		}
	})
}

func TestProgress(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		told := make(chan struct{})
		server := serve(t, &api{hook: func(n int, _ http.ResponseWriter) bool {
			if n == 3 {
				<-told
			}
			return false
		}})
		var sent, ok uint64
		tell := func(s, o uint64) {
			if sent == 0 && s > 0 {
				sent, ok = s, o
				close(told)
			}
		}
		mustRun(t, Config{URL: server.URL, APIKeys: []string{"k"}, Count: 5, Connections: 1, Progress: tell})
		if sent != 3 || ok != 3 {
			t.Errorf("after a second, it told of %d sent and %d accepted", sent, ok)
		}
	})
}

func TestCancelEndsAtOnce(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		release := make(chan struct{})
		server := serve(t, &api{hook: func(n int, _ http.ResponseWriter) bool {
			if n == 3 {
				cancel()
			}
			<-release
			return false
		}})
		defer close(release)
		start := time.Now()
		// Without the cancellation this would last an hour.
		result, err := Run(ctx, Config{URL: server.URL, APIKeys: []string{"k"}, Rate: 1000, Duration: time.Hour, Timeout: time.Hour, Connections: 4, Dial: sim.Dialer(t)})
		if err != nil || result.Errors["stopped"] != 4 || time.Since(start) != 3*connectStagger+3*time.Millisecond {
			t.Errorf("got %+v, %v after %v", result, err, time.Since(start))
		}
	})
}

// TestRefusalsAndClosedConnections uses real sockets, so that the default dialer is tested too.
func TestRefusalsAndClosedConnections(t *testing.T) {
	server := serve(t, &api{hook: func(n int, w http.ResponseWriter) bool {
		if n%2 == 0 {
			return false
		}
		w.Header().Set("Connection", "close")
		w.WriteHeader(http.StatusServiceUnavailable)
		_, _ = io.WriteString(w, `{"type":"/problems/overloaded","title":"x","code":"overloaded"}`)
		return true
	}})
	result := mustRun(t, Config{URL: server.URL, APIKeys: []string{"k"}, Count: 100, Connections: 1, Timeout: time.Hour})
	if result.Rejected["overloaded"] != 50 {
		t.Errorf("refused: %v", result.Rejected)
	}
	if diff := cmp.Diff(map[int]uint64{202: 50, 503: 50}, result.StatusCodes); diff != "" || len(result.Errors) != 0 || result.Reconnects != 49 {
		t.Errorf("%s\n%+v", diff, result)
	}
}

func TestTLS(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		server := sim.NewUnstartedServer(t, &api{})
		server.Config.ErrorLog = log.New(io.Discard, "", 0)
		server.StartTLS()
		roots := x509.NewCertPool()
		roots.AddCert(server.Certificate())
		c := Config{URL: server.URL, APIKeys: []string{"k"}, Count: 10, Connections: 2, TLS: &tls.Config{RootCAs: roots}, Dial: sim.Dialer(t)}
		if result := mustRun(t, c); result.OK != 10 {
			t.Errorf("got %+v", result)
		}
		c.TLS = nil
		if _, err := Run(t.Context(), c); err == nil || !strings.Contains(err.Error(), "certificate") {
			t.Errorf("an unknown certificate: %v", err)
		}
	})
}

func TestValidate(t *testing.T) {
	good := Config{APIKeys: []string{"k"}}
	if err := good.Validate(); err != nil {
		t.Fatal(err)
	}
	for want, change := range map[string]func(*Config){
		"no API key":            func(c *Config) { c.APIKeys = nil },
		"an API key":            func(c *Config) { c.APIKeys = []string{"a\nb"} },
		"the address of an API": func(c *Config) { c.URL = "localhost:8080" },
		"negative":              func(c *Config) { c.Connections = -1 },
	} {
		c := good
		change(&c)
		if err := c.Validate(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v", want, err)
		}
	}
	if _, err := Run(t.Context(), Config{APIKeys: []string{"k"}, Connections: 900_000}); err == nil || !strings.Contains(err.Error(), "ulimit -n") {
		t.Errorf("file limit: %v", err)
	}
}
