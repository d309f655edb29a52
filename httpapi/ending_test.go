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

// begin serves the world until the test ends, which may stop the server itself.
// The second result connects a client that the server knows of.
func (w *world) begin(t *testing.T) (*wire.Server, func() net.Conn) {
	t.Helper()
	addr, server := w.serve(t), w.Server()
	return server, func() net.Conn {
		t.Helper()
		before := server.OpenConns()
		conn := dial(t, addr)
		eventually(t, "the connection is accepted", func() bool { return server.OpenConns() > before })
		return conn
	}
}

// TestShutdownAnswersWhoIsSlow: a request of which a part has come when the server
// stops is answered all the same. Package wire tests the move to net/http during a stop.
func TestShutdownAnswersWhoIsSlow(t *testing.T) { onNetHTTP(t, testShutdownAnswersWhoIsSlow) }

func testShutdownAnswersWhoIsSlow(t *testing.T) {
	timeout, start := expiringTimeout(t), time.Now()
	w := newWorld(t, func(c *Config) { c.ReadTimeout, c.Limiter = timeout, &places{limit: 1} })
	conn := w.dialAndSend(t, strings.TrimSuffix(post(hello), "}"))
	eventually(t, "the request is admitted", func() bool { _, entered, _ := w.places().count(); return entered == 1 })
	stopped := make(chan error, 1)
	go func() { stopped <- w.Server().Shutdown(t.Context()) }()
	if answer, err := io.ReadAll(conn); err != nil || !strings.HasPrefix(string(answer), "HTTP/1.1 408") {
		t.Errorf("got %q, %v; want 408", answer, err)
	}
	checkElapsed(t, start, timeout)
	conn.Close()
	if err := <-stopped; err != nil {
		t.Error(err)
	}
}

// TestStopWithoutWhoDoesNotRead: a client that does not take its answer holds up a stop
// for no longer than that may last, and Close not at all.
func TestStopWithoutWhoDoesNotRead(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		const size = 7 << 20 // more than the kernel takes for a client
		w := newWorld(t, func(c *Config) { c.MaxBodyBytes = 8 << 20 })
		server, connect := w.begin(t)
		id := message.NewID(1, 1, 7, message.Normal, 1)
		w.log.records = append(w.log.records, message.Record{ID: id, Message: message.Message{Account: testAccount, ClientRef: strings.Repeat("x", size)}})
		conn := connect()
		if tcp, ok := conn.(*net.TCPConn); ok {
			if err := tcp.SetReadBuffer(4 << 10); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := io.WriteString(conn, "GET /v1/messages/"+id.String()+" HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer "+goodKey+"\r\n\r\n"); err != nil {
			t.Fatal(err)
		}
		if _, err := io.ReadFull(conn, make([]byte, 100)); err != nil {
			t.Fatal(err)
		}
		start := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if err := server.Shutdown(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Shutdown returned %v while an answer was on its way", err)
		}
		if err := server.Close(); err != nil {
			t.Error(err)
		}
		checkElapsed(t, start, 100*time.Millisecond)
	})
}

// TestCloseCallsHandlersOff: who waits for a database that does not answer does not
// hold up Close.
func TestCloseCallsHandlersOff(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t)
		asked := make(chan struct{})
		w.messages.get = func(ctx context.Context) error {
			close(asked)
			select {
			case <-ctx.Done():
			case <-time.After(time.Minute):
				t.Error("Close waits for the handler")
			}
			return ctx.Err()
		}
		server, connect := w.begin(t)
		conn := connect()
		if _, err := io.WriteString(conn, "GET /v1/messages/019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer "+goodKey+"\r\n\r\n"); err != nil {
			t.Fatal(err)
		}
		<-asked
		if err := server.Close(); err != nil {
			t.Error(err)
		}
	})
}

// TestPanicInTheLog: one message that the log chokes on costs no other one, and not the
// process.
func TestPanicInTheLog(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t)
		w.log.inline = true
		w.log.before = func(ms []*message.Message) {
			if ms[0].ClientRef == "bad" {
				panic("on purpose")
			}
		}
		addr := w.serve(t)
		for ref, want := range map[string]string{"bad": "HTTP/1.1 503", "good": "HTTP/1.1 202"} {
			heard := speak(t, addr, []string{post(`{"channel":"archive","body":"x","client_ref":"` + ref + `"}`)}, 1)
			if len(heard.answers) != 1 || !strings.HasPrefix(heard.answers[0], want) {
				t.Errorf("%s: got %q, want %s", ref, heard.answers, want)
			}
		}
	})
}

