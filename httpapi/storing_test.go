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

	"forebay/appliance/testenv/sim"
	"forebay/httpapi/problem"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// storesNothing are the operations of accounts that need no room: they only end or remove
// something.
var storesNothing = []string{
	"POST /v1/messages/cancel", "POST /v1/messages/{id}/cancel", "DELETE /v1/suppressions/{address}",
	"DELETE /v1/endpoints/{id}", "POST /v1/endpoints/{id}/enable", "POST /v1/endpoints/{id}/disable", "POST /v1/endpoints/{id}/test",
	"POST /v1/portal", // a link is signed, and kept nowhere
}

// TestEveryWriteNeedsRoom: an account that has used up the bytes of its plan can add nothing, by
// any operation in the document. Whoever adds one must count what it stores, or say above that it
// stores nothing.
func TestEveryWriteNeedsRoom(t *testing.T) {
	t.Parallel()
	onBothPaths(t, func(t *testing.T) {
		bodies := map[string][2]string{ // for operations that need a certain one
			"POST /v1/messages":              {mediaTypeJSON, hello},
			"POST /v1/messages/batch":        {mediaTypeNDJSON, hello + "\n"},
			"POST /v1/endpoints":             {mediaTypeJSON, `{"url":"https://a.example"}`},
			"PATCH /v1/endpoints/{id}":       {mediaTypeJSON, `{"headers":{"X-A":"b"}}`},
			"POST /v1/endpoints/{id}/resend": {mediaTypeJSON, `{"since":"2026-01-01T00:00:00Z","status":"all"}`},
			"PUT /v1/suppressions":           {mediaTypeCSV, "ann@example.org\n"},
			"PUT /v1/suppressions/{address}": {mediaTypeJSON, `{}`},
		}
		for path, item := range document(t).Paths.Map() {
			for method := range item.Operations() {
				operation := method + " " + path
				if !strings.HasPrefix(path, "/v1/") || method == http.MethodGet || slices.Contains(storesNothing, operation) {
					continue
				}
				for _, full := range []bool{true, false} {
					sent := &message.Record{ID: message.ID{1}, Message: message.Message{Channel: message.ChannelArchive, Body: "hello"}}
					life, all, room := &memoryLife{again: sent}, newGroup(t), &pass{left: 1000}
					if full {
						room.left = 0
					}
					w := newWorld(t, func(c *Config) {
						c.Messages.(*memoryMessages).memoryLife, c.Endpoints, c.Limiter = life, all, passes{room}
						c.Keys = onPlan{plan: Plan{RequestsPerMinute: 1000, Burst: 1000, Concurrent: 1000}}
					})
					to := &message.Message{Account: testAccount, Channel: message.ChannelWebhook, To: "ep_one", Body: "sent before"}
					w.log.AppendBatch(t.Context(), []*message.Message{to}, make([]message.Receipt, 1))
					id := "ep_one"
					if strings.HasPrefix(path, "/v1/messages") {
						id = message.NewID(1, 2, 3, message.High, 4).String()
					}
					target := strings.NewReplacer("{address}", "ann@example.org", "{id}", id).Replace(path)
					code, answer := ask(t, w, method, target, bodies[operation][0], bodies[operation][1])
					refused := strings.Contains(answer, `"violated-policies":["bytes"]`) && strings.Contains(answer, "retry_after_seconds")
					if refused != full || !full && code >= 300 {
						t.Errorf("%s, full %v: %d %s", operation, full, code, answer)
					}
					changed := len(all.ByID) != 2 || all.ByID["ep_one"].Version != 1
					if full && (changed || len(w.log.all())+len(life.listed) > 1) {
						t.Errorf("%s was refused, and has stored something", operation)
					}
					if room.busy != 0 || !full && room.left == 1000 {
						t.Errorf("%s, full %v: %d units are left, and %d not settled", operation, full, room.left, room.busy)
					}
				}
			}
		}
	})
}

