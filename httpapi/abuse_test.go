package httpapi

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// talk sends raw bytes and returns every answer until the server closes the
// connection. The connection stays open for sending: the server must close it.
func talk(t *testing.T, addr string, parts ...string) (answers []*http.Response, bodies []string, closed bool) {
	t.Helper()
	conn := dial(t, addr)
	defer conn.Close()
	for _, p := range parts {
		if _, err := io.WriteString(conn, p); err != nil {
			break // the server may have closed already
		}
	}
	return readResponses(t, conn)
}

// readResponses reads until the connection ends, and reports whether the server closed it in an orderly way.
func readResponses(t *testing.T, conn net.Conn) (answers []*http.Response, bodies []string, closed bool) {
	t.Helper()
	r := bufio.NewReader(conn)
	for {
		if _, err := r.Peek(1); err != nil {
			return answers, bodies, err == io.EOF
		}
		resp, err := http.ReadResponse(r, nil)
		if err != nil {
			t.Fatalf("answer: %v", err)
		}
		body, err := io.ReadAll(resp.Body)
		if err != nil {
			t.Fatalf("body of the answer: %v", err)
		}
		answers, bodies = append(answers, resp), append(bodies, string(body))
	}
}

func post(body string, headers ...string) string {
	return "POST /v1/messages HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer " + goodKey + "\r\nContent-Type: application/json\r\n" +
		strings.Join(append(headers, fmt.Sprintf("Content-Length: %d\r\n\r\n", len(body))), "") + body
}

const closing = "Connection: close\r\n"

func healthz(headers string) string { return "GET /healthz HTTP/1.1\r\nHost: x\r\n" + headers + "\r\n" }

