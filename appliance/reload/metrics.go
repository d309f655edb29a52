package reload

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

type metrics struct {
	version           prometheus.Gauge
	lastReloadSuccess prometheus.Gauge
	reloads           *prometheus.CounterVec
}

func newMetrics(r prometheus.Registerer) metrics {
	factory := promauto.With(r)
	gauge := func(name, help string) prometheus.Gauge {
		return factory.NewGauge(prometheus.GaugeOpts{Name: name, Help: help})
	}
	m := metrics{
		version: gauge("forebay_config_version", "The version of the configuration that runs."),
		lastReloadSuccess: gauge("forebay_config_last_reload_success",
			"Whether the last change took effect (1) or not (0)."),
		reloads: factory.NewCounterVec(prometheus.CounterOpts{Name: "forebay_config_reloads_total",
			Help: "Changes of the configuration that were asked for, by outcome.",
		}, []string{"outcome"}),
	}
	outcomes := []string{OutcomeApplied, OutcomeUnchanged, OutcomeRejected, OutcomeFailed}
	for _, outcome := range outcomes {
		m.reloads.WithLabelValues(outcome)
	}
	return m
}
