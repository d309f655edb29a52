package anomaly

import (
	"log/slog"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// The nets, as the label and the log call them.
const (
	CheckScan         = "ready_scan"   // sink/dispatch: a ready delivery that was never announced
	CheckDue          = "due_scan"     // sink/dispatch: a delivery whose time was never announced
	CheckWatchdog     = "watchdog"     // sink/dispatch: a delivery that could be sent, and isn't
	CheckVerification = "verification" // appliance/recovery: messages that the store has lost since the last audit
	CheckLeases       = "leases"       // appliance/limits: a lease that a working node has let run out
	CheckFiles        = "files"        // appliance/reload: a file that has changed without an event
)

// LogMessage is that of each line that tells of a catch. Its attribute "check" names the net.
const LogMessage = "a safety net has caught something"

// Reporter tells of the catches of one net. It is safe for concurrent use.
type Reporter struct {
	logger *slog.Logger
	count  prometheus.Counter
}

// New returns the net with a name. reg may be nil.
func New(check string, logger *slog.Logger, reg prometheus.Registerer) *Reporter {
	count := promauto.With(reg).NewCounter(prometheus.CounterOpts{
		Name:        "forebay_anomalies_total",
		Help:        "Faults that a safety net has found. The log has the cause.",
		ConstLabels: prometheus.Labels{"check": check},
	})
	return &Reporter{logger: logger.With("check", check), count: count}
}

// Report tells of a catch. details are keys and values, as for a logger.
func (r *Reporter) Report(cause string, attrs ...any) {
	r.count.Inc()
	r.logger.With("cause", cause).Warn(LogMessage, attrs...)
}
