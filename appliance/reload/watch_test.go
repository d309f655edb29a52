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
	"forebay/appliance/testenv/sim"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/sink/anomaly"
	"forebay/sink/anomaly/anomalytest"
	"forebay/wal/disk"
)

// alone is a group that holds nothing.
type alone struct{ Cluster }

func (alone) Settings() (s raftstate.Settings, ready bool) { return s, false }

func (alone) Preview(s raftstate.Settings) (map[string]account.Plan, map[string]string) {
	return s.RateLimiting.Plans, nil
}

// watchedFile is a configuration file in a directory of its own, whose changes are taken up.
type watchedFile struct {
	dir, path string
	reloads   *Reloader
	nets      *anomalytest.Watcher
	logged    *bytes.Buffer // may be read when Run has ended
	events    *eventRelay   // set by watchFile
}

func batch(n int) string { return fmt.Sprintf("buffer: {batch_size: %d}\n", n) }

// watchFile has the changes taken up until the test ends. It must be called in a simulation.
func watchFile(t *testing.T, prepare func(dir string)) *watchedFile {
	t.Helper()
	w := openFile(t, prepare)
	w.events = runWithEvents(t, w.reloads)
	return w
}

// run calls r.Run until the test ends.
func run(t *testing.T, r *Reloader) {
	var running sync.WaitGroup
	running.Go(func() { _ = r.Run(t.Context()) })
	t.Cleanup(running.Wait)
}

// eventTimeout is real time, and only guards against a hang.
const eventTimeout = 5 * time.Minute

// eventRelay passes real fsnotify events to a Reloads that runs on virtual time. A goroutine that
// waits for inotify would stop the virtual clock, so the real watcher lives outside the simulation.
type eventRelay struct {
	mu      sync.Mutex // guards the fields below
	paths   []string   // what Run has asked to watch last
	virtual *watcher   // what Run waits on
}

// runWithEvents calls r.Run until the test ends.
func runWithEvents(t *testing.T, r *Reloader) *eventRelay {
	e := &eventRelay{}
	r.newWatcher = func(paths []string) *watcher {
		e.mu.Lock()
		defer e.mu.Unlock()
		e.paths, e.virtual = paths, &watcher{notify: make(chan struct{}, 1)}
		return e.virtual
	}
	run(t, r)
	return e
}

// apply waits until Run is idle, calls change, and relays the event that fsnotify must report for
// it. It returns debounceDelay later, when Run has read the files.
func (e *eventRelay) apply(t *testing.T, change func()) {
	t.Helper()
	time.Sleep(4 * debounceDelay)
	synctest.Wait()
	e.mu.Lock()
	paths, virtual := e.paths, e.virtual
	e.mu.Unlock()
	var inotify *watcher
	sim.RunOnRealTime(t, func() { inotify = newWatcher(paths) })
	defer sim.RunOnRealTime(t, inotify.close)
	change()
	sim.RunOnRealTime(t, func() {
		if !inotify.wait(context.Background(), eventTimeout) {
			t.Fatalf("the change had no event: %v", inotify.err)
		}
	})
	virtual.notify <- struct{}{}
	time.Sleep(debounceDelay)
	synctest.Wait()
}

func (w *watchedFile) checkBatch(t *testing.T, want int) {
	t.Helper()
	if got := w.reloads.Current().Buffer.BatchSize; got != want {
		t.Fatalf("batch_size is %d, want %d", got, want)
	}
}

// missed returns how many changes had no event.
func (w *watchedFile) missed() int { return len(w.nets.Anomalies(anomaly.CheckFiles)) }

