package wal

import (
	"sync"
	"time"
)

const (
	// burstThreshold is how many callers must wait for their receipts at once to make a burst.
	// Steady load on a nearly saturated node reaches several hundred again and again.
	burstThreshold = 1024
	// burstGap is how long a burst lasts after the number has last been that high. It bridges the
	// dip after each commit.
	burstGap = 50 * time.Millisecond
	// maxBurstDelay is the longest that a burst keeps a message from being drained.
	maxBurstDelay = time.Second
)

// burstDetector notices when many callers wait for the WAL at once. It counts calls rather than
// messages, because a client that sends a large batch is not in a hurry for each line.
type burstDetector struct {
	mu           sync.Mutex // guards the fields below
	waitingCalls int
	startedAt    time.Time
	subsidedAt   time.Time // when waitingCalls last fell below burstThreshold
}

// add adds n, which may be negative, to the number of waiting calls.
func (b *burstDetector) add(n int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	wasHigh := b.waitingCalls >= burstThreshold
	b.waitingCalls += n
	switch isHigh := b.waitingCalls >= burstThreshold; {
	case wasHigh && !isHigh:
		b.subsidedAt = time.Now()
	case isHigh && !wasHigh && time.Since(b.subsidedAt) >= burstGap:
		b.startedAt = time.Now()
	}
}

func (b *burstDetector) isInBurst() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	isBusy := b.waitingCalls >= burstThreshold || time.Since(b.subsidedAt) < burstGap
	return isBusy && time.Since(b.startedAt) < maxBurstDelay
}

// IsAbsorbingBurst reports whether the drain should leave the CPUs to a burst of appends. Load that
// lasts for more than a second is not a burst. The result is also false once a queued message has
// waited that long, so that a series of bursts cannot build up a backlog.
func (l *Log) IsAbsorbingBurst() bool {
	return l.queue.burst.isInBurst() &&
		!l.prefetch.hasQueuedSince(l.Now().Node.Add(-maxBurstDelay))
}
