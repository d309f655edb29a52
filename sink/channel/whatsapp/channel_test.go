package whatsapp

import (
	"bytes"
	"context"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/google/go-cmp/cmp"
	"go.uber.org/goleak"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/outbound"
	"forebay/wal/message"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

type fixture struct {
	*Channel
	server *fakes.WhatsAppServer
	rules  *fakes.FaultRules
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	rules := fakes.NewFaultRules(t, 1)
	w := &fixture{server: fakes.NewWhatsAppServer(t, 1, rules), rules: rules}
	w.server.OpenAllServiceWindows()
	var err error
	w.Channel, err = New(Config{Settings: Settings{
		APIVersion: "v23.0", BaseURL: w.server.URL(), PhoneNumberID: fakes.WhatsAppNumberID,
		AccessToken: fakes.WhatsAppToken,
	},
		SignMessageID: fakeSignMessageID, Dialer: &outbound.Dialer{Resolver: fakes.Resolver(t)}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := w.Close(); err != nil {
			t.Error(err)
		}
	})
	return w
}

func newTextDelivery(to, body string) *sink.Delivery {
	return &sink.Delivery{Attempt: 1,
		Record: message.Record{ID: message.NewID(1_800_000_000_000, 1, 1, message.Normal, 7), Seq: 1,
			Message: message.Message{Account: "acme", Channel: message.ChannelWhatsApp, To: to, Body: body}}}
}

const testRecipient = "+4915112345678"

// errorSummary is the part of a delivery error that these tests compare.
type errorSummary struct {
	Name           string
	BreakerNeutral bool
	RetryAfter     time.Duration
	RecipientOnly  bool
}

func outcomeOf(t *testing.T, err error) (errorSummary, message.Failure) {
	t.Helper()
	f := sink.AsDeliveryError(err)
	if f == nil {
		return errorSummary{Name: "sent"}, message.Failure{}
	}
	return errorSummary{Name: f.Outcome.String(), BreakerNeutral: f.BreakerResult == breaker.OutcomeNeutral,
		RetryAfter: f.RetryAfter, RecipientOnly: f.AffectsRecipientOnly}, *f.Failure()
}

// fakeSignMessageID is a SignMessageIDFunc for tests.
func fakeSignMessageID(phoneNumberID string, id message.ID) string {
	return phoneNumberID + "-" + id.String()[:4]
}

func TestTextMessageIsSentAsGraphAPIRequest(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		w := newFixture(t)
		d := newTextDelivery(testRecipient, `ä "quoted" 😀`)
		d.Record.TraceParent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
		sendResult, err := w.Send(t.Context(), d)
		if err != nil || !strings.HasPrefix(sendResult.ProviderID, fakes.WhatsAppNumberID+" wamid.") ||
			sendResult.Delivered {
			t.Fatalf("got %+v, %v; server reports violations %q", sendResult, err, w.server.Violations())
		}
		want := `{"biz_opaque_callback_data":"` +
			SignMessageIDFunc(fakeSignMessageID).callbackData(fakes.WhatsAppNumberID, d.Record.ID) +
			`","messaging_product":"whatsapp","recipient_type":"individual",` +
			`"text":{"body":"ä \"quoted\" 😀"},"to":"+4915112345678","type":"text"}`
		if diff := cmp.Diff(want, string(w.server.LastBody())); diff != "" {
			t.Errorf("body (-want +got):\n%s", diff)
		}
		if got := w.server.LastTraceParent(); got != d.Record.TraceParent {
			t.Errorf("traceparent %q, want %q", got, d.Record.TraceParent)
		}
		if w.server.TimesAccepted(d.Record.ID.String()) != 1 {
			t.Error("the fake server did not record the message under its Forebay ID")
		}
	})
}

