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

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

type world struct {
	*Channel
	meta  *sinktest.WhatsAppServer
	rules *sinktest.FaultRules
}

func newWorld(t *testing.T) *world {
	t.Helper()
	rules := sinktest.NewFaultRules(t, 1)
	w := &world{meta: sinktest.NewWhatsAppServer(t, 1, rules), rules: rules}
	w.meta.OpenAllServiceWindows()
	var err error
	w.Channel, err = New(Config{Settings: Settings{APIVersion: "v23.0", BaseURL: w.meta.URL(), PhoneNumberID: sinktest.WhatsAppNumber, AccessToken: sinktest.WhatsAppToken},
		Proof: proof, Dialer: &sink.Dialer{Resolver: sinktest.Resolver(t)}})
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

func text(to, body string) *sink.Delivery {
	return &sink.Delivery{Attempt: 1, Record: message.Record{ID: message.NewID(1_800_000_000_000, 1, 1, message.Normal, 7), Seq: 1,
		Message: message.Message{Account: "acme", Channel: message.ChannelWhatsApp, To: to, Body: body}}}
}

const someone = "+4915112345678"

// outcome is what a test expects of an error.
type outcome struct {
	Kind      string
	Neutral   bool
	After     time.Duration
	Recipient bool
}

func outcomeOf(t *testing.T, err error) (outcome, message.Failure) {
	t.Helper()
	f := sink.AsDeliveryError(err)
	if f == nil {
		return outcome{Kind: "sent"}, message.Failure{}
	}
	return outcome{Kind: f.Outcome.String(), Neutral: f.BreakerResult == breaker.Neutral, After: f.RetryAfter, Recipient: f.RecipientOnly}, *f.Failure()
}

// proof stands for the appliance's.
func proof(number string, id message.ID) string { return number + "-" + id.String()[:4] }

func TestSendText(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		w := newWorld(t)
		d := text(someone, `ä "quoted" 😀`)
		d.Record.TraceParent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
		sent, err := w.Send(t.Context(), d)
		if err != nil || !strings.HasPrefix(sent.ProviderID, sinktest.WhatsAppNumber+" wamid.") || sent.Delivered {
			t.Fatalf("got %+v, %v, wrong %q", sent, err, w.meta.Violations())
		}
		want := `{"biz_opaque_callback_data":"` + ProofFunc(proof).callbackData(sinktest.WhatsAppNumber, d.Record.ID) + `","messaging_product":"whatsapp","recipient_type":"individual",` +
			`"text":{"body":"ä \"quoted\" 😀"},"to":"+4915112345678","type":"text"}`
		if diff := cmp.Diff(want, string(w.meta.LastBody())); diff != "" {
			t.Errorf("body (-want +got):\n%s", diff)
		}
		if got := w.meta.LastTraceParent(); got != d.Record.TraceParent {
			t.Errorf("traceparent %q, want %q", got, d.Record.TraceParent)
		}
		if w.meta.TimesAccepted(d.Record.ID.String()) != 1 {
			t.Error("not in the ledger under our id")
		}
	})
}

func TestSendTemplate(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		w := newWorld(t)
		for name, test := range map[string]struct {
			template message.Template
			want     string
		}{
			"with parameters": {message.Template{Name: "order_shipped", Language: "en_US", Parameters: []string{"4711", "Tuesday"}}, "sent"},
			"without":         {message.Template{Name: "hello", Language: "en"}, "sent"},
			"too few":         {message.Template{Name: "order_shipped", Language: "en_US", Parameters: []string{"4711"}}, "permanent_failure"},
			"not there":       {message.Template{Name: "order_shipped", Language: "de"}, "permanent_failure"},
			// As in Meta's reference for authentication templates.
			"login code": {message.Template{Name: "login_code", Language: "en", Components: jsontext.Value(`[{"type":"body","parameters":[{"type":"text","text":"J$FpnYnP"}]},
			{"type":"button","sub_type":"url","index":"0","parameters":[{"type":"text","text":"J$FpnYnP"}]}]`)}, "sent"},
			"login code without its button": {message.Template{Name: "login_code", Language: "en", Parameters: []string{"J$FpnYnP"}}, "permanent_failure"},
			"named parameters and a document": {message.Template{Name: "invoice", Language: "de", Components: jsontext.Value(`[{"type":"header","parameters":[{"type":"document","document":{"link":"https://a.example/1.pdf","filename":"1.pdf"}}]},
			{"type":"body","parameters":[{"type":"text","parameter_name":"name","text":"Ada"},{"type":"text","parameter_name":"amount","text":"12 €"}]},
			{"type":"button","sub_type":"url","index":0,"parameters":[{"type":"text","text":"inv/1"}]}]`)}, "sent"},
		} {
			d := text(someone, "")
			d.Record.Parts = &message.Parts{Template: &test.template}
			_, err := w.Send(t.Context(), d)
			got, failure := outcomeOf(t, err)
			if got.Kind != test.want || got.Kind == "permanent_failure" && failure.Code != "template_error" {
				t.Errorf("%s: got %+v %+v, want %s", name, got, failure, test.want)
			}
		}
	})
}

