package monitor

import (
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/wal/message"
)

const (
	// bucketsPerDoubling is the resolution of roster.Outcomes.Durations. A quantile is accurate to
	// 9%.
	bucketsPerDoubling = 4
	// callbacksName takes the place of the channel's name for the outcomes of callbacks.
	callbacksName = "callbacks"
)

// OutcomeCounter counts this node's deliveries of the last minute and the last hour. Its methods
// are safe for concurrent use.
//
// Each message counts once: a revised outcome is subtracted from the period in which it was
// counted. A report can arrive at another node than the one that sent the message, so only the sum
// over all nodes is meaningful.
type OutcomeCounter struct {
	startedAt  time.Time
	providerOf func(*message.Record) string

	mu             sync.Mutex
	minute, hour   slidingWindow[*roster.Outcomes] // by channel
	hourByProvider slidingWindow[*roster.Outcomes]

	minuteByPriority, hourByPriority slidingWindow[*roster.Outcomes]
}

// NewOutcomeCounter returns a counter that starts now. providerOf names a message's provider.
func NewOutcomeCounter(providerOf func(*message.Record) string) *OutcomeCounter {
	c := &OutcomeCounter{startedAt: time.Now().Truncate(time.Millisecond), providerOf: providerOf}
	c.minute.length, c.hour.length, c.hourByProvider.length = time.Minute, time.Hour, time.Hour
	c.minuteByPriority.length, c.hourByPriority.length = time.Minute, time.Hour
	return c
}

// Record implements sink.StoreListener.OnDeliveryOutcomes.
func (c *OutcomeCounter) Record(changes []sink.OutcomeChange) {
	for _, change := range changes {
		labels := outcomeLabels{channel: callbacksName}
		if r := change.Record; !r.IsCallback {
			labels = outcomeLabels{r.Channel.String(), c.providerOf(r), r.Priority.String()}
		}
		c.mu.Lock()
		if !change.Before.At.Before(c.startedAt) { // earlier counts were lost with the process
			c.addLocked(labels, change.Before, -1)
		}
		if change.After.Status.Valid() {
			c.addLocked(labels, change.After, 1)
		}
		c.mu.Unlock()
	}
}

// outcomeLabels holds the names under which an outcome is counted. Empty names are skipped.
type outcomeLabels struct{ channel, provider, priority string }

func (c *OutcomeCounter) addLocked(labels outcomeLabels, d sink.DeliveryOutcome, delta int) {
	now := time.Now()
	add := func(w *slidingWindow[*roster.Outcomes], name string, hasDurations bool) {
		slot := w.slotAt(d.At, now)
		if slot == nil || name == "" {
			return
		}

		outcomes := slot[name]
		if outcomes == nil {
			outcomes = &roster.Outcomes{Failed: map[string]int{}, Durations: map[int]int{}}
			slot[strings.Clone(name)] = outcomes // name can share memory with a message
		}

		if !d.Status.IsSuccessful() {
			outcomes.Failed[d.Status.String()] += delta
			return
		}
		outcomes.Sent += delta
		if hasDurations {
			millis := float64(max(1, d.Duration.Milliseconds()))
			outcomes.Durations[int(math.Round(bucketsPerDoubling*math.Log2(millis)))] += delta
		}
	}

	add(&c.minute, labels.channel, true)
	add(&c.hour, labels.channel, true)
	add(&c.hourByProvider, labels.provider, false)
	add(&c.minuteByPriority, labels.priority, true)
	add(&c.hourByPriority, labels.priority, true)
}

// Totals returns a report that has only the outcomes.
func (c *OutcomeCounter) Totals() roster.DeliveryReport {
	c.mu.Lock()
	defer c.mu.Unlock()
	return roster.DeliveryReport{LastMinute: sumOutcomes(&c.minute), LastHour: sumOutcomes(&c.hour),
		LastHourByProvider:   sumOutcomes(&c.hourByProvider),
		LastMinuteByPriority: sumOutcomes(&c.minuteByPriority),
		LastHourByPriority:   sumOutcomes(&c.hourByPriority)}
}

func sumOutcomes(w *slidingWindow[*roster.Outcomes]) map[string]roster.Outcomes {
	sums := map[string]roster.Outcomes{}
	for name, outcomes := range w.last(w.length) {
		sum := sums[name]
		sum.Add(*outcomes)
		sums[name] = sum
	}
	return sums
}

// OutcomeSummary describes the deliveries that have ended in a period; see sink.DeliveryOutcome.
type OutcomeSummary struct {
	// Sent counts the messages that a provider or receiver has accepted. They may not have arrived.
	Sent       int       `json:"sent"`
	Failed     int       `json:"failed"`
	TimeToSend Quantiles `json:"time_to_send"`
	// TopFailure is the most common status of the failed messages, such as "expired".
	TopFailure string `json:"top_failure,omitzero"`
}

func summarizeOutcomes(o roster.Outcomes) OutcomeSummary {
	buckets := slices.Sorted(maps.Keys(o.Durations))
	quantile := func(q float64) (seconds float64) {
		count := 0
		for _, bucket := range buckets {
			count += o.Durations[bucket]
			if count > 0 && float64(count) >= q*float64(o.Sent) {
				return math.Round(math.Exp2(float64(bucket)/bucketsPerDoubling)) / 1000
			}
		}
		return 0
	}
	// A sum is negative if it lacks the node that counted an outcome before it was revised.
	summary := OutcomeSummary{Sent: max(0, o.Sent),
		TimeToSend: Quantiles{P50: quantile(0.5), P90: quantile(0.9), P99: quantile(0.99)}}
	for _, status := range slices.Sorted(maps.Keys(o.Failed)) {
		summary.Failed += max(0, o.Failed[status])
		if o.Failed[status] > o.Failed[summary.TopFailure] {
			summary.TopFailure = status
		}
	}
	return summary
}
