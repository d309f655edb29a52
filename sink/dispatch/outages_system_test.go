//go:build system

package dispatch_test

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// TestDeliverableEmailsDoNotFailDuringOutages checks that no email to a valid address fails. Many
// accounts send emails, some of them to nonexistent addresses. The relay rejects a nonexistent
// address with a bare 550. During an outage it sends the same reply for valid addresses, so the two
// cases are hard to tell apart. This is a system test because it needs a lot of CPU time.
func TestDeliverableEmailsDoNotFailDuringOutages(t *testing.T) {
	const m, h = time.Minute, time.Hour
	isLargestDomain := func(msg *trackedMessage) bool { return msg.domainIndex == 0 }
	for _, c := range []struct {
		name                 string
		accountCount         int
		perSecond, dead      float64
		campaignCount        int // number of campaigns; each sends to 300 nonexistent addresses at once
		duration             time.Duration
		from, until          time.Duration              // start and end of the outage
		isAffected           func(*trackedMessage) bool // selects the messages that the outage affects
		rejectionProbability float64
		restartAt            time.Duration
		usesWhatsApp         bool
		// p99 is the maximum allowed 99th percentile of the delay of deliverable emails. The delay
		// does not include the outage itself. A p99 of 0 means 30 s.
		p99 time.Duration
	}{
		{name: "1 account, 30 % dead", accountCount: 1, perSecond: 1, dead: 0.3},
		{name: "1 account, a campaign to dead addresses", accountCount: 1, perSecond: 0.05, dead: 0.01,
			campaignCount: 1},
		{name: "50 accounts, 20 campaigns", accountCount: 50, perSecond: 1, dead: 0.01, campaignCount: 20},
		{name: "50 accounts, 10 % dead", accountCount: 50, perSecond: 1, dead: 0.1},
		{name: "50 accounts at night, 10 % dead", accountCount: 50, perSecond: 1.0 / 120, dead: 0.1, duration: 10 * h},
		{name: "20 accounts at night, 3 campaigns", accountCount: 20, perSecond: 1.0 / 60, dead: 0.01,
			campaignCount: 3},
		{name: "1 account, all rejected for 10 min", accountCount: 1, perSecond: 1, dead: 0.01,
			from: 20 * m, until: 30 * m, isAffected: matchAnyMessage},
		{name: "200 accounts, all rejected for 30 min", accountCount: 200, perSecond: 1, dead: 0.02,
			from: 10 * m, until: 40 * m, isAffected: matchAnyMessage},
		{name: "a restart while all are rejected", accountCount: 50, perSecond: 1, dead: 0.02,
			from: 20 * m, until: 30 * m, isAffected: matchAnyMessage, restartAt: 25 * m},
		{name: "12 emails per hour, all rejected for 6 h", accountCount: 5, perSecond: 1.0 / 300, duration: 12 * h,
			from: 3 * h, until: 9 * h, isAffected: matchAnyMessage, p99: 20 * m},
		// The dispatcher recognizes an outage only after five rejected emails, which takes hours at
		// one email per hour. Until then it does not cap the backoff, so the first emails wait a
		// long time for their retries. This case therefore allows a high p99 delay.
		{name: "1 email per hour, all rejected for 6 h", accountCount: 5, perSecond: 1.0 / 3600, duration: 24 * h,
			from: 3 * h, until: 9 * h, isAffected: matchAnyMessage, p99: 4 * h},
		{name: "50 accounts, the largest domain rejected for 30 min", accountCount: 50, perSecond: 2, dead: 0.02,
			from: 10 * m, until: 40 * m, isAffected: isLargestDomain},
		{name: "1 account, the largest domain rejected for 30 min", accountCount: 1, perSecond: 1, dead: 0.02,
			from: 10 * m, until: 40 * m, isAffected: isLargestDomain},
		{name: "only one domain gets through for 30 min", accountCount: 20, perSecond: 1, dead: 0.02,
			from: 10 * m, until: 40 * m, isAffected: func(msg *trackedMessage) bool {
				return msg.domainIndex != 1
			}, p99: 10 * m},
		{name: "one account rejected for 30 min", accountCount: 50, perSecond: 1, dead: 0.02,
			from: 10 * m, until: 40 * m, isAffected: func(msg *trackedMessage) bool { return msg.Account == 7 }},
		{name: "only one account gets through for 30 min", accountCount: 20, perSecond: 1, dead: 0.02,
			from: 10 * m, until: 40 * m, isAffected: func(msg *trackedMessage) bool { return msg.Account != 7 }},
		{name: "one template rejected for 30 min", accountCount: 20, perSecond: 1, dead: 0.02, usesWhatsApp: true,
			from: 10 * m, until: 40 * m, isAffected: func(msg *trackedMessage) bool {
				return msg.Account == 7 && msg.domainIndex == 0
			}},
		{name: "one of three servers rejects everything", accountCount: 50, perSecond: 2, dead: 0.02,
			rejectionProbability: 1.0 / 3, p99: 5 * m},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			random, duration := rand.New(rand.NewPCG(1, 0)), cmp.Or(c.duration, h)
			inOutage := func(msg *trackedMessage, now time.Duration) bool {
				return now >= c.from && now < c.until && c.isAffected(msg)
			}
			traffic := trafficSimulation{
				channel: message.ChannelEmail, duration: duration + 20*m, restartAt: c.restartAt,
			}
			if c.usesWhatsApp {
				traffic.channel = message.ChannelWhatsApp
			}
			traffic.provider = func(msg *trackedMessage, now time.Duration) *sink.DeliveryError {
				if msg.ShouldBeRejected || inOutage(msg, now) || random.Float64() < c.rejectionProbability {
					return response550
				}
				return nil
			}
			addEmail := func(accountIndex int, at time.Duration, dead bool) {
				domain := []int{0, 0, 1, 2 + random.IntN(50), 2 + random.IntN(50)}[random.IntN(5)]
				traffic.messages = append(traffic.messages, &trackedMessage{
					messageStream: &messageStream{
						Account: accountIndex, ShouldBeRejected: dead, Critical: random.IntN(10) == 0,
					},
					recipient: strconv.Itoa(random.Int()), domainIndex: domain, arrivedAt: at,
				})
			}
			for at := time.Duration(0); at < duration; at += time.Duration(
				random.ExpFloat64() / c.perSecond * float64(time.Second)) {
				addEmail(random.IntN(c.accountCount), at, random.Float64() < c.dead)
			}
			for i := range 300 * c.campaignCount {
				addEmail(i/300, 10*m, true)
			}
			traffic.run(t)

			var waitTimes []time.Duration
			deliverableFailedCount, dead, deadAddressFailures := 0, 0, 0
			for _, msg := range traffic.messages {
				switch failed := msg.state.Status == message.Failed; {
				case msg.ShouldBeRejected && failed:
					dead, deadAddressFailures = dead+1, deadAddressFailures+1
				case msg.ShouldBeRejected:
					dead++
				case failed:
					deliverableFailedCount++
				case inOutage(msg, msg.arrivedAt):
					waitTimes = append(waitTimes, cmp.Or(msg.acceptedAt, traffic.duration)-c.until)
				default:
					waitTimes = append(waitTimes, cmp.Or(msg.acceptedAt, traffic.duration)-msg.arrivedAt)
				}
			}
			slices.Sort(waitTimes)
			p99 := waitTimes[(len(waitTimes)-1)*99/100]
			t.Logf("p99 %v, longest %v; %d good emails and %d of %d to dead addresses failed; %d requests rejected",
				p99.Round(time.Second), waitTimes[len(waitTimes)-1].Round(time.Second), deliverableFailedCount,
				deadAddressFailures, dead, traffic.rejectedCount)
			if want := cmp.Or(c.p99, 30*time.Second); deliverableFailedCount > 0 || p99 > want {
				t.Errorf("want no good email to fail, and a p99 of at most %v", want)
			}
		})
	}
}
