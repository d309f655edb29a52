package recovery

import (
	"fmt"
	"slices"
	"time"

	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/fence"
	"forebay/wal/message"
)

func (rv Review) conflictOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /conflicts", Summary: "list the changes that a restore has undone",
		MinRole: admin.RoleViewer,
		Command: "conflict list",
		Handle:  rv.listConflicts,
	}, {
		Route: "DELETE /conflicts/:conflict", Summary: "resolve conflict :conflict",
		MinRole: admin.RoleAdmin, NeedsConfirmation: true,
		Command: "conflict resolve [ID]",
		Handle:  rv.resolveConflicts,
	}, {
		Route: "DELETE /conflicts", Summary: "resolve all conflicts",
		MinRole: admin.RoleAdmin, NeedsConfirmation: true,
		Command: "conflict resolve [ID]",
		Handle:  rv.resolveConflicts,
	}}
}

// ConflictView is an element of the response to GET /conflicts: a change that was made after a
// backup, and that the restore of the backup has undone.
type ConflictView struct {
	ID      string `json:"id"` // the object's kind and ID, such as "endpoint:ep_k5mxq2v7aj4znd3c"
	Account string `json:"account,omitzero"`
	// Change is "created", "changed", "deleted" or "revoked".
	Change    string    `json:"change"`
	ChangedAt time.Time `json:"changed_at"`
	// Effect says what the cluster has done about the conflict.
	Effect string `json:"effect"`
}

func (rv Review) listConflicts(*admin.Request) (any, error) {
	var views []ConflictView
	for _, c := range rv.Cluster.Conflicts.List() {
		v := ConflictView{ID: c.ID(), Account: message.AccountID(c.Account).Name().String(),
			ChangedAt: c.At, Effect: "deliveries paused"}
		switch {
		case c.Kind == fence.KindAccount:
			v.Change, v.Effect = "deleted", "deleted again"
		case c.Kind != fence.KindEndpoint:
			v.Change, v.Effect = "revoked", "revoked again"
		case c.Removed:
			v.Change = "deleted"
		case c.IsUnknownObject:
			v.Change = "created"
		default:
			v.Change = "changed"
		}
		views = append(views, v)
	}
	return admin.NewListResponse(views, nil)
}

// resolveConflicts resolves the conflict in the request's path, or all conflicts if the path names
// none.
func (rv Review) resolveConflicts(req *admin.Request) (any, error) {
	conflicts := rv.Cluster.Conflicts.List()
	if id := req.Param("conflict"); id != "" {
		conflicts = slices.DeleteFunc(conflicts, func(c fence.Conflict) bool { return c.ID() != id })
		if len(conflicts) == 0 {
			return nil, problem.New(problem.NotFound,
				"there is no such conflict; `forebay conflict list` lists the conflicts")
		}
	}

	consequences, err := rv.describeResolution(req, conflicts)
	if err == nil {
		err = req.Confirm(consequences)
	}
	if err != nil {
		return nil, err
	}

	const maxIDsPerCommand = 1000
	for batch := range slices.Chunk(conflicts, maxIDsPerCommand) {
		var ids []string
		for _, c := range batch {
			ids = append(ids, c.ID())
		}
		if err := rv.Cluster.Conflicts.Resolve(req.Context(), ids); err != nil {
			return nil, err
		}
	}

	return map[string]int{"resolved": len(conflicts)}, nil
}

// describeResolution says what happens to the paused deliveries if the given conflicts are
// resolved. The result is empty if no conflict concerns an endpoint.
func (rv Review) describeResolution(req *admin.Request, conflicts []fence.Conflict) (string, error) {
	var deleted, resumed struct{ endpoints, messages int }
	for _, c := range conflicts {
		if c.Kind != fence.KindEndpoint {
			continue
		}
		query := message.Query{Account: c.Account, To: c.Object}
		count, err := rv.countPending(req.Context(), query, func(*message.Record) bool { return true })
		if err != nil {
			return "", err
		}
		totals := &resumed
		if c.Removed || c.IsUnknownObject {
			totals = &deleted
		}
		totals.endpoints++
		totals.messages += count
	}
	if deleted.endpoints+resumed.endpoints == 0 {
		return "", nil
	}
	return fmt.Sprintf("%d endpoints are deleted, and their %d pending messages are canceled. "+
		"Delivery resumes for %d endpoints with %d pending messages, using the URLs, headers and "+
		"secrets that those endpoints have now.",
		deleted.endpoints, deleted.messages, resumed.endpoints, resumed.messages), nil
}
