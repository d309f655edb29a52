package wal

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/badgerfile"
	"forebay/wal/compat"
)

// backupMagic is the first bytes of every WAL backup. After it come formatVersion (1 byte), the
// node ID (2 bytes) and the data in Badger's own backup format. A WAL backup has no checksum of its
// own, because the enclosing backup file has one (see package recovery).
const backupMagic = "FBWAL\x00\x00"

// Backup writes a consistent snapshot of the WAL to w. The WAL stays usable in the meantime.
func (l *Log) Backup(ctx context.Context, w io.Writer) error {
	header := binary.BigEndian.AppendUint16(append([]byte(backupMagic), formatVersion), l.cfg.Node)
	if _, err := w.Write(header); err != nil {
		return err
	}
	if err := l.db.Backup(ctx, w); err != nil {
		return fmt.Errorf("back up WAL: %w", err)
	}
	return nil
}

// Restore creates a WAL in dir from the backup in r. The directory must be empty or must not exist.
//
// Some messages in the backup may have been drained to the store since the backup was taken. They
// will be drained again, which is harmless because the store deduplicates messages. The caller must
// use AdvanceSequenceTo to skip the sequence numbers and IDs that the node has issued since the
// backup.
func Restore(r io.Reader, dir string) (s IntegritySummary, err error) {
	err = badgerfile.CreateDirAtomically(dir, func(tmpDir string) error {
		node, err := ReadBackupNode(r)
		if err != nil {
			return err
		}
		options := badgerOptions(dbDir(tmpDir), defaultMemTableSize)
		err = badgerfile.LoadBackup(options, r, func(*badger.DB) error { return nil })
		if err = errors.Join(err, writeHighWaterMark(tmpDir, node, checkpoint{})); err != nil {
			return err
		}
		insp, err := inspectWAL(tmpDir, false)
		if err != nil {
			return err
		}
		if len(insp.findings) > 0 {
			return fmt.Errorf("backup is corrupt: %s", insp.findings[0])
		}
		s = insp.summary()
		return writeHighWaterMark(tmpDir, node, insp.checkpoint)
	})
	if err != nil {
		return IntegritySummary{}, fmt.Errorf("restore WAL: %w", err)
	}
	return s, nil
}

// ReadBackupNode reads a backup's header from r and returns the number of the node whose WAL was
// backed up. The error wraps compat.ErrIncompatible if this release cannot read the backup.
func ReadBackupNode(r io.Reader) (node uint16, err error) {
	var header [len(backupMagic) + 1 + 2]byte
	_, err = io.ReadFull(r, header[:])
	if err != nil || string(header[:len(backupMagic)]) != backupMagic {
		return 0, errors.New("not a WAL backup")
	}
	tag := compat.Version(header[len(backupMagic)])
	if err := readableFormats.Check("the WAL in the backup", tag); err != nil {
		return 0, err
	}
	return binary.BigEndian.Uint16(header[len(backupMagic)+1:]), nil
}
