// Package reload changes the configuration while the appliance runs.
//
// There are two configurations: the one in the files, and the one in force. They differ while keys
// wait for a restart, and after a rollback. This difference is called drift. For everything that
// belongs to the whole cluster, such as plans, the cluster's values are in force, whatever this
// node's files say. If another node changes these values, the history of this node gets a new
// version, too (see Follow). Once the API has set a plan, the files no longer count for that plan.
//
// fsnotify wakes the reload. A look at the files every few seconds is the net for file systems
// without events, and says so when it was needed (see Run).
//
// When a file changes, only the keys that have changed in it are applied. When an operator asks for
// a reload, all keys in the files are applied. A change is validated as a whole. Then the steps
// whose keys differ are applied in order. If a step fails, all steps are undone, so that there is
// always one consistent configuration in force.
package reload

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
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

// Config has what Open needs to make Reloads. All fields are required.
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
	// Taken is called with the configuration in force, after each reload and after each change by
	// another node.
	Taken func(config.Config)

	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Reloads changes the configuration. Its methods are safe for concurrent use.
type Reloads struct {
	cfg     Config
	cluster cluster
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
	refused string // why a start would refuse the configuration; empty if it would not
	missing string // what it lacks
}

type state struct {
	version     uint64
	at          time.Time
	runs, files config.Config
	lastError   string                // the error of the last change, if that failed
	missing     config.Problems       // why parts of the appliance are missing since the start
	history     []admin.ConfigVersion // the newest first
}

