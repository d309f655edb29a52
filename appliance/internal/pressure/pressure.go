// Package pressure combines a node's resource measurements into a single pressure level. All load
// shedding decisions are based on this level. httpapi.PressureLevel describes what happens at each
// level.
//
// Each measurement is called a signal. A signal is expressed as a fraction of its own limit, and
// has a threshold for each level. The node's level is the highest level of any signal. A signal
// leaves a level only after falling clearly below the threshold (hysteresis), so that the level
// does not flap.
//
// Not every signal can reach every level:
//   - A large backlog, an old backlog and a slow store reach at most LevelElevated, because
//     absorbing a store outage is the purpose of the WAL.
//   - The connection count reaches at most LevelHigh. The listener already rejects connections
//     above the limit, and connected clients should still be served.
//   - Memory use and disk use can reach LevelCritical, because only load shedding helps when memory
//     or disk space runs out.
//   - Only memory use can reach LevelFull. When the disk is full, the WAL itself rejects messages.
package pressure

import (
	"cmp"
	"context"
	"log/slog"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"forebay/appliance/config"
	"forebay/httpapi"
	"forebay/sink/retry"
)

// The pressure levels. The forebay_pressure_level metric uses the same values, but reports
// LevelFull as LevelCritical.
const (
	LevelNormal   = httpapi.PressureNormal
	LevelElevated = httpapi.PressureElevated
	LevelHigh     = httpapi.PressureHigh
	LevelCritical = httpapi.PressureCritical
	LevelFull     = httpapi.PressureFull
)

// Signal identifies one of the measurements that determine the pressure level.
type Signal uint8

// The signals that are measured to determine the pressure level.
const (
	SignalBacklog      Signal = iota // messages waiting in the WAL, relative to buffer.capacity
	SignalWALSize                    // size of the WAL, relative to buffer.max_disk_bytes
	SignalFreeDisk                   // buffer.min_free_disk_bytes divided by the free disk space
	SignalMemory                     // process memory, relative to the setting memory.limit
	SignalBacklogAge                 // age of the oldest message waiting in the WAL
	SignalStoreLatency               // duration of the last batch written to the store
	// SignalConnections is the number of connections with a request in flight, as a fraction of
	// http.max_connections.
	SignalConnections
	numSignals
)

// String returns the signal's name as used in metrics and in the node's status report.
func (s Signal) String() string {
	return [numSignals]string{"backlog", "wal", "disk", "memory", "age", "store", "connections"}[s]
}

// maxLevelBySignal caps the pressure level that each signal can cause by crossing its thresholds.
// See the package comment.
var maxLevelBySignal = [numSignals]httpapi.PressureLevel{
	SignalBacklog: LevelElevated, SignalWALSize: LevelCritical, SignalFreeDisk: LevelCritical,
	SignalMemory: LevelCritical, SignalBacklogAge: LevelElevated, SignalStoreLatency: LevelElevated,
	SignalConnections: LevelHigh}

// These margins keep the pressure level from flapping. Each is a fraction of a level's threshold. A
// signal leaves a level only when its value has fallen below the threshold by that fraction. The
// backlog signal uses the wider margin, backlogHysteresisRatio, because the backlog rises and falls
// with every batch.
const (
	defaultHysteresisRatio = 1.0 / 16
	backlogHysteresisRatio = 1.0 / 8
)

// defaultThresholds applies to signals that have no configured thresholds.
var defaultThresholds = config.PressureThresholds{Elevated: 0.70, High: 0.85, Critical: 0.95}

// SignalReading is one measurement of a pressure signal, such as memory or disk usage.
type SignalReading struct {
	UsedFraction float64 // measured value as a fraction of the signal's limit
	// LimitReached means that the memory limit has been reached, so no message may be accepted.
	// Only the memory signal sets this field.
	LimitReached bool
	Detail       string                    // human-readable description of the underlying values
	Thresholds   config.PressureThresholds // the zero value means defaultThresholds

	// The LevelTracker sets Signal and Level.

	Signal Signal
	Level  httpapi.PressureLevel // the pressure level that this signal alone would cause
}

// Readings holds one SignalReading for each Signal.
type Readings [numSignals]SignalReading

func (rs *Readings) highestLevel() (level httpapi.PressureLevel) {
	for _, r := range rs {
		level = max(level, r.Level)
	}
	return level
}

// withUpdatedLevels returns a copy of measured in which each reading has its Signal and Level
// fields set. rs holds the previous readings. They are needed for hysteresis, which makes each new
// level depend on the previous level.
func (rs *Readings) withUpdatedLevels(measured *Readings) Readings {
	result := *measured
	for signal := range numSignals {
		r := &result[signal]
		r.Signal = signal
		r.Level = r.nextLevel(rs[signal].Level)
	}
	return result
}

