package config

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"golang.org/x/sys/unix"

	"forebay/wal/disk"
)

// Edits are new texts for configuration files; nil removes a file. A file's name is its path from
// the directory of the main file, such as conf.d/20-database.yaml.
type Edits map[string]*string

// Restoring returns the files with the edits after which Load would read these texts, and no others.
//
// keptIn is the service's private file that had the texts. They may contain secrets, and nobody
// remembers who could read them. So a file that comes back gets that file's group, and others can't
// read it.
func (f Files) Restoring(texts map[string]string, keptIn string) (Files, error) {
	present, err := f.filesIn(f.Directory(), dropInName)
	if err != nil {
		return f, err
	}
	overlay := f.overlay(f.Environment)
	if _, err := os.Stat(overlay); err == nil {
		present = append(present, overlay)
	}
	edits := Edits{}
	for _, path := range present {
		edits[f.Name(path)] = nil
	}
	for name, text := range texts {
		edits[name] = &text
		now, err := os.ReadFile(filepath.Join(filepath.Dir(f.Path), name))
		if err == nil && string(now) == text {
			delete(edits, name)
		}
	}
	f.Edits, f.keptIn = edits, keptIn
	return f, nil
}

// Write makes the edits. If this process may not make one of them, it makes none.
//
// A file that is removed is kept as NAME.removed.
func (f Files) Write() error {
	paths := map[string]*string{}
	for name, text := range f.Edits {
		path, err := f.PathOf(name)
		if err != nil {
			return err
		}
		if err := writable(path, text == nil); err != nil {
			return err
		}
		paths[path] = text
	}
	for path, text := range paths {
		if err := f.write(path, text); err != nil {
			return fmt.Errorf("write %s: %w", path, err)
		}
	}
	return nil
}

// writable returns why a file can't be written, made or removed.
func writable(path string, remove bool) error {
	subject := path
	if remove {
		subject = filepath.Dir(path)
	}
	err := unix.Access(subject, unix.W_OK)
	for errors.Is(err, fs.ErrNotExist) && subject != filepath.Dir(subject) {
		subject = filepath.Dir(subject)
		err = unix.Access(subject, unix.W_OK)
	}
	if err != nil {
		return fmt.Errorf("%s cannot be written: %w", path, err)
	}
	return nil
}

func (f Files) write(path string, text *string) error {
	if text == nil {
		return os.Rename(path, path+".removed")
	}
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target // a link stays one
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	err := disk.ReplaceFile(path, f.accessFor(path), func(w io.Writer) error {
		_, err := io.WriteString(w, *text)
		return err
	})
	// A file that is mounted by itself can't be replaced, nor can one in somebody else's directory.
	mounted := errors.Is(err, unix.EBUSY) || errors.Is(err, unix.EROFS)
	if mounted || errors.Is(err, fs.ErrPermission) {
		return os.WriteFile(path, []byte(*text), 0o640)
	}
	return err
}

func accessOf(path string) (a disk.Permissions, there bool) {
	info, err := os.Stat(path)
	if err != nil {
		return a, false
	}
	sys := info.Sys().(*syscall.Stat_t)
	return disk.Permissions{UID: int(sys.Uid), GID: int(sys.Gid), Mode: info.Mode().Perm() & 0o666}, true
}

// accessFor returns what a file is to have when it is written. It keeps what it has. A new one is
// like the main file, or else like its directory, so the service can read it.
func (f Files) accessFor(path string) disk.Permissions {
	if own, there := accessOf(path); there {
		return own
	}
	like, there := accessOf(f.Path)
	if !there {
		like, _ = accessOf(filepath.Dir(path))
	}
	if service, restored := accessOf(f.keptIn); restored {
		like.GID = service.GID
		like.Mode &^= 0o007
	}
	return like
}