// Open reads the history. The configuration with which the appliance has started becomes a version,
// if it is new.
func Open(c Config) *Reloads {
	c.Files.Environment = c.Start.Environment
	history := readHistory(c.History, c.Logger)
	r := &Reloads{cfg: c, cluster: cluster{c.Group}, metrics: newMetrics(c.Registerer), watch: watch}
	r.net = safety.New(safety.Files, c.Logger, c.Registerer)
	// If the files have changed since the start has read them, Run applies them at its first look.
	r.seen = reading{Config: c.Start, missing: c.Missing.Error()}
	if c.Refused != nil {
		r.seen = reading{refused: c.Refused.Error()}
	}
	if _, sources, _ := c.Files.Load(); c.Refused == nil {
		r.empty = sources.Empty
	}
	s := state{at: time.Now(), runs: r.cluster.begin(c.Start), files: c.Start, history: history,
		missing: c.Missing}
	if c.Refused != nil {
		s.lastError = oneLine(c.Refused)
	}
	c.report()
	if len(history) > 0 && history[0].YAML == s.runs.Text() && history[0].Outcome == admin.ConfigApplied {
		s.version, s.at = history[0].Version, history[0].At
	} else {
		who := "uid=" + userName(strconv.Itoa(os.Getuid()))
		r.enact(&s, r.sinceLast(&s), admin.ConfigVersion{Who: who, Source: SourceStart})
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
	s.runs = r.cluster.inForce(before)
	if changed := keysOf(config.Diff(before, s.runs)); len(changed) > 0 {
		shared, _ := r.cluster.Settings()
		r.enact(&s, changed, admin.ConfigVersion{Who: shared.By, Source: SourceCluster})
		r.adopt(s)
		r.cfg.Taken(r.Current())
	}
}

// Reload reads the files again, and returns when their configuration is in force. The history gets
// source and who.
func (r *Reloads) Reload(_ context.Context, source, who string) (admin.ConfigResult, error) {
	if r.cfg.Files.Path == "" {
		return admin.ConfigResult{}, problem.New(problem.Invalid, "the appliance has no configuration file that it could reload")
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.state.Load()
	next, warnings, missing, err := r.load(r.cfg.Files, source)
	// If the files name another environment now, the next start will read that one's overlay.
	if err == nil && next.Environment != r.cfg.Files.Environment {
		anew := r.cfg.Files
		anew.Environment = ""
		_, warnings, missing, err = r.load(anew, source)
	}
	now := reading{Config: next, missing: missing.Error()}
	if err != nil {
		now = reading{refused: err.Error()}
	}
	// Another reload may have read the change already, or the files may say the same as before.
	if source == SourceFile && now.refused == r.seen.refused && now.missing == r.seen.missing &&
		len(config.Diff(now.Config, r.seen.Config)) == 0 {
		return admin.ConfigResult{Outcome: admin.ConfigUnchanged, Version: s.version}, nil
	}
	r.seen = now
	v := admin.ConfigVersion{Source: source, Who: who}
	if err != nil {
		return r.reject(v, err), nil
	}
	take := all
	if source == SourceFile {
		take = changedSince(s.files, next)
	}
	result := r.change(r.cluster.files(next), next, take, v)
	result.Warnings = warnings
	if result.Outcome != admin.ConfigFailed {
		r.found(missing)
	}
	r.cfg.Taken(r.cluster.inForce(r.Current()).Complete())
	return result, nil
}

// load returns the configuration in the files, warnings about likely mistakes, why parts are still
// missing, and why the configuration is refused.
func (r *Reloads) load(files config.Files, source string) (
	config.Config, []string, config.Problems, error) {
	c, sources, found := files.Load()
	missing, err := r.refuse(c, sources, found)
	for _, name := range sources.Empty {
		// A file that is rewritten in place is empty for a moment. An empty file would set every
		// key to its default.
		if err == nil && source == SourceFile && !slices.Contains(r.empty, name) {
			err = config.Problems{{Where: name, Message: "is empty, perhaps for a moment; if not, run `forebay config reload`"}}
		}
	}
	if err == nil {
		r.empty = sources.Empty
	}
	return c, config.Warnings(c, sources), missing, err
}

func (r *Reloads) RollbackConfig(_ context.Context, who string, version uint64) (admin.ConfigResult, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	old, err := r.version(version)
	if err != nil {
		return admin.ConfigResult{}, err
	}
	s := r.state.Load()
	next, sources, err := config.Parse(old.YAML, fmt.Sprintf("version %d", version), s.runs)
	if err == nil {
		_, err = r.refuse(next, sources, next.ReadSecrets(sources))
	}
	v := admin.ConfigVersion{Source: SourceRollback, Who: who, Of: version}
	if err != nil {
		return r.reject(v, err), nil
	}
	result := r.change(next, s.files, changedAfter(version, s.history), v)
	if result.Outcome == admin.ConfigApplied && len(r.drift()) > 0 {
		result.Detail = "the configuration file still has the other values: change it, too, before the next reload or start"
	}
	return result, nil
}

func all(string) bool { return true }

// changedSince selects the keys that differ between what the files said and what they say now.
func changedSince(before, now config.Config) (take func(key string) bool) {
	changes := config.Diff(before, now)
	return func(key string) bool {
		return slices.ContainsFunc(changes, func(c config.Change) bool { return within(c.Key, key) })
	}
}

// changedAfter selects the keys that have changed since a version, according to this node's
// history. This node must not take back other differences, such as those in the cluster's plans.
func changedAfter(version uint64, history []admin.ConfigVersion) (take func(key string) bool) {
	return func(key string) bool {
		return slices.ContainsFunc(history, func(v admin.ConfigVersion) bool {
			return v.Version > version && v.Outcome == admin.ConfigApplied &&
				slices.ContainsFunc(v.Changed, func(c admin.ConfigKey) bool { return within(c.Key, key) })
		})
	}
}

func within(key, section string) bool {
	return key == section || strings.HasPrefix(key, section+".")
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

// readHistory reads the versions of the configuration, the newest first. They contain no secrets,
// only the names of the files with the secrets. A history that can't be read is kept beside the new
// one. Should that fail, the new one can't be written either.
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
	runs := r.cluster.inForce(s.runs)
	return admin.RunningConfig{Version: s.version, LoadedAt: s.at.UTC(), File: r.cfg.Files.Path, Drift: r.drift(),
		LastError: s.lastError, Values: runs.Tree(), YAML: runs.Text()}
}

const recentVersions = 10

func (r *Reloads) Status(s *admin.Status) {
	now := r.state.Load()
	_, kept := r.cluster.keepPlans(r.cluster.files(now.files))
	s.Config = admin.ConfigStatus{Version: now.version, LoadedAt: now.at, Drift: r.drift(), Rejected: kept,
		LastError: now.lastError}
	for _, v := range now.history[:min(len(now.history), recentVersions)] {
		c := admin.ConfigChange{Version: v.Version, At: v.At, Who: v.Who, Source: v.Source, Outcome: v.Outcome}
		for _, change := range v.Changed {
			c.Changed = append(c.Changed, change.Key)
		}
		s.Config.History = append(s.Config.History, c)
	}
}

const planKeys = "rate_limiting.tiers."

// drift returns the keys for which the files have other values than those in force. A plan counts
// as one key.
func (r *Reloads) drift() []string {
	s, keys := r.state.Load(), []string{}
	for _, c := range config.Diff(r.cluster.inForce(s.runs), r.cluster.files(s.files)) {
		key := c.Key
		if plan, ok := strings.CutPrefix(key, planKeys); ok {
			plan, _, _ = strings.Cut(plan, ".")
			key = planKeys + plan
		}
		keys = append(keys, key)
	}
	return slices.Compact(keys)
}

func (r *Reloads) ReloadConfig(ctx context.Context, who string) (admin.ConfigResult, error) {
	return r.Reload(ctx, SourceAdmin, who)
}

func (r *Reloads) ConfigHistory(context.Context) ([]admin.ConfigVersion, error) {
	s := r.state.Load()
	list := slices.Clone(s.history)
	for i := range list {
		list[i].Running, list[i].YAML = list[i].Version == s.version, ""
	}
	return list, nil
}

func (r *Reloads) version(number uint64) (admin.ConfigVersion, error) {
	for _, v := range r.state.Load().history {
		if v.Version == number {
			return v, nil
		}
	}
	return admin.ConfigVersion{}, problem.New(problem.NotFound, "there is no such version; `forebay config history` lists them")
}

func (r *Reloads) DiffConfig(_ context.Context, from, to uint64) (admin.ConfigDiff, error) {
	var parsed [2]config.Config
	for i, number := range [...]uint64{from, to} {
		v, err := r.version(number)
		if err != nil {
			return admin.ConfigDiff{}, err
		}
		if parsed[i], err = r.parse(v.YAML); err != nil {
			const detail = "version %d was written by another version of forebay, and this one cannot read it"
			return admin.ConfigDiff{}, problem.New(problem.Invalid, fmt.Sprintf(detail, number))
		}
	}
	return admin.ConfigDiff{From: from, To: to, Changed: keysOf(config.Diff(parsed[0], parsed[1]))}, nil
}

// parse reads a version to compare it with others. The history has no secrets, such as
// database.url. So all versions get the secrets of the start, and do not differ in them.
func (r *Reloads) parse(text string) (config.Config, error) {
	c, _, err := config.Parse(text, "history", r.cfg.Start)
	return c, err
}

// sinceLast returns the keys that this start has changed, compared with the last version that was
// in force.
func (r *Reloads) sinceLast(s *state) []admin.ConfigKey {
	last := slices.IndexFunc(s.history, func(v admin.ConfigVersion) bool { return v.Outcome == admin.ConfigApplied })
	if last < 0 {
		return nil
	}
	before, err := r.parse(s.history[last].YAML)
	now, err2 := r.parse(s.runs.Text())
	if err != nil || err2 != nil {
		return nil // the last version was written by a forebay that had other keys
	}
	return keysOf(config.Diff(before, now))
}

func keysOf(changes []config.Change) []admin.ConfigKey {
	keys := make([]admin.ConfigKey, len(changes))
	for i, c := range changes {
		keys[i] = admin.ConfigKey{Key: c.Key, Old: c.Old, New: c.New}
	}
	return keys
}
