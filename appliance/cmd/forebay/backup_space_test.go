package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/internal/monitor"
)

func TestReserveForWAL(t *testing.T) {
	const mib = 1 << 20
	for name, tc := range map[string]struct{ walMiB, freeMiB, wantMiB int64 }{
		"room for a full WAL":      {1000, 50_000, 11_000},
		"WAL above its limit":      {10_500, 50_000, 2000},
		"no room for a full WAL":   {1000, 5000, 2500},
		"little room to spare":     {1000, 12_000, 6000},
		"near the node's minimum":  {1000, 2010, 2000},
		"below the node's minimum": {1000, 500, 2000},
	} {
		status := monitor.WALStatus{
			DiskBytes: uint64(tc.walMiB) * mib, DiskLimitBytes: 10_000 * mib, MinFreeBytes: 1000 * mib}
		if got := reserveForWAL(status, tc.freeMiB*mib); got != tc.wantMiB*mib {
			t.Errorf("%s: got %d MiB, want %d", name, got/mib, tc.wantMiB)
		}
	}
}

func TestVolumesOfOnePoolShareSpace(t *testing.T) {
	data := volume{device: 1, freeBytes: 1000}
	for other, want := range map[volume]bool{
		{1, 500}: true, {2, 995}: true, {2, 1005}: true, {2, 500}: false, {2, 2000}: false,
	} {
		if got := data.sharesSpaceWith(other); got != want {
			t.Errorf("%+v: got %v, want %v", other, got, want)
		}
	}
}

func TestBackupThatWouldTakeSpaceOfWALKeepsOldFile(t *testing.T) {
	for _, dataDir := range []string{t.TempDir(), "/does/not/exist", "relative"} {
		f := newFakeAdmin(t, map[string]string{
			"GET /config": fmt.Sprintf(`{"values":{"data_dir":%q}}`, dataDir),
			"GET /status": fmt.Sprintf(`{"wal":{"min_free_bytes":%d}}`, 1<<60),
			"GET /backup": "new",
		})
		dir := t.TempDir()
		file := filepath.Join(dir, "backup.zip")
		if err := os.WriteFile(file, []byte("old"), 0o600); err != nil {
			t.Fatal(err)
		}
		o := runCommand(t, f.dir, nil, "backup", "--force", file)
		if o.exitCode != exitFailure || !strings.Contains(o.stderr, "the WAL needs that space") {
			t.Errorf("data_dir %s: got %+v, want an error about the WAL's space", dataDir, o)
		}
		content, _ := os.ReadFile(file)
		if entries, _ := os.ReadDir(dir); string(content) != "old" || len(entries) != 1 {
			t.Errorf("data_dir %s: got %q in %v, want only the old file", dataDir, content, entries)
		}
	}
}
