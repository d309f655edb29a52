package httpapi

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/google/go-cmp/cmp"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// fakeMessageOperations implements the MessageService methods for canceling, resending, usage and
// suppression lists, on top of a fixture's WAL.
type fakeMessageOperations struct {
	fixture     *fixture
	inFlightIDs map[message.ID]bool // messages that can be neither canceled nor resent
	finishedIDs map[message.ID]bool
	err         error

	pendingRecords   []message.Record // searched by FindPending
	findErr          error            // returned by FindPending
	recordErr        error            // returned by StopCampaign
	resendableRecord *message.Record  // if set, returned by GetRecordForResend for every ID
	suppressions     []message.Suppression
	importedCount    int // of the entries that were passed to ImportSuppressions

	mu          sync.Mutex
	canceledIDs map[message.ID]bool
}

func (l *fakeMessageOperations) Cancel(ctx context.Context, account string, id message.ID) (message.Record, error) {
	r, err := l.CancelStored(ctx, account, id)
	if errors.Is(err, ErrStillPending) && l.recordErr == nil {
		err = ErrCancelPending
	}
	return r, err
}

func (l *fakeMessageOperations) StopCampaign(context.Context, string, string, message.Mode) error {
	return l.recordErr
}

func (l *fakeMessageOperations) CancelStored(
	ctx context.Context, account string, id message.ID,
) (message.Record, error) {
	r, err := l.fixture.messages.Get(ctx, account, id)
	if err = errors.Join(err, l.err); err != nil {
		return r, err
	}
	if l.finishedIDs[id] {
		r.Status = message.Sent
		return r, ErrNotCancelable
	}
	if l.inFlightIDs[id] {
		return r, ErrStillPending
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.canceledIDs[id] = true
	r.Status = message.Canceled
	return r, nil
}

// CancelBatch leaves all messages to CancelStored.
func (*fakeMessageOperations) CancelBatch(context.Context, string, []message.ID) []message.Record {
	return nil
}

func (l *fakeMessageOperations) CountByClientRef(
	context.Context, string, string, message.Mode,
) (message.Counts, error) {
	return nil, l.err
}

func (*fakeMessageOperations) BeginResend() (end func()) { return func() {} }

func (l *fakeMessageOperations) GetRecordForResend(
	ctx context.Context, account string, id message.ID,
) (message.Record, error) {
	if l.resendableRecord != nil {
		return *l.resendableRecord, nil
	}
	r, err := l.fixture.messages.GetWithContent(ctx, account, id)
	if err == nil && l.inFlightIDs[id] {
		err = ErrNotResendable
	}
	return r, err
}

// ResendHistories builds each message's resend history from the resent copies only, and omits the
// original message. Every message in a fakeWAL stays pending, and a pending original in the history
// would prevent any resend.
func (l *fakeMessageOperations) ResendHistories(
	_ context.Context, _ string, records []message.Record,
) ([]message.ResendHistory, error) {
	histories := make([]message.ResendHistory, len(records))
	for i := range records {
		for _, r := range l.fixture.wal.allRecords() {
			if !r.ResendOf.IsZero() && r.ResendGroup() == records[i].ResendGroup() {
				histories[i].Add(&r)
			}
		}
	}
	return histories, nil
}

func (l *fakeMessageOperations) FindPending(
	_ context.Context, account, ref string, _ message.Mode, limit int,
) (ids []message.ID, err error) {
	for _, r := range l.pendingRecords {
		if r.Account == account && r.ClientRef == ref && len(ids) < limit {
			ids = append(ids, r.ID)
		}
	}
	return ids, l.findErr
}

func (l *fakeMessageOperations) UpdateSuppressions(_ context.Context, list []message.Suppression, _ int) error {
	if l.err != nil {
		return l.err
	}
	for _, s := range list {
		s.CreatedAt = s.CreatedAt.UTC().Truncate(time.Second)
		l.suppressions = slices.DeleteFunc(l.suppressions, func(existing message.Suppression) bool {
			return existing.Account == s.Account && existing.Address == s.Address
		})
		if s.Reason != "" {
			l.suppressions = append(l.suppressions, s)
		}
	}
	slices.SortFunc(l.suppressions, func(a, b message.Suppression) int { return strings.Compare(a.Address, b.Address) })
	return nil
}

func (l *fakeMessageOperations) ImportSuppressions(ctx context.Context, list []message.Suppression, limit int) error {
	l.importedCount += len(list)
	return l.UpdateSuppressions(ctx, list, limit)
}

func (l *fakeMessageOperations) ListSuppressions(
	_ context.Context, account, from string, limit int,
) (list []message.Suppression, err error) {
	for _, s := range l.suppressions {
		if s.Account == account && s.Address >= from && len(list) < limit {
			list = append(list, s)
		}
	}
	return list, nil
}

func (l *fakeMessageOperations) Usage(_ context.Context, q message.UsageQuery) ([]message.UsageCount, error) {
	return []message.UsageCount{
		{Day: q.From, Channel: message.ChannelEmail, Status: message.Failed, Count: 2},
		{Day: q.To.AddDate(0, 0, -1), Channel: message.ChannelEmail, Status: message.Queued, Count: 40}}, l.err
}

func newLifecycleFixture(t testingT, options ...func(*Config)) (*fixture, *fakeMessageOperations) {
	lifecycle := &fakeMessageOperations{inFlightIDs: map[message.ID]bool{}, canceledIDs: map[message.ID]bool{}}
	f := newFixture(t,
		append(options, func(c *Config) { c.Messages.(*fakeMessageService).fakeMessageOperations = lifecycle })...)
	lifecycle.fixture = f
	return f, lifecycle
}

func (f *fixture) mustSubmit(t *testing.T, body string) message.ID {
	t.Helper()
	if rec := f.do("POST", "/v1/messages", body); rec.Code != http.StatusAccepted {
		t.Fatalf("submit: %d %s", rec.Code, rec.Body)
	}
	records := f.wal.allRecords()
	return records[len(records)-1].ID
}

func TestCancelByIDAndByClientRef(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f, lifecycle := newLifecycleFixture(t)
		cancelableID := f.mustSubmit(t, `{"channel":"archive","body":"x","client_ref":"r"}`)
		inFlightID := f.mustSubmit(t, `{"channel":"archive","body":"y","client_ref":"r"}`)
		onlyMatchID := f.mustSubmit(t, `{"channel":"archive","body":"z","client_ref":"late"}`)
		lifecycle.inFlightIDs[inFlightID], lifecycle.finishedIDs = true, map[message.ID]bool{onlyMatchID: true}
		for _, c := range []struct {
			target string
			header []string
			status int
			code   string // a problem code or other text that the response body must contain
		}{
			{"/v1/messages/" + cancelableID.String() + "/cancel", nil, 200, `"status":"canceled"`},
			{"/v1/messages/" + cancelableID.String() + "/cancel", nil, 200, `"status":"canceled"`},
			{"/v1/messages/" + inFlightID.String() + "/cancel", nil, 202, `"id":"` + inFlightID.String()},
			{"/v1/messages/" + onlyMatchID.String() + "/cancel", nil, 409, "not_cancelable"},
			{"/v1/messages/" + cancelableID.String()[:24] + "000000000000/cancel", nil, 404, "not_found"},
			{"/v1/messages/nonsense/cancel", nil, 404, "not_found"},
			{"/v1/messages/" + cancelableID.String() + "/cancel", []string{"Authorization", ""}, 401,
				"unauthenticated"},
			{"/v1/messages/" + cancelableID.String() + "/cancel",
				[]string{"Authorization", "Bearer " + suspendedAPIKey}, 403, "suspended"},
			{"/v1/messages/" + cancelableID.String() + "/destroy", nil, 404, "not_found"},
			{"/v1/messages/" + cancelableID.String(), nil, 405, "method_not_allowed"},
			{"/v1/messages/cancel?client_ref=r", nil, 202, `"canceled":1`},
			{"/v1/messages/cancel?client_ref=late", nil, 409, "not_cancelable"},
			{"/v1/messages/cancel?client_ref=unheard", nil, 404, "not_found"},
			{"/v1/messages/cancel", nil, 422, "invalid"},
			{"/v1/messages/cancel?client_ref=r&all=1", nil, 400, "malformed"},
		} {
			rec := f.do("POST", c.target, "", c.header...)
			if rec.Code != c.status || !strings.Contains(rec.Body.String(), c.code) {
				t.Errorf("POST %s: %d %s, want %d with %s", c.target, rec.Code, rec.Body, c.status, c.code)
			}
		}
		lifecycle.err = errors.New("secret internal detail")
		rec := f.do("POST", "/v1/messages/"+cancelableID.String()+"/cancel", "")
		if rec.Code != 503 || strings.Contains(rec.Body.String(), "secret") || rec.Header().Get("Retry-After") == "" {
			t.Errorf("internal error: got %d %s, want 503 with Retry-After and without the error text",
				rec.Code, rec.Body)
		}
		f.Drain(0)
		if rec := f.do("POST", "/v1/messages/"+cancelableID.String()+"/cancel", ""); rec.Code != 503 ||
			!strings.Contains(rec.Body.String(), "draining") {
			t.Errorf("while draining: %d %s, want 503 draining", rec.Code, rec.Body)
		}
	})
}