func TestAbuse(t *testing.T) {
	smuggled := post(`{"channel":"archive","body":"smuggled"}`, closing)
	chunkedHello := fmt.Sprintf("%x\r\n%s\r\n0\r\n\r\n", len(hello), hello)
	head := "POST /v1/messages HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer " + goodKey + "\r\nContent-Type: application/json\r\n"
	tests := []struct {
		name   string
		send   []string
		status []int
	}{
		{"both lengths", []string{head + "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n" + chunkedHello + smuggled}, []int{400}},
		{"both lengths, split", []string{head + "Content-Length: 5\r\nTransfer-Enc", "oding: chu", "nked\r\n\r\n" + chunkedHello + smuggled}, []int{400}},
		{"both lengths behind a good request", []string{post(hello) + head + "Transfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n" + chunkedHello + smuggled}, []int{202, 400}},
		{"two lengths", []string{head + "Content-Length: 5\r\nContent-Length: 6\r\n\r\n" + hello + smuggled}, []int{400}},
		{"encoding in 1.0", []string{strings.Replace(head, "1.1", "1.0", 1) + "Transfer-Encoding: chunked\r\n\r\n" + chunkedHello}, []int{400}},
		{"unknown encoding", []string{head + "Transfer-Encoding: gzip\r\n\r\n" + hello}, []int{400}},
		{"bare LF", []string{strings.ReplaceAll(post(hello), "\r\n", "\n")}, []int{400}},
		{"folded header", []string{"GET /healthz HTTP/1.1\r\nHost: x\r\nX: a\r\n b\r\n\r\n"}, []int{400}},
		{"space before the colon", []string{head + "Content-Length : 5\r\n\r\n" + hello + smuggled}, []int{400}},
		{"header bomb", []string{"GET /healthz HTTP/1.1\r\nHost: x\r\n" + strings.Repeat("X: "+strings.Repeat("y", 1000)+"\r\n", 40) + "\r\n"}, []int{431}},
		{"long line", []string{"GET /" + strings.Repeat("y", 40<<10) + " HTTP/1.1\r\nHost: x\r\n\r\n"}, []int{431}},
		{"garbage", []string{"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n"}, []int{400}},
		{"garbage word", []string{"SSH-2.0-OpenSSH_9.2\r\n\r\n"}, []int{400}},
		{"no host", []string{"GET /healthz HTTP/1.1\r\n\r\n"}, []int{400}},
		{"two hosts", []string{"GET /healthz HTTP/1.1\r\nHost: x\r\nHost: y\r\n\r\n"}, []int{400}},
		{"two hosts, the first empty", []string{strings.Replace(post(hello), "Host: x", "Host:\r\nHost: x", 1)}, []int{400}},
		{"NUL in a header", []string{"GET /healthz HTTP/1.1\r\nHost: x\r\nX: a\x00\r\n\r\n"}, []int{400}},
		{"NUL in the path", []string{"GET /v1/messages/%00 HTTP/1.1\r\nHost: x\r\nConnection: close\r\nAuthorization: Bearer " + goodKey + "\r\n\r\n"}, []int{404}},
		{"raw NUL in the path", []string{"GET /\x00 HTTP/1.1\r\nHost: x\r\n\r\n"}, []int{400}},
		{"dots in the path", []string{"GET /v1/../healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"}, []int{404}},
		{"absolute form", []string{"GET http://evil.example/healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"}, []int{200}},
		{"asterisk", []string{"OPTIONS * HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"}, []int{204}},
		{"connect", []string{"CONNECT evil.example:443 HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"}, []int{404}},
		{"trace", []string{"TRACE /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"}, []int{405}},
		{"HTTP/1.0", []string{"GET /healthz HTTP/1.0\r\n\r\n"}, []int{200}},
		{"HTTP/0.9", []string{"GET /healthz\r\n\r\n"}, []int{400}},
		{"HTTP/2 by guess", []string{"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"}, []int{400}},
		{"HTTP/3", []string{"GET / HTTP/3.0\r\nHost: x\r\n\r\n"}, []int{400}},
		{"pipelined", []string{post(hello) + post(hello) + post(hello, closing)}, []int{202, 202, 202}},
		{"chunked, then another", []string{head + "Transfer-Encoding: chunked\r\n\r\n" + chunkedHello + post(hello, closing)}, []int{202, 202}},
		{"chunks broken", []string{head + "Transfer-Encoding: chunked\r\n\r\nfff\n" + smuggled}, []int{400}},
		{"announced and too large", []string{head + "Content-Length: 99999999\r\n\r\n"}, []int{413}},
		{"chunked and too large", []string{head + "Transfer-Encoding: chunked\r\n\r\n4000\r\n" + strings.Repeat("x", 0x4000)}, []int{413}},
		{"expects to continue", []string{post("", "Expect: 100-continue\r\n", "X: y\r\n", closing)}, []int{400}},
		{"expects something else", []string{post(hello, "Expect: beer\r\n")}, []int{400}},
		{"expects twice", []string{post(hello, "Expect: 100-continue\r\n", "Expect: beer\r\n")}, []int{400}},
		{"two keys", []string{post(hello, "Authorization: Bearer "+testKey+"\r\n", closing)}, []int{400}},
		{"two types", []string{post(hello, "content-type: application/json\r\n", closing)}, []int{400}},
		{"two idempotency keys", []string{post(hello, "Idempotency-Key: a\r\nIdempotency-Key: a\r\n", closing)}, []int{400}},
		{"encoded the second time", []string{post(hello, "Content-Encoding: identity\r\nContent-Encoding: gzip\r\n", closing)}, []int{415}},
		{"empty host", []string{"GET /healthz HTTP/1.1\r\nHost:\r\n" + closing + "\r\n"}, []int{400}},
		{"empty host with a message", []string{strings.Replace(post(hello, closing), "Host: x", "Host: ", 1)}, []int{400}},
		{"chunk extensions", []string{head + closing + "Transfer-Encoding: chunked\r\n\r\n" + strings.Replace(chunkedHello, "\r", ";a; b=c ;d = \"\\\"e\"\r", 1)}, []int{202}},
		{"a chunk extension without a name", []string{head + "Transfer-Encoding: chunked\r\n\r\n" + strings.Replace(chunkedHello, "\r", ";\r", 1)}, []int{400}},
		{"a chunk extension that is no token", []string{head + "Transfer-Encoding: chunked\r\n\r\n" + strings.Replace(chunkedHello, "\r", ";a[=b\r", 1) + smuggled}, []int{400}},
		{"an empty line before each", []string{"\r\n" + post(hello), "\r\n" + post(hello, closing)}, []int{202, 202}},
		{"an empty line behind a GET", []string{healthz("") + "\r\n" + healthz("") + "\r\n\r\n" + healthz(closing)}, []int{200, 200, 200}},
		{"an empty line behind a GET, in parts", []string{healthz(""), "\r", "\n" + healthz(closing)}, []int{200, 200}},
		{"an empty line before another", []string{"\r\n" + healthz(closing)}, []int{200}},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			onBothPaths(t, func(t *testing.T) {
				w := newWorld(t)
				answers, bodies, closed := talk(t, w.serve(t), tt.send...)
				var got []int
				for i, a := range answers {
					got = append(got, a.StatusCode)
					if a.StatusCode >= 400 && a.StatusCode != 417 {
						var p struct{ Code string }
						if err := json.Unmarshal([]byte(bodies[i]), &p); err != nil || a.Header.Get("Content-Type") != problem.ContentType || p.Code == "" {
							t.Errorf("%d is no problem: %v %s", a.StatusCode, a.Header, bodies[i])
						}
					}
				}
				if fmt.Sprint(got) != fmt.Sprint(tt.status) {
					t.Errorf("got %v, want %v; bodies %q", got, tt.status, bodies)
				}
				if !closed {
					t.Error("the server left the connection open")
				}
				for _, r := range w.log.all() {
					if r.Body == "smuggled" {
						t.Error("the smuggled message was accepted")
					}
				}
			})
		})
	}
}

