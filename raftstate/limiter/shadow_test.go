package limiter

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

// A client exceeds each limit of a plan that is in shadow mode. No message is rejected. Each
// message that would have been rejected outside shadow mode is counted exactly once.
func TestScenario27ShadowModeCountsButNeverRejects(t *testing.T) {
	l := Limits{Rate: 20, Burst: 8, MaxConcurrent: 2, ShadowMode: true}
	submit := func(client *Client, n int64) Permit {
		p, _ := client.Admit(context.Background(), "a", l)
		got, _ := p.AcquireTokens(context.Background(), n, 0)
		p.ChargeOrRefundTokens(got)
		return p
	}
	for name, test := range map[string]struct {
		send func(t *testing.T, client *Client)
		over uint64
	}{
		"within the limits": {func(_ *testing.T, client *Client) {
			for range 8 {
				p := submit(client, 1)
				p.Release()
			}
		}, 0},
		"burst, in separate requests": {func(_ *testing.T, client *Client) {
			for range 13 {
				p := submit(client, 1)
				p.Release()
			}
		}, 5},
		"burst, in a batch": {func(_ *testing.T, client *Client) {
			p := submit(client, 13)
			p.Release()
		}, 5},
		"rate, when the bucket is full again": {func(t *testing.T, client *Client) {
			for range 3 { // Send three bursts of 8 messages, all within the one-hour rate limit window.
				for range 8 {
					p := submit(client, 1)
					p.Release()
				}
				time.Sleep(25 * time.Minute)
			}
			// This message is within the rate limit. The first burst was sent 75 minutes ago, so
			// its 8 messages no longer count toward the one-hour window.
			p := submit(client, 1)
			p.Release()
		}, 4},
		"concurrent": {func(t *testing.T, client *Client) {
			var permits []Permit
			for range 4 {
				p := submit(client, 1)
				permits = append(permits, p)
				time.Sleep(time.Second) // let the node lease its concurrency slots
			}
			for _, p := range permits {
				p.Release()
			}
		}, 2},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				client, stop := startSingleNodeClient(t, l)
				defer stop()
				test.send(t, client)
				time.Sleep(time.Second)
				if over := client.stats.decisions[reasonAdmittedInShadowMode].Load(); over != test.over {
					t.Errorf("%d counted as over the limit, want %d", over, test.over)
				}
				if rejectedCount := client.Status().RejectionCount; rejectedCount > 0 {
					t.Errorf("got %d rejections, want none", rejectedCount)
				}
			})
		})
	}
}

// In shadow mode, a plan's limits are counted but not enforced. If shadow mode ends in the middle
// of a batch request, the limits must apply to the rest of the batch.
func TestShadowModeCanEndMidRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := Limits{Rate: 20, Burst: 8, MaxConcurrent: 2, ShadowMode: true}
		client := startClient(t, l)
		p, _ := client.Admit(t.Context(), "a", l)
		defer p.Release()
		if _, decision := p.AcquireTokens(t.Context(), 20, 0); decision.Reason != ReasonNone {
			t.Fatalf("in shadow mode: got %+v, want allowed", decision)
		}
		l.ShadowMode = false
		client.UpdatePlans(func(string) (Limits, bool) { return l, true })
		if got, decision := p.AcquireTokens(t.Context(), 20, 0); got > 8 || decision.Reason == ReasonNone {
			t.Errorf("after shadow mode ended: acquired %d of 20 tokens (%+v), want at most 8 and a rejection",
				got, decision)
		}
	})
}
