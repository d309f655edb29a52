//go:build system

package dispatch_test

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/channel/email"
	"forebay/sink/channel/gateway"
	"forebay/sink/channel/whatsapp"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// The tests in this file check how a provider's response to one message affects other messages.
// They run the real dispatcher with two accounts, one failing and one healthy. The simulated
// provider chooses its response separately for each message.
//
// The tests use virtual time. They are system tests because they simulate many hours of traffic,
// which takes too much CPU time for the default test run.

var explicitGreylistingError = &sink.DeliveryError{
	Classification: sink.Classification{
		Outcome: sink.OutcomeTemporaryFailure, AffectsRecipientOnly: true, RetryAfter: time.Minute, Code: "code",
	}, Source: sink.InResponse, ChannelCode: "450",
}

// providerFailureScenario describes a provider failure, and how well the dispatcher must perform
// while the failure lasts.
type providerFailureScenario struct {
	name        string
	usesWebhook bool
	// usesHTTPProvider makes the scenario use an HTTP provider, whose recipients have no email
	// domain.
	usesHTTPProvider bool
	// affectsAllAccounts means that the simulated failure also affects the healthy account's
	// messages.
	affectsAllAccounts bool
	// Returns the address of the i-th message that the failure affects.
	affectedMessageAddress func(i int) (m mailAddress)
	// newResponder is called for each run of the scenario. The function that it returns produces
	// the provider's response to every request.
	newResponder     func() func(*scenarioMessage) *sink.DeliveryError
	trafficPatterns  []trafficPattern // traffic to simulate; nil means the default patterns
	failureEndOffset time.Duration    // when the simulated failure ends; 0 means never
	// duration is the length of the scenario; 0 means 15 minutes. Messages that are affected by the
	// simulated failure are submitted only during the first half of the scenario.
	duration time.Duration

	minOnTimeFraction float64 // fraction of unaffected messages that must be sent within lateDeliveryThreshold
	// maxRecoveryDelay limits the time from the end of the failure until the affected messages are
	// sent. The limit applies to the 95th percentile. If it is 0, the delay is not checked.
	maxRecoveryDelay time.Duration
	// maxRejectionsPerMinute limits the rejected requests per minute, not counting the first minute
	// of the failure. 0 disables the check.
	maxRejectionsPerMinute int
}

// mailAddress identifies a message's account, recipient and recipient domain.
type mailAddress struct {
	account     string
	recipient   int
	domainIndex int
}

// scenarioMessage is a simulated message and its delivery progress. Its times are measured from the
// start of the scenario's run.
type scenarioMessage struct {
	mailAddress
	affectedByFailure bool
	arrivedAt         time.Duration
	attemptCount      int
	sentAt            time.Duration // when the message was sent; 0 if not sent yet
}

// trafficPattern is the traffic of one test run. A message is either affected by the failure that
// the test simulates, or healthy. The run starts with a burst of affected messages. After that,
// messages of both kinds arrive at the given rates per second.
type trafficPattern struct {
	initialBurstSize                                    int
	affectedMessagesPerSecond, healthyMessagesPerSecond float64
}

const (
	failureStartOffset    = time.Minute
	lateDeliveryThreshold = 10 * time.Second
)

// scenarioResult holds the measurements of one run.
type scenarioResult struct {
	onTimeFraction          float64
	recoveryDelay           time.Duration
	wastedRequestsPerMinute int
	failedCount             int
	sentCount               int
}

