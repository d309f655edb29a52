package sink

import (
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// PoolStats are numbers of connections to a database.
type PoolStats struct {
	Acquired uint64 `json:"acquired"`
	Idle     uint64 `json:"idle"`
	Opening  uint64 `json:"opening"`
	Max      uint64 `json:"max"`
}

// QueryMetrics measures the calls to a store.
type QueryMetrics struct {
	Slow             *prometheus.CounterVec
	duration         *prometheus.HistogramVec
	logger           *slog.Logger
	lastLoggedMillis atomic.Int64 // when a slow call was last logged, Unix ms
}

// NewQueryMetrics returns the metrics of a store. If reg is nil, they are not registered.
func NewQueryMetrics(reg prometheus.Registerer, logger *slog.Logger, poolStats func() PoolStats) *QueryMetrics {
	factory := promauto.With(reg)
	for i, state := range []string{"acquired", "idle", "opening"} {
		opts := prometheus.GaugeOpts{Name: "forebay_store_pool_connections",
			Help: "Connections to the database, by what they do.", ConstLabels: prometheus.Labels{"state": state}}
		factory.NewGaugeFunc(opts, func() float64 { p := poolStats(); return float64([]uint64{p.Acquired, p.Idle, p.Opening}[i]) })
	}
	return &QueryMetrics{
		logger: logger,
		duration: factory.NewHistogramVec(prometheus.HistogramOpts{Name: "forebay_store_query_duration_seconds",
			Help: "How long a query of the store took, by its name.", Buckets: prometheus.ExponentialBuckets(0.0001, 2, 18),
			NativeHistogramBucketFactor: 1.1, NativeHistogramMaxBucketNumber: 160,
			NativeHistogramMinResetDuration: time.Hour}, []string{"query"}),
		Slow: factory.NewCounterVec(prometheus.CounterOpts{Name: "forebay_store_slow_queries_total",
			Help: "Queries that took longer than database.slow_query, by name."}, []string{"query"}),
	}
}

// Observe counts a call that has ended. If it took longer than limit, it is logged by its name,
// without what a client asked for. With limit 0, none is slow.
func (m *QueryMetrics) Observe(name string, start time.Time, slowThreshold time.Duration) {
	elapsed := time.Since(start)
	m.duration.WithLabelValues(name).Observe(elapsed.Seconds())
	slow := m.Slow.WithLabelValues(name) // exists from the first call on, so that the first slow one is an increase
	if slowThreshold == 0 || elapsed < slowThreshold {
		return
	}
	slow.Inc()
	// When the store is slow, all calls are: a line a second is enough.
	now, last := time.Now().UnixMilli(), m.lastLoggedMillis.Load()
	if now-last >= 1000 && m.lastLoggedMillis.CompareAndSwap(last, now) {
		m.logger.Warn("slow query", "query", name, "duration_ms", elapsed.Milliseconds())
	}
}
