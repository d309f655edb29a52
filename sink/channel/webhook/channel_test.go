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

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/breaker"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
	"forebay/sink"
	"forebay/sink/outbound"
	"forebay/wal/message"
)

var loopbackPrefixes = []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8"), netip.MustParsePrefix("::1/128")}

// outcomeName returns the name of the attempt outcome for an error from Send.
func outcomeName(err error) string { return sink.OutcomeOf(sink.AsDeliveryError(err)).String() }

func TestSendSetsExpectedHeadersAndBody(t *testing.T) {
	for name, test := range map[string]struct{ body, contentType string }{
		"json":          {`{"type":"message.sent","data":{"ä":1}}`, "application/json"},
		"repeated name": {`{"a":1,"a":"\ud83d"}`, "application/json"},
		"list":          {` [1]`, "application/json"},
		"text":          {"plain { text", "text/plain; charset=utf-8"},
		"code":          {"004711", "text/plain; charset=utf-8"},
		"number":        {"4711", "text/plain; charset=utf-8"},
		"quoted string": {`"Hello"`, "text/plain; charset=utf-8"},
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				r := fakes.NewWebhookReceiver(t, true, nil, oldSecret)
				c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes},
					TLS: r.ClientTLSConfig(), Accounts: staticSecret{
						Secret: newSecret, Previous: oldSecret, PreviousExpiresAt: time.Now().Add(time.Hour),
					}})
				d := newDelivery(r.URL()+"/hook?x=1", test.body)
				d.Record.TraceParent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
				sendResult, err := c.Send(t.Context(), d)
				if err != nil || !sendResult.Delivered || sendResult.ChannelCode != "204" {
					t.Fatalf("got %+v, %v; receiver reports violations %q", sendResult, err, r.Violations())
				}
				req := r.Requests()[0]
				for header, want := range map[string]string{"Webhook-Id": d.Record.ID.String(),
					"Content-Type": test.contentType,
					"Traceparent":  d.Record.TraceParent, "User-Agent": "Forebay", "Accept-Encoding": "",
					"Idempotency-Key": ""} {
					if got := req.Header.Get(header); got != want {
						t.Errorf("%s: got %q, want %q", header, got, want)
					}
				}
				if req.Body != test.body || r.TimesAccepted(d.Record.ID.String()) != 1 {
					t.Errorf("got body %q, accepted %d times", req.Body, r.TimesAccepted(d.Record.ID.String()))
				}
			})
		})
	}
}

func TestSvixHeadersRepeatTheSignatureHeadersOnlyIfEnabled(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := fakes.NewWebhookReceiver(t, false, nil, newSecret)
		for i, enabled := range []bool{false, true} {
			settings := Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}
			settings.SvixHeaders = enabled
			c := newTestChannel(t, Config{Settings: settings}, newSecret)
			if _, err := c.Send(t.Context(), newDelivery(r.URL(), "{}")); err != nil {
				t.Fatal(err)
			}
			header := r.Requests()[i].Header
			for _, name := range []string{"id", "timestamp", "signature"} {
				want := ""
				if enabled {
					want = header.Get("webhook-" + name)
				}
				if got := header.Get("svix-" + name); got != want {
					t.Errorf("enabled=%t: svix-%s is %q, want %q", enabled, name, got, want)
				}
			}
		}
	})
}

// The signature headers must be lowercase on the wire, as in Standard Webhooks, because some
// receivers look them up case-sensitively.
func TestSignatureHeadersAreLowercaseOnTheWire(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		l := sim.Listen(t)
		defer l.Close()
		rawHeaders := make(chan string, 1)
		go func() {
			defer close(rawHeaders)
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
			rawHeaders <- text.String()
		}()
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}}, newSecret)
		if _, err := c.Send(t.Context(), newDelivery("http://"+l.Addr().String()+"/", "x")); err != nil {
			t.Fatal(err)
		}
		got := <-rawHeaders
		for _, name := range []string{"webhook-id", "webhook-timestamp", "webhook-signature"} {
			if !strings.Contains(got, "\n"+name+": ") {
				t.Errorf("no %s in %q", name, got)
			}
		}
	})
}

