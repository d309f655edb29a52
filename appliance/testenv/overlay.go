package testenv

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"testing"
)

// WriteOverlay returns the path of a file for the go command's flag -overlay. The keys of
// textByFile are relative to the directory root.
func WriteOverlay(tb testing.TB, root string, textByFile map[string]string) string {
	tb.Helper()
	check := func(err error) {
		if err != nil {
			tb.Fatalf("write overlay: %v", err)
		}
	}
	dir, replacements := tb.TempDir(), map[string]string{}
	for file, text := range textByFile {
		originalPath, err := filepath.Abs(filepath.Join(root, file))
		check(err)
		editedPath := filepath.Join(dir, fmt.Sprint(len(replacements), "-", filepath.Base(file)))
		check(os.WriteFile(editedPath, []byte(text), 0o600))
		replacements[originalPath] = editedPath
	}
	overlay, err := json.Marshal(map[string]any{"Replace": replacements})
	check(err)
	overlayPath := filepath.Join(dir, "overlay.json")
	check(os.WriteFile(overlayPath, overlay, 0o600))
	return overlayPath
}
