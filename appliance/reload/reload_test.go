package reload

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"forebay/appliance/config"
	"forebay/raftstate"
	"forebay/raftstate/account"
)

// withWindow is a group whose limits count over an hour, whatever this node's files say.
type withWindow struct {
	alone
	files config.Config
}

func (w withWindow) Settings() (s raftstate.Settings, ready bool) {
	s = w.files.ClusterSettings()
	s.RateLimiting.Window = account.Duration(time.Hour)
	return s, true
}

func (w withWindow) All() map[string]account.Plan { return w.files.RateLimiting.Plans }

func (withWindow) ChangedBy() string { return "somebody on node 2" }

// TestAnotherNodeChanges a setting of the whole cluster: the parts of this node get it, without a
// reload here.
func TestAnotherNodeChanges(t *testing.T) {
	files := config.Files{Path: filepath.Join(t.TempDir(), "forebay.yaml")}
	put(t, files.Path, batch(1))
	start, _, err := files.Load()
	do(t, err)
	start.Cluster.Listen = "127.0.0.1:7070"
	group, applied := &withWindow{files: start}, time.Duration(0)
	r := Open(Config{Files: files, StartupConfig: start, HistoryFile: filepath.Join(t.TempDir(), "history"), Cluster: group,
		Steps:  []Step{{Apply: func(c config.Config) error { applied = c.Delivery.AttemptTimeout; return nil }}},
		Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry()})
	group.files.CircuitBreaker.Timeout = 7 * time.Second
	r.SyncClusterSettings()
	if applied != 7*time.Second {
		t.Errorf("circuit_breaker.timeout is %v here, and 7s in the cluster", applied)
	}
}

// TestFollowWaitsForSlowReload checks that changes run one at a time, and that a waiting change
// does not stop the virtual clock.
func TestFollowWaitsForSlowReload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := openFile(t, nil)
		w.reloads.cfg.Steps = []Step{{Apply: func(config.Config) error {
			time.Sleep(proposalTimeout)
			return nil
		}}}
		start := time.Now()
		go func() { _, _ = w.reloads.Reload(t.Context(), SourceAdmin, "anna") }()
		synctest.Wait()
		w.reloads.SyncClusterSettings()
		if waited := time.Since(start); waited != proposalTimeout {
			t.Errorf("Follow returned after %v, want %v", waited, proposalTimeout)
		}
	})
}

// TestRollbackLeavesTheClusters: what this node's files say of the whole cluster, and never was in
// force, does not come in force when something else is rolled back.
func TestRollbackLeavesTheClusters(t *testing.T) {
	files := config.Files{Path: filepath.Join(t.TempDir(), "forebay.yaml")}
	put(t, files.Path, batch(1))
	start, _, err := files.Load()
	do(t, err)
	start.Cluster.Listen = "127.0.0.1:7070"
	history := filepath.Join(t.TempDir(), "history")
	open := func() *Reloader {
		r := Open(Config{Files: files, StartupConfig: start, HistoryFile: history, Cluster: withWindow{files: start},
			Check:  func(config.Config, config.Sources) error { return nil },
			Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry()})
		return r
	}
	r := open()
	first := r.state.Load().version
	put(t, files.Path, batch(2))
	_, err = r.Reload(t.Context(), SourceFile, "the watcher")
	do(t, err)
	result, err := r.rollBack("somebody", first)
	do(t, err)
	if len(result.Applied) != 1 || result.Applied[0].Key != "buffer.batch_size" || result.Outcome != OutcomeApplied {
		t.Errorf("%+v", result)
	}
	// Nor after a restart, which finds another value in the files than in the last version.
	put(t, files.Path, batch(3))
	start.Buffer.BatchSize = 3
	r = open()
	result, err = r.rollBack("somebody", first)
	do(t, err)
	if len(result.Applied) != 1 || result.Applied[0].Key != "buffer.batch_size" {
		t.Errorf("after a restart: %+v", result)
	}
}

