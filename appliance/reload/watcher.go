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
	notify    chan struct{} // holds a value if there was an event since the last call to wait
	err       error         // why events may be missed, if known
	fsWatcher *fsnotify.Watcher
	readers   sync.WaitGroup
}

// newWatcher watches paths, which need not exist. The caller must call close.
//
// It watches each file and every directory and symlink on the path to it, because any of them may
// be replaced: editors write a new file with the same name, and Kubernetes swaps a symlink to a
// directory. The file itself is watched for containers: if a single file is bind-mounted, writing
// to it produces no event on its directory.
func newWatcher(paths []string) *watcher {
	w := &watcher{notify: make(chan struct{}, 1)}
	if w.fsWatcher, w.err = fsnotify.NewWatcher(); w.err != nil {
		return w
	}
	watched, names := pathSet{}, map[string]bool{}
	for _, path := range paths {
		watched.addWithAncestors(path)
	}
	for path := range watched {
		names[filepath.Base(path)] = true
	}
	// Start reading the Events and Errors channels before calling Add. While fsnotify waits to send
	// an error, it holds a lock that Add needs.
	w.readers.Go(func() {
		for event := range w.fsWatcher.Events {
			// Ignore unrelated files in the watched directories, which may change constantly.
			// Compare only the base name, because fsnotify uses just one path for a directory that
			// symlinks make reachable under several. Accept any .yaml file, because it may be a new
			// file in conf.d.
			name := filepath.Base(event.Name)
			if names[name] || strings.HasSuffix(name, ".yaml") {
				retry.Signal(w.notify)
			}
		}
	})
	w.readers.Go(func() {
		// Treat an error as a change, because events may have been lost.
		for range w.fsWatcher.Errors {
			retry.Signal(w.notify)
		}
	})
	for path := range watched {
		err := w.fsWatcher.Add(path)
		// A missing path is fine: creating it produces an event on its directory.
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			w.err = errors.Join(w.err, fmt.Errorf("watch %s: %w", path, err))
		}
	}
	return w
}

// wait blocks until an event arrives, ctx is canceled or maxWait elapses. It returns false only if
// maxWait elapsed.
func (w *watcher) wait(ctx context.Context, maxWait time.Duration) bool {
	timeout := time.NewTimer(maxWait)
	defer timeout.Stop()
	select {
	case <-w.notify:
		return true
	case <-ctx.Done():
		return true
	case <-timeout.C:
		return false
	}
}

func (w *watcher) close() {
	if w.fsWatcher != nil {
		_ = w.fsWatcher.Close() // the watcher is being discarded
	}
	w.readers.Wait()
}

// pathSet holds the paths that lead to a file: the file's own path, its ancestor directories, and,
// recursively, the same for the targets of symlinks.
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
		// Cannot fail: a symlink in this directory was just read.
		directory, _ = filepath.EvalSymlinks(directory)
		target = filepath.Join(directory, target)
	}
	s.addWithAncestors(target)
}
