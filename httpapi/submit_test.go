package httpapi

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/httpapi/body"
	"forebay/httpapi/payload"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

func TestAcceptedResponseFormat(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		rec := f.do("POST", "/v1/messages", validMessage)
		record := f.wal.allRecords()[0]
		want := fmt.Sprintf(`{"id":"%s","status":"accepted","accepted_at":"%s"}`,
			record.ID, record.ID.Time().Format("2006-01-02T15:04:05.000Z"))
		if got := rec.Body.String(); got != want {
			t.Errorf("got  %s\nwant %s", got, want)
		}
		if got, want := rec.Header().Get("Location"), "/v1/messages/"+record.ID.String(); got != want {
			t.Errorf("got Location %q, want %q", got, want)
		}
		if id := rec.Header().Get("X-Request-Id"); !regexp.MustCompile(`^[0-9a-f]{16}$`).MatchString(id) ||
			record.RequestID != id {
			t.Errorf("got request id %q, in the message %q", id, record.RequestID)
		}
	})
}

func TestWALReceivesAllSubmittedFields(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		sendAt := time.Now().Add(time.Hour).UTC().Truncate(time.Millisecond)
		const trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
		rec := f.do("POST", "/v1/messages",
			`{"channel":"email","to":"a@b.example","subject":"s\u00e4","body":"b","html":"<p>",`+
				`"priority":"critical","send_at":"`+
				sendAt.Format(time.RFC3339Nano)+
				`","ttl_seconds":60,"client_ref":"r","metadata":{"b":"2","a":"1"},"callback_url":"https://x.example/"}`,
			"Authorization", "bearer "+testModeAPIKey, "Traceparent", trace, "Idempotency-Key", `"k\"1"`)
		if rec.Code != 202 {
			t.Fatalf("got %d %s", rec.Code, rec.Body)
		}
		got := f.wal.allRecords()[0].Message
		want := message.Message{Account: testAccount, Channel: message.ChannelEmail,
			Priority: message.Critical, Test: true,
			To: "a@b.example", Subject: "sä", Body: "b", HTML: "<p>", SendAt: sendAt, TTL: time.Minute, ClientRef: "r",
			Metadata:       []message.MetadataPair{{Key: "a", Value: "1"}, {Key: "b", Value: "2"}},
			CallbackURL:    "https://x.example/",
			IdempotencyKey: account.TestNamespace + `k"1`, TraceParent: trace,
			RequestID: rec.Header().Get("X-Request-Id")}
		want.Fingerprint = want.PayloadFingerprint()
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("message (-want +got):\n%s", diff)
		}
	})
}

func TestTraceParentFieldOverridesHeaderAndIsNotFingerprinted(t *testing.T) {
	const field = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
	const header = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00"
	routes := map[string]string{
		"/v1/messages": mediaTypeJSON, "/v1/messages/batch": mediaTypeNDJSON,
	}
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		f.do("POST", "/v1/messages", validMessage, "Idempotency-Key", "untraced")
		for path, mediaType := range routes {
			for value, want := range map[string]string{
				`"` + field + `"`: field, `"` + field + `\r\nBcc: x"`: header, `""`: header,
				`null`: header, `7`: header, `{"traceparent":[]}`: header,
			} {
				n := len(f.wal.allRecords())
				rec := f.do("POST", path, `{"traceparent":`+value+","+validMessage[1:],
					"Content-Type", mediaType, "Traceparent", header,
					"Idempotency-Key", fmt.Sprint(n))
				records := f.wal.allRecords()
				if len(records) != n+1 {
					t.Fatalf("%s with %s: got %d %s", path, value, rec.Code, rec.Body)
				}
				if got := records[n].TraceParent; got != want {
					t.Errorf("%s with %s: got %q, want %q", path, value, got, want)
				}
				if records[n].Fingerprint != records[0].Fingerprint {
					t.Errorf("%s with %s: the fingerprint has changed", path, value)
				}
			}
		}
	})
}

