package reload

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/fsnotify/fsnotify"

	"forebay/sink/retry"
)

// watcher signals that a watched file may have changed. It does not say which file or how: the
// caller must check the files.
type watcher struct {
	// eventSignal holds a value if a file system event has arrived since the last call to
	// waitForEvent.
	eventSignal           chan struct{}
	err                   error // if not nil, the reason why file system events may be missed
	fsWatcher             *fsnotify.Watcher
	eventReaderGoroutines sync.WaitGroup
}

// newWatcher watches paths, which need not exist. The caller must call close.
//
// The watcher covers every directory and symlink on the path to each file, because any part of the
// path may be replaced: editors write a new file with the same name, and Kubernetes swaps a symlink
// to a directory. The watcher also covers the file itself, because a container may bind-mount a
// single file, and writing to such a file produces no event on its directory.
func newWatcher(paths []string) *watcher {
	w := &watcher{eventSignal: make(chan struct{}, 1)}
	if w.fsWatcher, w.err = fsnotify.NewWatcher(); w.err != nil {
		return w
	}

	watchedPaths, names := pathSet{}, map[string]bool{}
	for _, path := range paths {
		watchedPaths.addWithAncestors(path)
	}
	for path := range watchedPaths {
		names[filepath.Base(path)] = true
	}

	// Start reading the Events and Errors channels before calling Add. While fsnotify waits to send
	// an error, fsnotify holds a lock that Add needs.
	w.eventReaderGoroutines.Go(func() {
		for event := range w.fsWatcher.Events {
			// Ignore unrelated files in the watched directories, because those files may change
			// constantly. Compare only the base name, because symlinks can give a directory several
			// paths and fsnotify reports only one path. Treat every YAML file as related, because
			// it may be a new file in conf.d, which is loaded or warned about.
			name := filepath.Base(event.Name)
			if names[name] || strings.HasSuffix(name, ".yaml") || strings.HasSuffix(name, ".yml") {
				retry.TrySignal(w.eventSignal)
			}
		}
	})
	w.eventReaderGoroutines.Go(func() {
		// Treat an error as a change, because events may have been lost.
		for range w.fsWatcher.Errors {
			retry.TrySignal(w.eventSignal)
		}
	})

	for path := range watchedPaths {
		err := w.fsWatcher.Add(path)
		// A missing path is fine: when the path is created, the watch on its parent directory
		// reports an event.
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			w.err = errors.Join(w.err, fmt.Errorf("watch %s: %w", path, err))
		}
	}

	return w
}

// waitForEvent blocks until an event arrives, ctx is canceled or maxWait elapses. It returns false
// only if maxWait elapsed.
func (w *watcher) waitForEvent(ctx context.Context, maxWait time.Duration) bool {
	timeout := time.NewTimer(maxWait)
	defer timeout.Stop()
	select {
	case <-w.eventSignal:
		return true
	case <-ctx.Done():
		return true
	case <-timeout.C:
		return false
	}
}

func (w *watcher) close() {
	if w.fsWatcher != nil {
		_ = w.fsWatcher.Close() // an error does not matter, because the watcher is being discarded
	}
	w.eventReaderGoroutines.Wait()
}

// pathSet holds the paths that lead to a file: the file's own path and its ancestor directories.
// For each symlink among them, the set also holds the paths that lead to the symlink's target.
type pathSet map[string]bool

func (s pathSet) addWithAncestors(path string) {
	if s[path] {
		return // already added; returning here also ends symlink cycles
	}
	s[path] = true
	directory := filepath.Dir(path)
	s.addWithAncestors(directory)
	target, err := os.Readlink(path)
	if err != nil {
		return // not a symlink
	}
	if !filepath.IsAbs(target) {
		// EvalSymlinks cannot fail, because Readlink has just succeeded in this directory.
		directory, _ = filepath.EvalSymlinks(directory)
		target = filepath.Join(directory, target)
	}
	s.addWithAncestors(target)
}
