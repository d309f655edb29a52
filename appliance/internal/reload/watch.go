package reload

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/user"
	"slices"
	"strconv"
	"syscall"
	"time"

	"forebay/sink/retry"
)

const (
	// debounceDelay is how long the configuration files must stay unchanged before they are read.
	// The delay merges several writes into one change, and avoids reading a half-written file.
	debounceDelay = 300 * time.Millisecond
	// filePollInterval is how often the files are polled while there are no fsnotify events.
	filePollInterval = 5 * time.Second
)

// Run watches the configuration files and applies changes until ctx is canceled.
//
// Changes are detected by comparing file metadata. An fsnotify event merely makes that comparison
// happen sooner. File systems such as NFS send no events, so Run also polls every filePollInterval.
// A change found by polling is reported as an anomaly in a log message and a metric.
func (r *Reloader) Run(ctx context.Context) error {
	// The files may have changed since they were read at startup. Start with an empty set of file
	// fingerprints, so that the files look changed and are reloaded once.
	var appliedFingerprints fileFingerprints
	for r.cfg.Files.Path != "" && ctx.Err() == nil {
		appliedFingerprints = r.reloadOrWaitForChange(ctx, appliedFingerprints)
	}
	return nil
}

// reloadOrWaitForChange reloads the configuration if the files have changed since the last reload.
// Otherwise it waits until they may have changed.
//
// Changes are detected by comparing file fingerprints (size, modification time and inode) with
// appliedFingerprints. The caller must pass the result of each call to the next call as
// appliedFingerprints.
func (r *Reloader) reloadOrWaitForChange(ctx context.Context, appliedFingerprints fileFingerprints) fileFingerprints {
	// Start watching before checking the files, so that a change made right after the check is not
	// missed. Each call creates a new watcher, because the previous watcher may be out of date: the
	// configuration may now refer to different files, or a watched directory may have been
	// replaced.
	stateAtWatchStart := r.state.Load()
	w := r.newWatcher(append(r.inputPaths(), r.cfg.Files.DropInDir()))
	defer w.close()
	currentFingerprints := r.waitUntilFilesStable(ctx)
	if ctx.Err() != nil {
		return appliedFingerprints
	}
	if maps.Equal(currentFingerprints, appliedFingerprints) {
		r.waitForFileChange(ctx, w, stateAtWatchStart, appliedFingerprints)
		return appliedFingerprints
	}
	if _, err := r.Reload(ctx, SourceFileChange, r.describeLastModifiedFile()); err != nil {
		r.cfg.Logger.Error("configuration: failed to reload the changed file", "err", err)
	}
	return currentFingerprints
}

// waitUntilFilesStable waits until the configuration files are stable or ctx is canceled, and
// returns the files' fingerprints. The files are stable if they have been unchanged for
// debounceDelay and no CLI command is editing them.
func (r *Reloader) waitUntilFilesStable(ctx context.Context) fileFingerprints {
	for current := r.statFiles(); ; {
		previous := current
		err := retry.Sleep(ctx, debounceDelay)
		filesLocked := r.cfg.Files.IsLocked()
		current = r.statFiles()
		if err != nil || (!filesLocked && maps.Equal(current, previous)) {
			return current
		}
	}
}

var errNoFileSystemEvents = errors.New("the file system sends no events")

// waitForFileChange returns after an fsnotify event, when polling finds that the files have
// changed, or when ctx is canceled. watchedState must be the value that r.state had when w
// was created.
func (r *Reloader) waitForFileChange(
	ctx context.Context, w *watcher, watchedState *reloaderState,
	appliedFingerprints fileFingerprints,
) {
	for !w.waitForEvent(ctx, filePollInterval) {
		changed := appliedFingerprints.changedFiles(r.statFiles())
		if len(changed) == 0 {
			r.retryDisabledComponents(ctx)
			continue
		}
		if r.state.Load() != watchedState {
			// A reload has run since the watcher w was created, so w may be watching an outdated
			// list of files.
			return
		}
		// The file system event for this change may just be late. Wait briefly for the event before
		// reporting it as missed.
		if !w.waitForEvent(ctx, debounceDelay) {
			r.missedFileEventReporter.Report("a configuration file changed without a file system event",
				"files", changed, "poll_interval", filePollInterval, "err", cmp.Or(w.err, errNoFileSystemEvents))
		}
		return
	}
}

// retryDisabledComponents reloads the configuration if any component is disabled. The problem that
// disabled the component may have been fixed in a way that polling cannot detect, for example by
// correcting a file's permissions.
func (r *Reloader) retryDisabledComponents(ctx context.Context) {
	if len(r.state.Load().disabledComponents) == 0 {
		return
	}
	if _, err := r.Reload(ctx, SourceFileChange, r.describeLastModifiedFile()); err != nil {
		r.cfg.Logger.Error("configuration: failed to enable disabled components", "err", err)
	}
}

func (r *Reloader) inputPaths() []string {
	s := r.state.Load()
	return r.cfg.Files.InputPaths(s.fileConfig, s.secretPaths)
}

// fileFingerprints maps the path of each existing file to a string that changes whenever the file
// is written or replaced.
type fileFingerprints map[string]string

func (r *Reloader) statFiles() fileFingerprints {
	currentFingerprints := fileFingerprints{}
	for _, name := range r.inputPaths() {
		if info, err := os.Stat(name); err == nil {
			currentFingerprints[name] = fmt.Sprint(info.Size(), info.ModTime(), info.Sys().(*syscall.Stat_t).Ino)
		}
	}
	return currentFingerprints
}

// changedFiles compares two sets of fingerprints: the earlier set f and the current set. It returns
// the paths of the files that were written, replaced, created or removed in between.
func (f fileFingerprints) changedFiles(current fileFingerprints) (names []string) {
	allFiles := maps.Clone(current)
	maps.Copy(allFiles, f)
	for name := range allFiles {
		if f[name] != current[name] {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// describeLastModifiedFile returns the name and owner of the most recently modified configuration
// file. If the author of a configuration change is unknown, this description is recorded as the
// author. The real author is known only if a command such as `config edit` made the change.
func (r *Reloader) describeLastModifiedFile() string {
	var newest os.FileInfo
	for _, name := range r.inputPaths() {
		info, err := os.Stat(name)
		if err != nil {
			continue
		}
		if newest == nil || info.ModTime().After(newest.ModTime()) {
			newest = info
		}
	}
	if newest == nil {
		return ""
	}
	description := newest.Name()
	if stat, ok := newest.Sys().(*syscall.Stat_t); ok {
		description += " of uid=" + describeUID(strconv.Itoa(int(stat.Uid)))
	}
	return description
}

func describeUID(uid string) string {
	if u, err := user.LookupId(uid); err == nil {
		return uid + "(" + u.Username + ")"
	}
	return uid
}
