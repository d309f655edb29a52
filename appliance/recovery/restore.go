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
	"syscall"
	"time"

	"forebay/appliance/config"
	"forebay/raftstate"
	"forebay/sink/embedded"
	"forebay/wal"
	"forebay/wal/badgerfile"
	"forebay/wal/disk"
)

const restoreTimeout = time.Minute

// backupParts are in the order in which they are restored: the log's numbers continue after those
// in the store.
var backupParts = []string{partStore, partRaft, partWAL}

type RestoreOptions struct {
	Part       string // raft, wal or store; empty means all parts in the backup
	BackupFile string // the file from which the part is restored
	Empty      bool   // instead, the part begins anew
	AsIs       bool   // instead, what is there is accepted, although the last start left something else

	// LoseAccounts lets the replicated state begin anew even if no other node has the accounts.
	LoseAccounts bool
}

type RestoreResult struct {
	Dir            string `json:"directory"`
	*wal.Summary          // of the log, if that was restored
	MovedTo        string `json:"old_data_moved_to,omitzero"` // directory to which the replaced parts were moved
	AccountsSource string `json:"accounts,omitzero"`          // where the accounts come from
	DataLoss       string `json:"data_loss,omitzero"`         // what was in the part and is not in the replacement
}

// Restore replaces the data directory of a stopped appliance, or a part of it, and keeps what was
// there. A backup is verified before anything is changed. A restored log continues after the
// highest number in the store, so a database must answer.
//
// In a cluster, a node keeps the accounts that it has: they are newer than those in the backup, and
// the other nodes have them, too.
func Restore(ctx context.Context, cfg config.Config, opts RestoreOptions) (result RestoreResult, err error) {
	parts, b := backupParts, &backupFile{}
	if opts.BackupFile != "" {
		if b, err = openBackup(opts.BackupFile, cfg.NodeID); err != nil {
			return result, err
		}
		defer b.Close()
	}
	switch result.Dir = cfg.DataDir; {
	case opts.Part != "":
		parts = []string{opts.Part}
		result.Dir, result.DataLoss = partDir(cfg, opts.Part), describeDataLoss(opts.Part)
		if !slices.Contains(backupParts, opts.Part) {
			return result, fmt.Errorf("there is no part %q: choose raft, wal or store", opts.Part)
		}
		if opts.BackupFile != "" && b.members[opts.Part] == nil {
			return result, fmt.Errorf("%s has no part %s", opts.BackupFile, opts.Part)
		}
	case !hasPeers(cfg):
		result.AccountsSource = "those of the backup"
	case raftstate.HasState(cfg.NodeID, partDir(cfg, partRaft)):
		parts = []string{partStore, partWAL}
		result.AccountsSource = "those that this node has"
	default:
		result.AccountsSource = "those that another node has; " +
			"if all nodes were restored, those of the newest backup, once all have started"
	}
	if slices.Contains(parts, partWAL) && !opts.AsIs && (opts.Part != "" || !cfg.UsesEmbeddedStore()) { // before anything is changed
		if _, err := lastIssuedOffline(ctx, cfg); err != nil {
			return result, err
		}
	}
	if err := os.MkdirAll(cfg.DataDir, 0o700); err != nil {
		return result, fmt.Errorf("make the data directory: %w", err)
	}
	inv, err := openInventory(cfg)
	if err != nil {
		return result, err
	}
	defer inv.Close()
	if opts.Part == partRaft && opts.Empty && !opts.LoseAccounts {
		if result.AccountsSource, err = inv.checkAccountsExistElsewhere(ctx); err != nil {
			return result, err
		}
		result.DataLoss = ""
	}
	if opts.AsIs {
		result.DataLoss = "what had changed in it since that copy, or can't be read any more"
		result.MovedTo, err = inv.acceptAsIs(ctx, opts.Part)
		return result, err
	}
	err = inv.replaceParts(ctx, parts, b, opts, &result)
	return result, err
}

func (i *inventory) replaceParts(
	ctx context.Context, parts []string, b *backupFile, opts RestoreOptions, result *RestoreResult,
) (err error) {
	before, startMarks := i.parts, map[string]watermark{}
	if opts.Part == "" {
		startMarks[databaseMarker] = watermark{Any: !i.cfg.UsesEmbeddedStore()}
	}
	for _, part := range parts {
		startMarks[part] = watermark{SeqPosition: i.parts[part].SeqPosition, Any: opts.Part == "" && b.members[part] == nil}
	}
	if err = i.saveWatermarks(startMarks); err == nil { // a start is refused until all parts are in place
		if result.MovedTo, err = i.moveAside(parts, before); result.MovedTo != "" {
			b.previousRaftDir = filepath.Join(result.MovedTo, partRaft)
		}
	}
	for _, part := range parts {
		switch {
		case err != nil:
		case opts.Empty:
			err = i.allowNextStart(ctx, part)
		case b.members[part] != nil:
			var s wal.Summary
			s, err = b.restorePart(ctx, i, part)
			if part == partWAL {
				result.Summary = &s
			}
			if opts.Part != "" {
				result.DataLoss = "what has changed in it since the backup"
			}
		}
	}
	return err
}

