package httpapi

import (
	"io"
	"net/http"
	"runtime/debug"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"

	"forebay/raftstate/fairshare"
	"forebay/wal/message"
)

const rejectionBurst = maxRejectedRequestsPerSecond / fairshare.LimitToBurstRatio

// fastPathReadURL is served on the fast path, because it has a well-formed message ID.
const fastPathReadURL = "/v1/messages/019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f"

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

// exhaustRejections uses up the undelayed rejections of unauthenticated clients and of the account
// of validAPIKey for an hour.
func (f *fixture) exhaustRejections() {
	const limit = maxRejectedRequestsPerSecond
	principal, _ := f.cfg.Keys.Authenticate(validAPIKey, message.AccountName{})
	for _, account := range []string{"", principal.Account} {
		f.rejections.requests.TakeTokens(account, 3600*limit, limit, time.Second, true)
	}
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

// The plan limits only the reads that are authorized. Suspending an account must not lift the limit
// on its reads, and a 404 that the plan has counted needs no second limit.
func TestRejectedReadsAreDelayedUnlessThePlanCountsThem(t *testing.T) {
	runOnNetHTTP(t, func(t *testing.T) {
		for key, want := range map[string]struct {
			status  int
			delayed bool
		}{
			suspendedAPIKey:      {403, true},
			endpointsScopeAPIKey: {403, true},
			validAPIKey:          {404, false},
		} {
			f, start := newFixture(t), time.Now()
			for range rejectionBurst + 1 {
				rec := f.do(http.MethodGet, fastPathReadURL, "", "Authorization", "Bearer "+key)
				if rec.Code != want.status {
					t.Fatalf("%s: got %d, want %d", key, rec.Code, want.status)
				}
			}
			if d := time.Since(start); (d > 0) != want.delayed {
				t.Errorf("%s: the reads took %v, want delayed = %v", key, d, want.delayed)
			}
		}
	})
}

// Busy connections cannot be evicted, and they raise the pressure level for all accounts. A client
// must not be able to keep connections busy with requests that are rejected.
func TestDelayedRejectionsLeaveConnectionsForOthers(t *testing.T) {
	const read = "GET " + fastPathReadURL + " HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer " +
		validAPIKey + "\r\n\r\n"
	for name, test := range map[string]struct {
		request          string
		concurrencyLimit int
	}{
		"unauthenticated submission": {strings.Replace(rawPost(""), validAPIKey, "unknown", 1), 1},
		"unauthenticated read":       {strings.Replace(read, validAPIKey, "unknown", 1), 1},
		"invalid submission":         {rawPost("{"), 1},
		"read over the limit":        {read, 0},
	} {
		t.Run(name, func(t *testing.T) {
			runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
				f := newFixture(t, func(c *Config) {
					c.MaxConnections = 2
					c.Limiter = &concurrencyLimiter{limit: test.concurrencyLimit}
				})
				f.exhaustRejections()
				f.rejections.minDelay = time.Hour
				addr := f.serve(t)
				rejected := f.dialKeepAlive(t, addr)
				_, _ = io.WriteString(rejected.Conn, test.request)
				eventually(t, "the request is rejected and its connection is not busy", func() bool {
					return testutil.CollectAndCount(f.responder.metrics.requestDuration) == 1 &&
						f.Server().BusyConnCount() == 0
				})
				advanceClock(t)
				for range 2 {
					if got := f.dialKeepAlive(t, addr).send(t, rawHealthzRequest("")); got != 200 {
						t.Errorf("a new connection got %d, want 200", got)
					}
				}
				if !rejected.waitForClose() {
					t.Error("the connection was not evicted")
				}
			})
		})
	}
}

// stackRecordingKeys reports the stack of each goroutine that authenticates a request.
type stackRecordingKeys struct {
	KeyService
	stacks chan string
}

func (k stackRecordingKeys) Authenticate(key string, name message.AccountName) (Principal, error) {
	k.stacks <- string(debug.Stack())
	return k.KeyService.Authenticate(key, name)
}

// A read may sleep in paceReadBurst. On a worker, it would hold up the requests of other accounts.
func TestReadDoesNotOccupyAnEventLoopWorker(t *testing.T) {
	stacks := make(chan string, 1)
	f := newFixture(t, func(c *Config) { c.Keys = stackRecordingKeys{c.Keys, stacks} })
	f.do(http.MethodGet, fastPathReadURL, "")
	if stack := <-stacks; strings.Contains(stack, "wire/reactor") {
		t.Errorf("the read runs on a worker:\n%s", stack)
	}
}

func TestReplayedSubmissionIsDelayedLikeARejection(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		f.exhaustRejections()
		f.do(http.MethodPost, "/v1/messages", validMessage, "Idempotency-Key", "a")
		start := time.Now()
		rec := f.do(http.MethodPost, "/v1/messages", validMessage, "Idempotency-Key", "a")
		if d := time.Since(start); rec.Code != http.StatusAccepted || d < minRejectionDelay {
			t.Errorf("the replay got %d after %v", rec.Code, d)
		}
	})
}

func TestReplayedBatchLinesAreThrottled(t *testing.T) {
	runOnNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		addr := f.serve(t)
		f.rejections.batchDelay(testAccount, maxRejectedLinesPerSecond)
		for _, isReplay := range []bool{false, true} {
			start := time.Now()
			resp := sendBatch(t, addr, strings.NewReader(validMessage), "Idempotency-Key", "a")
			results := summarizeResults(readBatchResults(t, resp.Body))
			if d := time.Since(start); (d > 0) != isReplay {
				t.Errorf("replay = %v: got %s after %v", isReplay, results, d)
			}
		}
	})
}