func TestSendMedia(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		w := newWorld(t)
		for want, parts := range map[string]message.Parts{
			`"image":{"caption":"c","link":"https://a.example/b.png"}`: {Media: &message.Media{Type: "image", Link: "https://a.example/b.png", Caption: "c"}},
			`"document":{"filename":"a.pdf","id":"17"}`:                {Media: &message.Media{Type: "document", ID: "17", Filename: "a.pdf"}},
			`"context":{"message_id":"wamid.1"}`:                       {InReplyTo: "wamid.1", Media: &message.Media{Type: "sticker", ID: "18"}},
		} {
			d := text(someone, "")
			d.Record.Parts = &parts
			if _, err := w.Send(t.Context(), d); err != nil || !bytes.Contains(w.meta.LastBody(), []byte(want)) {
				t.Errorf("%v; got %s, want %s", err, w.meta.LastBody(), want)
			}
		}
	})
}

// TestEveryCode sends a message for every row of the table, by each HTTP status
// that Meta is known to answer it with: the status must not matter.
func TestEveryCode(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		all := append([]sink.ResponseRule{}, graphCodeRules...)
		for code := 200; code < 300; code += 33 {
			all = append(all, newRule(strconv.Itoa(code), unclassified.WithReason(codeAuth, "")))
		}
		for _, row := range all {
			for _, status := range []int{400, 401, 429, 500, 503} {
				w := newWorld(t)
				code, _ := strconv.Atoi(row.Response)
				w.rules.EveryNth(1, sinktest.GraphError(status, code, 0))
				_, err := w.Send(t.Context(), text(someone, "x"))
				want := outcome{row.Outcome.String(), row.BreakerResult == breaker.Neutral, row.RetryAfter, row.RecipientOnly}
				got, failure := outcomeOf(t, err)
				if got != want || failure.Code != row.Code || failure.ChannelCode != row.Response || failure.Message == "" || failure.Category == "" {
					t.Errorf("code %s as %d: got %+v %+v, want %+v, %s", row.Response, status, got, failure, want, row.Code)
				}
				if w.meta.TotalAccepted() != 0 {
					t.Errorf("code %s: the stand-in took it", row.Response)
				}
			}
		}
		for i := range graphCodeRules[1:] {
			if before, after := graphCodeRules[i].Response, graphCodeRules[i+1].Response; len(before) > len(after) || len(before) == len(after) && before >= after {
				t.Errorf("row %s is out of order", after)
			}
		}
	})
}

// TestAnswersBesideTheTable: what is no known code.
func TestAnswersBesideTheTable(t *testing.T) {
	for _, test := range []struct {
		fault   sinktest.Fault
		attempt int
		want    outcome
		taken   int
	}{
		{sinktest.GraphError(400, 100, 33), 1, outcome{Kind: "channel_stopped", Neutral: true}, 0},
		{sinktest.GraphError(400, 999999, 0), 1, outcome{Kind: "unclassified_failure", Neutral: true}, 0},
		{sinktest.GraphError(429, 999999, 0), 1, outcome{Kind: "throttled", Neutral: true}, 0},
		{sinktest.GraphError(500, 999999, 0), 1, outcome{Kind: "temporary_failure", Neutral: true}, 0},
		{sinktest.GraphError(401, 999999, 0), 1, outcome{Kind: "channel_stopped", Neutral: true}, 0},
		{sinktest.FaultProxyErrorPage, 1, outcome{Kind: "temporary_failure"}, 0},
		{sinktest.FaultEmptyBody, 1, outcome{Kind: "sent"}, 1}, // taken, with no id
		{sinktest.FaultNoID, 1, outcome{Kind: "sent"}, 1},
		{sinktest.FaultHeldForAssessment, 1, outcome{Kind: "sent"}, 1},
		{sinktest.FaultHugeBody, 1, outcome{Kind: "sent"}, 1},
		{sinktest.FaultTrickle, 1, outcome{Kind: "sent"}, 1}, // its header was whole
		{sinktest.FaultRedirect, 1, outcome{Kind: "temporary_failure"}, 0},
		{sinktest.GraphErrorWithRetryAfter(429, 130429, 7), 1, outcome{Kind: "throttled", Neutral: true, After: 7 * time.Second}, 0},
		{sinktest.GraphErrorWithRetryAfter(503, 2, 7), 1, outcome{Kind: "temporary_failure", Neutral: true, After: 7 * time.Second}, 0},
		{sinktest.FaultDropAfterAccept, 1, outcome{Kind: "unknown"}, 1},
		{sinktest.FaultHang, 1, outcome{Kind: "unknown"}, 1},
		{sinktest.FaultDropBeforeRead, 1, outcome{Kind: "unknown"}, 0},
	} {
		t.Run(fmt.Sprint(test.fault, " at ", test.attempt), func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				w := newWorld(t)
				w.rules.EveryNth(1, test.fault)
				d := text(someone, "x")
				d.Attempt = test.attempt
				const limit = 30 * time.Second
				began := time.Now()
				ctx, cancel := context.WithTimeout(t.Context(), limit)
				defer cancel()
				_, err := w.Send(ctx, d)
				if got, _ := outcomeOf(t, err); got != test.want {
					t.Errorf("got %+v (%v), want %+v", got, err, test.want)
				}
				var wantElapsed time.Duration
				if test.fault == sinktest.FaultHang || test.fault == sinktest.FaultTrickle {
					wantElapsed = limit // these responses never end
				}
				if elapsed := time.Since(began); elapsed != wantElapsed {
					t.Errorf("the attempt took %v, want %v", elapsed, wantElapsed)
				}
				if got := w.meta.TimesAccepted(d.Record.ID.String()); got != test.taken || w.rules.Hits(test.fault) != 1 {
					t.Errorf("taken %d times, want %d; met the fault %d times", got, test.taken, w.rules.Hits(test.fault))
				}
			})
		})
	}
}