// restorePart puts one part in its place, which must be empty. The summary is of the log.
func (b *backupFile) restorePart(
	ctx context.Context, inv *inventory, part string,
) (s wal.Summary, err error) {
	dir := partDir(inv.cfg, part)
	err = b.readPart(part, func(r io.Reader) (err error) {
		switch part {
		case partRaft:
			return raftstate.RestoreBackup(inv.cfg.NodeID, dir, b.previousRaftDir, r)
		case partStore:
			return embedded.Restore(r, dir)
		}
		s, err = wal.Restore(r, dir)
		return err
	})
	if err == nil {
		err = inv.allowNextStart(ctx, part)
	}
	s.LastSeq = max(s.LastSeq, inv.parts[part].Seq)
	return s, err
}

// acceptAsIs lets the next start use what can be read of a part. kept is where a damaged part was
// moved.
func (i *inventory) acceptAsIs(ctx context.Context, part string) (movedTo string, err error) {
	dir := partDir(i.cfg, part)
	if !hasData(i.cfg, part) {
		return "", fmt.Errorf("there is nothing in %s", dir)
	}
	switch part {
	case partWAL:
		var s wal.Summary
		if s, err = wal.Salvage(dir); errors.Is(err, wal.ErrNothingToSalvage) {
			err = nil
		}
		movedTo = s.CorruptDir
	case partStore: // it does not know what was sent since: its messages wait until an operator releases them
		var store *embedded.Store
		if store, err = openEmbeddedStore(i.cfg); err == nil {
			err = errors.Join(store.PauseDelivery(ctx), store.Close())
		} else if errors.Is(err, badgerfile.ErrCorrupt) {
			movedTo, err = i.salvageStore(ctx)
		}
	}
	if err != nil {
		return movedTo, err
	}
	return movedTo, i.allowNextStart(ctx, part)
}

// salvageStore makes a store of what can be read of a damaged one. The damaged one is kept.
func (i *inventory) salvageStore(ctx context.Context) (movedTo string, err error) {
	movedTo, err = i.moveAside([]string{partStore}, i.parts)
	if err != nil {
		return movedTo, err
	}
	dir, corruptDir := partDir(i.cfg, partStore), filepath.Join(movedTo, partStore)
	if err = embedded.Salvage(ctx, corruptDir, dir); err != nil {
		return "", errors.Join(err, os.Rename(corruptDir, dir))
	}
	return movedTo, nil
}

// allowNextStart lets the next start accept whatever is there of the part. A log continues after the last
// number that was issued.
func (i *inventory) allowNextStart(ctx context.Context, part string) error {
	m := watermark{Any: true}
	if part == partWAL {
		stored, err := lastIssuedOffline(ctx, i.cfg)
		if err != nil {
			return err
		}
		m.SeqPosition = i.parts[part].SeqPosition
		m.Seq = max(m.Seq, stored.Seq)
		if stored.ID.Compare(m.ID) > 0 {
			m.ID = stored.ID
		}
	}
	marks := map[string]watermark{part: m}
	if part == partStore {
		marks[databaseMarker] = watermark{}
	}
	return i.saveWatermarks(marks)
}

// moveAside moves parts into a directory of their own, from which they can be moved back. kept is empty
// if there are none.
func (i *inventory) moveAside(parts []string, marks map[string]watermark) (movedTo string, err error) {
	existing := slices.DeleteFunc(slices.Clone(parts), func(part string) bool {
		_, err := os.Stat(partDir(i.cfg, part))
		return errors.Is(err, fs.ErrNotExist)
	})
	if len(existing) == 0 {
		return "", nil
	}
	movedTo = filepath.Join(i.cfg.DataDir, "pre-restore-"+time.Now().UTC().Format("20060102T150405.000Z"))
	err = os.Mkdir(movedTo, 0o700)
	if err != nil {
		movedTo = ""
	} else {
		err = disk.WriteChecksummedJSON(filepath.Join(movedTo, inventoryFile), inventoryContents{i.cfg.NodeID, i.dirID, marks})
	}
	for _, part := range existing {
		if err == nil {
			err = os.Rename(partDir(i.cfg, part), filepath.Join(movedTo, part))
		}
	}
	if err != nil {
		return movedTo, fmt.Errorf("keep what was there: %w", err)
	}
	return movedTo, nil
}

// PreserveOwner calls write. If root runs it, the files then go to the owner of dir: otherwise the
// service could not read them.
func PreserveOwner(dir string, write func() error, extraDirs ...string) error {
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
