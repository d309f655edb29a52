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

	"forebay/appliance/test/testenv"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// sendRaw writes raw bytes to the server, and returns all responses that arrive before the server
// closes the connection. sendRaw never half-closes the connection, so the server has to decide by
// itself to close it.
func sendRaw(t *testing.T, addr string, parts ...string) (responses []*http.Response, bodies []string, closed bool) {
	t.Helper()
	conn := dial(t, addr)
	defer conn.Close()
	for _, p := range parts {
		if _, err := io.WriteString(conn, p); err != nil {
			break // the server may already have closed the connection
		}
	}
	return readResponses(t, conn)
}

// readResponses reads responses until the connection ends. The result "closed" is true if the
// connection ended with a clean EOF.
func readResponses(t *testing.T, conn net.Conn) (responses []*http.Response, bodies []string, closed bool) {
	t.Helper()
	r := bufio.NewReader(conn)
	for {
		if _, err := r.Peek(1); err != nil {
			return responses, bodies, err == io.EOF
		}
		resp, err := http.ReadResponse(r, nil)
		if err != nil {
			t.Fatalf("read response: %v", err)
		}
		body, err := io.ReadAll(resp.Body)
		if err != nil {
			t.Fatalf("read response body: %v", err)
		}
		responses, bodies = append(responses, resp), append(bodies, string(body))
	}
}

func rawPost(body string, headers ...string) string {
	return "POST /v1/messages HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer " + validAPIKey +
		"\r\nContent-Type: application/json\r\n" +
		strings.Join(append(headers, fmt.Sprintf("Content-Length: %d\r\n\r\n", len(body))), "") + body
}

const connectionCloseHeader = "Connection: close\r\n"

func rawHealthzRequest(headers string) string {
	return "GET /healthz HTTP/1.1\r\nHost: x\r\n" + headers + "\r\n"
}

// rawExchange is what a client writes on one connection, and the statuses with which a node responds.
type rawExchange struct {
	name      string
	rawWrites []string
	status    []int
}

