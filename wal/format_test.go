package wal

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"forebay/wal/compat"
	"forebay/wal/disk"
)

// TestWALWithOtherFormatVersionIsRejectedAndLeftUnchanged checks that Open and Salvage reject a WAL
// that has another format version. They must not modify the WAL, so that the Forebay release that
// wrote the WAL can still open it.
func TestWALWithOtherFormatVersionIsRejectedAndLeftUnchanged(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for _, format := range []compat.Version{formatVersion - 1, formatVersion + 1} {
			cfg := testConfig(t)
			l := mustOpen(t, cfg)
			mustAppend(t, l, testMessage(1))
			mustClose(t, l)
			// Delete the empty log files that only reserve disk space. Open deletes such files
			// anyway, and the test would mistake that for a change to the WAL.
			removeAll(t, cfg.Dir, "db/*.mem")
			if err := disk.WriteChecksummedJSON(filepath.Join(cfg.Dir, highWaterMarkFileName),
				highWaterMark{FormatVersion: format, Node: 7, Seq: 1}); err != nil {
				t.Fatal(err)
			}
			entriesBefore, err := os.ReadDir(dbDir(cfg.Dir))
			if err != nil {
				t.Fatal(err)
			}
			_, openErr := Open(cfg)
			_, salvageErr := Salvage(cfg.Dir)
			_, restoreErr := Restore(strings.NewReader(backupMagic+string(rune(format))+"\x00\x07"), t.TempDir())
			for _, err := range []error{openErr, salvageErr, restoreErr} {
				if !errors.Is(err, compat.ErrIncompatible) || errors.Is(err, errCorrupt) {
					t.Errorf("format version %d: got %v, want an unsupported format error", format, err)
				}
			}
			if filesAfter, err := os.ReadDir(dbDir(cfg.Dir)); err != nil || len(filesAfter) != len(entriesBefore) {
				t.Errorf("the number of files changed from %d to %d, %v", len(entriesBefore), len(filesAfter), err)
			}
		}
	})
}

func TestNewerHighWaterMarkWithUnknownMemberIsIncompatible(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	mark := map[string]int{"format": formatVersion + 1, "unknown": 1}
	if err := disk.WriteChecksummedJSON(filepath.Join(dir, highWaterMarkFileName), mark); err != nil {
		t.Fatal(err)
	}
	if _, err := inspectWAL(dir, false); !errors.Is(err, compat.ErrIncompatible) {
		t.Errorf("got %v, want ErrIncompatible", err)
	}
}
