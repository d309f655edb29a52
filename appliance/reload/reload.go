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
	Files              config.Files
	StartupConfig      config.Config   // the configuration with which the appliance has started
	FilesErr           error           // see Beginning
	DisabledComponents config.Problems // see Beginning
	HistoryFile        string          // the path of the file that contains the history
	Steps              []Step
	Cluster            Cluster
	// Check returns an error if a start would refuse the configuration.
	Check func(config.Config, config.Sources) error

	AuditLog   *slog.Logger // writes to the record of who did what; may be nil
	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Reloader changes the configuration. Its methods are safe for concurrent use.
type Reloader struct {
	cfg          Config
	metrics      metrics
	missedEvents *anomaly.Reporter // the look at the files
	state        atomic.Pointer[state]
	newWatcher   func(paths []string) *watcher // the function of this name, except in tests

	// changeLock holds a token while the configuration is changed, and guards the fields below. A
	// change can wait up to proposalTimeout for the cluster, so this is a channel and not a mutex:
	// a goroutine that waits for a mutex stops the virtual clock of testing/synctest.
	changeLock chan struct{}

	lastRead   filesSnapshot // the last reading of the files, whether it was applied or not
	emptyFiles []string      // files that were empty when they were last accepted
}

type filesSnapshot struct {
	config.Config
	contents           map[string]string // of the files
	rejectReason       string            // why a start would refuse the configuration; empty if it would not
	disabledComponents string            // what it lacks
}

type state struct {
	version            uint64
	loadedAt           time.Time
	running            config.Config
	fileConfig         config.Config     // what the files said when they were last accepted
	contents           map[string]string // of these files
	lastError          string            // the error of the last change, if that failed
	disabledComponents config.Problems   // why parts of the appliance are missing since the start
	history            []Version         // the newest first
}

// Open reads the history. The configuration with which the appliance has started becomes a version,
// if it is new.
func Open(c Config) *Reloader {
	c.Files.Environment = c.StartupConfig.Environment
	c.AuditLog = cmp.Or(c.AuditLog, slog.New(slog.DiscardHandler))
	history := loadOrResetHistory(c.HistoryFile, c.Logger)
	r := &Reloader{cfg: c, newWatcher: newWatcher, changeLock: make(chan struct{}, 1)}
	r.metrics = newMetrics(c.Registerer)
	r.missedEvents = anomaly.New(anomaly.CheckFiles, c.Logger, c.Registerer)
	s := state{loadedAt: time.Now(), running: r.initialConfig(c.StartupConfig), fileConfig: c.StartupConfig, history: history,
		disabledComponents: c.DisabledComponents}
	if c.FilesErr == nil {
		// If the files have changed since the start has read them, Run applies them at once.
		_, sources, _ := c.Files.Load()
		s.contents, r.emptyFiles = sources.Contents, sources.EmptyFiles
		r.lastRead = filesSnapshot{Config: c.StartupConfig, contents: s.contents, disabledComponents: c.DisabledComponents.Error()}
	} else {
		s.contents, s.lastError = lastAppliedVersion(history).Files, oneLine(c.FilesErr)
		r.lastRead = filesSnapshot{rejectReason: c.FilesErr.Error()}
		if clusterSettings, _ := c.Cluster.Settings(); clusterSettings.IsSet() {
			s.fileConfig = s.fileConfig.WithClusterSettings(clusterSettings) // the history also has the plans of the API
		}
	}
	c.logStartupProblems()
	last := lastAppliedVersion(history)
	if last.YAML == s.running.YAML() && maps.Equal(last.Files, s.contents) {
		s.version, s.loadedAt = last.Version, last.CreatedAt
	} else {
		actor := "uid=" + describeUID(strconv.Itoa(os.Getuid()))
		v, changes := Version{Actor: actor, Source: SourceStart}, r.changesSinceLastApplied(&s)
		r.recordApplied(&s, changes, v)
		if len(changes) > 0 {
			r.writeAuditEntry(v, Result{Version: s.version, Applied: changes})
		}
	}
	r.publishState(s)
	return r
}

func (r *Reloader) lock()   { r.changeLock <- struct{}{} }
func (r *Reloader) unlock() { <-r.changeLock }

// LastError returns why the last change failed, or why the files were not used at the start.
func (r *Reloader) LastError() string { return r.state.Load().lastError }

// DisabledComponents returns without which parts the appliance runs since its start, and why.
func (r *Reloader) DisabledComponents() config.Problems {
	return slices.Clone(r.state.Load().disabledComponents)
}

func (r *Reloader) Current() config.Config { return r.state.Load().running }

// SyncClusterSettings adds a version if the settings of the whole cluster were changed, but not by this node's
// files.
func (r *Reloader) SyncClusterSettings() {
	r.lock()
	defer r.unlock()
	r.syncClusterSettingsLocked()
}

// syncClusterSettingsLocked is Follow for a caller that holds the lock.
func (r *Reloader) syncClusterSettingsLocked() {
	s := *r.state.Load()
	before := s.running
	s.running = r.effectiveConfig(before)
	if changes := config.Diff(before, s.running); len(changes) > 0 {
		r.recordApplied(&s, changes, Version{Actor: r.cfg.Cluster.ChangedBy(), Source: SourceCluster})
		r.publishState(s)
		if err := r.applySteps(s.running, s.running); err != nil {
			r.cfg.Logger.Error("configuration: a part refuses the cluster's settings", "err", err)
		}
	}
}

