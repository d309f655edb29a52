package dispatch_test

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/sink/channel/gateway"
	"forebay/sink/outbound"
	"forebay/wal/message"
)

// providerStatuses are the HTTP statuses that concern a provider as a whole (RFC 9110 §15).
var providerStatuses = []int{401, 502, 503, 504}

// responsesToEveryStatus has an HTTP provider without rules respond with every status from 300 to
// 599. Of the statuses that are classified alike, it returns the first. The result is split into
// the responses with providerStatuses and all others, and is keyed by status.
func responsesToEveryStatus(t *testing.T) (aboutProvider, others map[string]*sink.DeliveryError) {
	aboutProvider, others = map[string]*sink.DeliveryError{}, map[string]*sink.DeliveryError{}
	sim.Run(t, func(t *testing.T) {
		server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			status, _ := strconv.Atoi(r.URL.Query().Get("to"))
			w.WriteHeader(status)
		}))
		defer server.Close()
		settings := gateway.Settings{URL: message.Secret(server.URL + "/?to={{urlquery .To}}"), Method: http.MethodGet,
			MessageIDPointer: "/id"}
		channel, err := gateway.New(settings, outbound.Dialer{Resolver: fakes.Resolver(t)}, nil)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = channel.Close() }()
		seen := map[string]bool{}
		for status := 300; status < 600; status++ {
			code := strconv.Itoa(status)
			_, err := channel.Send(t.Context(),
				&sink.Delivery{Record: message.Record{Message: message.Message{To: code}}})
			response, isAboutProvider := sink.AsDeliveryError(err), slices.Contains(providerStatuses, status)
			if response == nil || response.ChannelCode != code {
				t.Fatalf("status %d: got %v", status, err)
			}
			switch key := fmt.Sprint(isAboutProvider, response.Classification); {
			case seen[key]:
			case isAboutProvider:
				seen[key], aboutProvider[code] = true, response
			default:
				seen[key], others[code] = true, response
			}
		}
	})
	return aboutProvider, others
}

// TestOneMessageStopsProviderAtMostOnce gives one message a response that usually concerns the
// whole provider. That may open the circuit breaker, but one probe must close it for good.
func TestOneMessageStopsProviderAtMostOnce(t *testing.T) {
	const duration, recoveryTime, onTime = 6 * time.Minute, time.Minute, 3 * time.Second
	responses, _ := responsesToEveryStatus(t)
	for code, response := range responses {
		t.Run(code, func(t *testing.T) {
			t.Parallel()
			testenv.CheckProperty(t, func(rt *rapid.T) {
				streams := []messageStream{{
					ShouldBeRejected: true, Count: 1,
					Account:  rapid.IntRange(0, 1).Draw(rt, "bad account"),
					Critical: rapid.Bool().Draw(rt, "bad is critical"),
					Start:    time.Duration(rapid.IntRange(0, 60).Draw(rt, "start")) * time.Second,
				}, {
					Count:    1000,
					Critical: rapid.Bool().Draw(rt, "good are critical"),
					Start:    time.Second / 2,
					Interval: rapid.SampledFrom([]time.Duration{5 * time.Second, 20 * time.Second, 45 * time.Second}).
						Draw(rt, "interval"),
				}}
				traffic := trafficSimulation{channel: message.ChannelHTTP, duration: duration,
					messages: generateMessages(duration, streams), provider: rejectBadMessages(response)}
				traffic.run(t)
				var resumedAt time.Duration
				for _, m := range traffic.messages {
					acceptedAt := cmp.Or(m.acceptedAt, duration)
					if wait := acceptedAt - m.arrivedAt; !m.ShouldBeRejected && wait > onTime {
						resumedAt = cmp.Or(resumedAt, acceptedAt)
						if wait > recoveryTime+onTime || acceptedAt > resumedAt+onTime {
							rt.Fatalf("the message that arrived at %v waited %v", m.arrivedAt, wait)
						}
					}
				}
			})
		})
	}
}

func TestStray401DelaysLoginCodesOnlyUntilEarlyProbe(t *testing.T) {
	const duration, strayAt = 2 * time.Minute, 3 * time.Second
	responses, _ := responsesToEveryStatus(t)
	for _, c := range []struct {
		channel     message.Channel
		accounts    int
		longestWait time.Duration // in whole seconds
	}{
		{message.ChannelHTTP, 1, 5 * time.Second},
		{message.ChannelWhatsApp, 1, 5 * time.Second},
		{message.ChannelHTTP, 2, time.Second}, // the breaker stays closed
		{message.ChannelEmail, 1, time.Minute},
	} {
		var streams []messageStream
		for account := range c.accounts {
			streams = append(streams, messageStream{Account: account, Critical: true, Count: 20, Interval: time.Second})
		}
		isStray := func(m *trackedMessage) bool {
			return m.Account == 0 && m.arrivedAt == strayAt && m.requestCount == 1
		}
		traffic := trafficSimulation{channel: c.channel, duration: duration,
			messages: generateMessages(duration, streams),
			provider: temporarilyRejectingProvider(0, duration, isStray, responses["401"])}
		traffic.run(t)
		var longestWait time.Duration
		for _, m := range traffic.messages {
			longestWait = max(longestWait, cmp.Or(m.acceptedAt, duration)-m.arrivedAt)
		}
		if longestWait.Truncate(time.Second) > c.longestWait || traffic.rejectedCount != 1 ||
			c.channel == message.ChannelEmail && longestWait < c.longestWait {
			t.Errorf("%+v: a code waited %v, after %d rejections", c, longestWait, traffic.rejectedCount)
		}
	}
}

func TestWrongCredentialsCauseFewRequestsAndLoseNoMessage(t *testing.T) {
	const duration, fixedAt = 6 * time.Minute, 5 * time.Minute
	responses, _ := responsesToEveryStatus(t)
	traffic := trafficSimulation{channel: message.ChannelHTTP, duration: duration,
		messages: generateMessages(duration, []messageStream{{Critical: true, Count: 300, Interval: time.Second}}),
		provider: temporarilyRejectingProvider(0, fixedAt, matchAnyMessage, responses["401"])}
	traffic.config.Settings.MaxAttempts = 1
	traffic.run(t)
	if limit := int(fixedAt / (5 * time.Second)); traffic.rejectedCount > limit {
		t.Errorf("%d requests were rejected, want at most %d", traffic.rejectedCount, limit)
	}
	for _, m := range traffic.messages {
		if m.acceptedAt == 0 || m.acceptedAt > fixedAt+7*time.Second {
			t.Fatalf("the code that arrived at %v was accepted at %v", m.arrivedAt, m.acceptedAt)
		}
	}
}
