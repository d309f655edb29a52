package dispatch_test

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// This file runs the real dispatcher on virtual time, with generated traffic and a scripted
// provider.

// Error responses that the simulated provider can return.
var (
	response550       = responseError(sink.OutcomeUnclassifiedFailure, "550")
	response451       = responseError(sink.OutcomeTemporaryFailure, "451")
	response421       = responseError(sink.OutcomeThrottled, "421")
	connectionFailure = sink.AsDeliveryError(unreachableServiceError())
)

// messageStream is a series of similar messages. Its fields are exported so that rapid prints them.
type messageStream struct {
	Account          int
	Critical         bool
	ShouldBeRejected bool // if set, the fake provider (rejectBadMessages) rejects these messages
	Start            time.Duration
	Interval         time.Duration // time between messages; 0 means that all arrive at Start
	Count            int
	RecipientCount   int // number of distinct recipients; 0 gives each message its own recipient
	DomainCount      int // number of distinct recipient domains; 0 means one
	TTL              time.Duration
}

// trackedMessage is a generated message and its progress. Times count from the start of the run.
type trackedMessage struct {
	*messageStream
	recipient      string
	domainIndex    int
	arrivedAt      time.Duration
	firstAttemptAt time.Duration // 0 if the message was never attempted
	acceptedAt     time.Duration // 0 if the provider never accepted the message
	requestCount   int
	failureCount   int // a critical message's first two rejections other than throttling
	state          message.State
}

// providerFunc simulates a provider. It returns the error with which the provider rejects the
// message, or nil if the provider accepts the message.
type providerFunc func(m *trackedMessage, now time.Duration) *sink.DeliveryError

// trafficSimulation holds the parameters of a simulated run and, after the run, its results.
type trafficSimulation struct {
	// Channel is the channel of the simulated messages. Recipients are grouped by domain only if it
	// is the email channel.
	channel    message.Channel
	duration   time.Duration
	messages   []*trackedMessage
	provider   providerFunc
	mayBeSmall bool          // see dispatch.ChannelSettings; only for message.ChannelHTTP
	restartAt  time.Duration // when the dispatcher is replaced by a new one; 0 means never
	// inspectAtEnd, if not nil, is called at the end of the run, while the dispatcher is still
	// running.
	inspectAtEnd func(h *harness)
	config       dispatch.Config

	acceptedCount, rejectedCount int
	rejectedRetryCount           int                       // rejected retries that need the retry budget
	retryBudgets                 map[int]*retryBudgetModel // by account
	// Throttled requests, not counting first attempts of critical messages.
	throttledCount            int
	throttledRecipients       map[string]bool       // those with a response "for this recipient"
	firstThrottledAtByAccount map[int]time.Duration // time of each account's first throttled request
}

// roundTrip is how long a request to the simulated provider takes.
const roundTrip = 100 * time.Millisecond

// The size of an account's retry budget, and the tokens that it regains over time.
const retryTokens, retryTokensPerMinute = 64, 8

// retryBudgetModel follows an account's retry budget from the provider's side.
type retryBudgetModel struct {
	debt                   float64
	updatedAt, lastTokenAt time.Duration
	// overdraft counts the rejected retries that were in flight when the last token was taken. The
	// budget is charged by responses, so it cannot stop them.
	overdraft int
}

func (b *retryBudgetModel) refill(tokens float64, now time.Duration) {
	b.debt = max(b.debt-tokens-retryTokensPerMinute*(now-b.updatedAt).Minutes(), 0)
	b.updatedAt = now
}

func (b *retryBudgetModel) charge(now time.Duration) {
	b.refill(0, now)
	if b.debt+1 <= retryTokens {
		b.lastTokenAt = now
	} else if now-b.lastTokenAt <= roundTrip {
		b.overdraft++
	}
	b.debt = min(b.debt+1, retryTokens)
}

