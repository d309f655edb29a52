package httpapi

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/httpapi/problem"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// storageQuotaExemptOperations lists the write operations that need no storage quota, because they
// store no new data.
var storageQuotaExemptOperations = []string{
	"POST /v1/messages/cancel", "POST /v1/messages/{id}/cancel", "DELETE /v1/suppressions/{address}",
	"DELETE /v1/endpoints/{id}", "POST /v1/endpoints/{id}/enable", "POST /v1/endpoints/{id}/disable",
	"POST /v1/endpoints/{id}/retry", "DELETE /v1/providers/{name}",
	"POST /v1/portal", // portal links are signed, not stored
}

// If an account has exhausted its storage quota, none of the operations in openapi.yaml may store
// data for it. A new write operation must either charge the quota or be added to
// storageQuotaExemptOperations.
func TestEveryWriteRequiresStorageQuota(t *testing.T) {
	t.Parallel()
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		bodies := map[string][2]string{ // the content type and body for each operation that needs a body
			"POST /v1/messages":              {mediaTypeJSON, validMessage},
			"POST /v1/messages/batch":        {mediaTypeNDJSON, validMessage + "\n"},
			"POST /v1/endpoints":             {mediaTypeJSON, `{"url":"https://a.example"}`},
			"PATCH /v1/endpoints/{id}":       {mediaTypeJSON, `{"headers":{"X-A":"b"}}`},
			"POST /v1/endpoints/{id}/resend": {mediaTypeJSON, `{"since":"2026-01-01T00:00:00Z","status":"all"}`},
			"PUT /v1/providers/{name}":       {mediaTypeJSON, `{"token":"t"}`},
			"PUT /v1/suppressions":           {mediaTypeCSV, "ann@example.org\n"},
			"PUT /v1/suppressions/{address}": {mediaTypeJSON, `{}`},
		}
		for path, item := range openAPIDoc(t).Paths.Map() {
			for method := range item.Operations() {
				operation := method + " " + path
				if !strings.HasPrefix(path, "/v1/") || method == http.MethodGet ||
					slices.Contains(storageQuotaExemptOperations, operation) {
					continue
				}
				for _, exhausted := range []bool{true, false} {
					sentRecord := &message.Record{
						ID: message.ID{1}, Message: message.Message{Channel: message.ChannelArchive, Body: "hello"},
					}
					lifecycle, endpoints, quota := &fakeMessageOperations{resendableRecord: sentRecord},
						newFakeEndpoints(t), &storagePermit{remainingUnits: 1000}
					if exhausted {
						quota.remainingUnits = 0
					}
					f := newFixture(t, func(c *Config) {
						c.Messages.(*fakeMessageService).fakeMessageOperations, c.Endpoints, c.Limiter = lifecycle,
							endpoints, fakeStorageQuotaLimiter{quota}
						c.Keys = fixedPlanKeyService{
							plan: Plan{RequestsPerMinute: 1000, Burst: 1000, MaxConcurrent: 1000},
						}
					})
					lifecycle.fixture = f
					if strings.HasSuffix(path, "/test") { // let the test event end at once
						f.messages.storedState = &message.State{Status: message.Canceled}
					}
					delivery := &message.Message{
						Account: testAccount, Channel: message.ChannelWebhook, To: "ep_one", Body: "sent before",
					}
					f.wal.AppendBatch(t.Context(), []*message.Message{delivery}, make([]message.Receipt, 1))
					id := "ep_one"
					if strings.HasPrefix(path, "/v1/messages") {
						id = message.NewID(1, 2, 3, message.High, 4).String()
					}
					target := strings.NewReplacer("{address}", "ann@example.org", "{id}", id).Replace(path)
					code, response := sendOverNetwork(t, f, method, target, bodies[operation][0], bodies[operation][1])
					isQuotaRejection := strings.Contains(response, `"violated-policies":["bytes"]`) &&
						strings.Contains(response, "retry_after_seconds")
					if isQuotaRejection != exhausted || !exhausted && code >= 300 {
						t.Errorf("%s, quota exhausted %v: got %d %s", operation, exhausted, code, response)
					}
					endpointsChanged := endpoints.ByID.Len() != 2 || endpoints.ByID.Get("ep_one").Version != 1
					if exhausted && (endpointsChanged || len(f.wal.allRecords())+len(lifecycle.suppressions) > 1) {
						t.Errorf("%s was rejected but stored data", operation)
					}
					if quota.reservedUnits != 0 || !exhausted && quota.remainingUnits == 1000 {
						t.Errorf("%s, quota exhausted %v: got %d units left and %d unsettled",
							operation, exhausted, quota.remainingUnits, quota.reservedUnits)
					}
				}
			}
		}
	})
}

