package limiter

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func whole() int64 { return 1 } // LocalConfig.Parts of a node that counts by itself

// runAlone runs the node's side of a group of one, in which every account has the
// same limits, and the window is an hour.
func runAlone(t *testing.T, l Limits) (s *Client, stop func()) {
	t.Helper()
	return runWith(t, NewLocalServer(LocalConfig{Window: always(time.Hour), NodeCount: whole,
		Limits: func(string) (Limits, bool) { return l, true }}))
}

func runWith(t *testing.T, group LeaseServer) (s *Client, stop func()) {
	t.Helper()
	s = NewClient(Config{Node: 1, Cluster: group}, 1)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx, time.Second) }()
	return s, func() { cancel(); <-done }
}

// TestWhoWaitsIsNotKeptWaiting: what a call waits for goes off at once, and what is
// only to be reported gathers first.
func TestWhoWaitsIsNotKeptWaiting(t *testing.T) {
	l := Limits{Rate: 16, Burst: 16, Concurrent: 4} // each message is to be reported
	synctest.Test(t, func(t *testing.T) {
		s, stop := runAlone(t, l)
		defer stop()
		began := time.Now()
		p, v := s.Admit(t.Context(), "cold", l)
		got, _ := p.AcquireTokens(t.Context(), 1)
		if took := time.Since(began); got != 1 || took >= batchDelay {
			t.Fatalf("a cold account: %d tokens after %v, %+v", got, took, v)
		}
		time.Sleep(minExchangeInterval)
		synctest.Wait()
		before := s.stats.succeeded.Load()
		p.SettleTokens(1)
		p.Release()
		time.Sleep(batchDelay - time.Millisecond)
		synctest.Wait()
		if n := s.stats.succeeded.Load(); n != before {
			t.Errorf("%d exchanges before the report has gathered", n-before)
		}
		time.Sleep(minExchangeInterval)
		synctest.Wait()
		if n := s.stats.succeeded.Load(); n != before+1 {
			t.Errorf("%d exchanges, want one with the report", n-before)
		}
	})
}

// TestWhatIsSpentIsReportedWithTheLease: far from the limit a few messages are worth no
// exchange of their own. Until then only the node knows that they are spent.
func TestWhatIsSpentIsReportedWithTheLease(t *testing.T) {
	l := Limits{Rate: 1600, Burst: 1600, Concurrent: 4}
	synctest.Test(t, func(t *testing.T) {
		s, stop := runAlone(t, l)
		defer stop()
		group := s.cfg.Cluster.(*LocalServer)
		p, _ := s.Admit(t.Context(), "calm", l)
		got, _ := p.AcquireTokens(t.Context(), 3)
		p.SettleTokens(got)
		p.Release()
		for _, test := range []struct {
			after    time.Duration
			reported int64
		}{{0, 0}, {localLeaseDuration/2 - time.Second, 0}, {maintenanceInterval + batchDelay + time.Second, 3}} {
			time.Sleep(test.after)
			synctest.Wait()
			known := group.Usage("calm", l)
			right := known
			right.Leases = slices.Clone(known.Leases)
			s.AddUnreported("calm", &right)
			if known.Spent != test.reported || right.Spent != 3 || right.Held != right.Leases[0].Tokens ||
				right.Spent+right.Held != known.Spent+known.Held {
				t.Errorf("after another %v: the group knows of %+v, which is %+v; want %d of 3 reported", test.after, known,
					right, test.reported)
			}
		}
	})
}

// mutedGroup is one that nobody can hear while muted is set.
type mutedGroup struct {
	*LocalServer
	muted atomic.Bool
}

// Exchange implements Group.
func (g *mutedGroup) Exchange(ctx context.Context, req *Request) (*Response, error) {
	if g.muted.Load() {
		return nil, errors.New("no answer")
	}
	return g.LocalServer.Exchange(ctx, req)
}

// TestAStopDuringAReportLosesNothing: a node that is stopped while it reports what it has
// spent, and gets no answer, reports the same again before it gives back the rest.
func TestAStopDuringAReportLosesNothing(t *testing.T) {
	l := Limits{Rate: 16, Burst: 16, Concurrent: 4} // each message is to be reported
	synctest.Test(t, func(t *testing.T) {
		group := &mutedGroup{LocalServer: NewLocalServer(LocalConfig{Window: always(time.Hour), NodeCount: whole,
			Limits: func(string) (Limits, bool) { return l, true }})}
		s, stop := runWith(t, group)
		p, _ := s.Admit(t.Context(), "a", l)
		got, v := p.AcquireTokens(t.Context(), 3)
		group.muted.Store(true)
		p.SettleTokens(got)
		p.Release()
		time.Sleep(time.Second)
		if failed := s.stats.failed.Load(); failed == 0 || got != 3 {
			t.Fatalf("%d tokens, %+v, and %d reports have failed", got, v, failed)
		}
		go func() {
			time.Sleep(100 * time.Millisecond)
			group.muted.Store(false)
		}()
		stop()
		if u := group.Usage("a", l); u.Spent != 3 || u.Held != 0 {
			t.Errorf("after the stop %d count as spent and %d as held, want 3 and none", u.Spent, u.Held)
		}
	})
}

// TestTheLimitThatLastsLongestIsNamed: where several keep a message out, the client
// is told of the one that it has to wait for.
func TestTheLimitThatLastsLongestIsNamed(t *testing.T) {
	for name, test := range map[string]struct {
		limits Limits
		want   Reason
	}{
		"the burst":  {Limits{Rate: 100, Burst: 5, Concurrent: 2}, ReasonBurst},
		"the window": {Limits{Rate: 5, Burst: 50, Concurrent: 2}, ReasonRate},
		"both":       {Limits{Rate: 5, Burst: 5, Concurrent: 2}, ReasonRate},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, stop := runAlone(t, test.limits)
				defer stop()
				p, _ := s.Admit(t.Context(), "a", test.limits)
				defer p.Release()
				got, _ := p.AcquireTokens(t.Context(), 5)
				p.SettleTokens(got)
				if more, v := p.AcquireTokens(t.Context(), 1); got != 5 || more != 0 || v.Reason != test.want {
					t.Errorf("%d taken, then %d: %v for %v, want %v", got, more, v.Reason, v.RetryAfter, test.want)
				}
			})
		})
	}
}

// TestAnswerAsTheWaitEnds: an answer that comes just when a call looks again is not missed, for
// no other would come.
func TestAnswerAsTheWaitEnds(t *testing.T) {
	s := NewClient(Config{Node: 1, Cluster: noGroup{}}, 1)
	e := s.accounts.lockOrCreate("account", Limits{Rate: 1, Burst: 1, Concurrent: 1})
	defer e.mu.Unlock()
	for _, answered := range []bool{true, false} {
		s.wait = func(context.Context, time.Duration, <-chan struct{}, <-chan struct{}) wakeReason {
			if answered {
				e.mu.Lock()
				e.waiters.wakeAll()
				e.mu.Unlock()
			}
			return wokenByTimeout
		}
		if got := s.awaitResponseFor(t.Context(), e, time.Second); got != answered {
			t.Errorf("answered: %v, want %v", got, answered)
		}
	}
}
