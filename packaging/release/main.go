// Command release makes what stands beside the binary in a release, so that the same commit always
// gives the same bytes:
//
//	release image    BINARY FILES VERSION OUT   a container image for `podman load` and `docker load`
//	release licenses BINARY                     the licenses of Go and of the modules inside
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
		return errors.New("say image or licenses, and the binary: see the package comment")
	}
	info, err := buildinfo.ReadFile(args[1])
	if err != nil {
		return err
	}
	switch what, rest := args[0], args[2:]; {
	case what == "image" && len(rest) == 3:
		return writeImage(args[1], setting(info, "GOARCH"), rest[0], rest[1], rest[2])
	case what == "licenses" && len(rest) == 0:
		return writeLicences(os.Stdout, info)
	default:
		return fmt.Errorf("%s with %d arguments: see the package comment", what, len(rest))
	}
}

func setting(info *debug.BuildInfo, key string) string {
	for _, s := range info.Settings {
		if s.Key == key {
			return s.Value
		}
	}
	return ""
}

// commitTime is the time of all files: that of the commit.
func commitTime() time.Time {
	seconds, _ := strconv.ParseInt(os.Getenv("SOURCE_DATE_EPOCH"), 10, 64)
	return time.Unix(seconds, 0).UTC()
}

// writeLicences writes the licence files of Go and of each module in the binary.
func writeLicences(out *os.File, info *debug.BuildInfo) error {
	root, err := goroot()
	if err != nil {
		return fmt.Errorf("find Go's licence: %w", err)
	}
	dirs := map[string]string{"Go": root}
	names := []string{"Go"}
	for _, m := range info.Deps {
		dir, err := exec.Command("go", "list", "-C", "..", "-m", "-f", "{{.Dir}}", m.Path).Output()
		if err != nil {
			return fmt.Errorf("find the files of %s: %w", m.Path, err)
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
			if !isLicence(e) {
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
			return fmt.Errorf("%s has no licence file", name)
		}
	}
	return nil
}

func isLicence(e fs.DirEntry) bool {
	name := strings.ToUpper(e.Name())
	return !e.IsDir() && (strings.HasPrefix(name, "LICEN") || strings.HasPrefix(name, "COPYING") || strings.HasPrefix(name, "NOTICE") || strings.HasPrefix(name, "PATENTS"))
}

func goroot() (string, error) {
	root, err := exec.Command("go", "env", "GOROOT").Output()
	return strings.TrimSpace(string(root)), err
}

// zoneinfo is the file of time zones that comes with Go.
func zoneinfo() (string, error) {
	root, err := goroot()
	return filepath.Join(root, "lib", "time", "zoneinfo.zip"), err
}