func TestSendTemplateSucceedsOnlyIfItMatchesDefinition(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		w := newFixture(t)
		for name, test := range map[string]struct {
			template message.Template
			want     string
		}{
			"with parameters": {message.Template{
				Name: "order_shipped", Language: "en_US", Parameters: []string{"4711", "Tuesday"},
			}, "sent"},
			"no parameters": {message.Template{Name: "hello", Language: "en"}, "sent"},
			"too few parameters": {message.Template{
				Name: "order_shipped", Language: "en_US", Parameters: []string{"4711"},
			}, "permanent_failure"},
			"unknown language": {message.Template{Name: "order_shipped", Language: "de"}, "permanent_failure"},
			// The components follow Meta's reference for authentication templates.
			"login code": {message.Template{Name: "login_code", Language: "en",
				Components: jsontext.Value(`[{"type":"body","parameters":[{"type":"text","text":"J$FpnYnP"}]},
			{"type":"button","sub_type":"url","index":"0","parameters":[{"type":"text","text":"J$FpnYnP"}]}]`)},
				"sent"},
			"login code without its button": {message.Template{
				Name: "login_code", Language: "en", Parameters: []string{"J$FpnYnP"},
			}, "permanent_failure"},
			"named parameters and a document": {message.Template{Name: "invoice", Language: "de",
				Components: jsontext.Value(
					`[{"type":"header","parameters":[{"type":"document","document":{"link":"https://a.example/1.pdf","filename":"1.pdf"}}]},
			{"type":"body","parameters":[{"type":"text","parameter_name":"name","text":"Ada"},{"type":"text","parameter_name":"amount","text":"12 €"}]},
			{"type":"button","sub_type":"url","index":0,"parameters":[{"type":"text","text":"inv/1"}]}]`)}, "sent"},
		} {
			d := newTextDelivery(testRecipient, "")
			d.Record.Parts = &message.ChannelFields{Template: &test.template}
			_, err := w.Send(t.Context(), d)
			got, failure := outcomeOf(t, err)
			if got.Name != test.want || got.Name == "permanent_failure" && failure.Code != "template_error" {
				t.Errorf("%s: got %+v %+v, want %s", name, got, failure, test.want)
			}
		}
	})
}

func TestMediaAndReplyContextAreSent(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		w := newFixture(t)
		for want, parts := range map[string]message.ChannelFields{
			`"image":{"caption":"c","link":"https://a.example/b.png"}`: {Media: &message.WhatsAppMedia{
				Type: "image", Link: "https://a.example/b.png", Caption: "c",
			}},
			`"document":{"filename":"a.pdf","id":"17"}`: {Media: &message.WhatsAppMedia{
				Type: "document", ID: "17", Filename: "a.pdf",
			}},
			`"context":{"message_id":"wamid.1"}`: {InReplyTo: "wamid.1",
				Media: &message.WhatsAppMedia{Type: "sticker", ID: "18"}},
		} {
			d := newTextDelivery(testRecipient, "")
			d.Record.Parts = &parts
			if _, err := w.Send(t.Context(), d); err != nil || !bytes.Contains(w.server.LastBody(), []byte(want)) {
				t.Errorf("%v; got %s, want %s", err, w.server.LastBody(), want)
			}
		}
	})
}

// For every row of graphCodeRules, the test sends messages that Meta's API rejects with the row's
// error code. It tries each HTTP status that Meta is known to use for errors. The HTTP status must
// not affect the classification.
func TestErrorCodeDecidesOutcomeRegardlessOfStatus(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		rules := append([]sink.ResponseRule{}, graphCodeRules...)
		for code := 200; code < 300; code += 33 {
			rules = append(rules, newRule(strconv.Itoa(code), unclassifiedFailure.WithReason(codeAuthFailed, "")))
		}
		for _, row := range rules {
			for _, status := range []int{400, 401, 429, 500, 503} {
				w := newFixture(t)
				code, _ := strconv.Atoi(row.Response)
				w.rules.ForEveryNthRequest(1, fakes.WhatsAppErrorFault(status, code, 0))
				_, err := w.Send(t.Context(), newTextDelivery(testRecipient, "x"))
				want := errorSummary{
					row.Outcome.String(), row.BreakerResult == breaker.OutcomeNeutral, row.RetryAfter,
					row.AffectsRecipientOnly,
				}
				got, failure := outcomeOf(t, err)
				if got != want || failure.Code != row.Code || failure.ChannelCode != row.Response ||
					failure.Message == "" || failure.Category == "" {
					t.Errorf("code %s as %d: got %+v %+v, want %+v, %s",
						row.Response, status, got, failure, want, row.Code)
				}
				if w.server.TotalAccepted() != 0 {
					t.Errorf("code %s: the fake server accepted the message", row.Response)
				}
			}
		}
		for i := range graphCodeRules[1:] {
			if currentCode, nextCode := graphCodeRules[i].Response,
				graphCodeRules[i+1].Response; len(currentCode) > len(nextCode) ||
				len(currentCode) == len(nextCode) && currentCode >= nextCode {
				t.Errorf("row %s is out of order", nextCode)
			}
		}
	})
}