// The table has a row for each class of response. Any response shows that the receiver's host is
// reachable, so the host's circuit breaker must record a success in every case.
func TestWebhookResponseClassification(t *testing.T) {
	for _, test := range []struct {
		fault      fakes.Fault
		want       string
		code       string
		retryAfter time.Duration
	}{
		{"", "sent", "", 0},
		{"200", "sent", "", 0},
		{"302", "temporary_failure", "recipient_refused", time.Hour},
		{fakes.FaultRedirect, "temporary_failure", "recipient_refused", time.Hour},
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
		{fakes.FaultDropAfterAccept, "unknown", "channel_unavailable", 0},
		{fakes.FaultDropBeforeRead, "unknown", "channel_unavailable", 0},
		{fakes.FaultNonHTTPResponse, "unknown", "channel_unavailable", 0},
		// The message counts as sent, because the status line arrives before the headers exceed the
		// size limit.
		{fakes.FaultHugeHeader, "sent", "", 0},
		{fakes.FaultHang, "unknown", "channel_timeout", 0},
		{fakes.FaultHugeBody, "sent", "", 0},
		{fakes.FaultTrickleResponse, "sent", "", 0},
	} {
		t.Run(string(test.fault), func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				rules := fakes.NewFaultRules(t, 1)
				if test.fault != "" {
					rules.ForEveryNthRequest(1, test.fault)
				}
				r := fakes.NewWebhookReceiver(t, false, rules, oldSecret)
				c := newTestChannel(t,
					Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}}, oldSecret)
				start := time.Now()
				_, err := c.Send(t.Context(), newDelivery(r.URL()+"/hook", "{}"))
				if got := outcomeName(err); got != test.want {
					t.Fatalf("got %s (%v), want %s", got, err, test.want)
				}
				wantElapsed := map[fakes.Fault]time.Duration{
					fakes.FaultHang: c.config.Timeout, fakes.FaultTrickleResponse: bodyDrainTimeout,
				}[test.fault]
				if elapsed := time.Since(start); elapsed != wantElapsed {
					t.Errorf("the attempt took %v, want %v", elapsed, wantElapsed)
				}
				if test.fault != "" && rules.InjectionCount(test.fault) != 1 {
					t.Fatalf("the fault was injected %d times, want 1", rules.InjectionCount(test.fault))
				}
				if violations := r.Violations(); len(violations) > 0 {
					t.Errorf("a real receiver would reject the request: %q", violations)
				}
				if test.want == "sent" {
					return
				}
				f := requireDeliveryError(t, err)
				if f.Code != test.code || f.BreakerResult != breaker.OutcomeSuccess || f.Text == "" || f.Cause == nil {
					t.Errorf("got %+v; want code %s, a breaker success, a text and a cause", f, test.code)
				}
				if f.RetryAfter != test.retryAfter {
					t.Errorf("got RetryAfter %s, want %s", f.RetryAfter, test.retryAfter)
				}
			})
		})
	}
}

// If the receiver responds with a redirect, the message is retried only once instead of for days.
// The receiver may be processing the message on every attempt before it redirects. A second
// redirect makes the message fail, even if other responses came between the two redirects.
func TestSecondRedirectFailsPermanently(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		rules := fakes.NewFaultRules(t, 1)
		rules.ForEveryNthRequest(1, "303")
		r := fakes.NewWebhookReceiver(t, false, rules, oldSecret)
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}}, oldSecret)
		for codes, want := range map[string]string{
			"": "temporary_failure", "503": "temporary_failure", "302": "permanent_failure",
			"302 503": "permanent_failure",
		} {
			d := newDelivery(r.URL()+"/hook", "{}")
			for code := range strings.FieldsSeq(codes) {
				d.Record.Attempts = append(d.Record.Attempts,
					message.Attempt{Outcome: "temporary_failure", ChannelCode: code})
			}
			if _, err := c.Send(t.Context(), d); outcomeName(err) != want {
				t.Errorf("303 after %q: got %s (%v), want %s", codes, outcomeName(err), err, want)
			}
		}
	})
}