// TestEveryChangeIsRecorded in the log and in the history: when, and who has made it, also if it
// came to nothing.
func TestEveryChangeIsRecorded(t *testing.T) {
	files := config.Files{Path: filepath.Join(t.TempDir(), "forebay.yaml")}
	put(t, files.Path, batch(1))
	start, _, err := files.Load()
	do(t, err)
	var log bytes.Buffer
	var fails error
	r := Open(Config{Files: files, StartupConfig: start, HistoryFile: filepath.Join(t.TempDir(), "history"), Cluster: alone{},
		Check:  func(config.Config, config.Sources) error { return nil },
		Steps:  []Step{{Name: "a", Apply: func(config.Config) error { return fails }}},
		Logger: slog.New(slog.NewTextHandler(&log, nil)), Registerer: prometheus.NewRegistry()})
	for i, want := range []string{OutcomeApplied, OutcomeFailed} {
		put(t, files.Path, batch(i+2))
		began := time.Now()
		_, err := r.Reload(t.Context(), SourceAdmin, "anna")
		do(t, err)
		fails = errors.New("no")
		history := r.listHistory()
		if v := history[0]; v.Outcome != want || v.Actor != "anna" || v.CreatedAt.Before(began) || v.CreatedAt.After(time.Now()) {
			t.Errorf("%s: the history has %+v", want, v)
		}
		line := fmt.Sprintf(`msg="configuration: %s" version=%d actor=anna source=admin at=%s`, want, i+2, history[0].CreatedAt.Format("2006-01-02T15:04:05"))
		if !strings.Contains(log.String(), line) {
			t.Errorf("no line of the log has %s:\n%s", line, log.String())
		}
	}
}

// TestRollbackPutsTheFilesBack, all of them and as they were, so that a start finds them.
func TestRollbackPutsTheFilesBack(t *testing.T) {
	const main, dropIn = "# a comment\nbuffer: {batch_size: 1}\n", "log: {level: warn}\n"
	w := openFile(t, func(dir string) {
		do(t, os.Mkdir(filepath.Join(dir, "conf.d"), 0o700))
		put(t, filepath.Join(dir, "forebay.yaml"), main)
		put(t, filepath.Join(dir, "conf.d", "10.yaml"), dropIn)
	})
	first := w.reloads.detailedStatus()
	do(t, os.Chmod(w.path, 0o640))
	do(t, os.Remove(filepath.Join(w.dir, "conf.d", "10.yaml")))
	put(t, filepath.Join(w.dir, "conf.d", "20.yaml"), batch(2))
	put(t, filepath.Join(w.dir, "forebay.production.yaml"), batch(3))
	_, err := w.reloads.Reload(t.Context(), SourceAdmin, "anna")
	do(t, err)
	do(t, os.WriteFile(w.path, []byte("buffer: {"), 0o600)) // and now it is broken, too

	result, err := w.reloads.rollBack("ben", first.Version)
	do(t, err)
	if result.Outcome != OutcomeApplied || result.Detail != "" || w.reloads.detailedStatus().YAML != first.YAML {
		t.Errorf("got %+v", result)
	}
	_, sources, err := config.Load(w.path, nil)
	do(t, err)
	if !maps.Equal(sources.Contents, map[string]string{"forebay.yaml": main, "conf.d/10.yaml": dropIn}) {
		t.Errorf("a start would read %q", sources.Contents)
	}
	for _, name := range []string{"forebay.yaml", "conf.d/10.yaml"} {
		if info, err := os.Stat(filepath.Join(w.dir, name)); err != nil || info.Mode() != 0o640 {
			t.Errorf("%s has lost its mode: %v, %v", name, info, err)
		}
	}
	if text, err := os.ReadFile(filepath.Join(w.dir, "conf.d", "20.yaml.removed")); string(text) != batch(2) {
		t.Errorf("the file that was added is lost: %v", err)
	}
	history := w.reloads.listHistory()
	if history[0].Files != nil {
		t.Error("the history shows the texts of files, which may contain secrets")
	}
}

// TestOnlyConfigurationFilesAreWritten: root must not write wherever the service tells it to.
func TestOnlyConfigurationFilesAreWritten(t *testing.T) {
	dir, text := t.TempDir(), "x"
	for _, name := range []string{"../forebay.yaml", "conf.d/../../a.yaml", dir + "/a.yaml", "credentials/token", "a.yaml"} {
		files := config.Files{Path: filepath.Join(dir, "etc", "forebay.yaml")}
		files.Edits = config.Edits{"forebay.yaml": &text, name: &text}
		if err := files.WriteEdits(); err == nil {
			t.Errorf("%s was written", name)
		}
	}
	if entries, _ := os.ReadDir(dir); len(entries) > 0 {
		t.Errorf("refused edits have left %v", entries)
	}
}