func TestResponsesWithoutKnownErrorCode(t *testing.T) {
	for _, test := range []struct {
		fault        fakes.Fault
		attempt      int
		want         errorSummary
		wantAccepted int
	}{
		{fakes.WhatsAppErrorFault(400, 100, 33), 1, errorSummary{Name: "channel_stopped", BreakerNeutral: true}, 0},
		{fakes.WhatsAppErrorFault(400, 999999, 0), 1,
			errorSummary{Name: "unclassified_failure", BreakerNeutral: true}, 0},
		{fakes.WhatsAppErrorFault(429, 999999, 0), 1, errorSummary{Name: "throttled", BreakerNeutral: true}, 0},
		{fakes.WhatsAppErrorFault(500, 999999, 0), 1, errorSummary{Name: "unknown", BreakerNeutral: true}, 0},
		{fakes.WhatsAppErrorFault(401, 999999, 0), 1, errorSummary{Name: "channel_stopped", BreakerNeutral: true}, 0},
		{fakes.FaultProxyErrorPage, 1, errorSummary{Name: "unknown"}, 0},
		{fakes.FaultEmptyBody, 1, errorSummary{Name: "sent"}, 1}, // accepted, but no message ID is returned
		{fakes.FaultNoMessageID, 1, errorSummary{Name: "sent"}, 1},
		{fakes.FaultFailQualityAssessment, 1, errorSummary{Name: "sent"}, 1},
		{fakes.FaultHugeBody, 1, errorSummary{Name: "sent"}, 1},
		// FaultTrickleResponse responds with 200 and a body that never ends. The message counts as
		// sent, because the response's status line and headers arrived in full.
		{fakes.FaultTrickleResponse, 1, errorSummary{Name: "sent"}, 1},
		{fakes.FaultRedirect, 1, errorSummary{Name: "unknown"}, 0},
		{fakes.WhatsAppErrorWithRetryAfter(429, 130429, 7), 1,
			errorSummary{Name: "throttled", BreakerNeutral: true, RetryAfter: 7 * time.Second}, 0},
		{fakes.WhatsAppErrorWithRetryAfter(503, 2, 7), 1,
			errorSummary{Name: "temporary_failure", BreakerNeutral: true, RetryAfter: 7 * time.Second}, 0},
		{fakes.FaultDropAfterAccept, 1, errorSummary{Name: "unknown"}, 1},
		{fakes.FaultHang, 1, errorSummary{Name: "unknown"}, 1},
		{fakes.FaultDropBeforeRead, 1, errorSummary{Name: "unknown"}, 0},
	} {
		t.Run(fmt.Sprint(test.fault, " at ", test.attempt), func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				w := newFixture(t)
				w.rules.ForEveryNthRequest(1, test.fault)
				d := newTextDelivery(testRecipient, "x")
				d.Attempt = test.attempt
				const timeout = 30 * time.Second
				start := time.Now()
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				defer cancel()
				_, err := w.Send(ctx, d)
				if got, _ := outcomeOf(t, err); got != test.want {
					t.Errorf("got %+v (%v), want %+v", got, err, test.want)
				}
				var wantElapsed time.Duration
				if test.fault == fakes.FaultHang || test.fault == fakes.FaultTrickleResponse {
					wantElapsed = timeout // The server never finishes responding, so Send must time out.
				}
				if elapsed := time.Since(start); elapsed != wantElapsed {
					t.Errorf("the attempt took %v, want %v", elapsed, wantElapsed)
				}
				if got := w.server.TimesAccepted(d.Record.ID.String()); got != test.wantAccepted ||
					w.rules.InjectionCount(test.fault) != 1 {
					t.Errorf("accepted %d times, want %d; the fault was injected %d times, want 1",
						got, test.wantAccepted, w.rules.InjectionCount(test.fault))
				}
			})
		})
	}
}

