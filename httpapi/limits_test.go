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

	"forebay/appliance/testenv/sim"
	"forebay/httpapi/problem"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// onPlan are keys whose accounts are on a plan.
type onPlan struct {
	memoryKeys
	plan Plan
}

func (k onPlan) Authenticate(key string, name message.AccountName) (Principal, error) {
	p, err := k.memoryKeys.Authenticate(key, name)
	p.Plan = k.plan
	return p, err
}

// TestRateLimitTellsWhatIsLeft: what was not accepted anew has used up nothing, and
// the answer's own head says so.
func TestRateLimitTellsWhatIsLeft(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		l := &tokens{left: 10}
		w := newWorld(t, func(c *Config) {
			c.Limiter, c.Keys = limiterOf{l}, onPlan{plan: Plan{RequestsPerMinute: 1000, Burst: 10, Concurrent: 1000}}
		})
		const other = `{"channel":"archive","body":"other"}`
		for _, step := range []struct {
			what, key, body string
			status          int
			left            string
		}{
			{"accepted", "k", hello, 202, "9"},
			{"the same again", "k", hello, 202, "9"},
			{"another with its key", "k", other, 422, "9"},
			{"another", "l", other, 202, "8"},
		} {
			rec := w.do("POST", "/v1/messages", step.body, "Idempotency-Key", step.key)
			if want := `"burst";r=` + step.left + `;t=1`; rec.Code != step.status || received(rec).Get("RateLimit") != want {
				t.Errorf("%s: got %d and %s, want %d and %s", step.what, rec.Code, received(rec).Get("RateLimit"), step.status, want)
			}
		}
	})
}

// TestEachRecipientCounts: a mail with copies takes a token for each, in a request as in a batch, and
// what is refused uses up nothing.
func TestEachRecipientCounts(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		l := &tokens{left: 5}
		w := newWorld(t, func(c *Config) {
			c.Limiter, c.Keys = limiterOf{l}, onPlan{plan: Plan{RequestsPerMinute: 1000, Burst: 5, Concurrent: 1000}}
		})
		mail := func(copies int) string {
			return `{"channel":"email","to":"a@b.example","subject":"s","body":"b","cc":["c@b.example"` + strings.Repeat(`,"c@b.example"`, copies-1) + `]}`
		}
		if rec := w.do("POST", "/v1/messages", mail(5)); rec.Code != 422 {
			t.Errorf("more recipients than the plan's burst: got %d %s", rec.Code, rec.Body)
		}
		for _, step := range []struct {
			copies, status int
			left           int64
			wait           string // a second for the first token, and two for each more
		}{{2, 202, 2, ""}, {2, 429, 2, "1"}, {4, 429, 2, "5"}, {1, 202, 0, ""}} {
			if rec := w.do("POST", "/v1/messages", mail(step.copies)); rec.Code != step.status || l.left != int64(step.left) || rec.Header().Get("Retry-After") != step.wait {
				t.Errorf("%d copies: got %d %v %s and %d left, want %+v", step.copies, rec.Code, rec.Header(), rec.Body, l.left, step)
			}
		}
		l.left = 4
		got := batchLines(t, batchRequest(t, w.serve(t), strings.NewReader(mail(2)+"\n"+mail(1)+"\n"+mail(1)+"\n")).Body)
		if len(got) != 3 || got[0].Error != nil || got[1].Error == nil || got[2].Error == nil || l.left != 1 {
			t.Errorf("a batch for 7 recipients: got %+v and %d left", got, l.left)
		}
	})
}

// TestRepeatAtTheLimit: a client that has used up its plan still learns what became of
// a request whose answer it did not see.
func TestRepeatAtTheLimit(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		l := &tokens{left: 3}
		w := newWorld(t, func(c *Config) {
			c.Limiter, c.Keys = limiterOf{l}, onPlan{plan: Plan{RequestsPerMinute: 1000, Burst: 3, Concurrent: 1000}}
		})
		addr := w.serve(t)
		submit := func(key, body string) (status int, replayed string) {
			t.Helper()
			req, err := http.NewRequest("POST", "http://"+addr+"/v1/messages", strings.NewReader(body))
			if err != nil {
				t.Fatal(err)
			}
			req.Header = http.Header{"Authorization": {"Bearer " + goodKey}, "Content-Type": {mediaTypeJSON}}
			if key != "" {
				req.Header.Set("Idempotency-Key", key)
			}
			resp, err := sim.Client(t).Do(req)
			if err != nil {
				t.Fatal(err)
			}
			defer resp.Body.Close()
			return resp.StatusCode, resp.Header.Get("Idempotent-Replayed")
		}
		submit("k", hello)
		batch := hello + "\n" + hello + "\n"
		first := batchLines(t, batchRequest(t, addr, strings.NewReader(batch), "Idempotency-Key", "b").Body)
		for _, step := range []struct {
			key, body string
			status    int
			replayed  string
		}{{"k", hello, 202, "true"}, {"k", `{"channel":"archive","body":"other"}`, 422, ""}, {"new", hello, 429, ""}, {"", hello, 429, ""}} {
			if status, replayed := submit(step.key, step.body); status != step.status || replayed != step.replayed {
				t.Errorf("%+v: got %d, replayed: %q", step, status, replayed)
			}
		}
		again := batchLines(t, batchRequest(t, addr, strings.NewReader(batch+hello), "Idempotency-Key", "b").Body)
		if len(first) != 2 || len(again) != 3 || again[0].ID != first[0].ID || again[1].ID != first[1].ID || !again[1].Replayed ||
			again[2].Error == nil || again[2].Error.Code != string(problem.BurstLimited) {
			t.Errorf("a batch that is sent again: got %+v, at first %+v", again, first)
		}
		if n := len(w.log.all()); n != 3 || l.left != 0 || l.inFlight != 0 {
			t.Errorf("%d messages in the log, %d tokens left and %d requests in flight, want 3, none and none", n, l.left, l.inFlight)
		}
	})
}

