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

// Files identifies the sources of a configuration: the main file, the drop-ins (conf.d/*.yaml), the
// environment's overlay (forebay.ENV.yaml), and the environment variables.
type Files struct {
	Path    string   // the main file; if empty, the configuration cannot be reloaded
	Environ []string // in the format of os.Environ
	// Environment is the name of the deployment environment, such as "production". It selects the
	// overlay file, forebay.ENV.yaml. If Environment is empty, the name is taken from the variables
	// in Environ or from the configuration files.
	//
	// A running node sets Environment to the name that it started with, so that a reload cannot
	// switch environments. Such a switch could activate the test environment's channels while the
	// node keeps its production database. Production messages would then be sent through the test
	// channels.
	Environment string
	Edits       FileEdits // unsaved changes; Load behaves as if they were already in the files
	// DevDataDir is set by `forebay serve --dev`. If it is not empty, the sources are applied on top
	// of the development defaults, and DevDataDir is the default data directory.
	DevDataDir string
	// LacksDefaultFile means that no main file was named, and that FindFiles found none. If a
	// variable sets the data directory, the missing file then counts as empty.
	LacksDefaultFile bool

	// historyFile is set during a rollback. It is the path of the configuration history file from
	// which Edits was read; see WithRestoredContents.
	historyFile string
}

// FindFiles returns the sources of a process's configuration. The main file is flagPath (from
// --config) if set, otherwise FOREBAY_CONFIG, otherwise DefaultPath.
func FindFiles(flagPath string, environ []string) Files {
	if named := cmp.Or(flagPath, LookupEnv(environ, "FOREBAY_CONFIG")); named != "" {
		return Files{Path: named, Environ: environ}
	}
	_, err := os.Lstat(DefaultPath)
	isMissing := errors.Is(err, fs.ErrNotExist)
	return Files{Path: DefaultPath, Environ: environ, LacksDefaultFile: isMissing}
}

// IsDevMode reports whether the sources are those of `forebay serve --dev`.
func (f Files) IsDevMode() bool { return f.DevDataDir != "" }

// defaults returns the configuration on top of which the sources are applied.
func (f Files) defaults() Config {
	if f.IsDevMode() {
		return devDefaults(f.DevDataDir)
	}
	return defaultConfig()
}

// InputPaths returns, in sorted order, the paths of the configuration files and of the secret files
// that c refers to. The result includes configuration files that do not exist but that Load would
// read if they did, and those that Load warns about. secretPaths must be c.SecretPaths().
func (f Files) InputPaths(c Config, secretPaths []string) []string {
	paths, _ := f.listFiles(f.DropInDir(), dropInNamePattern)
	paths = append(paths, f.Path, f.overlayPath(f.environmentName(c)))
	paths = slices.Concat(paths, secretPaths, f.ignoredFiles())
	slices.Sort(paths)
	return slices.Compact(paths)
}

// SecretPaths returns the paths of the files that c refers to. It visits every setting of every
// provider, so a caller that polls the files should keep the result.
func (c *Config) SecretPaths() (paths []string) {
	for _, l := range leafSettingsOf(c) {
		paths = append(paths, l.filePaths()...)
	}
	for _, path := range c.MissingPaths {
		paths = append(paths, path.Reveal())
	}
	slices.Sort(paths)
	return slices.Compact(paths)
}

// CheckPermissions returns Problems for the configuration files, and the files that c names, which
// the calling thread has no permission to read. user is the name of that thread's user. systemd
// credentials are not checked, because systemd grants access to them.
func (f Files) CheckPermissions(c Config, s ValueSources, user string) error {
	var problems Problems
	check := func(key string, paths []string) {
		for _, path := range paths {
			// O_NONBLOCK keeps a named pipe from blocking the call.
			file, err := os.OpenFile(path, os.O_RDONLY|unix.O_NONBLOCK, 0)
			if err == nil {
				_ = file.Close()
			} else if errors.Is(err, fs.ErrPermission) && !IsSystemdCredentialError(err) {
				text := fmt.Sprintf("the service's user %s cannot read %s; change the group or "+
					"the mode of this path or of its directories", user, path)
				problems = append(problems, Problem{Key: key, Message: text})
			}
		}
	}
	check("", append([]string{f.DropInDir()}, s.Files...))
	for _, l := range leafSettingsOf(&c) {
		if !c.isOfDisabledChannel(l.Key) {
			check(l.Key, l.filePaths())
		}
	}
	return problems.withLocations(s).asError()
}

// DropInDir returns the path of the conf.d directory, which is next to the main configuration file.
func (f Files) DropInDir() string { return filepath.Join(filepath.Dir(f.Path), "conf.d") }

