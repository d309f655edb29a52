package httpapi

import (
	"fmt"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/httpapi/problem"
	"forebay/raftstate/limiter"
)

// GET /v1/limits reports which limits the account exceeded, how often and since when.
func TestLimitsRouteReportsRecentRejections(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		l := &rejectingLimiter{reason: limiter.ReasonRateLimit}
		f := newFixture(t, func(c *Config) { c.Limiter = l })
		post := func(n int) {
			for range n {
				f.roundTrip(httptest.NewRecorder(), newRequest("POST", "/v1/messages", validMessage))
			}
		}
		post(3)
		advanceClock(t)
		l.reason = limiter.ReasonConcurrencyLimit
		post(2)
		r, rec := newRequest("GET", "/v1/limits", ""), httptest.NewRecorder()
		f.roundTrip(rec, r)
		checkMatchesOpenAPI(t, openAPIDoc(t), f.API, r, "", rec)
		var v limitsView
		if err := json.Unmarshal(rec.Body.Bytes(), &v); err != nil {
			t.Fatal(err)
		}
		if len(v.RecentRejections) != 2 || v.RecentRejections[0].LimitName != "concurrent" ||
			v.RecentRejections[0].Count != 2 || v.RecentRejections[1].LimitName != "minute" ||
			v.RecentRejections[1].Count != 3 || time.Since(v.RecentRejections[1].FirstRejectedAt.Time) > time.Hour {
			t.Errorf("got %+v", v.RecentRejections)
		}
	})
}

// An account's count of rate limit rejections restarts from zero after an hour without a rejection.
// The account's statistics expire after a day. The number of tracked accounts is bounded.
func TestRateLimitStatsExpireAndAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		stats := &rateLimitStats{byAccount: map[string][]RateLimitRejectionStat{}}
		recordRejection := func(account string) { stats.record(account, problem.New(problem.RateLimited, "too many")) }
		for _, wait := range []time.Duration{0, 50 * time.Minute, 50 * time.Minute} {
			time.Sleep(wait)
			recordRejection("a")
		}
		if got := stats.forAccount("a"); len(got) != 1 || got[0].Count != 3 ||
			got[0].LastRejectedAt.Sub(got[0].FirstRejectedAt.Time) != 100*time.Minute {
			t.Errorf("got %+v, want 3 in 100 minutes", got)
		}
		time.Sleep(61 * time.Minute)
		recordRejection("a")
		if stats.forAccount("a")[0].Count != 1 {
			t.Errorf("an hour later: got %+v, want a new count", stats.forAccount("a"))
		}
		const accounts = maxRateLimitStatAccounts + 10
		for i := range accounts {
			recordRejection(fmt.Sprint(i))
		}
		if len(stats.byAccount) > maxRateLimitStatAccounts || stats.forAccount(fmt.Sprint(accounts-1)) == nil {
			t.Errorf("got %d tracked accounts, want no more than the limit, including the newest", len(stats.byAccount))
		}
		time.Sleep(25 * time.Hour)
		if got := stats.forAccount(fmt.Sprint(accounts - 1)); got != nil {
			t.Errorf("a day later: got %+v", got)
		}
	})
}