// run simulates the scenario under load l on a real dispatcher.
func (sc *providerFailureScenario) run(t *testing.T, l trafficPattern) (result scenarioResult) {
	duration := cmp.Or(sc.duration, 15*time.Minute)
	arrivalsEnd := duration / 2
	synctest.Test(t, func(t *testing.T) {
		rng := rand.New(rand.NewPCG(1, 2))
		var messages []*scenarioMessage
		for at := time.Duration(0); at < duration-lateDeliveryThreshold; at += time.Duration(
			rng.ExpFloat64() / l.healthyMessagesPerSecond * float64(time.Second)) {
			domain := 2 + rng.IntN(19)
			if rng.Float64() < 0.2 {
				domain = 1
			}
			affectedByFailure := sc.affectsAllAccounts && at >= failureStartOffset && at < arrivalsEnd
			messages = append(messages, &scenarioMessage{
				mailAddress: mailAddress{"healthy", rng.Int(), domain}, arrivedAt: at,
				affectedByFailure: affectedByFailure,
			})
		}
		for i, at := 0, failureStartOffset; at < arrivalsEnd; i++ {
			messages = append(messages,
				&scenarioMessage{mailAddress: sc.affectedMessageAddress(i), arrivedAt: at, affectedByFailure: true})
			if i+1 >= l.initialBurstSize {
				if l.affectedMessagesPerSecond == 0 {
					break
				}
				at += time.Duration(rng.ExpFloat64() / l.affectedMessagesPerSecond * float64(time.Second))
			}
		}
		slices.SortStableFunc(messages, func(a, b *scenarioMessage) int {
			return cmp.Compare(a.arrivedAt, b.arrivedAt)
		})

		var mu sync.Mutex
		start, respond := time.Now(), sc.newResponder()
		relay := &fakeChannel{handler: func(_ context.Context, d *sink.Delivery) error {
			mu.Lock()
			m := messages[d.Record.TTL-time.Hour]
			response := respond(m)
			latency := 50*time.Millisecond + time.Duration(rng.IntN(int(100*time.Millisecond)))
			mu.Unlock()
			time.Sleep(latency)
			mu.Lock()
			defer mu.Unlock()
			now := time.Since(start)
			m.attemptCount++
			if response == nil {
				m.sentAt = now
				return nil
			}
			if now > failureStartOffset+time.Minute && (sc.failureEndOffset == 0 || now < sc.failureEndOffset) {
				result.wastedRequestsPerMinute++
			}
			responseCopy := *response
			return &responseCopy
		}}
		queue := newFakeStore().queueForNewProcess(1, 7)
		channel := "email"
		if sc.usesWebhook {
			channel = "webhook"
		}
		if sc.usesHTTPProvider {
			channel = "sms"
		}
		h := startDispatcher(t, queue, dispatch.Config{
			Settings: dispatch.Settings{Channels: map[string]dispatch.ChannelSettings{channel: {Channel: relay}}},
		})
		defer h.stop()
		for i, m := range messages {
			time.Sleep(m.arrivedAt - time.Since(start))
			record := newEmail(m.account, fmt.Sprintf("%d.example", m.domainIndex), m.recipient)
			if sc.usesWebhook {
				record = newWebhook(m.account, fmt.Sprint(m.domainIndex), i)
			}
			if sc.usesHTTPProvider {
				record.Channel, record.Destination = message.ChannelHTTP, channel
			}
			record.TTL = time.Hour + time.Duration(i) // the TTL encodes the message's index for the fake relay
			queue.insert(true, record)
		}
		time.Sleep(duration - time.Since(start))
		mu.Lock()
		defer mu.Unlock()
		result.failedCount = queue.countByStatus()[message.Failed]
		sc.computeResult(&result, messages, duration)
	})
	return result
}

func (sc *providerFailureScenario) computeResult(
	result *scenarioResult, messages []*scenarioMessage, duration time.Duration,
) {
	healthyCount, onTimeCount := 0, 0
	var delays []time.Duration
	for _, m := range messages {
		switch waitTime := m.sentAt - m.arrivedAt; {
		case m.affectedByFailure:
			if m.sentAt > 0 {
				result.sentCount++
				delays = append(delays, m.sentAt-max(m.arrivedAt, sc.failureEndOffset))
			} else {
				delays = append(delays, duration-max(m.arrivedAt, sc.failureEndOffset))
			}
		default:
			healthyCount++
			if m.sentAt > 0 && waitTime <= lateDeliveryThreshold {
				onTimeCount++
			}
		}
	}
	result.onTimeFraction = float64(onTimeCount) / float64(max(healthyCount, 1))
	if len(delays) > 0 {
		slices.Sort(delays)
		result.recoveryDelay = max(delays[(len(delays)-1)*95/100], 0)
	}
	if minutes := (cmp.Or(sc.failureEndOffset, duration) - failureStartOffset - time.Minute).Minutes(); minutes > 0 {
		result.wastedRequestsPerMinute = int(float64(result.wastedRequestsPerMinute) / minutes)
	}
}

