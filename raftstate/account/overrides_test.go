package account

import (
	"reflect"
	"testing"
)

func TestEachOverrideReplacesOnlyItsOwnLimit(t *testing.T) {
	base := Plan{Name: "basic", RequestsPerMinute: 1, Burst: 1, MaxConcurrent: 1}
	for name, field := range overrideFields() {
		s := NewState()
		s.Plans["basic"] = new(base)
		s.UpdateAccount(UpdateAccount{ID: "acme", WebhookSecret: "secret",
			FieldChanges: FieldChanges{Plan: &base.Name}})
		raised := base
		reflect.ValueOf(&raised).Elem().FieldByName(field).SetInt(7)
		for i, step := range []struct {
			changes     OverrideChanges
			want        Plan
			wantVersion Version
		}{
			{OverrideChanges{Set: OverridesFromPlan(raised, []string{name})}, raised, 2},
			{OverrideChanges{Set: OverridesFromPlan(raised, []string{name})}, raised, 2},
			{OverrideChanges{}, raised, 2},
			{OverrideChanges{Clear: []string{name}}, base, 3},
		} {
			a := s.UpdateAccount(UpdateAccount{ID: "acme", Overrides: step.changes}).Account
			got := *s.EffectivePlan(&a)
			if !reflect.DeepEqual(got, step.want) || a.Version != step.wantVersion {
				t.Errorf("%s, step %d: got %+v at version %d", name, i, got, a.Version)
			}
			if got, want := s.StateLimit("acme"), step.want.StateLimit(); got != want {
				t.Errorf("%s, step %d: the state limit is %d, want %d", name, i, got, want)
			}
		}
	}
}

// The limiter divides by the rate.
func TestOverrideWithRateOfZeroIsInvalid(t *testing.T) {
	changes := OverrideChanges{Set: Overrides{RequestsPerMinute: new(0)}}
	if (UpdateAccount{ID: "acme", Overrides: changes}).Validate() == nil {
		t.Error("the command is valid")
	}
}
