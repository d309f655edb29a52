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
	// debounceDelay is how long the files must stay the same before they are read. So several writes
	// count as one change, and no half-written file is read.
	debounceDelay = 300 * time.Millisecond
	// pollInterval is the time between two looks at the files while there are no events.
	pollInterval = 5 * time.Second
)

// Run applies changes of the files until ctx ends.
//
// Only a look at the files tells whether they have changed. An event wakes it for the next look at
// once. File systems such as NFS send no events, so it also looks every few seconds. If such a look
// finds a change, the log and a metric say so.
func (r *Reloader) Run(ctx context.Context) error {
	var applied fingerprints // none yet: the files may have changed since the start has read them
	for r.cfg.Files.Path != "" && ctx.Err() == nil {
		applied = r.reloadOrWait(ctx, applied)
	}
	return nil
}

// reloadOrWait applies the files if they are no longer those that were applied last. Otherwise it waits
// until they may have changed. It returns the versions that are applied now.
func (r *Reloader) reloadOrWait(ctx context.Context, applied fingerprints) fingerprints {
	// This comes before the look, so that no change is missed between the two. The watcher is a new
	// one each time, because the configuration may name other files now, and a directory may be
	// another one.
	watched := r.state.Load()
	w := r.newWatcher(append(r.inputPaths(), r.cfg.Files.DropInDir()))
	defer w.close()
	current := r.waitUntilStable(ctx)
	if ctx.Err() != nil {
		return applied
	}
	if maps.Equal(current, applied) {
		r.waitForChange(ctx, w, watched, applied)
		return applied
	}
	if _, err := r.Reload(ctx, SourceFile, r.describeLastModifiedFile()); err != nil {
		r.cfg.Logger.Error("configuration: the changed file could not be taken up", "err", err)
	}
	return current
}

// waitUntilStable returns the versions of the files once they have stayed the same for debounceDelay and no
// command is changing them, or when ctx ends.
func (r *Reloader) waitUntilStable(ctx context.Context) fingerprints {
	for current := r.statFiles(); ; {
		previous := current
		err := retry.Wait(ctx, debounceDelay)
		locked := r.cfg.Files.IsLocked()
		current = r.statFiles()
		if err != nil || !locked && maps.Equal(current, previous) {
			return current
		}
	}
}

var errNoEvents = errors.New("the file system sends no events")

// waitForChange returns after an event, when a look finds that the files have changed, or when ctx ends.
// watched is the state whose files w watches.
func (r *Reloader) waitForChange(ctx context.Context, w *watcher, watched *state, applied fingerprints) {
	for !w.wait(ctx, pollInterval) {
		changed := applied.changedFiles(r.statFiles())
		if len(changed) == 0 {
			r.retryDisabledComponents(ctx)
			continue
		}
		if r.state.Load() != watched {
			return // a command has been carried out, after which other files may count
		}
		if !w.wait(ctx, debounceDelay) { // otherwise the event was on its way
			r.missedEvents.Report("a file has changed without an event",
				"files", changed, "poll_interval", pollInterval, "err", cmp.Or(w.err, errNoEvents))
		}
		return
	}
}

// retryDisabledComponents takes up what was missing, if it is there now. Its cause may be gone without a
// change of these files: somebody may have changed who may read one.
func (r *Reloader) retryDisabledComponents(ctx context.Context) {
	if len(r.state.Load().disabledComponents) == 0 {
		return
	}
	if _, err := r.Reload(ctx, SourceFile, r.describeLastModifiedFile()); err != nil {
		r.cfg.Logger.Error("configuration: what was missing could not be taken up", "err", err)
	}
}

func (r *Reloader) inputPaths() []string { return r.cfg.Files.InputPaths(r.state.Load().fileConfig) }

// fingerprints has a text for each file that exists. The text changes whenever the file is written or
// replaced.
type fingerprints map[string]string

func (r *Reloader) statFiles() fingerprints {
	current := fingerprints{}
	for _, name := range r.inputPaths() {
		if info, err := os.Stat(name); err == nil {
			current[name] = fmt.Sprint(info.Size(), info.ModTime(), info.Sys().(*syscall.Stat_t).Ino)
		}
	}
	return current
}

// changedFiles returns the names of the files that were written, replaced, created or removed between
// v and now.
func (f fingerprints) changedFiles(current fingerprints) (names []string) {
	all := maps.Clone(current)
	maps.Copy(all, f)
	for name := range all {
		if f[name] != current[name] {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// describeLastModifiedFile returns the name and the owner of the file that changed last. Who has changed it is
// known only if a command has done that, such as config edit.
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
