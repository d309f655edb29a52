package httpapi

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"forebay/httpapi/problem"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// fixedPlanKeyService is a KeyService that puts every account on the same plan.
type fixedPlanKeyService struct {
	fakeKeyService
	plan Plan
}

func (k fixedPlanKeyService) Authenticate(key string, name message.AccountName) (Principal, error) {
	p, err := k.fakeKeyService.Authenticate(key, name)
	p.Plan = k.plan
	return p, err
}

// If a request is rejected or repeats an idempotency key, its rate limit tokens are refunded. The
// RateLimit header in the response to that request must already reflect the refund.
func TestRateLimitHeaderReflectsRefunds(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		l := &tokenPool{remainingTokens: 10}
		f := newFixture(t, func(c *Config) {
			c.Limiter, c.Keys = tokenPoolLimiter{l},
				fixedPlanKeyService{plan: Plan{RequestsPerMinute: 1000, Burst: 10, MaxConcurrent: 1000}}
		})
		const otherBody = `{"channel":"archive","body":"other"}`
		for _, step := range []struct {
			name, key, body string
			status          int
			remaining       string
		}{
			{"accepted", "k", validMessage, 202, "9"},
			{"replayed", "k", validMessage, 202, "9"},
			{"different body with the same key", "k", otherBody, 422, "9"},
			{"different key", "l", otherBody, 202, "8"},
		} {
			rec := f.do("POST", "/v1/messages", step.body, "Idempotency-Key", step.key)
			if want := `"burst";r=` + step.remaining + `;t=1`; rec.Code != step.status ||
				canonicalHeaders(rec).Get("RateLimit") != want {
				t.Errorf("%s: got %d and %s, want %d and %s",
					step.name, rec.Code, canonicalHeaders(rec).Get("RateLimit"), step.status, want)
			}
		}
	})
}

// An email with cc recipients costs one rate limit token per recipient, whether it is submitted
// alone or in a batch. A rejected message costs nothing.
func TestEachRecipientCostsOneToken(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		l := &tokenPool{remainingTokens: 5}
		f := newFixture(t, func(c *Config) {
			c.Limiter, c.Keys = tokenPoolLimiter{l},
				fixedPlanKeyService{plan: Plan{RequestsPerMinute: 1000, Burst: 5, MaxConcurrent: 1000}}
		})
		emailWithCC := func(ccCount int) string {
			return `{"channel":"email","to":"a@b.example","subject":"s","body":"b","cc":["c@b.example"` +
				strings.Repeat(`,"c@b.example"`, ccCount-1) + `]}`
		}
		if rec := f.do("POST", "/v1/messages", emailWithCC(5)); rec.Code != 422 {
			t.Errorf("more recipients than the plan's burst: got %d %s", rec.Code, rec.Body)
		}
		for _, step := range []struct {
			ccCount, status int
			remaining       int64
			// Expected Retry-After header: 1 s for the first token that the account lacks, plus 2 s
			// for each further token.
			retryAfter string
		}{{2, 202, 2, ""}, {2, 429, 2, "1"}, {4, 429, 2, "5"}, {1, 202, 0, ""}} {
			if rec := f.do("POST", "/v1/messages", emailWithCC(step.ccCount)); rec.Code != step.status ||
				l.remainingTokens != int64(step.remaining) || rec.Header().Get("Retry-After") != step.retryAfter {
				t.Errorf("%d cc recipients: got %d %v %s and %d tokens left, want %+v",
					step.ccCount, rec.Code, rec.Header(), rec.Body, l.remainingTokens, step)
			}
		}
		l.remainingTokens = 4
		got := readBatchResults(t,
			sendBatch(t, f.serve(t),
				strings.NewReader(emailWithCC(2)+"\n"+emailWithCC(1)+"\n"+emailWithCC(1)+"\n")).Body)
		if len(got) != 3 || got[0].Error != nil || got[1].Error == nil || got[2].Error == nil ||
			l.remainingTokens != 1 {
			t.Errorf("a batch for 7 recipients: got %+v and %d left", got, l.remainingTokens)
		}
	})
}

