package badgerfile

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// logger implements badger.Logger and records the first error that Badger logs. This is necessary
// because Badger reports some failed syncs, unreadable values and lost tables only in its log
// output. Badger logs such an error before the commit returns. logger also serves as a hook for
// throttling compactions; see Debugf.
type logger struct {
	log      *slog.Logger
	dir      string
	onError  func(error) // called with the first error
	firstErr atomic.Pointer[error]
}

func (l *logger) err() error {
	if p := l.firstErr.Load(); p != nil {
		return *p
	}
	return nil
}

func (l *logger) Errorf(format string, args ...any) {
	text := strings.TrimSpace(fmt.Sprintf(format, args...))
	noSpace := strings.Contains(text, unix.ENOSPC.Error())
	if noSpace && strings.Contains(text, "while creating table") {
		// The disk has no space for the new table's directory entry. This is only a warning,
		// because Badger retries.
		l.Warningf("%s", text)
		return
	}
	err := errors.New(text)
	if l.firstErr.CompareAndSwap(nil, &err) {
		l.log.Error("Badger reported an error", "dir", l.dir, "err", err)
		l.onError(err)
	}
}

// Warningf logs a warning. Badger also reports a failed compaction as a warning. Warningf treats
// that report as an error, because the compaction may have lost tables.
func (l *logger) Warningf(format string, args ...any) {
	if strings.Contains(format, "doCompact") {
		l.Errorf(format, args...)
		return
	}
	text := strings.TrimSpace(fmt.Sprintf(format, args...))
	l.log.Warn("Badger reported a warning", "dir", l.dir, "err", text)
}

func (l *logger) Infof(string, ...any) {}

// compactionPause is how long a compaction sleeps after each table, so that it does not starve the
// goroutines that write.
const compactionPause = 20 * time.Millisecond

// Debugf throttles compactions. Badger logs a debug message after writing each table, and that is
// the only point where a compaction can be delayed. Debugf also waits until the disk has free
// space, because Badger silently drops the next table if it cannot create that table's file.
func (l *logger) Debugf(format string, _ ...any) {
	if !strings.Contains(format, "LOG Compact. Added") {
		return
	}
	time.Sleep(compactionPause)
	for !l.hasFreeSpace() {
		time.Sleep(spacePollInterval)
	}
}

func (l *logger) hasFreeSpace() bool {
	const minFreeBytes = 1 << 20 // ample for directory entries, even if other programs create files
	free, err := FreeBytes(l.dir)
	return !WaitingForSpace() && (err != nil || free >= minFreeBytes)
}

// warnIfWaitingForSpace logs a warning if, after one second, a full disk is still blocking Open.
// Calling stop cancels the warning.
func (l *logger) warnIfWaitingForSpace() (stop func() bool) {
	return time.AfterFunc(time.Second, func() {
		if WaitingForSpace() {
			l.Warningf("the disk that holds %s is full; free some space so that the database can "+
				"open",
				l.dir)
		}
	}).Stop
}
