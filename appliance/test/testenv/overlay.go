package testenv

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"testing"
)

// lastOverlayFlag matches the flag with or without quotes around it.
var lastOverlayFlag = regexp.MustCompile(`.*(?:"-overlay=([^"]+)"|(?:^| )-overlay=(\S+))`)

// InheritedOverlay returns the replacement of each file in the overlay that GOFLAGS names, if any.
// That is how Badger's patch and mutants are applied. The go command uses only the last overlay, so
// a new one must include these files.
func InheritedOverlay() (map[string]string, error) {
	overlay := struct{ Replace map[string]string }{map[string]string{}}
	m := lastOverlayFlag.FindStringSubmatch(os.Getenv("GOFLAGS"))
	if m == nil {
		return overlay.Replace, nil
	}
	text, err := os.ReadFile(m[1] + m[2])
	if err == nil {
		err = json.Unmarshal(text, &overlay)
	}
	return overlay.Replace, err
}

// WriteOverlay returns the path of a file for the go command's flag -overlay. The keys of
// textByFile are relative to the directory root. The overlay includes InheritedOverlay.
func WriteOverlay(tb testing.TB, root string, textByFile map[string]string) string {
	tb.Helper()
	check := func(err error) {
		if err != nil {
			tb.Fatalf("write overlay: %v", err)
		}
	}
	dir := tb.TempDir()
	replacements, err := InheritedOverlay()
	check(err)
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
