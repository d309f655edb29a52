package httpapi

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/wal/message"

	"github.com/getkin/kin-openapi/openapi3"
)

type batchResult struct {
	Index    int64
	ID       string
	Status   string
	Replayed bool
	Error    *struct {
		Code   string
		Status int
	}
}

// sendBatch posts body to the batch route on a new connection. header holds name and value pairs.
func sendBatch(t testing.TB, addr string, body io.Reader, header ...string) *http.Response {
	t.Helper()
	req, err := http.NewRequest("POST", "http://"+addr+"/v1/messages/batch", body)
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("Authorization", "Bearer "+validAPIKey)
	req.Header.Set("Content-Type", mediaTypeNDJSON)
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	resp, err := newHTTPClient(t).Do(req)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { resp.Body.Close() })
	return resp
}

func readBatchResults(t testing.TB, r io.Reader) (lines []batchResult) {
	t.Helper()
	d := json.NewDecoder(r)
	for {
		var l batchResult
		if err := d.Decode(&l); errors.Is(err, io.EOF) {
			return lines
		} else if err != nil {
			t.Fatalf("after %d lines: %v", len(lines), err)
		}
		lines = append(lines, l)
	}
}

func TestBatchReturnsResultPerLine(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		f.wal.appendErr = func(m *message.Message) error {
			if m.Body == "full" {
				return message.ErrWALFull
			}
			return nil
		}
		addr := f.serve(t)
		body := validMessage + "\n\n" + `{"channel":"archive"}` + "\r\n" + "  \t\n" + validMessage + "\r\n" +
			"{" + "\n" +
			`{"channel":"archive","body":"` + strings.Repeat("x", 100<<10) + `"}` + "\n" +
			`{"channel":"archive","body":"full"}` + "\n" + validMessage
		resp := sendBatch(t, addr, strings.NewReader(body), "Idempotency-Key", "b")
		if resp.StatusCode != 200 || resp.Header.Get("Content-Type") != mediaTypeNDJSON {
			t.Fatalf("got %d %v", resp.StatusCode, resp.Header)
		}
		var got strings.Builder
		for _, l := range readBatchResults(t, resp.Body) {
			fmt.Fprintf(&got, "%d:%s", l.Index, l.Status)
			if l.Error != nil {
				fmt.Fprintf(&got, "%s,%d", l.Error.Code, l.Error.Status)
			}
			got.WriteByte(' ')
		}
		want := "0:accepted 2:invalid,422 4:accepted 5:malformed,400 6:too_large,413 7:storage_full,503 8:accepted "
		if got.String() != want {
			t.Errorf("got  %s\nwant %s", got.String(), want)
		}
		if n := len(f.wal.allRecords()); n != 3 {
			t.Errorf("got %d messages in the WAL, want 3", n)
		}
		// Send the same batch again with the same idempotency key. Every line must get its original
		// result.
		for _, l := range readBatchResults(t,
			sendBatch(t, addr, strings.NewReader(body), "Idempotency-Key", `"b"`).Body) {
			if (l.Error == nil) != l.Replayed {
				t.Errorf("retried batch: got %+v, want accepted lines to be replayed", l)
			}
		}
		if n := len(f.wal.allRecords()); n != 3 {
			t.Errorf("got %d messages in the WAL after the retry, want 3", n)
		}
		if lines := readBatchResults(t, sendBatch(t, addr, strings.NewReader("\n")).Body); len(lines) != 0 {
			t.Errorf("an empty batch: got %v", lines)
		}
		eventually(t, "all reserved memory is released", func() bool { return f.intake.bodyBudget.BytesInUse() == 0 })
	})
}

func TestBatchResultsMatchOpenAPI(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		schema := openapi3.NewSchemaRef("", openAPIDoc(t).Components.Schemas["BatchLine"].Value)
		f := newFixture(t)
		f.wal.unreplicated = true
		addr := f.serve(t)
		r := bufio.NewScanner(sendBatch(t, addr, strings.NewReader(validMessage+"\n{\n"+validMessage+"x"),
			"Idempotency-Key", "k").Body)
		n := 0
		for ; r.Scan(); n++ {
			if unreplicated := strings.Contains(r.Text(), `"replicas":1`); unreplicated != (n == 0) {
				t.Errorf("line %s: reports a single replica: %v, want that only for the accepted line",
					r.Text(), unreplicated)
			}
			var v any
			if err := json.Unmarshal(r.Bytes(), &v); err != nil {
				t.Fatal(err)
			}
			if err := schema.Value.VisitJSON(v); err != nil {
				t.Errorf("line %s: %v", r.Text(), err)
			}
		}
		if n != 3 {
			t.Errorf("got %d lines", n)
		}
	})
}

