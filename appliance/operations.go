package appliance

import (
	"net/http"
	"slices"

	"forebay/appliance/cluster"
	"forebay/appliance/recovery"
	"forebay/httpapi/admin"
	"forebay/raftstate/roster"
	"forebay/web"
)

func (a *Appliance) buildAdmin() error {
	c := a.adminConfig()
	a.admin = admin.New(c)
	a.nodes.Operations = c.Operations
	a.group.Net.Handle(callOperation, a.answerNode) // not before there is something to answer with
	return nil
}

// Operations returns the table of operations, for commands and documents. No appliance is behind
// it, so its functions must not be called.
func Operations() []admin.Operation { return new(Appliance).operations() }

// operations puts the table together. To add an operation, declare it in the part that does it.
// The parts may be nil: they must not be used before Do or Here is called.
func (a *Appliance) operations() []admin.Operation {
	return slices.Concat(
		a.shared().Operations(),
		a.tracker.Operations(),
		a.delivery.Operations(),
		a.limits.Operations(a.api.RateLimitStats),
		a.reloads.Operations(),
		recovery.Operations(a.guard, a.auditor),
		admin.BuiltinOperations(a.record),
		a.ownOperations(),
	)
}

func (a *Appliance) shared() cluster.Admin {
	return cluster.Admin{
		Raft:          a.group,
		CurrentConfig: a.current,
		Status:        func() roster.Status { return a.watch.Status().Raft },
		CheckChanges:  a.delivery.CheckAccount,
	}
}

func (a *Appliance) adminConfig() admin.Config {
	return admin.Config{
		Operations:     a.operations(),
		Nodes:          a.nodes,
		Operators:      a.shared().Operators,
		ResolveAccount: a.group.Access.CurrentAccountID,
		MapError:       refuse,
		AuditLog:       a.record,

		Status:       func() any { return a.watch.Status() },
		LatestStatus: a.watch.Latest,
		History:      a.watch.History,
		Readiness:    a.readiness,
		Gatherer:     a.registry,
		StatusPage:   web.Handler(),

		Logger:     a.logger.With("component", "admin"),
		Registerer: a.registry,
	}
}

func (a *Appliance) ownOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "POST /drain", Summary: "stop the node",
		MinRole: admin.RoleAdmin,
		Command: "drain",
		Handle: func(x *admin.Request) (any, error) {
			a.Drain()
			if x.Query("wait") == "true" {
				return a.lifecycle.Left(x.Context())
			}
			x.Status = http.StatusAccepted
			return nil, nil
		},
	}}
}
