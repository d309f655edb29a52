package reload

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
)

// This file implements the admin API's operations on plans. Changes to plans are recorded in the
// configuration history by SyncClusterSettings.

func (r *Reloader) listPlans() []account.Plan {
	byName := func(a, b account.Plan) int { return strings.Compare(a.Name, b.Name) }
	return slices.SortedFunc(maps.Values(r.cfg.Cluster.AllPlans()), byName)
}

func (r *Reloader) getPlan(name string) (account.Plan, error) {
	p, known := r.cfg.Cluster.AllPlans()[name]
	if !known {
		return p, account.PlanNotFoundResult(name).Err
	}
	return p, nil
}

// putPlan creates a plan, or merges values into an existing one. Keys and values are validated by
// the same rules as in the configuration files. ifMatch is the expected version of the plan, from
// the If-Match header.
func (r *Reloader) putPlan(
	ctx context.Context, name string, values map[string]any, ifMatch, actor string,
) (*account.Plan, error) {
	merged := map[string]any{}
	if existingPlan, err := r.getPlan(name); err == nil {
		text, _ := json.Marshal(existingPlan)
		_ = json.Unmarshal(text, &merged)
	}
	maps.Copy(merged, values)
	delete(merged, "name")
	delete(merged, "version")
	plan, invalidFields := config.ParsePlan(name, merged, r.RunningConfig())
	if len(invalidFields) > 0 {
		return nil, problem.New(problem.Invalid, "the plan is invalid", invalidFields...)
	}
	return r.cfg.Cluster.PutPlan(ctx, account.PutPlan{Plan: plan, IfVersion: ifMatch, ChangedBy: actor})
}
