package webhook

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/breaker"
	"forebay/raftstate/endpoint"
	"forebay/sink"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

var loopback = []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8"), netip.MustParsePrefix("::1/128")}

// kind names the outcome that an error stands for.
func kind(err error) string { return sink.OutcomeOf(sink.AsDeliveryError(err)).String() }

func TestSendIsWhatReceiversExpect(t *testing.T) {
	for name, test := range map[string]struct{ body, contentType string }{
		"json":      {`{"type":"message.sent","data":{"ä":1}}`, "application/json"},
		"list":      {` [1]`, "application/json"},
		"text":      {"plain { text", "text/plain; charset=utf-8"},
		"code":      {"004711", "text/plain; charset=utf-8"},
		"number":    {"4711", "text/plain; charset=utf-8"},
		"quotation": {`"Hello"`, "text/plain; charset=utf-8"},
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				r := sinktest.NewWebhookReceiver(t, true, nil, oldSecret)
				c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback},
					TLS: r.ClientTLSConfig(), SigningSecret: secret{Secret: newSecret, Previous: oldSecret, PreviousExpiresAt: time.Now().Add(time.Hour)}.WebhookSecret})
				d := delivery(r.URL()+"/hook?x=1", test.body)
				d.Record.TraceParent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
				sent, err := c.Send(t.Context(), d)
				if err != nil || !sent.Delivered || sent.ChannelCode != "204" {
					t.Fatalf("got %+v, %v, wrong: %q", sent, err, r.Violations())
				}
				call := r.Requests()[0]
				for header, want := range map[string]string{"Webhook-Id": d.Record.ID.String(), "Content-Type": test.contentType,
					"Traceparent": d.Record.TraceParent, "User-Agent": "Forebay", "Accept-Encoding": "", "Idempotency-Key": ""} {
					if got := call.Header.Get(header); got != want {
						t.Errorf("%s: got %q, want %q", header, got, want)
					}
				}
				if call.Body != test.body || r.TimesAccepted(d.Record.ID.String()) != 1 {
					t.Errorf("got body %q, accepted %d times", call.Body, r.TimesAccepted(d.Record.ID.String()))
				}
			})
		})
	}
}

// TestSignatureGoesOutByItsNames: on the wire its headers are written as in Standard
// Webhooks, for receivers that look for them in a plain table.
func TestSignatureGoesOutByItsNames(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		l := sim.Listen(t)
		defer l.Close()
		head := make(chan string, 1)
		go func() {
			defer close(head)
			conn, err := l.Accept()
			if err != nil {
				return
			}
			defer conn.Close()
			var text strings.Builder
			for lines := bufio.NewScanner(conn); lines.Scan() && lines.Text() != ""; {
				text.WriteString(lines.Text() + "\n")
			}
			_, _ = io.WriteString(conn, "HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
			head <- text.String()
		}()
		c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, AllowHTTP: true}}, newSecret)
		if _, err := c.Send(t.Context(), delivery("http://"+l.Addr().String()+"/", "x")); err != nil {
			t.Fatal(err)
		}
		got := <-head
		for _, name := range []string{"webhook-id", "webhook-timestamp", "webhook-signature"} {
			if !strings.Contains(got, "\n"+name+": ") {
				t.Errorf("no %s in %q", name, got)
			}
		}
	})
}

