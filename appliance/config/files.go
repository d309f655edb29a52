package config

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"

	"golang.org/x/sys/unix"
)

type Files struct {
	Path    string   // the configuration file; without one, nothing can be reloaded
	Environ []string // as os.Environ gives it
	// Environment is the name of the environment whose overlay is used. If it is empty, Environ or
	// the files name the environment. A process stays in the environment in which it was started.
	// Otherwise it could get a test's channels but keep production's database, and send
	// production's messages through the test's channels.
	Environment string
	Edits       Edits // Load reads the files as they would be after these

	historyFile string // the file from which the edits come, if they restore something: see Restoring
}

// ResolvePath returns the configuration file to read: named (from --config), else FOREBAY_CONFIG, else
// DefaultPath.
func ResolvePath(flagPath string, environ []string) string {
	return cmp.Or(flagPath, LookupEnv(environ, "FOREBAY_CONFIG"), DefaultPath)
}

// InputPaths returns the paths of all files that Load reads or would read if they existed, and of the
// secret files that c names.
func (f Files) InputPaths(c Config) []string {
	paths, _ := f.listFiles(f.DropInDir(), dropInNamePattern)
	paths = append(paths, f.Path, f.overlayPath(f.environmentName(c)))
	for _, l := range leaves(&c) {
		if l.isFilePath() && l.value.String() != "" {
			paths = append(paths, l.value.String())
		}
	}
	slices.Sort(paths)
	return slices.Compact(paths)
}

func (f Files) DropInDir() string { return filepath.Join(filepath.Dir(f.Path), "conf.d") }

var (
	dropInNamePattern = regexp.MustCompile(`^[^.].*\.yaml$`)
	// overlayNamePattern also matches .yml, which is not read but was probably meant as an overlay.
	overlayNamePattern = regexp.MustCompile(`^forebay\.[a-z0-9_-]{1,32}\.ya?ml$`)
)

func (f Files) environmentName(c Config) string {
	return cmp.Or(f.Environment, LookupEnv(f.Environ, EnvVarName("environment")), c.Environment)
}

func (f Files) overlayPath(environment string) string {
	return filepath.Join(filepath.Dir(f.Path), "forebay."+filepath.Base(environment)+".yaml")
}

// RelativeName returns the name of the file at a path.
func (f Files) RelativeName(path string) string {
	name, err := filepath.Rel(filepath.Dir(f.Path), path)
	if err != nil {
		return path
	}
	return name
}

// PathOf returns the path of the file with a name. It refuses names that are not those of
// configuration files: root writes under names that it has got from the service.
func (f Files) PathOf(name string) (string, error) {
	dir, base := filepath.Split(name)
	isMainOrOverlay := dir == "" && (base == filepath.Base(f.Path) || overlayNamePattern.MatchString(base))
	isDropIn := dir == "conf.d/" && dropInNamePattern.MatchString(base)
	if !isMainOrOverlay && !isDropIn {
		return "", fmt.Errorf("%q is not a file of this configuration; these are %s, "+
			"conf.d/NAME.yaml and forebay.ENVIRONMENT.yaml", name, filepath.Base(f.Path))
	}
	return filepath.Join(filepath.Dir(f.Path), name), nil
}

// readFile returns what a file would say after the edits.
func (f Files) readFile(path string) ([]byte, error) {
	text, edited := f.Edits[f.RelativeName(path)]
	switch {
	case !edited:
		return os.ReadFile(path)
	case text == nil:
		return nil, &fs.PathError{Op: "open", Path: path, Err: fs.ErrNotExist}
	}
	return []byte(*text), nil
}

// listFiles returns the sorted paths of the files whose names match, in a directory as it would be
// after the edits. The directory need not exist.
func (f Files) listFiles(dir string, pattern *regexp.Regexp) ([]string, error) {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("read configuration: %w", err)
	}
	exists := map[string]bool{}
	for _, e := range entries {
		exists[filepath.Join(dir, e.Name())] = true
	}
	for name, text := range f.Edits {
		exists[filepath.Join(filepath.Dir(f.Path), name)] = text != nil
	}
	var paths []string
	for _, path := range slices.Sorted(maps.Keys(exists)) {
		if exists[path] && filepath.Dir(path) == dir && pattern.MatchString(filepath.Base(path)) {
			paths = append(paths, path)
		}
	}
	return paths, nil
}

// Lock says that a command is changing the files, until it calls unlock or ends. Meanwhile the
// appliance does not read them by itself: the command asks for that, and so says who it was.
func (f Files) Lock() (unlock func(), err error) {
	dir, err := os.Open(filepath.Dir(f.Path))
	if err != nil {
		return nil, fmt.Errorf("lock the configuration: %w", err)
	}
	_ = unix.Flock(int(dir.Fd()), unix.LOCK_EX) // without locks, a change may lack its author
	return func() { _ = dir.Close() }, nil
}

// IsLocked reports whether a command has called Lock.
func (f Files) IsLocked() bool {
	dir, err := os.Open(filepath.Dir(f.Path))
	if err != nil {
		return false
	}
	defer dir.Close()
	return errors.Is(unix.Flock(int(dir.Fd()), unix.LOCK_SH|unix.LOCK_NB), unix.EWOULDBLOCK)
}
