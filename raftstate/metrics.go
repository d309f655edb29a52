package raftstate

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// metrics holds this package's Prometheus metrics. The metrics of hashicorp/raft are disabled,
// because that library reports them to a collector that is global to the process.
type metrics struct {
	commandsByKind *prometheus.CounterVec // counts Raft commands by kind
	applyDuration  prometheus.Histogram
	isLeader       prometheus.Gauge
}

func newMetrics(reg prometheus.Registerer) *metrics {
	factory := promauto.With(reg) // a nil reg creates the metrics without registering them
	m := &metrics{
		commandsByKind: factory.NewCounterVec(prometheus.CounterOpts{Name: "forebay_raft_commands_total",
			Help: "Commands that this node has applied to the replicated state."}, []string{"kind"}),
		applyDuration: factory.NewHistogram(prometheus.HistogramOpts{Name: "forebay_raft_apply_duration_seconds",
			Help: "Time from proposing a command on this node until the " +
				"command is applied.",
			Buckets: []float64{
				.0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10,
			},
			NativeHistogramBucketFactor: 1.1, NativeHistogramMaxBucketNumber: 160,
			NativeHistogramMinResetDuration: time.Hour}),
		isLeader: factory.NewGauge(prometheus.GaugeOpts{Name: "forebay_raft_leader",
			Help: "1 if this node is the Raft leader, otherwise 0."}),
	}
	// Create the series for every command kind now, so that each series is exported even before a
	// command of that kind occurs.
	for kind := range commandKinds {
		m.commandsByKind.WithLabelValues(kind)
	}
	return m
}

// registerStateMetrics registers the metrics for the version and size of the replicated state.
func (s *replicatedState) registerStateMetrics(reg prometheus.Registerer) {
	factory := promauto.With(reg)
	factory.NewGaugeFunc(prometheus.GaugeOpts{Name: "forebay_format_version",
		Help: "The cluster's format version, or 0 if this node has not joined a cluster yet."},
		func() float64 { return float64(s.FormatVersion()) })
	factory.NewGaugeFunc(prometheus.GaugeOpts{Name: "forebay_raft_state_bytes",
		Help: "Memory charged for the accounts, keys, endpoints and leases in the Raft state."},
		func() float64 { return float64(s.stateSize().Bytes) })
	factory.NewGaugeFunc(prometheus.GaugeOpts{Name: "forebay_raft_state_limit_bytes",
		Help: "Size of the replicated state at which creating endpoints fails; 0 means no limit."},
		func() float64 { return float64(s.stateSize().LimitBytes) })
}
