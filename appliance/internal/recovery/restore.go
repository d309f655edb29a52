package recovery

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"forebay/appliance/config"
	"forebay/raftstate"
	"forebay/sink/store/embedded"
	"forebay/wal"
	"forebay/wal/badgerfile"
	"forebay/wal/compat"
	"forebay/wal/disk"
)

const restoreTimeout = time.Minute

// restoreOrder lists the components in the order in which they are restored. The WAL comes after
// the store, because the WAL must continue from the highest sequence number in the store.
var restoreOrder = []string{componentStore, componentRaft, componentWAL}

// RestoreOptions selects what Restore replaces, and with what.
type RestoreOptions struct {
	Component    string // "raft", "wal" or "store"; empty means all components in the backup
	BackupFile   string // the backup to restore from
	Reinitialize bool   // reinitialize the component instead of restoring it
	// AcceptExistingData makes Restore keep the data that is already in the data directory instead
	// of restoring a backup. The data is accepted even if it is stale or partly corrupt.
	AcceptExistingData bool

	// AllowAccountLoss allows the Raft state to be reinitialized even if no other node has a copy
	// of the accounts. All accounts are then lost.
	AllowAccountLoss bool

	// Confirm is called before anything is changed, if the restore discards messages.
	Confirm ConfirmFunc
}

// checkFormat is like CheckFormat, but accepts the data of any release if all of it is replaced.
func (opts RestoreOptions) checkFormat(dataDir string) (compat.Version, error) {
	version, err := CheckFormat(dataDir)
	if errors.Is(err, compat.ErrIncompatible) && version != 0 && opts.Component == "" {
		return version, nil
	}
	return version, err
}

// RestoreResult describes what Restore did. It is printed for the operator.
type RestoreResult struct {
	Dir                   string `json:"directory"`
	*wal.IntegritySummary        // describes the WAL, if it was restored
	// Directory to which the replaced components were moved.
	OldDataMovedTo string `json:"old_data_moved_to,omitzero"`
	// AccountRecoverySource tells the operator how the node will recover its account data, for
	// example "from node 2".
	AccountRecoverySource string `json:"accounts,omitzero"`
	// DataLossDescription describes the data that is lost when the restore replaces this component
	// of the data directory.
	DataLossDescription string `json:"data_loss,omitzero"`
}

// Restore replaces the data directory of a stopped node, or one component of that directory, and
// moves the old data aside. If a backup file is given, Restore verifies the file before changing
// anything.
//
// A restored WAL must continue numbering after the highest sequence number in the store. If the
// store is PostgreSQL, Restore must be able to reach the database to read that number.
//
// If the node is a member of a cluster, Restore keeps the node's current accounts instead of
// restoring the accounts in the backup. The current accounts are newer, and the other nodes have
// them too.
//
// A whole backup can replace data of a format version that is too new for this release, which is
// the way back after a finalized upgrade. Restore then moves all components aside without opening
// them, and keeps none of them.
func Restore(ctx context.Context, cfg config.Config, opts RestoreOptions) (result RestoreResult, err error) {
	components, b := restoreOrder, &backupFile{}
	if opts.BackupFile != "" {
		if b, err = openBackup(opts.BackupFile, cfg.NodeID); err != nil {
			return result, err
		}
		defer b.Close()
	}

	result.Dir = cfg.DataDir
	if opts.Component != "" {
		components = []string{opts.Component}
		result.Dir, result.DataLossDescription = dataComponentDir(cfg, opts.Component), describeDataLoss(opts.Component)
		if !slices.Contains(restoreOrder, opts.Component) {
			return result, fmt.Errorf("unknown component %q: choose raft, wal or store", opts.Component)
		}
		if opts.BackupFile != "" && b.filesByName[opts.Component] == nil {
			return result, fmt.Errorf("backup %s does not contain the component %s",
				opts.BackupFile, opts.Component)
		}
	}

	if err := os.MkdirAll(cfg.DataDir, 0o700); err != nil {
		return result, fmt.Errorf("create data directory: %w", err)
	}
	inv, err := openInventory(cfg, opts.checkFormat)
	if err != nil {
		return result, err
	}
	defer inv.Close()

	switch {
	case opts.Component != "":
	case !hasPeers(cfg):
		result.AccountRecoverySource = "from the backup"
	case !inv.isIncompatible() &&
		raftstate.HasState(cfg.NodeID, dataComponentDir(cfg, componentRaft)):
		components = []string{componentStore, componentWAL}
		result.AccountRecoverySource = "kept from this node"
	default:
		result.AccountRecoverySource = "from another node or, if all nodes were restored, from the " +
			"newest backup once all nodes have started"
	}

	// A restored WAL continues after the store's last sequence number. Before changing anything,
	// check that this number can be read from the store.
	if slices.Contains(components, componentWAL) && !opts.AcceptExistingData &&
		(opts.Component != "" || !cfg.UsesEmbeddedStore()) {
		if _, err := readLastStoredPosition(ctx, cfg); err != nil {
			return result, err
		}
	}

	if opts.Component == componentRaft && opts.Reinitialize && !opts.AllowAccountLoss {
		if result.AccountRecoverySource, err = inv.findAccountRecoverySource(ctx); err != nil {
			return result, err
		}
		result.DataLossDescription = ""
	}

	var consequences string
	if inv.isIncompatible() {
		consequences = describeIncompatibleRestore(cfg, inv.formatVersion)
		result.DataLossDescription = "everything that only the replaced data holds; to undo the " +
			"restore, move that data back and install the release that wrote it"
	} else {
		consequences = describeRestore(cfg, components, opts, b.manifest.LastSeq)
	}

	hasJournal := !cfg.UsesEmbeddedStore() || (opts.Component != "" && inv.usesPostgres)
	if hasJournal && opts.BackupFile != "" && slices.Contains(components, componentRaft) {
		if b.laterPermissions, err = b.readLaterPermissions(ctx, cfg); err != nil {
			consequences = strings.TrimSpace(fmt.Sprintf("%s The database cannot be read (%v), so "+
				"accounts may get back permissions that were withdrawn after the backup, and "+
				"suspended accounts may send again.", consequences, err))
		}
	}

	if err := opts.Confirm.ask(ctx, consequences); err != nil {
		return result, err
	}

	if opts.AcceptExistingData {
		result.DataLossDescription = "changes made since this copy, and any data that is no longer readable"
		if err = inv.setFormatForRestore(nil, 0); err == nil {
			result.OldDataMovedTo, err = inv.keepReadableData(ctx, opts.Component)
		}
		return result, err
	}
	err = inv.replaceComponents(ctx, components, b, opts, &result)
	return result, err
}

