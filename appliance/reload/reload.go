// Package reload changes the configuration while the appliance runs.
//
// The files are the configuration. What they say is in force, with two exceptions: a key that needs
// a restart keeps its value until then, and what belongs to the whole cluster is what the nodes
// have agreed on (cluster.go). The status compares the files with that, and calls the keys that
// differ drift. Plans can also be changed by the API, and the last change counts (plans.go).
//
// A version in the history is what was in force, and the texts of the files (history.go). When
// either changes, there is another one, even for a comment. A rollback puts the texts back, and is
// then a change like any other (rollback.go). So it lasts beyond a restart. The texts may contain
// secrets, so they never leave the data directory in any other way.
//
// fsnotify wakes the reload. A look at the files every few seconds is the net for file systems
// without events, and says so when it was needed (see Run).
//
// A change is validated as a whole, and then applied in steps. If a step fails, all steps are
// undone, so that there is always one consistent configuration in force (change.go).
package reload

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"forebay/appliance/config"
	"forebay/httpapi/problem"
	"forebay/sink/anomaly"
)

const (
	SourceStart    = "start"    // the appliance started with it
	SourceFile     = "file"     // a file changed
	SourceSignal   = "sighup"   // the process received SIGHUP
	SourceAdmin    = "admin"    // an operator asked for a reload
	SourceRollback = "rollback" // an operator went back to an earlier version
	SourceCluster  = "cluster"  // it was changed for all nodes, by the API or on another node
)

