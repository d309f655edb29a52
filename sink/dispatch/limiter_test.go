package dispatch_test

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/common/expfmt"
	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// TestRejectionsDoNotDelayOtherMessages checks that a provider's rejections of some messages do not
// delay the same account's other messages. In each test case, streams[0] holds messages that the
// provider accepts, and these must be sent on time. In the names of the test cases, a "code" is a
// critical message such as a one-time password.
func TestRejectionsDoNotDelayOtherMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	checkRejectionsDelayNothing(t, false)
}

func TestRejectionsDoNotDelayOtherMessagesAtProviderOfUnknownSize(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	checkRejectionsDelayNothing(t, true)
}

func checkRejectionsDelayNothing(t *testing.T, mayBeSmall bool) {
	const s, m = time.Second, time.Minute
	const email, sms = message.ChannelEmail, message.ChannelHTTP
	var (
		oneTimeCodes       = messageStream{Critical: true, Start: 21 * s, Interval: 20 * s, Count: 10, TTL: 5 * m}
		mistypedRecipients = messageStream{
			Critical: true, ShouldBeRejected: true, Interval: 2 * s, Count: 300, TTL: 5 * m,
		}
		normalStream = messageStream{Start: 21 * s, Interval: 20 * s, Count: 10}
		quietChats   = messageStream{Start: 2 * s, Interval: s / 5, Count: 200}
	)
	unavailable := responseError(sink.OutcomeTemporaryFailure, "503")
	unavailable.BreakerResult = breaker.OutcomeFailure
	isFirstRequest := func(m *trackedMessage) bool { return m.requestCount == 1 }
	for _, c := range []struct {
		name     string
		channel  message.Channel
		streams  []messageStream
		provider providerFunc
		maxWait  time.Duration
		// maxRejected is the maximum number of requests that the provider may reject during the
		// ten-minute run.
		maxRejected int
	}{
		{"codes behind a bad number every 2 s", sms, []messageStream{oneTimeCodes, mistypedRecipients},
			rejectBadMessages(response550), s, 700},
		{"codes behind a bad address every 2 s", email, []messageStream{oneTimeCodes, mistypedRecipients},
			rejectBadMessages(response550), s, 700},
		{"codes that get one 451 behind a bad address every 2 s", email,
			[]messageStream{
				{Critical: true, Start: 50 * s, Interval: 2 * s, Count: 100, TTL: 2 * m}, mistypedRecipients,
			},
			chainProviders(rejectBadMessages(response550),
				temporarilyRejectingProvider(0, 10*m, isFirstRequest, response451)), 2 * s, 900},
		{"a code that gets one 451 behind 2000 bad codes", email,
			[]messageStream{
				{Critical: true, Start: 90 * s, Count: 1, TTL: m},
				{Critical: true, ShouldBeRejected: true, Count: 2000},
			},
			chainProviders(rejectBadMessages(response550),
				temporarilyRejectingProvider(0, 10*m, isFirstRequest, response451)), 2 * s, 4150},
		{"normal messages behind a bad number every 2 s", sms,
			[]messageStream{normalStream, {ShouldBeRejected: true, Interval: 2 * s, Count: 300}},
			rejectBadMessages(response550), s, 400},
		{"normal messages behind 5 bad numbers per second", sms,
			[]messageStream{normalStream, {ShouldBeRejected: true, Interval: s / 5, Count: 1500}},
			rejectBadMessages(response550), s, 1650},
		{"normal messages behind 2000 bad numbers", sms,
			[]messageStream{normalStream, {ShouldBeRejected: true, Count: 2000}},
			rejectBadMessages(response550), s, 2150},
		{"codes after six numbers that opted out", sms,
			[]messageStream{oneTimeCodes, {ShouldBeRejected: true, Count: 6}}, rejectBadMessages(response550), s, 100},
		{"codes while other messages get 429", sms,
			[]messageStream{oneTimeCodes, {ShouldBeRejected: true, Interval: s / 2, Count: 600}},
			rejectBadMessages(response421), s, 400},

		{"a code after an outage of 5 s", sms,
			[]messageStream{
				{Critical: true, Start: 8 * s, Count: 1}, {Critical: true, Start: 2 * s, Interval: s, Count: 5},
			},
			temporarilyRejectingProvider(2*s, 7*s, matchAnyMessage, connectionFailure), 6 * s, 10},
		{"a code during an outage of 30 s", sms,
			[]messageStream{{Critical: true, Start: 10 * s, Count: 1}, {Start: 2 * s, Interval: s, Count: 5}},
			temporarilyRejectingProvider(2*s, 32*s, matchAnyMessage, connectionFailure), 28 * s, 15},
		{"a code after an outage of 5 min with codes throughout", sms,
			[]messageStream{{Critical: true, Start: 5*m + s, Count: 1}, {Critical: true, Interval: s, Count: 300}},
			temporarilyRejectingProvider(0, 5*m, matchAnyMessage, connectionFailure), 8 * s, 70},
		{"a code behind five bad ones whose 503s have opened the breaker", sms,
			[]messageStream{
				{Critical: true, Start: 20 * s, Count: 1}, {Critical: true, ShouldBeRejected: true, Count: 5, TTL: m},
			},
			rejectBadMessages(unavailable), 6 * s, 30},
		{"one rejection with a TTL of 10 s", sms,
			[]messageStream{{Critical: true, Count: 1, TTL: 10 * s}},
			temporarilyRejectingProvider(0, m, isFirstRequest, response550), 2 * s, 1},
		{"two rejections with a TTL of 60 s", sms,
			[]messageStream{{Critical: true, Count: 1, TTL: m}},
			temporarilyRejectingProvider(0, 5*s, matchAnyMessage, response550), m, 2},

		{"quiet chats alongside one with 100 messages", sms,
			[]messageStream{quietChats, {Count: 100, RecipientCount: 1}},
			rateLimitedProvider(1, recipientGroupingKey), s, 200},
		{"quiet chats alongside one with 1000 messages", sms,
			[]messageStream{quietChats, {Count: 1000, RecipientCount: 1}}, rateLimitedProvider(1, recipientGroupingKey),
			2 * s, 400},
		{"quiet chats alongside ten busy ones", sms,
			[]messageStream{quietChats, {Count: 500, RecipientCount: 10}}, rateLimitedProvider(1, recipientGroupingKey),
			2 * s, 600},
		{"quiet chats alongside one with 300 critical messages", sms,
			[]messageStream{quietChats, {Critical: true, Count: 300, RecipientCount: 1}},
			rateLimitedProvider(1, recipientGroupingKey), 2 * s, 600},
		{"one chat with 100 messages", sms,
			[]messageStream{{Count: 100, RecipientCount: 1}}, rateLimitedProvider(1, recipientGroupingKey), 6 * m, 200},

		{"200 messages at 1 per second", sms, []messageStream{{Count: 200}},
			rateLimitedProvider(1, providerGroupingKey), 6 * m, 250},
		{"2000 messages at 14 per second", sms, []messageStream{{Count: 2000}},
			rateLimitedProvider(14, providerGroupingKey), 172 * s, 400},
		{"2000 emails, all rejected for 5 min", email,
			[]messageStream{{Count: 2000, DomainCount: 20}},
			temporarilyRejectingProvider(0, 5*m, matchAnyMessage, response550), 7 * m, 2200},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			traffic := trafficSimulation{
				channel: c.channel, duration: 10 * m, messages: generateMessages(10*m, c.streams), provider: c.provider,
				mayBeSmall: mayBeSmall,
			}
			traffic.run(t)
			var longestWait time.Duration
			for _, m := range traffic.messages {
				if m.messageStream == &c.streams[0] {
					longestWait = max(longestWait, cmp.Or(m.acceptedAt, traffic.duration)-m.arrivedAt)
				}
			}
			t.Logf("longest wait %v, %d requests rejected", longestWait.Round(s/10), traffic.rejectedCount)
			if longestWait > c.maxWait || traffic.rejectedCount > c.maxRejected {
				t.Errorf("want a wait of at most %v and at most %d rejected requests", c.maxWait, c.maxRejected)
			}
		})
	}
}

