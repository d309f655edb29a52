package wal

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/badgerfile"
)

// backupMagic is the beginning of a backup. The number of the node follows in 2 bytes, and then
// Badger's own format. There is no checksum, since the file of which this is a part has one
// (package recovery).
const backupMagic = "FBWAL\x00\x00" + string(rune(formatVersion))

// Backup writes a copy of the log as it is at one moment, while the log is in use.
func (l *Log) Backup(ctx context.Context, w io.Writer) error {
	header := binary.BigEndian.AppendUint16([]byte(backupMagic), l.cfg.Node)
	if _, err := w.Write(header); err != nil {
		return err
	}
	if err := l.db.Backup(ctx, w); err != nil {
		return fmt.Errorf("back up the log: %w", err)
	}
	return nil
}

// Restore makes a log from a backup, in dir, which must be empty or not exist. Messages that were
// completed after the backup are returned by Next again, which is harmless, as the store recognizes
// them. Advance must be told which numbers and ids the node has issued since.
func Restore(r io.Reader, dir string) (s Summary, err error) {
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
		insp, err := inspect(tmpDir, false)
		if err != nil {
			return err
		}
		if len(insp.findings) > 0 {
			return fmt.Errorf("the backup is damaged: %s", insp.findings[0])
		}
		s = insp.summary()
		return writeHighWaterMark(tmpDir, node, insp.checkpoint)
	})
	if err != nil {
		return Summary{}, fmt.Errorf("restore the log: %w", err)
	}
	return s, nil
}

// ReadBackupNode reads from the beginning of a backup which node's log it is of.
func ReadBackupNode(r io.Reader) (node uint16, err error) {
	var header [len(backupMagic) + 2]byte
	_, err = io.ReadFull(r, header[:])
	if err != nil || string(header[:len(backupMagic)]) != backupMagic {
		return 0, errors.New("this is not a backup of a log")
	}
	return binary.BigEndian.Uint16(header[len(backupMagic):]), nil
}