func TestBatchWithInvalidHeadersIsRejected(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		for name, header := range map[string][]string{
			"unauthenticated":        {"Authorization", "Bearer x"},
			"unsupported_media_type": {"Content-Type", mediaTypeJSON},
			"not_acceptable":         {"Content-Type", mediaTypeNDJSON, "Accept", "application/json"},
			"malformed":              {"Content-Type", mediaTypeNDJSON, "Idempotency-Key", `"`},
		} {
			rec := f.do("POST", "/v1/messages/batch", validMessage, header...)
			checkProblem(t, rec, name)
		}
	})
}

// A client may wait for the result of each line of a batch before sending the next line. Such a
// client must get every result promptly, and the response must end cleanly.
func TestBatchServesClientThatWaitsForEachResult(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		addr := f.serve(t)
		bodyReader, bodyWriter := io.Pipe()
		responses := make(chan *http.Response, 1)
		go func() { responses <- sendBatch(t, addr, bodyReader) }()
		fmt.Fprintln(bodyWriter, validMessage)
		resp := <-responses
		r := bufio.NewScanner(resp.Body)
		for i := range 20 {
			if !r.Scan() || !strings.HasPrefix(r.Text(), fmt.Sprintf(`{"index":%d,"id":"`, i)) {
				t.Fatalf("line %d: got %q, %v", i, r.Text(), r.Err())
			}
			fmt.Fprintln(bodyWriter, validMessage)
		}
		bodyWriter.Close()
		for r.Scan() {
		}
		if err := r.Err(); err != nil {
			t.Error(err)
		}
	})
}

func TestBatchKeepsConnectionAlive(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		conn := dial(t, f.serve(t))
		r := bufio.NewReader(conn)
		for range 3 {
			fmt.Fprintf(conn,
				"POST /v1/messages/batch HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer %s\r\nContent-Type: %s\r\n"+
					"Content-Length: %d\r\n\r\n%s",
				validAPIKey, mediaTypeNDJSON, len(validMessage), validMessage)
			resp, err := http.ReadResponse(r, nil)
			if err != nil {
				t.Fatal(err)
			}
			if lines := readBatchResults(t, resp.Body); len(lines) != 1 {
				t.Errorf("got %v", lines)
			}
		}
	})
}

// For a large upload, curl waits for 100 Continue before it sends the body.
func TestBatchHonorsExpect100Continue(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		conn := dial(t, f.serve(t))
		fmt.Fprintf(conn,
			"POST /v1/messages/batch HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer %s\r\nContent-Type: %s\r\n"+
				"Content-Length: %d\r\nExpect: 100-continue\r\n\r\n",
			validAPIKey, mediaTypeNDJSON, len(validMessage))
		r := bufio.NewReader(conn)
		if line, err := r.ReadString('\n'); err != nil || line != "HTTP/1.1 100 Continue\r\n" {
			t.Fatalf("got %q, %v", line, err)
		}
		_, _ = r.ReadString('\n')
		_, _ = io.WriteString(conn, validMessage)
		resp, err := http.ReadResponse(r, nil)
		if err != nil {
			t.Fatal(err)
		}
		if lines := readBatchResults(t, resp.Body); len(lines) != 1 || lines[0].Status != "accepted" {
			t.Errorf("got %+v", lines)
		}
	})
}

// openBatch starts a chunked batch request on a raw connection. It returns the connection and a
// reader for the response.
func openBatch(t *testing.T, addr string, header ...string) (net.Conn, *bufio.Reader) {
	t.Helper()
	conn := dial(t, addr)
	fmt.Fprintf(conn,
		"POST /v1/messages/batch HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer %s\r\nContent-Type: %s\r\n"+
			"Transfer-Encoding: chunked\r\n%s\r\n", validAPIKey, mediaTypeNDJSON, strings.Join(header, ""))
	return conn, bufio.NewReader(conn)
}

