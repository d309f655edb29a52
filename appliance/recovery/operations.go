package recovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// Operations returns what operators can do about losses, before and after.
func Operations(g *Guard, a *Auditor) []admin.Operation {
	return []admin.Operation{{
		Route: "GET /backup", Summary: "make a backup",
		MinRole: admin.RoleAdmin, Sensitive: true,
		Command: "backup FILE",
		Handle: func(x *admin.Request) (any, error) {
			err := g.Backup(x.Context(), x.StreamWriter("application/octet-stream"), a.store)
			if err == nil {
				x.Log("admin: backup written")
			}
			return nil, err
		},
	}, {
		Route: "GET /verify", Summary: "check that no message is missing",
		MinRole:      admin.RoleViewer,
		Command:      "verify",
		Handle:       func(x *admin.Request) (any, error) { return a.anywhere(x, !g.cfg.UsesEmbeddedStore()) },
		HandleOnNode: a.auditHere, LongRunning: true,
	}, {
		Route: "POST /verify/write-off", Summary: "write off the messages that are missing",
		MinRole: admin.RoleOperator,
		Command: "verify --write-off",
		Handle:  func(x *admin.Request) (any, error) { return a.WriteOff(x.Context()) },
	}}
}

// asked reads which node is to be audited, and since when. By default it is this one, with all of
// its messages.
func (a *Auditor) asked(query url.Values) (node uint16, since time.Time, err error) {
	if text := query.Get("since"); text != "" {
		since, err = time.Parse(time.RFC3339, text)
		if err != nil {
			return 0, since, httpapi.InvalidParameter("since", "must be an RFC 3339 time")
		}
	}
	number, err := strconv.ParseUint(cmp.Or(query.Get("node"), "0"), 10, 16)
	if err != nil {
		return 0, since, httpapi.InvalidParameter("node", "must be the number of a node")
	}
	return cmp.Or(uint16(number), a.node), since, nil
}

func (a *Auditor) auditHere(ctx context.Context, q admin.NodeRequest) (any, error) {
	node, since, err := a.asked(q.Query)
	if err != nil {
		return nil, err
	}
	return a.AuditOf(ctx, node, since)
}

// anywhere has a node audit itself. If that node is gone, its messages are in the common store and
// in copies on other nodes. Then all of them look, and the answer that misses the fewest counts.
func (a *Auditor) anywhere(x *admin.Request, shared bool) (any, error) {
	node, since, err := a.asked(x.HTTP.URL.Query())
	if err != nil {
		return nil, err
	}
	if node == a.node {
		return a.AuditOf(x.Context(), node, since)
	}
	own, err := admin.CallNode[Audit](x.Context(), x.Nodes, node, x.NewNodeRequest(nil))
	unknown := errors.Is(err, message.ErrNotFound)
	noSuchNode := problem.New(problem.NotFound, fmt.Sprintf("there is no node %d, and no message "+
		"that it has accepted; `forebay cluster status` lists the nodes", node))
	if unknown && !shared {
		return nil, noSuchNode
	}
	gone := unknown || errors.Is(err, httpapi.ErrNodeUnreachable)
	if !gone || !shared {
		return own, err
	}
	audits, missed := admin.CallAllNodes[Audit](x)
	if len(audits) == 0 {
		return nil, missed[0]
	}
	best := bestAudit(audits)
	if unknown && best.Accepted == 0 {
		return nil, noSuchNode
	}
	return best, nil
}

// bestAudit returns the audit that misses the fewest messages and, of several such, knows the most:
// a node without copies knows of no message, and so it misses none either.
func bestAudit(audits []Audit) Audit {
	return slices.MinFunc(audits, func(a, b Audit) int {
		return cmp.Or(cmp.Compare(a.Missing, b.Missing), cmp.Compare(b.Accepted, a.Accepted))
	})
}
