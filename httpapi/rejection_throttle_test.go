package httpapi

import (
	"net/http"
	"testing"
	"time"
)

const rejectionBurst = maxRejectedRequestsPerSecond / limitToBurstRatio

// timeSubmission submits body with an API key, checks the status, and returns the response time.
func (f *fixture) timeSubmission(key, body string, wantStatus int) time.Duration {
	f.t.Helper()
	start := time.Now()
	rec := f.do(http.MethodPost, "/v1/messages", body, "Authorization", "Bearer "+key)
	if rec.Code != wantStatus {
		f.t.Fatalf("got %d, want %d", rec.Code, wantStatus)
	}
	return time.Since(start)
}

// exhaustRejections uses up the undelayed rejections of unauthenticated clients for an hour.
func (f *fixture) exhaustRejections() {
	const limit = maxRejectedRequestsPerSecond
	f.rejections.requests.takeTokens("", 3600*limit, limit, time.Second, true)
}

func TestRejectionsAreDelayedAfterABurst(t *testing.T) {
	runOnNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		for i := range rejectionBurst {
			if d := f.timeSubmission(validAPIKey, "{", 400); d != 0 {
				t.Fatalf("rejection %d took %v", i, d)
			}
		}
		if d := f.timeSubmission(validAPIKey, validMessage, 202); d != 0 {
			t.Errorf("the account's valid message took %v", d)
		}
		if d := f.timeSubmission("unknown", validMessage, 401); d != 0 {
			t.Errorf("another client's rejection took %v", d)
		}
		d := f.timeSubmission(validAPIKey, "{", 400)
		if d < minRejectionDelay || d >= 2*minRejectionDelay {
			t.Errorf("the rejection after the burst took %v", d)
		}
		if d := f.timeSubmission(validAPIKey, "{", 400); d != 0 {
			t.Errorf("the rejection after the delay took %v", d)
		}
	})
}

func TestUnauthenticatedFloodIsDelayedOnBothPaths(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		f.exhaustRejections()
		if d := f.timeSubmission("unknown", validMessage, 401); d < minRejectionDelay {
			t.Errorf("the rejection took only %v", d)
		}
	})
}

func TestDelayedRejectionsLeaveConnectionsForOthers(t *testing.T) {
	runOnNetHTTP(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.MaxConnections = 4 })
		f.exhaustRejections()
		for round := range 2 {
			for i, wantDelay := range []bool{true, true, true, false} {
				if d := f.rejections.responseDelay(&apiRequest{status: 401}); (d > 0) != wantDelay {
					t.Errorf("round %d: rejection %d is delayed by %v", round, i, d)
				}
			}
			time.Sleep(2 * minRejectionDelay)
		}
	})
}
