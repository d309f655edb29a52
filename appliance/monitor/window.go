package monitor

import (
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
)

const recentSeconds = 10

// Recent calculates what has happened in the last ten seconds from counts since the start.
type Recent struct {
	Alerts []Alert // that fire, as of the last look

	kept []counts // one for each second, the oldest first
	now  counts
}

type counts struct {
	at time.Time
	of map[string][]uint64
}

// begin begins another measurement. It keeps the one before, but no more than one for each second,
// even if a busy machine makes ticks late.
func (r *Recent) begin(now time.Time) {
	if n := len(r.kept); r.now.of != nil && (n == 0 || r.now.at.Sub(r.kept[n-1].at) >= every*9/10) {
		r.kept = append(r.kept[max(0, n+1-recentSeconds):], r.now)
	}
	r.now = counts{now, map[string][]uint64{}}
}

// grown returns by how much counts have grown lately, and in how many seconds. In the first second
// it returns the counts themselves, and 0.
func (r *Recent) grown(name string, now []uint64) (by []uint64, seconds float64) {
	r.now.of[name] = now
	if len(r.kept) == 0 || r.kept[0].of[name] == nil {
		return now, 0
	}
	by = slices.Clone(now)
	for i, before := range r.kept[0].of[name] {
		by[i] -= before
	}
	return by, r.now.at.Sub(r.kept[0].at).Seconds()
}

func (r *Recent) Rate(name string, count uint64) float64 {
	by, seconds := r.grown(name, []uint64{count})
	if seconds <= 0 {
		return 0
	}
	return float64(by[0]) / seconds
}

// Quantiles estimates the quantiles of what a histogram has counted lately, linearly within its
// buckets. If that is nothing, they are 0.
func (r *Recent) Quantiles(name string, histogram prometheus.Metric) Quantiles {
	var m dto.Metric
	if err := histogram.Write(&m); err != nil {
		return Quantiles{}
	}
	buckets := m.GetHistogram().GetBucket()
	all := make([]uint64, 0, len(buckets)+1)
	for _, b := range buckets {
		all = append(all, b.GetCumulativeCount())
	}
	all, _ = r.grown(name, append(all, m.GetHistogram().GetSampleCount()))
	quantile := func(q float64) float64 {
		rank, lower, passed := q*float64(all[len(buckets)]), 0.0, 0.0
		for i, b := range buckets {
			if count := float64(all[i]); count >= rank && count > passed {
				return lower + (b.GetUpperBound()-lower)*(rank-passed)/(count-passed)
			}
			lower, passed = b.GetUpperBound(), float64(all[i])
		}
		return lower
	}
	if all[len(buckets)] == 0 {
		return Quantiles{}
	}
	return Quantiles{P50: quantile(0.5), P90: quantile(0.9), P99: quantile(0.99)}
}
