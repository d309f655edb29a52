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
	"forebay/sink/dispatch"
	"forebay/sink/email"
	"forebay/sink/gateway"
	"forebay/sink/whatsapp"
	"forebay/wal/message"
)

// What an answer to one message may say about others: a troubled account beside a healthy one, and
// a service that answers each message by itself. All of this runs on the real dispatcher.
//
// These tests use virtual time. They are in the system tier because they simulate many hours of
// traffic, which takes more CPU time than the default tier has.

var greyed = &sink.DeliveryError{Classification: sink.Classification{Outcome: sink.OutcomeTemporaryFailure, RecipientOnly: true, RetryAfter: time.Minute, Code: "code"}, ChannelCode: "450"}

// trouble is what happens in a run.
type trouble struct {
	name     string
	webhook  bool
	gateway  bool                                     // the messages go by a sender of the channel http, and have no domain
	everyone bool                                     // the healthy account's messages have it, too
	make     func(i int) (m mailOf)                   // the troubled messages
	answers  func() func(*parcel) *sink.DeliveryError // for each run; asked for every call
	loads    []load                                   // nil means the usual ones
	over     time.Duration                            // when it ends; 0 means never
	length   time.Duration                            // 0 means 15 minutes; troubled messages come in the first half

	inTime float64       // of the healthy messages, within ten seconds
	after  time.Duration // 95 % of the troubled messages have arrived so long after the trouble; 0 means that none can
	vain   int           // calls in vain in a minute, after the first minute of trouble
}

type mailOf struct {
	account string
	to      int
	domain  int
}

type parcel struct {
	mailOf
	sick    bool
	arrived time.Duration
	tries   int
	sent    time.Duration // 0 means not yet
}

// load says how many troubled messages come: at once, and then every second; and how many healthy
// ones every second.
type load struct {
	atOnce        int
	more, healthy float64
}

const (
	begins  = time.Minute // when trouble begins
	goodFor = 10 * time.Second
)

type tally struct {
	inTime float64
	after  time.Duration
	vain   int
	lost   int
	sent   int
}

// suffer runs a dispatcher through it.
func (x *trouble) suffer(t *testing.T, l load) (sum tally) {
	length := cmp.Or(x.length, 15*time.Minute)
	ends := length / 2
	synctest.Test(t, func(t *testing.T) {
		r := rand.New(rand.NewPCG(1, 2))
		var all []*parcel
		for at := time.Duration(0); at < length-goodFor; at += time.Duration(r.ExpFloat64() / l.healthy * float64(time.Second)) {
			domain := 2 + r.IntN(19)
			if r.Float64() < 0.2 {
				domain = 1
			}
			sick := x.everyone && at >= begins && at < ends
			all = append(all, &parcel{mailOf: mailOf{"healthy", r.Int(), domain}, arrived: at, sick: sick})
		}
		for i, at := 0, begins; at < ends; i++ {
			all = append(all, &parcel{mailOf: x.make(i), arrived: at, sick: true})
			if i+1 >= l.atOnce {
				if l.more == 0 {
					break
				}
				at += time.Duration(r.ExpFloat64() / l.more * float64(time.Second))
			}
		}
		slices.SortStableFunc(all, func(a, b *parcel) int { return cmp.Compare(a.arrived, b.arrived) })

		var mu sync.Mutex
		began, answers := time.Now(), x.answers()
		relay := &receiver{answer: func(_ context.Context, d *sink.Delivery) error {
			mu.Lock()
			m := all[d.Record.TTL-time.Hour]
			f := answers(m)
			took := 50*time.Millisecond + time.Duration(r.IntN(int(100*time.Millisecond)))
			mu.Unlock()
			time.Sleep(took)
			mu.Lock()
			defer mu.Unlock()
			now := time.Since(began)
			m.tries++
			if f == nil {
				m.sent = now
				return nil
			}
			if now > begins+time.Minute && (x.over == 0 || now < x.over) {
				sum.vain++
			}
			answer := *f
			return &answer
		}}
		v := newTable().process(1, 7)
		channel := "email"
		if x.webhook {
			channel = "webhook"
		}
		if x.gateway {
			channel = "sms"
		}
		w := run(t, v, dispatch.Config{Settings: dispatch.Settings{Channels: map[string]dispatch.ChannelSettings{channel: {Channel: relay}}}})
		defer w.stop()
		for i, m := range all {
			time.Sleep(m.arrived - time.Since(began))
			record := mailTo(m.account, fmt.Sprintf("%d.example", m.domain), m.to)
			if x.webhook {
				record = hook(m.account, fmt.Sprint(m.domain), i)
			}
			if x.gateway {
				record.Channel, record.Destination = message.ChannelHTTP, channel
			}
			record.TTL = time.Hour + time.Duration(i) // this is how the relay knows the message
			v.insert(true, record)
		}
		time.Sleep(length - time.Since(began))
		mu.Lock()
		defer mu.Unlock()
		sum.lost = v.count()[message.Failed]
		x.measure(&sum, all, length)
	})
	return sum
}

