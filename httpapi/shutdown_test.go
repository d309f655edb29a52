package httpapi

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/httpapi/wire"
	"forebay/wal/message"
)

// startServer serves the API until the test stops the server or the test ends. The returned
// function opens a connection and waits until the server has accepted that connection.
func (f *fixture) startServer(t *testing.T) (*wire.Server, func() net.Conn) {
	t.Helper()
	addr, server := f.serve(t), f.Server()
	return server, func() net.Conn {
		t.Helper()
		connsBefore := server.OpenConns()
		conn := dial(t, addr)
		eventually(t, "the connection is accepted", func() bool { return server.OpenConns() > connsBefore })
		return conn
	}
}

// A request that has only partly arrived when shutdown begins still gets a response. This test runs
// only on net/http. Package wire tests how its event loop passes such a request to net/http during
// shutdown.
func TestPartlyReceivedRequestGetsResponseDuringShutdown(t *testing.T) {
	runOnNetHTTP(t, testPartlyReceivedRequestGetsResponseDuringShutdown)
}

func testPartlyReceivedRequestGetsResponseDuringShutdown(t *testing.T) {
	timeout, start := timeoutExpectedToExpire(t), time.Now()
	f := newFixture(t, func(c *Config) { c.ReadTimeout, c.Limiter = timeout, &concurrencyLimiter{limit: 1} })
	conn := f.dialAndSend(t, strings.TrimSuffix(rawPost(validMessage), "}"))
	eventually(t, "the request is admitted", func() bool {
		_, admittedCount, _ := f.concurrencyLimiter().usageCounts()
		return admittedCount == 1
	})
	shutdownErr := make(chan error, 1)
	go func() { shutdownErr <- f.Server().Shutdown(t.Context()) }()
	if response, err := io.ReadAll(conn); err != nil || !strings.HasPrefix(string(response), "HTTP/1.1 408") {
		t.Errorf("got %q, %v; want 408", response, err)
	}
	checkElapsed(t, start, timeout)
	conn.Close()
	if err := <-shutdownErr; err != nil {
		t.Error(err)
	}
}

// If a client does not read its response, Shutdown must still return by the context's deadline.
// Close must not wait for that client at all.
func TestClientThatDoesNotReadCannotBlockShutdown(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		const size = 7 << 20 // more than the kernel's socket buffers hold
		f := newFixture(t, func(c *Config) { c.MaxBodyBytes = 8 << 20 })
		server, connect := f.startServer(t)
		id := message.NewID(1, 1, 7, message.Normal, 1)
		f.wal.records = append(f.wal.records, message.Record{
			ID: id, Message: message.Message{Account: testAccount, ClientRef: strings.Repeat("x", size)},
		})
		conn := connect()
		if tcpConn, ok := withoutTLS(conn).(*net.TCPConn); ok {
			if err := tcpConn.SetReadBuffer(4 << 10); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := io.WriteString(conn, "GET /v1/messages/"+id.String()+
			" HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer "+validAPIKey+"\r\n\r\n"); err != nil {
			t.Fatal(err)
		}
		if _, err := io.ReadFull(conn, make([]byte, 100)); err != nil {
			t.Fatal(err)
		}
		start := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if err := server.Shutdown(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Shutdown returned %v while a response was being written, want context.DeadlineExceeded", err)
		}
		if err := server.Close(); err != nil {
			t.Error(err)
		}
		checkElapsed(t, start, 100*time.Millisecond)
	})
}

// If handlers are blocked on an unresponsive database, Close cancels them and does not wait for the
// database.
func TestCloseCancelsHandlers(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		getCalled := make(chan struct{})
		f.messages.beforeGet = func(ctx context.Context) error {
			close(getCalled)
			select {
			case <-ctx.Done():
			case <-time.After(time.Minute):
				t.Error("Close did not cancel the handler")
			}
			return ctx.Err()
		}
		server, connect := f.startServer(t)
		conn := connect()
		if _, err := io.WriteString(conn,
			"GET /v1/messages/019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer "+
				validAPIKey+"\r\n\r\n"); err != nil {
			t.Fatal(err)
		}
		<-getCalled
		if err := server.Close(); err != nil {
			t.Error(err)
		}
	})
}

// If the WAL panics while appending a message, the process must keep running and other messages
// must be unaffected.
func TestWALPanicAffectsOnlyOneMessage(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		f.wal.submitsSynchronously = true
		f.wal.beforeAppend = func(messages []*message.Message) {
			if messages[0].ClientRef == "bad" {
				panic("on purpose")
			}
		}
		addr := f.serve(t)
		for ref, want := range map[string]string{"bad": "HTTP/1.1 503", "good": "HTTP/1.1 202"} {
			got := exchangeRaw(t, addr,
				[]string{rawPost(`{"channel":"archive","body":"x","client_ref":"` + ref + `"}`)}, 1)
			if len(got.responses) != 1 || !strings.HasPrefix(got.responses[0], want) {
				t.Errorf("%s: got %q, want %s", ref, got.responses, want)
			}
		}
	})
}

