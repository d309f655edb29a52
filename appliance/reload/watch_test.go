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
	"forebay/raftstate"
	"forebay/wal/message"
	"forebay/wal/safety"
	"forebay/wal/safety/safetytest"
)

// alone is a group that holds nothing.
type alone struct{ Group }

func (alone) Settings() (s raftstate.Settings, ready bool) { return s, false }

func (alone) After(s raftstate.Settings) (map[string]message.Plan, map[string]string) {
	return s.RateLimiting.Tiers, nil
}

// watchedFile is a configuration file in a directory of its own, whose changes are taken up.
type watchedFile struct {
	dir, path string
	reloads   *Reloads
	nets      *safetytest.Watcher
	logged    *bytes.Buffer // may be read when Run has ended
}

func batch(n int) string { return fmt.Sprintf("buffer: {batch_size: %d}\n", n) }

// watchFile has the changes taken up until the test ends. One without an event fails the test.
func watchFile(t *testing.T, prepare func(dir string)) *watchedFile {
	t.Helper()
	w := openFile(t, prepare)
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { _ = w.reloads.Run(ctx) })
	t.Cleanup(func() {
		cancel()
		running.Wait()
	})
	return w
}

// missed returns how many changes had no event.
func (w *watchedFile) missed() int { return len(w.nets.Catches(safety.Files)) }

func openFile(t *testing.T, prepare func(dir string)) *watchedFile {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "srv", "etc")
	do(t, os.MkdirAll(dir, 0o700))
	w := &watchedFile{dir: dir, path: filepath.Join(dir, "forebay.yaml"), logged: new(bytes.Buffer)}
	w.nets = safetytest.Watch(t)
	if prepare != nil {
		prepare(dir)
	} else {
		put(t, w.path, batch(1))
	}
	files := config.Files{Path: w.path}
	start, _, err := files.Load()
	do(t, err)
	w.reloads = Open(Config{Files: files, Start: start, History: filepath.Join(t.TempDir(), "history"), Group: alone{},
		Check:  func(config.Config, config.Sources) error { return nil },
		Logger: slog.New(slog.NewTextHandler(io.MultiWriter(w.logged, w.nets), nil)), Registerer: prometheus.NewRegistry()})
	return w
}

func (w *watchedFile) await(t *testing.T, what string, runs func(config.Config) bool) {
	t.Helper()
	look, deadline := time.NewTicker(5*time.Millisecond), time.After(time.Minute)
	defer look.Stop()
	for !runs(w.reloads.Current()) {
		select {
		case <-look.C:
		case <-deadline:
			t.Fatalf("not taken up: %s", what)
		}
	}
}

func (w *watchedFile) awaitBatch(t *testing.T, n int) {
	t.Helper()
	w.await(t, batch(n), func(c config.Config) bool { return c.Buffer.BatchSize == n })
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
			w := watchFile(t, nil)
			for n := range 3 {
				change(t, w.dir, batch(10+n))
				w.awaitBatch(t, 10+n)
			}
		})
	}
}

// TestEveryChangeHasAnEvent: nothing else ends the wait. (While Run applies a change it looks
// anyway, so the test above does not need an event for each.)
func TestEveryChangeHasAnEvent(t *testing.T) {
	t.Parallel()
	for name, change := range changes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := openFile(t, nil)
			for n := range 3 {
				watcher := watch(append(w.reloads.inputs(), w.reloads.cfg.Files.Directory()))
				before := w.reloads.look()
				change(t, w.dir, batch(10+n))
				w.reloads.await(t.Context(), watcher, w.reloads.state.Load(), before)
				watcher.close()
				if w.missed() > 0 {
					t.Fatalf("change %d had no event:\n%s", n, w.logged)
				}
			}
		})
	}
}

// TestWatchOfADirectoryThatGoes replaces the directory again and again, which makes fsnotify
// report errors. They must not stop the watch.
func TestWatchOfADirectoryThatGoes(t *testing.T) {
	t.Parallel()
	w := watchFile(t, nil)
	for range 3000 {
		do(t, os.Rename(w.dir, w.dir+".old"))
		do(t, os.Rename(w.dir+".old", w.dir))
	}
	put(t, w.path, batch(7))
	w.awaitBatch(t, 7)
}

