// testing/synctest needs a newer Go than the client itself does.
//go:build go1.25

package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// surge is a client and its server. The other two clients have the same tests, in
// appliance/test/acceptance/api/testdata/clients.
type surge struct {
	*Client
	t     *testing.T
	start time.Time
	calls sync.WaitGroup

	latency time.Duration
	// retryAfter returns the seconds with which a request is rejected, or 0 to accept it.
	retryAfter func(body string) int

	mu                    sync.Mutex
	bodies                []string
	inFlight, maxInFlight int
}

func runSurge(t *testing.T, cfg Config, test func(*testing.T, *surge)) {
	synctest.Test(t, func(t *testing.T) {
		s := &surge{t: t, start: time.Now(), retryAfter: func(string) int { return 0 }}
		cfg.URL, cfg.Key, cfg.Transport = "http://forebay", "k", s
		var err error
		if s.Client, err = New(cfg); err != nil {
			t.Fatal(err)
		}
		test(t, s)
		s.calls.Wait()
		if n := len(s.throttle.accounts); n != 0 {
			t.Errorf("the client still has the state of %d accounts", n)
		}
	})
}

func (s *surge) RoundTrip(r *http.Request) (*http.Response, error) {
	body, _ := io.ReadAll(r.Body)
	s.mu.Lock()
	s.bodies = append(s.bodies, string(body))
	s.inFlight++
	s.maxInFlight = max(s.maxInFlight, s.inFlight)
	seconds := s.retryAfter(string(body))
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.inFlight--
	}()
	select {
	case <-time.After(s.latency):
	case <-r.Context().Done():
		return nil, r.Context().Err()
	}
	w := httptest.NewRecorder()
	switch {
	case seconds > 0:
		w.Header().Set("Retry-After", fmt.Sprint(seconds))
		w.WriteHeader(http.StatusTooManyRequests)
		io.WriteString(w, `{"status":429,"code":"rate_limited"}`)
		return w.Result(), nil
	case strings.HasSuffix(r.URL.Path, "/batch"):
		w.Header().Set("Content-Type", mediaTypeNDJSON)
	default:
		w.WriteHeader(http.StatusAccepted)
	}
	io.WriteString(w, `{"id":"019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f"}`)
	return w.Result(), nil
}

// limitRate admits a burst, and then perSecond messages.
func (s *surge) limitRate(burst, perSecond float64) {
	tokens, last := burst, s.start
	s.retryAfter = func(string) int {
		tokens, last = min(burst, tokens+time.Since(last).Seconds()*perSecond), time.Now()
		if tokens < 1 {
			return 1
		}
		tokens--
		return 0
	}
}

func (s *surge) rejectFirst(seconds int) {
	s.retryAfter = func(string) int {
		if len(s.bodies) == 1 {
			return seconds
		}
		return 0
	}
}

// outcome is valid after surge.calls.Wait.
type outcome struct {
	err error
	at  time.Duration
}

// begin runs a call until it ends or waits.
func (s *surge) begin(call func() error) *outcome {
	o := &outcome{}
	s.calls.Go(func() { o.err, o.at = call(), time.Since(s.start) })
	synctest.Wait()
	return o
}

func (s *surge) send(c *Client, m Submission) *outcome {
	return s.begin(func() error { _, err := c.Send(s.t.Context(), m); return err })
}

func (s *surge) sendBatch(m Submission) *outcome {
	return s.begin(func() error { _, err := s.SendBatch(s.t.Context(), []Submission{m}); return err })
}

// sendAll sends n messages at once, and returns their errors.
func (s *surge) sendAll(n int) []error {
	errs := make([]error, n)
	for i := range errs {
		s.calls.Go(func() { _, errs[i] = s.Send(s.t.Context(), Submission{}) })
	}
	s.calls.Wait()
	return slices.DeleteFunc(errs, func(err error) bool { return err == nil })
}

// expectSuccess checks when the calls ended, without the jitter.
func (s *surge) expectSuccess(want time.Duration, outcomes ...*outcome) {
	s.t.Helper()
	s.calls.Wait()
	for i, o := range outcomes {
		if o.err != nil || o.at.Truncate(maxJitter) != want {
			s.t.Errorf("call %d: got %v after %v, want success after %v", i, o.err, o.at, want)
		}
	}
}

func TestSurgeIsSentAtThePlansRate(t *testing.T) {
	runSurge(t, Config{}, func(t *testing.T, s *surge) {
		s.latency = 5 * time.Millisecond
		s.limitRate(200, 1000.0/60)
		errs := s.sendAll(500)
		elapsed := time.Since(s.start)
		if len(errs) > 0 || elapsed > 21*time.Second || len(s.bodies) > 750 || s.maxInFlight != 64 {
			t.Errorf("got %d errors after %v and %d requests, with %d in flight",
				len(errs), elapsed, len(s.bodies), s.maxInFlight)
		}
	})
}

func TestCallWaitsForTwoMinutes(t *testing.T) {
	runSurge(t, Config{}, func(_ *testing.T, s *surge) {
		s.rejectFirst(120)
		s.expectSuccess(2*time.Minute, s.send(s.Client, Submission{}))
	})
}

