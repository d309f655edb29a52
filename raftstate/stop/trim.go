package stop

import "time"

// These values are rules of the state machine. Changing one would make replicas diverge.
const (
	retention       = 72 * time.Hour
	minJournalBytes = 4 << 20 // has room for the largest stop
	// trimStepBytes is how much more a command drops than it adds, at most. It limits how long the
	// command holds the lock.
	trimStepBytes = 1 << 20
)

// maxStopBytes returns the part of the limit that is not set aside for the gaps.
func (j *Journal) maxStopBytes() int64 { return j.MaxBytes - j.maxGapBytes() }
func (j *Journal) maxGapBytes() int64  { return j.MaxBytes / 32 }

func (j *Journal) finishUpTo(position uint64) {
	j.stops.Ascend(j.Finished+1, func(p uint64, s *Stop) bool {
		if p <= position {
			j.shares.set(s, false, false)
			j.shares.set(s, true, true)
		}
		return p < position
	})
	j.Finished = max(j.Finished, position)
}

// trim drops finished stops while they have expired or the journal is too large, until it has
// dropped about the given number of bytes.
func (j *Journal) trim(bytes int64) {
	for target := j.shares.bytes - bytes; j.shares.bytes > target; {
		position := j.oldestIfExpired(j.ClusterTimeMillis, j.Finished)
		if position == 0 && j.shares.bytes > j.maxStopBytes() {
			position = j.shares.nextToDrop()
		}
		s, found := j.stops.Get(position)
		if !found {
			return
		}

		j.remove(s)
		isCovered := s.Cutoff != nil && j.cutoffs.last(cutoffKeyOf(s)) != nil // by a later cutoff
		if !isCovered {
			j.gaps.record(s, int(j.maxGapBytes()/gapBytes))
		}
	}
}

// oldestIfExpired returns the position of the oldest stop if it can be dropped for its age, or 0.
// Cluster time measures the age, so that no node's clock can empty the journal.
func (j *Journal) oldestIfExpired(clusterTimeMillis, finished uint64) uint64 {
	position, s, found := j.stops.Min()
	if !found || position > finished || clusterTimeMillis < s.AddedAtMillis+uint64(retention.Milliseconds()) {
		return 0
	}
	return position
}

// HasExpired reports whether an Add without stops would drop something, as far as now can tell.
func (j *Journal) HasExpired(now time.Time, finished uint64) bool {
	j.mu.RLock()
	defer j.mu.RUnlock()

	finished = max(finished, j.Finished)
	if oldest, _, found := j.stops.Min(); found && oldest <= finished && j.shares.bytes > j.maxStopBytes() {
		return true
	}
	elapsed := max(now.Sub(j.Now), 0)
	return j.oldestIfExpired(j.ClusterTimeMillis+uint64(elapsed.Milliseconds()), finished) != 0
}
