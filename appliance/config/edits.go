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

// FileEdits maps the names of configuration files to their new contents. A nil value removes the
// file. Names are relative to the main file's directory, such as conf.d/20-database.yaml.
type FileEdits map[string]*string

// WithRestoredContents returns a copy of f whose Edits restore an earlier set of configuration
// files. contentsByFile maps the relative name of each of those files to its content. The Edits
// also remove every drop-in or overlay file that is not in contentsByFile.
//
// historyFile is the path of the configuration history from which contentsByFile was read. The
// history does not record permissions. Because the files may contain secrets, a recreated file gets
// restrictive permissions: its group is the group of historyFile, and other users have no access.
func (f Files) WithRestoredContents(contentsByFile map[string]string, historyFile string) (Files, error) {
	dropInFiles, err := f.listFiles(f.DropInDir(), dropInNamePattern)
	if err != nil {
		return f, err
	}
	overlay := f.overlayPath(f.Environment)
	if _, err := os.Stat(overlay); err == nil {
		dropInFiles = append(dropInFiles, overlay)
	}
	edits := FileEdits{}
	for _, path := range dropInFiles {
		edits[f.RelativeName(path)] = nil
	}
	for name, text := range contentsByFile {
		edits[name] = &text
		current, err := f.readFile(filepath.Join(filepath.Dir(f.Path), name))
		if err == nil && string(current) == text {
			delete(edits, name)
		}
	}
	f.Edits, f.historyFile = edits, historyFile
	return f, nil
}

// WriteEdits writes f.Edits to disk. It checks all permissions first, and writes nothing if any
// file is not writable.
//
// A removed file is renamed to NAME.removed instead of being deleted.
func (f Files) WriteEdits() error {
	textByPath := map[string]*string{}
	for name, text := range f.Edits {
		path, err := f.PathOf(name)
		if err != nil {
			return err
		}
		if err := checkWritable(path, text == nil); err != nil {
			return err
		}
		textByPath[path] = text
	}
	for path, text := range textByPath {
		if err := f.writeOrRemoveFile(path, text); err != nil {
			return fmt.Errorf("write %s: %w", path, err)
		}
	}
	return nil
}

// checkWritable returns an error if the process lacks permission to write or create the file at
// path. If the "remove" argument is true, it checks for permission to delete the file instead.
func checkWritable(path string, remove bool) error {
	target := path
	if remove {
		target = filepath.Dir(path)
	}
	err := unix.Access(target, unix.W_OK)
	for errors.Is(err, fs.ErrNotExist) && target != filepath.Dir(target) {
		target = filepath.Dir(target)
		err = unix.Access(target, unix.W_OK)
	}
	if err != nil {
		return fmt.Errorf("%s cannot be written: %w", path, err)
	}
	return nil
}

func (f Files) writeOrRemoveFile(path string, text *string) error {
	if text == nil {
		return os.Rename(path, path+".removed")
	}
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target // write through the symlink instead of replacing it
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	err := disk.ReplaceFile(path, f.permissionsFor(path), func(w io.Writer) error {
		_, err := io.WriteString(w, *text)
		return err
	})
	// Atomic replacement fails if the file is a bind mount or its directory is not writable. Fall
	// back to writing in place.
	blockedByMount := errors.Is(err, unix.EBUSY) || errors.Is(err, unix.EROFS)
	if blockedByMount || errors.Is(err, fs.ErrPermission) {
		return os.WriteFile(path, []byte(*text), 0o640)
	}
	return err
}

func statPermissions(path string) (perm disk.Permissions, exists bool) {
	info, err := os.Stat(path)
	if err != nil {
		return perm, false
	}
	sys := info.Sys().(*syscall.Stat_t)
	return disk.Permissions{UID: int(sys.Uid), GID: int(sys.Gid), Mode: info.Mode().Perm() & 0o666}, true
}

// permissionsFor returns the owner and mode to give the file at path. An existing file keeps its
// owner and mode. A new file gets those of the main configuration file, so that the Forebay service
// can read the new file. If the main file does not exist, the owner and mode come from the
// directory.
func (f Files) permissionsFor(path string) disk.Permissions {
	if current, exists := statPermissions(path); exists {
		return current
	}
	perm, exists := statPermissions(f.Path)
	if !exists {
		perm, _ = statPermissions(filepath.Dir(path))
	}
	if historyPerm, hasHistoryFile := statPermissions(f.historyFile); hasHistoryFile {
		perm.GID = historyPerm.GID
		perm.Mode &^= 0o007
	}
	return perm
}
