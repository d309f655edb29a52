package recovery

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"forebay/wal/compat"
	"forebay/wal/disk"
)

func sendBackup(h *BackupHistory) {
	h.recordSent(backupManifest{StartedAt: h.recordStart(), CreatedAt: time.Now().UTC()})
}

func restartHistory(h *BackupHistory) *BackupHistory {
	restarted := loadBackupHistory(filepath.Dir(h.file))
	restarted.TimerLink = h.TimerLink
	return restarted
}

// touch gives a file or a link the virtual time.
func touch(t *testing.T, path string) {
	now := unix.NsecToTimeval(time.Now().UnixNano())
	requireNoError(t, unix.Lutimes(path, []unix.Timeval{now, now}))
}

func enableTimer(t *testing.T, h *BackupHistory) {
	h.TimerLink = filepath.Join(t.TempDir(), "timer")
	requireNoError(t, os.Symlink("unit", h.TimerLink))
	touch(t, h.TimerLink)
}

// checkOverdueIn checks when the next backup is overdue. 0 means that none is expected.
func checkOverdueIn(t *testing.T, h *BackupHistory, want time.Duration) {
	t.Helper()
	at := h.Status().OverdueAt
	if at.IsZero() != (want == 0) || (want != 0 && time.Until(at) != want) {
		t.Errorf("overdue at %v, which is in %v; want %v", at, time.Until(at), want)
	}
}

func TestOnlyRegularBackupsBecomeOverdue(t *testing.T) {
	const hour = time.Hour
	for name, test := range map[string]struct {
		pauses []time.Duration // between the backups
		want   time.Duration
	}{
		"once":                 {nil, 0},
		"a few tries":          {[]time.Duration{time.Minute, time.Minute, time.Minute}, 0},
		"two days":             {[]time.Duration{day}, 0},
		"by hand on some days": {[]time.Duration{28 * hour, 19 * hour, 3 * day, 30 * day}, 0},
		"daily":                {[]time.Duration{day, day}, 36 * hour},
		"daily with a delay":   {[]time.Duration{25 * hour, 23 * hour}, 37 * hour},
		"daily and by hand":    {[]time.Duration{day, 5 * hour, 19 * hour}, 36 * hour},
		"hourly":               {slices.Repeat([]time.Duration{hour}, 48), 36 * hour},
		"every minute":         {slices.Repeat([]time.Duration{time.Minute}, 100), 36 * hour},
		"on weekdays":          {[]time.Duration{3 * day, day, day, day, day}, 84 * hour},
		"weekly":               {[]time.Duration{week, week}, week + 12*hour},
		"after a long pause":   {[]time.Duration{30 * day, day, day}, 36 * hour},
		"a week after an outage": {
			append([]time.Duration{4 * day}, slices.Repeat([]time.Duration{day}, 7)...), 36 * hour},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				h := loadBackupHistory(t.TempDir())
				sendBackup(h)
				for _, pause := range test.pauses {
					time.Sleep(pause)
					sendBackup(h)
				}
				checkOverdueIn(t, h, test.want)
				checkOverdueIn(t, restartHistory(h), test.want)
			})
		})
	}
}

func TestBackupsAreExpectedWhileTimerIsEnabled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		requireNoError(t, compat.WriteVersion(dir, compat.Supported().Oldest))
		touch(t, filepath.Join(dir, compat.FileName))
		h := loadBackupHistory(dir)
		time.Sleep(30 * day)
		checkOverdueIn(t, h, 0)

		enableTimer(t, h)
		time.Sleep(time.Hour)
		h = restartHistory(h)
		checkOverdueIn(t, h, 35*time.Hour)

		for range 3 {
			time.Sleep(day)
			sendBackup(h)
			checkOverdueIn(t, h, 36*time.Hour)
		}

		replacement := loadBackupHistory(t.TempDir())
		replacement.TimerLink = h.TimerLink
		checkOverdueIn(t, replacement, 36*time.Hour)

		requireNoError(t, os.Remove(h.TimerLink))
		checkOverdueIn(t, h, 0)
	})
}

func TestBackupFailureLastsUntilBackupIsSaved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := loadBackupHistory(t.TempDir())
		enableTimer(t, h)
		sendBackup(h)
		want := h.Status()

		time.Sleep(time.Hour)
		sendBackup(h)
		h.recordFailure(BackupFailure{Cause: "no\nspace", HasReceived: true})
		want.FailedAt, want.Failure = time.Now().UTC(), "no space"

		// This report arrives before the node has finished, and a person has seen the error.
		time.Sleep(30 * day)
		start := h.recordStart()
		h.recordFailure(BackupFailure{Cause: "interrupted", HasReceived: true, IsAttended: true})
		h.recordSent(backupManifest{StartedAt: start, CreatedAt: start})

		h = restartHistory(h)
		if got := h.Status(); got != want || len(h.BackupTimes()) != 3 {
			t.Errorf("got %+v and the backups %v, want %+v and three", got, h.BackupTimes(), want)
		}
		time.Sleep(time.Hour)
		sendBackup(h)
		if got := h.Status(); !got.FailedAt.IsZero() || !got.LastSavedAt.Equal(time.Now()) {
			t.Errorf("after a successful backup, got %+v", got)
		}
	})
}

func TestBackupFailureWithoutScheduleExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := loadBackupHistory(filepath.Join(t.TempDir(), "cannot be written"))
		sendBackup(h)
		for range maxListedBackups {
			h.recordFailure(BackupFailure{Cause: "x" + strings.Repeat("é", 1000)})
		}
		time.Sleep(36*time.Hour - 1)
		if got := h.Status(); len(got.Failure) != maxFailureBytes-1 || len(h.BackupTimes()) != 1 {
			t.Errorf("got %+v and the backups %v, want a short failure and one backup", got, h.BackupTimes())
		}
		time.Sleep(time.Nanosecond)
		if got := h.Status(); !got.FailedAt.IsZero() {
			t.Errorf("after 36 hours, got %+v", got)
		}
	})
}

// A record without the field by_timer may be cron's, whose backups must not stop unnoticed.
func TestBackupsOfUnknownOriginCountAsScheduled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var manifests []backupManifest
		for range 3 {
			time.Sleep(day)
			manifests = append(manifests, backupManifest{StartedAt: time.Now(), CreatedAt: time.Now()})
		}

		dir := t.TempDir()
		requireNoError(t, disk.WriteChecksummedJSON(filepath.Join(dir, backupListFile), manifests))
		h := loadBackupHistory(dir)
		checkOverdueIn(t, h, 36*time.Hour)
		if got := h.BackupTimes(); len(got) != len(manifests) {
			t.Errorf("got the backups %v, want %d", got, len(manifests))
		}
	})
}

func TestChangedTimerIsNotTakenForDaily(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		units := t.TempDir()
		h := loadBackupHistory(t.TempDir())
		h.TimerLink = filepath.Join(units, "timers.target.wants", "forebay-backup.timer")
		for _, dir := range []string{h.TimerLink, filepath.Join(units, "forebay-backup.timer.d")} {
			requireNoError(t, os.MkdirAll(dir, 0o700))
		}

		for range 3 {
			checkOverdueIn(t, h, 0)
			time.Sleep(week)
			sendBackup(h)
		}
		checkOverdueIn(t, h, week+backupGracePeriod)
	})
}