func TestDefaultsAreAppliedButNotFingerprinted(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.DefaultTTL = time.Hour })
		f.do("POST", "/v1/messages",
			`{"channel":"email","to":"a@b.example","subject":"s","body":"b","send_at":"2020-01-01T00:00:00Z"}`,
			"Idempotency-Key", "k")
		f.do("POST", "/v1/messages", validMessage, "Traceparent",
			"00-00000000000000000000000000000000-b7ad6b7169203331-01")
		records := f.wal.allRecords()
		if m := records[0]; m.TTL != time.Hour || m.Priority != message.Normal || !m.SendAt.IsZero() ||
			m.CallbackURL != "https://acme.example/status" ||
			m.ContentExpiresAt.Sub(time.Now().Add(time.Hour)).Abs() > time.Minute {
			t.Errorf("got %+v", m)
		}
		if m := records[1]; m.TTL != 0 || m.TraceParent != "" || m.Fingerprint != (message.Fingerprint{}) {
			t.Errorf("got %+v", m)
		}
		// Defaults are not part of the idempotency fingerprint, so a retry is still recognized
		// after a default has changed.
		f.cfg.DefaultTTL = 2 * time.Hour
		rec := f.do("POST", "/v1/messages",
			`{"channel":"email","to":"a@b.example","subject":"s","body":"b","send_at":"2020-01-01T00:00:00Z"}`,
			"Idempotency-Key", `"k"`)
		if rec.Code != 202 || rec.Header().Get("Idempotent-Replayed") != "true" ||
			!strings.Contains(rec.Body.String(), records[0].ID.String()) {
			t.Errorf("got %d %v %s", rec.Code, rec.Header(), rec.Body)
		}
		if rec := f.do("POST", "/v1/messages", validMessage, "Idempotency-Key", "k"); rec.Code != 422 {
			t.Errorf("another payload: got %d", rec.Code)
		}
	})
}

func TestDisabledChannelIsRejected(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.Channels = payload.NewChannelSet(message.Channels[0]) })
		const email = `{"channel":"email","to":"a@b.example","subject":"s","body":"b"}`
		rec := f.do("POST", "/v1/messages", email)
		if rec.Code != 422 || !cmp.Equal(errorLocations(t, rec.Body.Bytes()), []string{"#/channel"}) {
			t.Errorf("got %d %s", rec.Code, rec.Body)
		}
		rec = f.do("POST", "/v1/messages", `{"channel":"email","to":"x"}`)
		if got := errorLocations(t, rec.Body.Bytes()); !cmp.Equal(got,
			[]string{"#/channel", "#/to", "#/body", "#/subject"}) {
			t.Errorf("message with several invalid fields: got errors for %v", got)
		}
		if rec := f.do("POST", "/v1/messages", email, "Authorization", "Bearer "+testModeAPIKey); rec.Code != 202 {
			t.Errorf("a test message, which needs no provider: got %d %s", rec.Code, rec.Body)
		}
	})
}

func TestPreferWaitReturns201OnceStored(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		returnStoredState := func(context.Context, message.ID) (message.State, error) {
			return message.State{Status: message.Stored}, nil
		}
		failingWait := func(context.Context, message.ID) (message.State, error) {
			return message.State{}, message.ErrUnavailable
		}
		tests := []struct {
			prefer                string
			wait                  func(context.Context, message.ID) (message.State, error)
			status                int
			wantPreferenceApplied string
		}{
			{"wait=5", returnStoredState, 201, "wait=5"},
			{"respond-async, wait=100", returnStoredState, 201, "wait=30"},
			{`foo="a", WAIT = "2"; x=y`, returnStoredState, 201, "wait=2"},
			{"wait=5", failingWait, 202, "wait=5"},
			{"wait=99999999999999999999", returnStoredState, 201, "wait=30"},
			{"wait=0", returnStoredState, 202, ""},
			{"wait=-1", returnStoredState, 202, ""},
			{"respond-async", returnStoredState, 202, ""},
			{"", returnStoredState, 202, ""},
		}
		for _, tt := range tests {
			f := newFixture(t)
			f.messages.waitUntilStored = tt.wait
			rec := f.do("POST", "/v1/messages", validMessage, "Prefer", tt.prefer)
			if rec.Code != tt.status || rec.Header().Get("Preference-Applied") != tt.wantPreferenceApplied {
				t.Errorf("Prefer %q: got %d, applied %q; want %d, %q",
					tt.prefer, rec.Code, rec.Header().Get("Preference-Applied"), tt.status, tt.wantPreferenceApplied)
			}
			if strings.Contains(rec.Body.String(), `"stored"`) != (tt.status == 201) {
				t.Errorf("Prefer %q: got %s", tt.prefer, rec.Body)
			}
		}
	})
}