// malformedAndHostileRequests returns requests that are unusual or invalid. Some hide a second
// request, whose message has the body "smuggled".
func malformedAndHostileRequests() []rawExchange {
	smuggledRequest := rawPost(`{"channel":"archive","body":"smuggled"}`, connectionCloseHeader)
	chunkedMessage := fmt.Sprintf("%x\r\n%s\r\n0\r\n\r\n", len(validMessage), validMessage)
	headers := "POST /v1/messages HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer " + validAPIKey +
		"\r\nContent-Type: application/json\r\n"
	return []rawExchange{
		{"Content-Length and Transfer-Encoding", []string{
			headers + "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n" + chunkedMessage + smuggledRequest,
		}, []int{400}},
		{"Content-Length and Transfer-Encoding, split across writes", []string{
			headers + "Content-Length: 5\r\nTransfer-Enc", "oding: chu",
			"nked\r\n\r\n" + chunkedMessage + smuggledRequest,
		}, []int{400}},
		{"Content-Length and Transfer-Encoding after a valid request", []string{
			rawPost(validMessage) + headers + "Transfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n" +
				chunkedMessage + smuggledRequest,
		}, []int{202, 400}},
		{"two Content-Length headers", []string{
			headers + "Content-Length: 5\r\nContent-Length: 6\r\n\r\n" + validMessage + smuggledRequest,
		}, []int{400}},
		{"Transfer-Encoding in HTTP 1.0", []string{
			strings.Replace(headers, "1.1", "1.0", 1) + "Transfer-Encoding: chunked\r\n\r\n" + chunkedMessage,
		}, []int{400}},
		{"unknown encoding", []string{headers + "Transfer-Encoding: gzip\r\n\r\n" + validMessage}, []int{400}},
		{"bare LF", []string{strings.ReplaceAll(rawPost(validMessage), "\r\n", "\n")}, []int{400}},
		{"folded header", []string{"GET /healthz HTTP/1.1\r\nHost: x\r\nX: a\r\n b\r\n\r\n"}, []int{400}},
		{"space before the colon", []string{headers + "Content-Length : 5\r\n\r\n" + validMessage + smuggledRequest},
			[]int{400}},
		{"header bomb", []string{
			"GET /healthz HTTP/1.1\r\nHost: x\r\n" + strings.Repeat("X: "+strings.Repeat("y", 1000)+"\r\n",
				40) + "\r\n",
		}, []int{431}},
		{"long line", []string{"GET /" + strings.Repeat("y", 40<<10) + " HTTP/1.1\r\nHost: x\r\n\r\n"}, []int{431}},
		{"garbage", []string{"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n"}, []int{400}},
		{"garbage word", []string{"SSH-2.0-OpenSSH_9.2\r\n\r\n"}, []int{400}},
		{"no host", []string{"GET /healthz HTTP/1.1\r\n\r\n"}, []int{400}},
		{"two hosts", []string{"GET /healthz HTTP/1.1\r\nHost: x\r\nHost: y\r\n\r\n"}, []int{400}},
		{"two hosts, the first empty",
			[]string{strings.Replace(rawPost(validMessage), "Host: x", "Host:\r\nHost: x", 1)}, []int{400}},
		{"NUL in a header", []string{"GET /healthz HTTP/1.1\r\nHost: x\r\nX: a\x00\r\n\r\n"}, []int{400}},
		{"NUL in the path", []string{
			"GET /v1/messages/%00 HTTP/1.1\r\nHost: x\r\nConnection: close\r\nAuthorization: Bearer " +
				validAPIKey + "\r\n\r\n",
		}, []int{404}},
		{"raw NUL in the path", []string{"GET /\x00 HTTP/1.1\r\nHost: x\r\n\r\n"}, []int{400}},
		{"dots in the path", []string{"GET /v1/../healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"},
			[]int{404}},
		{"absolute form", []string{"GET http://evil.example/healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"},
			[]int{200}},
		{"asterisk", []string{"OPTIONS * HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"}, []int{204}},
		{"connect", []string{"CONNECT evil.example:443 HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"}, []int{404}},
		{"trace", []string{"TRACE /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"}, []int{405}},
		{"HTTP/1.0", []string{"GET /healthz HTTP/1.0\r\n\r\n"}, []int{200}},
		{"HTTP/0.9", []string{"GET /healthz\r\n\r\n"}, []int{400}},
		{"HTTP/2 with prior knowledge", []string{"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"}, []int{400}},
		{"HTTP/3", []string{"GET / HTTP/3.0\r\nHost: x\r\n\r\n"}, []int{400}},
		{"pipelined", []string{
			rawPost(validMessage) + rawPost(validMessage) + rawPost(validMessage, connectionCloseHeader),
		}, []int{202, 202, 202}},
		{"chunked, then another", []string{
			headers + "Transfer-Encoding: chunked\r\n\r\n" + chunkedMessage +
				rawPost(validMessage, connectionCloseHeader),
		}, []int{202, 202}},
		{"malformed chunks", []string{headers + "Transfer-Encoding: chunked\r\n\r\nfff\n" + smuggledRequest},
			[]int{400}},
		{"Content-Length too large", []string{headers + "Content-Length: 99999999\r\n\r\n"}, []int{413}},
		{"chunked and too large",
			[]string{headers + "Transfer-Encoding: chunked\r\n\r\n4000\r\n" + strings.Repeat("x", 0x4000)}, []int{413}},
		{"Expect 100-continue with an empty body",
			[]string{rawPost("", "Expect: 100-continue\r\n", "X: y\r\n", connectionCloseHeader)}, []int{400}},
		{"unknown Expect value", []string{rawPost(validMessage, "Expect: beer\r\n")}, []int{400}},
		{"two Expect headers", []string{rawPost(validMessage, "Expect: 100-continue\r\n", "Expect: beer\r\n")},
			[]int{400}},
		{"two Authorization headers", []string{
			rawPost(validMessage, "Authorization: Bearer "+testModeAPIKey+"\r\n", connectionCloseHeader),
		}, []int{400}},
		{"two Content-Type headers",
			[]string{rawPost(validMessage, "content-type: application/json\r\n", connectionCloseHeader)}, []int{400}},
		{"two idempotency keys", []string{
			rawPost(validMessage, "Idempotency-Key: a\r\nIdempotency-Key: a\r\n", connectionCloseHeader),
		}, []int{400}},
		{"gzip in a second Content-Encoding header", []string{
			rawPost(validMessage, "Content-Encoding: identity\r\nContent-Encoding: gzip\r\n", connectionCloseHeader),
		}, []int{415}},
		{"empty host", []string{"GET /healthz HTTP/1.1\r\nHost:\r\n" + connectionCloseHeader + "\r\n"}, []int{400}},
		{"empty host with a message", []string{
			strings.Replace(rawPost(validMessage, connectionCloseHeader), "Host: x", "Host: ", 1),
		}, []int{400}},
		{"chunk extensions", []string{
			headers + connectionCloseHeader + "Transfer-Encoding: chunked\r\n\r\n" +
				strings.Replace(chunkedMessage, "\r", ";a; b=c ;d = \"\\\"e\"\r", 1),
		}, []int{202}},
		{"a chunk extension without a name", []string{
			headers + "Transfer-Encoding: chunked\r\n\r\n" + strings.Replace(chunkedMessage, "\r", ";\r", 1),
		}, []int{400}},
		{"a chunk extension that is not a token", []string{
			headers + "Transfer-Encoding: chunked\r\n\r\n" + strings.Replace(chunkedMessage, "\r", ";a[=b\r", 1) +
				smuggledRequest,
		}, []int{400}},
		{"an empty line before each request", []string{
			"\r\n" + rawPost(validMessage), "\r\n" + rawPost(validMessage, connectionCloseHeader),
		}, []int{202, 202}},
		{"an empty line after a GET", []string{
			rawHealthzRequest("") + "\r\n" + rawHealthzRequest("") + "\r\n\r\n" +
				rawHealthzRequest(connectionCloseHeader),
		}, []int{200, 200, 200}},
		{"an empty line after a GET, split across writes",
			[]string{rawHealthzRequest(""), "\r", "\n" + rawHealthzRequest(connectionCloseHeader)}, []int{200, 200}},
		{"an empty line before a GET", []string{"\r\n" + rawHealthzRequest(connectionCloseHeader)}, []int{200}},
	}
}