func TestUsageIsServedAsJSONOrCSV(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f, _ := newLifecycleFixture(t)
		rec := f.do("GET", "/v1/usage?month=2026-02", "")
		var got UsageView
		if err := json.Unmarshal(rec.Body.Bytes(), &got); err != nil {
			t.Fatalf("decode response %s: %v", rec.Body, err)
		}
		want := UsageView{Account: testAccount, Month: "2026-02", Total: 42, Data: []DailyUsageCount{
			{"2026-02-01", "email", "failed", 2}, {"2026-02-28", "email", "queued", 40}}}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("usage (-want +got):\n%s", diff)
		}
		const wantCSV = "day,channel,status,count\n2026-02-01,email,failed,2\n2026-02-28,email,queued,40\n"
		for _, c := range []struct {
			target, accept string
			status         int
			body           string
		}{
			{"/v1/usage?month=2026-02&format=csv", "", 200, wantCSV},
			{"/v1/usage?month=2026-02", "text/csv", 200, wantCSV},
			{"/v1/usage?month=2026-02&format=json", "text/csv", 200, `"total":42`},
			{"/v1/usage?month=2026-02", "text/csv, application/json", 200, `"total":42`},
			{"/v1/usage?month=2026-02", "text/*", 200, wantCSV},
			{"/v1/usage?month=2026-02", "text/csv, */*", 200, wantCSV},
			{"/v1/usage?month=2026-02", "text/*, application/*", 200, `"total":42`},
			{"/v1/usage?month=2026-02", "text/csv;q=0, */*", 200, `"total":42`},
			{"/v1/usage", "", 200, `"month":"` + time.Now().UTC().Format("2006-01")},
			{"/v1/usage?month=2026-2", "", 422, "invalid"},
			{"/v1/usage?month=2026-13", "", 422, "invalid"},
			{"/v1/usage?format=xml", "", 422, "invalid"},
			{"/v1/usage?mont=2026-02", "", 400, "malformed"},
			{"/v1/usage", "image/png", 406, "not_acceptable"},
		} {
			rec := f.do("GET", c.target, "", "Accept", c.accept)
			if rec.Code != c.status || !strings.Contains(rec.Body.String(), c.body) {
				t.Errorf("GET %s as %q: %d %s, want %d with %s",
					c.target, c.accept, rec.Code, rec.Body, c.status, c.body)
			}
		}
	})
}

