package recovery

import (
	"slices"
	"time"
)

const (
	day  = 24 * time.Hour
	week = 7 * day

	// scheduleJitter is how far a scheduled backup may be from its usual time of day. It covers a
	// random delay of an hour, or a change to daylight saving time.
	scheduleJitter = 90 * time.Minute
	// backupGracePeriod is how late a scheduled backup may finish.
	backupGracePeriod = 12 * time.Hour
	// maxManualBackups is more than anybody makes by hand. The history of very frequent backups is
	// too short to show that they repeat daily.
	maxManualBackups = 100
)

// BackupStatus is documented on monitor.BackupStatus.
type BackupStatus struct {
	LastSavedAt time.Time
	OverdueAt   time.Time
	FailedAt    time.Time
	Failure     string
}

// backupSchedule is what a node's past backups say about the next one.
type backupSchedule struct {
	lastSavedAt time.Time
	// isRegular means that something other than the package's timer, such as cron, makes backups.
	// The timer's own backups do not count, so that disabling the timer ends their schedule.
	isRegular bool
	// interval is the longest pause in the week before the last backup, such as a weekend. It is at
	// least a day.
	interval time.Duration
	failure  backupRecord // zero if a saved backup has followed it
}

func inferBackupSchedule(records []backupRecord) *backupSchedule {
	s := &backupSchedule{interval: day}
	var savedAt, startsWithoutTimer []time.Time
	for _, r := range records {
		switch {
		case r.isFailure():
			s.failure = r
		case r.isSaved():
			s.failure, s.lastSavedAt = backupRecord{}, r.Manifest.CreatedAt
			savedAt = append(savedAt, r.Manifest.CreatedAt)
			if !r.IsByTimer {
				startsWithoutTimer = append(startsWithoutTimer, r.Manifest.StartedAt)
			}
		}
	}

	s.isRegular = len(startsWithoutTimer) > maxManualBackups ||
		repeatsTwice(startsWithoutTimer, day) || repeatsTwice(startsWithoutTimer, week)

	for i := len(savedAt) - 1; i > 0 && s.lastSavedAt.Sub(savedAt[i]) < week; i-- {
		if pause := savedAt[i].Sub(savedAt[i-1]); pause <= week+scheduleJitter {
			s.interval = max(s.interval, pause)
		}
	}
	return s
}

// repeatsTwice reports whether three of the times are one period apart.
func repeatsTwice(times []time.Time, period time.Duration) bool {
	contains := func(want time.Time) bool {
		return slices.ContainsFunc(times, func(t time.Time) bool {
			return t.Sub(want).Abs() <= scheduleJitter
		})
	}
	return slices.ContainsFunc(times, func(t time.Time) bool {
		return contains(t.Add(period)) && contains(t.Add(2*period))
	})
}

// status applies the schedule. timerEnabledAt is zero unless the package's timer is enabled.
func (s *backupSchedule) status(now, timerEnabledAt, dirCreatedAt time.Time) BackupStatus {
	status := BackupStatus{LastSavedAt: s.lastSavedAt}

	isScheduled := s.isRegular || !timerEnabledAt.IsZero()
	if isScheduled {
		since := s.lastSavedAt
		if since.IsZero() {
			since = dirCreatedAt
		}
		if timerEnabledAt.After(since) {
			since = timerEnabledAt
		}
		status.OverdueAt = since.Add(s.interval + backupGracePeriod).UTC()
	}

	// Without a known schedule, a failure is either the first run of one, and then repeats, or that
	// of a script which may never run again.
	if isScheduled || now.Sub(s.failure.FailedAt) < day+backupGracePeriod {
		status.FailedAt, status.Failure = s.failure.FailedAt, s.failure.Failure
	}
	return status
}