func (i *dataDirInventory) replaceComponents(
	ctx context.Context, components []string, b *backupFile, opts RestoreOptions, result *RestoreResult,
) (err error) {
	previousInventory, startWatermarks := i.contents(), map[string]positionWatermark{}
	if opts.Component == "" {
		i.usesPostgres = !i.cfg.UsesEmbeddedStore()
	}
	for _, component := range components {
		watermark := i.watermarkByComponent[component]
		watermark.SkipChecks = opts.Component == "" && b.filesByName[component] == nil
		startWatermarks[component] = watermark
	}

	// Update the inventory file before moving anything. If the restore is interrupted, the data
	// directory then does not match the inventory, and the node refuses to start.
	if err = i.saveWatermarks(startWatermarks); err == nil {
		result.OldDataMovedTo, err = i.moveComponentsAside(components, previousInventory)
	}
	if err == nil {
		err = i.setFormatForRestore(components, b.manifest.FormatVersion)
	}
	if result.OldDataMovedTo != "" && !i.isIncompatible() {
		b.previousRaftDir = filepath.Join(result.OldDataMovedTo, componentRaft)
	}

	for _, component := range components {
		switch {
		case err != nil:
		case opts.Reinitialize:
			err = i.skipNextStartupDataChecks(ctx, component)
		case b.filesByName[component] != nil:
			var s wal.IntegritySummary
			s, err = b.restoreComponent(ctx, i, component)
			if component == componentWAL {
				result.IntegritySummary = &s
			}
			if opts.Component != "" {
				result.DataLossDescription = "changes made since the backup"
			}
		}
	}

	return err
}

// restoreComponent restores one component into its directory, which must be empty. The returned
// summary is meaningful only if the component is the WAL.
func (b *backupFile) restoreComponent(
	ctx context.Context, inv *dataDirInventory, component string,
) (s wal.IntegritySummary, err error) {
	dir := dataComponentDir(inv.cfg, component)
	err = b.readMember(component, func(r io.Reader) (err error) {
		switch component {
		case componentRaft:
			return raftstate.RestoreBackup(inv.cfg.NodeID, dir, b.previousRaftDir, r, b.laterPermissions)
		case componentStore:
			return embedded.Restore(r, dir)
		}
		s, err = wal.Restore(r, dir)
		return err
	})
	if err == nil {
		err = inv.skipNextStartupDataChecks(ctx, component)
	}
	s.LastSeq = max(s.LastSeq, inv.watermarkByComponent[component].Seq)
	return s, err
}

