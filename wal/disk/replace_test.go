package disk

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"
)

func TestReplaceIsAtomicAndLeavesNoTemporaryFiles(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "file")
	if err := os.WriteFile(filepath.Join(dir, ".file.forebay-1"), []byte("left by a crash"), 0o600); err != nil {
		t.Fatal(err)
	}
	groupReadable := Permissions{UID: os.Getuid(), GID: os.Getgid(), Mode: 0o640}
	for _, step := range []struct {
		perm     Permissions
		text     string
		writeErr error
		wantText string
		wantMode os.FileMode
	}{
		{OwnerOnlyPermissions, "first", nil, "first", 0o600},
		{groupReadable, "partial", io.ErrUnexpectedEOF, "first", 0o600},
		{groupReadable, "second", nil, "second", 0o640},
	} {
		err := ReplaceFile(path, step.perm, func(w io.Writer) error {
			_, err := io.WriteString(w, step.text)
			return errors.Join(err, step.writeErr)
		})
		if !errors.Is(err, step.writeErr) {
			t.Fatalf("writing %q: got %v, want %v", step.text, err, step.writeErr)
		}
		info, err := os.Stat(path)
		if err != nil {
			t.Fatal(err)
		}
		text, _ := os.ReadFile(path)
		entries, _ := os.ReadDir(dir)
		if string(text) != step.wantText || info.Mode() != step.wantMode || len(entries) != 1 {
			t.Errorf("after writing %q: the file has %q and mode %v, and the directory has %v",
				step.text, text, info.Mode(), entries)
		}
	}
}
