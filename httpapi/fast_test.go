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

	"forebay/appliance/testenv/sim"
	"forebay/httpapi/body"
	"forebay/httpapi/problem"
	"forebay/wal/message"

	"pgregory.net/rapid"
)

// spoken is what a client has heard.
type spoken struct {
	answers []string
	closed  bool
}

// speak sends the segments, each by itself, and returns what there is to hear until
// the connection ends or as many answers have come as were asked for.
func speak(t *testing.T, addr string, segments []string, answers int) (heard spoken) {
	conn, err := sim.Dialer(t)(t.Context(), "tcp", addr)
	if err != nil {
		return spoken{answers: []string{err.Error()}}
	}
	defer conn.Close()
	go func() {
		for _, s := range segments {
			if _, err := io.WriteString(conn, s); err != nil {
				return // closed early
			}
		}
	}()
	_ = conn.SetReadDeadline(time.Now().Add(hangGuard))
	r := bufio.NewReader(conn)
	for len(heard.answers) < answers {
		resp, err := http.ReadResponse(r, nil)
		if err != nil {
			heard.closed = true
			return heard
		}
		body, err := io.ReadAll(resp.Body)
		if err != nil {
			body = []byte("cut off")
		}
		heard.answers = append(heard.answers, plainly(resp, body))
		if heard.closed = resp.Close; heard.closed {
			return heard
		}
	}
	return heard
}

// plainly is an answer without what differs from one time to the next.
func plainly(resp *http.Response, body []byte) string {
	for _, name := range []string{"Date", "Content-Length"} {
		if resp.Header.Get(name) == "" {
			return "an answer without " + name
		}
		resp.Header.Del(name)
	}
	for _, name := range []string{"Location", "X-Request-Id"} {
		if resp.Header.Get(name) != "" {
			resp.Header.Set(name, "there")
		}
	}
	var members map[string]any
	if json.Unmarshal(body, &members) == nil {
		for _, name := range []string{"id", "accepted_at", "instance"} {
			if _, ok := members[name]; ok {
				members[name] = "there"
			}
		}
		if members["code"] == string(problem.Malformed) {
			delete(members, "detail") // of several things that are wrong it names one
		}
	}
	return fmt.Sprint(resp.Proto, " ", resp.Status, " ", resp.Header, " ", members)
}