func openFile(t *testing.T, prepare func(dir string)) *watchedFile {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "srv", "etc")
	do(t, os.MkdirAll(dir, 0o700))
	w := &watchedFile{dir: dir, path: filepath.Join(dir, "forebay.yaml"), logged: new(bytes.Buffer)}
	w.nets = anomalytest.Watch(t)
	if prepare != nil {
		prepare(dir)
	} else {
		put(t, w.path, batch(1))
	}
	files := config.Files{Path: w.path}
	start, _, err := files.Load()
	do(t, err)
	w.reloads = Open(Config{Files: files, StartupConfig: start, HistoryFile: filepath.Join(t.TempDir(), "history"), Cluster: alone{},
		Check:  func(config.Config, config.Sources) error { return nil },
		Logger: slog.New(slog.NewTextHandler(io.MultiWriter(w.logged, w.nets), nil)), Registerer: prometheus.NewRegistry()})
	return w
}

func do(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// changes are the ways in which people and programs change files.
var changes = map[string]func(t *testing.T, dir, content string){
	"in place": func(t *testing.T, dir, content string) { put(t, filepath.Join(dir, "forebay.yaml"), content) },
	"renamed over, as vim does": func(t *testing.T, dir, content string) {
		path := filepath.Join(dir, "forebay.yaml")
		do(t, os.Rename(path, path+"~"))
		put(t, path, content)
		do(t, os.Remove(path+"~"))
	},
	"moved into place": func(t *testing.T, dir, content string) {
		put(t, filepath.Join(dir, ".new"), content)
		do(t, os.Rename(filepath.Join(dir, ".new"), filepath.Join(dir, "forebay.yaml")))
	},
	"the directory replaced": func(t *testing.T, dir, content string) {
		other := dir + ".new"
		do(t, os.Mkdir(other, 0o700))
		put(t, filepath.Join(other, "forebay.yaml"), content)
		do(t, os.Rename(dir, dir+".old"))
		do(t, os.Rename(other, dir))
		do(t, os.RemoveAll(dir+".old"))
	},
	"a directory above replaced, and the old one kept": func(t *testing.T, dir, content string) {
		above := filepath.Dir(dir)
		other, err := os.MkdirTemp(filepath.Dir(above), "other")
		do(t, err)
		do(t, os.Mkdir(filepath.Join(other, "etc"), 0o700))
		put(t, filepath.Join(other, "etc", "forebay.yaml"), content)
		do(t, os.Rename(above, other+".old"))
		do(t, os.Rename(other, above))
	},
	"a drop-in in a new directory": func(t *testing.T, dir, content string) {
		do(t, os.MkdirAll(filepath.Join(dir, "conf.d"), 0o700))
		put(t, filepath.Join(dir, "conf.d", "10.yaml"), content)
	},
	"an overlay": func(t *testing.T, dir, content string) {
		put(t, filepath.Join(dir, "forebay.production.yaml"), content)
	},
	"by another name, as outside of a container": func(t *testing.T, dir, content string) {
		outside := filepath.Join(dir, "..", "mounted")
		if _, err := os.Stat(outside); err != nil {
			do(t, os.Link(filepath.Join(dir, "forebay.yaml"), outside))
		}
		put(t, outside, content)
	},
	"the link to its directory moved, as Kubernetes does": func(t *testing.T, dir, content string) {
		path, data := filepath.Join(dir, "forebay.yaml"), filepath.Join(dir, "..data")
		version, err := os.MkdirTemp(dir, "..v")
		do(t, err)
		put(t, filepath.Join(version, "forebay.yaml"), content)
		old, _ := os.Readlink(data) // the first time, there is none
		do(t, os.Symlink(filepath.Base(version), data+"_tmp"))
		do(t, os.Rename(data+"_tmp", data))
		if old != "" {
			do(t, os.RemoveAll(filepath.Join(dir, old)))
			return
		}
		do(t, os.Remove(path))
		do(t, os.Symlink("..data/forebay.yaml", path))
	},
	"a link on the way moved, and the old file kept": func(t *testing.T, dir, content string) {
		path, current := filepath.Join(dir, "forebay.yaml"), filepath.Join(dir, "..", "current")
		release, err := os.MkdirTemp(filepath.Dir(current), "release")
		do(t, err)
		put(t, filepath.Join(release, "forebay.yaml"), content)
		do(t, os.Symlink(filepath.Base(release), current+".new"))
		do(t, os.Rename(current+".new", current))
		if _, err := os.Readlink(path); err != nil {
			do(t, os.Remove(path))
			do(t, os.Symlink("../current/forebay.yaml", path))
		}
	},
}

// TestWatchNotices each way more than once.
func TestWatchNotices(t *testing.T) {
	t.Parallel()
	for name, change := range changes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				w := watchFile(t, nil)
				for n := range 3 {
					w.events.apply(t, func() { change(t, w.dir, batch(10+n)) })
					w.checkBatch(t, 10+n)
				}
			})
		})
	}
}