var (
	dropInNamePattern = regexp.MustCompile(`^[^.].*\.yaml$`)
	// overlayNamePattern matches the names of per-environment files (forebay.ENV.yaml). It
	// deliberately matches the extension .yml too. Forebay does not load a .yml file, but whoever
	// created one probably expected it to be loaded.
	overlayNamePattern = regexp.MustCompile(`^forebay\.[a-z0-9_-]{1,32}\.ya?ml$`)

	// These patterns match the names that would be loaded if they ended in .yaml.
	ignoredDropInPattern = regexp.MustCompile(`^[^.].*\.yml$`)
	ignoredNamePattern   = regexp.MustCompile(`^forebay(\.[a-z0-9_-]{1,32})?\.yml$`)
)

// ignoredFiles returns the paths of the .yml files that were probably meant to be loaded.
func (f Files) ignoredFiles() []string {
	// Load reports the errors that matter.
	dropIns, _ := f.listFiles(f.DropInDir(), ignoredDropInPattern)
	others, _ := f.listFiles(filepath.Dir(f.Path), ignoredNamePattern)
	isMain := func(path string) bool { return path == filepath.Clean(f.Path) }
	return slices.DeleteFunc(slices.Concat(others, dropIns), isMain)
}

func (f Files) environmentName(c Config) string {
	return cmp.Or(f.Environment, LookupEnv(f.Environ, EnvVarName("environment")), c.Environment)
}

func (f Files) overlayPath(environment string) string {
	return filepath.Join(filepath.Dir(f.Path), "forebay."+filepath.Base(environment)+".yaml")
}

// RelativeName returns path relative to the directory of the main configuration file. Files.Edits
// identifies files by such relative names.
func (f Files) RelativeName(path string) string {
	name, err := filepath.Rel(filepath.Dir(f.Path), path)
	if err != nil {
		return path
	}
	return name
}

// PathOf is the inverse of RelativeName. It accepts only the names of the main configuration file,
// drop-in files and overlay files. This is a security check: a configuration rollback writes files
// as root, but gets the file names from the unprivileged Forebay service.
func (f Files) PathOf(name string) (string, error) {
	dir, base := filepath.Split(name)
	isMainOrOverlay := dir == "" && (base == filepath.Base(f.Path) || overlayNamePattern.MatchString(base))
	isDropIn := dir == "conf.d/" && dropInNamePattern.MatchString(base)
	if !isMainOrOverlay && !isDropIn {
		return "", fmt.Errorf("%q is not part of this configuration; valid files are %s, "+
			"conf.d/NAME.yaml and forebay.ENVIRONMENT.yaml", name, filepath.Base(f.Path))
	}
	return filepath.Join(filepath.Dir(f.Path), name), nil
}

// readFile returns the content of a file with f.Edits applied.
func (f Files) readFile(path string) ([]byte, error) {
	text, edited := f.Edits[f.RelativeName(path)]
	switch {
	case !edited:
		content, err := os.ReadFile(path)
		isOptional := path == f.Path && f.LacksDefaultFile &&
			LookupEnv(f.Environ, EnvVarName("data_dir")) != ""
		if isOptional && errors.Is(err, fs.ErrNotExist) {
			return nil, nil
		}
		return content, err
	case text == nil:
		return nil, &fs.PathError{Op: "open", Path: path, Err: fs.ErrNotExist}
	}
	return []byte(*text), nil
}

// listFiles returns the sorted paths of the files in dir whose names match pattern, with f.Edits
// applied. The directory does not have to exist.
func (f Files) listFiles(dir string, pattern *regexp.Regexp) ([]string, error) {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("read configuration: %w", err)
	}
	existingPaths := map[string]bool{}
	for _, e := range entries {
		existingPaths[filepath.Join(dir, e.Name())] = true
	}
	for name, text := range f.Edits {
		existingPaths[filepath.Join(filepath.Dir(f.Path), name)] = text != nil
	}
	var paths []string
	for _, path := range slices.Sorted(maps.Keys(existingPaths)) {
		if existingPaths[path] && filepath.Dir(path) == dir && pattern.MatchString(filepath.Base(path)) {
			paths = append(paths, path)
		}
	}
	return paths, nil
}

// Lock takes an advisory file lock, to signal that a CLI command is changing the configuration
// files. The lock is held until unlock is called or the process exits. While the lock is held, the
// server does not reload automatically. The CLI command requests the reload itself, so that the
// change is attributed to the user who ran the command.
func (f Files) Lock() (unlock func(), err error) {
	dir, err := os.Open(filepath.Dir(f.Path))
	if err != nil {
		return nil, fmt.Errorf("lock configuration: %w", err)
	}
	// Ignore a failure to lock. At worst, the server reloads the changed files before the command
	// requests a reload. The change is then recorded without the user's name.
	_ = unix.Flock(int(dir.Fd()), unix.LOCK_EX)
	return func() { _ = dir.Close() }, nil
}

// IsLocked reports whether any process holds the lock taken by Lock.
func (f Files) IsLocked() bool {
	dir, err := os.Open(filepath.Dir(f.Path))
	if err != nil {
		return false
	}
	defer dir.Close()
	return errors.Is(unix.Flock(int(dir.Fd()), unix.LOCK_SH|unix.LOCK_NB), unix.EWOULDBLOCK)
}
