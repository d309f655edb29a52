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

// watcher tells that something has happened to files. It does not tell what: whoever is woken looks
// at the files.
type watcher struct {
	notify    chan struct{} // has a value if there was an event since the last wait
	err       error         // why some events may be missing, if that is known
	fsWatcher *fsnotify.Watcher
	readers   sync.WaitGroup
}

// newWatcher watches some paths, which need not exist. The caller must call close.
//
// It watches each file and everything on the way to it, because each part of that may be replaced:
// editors write another file of the same name, and Kubernetes moves a link to a directory. The file
// itself is watched for the sake of containers: if it is mounted there alone, its directory has no
// events when it is written.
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
	// Both channels are read before anything is added: fsnotify holds the lock that Add needs until
	// its error is read.
	w.readers.Go(func() {
		for event := range w.fsWatcher.Events {
			// Other files of these directories may change all the time. Only the last part of the
			// path is compared: if links lead to a directory, fsnotify knows it by one of its
			// paths. A new drop-in is in no list yet.
			name := filepath.Base(event.Name)
			if names[name] || strings.HasSuffix(name, ".yaml") {
				retry.Signal(w.notify)
			}
		}
	})
	w.readers.Go(func() {
		for range w.fsWatcher.Errors { // events may have been lost
			retry.Signal(w.notify)
		}
	})
	for path := range watched {
		err := w.fsWatcher.Add(path)
		// What is created later has an event in its directory.
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			w.err = errors.Join(w.err, fmt.Errorf("watch %s: %w", path, err))
		}
	}
	return w
}

// wait reports whether there was an event, or ctx has ended, before the time was over.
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
		_ = w.fsWatcher.Close() // nobody needs it any more
	}
	w.readers.Wait()
}

// pathSet has the paths that lead to a file: its own, those of its directories, and the same for the
// targets of links.
type pathSet map[string]bool

func (s pathSet) addWithAncestors(path string) {
	if s[path] {
		return // this also ends a circle of links
	}
	s[path] = true
	directory := filepath.Dir(path)
	s.addWithAncestors(directory)
	target, err := os.Readlink(path)
	if err != nil {
		return // it is no link
	}
	if !filepath.IsAbs(target) {
		directory, _ = filepath.EvalSymlinks(directory) // a link in it was just read
		target = filepath.Join(directory, target)
	}
	s.addWithAncestors(target)
}
