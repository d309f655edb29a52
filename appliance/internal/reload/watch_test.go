package reload

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"forebay/appliance/config"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/sink/anomaly"
	"forebay/sink/anomaly/anomalytest"
	"forebay/wal/disk"
)

// emptyCluster is a Cluster that has no settings.
type emptyCluster struct{ Cluster }

func (emptyCluster) Settings() (s raftstate.Settings, ready bool) { return s, false }

func (emptyCluster) PreviewPlans(s raftstate.Settings) (map[string]account.Plan, map[string]string) {
	return s.RateLimiting.Plans, nil
}

// watchedFile is a configuration file together with the Reloader that loads it. Each file has its
// own directory.
type watchedFile struct {
	dir, path      string
	reloader       *Reloader
	anomalyWatcher *anomalytest.LogWatcher
	logOutput      *bytes.Buffer       // safe to read after Run has returned
	eventRelay     *fileEventForwarder // nil unless created by createAndWatchConfigFile
}

func batchSizeYAML(n int) string { return fmt.Sprintf("buffer: {batch_size: %d}\n", n) }

// createAndWatchConfigFile creates a configuration file and runs a Reloader that watches the file
// until the test ends. It must be called inside sim.Run.
func createAndWatchConfigFile(t *testing.T, prepare func(dir string)) *watchedFile {
	t.Helper()
	w := newWatchedFile(t, prepare)
	w.eventRelay = startWithFileEventForwarder(t, w.reloader)
	return w
}

// startReloader runs r.Run in the background until the test ends.
func startReloader(t *testing.T, r *Reloader) {
	var running sync.WaitGroup
	running.Go(func() { _ = r.Run(t.Context()) })
	t.Cleanup(running.Wait)
}

// eventTimeout limits the wait for an fsnotify event, on the real clock. It only guards against a
// hang.
const eventTimeout = 5 * time.Minute

// fileEventForwarder passes real fsnotify events to a Reloader that runs on virtual time. A
// goroutine that waits for inotify would stop the virtual clock, so the real watcher lives outside
// the simulation.
type fileEventForwarder struct {
	mu           sync.Mutex // guards the fields below
	watchedPaths []string   // the paths that Run last asked to watch
	fakeWatcher  *watcher   // the fake watcher that Run waits on
}

// startWithFileEventForwarder runs r.Run until the test ends. The returned forwarder passes file
// system events to r.
func startWithFileEventForwarder(t *testing.T, r *Reloader) *fileEventForwarder {
	e := &fileEventForwarder{}
	r.newWatcher = func(paths []string) *watcher {
		e.mu.Lock()
		defer e.mu.Unlock()
		e.watchedPaths, e.fakeWatcher = paths, &watcher{eventSignal: make(chan struct{}, 1)}
		return e.fakeWatcher
	}
	startReloader(t, r)
	return e
}

// changeFilesAndWait makes a change to the files and waits until Run has reloaded them. It calls
// the change function while Run is idle, waits for the real fsnotify event, and passes that event
// to Run. The test fails if there is no event.
func (e *fileEventForwarder) changeFilesAndWait(t *testing.T, change func()) {
	t.Helper()
	time.Sleep(4 * debounceDelay)
	synctest.Wait()
	e.mu.Lock()
	watchedPaths, fakeWatcher := e.watchedPaths, e.fakeWatcher
	e.mu.Unlock()
	var fileWatcher *watcher
	sim.RunOnRealTime(t, func() { fileWatcher = newWatcher(watchedPaths) })
	defer sim.RunOnRealTime(t, fileWatcher.close)
	change()
	sim.RunOnRealTime(t, func() {
		if !fileWatcher.waitForEvent(context.Background(), eventTimeout) {
			t.Fatalf("the change produced no event: %v", fileWatcher.err)
		}
	})
	fakeWatcher.eventSignal <- struct{}{}
	time.Sleep(debounceDelay)
	synctest.Wait()
}

func (w *watchedFile) checkBatchSize(t *testing.T, want int) {
	t.Helper()
	if got := w.reloader.RunningConfig().Buffer.BatchSize; got != want {
		t.Fatalf("batch_size is %d, want %d", got, want)
	}
}

