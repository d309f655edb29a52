package recovery

import (
	"sync"
	"time"

	"forebay/raftstate/fence"
	"forebay/wal/message"
)

// lostCommitsMemory is how long a loss of commits is reported. Nothing shows when operators have
// dealt with it.
const lostCommitsMemory = time.Hour

// Fencer returns the cluster's record of which copy of the database it uses.
type Fencer interface {
	State() fence.State
}

// lostCommits remembers that the database has lost messages that it had committed, as it does in a
// failover to an asynchronous standby. The WAL restores the messages, and the journal the stops.
// Neither has the delivery reports, bounces and large imports of suppressions that were lost with
// them, so operators must be told.
type lostCommits struct {
	fencer Fencer

	mu        sync.Mutex
	oldest    time.Time // when the oldest of the lost messages was accepted
	noticedAt time.Time // when the latest loss was found
}

// add records messages that the database has lost.
func (l *lostCommits) add(entries []message.Entry) {
	// An operator who adopts a stale copy is told what that undoes. A node may find the loss only
	// after delivery has resumed, so what counts is when the pause began, not whether it lasts.
	restoredAt := l.fencer.State().PausedAt

	l.mu.Lock()
	defer l.mu.Unlock()
	for _, e := range entries {
		acceptedAt := e.AcceptedAt.Time()
		if !acceptedAt.After(restoredAt) {
			continue
		}

		if !l.isRecentLocked() || acceptedAt.Before(l.oldest) {
			l.oldest = acceptedAt
		}
		l.noticedAt = time.Now()
	}
}

// since returns when the oldest of the lost messages was accepted. It returns the zero time if no
// loss was found within lostCommitsMemory.
func (l *lostCommits) since() time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.isRecentLocked() {
		return time.Time{}
	}
	return l.oldest
}

func (l *lostCommits) isRecentLocked() bool { return time.Since(l.noticedAt) < lostCommitsMemory }
