package wal

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"forebay/wal/disk"
)

// TestALogOfAnotherFormatIsLeftAlone: nothing opens or salvages it, and the program that wrote
// it may have it back.
func TestALogOfAnotherFormatIsLeftAlone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for _, format := range []int{formatVersion - 1, formatVersion + 1} {
			cfg := testConfig(t)
			l := openTest(t, cfg)
			mustAppend(t, l, testMessage(1))
			closeTest(t, l)
			removeAll(t, cfg.Dir, "db/*.mem") // the ballast, which every start gives up
			if err := disk.WriteChecksummedJSON(filepath.Join(cfg.Dir, highWaterFileName), highWaterMark{Format: format, Node: 7, Seq: 1}); err != nil {
				t.Fatal(err)
			}
			before, err := os.ReadDir(dbDir(cfg.Dir))
			if err != nil {
				t.Fatal(err)
			}
			_, opened := Open(cfg)
			_, salvaged := Salvage(cfg.Dir)
			for _, err := range []error{opened, salvaged} {
				if err == nil || !strings.Contains(err.Error(), fmt.Sprintf("this program knows %d", formatVersion)) {
					t.Errorf("a log of format %d: %v", format, err)
				}
			}
			if after, err := os.ReadDir(dbDir(cfg.Dir)); err != nil || len(after) != len(before) {
				t.Errorf("%d files became %d, %v", len(before), len(after), err)
			}
		}
	})
}