// missedEventCount returns how many changes were found by polling instead of through an event.
func (w *watchedFile) missedEventCount() int {
	return len(w.anomalyWatcher.Anomalies(anomaly.MissedConfigChangeCheck))
}

func newWatchedFile(t *testing.T, prepare func(dir string)) *watchedFile {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "srv", "etc")
	mustSucceed(t, os.MkdirAll(dir, 0o700))
	w := &watchedFile{dir: dir, path: filepath.Join(dir, "forebay.yaml"), logOutput: new(bytes.Buffer)}
	w.anomalyWatcher = anomalytest.NewLogWatcher(t)
	if prepare != nil {
		prepare(dir)
	} else {
		writeFile(t, w.path, batchSizeYAML(1))
	}
	files := config.Files{Path: w.path}
	startupConfig, _, err := files.Load()
	mustSucceed(t, err)
	w.reloader = Open(Config{Files: files, StartupConfig: startupConfig,
		HistoryFile: filepath.Join(t.TempDir(), "history"), Cluster: emptyCluster{},
		CheckCanStart: func(config.Config, config.ValueSources) error { return nil },
		Logger:        slog.New(slog.NewTextHandler(io.MultiWriter(w.logOutput, w.anomalyWatcher), nil)),
		Registerer:    prometheus.NewRegistry()})
	return w
}

func TestIdleProvidersAddNoCostToPollingFiles(t *testing.T) {
	countAllocations := func(providerCount int) float64 {
		text := "providers:\n"
		for i := range providerCount {
			text += fmt.Sprintf("  p%d: {channel: email, host: a.test, from: a@a.test}\n", i)
		}
		w := newWatchedFile(t, func(dir string) {
			writeFile(t, filepath.Join(dir, "forebay.yaml"), text)
		})
		return testing.AllocsPerRun(100, func() { w.reloader.statFiles() })
	}
	if one, many := countAllocations(1), countAllocations(100); many >= 2*one {
		t.Errorf("got %v allocations with 100 providers, and %v with one", many, one)
	}
}