// alwaysReject returns a copy of sc in which the provider returns the given response for every
// affected message. The provider does so for as long as the scenario's failure lasts.
func (sc providerFailureScenario) alwaysReject(response *sink.DeliveryError) providerFailureScenario {
	return sc.withResponder(func() func(*scenarioMessage, time.Duration) *sink.DeliveryError {
		return func(*scenarioMessage, time.Duration) *sink.DeliveryError { return response }
	})
}

// withResponder returns a copy of sc with a custom responder, which is a function that produces the
// provider's responses. While the scenario's failure lasts, the responder is called for each
// affected message. It receives the message and the time since the start of the run. Each run gets
// a fresh responder from newResponder.
func (sc providerFailureScenario) withResponder(
	newResponder func() func(*scenarioMessage, time.Duration) *sink.DeliveryError,
) providerFailureScenario {
	sc.newResponder = func() func(*scenarioMessage) *sink.DeliveryError {
		start, respond := time.Now(), newResponder()
		return func(m *scenarioMessage) *sink.DeliveryError {
			now := time.Since(start)
			if !m.affectedByFailure || now < failureStartOffset ||
				sc.failureEndOffset > 0 && now >= sc.failureEndOffset {
				return nil
			}
			return respond(m, now)
		}
	}
	return sc
}

// withProviderRateLimit returns a copy of sc whose provider accepts at most perSecond messages
// in any one-second window. The limit applies only to the messages that the simulated failure
// affects.
func (sc providerFailureScenario) withProviderRateLimit(
	perSecond int, response *sink.DeliveryError,
) providerFailureScenario {
	return sc.withResponder(func() func(*scenarioMessage, time.Duration) *sink.DeliveryError {
		var acceptedAt []time.Duration
		return func(_ *scenarioMessage, now time.Duration) *sink.DeliveryError {
			acceptedAt = slices.DeleteFunc(acceptedAt, func(at time.Duration) bool { return now-at >= time.Second })
			if len(acceptedAt) >= perSecond {
				return response
			}
			acceptedAt = append(acceptedAt, now)
			return nil
		}
	})
}

// rateLimitAllMessages returns a copy of sc whose provider accepts at most perSecond messages in
// any one-second window, across all accounts.
func (sc providerFailureScenario) rateLimitAllMessages(
	perSecond int, response *sink.DeliveryError,
) providerFailureScenario {
	limitedScenario := sc.withProviderRateLimit(perSecond, response)
	sc.newResponder = func() func(*scenarioMessage) *sink.DeliveryError {
		respond := limitedScenario.newResponder()
		return func(m *scenarioMessage) *sink.DeliveryError {
			return respond(&scenarioMessage{mailAddress: m.mailAddress, affectedByFailure: true})
		}
	}
	return sc
}

// limitRecipientRate makes the provider accept only one message every six seconds among the
// messages that the scenario affects. This imitates WhatsApp's rate limit per recipient, which Meta
// calls the "pair rate limit".
func (sc providerFailureScenario) limitRecipientRate(rejection *sink.DeliveryError) providerFailureScenario {
	return sc.withResponder(func() func(*scenarioMessage, time.Duration) *sink.DeliveryError {
		lastAcceptedAt := -time.Minute
		return func(_ *scenarioMessage, now time.Duration) *sink.DeliveryError {
			if now-lastAcceptedAt < 6*time.Second {
				return rejection
			}
			lastAcceptedAt = now
			return nil
		}
	})
}

// rejectOneThirdOfRequests rejects a random third of the requests, as if one of three servers were
// broken.
func (sc providerFailureScenario) rejectOneThirdOfRequests(response *sink.DeliveryError) providerFailureScenario {
	return sc.withResponder(func() func(*scenarioMessage, time.Duration) *sink.DeliveryError {
		rng := rand.New(rand.NewPCG(3, 4))
		return func(*scenarioMessage, time.Duration) *sink.DeliveryError {
			if rng.IntN(3) == 0 {
				return response
			}
			return nil
		}
	})
}

