// Package reload changes the configuration while the appliance runs.
//
// The files are the configuration. What they say is in force, with two exceptions: a key that needs
// a restart keeps its value until then, and what belongs to the whole cluster is what the nodes
// have agreed on (cluster.go). The status compares the files with that, and calls the keys that
// differ drift. Plans can also be changed by the API, and the last change counts (plans.go).
//
// Each change is a version in the history, with the texts of its files. A rollback puts these back,
// and is then a change like any other (rollback.go). So it lasts beyond a restart.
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
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"forebay/appliance/config"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/wal/safety"
	"forebay/wal/sealed"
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
	net     *safety.Net // the look at the files
	state   atomic.Pointer[state]
	watch   func(paths []string) *watcher // the function of this name, except in tests

	mu    sync.Mutex // held while the configuration is changed; guards the fields below
	seen  reading    // the last reading of the files, whether it was applied or not
	empty []string   // files that were empty when they were last accepted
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
	files     config.Config         // what the files said when they were last accepted
	texts     map[string]string     // of these files
	lastError string                // the error of the last change, if that failed
	missing   config.Problems       // why parts of the appliance are missing since the start
	history   []admin.ConfigVersion // the newest first
}

// Open reads the history. The configuration with which the appliance has started becomes a version,
// if it is new.
func Open(c Config) *Reloads {
	c.Files.Environment = c.Start.Environment
	c.Record = cmp.Or(c.Record, slog.New(slog.DiscardHandler))
	history := readHistory(c.History, c.Logger)
	r := &Reloads{cfg: c, watch: watch}
	r.metrics = newMetrics(c.Registerer)
	r.net = safety.New(safety.Files, c.Logger, c.Registerer)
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
	if last := lastApplied(history); last.YAML == s.runs.Text() {
		s.version, s.at = last.Version, last.At
	} else {
		who := "uid=" + userName(strconv.Itoa(os.Getuid()))
		v, changed := admin.ConfigVersion{Who: who, Source: SourceStart}, r.sinceLast(&s)
		r.enact(&s, changed, v)
		if len(changed) > 0 {
			r.note(v, admin.ConfigResult{Version: s.version, Applied: changed})
		}
	}
	r.adopt(s)
	return r
}

// LastError returns why the last change failed, or why the files were not used at the start.
func (r *Reloads) LastError() string { return r.state.Load().lastError }

// Missing returns without which parts the appliance runs since its start, and why.
func (r *Reloads) Missing() []admin.ConfigProblem { return problemsOf(r.state.Load().missing) }

func (r *Reloads) Current() config.Config { return r.state.Load().runs }

// Follow adds a version if the settings of the whole cluster were changed, but not by this node's
// files.
func (r *Reloads) Follow() {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := *r.state.Load()
	before := s.runs
	s.runs = r.inForce(before)
	if changed := config.Diff(before, s.runs); len(changed) > 0 {
		r.enact(&s, changed, admin.ConfigVersion{Who: r.cfg.Group.ChangedBy(), Source: SourceCluster})
		r.adopt(s)
		if err := r.apply(s.runs, s.runs); err != nil {
			r.cfg.Logger.Error("configuration: a part refuses the cluster's settings", "err", err)
		}
	}
}

