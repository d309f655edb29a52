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
	If string `json:"if,omitzero"` // the version that it replaces; empty means any
	By string `json:"by"`
}

func (c PutPlan) Validate() error {
	var f fields
	f.id("name", c.Name)
	return errors.Join(f.err("the plan"), c.Plan.Validate())
}

func (s *State) PutPlan(c PutPlan) Result {
	have := s.Tiers[c.Name]
	if have == nil && c.If != "" || have != nil && !isVersion(c.If, have.Version) {
		return outdated("plan " + c.Name)
	}
	p := replaces(have, c.Plan)
	s.Tiers[c.Name], s.ChangedBy = p, c.By
	return Result{Plan: p}
}

// replaces returns p with the version that it gets when it replaces have, which may be nil.
func replaces(have *Plan, p Plan) *Plan {
	p = p.Normal()
	if have == nil {
		have = &Plan{}
	}
	p.Version = have.Version
	if !reflect.DeepEqual(p, *have) {
		p.Version++
	}
	return &p
}

// DeletePlan deletes a plan that no account is on.
type DeletePlan struct {
	Name string `json:"name"`
	If   string `json:"if,omitzero"`
	By   string `json:"by"`
}

func (s *State) DeletePlan(c DeletePlan) Result {
	have := s.Tiers[c.Name]
	if have == nil {
		return NoPlan(c.Name)
	}
	if !isVersion(c.If, have.Version) {
		return outdated("plan " + c.Name)
	}
	if reason := s.inUse(c.Name); reason != "" {
		return refuse(rejection.InUse, "plan %s %s", c.Name, reason)
	}
	delete(s.Tiers, c.Name)
	s.ChangedBy = c.By
	return Result{}
}

// NoPlan is the refusal if there is no plan of that name.
func NoPlan(name string) Result {
	return refuse(rejection.NotFound,
		"there is no plan %s; `forebay plan list` shows those there are", name)
}

// PlansAfter returns the plans as they are after a change of the configuration. It makes, changes
// and deletes those in which the two configurations differ, and no others: so a restart or a reload
// undoes nothing that the API has done. kept says, by name, why plans are not deleted.
func (s *State) PlansAfter(before, after map[string]Plan) (
	plans map[string]*Plan, kept map[string]string) {
	plans, kept = maps.Clone(s.Tiers), map[string]string{}
	for name, p := range after {
		if !reflect.DeepEqual(p, before[name]) {
			plans[name] = replaces(plans[name], p)
		}
	}
	for name := range before {
		if _, stays := after[name]; stays {
			continue
		}
		if reason := s.inUse(name); reason != "" {
			kept[name] = reason
		} else {
			delete(plans, name)
		}
	}
	return plans, kept
}

// inUse returns why a plan can't be deleted, or "" if no account is on it.
func (s *State) inUse(plan string) string {
	var n int
	var first message.AccountID
	for id, r := range s.Records {
		if r.Tier != plan {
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
	const text = "is in use by %s, and stays until no account has it: move each to another " +
		"plan (`forebay account set %s --plan …`), then try again"
	return fmt.Sprintf(text, users, first.Name())
}