// Reload reads the files again, and returns when their configuration is in force. The history gets
// source and who.
func (r *Reloader) Reload(_ context.Context, source, actor string) (Result, error) {
	if r.cfg.Files.Path == "" {
		const detail = "the appliance has no configuration file that it could reload"
		return Result{}, problem.New(problem.Invalid, detail)
	}
	r.lock()
	defer r.unlock()
	return r.reloadLocked(Version{Source: source, Actor: actor}), nil
}

// reloadLocked is Reload for a caller that holds the lock.
func (r *Reloader) reloadLocked(v Version) Result {
	r.syncClusterSettingsLocked() // or what others have just changed would be a part of this version
	s := r.state.Load()
	next, sources, disabled, err := r.loadFiles(r.cfg.Files)
	// A file that is rewritten in place is empty for a moment. An empty file would set every key to
	// its default.
	for _, name := range sources.EmptyFiles {
		if err == nil && v.Source == SourceFile && !slices.Contains(r.emptyFiles, name) {
			const text = "is empty, perhaps for a moment; if not, run `forebay config reload`"
			err = config.Problems{{Location: name, Message: text}}
		}
	}
	snapshot := filesSnapshot{Config: next, contents: sources.Contents, disabledComponents: disabled.Error()}
	if err != nil {
		snapshot = filesSnapshot{rejectReason: err.Error()}
	}
	// Another reload may have read the change already, or the files may say the same as before.
	if v.Source == SourceFile && snapshot.equal(r.lastRead) {
		return Result{Outcome: OutcomeUnchanged, Version: s.version}
	}
	r.lastRead = snapshot
	if err != nil {
		result := r.reject(v, err)
		r.writeAuditEntry(v, result)
		return result
	}
	r.emptyFiles, v.Files = sources.EmptyFiles, sources.Contents
	result := r.applyChange(next, v)
	result.Warnings = r.warnings(next, sources)
	if result.Outcome != OutcomeFailed {
		r.updateDisabledComponents(disabled)
	}
	if result.Outcome != OutcomeUnchanged || !maps.Equal(s.contents, sources.Contents) {
		r.writeAuditEntry(v, result)
	}
	return result
}

func (a filesSnapshot) equal(b filesSnapshot) bool {
	return a.rejectReason == b.rejectReason && a.disabledComponents == b.disabledComponents && maps.Equal(a.contents, b.contents) &&
		len(config.Diff(a.Config, b.Config)) == 0
}

// loadFiles returns the configuration in the files, why parts are still missing, and why the
// configuration is refused.
func (r *Reloader) loadFiles(files config.Files) (config.Config, config.Sources, config.Problems, error) {
	c, sources, loadErr := files.Load()
	disabled, err := r.checkConfig(c, sources, loadErr)
	// If the files name another environment now, the next start will read that one's overlay.
	if err == nil && c.Environment != files.Environment {
		files.Environment = ""
		disabled, err = r.checkConfig(files.Load())
	}
	return c, sources, disabled, err
}

// warnings returns likely mistakes in what the next start will read.
func (r *Reloader) warnings(c config.Config, sources config.Sources) []string {
	if files := r.cfg.Files; c.Environment != files.Environment {
		files.Environment = ""
		c, sources, _ = files.Load() // load has checked it
	}
	return config.Warnings(c, sources)
}

// writeAuditEntry writes into the record who has changed the files, and what came of it.
func (r *Reloader) writeAuditEntry(v Version, result Result) {
	keys := changedKeys(slices.Concat(result.Applied, result.NeedsRestart))
	action := "change the configuration"
	if len(keys) > 0 {
		action += " (" + strings.Join(keys, ", ") + ")"
	}
	entry := r.cfg.AuditLog.With("actor", v.Actor, "action", action, "source", v.Source)
	if result.Outcome == OutcomeRejected || result.Outcome == OutcomeFailed {
		entry = entry.With("code", result.Outcome)
	}
	entry.Info("configuration: change", "version", result.Version)
}

// reject reports that a configuration is not valid. The configuration in force stays as it is.
func (r *Reloader) reject(v Version, err error) Result {
	r.cfg.Logger.Error("configuration: the change is rejected, and the old one stays in force",
		"actor", v.Actor, "source", v.Source, "problems", err)
	s := *r.state.Load()
	s.lastError = oneLine(err)
	result := Result{Outcome: OutcomeRejected, Version: s.version}
	if !errors.As(err, &result.Rejected) {
		result.Rejected = config.Problems{{Message: err.Error()}}
	}
	r.finishReload(s, result.Outcome)
	return result
}

func oneLine(err error) string { return strings.ReplaceAll(err.Error(), "\n", "; ") }

func (r *Reloader) publishState(s state) {
	s.running = s.running.Complete()
	r.state.Store(&s)
	r.metrics.version.Set(float64(s.version))
	r.metrics.lastReloadSuccess.Set(1)
	if s.lastError != "" {
		r.metrics.lastReloadSuccess.Set(0)
	}
}

func (r *Reloader) finishReload(s state, outcome string) {
	r.publishState(s)
	r.metrics.reloads.WithLabelValues(outcome).Inc()
}