// TestBacklogDrainsAtTheProvidersRate sends 5,000 messages to a provider that accepts 100 per
// second. Sending them all takes at least 50 s.
//
// The test allows extra time for the last message. In about one run out of 15, a single message
// gets so many consecutive 429s that it is delayed by its recipient's token bucket. The delay is up
// to 10 s, plus a random time of up to half the message's age (see channel.startRequest).
func TestBacklogDrainsAtTheProvidersRate(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	const duration, maxP99DrainTime = 10 * time.Minute, 55 * time.Second
	trafficSim := trafficSimulation{channel: message.ChannelHTTP, duration: duration,
		provider: rateLimitedProvider(100, providerGroupingKey),
		messages: generateMessages(duration, []messageStream{{Count: 5000}})}
	trafficSim.run(t)
	var accepted []time.Duration
	for _, m := range trafficSim.messages {
		accepted = append(accepted, cmp.Or(m.acceptedAt, duration))
	}
	slices.Sort(accepted)
	if p99 := accepted[len(accepted)*99/100]; p99 > maxP99DrainTime {
		t.Errorf("99 %% of the messages were accepted after %v, want at most %v", p99, maxP99DrainTime)
	}
	if lastAcceptedAfter, maxAcceptTime := slices.Max(accepted),
		maxP99DrainTime+10*time.Second+maxP99DrainTime/2; lastAcceptedAfter > maxAcceptTime {
		t.Errorf("the last message was accepted after %v, want at most %v", lastAcceptedAfter, maxAcceptTime)
	}
	if trafficSim.rejectedCount > 900 {
		t.Errorf("%d requests were rejected, want at most 900", trafficSim.rejectedCount)
	}
}