// loopbackNetwork resolves every host name to the loopback address.
type loopbackNetwork struct{ sink.Network }

func (loopbackNetwork) LookupNetIP(context.Context, string, string) ([]netip.Addr, error) {
	return []netip.Addr{netip.MustParseAddr("127.0.0.1")}, nil
}

// Microsoft Teams responds with 200 even if it has not accepted a message, and reports the real
// status in the body. The error text in this test is from "Rate limiting for connectors" in
// Microsoft's documentation. If any other host responds with that text, the text must be ignored.
func TestErrorInBodyOverridesStatus200OnlyForTeamsHosts(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		const throttled = "Webhook message delivery failed with error: Microsoft Teams endpoint " +
			"returned HTTP error 429 with ContextId tcid=0,server=x"
		r := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			w.Write(body)
		}))
		defer r.Close()
		c := newTestChannel(t, Config{
			Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true},
			Resolver: &outbound.Resolver{Network: loopbackNetwork{fakes.Network(t)}},
		}, oldSecret)
		for _, test := range []struct{ host, response, want string }{
			{"acme.webhook.office.com", "1", "sent"},
			{"acme.webhook.office.com", throttled, "throttled"},
			{"Acme.Webhook.Office.com.", throttled, "throttled"},
			{"acme.webhook.office365.us", throttled, "throttled"},
			{"outlook.office.com", throttled, "throttled"},
			{"hooks.example.org", throttled, "sent"},
			{"hooks.example.org", "upstream returned HTTP error 410", "sent"},
			{"acme.webhook.office.com.example.org", throttled, "sent"},
			{"notoutlook.office.com", throttled, "sent"},
		} {
			to := strings.Replace(r.URL, "127.0.0.1", test.host, 1)
			if _, err := c.Send(t.Context(), newDelivery(to, test.response)); outcomeName(err) != test.want {
				t.Errorf("%q from %s: got %s (%v), want %s", test.response, test.host, outcomeName(err), err, test.want)
			}
		}
	})
}

// Receivers deduplicate by the webhook-id header and order events by the forebay-event-time header,
// so a resent message must keep both values.
func TestResendKeepsWebhookIDAndEventTime(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := fakes.NewWebhookReceiver(t, false, nil, oldSecret)
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}}, oldSecret)
		d := newDelivery(r.URL(), "{}")
		want := d.Record.ID.String() + " 2027-01-15T08:00:00.000Z"
		for n := range 3 {
			if _, err := c.Send(t.Context(), d); err != nil {
				t.Fatal(err)
			}
			h := r.Requests()[n].Header
			if got := h.Get("webhook-id") + " " + h.Get("forebay-event-time"); got != want {
				t.Errorf("after %d resends: got %s, want %s", n, got, want)
			}
			d.Record.Message = d.Record.CopyForResend(time.Now())
			d.Record.ID = message.RandomID(d.Record.ID.Time().Add(time.Hour), 1, message.Low)
		}
	})
}

// The receiver in this test verifies the signature, which covers the webhook-id.
func TestSignedWebhookIDOfTestEventHasTestPrefix(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := fakes.NewWebhookReceiver(t, false, nil, oldSecret)
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}}, oldSecret)
		d := newDelivery(r.URL(), "{}")
		d.Record.IsTestEvent = true
		if _, err := c.Send(t.Context(), d); err != nil {
			t.Fatalf("%v; the receiver reports the violations %q", err, r.Violations())
		}
		if got, want := r.Requests()[0].Header.Get("webhook-id"), "test_"+d.Record.ID.String(); got != want {
			t.Errorf("got webhook-id %s, want %s", got, want)
		}
	})
}