// A client that has exhausted its quota still gets the original result when it retries a request
// with the same Idempotency-Key.
func TestIdempotentRetrySucceedsAtRateLimit(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		l := &tokenPool{remainingTokens: 3}
		f := newFixture(t, func(c *Config) {
			c.Limiter, c.Keys = tokenPoolLimiter{l},
				fixedPlanKeyService{plan: Plan{RequestsPerMinute: 1000, Burst: 3, MaxConcurrent: 1000}}
		})
		addr := f.serve(t)
		submit := func(key, body string) (status int, replayedHeader string) {
			t.Helper()
			req, err := http.NewRequest("POST", "http://"+addr+"/v1/messages", strings.NewReader(body))
			if err != nil {
				t.Fatal(err)
			}
			req.Header = http.Header{"Authorization": {"Bearer " + validAPIKey}, "Content-Type": {mediaTypeJSON}}
			if key != "" {
				req.Header.Set("Idempotency-Key", key)
			}
			resp, err := newHTTPClient(t).Do(req)
			if err != nil {
				t.Fatal(err)
			}
			defer resp.Body.Close()
			return resp.StatusCode, resp.Header.Get("Idempotent-Replayed")
		}
		submit("k", validMessage)
		batch := validMessage + "\n" + validMessage + "\n"
		firstResults := readBatchResults(t, sendBatch(t, addr, strings.NewReader(batch), "Idempotency-Key", "b").Body)
		for _, step := range []struct {
			key, body      string
			status         int
			replayedHeader string
		}{{"k", validMessage, 202, "true"}, {"k", `{"channel":"archive","body":"other"}`, 422, ""},
			{"new", validMessage, 429, ""}, {"", validMessage, 429, ""}} {
			if status, replayedHeader := submit(step.key, step.body); status != step.status ||
				replayedHeader != step.replayedHeader {
				t.Errorf("%+v: got %d, replayed: %q", step, status, replayedHeader)
			}
		}
		retryResults := readBatchResults(t,
			sendBatch(t, addr, strings.NewReader(batch+validMessage), "Idempotency-Key", "b").Body)
		if len(firstResults) != 2 || len(retryResults) != 3 || retryResults[0].ID != firstResults[0].ID ||
			retryResults[1].ID != firstResults[1].ID || !retryResults[1].Replayed ||
			retryResults[2].Error == nil || retryResults[2].Error.Code != string(problem.BurstLimited) {
			t.Errorf("retried batch: got %+v, originally %+v", retryResults, firstResults)
		}
		if n := len(f.wal.allRecords()); n != 3 || l.remainingTokens != 0 || l.inFlight != 0 {
			t.Errorf("got %d messages in the WAL, %d tokens left and %d requests in flight; want 3, 0 and 0",
				n, l.remainingTokens, l.inFlight)
		}
	})
}

// Header names are sent as their specifications spell them, not in the canonical form of net/http.
func TestHeaderNamesKeepSpecifiedSpelling(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		addr := newFixture(t, func(c *Config) {
			c.Limiter, c.Keys = tokenPoolLimiter{&tokenPool{remainingTokens: 10}},
				fixedPlanKeyService{plan: Plan{RequestsPerMinute: 1000, Burst: 10, MaxConcurrent: 1000}}
		}).serve(t)
		for _, test := range []struct {
			request string
			names   []string
		}{
			{rawPost(validMessage, connectionCloseHeader), []string{"RateLimit", "RateLimit-Policy"}},
			{"GET /v1/messages HTTP/1.1\r\nHost: x\r\n" + connectionCloseHeader + "\r\n", []string{"WWW-Authenticate"}},
		} {
			conn := dial(t, addr)
			if _, err := io.WriteString(conn, test.request); err != nil {
				t.Fatal(err)
			}
			response, err := io.ReadAll(conn)
			for _, name := range test.names {
				if err != nil || !strings.Contains(string(response), "\r\n"+name+": ") {
					t.Errorf("no %s in %q, %v", name, response, err)
				}
			}
		}
	})
}

// rejectingLimiter is a Limiter that rejects every request for the same reason.
type rejectingLimiter struct {
	tokenPool
	reason limiter.RejectionReason
}