// TestEveryMessageGetsItsFirstAttempt checks that a message's first attempt is not delayed by the
// responses to other messages. The only exception is a 429 response to another message of the same
// account (see the package comment). The test also checks that the provider does not receive an
// unbounded number of requests that it rejects.
//
// The test tries random mixes of accounts, recipients and responses. The responses cover every HTTP
// status except those of TestOneMessageStopsProviderAtMostOnce. The load stays below the provider's
// initial concurrency limit of 32, so no message waits long for a free slot.
func TestEveryMessageGetsItsFirstAttempt(t *testing.T) {
	const duration, workers = 4 * time.Minute, 32
	genSecondsUpTo := func(maxSeconds int) *rapid.Generator[time.Duration] {
		return rapid.Map(rapid.IntRange(0, maxSeconds), func(n int) time.Duration {
			return time.Duration(n) * time.Second
		})
	}
	streamsGenerator := rapid.SliceOfN(rapid.Custom(func(t *rapid.T) messageStream {
		return messageStream{
			Account:          rapid.IntRange(0, 3).Draw(t, "account"),
			Critical:         rapid.Bool().Draw(t, "critical"),
			ShouldBeRejected: rapid.Bool().Draw(t, "bad"),
			Start:            genSecondsUpTo(120).Draw(t, "start"),
			Interval: rapid.SampledFrom([]time.Duration{2 * time.Second, 0, time.Second / 5, 20 * time.Second}).
				Draw(t, "interval"),
			Count:          rapid.SampledFrom([]int{100, 1, 6, 20}).Draw(t, "count"),
			RecipientCount: rapid.SampledFrom([]int{0, 1, 7}).Draw(t, "recipients"),
			DomainCount:    rapid.SampledFrom([]int{1, 20}).Draw(t, "domains"),
		}
	}), 2, 6)
	_, errorsByCode := responsesToEveryStatus(t)
	errorsByCode["SMTP 550"], errorsByCode["SMTP 451"], errorsByCode["SMTP 421"] = response550, response451, response421
	errorsByCode["429 for the recipient"] = retryAfterError(sink.OutcomeThrottled, 0, true)
	anyResponse := rapid.SampledFrom(slices.Sorted(maps.Keys(errorsByCode)))
	keyFuncsByScope := map[string]func(*trackedMessage) string{
		"recipient": recipientGroupingKey, "domain": domainGroupingKey, "account": accountGroupingKey,
		"provider": providerGroupingKey}
	anyKey := rapid.SampledFrom([]string{"recipient", "domain", "account", "provider"})
	testenv.CheckProperty(t, func(rt *rapid.T) {
		streams, outage := streamsGenerator.Draw(rt, "streams"), genSecondsUpTo(120).Draw(rt, "outage start")
		if rapid.Bool().Draw(rt, "single account") {
			for i := range streams {
				streams[i].Account = 0
			}
		}
		channel := rapid.SampledFrom([]message.Channel{message.ChannelEmail, message.ChannelHTTP}).Draw(rt, "channel")
		outageEnd := outage + genSecondsUpTo(240).Draw(rt, "outage length")
		outageResponse := errorsByCode[anyResponse.Draw(rt, "response in the outage")]
		traffic := trafficSimulation{
			channel:  channel,
			duration: duration,
			messages: generateMessages(duration, streams),
			provider: chainProviders(
				temporarilyRejectingProvider(outage, outageEnd, matchAnyMessage, outageResponse),
				rejectBadMessages(errorsByCode[anyResponse.Draw(rt, "response to bad messages")]),
				rateLimitedProvider(rapid.SampledFrom([]int{1000, 1, 5}).Draw(rt, "rate"),
					keyFuncsByScope[anyKey.Draw(rt, "rate by")])),
		}
		traffic.run(t)
		accounts := map[int]bool{}
		for _, m := range traffic.messages {
			accounts[m.Account] = true
			deadline := m.arrivedAt + 3*time.Second
			throttled := traffic.firstThrottledAtByAccount[m.Account] > 0 &&
				traffic.firstThrottledAtByAccount[m.Account] < deadline
			if firstAttemptAt := cmp.Or(m.firstAttemptAt, duration); firstAttemptAt > deadline &&
				(m.Critical || !throttled) {
				rt.Fatalf("a message of %+v waited %v for its first attempt",
					*m.messageStream, firstAttemptAt-m.arrivedAt)
			}
			// A second unexplained response fails a message, unless earlier successes show an outage.
			mayHaveArrived := outageResponse.IsUnexplained && m.state.MaybeSent
			if !m.ShouldBeRejected && m.state.Status == message.Failed && !mayHaveArrived {
				rt.Fatalf("a good message of %+v has failed", *m.messageStream)
			}
		}
		if maxAllowed := traffic.maxRejectedRetries(); traffic.rejectedRetryCount > maxAllowed {
			rt.Fatalf("%d retries were rejected, want at most %d", traffic.rejectedRetryCount, maxAllowed)
		}
		minutes := int(duration.Minutes())
		allowedForRecipients := len(traffic.throttledRecipients) * (8 + 6*minutes)
		if maxAllowed := len(accounts)*(256+24*minutes) + allowedForRecipients + traffic.acceptedCount/4 +
			workers; traffic.throttledCount > maxAllowed {
			rt.Fatalf("%d requests were throttled, want at most %d", traffic.throttledCount, maxAllowed)
		}
	})
}