func (x *trouble) measure(sum *tally, all []*parcel, length time.Duration) {
	healthy, good := 0, 0
	var after []time.Duration
	for _, m := range all {
		switch waited := m.sent - m.arrived; {
		case m.sick:
			if m.sent > 0 {
				sum.sent++
				after = append(after, m.sent-max(m.arrived, x.over))
			} else {
				after = append(after, length-max(m.arrived, x.over))
			}
		default:
			healthy++
			if m.sent > 0 && waited <= goodFor {
				good++
			}
		}
	}
	sum.inTime = float64(good) / float64(max(healthy, 1))
	if len(after) > 0 {
		slices.Sort(after)
		sum.after = max(after[(len(after)-1)*95/100], 0)
	}
	if minutes := (cmp.Or(x.over, length) - begins - time.Minute).Minutes(); minutes > 0 {
		sum.vain = int(float64(sum.vain) / minutes)
	}
}

// always has troubled messages answered so, for as long as there is trouble.
func (x trouble) always(f *sink.DeliveryError) trouble {
	return x.with(func() func(*parcel, time.Duration) *sink.DeliveryError {
		return func(*parcel, time.Duration) *sink.DeliveryError { return f }
	})
}

// with has troubled messages answered by a function that also gets the time since the beginning.
func (x trouble) with(answers func() func(*parcel, time.Duration) *sink.DeliveryError) trouble {
	x.answers = func() func(*parcel) *sink.DeliveryError {
		began, f := time.Now(), answers()
		return func(m *parcel) *sink.DeliveryError {
			now := time.Since(began)
			if !m.sick || now < begins || x.over > 0 && now >= x.over {
				return nil
			}
			return f(m, now)
		}
	}
	return x
}

// takes has a limit for a number of messages in any second.
func (x trouble) takes(perSecond int, f *sink.DeliveryError) trouble {
	return x.with(func() func(*parcel, time.Duration) *sink.DeliveryError {
		var taken []time.Duration
		return func(_ *parcel, now time.Duration) *sink.DeliveryError {
			taken = slices.DeleteFunc(taken, func(at time.Duration) bool { return now-at >= time.Second })
			if len(taken) >= perSecond {
				return f
			}
			taken = append(taken, now)
			return nil
		}
	})
}

// takesOfAll has a limit for all messages in any second, whosever they are.
func (x trouble) takesOfAll(perSecond int, f *sink.DeliveryError) trouble {
	limited := x.takes(perSecond, f)
	x.answers = func() func(*parcel) *sink.DeliveryError {
		answers := limited.answers()
		return func(m *parcel) *sink.DeliveryError { return answers(&parcel{mailOf: m.mailOf, sick: true}) }
	}
	return x
}

// pairs takes one message in six seconds.
func (x trouble) pairs(f *sink.DeliveryError) trouble {
	return x.with(func() func(*parcel, time.Duration) *sink.DeliveryError {
		last := -time.Minute
		return func(_ *parcel, now time.Duration) *sink.DeliveryError {
			if now-last < 6*time.Second {
				return f
			}
			last = now
			return nil
		}
	})
}

// flaps has a third of all calls meet a broken machine of the service.
func (x trouble) flaps(f *sink.DeliveryError) trouble {
	return x.with(func() func(*parcel, time.Duration) *sink.DeliveryError {
		r := rand.New(rand.NewPCG(3, 4))
		return func(*parcel, time.Duration) *sink.DeliveryError {
			if r.IntN(3) == 0 {
				return f
			}
			return nil
		}
	})
}

// greylists puts off each message for five minutes from its first try on.
func (x trouble) greylists(f *sink.DeliveryError) trouble {
	return x.with(func() func(*parcel, time.Duration) *sink.DeliveryError {
		first := map[*parcel]time.Duration{}
		return func(m *parcel, now time.Duration) *sink.DeliveryError {
			if _, known := first[m]; !known {
				first[m] = now
			}
			if now < first[m]+5*time.Minute {
				return f
			}
			return nil
		}
	})
}

func oneRecipient(int) mailOf { return mailOf{"troubled", 7, 1} }
func oneDomain(i int) mailOf  { return mailOf{"troubled", i, 50} }
func largest(i int) mailOf    { return mailOf{"troubled", i, 1} }
func oneAccount(i int) mailOf { return mailOf{"troubled", i, 1 + i%20} }
func sixAccounts(i int) mailOf {
	return mailOf{fmt.Sprint("troubled", i%6), i, 1 + i%20}
}

