package monitor

import (
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"forebay/raftstate/roster"
)

const sampleWindowSeconds = 10

// SampleWindow derives rates and quantiles over the last ten seconds from cumulative counters. It
// is not safe for concurrent use.
type SampleWindow struct {
	Alerts         []Alert // the alerts that were firing at the monitor's last tick
	SilencedAlerts []Alert // those that would have been firing, but for alerts.silenced
	Incidents      []roster.Incident

	samples       []counterSample // one per second, oldest first
	currentSample counterSample
}

type counterSample struct {
	takenAt        time.Time
	countersByName map[string][]uint64
}

// startSample begins a new sample and adds the previous sample to the window. The window keeps only
// about one sample per second, no matter how often the node's status is requested. Samples must be
// at least 0.9 seconds apart. A full second would be too strict: on a busy machine a tick can be
// late, and the next tick then follows in less than a second.
func (w *SampleWindow) startSample(now time.Time) {
	if n := len(w.samples); w.currentSample.countersByName != nil &&
		(n == 0 || w.currentSample.takenAt.Sub(w.samples[n-1].takenAt) >= tickInterval*9/10) {
		w.samples = append(w.samples[max(0, n+1-sampleWindowSeconds):], w.currentSample)
	}
	w.currentSample = counterSample{now, map[string][]uint64{}}
}

// recordCounterDeltas records counts as the current values of the group of cumulative counters with
// the given name. It returns how much each counter has grown during the window, and the window's
// length in seconds. If the window has no earlier values for the group, it returns counts unchanged
// and a length of 0.
func (w *SampleWindow) recordCounterDeltas(name string, counts []uint64) (delta []uint64, seconds float64) {
	w.currentSample.countersByName[name] = counts
	if len(w.samples) == 0 || w.samples[0].countersByName[name] == nil {
		return counts, 0
	}
	delta = slices.Clone(counts)
	for i, oldestCount := range w.samples[0].countersByName[name] {
		delta[i] -= oldestCount
	}
	return delta, w.currentSample.takenAt.Sub(w.samples[0].takenAt).Seconds()
}

// Rate records count as the current value of the named cumulative counter, and returns the
// counter's increase per second over the window. It returns 0 if the window holds no earlier value
// of the counter.
func (w *SampleWindow) Rate(name string, count uint64) float64 {
	counterDeltas, seconds := w.recordCounterDeltas(name, []uint64{count})
	if seconds <= 0 {
		return 0
	}
	return float64(counterDeltas[0]) / seconds
}

// Quantiles estimates the quantiles of the observations that histogram recorded during the window,
// interpolating linearly within buckets. name identifies the histogram across calls. If there were
// no observations, all quantiles are 0.
func (w *SampleWindow) Quantiles(name string, histogram prometheus.Metric) Quantiles {
	var m dto.Metric
	if err := histogram.Write(&m); err != nil {
		return Quantiles{}
	}
	buckets := m.GetHistogram().GetBucket()
	cumulative := make([]uint64, 0, len(buckets)+1)
	for _, b := range buckets {
		cumulative = append(cumulative, b.GetCumulativeCount())
	}
	cumulative, _ = w.recordCounterDeltas(name, append(cumulative, m.GetHistogram().GetSampleCount()))
	quantile := func(q float64) float64 {
		rank, lowerBound, countBelow := q*float64(cumulative[len(buckets)]), 0.0, 0.0
		for i, b := range buckets {
			if count := float64(cumulative[i]); count >= rank && count > countBelow {
				return lowerBound + (b.GetUpperBound()-lowerBound)*(rank-countBelow)/(count-countBelow)
			}
			lowerBound, countBelow = b.GetUpperBound(), float64(cumulative[i])
		}
		return lowerBound
	}
	if cumulative[len(buckets)] == 0 {
		return Quantiles{}
	}
	return Quantiles{P50: quantile(0.5), P90: quantile(0.9), P99: quantile(0.99)}
}
