package dispatch_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/anomaly/anomalytest"
	"forebay/sink/dispatch"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// fakeChannel is a sink.Channel that records the messages that it accepts.
type fakeChannel struct {
	mu             sync.Mutex
	acceptCounts   map[message.ID]int
	acceptedBodies []string // bodies of the accepted messages, in order
	inFlight       int
	maxInFlight    int
	handler        func(ctx context.Context, d *sink.Delivery) error // nil accepts every message immediately
}

func (c *fakeChannel) Send(ctx context.Context, d *sink.Delivery) (sink.SendResult, error) {
	c.mu.Lock()
	if c.acceptCounts == nil {
		c.acceptCounts = map[message.ID]int{}
	}
	c.inFlight++
	c.maxInFlight = max(c.maxInFlight, c.inFlight)
	handler := c.handler
	c.mu.Unlock()
	var err error
	if handler != nil {
		err = handler(ctx, d)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.inFlight--
	if err != nil {
		return sink.SendResult{}, err
	}
	c.acceptCounts[d.Record.ID]++
	c.acceptedBodies = append(c.acceptedBodies, d.Record.Body)
	return sink.SendResult{Delivered: true}, nil
}

func (*fakeChannel) Validate(*message.Message) *message.Failure { return nil }
func (*fakeChannel) Close() error                               { return nil }

func (c *fakeChannel) setHandler(handler func(ctx context.Context, d *sink.Delivery) error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.handler = handler
}

// acceptedMessageBodies returns the bodies of the accepted messages, in order.
func (c *fakeChannel) acceptedMessageBodies() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.acceptedBodies)
}

// countAcceptedAndDuplicated returns how many distinct messages the fake channel has accepted, and
// how many of those it has accepted more than once.
func (c *fakeChannel) countAcceptedAndDuplicated() (arrivedCount, repeatedCount int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range c.acceptCounts {
		arrivedCount++
		if n > 1 {
			repeatedCount++
		}
	}
	return arrivedCount, repeatedCount
}

var errNotCanceled = errors.New("the message was not canceled")

// cancelOne is CancelBatch for one message.
func cancelOne(ctx context.Context, d *dispatch.Dispatcher, id message.ID) (message.Record, error) {
	var canceled message.Record
	err := d.CancelBatch(ctx, "", []message.ID{id}, func(r message.Record) { canceled = r })
	if err == nil && canceled.ID != id {
		err = errNotCanceled
	}
	return canceled, err
}

// harness is a running dispatcher on a fakeQueue. Any anomaly that the test has not declared as
// expected fails the test.
type harness struct {
	*dispatch.Dispatcher
	queue     *fakeQueue
	anomalies *anomalytest.LogWatcher
	stop      func()
}

// startDispatcher runs a dispatcher on queue, with defaults for the unset fields of cfg.
func startDispatcher(t testing.TB, queue *fakeQueue, cfg dispatch.Config) *harness {
	t.Helper()
	return startDispatcherWithWrappedQueue(t, queue, queue, cfg)
}

// startDispatcherWithWrappedQueue is like startDispatcher, but the dispatcher accesses queue
// through wrappedQueue, which lets a test intercept the calls.
func startDispatcherWithWrappedQueue(
	t testing.TB, queue *fakeQueue, wrappedQueue sink.Queue, cfg dispatch.Config,
) *harness {
	t.Helper()
	return startDispatcherOn(t, wrappedQueue, cfg, func(h *harness) {
		h.queue, queue.anomalyWatcher = queue, h.anomalies
		queue.hooks = sinktest.Listener{
			Handoff: h.BeginDeliveryHandoff, Due: h.OnDeliveriesDue, Rescan: h.RequestRescan,
		}
	})
}

// startDispatcherOn runs a dispatcher on any queue. It first calls connect, which must pass the
// queue's notifications on to the dispatcher.
func startDispatcherOn(t testing.TB, queue sink.Queue, cfg dispatch.Config, connect func(*harness)) *harness {
	t.Helper()
	anomalies := anomalytest.NewLogWatcher(t)
	cfg.Queue, cfg.Logger, cfg.Settings = queue, slog.New(anomalies.Handler()), withDefaults(cfg.Settings)
	if cfg.Policy == nil {
		cfg.Policy = fakePolicy{}
	}
	if cfg.Stops == nil {
		cfg.Stops = dispatch.NoStops{}
	}
	if cfg.Breakers == nil {
		cfg.Breakers = newBreakers()
	}
	if cfg.NodeCount == nil {
		cfg.NodeCount = func() int { return 1 }
	}
	cfg.Seed = testenv.Seed(t)
	d := dispatch.New(cfg)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	h := &harness{Dispatcher: d, anomalies: anomalies, stop: func() { cancel(); <-done }}
	connect(h)
	go func() {
		defer close(done)
		if err := d.Run(ctx); err != nil {
			t.Error(err)
		}
	}()
	return h
}

// newBreakers returns the circuit breakers of a single-node cluster, with the default settings.
func newBreakers() *breaker.Registry { return newBreakersWithSettings(breaker.DefaultSettings()) }

