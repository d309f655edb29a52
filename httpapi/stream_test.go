package httpapi

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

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

// A running batch request and an open status stream both end when their API key is revoked or their
// account is suspended. Both continue if the server is temporarily unable to check the key.
func TestRevokingAPIKeyEndsItsStreams(t *testing.T) {
	for name, test := range map[string]struct {
		state int32
		code  string
	}{"revoked": {keyStateRevoked, "unauthenticated"}, "suspended": {keyStateSuspended, "suspended"}} {
		t.Run(name, func(t *testing.T) {
			runOnNetHTTP(t, func(t *testing.T) {
				keys := &revocableKeyService{}
				f := newFixture(t, func(c *Config) { c.Keys = keys })
				addr := f.serve(t)

				next, _ := openStream(t, addr, "")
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
				f.cfg.Streams.Publish([]*message.Record{recordWithStatus(testAccount, 1, message.Sent)})
				if _, event, _ := next(); event != "message.sent" {
					t.Errorf("while the key cannot be checked: got event %s, want message.sent", event)
				}

				keys.keyState.Store(test.state)
				start := time.Now()
				if _, event, _ := next(); event != "end" {
					t.Errorf("got event %s, want the end of the stream", event)
				}
				checkElapsed(t, start, apiKeyRecheckInterval)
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

// Unauthenticated clients can hold memory by sending incomplete request bodies to /hooks. That must
// not block message submissions. Bodies sent to /hooks therefore have a separate memory budget.
func TestProviderHookBodiesUseSeparateMemoryBudget(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.Hooks = &fakeHookHandler{} })
		addr := f.serve(t)
		const sentBytes = maxProviderReportBytes - 1
		body := strings.Repeat("x", sentBytes)
		sendHookHeaders := func() net.Conn {
			conn := dial(t, addr)
			fmt.Fprintf(conn, "POST /hooks/whatsapp HTTP/1.1\r\nHost: x\r\n%s: sha256=00\r\nContent-Length: %d\r\n\r\n",
				headerHubSignature, maxProviderReportBytes)
			return conn
		}
		for range 50 { // Start 50 requests that send their headers but no body.
			sendHookHeaders()
		}
		eventually(t, "the requests without a body are connected", func() bool { return f.Server().OpenConns() >= 50 })
		rejectedCount := 0
		for range 3 { // each request sends all but the last byte of its body
			reservedBefore := f.reportBodyBudget.BytesInUse()
			conn := sendHookHeaders()
			go io.WriteString(conn, body)
			statusLine := make(chan string, 1)
			go func() {
				line, _ := bufio.NewReader(conn).ReadString('\n')
				statusLine <- line
			}()
			eventually(t, "the body is buffered or rejected", func() bool {
				select {
				case line := <-statusLine:
					if !strings.Contains(line, "503") {
						t.Fatalf("body over the budget: got %q, want 503", line)
					}
					rejectedCount++
					return true
				default:
					return f.reportBodyBudget.BytesInUse() >= reservedBefore+sentBytes
				}
			})
			if rec := f.do("POST", "/v1/messages", validMessage); rec.Code != 202 {
				t.Errorf("concurrent submission: got %d %s, want 202", rec.Code, rec.Body)
			}
		}
		if budgetBytes := int64(2 * maxProviderReportBytes); rejectedCount == 0 ||
			f.reportBodyBudget.BytesInUse() > budgetBytes {
			t.Errorf("got %d of 3 rejected and %d bytes reserved; want a rejection and at most %d bytes",
				rejectedCount, f.reportBodyBudget.BytesInUse(), budgetBytes)
		}
	})
}

// A client that cancels by client_ref repeats the request while has_more is true. has_more must
// become false once no matching message is pending, however many finished ones are in the store.
func TestRepeatedCancelByClientRefTerminates(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f, lifecycle := newLifecycleFixture(t)
		for range minPartialSearchResult + 1 {
			receipt, err := f.wal.Append(t.Context(),
				&message.Message{Account: testAccount, Channel: message.ChannelArchive, Body: "x", ClientRef: "r"})
			if err != nil {
				t.Fatal(err)
			}
			lifecycle.pendingRecords = append(lifecycle.pendingRecords,
				message.Record{ID: receipt.ID, Message: message.Message{Account: "acme", ClientRef: "r"}})
		}
		for _, hasMore := range []bool{true, false} {
			rec := f.do("POST", "/v1/messages/cancel?client_ref=r", "")
			if want := fmt.Sprintf(`"has_more":%v`, hasMore); rec.Code != 200 ||
				!strings.Contains(rec.Body.String(), want) {
				t.Errorf("with %d pending messages: got %d %.100s …, want %s",
					len(lifecycle.pendingRecords), rec.Code, rec.Body, want)
			}
			lifecycle.pendingRecords = nil // from now on, no message is pending
		}
	})
}