// generateMessages generates the messages that streams describe, for a run of the given duration.
// It omits those that would arrive in the last 10 s.
func generateMessages(duration time.Duration, streams []messageStream) (messages []*trackedMessage) {
	for n := range streams {
		s := &streams[n]
		for i := range s.Count {
			recipient, arrivalTime := i%cmp.Or(s.RecipientCount, s.Count), s.Start+time.Duration(i)*s.Interval
			if arrivalTime < duration-10*time.Second {
				messages = append(messages, &trackedMessage{messageStream: s, arrivedAt: arrivalTime,
					recipient: fmt.Sprint(n, "-", recipient), domainIndex: recipient % max(s.DomainCount, 1)})
			}
		}
	}
	return messages
}

func (traffic *trafficSimulation) run(t *testing.T) {
	slices.SortStableFunc(traffic.messages, func(a, b *trackedMessage) int {
		return cmp.Compare(a.arrivedAt, b.arrivedAt)
	})
	traffic.firstThrottledAtByAccount, traffic.throttledRecipients = map[int]time.Duration{}, map[string]bool{}
	traffic.retryBudgets = map[int]*retryBudgetModel{}
	for _, m := range traffic.messages {
		traffic.retryBudgets[m.Account] = &retryBudgetModel{}
	}
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		start, byID := time.Now(), map[message.ID]*trackedMessage{}
		channel := &fakeChannel{handler: func(_ context.Context, d *sink.Delivery) error {
			time.Sleep(roundTrip / 2)
			defer time.Sleep(roundTrip / 2)
			mu.Lock()
			defer mu.Unlock()
			return traffic.respond(byID[d.Record.ID], time.Since(start))
		}}
		traffic.config.Settings.Channels = map[string]dispatch.ChannelSettings{
			"email": {Channel: channel}, "sms": {Channel: channel, MayBeSmall: traffic.mayBeSmall},
			"whatsapp": {Channel: channel}}
		store := newFakeStore().queueForNewProcess(1, 7)
		var stopBreakers func()
		traffic.config.Breakers, stopBreakers = startBreakers()
		defer stopBreakers()
		h := startDispatcher(t, store, traffic.config)
		for i, m := range traffic.messages {
			if traffic.restartAt > 0 && m.arrivedAt > traffic.restartAt {
				h.stop()
				h, traffic.restartAt = startDispatcher(t, store, traffic.config), 0
			}
			time.Sleep(m.arrivedAt - time.Since(start))
			r := traffic.newRecord(m)
			r.ID = message.NewID(uint64(time.Now().UnixMilli()), uint16(i&4095), 1, r.Priority, uint64(i))
			mu.Lock()
			byID[r.ID] = m
			mu.Unlock()
			store.insert(true, r)
		}
		time.Sleep(traffic.duration - time.Since(start))
		if traffic.inspectAtEnd != nil {
			traffic.inspectAtEnd(h)
		}
		h.stop()
		for id, s := range store.states {
			byID[id].state = s
		}
	})
}

func (sim *trafficSimulation) newRecord(m *trackedMessage) message.Record {
	r := newEmail(fmt.Sprint("a", m.Account), fmt.Sprint(m.domainIndex, ".example"), 0)
	r.To, r.TTL, r.Channel = m.recipient, m.TTL, sim.channel
	switch sim.channel {
	case message.ChannelHTTP:
		r.Destination = "sms"
	case message.ChannelWhatsApp: // use the domain index to pick a WhatsApp template
		r.Destination = fmt.Sprint("whatsapp/49/template", m.domainIndex)
	}
	if m.Critical {
		r.Priority = message.Critical
	}
	return r
}

