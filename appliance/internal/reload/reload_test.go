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

// fixedRateWindowCluster is a Cluster whose rate limit window is always one hour, whatever this
// node's configuration files say.
type fixedRateWindowCluster struct {
	emptyCluster
	fileConfig config.Config
}

func (w fixedRateWindowCluster) Settings() (s raftstate.Settings, ready bool) {
	s = w.fileConfig.ClusterSettings()
	s.RateLimiting.Window = account.Duration(time.Hour)
	return s, true
}

func (w fixedRateWindowCluster) AllPlans() map[string]account.Plan {
	return w.fileConfig.RateLimiting.Plans
}

func (fixedRateWindowCluster) SettingsChangedBy() string { return "somebody on node 2" }

// TestSettingChangedOnAnotherNodeIsAppliedWithoutReload checks that this node's components receive
// a cluster-wide setting that was changed on another node.
func TestSettingChangedOnAnotherNodeIsAppliedWithoutReload(t *testing.T) {
	files := config.Files{Path: filepath.Join(t.TempDir(), "forebay.yaml")}
	writeFile(t, files.Path, batchSizeYAML(1))
	startupConfig, _, err := files.Load()
	mustSucceed(t, err)
	startupConfig.Cluster.ListenAddress = "127.0.0.1:7070"
	cluster, appliedTimeout := &fixedRateWindowCluster{fileConfig: startupConfig}, time.Duration(0)
	r := Open(Config{Files: files, StartupConfig: startupConfig, HistoryFile: filepath.Join(t.TempDir(), "history"),
		Cluster: cluster,
		Steps: []ApplyStep{
			{Apply: func(c config.Config) error { appliedTimeout = c.Delivery.AttemptTimeout; return nil }},
		},
		Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry()})
	cluster.fileConfig.CircuitBreaker.Timeout = 7 * time.Second
	r.SyncClusterSettings()
	if appliedTimeout != 7*time.Second {
		t.Errorf("got circuit_breaker.timeout %v, want the cluster's value of 7s", appliedTimeout)
	}
}

// TestSyncClusterSettingsWaitsForSlowReload checks that SyncClusterSettings waits for a reload that
// is in progress. The wait must not stop synctest's virtual clock.
func TestSyncClusterSettingsWaitsForSlowReload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWatchedFile(t, nil)
		w.reloader.cfg.Steps = []ApplyStep{{Apply: func(config.Config) error {
			time.Sleep(settingsProposalTimeout)
			return nil
		}}}
		start := time.Now()
		go func() { _, _ = w.reloader.Reload(t.Context(), SourceAdmin, "anna") }()
		synctest.Wait()
		w.reloader.SyncClusterSettings()
		if waited := time.Since(start); waited != settingsProposalTimeout {
			t.Errorf("SyncClusterSettings returned after %v, want %v", waited, settingsProposalTimeout)
		}
	})
}

// TestRollbackLeavesClusterSettingsUnchanged uses a node whose configuration files disagree with
// the cluster about some cluster-wide settings. Rolling back an unrelated key must not apply the
// files' values for those settings to the cluster.
func TestRollbackLeavesClusterSettingsUnchanged(t *testing.T) {
	files := config.Files{Path: filepath.Join(t.TempDir(), "forebay.yaml")}
	writeFile(t, files.Path, batchSizeYAML(1))
	startupConfig, _, err := files.Load()
	mustSucceed(t, err)
	startupConfig.Cluster.ListenAddress = "127.0.0.1:7070"
	historyFile := filepath.Join(t.TempDir(), "history")
	open := func() *Reloader {
		r := Open(Config{Files: files, StartupConfig: startupConfig, HistoryFile: historyFile,
			Cluster:       fixedRateWindowCluster{fileConfig: startupConfig},
			CheckCanStart: func(config.Config, config.ValueSources) error { return nil },
			Logger:        slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry()})
		return r
	}
	r := open()
	first := r.state.Load().version
	writeFile(t, files.Path, batchSizeYAML(2))
	_, err = r.Reload(t.Context(), SourceFileChange, "the watcher")
	mustSucceed(t, err)
	result, err := r.rollBack("somebody", first)
	mustSucceed(t, err)
	if len(result.AppliedChanges) != 1 || result.AppliedChanges[0].Key != "buffer.batch_size" ||
		result.Outcome != OutcomeApplied {
		t.Errorf("got %+v, want only buffer.batch_size applied", result)
	}
	// Simulate a restart with edited configuration files. A rollback must still leave the
	// cluster-wide settings unchanged.
	writeFile(t, files.Path, batchSizeYAML(3))
	startupConfig.Buffer.BatchSize = 3
	r = open()
	result, err = r.rollBack("somebody", first)
	mustSucceed(t, err)
	if len(result.AppliedChanges) != 1 || result.AppliedChanges[0].Key != "buffer.batch_size" {
		t.Errorf("after a restart: got %+v, want only buffer.batch_size applied", result)
	}
}

