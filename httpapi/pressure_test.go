package httpapi

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/httpapi/body"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// TestAdmission is the ladder as clients meet it: what each level takes, what it
// answers, and which header goes with it.
func TestAdmission(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		var level atomic.Uint32
		w := newWorld(t, func(c *Config) { c.Pressure = func() Pressure { return Pressure(level.Load()) } })
		address := w.serve(t)
		body := func(p message.Priority) string {
			return `{"channel":"archive","body":"b","priority":"` + p.String() + `"}`
		}
		for _, c := range []struct {
			level    Pressure
			header   string
			accepted string // priorities, first letters
			listed   bool
			code     problem.Code
		}{
			{PressureNormal, "", "chnl", true, ""},
			{PressureElevated, "elevated", "chnl", true, ""},
			{PressureHigh, "high", "chn", false, problem.Overloaded},
			{PressureCritical, "critical", "c", false, problem.Overloaded},
			{PressureFull, "critical", "", false, problem.Overloaded},
			{PressureStorage, "critical", "", false, problem.StorageFull},
		} {
			level.Store(uint32(c.level))
			var batch, want strings.Builder
			for p := message.Critical; p <= message.Low; p++ {
				rec := w.do(http.MethodPost, "/v1/messages", body(p))
				if got := rec.Header().Get("Forebay-Pressure"); got != c.header {
					t.Errorf("level %d: header %q, want %q", c.level, got, c.header)
				}
				status := http.StatusServiceUnavailable
				if strings.Contains(c.accepted, p.String()[:1]) {
					status = http.StatusAccepted
				} else {
					checkProblem(t, rec, string(c.code))
					if rec.Header().Get("Retry-After") == "" {
						t.Errorf("level %d, %s: no Retry-After", c.level, p)
					}
				}
				if rec.Code != status {
					t.Errorf("level %d, %s: got %d, want %d", c.level, p, rec.Code, status)
				}
				batch.WriteString(body(p) + "\n")
				if status == http.StatusAccepted {
					want.WriteByte('a')
				} else {
					want.WriteByte('o')
				}
			}
			if rec := w.do(http.MethodGet, "/v1/messages", ""); (rec.Code == http.StatusOK) != c.listed {
				t.Errorf("level %d: a list is answered %d, listed %v", c.level, rec.Code, c.listed)
			}
			if c.level >= PressureFull {
				continue // no stream is opened
			}
			resp := batchRequest(t, address, strings.NewReader(batch.String()))
			var got strings.Builder
			for _, line := range batchLines(t, resp.Body) {
				if line.Error == nil {
					got.WriteByte('a')
				} else {
					got.WriteByte('o')
				}
			}
			if got.String() != want.String() {
				t.Errorf("level %d: the batch got %s, want %s", c.level, &got, &want)
			}
		}
	})
}

// unread is a body that fails the test when it is read.
type unread struct{ t *testing.T }

func (u unread) Read([]byte) (int, error) {
	u.t.Error("the body is read")
	return 0, http.ErrBodyReadAfterClose
}

// TestFullReadsNoBody: at a hard limit a request costs no memory for its body.
func TestFullReadsNoBody(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Pressure = func() Pressure { return PressureFull } })
	r := request(http.MethodPost, "/v1/messages", "")
	r.Body = io.NopCloser(unread{t})
	rec := httptest.NewRecorder()
	w.Handler().ServeHTTP(rec, r)
	if rec.Code != http.StatusServiceUnavailable || rec.Header().Get("Connection") != "close" {
		t.Errorf("got %d %v, want 503 and close", rec.Code, rec.Header())
	}
}

// TestSmallBodiesFindRoom: whatever large bodies hold, the account's own or those of others, there is
// room for a small one; and what others hold is never all.
func TestSmallBodiesFindRoom(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		const budget = 2 << 20
		w := newWorld(t, func(c *Config) { c.MaxBodyBytes, c.MaxBufferedBytes = 256<<10, budget })
		for _, holder := range []string{testAccount + "\x00", "greedy", "greedy\x00"} {
			held := body.Reservation{Bytes: 1 << 10, Owner: holder}
			ended, end := context.WithCancel(t.Context())
			end()
			for w.intake.bodies.Reserve(ended, held) {
				defer w.intake.bodies.Release(held)
			}
			if rec := w.do(http.MethodPost, "/v1/messages", hello); rec.Code != 202 {
				t.Errorf("beside %s: got %d, want 202", holder, rec.Code)
			}
		}
		if n := w.intake.bodies.InUse(); n < budget*7/8-8<<10 {
			t.Errorf("only %d bytes are held", n)
		}
	})
}

// TestFeedGivesWay: under high pressure feeds end, and none is opened; afterwards who comes
// back is told what was missed.
func TestFeedGivesWay(t *testing.T) {
	onNetHTTP(t, func(t *testing.T) {
		var level atomic.Uint32
		w := newWorld(t, func(c *Config) { c.Pressure = func() Pressure { return Pressure(level.Load()) } })
		start := time.Now()
		address := w.serve(t)
		next, leave := feedOf(t, address, "")
		w.Streams.Publish([]message.Record{changed(testAccount, 1, message.Queued)})
		seen, event, _ := next()
		if event != "message.queued" {
			t.Fatalf("got %s, want message.queued", event)
		}
		level.Store(uint32(PressureHigh))
		if _, event, _ := next(); event != "end" {
			t.Errorf("under high pressure: %s, want the end", event)
		}
		checkElapsed(t, start, keyRecheckInterval)
		w.Streams.Publish([]message.Record{changed(testAccount, 4, message.Delivered)})
		for _, path := range []string{"/v1/stream", "/v1/usage?month=2026-11", "/v1/messages"} {
			rec := w.do(http.MethodGet, path, "")
			checkProblem(t, rec, string(problem.Overloaded))
			if rec.Header().Get("Retry-After") == "" {
				t.Errorf("%s: no Retry-After", path)
			}
		}
		level.Store(uint32(PressureNormal))
		back, leaveBack := feedOf(t, address, seen)
		w.Streams.Publish([]message.Record{changed(testAccount, 5, message.Read)})
		for _, want := range []string{"message.delivered", "message.read"} {
			if _, event, data := back(); event != want {
				t.Errorf("after coming back: %s %s, want %s", event, data, want)
			}
		}
		leave()
		leaveBack()
	})
}
