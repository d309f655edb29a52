//go:build system

package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/test/appliancetest"
	"forebay/wal/badgerfile"
)

// A backup stops at the reserve, which depends on whether the WAL is on the same file system.
func TestBackupNeverFillsItsDisk(t *testing.T) {
	const mib = 1 << 20
	image := appliancetest.NewDiskImage(t, 64)
	for _, tc := range []struct {
		dataDir   string
		backupMiB int
		wantError string
	}{
		{image.Path, 20, ""},
		{image.Path, 24, "18 MiB must stay free: the WAL needs that space"},
		{t.TempDir(), 34, ""},
		{t.TempDir(), 38, "MiB must stay free: delete old backups"},
		{t.TempDir(), 50, "MiB must stay free: delete old backups"}, // not ENOSPC
	} {
		image.Fill(40 * mib)
		f := newFakeAdmin(t, map[string]string{
			"GET /config": fmt.Sprintf(`{"values":{"data_dir":%q}}`, tc.dataDir),
			"GET /status": fmt.Sprintf(`{"wal":{"min_free_bytes":%d,"disk_limit_bytes":%d}}`,
				5*mib, 8*mib),
			"GET /backup": strings.Repeat("x", tc.backupMiB*mib),
		})
		file := filepath.Join(image.Path, "backup.zip")
		o := runCommand(t, f.dir, nil, "backup", file)
		wantSuccess := tc.wantError == ""
		if (o.exitCode == exitOK) != wantSuccess || !strings.Contains(o.stderr, tc.wantError) {
			t.Errorf("%+v: got %+v", tc, o)
		}
		if err := os.Remove(file); (err == nil) != wantSuccess {
			t.Errorf("%+v: remove the backup: %v", tc, err)
		}
		if free, err := badgerfile.FreeBytes(image.Path); err != nil || free < 39*mib {
			t.Errorf("%+v: %d bytes are free afterward (%v), want 40 MiB", tc, free, err)
		}
	}
}