// TestEveryConfigChangeIsRecorded checks that the log output and the history record the time and
// actor of every change, including a change that failed.
func TestEveryConfigChangeIsRecorded(t *testing.T) {
	files := config.Files{Path: filepath.Join(t.TempDir(), "forebay.yaml")}
	writeFile(t, files.Path, batchSizeYAML(1))
	startupConfig, _, err := files.Load()
	mustSucceed(t, err)
	var log bytes.Buffer
	var stepErr error
	r := Open(Config{Files: files, StartupConfig: startupConfig, HistoryFile: filepath.Join(t.TempDir(), "history"),
		Cluster:       emptyCluster{},
		CheckCanStart: func(config.Config, config.ValueSources) error { return nil },
		Steps:         []ApplyStep{{Name: "a", Apply: func(config.Config) error { return stepErr }}},
		Logger:        slog.New(slog.NewTextHandler(&log, nil)), Registerer: prometheus.NewRegistry()})
	for i, want := range []string{OutcomeApplied, OutcomeFailed} {
		writeFile(t, files.Path, batchSizeYAML(i+2))
		startedAt := time.Now()
		_, err := r.Reload(t.Context(), SourceAdmin, "anna")
		mustSucceed(t, err)
		stepErr = errors.New("no")
		history := r.listHistory()
		if v := history[0]; v.Outcome != want || v.Actor != "anna" || v.CreatedAt.Before(startedAt) ||
			v.CreatedAt.After(time.Now()) {
			t.Errorf("%s: got history entry %+v", want, v)
		}
		line := fmt.Sprintf(`msg="configuration: %s" version=%d actor=anna source=admin at=%s`,
			want, i+2, history[0].CreatedAt.Format("2006-01-02T15:04:05"))
		if !strings.Contains(log.String(), line) {
			t.Errorf("log output does not contain %s:\n%s", line, log.String())
		}
	}
}

// TestRollbackRestoresAllFiles checks that a rollback restores every file exactly, so that the next
// start reads the same configuration.
func TestRollbackRestoresAllFiles(t *testing.T) {
	const mainYAML, dropInYAML = "# a comment\nbuffer: {batch_size: 1}\n", "log: {level: warn}\n"
	w := newWatchedFile(t, func(dir string) {
		mustSucceed(t, os.Mkdir(filepath.Join(dir, "conf.d"), 0o700))
		writeFile(t, filepath.Join(dir, "forebay.yaml"), mainYAML)
		writeFile(t, filepath.Join(dir, "conf.d", "10.yaml"), dropInYAML)
	})
	initialStatus := w.reloader.detailedStatus()
	mustSucceed(t, os.Chmod(w.path, 0o640))
	mustSucceed(t, os.Remove(filepath.Join(w.dir, "conf.d", "10.yaml")))
	writeFile(t, filepath.Join(w.dir, "conf.d", "20.yaml"), batchSizeYAML(2))
	writeFile(t, filepath.Join(w.dir, "forebay.production.yaml"), batchSizeYAML(3))
	_, err := w.reloader.Reload(t.Context(), SourceAdmin, "anna")
	mustSucceed(t, err)
	// Make the main configuration file invalid, so that the rollback has to restore that file too.
	mustSucceed(t, os.WriteFile(w.path, []byte("buffer: {"), 0o600))

	result, err := w.reloader.rollBack("ben", initialStatus.Version)
	mustSucceed(t, err)
	if result.Outcome != OutcomeApplied || result.Detail != "" ||
		w.reloader.detailedStatus().YAML != initialStatus.YAML {
		t.Errorf("got %+v", result)
	}
	_, sources, err := config.Files{Path: w.path}.LoadWithoutSecrets()
	mustSucceed(t, err)
	if !maps.Equal(sources.Contents, map[string]string{"forebay.yaml": mainYAML, "conf.d/10.yaml": dropInYAML}) {
		t.Errorf("the next start would read %q", sources.Contents)
	}
	for _, name := range []string{"forebay.yaml", "conf.d/10.yaml"} {
		if info, err := os.Stat(filepath.Join(w.dir, name)); err != nil || info.Mode() != 0o640 {
			t.Errorf("%s did not keep its mode: %v, %v", name, info, err)
		}
	}
	if text, err := os.ReadFile(filepath.Join(w.dir, "conf.d", "20.yaml.removed")); string(text) != batchSizeYAML(2) {
		t.Errorf("the drop-in that the rollback removed was not kept: %v", err)
	}
	history := w.reloader.listHistory()
	if history[0].Files != nil {
		t.Error("the history exposes file contents, which may contain secrets")
	}
}

// TestOnlyConfigurationFilesAreWritten checks that WriteEdits rejects any path that is not a
// configuration file. A rollback may run as root, and takes its paths from the history file, which
// the service user controls. Without the check, the service user could make root write to arbitrary
// paths.
func TestOnlyConfigurationFilesAreWritten(t *testing.T) {
	dir, text := t.TempDir(), "x"
	for _, name := range []string{
		"../forebay.yaml", "conf.d/../../a.yaml", dir + "/a.yaml", "credentials/token", "a.yaml",
	} {
		files := config.Files{Path: filepath.Join(dir, "etc", "forebay.yaml")}
		files.Edits = config.FileEdits{"forebay.yaml": &text, name: &text}
		if err := files.WriteEdits(); err == nil {
			t.Errorf("%s was written", name)
		}
	}
	if entries, _ := os.ReadDir(dir); len(entries) > 0 {
		t.Errorf("rejected edits left files behind: %v", entries)
	}
}
