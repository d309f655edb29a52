package httpapi

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/body"
	"forebay/httpapi/problem"
	"forebay/wal/message"

	"pgregory.net/rapid"
)

// connTranscript is what a client received on one connection.
type connTranscript struct {
	responses []string
	closed    bool
}

// exchangeRaw writes each segment separately. It returns the normalized responses that arrive until
// the connection ends or maxResponses have been read.
func exchangeRaw(t *testing.T, addr string, segments []string, maxResponses int) (got connTranscript) {
	conn, err := sim.Dialer(t)(t.Context(), "tcp", addr)
	if err != nil {
		return connTranscript{responses: []string{err.Error()}}
	}
	defer conn.Close()
	conn = clientConn(t, conn)
	go func() {
		for _, s := range segments {
			if _, err := io.WriteString(conn, s); err != nil {
				return // the server closed the connection early
			}
		}
	}()
	_ = conn.SetReadDeadline(time.Now().Add(hangTimeout))
	r := bufio.NewReader(conn)
	for len(got.responses) < maxResponses {
		resp, err := http.ReadResponse(r, nil)
		if err != nil {
			got.closed = true
			return got
		}
		body, err := io.ReadAll(resp.Body)
		if err != nil {
			body = []byte("cut off")
		}
		got.responses = append(got.responses, normalizeResponse(resp, body))
		if got.closed = resp.Close; got.closed {
			return got
		}
	}
	return got
}

// normalizeResponse formats a response for comparison, masking the values that differ between
// requests.
func normalizeResponse(resp *http.Response, body []byte) string {
	for _, name := range []string{"Date", "Content-Length"} {
		if resp.Header.Get(name) == "" {
			return "a response without " + name
		}
		resp.Header.Del(name)
	}
	for _, name := range []string{"Location", "X-Request-Id"} {
		if resp.Header.Get(name) != "" {
			resp.Header.Set(name, "masked")
		}
	}
	var jsonFields map[string]any
	if json.Unmarshal(body, &jsonFields) == nil {
		for _, name := range []string{"id", "accepted_at", "instance"} {
			if _, ok := jsonFields[name]; ok {
				jsonFields[name] = "masked"
			}
		}
		if jsonFields["code"] == string(problem.Malformed) {
			// Ignore "detail". If a request has several errors, the fast path and net/http may
			// report different ones.
			delete(jsonFields, "detail")
		}
	}
	return fmt.Sprint(resp.Proto, " ", resp.Status, " ", resp.Header, " ", jsonFields)
}

// For any input, split into any segments, the event loop sends the same responses as net/http.
func TestFastPathRespondsLikeNetHTTP(t *testing.T) {
	runOnEventLoop(t, testFastPathRespondsLikeNetHTTP)
}

