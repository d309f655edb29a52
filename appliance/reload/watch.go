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
	// settleTime is how long the files must stay the same before they are read. So several writes
	// count as one change, and no half-written file is read.
	settleTime = 300 * time.Millisecond
	// lookEvery is the time between two looks at the files while there are no events.
	lookEvery = 5 * time.Second
)

// Run applies changes of the files until ctx ends.
//
// Only a look at the files tells whether they have changed. An event wakes it for the next look at
// once. File systems such as NFS send no events, so it also looks every few seconds. If such a look
// finds a change, the log and a metric say so.
func (r *Reloads) Run(ctx context.Context) error {
	var applied versions // none yet: the files may have changed since the start has read them
	for r.cfg.Files.Path != "" && ctx.Err() == nil {
		applied = r.follow(ctx, applied)
	}
	return nil
}

// follow applies the files if they are no longer those that were applied last. Otherwise it waits
// until they may have changed. It returns the versions that are applied now.
func (r *Reloads) follow(ctx context.Context, applied versions) versions {
	// This comes before the look, so that no change is missed between the two. The watcher is a new
	// one each time, because the configuration may name other files now, and a directory may be
	// another one.
	watched := r.state.Load()
	w := r.watch(append(r.inputs(), r.cfg.Files.Directory()))
	defer w.close()
	now := r.settled(ctx)
	if ctx.Err() != nil {
		return applied
	}
	if maps.Equal(now, applied) {
		r.await(ctx, w, watched, applied)
		return applied
	}
	if _, err := r.Reload(ctx, SourceFile, r.owner()); err != nil {
		r.cfg.Logger.Error("configuration: the changed file could not be taken up", "err", err)
	}
	return now
}

// settled returns the versions of the files once they have stayed the same for settleTime and no
// command is changing them, or when ctx ends.
func (r *Reloads) settled(ctx context.Context) versions {
	for now := r.look(); ; {
		before := now
		err := retry.Wait(ctx, settleTime)
		locked := r.cfg.Files.Locked()
		now = r.look()
		if err != nil || !locked && maps.Equal(now, before) {
			return now
		}
	}
}

var errNoEvents = errors.New("the file system sends no events")

// await returns after an event, when a look finds that the files have changed, or when ctx ends.
// watched is the state whose files w watches.
func (r *Reloads) await(ctx context.Context, w *watcher, watched *state, applied versions) {
	for !w.wait(ctx, lookEvery) {
		changed := applied.differing(r.look())
		if len(changed) == 0 {
			r.lookForMissing(ctx)
			continue
		}
		if r.state.Load() != watched {
			return // a command has been carried out, after which other files may count
		}
		if !w.wait(ctx, settleTime) { // otherwise the event was on its way
			r.net.Report("a file has changed without an event",
				"files", changed, "poll_interval", lookEvery, "err", cmp.Or(w.err, errNoEvents))
		}
		return
	}
}

// lookForMissing takes up what was missing, if it is there now. Its cause may be gone without a
// change of these files: somebody may have changed who may read one.
func (r *Reloads) lookForMissing(ctx context.Context) {
	if len(r.state.Load().missing) == 0 {
		return
	}
	if _, err := r.Reload(ctx, SourceFile, r.owner()); err != nil {
		r.cfg.Logger.Error("configuration: what was missing could not be taken up", "err", err)
	}
}

func (r *Reloads) inputs() []string { return r.cfg.Files.Inputs(r.state.Load().files) }

// versions has a text for each file that exists. The text changes whenever the file is written or
// replaced.
type versions map[string]string

func (r *Reloads) look() versions {
	found := versions{}
	for _, name := range r.inputs() {
		if info, err := os.Stat(name); err == nil {
			found[name] = fmt.Sprint(info.Size(), info.ModTime(), info.Sys().(*syscall.Stat_t).Ino)
		}
	}
	return found
}

// differing returns the names of the files that were written, replaced, created or removed between
// v and now.
func (v versions) differing(now versions) (names []string) {
	all := maps.Clone(now)
	maps.Copy(all, v)
	for name := range all {
		if v[name] != now[name] {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// owner returns the name and the owner of the file that changed last. Who has changed it is
// known only if a command has done that, such as config edit.
func (r *Reloads) owner() string {
	var newest os.FileInfo
	for _, name := range r.inputs() {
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
	who := newest.Name()
	if stat, ok := newest.Sys().(*syscall.Stat_t); ok {
		who += " of uid=" + userName(strconv.Itoa(int(stat.Uid)))
	}
	return who
}

func userName(uid string) string {
	if u, err := user.LookupId(uid); err == nil {
		return uid + "(" + u.Username + ")"
	}
	return uid
}
