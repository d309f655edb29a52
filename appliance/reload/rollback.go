package reload

import (
	"context"
	"fmt"
	"strings"

	"forebay/appliance/config"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
)

const cannotWrite = "%v. Nothing has changed. If root can write there, as with the package, run " +
	"`forebay config rollback %d` with sudo on that machine. Otherwise change the files where " +
	"they come from, for example in the ConfigMap"

// RollbackConfig puts the files of a version back, and reloads them. If they are no longer valid,
// for example because a secret is gone, nothing changes.
//
// The package's service may not write its own configuration. It refuses, and tells a caller on its
// socket what there is to write. The command writes that, and asks again.
func (r *Reloads) RollbackConfig(ctx context.Context, who string, version uint64) (
	admin.ConfigResult, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	old, err := r.version(version)
	if err != nil {
		return admin.ConfigResult{}, err
	}
	files := r.cfg.Files
	if files.Path == "" || len(old.Files) == 0 {
		const detail = "this version did not come from configuration files, so none can be put back"
		return admin.ConfigResult{}, problem.New(problem.Invalid, detail)
	}
	v := admin.ConfigVersion{Source: SourceRollback, Who: who, Of: version}
	files.Edits, err = files.EditsTo(old.Files)
	if err == nil {
		_, _, _, err = r.load(files)
	}
	if err != nil {
		return r.reject(v, err), nil
	}
	if err := files.Write(); err != nil {
		refusal := admin.ConfigResult{Outcome: admin.ConfigRejected}
		refusal.Version = r.state.Load().version
		refusal.Detail = fmt.Sprintf(cannotWrite, err, version)
		if admin.OnSocket(ctx) {
			refusal.Edits = files.Edits
		}
		return refusal, nil
	}
	result := r.reload(v)
	if keys := r.notBack(old); len(keys) > 0 && result.Detail == "" {
		result.Detail = "the files are as they were, but these keys are not: " +
			strings.Join(keys, ", ") + ". They wait for a restart, or were set by a variable, " +
			"through the API, or in the files of another node"
	}
	return result, nil
}

// notBack returns the keys whose values in force are not those of a version.
func (r *Reloads) notBack(old admin.ConfigVersion) (keys []string) {
	then, errThen := r.parse(old.YAML)
	now, errNow := r.parse(r.Current().Text())
	if errThen != nil || errNow != nil {
		return nil // the version was written by a forebay that had other keys
	}
	for _, k := range config.Diff(then, now) {
		keys = append(keys, k.Key)
	}
	return keys
}
