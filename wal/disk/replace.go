package disk

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
)

// Permissions are the owner, the group and the mode of a file.
type Permissions struct {
	UID, GID int // -1 means the default for a file that this process creates
	Mode     fs.FileMode
}

// OwnerOnlyPermissions makes a file readable and writable only by the user that the process runs
// as.
var OwnerOnlyPermissions = Permissions{UID: -1, GID: -1, Mode: 0o600}

// ReplaceFile atomically and durably creates or replaces the file at path. The function write
// supplies the new contents. After a crash, the file has either its old or its new contents. If
// path is a symbolic link, the link itself is replaced.
//
// ReplaceFile writes to a hidden temporary file in the same directory. It first removes any
// temporary files that a crash may have left. If two calls for the same path run concurrently, one
// may therefore remove the other's temporary file and make that call fail. Even then, the file at
// path is never incomplete.
func ReplaceFile(path string, perm Permissions, write func(io.Writer) error) error {
	dir, err := os.Open(filepath.Dir(path))
	if err != nil {
		return err
	}
	defer dir.Close()

	prefix := "." + filepath.Base(path) + ".forebay-"
	names, _ := dir.Readdirnames(0) // ignore errors: a missed temporary file only wastes space
	for _, name := range names {
		if strings.HasPrefix(name, prefix) {
			_ = os.Remove(filepath.Join(dir.Name(), name))
		}
	}

	temp, err := os.CreateTemp(dir.Name(), prefix+"*")
	if err != nil {
		return err
	}
	err = write(temp)
	// CreateTemp has already given the file OwnerOnlyPermissions (mode 0600). Call Chown and Chmod
	// only if other permissions are wanted, because some file systems reject those calls.
	if perm != OwnerOnlyPermissions {
		err = errors.Join(err, temp.Chown(perm.UID, perm.GID), temp.Chmod(perm.Mode))
	}
	if err = errors.Join(err, temp.Sync(), temp.Close()); err == nil {
		err = os.Rename(temp.Name(), path)
	}
	if err != nil {
		return errors.Join(err, os.Remove(temp.Name()))
	}
	return dir.Sync()
}

// SyncDir makes the changes to a directory's entries durable, such as a rename.
func SyncDir(path string) error {
	dir, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}