const fiveMinutes = begins + 5*time.Minute

// troubles are what the rule for answers is for.
var troubles = []trouble{
	trouble{name: "one WhatsApp number, 131000 for ever", make: oneRecipient, inTime: 0.95}.always(putsOff),
	trouble{name: "a domain that does not exist, 450 for ever", make: oneDomain, inTime: 0.95, vain: 700}.always(putsOff),
	trouble{name: "a domain down for 5 min, 451", make: oneDomain, over: fiveMinutes, inTime: 0.95, after: 2 * time.Minute}.always(putsOff),
	trouble{name: "a domain that greylists, without saying so", make: oneDomain, inTime: 0.95, after: 12*time.Minute + 30*time.Second}.greylists(putsOff),
	trouble{name: "a domain that greylists, and says so", make: oneDomain, inTime: 0.95, after: 7 * time.Minute}.greylists(greyed),
	trouble{name: "mails to too many, 452 for ever", make: oneAccount, inTime: 0.95, vain: 60}.always(tooFast),
	trouble{name: "a domain takes 2 a second, 421", make: oneDomain, inTime: 0.95, vain: 60}.takes(2, tooFast),
	trouble{name: "an account may send 2 a second, 421", make: oneAccount, inTime: 0.95, vain: 60}.takes(2, tooFast),
	trouble{name: "an account's quota is used up for 5 min, 452", make: oneAccount, over: fiveMinutes, inTime: 0.95, after: 2 * time.Minute}.always(tooFast),
	// Every dead address gets its first attempt. That alone is 49 requests a minute, also with six accounts.
	trouble{name: "dead addresses, 550 for ever", make: oneAccount, inTime: 0.95, vain: 65}.always(refuses),
	trouble{name: "six accounts with mails to too many, 452", make: sixAccounts, inTime: 0.95, vain: 200}.always(tooFast),
	trouble{name: "six accounts, 451 for ever", make: sixAccounts, inTime: 0.95}.always(putsOff),
	trouble{name: "six accounts with dead addresses, 550", make: sixAccounts, inTime: 0.95, vain: 120}.always(refuses),
	trouble{name: "the largest domain says 421 for 5 min", make: largest, over: fiveMinutes, inTime: 0.95, after: 2 * time.Minute}.always(tooFast),
	trouble{name: "the largest domain says 451 for 5 min", make: largest, over: fiveMinutes, inTime: 0.95, after: 2 * time.Minute}.always(putsOff),
	trouble{name: "everybody: 452 for 5 min", everyone: true, make: oneAccount, over: fiveMinutes, after: 2 * time.Minute}.always(tooFast),
	trouble{name: "everybody: 451 for 5 min", everyone: true, make: oneAccount, over: fiveMinutes, after: 2 * time.Minute}.always(putsOff),
	trouble{name: "everybody: 550 for 5 min", everyone: true, make: oneAccount, over: fiveMinutes, after: 2 * time.Minute}.always(refuses),
	trouble{name: "everybody: no connection for 5 min", everyone: true, make: oneAccount, over: fiveMinutes, after: 4 * time.Minute}.always(noRelay),
	trouble{name: "a number takes one message in 6 s, 131056", make: oneRecipient, inTime: 0.95}.pairs(
		&sink.DeliveryError{Classification: sink.Classification{Outcome: sink.OutcomeThrottled, RecipientOnly: true, Code: "code"}, ChannelCode: "131056"}),
	trouble{name: "the sender takes less than both send, 421", make: oneAccount, inTime: 0.95,
		loads: []load{{1, 6, 2}}}.takesOfAll(5, tooFast),
	trouble{name: "everybody: one of three machines says 451", everyone: true, make: oneAccount, after: time.Minute}.flaps(putsOff),
	trouble{name: "everybody: one of three machines says 421", everyone: true, make: oneAccount}.flaps(tooFast),
	trouble{name: "everybody: the relay greylists, without saying so", everyone: true, make: oneAccount,
		after: 12*time.Minute + 30*time.Second}.greylists(putsOff),
	trouble{name: "webhook: 400 to some bodies for ever", webhook: true, make: func(i int) mailOf { return mailOf{"healthy", i, 1} }, inTime: 0.95}.always(putsOff),
	trouble{name: "webhook: 503 to all for 5 min", webhook: true, make: oneDomain, over: fiveMinutes, inTime: 0.95, after: 2 * time.Minute}.always(putsOff),
	trouble{name: "webhook: 429 to all for 5 min", webhook: true, make: oneDomain, over: fiveMinutes, inTime: 0.95, after: 2 * time.Minute}.always(tooFast),
	trouble{name: "webhook: 429 from many endpoints for 5 min", webhook: true,
		make: func(i int) mailOf { return mailOf{"troubled", i, 50 + i%40} },
		// The last one arrives after 2m47s, and by the jitter of retries up to 16 s later.
		over: fiveMinutes, inTime: 0.95, after: 200 * time.Second}.always(tooFast),
	trouble{name: "webhook: takes 2 a second, 429", webhook: true, make: oneDomain, inTime: 0.95, vain: 60}.takes(2, tooFast),
}

