package httpapi

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/getkin/kin-openapi/openapi3"

	"forebay/raftstate/endpoint"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// This file makes a successful request to any route. The tests that compare the headers and the
// defaults in openapi.yaml with the handlers walk the route table, and fail for a new route until
// its request succeeds.

// sampleInputs holds the query string or the body for each route that requires one.
var sampleInputs = map[string]struct{ query, body string }{
	"POST /v1/messages": {body: validMessage},
	"POST /v1/messages/batch": {
		body: `{"channel":"archive","body":"` + retryLaterBody + `"}` + "\n" + validMessage,
	},
	"GET /v1/messages/counts":        {query: "client_ref=r"},
	"POST /v1/messages/cancel":       {query: "client_ref=r"},
	"PUT /v1/suppressions":           {body: "ann@example.org\n"},
	"PUT /v1/providers/{name}":       {body: `{"token":"t"}`},
	"POST /v1/endpoints":             {body: `{"url":"https://new.example/"}`},
	"PATCH /v1/endpoints/{id}":       {body: `{"description":"new"}`},
	"POST /v1/endpoints/{id}/resend": {body: `{"since":"1999-01-01T00:00:00Z"}`},
}

const (
	retryLaterBody    = "later" // the WAL rejects a message with this body temporarily
	sampleEndpointID  = "ep_abcdefghijklmnop"
	sampleRecordCount = 30 // more than one page
)

// routeSample is a request to one route, and an API in which the request succeeds. The API is under
// elevated pressure and has no replica, so that it sends every optional response header.
type routeSample struct {
	*fixture
	route       *route
	query, body string
	decision    limiter.Decision // the limiter's response to every request
	pressure    PressureLevel
}

func routeName(rt *route) string { return rt.method + " " + openAPIPath(rt.path) }

func newRouteSample(t *testing.T, rt *route) *routeSample {
	inputs := sampleInputs[routeName(rt)]
	s := &routeSample{route: rt, query: inputs.query, body: inputs.body, pressure: PressureElevated}
	endpoints := newFakeEndpoints(t)
	endpoints.State.Create(endpoint.Endpoint{CreatedAt: fixedNow(), ID: sampleEndpointID,
		Account: testAccount, URL: "https://a.example/"}, 2)
	endpoints.ByID.Get(sampleEndpointID).Secret = endpoints.ByID.Get("ep_one").Secret
	s.fixture = newFixture(t, func(c *Config) {
		c.Endpoints, c.Hooks, c.Limiter = endpoints, acceptingHooks{}, sampleLimiter{sample: s}
		c.Messages = sampleMessages{c.Messages.(*fakeMessageService)}
		c.Keys = fixedPlanKeyService{plan: Plan{RequestsPerMinute: 1000, Burst: 1000}}
		c.Health = fakeHealth{pressure: func() PressureLevel { return s.pressure }}
	})
	for i := range sampleRecordCount {
		s.wal.Append(t.Context(), &message.Message{Account: testAccount, To: sampleEndpointID,
			Channel: message.ChannelWebhook, Type: "a.b", Body: "{}", TTL: time.Hour})
		s.wal.records[i].Status = []message.Status{message.Failed, message.Delivered}[i%2]
	}
	s.wal.unreplicated = true
	s.wal.appendErr = func(m *message.Message) error {
		if m.Body == retryLaterBody {
			return message.ErrIdempotencyInProgress
		}
		return nil
	}
	time.Sleep(time.Second) // a bulk resend skips messages that are not older than the request
	return s
}

// send sends the request with additional headers, given as alternating names and values.
func (s *routeSample) send(header ...string) *httptest.ResponseRecorder {
	rec := httptest.NewRecorder()
	s.sendTo(duplexRecorder{rec}, header...)
	return rec
}

func (s *routeSample) sendTo(w http.ResponseWriter, header ...string) {
	messageID := s.wal.allRecords()[0].ID.String()
	path := strings.NewReplacer("endpoints/:id", "endpoints/"+sampleEndpointID, ":id", messageID,
		":message", messageID, "*address", "ann@example.org", ":code", "invalid", "*file", "",
	).Replace(s.route.path)
	contentType := cmp.Or(s.route.mediaType, mediaTypeJSON)
	if s.route.hasCSVBody {
		contentType = mediaTypeCSV
	}
	header = append([]string{"Content-Type", contentType}, header...)
	s.Handler().ServeHTTP(w, newRequest(s.route.method, path+"?"+s.query, s.body, header...))
}

// duplexRecorder has the methods of a connection that the route for batches needs.
type duplexRecorder struct{ *httptest.ResponseRecorder }

