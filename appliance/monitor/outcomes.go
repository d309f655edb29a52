package monitor

import (
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"forebay/raftstate/roster"
	"forebay/sink"
)

const (
	slotsPerWindow = 60
	// bucketsPerDoubling is the resolution of roster.Outcomes.Durations. A quantile is accurate to
	// 9%.
	bucketsPerDoubling = 4
)

// OutcomeCounter counts this node's deliveries of the last minute and the last hour. The zero value
// is ready for use, and the methods are safe for concurrent use.
type OutcomeCounter struct {
	mu           sync.Mutex
	minute, hour outcomeWindow
}

// outcomeWindow is a sliding window, oldest slot first. Idle periods have no slots.
type outcomeWindow []outcomeSlot

type outcomeSlot struct {
	start     time.Time
	byChannel map[string]*roster.Outcomes
}

// Record implements sink.StoreListener.OnDeliveryOutcomes.
func (c *OutcomeCounter) Record(ended []sink.DeliveryOutcome) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.minute.record(time.Minute, ended)
	c.hour.record(time.Hour, ended)
}

// Totals returns the outcomes by channel name.
func (c *OutcomeCounter) Totals() (lastMinute, lastHour map[string]roster.Outcomes) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.minute.sum(time.Minute), c.hour.sum(time.Hour)
}

func (w *outcomeWindow) record(length time.Duration, ended []sink.DeliveryOutcome) {
	if len(*w) == 0 || time.Since((*w)[len(*w)-1].start) >= length/slotsPerWindow {
		kept := (*w)[max(0, len(*w)-slotsPerWindow):]
		*w = append(kept, outcomeSlot{time.Now(), map[string]*roster.Outcomes{}})
	}
	byChannel := (*w)[len(*w)-1].byChannel
	for _, d := range ended {
		outcomes := byChannel[d.Channel.String()]
		if outcomes == nil {
			outcomes = &roster.Outcomes{Failed: map[string]int{}, Durations: map[int]int{}}
			byChannel[d.Channel.String()] = outcomes
		}
		if !d.Status.IsSuccessful() {
			outcomes.Failed[d.Status.String()]++
			continue
		}
		outcomes.Delivered++
		millis := float64(max(1, d.Duration.Milliseconds()))
		outcomes.Durations[int(math.Round(bucketsPerDoubling*math.Log2(millis)))]++
	}
}

func (w *outcomeWindow) sum(length time.Duration) map[string]roster.Outcomes {
	sums := map[string]roster.Outcomes{}
	for _, slot := range *w {
		if time.Since(slot.start) >= length {
			continue
		}
		for channel, outcomes := range slot.byChannel {
			sum := sums[channel]
			sum.Add(*outcomes)
			sums[channel] = sum
		}
	}
	return sums
}

// OutcomeSummary describes the deliveries that have ended in a period; see sink.DeliveryOutcome.
type OutcomeSummary struct {
	Delivered      int       `json:"delivered"`
	Failed         int       `json:"failed"`
	TimeToDelivery Quantiles `json:"time_to_delivery"`
	// TopFailure is the most common status of the failed messages, such as "expired".
	TopFailure string `json:"top_failure,omitzero"`
}

func summarizeOutcomes(o roster.Outcomes) OutcomeSummary {
	buckets := slices.Sorted(maps.Keys(o.Durations))
	quantile := func(q float64) (seconds float64) {
		count := 0
		for _, bucket := range buckets {
			count += o.Durations[bucket]
			if float64(count) >= q*float64(o.Delivered) {
				return math.Round(math.Exp2(float64(bucket)/bucketsPerDoubling)) / 1000
			}
		}
		return 0
	}
	summary := OutcomeSummary{Delivered: o.Delivered,
		TimeToDelivery: Quantiles{P50: quantile(0.5), P90: quantile(0.9), P99: quantile(0.99)}}
	for _, status := range slices.Sorted(maps.Keys(o.Failed)) {
		summary.Failed += o.Failed[status]
		if o.Failed[status] > o.Failed[summary.TopFailure] {
			summary.TopFailure = status
		}
	}
	return summary
}