// TestAnswers has a row for each class of answer. Whatever it is, it comes from a host that
// works.
func TestAnswers(t *testing.T) {
	for _, test := range []struct {
		fault sinktest.Fault
		want  string
		code  string
		after time.Duration
	}{
		{"", "sent", "", 0},
		{"200", "sent", "", 0},
		{"302", "temporary_failure", "recipient_refused", time.Hour},
		{sinktest.FaultRedirect, "temporary_failure", "recipient_refused", time.Hour},
		{"400", "temporary_failure", "recipient_refused", 0},
		{"401", "temporary_failure", "recipient_refused", 0},
		{"404", "temporary_failure", "recipient_refused", 0},
		{"408", "temporary_failure", "recipient_refused", 0},
		{"410", "permanent_failure", "recipient_refused", 0},
		{"413", "temporary_failure", "recipient_refused", 0},
		{"429", "throttled", "recipient_rate_limited", 0},
		{"429 7", "throttled", "recipient_rate_limited", 7 * time.Second},
		{"500", "temporary_failure", "channel_unavailable", 0},
		{"502", "temporary_failure", "channel_unavailable", 0},
		{"503 9", "temporary_failure", "channel_unavailable", 9 * time.Second},
		{"503 99999999", "temporary_failure", "channel_unavailable", maxRetryAfter},
		{"504 Fri, 31 Dec 1999 23:59:59 GMT", "temporary_failure", "channel_unavailable", 0},
		{sinktest.FaultDropAfterAccept, "unknown", "channel_unavailable", 0},
		{sinktest.FaultDropBeforeRead, "unknown", "channel_unavailable", 0},
		{sinktest.FaultGarbage, "unknown", "channel_unavailable", 0},
		{sinktest.FaultHugeHeader, "sent", "", 0}, // its status line has come
		{sinktest.FaultHang, "unknown", "channel_timeout", 0},
		{sinktest.FaultHugeBody, "sent", "", 0},
		{sinktest.FaultTrickle, "sent", "", 0},
	} {
		t.Run(string(test.fault), func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				rules := sinktest.NewFaultRules(t, 1)
				if test.fault != "" {
					rules.EveryNth(1, test.fault)
				}
				r := sinktest.NewWebhookReceiver(t, false, rules, oldSecret)
				c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, AllowHTTP: true}}, oldSecret)
				began := time.Now()
				_, err := c.Send(t.Context(), delivery(r.URL()+"/hook", "{}"))
				if got := kind(err); got != test.want {
					t.Fatalf("got %s (%v), want %s", got, err, test.want)
				}
				wantElapsed := map[sinktest.Fault]time.Duration{sinktest.FaultHang: c.config.Timeout, sinktest.FaultTrickle: drainTimeout}[test.fault]
				if elapsed := time.Since(began); elapsed != wantElapsed {
					t.Errorf("the attempt took %v, want %v", elapsed, wantElapsed)
				}
				if test.fault != "" && rules.Hits(test.fault) != 1 {
					t.Fatalf("the receiver met the fault %d times, want once", rules.Hits(test.fault))
				}
				if wrong := r.Violations(); len(wrong) > 0 {
					t.Errorf("a real receiver would refuse: %q", wrong)
				}
				if test.want == "sent" {
					return
				}
				f := faultOf(t, err)
				if f.Code != test.code || f.BreakerResult != breaker.Success || f.Text == "" || f.Cause == nil {
					t.Errorf("got %+v; want %s, from a host that works, with a cause", f, test.code)
				}
				if f.RetryAfter != test.after {
					t.Errorf("got a wait of %s, want %s", f.RetryAfter, test.after)
				}
			})
		})
	}
}

// TestRedirectedTwice: a receiver may have done its work before it sends the caller on. So it gets
// a message once more, and not for days. What it has answered in between does not count.
func TestRedirectedTwice(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		rules := sinktest.NewFaultRules(t, 1)
		rules.EveryNth(1, "303")
		r := sinktest.NewWebhookReceiver(t, false, rules, oldSecret)
		c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, AllowHTTP: true}}, oldSecret)
		for codes, want := range map[string]string{"": "temporary_failure", "503": "temporary_failure", "302": "permanent_failure", "302 503": "permanent_failure"} {
			d := delivery(r.URL()+"/hook", "{}")
			for code := range strings.FieldsSeq(codes) {
				d.Record.Attempts = append(d.Record.Attempts, message.Attempt{Outcome: "temporary_failure", ChannelCode: code})
			}
			if _, err := c.Send(t.Context(), d); kind(err) != want {
				t.Errorf("303 after %q: got %s (%v), want %s", codes, kind(err), err, want)
			}
		}
	})
}

// TestTeams: Microsoft Teams answers 200 to what it has not taken, and says so in the body.
func TestTeams(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		for says, want := range map[string]string{"1": "sent",
			"Webhook message delivery failed with error: Microsoft Teams endpoint returned HTTP error 429 with ContextId tcid=0,server=x": "throttled"} {
			r := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, says) }))
			defer r.Close()
			c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, AllowHTTP: true}}, oldSecret)
			if _, err := c.Send(t.Context(), delivery(r.URL, "{}")); kind(err) != want {
				t.Errorf("%q: got %s, want %s", says, kind(err), want)
			}
		}
	})
}