func TestDrainRejectsNewSubmissions(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		waiting := make(chan struct{})
		f.messages.waitUntilStored = func(ctx context.Context, _ message.ID) (message.State, error) {
			close(waiting)
			<-ctx.Done()
			return message.State{}, ctx.Err()
		}
		f.serve(t)
		done := make(chan *httptest.ResponseRecorder)
		go func() { done <- f.do("POST", "/v1/messages", validMessage, "Prefer", "wait=30") }()
		<-waiting
		f.Drain(0)
		if rec := <-done; rec.Code != 202 {
			t.Errorf("in flight: got %d, want 202", rec.Code)
		}
		for _, target := range []string{"/v1/messages", "/v1/messages/batch"} {
			rec := f.do("POST", target, validMessage)
			if rec.Code != 503 || rec.Header().Get("Connection") != "close" || rec.Header().Get("Retry-After") == "" {
				t.Errorf("%s: got %d %v", target, rec.Code, rec.Header())
			}
			checkProblem(t, rec, "draining")
		}
		if rec := f.do("GET", "/healthz", ""); rec.Code != 200 {
			t.Errorf("healthz: got %d", rec.Code)
		}
	})
}

func TestReadyzReportsReadiness(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		for status, want := range map[string]int{"ready": 200, "degraded": 200, "unready": 503} {
			f := newFixture(t, func(c *Config) { c.Health = fakeHealth{status: status} })
			rec := f.do("GET", "/readyz", "")
			if body := `{"checks":{"wal":{"status":"ok"}},"status":"` + status + `"}`; rec.Code != want ||
				!sameJSON(rec.Body.String(), body) {
				t.Errorf("%s: got %d %s", status, rec.Code, rec.Body)
			}
		}
	})
}

func sameJSON(a, b string) bool {
	var x, y any
	return json.Unmarshal([]byte(a), &x) == nil && json.Unmarshal([]byte(b), &y) == nil && cmp.Equal(x, y)
}

func TestHandlerPanicBecomes503(t *testing.T) {
	f := newFixture(t)
	f.wal.submitsSynchronously = true
	f.wal.beforeAppend = func([]*message.Message) { panic("boom") }
	rec := f.callHandler("POST", "/v1/messages", validMessage)
	if rec.Code != 503 {
		t.Errorf("got %d", rec.Code)
	}
	checkProblem(t, rec, "unavailable")
	if text := f.logOutput.String(); !strings.Contains(text, "boom") || !strings.Contains(text, "goroutine") {
		t.Errorf("the panic was not logged: %s", text)
	}
	f.wal.beforeAppend = func([]*message.Message) { panic(http.ErrAbortHandler) }
	defer func() {
		if v := recover(); v != http.ErrAbortHandler {
			t.Errorf("got panic %v", v)
		}
	}()
	f.callHandler("POST", "/v1/messages", validMessage)
}

// A client that disconnects during the WAL append is logged with status 499, not as a server error.
func TestClientDisconnectIsNotLoggedAsError(t *testing.T) {
	f := newFixture(t)
	ctx, cancel := context.WithCancel(context.Background())
	f.wal.beforeAppend = func([]*message.Message) { cancel() }
	f.wal.appendErr = func(*message.Message) error { return ctx.Err() }
	func() {
		defer func() {
			if v := recover(); v != http.ErrAbortHandler {
				t.Errorf("got panic %v", v)
			}
		}()
		f.Handler().ServeHTTP(httptest.NewRecorder(), newRequest("POST", "/v1/messages", validMessage).WithContext(ctx))
	}()
	if text := f.logOutput.String(); strings.Contains(text, "ERROR") || !strings.Contains(text, `"status":499`) {
		t.Errorf("got log %s", text)
	}
}