func testFastPathRespondsLikeNetHTTP(t *testing.T) {
	fastPath, netHTTPFixture := newFixture(t), newFixture(t, func(c *Config) { c.NoEventLoop = true })
	fastPath.middleware, netHTTPFixture.middleware = withoutReadDeadlines, withoutReadDeadlines
	outerT := t
	addresses := [2]string{fastPath.serve(t), netHTTPFixture.serve(t)}

	header := rapid.SampledFrom([]string{
		"Connection: keep-alive\r\n", "connection: Keep-Alive\r\n", connectionCloseHeader, "Connection: upgrade\r\n",
		"User-Agent: x\r\n", "User-Agent:\r\n",
		"Accept: */*\r\n", "Accept: text/html\r\n", "accept:application/json;q=0\r\n", "Content-Type: text/plain\r\n",
		"Content-Length: 5\r\n",
		"Content-Length: +5\r\n", "Transfer-Encoding: chunked\r\n", "Expect: 100-continue\r\n", "Expect: nonsense\r\n",
		"Idempotency-Key: \"a\"\r\n",
		"Idempotency-Key: \r\n", "X-Request-Id: mine\r\n", "X-Request-Id: not mine\r\n", "Host: again\r\n",
		" folded: yes\r\n", "no colon\r\n", "b@d: x\r\n",
		"Bad: \x01\r\n", "Fine: \xff\t.\r\n", "LF: only\n", "Prefer: wait=0\r\n", "Prefer: respond-async\r\n",
		"Upgrade: h2c\r\n", "Te: trailers\r\n",
		"Authorization: Bearer fb_bad\r\n", "Content-Type: application/json\r\n", "Idempotency-Key: b\r\n",
		"Expect: 100-continue, beer\r\n", "Content-Encoding: gzip\r\n", "X-Long: " + strings.Repeat("x", 9000) + "\r\n",
		"Traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\r\n",
	})
	line := rapid.OneOf(rapid.Just("POST /v1/messages HTTP/1.1"), rapid.SampledFrom([]string{
		"GET /v1/messages/019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f HTTP/1.1",
		"GET /v1/messages/019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7F HTTP/1.1",
		"GET /v1/messages/------------------------------------ HTTP/1.1", "GET /healthz HTTP/1.1",
		"POST /v1/messages HTTP/1.0", "POST /v1/messages HTTP/1.2",
		"POST /v1/messages? HTTP/1.1", "POST  /v1/messages HTTP/1.1", "post /v1/messages HTTP/1.1",
		"POST /v1/messages/ HTTP/1.1", "PUT /v1/messages HTTP/1.1",
		"POST http://x/v1/messages HTTP/1.1", "POST /v1/messages HTTP/1.1 ", "GET /v1/limits HTTP/1.1", "",
	}))
	body := rapid.SampledFrom([]string{validMessage, validMessage, `{"channel":"archive"}`,
		`{"channel":"archive","body":"x","priority":"low","client_ref":"r"}`, `{`, ``, `{"x":1}`,
		`{"channel":"archive","body":"` + strings.Repeat("long ", 1500) + `"}`,
		`{"channel":"archive","body":"` + strings.Repeat("longer ", 3000) + `"}`})
	host := rapid.SampledFrom([]string{
		"Host: x\r\n", "Host: x\r\n", "Host: x\r\n", "host: x.example:8080\r\n", "Host: a b\r\n", "Host:\r\n", "",
	})
	testenv.CheckProperty(t, func(t *rapid.T) {
		var text strings.Builder
		requests := rapid.IntRange(1, 4).Draw(t, "requests")
		var splitOffsets []int
		for range requests {
			content := body.Draw(t, "body")
			fmt.Fprintf(&text, "%s\r\n%sAuthorization: Bearer %s\r\n%s",
				line.Draw(t, "line"), host.Draw(t, "host"), validAPIKey,
				strings.Join(rapid.SliceOfN(header, 0, 2).Draw(t, "headers"), ""))
			if rapid.IntRange(0, 9).Draw(t, "typed") > 0 {
				text.WriteString("Content-Type: application/json\r\n")
			}
			fmt.Fprintf(&text, "Content-Length: %d\r\n\r\n", len(content))
			if rapid.Bool().Draw(t, "cut before the body") {
				splitOffsets = append(splitOffsets, text.Len())
			}
			text.WriteString(content)
			splitOffsets = append(splitOffsets, text.Len())
		}
		allRequests := text.String()
		splitOffsets = append(splitOffsets,
			rapid.SliceOfN(rapid.IntRange(0, len(allRequests)), 0, 3).Draw(t, "cuts")...)
		slices.Sort(splitOffsets)
		var segments []string
		segmentStart := 0
		for _, to := range append(splitOffsets, len(allRequests)) {
			segments, segmentStart = append(segments, allRequests[segmentStart:to]), to
		}
		var got [2]connTranscript
		var clients sync.WaitGroup
		for i, addr := range addresses {
			clients.Go(func() { got[i] = exchangeRaw(outerT, addr, segments, requests) })
		}
		clients.Wait()
		if !slices.Equal(got[0].responses, got[1].responses) || got[0].closed != got[1].closed {
			t.Fatalf("sent %.3000q\nfast:     %q, closed %v\nnet/http: %q, closed %v",
				segments, got[0].responses, got[0].closed, got[1].responses, got[1].closed)
		}
	})
}

// withoutReadDeadlines is middleware that keeps a handler from setting read deadlines. Tests use it
// to be deterministic. Without it, the server waits only discardBodyTimeout for the body of a
// rejected request, and closes the connection if the client's goroutine happens to be delayed.
func withoutReadDeadlines(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { h.ServeHTTP(noReadDeadlineWriter{w}, r) })
}

type noReadDeadlineWriter struct{ http.ResponseWriter }

func (noReadDeadlineWriter) SetReadDeadline(time.Time) error { return nil }
func (w noReadDeadlineWriter) Unwrap() http.ResponseWriter   { return w.ResponseWriter }

// The first of two pipelined requests fills the server's read buffer exactly. The second request
// must still be served.
func TestPipelinedRequestAfterFullBufferIsServed(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		const inputSize = 16 << 10 // size of the read buffer in package wire
		addr := newFixture(t, func(c *Config) { c.MaxBodyBytes = 2 * inputSize }).serve(t)
		for _, size := range []int{inputSize - 1, inputSize, inputSize + 1} {
			request := rawPost(`{"channel":"archive","body":"` + strings.Repeat("x", size) + `"}`)
			request = rawPost(`{"channel":"archive","body":"` + strings.Repeat("x", 2*size-len(request)) + `"}`)
			got := exchangeRaw(t, addr, []string{request + rawPost(validMessage)}, 2)
			if len(request) != size || len(got.responses) != 2 || !strings.HasPrefix(got.responses[1], "HTTP/1.1 202") {
				t.Errorf("first request has %d bytes, want %d; got responses %q, want two, the second with 202",
					len(request), size, got.responses)
			}
		}
	})
}

