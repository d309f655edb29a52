package reload

import (
	"fmt"
	"strings"

	"forebay/appliance/config"
	"forebay/httpapi/problem"
)

const writeDeniedFormat = "%v. Nothing has changed. If root can write there, as with the package, run " +
	"`forebay config rollback %d` with sudo on that machine. Otherwise change the files where " +
	"they come from, for example in the ConfigMap"

// RollbackRequest is the body of POST /config/rollback.
type RollbackRequest struct {
	Version uint64 `json:"version"`
}

// rollBack puts the files of a version back, and reloads them. If they are no longer valid,
// for example because a secret is gone, nothing changes.
//
// The package's service may not write its own configuration. It refuses, and says so. The command
// then takes the texts from the history's file, writes them, and asks again.
func (r *Reloader) rollBack(actor string, version uint64) (Result, error) {
	r.lock()
	defer r.unlock()
	old, err := r.findVersion(version)
	if err != nil {
		return Result{}, err
	}
	files := r.cfg.Files
	if files.Path == "" || len(old.Files) == 0 {
		const detail = "this version did not come from configuration files, so none can be put back"
		return Result{}, problem.New(problem.Invalid, detail)
	}
	v := Version{Source: SourceRollback, Actor: actor, RollbackTarget: version}
	files, err = files.WithRestoreEdits(old.Files, r.cfg.HistoryFile)
	if err == nil {
		_, _, _, err = r.loadFiles(files)
	}
	if err != nil {
		return r.reject(v, err), nil
	}
	if err := files.WriteEdits(); err != nil {
		return Result{Outcome: OutcomeRejected, Version: r.state.Load().version, WriteDenied: true,
			Detail: fmt.Sprintf(writeDeniedFormat, err, version)}, nil
	}
	result := r.reloadLocked(v)
	if keys := r.unrestoredKeys(old); len(keys) > 0 && result.Detail == "" {
		result.Detail = "the files are as they were, but these keys are not: " +
			strings.Join(keys, ", ") + ". They wait for a restart, or were set by a variable, " +
			"through the API, or in the files of another node"
	}
	return result, nil
}

// unrestoredKeys returns the keys whose values in force are not those of a version.
func (r *Reloader) unrestoredKeys(old Version) []string {
	target, targetErr := r.parseVersion(old.YAML)
	current, currentErr := r.parseVersion(r.Current().YAML())
	if targetErr != nil || currentErr != nil {
		return nil // the version was written by a forebay that had other keys
	}
	return collapsePlanKeys(config.Diff(target, current))
}