func TestMalformedAndHostileRequestsGetExpectedStatuses(t *testing.T) {
	for _, tt := range malformedAndHostileRequests() {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
				f := newFixture(t)
				responses, bodies, connClosed := sendRaw(t, f.serve(t), tt.rawWrites...)
				var got []int
				for i, resp := range responses {
					got = append(got, resp.StatusCode)
					if resp.StatusCode >= 400 && resp.StatusCode != 417 {
						var p struct{ Code string }
						if err := json.Unmarshal([]byte(bodies[i]), &p); err != nil ||
							resp.Header.Get("Content-Type") != problem.ContentType || p.Code == "" {
							t.Errorf("response %d is not a problem document: %v %s",
								resp.StatusCode, resp.Header, bodies[i])
						}
					}
				}
				if fmt.Sprint(got) != fmt.Sprint(tt.status) {
					t.Errorf("got %v, want %v; bodies %q", got, tt.status, bodies)
				}
				if !connClosed {
					t.Error("the server left the connection open")
				}
				for _, r := range f.wal.allRecords() {
					if r.Body == "smuggled" {
						t.Error("the smuggled message was accepted")
					}
				}
			})
		})
	}
}

// The server closes a connection whose request is still incomplete after ReadTimeout. If part of a
// request has arrived, the server responds with 408 before closing.
func TestSlowRequestsTimeOut(t *testing.T) { testSlowRequestsTimeOut(t, runOnNetHTTP) }

func testSlowRequestsTimeOut(t *testing.T, runOnPath func(*testing.T, func(*testing.T))) {
	headers, _, _ := strings.Cut(rawPost(validMessage), "Content-Length")
	for name, test := range map[string]struct {
		rawRequest string
		responses  int
	}{
		"slow headers":       {"GET /healthz HTTP/1.1\r\nHo", 1},
		"slow body":          {strings.TrimSuffix(rawPost(validMessage), "}"), 1},
		"slow chunks":        {headers + "Transfer-Encoding: chunked\r\n\r\n5\r\nab", 1},
		"nothing sent":       {"", 0},
		"only an empty line": {"\r\n", 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			runOnPath(t, func(t *testing.T) {
				timeout, start := timeoutExpectedToExpire(t), time.Now()
				f := newFixture(t, func(c *Config) { c.ReadTimeout = timeout })
				responses, bodies, connClosed := readResponses(t, f.dialAndSend(t, test.rawRequest))
				checkElapsed(t, start, timeout)
				if len(responses) != test.responses || !connClosed {
					t.Fatalf("got %q, closed %v; want %d responses and a closed connection",
						bodies, connClosed, test.responses)
				}
				for i, resp := range responses {
					if resp.StatusCode != http.StatusRequestTimeout ||
						resp.Header.Get("Content-Type") != problem.ContentType ||
						!strings.Contains(bodies[i], `"code":"request_timeout"`) {
						t.Errorf("got %s %v %s, want the problem request_timeout", resp.Status, resp.Header, bodies[i])
					}
				}
			})
		})
	}
}

