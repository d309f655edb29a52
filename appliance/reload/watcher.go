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
	happened chan struct{} // has a value if there was an event since the last wait
	err      error         // why some events may be missing, if that is known
	events   *fsnotify.Watcher
	reading  sync.WaitGroup
}

// watch watches some paths, which need not exist. The caller must call close.
//
// It watches each file and everything on the way to it, because each part of that may be replaced:
// editors write another file of the same name, and Kubernetes moves a link to a directory. The file
// itself is watched for the sake of containers: if it is mounted there alone, its directory has no
// events when it is written.
func watch(paths []string) *watcher {
	w := &watcher{happened: make(chan struct{}, 1)}
	if w.events, w.err = fsnotify.NewWatcher(); w.err != nil {
		return w
	}
	watched, names := way{}, map[string]bool{}
	for _, path := range paths {
		watched.add(path)
	}
	for path := range watched {
		names[filepath.Base(path)] = true
	}
	// Both channels are read before anything is added: fsnotify holds the lock that Add needs until
	// its error is read.
	w.reading.Go(func() {
		for event := range w.events.Events {
			// Other files of these directories may change all the time. Only the last part of the
			// path is compared: if links lead to a directory, fsnotify knows it by one of its
			// paths. A new drop-in is in no list yet.
			name := filepath.Base(event.Name)
			if names[name] || strings.HasSuffix(name, ".yaml") {
				retry.Signal(w.happened)
			}
		}
	})
	w.reading.Go(func() {
		for range w.events.Errors { // events may have been lost
			retry.Signal(w.happened)
		}
	})
	for path := range watched {
		err := w.events.Add(path)
		// What is created later has an event in its directory.
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			w.err = errors.Join(w.err, fmt.Errorf("watch %s: %w", path, err))
		}
	}
	return w
}

// wait reports whether there was an event, or ctx has ended, before the time was over.
func (w *watcher) wait(ctx context.Context, most time.Duration) bool {
	timeout := time.NewTimer(most)
	defer timeout.Stop()
	select {
	case <-w.happened:
		return true
	case <-ctx.Done():
		return true
	case <-timeout.C:
		return false
	}
}

func (w *watcher) close() {
	if w.events != nil {
		_ = w.events.Close() // nobody needs it any more
	}
	w.reading.Wait()
}

// way has the paths that lead to a file: its own, those of its directories, and the same for the
// targets of links.
type way map[string]bool

func (w way) add(path string) {
	if w[path] {
		return // this also ends a circle of links
	}
	w[path] = true
	directory := filepath.Dir(path)
	w.add(directory)
	target, err := os.Readlink(path)
	if err != nil {
		return // it is no link
	}
	if !filepath.IsAbs(target) {
		directory, _ = filepath.EvalSymlinks(directory) // a link in it was just read
		target = filepath.Join(directory, target)
	}
	w.add(target)
}