// TestSlowRequestsTimeOut: the server closes a connection whose request is incomplete after ReadTimeout, with 408 if a
// part of a request has arrived.
func TestSlowRequestsTimeOut(t *testing.T) { testSlowRequestsTimeOut(t, onNetHTTP) }

func testSlowRequestsTimeOut(t *testing.T, onPath func(*testing.T, func(*testing.T))) {
	head, _, _ := strings.Cut(post(hello), "Content-Length")
	for name, test := range map[string]struct {
		send      string
		responses int
	}{
		"slow head":            {"GET /healthz HTTP/1.1\r\nHo", 1},
		"slow body":            {strings.TrimSuffix(post(hello), "}"), 1},
		"slow chunks":          {head + "Transfer-Encoding: chunked\r\n\r\n5\r\nab", 1},
		"silence":              {"", 0},
		"an empty line, alone": {"\r\n", 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onPath(t, func(t *testing.T) {
				timeout, start := expiringTimeout(t), time.Now()
				w := newWorld(t, func(c *Config) { c.ReadTimeout = timeout })
				responses, bodies, closed := readResponses(t, w.dialAndSend(t, test.send))
				checkElapsed(t, start, timeout)
				if len(responses) != test.responses || !closed {
					t.Fatalf("got %q, closed %v; want %d responses and a closed connection", bodies, closed, test.responses)
				}
				for i, resp := range responses {
					if resp.StatusCode != http.StatusRequestTimeout || resp.Header.Get("Content-Type") != problem.ContentType ||
						!strings.Contains(bodies[i], `"code":"request_timeout"`) {
						t.Errorf("got %s %v %s, want the problem request_timeout", resp.Status, resp.Header, bodies[i])
					}
				}
			})
		})
	}
}

