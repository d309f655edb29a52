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

// TestAccountsSeeWhyTheyWereRefused: GET /v1/limits says which limits were exceeded, how often and since when.
func TestAccountsSeeWhyTheyWereRefused(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		l := &limitedBy{reason: limiter.ReasonRate}
		w := newWorld(t, func(c *Config) { c.Limiter = l })
		post := func(n int) {
			for range n {
				w.roundTrip(httptest.NewRecorder(), request("POST", "/v1/messages", hello))
			}
		}
		post(3)
		advanceClock(t)
		l.reason = limiter.ReasonConcurrency
		post(2)
		r, rec := request("GET", "/v1/limits", ""), httptest.NewRecorder()
		w.roundTrip(rec, r)
		checkExchange(t, document(t), w.API, r, "", rec)
		var v limitsView
		if err := json.Unmarshal(rec.Body.Bytes(), &v); err != nil {
			t.Fatal(err)
		}
		if len(v.Rejections) != 2 || v.Rejections[0].Policy != "concurrent" || v.Rejections[0].Count != 2 || v.Rejections[1].Policy != "minute" ||
			v.Rejections[1].Count != 3 || time.Since(v.Rejections[1].FirstAt.Time) > time.Hour {
			t.Errorf("got %+v", v.Rejections)
		}
	})
}

// TestRefusalsAreForgotten: counting begins anew after an hour without any, and memory is bounded.
func TestRefusalsAreForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &rateLimitStats{byAccount: map[string][]RateLimitStat{}}
		note := func(account string) { c.record(account, problem.New(problem.RateLimited, "too many")) }
		for _, wait := range []time.Duration{0, 50 * time.Minute, 50 * time.Minute} {
			time.Sleep(wait)
			note("a")
		}
		if got := c.forAccount("a"); len(got) != 1 || got[0].Count != 3 || got[0].LastAt.Sub(got[0].FirstAt.Time) != 100*time.Minute {
			t.Errorf("got %+v, want 3 in 100 minutes", got)
		}
		time.Sleep(61 * time.Minute)
		note("a")
		if c.forAccount("a")[0].Count != 1 {
			t.Errorf("an hour later: got %+v, want a new count", c.forAccount("a"))
		}
		const accounts = maxRateLimitStatAccounts + 10
		for i := range accounts {
			note(fmt.Sprint(i))
		}
		if len(c.byAccount) > maxRateLimitStatAccounts || c.forAccount(fmt.Sprint(accounts-1)) == nil {
			t.Errorf("%d accounts are remembered", len(c.byAccount))
		}
		time.Sleep(25 * time.Hour)
		if got := c.forAccount(fmt.Sprint(accounts - 1)); got != nil {
			t.Errorf("a day later: got %+v", got)
		}
	})
}