// A request for an event carries the event type. Its webhook-id header is the event ID, which is
// the same for all endpoints. A JSON body is labeled as JSON even if the body is a bare string.
func TestEventRequestCarriesEventIDAndType(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := fakes.NewWebhookReceiver(t, true, nil, oldSecret)
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes},
			TLS: r.ClientTLSConfig()}, oldSecret)
		d := newDelivery(r.URL(), `"4711"`)
		d.Record.Type, d.Record.EventID, d.Record.Parts = "invoice.paid", message.ID{1},
			&message.ChannelFields{BodyIsJSON: true}
		if _, err := c.Send(t.Context(), d); err != nil {
			t.Fatal(err)
		}
		for header, want := range map[string]string{
			"Webhook-Id": d.Record.EventID.String(), "Forebay-Event-Type": "invoice.paid",
			"Content-Type": "application/json",
		} {
			if got := r.Requests()[0].Header.Get(header); got != want {
				t.Errorf("%s: got %q, want %q", header, got, want)
			}
		}
	})
}

// An API client may read an excerpt of the receiver's response. If the receiver echoes secret
// header values, those values must be redacted from the excerpt.
func TestResponseExcerptIsRedacted(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		for _, status := range []int{http.StatusOK, http.StatusInternalServerError} {
			r := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.WriteHeader(status)
				fmt.Fprintf(w, "no stock\nkey %s, %s",
					strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer "), strings.Repeat("x", 5000))
			}))
			defer r.Close()
			cluster := newFakeCluster(t, r.URL+"/")
			cluster.Update(endpoint.Update{
				ID: endpointID(0), Headers: map[string]*secret.Text{"Authorization": new(secret.Text("Bearer 4711"))},
			})
			c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true},
				Endpoints: cluster}, oldSecret)
			sendResult, err := c.Send(t.Context(), newDelivery(endpointID(0), "{}"))
			excerpt := sendResult.ResponseExcerpt
			if err != nil {
				excerpt = requireDeliveryError(t, err).ResponseExcerpt
			}
			if !strings.HasPrefix(excerpt, "no stock\nkey …, xxx") || len(excerpt) > sink.MaxExcerptBytes {
				t.Errorf("status %d: got an excerpt of %d bytes, %.40q", status, len(excerpt), excerpt)
			}
		}
	})
}

// Error pages often quote the requested URL, such as "Cannot POST /path" in Express.
func TestEndpointURLIsRedactedFromResponseExcerpt(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprintf(w, "<a>%s, %s, %s</a>", r.RequestURI, r.URL.Path, r.URL.Query().Get("token"))
		}))
		defer r.Close()
		for path, want := range map[string]string{
			"/hooks/hush%2Bhush?v=1&token=very%2Bhush": "<a>…?…, …, …</a>",
			"/a": "<a>/a, /a, </a>",
		} {
			c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true},
				Endpoints: newFakeCluster(t, r.URL+path)}, oldSecret)
			if got, err := c.Send(t.Context(), newDelivery(endpointID(0), "{}")); got.ResponseExcerpt != want {
				t.Errorf("got %q, %v; want %q", got.ResponseExcerpt, err, want)
			}
		}
	})
}

func requireDeliveryError(t *testing.T, err error) *sink.DeliveryError {
	t.Helper()
	f := sink.AsDeliveryError(err)
	if f == nil {
		t.Fatal("got no delivery error")
	}
	return f
}

func TestParseRetryAfter(t *testing.T) {
	now := time.Date(2026, 11, 24, 12, 0, 0, 0, time.UTC)
	for text, want := range map[string]time.Duration{
		"": 0, "0": 0, "120": 2 * time.Minute, "-5": 0, "1.5": 0, "soon": 0, "99999999999999999999": 0,
		"2000000000":                    maxRetryAfter,
		"Tue, 24 Nov 2026 12:00:30 GMT": 30 * time.Second, "Tue, 24 Nov 2026 11:00:00 GMT": 0,
		"Tue, 24 Nov 2099 11:00:00 GMT": maxRetryAfter,
	} {
		if got := sink.ParseRetryAfter(http.Header{"Retry-After": {text}}, now, maxRetryAfter); got != want {
			t.Errorf("%q: got %s, want %s", text, got, want)
		}
	}
}

