package account

import (
	"iter"
	"reflect"
	"slices"
	"strings"

	"forebay/wal/message"
)

// Overrides holds the limits that one account has in place of its plan's. Each field replaces the
// Plan field of the same name, unless it is nil. Stored Overrides are immutable.
//
// An account keeps its overrides when it moves to another plan. A platform key can move an account
// with any request, and that must not undo an operator's decision.
type Overrides struct {
	RequestsPerMinute *int          `json:"requests_per_minute,omitzero"`
	Burst             *int          `json:"burst,omitzero"`
	MaxConcurrent     *int          `json:"concurrent,omitzero"`
	MessagesPerDay    *int          `json:"per_day,omitzero"`
	MessagesPerMonth  *int          `json:"per_month,omitzero"`
	BytesPerDay       *message.Size `json:"bytes_per_day,omitzero"`
	MaxEndpoints      *int          `json:"endpoints,omitzero"`
	StateBytes        *message.Size `json:"state_bytes,omitzero"`
}

// EffectivePlan returns the account's plan with the account's overrides applied, or nil if the
// account has no plan. All code that enforces or reports an account's limits must get the limits
// from here. The caller must not modify the result.
func (s *State) EffectivePlan(a *Account) *Plan {
	plan := s.Plans[a.Plan]
	if plan == nil || a.Overrides == nil {
		return plan
	}
	return a.Overrides.applyTo(*plan)
}

func (o *Overrides) applyTo(p Plan) *Plan {
	setIfNotNil(&p.RequestsPerMinute, o.RequestsPerMinute)
	setIfNotNil(&p.Burst, o.Burst)
	setIfNotNil(&p.MaxConcurrent, o.MaxConcurrent)
	setIfNotNil(&p.MessagesPerDay, o.MessagesPerDay)
	setIfNotNil(&p.MessagesPerMonth, o.MessagesPerMonth)
	setIfNotNil(&p.BytesPerDay, o.BytesPerDay)
	setIfNotNil(&p.MaxEndpoints, o.MaxEndpoints)
	setIfNotNil(&p.StateBytes, o.StateBytes)
	return &p
}

// overrideFields yields the JSON name and the Go name of each field of Overrides.
func overrideFields() iter.Seq2[string, string] {
	return func(yield func(name, field string) bool) {
		for f := range reflect.TypeFor[Overrides]().Fields() {
			name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
			if !yield(name, f.Name) {
				return
			}
		}
	}
}

// OverridableLimits returns the JSON names of the fields of Overrides.
func OverridableLimits() (names []string) {
	for name := range overrideFields() {
		names = append(names, name)
	}
	return names
}

// OverridesFromPlan returns Overrides that have p's values for the limits with the given JSON
// names.
func OverridesFromPlan(p Plan, names []string) (o Overrides) {
	from, to := reflect.ValueOf(&p).Elem(), reflect.ValueOf(&o).Elem()
	for name, field := range overrideFields() {
		if slices.Contains(names, name) {
			to.FieldByName(field).Set(from.FieldByName(field).Addr())
		}
	}
	return o
}

// OverrideChanges changes some of an account's overrides, and leaves the others as they are.
type OverrideChanges struct {
	Set   Overrides `json:"set,omitzero"`
	Clear []string  `json:"clear,omitzero"` // names from OverridableLimits
}

// isValid reports whether every valid plan stays valid with the new overrides.
func (c OverrideChanges) isValid() bool {
	return c.Set.applyTo(Plan{RequestsPerMinute: 1, Burst: 1, MaxConcurrent: 1}).Validate() == nil
}

// applyTo returns the changed overrides, or nil if none remain. old may be nil.
func (c OverrideChanges) applyTo(old *Overrides) *Overrides {
	var changed Overrides
	setIfNotNil(&changed, old)
	from, to := reflect.ValueOf(c.Set), reflect.ValueOf(&changed).Elem()
	for name, field := range overrideFields() {
		if value := from.FieldByName(field); !value.IsNil() || slices.Contains(c.Clear, name) {
			to.FieldByName(field).Set(value)
		}
	}
	if changed == (Overrides{}) {
		return nil
	}
	return &changed
}