// withGreylisting makes the provider reject a message with the given response until five minutes
// after the message's first attempt. It applies to the messages that the scenario affects.
func (sc providerFailureScenario) withGreylisting(response *sink.DeliveryError) providerFailureScenario {
	return sc.withResponder(func() func(*scenarioMessage, time.Duration) *sink.DeliveryError {
		firstAttemptAt := map[*scenarioMessage]time.Duration{}
		return func(m *scenarioMessage, now time.Duration) *sink.DeliveryError {
			if _, known := firstAttemptAt[m]; !known {
				firstAttemptAt[m] = now
			}
			if now < firstAttemptAt[m]+5*time.Minute {
				return response
			}
			return nil
		}
	})
}

func fixedRecipientAddress(int) mailAddress          { return mailAddress{"troubled", 7, 1} }
func addressInFixedDomain(i int) mailAddress         { return mailAddress{"troubled", i, 50} }
func recipientInLargestDomain(i int) mailAddress     { return mailAddress{"troubled", i, 1} }
func addressCyclingThroughDomains(i int) mailAddress { return mailAddress{"troubled", i, 1 + i%20} }
func addressCyclingThroughAccounts(i int) mailAddress {
	return mailAddress{fmt.Sprint("troubled", i%6), i, 1 + i%20}
}

const defaultFailureEndOffset = failureStartOffset + 5*time.Minute