// TestWhatAnswersSayAboutOthers has all troubles beside a healthy account. With ANSWERS=all in the
// environment, the troubled messages come in seven ways, and a table is printed.
func TestWhatAnswersSayAboutOthers(t *testing.T) {
	loads := []load{{20, 2, 2}}
	if os.Getenv("ANSWERS") == "all" {
		loads = []load{{1, 0, 5}, {20, 0, 5}, {100, 0, 50}, {20, 5, 5}, {5, 20, 20}, {20, 2, 0.2}, {3000, 0, 5}}
	}
	for _, x := range troubles {
		t.Run(x.name, func(t *testing.T) {
			t.Parallel()
			these := loads
			if x.loads != nil {
				these = x.loads
			}
			for _, l := range these {
				got := x.suffer(t, l)
				t.Logf("%v: %.0f %% in time, %v after, %d calls a minute in vain, %d sent, %d lost",
					l, 100*got.inTime, got.after.Round(time.Second), got.vain, got.sent, got.lost)
				if !x.everyone && got.inTime < x.inTime {
					t.Errorf("%v: %.0f %% of the healthy messages were in time, want %.0f %%", l, 100*got.inTime, 100*x.inTime)
				}
				if x.after > 0 && got.after > x.after {
					t.Errorf("%v: the troubled messages arrived %v after the trouble, want %v", l, got.after, x.after)
				}
				if x.vain > 0 && got.vain > x.vain {
					t.Errorf("%v: %d calls a minute were in vain, want %d", l, got.vain, x.vain)
				}
				if x.over > 0 && got.lost > 0 {
					t.Errorf("%v: %d messages failed for good that would have been taken", l, got.lost)
				}
			}
		})
	}
}

// TestEveryAnswer has one account get each answer of the tables of e-mail, WhatsApp and other
// services, for one recipient, one domain and all it sends to, from 1 to 100 times at once. A
// healthy account beside it must not notice.
func TestEveryAnswer(t *testing.T) {
	everyAnswer(t, trouble{}, slices.Concat(email.ResponseRules(), whatsapp.ResponseRules()))
	t.Run("http", func(t *testing.T) { everyAnswer(t, trouble{gateway: true}, gateway.ResponseRules()) })
}

func everyAnswer(t *testing.T, x trouble, answers []sink.ResponseRule) {
	type behaviour struct {
		sink.Classification
		answered bool
	}
	tried := map[behaviour]string{} // answers that differ only in their words are the same to the dispatcher
	for _, m := range answers {
		if m.ProviderWide || m.Outcome == sink.OutcomeSent { // what comes before a message is named can't be about one account
			continue
		}
		answer := &sink.DeliveryError{Classification: m.Classification, ChannelCode: m.Response}
		if m.BreakerResult != breaker.Neutral {
			answer.ChannelCode = ""
		}
		same := behaviour{m.Classification.WithReason("", ""), answer.ChannelCode != ""}
		if tried[same] == "" {
			t.Run(m.Response, func(t *testing.T) { beside(t, x, answer) })
		}
		tried[same] += m.Response + " "
	}
	for _, said := range tried {
		t.Log("the same: ", said)
	}
	// What comes before a message is named is about the service, so this must find it.
	control := trouble{gateway: x.gateway, make: oneAccount, length: 3 * time.Minute}.always(noRelay)
	if got := control.suffer(t, load{100, 0, 5}); got.inTime > 0.9 {
		t.Errorf("%.0f %% of the healthy messages were in time though there was no connection", 100*got.inTime)
	}
}

func beside(t *testing.T, x trouble, answer *sink.DeliveryError) {
	t.Parallel()
	for name, to := range map[string]func(int) mailOf{"recipient": oneRecipient, "domain": oneDomain, "account": oneAccount} {
		if x.gateway && name == "domain" {
			continue
		}
		x.make, x.length = to, 3*time.Minute
		for _, n := range []int{1, 20, 100} {
			x := x.always(answer)
			if got := x.suffer(t, load{n, 0, 5}); got.inTime < 0.95 {
				t.Errorf("%d messages for one %s: %.0f %% of the healthy ones were in time", n, name, 100*got.inTime)
			}
		}
	}
}
