package breaker

import (
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

type metrics struct {
	promauto.Factory
	transitions *prometheus.CounterVec
}

func newMetrics(reg prometheus.Registerer, k *Keeper) *metrics {
	factory := promauto.With(reg) // without a registerer, metrics are made all the same
	m := &metrics{factory, factory.NewCounterVec(prometheus.CounterOpts{Name: "forebay_breaker_transitions_total",
		Help: "Transitions of circuit breakers on this node, those of all webhook hosts together."}, []string{"name", "to"})}
	for _, name := range Names {
		m.begin(k, name)
	}
	return m
}

// begin makes the metrics of a breaker, so that they are there before its first transition.
func (m *metrics) begin(k *Keeper, name string) {
	for _, to := range breakerStates {
		m.transitions.WithLabelValues(name, string(to))
	}
	m.NewGaugeFunc(prometheus.GaugeOpts{Name: "forebay_breaker_state", ConstLabels: prometheus.Labels{"name": name},
		Help: "Circuit breakers on this node: 0 closed, 1 half-open, 2 open; the worst of all webhook hosts."},
		func() float64 { return float64(k.Worst()[name].State.level()) })
}

func (m *metrics) count(s *service) {
	to := s.breaker()
	if name, _, _ := strings.Cut(s.name, ":"); to != s.counted {
		m.transitions.WithLabelValues(name, string(to)).Inc()
	}
	s.counted = to
}