// TestFastAnswersAreThoseOfNetHTTP: whatever comes, in whatever pieces, is answered as
// net/http would have it answered.
func TestFastAnswersAreThoseOfNetHTTP(t *testing.T) {
	fast, slow := newWorld(t), newWorld(t, func(c *Config) { c.NoEventLoop = true })
	fast.wrap, slow.wrap = withoutReadDeadlines, withoutReadDeadlines
	outer := t
	addresses := [2]string{fast.serve(t), slow.serve(t)}

	header := rapid.SampledFrom([]string{
		"Connection: keep-alive\r\n", "connection: Keep-Alive\r\n", closing, "Connection: upgrade\r\n", "User-Agent: x\r\n", "User-Agent:\r\n",
		"Accept: */*\r\n", "Accept: text/html\r\n", "accept:application/json;q=0\r\n", "Content-Type: text/plain\r\n", "Content-Length: 5\r\n",
		"Content-Length: +5\r\n", "Transfer-Encoding: chunked\r\n", "Expect: 100-continue\r\n", "Expect: nonsense\r\n", "Idempotency-Key: \"a\"\r\n",
		"Idempotency-Key: \r\n", "X-Request-Id: mine\r\n", "X-Request-Id: not mine\r\n", "Host: again\r\n", " folded: yes\r\n", "no colon\r\n", "b@d: x\r\n",
		"Bad: \x01\r\n", "Fine: \xff\t.\r\n", "LF: only\n", "Prefer: wait=0\r\n", "Prefer: respond-async\r\n", "Upgrade: h2c\r\n", "Te: trailers\r\n",
		"Authorization: Bearer fb_bad\r\n", "Content-Type: application/json\r\n", "Idempotency-Key: b\r\n", "Expect: 100-continue, beer\r\n", "Content-Encoding: gzip\r\n", "X-Long: " + strings.Repeat("x", 9000) + "\r\n", "Traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\r\n",
	})
	line := rapid.OneOf(rapid.Just("POST /v1/messages HTTP/1.1"), rapid.SampledFrom([]string{
		"GET /v1/messages/019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f HTTP/1.1", "GET /v1/messages/019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7F HTTP/1.1",
		"GET /v1/messages/------------------------------------ HTTP/1.1", "GET /healthz HTTP/1.1", "POST /v1/messages HTTP/1.0", "POST /v1/messages HTTP/1.2",
		"POST /v1/messages? HTTP/1.1", "POST  /v1/messages HTTP/1.1", "post /v1/messages HTTP/1.1", "POST /v1/messages/ HTTP/1.1", "PUT /v1/messages HTTP/1.1",
		"POST http://x/v1/messages HTTP/1.1", "POST /v1/messages HTTP/1.1 ", "GET /v1/limits HTTP/1.1", "",
	}))
	body := rapid.SampledFrom([]string{hello, hello, `{"channel":"archive"}`, `{"channel":"archive","body":"x","priority":"low","client_ref":"r"}`, `{`, ``, `{"x":1}`,
		`{"channel":"archive","body":"` + strings.Repeat("long ", 1500) + `"}`, `{"channel":"archive","body":"` + strings.Repeat("longer ", 3000) + `"}`})
	host := rapid.SampledFrom([]string{"Host: x\r\n", "Host: x\r\n", "Host: x\r\n", "host: x.example:8080\r\n", "Host: a b\r\n", "Host:\r\n", ""})
	rapid.Check(t, func(t *rapid.T) {
		var text strings.Builder
		requests := rapid.IntRange(1, 4).Draw(t, "requests")
		var cuts []int
		for range requests {
			content := body.Draw(t, "body")
			fmt.Fprintf(&text, "%s\r\n%sAuthorization: Bearer %s\r\n%s", line.Draw(t, "line"), host.Draw(t, "host"), goodKey,
				strings.Join(rapid.SliceOfN(header, 0, 2).Draw(t, "headers"), ""))
			if rapid.IntRange(0, 9).Draw(t, "typed") > 0 {
				text.WriteString("Content-Type: application/json\r\n")
			}
			fmt.Fprintf(&text, "Content-Length: %d\r\n\r\n", len(content))
			if rapid.Bool().Draw(t, "cut before the body") {
				cuts = append(cuts, text.Len())
			}
			text.WriteString(content)
			cuts = append(cuts, text.Len())
		}
		all := text.String()
		cuts = append(cuts, rapid.SliceOfN(rapid.IntRange(0, len(all)), 0, 3).Draw(t, "cuts")...)
		slices.Sort(cuts)
		var segments []string
		from := 0
		for _, to := range append(cuts, len(all)) {
			segments, from = append(segments, all[from:to]), to
		}
		var heard [2]spoken
		var clients sync.WaitGroup
		for i, addr := range addresses {
			clients.Go(func() { heard[i] = speak(outer, addr, segments, requests) })
		}
		clients.Wait()
		if !slices.Equal(heard[0].answers, heard[1].answers) || heard[0].closed != heard[1].closed {
			t.Fatalf("sent %.3000q\nhere:     %q, closed %v\nnet/http: %q, closed %v", segments, heard[0].answers, heard[0].closed, heard[1].answers, heard[1].closed)
		}
	})
}

// withoutReadDeadlines keeps a handler from setting read deadlines. Otherwise discardTimeout would close the connection
// of a rejected request whenever the client is not scheduled for a moment.
func withoutReadDeadlines(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { h.ServeHTTP(ignoresReadDeadline{w}, r) })
}

type ignoresReadDeadline struct{ http.ResponseWriter }

func (ignoresReadDeadline) SetReadDeadline(time.Time) error { return nil }
func (w ignoresReadDeadline) Unwrap() http.ResponseWriter   { return w.ResponseWriter }

// TestFastRequestFillsItsBuffer: what comes behind a request that leaves no room for
// it is answered, too.
func TestFastRequestFillsItsBuffer(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		const inputSize = 16 << 10 // what package wire reads
		addr := newWorld(t, func(c *Config) { c.MaxBodyBytes = 2 * inputSize }).serve(t)
		for _, size := range []int{inputSize - 1, inputSize, inputSize + 1} {
			request := post(`{"channel":"archive","body":"` + strings.Repeat("x", size) + `"}`)
			request = post(`{"channel":"archive","body":"` + strings.Repeat("x", 2*size-len(request)) + `"}`)
			heard := speak(t, addr, []string{request + post(hello)}, 2)
			if len(request) != size || len(heard.answers) != 2 || !strings.HasPrefix(heard.answers[1], "HTTP/1.1 202") {
				t.Errorf("%d bytes, want %d, and one more request: got %q", len(request), size, heard.answers)
			}
		}
	})
}

// TestAnswerToWhoHasEnded: a client that ends its side behind its request, as netcat
// does, gets its answer, and then the end, whoever serves it. For net/http it has gone.
func TestAnswerToWhoHasEnded(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t)
		w.wrap = func(h http.Handler) http.Handler {
			return http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
				w.log.before = func([]*message.Message) { <-r.Context().Done() }
				h.ServeHTTP(rw, r)
			})
		}
		addr := w.serve(t)
		for _, header := range []string{"", closing, "Te: trailers\r\n"} {
			conn := dial(t, addr)
			_, err := io.WriteString(conn, post(hello, header))
			if err = errors.Join(err, conn.(halfCloser).CloseWrite()); err != nil {
				t.Fatal(err)
			}
			if answer, err := io.ReadAll(conn); err != nil || !strings.HasPrefix(string(answer), "HTTP/1.1 202") {
				t.Errorf("with %q: got %q, %v", header, answer, err)
			}
		}
	})
}

