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
	start := binary.BigEndian.AppendUint16([]byte(backupMagic), l.cfg.Node)
	if _, err := w.Write(start); err != nil {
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
	err = badgerfile.CreateDirAtomically(dir, func(fresh string) error {
		node, err := BackupNode(r)
		if err != nil {
			return err
		}
		options := badgerOptions(dbDir(fresh), defaultMemTable)
		err = badgerfile.LoadBackup(options, r, func(*badger.DB) error { return nil })
		if err = errors.Join(err, writeHighWater(fresh, node, head{})); err != nil {
			return err
		}
		rec, err := inspect(fresh, false)
		if err != nil {
			return err
		}
		if len(rec.found) > 0 {
			return fmt.Errorf("the backup is damaged: %s", rec.found[0])
		}
		s = rec.summary()
		return writeHighWater(fresh, node, rec.head)
	})
	if err != nil {
		return Summary{}, fmt.Errorf("restore the log: %w", err)
	}
	return s, nil
}

// BackupNode reads from the beginning of a backup which node's log it is of.
func BackupNode(r io.Reader) (node uint16, err error) {
	var start [len(backupMagic) + 2]byte
	_, err = io.ReadFull(r, start[:])
	if err != nil || string(start[:len(backupMagic)]) != backupMagic {
		return 0, errors.New("this is not a backup of a log")
	}
	return binary.BigEndian.Uint16(start[len(backupMagic):]), nil
}