func TestBodiesAreChargedToMemoryBudget(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.MaxBufferedBytes = 40 << 10 })
		if rec := f.do("POST", "/v1/messages", validMessage); rec.Code != 202 {
			t.Fatalf("got %d", rec.Code)
		}
		othersReservation := body.Reservation{Bytes: 40<<10 - 10, Owner: "others"}
		if !f.intake.bodyBudget.Reserve(t.Context(), othersReservation) {
			t.Fatal("cannot reserve memory for the test")
		}
		if rec := f.do("POST", "/v1/messages", validMessage); rec.Code != 503 {
			t.Errorf("over the limit: got %d", rec.Code)
		}
		f.intake.bodyBudget.Release(othersReservation)
		for _, text := range []string{validMessage, "{", strings.Repeat("x", 9<<10), `{"channel":"archive"}`} {
			f.do("POST", "/v1/messages", text)
		}
		if n := f.intake.bodyBudget.BytesInUse(); n != 0 {
			t.Errorf("%d bytes are still reserved, want 0", n)
		}
	})
}

func TestGetAndListReturnAcceptedMessages(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		doc := openAPIDoc(t)
		for i := range 5 {
			f.do("POST", "/v1/messages",
				fmt.Sprintf(`{"channel":"archive","to":"t","body":"b","client_ref":"r%d","metadata":{"k":"v"}}`, i%2))
		}
		records := f.wal.allRecords()
		r := newRequest("GET", "/v1/messages/"+records[0].ID.String(), "")
		rec := httptest.NewRecorder()
		f.roundTrip(rec, r)
		at := records[0].ID.Time().Format("2006-01-02T15:04:05.000Z")
		want := `{"id":"` + records[0].ID.String() +
			`","channel":"archive","to":"t","status":"accepted","final":false,"priority":"normal","client_ref":"r0",` +
			`"metadata":{"k":"v"},"accepted_at":"` + at + `"}`
		if rec.Code != 200 || rec.Body.String() != want {
			t.Errorf("got %d %s\nwant %s", rec.Code, rec.Body, want)
		}
		checkMatchesOpenAPI(t, doc, f.API, r, "", rec)

		var listedIDs []string
		cursor := ""
		for range 10 {
			target := "/v1/messages?limit=2"
			if cursor != "" {
				target += "&cursor=" + cursor
			}
			r := newRequest("GET", target, "")
			rec := httptest.NewRecorder()
			f.roundTrip(rec, r)
			checkMatchesOpenAPI(t, doc, f.API, r, "", rec)
			var page struct {
				Data       []struct{ ID string }
				HasMore    bool   `json:"has_more"`
				NextCursor string `json:"next_cursor"`
			}
			if err := json.Unmarshal(rec.Body.Bytes(), &page); err != nil || rec.Code != 200 {
				t.Fatalf("got %d %s", rec.Code, rec.Body)
			}
			for _, m := range page.Data {
				listedIDs = append(listedIDs, m.ID)
			}
			cursor = page.NextCursor
			if !page.HasMore {
				break
			}
		}
		var all []string
		for i := range records {
			all = append(all, records[len(records)-1-i].ID.String())
		}
		if diff := cmp.Diff(all, listedIDs); diff != "" {
			t.Errorf("pages (-want +got):\n%s", diff)
		}
		f.messages.err = message.ErrUnavailable
		if rec := f.do("GET", "/v1/messages", ""); rec.Code != 503 {
			t.Errorf("store down: got %d", rec.Code)
		}
	})
}