// providerFailureScenarios are the provider failures that response classification is designed to
// handle.
var providerFailureScenarios = []providerFailureScenario{
	providerFailureScenario{name: "one WhatsApp number, 131000 forever", affectedMessageAddress: fixedRecipientAddress,
		minOnTimeFraction: 0.95}.alwaysReject(response451),
	providerFailureScenario{
		name: "a domain that does not exist, 450 forever", affectedMessageAddress: addressInFixedDomain,
		minOnTimeFraction: 0.95, maxRejectionsPerMinute: 700,
	}.alwaysReject(response451),
	providerFailureScenario{
		name: "a domain down for 5 min, 451", affectedMessageAddress: addressInFixedDomain,
		failureEndOffset: defaultFailureEndOffset, minOnTimeFraction: 0.95, maxRecoveryDelay: 2 * time.Minute,
	}.alwaysReject(response451),
	providerFailureScenario{
		name: "a domain that greylists with a generic 451", affectedMessageAddress: addressInFixedDomain,
		minOnTimeFraction: 0.95, maxRecoveryDelay: 12*time.Minute + 30*time.Second,
	}.withGreylisting(response451),
	providerFailureScenario{name: "a domain that greylists explicitly", affectedMessageAddress: addressInFixedDomain,
		minOnTimeFraction: 0.95, maxRecoveryDelay: 7 * time.Minute}.withGreylisting(explicitGreylistingError),
	providerFailureScenario{
		name: "too many recipients, 452 forever", affectedMessageAddress: addressCyclingThroughDomains,
		minOnTimeFraction: 0.95, maxRejectionsPerMinute: 60,
	}.alwaysReject(response421),
	providerFailureScenario{name: "a domain accepts 2 per second, 421", affectedMessageAddress: addressInFixedDomain,
		minOnTimeFraction: 0.95, maxRejectionsPerMinute: 60}.withProviderRateLimit(2, response421),
	providerFailureScenario{
		name: "an account may send 2 per second, 421", affectedMessageAddress: addressCyclingThroughDomains,
		minOnTimeFraction: 0.95, maxRejectionsPerMinute: 60,
	}.withProviderRateLimit(2, response421),
	providerFailureScenario{
		name: "an account's quota is used up for 5 min, 452", affectedMessageAddress: addressCyclingThroughDomains,
		failureEndOffset: defaultFailureEndOffset, minOnTimeFraction: 0.95, maxRecoveryDelay: 2 * time.Minute,
	}.alwaysReject(response421),
	// In the following scenarios, maxRejectionsPerMinute must allow for one unavoidable rejection
	// per dead address: that of the first attempt. First attempts alone cause 49 rejections per
	// minute, whether they come from one account or from six.
	providerFailureScenario{name: "dead addresses, 550 forever", affectedMessageAddress: addressCyclingThroughDomains,
		minOnTimeFraction: 0.95, maxRejectionsPerMinute: 65}.alwaysReject(response550),
	providerFailureScenario{
		name: "six accounts with too many recipients, 452", affectedMessageAddress: addressCyclingThroughAccounts,
		minOnTimeFraction: 0.95, maxRejectionsPerMinute: 200,
	}.alwaysReject(response421),
	providerFailureScenario{name: "six accounts, 451 forever", affectedMessageAddress: addressCyclingThroughAccounts,
		minOnTimeFraction: 0.95}.alwaysReject(response451),
	providerFailureScenario{
		name: "six accounts with dead addresses, 550", affectedMessageAddress: addressCyclingThroughAccounts,
		minOnTimeFraction: 0.95, maxRejectionsPerMinute: 120,
	}.alwaysReject(response550),
	providerFailureScenario{
		name: "the largest domain responds 421 for 5 min", affectedMessageAddress: recipientInLargestDomain,
		failureEndOffset: defaultFailureEndOffset, minOnTimeFraction: 0.95, maxRecoveryDelay: 2 * time.Minute,
	}.alwaysReject(response421),
	providerFailureScenario{
		name: "the largest domain responds 451 for 5 min", affectedMessageAddress: recipientInLargestDomain,
		failureEndOffset: defaultFailureEndOffset, minOnTimeFraction: 0.95, maxRecoveryDelay: 2 * time.Minute,
	}.alwaysReject(response451),
	providerFailureScenario{
		name: "all accounts: 452 for 5 min", affectsAllAccounts: true,
		affectedMessageAddress: addressCyclingThroughDomains, failureEndOffset: defaultFailureEndOffset,
		maxRecoveryDelay: 2 * time.Minute,
	}.alwaysReject(response421),
	providerFailureScenario{
		name: "all accounts: 451 for 5 min", affectsAllAccounts: true,
		affectedMessageAddress: addressCyclingThroughDomains, failureEndOffset: defaultFailureEndOffset,
		maxRecoveryDelay: 2 * time.Minute,
	}.alwaysReject(response451),
	providerFailureScenario{
		name: "all accounts: 550 for 5 min", affectsAllAccounts: true,
		affectedMessageAddress: addressCyclingThroughDomains, failureEndOffset: defaultFailureEndOffset,
		maxRecoveryDelay: 2 * time.Minute,
	}.alwaysReject(response550),
	providerFailureScenario{
		name: "all accounts: no connection for 5 min", affectsAllAccounts: true,
		affectedMessageAddress: addressCyclingThroughDomains, failureEndOffset: defaultFailureEndOffset,
		maxRecoveryDelay: 4 * time.Minute,
	}.alwaysReject(connectionFailure),
	providerFailureScenario{
		name: "a number accepts one message per 6 s, 131056", affectedMessageAddress: fixedRecipientAddress,
		minOnTimeFraction: 0.95,
	}.limitRecipientRate(
		&sink.DeliveryError{
			Classification: sink.Classification{
				Outcome: sink.OutcomeThrottled, AffectsRecipientOnly: true, Code: "code",
			}, Source: sink.InResponse, ChannelCode: "131056",
		}),
	providerFailureScenario{name: "the provider's limit is below both accounts' total rate, 421",
		affectedMessageAddress: addressCyclingThroughDomains, minOnTimeFraction: 0.95,
		trafficPatterns: []trafficPattern{{1, 6, 2}}}.rateLimitAllMessages(5, response421),
	providerFailureScenario{
		name: "all accounts: one of three servers responds 451", affectsAllAccounts: true,
		affectedMessageAddress: addressCyclingThroughDomains, maxRecoveryDelay: time.Minute,
	}.rejectOneThirdOfRequests(response451),
	providerFailureScenario{name: "all accounts: one of three servers responds 421", affectsAllAccounts: true,
		affectedMessageAddress: addressCyclingThroughDomains}.rejectOneThirdOfRequests(response421),
	providerFailureScenario{name: "all accounts: the relay greylists with a generic 451", affectsAllAccounts: true,
		affectedMessageAddress: addressCyclingThroughDomains,
		maxRecoveryDelay:       12*time.Minute + 30*time.Second}.withGreylisting(response451),
	providerFailureScenario{
		name: "webhook: 400 to some bodies forever", usesWebhook: true,
		affectedMessageAddress: func(i int) mailAddress { return mailAddress{"healthy", i, 1} },
		minOnTimeFraction:      0.95,
	}.alwaysReject(response451),
	providerFailureScenario{
		name: "webhook: 503 to all for 5 min", usesWebhook: true, affectedMessageAddress: addressInFixedDomain,
		failureEndOffset: defaultFailureEndOffset, minOnTimeFraction: 0.95, maxRecoveryDelay: 2 * time.Minute,
	}.alwaysReject(response451),
	providerFailureScenario{
		name: "webhook: 429 to all for 5 min", usesWebhook: true, affectedMessageAddress: addressInFixedDomain,
		failureEndOffset: defaultFailureEndOffset, minOnTimeFraction: 0.95, maxRecoveryDelay: 2 * time.Minute,
	}.alwaysReject(response421),
	providerFailureScenario{name: "webhook: 429 from many endpoints for 5 min", usesWebhook: true,
		affectedMessageAddress: func(i int) mailAddress { return mailAddress{"troubled", i, 50 + i%40} },
		// maxRecoveryDelay is long enough for the last message to be sent. That takes 2m47s, plus
		// up to 16s of retry jitter.
		failureEndOffset: defaultFailureEndOffset, minOnTimeFraction: 0.95,
		maxRecoveryDelay: 200 * time.Second}.alwaysReject(response421),
	providerFailureScenario{
		name: "webhook: accepts 2 per second, 429", usesWebhook: true, affectedMessageAddress: addressInFixedDomain,
		minOnTimeFraction: 0.95, maxRejectionsPerMinute: 60,
	}.withProviderRateLimit(2, response421),
}