// fakeHookHandler is a fake ProviderWebhookHandler. It accepts a WhatsApp report if the signature
// equals the length of the body. The real handler expects an HMAC instead.
type fakeHookHandler struct {
	rejectedCount atomic.Int64 // calls of RecordRejectedReport

	processedInputs []string
	err             error
}

func (h *fakeHookHandler) VerifySubscription(q url.Values) (string, bool) {
	return q.Get("hub.challenge"), q.Get("hub.verify_token") == "token"
}

func (h *fakeHookHandler) Unsubscribe(_ context.Context, token string, confirmed bool) (string, error) {
	if token != "token" {
		return "", message.ErrNotFound
	}
	if confirmed {
		h.processedInputs = append(h.processedInputs, token)
	}
	return "", h.err
}

func (h *fakeHookHandler) ReceiveReport(_ context.Context, channel string, header http.Header, body []byte) error {
	if channel == "email" && header.Get(headerAuthorization) != "Bearer secret" ||
		channel == "whatsapp" && header.Get(headerHubSignature) != fmt.Sprint("sha256=", len(body)) {
		return problem.New(problem.Forbidden, "")
	}
	if h.err == nil {
		h.processedInputs = append(h.processedInputs, string(body))
	}
	return h.err
}

func (h *fakeHookHandler) ReceiveHTTPHook(_ context.Context, req HTTPHookRequest) error {
	if req.Provider+"/"+req.Token+"?"+req.Query != "sms/token?a=1" {
		return problem.New(problem.Forbidden, "")
	}
	_, err := req.ReadBody(true)
	return err
}