func TestSurgeFailsInBoundedTime(t *testing.T) {
	for name, c := range map[string]struct {
		maxAttempts, retryAfter int
		latency, within         time.Duration
	}{
		"no progress":                  {retryAfter: 1, within: 7 * time.Second},
		"explicit attempts":            {maxAttempts: 2, retryAfter: 1, within: 1250 * time.Millisecond},
		"long Retry-After":             {retryAfter: 121},
		"silent server":                {latency: time.Hour, within: 6*defaultTimeout + 17*time.Second},
		"silent server and no retries": {maxAttempts: 1, latency: time.Hour, within: defaultTimeout},
	} {
		t.Run(name, func(t *testing.T) {
			runSurge(t, Config{MaxAttempts: c.maxAttempts, MaxInFlight: 4}, func(t *testing.T, s *surge) {
				s.latency, s.retryAfter = c.latency, func(string) int { return c.retryAfter }
				if errs := s.sendAll(100); len(errs) != 100 || !IsTemporary(errs[99]) {
					t.Errorf("got %v, want 100 temporary errors", errs)
				}
				if elapsed := time.Since(s.start); elapsed > c.within {
					t.Errorf("the calls took %v, want at most %v", elapsed, c.within)
				}
			})
		})
	}
}

func TestOneLostResponseAfterIdleTimeFailsNoQueuedCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := slots{free: 1}
		time.Sleep(time.Hour)
		_ = s.acquire(t.Context(), 0)
		queued := make(chan error)
		go func() { queued <- s.acquire(t.Context(), 0) }()
		synctest.Wait()
		s.recordOutcome(false)
		s.release()
		if err := <-queued; err != nil {
			t.Error(err)
		}
	})
}

func TestExplicitMaxAttemptsHoldsDespiteProgress(t *testing.T) {
	runSurge(t, Config{MaxAttempts: 6}, func(t *testing.T, s *surge) {
		s.limitRate(5, 5)
		if errs := s.sendAll(100); len(errs) < 50 {
			t.Errorf("got %d errors, want at least 50", len(errs))
		}
	})
}

func TestWaitHoldsUpOnlyTheAccountsSameAndLowerPriorities(t *testing.T) {
	runSurge(t, Config{MaxInFlight: 1}, func(t *testing.T, s *surge) {
		s.rejectFirst(10)
		rejected := s.send(s.Client, Submission{})
		time.Sleep(4 * time.Second)
		same := []*outcome{rejected, s.send(s.Account(""), Submission{}), s.sendBatch(Submission{})}
		lower := s.send(s.Client, Submission{Priority: PriorityLow})
		s.expectSuccess(4*time.Second,
			s.send(s.Account("other"), Submission{}),
			s.send(s.Client, Submission{Priority: PriorityHigh}),
			s.sendBatch(Submission{Priority: PriorityHigh}),
			s.begin(func() error { _, err := s.CancelMessage(t.Context(), "id"); return err }))
		s.expectSuccess(10*time.Second, same...)
		s.expectSuccess(11*time.Second, lower)
	})
}

func TestLateRejectionDoesNotExtendWait(t *testing.T) {
	runSurge(t, Config{MaxAttempts: 2}, func(t *testing.T, s *surge) {
		s.latency = time.Second
		s.retryAfter = func(string) int { return []int{5, 5, 0, 0}[len(s.bodies)-1] }
		first := s.send(s.Client, Submission{})
		time.Sleep(s.latency / 2)
		s.send(s.Client, Submission{})
		s.expectSuccess(7*time.Second, first)
	})
}

func TestSomeRejectionsHoldUpNoOtherCall(t *testing.T) {
	for name, c := range map[string]struct {
		maxAttempts, retryAfter int
		message                 Submission
		isBatch                 bool
	}{
		"batch":            {retryAfter: 10, isBatch: true},
		"many recipients":  {retryAfter: 10, message: Submission{To: Recipients{"a"}, Cc: []string{"b"}}},
		"long Retry-After": {retryAfter: 61},
		"no retries":       {retryAfter: 10, maxAttempts: 1},
	} {
		t.Run(name, func(t *testing.T) {
			runSurge(t, Config{MaxAttempts: c.maxAttempts, MaxInFlight: 1}, func(t *testing.T, s *surge) {
				s.latency = time.Second
				s.rejectFirst(c.retryAfter)
				if c.isBatch {
					s.sendBatch(c.message)
				} else {
					s.send(s.Client, c.message)
				}
				s.expectSuccess(2*time.Second, s.send(s.Client, Submission{}))
			})
		})
	}
}

func TestSlotsGoByPriorityAndCountTowardNoTimeout(t *testing.T) {
	cfg := Config{MaxInFlight: 1, MaxAttempts: 1, Timeout: 1500 * time.Millisecond}
	runSurge(t, cfg, func(t *testing.T, s *surge) {
		s.latency = time.Second
		s.send(s.Client, Submission{Priority: PriorityLow})
		low := s.send(s.Account("other"), Submission{Priority: PriorityLow})
		first, second := s.sendBatch(Submission{}), s.send(s.Client, Submission{})
		critical := s.send(s.Client, Submission{Priority: PriorityCritical})
		lookup := s.begin(func() error { _, err := s.Message(t.Context(), "id"); return err })
		for i, o := range []*outcome{lookup, critical, first, second, low} {
			s.expectSuccess(time.Duration(i+1)*time.Second, o)
		}
	})
}

// In the second case, the deadline and the grant of the slot coincide.
func TestCanceledCallFreesItsPlace(t *testing.T) {
	for _, timeout := range []time.Duration{time.Second, 2 * time.Second} {
		runSurge(t, Config{MaxInFlight: 1}, func(t *testing.T, s *surge) {
			s.latency = 2 * time.Second
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			s.send(s.Client, Submission{})
			canceled := s.begin(func() error { _, err := s.Send(ctx, Submission{}); return err })
			s.expectSuccess(4*time.Second, s.send(s.Client, Submission{}))
			if !errors.Is(canceled.err, context.DeadlineExceeded) || canceled.at != timeout {
				t.Errorf("got %v after %v, want DeadlineExceeded after %v", canceled.err, canceled.at, timeout)
			}
		})
	}
}
