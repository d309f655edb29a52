package dispatch_test

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/anomaly/anomalytest"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// receiver is a channel that keeps a ledger of what was sent.
type receiver struct {
	mu     sync.Mutex
	got    map[message.ID]int
	order  []string // of bodies
	under  int
	most   int                                               // at once
	answer func(ctx context.Context, d *sink.Delivery) error // nil means all is well at once
}

func (r *receiver) Send(ctx context.Context, d *sink.Delivery) (sink.SendResult, error) {
	r.mu.Lock()
	if r.got == nil {
		r.got = map[message.ID]int{}
	}
	r.under++
	r.most = max(r.most, r.under)
	answer := r.answer
	r.mu.Unlock()
	var err error
	if answer != nil {
		err = answer(ctx, d)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.under--
	if err != nil {
		return sink.SendResult{}, err
	}
	r.got[d.Record.ID]++
	r.order = append(r.order, d.Record.Body)
	return sink.SendResult{Delivered: true}, nil
}

func (*receiver) Validate(*message.Message) *message.Failure { return nil }
func (*receiver) Close() error                               { return nil }

func (r *receiver) set(answer func(ctx context.Context, d *sink.Delivery) error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.answer = answer
}

// bodies returns what arrived, in order.
func (r *receiver) bodies() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.order)
}

// tally returns how many messages arrived, and how many of them more than once.
func (r *receiver) tally() (arrived, repeated int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, n := range r.got {
		arrived++
		if n > 1 {
			repeated++
		}
	}
	return arrived, repeated
}

// world is a dispatcher at work on a view of a table. A catch of one of its safety nets fails the
// test, unless that expects it.
type world struct {
	*dispatch.Dispatcher
	v    *storeView
	nets *anomalytest.Watcher
	stop func()
}

func run(t testing.TB, v *storeView, cfg dispatch.Config) *world {
	t.Helper()
	return runOn(t, v, v, cfg)
}

// runOn is the same with another queue before the view.
func runOn(t testing.TB, v *storeView, q sink.Queue, cfg dispatch.Config) *world {
	t.Helper()
	nets := anomalytest.Watch(t)
	v.nets = nets
	cfg.Queue, cfg.Logger, cfg.Settings = q, slog.New(nets.Handler()), whole(cfg.Settings)
	cfg.AccountWeight = func(string) int { return 1 }
	if cfg.AccountHoldReason == nil {
		cfg.AccountHoldReason = func(string) string { return "" }
	}
	if cfg.Breakers == nil {
		cfg.Breakers = newGates()
	}
	if cfg.NodeCount == nil {
		cfg.NodeCount = func() int { return 1 }
	}
	d := dispatch.New(cfg)
	v.hooks = sink.Hooks{BeginOffer: d.BeginOffer, OnDue: d.NotifyDue}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		if err := d.Run(ctx); err != nil {
			t.Error(err)
		}
	}()
	return &world{d, v, nets, func() { cancel(); <-ended }}
}

// newGates returns those of a node that is its own group, with the usual settings.
func newGates() *breaker.Registry { return newGatesWith(breaker.DefaultSettings()) }

func newGatesWith(s breaker.Settings) *breaker.Registry {
	return breaker.New(breaker.Config{Node: 1, Members: func() []uint16 { return []uint16{1} }, Settings: s,
		Logger: slog.New(slog.DiscardHandler)})
}

// holdStatus has an operator hold back the calls to a service, or not any more.
func holdStatus(k *breaker.Registry, service string, holds bool) {
	to := breaker.Auto
	if holds {
		to = breaker.ForcedOpen
	}
	s := breaker.NewState()
	s.SetOverride(breaker.Override{Service: service, Mode: to, Operator: "olga", At: time.Now()})
	k.Sync(s, breaker.Settings{}) // which leaves the keeper its own
}

// unreachable is the fault of a call to a service that can't be connected to.
func unreachable() error {
	return sink.Classification{Outcome: sink.OutcomeTemporaryFailure, ProviderWide: true, BreakerResult: breaker.Failure, Code: "code"}.Err("", 0, nil)
}

// Configure changes the settings; zero fields have the usual values.
func (w *world) Configure(s dispatch.Settings) { w.Dispatcher.Configure(whole(s)) }

// whole returns settings with the usual values for zero fields.
func whole(s dispatch.Settings) dispatch.Settings {
	s.BaseDelay, s.MaxDelay = cmp.Or(s.BaseDelay, time.Second), cmp.Or(s.MaxDelay, 4*time.Hour)
	s.Workers, s.SlowSlots = cmp.Or(s.Workers, 32), cmp.Or(s.SlowSlots, 1000)
	s.AttemptTimeout, s.ShutdownGrace = cmp.Or(s.AttemptTimeout, 30*time.Second), cmp.Or(s.ShutdownGrace, 10*time.Second)
	s.UnknownOutcome, s.CacheBytes = cmp.Or(s.UnknownOutcome, dispatch.PolicyRetry), cmp.Or(s.CacheBytes, 32<<20)
	return s
}

func webhooks(c sink.Channel) dispatch.Settings {
	return dispatch.Settings{Channels: map[string]dispatch.ChannelSettings{"webhook": {Channel: c}}}
}

// hook returns a message of an account to an endpoint.
func hook(account, endpoint string, n int) message.Record {
	return message.Record{Message: message.Message{Account: account, Channel: message.ChannelWebhook, Priority: message.Normal, To: "https://x.test/" + endpoint,
		Body: fmt.Sprintf("%s %s %d", account, endpoint, n)}, Destination: "webhook:x.test:443/" + endpoint}
}

func hooksTo(account, endpoint string, n int) (all []message.Record) {
	for i := range n {
		all = append(all, hook(account, endpoint, i))
	}
	return all
}

func jitter(most time.Duration) time.Duration { return time.Duration(rand.Int64N(int64(most))) }

// Waits returns what a queued message waits for, and until when.
func (w *world) Waits(r *message.Record) (reason string, until time.Time) {
	queued := *r
	queued.Status = message.Queued
	s := w.LiveState(&queued)
	return s.HoldReason, s.NextAttemptAt
}

// said is an answer of the service.
func said(end sink.Outcome, code string) *sink.DeliveryError {
	return &sink.DeliveryError{Classification: sink.Classification{Outcome: end, Code: "code", Text: "text"}, ChannelCode: code}
}
