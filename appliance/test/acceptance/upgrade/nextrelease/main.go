// Command nextrelease builds a simulated next release of Forebay, so that an upgrade to new formats
// can be tested before any release has them. The simulated release is the current source with one
// more format version, which adds a field to messages, their state, Raft commands and the Raft
// snapshot, and changes the WAL's blocks and the SQL schema. The changes are in edits.go and
// testdata, and follow the rules of package compat.
//
// Usage, in any directory of the main module:
//
//	go run forebay/appliance/test/acceptance/upgrade/nextrelease OUTPUT
package main

import (
	"embed"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"forebay/appliance/test/testenv"
	"forebay/wal/compat"
)

// additions holds the files that the simulated release adds. In these files, PREVIOUS_FORMAT and
// NEXT_FORMAT stand for the release's two format versions.
//
//go:embed testdata
var additions embed.FS

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: nextrelease OUTPUT")
	}
	if err := build(os.Args[1]); err != nil {
		log.Fatal(err)
	}
}

// build compiles the simulated release with an overlay, so no source file changes on disk.
func build(output string) error {
	files, err := changedFiles()
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "nextrelease")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	replacements := map[string]string{}
	for path, text := range files {
		replacement := filepath.Join(dir, fmt.Sprint(len(replacements), "-", filepath.Base(path)))
		replacements[path] = replacement
		if err := os.WriteFile(replacement, []byte(text), 0o600); err != nil {
			return err
		}
	}
	overlay, err := json.Marshal(map[string]any{"Replace": replacements})
	if err != nil {
		return err
	}
	overlayPath := filepath.Join(dir, "overlay.json")
	if err := os.WriteFile(overlayPath, overlay, 0o600); err != nil {
		return err
	}
	cmd := exec.Command("go", "build", "-overlay", overlayPath, "-o", output,
		"-ldflags", "-s -w -X main.version=999.0.0-simulated -X main.builtForTests=true",
		"forebay/appliance/cmd/forebay")
	cmd.Stderr = os.Stderr
	return cmd.Run()
}

// changedFiles returns the content of each added or edited file, by absolute path.
func changedFiles() (map[string]string, error) {
	goMod, err := exec.Command("go", "env", "GOMOD").Output()
	if err != nil {
		return nil, fmt.Errorf("find the module: %w", err)
	}
	root := filepath.Dir(string(goMod))
	migrations, err := filepath.Glob(filepath.Join(root, "sink/store/postgres/migrations/*.sql"))
	if err != nil {
		return nil, err
	}
	destinations := map[string]string{
		"compat.go": "wal/compat/next_release.go",
		"wal.go":    "wal/next_release.go",
	}
	for i, name := range []string{"expand.sql", "index.sql", "contract.sql"} {
		number := len(migrations) + 1 + i
		destinations[name] = fmt.Sprintf("sink/store/postgres/migrations/%04d_%s", number, name)
	}
	newest := compat.Supported().Newest
	versions := strings.NewReplacer(
		"PREVIOUS_FORMAT", fmt.Sprint(newest), "NEXT_FORMAT", fmt.Sprint(newest+1))
	files, err := readInheritedOverlay()
	if err != nil {
		return nil, fmt.Errorf("read the overlay in GOFLAGS: %w", err)
	}
	for name, destination := range destinations {
		text, err := additions.ReadFile("testdata/" + name)
		if err != nil {
			return nil, err
		}
		files[filepath.Join(root, destination)] = versions.Replace(string(text))
	}
	for _, e := range edits {
		path := filepath.Join(root, e.file)
		if files[path] == "" {
			text, err := os.ReadFile(path)
			if err != nil {
				return nil, err
			}
			files[path] = string(text)
		}
		if n := strings.Count(files[path], e.oldText); n != 1 {
			return nil, fmt.Errorf("%s contains %q %d times, want exactly once: adapt the edits "+
				"in appliance/test/acceptance/upgrade/nextrelease/edits.go", e.file, e.oldText, n)
		}
		files[path] = strings.Replace(files[path], e.oldText, versions.Replace(e.newText), 1)
	}
	return files, nil
}

// readInheritedOverlay returns the content of each file that an overlay in GOFLAGS replaces.
func readInheritedOverlay() (map[string]string, error) {
	files := map[string]string{}
	replacements, err := testenv.InheritedOverlay()
	if err != nil {
		return nil, err
	}
	for path, replacement := range replacements {
		text, err := os.ReadFile(replacement)
		if err != nil {
			return nil, err
		}
		files[path] = string(text)
	}
	return files, nil
}