// TestSentAgainWithTheFirstID: receivers remove duplicates by webhook-id, so it stays when somebody
// sends a message again.
func TestSentAgainWithTheFirstID(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		ids := make(chan string, 1)
		r := sim.NewServer(t, http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { ids <- r.Header.Get("webhook-id") }))
		defer r.Close()
		c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, AllowHTTP: true}}, oldSecret)
		d := delivery(r.URL, "{}")
		first := d.Record.ID
		for n := range byte(2) {
			if _, err := c.Send(t.Context(), d); err != nil {
				t.Fatal(err)
			}
			if id := <-ids; id != first.String() {
				t.Errorf("sent again %d times with the id %s, want %s", n, id, first)
			}
			d.Record.Message = d.Record.NewResend(time.Now())
			d.Record.ID = message.ID{n + 1}
		}
	})
}

// TestEventAtAnEndpoint: receivers get its type, the id that it has at all endpoints, and JSON as
// JSON.
func TestEventAtAnEndpoint(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := sinktest.NewWebhookReceiver(t, true, nil, oldSecret)
		c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback},
			TLS: r.ClientTLSConfig()}, oldSecret)
		d := delivery(r.URL(), `"4711"`)
		d.Record.Type, d.Record.EventID, d.Record.Parts = "invoice.paid", message.ID{1}, &message.Parts{BodyIsJSON: true}
		if _, err := c.Send(t.Context(), d); err != nil {
			t.Fatal(err)
		}
		for header, want := range map[string]string{"Webhook-Id": d.Record.EventID.String(), "Forebay-Event-Type": "invoice.paid", "Content-Type": "application/json"} {
			if got := r.Requests()[0].Header.Get(header); got != want {
				t.Errorf("%s: got %q, want %q", header, got, want)
			}
		}
	})
}

// TestAnswerIsKept: the sender may read what a receiver has answered, but not the secrets that it
// repeats.
func TestAnswerIsKept(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		for _, status := range []int{http.StatusOK, http.StatusInternalServerError} {
			r := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.WriteHeader(status)
				fmt.Fprintf(w, "no stock\nkey %s, %s", strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer "), strings.Repeat("x", 5000))
			}))
			defer r.Close()
			g := newGroup(t, r.URL+"/")
			g.Update(endpoint.Update{ID: idOf(0), Headers: map[string]*string{"Authorization": new("Bearer 4711")}})
			c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, AllowHTTP: true},
				LookupEndpoint: g.Get}, oldSecret)
			sent, err := c.Send(t.Context(), delivery(idOf(0), "{}"))
			said := sent.ResponseExcerpt
			if err != nil {
				said = faultOf(t, err).ResponseExcerpt
			}
			if !strings.HasPrefix(said, "no stock\nkey …, xxx") || len(said) > sink.MaxExcerptBytes {
				t.Errorf("%d: kept %d bytes, %.40q", status, len(said), said)
			}
		}
	})
}

func faultOf(t *testing.T, err error) *sink.DeliveryError {
	t.Helper()
	f := sink.AsDeliveryError(err)
	if f == nil {
		t.Fatal("no fault")
	}
	return f
}

func TestRetryAfter(t *testing.T) {
	now := time.Date(2026, 11, 24, 12, 0, 0, 0, time.UTC)
	for text, want := range map[string]time.Duration{
		"": 0, "0": 0, "120": 2 * time.Minute, "-5": 0, "1.5": 0, "soon": 0, "99999999999999999999": 0,
		"2000000000":                    maxRetryAfter,
		"Tue, 24 Nov 2026 12:00:30 GMT": 30 * time.Second, "Tue, 24 Nov 2026 11:00:00 GMT": 0, "Tue, 24 Nov 2099 11:00:00 GMT": maxRetryAfter,
	} {
		if got := sink.ParseRetryAfter(http.Header{"Retry-After": {text}}, now, maxRetryAfter); got != want {
			t.Errorf("%q: got %s, want %s", text, got, want)
		}
	}
}