// The storage quota is refunded if a request stored nothing.
func TestRejectedWriteRefundsStorageQuota(t *testing.T) {
	t.Parallel()
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		quota := &storagePermit{remainingUnits: 1000}
		f := newFixture(t, func(c *Config) {
			c.Limiter, c.Messages.(*fakeMessageService).fakeMessageOperations = fakeStorageQuotaLimiter{quota},
				&fakeMessageOperations{err: message.ErrSuppressionListFull}
			c.Keys = fixedPlanKeyService{plan: Plan{RequestsPerMinute: 1000, Burst: 1000, MaxConcurrent: 1000}}
		})
		f.wal.appendErr = func(*message.Message) error { return message.ErrWALFull }
		checkProblem(t, f.do(http.MethodPost, "/v1/messages", validMessage), string(problem.StorageFull))
		checkProblem(t, f.do(http.MethodPut, "/v1/suppressions/a@b.org", ""), string(problem.Invalid))
		if quota.remainingUnits != 1000 || quota.reservedUnits != 0 {
			t.Errorf("got %d units left and %d unsettled", quota.remainingUnits, quota.reservedUnits)
		}
	})
}

// The rejection for an exhausted storage quota conforms to openapi.yaml.
func TestStorageQuotaResponseMatchesOpenAPI(t *testing.T) {
	t.Parallel()
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) {
			c.Limiter, c.Keys = fakeStorageQuotaLimiter{&storagePermit{}},
				fixedPlanKeyService{plan: Plan{RequestsPerMinute: 1, Burst: 1, MaxConcurrent: 1}}
		})
		r, rec := newRequest(http.MethodPost, "/v1/messages", validMessage), httptest.NewRecorder()
		f.roundTrip(rec, r)
		checkProblem(t, rec, string(problem.RateLimited))
		checkMatchesOpenAPI(t, openAPIDoc(t), f.API, r, validMessage, rec)
		if rec.Header().Get("Retry-After") != "3600" {
			t.Errorf("got %v", rec.Header())
		}
	})
}

// A batch accepts as many lines as fit in the remaining storage quota and rejects the rest.
func TestBatchAcceptsLinesUpToStorageQuota(t *testing.T) {
	t.Parallel()
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		// Each line needs three units, because the account's callback is charged with the message.
		permit := &storagePermit{remainingUnits: 9}
		f := newFixture(t, func(c *Config) {
			c.Limiter = fakeStorageQuotaLimiter{permit}
			c.Keys = fixedPlanKeyService{plan: Plan{RequestsPerMinute: 1000, Burst: 1000, MaxConcurrent: 1000}}
		})
		_, response := sendOverNetwork(t, f, http.MethodPost, "/v1/messages/batch", mediaTypeNDJSON,
			strings.Repeat(validMessage+"\n", 5))
		if n := len(f.wal.allRecords()); n != 3 || strings.Count(response, `"accepted"`) != 3 ||
			strings.Count(response, `["bytes"]`) != 2 {
			t.Errorf("got %d messages in the WAL and the response %s; want 3 accepted and 2 rejected", n, response)
		}
		if permit.remainingUnits != 0 || permit.reservedUnits != 0 {
			t.Errorf("got %d units left and %d unsettled", permit.remainingUnits, permit.reservedUnits)
		}
	})
}

// sendOverNetwork sends a request with an http.Client over the network, which batch requests need.
func sendOverNetwork(t *testing.T, f *fixture, method, target, contentType, body string) (code int, response string) {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), method, "http://"+f.serve(t)+target, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	r.Header.Set("Authorization", "Bearer "+validAPIKey)
	r.Header.Set("Content-Type", contentType)
	r.Close = true
	resp, err := newHTTPClient(t).Do(r)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, string(text)
}

