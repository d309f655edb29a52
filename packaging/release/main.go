// Command release builds the release artifacts that accompany the binary. Its output is
// reproducible: the same commit always produces the same bytes.
//
//	release image    BINARY FILES VERSION OUT   write a container image for `podman load` and `docker load`
//	release licenses BINARY                     print the licenses of Go and of the modules in the binary
//
// FILES is a directory that contains LICENSES and forebay.yaml.
package main

import (
	"debug/buildinfo"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"strings"
	"time"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "release:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	if len(args) < 2 {
		return errors.New("usage: release image BINARY FILES VERSION OUT | release licenses BINARY")
	}
	info, err := buildinfo.ReadFile(args[1])
	if err != nil {
		return err
	}
	switch command, rest := args[0], args[2:]; {
	case command == "image" && len(rest) == 3:
		return writeImage(args[1], buildSetting(info, "GOARCH"), rest[0], rest[1], rest[2])
	case command == "licenses" && len(rest) == 0:
		return writeLicenses(os.Stdout, info)
	default:
		return fmt.Errorf("unknown command %s or wrong number of arguments (%d after the "+
			"binary): see the package comment", command, len(rest))
	}
}

// buildSetting returns the value of a build setting such as GOARCH, or "" if the binary lacks it.
func buildSetting(info *debug.BuildInfo, key string) string {
	for _, s := range info.Settings {
		if s.Key == key {
			return s.Value
		}
	}
	return ""
}

// commitTime returns the commit time from SOURCE_DATE_EPOCH. All files get this timestamp.
func commitTime() time.Time {
	seconds, _ := strconv.ParseInt(os.Getenv("SOURCE_DATE_EPOCH"), 10, 64)
	return time.Unix(seconds, 0).UTC()
}

// writeLicenses writes the license files of Go and of each module in the binary.
func writeLicenses(out *os.File, info *debug.BuildInfo) error {
	root, err := findGOROOT()
	if err != nil {
		return fmt.Errorf("find Go's license: %w", err)
	}

	dirs := map[string]string{"Go": root}
	names := []string{"Go"}
	for _, m := range info.Deps {
		if strings.HasPrefix(m.Path, info.Main.Path+"/") {
			continue // Forebay's own license covers the Go client
		}
		dir, err := exec.Command("go", "list", "-C", "..", "-m", "-f", "{{.Dir}}", m.Path).Output()
		if err != nil {
			return fmt.Errorf("find directory of module %s: %w", m.Path, err)
		}
		dirs[m.Path], names = strings.TrimSpace(string(dir)), append(names, m.Path)
	}

	for _, name := range names {
		found := false
		entries, err := os.ReadDir(dirs[name])
		if err != nil {
			return err
		}

		for _, e := range entries {
			if !isLicenseFile(e) {
				continue
			}
			text, err := os.ReadFile(filepath.Join(dirs[name], e.Name()))
			if err != nil {
				return err
			}
			found = true
			fmt.Fprintf(out, "==== %s: %s\n\n%s\n\n", name, e.Name(), strings.TrimSpace(string(text)))
		}
		if !found {
			return fmt.Errorf("%s has no license file", name)
		}
	}
	return nil
}

func isLicenseFile(e fs.DirEntry) bool {
	name := strings.ToUpper(e.Name())
	return !e.IsDir() && (strings.HasPrefix(name, "LICEN") || strings.HasPrefix(name, "COPYING") ||
		strings.HasPrefix(name, "NOTICE") || strings.HasPrefix(name, "PATENTS"))
}

func findGOROOT() (string, error) {
	root, err := exec.Command("go", "env", "GOROOT").Output()
	return strings.TrimSpace(string(root)), err
}

// zoneinfoPath returns the path of the time zone database that ships with Go.
func zoneinfoPath() (string, error) {
	root, err := findGOROOT()
	return filepath.Join(root, "lib", "time", "zoneinfo.zip"), err
}
