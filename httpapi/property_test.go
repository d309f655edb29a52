package httpapi

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/wal/message"

	dto "github.com/prometheus/client_model/go"
	"pgregory.net/rapid"
)

// blockingMessageService is a MessageService whose lookups block until they are canceled, as if the
// database were unresponsive.
type blockingMessageService struct{ MessageService }

func (blockingMessageService) Get(ctx context.Context, _ string, _ message.ID) (message.Record, error) {
	<-ctx.Done()
	return message.Record{}, ctx.Err()
}

func (blockingMessageService) List(ctx context.Context, _ message.Query) (message.Page, error) {
	<-ctx.Done()
	return message.Page{}, ctx.Err()
}

func (blockingMessageService) WaitUntilStored(ctx context.Context, _ string, _ message.ID) (message.State, error) {
	<-ctx.Done()
	return message.State{}, ctx.Err()
}

// For any submission, the HTTP response must be sent as soon as the WAL returns its receipt, even
// if the database is unresponsive. If the request has the header "Prefer: wait", the response may
// be delayed, but only for as long as the header asks.
func TestProperty16_ResponseWaitsOnlyForWAL(t *testing.T) {
	testenv.CheckProperty(t, func(rt *rapid.T) {
		body := fmt.Sprintf(`{"channel":"archive","body":%q,"priority":%q}`,
			rapid.StringMatching(`[a-z]{1,20}`).Draw(rt, "body"),
			rapid.SampledFrom([]string{"critical", "high", "normal", "low"}).Draw(rt, "priority"))
		appendTime := time.Duration(rapid.IntRange(0, 5000).Draw(rt, "append")) * time.Millisecond
		wait := rapid.IntRange(0, 40).Draw(rt, "wait")
		rapid.SyncTest(rt, func(rt *rapid.T) {
			wal := &fakeWAL{indexByIdempotencyKey: map[string]int{}, beforeAppend: func([]*message.Message) {
				time.Sleep(appendTime)
			}}
			cfg := testConfig(wal)
			cfg.Messages, cfg.MaxBufferedBytes = blockingMessageService{}, 1<<20
			api, err := New(cfg)
			if err != nil {
				rt.Fatal(err)
			}
			start := time.Now()
			rec := httptest.NewRecorder()
			api.Handler().ServeHTTP(rec,
				newRequest("POST", "/v1/messages", body, "Prefer", fmt.Sprintf("wait=%d", wait)))
			want := max(appendTime, time.Duration(min(wait, 30))*time.Second)
			if elapsed := time.Since(start); rec.Code != 202 || elapsed != want {
				rt.Fatalf("append takes %s, wait=%d: got %d after %s, want 202 after %s",
					appendTime, wait, rec.Code, elapsed, want)
			}
		})
	})
}

// The response to every accepted message contains a valid, unique ID by which the message can be
// looked up immediately.
func TestProperty17_EveryAcceptedMessageHasItsID(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		f := newFixture(t)
		n := rapid.IntRange(1, 50).Draw(t, "submissions")
		ids := make([]string, n)
		var wg sync.WaitGroup
		for i := range n {
			wg.Go(func() {
				rec := f.callHandler("POST", "/v1/messages", fmt.Sprintf(`{"channel":"archive","body":"%d"}`, i))
				var accepted struct{ ID string }
				if json.Unmarshal(rec.Body.Bytes(), &accepted) == nil && rec.Code == 202 {
					ids[i] = accepted.ID
				}
			})
		}
		wg.Wait()
		seenIDs := map[string]bool{}
		for i, text := range ids {
			id, err := message.ParseID(text)
			if err != nil || seenIDs[text] || time.Since(id.Time()).Abs() > time.Minute {
				t.Fatalf("submission %d: id %q: %v, seen before: %v", i, text, err, seenIDs[text])
			}
			seenIDs[text] = true
			if rec := f.callHandler("GET", "/v1/messages/"+text, ""); rec.Code != 200 ||
				!strings.Contains(rec.Body.String(), text) {
				t.Fatalf("get %s: %d %s", text, rec.Code, rec.Body)
			}
		}
	})
}

