package anomaly

import (
	"log/slog"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// The nets, as the label and the log call them.
const (
	Scan   = "ready_scan"   // sink/dispatch: a ready delivery that was never announced
	Wake   = "due_scan"     // sink/dispatch: a delivery whose time was never announced
	Patrol = "watchdog"     // sink/dispatch: a delivery that could be sent, and isn't
	Audit  = "verification" // appliance/recovery: messages that the store has lost since the last audit
	Leases = "leases"       // appliance/limits: a lease that a working node has let run out
	Files  = "files"        // appliance/reload: a file that has changed without an event
)

// Message is that of each line that tells of a catch. Its attribute "check" names the net.
const Message = "a safety net has caught something"

// Net tells of the catches of one net. It is safe for concurrent use.
type Net struct {
	logger  *slog.Logger
	catches prometheus.Counter
}

// New returns the net with a name. reg may be nil.
func New(name string, logger *slog.Logger, reg prometheus.Registerer) *Net {
	catches := promauto.With(reg).NewCounter(prometheus.CounterOpts{
		Name:        "forebay_anomalies_total",
		Help:        "Faults that a safety net has found. The log has the cause.",
		ConstLabels: prometheus.Labels{"check": name},
	})
	return &Net{logger: logger.With("check", name), catches: catches}
}

// Caught tells of a catch. details are keys and values, as for a logger.
func (n *Net) Caught(cause string, details ...any) {
	n.catches.Inc()
	n.logger.With("cause", cause).Warn(Message, details...)
}