// TestRejectionsDoNotDelayHealthyAccount runs every scenario while a healthy account is also
// sending. If the environment variable LOADS is "all", each scenario runs under seven different
// loads, and the test logs the result for each load.
func TestRejectionsDoNotDelayHealthyAccount(t *testing.T) {
	trafficPatterns := []trafficPattern{{20, 2, 2}}
	if os.Getenv("LOADS") == "all" {
		trafficPatterns = []trafficPattern{
			{1, 0, 5}, {20, 0, 5}, {100, 0, 50}, {20, 5, 5}, {5, 20, 20}, {20, 2, 0.2}, {3000, 0, 5},
		}
	}
	for _, sc := range providerFailureScenarios {
		t.Run(sc.name, func(t *testing.T) {
			t.Parallel()
			scenarioLoads := trafficPatterns
			if sc.trafficPatterns != nil {
				scenarioLoads = sc.trafficPatterns
			}
			for _, l := range scenarioLoads {
				got := sc.run(t, l)
				t.Logf("%v: %.0f %% on time, recovery delay %v, %d wasted requests per minute, %d sent, %d failed",
					l, 100*got.onTimeFraction, got.recoveryDelay.Round(time.Second), got.wastedRequestsPerMinute,
					got.sentCount, got.failedCount)
				if !sc.affectsAllAccounts && got.onTimeFraction < sc.minOnTimeFraction {
					t.Errorf("%v: %.0f %% of the healthy messages were on time, want at least %.0f %%",
						l, 100*got.onTimeFraction, 100*sc.minOnTimeFraction)
				}
				if sc.maxRecoveryDelay > 0 && got.recoveryDelay > sc.maxRecoveryDelay {
					t.Errorf("%v: the affected messages were sent %v after the failure ended, want at most %v",
						l, got.recoveryDelay, sc.maxRecoveryDelay)
				}
				if sc.maxRejectionsPerMinute > 0 && got.wastedRequestsPerMinute > sc.maxRejectionsPerMinute {
					t.Errorf("%v: got %d wasted requests per minute, want at most %d",
						l, got.wastedRequestsPerMinute, sc.maxRejectionsPerMinute)
				}
				if sc.failureEndOffset > 0 && got.failedCount > 0 {
					t.Errorf("%v: %d messages failed permanently although the provider would have accepted them later",
						l, got.failedCount)
				}
			}
		})
	}
}