// A client may half-close the connection after sending its request, as netcat does. The client must
// get its response and then EOF. This applies to both the fast path and the net/http path, even
// though net/http treats such a client as disconnected.
func TestHalfClosedClientGetsResponse(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		f.middleware = func(h http.Handler) http.Handler {
			return http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
				f.wal.beforeAppend = func([]*message.Message) { <-r.Context().Done() }
				h.ServeHTTP(rw, r)
			})
		}
		addr := f.serve(t)
		for _, header := range []string{"", connectionCloseHeader, "Te: trailers\r\n"} {
			conn := dial(t, addr)
			_, err := io.WriteString(conn, rawPost(validMessage, header))
			if err = errors.Join(err, conn.(halfCloser).CloseWrite()); err != nil {
				t.Fatal(err)
			}
			if response, err := io.ReadAll(conn); err != nil || !strings.HasPrefix(string(response), "HTTP/1.1 202") {
				t.Errorf("with %q: got %q, %v", header, response, err)
			}
		}
	})
}

// When many submissions wait for the WAL concurrently, each client gets the result of its own
// message.
func TestConcurrentSubmissionsGetTheirOwnResults(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		const clients = 200
		f := newFixture(t)
		release := make(chan struct{})
		f.wal.beforeAppend = func([]*message.Message) { <-release }
		f.wal.appendErr = func(m *message.Message) error {
			if m.ClientRef == "7" {
				return message.ErrWALFull
			}
			return nil
		}
		addr := f.serve(t)
		var wg sync.WaitGroup
		for i := range clients {
			wg.Go(func() {
				got := exchangeRaw(t, addr,
					[]string{rawPost(fmt.Sprintf(`{"channel":"archive","body":"x","client_ref":"%d"}`, i))}, 1)
				want := "HTTP/1.1 202"
				if i == 7 {
					want = "HTTP/1.1 503"
				}
				if len(got.responses) != 1 || !strings.HasPrefix(got.responses[0], want) {
					t.Errorf("client %d: got %q, want %s", i, got.responses, want)
				}
			})
		}
		eventually(t, "all requests are waiting for the WAL", func() bool {
			return f.intake.bodyBudget.BytesInUse() >= clients*body.InMemoryCopiesPerMessage*int64(
				len(`{"channel":"archive","body":"x","client_ref":""}`))
		})
		close(release)
		wg.Wait()
		if n := len(f.wal.allRecords()); n != clients-1 {
			t.Errorf("got %d messages in the WAL, want %d", n, clients-1)
		}
		if reserved := f.intake.bodyBudget.BytesInUse(); reserved != 0 {
			t.Errorf("%d bytes are still reserved, want 0", reserved)
		}
	})
}

// Shutdown waits for WAL appends in flight and for their responses, which carry Connection: close.
func TestShutdownWaitsForAppendsInFlight(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		appendEntered, release := make(chan struct{}), make(chan struct{})
		f.wal.beforeAppend = func([]*message.Message) { close(appendEntered); <-release }
		addr, server := f.serve(t), f.Server()
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() {
			got := exchangeRaw(t, addr, []string{rawPost(validMessage)}, 1)
			if len(got.responses) != 1 || !strings.HasPrefix(got.responses[0], "HTTP/1.1 202") || !got.closed {
				t.Errorf("got %q, closed %v", got.responses, got.closed)
			}
		})
		<-appendEntered
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if err := server.Shutdown(ctx); err == nil {
			t.Error("Shutdown returned without waiting for the request in flight")
		}
		close(release)
		if err := server.Shutdown(t.Context()); err != nil {
			t.Error(err)
		}
	})
}

// The fast path's pooled and per-connection buffers are never shared between requests. However many
// clients send concurrently, the WAL has each client's body under the ID that the client received.
func TestProperty18_ConcurrentClientsShareNoBuffers(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		url := "http://" + f.serve(t) + "/v1/messages"
		transport := newHTTPClient(t).Transport
		testenv.CheckProperty(sim.TB(t), func(t *rapid.T) {
			lengths := rapid.SliceOfN(rapid.SliceOfN(rapid.IntRange(0, 4000), 1, 5), 2, 20).Draw(t,
				"lengths, by client")
			var (
				clients    sync.WaitGroup
				mu         sync.Mutex // guards sent
				sentBodies = map[string]string{}
			)
			for i, messages := range lengths {
				clients.Go(func() {
					for j, bodyLength := range messages {
						text := strings.Repeat(string(rune('a'+i)), bodyLength) + fmt.Sprint(i, " ", j)
						r, _ := http.NewRequest("POST", url,
							strings.NewReader(fmt.Sprintf(`{"channel":"archive","body":%q}`, text)))
						r.Header.Set("Authorization", "Bearer "+validAPIKey)
						r.Header.Set("Content-Type", mediaTypeJSON)
						var responseBody struct{ ID string }
						resp, err := transport.RoundTrip(r)
						if err == nil {
							err = errors.Join(json.NewDecoder(resp.Body).Decode(&responseBody), resp.Body.Close())
						}
						if err != nil {
							responseBody.ID = err.Error()
						}
						mu.Lock()
						sentBodies[responseBody.ID] = text
						mu.Unlock()
					}
				})
			}
			clients.Wait()
			for _, r := range f.wal.allRecords() {
				if want, ok := sentBodies[r.ID.String()]; ok && r.Body == want {
					delete(sentBodies, r.ID.String())
				}
			}
			if len(sentBodies) > 0 {
				t.Fatalf("messages missing from the WAL or corrupted: %.300q", sentBodies)
			}
		})
	})
}