// For any sequence of requests, the metrics match the requests that were sent.
func TestProperty20_MetricsMatchRequests(t *testing.T) {
	requestKinds := []struct {
		target, body string
		header       []string
		code         string // expected problem code; empty if the request is accepted
		status       string
		route        string
	}{
		{"/v1/messages", validMessage, nil, "", "202", "POST /v1/messages"},
		{"/v1/messages", `{"channel":"archive","body":"b","priority":"low"}`, nil, "", "202", "POST /v1/messages"},
		{"/v1/messages", `{"channel":"archive"}`, nil, "invalid", "422", "POST /v1/messages"},
		{"/v1/messages", `{`, nil, "malformed", "400", "POST /v1/messages"},
		{"/v1/messages", validMessage, []string{"Authorization", ""}, "unauthenticated", "401", "POST /v1/messages"},
		{"/v1/messages/batch", validMessage, nil, "unsupported_media_type", "415", "POST /v1/messages/batch"},
		{"/elsewhere", validMessage, nil, "", "404", "none"},
	}
	testenv.CheckProperty(t, func(t *rapid.T) {
		f := newFixture(t)
		wantRequestCounts, rejectedCounts := map[string]float64{}, map[string]float64{}
		accepted := map[string]float64{}
		total := 0.0
		for _, i := range rapid.SliceOfN(rapid.IntRange(0, len(requestKinds)-1), 0, 60).Draw(t, "requests") {
			k := requestKinds[i]
			f.callHandler("POST", k.target, k.body, k.header...)
			wantRequestCounts[k.route+" "+k.status]++
			total++
			switch {
			case k.code != "":
				rejectedCounts[k.code]++
			case i == 0:
				accepted["archive normal"]++
			case i == 1:
				accepted["archive low"]++
			}
		}
		families, err := f.registry.Gather()
		if err != nil {
			t.Fatal(err)
		}
		checkCounters(t, families, "forebay_http_requests_total", wantRequestCounts, "route", "code")
		checkCounters(t, families, "forebay_submissions_rejected_total", rejectedCounts, "code")
		checkCounters(t, families, "forebay_messages_accepted_total", accepted, "channel", "priority")
		observationCount := 0.0
		for _, m := range findMetrics(families, "forebay_http_request_duration_seconds") {
			observationCount += float64(m.GetHistogram().GetSampleCount())
		}
		if observationCount != total {
			t.Fatalf("%v requests, %v observations", total, observationCount)
		}
		acceptedTotal, byCode, _ := f.SubmissionTotals()
		if want := accepted["archive normal"] + accepted["archive low"]; float64(acceptedTotal) != want {
			t.Fatalf("IngestTotals: got %d accepted, want %v", acceptedTotal, want)
		}
		for code, n := range rejectedCounts {
			if float64(byCode[code]) != n {
				t.Fatalf("IngestTotals: got rejections %v, want %v", byCode, rejectedCounts)
			}
		}
	})
}

func findMetrics(families []*dto.MetricFamily, name string) []*dto.Metric {
	for _, f := range families {
		if f.GetName() == name {
			return f.GetMetric()
		}
	}
	return nil
}

func checkCounters(t *rapid.T, families []*dto.MetricFamily, name string, want map[string]float64, labels ...string) {
	for _, m := range findMetrics(families, name) {
		var parts []string
		for _, l := range labels {
			for _, p := range m.GetLabel() {
				if p.GetName() == l {
					parts = append(parts, p.GetValue())
				}
			}
		}
		key := strings.Join(parts, " ")
		if got := m.GetCounter().GetValue(); got != want[key] {
			t.Fatalf("%s{%s}: got %v, want %v", name, key, got, want[key])
		}
	}
}