// storagePermit is a fake Permit with a fixed storage quota and unlimited tokens.
type storagePermit struct{ remainingUnits, reservedUnits int64 }

func (p *storagePermit) AcquireTokens(
	_ context.Context, n int64, _ limiter.HeadroomSet,
) (got int64, decision limiter.Decision) {
	return n, decision
}
func (p *storagePermit) ChargeOrRefundTokens(int64) {}
func (p *storagePermit) Release()                   {}

func (p *storagePermit) Limits() limiter.Limits { return limiter.Limits{} }

func (p *storagePermit) Quota() limiter.Quota {
	return limiter.Quota{WindowRemaining: 1000, BurstRemaining: 1000, ConcurrencyRemaining: 1000, Window: time.Minute,
		BucketRefillDuration: time.Minute}
}

func (p *storagePermit) AcquireStorage(_ context.Context, n int64, _ limiter.HeadroomSet) (decision limiter.Decision) {
	if n > p.remainingUnits {
		return limiter.Decision{Reason: limiter.ReasonStorageQuota, RetryAfter: time.Hour}
	}
	p.remainingUnits, p.reservedUnits = p.remainingUnits-n, p.reservedUnits+n
	return decision
}

func (p *storagePermit) ChargeOrRefundStorage(n int64) {
	p.remainingUnits, p.reservedUnits = p.remainingUnits+p.reservedUnits-n, 0
}

// fakeStorageQuotaLimiter is a Limiter that admits every request with the same storagePermit.
type fakeStorageQuotaLimiter struct{ *storagePermit }

func (p fakeStorageQuotaLimiter) Admit(context.Context, *Principal) (Permit, limiter.Decision) {
	return p.storagePermit, limiter.Decision{}
}
func (p fakeStorageQuotaLimiter) Quota(*Principal) (limiter.Quota, bool) {
	return p.storagePermit.Quota(), true
}

// headroomPermit has one token left below the headroom of the monthly quota, and cannot obtain
// storage quota.
type headroomPermit struct{ *storagePermit }

type headroomLimiter struct{ fakeStorageQuotaLimiter }

func (l headroomLimiter) Admit(context.Context, *Principal) (Permit, limiter.Decision) {
	return headroomPermit{l.storagePermit}, limiter.Decision{}
}

func (headroomPermit) Limits() limiter.Limits { return limiter.Limits{QuotaLimits: [3]int64{100}} }

func (headroomPermit) AcquireTokens(_ context.Context, n int64, leave limiter.HeadroomSet) (int64, limiter.Decision) {
	if n > 1 && leave != 0 {
		return 1, limiter.Decision{Reason: limiter.ReasonMonthlyQuota, RetryAfter: time.Hour, LeavesHeadroom: true}
	}
	return n, limiter.Decision{}
}

func (headroomPermit) AcquireStorage(context.Context, int64, limiter.HeadroomSet) limiter.Decision {
	return limiter.Decision{Reason: limiter.ReasonUnavailable, RetryAfter: time.Second}
}

func TestUrgentLineOfBatchNeverGetsRejectionOfLowLine(t *testing.T) {
	t.Parallel()
	f := newFixture(t, func(c *Config) {
		c.Limiter = headroomLimiter{fakeStorageQuotaLimiter{&storagePermit{}}}
		c.Keys = fixedPlanKeyService{plan: Plan{RequestsPerMinute: 1000, Burst: 1000, MaxConcurrent: 1000}}
	})
	line := func(priority string) string {
		return `{"channel":"archive","body":"hello","priority":"` + priority + "\"}\n"
	}
	_, response := sendOverNetwork(t, f, http.MethodPost, "/v1/messages/batch", mediaTypeNDJSON,
		line("low")+line("critical"))
	if strings.Count(response, `"code":"`+string(problem.Unavailable)+`"`) != 2 {
		t.Errorf("got %s, want both lines rejected as unavailable", response)
	}
}
