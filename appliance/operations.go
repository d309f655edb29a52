package appliance

import (
	"net/http"
	"slices"

	"forebay/appliance/group"
	"forebay/appliance/recovery"
	"forebay/httpapi/admin"
	"forebay/raftstate/roster"
	"forebay/web"
)

func (a *Appliance) buildAdmin() error {
	a.admin = admin.New(a.adminConfig())
	a.tracker.AnswerOperations(a.admin.AnswerNode)
	return nil
}

// adminConfig puts the table of operations together. To add one, declare it in the part that does
// it. Then `go test ./appliance -run TestOperations` says what else it needs.
func (a *Appliance) adminConfig() admin.Config {
	shared := group.Group{
		State:   a.group,
		Current: a.current,
		Members: func() roster.Status { return a.watch.Status().Raft },
		Check:   a.delivery.CheckAccount,
	}
	return admin.Config{
		Operations: slices.Concat(
			shared.Operations(),
			a.tracker.Operations(),
			a.delivery.Operations(),
			a.limits.Operations(a.api.Limited),
			a.reloads.Operations(),
			recovery.Operations(a.guard, a.auditor),
			a.ownOperations(),
		),
		Nodes:          a.tracker,
		Operators:      shared.Operators,
		CurrentAccount: a.group.Access.CurrentAccount,
		Refuse:         refuse,
		Record:         a.record,

		Status:    func() any { return a.watch.Status() },
		Latest:    a.watch.Latest,
		History:   a.watch.History,
		Readiness: a.status.readiness,
		Gatherer:  a.registry,
		Page:      web.Handler(),

		Logger:     a.logger.With("part", "admin"),
		Registerer: a.registry,
	}
}

func (a *Appliance) ownOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "POST /drain", Words: "stop the node",
		Role: admin.Administer,
		Do: func(x *admin.Request) (any, error) {
			a.Drain()
			if x.Query("wait") == "true" {
				return a.lifecycle.Left(x.Context())
			}
			x.Status = http.StatusAccepted
			return nil, nil
		},
	}}
}
