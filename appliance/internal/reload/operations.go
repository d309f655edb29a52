package reload

import (
	"net/http"
	"strconv"

	"forebay/httpapi"
	"forebay/httpapi/access"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

const auditedPlanFields = "requests_per_minute burst concurrent per_day per_month bytes_per_day " +
	"endpoints state_bytes highest_priority mode channels text_retention providers"

// planFields says who may set each field of a plan. A provider receives the messages of the plan's
// accounts, which the billing role must not see, so only the admin role may choose providers.
var planFields = access.Inputs{
	"requests_per_minute burst concurrent mode": access.AdminRole | access.BillingRole,
	"per_day per_month bytes_per_day endpoints": access.AdminRole | access.BillingRole,
	"highest_priority channels text_retention":  access.AdminRole | access.BillingRole,
	"state_bytes": access.AdminRole | access.BillingRole,
	// These two fields are ignored. They are allowed so that a client can send back what it read.
	"name version": access.AdminRole | access.BillingRole,
	"providers":    access.AdminRole,
}

// Operations returns the admin operations on the configuration and on plans.
func (r *Reloader) Operations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /plans", Summary: "list the plans",
		MinRole: admin.RoleViewer, AllowBillingRole: true,
		Command: "plan list",
		Handle:  func(*admin.Request) (any, error) { return admin.NewListResponse(r.listPlans(), nil) },
	}, {
		Route: "GET /plans/:plan", Summary: "show plan :plan",
		MinRole: admin.RoleViewer, AllowBillingRole: true,
		Handle: func(req *admin.Request) (any, error) { return r.getPlan(req.Param("plan")) },
	}, {
		Route: "PUT /plans/:plan", Summary: "change or create plan :plan",
		MinRole: admin.RoleAdmin, AllowBillingRole: true, LoggedFields: auditedPlanFields,
		Body:    planFields,
		Headers: access.Inputs{"If-Match": access.AnyRole},
		Command: "plan set NAME",
		Handle: admin.WithJSONBody(func(req *admin.Request, values map[string]any) (any, error) {
			return r.putPlan(req.Context(), req.Param("plan"), values, req.IfMatch(), req.Actor())
		}),
	}, {
		Route: "DELETE /plans/:plan", Summary: "delete plan :plan",
		MinRole: admin.RoleAdmin, AllowBillingRole: true,
		Headers: access.Inputs{"If-Match": access.AnyRole},
		Command: "plan delete NAME",
		Handle: func(req *admin.Request) (any, error) {
			cmd := account.DeletePlan{Name: req.Param("plan"), IfVersion: req.IfMatch(), ChangedBy: req.Actor()}
			return nil, r.cfg.Cluster.DeletePlan(req.Context(), cmd)
		},
	}, {
		Route: "GET /config", Summary: "show the configuration",
		MinRole: admin.RoleViewer,
		Command: "config show",
		Handle:  func(*admin.Request) (any, error) { return r.detailedStatus(), nil },
	}, {
		Route: "POST /config/reload", Summary: "reload the configuration",
		MinRole: admin.RoleAdmin,
		Command: "config reload",
		Handle: func(req *admin.Request) (any, error) {
			result, err := r.Reload(req.Context(), SourceAdmin, req.Actor())
			return respondWithResult(req, result), err
		},
	}, {
		Route: "POST /config/rollback", Summary: "roll back the configuration",
		MinRole: admin.RoleAdmin, LoggedFields: "version",
		Body:    access.Inputs{"version": access.AdminRole},
		Command: "config rollback VERSION",
		Handle: admin.WithJSONBody(func(req *admin.Request, body RollbackRequest) (any, error) {
			result, err := r.rollBack(req.Actor(), body.Version)
			return respondWithResult(req, result), err
		}),
	}, {
		Route: "GET /config/history", Summary: "list the versions of the configuration",
		MinRole: admin.RoleViewer,
		Command: "config history",
		Handle:  func(req *admin.Request) (any, error) { return admin.NewListResponse(r.listHistory(), nil) },
	}, {
		Route: "GET /config/diff", Summary: "compare two versions of the configuration",
		MinRole: admin.RoleViewer,
		Query:   access.Inputs{"from to": access.AnyRole},
		Command: "config diff A B",
		Handle:  r.handleDiff,
	}}
}

// respondWithResult returns result as the response body. It sets the HTTP status to 422 if the
// configuration change was rejected, and to 409 if the change failed.
func respondWithResult(req *admin.Request, result Result) any {
	req.AddLogAttr("outcome", result.Outcome)
	req.AddLogAttr("version", result.Version)
	switch result.Outcome {
	case OutcomeRejected:
		req.ResponseStatus = http.StatusUnprocessableEntity
	case OutcomeFailed:
		req.ResponseStatus = http.StatusConflict
	}
	return result
}

func (r *Reloader) handleDiff(req *admin.Request) (any, error) {
	from, fromErr := strconv.ParseUint(req.Query("from"), 10, 64)
	to, toErr := strconv.ParseUint(req.Query("to"), 10, 64)
	if fromErr != nil || toErr != nil {
		return nil, httpapi.InvalidParameter("from",
			"must be a version number, and so must `to`")
	}
	return r.diffVersions(from, to)
}