// keepReadableData allows the node to start with whatever is still readable in one component of its
// data directory, such as the WAL or the embedded store. If the data was corrupt and had to be
// salvaged, corruptCopyPath is the new location of the corrupt original.
func (i *dataDirInventory) keepReadableData(ctx context.Context, component string) (corruptCopyPath string, err error) {
	dir := dataComponentDir(i.cfg, component)
	if !componentHasData(i.cfg, component) {
		return "", fmt.Errorf("no data found in %s", dir)
	}

	switch component {
	case componentWAL:
		var s wal.IntegritySummary
		if s, err = wal.Salvage(dir); errors.Is(err, wal.ErrNothingToSalvage) {
			err = nil
		}
		corruptCopyPath = s.CorruptDir
	// The store may be an old copy, which does not know which messages were sent after the copy was
	// made. To avoid sending those messages twice, pause delivery until an operator resumes it.
	case componentStore:
		var store *embedded.Store
		var unqueuedCount uint64
		if store, err = openEmbeddedStore(i.cfg); err == nil {
			unqueuedCount, err = store.CountUnqueued(ctx, time.Time{})
			err = errors.Join(err, store.PauseDelivery(ctx), store.Close())
		}
		if (err == nil && unqueuedCount > 0) || errors.Is(err, badgerfile.ErrCorrupt) {
			corruptCopyPath, err = i.salvageStore(ctx)
		}
	}

	if err != nil {
		return corruptCopyPath, err
	}
	return corruptCopyPath, i.skipNextStartupDataChecks(ctx, component)
}

// salvageStore builds a new embedded store from the readable data of the corrupt store. The corrupt
// store is kept in the directory movedTo.
func (i *dataDirInventory) salvageStore(ctx context.Context) (movedTo string, err error) {
	movedTo, err = i.moveComponentsAside([]string{componentStore}, i.contents())
	if err != nil {
		return movedTo, err
	}
	dir, corruptDir := dataComponentDir(i.cfg, componentStore), filepath.Join(movedTo, componentStore)
	if err = embedded.Salvage(ctx, corruptDir, dir); err != nil {
		return "", errors.Join(err, os.Rename(corruptDir, dir))
	}
	return movedTo, nil
}

// skipNextStartupDataChecks makes the node's next startup skip the checks for missing or stale data
// in the given component. If the component is the WAL, the method also records the last issued
// sequence number, so that the node does not issue any sequence number twice.
func (i *dataDirInventory) skipNextStartupDataChecks(ctx context.Context, component string) error {
	m := positionWatermark{SkipChecks: true}
	if component == componentWAL {
		storedPosition, err := readLastStoredPosition(ctx, i.cfg)
		if err != nil {
			return err
		}
		recorded := i.watermarkByComponent[component]
		m.Seq, m.ID = max(recorded.Seq, storedPosition.Seq), recorded.ID
		if storedPosition.ID.Compare(m.ID) > 0 {
			m.ID = storedPosition.ID
		}
	}
	if component == componentStore {
		i.usesPostgres = false
	}
	return i.saveWatermarks(map[string]positionWatermark{component: m})
}

// moveComponentsAside moves the given components of the data directory into a new pre-restore
// directory, which also gets their inventory and format version. An operator can move them back
// from there. movedTo is the path of the new directory, or empty if there was nothing to move.
func (i *dataDirInventory) moveComponentsAside(
	components []string, inventory inventoryContents,
) (movedTo string, err error) {
	existingComponents := slices.DeleteFunc(slices.Clone(components), func(component string) bool {
		_, err := os.Stat(dataComponentDir(i.cfg, component))
		return errors.Is(err, fs.ErrNotExist)
	})
	if len(existingComponents) == 0 {
		return "", nil
	}

	movedTo = filepath.Join(i.cfg.DataDir, "pre-restore-"+time.Now().UTC().Format("20060102T150405.000Z"))
	err = os.Mkdir(movedTo, 0o700)
	if err != nil {
		movedTo = ""
	} else {
		err = inventory.write(movedTo)
	}
	if err == nil && i.formatVersion != 0 {
		err = compat.WriteVersion(movedTo, i.formatVersion)
	}

	for _, component := range existingComponents {
		if err == nil {
			err = os.Rename(dataComponentDir(i.cfg, component), filepath.Join(movedTo, component))
		}
	}
	if err == nil { // The moves must be durable before the directory's format version is lowered.
		err = errors.Join(disk.SyncDir(movedTo), disk.SyncDir(i.cfg.DataDir))
	}

	if err != nil {
		return movedTo, fmt.Errorf("move old data aside: %w", err)
	}
	return movedTo, nil
}

// WritePreservingOwner calls the given write function and then repairs file ownership, so that the
// service user can still read the files. The repair happens only if the process runs as root. It
// assigns all files in dir and extraDirs to the user who owns dir.
func WritePreservingOwner(dir string, write func() error, extraDirs ...string) error {
	info, err := os.Stat(dir)
	if err != nil || os.Geteuid() != 0 {
		return write()
	}
	owner := info.Sys().(*syscall.Stat_t)
	err = write()
	for _, dir := range append(extraDirs, dir) {
		err = errors.Join(err, filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
			if errors.Is(err, fs.ErrNotExist) {
				return nil
			}
			return errors.Join(err, os.Lchown(path, int(owner.Uid), int(owner.Gid)))
		}))
	}
	return err
}
