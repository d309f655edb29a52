package recovery

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"forebay/raftstate"
	"forebay/wal/compat"
)

// CheckFormat returns the format version of a data directory. The error wraps
// compat.ErrIncompatible if this release cannot use the directory. Every command calls CheckFormat
// before it reads or writes anything else there. CheckFormat itself writes nothing, and the
// directory may be in use.
//
// The version is 0 if none is recorded, and also if an unsupported version is recorded in a
// directory that holds no data yet.
func CheckFormat(dataDir string) (compat.Version, error) {
	version, err := compat.ReadVersion(dataDir)
	switch {
	case err != nil || compat.Supported().Contains(version):
		return version, err
	case version == 0:
		return 0, checkUnversionedData(dataDir)
	case !holdsData(dataDir):
		return 0, nil
	}
	return version, fmt.Errorf("%w. Nothing was changed",
		compat.Supported().Check("the data directory "+dataDir, version))
}

// checkUnversionedData returns an error if a directory without a FORMAT file was written by a
// development build or at an unsupported format version. Other problems, such as corruption, are
// left to the code that opens each component.
func checkUnversionedData(dataDir string) error {
	inventory, err := readInventory(dataDir)
	// Every release writes the inventory's field "components", and no earlier build did.
	if err == nil && inventory.Components == nil {
		return fmt.Errorf("%w: the data directory %s was written by a development build from "+
			"before version 0.1.0, whose data no release can read. Nothing was changed. Use that "+
			"build to deliver the waiting messages, then move the directory elsewhere or set "+
			"another data_dir", compat.ErrIncompatible, dataDir)
	}
	// The Raft state has the version too. Without this check, an operator who deletes FORMAT to
	// force a downgrade could be told to salvage a WAL that is intact.
	raftDir := filepath.Join(dataDir, componentRaft)
	_, err = raftstate.ReadStoppedState(raftstate.Config{NodeID: inventory.Node, Dir: raftDir})
	if errors.Is(err, compat.ErrIncompatible) {
		return err
	}
	return nil
}

// holdsData reports whether a component of a data directory has any file, or should have one
// according to the inventory. It assumes nothing about the names or contents of a component's
// files, and returns true when in doubt.
func holdsData(dataDir string) bool {
	inventory, err := readInventory(dataDir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return true
	}
	return slices.ContainsFunc(restoreOrder, func(component string) bool {
		if watermark, listed := inventory.Components[component]; listed && !watermark.SkipChecks {
			return true
		}
		files, err := os.ReadDir(filepath.Join(dataDir, component))
		return len(files) > 0 || (err != nil && !errors.Is(err, fs.ErrNotExist))
	})
}

// isIncompatible reports whether this release cannot read the components that the directory had
// when it was locked. Only the restore of a whole backup opens such a directory.
func (i *dataDirInventory) isIncompatible() bool {
	return i.formatVersion != 0 && !compat.Supported().Contains(i.formatVersion)
}

// openFormatTracker returns the tracker of a directory that has passed CheckFormat.
func (i *dataDirInventory) openFormatTracker() (*compat.Tracker, error) {
	if i.formatVersion == 0 { // the file may still hold a version that CheckFormat has ignored
		if err := os.RemoveAll(filepath.Join(i.cfg.DataDir, compat.FileName)); err != nil {
			return nil, err
		}
	}
	return compat.OpenTracker(i.cfg.DataDir, compat.Supported())
}

// setFormatForRestore records the directory's format version during a restore. It must be called
// after the replaced components have been moved aside, and before anything is restored. The
// recorded version is then never lower than that of any component, even after a crash.
func (i *dataDirInventory) setFormatForRestore(replaced []string, backup compat.Version) error {
	keepsComponent := len(replaced) < len(restoreOrder)
	if keepsComponent && backup <= i.formatVersion {
		return nil
	}
	return compat.WriteVersion(i.cfg.DataDir, backup)
}