// The fake server enforces Meta's rate limits. It also enforces Meta's rule that free-form text may
// be sent only within 24 hours of the last message from the recipient. The channel must classify
// each resulting rejection correctly.
func TestServiceWindowAndRateLimitRejectionsAreClassified(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		rules := fakes.NewFaultRules(t, 1)
		w := newFixture(t)
		w.server = fakes.NewWhatsAppServer(t, 1, rules)
		var err error
		if w.Channel, err = New(Config{Settings: Settings{
			APIVersion: "v23.0", BaseURL: w.server.URL(), PhoneNumberID: fakes.WhatsAppNumberID,
			AccessToken: fakes.WhatsAppToken,
		},
			SignMessageID: fakeSignMessageID, Dialer: &outbound.Dialer{Resolver: fakes.Resolver(t)}}); err != nil {
			t.Fatal(err)
		}
		send := func(to string) (errorSummary, message.Failure) {
			t.Helper()
			_, err := w.Send(t.Context(), newTextDelivery(to, "x"))
			return outcomeOf(t, err)
		}
		templateDelivery := newTextDelivery(testRecipient, "")
		templateDelivery.Record.Parts = &message.ChannelFields{
			Template: &message.Template{Name: "hello", Language: "en"},
		}
		w.server.OpenCustomerServiceWindow("+4915112345679", time.Now().Add(-25*time.Hour))
		for _, to := range []string{testRecipient, "+4915112345679"} {
			if got, f := send(to); got != (errorSummary{Name: "permanent_failure", BreakerNeutral: true}) ||
				f.Code != "window_closed" {
				t.Errorf("text outside the window: got %+v %+v", got, f)
			}
		}
		if _, err := w.Send(t.Context(), templateDelivery); err != nil {
			t.Errorf("a template outside the window: %v", err)
		}
		w.server.OpenCustomerServiceWindow(testRecipient, time.Now().Add(-time.Hour))
		if got, f := send(testRecipient); got.Name != "sent" {
			t.Errorf("text within the window: got %+v %+v", got, f)
		}
		w.server.OpenAllServiceWindows()
		w.server.SetRecipientRateLimit(time.Hour, 2)
		for n, want := range []string{"sent", "sent", "throttled"} {
			if got, f := send("+4915112345672"); got.Name != want ||
				want == "throttled" && (!got.RecipientOnly || f.ChannelCode != "131056") {
				t.Errorf("message %d to the same recipient: got %+v %+v, want %s", n, got, f, want)
			}
		}
		w.server.SetRateLimit(time.Hour, 2) // the requests above may already count toward this new rate limit
		sentCount := 0
		for n := range 4 {
			got, f := send("+491511234568" + string(rune('0'+n)))
			if got.Name == "sent" {
				sentCount++
			} else if got.RecipientOnly || f.ChannelCode != "130429" {
				t.Errorf("over the number's throughput: got %+v %+v", got, f)
			}
		}
		for code, want := range map[int]int{131047: 2, 131056: 1, 130429: 4 - sentCount} {
			if got := w.server.LimitRejectionCount(code); got != want || sentCount > 2 {
				t.Errorf("%d requests were rejected with code %d, want %d; %d of 4 were sent",
					got, code, want, sentCount)
			}
		}
		if len(w.server.Violations()) != 0 {
			t.Errorf("hitting a limit must not count as a protocol violation: %q", w.server.Violations())
		}
	})
}

func TestConnectFailureIsTemporary(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		channel, err := New(Config{Settings: Settings{
			APIVersion: "v23.0", BaseURL: "http://127.0.0.1:1", PhoneNumberID: "1", AccessToken: fakes.WhatsAppToken,
		},
			SignMessageID: fakeSignMessageID, Dialer: &outbound.Dialer{Resolver: fakes.Resolver(t)}})
		if err != nil {
			t.Fatal(err)
		}
		_, err = channel.Send(t.Context(), newTextDelivery(testRecipient, "x"))
		if got, _ := outcomeOf(t, err); got != (errorSummary{Name: "temporary_failure"}) {
			t.Errorf("got %+v", got)
		}
	})
}