// GET /v1/messages lists status callbacks only if the query has channel=webhook, so that callbacks
// do not crowd out the account's own messages. The test also checks that an unescaped "+" in a
// filter matches a literal plus sign, and that empty parameters are ignored.
func TestListHidesCallbacksByDefault(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		for range 3 {
			f.do("POST", "/v1/messages", `{"channel":"archive","to":"+4915112345678","body":"b"}`)
			if _, err := f.wal.Append(t.Context(), &message.Message{
				Account: testAccount, Channel: message.ChannelWebhook, To: "https://x.example/", IsCallback: true,
			}); err != nil {
				t.Fatal(err)
			}
		}
		for query, want := range map[string]int{
			"": 3, "?channel=webhook&to=https://x.example/": 3, "?to=https://x.example/": 0,
			"?to=+4915112345678": 3, "?to=%2B4915112345678": 3, "?to=4915112345678": 0,
			"?accepted_after=2026-01-01T00:00:00+01:00":                                         3,
			"?status=&channel=&to=&client_ref=&accepted_after=&accepted_before=&limit=&cursor=": 3,
		} {
			var page struct{ Data []struct{ ID string } }
			rec := f.do("GET", "/v1/messages"+query, "")
			if err := json.Unmarshal(rec.Body.Bytes(), &page); err != nil || rec.Code != 200 || len(page.Data) != want {
				t.Errorf("%s: got %d with %d messages, want %d: %s", query, rec.Code, len(page.Data), want, rec.Body)
			}
		}
	})
}

func TestMessageViewHasEveryDocumentedField(t *testing.T) {
	at := time.Date(2026, 11, 23, 13, 20, 0, 5e6, time.UTC)
	id := message.NewID(uint64(at.UnixMilli()), 1, 2, message.High, 3)
	record := message.Record{ID: id,
		Message: message.Message{
			Channel: message.ChannelEmail, Test: true, Type: "a.b", IsTestEvent: true, EventID: id,
			Priority: message.High, To: "t", ClientRef: "r", ResendOf: id, TTL: time.Hour,
			Metadata: []message.MetadataPair{{Key: "k", Value: "v"}},
		},
		State: message.State{Status: message.Failed, MaybeSent: true, StoredAt: at, ScheduledAt: at, SentAt: at,
			DeliveredAt: at, ReadAt: at, FailedAt: at, NextAttemptAt: at,
			HoldReason: "retry", Hold: &message.RateLimitHoldDetails{LimitScope: "provider", RequestsPerMinute: 16},
			ProviderID: "p", DuplicateOf: id,
			Error: &message.Failure{Code: "c", Category: "provider", ChannelCode: "1", Message: "m"},
			Attempts: []message.Attempt{
				{Number: 1, At: at, Outcome: "failed", ChannelCode: "1", Duration: time.Second},
			}}}
	record.RecipientStates = []message.RecipientState{{Address: "t", Status: message.Failed, Error: record.Error}}
	record.Pricing = &message.Pricing{}
	record.HasFallback, record.IsFallback = true, true
	record.Deliveries = []message.Record{record}
	req := &apiRequest{w: httptest.NewRecorder(), r: newRequest("GET", "/", "")}
	view := NewMessageView(&record)
	view.Resend, view.OriginalArrived = &ResendView{id, "failed"}, true
	if err := req.writeJSON(view); err != nil {
		t.Fatal(err)
	}
	var got map[string]any
	if err := json.Unmarshal(req.w.(*httptest.ResponseRecorder).Body.Bytes(), &got); err != nil {
		t.Fatal(err)
	}
	documented := openAPIDoc(t).Components.Schemas["Message"].Value.Properties
	for name := range documented {
		if _, ok := got[name]; !ok {
			t.Errorf("field %s is missing", name)
		}
	}
	if len(got) != len(documented) {
		t.Errorf("got fields %v", maps.Keys(got))
	}
	if got["stored_at"] != "2026-11-23T13:20:00.005Z" || got["expires_at"] != "2026-11-23T14:20:00.005Z" {
		t.Errorf("got times %v, %v", got["stored_at"], got["expires_at"])
	}
}
