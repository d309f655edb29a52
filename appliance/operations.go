package appliance

import (
	"errors"
	"fmt"
	"net/http"
	"slices"

	"forebay/appliance/cluster"
	"forebay/appliance/recovery"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate"
	"forebay/raftstate/peernet"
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
		CheckChanges:  a.delivery.ValidateAccountChanges,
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

// refuse turns errors of the group into answers to operators.
func refuse(err error) error {
	member, _ := errors.AsType[*peernet.Error](err)
	switch {
	case member != nil &&
		slices.Contains([]string{raftstate.CodeInvalidChange, raftstate.CodeNotMember, raftstate.CodeUnavailable}, member.Code):
		return fmt.Errorf("%w: %w", problem.New(problem.Code(member.Code), member.Detail), err)
	case errors.Is(err, raftstate.ErrUnknownOutcome):
		return fmt.Errorf("%w: %w", problem.New(problem.UnknownOutcome,
			"it is not known whether the change was made; look, and repeat it if it was not"), err)
	case errors.Is(err, raftstate.ErrNotReady), errors.Is(err, raftstate.ErrClosed):
		return fmt.Errorf("%w: %w", problem.New(problem.Unavailable,
			"the group of nodes has no leader, or this node is not in touch with it; "+
				"`forebay cluster status` shows who is away"), err)
	}
	return err
}