// TestProviderErrorsForOneAccountDoNotDelayAnother checks that a healthy account is not delayed, no
// matter how a provider responds to another account's messages. It tries every provider response
// for which the email, WhatsApp or HTTP channel has a classification rule. The provider gives each
// response in three scenarios: for one recipient, for one domain, and for all of the other
// account's messages. The messages arrive in bursts of 1 to 100.
func TestProviderErrorsForOneAccountDoNotDelayAnother(t *testing.T) {
	checkResponseRules(t, providerFailureScenario{}, slices.Concat(email.ResponseRules(), whatsapp.ResponseRules()))
	t.Run("http", func(t *testing.T) {
		checkResponseRules(t, providerFailureScenario{usesHTTPProvider: true}, gateway.ResponseRules())
	})
}

func checkResponseRules(t *testing.T, sc providerFailureScenario, rules []sink.ResponseRule) {
	type ruleBehavior struct {
		sink.Classification
		hasStatusCode bool
	}
	// Responses that differ only in their code and text have the same effect on the dispatcher, so
	// test only one response for each distinct behavior.
	responsesByBehavior := map[ruleBehavior]string{}
	for _, rule := range rules {
		// The test checks that one account's failures do not affect a healthy account. Skip rules
		// for provider-wide failures, which affect every account by definition. Also skip rules for
		// successful responses.
		if rule.IsProviderWide || rule.Outcome == sink.OutcomeSent {
			continue
		}
		response := &sink.DeliveryError{
			Classification: rule.Classification, Source: sink.InResponse, ChannelCode: rule.Response,
		}
		if rule.BreakerResult != breaker.OutcomeNeutral {
			response.Source, response.ChannelCode = sink.NoResponse, ""
		}
		key := ruleBehavior{rule.Classification.WithReason("", ""), response.Source != sink.NoResponse}
		if responsesByBehavior[key] == "" {
			t.Run(rule.Response, func(t *testing.T) { checkHealthyAccountUnaffected(t, sc, response) })
		}
		responsesByBehavior[key] += rule.Response + " "
	}
	for _, responses := range responsesByBehavior {
		t.Log("equivalent responses: ", responses)
	}
	// This control run shows that the test can detect delays: when the whole provider fails, the
	// healthy account's messages must be late.
	controlScenario := providerFailureScenario{
		usesHTTPProvider: sc.usesHTTPProvider, affectedMessageAddress: addressCyclingThroughDomains,
		duration: 3 * time.Minute,
	}.alwaysReject(connectionFailure)
	if got := controlScenario.run(t, trafficPattern{100, 0, 5}); got.onTimeFraction > 0.9 {
		t.Errorf("%.0f %% of the healthy messages were on time although the provider was unreachable",
			100*got.onTimeFraction)
	}
}

func checkHealthyAccountUnaffected(t *testing.T, sc providerFailureScenario, response *sink.DeliveryError) {
	t.Parallel()
	for name, addressOf := range map[string]func(int) mailAddress{
		"recipient": fixedRecipientAddress, "domain": addressInFixedDomain, "account": addressCyclingThroughDomains,
	} {
		if sc.usesHTTPProvider && name == "domain" {
			continue
		}
		sc.affectedMessageAddress, sc.duration = addressOf, 3*time.Minute
		for _, n := range []int{1, 20, 100} {
			sc := sc.alwaysReject(response)
			if got := sc.run(t, trafficPattern{n, 0, 5}); got.onTimeFraction < 0.95 {
				t.Errorf("%d messages for one %s: %.0f %% of the healthy messages were on time, want at least 95",
					n, name, 100*got.onTimeFraction)
			}
		}
	}
}
