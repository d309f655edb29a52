package cluster

import (
	"strconv"

	"forebay/httpapi/access"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/roster"
)

func (a Admin) memberOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /tokens", Summary: "list the tokens",
		MinRole: admin.RoleAdmin,
		Command: "token list",
		Handle:  func(*admin.Request) (any, error) { return admin.NewListResponse(a.listOperators(), nil) },
	}, {
		Route: "POST /tokens", Summary: "create a token",
		MinRole: admin.RoleAdmin, LoggedFields: "name role",
		Body:    access.Inputs{"name role": access.AdminRole},
		Command: "token create NAME",
		Handle:  admin.WithJSONBody(a.createToken),
	}, {
		Route: "DELETE /tokens/:name", Summary: "revoke the token of :name",
		MinRole: admin.RoleAdmin,
		Command: "token revoke NAME",
		Handle:  a.revokeToken,
	}, {
		Route: "GET /cluster", Summary: "list the nodes",
		MinRole: admin.RoleViewer,
		Command: "cluster status",
		Handle:  func(*admin.Request) (any, error) { return a.Status(), nil },
	}, {
		Route: "POST /cluster/members", Summary: "add a node to the cluster",
		MinRole: admin.RoleAdmin, LoggedFields: "node address",
		Body:    access.Inputs{"node address": access.AdminRole},
		Command: "cluster add NODE ADDRESS",
		Handle:  admin.WithJSONBody(a.addMember),
	}, {
		Route: "DELETE /cluster/members/:node", Summary: "remove node :node from the cluster",
		MinRole: admin.RoleAdmin, NeedsConfirmation: true,
		Command: "cluster remove NODE",
		Handle:  a.removeMember,
	}, {
		Route: "POST /cluster/transfer", Summary: "transfer leadership to another node",
		MinRole: admin.RoleAdmin, LoggedFields: "node",
		Body:    access.Inputs{"node": access.AdminRole},
		Command: "cluster transfer",
		Handle:  admin.WithJSONBody(a.transferLeadership),
	}, {
		Route: "POST /upgrade/finalize", Summary: "finalize the upgrade",
		MinRole: admin.RoleAdmin, NeedsConfirmation: true,
		Command: "upgrade finalize",
		Handle:  a.finalizeUpgrade,
	}}
}

// MemberRequest is the body of POST /cluster/members and POST /cluster/transfer.
type MemberRequest struct {
	// Node is the member's node ID. In a leadership transfer, 0 selects the most up-to-date voter.
	Node    uint16 `json:"node,omitzero"`
	Address string `json:"address,omitzero"` // host:port of the new member's cluster port
}

// addMember adds a node and, like every membership operation, responds with the resulting cluster
// status.
//
// A node with an embedded store is the only member, so no other node can receive the request.
func (a Admin) addMember(req *admin.Request, body MemberRequest) (any, error) {
	switch {
	case a.Settings.RunningConfig().UsesEmbeddedStore():
		return nil, problem.New(problem.Invalid, "a cluster needs PostgreSQL, and this node uses the "+
			"embedded store: set database.url_file and cluster.listen, restart the node, and add "+
			"the other nodes once it has moved its messages to the database")
	case a.IsMovingStore():
		return nil, problem.New(problem.Invalid, "this node is still moving its embedded store to "+
			"the database: add the other nodes once its log says that the store has moved")
	}
	if err := a.RaftNode.Members.AddMember(req.Context(), body.Node, body.Address); err != nil {
		return nil, err
	}
	return a.Status(), nil
}

// RemoveMemberResponse is the response to DELETE /cluster/members/NODE. It lists all operators, so
// that the caller can check for unfamiliar ones. Whoever controlled the removed node could have
// created operator tokens, and removing the node does not revoke them.
type RemoveMemberResponse struct {
	roster.Status `json:",embed"`
	Operators     []account.Operator `json:"operators"`
}

func (a Admin) removeMember(req *admin.Request) (any, error) {
	node, err := strconv.ParseUint(req.Param("node"), 10, 16)
	if err != nil || node == 0 {
		return nil, problem.New(problem.NotFound,
			"invalid node: specify a node ID from 1 to 65535")
	}
	for _, m := range a.Status().Members {
		if m.Node != uint16(node) {
			continue
		}
		if err := req.Confirm(m.DescribeRemoval()); err != nil {
			return nil, err
		}
	}
	if err := a.RaftNode.Members.RemoveMember(req.Context(), uint16(node)); err != nil {
		return nil, err
	}
	return RemoveMemberResponse{Status: a.Status(), Operators: a.listOperators()}, nil
}

func (a Admin) transferLeadership(req *admin.Request, body MemberRequest) (any, error) {
	if err := a.RaftNode.Members.TransferLeadership(req.Context(), body.Node); err != nil {
		return nil, err
	}
	return a.Status(), nil
}