// brittleHandler panics at the first request that is logged.
type brittleHandler struct {
	slog.Handler
	once *sync.Once
}

func (h brittleHandler) Handle(ctx context.Context, r slog.Record) error {
	if r.Message == "request" {
		h.once.Do(func() { panic("on purpose") })
	}
	return h.Handler.Handle(ctx, r)
}

// TestPanicInAnAnswer: a fault that is met when the message is in the log already costs its
// connection, and not the process.
func TestPanicInAnAnswer(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) {
			c.Logger, c.AccessLogSampleRate = slog.New(brittleHandler{c.Logger.Handler(), new(sync.Once)}), 1
		})
		addr := w.serve(t)
		for i, answers := range []int{0, 1} {
			if heard := speak(t, addr, []string{post(hello)}, 1); len(heard.answers) != answers {
				t.Errorf("request %d: got %q, want %d answers", i, heard.answers, answers)
			}
		}
		if held := w.intake.bodies.InUse(); held != 0 {
			t.Errorf("%d bytes are held when all is over", held)
		}
	})
}

// TestEveryWayOut: however a submission ends, its account gets back its place, the memory and the tokens that do not
// count. Otherwise it could send less and less.
func TestEveryWayOut(t *testing.T) {
	t.Parallel()
	onBothPaths(t, func(t *testing.T) {
		const sent = `{"channel":"archive","body":"x","priority":"low"}`
		failing := func(err error) func(*Config, *memoryLog) {
			return func(_ *Config, l *memoryLog) { l.fail = func(*message.Message) error { return err } }
		}
		for name, way := range map[string]struct {
			body   string
			ill    func(*Config, *memoryLog)
			tokens int64 // at first
			used   int64
			status int
		}{
			"accepted":           {body: sent, tokens: 5, used: 1, status: 202},
			"not JSON":           {body: sent[:9], tokens: 5, status: 400},
			"not valid":          {body: `{"channel":"archive"}`, tokens: 5, status: 422},
			"no tokens":          {body: sent, status: 429},
			"log full":           {body: sent, ill: failing(message.ErrWALFull), tokens: 5, status: 503},
			"perhaps in the log": {body: sent, ill: failing(io.ErrUnexpectedEOF), tokens: 5, used: 1, status: 503},
			"panic in the log": {body: sent, ill: func(_ *Config, l *memoryLog) {
				l.inline, l.before = true, func([]*message.Message) { panic("on purpose") }
			}, tokens: 5, used: 1, status: 503},
			"panic while decoding":   {body: sent, ill: func(c *Config, _ *memoryLog) { c.HasProvider = func(*message.Message) bool { panic("on purpose") } }, tokens: 5, status: 503},
			"pressure while reading": {body: sent, ill: func(c *Config, _ *memoryLog) { c.Pressure = func() Pressure { return PressureHigh } }, tokens: 5, status: 503},
		} {
			l := &tokens{left: way.tokens}
			w := newWorld(t, func(c *Config) {
				c.Limiter, c.Keys = limiterOf{l}, onPlan{plan: Plan{RequestsPerMinute: 1000, Burst: 5, Concurrent: 1000}}
				if way.ill != nil {
					way.ill(c, c.WAL.(*memoryLog))
				}
			})
			if !onVirtualTime(t) { // Prefer: wait must not take a real second
				w.messages.wait = func(context.Context, message.ID) (message.State, error) {
					return message.State{}, context.DeadlineExceeded
				}
			}
			addr := w.serve(t)
			for path, submit := range map[string]func() int{
				"single":  func() int { return w.do("POST", "/v1/messages", way.body).Code },
				"waiting": func() int { return w.do("POST", "/v1/messages", way.body, "Prefer", "wait=1").Code },
				"batch": func() int {
					_, _ = io.Copy(io.Discard, batchRequest(t, addr, strings.NewReader(way.body+"\n")).Body)
					return way.status
				},
			} {
				l.left = way.tokens
				if status := submit(); status != way.status {
					t.Errorf("%s, %s: got %d, want %d", name, path, status, way.status)
				}
				eventually(t, name+", "+path+": all is given back", func() bool { return l.inFlight == 0 && w.intake.bodies.InUse() == 0 })
				if used := way.tokens - l.left; used != way.used {
					t.Errorf("%s, %s: %d tokens are used up, want %d", name, path, used, way.used)
				}
			}
		}
	})
}