func (*fakeHookHandler) UsesTwilioPreset(string) bool { return true }

func (h *fakeHookHandler) RecordRejectedReport(string, http.Header, error) { h.rejectedCount.Add(1) }

func TestProviderWebhookRoutesVerifyAndProcessRequests(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		hook := &fakeHookHandler{}
		f := newFixture(t, func(c *Config) { c.Hooks = hook })
		const path = "/hooks/whatsapp"
		for _, c := range []struct {
			method, target, body, signature string
			err                             error
			status                          int
			wantText                        string
		}{
			{"GET", path + "?hub.mode=subscribe&hub.verify_token=token&hub.challenge=1158201444", "", "", nil, 200,
				"1158201444"},
			{"GET", path + "?hub.mode=subscribe&hub.verify_token=other&hub.challenge=1158201444", "", "", nil, 403,
				"forbidden"},
			{"POST", path, "{}", "sha256=2", nil, 200, "ok"},
			{"POST", path, "{ }", "sha256=2", nil, 403, "forbidden"},
			{"POST", path, "{}", "", nil, 403, "forbidden"},
			{"POST", path, "no", "sha256=2", problem.New(problem.Malformed, ""), 400, "malformed"},
			// A temporary error yields a 503, which makes Meta (WhatsApp's operator) resend its
			// request.
			{"POST", path, "{}", "sha256=2", message.ErrUnavailable, 503, "unavailable"},
			{"POST", path, strings.Repeat("x", maxProviderReportBytes+1), "sha256=4194305", nil, 413, "too_large"},
			{"POST", path, strings.Repeat("x", 3<<20), "sha256=3145728", nil, 200, "ok"},
			{"POST", "/hooks/email", "{}", "", nil, 403, "forbidden"},
			{"POST", "/hooks/email", "{}", "sha256=2", nil, 403, "forbidden"},
			{"GET", "/hooks/http/sms/token?a=1", "", "", nil, 200, "<Response/>"},
			{"POST", "/hooks/http/sms/token?a=1", strings.Repeat("x", maxHTTPHookBytes), "", nil, 200, "<Response/>"},
			{"POST", "/hooks/http/sms/token?a=1", strings.Repeat("x", maxHTTPHookBytes+1), "", nil, 413, "too_large"},
			{"POST", "/hooks/http/sms/other?a=1", strings.Repeat("x", maxHTTPHookBytes+1), "", nil, 403, "forbidden"},
			// A GET request must only show a confirmation button. It must not unsubscribe the
			// recipient, because email security scanners follow links.
			{"GET", "/unsubscribe/token", "", "", nil, 200, "<button>Unsubscribe</button>"},
			{"POST", "/unsubscribe/other", "List-Unsubscribe=One-Click", "", nil, 404, "not_found"},
		} {
			hook.err = c.err
			header := []string{"Authorization", ""}
			if c.signature != "" {
				header = append(header, headerHubSignature, c.signature)
			}
			rec := f.do(c.method, c.target, c.body, header...)
			if rec.Code != c.status || !strings.Contains(rec.Body.String(), c.wantText) {
				t.Errorf("%s %.60s %.10s: %d %.200s, want %d with %s",
					c.method, c.target, c.body, rec.Code, rec.Body, c.status, c.wantText)
			}
		}
		if len(hook.processedInputs) != 2 || hook.processedInputs[0] != "{}" {
			t.Errorf("processed %d bodies, want the two that got status 200", len(hook.processedInputs))
		}
		if count := hook.rejectedCount.Load(); count != 1 {
			t.Errorf("recorded %d reports whose body was not read, want the one that got status 413", count)
		}
		if reservedBytes := f.reportBodyBudget.BytesInUse(); reservedBytes != 0 {
			t.Errorf("%d bytes are still reserved, want 0", reservedBytes)
		}
	})
}