// TestLimitsOfTheStandIn: it holds its callers to what Meta does, and the channel
// understands each refusal.
func TestLimitsOfTheStandIn(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		rules := sinktest.NewFaultRules(t, 1)
		w := newWorld(t)
		w.meta = sinktest.NewWhatsAppServer(t, 1, rules)
		var err error
		if w.Channel, err = New(Config{Settings: Settings{APIVersion: "v23.0", BaseURL: w.meta.URL(), PhoneNumberID: sinktest.WhatsAppNumber, AccessToken: sinktest.WhatsAppToken},
			Proof: proof, Dialer: &sink.Dialer{Resolver: sinktest.Resolver(t)}}); err != nil {
			t.Fatal(err)
		}
		send := func(to string) (outcome, message.Failure) {
			t.Helper()
			_, err := w.Send(t.Context(), text(to, "x"))
			return outcomeOf(t, err)
		}
		template := text(someone, "")
		template.Record.Parts = &message.Parts{Template: &message.Template{Name: "hello", Language: "en"}}
		w.meta.OpenServiceWindow("+4915112345679", time.Now().Add(-25*time.Hour))
		for _, to := range []string{someone, "+4915112345679"} {
			if got, f := send(to); got != (outcome{Kind: "permanent_failure", Neutral: true}) || f.Code != "window_closed" {
				t.Errorf("text outside the window: got %+v %+v", got, f)
			}
		}
		if _, err := w.Send(t.Context(), template); err != nil {
			t.Errorf("a template outside the window: %v", err)
		}
		w.meta.OpenServiceWindow(someone, time.Now().Add(-time.Hour))
		if got, f := send(someone); got.Kind != "sent" {
			t.Errorf("text within the window: got %+v %+v", got, f)
		}
		w.meta.OpenAllServiceWindows()
		w.meta.SetPairRate(time.Hour, 2)
		for n, want := range []string{"sent", "sent", "throttled"} {
			if got, f := send("+4915112345672"); got.Kind != want || want == "throttled" && (!got.Recipient || f.ChannelCode != "131056") {
				t.Errorf("message %d of a pair: got %+v %+v, want %s", n, got, f, want)
			}
		}
		w.meta.SetRate(time.Hour, 2) // some of the old pace may be spent
		sent := 0
		for n := range 4 {
			got, f := send("+491511234568" + string(rune('0'+n)))
			if got.Kind == "sent" {
				sent++
			} else if got.Recipient || f.ChannelCode != "130429" {
				t.Errorf("over the number's throughput: got %+v %+v", got, f)
			}
		}
		for code, want := range map[int]int{131047: 2, 131056: 1, 130429: 4 - sent} {
			if got := w.meta.LimitRejections(code); got != want || sent > 2 {
				t.Errorf("%d calls met %d, want %d; %d of 4 went", got, code, want, sent)
			}
		}
		if len(w.meta.Violations()) != 0 {
			t.Errorf("what a limit refuses is no mistake: %q", w.meta.Violations())
		}
	})
}

func TestNothingLeftIsTransient(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		other, err := New(Config{Settings: Settings{APIVersion: "v23.0", BaseURL: "http://127.0.0.1:1", PhoneNumberID: "1", AccessToken: sinktest.WhatsAppToken},
			Proof: proof, Dialer: &sink.Dialer{Resolver: sinktest.Resolver(t)}})
		if err != nil {
			t.Fatal(err)
		}
		_, err = other.Send(t.Context(), text(someone, "x"))
		if got, _ := outcomeOf(t, err); got != (outcome{Kind: "temporary_failure"}) {
			t.Errorf("got %+v", got)
		}
	})
}
