package httpapi

import (
	"cmp"
	"fmt"
	"net/http"
	"time"

	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
)

type limitsView struct {
	Plan   string `json:"plan"`
	Mode   string `json:"mode"` // enforce, shadow, off
	Limits struct {
		RequestsPerMinute int   `json:"requests_per_minute"`
		Burst             int   `json:"burst"`
		Concurrent        int   `json:"concurrent"`
		WindowSeconds     int64 `json:"window_seconds,omitzero"`
		PerDay            int   `json:"per_day,omitzero"`
		PerMonth          int   `json:"per_month,omitzero"`
		BytesPerDay       int64 `json:"bytes_per_day,omitzero"`
	} `json:"limits"`
	Remaining map[string]int64 `json:"remaining,omitzero"` // by policy
	// Resets has the seconds until some of it is given back; 0 if nothing was used.
	Resets   map[string]int64 `json:"resets,omitzero"`
	InFlight int64            `json:"in_flight"`
	Refused  []Limited        `json:"rejected,omitzero"` // by this node
}

func (a *API) showLimits(x *exchange) error {
	plan := &x.who.Plan
	v := limitsView{Plan: plan.Name, Mode: "off", Refused: a.limited.of(x.who.Account)}
	v.Limits.RequestsPerMinute = plan.RequestsPerMinute
	v.Limits.Burst = plan.Burst
	v.Limits.Concurrent = plan.Concurrent
	v.Limits.PerDay = plan.MessagesPerDay
	v.Limits.PerMonth = plan.MessagesPerMonth
	q, limited := a.cfg.Limiter.Quota(&x.who)
	if !limited {
		return x.writeJSON(v)
	}
	v.Mode = cmp.Or(plan.Mode, account.ModeEnforce)
	v.Limits.WindowSeconds = wholeSeconds(q.Window)
	v.Remaining = map[string]int64{
		problem.PolicyMinute:     q.Remaining,
		problem.PolicyBurst:      q.BurstRemaining,
		problem.PolicyConcurrent: q.ConcurrentRemaining,
	}
	v.InFlight = q.InFlight
	v.Resets = map[string]int64{problem.PolicyMinute: 0, problem.PolicyBurst: 0}
	if q.Remaining < int64(plan.RequestsPerMinute) {
		v.Resets[problem.PolicyMinute] = wholeSeconds(q.ResetAfter)
	}
	if q.BurstRemaining < int64(plan.Burst) {
		v.Resets[problem.PolicyBurst] = wholeSeconds(q.RefillTime / time.Duration(plan.Burst))
	}
	for _, p := range q.Periods {
		if p.Reason == limiter.ReasonStorageQuota {
			v.Limits.BytesPerDay = p.Limit
		}
		v.Remaining[p.Name] = p.Remaining
		v.Resets[p.Name] = wholeSeconds(time.Until(p.EndsAt))
	}
	return x.writeJSON(v)
}

const keyBytes = 1 << 10 // that a key needs, rather more than less

func (a *API) rotateKey(x *exchange) error {
	var another string
	err := a.admission.storing(x, keyBytes, func() (err error) {
		another, err = a.cfg.Keys.RotateKey(x.r.Context(), Bearer(x.r.Header))
		return err
	})
	if err != nil {
		return fmt.Errorf("rotate key: %w", err)
	}
	return x.writeJSONStatus(http.StatusCreated, map[string]string{"key": another})
}