// TestWhatIsRefusedNeedsNoRoom: the units come back if nothing was stored.
func TestWhatIsRefusedNeedsNoRoom(t *testing.T) {
	t.Parallel()
	onBothPaths(t, func(t *testing.T) {
		room := &pass{left: 1000}
		w := newWorld(t, func(c *Config) {
			c.Limiter, c.Messages.(*memoryMessages).memoryLife = passes{room}, &memoryLife{err: message.ErrSuppressionListFull}
			c.Keys = onPlan{plan: Plan{RequestsPerMinute: 1000, Burst: 1000, Concurrent: 1000}}
		})
		w.log.fail = func(*message.Message) error { return message.ErrWALFull }
		checkProblem(t, w.do(http.MethodPost, "/v1/messages", hello), string(problem.StorageFull))
		checkProblem(t, w.do(http.MethodPut, "/v1/suppressions/a@b.org", ""), string(problem.Invalid))
		if room.left != 1000 || room.busy != 0 {
			t.Errorf("%d units are left, and %d not settled", room.left, room.busy)
		}
	})
}

// TestNoRoomIsAsDocumented holds the refusal against the document.
func TestNoRoomIsAsDocumented(t *testing.T) {
	t.Parallel()
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) {
			c.Limiter, c.Keys = passes{&pass{}}, onPlan{plan: Plan{RequestsPerMinute: 1, Burst: 1, Concurrent: 1}}
		})
		r, rec := request(http.MethodPost, "/v1/messages", hello), httptest.NewRecorder()
		w.roundTrip(rec, r)
		checkProblem(t, rec, string(problem.RateLimited))
		checkExchange(t, document(t), w.API, r, hello, rec)
		if rec.Header().Get("Retry-After") != "3600" {
			t.Errorf("got %v", rec.Header())
		}
	})
}

// TestABatchFillsTheRoom: of a batch, as many lines are accepted as fit.
func TestABatchFillsTheRoom(t *testing.T) {
	t.Parallel()
	onBothPaths(t, func(t *testing.T) {
		room := &pass{left: 3}
		w := newWorld(t, func(c *Config) {
			c.Limiter = passes{room}
			c.Keys = onPlan{plan: Plan{RequestsPerMinute: 1000, Burst: 1000, Concurrent: 1000}}
		})
		_, answer := ask(t, w, http.MethodPost, "/v1/messages/batch", mediaTypeNDJSON, strings.Repeat(hello+"\n", 5))
		if n := len(w.log.all()); n != 3 || strings.Count(answer, `"accepted"`) != 3 || strings.Count(answer, `["bytes"]`) != 2 {
			t.Errorf("%d messages are in the log, and the answer is %s", n, answer)
		}
		if room.left != 0 || room.busy != 0 {
			t.Errorf("%d units are left, and %d not settled", room.left, room.busy)
		}
	})
}

// ask sends a request over the network, which batches need.
func ask(t *testing.T, w *world, method, target, kind, body string) (code int, answer string) {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), method, "http://"+w.serve(t)+target, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	r.Header.Set("Authorization", "Bearer "+goodKey)
	r.Header.Set("Content-Type", kind)
	r.Close = true
	got, err := sim.Client(t).Do(r)
	if err != nil {
		t.Fatal(err)
	}
	defer got.Body.Close()
	text, err := io.ReadAll(got.Body)
	if err != nil {
		t.Fatal(err)
	}
	return got.StatusCode, string(text)
}

// pass lets everybody store left units, and send any number of messages.
type pass struct{ left, busy int64 }

func (p *pass) AcquireTokens(_ context.Context, n int64) (got int64, v limiter.Decision) { return n, v }
func (p *pass) SettleTokens(int64)                                                       {}
func (p *pass) Release()                                                                 {}

func (p *pass) Quota() limiter.Quota {
	return limiter.Quota{Remaining: 1000, BurstRemaining: 1000, ConcurrentRemaining: 1000, Window: time.Minute, RefillTime: time.Minute}
}

func (p *pass) AcquireStorage(_ context.Context, n int64) (v limiter.Decision) {
	if n > p.left {
		return limiter.Decision{Reason: limiter.ReasonStorageQuota, RetryAfter: time.Hour}
	}
	p.left, p.busy = p.left-n, p.busy+n
	return v
}

func (p *pass) SettleStorage(n int64) { p.left, p.busy = p.left+p.busy-n, 0 }

type passes struct{ *pass }

func (p passes) Admit(context.Context, *Principal) (Permit, limiter.Decision) {
	return p.pass, limiter.Decision{}
}
func (p passes) Quota(*Principal) (limiter.Quota, bool) { return p.pass.Quota(), true }
