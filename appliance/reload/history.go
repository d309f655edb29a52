package reload

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"time"

	"forebay/appliance/config"
	"forebay/httpapi/problem"
	"forebay/wal/disk"
)

// Version is an entry of the history: a change that was applied, or that has failed.
type Version struct {
	Version        uint64          `json:"version"`
	CreatedAt      time.Time       `json:"at"`
	Actor          string          `json:"actor"`
	Source         string          `json:"source"`
	RollbackTarget uint64          `json:"rollback_of,omitzero"` // the version that a rollback went back to
	Outcome        string          `json:"outcome"`
	Reason         string          `json:"reason,omitzero"`
	Running        bool            `json:"running"`
	Changes        []config.Change `json:"changed"`

	// These are only in the history's file, and in no answer. YAML is what was in force, without
	// secrets. Files has the texts that it came from, with any secret that is written there.
	YAML  string            `json:"yaml,omitzero"`
	Files map[string]string `json:"files,omitzero"`
}

// HistoryFile returns the path of the history in a data directory.
func HistoryFile(dataDir string) string { return filepath.Join(dataDir, "config-history") }

// ReadHistory returns the history in a data directory, the newest version first. Only the service and
// root can read it.
func ReadHistory(dataDir string) (history []Version, err error) {
	if err := disk.ReadChecksummedJSON(HistoryFile(dataDir), &history); err != nil {
		return nil, fmt.Errorf("read the configuration's history: %w", err)
	}
	return history, nil
}

// loadOrResetHistory reads the versions of the configuration, the newest first. A history that can't be
// read is kept beside the new one. Should that fail, the new one can't be written either.
func loadOrResetHistory(file string, logger *slog.Logger) (history []Version) {
	err := disk.ReadChecksummedJSON(file, &history)
	if err == nil || errors.Is(err, fs.ErrNotExist) {
		return history
	}
	logger.Error("the configuration's history can't be read; it begins anew, and the file is kept",
		"file", file+".corrupt", "err", errors.Join(err, os.Rename(file, file+".corrupt")))
	return nil
}

func (r *Reloader) recordApplied(s *state, changes []config.Change, v Version) {
	v.Outcome, v.Files = OutcomeApplied, s.contents
	r.appendHistory(s, s.running, changes, &v)
	s.version, s.loadedAt = v.Version, v.CreatedAt
}

const maxHistoryVersions = 100

// appendHistory adds a version to the history. If the history cannot be written, this is only logged: the
// disk may be full, and the change may be what helps.
func (r *Reloader) appendHistory(s *state, c config.Config, changes []config.Change,
	v *Version) {
	v.Version, v.CreatedAt, v.YAML, v.Changes = 1, time.Now().UTC(), c.YAML(), changes
	if len(s.history) > 0 {
		v.Version = s.history[0].Version + 1
	}
	kept := s.history[:min(len(s.history), maxHistoryVersions-1)]
	s.history = append([]Version{*v}, kept...)
	r.cfg.Logger.Info("configuration: "+v.Outcome,
		"version", v.Version, "actor", v.Actor, "source", v.Source, "at", v.CreatedAt, "reason", v.Reason,
		"changes", changes)
	if err := disk.WriteChecksummedJSON(r.cfg.HistoryFile, s.history); err != nil {
		r.cfg.Logger.Error("the configuration's history cannot be written; "+
			"after a restart, nobody can go back to this version", "version", v.Version, "err", err)
	}
}

// listHistory returns the versions as operators see them.
func (r *Reloader) listHistory() []Version {
	s := r.state.Load()
	list := slices.Clone(s.history)
	for i := range list {
		list[i].Running = list[i].Version == s.version
		list[i].YAML, list[i].Files = "", nil
	}
	return list
}

func (r *Reloader) findVersion(number uint64) (Version, error) {
	for _, v := range r.state.Load().history {
		if v.Version == number {
			return v, nil
		}
	}
	const detail = "there is no such version; `forebay config history` lists them"
	return Version{}, problem.New(problem.NotFound, detail)
}

// Diff says in which keys two versions differ.
type Diff struct {
	From    uint64          `json:"from"`
	To      uint64          `json:"to"`
	Changes []config.Change `json:"changed"`
}

func (r *Reloader) diffVersions(from, to uint64) (Diff, error) {
	var parsed [2]config.Config
	for i, number := range [...]uint64{from, to} {
		v, err := r.findVersion(number)
		if err != nil {
			return Diff{}, err
		}
		if parsed[i], err = r.parseVersion(v.YAML); err != nil {
			const detail = "version %d was written by another version of forebay, " +
				"and this one cannot read it"
			return Diff{}, problem.New(problem.Invalid, fmt.Sprintf(detail, number))
		}
	}
	return Diff{From: from, To: to, Changes: config.Diff(parsed[0], parsed[1])}, nil
}

// parseVersion reads a version to compare it with others. Its text has no secrets, such as
// database.url. So all versions get the secrets of the start, and do not differ in them.
func (r *Reloader) parseVersion(text string) (config.Config, error) {
	c, _, err := config.Parse(text, "history", r.cfg.StartupConfig)
	return c, err
}

// changesSinceLastApplied returns the keys that this start has changed, compared with the last version that was
// in force.
func (r *Reloader) changesSinceLastApplied(s *state) []config.Change {
	last := lastAppliedVersion(s.history)
	if last.Version == 0 {
		return nil
	}
	before, err := r.parseVersion(last.YAML)
	current, currentErr := r.parseVersion(s.running.YAML())
	if err != nil || currentErr != nil {
		return nil // the last version was written by a forebay that had other keys
	}
	return config.Diff(before, current)
}

// lastAppliedVersion returns the newest version that was in force, or one with the number 0.
func lastAppliedVersion(history []Version) Version {
	for _, v := range history {
		if v.Outcome == OutcomeApplied {
			return v
		}
	}
	return Version{}
}