func (r *SignalReading) nextLevel(previous httpapi.PressureLevel) httpapi.PressureLevel {
	if r.LimitReached {
		return LevelFull
	}
	t, margin := cmp.Or(r.Thresholds, defaultThresholds), defaultHysteresisRatio
	if r.Signal == SignalBacklog {
		margin = backlogHysteresisRatio
	}
	thresholds := []float64{LevelElevated: t.Elevated, LevelHigh: t.High, LevelCritical: t.Critical}
	for level := maxLevelBySignal[r.Signal]; level > LevelNormal; level-- {
		withinHysteresis := level <= previous && r.UsedFraction > thresholds[level]*(1-margin)
		if withinHysteresis || r.UsedFraction >= thresholds[level] {
			return level
		}
	}
	return LevelNormal
}

// SampleInterval is the time between measurements. It must be short. Otherwise, resource usage
// could rise from below a load-shedding threshold to the resource's limit between two measurements.
const SampleInterval = 250 * time.Millisecond

// Config holds the parameters of New.
type Config struct {
	MeasureSignals func() Readings // returns the values of all signals; must not block
	Logger         *slog.Logger
	Registerer     prometheus.Registerer
}

// LevelTracker samples the signals and tracks the pressure level. It is safe for concurrent use,
// and Level is lock-free.
type LevelTracker struct {
	cfg   Config
	level atomic.Uint32 // the current httpapi.PressureLevel

	levelMetric       prometheus.Gauge
	usedFractionGauge *prometheus.GaugeVec

	mu         sync.Mutex // guards the fields below
	readings   Readings
	levelSince time.Time
}

// New returns a LevelTracker whose level is LevelNormal until Run takes the first sample.
func New(cfg Config) *LevelTracker {
	metricFactory := promauto.With(cfg.Registerer)
	g := &LevelTracker{cfg: cfg, levelSince: time.Now(),
		levelMetric: metricFactory.NewGauge(prometheus.GaugeOpts{Name: "forebay_pressure_level",
			Help: "Pressure level: 0 normal, 1 elevated, 2 high, 3 critical."}),
		usedFractionGauge: metricFactory.NewGaugeVec(prometheus.GaugeOpts{Name: "forebay_pressure_signal",
			Help: "Signals that determine the pressure level, each as a fraction of its limit."}, []string{"signal"})}
	for s := range numSignals {
		g.readings[s].Signal = s
		g.usedFractionGauge.WithLabelValues(s.String())
	}
	return g
}

// Level returns the current pressure level.
func (g *LevelTracker) Level() httpapi.PressureLevel { return httpapi.PressureLevel(g.level.Load()) }

// Run samples the signals every SampleInterval until ctx is canceled.
func (g *LevelTracker) Run(ctx context.Context) error {
	for {
		g.updateLevel()
		if retry.Sleep(ctx, SampleInterval) != nil {
			return nil
		}
	}
}

func (g *LevelTracker) updateLevel() {
	readings, oldLevel := g.cfg.MeasureSignals(), g.Level()
	g.mu.Lock()
	g.readings = g.readings.withUpdatedLevels(&readings)
	newLevel := g.readings.highestLevel()
	if newLevel != oldLevel {
		g.levelSince = time.Now()
	}
	g.mu.Unlock()

	g.level.Store(uint32(newLevel))
	g.levelMetric.Set(float64(min(newLevel, LevelCritical)))
	for s, r := range readings {
		g.usedFractionGauge.WithLabelValues(Signal(s).String()).Set(r.UsedFraction)
	}
	if newLevel != oldLevel {
		sortedReadings, _ := g.LatestReadings()
		worstReading := sortedReadings[0]
		g.cfg.Logger.Info("pressure", "from", oldLevel.String(), "to", newLevel.String(),
			"signal", worstReading.Signal.String(), "value", worstReading.UsedFraction, "detail", worstReading.Detail)
	}
}

// SignalLevel returns the pressure level that would apply if s were the only signal.
func (g *LevelTracker) SignalLevel(s Signal) httpapi.PressureLevel {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.readings[s].Level
}

// LatestReadings returns the latest readings and the time at which the pressure level last changed.
// The readings are sorted by pressure level and then by value, highest first.
func (g *LevelTracker) LatestReadings() (readings []SignalReading, levelSince time.Time) {
	g.mu.Lock()
	defer g.mu.Unlock()
	readings = slices.Clone(g.readings[:])
	slices.SortStableFunc(readings, func(a, b SignalReading) int {
		return cmp.Or(cmp.Compare(b.Level, a.Level), cmp.Compare(b.UsedFraction, a.UsedFraction))
	})
	return readings, g.levelSince
}

const memoryReclaimInterval = 5 * time.Second

// ReclaimMemory periodically forces a garbage collection while memory pressure is above
// LevelNormal. It runs until ctx is canceled.
//
// The Go runtime starts a collection on its own only when more memory is allocated. Without forced
// collections, uncollected garbage could keep the pressure high, and the node would go on rejecting
// messages.
func (g *LevelTracker) ReclaimMemory(ctx context.Context) error {
	return retry.RunPeriodically(ctx, memoryReclaimInterval, memoryReclaimInterval, func() {
		if g.SignalLevel(SignalMemory) > LevelNormal {
			debug.FreeOSMemory()
		}
	})
}
