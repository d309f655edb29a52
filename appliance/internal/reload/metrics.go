package reload

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

type metrics struct {
	configVersion     prometheus.Gauge
	lastReloadSuccess prometheus.Gauge
	reloads           *prometheus.CounterVec
}

func newMetrics(r prometheus.Registerer) metrics {
	factory := promauto.With(r)
	gauge := func(name, help string) prometheus.Gauge {
		return factory.NewGauge(prometheus.GaugeOpts{Name: name, Help: help})
	}
	m := metrics{
		configVersion: gauge("forebay_config_version", "Version number of the configuration in effect."),
		lastReloadSuccess: gauge("forebay_config_last_reload_success",
			"Whether the last configuration reload succeeded (1) or failed (0)."),
		reloads: factory.NewCounterVec(prometheus.CounterOpts{Name: "forebay_config_reloads_total",
			Help: "Configuration reloads and rollbacks, by outcome.",
		}, []string{"outcome"}),
	}
	outcomes := []string{OutcomeApplied, OutcomeUnchanged, OutcomeRejected, OutcomeFailed}
	for _, outcome := range outcomes {
		m.reloads.WithLabelValues(outcome)
	}
	return m
}