func sendChunk(w io.Writer, s string) error {
	_, err := fmt.Fprintf(w, "%x\r\n%s\r\n", len(s), s)
	return err
}

func TestBatchEndsAfterDrainGracePeriod(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		appendStarted, release := make(chan struct{}), make(chan struct{})
		var once sync.Once
		f.wal.beforeAppend = func([]*message.Message) { once.Do(func() { close(appendStarted); <-release }) }
		conn, r := openBatch(t, f.serve(t))
		_ = sendChunk(conn, validMessage+"\n")
		<-appendStarted
		f.Drain(time.Hour)
		_ = sendChunk(conn, validMessage+"\n")
		close(release)
		resp, err := http.ReadResponse(r, nil)
		if err != nil {
			t.Fatal(err)
		}
		body, firstLines := bufio.NewReader(resp.Body), ""
		for range 2 {
			line, _ := body.ReadString('\n')
			firstLines += line
		}
		f.Drain(0)
		// The response ends although the request body is still open.
		lines := readBatchResults(t, io.MultiReader(strings.NewReader(firstLines), body))
		if len(lines) != 3 || lines[0].Status != "accepted" || lines[1].Error.Code != "draining" ||
			lines[2].Error.Code != "draining" {
			t.Errorf("got %+v", lines)
		}
		if _, err := r.ReadByte(); err != io.EOF {
			t.Errorf("the connection is not closed: %v", err)
		}
	})
}

// If shutdown begins during a batch request, each remaining line of the batch gets its own
// "draining" error. This holds even if the node is also shedding load.
func TestBatchRejectsEachLineWhileDraining(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		// These are the numbers of lines sent before and after the blocked WAL append is released.
		// The first number exceeds the capacity of the batch's line queue.
		const linesBeforeRelease, linesAfterRelease = 3000, 20
		var pressure atomic.Int32
		f := newFixture(t, func(c *Config) {
			c.Health = fakeHealth{pressure: func() PressureLevel { return PressureLevel(pressure.Load()) }}
		})
		appendEntered, release := make(chan struct{}), make(chan struct{})
		var once sync.Once
		f.wal.beforeAppend = func([]*message.Message) { once.Do(func() { close(appendEntered); <-release }) }
		conn, r := openBatch(t, f.serve(t))
		_ = sendChunk(conn, validMessage+"\n")
		<-appendEntered
		f.Drain(time.Hour)
		pressure.Store(int32(PressureStorageFull))
		_ = sendChunk(conn, strings.Repeat(validMessage+"\n", linesBeforeRelease))
		close(release)
		for range linesAfterRelease {
			_ = sendChunk(conn, validMessage+"\n")
		}
		_, _ = io.WriteString(conn, "0\r\n\r\n")
		resp, err := http.ReadResponse(r, nil)
		if err != nil {
			t.Fatal(err)
		}
		lines := readBatchResults(t, resp.Body)
		if len(lines) != 1+linesBeforeRelease+linesAfterRelease || lines[0].Status != "accepted" {
			t.Fatalf("got %d results, the first is %+v", len(lines), lines[0])
		}
		for i, l := range lines[1:] {
			if l.Index != int64(i+1) || l.Error.Code != "draining" {
				t.Fatalf("result %d: got %+v, want draining", i+1, l)
			}
		}
	})
}

// If a client keeps sending batch lines during shutdown, the response still ends after the grace
// period, so that shutdown can finish.
func TestEndlessBatchDoesNotBlockShutdown(t *testing.T) {
	runOnNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		server, connect := f.startServer(t)
		conn := connect()
		fmt.Fprintf(conn,
			"POST /v1/messages/batch HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer %s\r\nContent-Type: %s\r\n"+
				"Transfer-Encoding: chunked\r\n\r\n", validAPIKey, mediaTypeNDJSON)
		var senderGoroutine sync.WaitGroup
		senderGoroutine.Go(func() {
			for sendChunk(conn, validMessage+"\n") == nil {
				time.Sleep(time.Millisecond)
			}
		})
		defer senderGoroutine.Wait()
		defer conn.Close()
		eventually(t, "messages are accepted", func() bool { return len(f.wal.allRecords()) > 100 })
		const gracePeriod = 300 * time.Millisecond
		start := time.Now()
		f.Drain(gracePeriod)
		stopped := make(chan error, 1)
		go func() { stopped <- server.Shutdown(t.Context()) }()
		resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err != nil {
			t.Fatal(err)
		}
		lines := readBatchResults(t, resp.Body)
		checkElapsed(t, start, gracePeriod)
		if last := lines[len(lines)-1]; last.Index != int64(len(lines)-1) || last.Error.Code != "draining" {
			t.Errorf("last of %d results: got %+v, want draining", len(lines), last)
		}
		conn.Close() // otherwise the server would keep reading from the connection for a few seconds before closing it
		if err := <-stopped; err != nil {
			t.Error(err)
		}
	})
}

