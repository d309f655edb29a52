package account

import (
	"errors"
	"fmt"
	"maps"
	"reflect"

	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// A plan belongs to nobody. The API and the configuration can each make, change and delete any
// plan, and the last change counts. A plan that an account is on can't be deleted by either.

// PutPlan makes or replaces a plan.
type PutPlan struct {
	Plan
	IfVersion string `json:"if,omitzero"` // the version that it replaces; empty means any
	ChangedBy string `json:"by"`
}

func (c PutPlan) Validate() error {
	var errs fieldErrors
	errs.checkName("name", c.Name)
	return errors.Join(errs.toError("the plan"), c.Plan.Validate())
}

func (s *State) PutPlan(c PutPlan) Result {
	existing := s.Plans[c.Name]
	if existing == nil && c.IfVersion != "" || existing != nil && !matchesVersion(c.IfVersion, existing.Version) {
		return versionConflict("plan " + c.Name)
	}
	p := withNextVersion(existing, c.Plan)
	s.Plans[c.Name], s.ChangedBy = p, c.ChangedBy
	return Result{Plan: p}
}

// withNextVersion returns p with the version that it gets when it replaces have, which may be nil.
func withNextVersion(existing *Plan, p Plan) *Plan {
	p = p.Normalized()
	if existing == nil {
		existing = &Plan{}
	}
	p.Version = existing.Version
	if !reflect.DeepEqual(p, *existing) {
		p.Version++
	}
	return &p
}

// DeletePlan deletes a plan that no account is on.
type DeletePlan struct {
	Name      string `json:"name"`
	IfVersion string `json:"if,omitzero"`
	ChangedBy string `json:"by"`
}

func (s *State) DeletePlan(c DeletePlan) Result {
	existing := s.Plans[c.Name]
	if existing == nil {
		return PlanNotFound(c.Name)
	}
	if !matchesVersion(c.IfVersion, existing.Version) {
		return versionConflict("plan " + c.Name)
	}
	if reason := s.planInUseReason(c.Name); reason != "" {
		return reject(rejection.InUse, "plan %s %s", c.Name, reason)
	}
	delete(s.Plans, c.Name)
	s.ChangedBy = c.ChangedBy
	return Result{}
}

// PlanNotFound is the refusal if there is no plan of that name.
func PlanNotFound(name string) Result {
	return reject(rejection.NotFound,
		"there is no plan %s; `forebay plan list` shows those there are", name)
}

// PlansAfterReload returns the plans as they are after a change of the configuration. It makes, changes
// and deletes those in which the two configurations differ, and no others: so a restart or a reload
// undoes nothing that the API has done. kept says, by name, why plans are not deleted.
func (s *State) PlansAfterReload(before, after map[string]Plan) (
	plans map[string]*Plan, undeletable map[string]string) {
	plans, undeletable = maps.Clone(s.Plans), map[string]string{}
	for name, p := range after {
		if !reflect.DeepEqual(p, before[name]) {
			plans[name] = withNextVersion(plans[name], p)
		}
	}
	for name := range before {
		if _, stillConfigured := after[name]; stillConfigured {
			continue
		}
		if reason := s.planInUseReason(name); reason != "" {
			undeletable[name] = reason
		} else {
			delete(plans, name)
		}
	}
	return plans, undeletable
}

// planInUseReason returns why a plan can't be deleted, or "" if no account is on it.
func (s *State) planInUseReason(plan string) string {
	var n int
	var first message.AccountID
	for id, r := range s.Records {
		if r.Plan != plan {
			continue
		}
		n++
		if first == "" || id < first {
			first = id
		}
	}
	if n == 0 {
		return ""
	}
	users := fmt.Sprintf("%d accounts, %s among them", n, first.Name())
	if n == 1 {
		users = "account " + first.Name().String()
	}
	const format = "is in use by %s, and stays until no account has it: move each to another " +
		"plan (`forebay account set %s --plan …`), then try again"
	return fmt.Sprintf(format, users, first.Name())
}