// If a request is rejected for a reason that does not depend on its body, the response is sent
// without waiting for the body. Body bytes that arrive later are never parsed as a new request.
func TestRejectionDoesNotWaitForBody(t *testing.T) {
	testenv.SkipIfShort(t)
	for path, want := range map[string]string{
		"/v1/messages": "401", "/v1/messages/batch": "401", "/healthz": "405", "/v1/messages/cancel": "401",
	} {
		for name, framing := range map[string]string{
			"length": "Content-Length: 500\r\n\r\n", "chunked": "Transfer-Encoding: chunked\r\n\r\n1f4\r\n",
		} {
			t.Run(name+strings.ReplaceAll(path, "/", " "), func(t *testing.T) {
				t.Parallel()
				runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
					start := time.Now()
					conn := newFixture(t).dialAndSend(t,
						"POST "+path+" HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer bad\r\n"+framing)
					r := bufio.NewReader(conn)
					resp, err := http.ReadResponse(r, nil)
					if err != nil || !strings.HasPrefix(resp.Status, want) || !resp.Close {
						t.Fatalf("got %v, %v; want %s and Connection: close", resp, err, want)
					}
					checkElapsed(t, start, discardBodyTimeout)
					_, _ = io.Copy(io.Discard, resp.Body)
					fmt.Fprint(conn, rawPost(validMessage))
					if rest, _ := io.ReadAll(r); len(rest) > 0 {
						t.Errorf("the body was handled as a request: %s", rest)
					}
				})
			})
		}
	}
}

// Most clients send the whole request body before they read the response. Such a client must
// receive its rejection even if the server rejects the request before reading the body.
func TestRejectionReachesClientThatSendsWholeBody(t *testing.T) {
	runOnNetHTTP(t, testRejectionReachesClientThatSendsWholeBody)
}

func testRejectionReachesClientThatSendsWholeBody(t *testing.T) {
	addr := newFixture(t).serve(t)
	for path, want := range map[string]int{"/v1/messages": 413, "/v1/messages/batch": 415} {
		const size = 20 << 20 // more than the kernel's socket buffers hold
		conn := dial(t, addr)
		fmt.Fprintf(conn,
			"POST %s HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer %s\r\nContent-Type: application/json\r\n"+
				"Content-Length: %d\r\n\r\n", path, validAPIKey, size)
		if _, err := conn.Write(make([]byte, size)); err != nil {
			t.Errorf("%s: write body: %v", path, err)
		}
		if resp, err := http.ReadResponse(bufio.NewReader(conn), nil); err != nil || resp.StatusCode != want {
			t.Errorf("%s: got %v, %v, want %d", path, resp, err, want)
		}
	}
}

// A response body is passed through unchanged, even if it looks like one of the error responses
// that net/http generates itself.
func TestBodyResemblingResponseIsNotRewritten(t *testing.T) {
	t.Parallel()
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		text := "HTTP/1.1 417 Expectation Failed\r\nContent-Type: text/plain; charset=utf-8\r\n" +
			"Connection: close\r\n\r\n"
		f.middleware = func(http.Handler) http.Handler {
			return http.HandlerFunc(func(rw http.ResponseWriter, _ *http.Request) {
				rw.Header().Set("Content-Length", fmt.Sprint(len(text)))
				_ = http.NewResponseController(rw).Flush()
				_, _ = io.WriteString(rw, text)
			})
		}
		responses, bodies, _ := sendRaw(t, f.serve(t), rawHealthzRequest(""), rawHealthzRequest(connectionCloseHeader))
		if len(responses) != 2 || bodies[0] != text || bodies[1] != text {
			t.Errorf("got %d responses, want 2 with the original body: %q", len(responses), bodies)
		}
	})
}

// A client that trickles its request byte by byte must get no more time than a client that sends
// nothing. This applies to both the fast path and the net/http path.
func TestTrickledRequestTimesOut(t *testing.T) { runOnNetHTTP(t, testTrickledRequestTimesOut) }