func (l *rejectingLimiter) Admit(context.Context, *Principal) (Permit, limiter.Decision) {
	return &l.tokenPool, limiter.Decision{Reason: l.reason, RetryAfter: 1500 * time.Millisecond}
}

func (l *rejectingLimiter) Quota(*Principal) (limiter.Quota, bool) { return limiter.Quota{}, false }

// The 429 responses conform to openapi.yaml.
func TestRateLimitResponsesMatchOpenAPI(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		doc := openAPIDoc(t)
		for code, reason := range map[problem.Code]limiter.RejectionReason{
			problem.RateLimited: limiter.ReasonRateLimit, problem.BurstLimited: limiter.ReasonBurstLimit,
			problem.TooManyConcurrent: limiter.ReasonConcurrencyLimit,
		} {
			policy := strings.Replace(reason.String(), "rate", "minute", 1)
			f := newFixture(t, func(c *Config) {
				c.Limiter, c.Keys = &rejectingLimiter{reason: reason},
					fixedPlanKeyService{plan: Plan{RequestsPerMinute: 1, Burst: 1, MaxConcurrent: 1}}
			})
			r := newRequest("POST", "/v1/messages", validMessage)
			rec := httptest.NewRecorder()
			f.roundTrip(rec, r)
			checkProblem(t, rec, string(code))
			checkMatchesOpenAPI(t, doc, f.API, r, validMessage, rec)
			var p struct {
				Violated          []string `json:"violated-policies"`
				RetryAfterSeconds int      `json:"retry_after_seconds"`
			}
			if err := json.Unmarshal(rec.Body.Bytes(), &p); err != nil {
				t.Fatal(err)
			}
			if rec.Code != 429 || len(p.Violated) != 1 || p.Violated[0] != policy || p.RetryAfterSeconds != 2 ||
				rec.Header().Get("Retry-After") != "2" {
				t.Errorf("%s: got %d %v %s", code, rec.Code, rec.Header(), rec.Body)
			}
		}
	})
}

// tokenPool is a fake Permit with a fixed number of rate limit tokens that all requests share.
type tokenPool struct{ remainingTokens, acquiredTokens, inFlight int64 }

func (l *tokenPool) Admit(context.Context, *Principal) (Permit, limiter.Decision) {
	l.inFlight++
	return l, limiter.Decision{}
}

func (l *tokenPool) AcquireTokens(_ context.Context, n int64, _ limiter.HeadroomSet) (int64, limiter.Decision) {
	got := min(n, l.remainingTokens)
	l.remainingTokens, l.acquiredTokens = l.remainingTokens-got, got
	if got < n {
		return got, limiter.Decision{Reason: limiter.ReasonBurstLimit, RetryAfter: time.Second}
	}
	return got, limiter.Decision{}
}

func (l *tokenPool) AcquireStorage(context.Context, int64, limiter.HeadroomSet) (decision limiter.Decision) {
	return decision
}
func (l *tokenPool) ChargeOrRefundStorage(int64) {}

func (l *tokenPool) ChargeOrRefundTokens(chargedTokens int64) {
	l.remainingTokens, l.acquiredTokens = l.remainingTokens+l.acquiredTokens-chargedTokens, 0
}
func (l *tokenPool) Release()               { l.inFlight-- }
func (l *tokenPool) Limits() limiter.Limits { return limiter.Limits{} }

func (l *tokenPool) Quota() limiter.Quota {
	return limiter.Quota{WindowRemaining: 1000, BurstRemaining: l.remainingTokens, ConcurrencyRemaining: 1000,
		BucketRefillDuration: 10 * time.Second}
}
func (l *tokenPool) accountQuota(*Principal) (limiter.Quota, bool) { return l.Quota(), true }

// tokenPoolLimiter adapts a tokenPool to the Limiter interface. The adapter is needed because
// Limiter.Quota and Permit.Quota have different signatures.
type tokenPoolLimiter struct{ *tokenPool }

func (l tokenPoolLimiter) Quota(principal *Principal) (limiter.Quota, bool) {
	return l.accountQuota(principal)
}