// An accepted_before value at or before the Unix epoch still acts as a filter. It must not become
// the zero time, which means no filter.
func TestAcceptedBeforeFilterIsClampedToUnixEpoch(t *testing.T) {
	for _, before := range []string{"0001-01-01T00:00:00Z", "0000-01-01T00:00:00Z", "1970-01-01T00:00:00Z"} {
		q, p := ParseQuery("accepted_before=" + before)
		if p != nil || !q.AcceptedBefore.Equal(time.UnixMilli(0)) {
			t.Errorf("%s: got %s, %v", before, q.AcceptedBefore, p)
		}
	}
}

// A response that is incomplete has the status 202 only if no further attempt can start. Otherwise
// the request fails with 503 unless it has canceled something, and never with 404 or 409.
func TestCancelByClientRefAcknowledgesOnlyWhatIsStopped(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f, lifecycle := newLifecycleFixture(t)
		submit := func(ref string) message.ID {
			return f.mustSubmit(t, `{"channel":"archive","body":"x","client_ref":"`+ref+`"}`)
		}
		for _, ref := range []string{"waiting", "mixed", "a b"} {
			submit(ref)
		}
		lifecycle.inFlightIDs = map[message.ID]bool{submit("sending"): true, submit("mixed"): true}
		unconfirmed, err := f.wal.Append(t.Context(),
			&message.Message{Account: testAccount, Channel: message.ChannelWhatsApp, ClientRef: "unconfirmed"})
		if err != nil {
			t.Fatal(err)
		}
		lifecycle.finishedIDs = map[message.ID]bool{submit("finished"): true, unconfirmed.ID: true}

		const incomplete, complete = `"incomplete":true`, `"canceled":1,"has_more":false,"data"`
		unrecorded, silent := message.ErrUnavailable, ErrNodeUnreachable
		for _, test := range []struct {
			ref                           string
			recordErr, findErr, cancelErr error
			status                        int
			wantText                      string
		}{
			{"waiting", nil, nil, nil, 200, complete},
			{"waiting", unrecorded, nil, nil, 200, complete},
			{"waiting", nil, silent, nil, 202, incomplete},
			{"waiting", unrecorded, silent, nil, 200, incomplete},
			{"waiting", nil, silent, silent, 503, "unavailable"},
			{"waiting", ErrTooManyStops, nil, nil, 429, "rate_limited"},
			{"sending", nil, nil, nil, 202, incomplete},
			{"sending", unrecorded, nil, nil, 503, "unavailable"},
			{"mixed", nil, nil, nil, 202, incomplete},
			{"mixed", unrecorded, nil, nil, 200, incomplete},
			{"finished", nil, nil, nil, 409, "not_cancelable"},
			{"finished", nil, silent, nil, 202, incomplete},
			{"finished", unrecorded, silent, nil, 503, "unavailable"},
			{"unconfirmed", nil, nil, nil, 202, `"has_more":false,"data"`},
			{"unconfirmed", unrecorded, nil, nil, 503, "unavailable"},
			{"unheard", nil, nil, nil, 404, "not_found"},
			{"unheard", nil, silent, nil, 202, incomplete},
			{"unheard", unrecorded, silent, nil, 503, "unavailable"},
			{"a+b", nil, silent, nil, 202, incomplete},
			{"c+d", nil, silent, nil, 202, incomplete},
			{"c+d", unrecorded, silent, nil, 503, "unavailable"},
			{strings.Repeat("x", 101), ErrTooManyStops, nil, nil, 404, "not_found"},
		} {
			lifecycle.recordErr, lifecycle.findErr, lifecycle.err = test.recordErr, test.findErr, test.cancelErr
			rec := f.do("POST", "/v1/messages/cancel?client_ref="+test.ref, "")
			if rec.Code != test.status || !strings.Contains(rec.Body.String(), test.wantText) {
				t.Errorf("%+v: got %d %s", test, rec.Code, rec.Body)
			}
		}
	})
}