// panickingLogHandler is a slog.Handler that panics on the first access log record.
type panickingLogHandler struct {
	slog.Handler
	once *sync.Once
}

func (h panickingLogHandler) Handle(ctx context.Context, r slog.Record) error {
	if r.Message == "request" {
		h.once.Do(func() { panic("on purpose") })
	}
	return h.Handler.Handle(ctx, r)
}

// A panic after the message is in the WAL aborts that connection but does not crash the process.
func TestPanicAfterAppendAbortsConnectionButNotProcess(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) {
			c.Logger, c.AccessLogSampleRate = slog.New(panickingLogHandler{c.Logger.Handler(), new(sync.Once)}), 1
		})
		addr := f.serve(t)
		for i, wantResponses := range []int{0, 1} {
			if got := exchangeRaw(t, addr, []string{rawPost(validMessage)}, 1); len(got.responses) != wantResponses {
				t.Errorf("request %d: got %q, want %d responses", i, got.responses, wantResponses)
			}
		}
		if reservedBytes := f.intake.bodyBudget.BytesInUse(); reservedBytes != 0 {
			t.Errorf("%d bytes are still reserved, want 0", reservedBytes)
		}
	})
}

// No matter how a submission ends, it must release three resources: its concurrency slot, its
// memory, and any rate limit tokens that it reserved but did not spend. A leak would gradually
// reduce how much the account can send.
func TestSubmissionAlwaysReleasesResources(t *testing.T) {
	t.Parallel()
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		const lowPriority = `{"channel":"archive","body":"x","priority":"low"}`
		failWith := func(err error) func(*Config, *fakeWAL) {
			return func(_ *Config, l *fakeWAL) { l.appendErr = func(*message.Message) error { return err } }
		}
		for name, test := range map[string]struct {
			body          string
			injectFault   func(*Config, *fakeWAL)
			initialTokens int64 // rate limit tokens available at the start
			usedTokens    int64
			status        int
		}{
			"accepted":  {body: lowPriority, initialTokens: 5, usedTokens: 1, status: 202},
			"not JSON":  {body: lowPriority[:9], initialTokens: 5, status: 400},
			"not valid": {body: `{"channel":"archive"}`, initialTokens: 5, status: 422},
			"no tokens": {body: lowPriority, status: 429},
			"WAL full": {body: lowPriority, injectFault: failWith(message.ErrWALFull), initialTokens: 5,
				status: 503},
			"unknown outcome": {body: lowPriority, injectFault: failWith(io.ErrUnexpectedEOF), initialTokens: 5,
				usedTokens: 1, status: 503},
			"panic in the WAL": {body: lowPriority, injectFault: func(_ *Config, l *fakeWAL) {
				l.submitsSynchronously, l.beforeAppend = true, func([]*message.Message) { panic("on purpose") }
			}, initialTokens: 5, usedTokens: 1, status: 503},
			"panic while decoding": {body: lowPriority, injectFault: func(c *Config, _ *fakeWAL) {
				c.Router = fakeRouter{panics: true}
			}, initialTokens: 5, status: 503},
			"pressure while reading": {body: lowPriority, injectFault: func(c *Config, _ *fakeWAL) {
				c.Health = fakeHealth{pressure: func() PressureLevel { return PressureHigh }}
			}, initialTokens: 5, status: 503},
		} {
			l := &tokenPool{remainingTokens: test.initialTokens}
			f := newFixture(t, func(c *Config) {
				c.Limiter, c.Keys = tokenPoolLimiter{l},
					fixedPlanKeyService{plan: Plan{RequestsPerMinute: 1000, Burst: 5, MaxConcurrent: 1000}}
				if test.injectFault != nil {
					test.injectFault(c, c.WAL.(*fakeWAL))
				}
			})
			// A request with "Prefer: wait" waits for its message to be stored. When the test runs
			// in real time, make that wait time out immediately, to keep the test fast.
			if !usesVirtualTime(t) {
				f.messages.waitUntilStored = func(context.Context, message.ID) (message.State, error) {
					return message.State{}, context.DeadlineExceeded
				}
			}
			addr := f.serve(t)
			for mode, submit := range map[string]func() int{
				"single":  func() int { return f.do("POST", "/v1/messages", test.body).Code },
				"waiting": func() int { return f.do("POST", "/v1/messages", test.body, "Prefer", "wait=1").Code },
				"batch": func() int {
					_, _ = io.Copy(io.Discard, sendBatch(t, addr, strings.NewReader(test.body+"\n")).Body)
					return test.status
				},
			} {
				l.remainingTokens = test.initialTokens
				if status := submit(); status != test.status {
					t.Errorf("%s, %s: got %d, want %d", name, mode, status, test.status)
				}
				eventually(t, name+", "+mode+": all resources are released", func() bool {
					return l.inFlight == 0 && f.intake.bodyBudget.BytesInUse() == 0
				})
				if usedTokens := test.initialTokens - l.remainingTokens; usedTokens != test.usedTokens {
					t.Errorf("%s, %s: got %d tokens charged, want %d", name, mode, usedTokens, test.usedTokens)
				}
			}
		}
	})
}
