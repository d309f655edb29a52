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

func newMetrics(reg prometheus.Registerer, registry *Registry) *metrics {
	factory := promauto.With(reg) // without a registerer, metrics are made all the same
	m := &metrics{factory, factory.NewCounterVec(prometheus.CounterOpts{Name: "forebay_breaker_transitions_total",
		Help: "Transitions of circuit breakers on this node, those of all webhook hosts together."}, []string{"name", "to"})}
	for _, name := range BuiltinNames {
		m.initSeries(registry, name)
	}
	return m
}

// initSeries makes the metrics of a breaker, so that they are there before its first transition.
func (m *metrics) initSeries(registry *Registry, name string) {
	for _, to := range circuitStates {
		m.transitions.WithLabelValues(name, string(to))
	}
	m.NewGaugeFunc(prometheus.GaugeOpts{Name: "forebay_breaker_state", ConstLabels: prometheus.Labels{"name": name},
		Help: "Circuit breakers on this node: 0 closed, 1 half-open, 2 open; the worst of all webhook hosts."},
		func() float64 { return float64(registry.WorstStatuses()[name].State.severity()) })
}

func (m *metrics) recordTransition(s *service) {
	to := s.circuitState()
	if name, _, _ := strings.Cut(s.name, ":"); to != s.countedState {
		m.transitions.WithLabelValues(name, string(to)).Inc()
	}
	s.countedState = to
}