func TestOnlyImportsOfOverOneThousandEntriesBypassTheJournal(t *testing.T) {
	for count, want := range map[int]int{1000: 0, 1001: 1001} {
		f, lifecycle := newLifecycleFixture(t)
		var file strings.Builder
		for i := range count {
			fmt.Fprintf(&file, "person%d@example.org\n", i)
		}

		rec := f.callHandler(http.MethodPut, "/v1/suppressions", file.String(), headerContentType, "text/csv")
		if rec.Code != http.StatusNoContent || lifecycle.importedCount != want {
			t.Errorf("%d entries: got %d %s and %d imported, want %d", count, rec.Code, rec.Body,
				lifecycle.importedCount, want)
		}
	}
}

// slowCancelService takes 10 seconds to cancel each of its 50 messages.
type slowCancelService struct{ largeCancelService }

func (slowCancelService) List(context.Context, message.Query) (message.Page, error) {
	return message.Page{}, nil
}

func (slowCancelService) CancelStored(ctx context.Context, _ string, id message.ID) (message.Record, error) {
	select {
	case <-ctx.Done():
		return message.Record{}, ctx.Err()
	case <-time.After(10 * time.Second):
		return message.Record{ID: id, State: message.State{Status: message.Canceled}}, nil
	}
}

func TestCancelByClientRefOutlivesItsClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		start := time.Now()
		resp, err := Campaigns{Messages: slowCancelService{}}.Cancel(ctx, "client_ref=r", NewMessageView)
		if took := time.Since(start); err != nil || resp.Canceled != 3 || took != 31*time.Second {
			t.Errorf("canceled %d messages in %v (%v), want 3 in 31s", resp.Canceled, took, err)
		}
	})
}

// slowSearchService takes two seconds to find its messages.
type slowSearchService struct {
	slowCancelService
	records []message.Record
}

func (s slowSearchService) FindPending(
	context.Context, string, string, message.Mode, int,
) (ids []message.ID, _ error) {
	time.Sleep(2 * time.Second)
	for _, r := range s.records {
		ids = append(ids, r.ID)
	}
	return ids, nil
}

func (s slowSearchService) List(context.Context, message.Query) (message.Page, error) {
	return message.Page{Records: s.records}, nil
}

func (slowSearchService) CancelBatch(context.Context, string, []message.ID) []message.Record {
	return nil
}

func TestSlowCancelByClientRefSparesMessagesAcceptedMeanwhile(t *testing.T) {
	for acceptedAfter, isCanceled := range map[time.Duration]bool{
		-time.Second:           true,
		100 * time.Millisecond: true, // on a clock that is ahead
		time.Second:            false,
		time.Hour:              true, // before its node's clock was set back
	} {
		synctest.Test(t, func(t *testing.T) {
			id := message.NewID(uint64(time.Now().Add(acceptedAfter).UnixMilli()), 0, 1, message.Critical, 1)
			campaigns := Campaigns{Messages: slowSearchService{records: []message.Record{{ID: id}}}}
			resp, err := campaigns.Cancel(t.Context(), "client_ref=r", NewMessageView)
			if (resp.Canceled > 0) != isCanceled {
				t.Errorf("accepted %v after the request began: got %+v, %v", acceptedAfter, resp, err)
			}
		})
	}
}

