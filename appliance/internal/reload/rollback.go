package reload

import (
	"fmt"
	"strings"

	"forebay/httpapi/problem"
)

const rollbackWriteDeniedFormat = "%v. Nothing was changed. If the files are writable by root, as with " +
	"the Debian package, run `forebay config rollback %d` with sudo on that machine. Otherwise " +
	"change the files at their source, for example in the ConfigMap"

// RollbackRequest is the body of POST /config/rollback.
type RollbackRequest struct {
	Version uint64 `json:"version"`
}

// rollBack restores the configuration files of an earlier version and reloads them. If the old
// files are no longer valid, for example because a secret file is gone, nothing changes.
//
// When Forebay is installed from the Debian package, the service has no permission to write its own
// configuration. rollBack then returns a Result with FileWriteDenied set. In that case the command
// `forebay config rollback` writes the files itself, using the old contents from the history file,
// and repeats the request.
func (r *Reloader) rollBack(actor string, version uint64) (Result, error) {
	r.lock()
	defer r.unlock()

	targetVersion, err := r.findVersion(version)
	if err != nil {
		return Result{}, err
	}
	files := r.cfg.Files
	if files.Path == "" || len(targetVersion.Files) == 0 {
		const detail = "this version did not come from configuration files, so there are no " +
			"files to restore"
		return Result{}, problem.New(problem.Invalid, detail)
	}

	v := Version{Source: SourceRollback, Actor: actor, RestoredVersion: version}
	files, err = files.WithRestoredContents(targetVersion.Files, r.cfg.HistoryFile)
	if err == nil {
		_, _, _, err = r.loadFiles(files)
	}
	if err != nil {
		return r.rejectConfig(v, err), nil
	}

	if err := files.WriteEdits(); err != nil {
		return Result{Outcome: OutcomeRejected, Version: r.state.Load().version, FileWriteDenied: true,
			Detail: fmt.Sprintf(rollbackWriteDeniedFormat, err, version)}, nil
	}

	result := r.reloadLocked(v)
	differingKeys := summarizeChangedKeys(diffFromVersion(targetVersion, r.RunningConfig()))
	if len(differingKeys) > 0 && result.Detail == "" {
		result.Detail = "the files were restored, but these keys still differ: " +
			strings.Join(differingKeys, ", ") + ". They need a restart, or were set by an environment " +
			"variable, through the API, or in another node's files"
	}
	return result, nil
}