// TestRefusalDoesNotWaitForTheBody: an answer that does not depend on the body comes
// before it, and what comes of it later is never taken for a request.
func TestRefusalDoesNotWaitForTheBody(t *testing.T) {
	for path, want := range map[string]string{"/v1/messages": "401", "/v1/messages/batch": "401", "/healthz": "405", "/v1/messages/cancel": "401"} {
		for name, framing := range map[string]string{"length": "Content-Length: 500\r\n\r\n", "chunked": "Transfer-Encoding: chunked\r\n\r\n1f4\r\n"} {
			t.Run(name+strings.ReplaceAll(path, "/", " "), func(t *testing.T) {
				t.Parallel()
				onBothPaths(t, func(t *testing.T) {
					start := time.Now()
					conn := newWorld(t).dialAndSend(t, "POST "+path+" HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer bad\r\n"+framing)
					r := bufio.NewReader(conn)
					resp, err := http.ReadResponse(r, nil)
					if err != nil || !strings.HasPrefix(resp.Status, want) || !resp.Close {
						t.Fatalf("got %v, %v, want %s and the end", resp, err, want)
					}
					checkElapsed(t, start, discardTimeout)
					_, _ = io.Copy(io.Discard, resp.Body)
					fmt.Fprint(conn, post(hello))
					if rest, _ := io.ReadAll(r); len(rest) > 0 {
						t.Errorf("the body was answered: %s", rest)
					}
				})
			})
		}
	}
}

// TestRefusalReachesWhoSendsFirst: most clients send all of a body before they read.
func TestRefusalReachesWhoSendsFirst(t *testing.T) { onNetHTTP(t, testRefusalReachesWhoSendsFirst) }

func testRefusalReachesWhoSendsFirst(t *testing.T) {
	addr := newWorld(t).serve(t)
	for path, want := range map[string]int{"/v1/messages": 413, "/v1/messages/batch": 415} {
		const size = 20 << 20 // more than the kernel holds
		conn := dial(t, addr)
		fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer %s\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n", path, goodKey, size)
		if _, err := conn.Write(make([]byte, size)); err != nil {
			t.Errorf("%s: the client cannot send: %v", path, err)
		}
		if resp, err := http.ReadResponse(bufio.NewReader(conn), nil); err != nil || resp.StatusCode != want {
			t.Errorf("%s: got %v, %v, want %d", path, resp, err, want)
		}
	}
}

// TestStoredTextIsNoAnswer: what an answer holds passes, also if it looks like an answer
// that net/http makes by itself.
func TestStoredTextIsNoAnswer(t *testing.T) {
	t.Parallel()
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t)
		text := "HTTP/1.1 417 Expectation Failed\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n\r\n"
		w.wrap = func(http.Handler) http.Handler {
			return http.HandlerFunc(func(rw http.ResponseWriter, _ *http.Request) {
				rw.Header().Set("Content-Length", fmt.Sprint(len(text)))
				_ = http.NewResponseController(rw).Flush()
				_, _ = io.WriteString(rw, text)
			})
		}
		answers, bodies, _ := talk(t, w.serve(t), healthz(""), healthz(closing))
		if len(answers) != 2 || bodies[0] != text || bodies[1] != text {
			t.Errorf("got %d answers: %q", len(answers), bodies)
		}
	})
}

// TestTrickle: a client that sends byte after byte has as long for its request as one
// that sends nothing, whoever serves it.
func TestTrickle(t *testing.T) { onNetHTTP(t, testTrickle) }

func testTrickle(t *testing.T) {
	const pieces = 500
	timeout, start := expiringTimeout(t), time.Now()
	text := post(`{"channel":"archive","body":"` + strings.Repeat("x", pieces) + `"}`)
	conn := newWorld(t, func(c *Config) { c.ReadTimeout = timeout }).dialAndSend(t, text[:len(text)-pieces])
	var sender sync.WaitGroup
	sender.Go(func() {
		for at := len(text) - pieces; at < len(text); at++ {
			time.Sleep(timeout / 3)
			if _, err := io.WriteString(conn, text[at:at+1]); err != nil {
				return
			}
		}
	})
	defer sender.Wait()
	defer conn.Close()
	got, _ := io.ReadAll(conn) // reset, perhaps, behind the answer
	checkElapsed(t, start, timeout)
	if !strings.HasPrefix(string(got), "HTTP/1.1 408") {
		t.Errorf("got %q, want 408", got)
	}
}

