package reload

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
)

// This file has what the API does with plans. Follow notes each change in the history.

func (r *Reloads) plans() []account.Plan {
	byName := func(a, b account.Plan) int { return strings.Compare(a.Name, b.Name) }
	return slices.SortedFunc(maps.Values(r.cfg.Group.All()), byName)
}

func (r *Reloads) plan(name string) (account.Plan, error) {
	p, known := r.cfg.Group.All()[name]
	if !known {
		return p, account.NoPlan(name).Err
	}
	return p, nil
}

// putPlan creates a plan, or changes the values that are given. Its keys and values follow the same
// rules as in the configuration. match is the version that is to be changed.
func (r *Reloads) putPlan(
	ctx context.Context, name string, values map[string]any, match, who string,
) (*account.Plan, error) {
	merged := map[string]any{}
	if has, err := r.plan(name); err == nil {
		text, _ := json.Marshal(has)
		_ = json.Unmarshal(text, &merged)
	}
	maps.Copy(merged, values)
	delete(merged, "name")
	delete(merged, "version")
	section := map[string]any{"plans": map[string]any{name: merged}}
	text, err := json.Marshal(map[string]any{"rate_limiting": section})
	if err != nil {
		return nil, err
	}
	c, _, err := config.Parse(string(text), "the plan", r.Current())
	if wrong, ok := errors.AsType[config.Problems](err); ok {
		p := problem.New(problem.Invalid, "the plan is not valid")
		for _, w := range wrong {
			pointer := "#/" + strings.TrimPrefix(w.Key, planKeys+name+".")
			p.Errors = append(p.Errors, problem.Field{Pointer: pointer, Detail: w.Message})
		}
		return nil, p
	}
	plan := c.RateLimiting.Tiers[name]
	return r.cfg.Group.Put(ctx, account.PutPlan{Plan: plan, If: match, By: who})
}