// TestRetryBudgetHoldsWhenItRunsOutTwice has the good messages of an outage refill the budget and
// raise the concurrency limit. In almost half of the runs, over 32 retries of bad messages are in
// flight when the budget runs out again.
func TestRetryBudgetHoldsWhenItRunsOutTwice(t *testing.T) {
	const s, duration = time.Second, 4 * time.Minute
	traffic := trafficSimulation{channel: message.ChannelEmail, duration: duration,
		provider: chainProviders(temporarilyRejectingProvider(4*s, 127*s, matchAnyMessage, response550),
			rejectBadMessages(response550)),
		messages: generateMessages(duration, []messageStream{
			{Critical: true, Start: 2 * s, Interval: s / 5, Count: 100, RecipientCount: 7},
			{Critical: true, ShouldBeRejected: true, Start: 26 * s, Count: 20, RecipientCount: 1},
			{Critical: true, ShouldBeRejected: true, Start: 88 * s, Interval: 2 * s, Count: 100},
			{Critical: true, ShouldBeRejected: true, Start: 91 * s, Count: 100, RecipientCount: 7, DomainCount: 20},
		})}
	traffic.run(t)
	t.Logf("%d retries were in flight when the budget ran out", traffic.retryBudgets[0].overdraft)
	if got, want := traffic.rejectedRetryCount, traffic.maxRejectedRetries(); got > want {
		t.Errorf("%d retries were rejected, want at most %d", got, want)
	}
}

func TestEarlyProbesRespectRetryAfter(t *testing.T) {
	unavailable := retryAfterError(sink.OutcomeTemporaryFailure, 10*time.Minute, false)
	unavailable.BreakerResult = breaker.OutcomeFailure
	traffic := trafficSimulation{channel: message.ChannelHTTP, duration: 3 * time.Minute,
		provider: rejectBadMessages(unavailable),
		messages: generateMessages(time.Hour, []messageStream{
			{ShouldBeRejected: true, Count: 5}, {Critical: true, ShouldBeRejected: true, Start: time.Second, Count: 1},
		})}
	traffic.run(t)
	if criticalMessage := traffic.messages[5]; criticalMessage.requestCount != 1 ||
		criticalMessage.firstAttemptAt > 6*time.Second {
		t.Errorf("%d requests for the critical message, the first after %v; want one early probe",
			criticalMessage.requestCount, criticalMessage.firstAttemptAt)
	}
}

