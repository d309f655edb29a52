package raftstate

import (
	"reflect"
	"slices"
	"testing"

	"forebay/raftstate/account"
)

func TestEveryCommandReportsItsPermissionChanges(t *testing.T) {
	check := func(name, kind string, example commandExample) {
		d := newCommandDriver(t)
		cmd := example.build(d, 1)
		before, reported := d.Accounts.Clone(), map[account.Subject]bool{}
		d.onPermissionChange.Store(new(func(s account.Subject) { reported[s] = true }))
		d.mustApply(kind, cmd)
		for _, s := range slices.Concat(before.Subjects(), d.Accounts.Subjects()) {
			if !reported[s] && !reflect.DeepEqual(before.PermissionsOf(s), d.Accounts.PermissionsOf(s)) {
				t.Errorf("a restore would undo what %s does to %s: add a case to subjectsOf", name, s)
			}
		}
	}
	forEachCommand(t, check)
	// The examples of these two commands change no permissions.
	check("a reload", "settings", commandExample{build: func(*commandDriver, int) any {
		settings := settingsWithPlans()
		settings.RateLimiting.Plans["added"] = examplePlan("added")
		return replaceSettingsCommand{Settings: settings}
	}})
	check("a new plan", "update_platform", commandExample{build: func(d *commandDriver, _ int) any {
		d.mustApply("create_platform_key", d.nextPlatform(0))
		d.mustApply("put_plan", account.PutPlan{Plan: examplePlan("added")})
		return account.UpdatePlatform{Name: "p0-*", Plan: new("added")}
	}})
}

// A node that has started without a quorum serves from its disk until it has caught up. If it
// journaled that state for the commands that it had missed, it would overwrite the latest entries.
func TestJournaledPermissionsIncludeTheReportedChange(t *testing.T) {
	d, diskState := newCommandDriver(t), newCommandDriver(t)
	access := AccessControl{state: &replicatedState{fsm: d.fsm}}
	access.state.fsmForReads.Store(diskState.fsm)
	d.mustApply("put_plan", account.PutPlan{Plan: examplePlan("added")})
	if access.PermissionsOf(account.PlanSubject("added")).Plan == nil {
		t.Error("the journal would say that the new plan does not exist")
	}
}
