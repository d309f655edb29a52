package cluster

import (
	"maps"
	"slices"
	"strings"

	"forebay/appliance/config"
	"forebay/httpapi/access"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
)

// overrideOperations returns the operations that change an account's overrides. They are open to
// the same roles as the limits of a plan. Each responds with the account.
func (a Admin) overrideOperations() []admin.Operation {
	limits := strings.Join(account.OverridableLimits(), " ")
	return []admin.Operation{{
		Route:   "PATCH /accounts/:account/overrides",
		Summary: "override limits of account :account",
		MinRole: admin.RoleAdmin, AllowBillingRole: true, LoggedFields: limits,
		Body:    access.Inputs{limits: access.AdminRole | access.BillingRole},
		Headers: access.Inputs{"If-Match": access.AnyRole},
		Command: "limits set ACCOUNT",
		Handle:  admin.WithJSONBody(a.patchOverrides),
	}, {
		Route:   "DELETE /accounts/:account/overrides",
		Summary: "clear the limit overrides of account :account",
		MinRole: admin.RoleAdmin, AllowBillingRole: true,
		Headers: access.Inputs{"If-Match": access.AnyRole},
		Command: "limits clear ACCOUNT",
		Handle: func(req *admin.Request) (any, error) {
			clearAll := account.OverrideChanges{Clear: account.OverridableLimits()}
			return a.changeOverrides(req, clearAll)
		},
	}}
}

// patchOverrides sets the overrides in body, and clears those whose value is null.
func (a Admin) patchOverrides(req *admin.Request, body map[string]any) (any, error) {
	var toSet, toClear []string
	// The values are parsed as part of a minimal plan, so that they follow the same rules as a
	// plan's limits.
	values := map[string]any{"requests_per_minute": 1, "burst": 1, "concurrent": 1}
	for _, name := range slices.Sorted(maps.Keys(body)) {
		if body[name] == nil {
			toClear = append(toClear, name)
			continue
		}
		toSet = append(toSet, name)
		values[name] = body[name]
	}
	plan, invalidFields := config.ParsePlan("overrides", values, a.Settings.RunningConfig())
	if len(invalidFields) > 0 {
		return nil, problem.New(problem.Invalid, "the limits are invalid", invalidFields...)
	}
	changes := account.OverrideChanges{Set: account.OverridesFromPlan(plan, toSet), Clear: toClear}
	return a.changeOverrides(req, changes)
}

func (a Admin) changeOverrides(req *admin.Request, changes account.OverrideChanges) (any, error) {
	cmd := account.UpdateAccount{ID: req.Account, Overrides: changes, IfVersion: req.IfMatch()}
	return a.applyAccountUpdate(req, cmd)
}