// TestEveryChangeHasAnEvent uses fsnotify directly, on real time. Only an event ends the wait.
func TestEveryChangeHasAnEvent(t *testing.T) {
	t.Parallel()
	for name, change := range changes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := openFile(t, nil)
			for n := range 3 {
				watcher := newWatcher(append(w.reloads.inputPaths(), w.reloads.cfg.Files.DropInDir()))
				change(t, w.dir, batch(10+n))
				notified := watcher.wait(t.Context(), eventTimeout)
				watcher.close()
				if !notified {
					t.Fatalf("change %d had no event: %v", n, watcher.err)
				}
			}
		})
	}
}

// TestLookNoticesWithoutEvents: without events, as on NFS, a change is noticed all the same, and
// the log and a metric say that it had none.
func TestLookNoticesWithoutEvents(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := openFile(t, nil)
		w.nets.Expect(anomaly.CheckFiles)
		w.reloads.newWatcher = func([]string) *watcher { return &watcher{} }
		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() { _ = w.reloads.Run(ctx) })
		time.Sleep(time.Minute) // nothing has changed
		if missed := w.missed(); missed != 0 {
			t.Errorf("%v changes had no event before there was any", missed)
		}
		put(t, w.path, batch(2))
		time.Sleep(pollInterval + 3*debounceDelay)
		if got := w.reloads.Current().Buffer.BatchSize; got != 2 {
			t.Errorf("batch_size is %d: nobody has looked at the file", got)
		}
		cancel()
		running.Wait()
		if missed := w.missed(); missed != 1 || !strings.Contains(w.logged.String(), "files=["+w.path+"]") {
			t.Errorf("%v changes had no event, want 1, and the file's name in the log:\n%s", missed, w.logged)
		}
	})
}

// TestWatchFollowsNewNames: the new configuration names a file elsewhere, which is watched at
// once.
func TestWatchFollowsNewNames(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w, secret := watchFile(t, nil), filepath.Join(t.TempDir(), "token")
		for n, text := range []string{"first", "second"} {
			w.events.apply(t, func() {
				put(t, secret, text)
				if n == 0 {
					put(t, w.path, fmt.Sprintf("http: {admin_token_file: %q}\n", secret))
				}
			})
			if got := w.reloads.Current().HTTP.AdminToken.Reveal(); got != text {
				t.Fatalf("the token is %q, want %q", got, text)
			}
		}
	})
}

// TestRollbackOutlivesAnotherChange of the file, which the watcher takes up.
func TestRollbackOutlivesAnotherChange(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := watchFile(t, nil)
		w.events.apply(t, func() { put(t, w.path, batch(2)) })
		w.checkBatch(t, 2)
		if r, err := w.reloads.rollBack("me", 1); err != nil || r.Outcome != OutcomeApplied {
			t.Fatalf("roll back: %+v, %v", r, err)
		}
		text, err := os.ReadFile(w.path)
		do(t, err)
		w.events.apply(t, func() { put(t, w.path, string(text)+"log: {level: warn}\n") })
		if got := w.reloads.Current().Log.Level; got != "warn" {
			t.Errorf("log.level is %q, want warn", got)
		}
		if got := w.reloads.Current().Buffer.BatchSize; got != 1 {
			t.Errorf("batch_size is %d: the rollback was undone by a change of another key", got)
		}
	})
}

