package reload

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"forebay/appliance/config"
)

// Step applies a configuration to a part of the appliance. To undo a step, Apply is called again
// with the old configuration.
type Step struct {
	Name  string
	Apply func(config.Config) error
}

// The outcomes of a change.
const (
	Applied   = "applied"   // everything that can change without a restart has changed
	Unchanged = "unchanged" // there was nothing to change
	Rejected  = "rejected"  // it is not valid, or all of it was refused; nothing has changed
	Failed    = "failed"    // a part could not apply it; what ran before is in force again
)

// Result is the answer to a reload or a rollback.
type Result struct {
	Outcome      string          `json:"outcome"`
	Version      uint64          `json:"version"` // the one in force now
	Detail       string          `json:"detail,omitzero"`
	Applied      []config.Change `json:"applied"`
	NeedsRestart []config.Change `json:"needs_restart"`
	// Rejected has what was refused. With the outcome Applied, everything else took effect.
	Rejected config.Problems `json:"rejected"`
	// Warnings are about settings that are valid, but probably mistakes.
	Warnings []string `json:"warnings,omitempty"`
	// CannotWrite says that a rollback lacks nothing but the right to write the files.
	CannotWrite bool `json:"cannot_write,omitzero"`
}

// change puts in force what the files say, as far as that needs no restart.
func (r *Reloads) change(files config.Config, v Version) Result {
	s := *r.state.Load()
	from := r.inForce(s.runs)
	waiting := r.needRestart(from, files)
	to := files.Keeping(from, waiting)
	// Unless somebody has asked for a reload, the cluster hears of this node's files only if they
	// have changed for it. They may be older than those of the other nodes.
	asked := v.Source == SourceAdmin || v.Source == SourceSignal
	propose := (asked || differ(s.files, files)) && differ(r.agreed(from), files)
	after, kept := r.after(to)
	to = to.Sharing(from.Shared())
	if propose {
		to = after
	}
	// The new values must also fit the keys that do not change.
	if err := to.Validate(); err != nil {
		return r.reject(v, err)
	}
	result := Result{Version: s.version, Applied: config.Diff(from, to),
		NeedsRestart: waiting, Rejected: kept}
	// The steps also run if no key has changed: channels that have stopped try again. The cluster
	// comes last, because what it has agreed on is not for this node to take back.
	var last []Step
	if propose {
		last = append(last, r.proposal(files, v.Who))
	}
	err := r.apply(from, to, last...)
	s.lastError = ""
	switch {
	case err != nil:
		v.Outcome, v.Reason = Failed, err.Error()
		r.record(&s, to, result.Applied, &v)
		s.lastError = v.Reason
		takenBack(&result, v.Reason)
	case len(result.Applied) == 0:
		edited := config.Diff(s.files, files)
		s.files = files
		result.Outcome = Unchanged
		if len(kept) > 0 {
			result.Outcome = Rejected
		} else if !maps.Equal(s.texts, v.Files) {
			s.texts = v.Files
			r.enact(&s, edited, v)
			result.Version = s.version
		}
		r.cfg.Logger.Info("configuration: nothing to apply",
			"actor", v.Who, "source", v.Source, "waiting_for_restart", len(waiting))
	default:
		s.runs, s.files, s.texts = to, files, v.Files
		r.enact(&s, result.Applied, v)
		result.Outcome, result.Version = Applied, s.version
	}
	r.end(s, result.Outcome)
	return result
}

// needRestart returns the keys that differ, and whose new values only the next start can apply.
func (r *Reloads) needRestart(from, next config.Config) (keys []config.Change) {
	for _, c := range config.Diff(from, next) {
		// A body must fit into a memtable of the log, whose size is fixed at the start.
		tooLarge := c.Key == "http.max_body_bytes" &&
			!r.cfg.Start.TakesBodies(next.HTTP.MaxBodyBytes)
		// What is missing has not started yet.
		if config.NeedsRestart(c.Key) && !r.lacks(c.Key) || tooLarge {
			c.Reason = "is fixed until the next start"
			keys = append(keys, c)
		}
	}
	return keys
}

// takenBack makes the result that of a change that has failed.
func takenBack(result *Result, reason string) {
	result.Outcome, result.Detail = Failed, reason+"; what ran before runs on"
	for _, k := range result.Applied {
		problem := config.Problem{Key: k.Key, Message: "taken back"}
		result.Rejected = append(result.Rejected, problem)
	}
	result.Applied = nil
}

// apply runs all steps, and then those that can't be undone. If one fails, apply undoes the others.
func (r *Reloads) apply(from, to config.Config, last ...Step) error {
	to = to.Complete()
	for i, s := range slices.Concat(r.cfg.Steps, last) {
		if err := s.Apply(to); err != nil {
			begun := r.cfg.Steps[:min(i+1, len(r.cfg.Steps))] // the failed one may be half done
			return errors.Join(fmt.Errorf("step %q failed: %w", s.Name, err), r.undo(begun, from))
		}
	}
	return nil
}

// undo applies the old configuration to some steps, the last one first.
func (r *Reloads) undo(begun []Step, old config.Config) (err error) {
	old = old.Complete()
	for _, s := range slices.Backward(begun) {
		if failed := s.Apply(old); failed != nil {
			r.cfg.Logger.Error("configuration: a step could not be taken back",
				"step", s.Name, "err", failed)
			err = errors.Join(err, fmt.Errorf("take back step %q: %w", s.Name, failed))
		}
	}
	return err
}