// A plus sign in a query parameter is first taken as a literal plus. If nothing matches that way,
// the plus sign is taken as a space.
func TestPlusInQueryMatchesPlusOrSpace(t *testing.T) {
	t.Parallel()
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f, lifecycle := newLifecycleFixture(t)
		for _, body := range []string{
			`{"channel":"email","to":"jane+news@example.org","subject":"s","body":"b","client_ref":"order+1"}`,
			`{"channel":"archive","body":"b","to":"Team A","client_ref":"order 2"}`,
			`{"channel":"archive","body":"b","client_ref":"both+3"}`,
			`{"channel":"archive","body":"b","client_ref":"both 3"}`,
			`{"channel":"archive","body":"b","client_ref":"late+4"}`,
		} {
			id := f.mustSubmit(t, body)
			lifecycle.inFlightIDs[id] = strings.Contains(body, "late") || strings.Contains(body, "both")
		}
		listClientRefs := func(query string) string {
			t.Helper()
			var refs []string
			for cursor := ""; ; {
				var page Page[MessageView]
				rec := f.do("GET", "/v1/messages?limit=1&"+query+cursor, "")
				if err := json.Unmarshal(rec.Body.Bytes(), &page); err != nil || rec.Code != 200 {
					t.Fatalf("%s: got %d %s", query, rec.Code, rec.Body)
				}
				for _, v := range page.Data {
					refs = append(refs, v.ClientRef)
				}
				if !page.HasMore {
					return strings.Join(refs, ", ")
				}
				cursor = "&cursor=" + url.QueryEscape(page.NextCursor)
			}
		}
		for query, want := range map[string]string{
			"to=jane+news@example.org": "order+1", "to=jane%2Bnews@example.org": "order+1",
			"to=jane%20news@example.org": "",
			"to=Team+A":                  "order 2", "to=Team%20A": "order 2", "to=Team%2BA": "",
			"client_ref=order+1": "order+1", "client_ref=order+2": "order 2",
			"client_ref=order+1&accepted_after=2026-01-01T00:00:00+01:00": "order+1",
			"client_ref=none&accepted_after=2026-01-01T00:00:00+01:00":    "",
			"client_ref=both+3": "both+3", "client_ref=both%203": "both 3", "client_ref=both%2B3": "both+3",
		} {
			if got := listClientRefs(query); got != want {
				t.Errorf("%s: found %q, want %q", query, got, want)
			}
		}
		for _, test := range []struct {
			path     string
			want     int
			wantText string
		}{
			{"cancel?client_ref=both%2B3", 202, `"canceled":0`}, {"cancel?client_ref=both+3", 202, `"canceled":0`},
			{"cancel?client_ref=order+9", 404, ""},
			{"cancel?client_ref=order+1", 200, `"canceled":1`}, {"cancel?client_ref=order+2", 200, `"canceled":1`},
		} {
			if rec := f.do("POST", "/v1/messages/"+test.path, ""); rec.Code != test.want ||
				!strings.Contains(rec.Body.String(), test.wantText) {
				t.Errorf("%s: got %d %s, want %d with %s", test.path, rec.Code, rec.Body, test.want, test.wantText)
			}
		}
	})
}

