package httpapi

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"

	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// stalledWriter is a client that reads nothing until resume is closed.
type stalledWriter struct {
	duplexRecorder
	resume chan struct{}
}

func (w stalledWriter) Write(p []byte) (int, error) {
	<-w.resume
	return len(p), nil
}

// largePageService lists one MiB of messages.
type largePageService struct{ MessageService }

func (largePageService) FindResends(context.Context, string, ...message.Record) (message.Resends, error) {
	return nil, nil
}

func (largePageService) List(context.Context, message.Query) (message.Page, error) {
	m := message.Message{Channel: message.ChannelArchive, To: strings.Repeat("x", 1<<20)}
	return message.Page{Records: []message.Record{{Message: m}}}, nil
}

func TestUnreadResponsesAreLimitedToTheAccountsShare(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.Messages = largePageService{} })
		resume := make(chan struct{})
		var statuses []int
		for range 5 { // the budget has 8 MiB, and one account may use half
			w := stalledWriter{duplexRecorder{httptest.NewRecorder()}, resume}
			go f.Handler().ServeHTTP(w, newRequest(http.MethodGet, "/v1/messages", ""))
			synctest.Wait()
			statuses = append(statuses, w.Code)
		}
		neighbor := f.callHandler(http.MethodGet, "/v1/messages", "", "Authorization",
			"Bearer "+multiAccountAPIKey, headerAccount, "neighbor", headerPlan, "basic")
		close(resume)
		synctest.Wait()
		got := fmt.Sprint(statuses, neighbor.Code, f.responseBudget.pool.TotalInUse())
		if want := "[200 200 200 200 503] 200 0"; got != want {
			t.Errorf("statuses, the neighbor's status and leaked bytes are %s, want %s", got, want)
		}
	})
}

// largeCancelService has 50 pending messages of 100 KiB.
type largeCancelService struct{ MessageService }

func (largeCancelService) FindPending(
	context.Context, string, string, message.Mode, int,
) ([]message.ID, error) {
	ids := make([]message.ID, 50)
	for i := range ids {
		ids[i][0] = byte(i)
	}
	return ids, nil
}

func (largeCancelService) StopCampaign(context.Context, string, string, message.Mode) error {
	return nil
}

func (largeCancelService) CancelStored(_ context.Context, _ string, id message.ID) (message.Record, error) {
	m := message.Message{Channel: message.ChannelArchive, To: strings.Repeat("x", 100<<10)}
	return message.Record{ID: id, Message: m}, nil
}

func (largeCancelService) CancelBatch(context.Context, string, []message.ID) []message.Record {
	return nil
}

// canceledEarlierService has the messages of largeCancelService, but none is pending.
type canceledEarlierService struct{ largeCancelService }

func (canceledEarlierService) FindPending(
	context.Context, string, string, message.Mode, int,
) ([]message.ID, error) {
	return nil, nil
}

func (canceledEarlierService) List(context.Context, message.Query) (message.Page, error) {
	records := make([]message.Record, 50)
	for i := range records {
		records[i].ID[0] = byte(i)
	}
	return message.Page{Records: records}, nil
}

// A client recognizes a message that an earlier response has counted only by finding it in the list.
func TestRepeatedCancelCountsOnlyWhatItLists(t *testing.T) {
	resp, err := Campaigns{Messages: canceledEarlierService{}}.Cancel(t.Context(), "client_ref=a", NewMessageView)
	if err != nil || resp.Canceled != 11 || len(resp.Data) != 11 {
		t.Errorf("got %d canceled and %d listed (%v), want 11 of each", resp.Canceled, len(resp.Data), err)
	}
}

func TestCancelCountsMoreMessagesThanItLists(t *testing.T) {
	f := newFixture(t, func(c *Config) { c.Messages = largeCancelService{c.Messages} })
	got := f.callHandler(http.MethodPost, "/v1/messages/cancel?client_ref=a", "").Body.String()
	listed := strings.Count(got, `"channel"`)
	if !strings.HasPrefix(got, `{"canceled":50,`) || listed != 11 {
		t.Errorf("got %.40s with %d messages, want 50 canceled and 11 listed", got, listed)
	}
}

func TestQueuedErrorsOfABatchAreCharged(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f, resume := newFixture(t), make(chan struct{})
		f.wal.appendErr = func(*message.Message) error { <-resume; return nil }
		line := `{"channel":"email","headers":{"":""`
		for i := range 2 * problem.MaxErrors {
			line += fmt.Sprintf(`,"%d":""`, i)
		}
		const count = 100
		r := newRequest(http.MethodPost, "/v1/messages/batch",
			validMessage+strings.Repeat("\n"+line+"}}", count), headerContentType, mediaTypeNDJSON)
		w := httptest.NewRecorder()
		go f.Handler().ServeHTTP(duplexRecorder{w}, r)
		synctest.Wait()
		charged := f.intake.bodyBudget.BytesInUse()
		close(resume)
		synctest.Wait()
		if charged < int64(w.Body.Len()) || f.intake.bodyBudget.BytesInUse() != 0 {
			t.Errorf("%d bytes were charged for results of %d bytes, and %d still are",
				charged, w.Body.Len(), f.intake.bodyBudget.BytesInUse())
		}
		if n := strings.Count(w.Body.String(), `"pointer"`); n != count*problem.MaxErrors {
			t.Errorf("got %d errors for %d lines, want %d each", n, count, problem.MaxErrors)
		}
	})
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