// TestAHugeAnswerIsCutShort: of 10 MB next to nothing is taken.
func TestAHugeAnswerIsCutShort(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := sinktest.NewWebhookReceiver(t, false, sinktest.NewFaultRules(t, 1).EveryNth(1, sinktest.FaultHugeBody), oldSecret)
		c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, AllowHTTP: true}}, oldSecret)
		if _, err := c.Send(t.Context(), delivery(r.URL()+"/", "{}")); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if got := r.BytesWritten(); got == 0 || got > 6<<20 { // what lay in sockets' buffers, too
			t.Errorf("the receiver got rid of %d bytes of its 10 MB", got)
		}
	})
}

func TestLoopbackIsRefused(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := sinktest.NewWebhookReceiver(t, false, nil, oldSecret)
		c := newChannel(t, Config{Settings: Settings{AllowHTTP: true}}, oldSecret)
		for to, want := range map[string]string{r.URL(): "permanent_failure", "http://localhost" + r.URL()[len("http://127.0.0.1"):]: "temporary_failure"} { // a name may lead elsewhere tomorrow
			_, err := c.Send(t.Context(), delivery(to, "{}"))
			if kind(err) != want || faultOf(t, err).Code != "invalid_recipient" {
				t.Errorf("%s: got %v, want %s", to, err, want)
			}
		}
		if len(r.Requests()) > 0 {
			t.Error("the receiver was reached")
		}
		// The control: the same call gets through where the network is allowed.
		c = newChannel(t, Config{Settings: Settings{AllowHTTP: true, AllowCIDRs: loopback}}, oldSecret)
		if _, err := c.Send(t.Context(), delivery(r.URL(), "{}")); err != nil {
			t.Error(err)
		}
	})
}

// TestUnreachableHosts: only what keeps a connection from being made is the host's fault,
// and operators see what it was.
func TestUnreachableHosts(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := sinktest.NewWebhookReceiver(t, true, nil, oldSecret)
		c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, AllowHTTP: true}}, oldSecret)
		for to, cause := range map[string]string{
			"http://127.0.0.1:1/":         "connection refused",
			"http://no-such-host.invalid": "lookup no-such-host.invalid",
			r.URL():                       "x509: certificate signed by unknown authority",
		} {
			_, err := c.Send(t.Context(), delivery(to, "{}"))
			if kind(err) != "temporary_failure" || faultOf(t, err).BreakerResult != breaker.Failure || !strings.Contains(err.Error(), cause) {
				t.Errorf("%s: got %s (%v), want later because of %q", to, kind(err), err, cause)
			}
		}
	})
}

func TestCanceledIsNoEvidence(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		rules := sinktest.NewFaultRules(t, 1).EveryNth(1, sinktest.FaultHang)
		r := sinktest.NewWebhookReceiver(t, false, rules, oldSecret)
		c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, AllowHTTP: true}}, oldSecret)
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(time.Second, cancel) // the receiver has the message by then, and hangs
		_, err := c.Send(ctx, delivery(r.URL(), "{}"))
		if kind(err) != "unknown" || faultOf(t, err).BreakerResult != breaker.Neutral {
			t.Errorf("got %v", err)
		}
	})
}

// TestConnectionsAreUsedAgain: not one for each call.
func TestConnectionsAreUsedAgain(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := sinktest.NewWebhookReceiver(t, false, nil, oldSecret)
		c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, AllowHTTP: true}}, oldSecret)
		var group sync.WaitGroup
		errs := make([]error, 200)
		for i := range errs {
			group.Go(func() { _, errs[i] = c.Send(t.Context(), delivery(r.URL(), "{}")) })
		}
		group.Wait()
		if i := slices.IndexFunc(errs, func(err error) bool { return err != nil }); i >= 0 {
			t.Fatal(errs[i])
		}
		for range 100 {
			if _, err := c.Send(t.Context(), delivery(r.URL(), "{}")); err != nil {
				t.Fatal(err)
			}
		}
		if got := r.ConnectionCount(); got < 1 || got > 200 {
			t.Errorf("300 calls, never more than 200 at once, over %d connections", got)
		}
	})
}