// Config has what Open needs to make Reloads. Fields are required unless they say otherwise.
type Config struct {
	Files   config.Files
	Start   config.Config   // the configuration with which the appliance has started
	Refused error           // see Beginning
	Missing config.Problems // see Beginning
	History string          // the path of the file that contains the history
	Steps   []Step
	Group   Group
	// Check returns an error if a start would refuse the configuration.
	Check func(config.Config, config.Sources) error

	Record     *slog.Logger // writes to the record of who did what; may be nil
	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Reloads changes the configuration. Its methods are safe for concurrent use.
type Reloads struct {
	cfg     Config
	metrics metrics
	net     *anomaly.Reporter // the look at the files
	state   atomic.Pointer[state]
	watch   func(paths []string) *watcher // the function of this name, except in tests

	// changing holds a token while the configuration is changed, and guards the fields below. A
	// change can wait up to agreeTimeout for the cluster, so this is a channel and not a mutex:
	// a goroutine that waits for a mutex stops the virtual clock of testing/synctest.
	changing chan struct{}

	seen  reading  // the last reading of the files, whether it was applied or not
	empty []string // files that were empty when they were last accepted
}

type reading struct {
	config.Config
	texts   map[string]string // of the files
	refused string            // why a start would refuse the configuration; empty if it would not
	missing string            // what it lacks
}

type state struct {
	version   uint64
	at        time.Time
	runs      config.Config
	files     config.Config     // what the files said when they were last accepted
	texts     map[string]string // of these files
	lastError string            // the error of the last change, if that failed
	missing   config.Problems   // why parts of the appliance are missing since the start
	history   []Version         // the newest first
}

// Open reads the history. The configuration with which the appliance has started becomes a version,
// if it is new.
func Open(c Config) *Reloads {
	c.Files.Environment = c.Start.Environment
	c.Record = cmp.Or(c.Record, slog.New(slog.DiscardHandler))
	history := readHistory(c.History, c.Logger)
	r := &Reloads{cfg: c, watch: watch, changing: make(chan struct{}, 1)}
	r.metrics = newMetrics(c.Registerer)
	r.net = anomaly.New(anomaly.CheckFiles, c.Logger, c.Registerer)
	s := state{at: time.Now(), runs: r.begin(c.Start), files: c.Start, history: history,
		missing: c.Missing}
	if c.Refused == nil {
		// If the files have changed since the start has read them, Run applies them at once.
		_, sources, _ := c.Files.Load()
		s.texts, r.empty = sources.Texts, sources.Empty
		r.seen = reading{Config: c.Start, texts: s.texts, missing: c.Missing.Error()}
	} else {
		s.texts, s.lastError = lastApplied(history).Files, oneLine(c.Refused)
		r.seen = reading{refused: c.Refused.Error()}
		if agreed, _ := c.Group.Settings(); agreed.Given() {
			s.files = s.files.Sharing(agreed) // the history also has the plans of the API
		}
	}
	c.report()
	last := lastApplied(history)
	if last.YAML == s.runs.Text() && maps.Equal(last.Files, s.texts) {
		s.version, s.at = last.Version, last.At
	} else {
		who := "uid=" + userName(strconv.Itoa(os.Getuid()))
		v, changed := Version{Who: who, Source: SourceStart}, r.sinceLast(&s)
		r.enact(&s, changed, v)
		if len(changed) > 0 {
			r.note(v, Result{Version: s.version, Applied: changed})
		}
	}
	r.adopt(s)
	return r
}

func (r *Reloads) lock()   { r.changing <- struct{}{} }
func (r *Reloads) unlock() { <-r.changing }

// LastError returns why the last change failed, or why the files were not used at the start.
func (r *Reloads) LastError() string { return r.state.Load().lastError }

// Missing returns without which parts the appliance runs since its start, and why.
func (r *Reloads) Missing() config.Problems { return slices.Clone(r.state.Load().missing) }

func (r *Reloads) Current() config.Config { return r.state.Load().runs }

// Follow adds a version if the settings of the whole cluster were changed, but not by this node's
// files.
func (r *Reloads) Follow() {
	r.lock()
	defer r.unlock()
	r.followCluster()
}

// followCluster is Follow for a caller that holds the lock.
func (r *Reloads) followCluster() {
	s := *r.state.Load()
	before := s.runs
	s.runs = r.inForce(before)
	if changed := config.Diff(before, s.runs); len(changed) > 0 {
		r.enact(&s, changed, Version{Who: r.cfg.Group.ChangedBy(), Source: SourceCluster})
		r.adopt(s)
		if err := r.apply(s.runs, s.runs); err != nil {
			r.cfg.Logger.Error("configuration: a part refuses the cluster's settings", "err", err)
		}
	}
}

// Reload reads the files again, and returns when their configuration is in force. The history gets
// source and who.
func (r *Reloads) Reload(_ context.Context, source, who string) (Result, error) {
	if r.cfg.Files.Path == "" {
		const detail = "the appliance has no configuration file that it could reload"
		return Result{}, problem.New(problem.Invalid, detail)
	}
	r.lock()
	defer r.unlock()
	return r.reload(Version{Source: source, Who: who}), nil
}

// reload is Reload for a caller that holds the lock.
func (r *Reloads) reload(v Version) Result {
	r.followCluster() // or what others have just changed would be a part of this version
	s := r.state.Load()
	next, sources, missing, err := r.load(r.cfg.Files)
	// A file that is rewritten in place is empty for a moment. An empty file would set every key to
	// its default.
	for _, name := range sources.Empty {
		if err == nil && v.Source == SourceFile && !slices.Contains(r.empty, name) {
			const text = "is empty, perhaps for a moment; if not, run `forebay config reload`"
			err = config.Problems{{Where: name, Message: text}}
		}
	}
	now := reading{Config: next, texts: sources.Texts, missing: missing.Error()}
	if err != nil {
		now = reading{refused: err.Error()}
	}
	// Another reload may have read the change already, or the files may say the same as before.
	if v.Source == SourceFile && now.equal(r.seen) {
		return Result{Outcome: Unchanged, Version: s.version}
	}
	r.seen = now
	if err != nil {
		result := r.reject(v, err)
		r.note(v, result)
		return result
	}
	r.empty, v.Files = sources.Empty, sources.Texts
	result := r.change(next, v)
	result.Warnings = r.warnings(next, sources)
	if result.Outcome != Failed {
		r.found(missing)
	}
	if result.Outcome != Unchanged || !maps.Equal(s.texts, sources.Texts) {
		r.note(v, result)
	}
	return result
}

func (a reading) equal(b reading) bool {
	return a.refused == b.refused && a.missing == b.missing && maps.Equal(a.texts, b.texts) &&
		len(config.Diff(a.Config, b.Config)) == 0
}

// load returns the configuration in the files, why parts are still missing, and why the
// configuration is refused.
func (r *Reloads) load(files config.Files) (config.Config, config.Sources, config.Problems, error) {
	c, sources, found := files.Load()
	missing, err := r.refuse(c, sources, found)
	// If the files name another environment now, the next start will read that one's overlay.
	if err == nil && c.Environment != files.Environment {
		files.Environment = ""
		missing, err = r.refuse(files.Load())
	}
	return c, sources, missing, err
}

// warnings returns likely mistakes in what the next start will read.
func (r *Reloads) warnings(c config.Config, sources config.Sources) []string {
	if files := r.cfg.Files; c.Environment != files.Environment {
		files.Environment = ""
		c, sources, _ = files.Load() // load has checked it
	}
	return config.Warnings(c, sources)
}

// note writes into the record who has changed the files, and what came of it.
func (r *Reloads) note(v Version, result Result) {
	keys := keysOf(slices.Concat(result.Applied, result.NeedsRestart))
	what := "change the configuration"
	if len(keys) > 0 {
		what += " (" + strings.Join(keys, ", ") + ")"
	}
	line := r.cfg.Record.With("actor", v.Who, "action", what, "source", v.Source)
	if result.Outcome == Rejected || result.Outcome == Failed {
		line = line.With("code", result.Outcome)
	}
	line.Info("configuration: change", "version", result.Version)
}

// reject reports that a configuration is not valid. The configuration in force stays as it is.
func (r *Reloads) reject(v Version, err error) Result {
	r.cfg.Logger.Error("configuration: the change is rejected, and the old one stays in force",
		"actor", v.Who, "source", v.Source, "problems", err)
	s := *r.state.Load()
	s.lastError = oneLine(err)
	result := Result{Outcome: Rejected, Version: s.version}
	if !errors.As(err, &result.Rejected) {
		result.Rejected = config.Problems{{Message: err.Error()}}
	}
	r.end(s, result.Outcome)
	return result
}

func oneLine(err error) string { return strings.ReplaceAll(err.Error(), "\n", "; ") }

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
