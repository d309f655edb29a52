package reload

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"forebay/appliance/config"
	"forebay/httpapi/admin"
	"forebay/wal/sealed"
)

// Step applies a configuration to a part of the appliance. To undo a step, Apply is called again
// with the old configuration.
type Step struct {
	Name string
	// The step runs if one of these keys or sections has changed. Without any, it always runs.
	Keys  []string
	Apply func(ctx context.Context, c config.Config) error
}

// change puts next in force, as far as take selects its keys and they need no restart. The argument
// files is the configuration that the files contain.
func (r *Reloads) change(next, files config.Config, take func(key string) bool,
	v admin.ConfigVersion) admin.ConfigResult {
	s := *r.state.Load()
	from := r.cluster.inForce(s.runs)
	next, kept := r.cluster.keepPlans(next)
	waiting := r.needRestart(from, next)
	to := config.Merge(from, next, func(key string) bool {
		waits := slices.ContainsFunc(waiting, func(k admin.ConfigKey) bool { return k.Key == key })
		return take(key) && !waits
	})
	// The new values must also fit the keys that do not change.
	if err := to.Validate(); err != nil {
		return r.reject(v, err)
	}
	result := admin.ConfigResult{Version: s.version, Applied: keysOf(config.Diff(from, to)),
		NeedsRestart: waiting, Rejected: kept}
	s.lastError = ""
	if len(result.Applied) == 0 {
		s.files = files
		result.Outcome = admin.ConfigUnchanged
		if len(kept) > 0 {
			result.Outcome = admin.ConfigRejected
		}
		r.cfg.Logger.Info("configuration: nothing to apply",
			"who", v.Who, "source", v.Source, "waiting_for_restart", len(waiting))
	} else if failed, err := r.apply(from, to, result.Applied); err != nil {
		v.Outcome, v.Reason = admin.ConfigFailed, fmt.Sprintf("step %q failed: %v", failed, err)
		r.record(&s, to, result.Applied, &v)
		s.lastError = v.Reason
		takenBack(&result, v.Reason)
	} else {
		s.runs, s.files = to, files
		r.enact(&s, result.Applied, v)
		result.Outcome, result.Version = admin.ConfigApplied, s.version
	}
	r.end(s, result.Outcome)
	return result
}

// needRestart returns the keys that differ, and whose new values only the next start can apply.
func (r *Reloads) needRestart(from, next config.Config) (keys []admin.ConfigKey) {
	for _, c := range config.Diff(from, next) {
		// A body must fit into a memtable of the log, whose size is fixed at the start.
		tooLarge := c.Key == "http.max_body_bytes" &&
			!r.cfg.Start.TakesBodies(next.HTTP.MaxBodyBytes)
		// What is missing has not started yet.
		if c.Fixed && !r.lacks(c.Key) || tooLarge {
			keys = append(keys, admin.ConfigKey{Key: c.Key, Old: c.Old, New: c.New,
				Reason: "is fixed until the next start"})
		}
	}
	return keys
}

// takenBack makes the result that of a change that has failed.
func takenBack(result *admin.ConfigResult, reason string) {
	result.Outcome, result.Detail = admin.ConfigFailed, reason+"; what ran before runs on"
	for _, k := range result.Applied {
		problem := admin.ConfigProblem{Key: k.Key, Reason: "taken back"}
		result.Rejected = append(result.Rejected, problem)
	}
	result.Applied = nil
}

const applyTimeout = 30 * time.Second

// apply runs the steps that a change of these keys needs. If a step fails, apply undoes all that
// have run and returns the name of the failed step.
func (r *Reloads) apply(from, to config.Config, keys []admin.ConfigKey) (failed string, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), applyTimeout)
	defer cancel()
	var begun []Step
	for _, s := range r.cfg.Steps {
		if !s.needed(keys) {
			continue
		}
		begun = append(begun, s)
		if err = s.Apply(ctx, to.Complete()); err != nil {
			return s.Name, errors.Join(err, r.undo(begun, from))
		}
	}
	return "", nil
}

