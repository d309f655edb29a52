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

// A backup is a zip file with a member for each part of the data directory, in this order:
// partRaft, partWAL, partStore. A database is not in it, as that has backups of its own.

// Backup writes a backup while the appliance runs. The log is backed up before the store: a message
// that moves from one to the other meanwhile is then in both, which is harmless, and never in
// neither.
func (d *DataDir) Backup(ctx context.Context, w io.Writer, store sink.Store) error {
	z := zip.NewWriter(w)
	writers := map[string]func(io.Writer) error{
		partRaft:  d.cluster.WriteBackup,
		partWAL:   func(w io.Writer) error { return d.wal.Backup(ctx, w) },
		partStore: func(w io.Writer) error { return store.(*embedded.Store).Backup(ctx, w) },
	}
	for _, part := range activeParts(d.cfg) {
		// Stored, not deflated: somebody waits for the backup.
		member, err := z.CreateHeader(&zip.FileHeader{Name: part, Method: zip.Store})
		if err == nil {
			err = writers[part](member)
		}
		if err != nil {
			return fmt.Errorf("back up %s: %w", part, err)
		}
	}
	err := z.Close()
	if err == nil { // a backup that can't be added to the list is still good
		times := append(d.BackupTimes(), time.Now().UTC())
		_ = disk.WriteChecksummedJSON(filepath.Join(d.cfg.DataDir, "BACKUPS"), times[max(0, len(times)-1000):])
	}
	return err
}

func (d *DataDir) BackupTimes() (times []time.Time) {
	_ = disk.ReadChecksummedJSON(filepath.Join(d.cfg.DataDir, "BACKUPS"), &times)
	return times
}

// backupFile is an open backup whose checksums were verified.
type backupFile struct {
	*zip.ReadCloser
	members         map[string]*zip.File
	previousRaftDir string // where the replaced replicated state was moved to
}

// openBackup verifies all checksums of a backup, and that the backup is of this node.
func openBackup(file string, node uint16) (*backupFile, error) {
	z, err := zip.OpenReader(file)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) {
		return nil, fmt.Errorf("read the backup: %w", err)
	}
	if err != nil {
		return nil, fmt.Errorf("%s is not a backup, or is cut short: %w", file, err)
	}
	b := &backupFile{ReadCloser: z, members: map[string]*zip.File{}}
	for _, f := range z.File {
		b.members[f.Name] = f
		err = errors.Join(err, b.readPart(f.Name, func(r io.Reader) error { _, err := io.Copy(io.Discard, r); return err }))
	}
	if err == nil && (b.members[partRaft] == nil || b.members[partWAL] == nil) {
		err = fmt.Errorf("%s is not a backup of an appliance", file)
	}
	if err == nil {
		err = b.readPart(partWAL, func(walBackup io.Reader) error {
			backupNode, err := wal.ReadBackupNode(walBackup)
			if err == nil && backupNode != node {
				err = fmt.Errorf("it is of node %d, and the configuration says node %d; "+
					"write node: %[1]d, on whichever machine, and see that no other appliance has that number", backupNode, node)
			}
			return err
		})
	}
	if err != nil {
		return nil, errors.Join(err, z.Close())
	}
	return b, nil
}

func (b *backupFile) readPart(part string, consume func(io.Reader) error) error {
	r, err := b.members[part].Open()
	if err == nil {
		err = errors.Join(consume(r), r.Close())
	}
	if err != nil {
		return fmt.Errorf("read %s from the backup: %w", part, err)
	}
	return nil
}