func mustSucceed(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// fileChangeMethods lists the ways in which people and programs change configuration files.
var fileChangeMethods = map[string]func(t *testing.T, dir, content string){
	"in place": func(t *testing.T, dir, content string) { writeFile(t, filepath.Join(dir, "forebay.yaml"), content) },
	"renamed and rewritten, as vim does": func(t *testing.T, dir, content string) {
		path := filepath.Join(dir, "forebay.yaml")
		mustSucceed(t, os.Rename(path, path+"~"))
		writeFile(t, path, content)
		mustSucceed(t, os.Remove(path+"~"))
	},
	"moved into place": func(t *testing.T, dir, content string) {
		writeFile(t, filepath.Join(dir, ".new"), content)
		mustSucceed(t, os.Rename(filepath.Join(dir, ".new"), filepath.Join(dir, "forebay.yaml")))
	},
	"directory replaced": func(t *testing.T, dir, content string) {
		replacementDir := dir + ".new"
		mustSucceed(t, os.Mkdir(replacementDir, 0o700))
		writeFile(t, filepath.Join(replacementDir, "forebay.yaml"), content)
		mustSucceed(t, os.Rename(dir, dir+".old"))
		mustSucceed(t, os.Rename(replacementDir, dir))
		mustSucceed(t, os.RemoveAll(dir+".old"))
	},
	"parent directory replaced, old one kept": func(t *testing.T, dir, content string) {
		parentDir := filepath.Dir(dir)
		replacementDir, err := os.MkdirTemp(filepath.Dir(parentDir), "other")
		mustSucceed(t, err)
		mustSucceed(t, os.Mkdir(filepath.Join(replacementDir, "etc"), 0o700))
		writeFile(t, filepath.Join(replacementDir, "etc", "forebay.yaml"), content)
		mustSucceed(t, os.Rename(parentDir, replacementDir+".old"))
		mustSucceed(t, os.Rename(replacementDir, parentDir))
	},
	"a drop-in in a new directory": func(t *testing.T, dir, content string) {
		mustSucceed(t, os.MkdirAll(filepath.Join(dir, "conf.d"), 0o700))
		writeFile(t, filepath.Join(dir, "conf.d", "10.yaml"), content)
	},
	"an overlay": func(t *testing.T, dir, content string) {
		writeFile(t, filepath.Join(dir, "forebay.production.yaml"), content)
	},
	"through a hard link, like a bind mount": func(t *testing.T, dir, content string) {
		outsidePath := filepath.Join(dir, "..", "mounted")
		if _, err := os.Stat(outsidePath); err != nil {
			mustSucceed(t, os.Link(filepath.Join(dir, "forebay.yaml"), outsidePath))
		}
		writeFile(t, outsidePath, content)
	},
	"directory symlink swapped, as Kubernetes does": func(t *testing.T, dir, content string) {
		path, data := filepath.Join(dir, "forebay.yaml"), filepath.Join(dir, "..data")
		version, err := os.MkdirTemp(dir, "..v")
		mustSucceed(t, err)
		writeFile(t, filepath.Join(version, "forebay.yaml"), content)
		oldTarget, _ := os.Readlink(data) // Ignore the error, because the symlink does not exist yet on the first call.
		mustSucceed(t, os.Symlink(filepath.Base(version), data+"_tmp"))
		mustSucceed(t, os.Rename(data+"_tmp", data))
		if oldTarget != "" {
			mustSucceed(t, os.RemoveAll(filepath.Join(dir, oldTarget)))
			return
		}
		mustSucceed(t, os.Remove(path))
		mustSucceed(t, os.Symlink("..data/forebay.yaml", path))
	},
	"intermediate symlink swapped, old file kept": func(t *testing.T, dir, content string) {
		path, current := filepath.Join(dir, "forebay.yaml"), filepath.Join(dir, "..", "current")
		releaseDir, err := os.MkdirTemp(filepath.Dir(current), "release")
		mustSucceed(t, err)
		writeFile(t, filepath.Join(releaseDir, "forebay.yaml"), content)
		mustSucceed(t, os.Symlink(filepath.Base(releaseDir), current+".new"))
		mustSucceed(t, os.Rename(current+".new", current))
		if _, err := os.Readlink(path); err != nil {
			mustSucceed(t, os.Remove(path))
			mustSucceed(t, os.Symlink("../current/forebay.yaml", path))
		}
	},
}

// TestWatchAppliesEveryKindOfChange changes the configuration file with each of the
// fileChangeMethods, several times in a row. The Reloader must apply every change.
func TestWatchAppliesEveryKindOfChange(t *testing.T) {
	t.Parallel()
	for name, change := range fileChangeMethods {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				w := createAndWatchConfigFile(t, nil)
				for n := range 3 {
					w.eventRelay.changeFilesAndWait(t, func() { change(t, w.dir, batchSizeYAML(10+n)) })
					w.checkBatchSize(t, 10+n)
				}
			})
		})
	}
}

// TestEveryFileChangeProducesWatcherEvent checks that each way of changing a file produces an
// fsnotify event. It uses the watcher directly, on the real clock, so polling cannot hide a missing
// event.
func TestEveryFileChangeProducesWatcherEvent(t *testing.T) {
	t.Parallel()
	for name, change := range fileChangeMethods {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newWatchedFile(t, nil)
			for n := range 3 {
				watcher := newWatcher(append(w.reloader.inputPaths(), w.reloader.cfg.Files.DropInDir()))
				change(t, w.dir, batchSizeYAML(10+n))
				notified := watcher.waitForEvent(t.Context(), eventTimeout)
				watcher.close()
				if !notified {
					t.Fatalf("change %d produced no event: %v", n, watcher.err)
				}
			}
		})
	}
}