// needed reports whether a change of these keys concerns the step.
func (s Step) needed(changed []admin.ConfigKey) bool {
	for _, k := range changed {
		if slices.ContainsFunc(s.Keys, func(section string) bool { return within(k.Key, section) }) {
			return true
		}
	}
	return s.Keys == nil
}

// undo applies the old configuration to the steps that have begun, the last one first. That is the
// one that has failed: it may be half done, but it may also fail again for the same reason.
func (r *Reloads) undo(begun []Step, old config.Config) (err error) {
	ctx, cancel := context.WithTimeout(context.Background(), applyTimeout)
	defer cancel()
	for i, s := range slices.Backward(begun) {
		failed := s.Apply(ctx, old.Complete())
		if failed == nil {
			continue
		}
		r.cfg.Logger.Error("configuration: a step could not be taken back",
			"step", s.Name, "err", failed)
		if i < len(begun)-1 {
			err = errors.Join(err, fmt.Errorf("take back step %q: %w", s.Name, failed))
		}
	}
	return err
}

func (r *Reloads) enact(s *state, changed []admin.ConfigKey, v admin.ConfigVersion) {
	v.Outcome = admin.ConfigApplied
	r.record(s, s.runs, changed, &v)
	s.version, s.at = v.Version, v.At
}

const historyLimit = 100

// record adds a version to the history. If the history cannot be written, this is only logged: the
// disk may be full, and the change may be what helps.
func (r *Reloads) record(s *state, c config.Config, changed []admin.ConfigKey,
	v *admin.ConfigVersion) {
	v.Version, v.At, v.YAML, v.Changed = 1, time.Now().UTC(), c.Text(), changed
	if len(s.history) > 0 {
		v.Version = s.history[0].Version + 1
	}
	kept := s.history[:min(len(s.history), historyLimit-1)]
	s.history = append([]admin.ConfigVersion{*v}, kept...)
	r.cfg.Logger.Info("configuration: "+v.Outcome,
		"version", v.Version, "who", v.Who, "source", v.Source, "at", v.At, "reason", v.Reason,
		"changes", changed)
	if err := sealed.Write(r.cfg.History, s.history); err != nil {
		r.cfg.Logger.Error("the configuration's history cannot be written; "+
			"after a restart, nobody can go back to this version", "version", v.Version, "err", err)
	}
}

type metrics struct {
	version prometheus.Gauge
	success prometheus.Gauge
	reloads *prometheus.CounterVec
}

func newMetrics(r prometheus.Registerer) metrics {
	factory := promauto.With(r)
	gauge := func(name, help string) prometheus.Gauge {
		return factory.NewGauge(prometheus.GaugeOpts{Name: name, Help: help})
	}
	m := metrics{
		version: gauge("forebay_config_version", "The version of the configuration that runs."),
		success: gauge("forebay_config_last_reload_success",
			"Whether the last change took effect (1) or not (0)."),
		reloads: factory.NewCounterVec(prometheus.CounterOpts{Name: "forebay_config_reloads_total",
			Help: "Changes of the configuration that were asked for, by outcome.",
		}, []string{"outcome"}),
	}
	outcomes := []string{admin.ConfigApplied, admin.ConfigUnchanged, admin.ConfigRejected, admin.ConfigFailed}
	for _, outcome := range outcomes {
		m.reloads.WithLabelValues(outcome)
	}
	return m
}

func (r *Reloads) adopt(s state) {
	s.runs = s.runs.Complete()
	r.state.Store(&s)
	r.metrics.version.Set(float64(s.version))
	r.metrics.success.Set(1)
	if s.lastError != "" {
		r.metrics.success.Set(0)
	}
}

func (r *Reloads) end(s state, outcome string) {
	r.adopt(s)
	r.metrics.reloads.WithLabelValues(outcome).Inc()
}