func newBreakersWithSettings(s breaker.Settings) *breaker.Registry {
	return breaker.New(breaker.Config{Node: 1, Members: func() []uint16 { return []uint16{1} }, Settings: s,
		Logger: slog.New(slog.DiscardHandler)})
}

// forceBreakerOpen forces a service's circuit breaker open as an operator would, or removes that
// override if open is false.
func forceBreakerOpen(breakers *breaker.Registry, service string, open bool) {
	mode := breaker.NoOverride
	if open {
		mode = breaker.ForcedOpen
	}
	s := breaker.NewState()
	s.SetOverride(breaker.Override{Service: service, Mode: mode, Operator: "olga", At: time.Now()})
	// Passing the zero Settings leaves the registry's settings unchanged.
	breakers.SyncFromReplicatedState(s, breaker.Settings{})
}

// unreachableServiceError returns the error of a request to a service that cannot be connected to.
func unreachableServiceError() error {
	return sink.Classification{
		Outcome: sink.OutcomeTemporaryFailure, IsProviderWide: true, BreakerResult: breaker.OutcomeFailure,
		Code: "code",
	}.ToErrorWithoutResponse(nil)
}

// Configure changes the settings, using defaults for zero fields.
func (h *harness) Configure(s dispatch.Settings) { h.Dispatcher.Configure(withDefaults(s)) }

// withDefaults returns a copy of s in which each unset field has its default value.
func withDefaults(s dispatch.Settings) dispatch.Settings {
	s.BaseDelay, s.MaxDelay = cmp.Or(s.BaseDelay, time.Second), cmp.Or(s.MaxDelay, 4*time.Hour)
	s.Slots = cmp.Or(s.Slots, 4096)
	s.DownloadSlots = cmp.Or(s.DownloadSlots, 512)
	s.AttemptTimeout, s.ShutdownGrace = cmp.Or(s.AttemptTimeout, 30*time.Second),
		cmp.Or(s.ShutdownGrace, 10*time.Second)
	s.UnknownOutcomePolicy, s.CacheBytes = cmp.Or(s.UnknownOutcomePolicy, dispatch.RetryOnUnknownOutcome),
		cmp.Or(s.CacheBytes, 64<<20)
	return s
}

func webhookSettings(c sink.Channel) dispatch.Settings {
	return dispatch.Settings{Channels: map[string]dispatch.ChannelSettings{"webhook": {Channel: c}}}
}

// newWebhook returns a webhook message from an account to an endpoint.
func newWebhook(account, endpoint string, n int) message.Record {
	return message.Record{Message: message.Message{Account: account, Channel: message.ChannelWebhook,
		Priority: message.Normal, To: "https://x.test/" + endpoint,
		Body: fmt.Sprintf("%s %s %d", account, endpoint, n)}, Destination: "webhook:x.test:443/" + endpoint}
}

func newWebhooks(account, endpoint string, n int) (all []message.Record) {
	for i := range n {
		all = append(all, newWebhook(account, endpoint, i))
	}
	return all
}

// holdReason returns why, and until when, the dispatcher would hold back the message r if its
// status were "queued".
func (h *harness) holdReason(r *message.Record) (reason string, until time.Time) {
	queuedRecord := *r
	queuedRecord.Status = message.Queued
	s := h.LiveMessageState(&queuedRecord)
	return s.HoldReason, s.NextAttemptAt
}

// responseError returns the error for a response with the given outcome and status code.
func responseError(outcome sink.Outcome, code string) *sink.DeliveryError {
	return &sink.DeliveryError{Classification: sink.Classification{Outcome: outcome, Code: "code", Text: "text"},
		Source: sink.InResponse, ChannelCode: code}
}

func errorWithoutResponse(outcome sink.Outcome) *sink.DeliveryError {
	return &sink.DeliveryError{Classification: sink.Classification{Outcome: outcome, Code: "code", Text: "text"},
		Source: sink.NoResponse}
}

// fakePolicy is a dispatch.Policy. With the zero value, every message may be sent, in any order.
type fakePolicy struct {
	isSuspended    func(account string) bool
	isOrdered      func(destination string) bool
	resolveService func(destination string) (service string, exists bool)
	isForgotten    bool
}

func (fakePolicy) AccountWeight(string) int                      { return 1 }
func (fakePolicy) AccountRate(sink.Route) int                    { return 0 }
func (fakePolicy) IsDestinationPaused(sink.Route) bool           { return false }
func (p fakePolicy) IsDestinationForgotten(*message.Record) bool { return p.isForgotten }

func (p fakePolicy) IsAccountSuspended(account string) bool {
	return p.isSuspended != nil && p.isSuspended(account)
}

func (p fakePolicy) IsDestinationOrdered(r sink.Route) bool {
	return p.isOrdered != nil && p.isOrdered(r.Destination)
}

func (fakePolicy) Destination(m *message.Message) string { return m.Channel.String() }

func (p fakePolicy) ResolveBreakerService(r sink.Route) (string, bool) {
	if p.resolveService == nil {
		return r.Service, true
	}
	return p.resolveService(r.Destination)
}