// TestManyWaitForTheLog: each client gets the answer to its own message.
func TestManyWaitForTheLog(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		const clients = 200
		w := newWorld(t)
		release := make(chan struct{})
		w.log.before = func([]*message.Message) { <-release }
		w.log.fail = func(m *message.Message) error {
			if m.ClientRef == "7" {
				return message.ErrWALFull
			}
			return nil
		}
		addr := w.serve(t)
		var all sync.WaitGroup
		for i := range clients {
			all.Go(func() {
				heard := speak(t, addr, []string{post(fmt.Sprintf(`{"channel":"archive","body":"x","client_ref":"%d"}`, i))}, 1)
				want := "HTTP/1.1 202"
				if i == 7 {
					want = "HTTP/1.1 503"
				}
				if len(heard.answers) != 1 || !strings.HasPrefix(heard.answers[0], want) {
					t.Errorf("client %d: got %q, want %s", i, heard.answers, want)
				}
			})
		}
		eventually(t, "all wait for the log", func() bool {
			return w.intake.bodies.InUse() >= clients*body.MemoryFactor*int64(len(`{"channel":"archive","body":"x","client_ref":""}`))
		})
		close(release)
		all.Wait()
		if n := len(w.log.all()); n != clients-1 {
			t.Errorf("the log has %d messages, want %d", n, clients-1)
		}
		if held := w.intake.bodies.InUse(); held != 0 {
			t.Errorf("%d bytes are held when all is answered", held)
		}
	})
}

// TestShutdownAnswers: a stop waits for messages that are on their way into the log,
// and for their answers, which say that the connection ends.
func TestShutdownAnswers(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t)
		entered, release := make(chan struct{}), make(chan struct{})
		w.log.before = func([]*message.Message) { close(entered); <-release }
		addr, server := w.serve(t), w.Server()
		var all sync.WaitGroup
		defer all.Wait()
		all.Go(func() {
			heard := speak(t, addr, []string{post(hello)}, 1)
			if len(heard.answers) != 1 || !strings.HasPrefix(heard.answers[0], "HTTP/1.1 202") || !heard.closed {
				t.Errorf("got %q, closed %v", heard.answers, heard.closed)
			}
		})
		<-entered
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if err := server.Shutdown(ctx); err == nil {
			t.Error("a stop did not wait")
		}
		close(release)
		if err := server.Shutdown(t.Context()); err != nil {
			t.Error(err)
		}
	})
}

// What the fast way pools, inputs and answers, and keeps for a connection's next
// request, is never shared: however many clients send at once, the log has what each
// has sent, under the id that it was told.
func TestProperty18_ClientsAtOnceGetTheirOwn(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t)
		url := "http://" + w.serve(t) + "/v1/messages"
		transport := sim.Client(t).Transport
		rapid.Check(sim.TB(t), func(t *rapid.T) {
			lengths := rapid.SliceOfN(rapid.SliceOfN(rapid.IntRange(0, 4000), 1, 5), 2, 20).Draw(t, "lengths, by client")
			var (
				clients sync.WaitGroup
				mu      sync.Mutex // guards sent
				sent    = map[string]string{}
			)
			for i, messages := range lengths {
				clients.Go(func() {
					for j, length := range messages {
						text := strings.Repeat(string(rune('a'+i)), length) + fmt.Sprint(i, " ", j)
						r, _ := http.NewRequest("POST", url, strings.NewReader(fmt.Sprintf(`{"channel":"archive","body":%q}`, text)))
						r.Header.Set("Authorization", "Bearer "+goodKey)
						r.Header.Set("Content-Type", mediaTypeJSON)
						var answer struct{ ID string }
						resp, err := transport.RoundTrip(r)
						if err == nil {
							err = errors.Join(json.NewDecoder(resp.Body).Decode(&answer), resp.Body.Close())
						}
						if err != nil {
							answer.ID = err.Error()
						}
						mu.Lock()
						sent[answer.ID] = text
						mu.Unlock()
					}
				})
			}
			clients.Wait()
			for _, r := range w.log.all() {
				if want, ok := sent[r.ID.String()]; ok && r.Body == want {
					delete(sent, r.ID.String())
				}
			}
			if len(sent) > 0 {
				t.Fatalf("not in the log as they were sent: %.300q", sent)
			}
		})
	})
}
