//go:build system

package reload

import (
	"os"
	"testing"
	"time"
)

// TestWatchSurvivesDirectoryReplacement repeatedly renames the directory of the watched
// configuration file, which makes fsnotify report errors. The errors must not stop the watcher.
func TestWatchSurvivesDirectoryReplacement(t *testing.T) {
	t.Parallel()
	w := newWatchedFile(t, nil)
	startReloader(t, w.reloader)
	for range 3000 {
		mustSucceed(t, os.Rename(w.dir, w.dir+".old"))
		mustSucceed(t, os.Rename(w.dir+".old", w.dir))
	}
	writeFile(t, w.path, batchSizeYAML(7))
	for start := time.Now(); w.reloader.RunningConfig().Buffer.BatchSize != 7; time.Sleep(5 * time.Millisecond) {
		if time.Since(start) > eventTimeout {
			t.Fatal("the change was not applied")
		}
	}
}