func TestBatchTimesOutOnIncompleteLine(t *testing.T) {
	runOnNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		start := time.Now()
		conn, r := openBatch(t, f.serve(t))
		_ = sendChunk(conn, validMessage+"\n"+validMessage)
		resp, err := http.ReadResponse(r, nil)
		if err != nil {
			t.Fatal(err)
		}
		lines := readBatchResults(t, resp.Body)
		checkElapsed(t, start, batchIOTimeout)
		if len(lines) != 2 || lines[0].Status != "accepted" || lines[1].Error.Code != "request_timeout" {
			t.Errorf("got %+v", lines)
		}
		if _, err := r.ReadByte(); err != io.EOF {
			t.Errorf("the connection is not closed: %v", err)
		}
		if n := len(f.wal.allRecords()); n != 1 {
			t.Errorf("got %d messages in the WAL, want 1: the incomplete line was accepted", n)
		}
	})
}

func TestBatchDropsIncompleteLineOnDisconnect(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		conn, _ := openBatch(t, f.serve(t))
		_ = sendChunk(conn, validMessage+"\n"+validMessage)
		eventually(t, "the first line is in the WAL", func() bool { return len(f.wal.allRecords()) == 1 })
		conn.Close()
		eventually(t, "the request has ended", func() bool {
			return f.intake.bodyBudget.BytesInUse() == 0 && strings.Contains(f.logOutput.String(), `"msg":"request"`)
		})
		if n := len(f.wal.allRecords()); n != 1 {
			t.Errorf("got %d messages in the WAL, want 1: the incomplete line was accepted", n)
		}
		if strings.Contains(f.logOutput.String(), "ERROR") {
			t.Errorf("a client disconnect was logged as an error:\n%s", f.logOutput.String())
		}
	})
}

// A client that never reads the response is disconnected when the write times out.
func TestBatchDisconnectsClientThatNeverReads(t *testing.T) {
	runOnNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		// Ask the server to send each result immediately. Otherwise the server would buffer the
		// results on disk, and its writes to the connection would not block.
		conn, _ := openBatch(t, f.serve(t), "Prefer: respond-async\r\n")
		lines := strings.Repeat("{\n", 1000) // Each of these short, invalid lines produces a long line in the response.
		var sentLineCount int
		// Send enough lines for their results to fill the connection's buffer, which blocks the
		// server's writes. The second loop then keeps sending, so that the server hits its write
		// timeout rather than its read timeout.
		for range 25 {
			_ = sendChunk(conn, lines)
			sentLineCount += 1000
		}
		for start := time.Now(); time.Since(start) < batchIOTimeout; sentLineCount++ {
			if strings.Contains(f.logOutput.String(), `"msg":"request"`) {
				t.Fatalf("the request has ended after %v, want %v", time.Since(start), batchIOTimeout)
			}
			_ = sendChunk(conn, "{\n")
			time.Sleep(time.Second)
		}
		if _, rejectedByCode, _ := f.SubmissionTotals(); rejectedByCode["malformed"] > uint64(sentLineCount) ||
			rejectedByCode["malformed"] == 0 {
			t.Errorf("sent %d lines, but %d were rejected as malformed", sentLineCount, rejectedByCode["malformed"])
		}
		eventually(t, "the request has ended", func() bool {
			return f.intake.bodyBudget.BytesInUse() == 0 && strings.Contains(f.logOutput.String(), `"msg":"request"`)
		})
	})
}

