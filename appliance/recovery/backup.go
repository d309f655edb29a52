package recovery

import (
	"archive/zip"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"time"

	"forebay/sink"
	"forebay/sink/embedded"
	"forebay/wal"
	"forebay/wal/disk"
)

// backupCommentFormat is the format of a backup's zip comment. The backup contains every message
// with a sequence number up to the one in the comment, unless PostgreSQL has that message.
const backupCommentFormat = "Forebay backup, last sequence number %d"

// Backup writes a backup of the running node to w. A backup is a zip file with one member for each
// component of the data directory. The members are "raft", "wal" and "store", in that order. The
// member "store" exists only with the embedded store, because PostgreSQL has its own backup tools.
//
// Messages keep moving from the WAL to the store during the backup. The WAL is backed up first, so
// such a message is in at least one of the members "wal" and "store". The message may be in both,
// which is harmless.
func (d *DataDir) Backup(ctx context.Context, w io.Writer, store sink.Store) error {
	z := zip.NewWriter(w)
	if err := z.SetComment(fmt.Sprintf(backupCommentFormat, d.wal.Stats().LastSeq)); err != nil {
		return err
	}
	writers := map[string]func(io.Writer) error{
		componentRaft:  d.raftNode.WriteBackup,
		componentWAL:   func(w io.Writer) error { return d.wal.Backup(ctx, w) },
		componentStore: func(w io.Writer) error { return store.(*embedded.Store).Backup(ctx, w) },
	}
	for _, component := range dataDirComponentsInUse(d.cfg) {
		// Do not compress the zip entries: that would take longer, and an operator is waiting for
		// the backup.
		member, err := z.CreateHeader(&zip.FileHeader{Name: component, Method: zip.Store})
		if err == nil {
			err = writers[component](member)
		}
		if err != nil {
			return fmt.Errorf("back up %s: %w", component, err)
		}
	}
	err := z.Close()
	if err == nil { // Record the time of the backup. The backup is valid even if this write fails.
		backupTimes := append(d.BackupTimes(), time.Now().UTC())
		_ = disk.WriteChecksummedJSON(filepath.Join(d.cfg.DataDir, "BACKUPS"), backupTimes[max(0, len(backupTimes)-1000):])
	}
	return err
}

// BackupTimes returns the times of the last 1000 backups, oldest first. It returns nil if the list
// cannot be read.
func (d *DataDir) BackupTimes() (times []time.Time) {
	_ = disk.ReadChecksummedJSON(filepath.Join(d.cfg.DataDir, "BACKUPS"), &times)
	return times
}

// backupFile is an open backup whose checksums have been verified.
type backupFile struct {
	*zip.ReadCloser
	filesByName     map[string]*zip.File
	previousRaftDir string // directory to which the restore moved the old Raft state
	lastSeq         uint64 // see backupCommentFormat; 0 if the comment is missing
}

// openBackup opens a backup file and verifies all of its checksums. It also checks that the given
// node made the backup.
func openBackup(file string, node uint16) (*backupFile, error) {
	z, err := zip.OpenReader(file)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) {
		return nil, fmt.Errorf("read backup: %w", err)
	}
	if err != nil {
		return nil, fmt.Errorf("%s is not a backup or is truncated: %w", file, err)
	}
	b := &backupFile{ReadCloser: z, filesByName: map[string]*zip.File{}}
	_, _ = fmt.Sscanf(z.Comment, backupCommentFormat, &b.lastSeq)
	for _, f := range z.File {
		b.filesByName[f.Name] = f
		err = errors.Join(err, b.readComponentData(f.Name, func(r io.Reader) error {
			_, err := io.Copy(io.Discard, r)
			return err
		}))
	}
	if err == nil && (b.filesByName[componentRaft] == nil || b.filesByName[componentWAL] == nil) {
		err = fmt.Errorf("%s is not a Forebay backup", file)
	}
	if err == nil {
		err = b.readComponentData(componentWAL, func(walBackup io.Reader) error {
			backupNodeID, err := wal.ReadBackupNode(walBackup)
			if err == nil && backupNodeID != node {
				err = fmt.Errorf("the backup is from node %d, but the configuration says node "+
					"%d; to restore it on this machine, set node: %[1]d and make sure that no "+
					"other node uses that ID", backupNodeID, node)
			}
			return err
		})
	}
	if err != nil {
		return nil, errors.Join(err, z.Close())
	}
	return b, nil
}

func (b *backupFile) readComponentData(component string, consume func(io.Reader) error) error {
	r, err := b.filesByName[component].Open()
	if err == nil {
		err = errors.Join(consume(r), r.Close())
	}
	if err != nil {
		return fmt.Errorf("read %s from backup: %w", component, err)
	}
	return nil
}