// TestLimitsAppearInHoldReasonAndMetrics checks that a waiting message's hold reason names the
// limit that delays the message, and that the same limit appears in the metrics.
func TestLimitsAppearInHoldReasonAndMetrics(t *testing.T) {
	for _, c := range []struct {
		reason, limiter, scope string
		perMinute              int
		stream                 messageStream
		response               *sink.DeliveryError
	}{
		{sink.HoldReasonThrottled, "rate_limit", "recipient", 6,
			messageStream{ShouldBeRejected: true, Count: 20, RecipientCount: 1}, response421},
		{sink.HoldReasonThrottled, "rate_limit", "destination", 12, messageStream{ShouldBeRejected: true, Count: 200},
			response421},
		{sink.HoldReasonRetryBudget, "retry_budget", "destination", 4, messageStream{ShouldBeRejected: true, Count: 20},
			response550},
		{sink.HoldReasonRetryBudget, "retry_budget", "account", 8,
			messageStream{ShouldBeRejected: true, Count: 100, DomainCount: 20}, response550},
	} {
		t.Run(c.limiter+" of the "+c.scope, func(t *testing.T) {
			registry := prometheus.NewPedanticRegistry()
			run := trafficSimulation{channel: message.ChannelEmail, duration: time.Minute,
				provider: rejectBadMessages(c.response),
				messages: generateMessages(time.Minute, []messageStream{c.stream})}
			run.config.Registerer = registry
			run.inspectAtEnd = func(h *harness) {
				r := run.newRecord(run.messages[0])
				r.Status, r.Attempts = message.Queued, []message.Attempt{{Outcome: c.response.Outcome.String()}}
				s := h.LiveMessageState(&r)
				t.Log(s.HoldCause)
				if s.HoldReason != c.reason || s.Hold == nil || s.Hold.LimitScope != c.scope ||
					s.Hold.RequestsPerMinute < c.perMinute || !strings.Contains(s.HoldCause, c.scope) {
					t.Errorf("got hold reason %q, hold %+v, cause: %s", s.HoldReason, s.Hold, s.HoldCause)
				}
				text, err := testutil.CollectAndFormat(registry, expfmt.TypeTextPlain,
					"forebay_delivery_limiter_active")
				want := fmt.Sprintf(`{limiter=%q,provider="email",scope=%q} 1`, c.limiter, c.scope)
				if err != nil || !strings.Contains(string(text), want) {
					t.Errorf("want %s in the metrics (%v):\n%s", want, err, text)
				}
			}
			run.run(t)
		})
	}
}

// A response such as 500 leaves the outcome unknown, but does not open the circuit breaker. The
// retry budget must limit the retries.
func TestServerErrorsUseRetryBudget(t *testing.T) {
	for _, policy := range []dispatch.UnknownOutcomePolicy{
		dispatch.RetryOnUnknownOutcome, dispatch.FailOnUnknownOutcome,
	} {
		t.Run(string(policy), func(t *testing.T) { checkServerErrorsUseRetryBudget(t, policy) })
	}
}

func checkServerErrorsUseRetryBudget(t *testing.T, policy dispatch.UnknownOutcomePolicy) {
	const duration, messageCount = 5 * time.Minute, 200
	traffic := trafficSimulation{
		channel:  message.ChannelHTTP,
		duration: duration,
		provider: temporarilyRejectingProvider(0, duration, matchAnyMessage, responseError(sink.OutcomeUnknown, "500")),
		messages: generateMessages(duration, []messageStream{{Count: messageCount}}),
	}
	traffic.config.Settings.UnknownOutcomePolicy = policy
	traffic.run(t)
	if traffic.rejectedRetryCount > messageCount/2 {
		t.Errorf("got %d retries, want at most %d", traffic.rejectedRetryCount, messageCount/2)
	}
}

// Slack and Telegram accept one message per second for each chat. The dispatcher must send one
// chat's backlog without causing a flood of throttling responses, and without delaying messages to
// other chats.
func TestThrottledRecipientDoesNotDelayOthers(t *testing.T) {
	const duration, backlogSize = 20 * time.Minute, 100
	throttled := retryAfterError(sink.OutcomeThrottled, time.Second, true)
	lastAcceptedAt := map[string]time.Duration{}
	traffic := trafficSimulation{
		channel:  message.ChannelHTTP,
		duration: duration,
		provider: func(m *trackedMessage, now time.Duration) *sink.DeliveryError {
			if last, ok := lastAcceptedAt[m.recipient]; ok && now-last < time.Second {
				return throttled
			}
			lastAcceptedAt[m.recipient] = now
			return nil
		},
		messages: generateMessages(duration, []messageStream{
			{Count: backlogSize, RecipientCount: 1},
			{Start: 2 * time.Second, Interval: time.Second / 5, Count: 200},
		}),
	}
	traffic.run(t)
	for _, m := range traffic.messages {
		isToQuietChat := m.RecipientCount == 0
		if m.acceptedAt == 0 || isToQuietChat && m.acceptedAt-m.arrivedAt > time.Second {
			t.Fatalf("the message to %s arrived at %v and was accepted at %v", m.recipient, m.arrivedAt, m.acceptedAt)
		}
	}
	if traffic.throttledCount > 2*backlogSize {
		t.Errorf("got %d throttled requests, want at most %d", traffic.throttledCount, 2*backlogSize)
	}
}