// TestNamesGoOutAsDocumented: on the wire names are written as in the documents that
// they come from.
func TestNamesGoOutAsDocumented(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		addr := newWorld(t, func(c *Config) {
			c.Limiter, c.Keys = limiterOf{&tokens{left: 10}}, onPlan{plan: Plan{RequestsPerMinute: 1000, Burst: 10, Concurrent: 1000}}
		}).serve(t)
		for _, test := range []struct {
			request string
			names   []string
		}{
			{post(hello, closing), []string{"RateLimit", "RateLimit-Policy"}},
			{"GET /v1/messages HTTP/1.1\r\nHost: x\r\n" + closing + "\r\n", []string{"WWW-Authenticate"}},
		} {
			conn := dial(t, addr)
			if _, err := io.WriteString(conn, test.request); err != nil {
				t.Fatal(err)
			}
			answer, err := io.ReadAll(conn)
			for _, name := range test.names {
				if err != nil || !strings.Contains(string(answer), "\r\n"+name+": ") {
					t.Errorf("no %s in %q, %v", name, answer, err)
				}
			}
		}
	})
}

// limitedBy refuses everything for one reason.
type limitedBy struct {
	tokens
	reason limiter.Reason
}

func (l *limitedBy) Admit(context.Context, *Principal) (Permit, limiter.Decision) {
	return &l.tokens, limiter.Decision{Reason: l.reason, RetryAfter: 1500 * time.Millisecond}
}

func (l *limitedBy) Quota(*Principal) (limiter.Quota, bool) { return limiter.Quota{}, false }

// TestLimitedIsAsDocumented holds the refusals by limits against the document.
func TestLimitedIsAsDocumented(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		doc := document(t)
		for code, reason := range map[problem.Code]limiter.Reason{problem.RateLimited: limiter.ReasonRate, problem.BurstLimited: limiter.ReasonBurst, problem.TooManyConcurrent: limiter.ReasonConcurrency} {
			policy := strings.Replace(reason.String(), "rate", "minute", 1)
			w := newWorld(t, func(c *Config) {
				c.Limiter, c.Keys = &limitedBy{reason: reason}, onPlan{plan: Plan{RequestsPerMinute: 1, Burst: 1, Concurrent: 1}}
			})
			r := request("POST", "/v1/messages", hello)
			rec := httptest.NewRecorder()
			w.roundTrip(rec, r)
			checkProblem(t, rec, string(code))
			checkExchange(t, doc, w.API, r, hello, rec)
			var p struct {
				Violated []string `json:"violated-policies"`
				Retry    int      `json:"retry_after_seconds"`
			}
			if err := json.Unmarshal(rec.Body.Bytes(), &p); err != nil {
				t.Fatal(err)
			}
			if rec.Code != 429 || len(p.Violated) != 1 || p.Violated[0] != policy || p.Retry != 2 || rec.Header().Get("Retry-After") != "2" {
				t.Errorf("%s: got %d %v %s", code, rec.Code, rec.Header(), rec.Body)
			}
		}
	})
}

// tokens is a limiter that has so many, for all.
type tokens struct{ left, taken, inFlight int64 }

func (l *tokens) Admit(context.Context, *Principal) (Permit, limiter.Decision) {
	l.inFlight++
	return l, limiter.Decision{}
}

func (l *tokens) AcquireTokens(_ context.Context, n int64) (int64, limiter.Decision) {
	got := min(n, l.left)
	l.left, l.taken = l.left-got, got
	if got < n {
		return got, limiter.Decision{Reason: limiter.ReasonBurst, RetryAfter: time.Second}
	}
	return got, limiter.Decision{}
}

func (l *tokens) AcquireStorage(context.Context, int64) (v limiter.Decision) { return v }
func (l *tokens) SettleStorage(int64)                                        {}

func (l *tokens) SettleTokens(counted int64) { l.left, l.taken = l.left+l.taken-counted, 0 }
func (l *tokens) Release()                   { l.inFlight-- }
func (l *tokens) Quota() limiter.Quota {
	return limiter.Quota{Remaining: 1000, BurstRemaining: l.left, ConcurrentRemaining: 1000, RefillTime: 10 * time.Second}
}
func (l *tokens) quotaOf(*Principal) (limiter.Quota, bool) { return l.Quota(), true }

// limiterOf is tokens as a Limiter, whose Quota takes other arguments than a Pass's.
type limiterOf struct{ *tokens }

func (l limiterOf) Quota(who *Principal) (limiter.Quota, bool) { return l.quotaOf(who) }