// Reload reads the files again, and returns when their configuration is in force. The history gets
// source and who.
func (r *Reloads) Reload(_ context.Context, source, who string) (admin.ConfigResult, error) {
	if r.cfg.Files.Path == "" {
		const detail = "the appliance has no configuration file that it could reload"
		return admin.ConfigResult{}, problem.New(problem.Invalid, detail)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.reload(admin.ConfigVersion{Source: source, Who: who}), nil
}

// reload is Reload for a caller that holds the lock.
func (r *Reloads) reload(v admin.ConfigVersion) admin.ConfigResult {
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
		return admin.ConfigResult{Outcome: admin.ConfigUnchanged, Version: s.version}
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
	if result.Outcome != admin.ConfigFailed {
		r.found(missing)
	}
	if result.Outcome != admin.ConfigUnchanged || !maps.Equal(s.texts, sources.Texts) {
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
func (r *Reloads) note(v admin.ConfigVersion, result admin.ConfigResult) {
	var keys []string
	for _, k := range slices.Concat(result.Applied, result.NeedsRestart) {
		keys = append(keys, k.Key)
	}
	what := "change the configuration"
	if len(keys) > 0 {
		what += " (" + strings.Join(keys, ", ") + ")"
	}
	line := r.cfg.Record.With("actor", v.Who, "what", what, "source", v.Source)
	if result.Outcome == admin.ConfigRejected || result.Outcome == admin.ConfigFailed {
		line = line.With("code", result.Outcome)
	}
	line.Info("configuration: change", "version", result.Version)
}

// reject reports that a configuration is not valid. The configuration in force stays as it is.
func (r *Reloads) reject(v admin.ConfigVersion, err error) admin.ConfigResult {
	r.cfg.Logger.Error("configuration: the change is rejected, and the old one stays in force",
		"who", v.Who, "source", v.Source, "problems", err)
	s := *r.state.Load()
	s.lastError = oneLine(err)
	result := admin.ConfigResult{Outcome: admin.ConfigRejected, Version: s.version}
	var problems config.Problems
	if !errors.As(err, &problems) {
		problems = config.Problems{{Message: err.Error()}}
	}
	result.Rejected = problemsOf(problems)
	r.end(s, result.Outcome)
	return result
}

func oneLine(err error) string { return strings.ReplaceAll(err.Error(), "\n", "; ") }

// readHistory reads the versions of the configuration, the newest first. A history that can't be
// read is kept beside the new one. Should that fail, the new one can't be written either.
func readHistory(file string, logger *slog.Logger) (history []admin.ConfigVersion) {
	err := sealed.Read(file, &history)
	if err == nil || errors.Is(err, fs.ErrNotExist) {
		return history
	}
	logger.Error("the configuration's history can't be read; it begins anew, and the file is kept",
		"file", file+".damaged", "err", errors.Join(err, os.Rename(file, file+".damaged")))
	return nil
}

func (r *Reloads) Config() admin.RunningConfig {
	s := r.state.Load()
	runs := r.inForce(s.runs)
	return admin.RunningConfig{Version: s.version, LoadedAt: s.at.UTC(), File: r.cfg.Files.Path,
		Drift: r.drift(), LastError: s.lastError, Values: runs.Tree(), YAML: runs.Text()}
}

const recentVersions = 10

func (r *Reloads) Status() admin.ConfigStatus {
	now := r.state.Load()
	s := admin.ConfigStatus{Version: now.version, LoadedAt: now.at, Drift: r.drift(),
		LastError: now.lastError}
	for _, v := range now.history[:min(len(now.history), recentVersions)] {
		c := admin.ConfigChange{Version: v.Version, At: v.At, Who: v.Who, Source: v.Source,
			Outcome: v.Outcome}
		for _, change := range v.Changed {
			c.Changed = append(c.Changed, change.Key)
		}
		s.History = append(s.History, c)
	}
	return s
}

func (r *Reloads) ReloadConfig(ctx context.Context, who string) (admin.ConfigResult, error) {
	return r.Reload(ctx, SourceAdmin, who)
}

func (r *Reloads) ConfigHistory(context.Context) ([]admin.ConfigVersion, error) {
	s := r.state.Load()
	list := slices.Clone(s.history)
	for i := range list {
		list[i].Running = list[i].Version == s.version
		list[i].YAML, list[i].Files = "", nil
	}
	return list, nil
}

func (r *Reloads) version(number uint64) (admin.ConfigVersion, error) {
	for _, v := range r.state.Load().history {
		if v.Version == number {
			return v, nil
		}
	}
	const detail = "there is no such version; `forebay config history` lists them"
	return admin.ConfigVersion{}, problem.New(problem.NotFound, detail)
}

func (r *Reloads) DiffConfig(_ context.Context, from, to uint64) (admin.ConfigDiff, error) {
	var parsed [2]config.Config
	for i, number := range [...]uint64{from, to} {
		v, err := r.version(number)
		if err != nil {
			return admin.ConfigDiff{}, err
		}
		if parsed[i], err = r.parse(v.YAML); err != nil {
			const detail = "version %d was written by another version of forebay, " +
				"and this one cannot read it"
			return admin.ConfigDiff{}, problem.New(problem.Invalid, fmt.Sprintf(detail, number))
		}
	}
	return admin.ConfigDiff{From: from, To: to, Changed: config.Diff(parsed[0], parsed[1])}, nil
}

// parse reads a version to compare it with others. Its text has no secrets, such as
// database.url. So all versions get the secrets of the start, and do not differ in them.
func (r *Reloads) parse(text string) (config.Config, error) {
	c, _, err := config.Parse(text, "history", r.cfg.Start)
	return c, err
}

// sinceLast returns the keys that this start has changed, compared with the last version that was
// in force.
func (r *Reloads) sinceLast(s *state) []admin.ConfigKey {
	last := lastApplied(s.history)
	if last.Version == 0 {
		return nil
	}
	before, err := r.parse(last.YAML)
	now, err2 := r.parse(s.runs.Text())
	if err != nil || err2 != nil {
		return nil // the last version was written by a forebay that had other keys
	}
	return config.Diff(before, now)
}

// lastApplied returns the newest version that was in force, or one with the number 0.
func lastApplied(history []admin.ConfigVersion) admin.ConfigVersion {
	for _, v := range history {
		if v.Outcome == admin.ConfigApplied {
			return v
		}
	}
	return admin.ConfigVersion{}
}