// Entries that are added to the suppression list can be read back in JSON pages and as CSV, and the
// exported CSV can be imported again.
func TestSuppressionListRoundTrips(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f, lifecycle := newLifecycleFixture(t)
		doc := openAPIDoc(t)
		const path = "/v1/suppressions"
		do := func(method, target, body string, status int, header ...string) string {
			t.Helper()
			r := newRequest(method, target, body, header...)
			rec := httptest.NewRecorder()
			f.roundTrip(rec, r)
			if rec.Code != status {
				t.Errorf("%s %s: %d %s, want %d", method, target, rec.Code, rec.Body, status)
			}
			if header == nil {
				r.Header.Set("Content-Type", mediaTypeJSON)
			}
			checkMatchesOpenAPI(t, doc, f.API, r, body, rec)
			return rec.Body.String()
		}
		do("PUT", path+"/+4915112345678", "", 204)
		do("PUT", path+"/Ann@B%C3%BCcher.example", `{"reason":"unsubscribe"}`, 204)
		do("PUT", path+"/ann@", "", 422)
		do("PUT", path+"/ann@example.org", `{"reason":"whim"}`, 422)
		do("PUT", path+"/ann@example.org", `{"why":"whim"}`, 400)
		const lines = "address,reason,created_at\r\nbob@example.org,bounce,2026-11-23T13:20:00Z\r\n" +
			"carl@example.org,,\r\n"
		do("PUT", path, lines, 204, "Content-Type", mediaTypeCSV)
		do("PUT", path, lines, 415, "Content-Type", mediaTypeJSON)
		if text := do("PUT", path, "dora@example.org\nemil", 422, "Content-Type", mediaTypeCSV); !strings.Contains(text,
			"Row 2, ") {
			t.Errorf("invalid second line: got %s, want a reference to row 2", text)
		}
		do("DELETE", path+"/CARL@example.org", "", 204)
		// Some clients escape a slash in the address and some do not. Both forms must work.
		for _, address := range []string{"sales%2Feu@example.org", "sales/eu@example.org"} {
			do("PUT", path+"/"+address, "", 204)
			do("DELETE", path+"/"+address, "", 204)
		}

		var listedAddresses []string
		for cursor, hasMore := "", true; hasMore; {
			var page Page[message.Suppression]
			if err := json.Unmarshal([]byte(do("GET", path+"?limit=1&cursor="+cursor, "", 200)), &page); err != nil ||
				len(page.Data) != 1 || len(listedAddresses) > 3 {
				t.Fatalf("page %+v after %v: %v", page, listedAddresses, err)
			}
			listedAddresses, cursor, hasMore = append(listedAddresses, page.Data[0].Address+" "+page.Data[0].Reason),
				page.NextCursor, page.HasMore
		}
		if diff := cmp.Diff([]string{
			"+4915112345678 manual", "ann@xn--bcher-kva.example unsubscribe", "bob@example.org bounce",
		}, listedAddresses); diff != "" {
			t.Error(diff)
		}
		list := do("GET", path, "", 200, "Accept", mediaTypeCSV)
		if !strings.HasPrefix(list, "address,reason,created_at,scope,provider\n+4915112345678,manual,") ||
			!strings.HasSuffix(list, "\nbob@example.org,bounce,2026-11-23T13:20:00Z,all,\n") {
			t.Errorf("as CSV: %s", list)
		}
		suppressionsBefore := slices.Clone(lifecycle.suppressions)
		lifecycle.suppressions = nil
		do("PUT", path, list, 204, "Content-Type", mediaTypeCSV)
		if len(lifecycle.suppressions) != len(suppressionsBefore) ||
			!lifecycle.suppressions[2].CreatedAt.Equal(suppressionsBefore[2].CreatedAt) {
			t.Errorf("after importing the export: got %+v, want %+v", lifecycle.suppressions, suppressionsBefore)
		}
		for query, status := range map[string]int{"limit=0": 422, "limit=x": 422, "format=xml": 422, "adress=x": 400} {
			do("GET", path+"?"+query, "", status)
		}
	})
}

func TestSuppressionImportCountsTheSkippedRows(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f, _ := newLifecycleFixture(t)
		for typos, want := range map[string]string{"": "", "bob@example\nbob@example..com\n": "2"} {
			file, rec := "email\nann@example.org\n"+typos, httptest.NewRecorder()
			f.roundTrip(rec, newRequest("PUT", "/v1/suppressions", file, "Content-Type", mediaTypeCSV))
			if got := rec.Header().Get("Forebay-Skipped-Rows"); rec.Code != 204 || got != want {
				t.Errorf("%q: got %d with %q skipped rows, want 204 with %q", file, rec.Code, got, want)
			}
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
