package reload

import (
	"net/http"
	"strconv"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

const planLogged = "requests_per_minute burst concurrent per_day per_month bytes_per_day " +
	"endpoints highest_priority mode channels text_retention providers"

// Operations returns what operators can do with the configuration and the plans.
func (r *Reloads) Operations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /plans", Words: "list the plans",
		Role: admin.Look, Billing: true,
		Command: "plan list",
		Do:      func(*admin.Request) (any, error) { return admin.ListOf(r.plans(), nil) },
	}, {
		Route: "GET /plans/:plan", Words: "look at plan :plan",
		Role: admin.Look, Billing: true,
		Do: func(x *admin.Request) (any, error) { return r.plan(x.Param("plan")) },
	}, {
		Route: "PUT /plans/:plan", Words: "change or create plan :plan",
		Role: admin.Administer, Billing: true, Logged: planLogged,
		Command: "plan set NAME",
		Do: admin.With(func(x *admin.Request, values map[string]any) (any, error) {
			return r.putPlan(x.Context(), x.Param("plan"), values, x.Match(), x.Actor())
		}),
	}, {
		Route: "DELETE /plans/:plan", Words: "delete plan :plan",
		Role: admin.Administer, Billing: true,
		Command: "plan delete NAME",
		Do: func(x *admin.Request) (any, error) {
			cmd := account.DeletePlan{Name: x.Param("plan"), If: x.Match(), By: x.Actor()}
			return nil, r.cfg.Group.Delete(x.Context(), cmd)
		},
	}, {
		Route: "GET /config", Words: "look at the configuration",
		Role:    admin.Look,
		Command: "config show",
		Do:      func(*admin.Request) (any, error) { return r.running(), nil },
	}, {
		Route: "POST /config/reload", Words: "reload the configuration",
		Role:    admin.Administer,
		Command: "config reload",
		Do: func(x *admin.Request) (any, error) {
			result, err := r.Reload(x.Context(), SourceAdmin, x.Actor())
			return answerChange(x, result), err
		},
	}, {
		Route: "POST /config/rollback", Words: "roll the configuration back",
		Role: admin.Administer, Logged: "version",
		Command: "config rollback VERSION",
		Do: admin.With(func(x *admin.Request, body Rollback) (any, error) {
			result, err := r.rollBack(x.Actor(), body.Version)
			return answerChange(x, result), err
		}),
	}, {
		Route: "GET /config/history", Words: "list the versions of the configuration",
		Role:    admin.Look,
		Command: "config history",
		Do:      func(x *admin.Request) (any, error) { return admin.ListOf(r.history(), nil) },
	}, {
		Route: "GET /config/diff", Words: "compare two versions of the configuration",
		Role:    admin.Look,
		Command: "config diff A B",
		Do:      r.answerDiff,
	}}
}

// answerChange answers with the whole result in any case. If the change was refused, the status
// says so.
func answerChange(x *admin.Request, result Result) any {
	x.Note("outcome", result.Outcome)
	x.Note("version", result.Version)
	switch result.Outcome {
	case Rejected:
		x.Status = http.StatusUnprocessableEntity
	case Failed:
		x.Status = http.StatusConflict
	}
	return result
}

func (r *Reloads) answerDiff(x *admin.Request) (any, error) {
	from, badFrom := strconv.ParseUint(x.Query("from"), 10, 64)
	to, badTo := strconv.ParseUint(x.Query("to"), 10, 64)
	if badFrom != nil || badTo != nil {
		return nil, httpapi.BadParameter("from",
			"must be the number of a version, and so must `to`")
	}
	return r.diff(from, to)
}
