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
var backupParts = []string{partStore, partState, partLog}

type Replacement struct {
	Part   string // raft, wal or store; empty means all parts in the backup
	Backup string // the file from which the part is restored
	Empty  bool   // instead, the part begins anew
	AsIs   bool   // instead, what is there is accepted, although the last start left something else

	// LoseAccounts lets the replicated state begin anew even if no other node has the accounts.
	LoseAccounts bool
}

type Restored struct {
	Dir          string `json:"directory"`
	*wal.Summary        // of the log, if that was restored
	Kept         string `json:"old_data_moved_to,omitzero"` // directory to which the replaced parts were moved
	Accounts     string `json:"accounts,omitzero"`          // where the accounts come from
	Loses        string `json:"data_loss,omitzero"`         // what was in the part and is not in the replacement
}

// Restore replaces the data directory of a stopped appliance, or a part of it, and keeps what was
// there. A backup is verified before anything is changed. A restored log continues after the
// highest number in the store, so a database must answer.
//
// In a cluster, a node keeps the accounts that it has: they are newer than those in the backup, and
// the other nodes have them, too.
func Restore(ctx context.Context, cfg config.Config, r Replacement) (done Restored, err error) {
	parts, b := backupParts, &backupFile{}
	if r.Backup != "" {
		if b, err = openBackup(r.Backup, cfg.NodeID); err != nil {
			return done, err
		}
		defer b.Close()
	}
	switch done.Dir = cfg.DataDir; {
	case r.Part != "":
		parts = []string{r.Part}
		done.Dir, done.Loses = partDir(cfg, r.Part), loses(r.Part)
		if !slices.Contains(backupParts, r.Part) {
			return done, fmt.Errorf("there is no part %q: choose raft, wal or store", r.Part)
		}
		if r.Backup != "" && b.members[r.Part] == nil {
			return done, fmt.Errorf("%s has no part %s", r.Backup, r.Part)
		}
	case !inCluster(cfg):
		done.Accounts = "those of the backup"
	case raftstate.Holds(cfg.NodeID, partDir(cfg, partState)):
		parts = []string{partStore, partLog}
		done.Accounts = "those that this node has"
	default:
		done.Accounts = "those that another node has; " +
			"if all nodes were restored, those of the newest backup, once all have started"
	}
	if slices.Contains(parts, partLog) && !r.AsIs && (r.Part != "" || !cfg.UsesEmbeddedStore()) { // before anything is changed
		if _, err := lastIssued(ctx, cfg); err != nil {
			return done, err
		}
	}
	if err := os.MkdirAll(cfg.DataDir, 0o700); err != nil {
		return done, fmt.Errorf("make the data directory: %w", err)
	}
	inv, err := openInventory(cfg)
	if err != nil {
		return done, err
	}
	defer inv.Close()
	if r.Part == partState && r.Empty && !r.LoseAccounts {
		if done.Accounts, err = inv.giveUpState(ctx); err != nil {
			return done, err
		}
		done.Loses = ""
	}
	if r.AsIs {
		done.Loses = "what had changed in it since that copy, or can't be read any more"
		done.Kept, err = inv.accept(ctx, r.Part)
		return done, err
	}
	err = inv.replace(ctx, parts, b, r, &done)
	return done, err
}

func (i *inventory) replace(
	ctx context.Context, parts []string, b *backupFile, r Replacement, done *Restored,
) (err error) {
	before, begun := i.parts, map[string]mark{}
	if r.Part == "" {
		begun[inDatabase] = mark{Any: !i.cfg.UsesEmbeddedStore()}
	}
	for _, part := range parts {
		begun[part] = mark{SeqPosition: i.parts[part].SeqPosition, Any: r.Part == "" && b.members[part] == nil}
	}
	if err = i.note(begun); err == nil { // a start is refused until all parts are in place
		if done.Kept, err = i.keep(parts, before); done.Kept != "" {
			b.former = filepath.Join(done.Kept, partState)
		}
	}
	for _, part := range parts {
		switch {
		case err != nil:
		case r.Empty:
			err = i.release(ctx, part)
		case b.members[part] != nil:
			var s wal.Summary
			s, err = b.restore(ctx, i, part)
			if part == partLog {
				done.Summary = &s
			}
			if r.Part != "" {
				done.Loses = "what has changed in it since the backup"
			}
		}
	}
	return err
}