// panickingBody is a request body that panics in the goroutine that reads a batch. net/http cannot
// recover a panic in that goroutine.
type panickingBody struct{ io.ReadCloser }

func (b panickingBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if strings.Contains(string(p[:n]), "now") {
		panic("boom")
	}
	return n, err
}

func TestBatchRecoversFromReaderPanic(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		f.middleware = func(h http.Handler) http.Handler {
			return http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
				r.Body = panickingBody{r.Body}
				h.ServeHTTP(rw, r)
			})
		}
		conn, r := openBatch(t, f.serve(t))
		_ = sendChunk(conn, validMessage+"\n")
		resp, err := http.ReadResponse(r, nil)
		if err != nil {
			t.Fatal(err)
		}
		_ = sendChunk(conn, "now")
		lines := readBatchResults(t, resp.Body)
		if len(lines) != 2 || lines[0].Status != "accepted" || lines[1].Error.Code != "unavailable" {
			t.Errorf("got %+v", lines)
		}
		if !strings.Contains(f.logOutput.String(), "boom") {
			t.Error("the panic was not logged")
		}
	})
}

func TestBatchRecoversFromWALPanic(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		f.wal.beforeAppend = func([]*message.Message) { panic("boom") }
		conn, r := openBatch(t, f.serve(t))
		_ = sendChunk(conn, validMessage+"\n"+validMessage) // the request body stays open
		resp, err := http.ReadResponse(r, nil)
		if err != nil {
			t.Fatal(err)
		}
		if resp.StatusCode != 503 || !resp.Close {
			t.Errorf("got %d, close %v", resp.StatusCode, resp.Close)
		}
	})
}

// The memory needed to process a batch request does not grow with the batch's length. The test
// measures the live heap in the middle and at the end of a long batch. Both values must be about
// the same as for a short batch.
func TestProperty19_BatchMemoryIsConstant(t *testing.T) {
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	runOnNetHTTP(t, func(t *testing.T) {
		peakLiveHeap := func(lines, size int) uint64 {
			var appendedCount, peakMemory atomic.Int64
			f := newFixture(t, func(c *Config) {
				c.WAL = countingWAL{&appendedCount}
				c.Logger = slog.New(slog.DiscardHandler)
			})
			addr := f.serve(t)
			line := `{"channel":"archive","body":"` + strings.Repeat("x", size) + `"}` + "\n"
			bodyReader, bodyWriter := io.Pipe()
			measuringDone := make(chan struct{})
			go func() {
				defer close(measuringDone)
				const linesPerWrite = 100
				for i := linesPerWrite; i <= lines; i += linesPerWrite {
					if _, err := io.WriteString(bodyWriter, strings.Repeat(line, linesPerWrite)); err != nil {
						return
					}
					if i == lines/2 || i == lines { // measure halfway and at the end
						// Wait until the server is idle. Anything that the server allocated while
						// runtime.GC was running would be counted as live memory.
						synctest.Wait()
						runtime.GC()
						var m runtime.MemStats
						runtime.ReadMemStats(&m)
						peakMemory.Store(max(peakMemory.Load(), int64(m.HeapAlloc)))
					}
				}
				bodyWriter.Close()
			}()
			resp := sendBatch(t, addr, bodyReader)
			n := 0
			for r := bufio.NewScanner(resp.Body); r.Scan(); n++ {
			}
			<-measuringDone
			if n != lines || appendedCount.Load() != int64(lines) {
				t.Fatalf("sent %d lines, got %d results and %d messages", lines, n, appendedCount.Load())
			}
			return uint64(peakMemory.Load())
		}
		peakLiveHeap(1000, 100) // warms up pools and buffers
		// The allowance covers two full queues of batch lines, plus unrelated allocations. It is
		// well below the size of the long batch, which is 24 MB or more.
		const maxHeapGrowthBytes = 12 << 20
		for size, lines := range map[int]int{30: 400_000, 2000: 20_000} {
			shortBatchHeap, longBatchHeap := peakLiveHeap(1000, size), peakLiveHeap(lines, size)
			t.Logf("bodies of %d bytes: %d KiB live in a batch of 1,000, %d KiB in a long one",
				size, shortBatchHeap>>10, longBatchHeap>>10)
			if longBatchHeap > shortBatchHeap+maxHeapGrowthBytes {
				t.Errorf("bodies of %d bytes: %d bytes live in a long batch, %d in a short one",
					size, longBatchHeap, shortBatchHeap)
			}
		}
	})
}