// TestAnEmptyFileIsBeingWritten: it would mean the default of every key, so only a reload that
// was asked for takes it.
func TestAnEmptyFileIsBeingWritten(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := watchFile(t, nil)
		put(t, w.path, "")
		if _, err := w.reloads.Reload(t.Context(), SourceFile, "me"); err != nil || w.reloads.Current().Buffer.BatchSize != 1 {
			t.Errorf("an empty file was taken up, or %v", err)
		}
		if r, err := w.reloads.Reload(t.Context(), SourceAdmin, "me"); err != nil || r.Outcome != OutcomeApplied {
			t.Errorf("a reload that was asked for: %+v, %v", r, err)
		}
	})
}

// TestAnEmptyDropInIsLeftAlone: one that was there at the start keeps no change from being taken
// up.
func TestAnEmptyDropInIsLeftAlone(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := watchFile(t, func(dir string) {
			put(t, filepath.Join(dir, "forebay.yaml"), batch(1))
			do(t, os.Mkdir(filepath.Join(dir, "conf.d"), 0o700))
			put(t, filepath.Join(dir, "conf.d", "99-local.yaml"), "")
		})
		w.events.apply(t, func() { put(t, w.path, batch(2)) })
		w.checkBatch(t, 2)
		put(t, w.path, "") // another one is being written
		if _, err := w.reloads.Reload(t.Context(), SourceFile, "me"); err != nil || w.reloads.Current().Buffer.BatchSize != 2 {
			t.Errorf("an empty file was taken up, or %v", err)
		}
	})
}

// put writes a file and sets its modification time from the test's clock. The kernel's own time
// may be the same for two writes that are seconds apart on virtual time.
func put(t *testing.T, path, content string) {
	t.Helper()
	do(t, os.WriteFile(path, []byte(content), 0o600))
	do(t, os.Chtimes(path, time.Time{}, time.Now()))
}

// TestHistoryOutlivesARestart: the newest versions are kept, their numbers go on, and a damaged
// file does not stop a start.
func TestHistoryOutlivesARestart(t *testing.T) {
	file := filepath.Join(t.TempDir(), "history")
	open := func(size int) []Version {
		t.Helper()
		start, _, err := config.Load("", nil)
		do(t, err)
		start.Buffer.BatchSize = size
		r := Open(Config{StartupConfig: start, HistoryFile: file, Cluster: alone{}, Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry()})
		list := r.listHistory()
		return list
	}
	// Every start rewrites the whole history, so only the last ten versions come from real starts.
	var earlier []Version
	for n := maxHistoryVersions - 5; n > 0; n-- {
		earlier = append(earlier, Version{Version: uint64(n), Outcome: OutcomeApplied})
	}
	do(t, disk.WriteChecksummedJSON(file, earlier))
	for n := maxHistoryVersions - 5; n < maxHistoryVersions+5; n++ {
		open(n + 1)
	}
	list := open(maxHistoryVersions + 5) // the same again is no new version
	newest := list[0]
	if len(list) != maxHistoryVersions || newest.Version != maxHistoryVersions+5 || !newest.Running || len(newest.Changes) != 1 || newest.Changes[0].Key != "buffer.batch_size" {
		t.Errorf("%d versions, the newest is %+v", len(list), newest)
	}
	content, err := os.ReadFile(file)
	do(t, err)
	content[len(content)/2] ^= 1
	put(t, file, string(content))
	if list := open(1); len(list) != 1 {
		t.Errorf("after damage there are %d versions", len(list))
	}
	if _, err := os.Stat(file + ".corrupt"); err != nil {
		t.Error(err)
	}
}
