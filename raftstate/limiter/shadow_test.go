package limiter

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

// TestScenario27 sends over every limit of a plan in shadow: nothing is refused, and each
// message that an enforced plan would have refused counts once.
func TestScenario27(t *testing.T) {
	l := Limits{Rate: 20, Burst: 8, Concurrent: 2, Shadow: true}
	submit := func(s *Client, n int64) Permit {
		p, _ := s.Admit(context.Background(), "a", l)
		got, _ := p.AcquireTokens(context.Background(), n)
		p.SettleTokens(got)
		return p
	}
	for name, test := range map[string]struct {
		send func(t *testing.T, s *Client)
		over uint64
	}{
		"within": {func(_ *testing.T, s *Client) {
			for range 8 {
				p := submit(s, 1)
				p.Release()
			}
		}, 0},
		"burst, all at once": {func(_ *testing.T, s *Client) {
			for range 13 {
				p := submit(s, 1)
				p.Release()
			}
		}, 5},
		"burst, in a batch": {func(_ *testing.T, s *Client) {
			p := submit(s, 13)
			p.Release()
		}, 5},
		"rate, when the bucket is full again": {func(t *testing.T, s *Client) {
			for range 3 { // 24 in an hour, the window
				for range 8 {
					p := submit(s, 1)
					p.Release()
				}
				time.Sleep(25 * time.Minute)
			}
			p := submit(s, 1) // the first eight have aged out
			p.Release()
		}, 4},
		"concurrent": {func(t *testing.T, s *Client) {
			var passes []Permit
			for range 4 {
				p := submit(s, 1)
				passes = append(passes, p)
				time.Sleep(time.Second) // so that it is known how many there may be
			}
			for _, p := range passes {
				p.Release()
			}
		}, 2},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, stop := runAlone(t, l)
				defer stop()
				test.send(t, s)
				time.Sleep(time.Second)
				if over := s.stats.decisions[reasonShadow].Load(); over != test.over {
					t.Errorf("%d counted as over the limit, want %d", over, test.over)
				}
				if refused := s.Status().Rejected; refused > 0 {
					t.Errorf("%d refused", refused)
				}
			})
		})
	}
}

// TestShadowEndsWithinARequest: a batch that began while its plan refused nobody is held to it from
// when it does.
func TestShadowEndsWithinARequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := Limits{Rate: 20, Burst: 8, Concurrent: 2, Shadow: true}
		s := running(t, l)
		p, _ := s.Admit(t.Context(), "a", l)
		defer p.Release()
		if _, v := p.AcquireTokens(t.Context(), 20); v.Reason != Allowed {
			t.Fatalf("in shadow: %+v", v)
		}
		l.Shadow = false
		s.UpdatePlans(func(string) (Limits, bool) { return l, true })
		if got, v := p.AcquireTokens(t.Context(), 20); got > 8 || v.Reason == Allowed {
			t.Errorf("enforced: %d of 20 are let through, %+v", got, v)
		}
	})
}