// countingWAL is a WAL that accepts and counts every message but stores nothing.
type countingWAL struct{ count *atomic.Int64 }

func (l countingWAL) Append(context.Context, *message.Message) (message.Receipt, error) {
	n := l.count.Add(1)
	return message.Receipt{
		ID: message.NewID(uint64(time.Now().UnixMilli()), uint16(n), 7, message.Normal, uint64(n)),
	}, nil
}

func (l countingWAL) Submit(m *message.Message, done func(message.Receipt)) {
	receipt, _ := l.Append(context.Background(), m)
	done(receipt)
}

func (countingWAL) CheckAccepting() error { return nil }

func (countingWAL) LookupIdempotencyKey(message.IdempotencyKey) (message.Receipt, bool) {
	return message.Receipt{}, false
}

func (l countingWAL) AppendOrdered(ctx context.Context, messages []*message.Message, receipts []message.Receipt) error {
	return l.AppendBatch(ctx, messages, receipts)
}

func (l countingWAL) AppendBatch(ctx context.Context, messages []*message.Message, receipts []message.Receipt) error {
	for i, m := range messages {
		receipts[i], _ = l.Append(ctx, m)
	}
	return nil
}

// revocableKeyService is a KeyService whose keys a test can revoke, suspend or make unavailable.
type revocableKeyService struct {
	fakeKeyService
	keyState atomic.Int32 // one of the constants below
}

const (
	keyStateValid int32 = iota
	keyStateRevoked
	keyStateSuspended
	keyStateCannotValidate // the API key cannot be validated at the moment
)

func (k *revocableKeyService) Authenticate(key string, name message.AccountName) (Principal, error) {
	principal, err := k.fakeKeyService.Authenticate(key, name)
	switch k.keyState.Load() {
	case keyStateRevoked:
		return Principal{}, message.ErrUnknownAPIKey
	case keyStateSuspended:
		principal.Suspended = true
	case keyStateCannotValidate:
		return Principal{}, message.ErrUnavailable
	}
	return principal, err
}

// A running batch request ends when its API key is revoked or its account is suspended. It continues
// if the server is temporarily unable to check the key.
func TestRevokingAPIKeyEndsItsBatch(t *testing.T) {
	for name, test := range map[string]struct {
		state int32
		code  string
	}{"revoked": {keyStateRevoked, "unauthenticated"}, "suspended": {keyStateSuspended, "suspended"}} {
		t.Run(name, func(t *testing.T) {
			runOnNetHTTP(t, func(t *testing.T) {
				keys := &revocableKeyService{}
				f := newFixture(t, func(c *Config) { c.Keys = keys })
				addr := f.serve(t)

				bodyReader, bodyWriter := io.Pipe()
				scanners := make(chan *bufio.Scanner, 1)
				go func() { scanners <- bufio.NewScanner(sendBatch(t, addr, bodyReader).Body) }()
				fmt.Fprintln(bodyWriter, validMessage)
				lines := <-scanners
				readLine := func() string {
					if !lines.Scan() {
						return "the end"
					}
					return lines.Text()
				}
				if got := readLine(); !strings.Contains(got, `"id"`) {
					t.Fatalf("first line: got %s, want an ID", got)
				}
				keys.keyState.Store(keyStateCannotValidate)
				time.Sleep(apiKeyRecheckInterval)
				synctest.Wait()
				fmt.Fprintln(bodyWriter, validMessage)
				if got := readLine(); !strings.Contains(got, `"id"`) {
					t.Errorf("while the key cannot be checked: got %s, want an ID", got)
				}

				keys.keyState.Store(test.state)
				time.Sleep(apiKeyRecheckInterval)
				fmt.Fprintln(bodyWriter, validMessage)
				defer bodyWriter.Close()
				if got := readLine(); !strings.Contains(got, test.code) {
					t.Fatalf("line after the key became invalid: got %s, want %s", got, test.code)
				}
				if got := readLine(); got != "the end" {
					t.Errorf("after the rejection: got %s, want the end of the response", got)
				}
			})
		})
	}
}
