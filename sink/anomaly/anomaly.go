package anomaly

import (
	"log/slog"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// Names of the checks, as they appear in the metric label and the log attribute "check".
const (
	// MissedReadyDeliveryCheck finds deliveries in the store that are ready to send although the
	// dispatcher was never notified of them. Package dispatch runs this check.
	MissedReadyDeliveryCheck = "ready_scan"
	// MissedDueDeliveryCheck finds deliveries in the store that have become due, but whose due time
	// the dispatcher was never told (sink/dispatch).
	MissedDueDeliveryCheck = "due_scan"
	// StuckDeliveryCheck finds deliveries that could be sent but are not being sent. Package
	// dispatch runs this check.
	StuckDeliveryCheck = "watchdog"
	// MessageLossCheck finds the messages that the store has lost since the previous verification.
	// Package recovery runs this check periodically, by looking for missing sequence numbers.
	MessageLossCheck = "verification"
	// LeaseExpiryCheck finds rate limit leases that a healthy node allowed to expire. Package
	// appliance/internal/limits runs this check.
	LeaseExpiryCheck = "leases"
	// MissedConfigChangeCheck finds configuration files that changed without causing a file system
	// event. Package reload runs this check.
	MissedConfigChangeCheck = "files"
)

// LogMessage is the message of every log line that reports an anomaly. The line's attribute "check"
// names the check.
const LogMessage = "anomaly detected"

// Reporter counts and logs the anomalies that one check finds. It is safe for concurrent use.
type Reporter struct {
	logger         *slog.Logger
	anomalyCounter prometheus.Counter
}

// New returns a Reporter for the named check. If reg is nil, the counter is not registered.
func New(checkName string, logger *slog.Logger, reg prometheus.Registerer) *Reporter {
	count := promauto.With(reg).NewCounter(prometheus.CounterOpts{
		Name:        "forebay_anomalies_total",
		Help:        "Anomalies found by background checks. The log gives the cause of each.",
		ConstLabels: prometheus.Labels{"check": checkName},
	})
	return &Reporter{logger: logger.With("check", checkName), anomalyCounter: count}
}

// Report counts and logs one anomaly. The attrs are key-value pairs, as for slog.Logger.Warn.
func (r *Reporter) Report(cause string, attrs ...any) {
	r.anomalyCounter.Inc()
	r.logger.With("cause", cause).Warn(LogMessage, attrs...)
}
