package badgerfile

import (
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// logger implements badger.Logger and records the first error that Badger logs. Badger does not
// return every error to its caller: some failed syncs, unreadable values and lost tables appear
// only in its log output. If such an error occurs during a commit, Badger logs the error before the
// commit returns. The logger is also used to throttle compactions; see Debugf.
type logger struct {
	log      *slog.Logger
	dir      string
	onError  func(error) // called with the first error that Badger logs
	firstErr atomic.Pointer[error]
	// onUnreadableTable, if set, is called when Badger has failed to read a table, before the read
	// or the compaction returns.
	onUnreadableTable func(path string, problem error)
	// shouldStopFlatten is set while DB.FlattenUntil runs.
	shouldStopFlatten atomic.Pointer[func() bool]
}

func (l *logger) err() error {
	if p := l.firstErr.Load(); p != nil {
		return *p
	}
	return nil
}

// unreadableTablePattern matches the error that the patch adds to Badger.
var unreadableTablePattern = regexp.MustCompile(`unreadable table (\d+\.sst)`)

func (l *logger) Errorf(format string, args ...any) {
	text := strings.TrimSpace(fmt.Sprintf(format, args...))
	noSpace := strings.Contains(text, unix.ENOSPC.Error()) ||
		strings.Contains(text, unix.EDQUOT.Error())
	if noSpace && strings.Contains(text, "while creating table") {
		// The disk has no space for a new Badger table. Badger will try again to create the table,
		// so log only a warning. Without the pause, a compaction would try 20 times a second.
		l.Warningf("%s", text)
		time.Sleep(time.Second / 2)
		return
	}
	m := unreadableTablePattern.FindStringSubmatch(text)
	if m != nil && l.onUnreadableTable != nil {
		l.onUnreadableTable(filepath.Join(l.dir, m[1]),
			fmt.Errorf("%w: cannot read the index or a block", ErrCorrupt))
	}
	l.fail(errors.New(text))
}

func (l *logger) fail(err error) {
	if l.firstErr.CompareAndSwap(nil, &err) {
		l.log.Error("Badger reported an error", "dir", l.dir, "err", err)
		l.onError(err)
	}
}

// Warningf logs a warning from Badger. Badger reports a failed compaction only as a warning, but
// Warningf treats that report as an error, because the disk has failed a read or a write.
func (l *logger) Warningf(format string, args ...any) {
	if strings.Contains(format, "doCompact") || strings.Contains(format, "Compact FAILED") ||
		strings.HasPrefix(format, "While running compact") {
		l.Errorf(format, args...)
		return
	}
	text := strings.TrimSpace(fmt.Sprintf(format, args...))
	l.log.Warn("Badger reported a warning", "dir", l.dir, "err", text)
}

// Infof discards Badger's informational messages, and stops a flatten; see DB.FlattenUntil.
func (l *logger) Infof(format string, _ ...any) {
	shouldStop := l.shouldStopFlatten.Load()
	if shouldStop != nil && strings.HasPrefix(format, "Attempting to compact") && (*shouldStop)() {
		panic(errFlattenStopped)
	}
}

// compactionPause is how long a compaction sleeps after writing each table. The pause keeps
// compactions from starving the goroutines that write to the database.
const compactionPause = 20 * time.Millisecond

// Debugf throttles compactions. Badger logs a debug message each time a compaction has written a
// table, and that log call is the only place where Forebay can delay a compaction. After a fixed
// pause, Debugf also waits until the disk has free space. On a full disk, Badger would fail to
// create the next table's file and, unless patched, would silently drop that table.
func (l *logger) Debugf(format string, _ ...any) {
	if !strings.Contains(format, "LOG Compact. Added") {
		return
	}
	time.Sleep(compactionPause)
	for !l.hasFreeSpace() {
		time.Sleep(diskSpacePollInterval)
	}
}

func (l *logger) hasFreeSpace() bool {
	// minFreeBytes is enough space for new directory entries, even if other programs create files
	// at the same time.
	const minFreeBytes = 1 << 20
	freeBytes, err := FreeBytes(l.dir)
	hasFreeBytes := err != nil || freeBytes >= minFreeBytes
	return hasFreeBytes && !WaitingForDiskSpace() && !OutOfInodes(l.dir)
}

// warnIfWaitingForSpace starts a one-second timer. If Open is blocked by a full disk when the timer
// fires, a warning is logged. The returned function stops the timer.
func (l *logger) warnIfWaitingForSpace() (stop func() bool) {
	return time.AfterFunc(time.Second, func() {
		if WaitingForDiskSpace() {
			l.Warningf("the disk that holds %s is full; free some space so that the database can "+
				"open",
				l.dir)
		}
	}).Stop
}
