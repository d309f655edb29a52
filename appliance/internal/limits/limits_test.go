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
	"forebay/raftstate/secret"
	"forebay/sink/anomaly/anomalytest"
)

// Messages beyond the burst are rejected with a retry delay, Quota reports the remaining allowance,
// and rate limiting can be disabled at run time.
func TestLimiterEnforcesPlanUntilDisabled(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		plan := account.Plan{Name: "small", RequestsPerMinute: 60, Burst: 3, MaxConcurrent: 10}
		node, err := raftstate.Open(raftstate.Config{NodeID: 1, Dir: t.TempDir(), OnFatal: func(err error) {
			t.Error(err)
		},
			Settings: raftstate.Settings{RateLimiting: raftstate.RateLimitSettings{Window: account.Duration(
				time.Minute),
				Plans: map[string]account.Plan{plan.Name: plan}}}})
		if err != nil {
			t.Fatal(err)
		}
		ctx, stop := context.WithCancel(t.Context())
		limits := New(1, node, config.RateLimiting{Enabled: true}, func(string, int64) {},
			slog.New(anomalytest.NewLogWatcher(t).Handler()), prometheus.NewRegistry())
		var running sync.WaitGroup
		for _, run := range []func(context.Context) error{node.Run, limits.Run} {
			running.Go(func() {
				if err := run(ctx); err != nil {
					t.Error(err)
				}
			})
		}
		defer func() {
			stop()
			running.Wait()
			if err := node.Close(); err != nil {
				t.Error(err)
			}
		}()
		if err := node.WaitReady(ctx); err != nil {
			t.Fatal(err)
		}
		if _, err := node.Access.UpdateAccount(ctx, account.UpdateAccount{
			ID: "acme", FieldChanges: account.FieldChanges{Plan: &plan.Name},
			WebhookSecret: secret.GenerateSigningSecret(),
		}); err != nil {
			t.Fatal(err)
		}
		principal := &account.Principal{Account: "acme", Plan: plan}
		countAdmitted := func() (n int64) {
			for range 5 {
				permit, admitDecision := limits.Admit(ctx, principal)
				if permit == nil {
					n++ // a nil permit means that rate limiting is disabled
					continue
				}
				got, tokenDecision := permit.AcquireTokens(ctx, 1, 0)
				if got == 0 && max(admitDecision.RetryAfter, tokenDecision.RetryAfter) <= 0 {
					t.Error("got a rejection without RetryAfter")
				}
				permit.ChargeOrRefundTokens(got)
				permit.Release()
				n += got
			}
			return n
		}
		if n := countAdmitted(); n != int64(plan.Burst) {
			t.Errorf("%d of a burst of 5 requests were admitted, want %d", n, plan.Burst)
		}
		if quota, ok := limits.Quota(principal); !ok || quota.BurstRemaining != 0 {
			t.Errorf("after the burst: got quota %+v, %v; want BurstRemaining 0", quota, ok)
		}
		limits.Configure(config.RateLimiting{})
		if n := countAdmitted(); n != 5 || limits.IsRejectingForMissingLeases() {
			t.Errorf("%d of 5 requests were admitted with rate limiting disabled, want all", n)
		}
	})
}