// The channel must read only a small part of a 10 MB response.
func TestHugeResponseIsNotReadToTheEnd(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := fakes.NewWebhookReceiver(t, false,
			fakes.NewFaultRules(t, 1).ForEveryNthRequest(1, fakes.FaultHugeBody), oldSecret)
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}}, oldSecret)
		if _, err := c.Send(t.Context(), newDelivery(r.URL()+"/", "{}")); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		// 6 MiB leaves room for the data that socket buffers absorb.
		if got := r.BytesWritten(); got == 0 || got > 6<<20 {
			t.Errorf("the receiver wrote %d bytes of its 10 MB response, want more than 0 and at most 6 MiB", got)
		}
	})
}

func TestLoopbackIsBlocked(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := fakes.NewWebhookReceiver(t, false, nil, oldSecret)
		c := newTestChannel(t, Config{Settings: Settings{AllowHTTP: true}}, oldSecret)
		// A loopback IP address in the URL causes a permanent failure. A host name causes only a
		// temporary failure, because the name may resolve to another address later.
		for to, want := range map[string]string{
			r.URL(): "permanent_failure", "http://localhost" + r.URL()[len("http://127.0.0.1"):]: "temporary_failure",
		} {
			_, err := c.Send(t.Context(), newDelivery(to, "{}"))
			if outcomeName(err) != want || requireDeliveryError(t, err).Code != "invalid_recipient" {
				t.Errorf("%s: got %v, want %s", to, err, want)
			}
		}
		if len(r.Requests()) > 0 {
			t.Error("the receiver was reached")
		}
		// Control case: the same request succeeds if AllowCIDRs includes the loopback addresses.
		c = newTestChannel(t, Config{Settings: Settings{AllowHTTP: true, AllowCIDRs: loopbackPrefixes}}, oldSecret)
		if _, err := c.Send(t.Context(), newDelivery(r.URL(), "{}")); err != nil {
			t.Error(err)
		}
	})
}

// A failure to connect counts against the host's circuit breaker, and the error gives operators the
// cause.
func TestConnectFailureCountsAgainstBreaker(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := fakes.NewWebhookReceiver(t, true, nil, oldSecret)
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}}, oldSecret)
		for to, cause := range map[string]string{
			"http://127.0.0.1:1/":         "connection refused",
			"http://no-such-host.invalid": "lookup no-such-host.invalid",
			r.URL():                       "x509: certificate signed by unknown authority",
		} {
			_, err := c.Send(t.Context(), newDelivery(to, "{}"))
			if outcomeName(err) != "temporary_failure" ||
				requireDeliveryError(t, err).BreakerResult != breaker.OutcomeFailure ||
				!strings.Contains(err.Error(), cause) {
				t.Errorf("%s: got %s (%v), want a temporary failure caused by %q", to, outcomeName(err), err, cause)
			}
		}
	})
}

func TestCanceledRequestDoesNotAffectBreaker(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		rules := fakes.NewFaultRules(t, 1).ForEveryNthRequest(1, fakes.FaultHang)
		r := fakes.NewWebhookReceiver(t, false, rules, oldSecret)
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}}, oldSecret)
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(time.Second, cancel) // by then the receiver has read the request and is hanging
		_, err := c.Send(ctx, newDelivery(r.URL(), "{}"))
		if outcomeName(err) != "unknown" || requireDeliveryError(t, err).BreakerResult != breaker.OutcomeNeutral {
			t.Errorf("got %v", err)
		}
	})
}

func TestConnectionsAreReused(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := fakes.NewWebhookReceiver(t, false, nil, oldSecret)
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}}, oldSecret)
		var wg sync.WaitGroup
		errs := make([]error, 200)
		for i := range errs {
			wg.Go(func() { _, errs[i] = c.Send(t.Context(), newDelivery(r.URL(), "{}")) })
		}
		wg.Wait()
		if i := slices.IndexFunc(errs, func(err error) bool { return err != nil }); i >= 0 {
			t.Fatal(errs[i])
		}
		for range 100 {
			if _, err := c.Send(t.Context(), newDelivery(r.URL(), "{}")); err != nil {
				t.Fatal(err)
			}
		}
		if got := r.ConnectionCount(); got < 1 || got > 200 {
			t.Errorf("300 requests, at most 200 of them concurrent, used %d connections; want 1 to 200", got)
		}
	})
}