// TestLookNoticesWithoutEvents: without events, as on NFS, a change is noticed all the same, and
// the log and a metric say that it had none.
func TestLookNoticesWithoutEvents(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := openFile(t, nil)
		w.nets.Expect(safety.Files)
		w.reloads.watch = func([]string) *watcher { return &watcher{} }
		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() { _ = w.reloads.Run(ctx) })
		time.Sleep(time.Minute) // nothing has changed
		if missed := w.missed(); missed != 0 {
			t.Errorf("%v changes had no event before there was any", missed)
		}
		put(t, w.path, batch(2))
		time.Sleep(lookEvery + 3*settleTime)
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
	w, secret := watchFile(t, nil), filepath.Join(t.TempDir(), "token")
	for n, text := range []string{"first", "second"} {
		put(t, secret, text)
		if n == 0 {
			put(t, w.path, fmt.Sprintf("http: {admin_token_file: %q}\n", secret))
		}
		w.await(t, text, func(c config.Config) bool { return c.HTTP.AdminToken.Reveal() == text })
	}
}

// TestRollbackOutlivesAnotherChange of the file, which the watcher takes up.
func TestRollbackOutlivesAnotherChange(t *testing.T) {
	t.Parallel()
	w := watchFile(t, nil)
	put(t, w.path, batch(2))
	w.awaitBatch(t, 2)
	if r, err := w.reloads.rollBack("me", 1); err != nil || r.Outcome != Applied {
		t.Fatalf("roll back: %+v, %v", r, err)
	}
	text, err := os.ReadFile(w.path)
	do(t, err)
	put(t, w.path, string(text)+"log: {level: warn}\n")
	w.await(t, "another key", func(c config.Config) bool { return c.Log.Level == "warn" })
	if got := w.reloads.Current().Buffer.BatchSize; got != 1 {
		t.Errorf("batch_size is %d: the rollback was undone by a change of another key", got)
	}
}

// TestAnEmptyFileIsBeingWritten: it would mean the default of every key, so only a reload that
// was asked for takes it.
func TestAnEmptyFileIsBeingWritten(t *testing.T) {
	t.Parallel()
	w := watchFile(t, nil)
	put(t, w.path, "")
	if _, err := w.reloads.Reload(t.Context(), SourceFile, "me"); err != nil || w.reloads.Current().Buffer.BatchSize != 1 {
		t.Errorf("an empty file was taken up, or %v", err)
	}
	if r, err := w.reloads.Reload(t.Context(), SourceAdmin, "me"); err != nil || r.Outcome != Applied {
		t.Errorf("a reload that was asked for: %+v, %v", r, err)
	}
}

// TestAnEmptyDropInIsLeftAlone: one that was there at the start keeps no change from being taken
// up.
func TestAnEmptyDropInIsLeftAlone(t *testing.T) {
	t.Parallel()
	w := watchFile(t, func(dir string) {
		put(t, filepath.Join(dir, "forebay.yaml"), batch(1))
		do(t, os.Mkdir(filepath.Join(dir, "conf.d"), 0o700))
		put(t, filepath.Join(dir, "conf.d", "99-local.yaml"), "")
	})
	put(t, w.path, batch(2))
	w.awaitBatch(t, 2)
	put(t, w.path, "") // another one is being written
	if _, err := w.reloads.Reload(t.Context(), SourceFile, "me"); err != nil || w.reloads.Current().Buffer.BatchSize != 2 {
		t.Errorf("an empty file was taken up, or %v", err)
	}
}

func put(t *testing.T, path, content string) {
	t.Helper()
	do(t, os.WriteFile(path, []byte(content), 0o600))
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
		r := Open(Config{Start: start, History: file, Group: alone{}, Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry()})
		list := r.history()
		return list
	}
	for n := range historyLimit + 5 {
		open(n + 1)
	}
	list := open(historyLimit + 5) // the same again is no new version
	newest := list[0]
	if len(list) != historyLimit || newest.Version != historyLimit+5 || !newest.Running || len(newest.Changed) != 1 || newest.Changed[0].Key != "buffer.batch_size" {
		t.Errorf("%d versions, the newest is %+v", len(list), newest)
	}
	content, err := os.ReadFile(file)
	do(t, err)
	content[len(content)/2] ^= 1
	put(t, file, string(content))
	if list := open(1); len(list) != 1 {
		t.Errorf("after damage there are %d versions", len(list))
	}
	if _, err := os.Stat(file + ".damaged"); err != nil {
		t.Error(err)
	}
}
