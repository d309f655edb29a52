package limits

import (
	"context"
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"forebay/appliance/config"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/sink/anomaly/anomalytest"
	"forebay/wal/message"
)

// TestAnAccountIsHeldToItsPlan: what is over the burst is refused with a time after which it may come again, what is left is
// told, and a switch turns the limits off while the node runs.
func TestAnAccountIsHeldToItsPlan(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		plan := account.Plan{Name: "small", RequestsPerMinute: 60, Burst: 3, Concurrent: 10}
		group, err := raftstate.Open(raftstate.Config{NodeID: 1, Dir: t.TempDir(), Fatal: func(err error) { t.Error(err) },
			Settings: raftstate.Settings{RateLimiting: raftstate.RateLimiting{Window: account.Duration(time.Minute),
				Plans: map[string]account.Plan{plan.Name: plan}}}})
		if err != nil {
			t.Fatal(err)
		}
		ctx, stop := context.WithCancel(t.Context())
		limits := New(1, group, config.RateLimiting{Enabled: true}, func(string, int64) {},
			slog.New(anomalytest.Watch(t).Handler()), prometheus.NewRegistry())
		var running sync.WaitGroup
		for _, run := range []func(context.Context) error{group.Run, limits.Run} {
			running.Go(func() {
				if err := run(ctx); err != nil {
					t.Error(err)
				}
			})
		}
		defer func() {
			stop()
			running.Wait()
			if err := group.Close(); err != nil {
				t.Error(err)
			}
		}()
		if err := group.WaitReady(ctx); err != nil {
			t.Fatal(err)
		}
		if _, err := group.Access.UpdateAccount(ctx, account.UpdateAccount{ID: "acme", Changes: account.Changes{Plan: &plan.Name}, WebhookSecret: message.GenerateWebhookSecret()}); err != nil {
			t.Fatal(err)
		}
		principal := &account.Principal{Account: "acme", Plan: plan}
		admitted := func() (n int64) {
			for range 5 {
				pass, refused := limits.Admit(ctx, principal)
				if pass == nil {
					n++ // there are no limits
					continue
				}
				got, late := pass.AcquireTokens(ctx, 1)
				if got == 0 && max(refused.RetryAfter, late.RetryAfter) <= 0 {
					t.Error("a refusal does not say when to come again")
				}
				pass.SettleTokens(got)
				pass.Release()
				n += got
			}
			return n
		}
		if n := admitted(); n != int64(plan.Burst) {
			t.Errorf("%d of 5 requests at once were admitted, want %d", n, plan.Burst)
		}
		if left, ok := limits.Quota(principal); !ok || left.BurstRemaining != 0 {
			t.Errorf("after them %+v is left, %v", left, ok)
		}
		limits.Configure(config.RateLimiting{})
		if n := admitted(); n != 5 || limits.IsRejecting() {
			t.Errorf("%d of 5 requests were admitted without limits", n)
		}
	})
}