// TestPollingDetectsChangeWithoutEvent simulates a file system that sends no change notifications,
// such as NFS. A configuration change must still be applied, and the missing notification must be
// reported as an anomaly.
func TestPollingDetectsChangeWithoutEvent(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWatchedFile(t, nil)
		w.anomalyWatcher.AllowAnomalies(anomaly.MissedConfigChangeCheck)
		w.reloader.newWatcher = func([]string) *watcher { return &watcher{} }
		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() { _ = w.reloader.Run(ctx) })
		time.Sleep(time.Minute) // let a minute pass without changing the file
		if missedEvents := w.missedEventCount(); missedEvents != 0 {
			t.Errorf("got %v missed events before any change, want 0", missedEvents)
		}
		writeFile(t, w.path, batchSizeYAML(2))
		time.Sleep(filePollInterval + 3*debounceDelay)
		if got := w.reloader.RunningConfig().Buffer.BatchSize; got != 2 {
			t.Errorf("got batch_size %d, want 2: the file was not polled", got)
		}
		cancel()
		running.Wait()
		if missedEvents := w.missedEventCount(); missedEvents != 1 ||
			!strings.Contains(w.logOutput.String(), "files=["+w.path+"]") {
			t.Errorf("got %v missed events, want 1 and the file's name in the log output:\n%s",
				missedEvents, w.logOutput)
		}
	})
}

// TestNewlyReferencedFileIsWatched checks that a file in another directory is watched as soon as
// the configuration refers to it.
func TestNewlyReferencedFileIsWatched(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w, secretPath := createAndWatchConfigFile(t, nil), filepath.Join(t.TempDir(), "token")
		for n, text := range []string{"first", "second"} {
			w.eventRelay.changeFilesAndWait(t, func() {
				writeFile(t, secretPath, text)
				if n == 0 {
					writeFile(t, w.path, fmt.Sprintf("http: {admin_token_file: %q}\n", secretPath))
				}
			})
			if got := w.reloader.RunningConfig().HTTP.AdminToken.Reveal(); got != text {
				t.Fatalf("the token is %q, want %q", got, text)
			}
		}
	})
}

// TestConfigRollbackSurvivesLaterEditOfAnotherSetting checks that a later edit of another key,
// picked up by the watcher, does not undo a rollback.
func TestConfigRollbackSurvivesLaterEditOfAnotherSetting(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := createAndWatchConfigFile(t, nil)
		w.eventRelay.changeFilesAndWait(t, func() { writeFile(t, w.path, batchSizeYAML(2)) })
		w.checkBatchSize(t, 2)
		if r, err := w.reloader.rollBack("me", 1); err != nil || r.Outcome != OutcomeApplied {
			t.Fatalf("roll back: %+v, %v", r, err)
		}
		text, err := os.ReadFile(w.path)
		mustSucceed(t, err)
		w.eventRelay.changeFilesAndWait(t, func() { writeFile(t, w.path, string(text)+"log: {level: warn}\n") })
		if got := w.reloader.RunningConfig().Log.Level; got != "warn" {
			t.Errorf("log.level is %q, want warn", got)
		}
		if got := w.reloader.RunningConfig().Buffer.BatchSize; got != 1 {
			t.Errorf("batch_size is %d: the rollback was undone by a change of another key", got)
		}
	})
}

// TestEmptyConfigFileIsAppliedOnlyByExplicitReload checks that the watcher ignores an empty
// configuration file. A file can be empty for a moment while it is being rewritten, and applying it
// then would reset every key to its default. Only an explicit reload applies an empty file.
func TestEmptyConfigFileIsAppliedOnlyByExplicitReload(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := createAndWatchConfigFile(t, nil)
		writeFile(t, w.path, "")
		if _, err := w.reloader.Reload(t.Context(), SourceFileChange, "me"); err != nil ||
			w.reloader.RunningConfig().Buffer.BatchSize != 1 {
			t.Errorf("the empty file was applied, or Reload failed: %v", err)
		}
		if r, err := w.reloader.Reload(t.Context(), SourceAdmin, "me"); err != nil || r.Outcome != OutcomeApplied {
			t.Errorf("explicit reload: got %+v, %v, want the change applied", r, err)
		}
	})
}

