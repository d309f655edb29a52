package recovery

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"forebay/wal/compat"
	"forebay/wal/disk"
)

const (
	// backupListFile is the file in the data directory that holds the most recent backupRecords,
	// oldest first.
	backupListFile   = "BACKUPS"
	maxListedBackups = 1000

	maxFailureBytes = 500
)

// backupRecord describes a backup that the node has sent in full or, if CreatedAt is zero, the
// latest unattended backup that has failed.
type backupRecord struct {
	Manifest backupManifest `json:",embed"`
	// IsUnsaved means that the client has failed to save the backup.
	IsUnsaved bool `json:"unsaved,omitzero"`
	// IsByTimer means that the package's timer was enabled, and so has presumably started the backup.
	IsByTimer bool `json:"by_timer,omitzero"`

	FailedAt time.Time `json:"failed_at,omitzero"`
	Failure  string    `json:"failure,omitzero"`
}

func (r backupRecord) isFailure() bool { return r.Manifest.CreatedAt.IsZero() }
func (r backupRecord) isSaved() bool   { return !r.isFailure() && !r.IsUnsaved }

// BackupFailure is the body of POST /backup/failures. Only the client knows whether it could save a
// backup, and it may fail before it asks for one.
type BackupFailure struct {
	Cause string `json:"error"`
	// HasReceived means that the node had begun to send the backup.
	HasReceived bool `json:"received,omitzero"`
	// IsAttended means that a person has seen the error, so that it needs no alert.
	IsAttended bool `json:"attended,omitzero"`
}

// BackupHistory remembers a node's backups, and tells whether they are failing or overdue. It is
// safe for concurrent use.
type BackupHistory struct {
	// TimerLink is the symbolic link that exists while the systemd timer for this node's backups is
	// enabled, or "" if the node has no such timer. Set it before the first use.
	TimerLink string

	file         string
	dirCreatedAt time.Time
	schedule     atomic.Pointer[backupSchedule] // derived from records

	mu      sync.Mutex // guards the fields below, and serializes the writes of the file
	records []backupRecord
	// These are the start times of the latest backup, and of the latest one that was not saved.
	latestStart, unsavedStart time.Time
}

// loadBackupHistory reads the history of a data directory. An unreadable one counts as empty.
func loadBackupHistory(dataDir string) *BackupHistory {
	h := &BackupHistory{file: filepath.Join(dataDir, backupListFile), dirCreatedAt: time.Now()}
	if disk.ReadExtensibleJSON(h.file, &h.records) != nil {
		h.records = nil
	}
	// After the first start, only a restore or a new format version rewrites this file.
	if info, err := os.Stat(filepath.Join(dataDir, compat.FileName)); err == nil {
		h.dirCreatedAt = info.ModTime()
	}
	h.schedule.Store(inferBackupSchedule(h.records))
	return h
}

// Status returns the state of the node's backups. It does not wait for the data directory.
func (h *BackupHistory) Status() BackupStatus {
	return h.schedule.Load().status(time.Now(), h.timerEnabledAt(), h.dirCreatedAt)
}

// timerEnabledAt returns the zero time if the timer is not enabled. So it does if `systemctl edit` has
// changed the timer, whose schedule must then be inferred like any other.
func (h *BackupHistory) timerEnabledAt() time.Time {
	if h.TimerLink == "" {
		return time.Time{}
	}

	dropInDir := filepath.Join(h.TimerLink, "..", "..", filepath.Base(h.TimerLink)+".d")
	_, dropInErr := os.Stat(dropInDir)
	info, err := os.Lstat(h.TimerLink)
	if err != nil || dropInErr == nil {
		return time.Time{}
	}
	return info.ModTime()
}

// BackupTimes returns the times of the last 1000 backups, oldest first. It includes those that were
// not saved, because a part of them may remain.
func (h *BackupHistory) BackupTimes() (times []time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, r := range h.records {
		if !r.isFailure() {
			times = append(times, r.Manifest.CreatedAt)
		}
	}
	return times
}

// recordStart returns the start time of a new backup.
func (h *BackupHistory) recordStart() time.Time {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.latestStart = time.Now().UTC()
	return h.latestStart
}

func (h *BackupHistory) recordSent(m backupManifest) {
	h.mu.Lock()
	defer h.mu.Unlock()
	// The client's report of a failure can overtake the end of its backup.
	h.records = append(h.records, backupRecord{Manifest: m,
		IsUnsaved: m.StartedAt.Equal(h.unsavedStart), IsByTimer: !h.timerEnabledAt().IsZero()})
	h.save()
}

func (h *BackupHistory) recordFailure(f BackupFailure) {
	h.mu.Lock()
	defer h.mu.Unlock()

	// A small backup fits in the socket's buffer, so the node may have sent all of it.
	if f.HasReceived && !h.latestStart.IsZero() {
		h.unsavedStart = h.latestStart
		for i := range h.records {
			if h.records[i].Manifest.StartedAt.Equal(h.unsavedStart) {
				h.records[i].IsUnsaved = true
			}
		}
	}

	if !f.IsAttended {
		cause := strings.ToValidUTF8(f.Cause[:min(len(f.Cause), maxFailureBytes)], "")
		h.records = append(slices.DeleteFunc(h.records, backupRecord.isFailure), backupRecord{
			FailedAt: time.Now().UTC(), Failure: strings.Join(strings.Fields(cause), " ")})
	}
	h.save()
}

// save publishes a change to h.records. If the write fails, as on the full disk that has failed a
// backup, the change holds until the node restarts.
func (h *BackupHistory) save() {
	h.records = h.records[max(0, len(h.records)-maxListedBackups):]
	h.schedule.Store(inferBackupSchedule(h.records))
	_ = disk.WriteChecksummedJSON(h.file, h.records)
}