// The client of a request that is being answered is there, whatever it sends
// behind it.
func TestBadRequestBehindOneInFlight(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t)
		entered, release := make(chan struct{}), make(chan struct{})
		w.messages.wait = nil
		w.log.before = nil
		addr := w.serve(t)
		conn := dial(t, addr)
		w.messages.wait = waitFor(entered, release)
		fmt.Fprint(conn, post(hello, "Prefer: wait=30\r\n")+"GET / HTTP/1.1\nbad\n\n")
		<-entered
		close(release)
		r := bufio.NewReader(conn)
		for _, want := range []int{201, 400} {
			resp, err := http.ReadResponse(r, nil)
			if err != nil {
				t.Fatal(err)
			}
			_, _ = io.Copy(io.Discard, resp.Body)
			if resp.StatusCode != want {
				t.Errorf("got %d, want %d", resp.StatusCode, want)
			}
		}
	})
}

// TestAClientThatGoesIsNoticed: nobody waits on behalf of a client that has gone,
// and what it sent behind its request is not lost if it stays.
func TestAClientThatGoesIsNoticed(t *testing.T) {
	for _, stays := range []bool{false, true} {
		t.Run(fmt.Sprint("stays=", stays), func(t *testing.T) {
			onBothPaths(t, func(t *testing.T) {
				w := newWorld(t)
				entered, release, gone := make(chan struct{}), make(chan struct{}), make(chan error, 1)
				w.messages.wait = func(ctx context.Context, _ message.ID) (message.State, error) {
					if _, timed := ctx.Deadline(); !timed {
						t.Error("waits without end")
					}
					entered <- struct{}{}
					select {
					case <-ctx.Done():
						gone <- context.Cause(ctx)
					case <-release:
					}
					return message.State{}, message.ErrUnavailable
				}
				conn := dial(t, w.serve(t))
				fmt.Fprint(conn, post(hello, "Prefer: wait=30\r\n"))
				<-entered
				if !stays {
					conn.Close()
					if err := <-gone; !errors.Is(err, context.Canceled) {
						t.Errorf("noticed only by %v", err)
					}
					return
				}
				fmt.Fprint(conn, "GET /nowhere HTTP/1.1\r\nHost: x\r\n\r\n") // while the first is answered
				advanceClock(t)
				close(release)
				r := bufio.NewReader(conn)
				for _, want := range []int{202, 404} {
					resp, err := http.ReadResponse(r, nil)
					if err != nil {
						t.Fatal(err)
					}
					_, _ = io.Copy(io.Discard, resp.Body)
					if resp.StatusCode != want {
						t.Errorf("got %d, want %d", resp.StatusCode, want)
					}
				}
			})
		})
	}
}

// TestWireProblemsAreWhole: what is refused before any route has all that another
// refusal has, also a name by which it can be asked about.
func TestWireProblemsAreWhole(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		addr := newWorld(t).serve(t)
		for name, test := range map[string]struct {
			request string
			code    problem.Code
		}{
			"framing":        {post(hello, "Transfer-Encoding: chunked\r\n"), problem.Malformed},
			"no HTTP":        {"hello\r\n\r\n", problem.Malformed},
			"expectation":    {post(hello, "Expect: 200-ok\r\n"), problem.Malformed},
			"too many heads": {"GET / HTTP/1.1\r\nHost: x\r\nX: " + strings.Repeat("x", 64<<10) + "\r\n\r\n", problem.HeadersTooLarge},
		} {
			answers, bodies, closed := talk(t, addr, test.request)
			if len(answers) != 1 || !closed {
				t.Errorf("%s: got %d answers, closed %v", name, len(answers), closed)
				continue
			}
			var p struct{ Type, Title, Detail, Instance, Code string }
			if err := json.Unmarshal([]byte(bodies[0]), &p); err != nil {
				t.Errorf("%s: %v in %s", name, err, bodies[0])
			}
			h := answers[0].Header
			if p.Code != string(test.code) || p.Type != "/problems/"+p.Code || p.Title == "" || p.Detail == "" || p.Instance == "" || h.Get("X-Request-Id") != p.Instance {
				t.Errorf("%s: got %s with %v", name, bodies[0], h)
			}
			if _, err := http.ParseTime(h.Get("Date")); err != nil {
				t.Errorf("%s: got Date %q: %v", name, h.Get("Date"), err)
			}
		}
	})
}
