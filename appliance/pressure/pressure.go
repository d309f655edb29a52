// Package pressure combines measurements of the appliance into one level. Every part that refuses
// work under load asks for this level, and nothing else decides. httpapi.Pressure says what happens
// at each level.
//
// Each signal is a fraction of its own limit, and has thresholds for the levels. The highest level
// that any signal causes counts. A signal leaves a level only when it has fallen clearly below the
// threshold, so that the appliance does not switch back and forth.
//
// Not every signal can cause every level. Memory and disk can, because nothing else helps when they
// run out. A long or old backlog and a slow store cause no more than elevated: absorbing an outage
// of the store is what the log is for. Connections cause no more than high: the listener refuses
// those above the limit, and clients that are connected should be served. Only memory can be full:
// if the disk is, the log itself refuses messages.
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

// The levels. forebay_pressure_level has the same numbers, but Critical instead of Full.
const (
	Normal   = httpapi.PressureNormal
	Elevated = httpapi.PressureElevated
	High     = httpapi.PressureHigh
	Critical = httpapi.PressureCritical
	Full     = httpapi.PressureFull
)

type Signal uint8

const (
	SignalBacklog     Signal = iota // messages that wait in the log, against buffer.capacity
	SignalWAL                       // size of the log, against buffer.max_disk_bytes
	SignalDisk                      // buffer.min_free_disk_bytes, against the free space
	SignalMemory                    // memory of the process, against memory.limit
	SignalBacklogAge                // age of the oldest waiting message
	SignalStore                     // how long the last batch took
	SignalConnections               // connections with a request in progress, against http.max_connections
	numSignals                      // number of signals
)

func (s Signal) String() string {
	return [numSignals]string{"backlog", "wal", "disk", "memory", "age", "store", "connections"}[s]
}

// maxLevels are the highest levels that the signals can cause; see the package comment.
var maxLevels = [numSignals]httpapi.Pressure{
	SignalBacklog: Elevated, SignalWAL: Critical, SignalDisk: Critical, SignalMemory: Critical, SignalBacklogAge: Elevated, SignalStore: Elevated, SignalConnections: High}

// relief is how far below its threshold a value must fall to leave a level. The backlog goes up and
// down with every batch.
const (
	hysteresis        = 1.0 / 16
	backlogHysteresis = 1.0 / 8
)

// defaultThresholds are the thresholds of the signals for which operators set none.
var defaultThresholds = config.Thresholds{Elevated: 0.70, High: 0.85, Critical: 0.95}

// Reading is the measurement of a signal.
type Reading struct {
	Value      float64           // fraction of the limit
	Full       bool              // of memory: nothing more may be accepted
	Detail     string            // the figures behind it, for people
	Thresholds config.Thresholds // the usual ones, if there are none

	// The gauge adds these:

	Signal Signal
	Level  httpapi.Pressure // that this signal alone would cause
}

type Readings [numSignals]Reading

func (rs *Readings) highestLevel() (level httpapi.Pressure) {
	for _, r := range rs {
		level = max(level, r.Level)
	}
	return level
}

// withLevels returns new readings with their levels, which also depend on those before.
func (rs *Readings) withLevels(measured *Readings) Readings {
	result := *measured
	for signal := range numSignals {
		r := &result[signal]
		r.Signal = signal
		r.Level = r.nextLevel(rs[signal].Level)
	}
	return result
}

func (r *Reading) nextLevel(previous httpapi.Pressure) httpapi.Pressure {
	if r.Full {
		return Full
	}
	t, margin := cmp.Or(r.Thresholds, defaultThresholds), hysteresis
	if r.Signal == SignalBacklog {
		margin = backlogHysteresis
	}
	thresholds := []float64{Elevated: t.Elevated, High: t.High, Critical: t.Critical}
	for level := maxLevels[r.Signal]; level > Normal; level-- {
		withinHysteresis := level <= previous && r.Value > thresholds[level]*(1-margin)
		if withinHysteresis || r.Value >= thresholds[level] {
			return level
		}
	}
	return Normal
}

const SampleInterval = 250 * time.Millisecond // between two measurements, no more may arrive than the limits have room for

type Config struct {
	Measure    func() Readings // returns the values of all signals. It must not block.
	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Gauge measures the pressure. It is safe for concurrent use, and Level takes no lock.
type Gauge struct {
	cfg   Config
	level atomic.Uint32 // the level

	levelMetric  prometheus.Gauge
	signalMetric *prometheus.GaugeVec

	mu         sync.Mutex // guards what follows
	readings   Readings
	levelSince time.Time
}

// New returns a gauge whose level is Normal until Run measures.
func New(cfg Config) *Gauge {
	metrics := promauto.With(cfg.Registerer)
	g := &Gauge{cfg: cfg, levelSince: time.Now(),
		levelMetric: metrics.NewGauge(prometheus.GaugeOpts{Name: "forebay_pressure_level",
			Help: "Pressure level: 0 normal, 1 elevated, 2 high, 3 critical."}),
		signalMetric: metrics.NewGaugeVec(prometheus.GaugeOpts{Name: "forebay_pressure_signal",
			Help: "Signals from which the pressure level follows, each as a fraction of its limit."}, []string{"signal"})}
	for s := range numSignals {
		g.readings[s].Signal = s
		g.signalMetric.WithLabelValues(s.String())
	}
	return g
}

func (g *Gauge) Level() httpapi.Pressure { return httpapi.Pressure(g.level.Load()) }

func (g *Gauge) Run(ctx context.Context) error {
	for {
		g.sample()
		if retry.Wait(ctx, SampleInterval) != nil {
			return nil
		}
	}
}

func (g *Gauge) sample() {
	readings, from := g.cfg.Measure(), g.Level()
	g.mu.Lock()
	g.readings = g.readings.withLevels(&readings)
	to := g.readings.highestLevel()
	if to != from {
		g.levelSince = time.Now()
	}
	g.mu.Unlock()

	g.level.Store(uint32(to))
	g.levelMetric.Set(float64(min(to, Critical)))
	for s, r := range readings {
		g.signalMetric.WithLabelValues(Signal(s).String()).Set(r.Value)
	}
	if to != from {
		sorted, _ := g.Status()
		worst := sorted[0]
		g.cfg.Logger.Info("pressure", "from", from.String(), "to", to.String(),
			"signal", worst.Signal.String(), "value", worst.Value, "detail", worst.Detail)
	}
}

func (g *Gauge) SignalLevel(s Signal) httpapi.Pressure {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.readings[s].Level
}

// Status returns the last measurement, and since when the level is as it is. The signal with the
// highest level, and of these the highest value, comes first.
func (g *Gauge) Status() (readings []Reading, since time.Time) {
	g.mu.Lock()
	defer g.mu.Unlock()
	readings = slices.Clone(g.readings[:])
	slices.SortStableFunc(readings, func(a, b Reading) int {
		return cmp.Or(cmp.Compare(b.Level, a.Level), cmp.Compare(b.Value, a.Value))
	})
	return readings, g.levelSince
}

const reclaimInterval = 5 * time.Second

// ReclaimMemory collects garbage while memory is short: the collector runs by itself only when more is
// allocated, and until then messages would be refused because of garbage.
func (g *Gauge) ReclaimMemory(ctx context.Context) error {
	return retry.Repeat(ctx, reclaimInterval, reclaimInterval, func() {
		if g.SignalLevel(SignalMemory) > Normal {
			debug.FreeOSMemory()
		}
	})
}
