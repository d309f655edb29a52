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

// logger is a database's logger. Badger reports some failed syncs, unreadable values and lost
// tables only here, before the commit returns. It also calls the logger at moments when we can hold
// it up: see Debugf.
type logger struct {
	log      *slog.Logger
	dir      string
	onError  func(error) // of the first error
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
		l.Warningf("%s", text) // there was no block for the name of a file: Badger tries again
		return
	}
	err := errors.New(text)
	if l.firstErr.CompareAndSwap(nil, &err) {
		l.log.Error("the database reports an error", "dir", l.dir, "err", err)
		l.onError(err)
	}
}

// Warningf is called for a failed compaction, too. That may have lost tables, so it is an error.
func (l *logger) Warningf(format string, args ...any) {
	if strings.Contains(format, "doCompact") {
		l.Errorf(format, args...)
		return
	}
	text := strings.TrimSpace(fmt.Sprintf(format, args...))
	l.log.Warn("the database warns", "dir", l.dir, "err", text)
}

func (l *logger) Infof(string, ...any) {}

// compactionPause is how long a compaction pauses after each table: otherwise its goroutines would hold
// up those that write.
const compactionPause = 20 * time.Millisecond

// Debugf is called by a compaction after each table, and is the only place where we can hold it up.
// The next file may need a block for its name: if there is none, the compaction goes on without
// that table.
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
	const minFreeBytes = 1 << 20 // more than they take, whoever else makes files
	free, err := FreeBytes(l.dir)
	return !WaitingForSpace() && (err != nil || free >= minFreeBytes)
}

// warnIfWaitingForSpace tells the operator why a database does not open, until stop is called.
func (l *logger) warnIfWaitingForSpace() (stop func() bool) {
	return time.AfterFunc(time.Second, func() {
		if WaitingForSpace() {
			l.Warningf("the disk of %s is full: the database opens when there is space; free some",
				l.dir)
		}
	}).Stop
}