func (duplexRecorder) EnableFullDuplex() error          { return nil }
func (duplexRecorder) SetReadDeadline(time.Time) error  { return nil }
func (duplexRecorder) SetWriteDeadline(time.Time) error { return nil }

// operationInOpenAPI returns a route's operation in openapi.yaml, and all of its parameters.
func operationInOpenAPI(t *testing.T, rt *route) (*openapi3.Operation, openapi3.Parameters) {
	item := openAPIDoc(t).Paths.Find(openAPIPath(rt.path))
	op := item.GetOperation(rt.method)
	return op, slices.Concat(item.Parameters, op.Parameters)
}

type sampleLimiter struct {
	unlimitedLimiter
	sample *routeSample
}

func (l sampleLimiter) Admit(context.Context, *Principal) (Permit, limiter.Decision) {
	return &storagePermit{remainingUnits: 1 << 20}, l.sample.decision
}

// acceptingHooks accepts every request of a provider or a recipient.
type acceptingHooks struct{ ProviderWebhookHandler }

func (acceptingHooks) VerifySubscription(url.Values) (string, bool)              { return "challenge", true }
func (acceptingHooks) Unsubscribe(context.Context, string, bool) (string, error) { return "", nil }

func (acceptingHooks) ReceiveHTTPHook(context.Context, HTTPHookRequest) error { return nil }
func (acceptingHooks) UsesTwilioPreset(string) bool                           { return true }

func (acceptingHooks) ReceiveReport(context.Context, string, http.Header, []byte) error {
	return nil
}

// inFlightMessages is a MessageService whose messages cannot be canceled at once.
type inFlightMessages struct{ MessageService }

func (inFlightMessages) Cancel(context.Context, string, message.ID) (message.Record, error) {
	return message.Record{}, ErrCancelPending
}

func (inFlightMessages) CancelStored(context.Context, string, message.ID) (message.Record, error) {
	return message.Record{}, ErrStillPending
}

// sampleMessages is a MessageService whose operations all succeed.
type sampleMessages struct{ *fakeMessageService }

func (sampleMessages) BeginResend() func() { return func() {} }

func (m sampleMessages) GetRecordForResend(
	ctx context.Context, account string, id message.ID,
) (message.Record, error) {
	return m.Get(ctx, account, id)
}

func (m sampleMessages) Cancel(
	ctx context.Context, account string, id message.ID,
) (message.Record, error) {
	return m.Get(ctx, account, id)
}

func (m sampleMessages) CancelStored(
	ctx context.Context, account string, id message.ID,
) (message.Record, error) {
	return m.Get(ctx, account, id)
}

func (sampleMessages) StopCampaign(context.Context, string, string, message.Mode) error { return nil }

func (m sampleMessages) FindPending(
	context.Context, string, string, message.Mode, int,
) ([]message.ID, error) {
	return []message.ID{m.wal.allRecords()[0].ID}, nil
}

func (sampleMessages) ResendHistories(
	_ context.Context, _ string, records []message.Record,
) ([]message.ResendHistory, error) {
	histories := make([]message.ResendHistory, len(records))
	for i := range records {
		histories[i].Add(&records[i])
	}
	return histories, nil
}

// List has an endless supply of messages with any outcome, so that a count of them reaches its limit.
func (m sampleMessages) List(ctx context.Context, q message.Query) (message.Page, error) {
	if q.Outcome == "" {
		return m.fakeMessageService.List(ctx, q)
	}
	first := m.wal.allRecords()[:1]
	return message.Page{Records: slices.Repeat(first, q.Limit), Next: first[0].ID}, nil
}

func (sampleMessages) CancelBatch(context.Context, string, []message.ID) []message.Record { return nil }

func (sampleMessages) CountByClientRef(context.Context, string, string, message.Mode) (message.Counts, error) {
	return message.Counts{{Channel: message.ChannelEmail, Status: message.Sent}: 1}, nil
}

func (sampleMessages) Usage(context.Context, message.UsageQuery) ([]message.UsageCount, error) {
	return nil, nil
}

func (sampleMessages) UpdateSuppressions(context.Context, []message.Suppression, int) error {
	return nil
}

func (sampleMessages) ListSuppressions(
	_ context.Context, _, afterAddress string, limit int,
) (list []message.Suppression, _ error) {
	for i := range sampleRecordCount {
		address := fmt.Sprintf("%02d@example.org", i)
		if address > afterAddress && len(list) < limit {
			list = append(list, message.Suppression{Address: address, Reason: "manual"})
		}
	}
	return list, nil
}
