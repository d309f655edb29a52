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

// This file runs the real dispatcher on virtual time, with generated traffic and a scripted provider.

// Responses of a provider.
var (
	refuses = said(sink.OutcomeUnclassifiedFailure, "550")
	putsOff = said(sink.OutcomeTemporaryFailure, "451")
	tooFast = said(sink.OutcomeThrottled, "421")
	noRelay = sink.AsDeliveryError(unreachable())
)

// stream is a series of similar messages. Its fields are exported so that rapid prints them.
type stream struct {
	Account    int
	Critical   bool
	Bad        bool // rejectBad rejects these messages
	Start      time.Duration
	Interval   time.Duration // 0 means that all arrive at Start
	Count      int
	Recipients int // 0 means a different one for each message
	Domains    int // 0 means one
	TTL        time.Duration
}

// tracked is a message of a stream, and what became of it. Times count from the start of the run.
type tracked struct {
	*stream
	recipient    string
	domain       int
	arrived      time.Duration
	firstAttempt time.Duration // 0 if there was none
	accepted     time.Duration // 0 if the provider never accepted it
	requests     int
	state        message.State
}

// provider returns the response to a request, or nil to accept the message.
type provider func(m *tracked, now time.Duration) *sink.DeliveryError

// traffic describes a run, and has its results afterwards.
type traffic struct {
	channel  message.Channel // e-mail has domains; an HTTP provider has none
	length   time.Duration
	messages []*tracked
	provider provider
	restart  time.Duration // when the dispatcher is replaced by a new one; 0 means never
	// inspect, if not nil, is called at the end of the run, while the dispatcher is still running.
	inspect func(w *world)
	config  dispatch.Config

	accepted, rejected int
	rejectedRetries    int                   // without responses that ask for a lower rate
	throttled          int                   // such responses, without those to critical first attempts
	firstThrottled     map[int]time.Duration // by account
}

// messagesOf returns the messages of the streams that arrive at least 10 s before the end of a run.
func messagesOf(length time.Duration, streams []stream) (all []*tracked) {
	for n := range streams {
		s := &streams[n]
		for i := range s.Count {
			recipient, arrival := i%cmp.Or(s.Recipients, s.Count), s.Start+time.Duration(i)*s.Interval
			if arrival < length-10*time.Second {
				all = append(all, &tracked{stream: s, arrived: arrival,
					recipient: fmt.Sprint(n, "-", recipient), domain: recipient % max(s.Domains, 1)})
			}
		}
	}
	return all
}

func (x *traffic) run(t *testing.T) {
	slices.SortStableFunc(x.messages, func(a, b *tracked) int { return cmp.Compare(a.arrived, b.arrived) })
	x.firstThrottled = map[int]time.Duration{}
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		start, byID := time.Now(), map[message.ID]*tracked{}
		channel := &receiver{answer: func(_ context.Context, d *sink.Delivery) error {
			time.Sleep(50 * time.Millisecond)
			defer time.Sleep(50 * time.Millisecond)
			mu.Lock()
			defer mu.Unlock()
			return x.respond(byID[d.Record.ID], time.Since(start))
		}}
		x.config.Settings.Channels = map[string]dispatch.ChannelSettings{
			"email": {Channel: channel}, "sms": {Channel: channel}, "whatsapp": {Channel: channel}}
		store := newTable().process(1, 7)
		var stopBreakers func()
		x.config.Breakers, stopBreakers = startBreakers()
		defer stopBreakers()
		w := run(t, store, x.config)
		for i, m := range x.messages {
			if x.restart > 0 && m.arrived > x.restart {
				w.stop()
				w, x.restart = run(t, store, x.config), 0
			}
			time.Sleep(m.arrived - time.Since(start))
			r := x.record(m)
			r.ID = message.NewID(uint64(time.Now().UnixMilli()), uint16(i&4095), 1, r.Priority, uint64(i))
			mu.Lock()
			byID[r.ID] = m
			mu.Unlock()
			store.insert(true, r)
		}
		time.Sleep(x.length - time.Since(start))
		if x.inspect != nil {
			x.inspect(w)
		}
		w.stop()
		for id, s := range store.states {
			byID[id].state = s
		}
	})
}

func (x *traffic) record(m *tracked) message.Record {
	r := mailTo(fmt.Sprint("a", m.Account), fmt.Sprint(m.domain, ".example"), 0)
	r.To, r.TTL, r.Channel = m.recipient, m.TTL, x.channel
	switch x.channel {
	case message.ChannelHTTP:
		r.Destination = "sms"
	case message.ChannelWhatsApp: // one country, with templates in place of domains
		r.Destination = fmt.Sprint("whatsapp/49/template", m.domain)
	}
	if m.Critical {
		r.Priority = message.Critical
	}
	return r
}

func (x *traffic) respond(m *tracked, now time.Duration) error {
	m.firstAttempt = cmp.Or(m.firstAttempt, now)
	m.requests++
	f := x.provider(m, now)
	switch {
	case f == nil:
		m.accepted = now
		x.accepted++
		return nil
	case f.Outcome == sink.OutcomeThrottled:
		x.firstThrottled[m.Account] = cmp.Or(x.firstThrottled[m.Account], now)
		if !m.Critical || m.requests > 1 {
			x.throttled++
		}
	case m.requests > 1:
		x.rejectedRetries++
	}
	x.rejected++
	return new(*f)
}

// startBreakers runs the circuit breakers of a cluster with one node, with the default settings.
func startBreakers() (k *breaker.Registry, stop func()) {
	k, state := newGates(), breaker.NewState()
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		k.Run(ctx, func(_ context.Context, r breaker.Report) error {
			state.Merge(r)
			k.ObserveReport(state, r)
			return nil
		})
	})
	return k, func() { cancel(); running.Wait() }
}

// rejectDuring gives the response to the selected messages from one time until another.
func rejectDuring(from, until time.Duration, selected func(*tracked) bool, f *sink.DeliveryError) provider {
	return func(m *tracked, now time.Duration) *sink.DeliveryError {
		if now >= from && now < until && selected(m) {
			return f
		}
		return nil
	}
}

func rejectBad(f *sink.DeliveryError) provider {
	return rejectDuring(0, 1000*time.Hour, func(m *tracked) bool { return m.Bad }, f)
}

func allMessages(*tracked) bool { return true }

// limitRate accepts n messages with the same key in any second. Beyond that it responds 429 with
// Retry-After: 1.
func limitRate(n int, key func(*tracked) string) provider {
	accepted := map[string][]time.Duration{}
	return func(m *tracked, now time.Duration) *sink.DeliveryError {
		k := key(m)
		accepted[k] = slices.DeleteFunc(accepted[k], func(at time.Duration) bool { return now-at >= time.Second })
		if len(accepted[k]) >= n {
			return waits(sink.OutcomeThrottled, time.Second, false)
		}
		accepted[k] = append(accepted[k], now)
		return nil
	}
}

func byRecipient(m *tracked) string { return m.recipient }
func byDomain(m *tracked) string    { return fmt.Sprint(m.domain) }
func byAccount(m *tracked) string   { return fmt.Sprint(m.Account) }
func byProvider(*tracked) string    { return "" }

// firstRejection returns the first response of the providers that is a rejection.
func firstRejection(providers ...provider) provider {
	return func(m *tracked, now time.Duration) *sink.DeliveryError {
		for _, p := range providers {
			if f := p(m, now); f != nil {
				return f
			}
		}
		return nil
	}
}
