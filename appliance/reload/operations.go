package reload

import (
	"net/http"
	"strconv"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

const planAuditFields = "requests_per_minute burst concurrent per_day per_month bytes_per_day " +
	"endpoints highest_priority mode channels text_retention providers"

// Operations returns what operators can do with the configuration and the plans.
func (r *Reloader) Operations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /plans", Words: "list the plans",
		Role: admin.Look, Billing: true,
		Command: "plan list",
		Do:      func(*admin.Request) (any, error) { return admin.ListOf(r.listPlans(), nil) },
	}, {
		Route: "GET /plans/:plan", Words: "look at plan :plan",
		Role: admin.Look, Billing: true,
		Do: func(req *admin.Request) (any, error) { return r.getPlan(req.Param("plan")) },
	}, {
		Route: "PUT /plans/:plan", Words: "change or create plan :plan",
		Role: admin.Administer, Billing: true, Logged: planAuditFields,
		Command: "plan set NAME",
		Do: admin.With(func(req *admin.Request, values map[string]any) (any, error) {
			return r.putPlan(req.Context(), req.Param("plan"), values, req.Match(), req.Actor())
		}),
	}, {
		Route: "DELETE /plans/:plan", Words: "delete plan :plan",
		Role: admin.Administer, Billing: true,
		Command: "plan delete NAME",
		Do: func(req *admin.Request) (any, error) {
			cmd := account.DeletePlan{Name: req.Param("plan"), IfVersion: req.Match(), ChangedBy: req.Actor()}
			return nil, r.cfg.Cluster.Delete(req.Context(), cmd)
		},
	}, {
		Route: "GET /config", Words: "look at the configuration",
		Role:    admin.Look,
		Command: "config show",
		Do:      func(*admin.Request) (any, error) { return r.detailedStatus(), nil },
	}, {
		Route: "POST /config/reload", Words: "reload the configuration",
		Role:    admin.Administer,
		Command: "config reload",
		Do: func(req *admin.Request) (any, error) {
			result, err := r.Reload(req.Context(), SourceAdmin, req.Actor())
			return respondWithResult(req, result), err
		},
	}, {
		Route: "POST /config/rollback", Words: "roll the configuration back",
		Role: admin.Administer, Logged: "version",
		Command: "config rollback VERSION",
		Do: admin.With(func(req *admin.Request, body RollbackRequest) (any, error) {
			result, err := r.rollBack(req.Actor(), body.Version)
			return respondWithResult(req, result), err
		}),
	}, {
		Route: "GET /config/history", Words: "list the versions of the configuration",
		Role:    admin.Look,
		Command: "config history",
		Do:      func(req *admin.Request) (any, error) { return admin.ListOf(r.listHistory(), nil) },
	}, {
		Route: "GET /config/diff", Words: "compare two versions of the configuration",
		Role:    admin.Look,
		Command: "config diff A B",
		Do:      r.handleDiff,
	}}
}

// respondWithResult answers with the whole result in any case. If the change was refused, the status
// says so.
func respondWithResult(req *admin.Request, result Result) any {
	req.Note("outcome", result.Outcome)
	req.Note("version", result.Version)
	switch result.Outcome {
	case OutcomeRejected:
		req.Status = http.StatusUnprocessableEntity
	case OutcomeFailed:
		req.Status = http.StatusConflict
	}
	return result
}

func (r *Reloader) handleDiff(req *admin.Request) (any, error) {
	from, fromErr := strconv.ParseUint(req.Query("from"), 10, 64)
	to, toErr := strconv.ParseUint(req.Query("to"), 10, 64)
	if fromErr != nil || toErr != nil {
		return nil, httpapi.BadParameter("from",
			"must be the number of a version, and so must `to`")
	}
	return r.diffVersions(from, to)
}
