package httpapi

import (
	"cmp"
	"context"
	"maps"
	"net/http"
	"slices"
	"strings"

	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// AuditEntry describes a request to the public API that changed something or read a secret. It
// contains no secrets and no recipients.
type AuditEntry struct {
	IsChange  bool // false if the request only read a secret
	Account   message.AccountName
	Actor     account.Actor
	Action    string // such as "create endpoint ep_… (url: https://example.org/…)"
	Route     string // such as "POST /v1/endpoints"
	RequestID string
	Remote    string // the client's IP address
	// Code is set if the request ended in an error, but may still have taken effect.
	Code problem.Code
}

// unauditedWriteRoutes lists the routes with a write method that are not recorded as changes. Every
// other authenticated write route is recorded, including any route that is added later.
var unauditedWriteRoutes = []string{
	// These routes are ordinary message traffic, which the store records.
	"POST /v1/messages",
	"POST /v1/messages/batch",
	"POST /v1/messages/cancel",
	"POST /v1/messages/{id}/cancel",
	"POST /v1/messages/{id}/resend",
	"POST /v1/endpoints/{id}/resend",
	"POST /v1/endpoints/{id}/retry",
	"POST /v1/endpoints/{id}/test",
	"PUT /v1/suppressions",
	"PUT /v1/suppressions/{address}",
	"DELETE /v1/suppressions/{address}",
	// A portal link is not stored, so its creation is recorded as the read of a secret.
	"POST /v1/portal",
}

func isAuditedWriteRoute(rt *route) bool {
	return rt.method != http.MethodGet && strings.HasPrefix(rt.path, "/v1/") &&
		!slices.Contains(unauditedWriteRoutes, rt.metricLabel)
}

// auditState is what a request contributes to its audit log entry.
type auditState struct {
	isChange     bool
	isSecretRead bool
	action       string // defaults to the route
}

// attributeChanges runs before the handler of an admitted request. On a write route, it makes the
// replicated state record the request's credential, and marks the request for the audit log.
func (req *apiRequest) attributeChanges() {
	if req.route.isAuditedWrite {
		req.audit.isChange = true
		req.r = req.r.WithContext(account.ContextWithActor(req.r.Context(), req.principal.Actor()))
	}
}

// markSecretRead marks the request for the audit log, because the response contains a secret.
func (req *apiRequest) markSecretRead(action string) {
	req.audit.isSecretRead = true
	req.audit.action = cmp.Or(req.audit.action, action)
}

// describeEndpointChange sets the action for the audit log. result is empty if the change failed.
func (req *apiRequest) describeEndpointChange(c endpoint.Change, result endpoint.Result) {
	if result.Replayed {
		req.audit.isChange = false
		return
	}

	id := req.params.ByName("id")
	if result.Endpoint != nil {
		id = result.Endpoint.ID
	} else if !endpoint.IsID(id) {
		id = redactedPlaceholder
	}

	var verb string
	var details []string
	switch {
	case c.Create != nil:
		verb = "create"
		details = describeEndpointFields(endpoint.Update{URL: &c.Create.URL})
	case c.Update != nil:
		verb, details = "change", describeEndpointFields(*c.Update)
	case c.Delete != nil:
		verb = "delete"
	case c.RotateSecret != nil:
		verb = "rotate the secret of"
	case c.SetDisabled != nil && c.SetDisabled.Disabled:
		verb = "disable"
	case c.SetDisabled != nil:
		verb = "enable"
	default:
		verb = "change"
	}

	req.audit.action = verb + " endpoint " + id
	if len(details) > 0 {
		req.audit.action += " (" + strings.Join(details, ", ") + ")"
	}
}

// describeEndpointFields names the fields that an update sets. Of their values, it shows only the
// URL's origin and the names of the headers.
func describeEndpointFields(c endpoint.Update) (details []string) {
	const maxValueBytes = 300 // longer than any valid origin
	shorten := func(text string) string { return text[:min(len(text), maxValueBytes)] }
	if c.URL != nil {
		details = append(details, "url: "+shorten(c.URL.Origin())+"/"+redactedPlaceholder)
	}
	if c.Description != nil {
		details = append(details, "description: "+redactedPlaceholder)
	}
	if c.EventTypes != nil {
		details = append(details, "types: "+redactedPlaceholder)
	}
	if c.Ordered != nil {
		details = append(details, "ordered: "+redactedPlaceholder)
	}
	if len(c.Headers) > 0 {
		names := strings.Join(slices.Sorted(maps.Keys(c.Headers)), " ")
		details = append(details, "headers: "+shorten(names))
	}
	return details
}

// auditRequest writes the audit log entry for a request, if it needs one. err is the result of the
// request's handler.
func (a *API) auditRequest(req *apiRequest, err error) {
	if !req.audit.isChange && !req.audit.isSecretRead {
		return
	}
	var code problem.Code
	if err != nil {
		// A rejected request had no effect. After a server error, or a disconnect during the
		// commit, the change may have been applied.
		code = toProblem(err).Code
		if code != problem.ClientGone && code.Status() < http.StatusInternalServerError {
			return
		}
	}
	a.cfg.Audit(AuditEntry{
		IsChange: req.audit.isChange, Account: req.accountID().Name(), Actor: req.principal.Actor(),
		Action: cmp.Or(req.audit.action, req.route.metricLabel), Route: req.route.metricLabel,
		RequestID: req.requestID, Remote: a.limits.Load().clientIPString(req.r), Code: code,
	})
}

// assignPlan moves an account to the plan in the Forebay-Plan header, creating the account if
// necessary. If plan is empty, it only creates the account, on caller.NewAccountPlan. assignPlan
// records the change itself, because a request to any route can cause the change.
func (a *admissionController) assignPlan(
	r *http.Request, caller *account.Principal, name message.AccountName, plan string,
) error {
	actor, apply, header := caller.Actor(), a.cfg.Keys.AssignPlan, headerPlan
	if plan == "" {
		plan, apply, header = caller.NewAccountPlan, a.cfg.Keys.EnsureAccount, headerAccount
	}
	// Keep waiting for the result if the client disconnects. Otherwise Raft could commit the plan
	// change after this method has returned, and the audit log would have no entry for the change.
	ctx := account.ContextWithActor(context.WithoutCancel(r.Context()), actor)
	if err := apply(ctx, name, plan); err != nil {
		return err
	}
	// Ignore the error, because the caller authenticates again and reports any failure.
	principal, _ := a.cfg.Keys.Authenticate(BearerToken(r.Header), name)
	if principal.Plan.Name == plan { // without a quorum, AssignPlan changes nothing
		a.cfg.Audit(AuditEntry{
			IsChange: true, Account: name, Actor: actor, Route: header,
			Action: "change or create account " + name.String() + " (plan: " + plan + ")",
			Remote: a.limits.Load().clientIPString(r),
		})
	}
	return nil
}