func (traffic *trafficSimulation) respond(m *trackedMessage, now time.Duration) error {
	m.firstAttemptAt = cmp.Or(m.firstAttemptAt, now)
	m.requestCount++
	response := traffic.provider(m, now)
	switch {
	case response == nil:
		m.acceptedAt = now
		traffic.acceptedCount++
		traffic.retryBudgets[m.Account].refill(1, now)
		return nil
	case response.Outcome == sink.OutcomeThrottled:
		traffic.firstThrottledAtByAccount[m.Account] = cmp.Or(traffic.firstThrottledAtByAccount[m.Account], now)
		if response.AffectsRecipientOnly {
			traffic.throttledRecipients[m.recipient] = true
		}
		if !m.Critical || m.requestCount > 1 {
			traffic.throttledCount++
		}
	case m.Critical && m.failureCount < 2: // the first retry needs no budget
		m.failureCount++
	case m.requestCount > 1:
		traffic.rejectedRetryCount++
		traffic.retryBudgets[m.Account].charge(now)
	}
	traffic.rejectedCount++
	return new(*response)
}

// maxRejectedRetries returns how many rejected retries the accounts' budgets allowed in the run. A
// budget starts full, and gains tokens as time passes and whenever a request is accepted. Its
// minimum rate counts from the last request that it has limited, so each time it goes from nearly
// full to empty, one more retry can pass at once.
func (traffic *trafficSimulation) maxRejectedRetries() int {
	tokens, overdraft := traffic.acceptedCount, 0
	for _, b := range traffic.retryBudgets {
		tokens += retryTokens + retryTokensPerMinute*int(traffic.duration.Minutes())
		overdraft += b.overdraft
	}
	return tokens + overdraft + tokens/(retryTokens/2)
}

// startBreakers runs the circuit breakers of a single-node cluster, with the default settings.
func startBreakers() (breakers *breaker.Registry, stop func()) {
	breakers, state := newBreakers(), breaker.NewState()
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		breakers.Run(ctx, func(_ context.Context, r breaker.StateReport) error {
			state.Merge(r)
			breakers.ObserveReport(state, r)
			return nil
		})
	})
	return breakers, func() { cancel(); running.Wait() }
}

// temporarilyRejectingProvider returns a fake provider that fails during the time interval [from,
// until). In that interval, the provider returns the given response for each message that
// shouldReject selects. It accepts all other messages.
func temporarilyRejectingProvider(
	from, until time.Duration, shouldReject func(*trackedMessage) bool, response *sink.DeliveryError,
) providerFunc {
	return func(m *trackedMessage, now time.Duration) *sink.DeliveryError {
		if now >= from && now < until && shouldReject(m) {
			return response
		}
		return nil
	}
}

func rejectBadMessages(response *sink.DeliveryError) providerFunc {
	return temporarilyRejectingProvider(0, 1000*time.Hour, func(m *trackedMessage) bool {
		return m.ShouldBeRejected
	}, response)
}

func matchAnyMessage(*trackedMessage) bool { return true }

// rateLimitedProvider returns a provider that accepts n messages per key in any one-second window.
// Beyond that it responds 429 with Retry-After: 1.
func rateLimitedProvider(n int, key func(*trackedMessage) string) providerFunc {
	acceptTimesByKey := map[string][]time.Duration{}
	return func(m *trackedMessage, now time.Duration) *sink.DeliveryError {
		k := key(m)
		acceptTimesByKey[k] = slices.DeleteFunc(acceptTimesByKey[k], func(at time.Duration) bool {
			return now-at >= time.Second
		})
		if len(acceptTimesByKey[k]) >= n {
			return retryAfterError(sink.OutcomeThrottled, time.Second, false)
		}
		acceptTimesByKey[k] = append(acceptTimesByKey[k], now)
		return nil
	}
}

func recipientGroupingKey(m *trackedMessage) string { return m.recipient }
func domainGroupingKey(m *trackedMessage) string    { return fmt.Sprint(m.domainIndex) }
func accountGroupingKey(m *trackedMessage) string   { return fmt.Sprint(m.Account) }
func providerGroupingKey(*trackedMessage) string    { return "" }

// chainProviders combines several fake providers into one. The combined provider passes each
// message to the given providers in order, and returns the first rejection.
func chainProviders(providers ...providerFunc) providerFunc {
	return func(m *trackedMessage, now time.Duration) *sink.DeliveryError {
		for _, p := range providers {
			if response := p(m, now); response != nil {
				return response
			}
		}
		return nil
	}
}