// TestExistingEmptyDropInDoesNotBlockReload checks that a drop-in that was already empty at startup
// does not prevent other changes from being applied.
func TestExistingEmptyDropInDoesNotBlockReload(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := createAndWatchConfigFile(t, func(dir string) {
			writeFile(t, filepath.Join(dir, "forebay.yaml"), batchSizeYAML(1))
			mustSucceed(t, os.Mkdir(filepath.Join(dir, "conf.d"), 0o700))
			writeFile(t, filepath.Join(dir, "conf.d", "99-local.yaml"), "")
		})
		w.eventRelay.changeFilesAndWait(t, func() { writeFile(t, w.path, batchSizeYAML(2)) })
		w.checkBatchSize(t, 2)
		writeFile(t, w.path, "") // simulates a rewrite in progress: the file is briefly empty
		if _, err := w.reloader.Reload(t.Context(), SourceFileChange, "me"); err != nil ||
			w.reloader.RunningConfig().Buffer.BatchSize != 2 {
			t.Errorf("the empty file was applied, or Reload failed: %v", err)
		}
	})
}

// writeFile writes a file and sets its modification time from the test's virtual clock. The kernel
// uses the real clock, and could give the same timestamp to two writes that are seconds apart in
// virtual time.
func writeFile(t *testing.T, path, content string) {
	t.Helper()
	mustSucceed(t, os.WriteFile(path, []byte(content), 0o600))
	mustSucceed(t, os.Chtimes(path, time.Time{}, time.Now()))
}

// TestConfigHistorySurvivesRestart checks that the newest configuration versions survive a restart,
// that version numbering continues where it left off, and that a corrupt history file does not
// prevent startup.
func TestConfigHistorySurvivesRestart(t *testing.T) {
	file := filepath.Join(t.TempDir(), "history")
	openAndListHistory := func(size int) []Version {
		t.Helper()
		startupConfig, _, err := config.Files{Path: ""}.LoadWithoutSecrets()
		mustSucceed(t, err)
		startupConfig.Buffer.BatchSize = size
		r := Open(Config{
			StartupConfig: startupConfig, HistoryFile: file, Cluster: emptyCluster{},
			Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry(),
		})
		versions := r.listHistory()
		return versions
	}
	// Write most versions directly to the history file. Only the last ten are created with
	// openAndListHistory, which is slow because each call rewrites the whole file.
	var earlierVersions []Version
	for n := maxHistoryVersions - 5; n > 0; n-- {
		earlierVersions = append(earlierVersions, Version{Version: uint64(n), Outcome: OutcomeApplied})
	}
	mustSucceed(t, disk.WriteChecksummedJSON(file, earlierVersions))
	for n := maxHistoryVersions - 5; n < maxHistoryVersions+5; n++ {
		openAndListHistory(n + 1)
	}
	// The loop's last call to openAndListHistory used the same buffer.batch_size as this call. The
	// configuration is therefore unchanged, and this call must not create a new version.
	versions := openAndListHistory(maxHistoryVersions + 5)
	newestVersion := versions[0]
	if len(versions) != maxHistoryVersions || newestVersion.Version != maxHistoryVersions+5 ||
		!newestVersion.IsInEffect || len(newestVersion.Changes) != 1 ||
		newestVersion.Changes[0].Key != "buffer.batch_size" {
		t.Errorf("got %d versions, the newest being %+v", len(versions), newestVersion)
	}
	content, err := os.ReadFile(file)
	mustSucceed(t, err)
	content[len(content)/2] ^= 1
	writeFile(t, file, string(content))
	if versions := openAndListHistory(1); len(versions) != 1 {
		t.Errorf("got %d versions after corrupting the file, want 1", len(versions))
	}
	if _, err := os.Stat(file + ".corrupt"); err != nil {
		t.Error(err)
	}
}

func TestNewYMLFileIsNamedInTheLog(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := newWatchedFile(t, nil)
		t.Cleanup(func() { // after Run has returned
			if n := strings.Count(w.logOutput.String(), "20-batch.yml is ignored"); n != 1 {
				t.Errorf("got %d warnings, want 1: %s", n, w.logOutput)
			}
		})
		dropIns := filepath.Join(w.dir, "conf.d")
		mustSucceed(t, os.Mkdir(dropIns, 0o700))

		startWithFileEventForwarder(t, w.reloader).changeFilesAndWait(t, func() {
			writeFile(t, filepath.Join(dropIns, "20-batch.yml"), batchSizeYAML(2))
		})
		w.checkBatchSize(t, 1)
	})
}