// restore puts one part in its place, which must be empty. The summary is of the log.
func (b *backupFile) restore(
	ctx context.Context, inv *inventory, part string,
) (s wal.Summary, err error) {
	dir := partDir(inv.cfg, part)
	err = b.read(part, func(r io.Reader) (err error) {
		switch part {
		case partState:
			return raftstate.Restore(inv.cfg.NodeID, dir, b.former, r)
		case partStore:
			return embedded.Restore(r, dir)
		}
		s, err = wal.Restore(r, dir)
		return err
	})
	if err == nil {
		err = inv.release(ctx, part)
	}
	s.LastSeq = max(s.LastSeq, inv.parts[part].Seq)
	return s, err
}

// accept lets the next start use what can be read of a part. kept is where a damaged part was
// moved.
func (i *inventory) accept(ctx context.Context, part string) (kept string, err error) {
	dir := partDir(i.cfg, part)
	if !holdsData(i.cfg, part) {
		return "", fmt.Errorf("there is nothing in %s", dir)
	}
	switch part {
	case partLog:
		var s wal.Summary
		if s, err = wal.Salvage(dir); errors.Is(err, wal.ErrNothingToSalvage) {
			err = nil
		}
		kept = s.Damaged
	case partStore: // it does not know what was sent since: its messages wait until an operator releases them
		var store *embedded.Store
		if store, err = openStopped(i.cfg); err == nil {
			err = errors.Join(store.Hold(ctx), store.Close())
		} else if errors.Is(err, badgerfile.ErrCorrupt) {
			kept, err = i.salvageStore(ctx)
		}
	}
	if err != nil {
		return kept, err
	}
	return kept, i.release(ctx, part)
}

// salvageStore makes a store of what can be read of a damaged one. The damaged one is kept.
func (i *inventory) salvageStore(ctx context.Context) (kept string, err error) {
	kept, err = i.keep([]string{partStore}, i.parts)
	if err != nil {
		return kept, err
	}
	dir, damaged := partDir(i.cfg, partStore), filepath.Join(kept, partStore)
	if err = embedded.Salvage(ctx, damaged, dir); err != nil {
		return "", errors.Join(err, os.Rename(damaged, dir))
	}
	return kept, nil
}

// release lets the next start accept whatever is there of the part. A log continues after the last
// number that was issued.
func (i *inventory) release(ctx context.Context, part string) error {
	m := mark{Any: true}
	if part == partLog {
		stored, err := lastIssued(ctx, i.cfg)
		if err != nil {
			return err
		}
		m.SeqPosition = i.parts[part].SeqPosition
		m.Seq = max(m.Seq, stored.Seq)
		if stored.ID.Compare(m.ID) > 0 {
			m.ID = stored.ID
		}
	}
	marks := map[string]mark{part: m}
	if part == partStore {
		marks[inDatabase] = mark{}
	}
	return i.note(marks)
}

// keep moves parts into a directory of their own, from which they can be moved back. kept is empty
// if there are none.
func (i *inventory) keep(parts []string, had map[string]mark) (kept string, err error) {
	there := slices.DeleteFunc(slices.Clone(parts), func(part string) bool {
		_, err := os.Stat(partDir(i.cfg, part))
		return errors.Is(err, fs.ErrNotExist)
	})
	if len(there) == 0 {
		return "", nil
	}
	kept = filepath.Join(i.cfg.DataDir, "pre-restore-"+time.Now().UTC().Format("20060102T150405.000Z"))
	err = os.Mkdir(kept, 0o700)
	if err != nil {
		kept = ""
	} else {
		err = disk.WriteChecksummedJSON(filepath.Join(kept, inventoryFile), contents{i.cfg.NodeID, i.home, had})
	}
	for _, part := range there {
		if err == nil {
			err = os.Rename(partDir(i.cfg, part), filepath.Join(kept, part))
		}
	}
	if err != nil {
		return kept, fmt.Errorf("keep what was there: %w", err)
	}
	return kept, nil
}

// KeepOwner calls write. If root runs it, the files then go to the owner of dir: otherwise the
// service could not read them.
func KeepOwner(dir string, write func() error, dirs ...string) error {
	info, err := os.Stat(dir)
	if err != nil || os.Geteuid() != 0 {
		return write()
	}
	owner := info.Sys().(*syscall.Stat_t)
	err = write()
	for _, dir := range append(dirs, dir) {
		err = errors.Join(err, filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
			if errors.Is(err, fs.ErrNotExist) {
				return nil
			}
			return errors.Join(err, os.Lchown(path, int(owner.Uid), int(owner.Gid)))
		}))
	}
	return err
}