func testTrickledRequestTimesOut(t *testing.T) {
	const trickledByteCount = 500
	timeout, start := timeoutExpectedToExpire(t), time.Now()
	text := rawPost(`{"channel":"archive","body":"` + strings.Repeat("x", trickledByteCount) + `"}`)
	conn := newFixture(t, func(c *Config) { c.ReadTimeout = timeout }).dialAndSend(t,
		text[:len(text)-trickledByteCount])
	var senderGroup sync.WaitGroup
	senderGroup.Go(func() {
		for offset := len(text) - trickledByteCount; offset < len(text); offset++ {
			time.Sleep(timeout / 3)
			if _, err := io.WriteString(conn, text[offset:offset+1]); err != nil {
				return
			}
		}
	})
	defer senderGroup.Wait()
	defer conn.Close()
	got, _ := io.ReadAll(conn) // a connection reset may follow the response
	checkElapsed(t, start, timeout)
	if !strings.HasPrefix(string(got), "HTTP/1.1 408") {
		t.Errorf("got %q, want 408", got)
	}
}

// A malformed request is pipelined behind a request that is in flight. The server must not mistake
// the malformed request for a disconnect, which would cancel the first request. Both requests must
// get their responses.
func TestMalformedPipelinedRequestDoesNotCancelEarlierRequest(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		handlerEntered, release := make(chan struct{}), make(chan struct{})
		f.messages.waitUntilStored = nil
		f.wal.beforeAppend = nil
		addr := f.serve(t)
		conn := dial(t, addr)
		f.messages.waitUntilStored = blockingWaitUntilStored(handlerEntered, release)
		fmt.Fprint(conn, rawPost(validMessage, "Prefer: wait=30\r\n")+"GET / HTTP/1.1\nbad\n\n")
		<-handlerEntered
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

// A request with the header "Prefer: wait" stops waiting when the client disconnects. If the client
// instead stays connected and pipelines a second request, the second request is served.
func TestClientDisconnectCancelsWait(t *testing.T) {
	for _, staysConnected := range []bool{false, true} {
		t.Run(fmt.Sprint("stays=", staysConnected), func(t *testing.T) {
			runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
				f := newFixture(t)
				waitEntered, release, cancelCause := make(chan struct{}), make(chan struct{}), make(chan error, 1)
				f.messages.waitUntilStored = func(ctx context.Context, _ message.ID) (message.State, error) {
					if _, hasDeadline := ctx.Deadline(); !hasDeadline {
						t.Error("the wait has no deadline")
					}
					waitEntered <- struct{}{}
					select {
					case <-ctx.Done():
						cancelCause <- context.Cause(ctx)
					case <-release:
					}
					return message.State{}, message.ErrUnavailable
				}
				conn := dial(t, f.serve(t))
				fmt.Fprint(conn, rawPost(validMessage, "Prefer: wait=30\r\n"))
				<-waitEntered
				if !staysConnected {
					conn.Close()
					if err := <-cancelCause; !errors.Is(err, context.Canceled) {
						t.Errorf("the wait ended with %v, want context.Canceled", err)
					}
					return
				}
				// Pipeline a second request while the first is still waiting.
				fmt.Fprint(conn, "GET /nowhere HTTP/1.1\r\nHost: x\r\n\r\n")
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

// A request that package wire rejects before routing gets a complete problem document, including a
// request ID.
func TestRejectionBeforeRoutingHasFullProblemDetails(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		addr := newFixture(t).serve(t)
		for name, test := range map[string]struct {
			request string
			code    problem.Code
		}{
			"framing":     {rawPost(validMessage, "Transfer-Encoding: chunked\r\n"), problem.Malformed},
			"not HTTP":    {"hello\r\n\r\n", problem.Malformed},
			"expectation": {rawPost(validMessage, "Expect: 200-ok\r\n"), problem.Malformed},
			"large headers": {"GET / HTTP/1.1\r\nHost: x\r\nX: " + strings.Repeat("x", 64<<10) + "\r\n\r\n",
				problem.HeadersTooLarge},
		} {
			responses, bodies, closed := sendRaw(t, addr, test.request)
			if len(responses) != 1 || !closed {
				t.Errorf("%s: got %d responses, closed %v; want 1 and a closed connection",
					name, len(responses), closed)
				continue
			}
			var p struct{ Type, Title, Detail, Instance, Code string }
			if err := json.Unmarshal([]byte(bodies[0]), &p); err != nil {
				t.Errorf("%s: %v in %s", name, err, bodies[0])
			}
			h := responses[0].Header
			if p.Code != string(test.code) || p.Type != "/problems/"+p.Code || p.Title == "" || p.Detail == "" ||
				p.Instance == "" || h.Get("X-Request-Id") != p.Instance {
				t.Errorf("%s: got %s with %v", name, bodies[0], h)
			}
			if _, err := http.ParseTime(h.Get("Date")); err != nil {
				t.Errorf("%s: got Date %q: %v", name, h.Get("Date"), err)
			}
		}
	})
}
