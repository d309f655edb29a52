package cluster

import (
	"strconv"

	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/roster"
)

func (g Group) ofMembers() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /tokens", Summary: "list who has a token",
		MinRole: admin.RoleAdmin,
		Command: "token list",
		Handle:  func(*admin.Request) (any, error) { return admin.NewList(g.listOperators(), nil) },
	}, {
		Route: "POST /tokens", Summary: "create a token",
		MinRole: admin.RoleAdmin, LoggedFields: "name role",
		Command: "token create NAME",
		Handle:  admin.WithBody(g.createToken),
	}, {
		Route: "DELETE /tokens/:name", Summary: "revoke the token of :name",
		MinRole: admin.RoleAdmin,
		Command: "token revoke NAME",
		Handle:  g.revokeToken,
	}, {
		Route: "GET /cluster", Summary: "list the nodes",
		MinRole: admin.RoleViewer,
		Command: "cluster status",
		Handle:  func(*admin.Request) (any, error) { return g.Members(), nil },
	}, {
		Route: "POST /cluster/members", Summary: "add a node to the cluster",
		MinRole: admin.RoleAdmin, LoggedFields: "node address",
		Command: "cluster add NODE ADDRESS",
		Handle:  admin.WithBody(g.addMember),
	}, {
		Route: "DELETE /cluster/members/:node", Summary: "remove node :node from the cluster",
		MinRole: admin.RoleAdmin,
		Command: "cluster remove NODE",
		Handle:  g.removeMember,
	}, {
		Route: "POST /cluster/transfer", Summary: "hand the leadership to another node",
		MinRole: admin.RoleAdmin, LoggedFields: "node",
		Command: "cluster transfer",
		Handle:  admin.WithBody(g.transfer),
	}}
}

// Member names a node that is to be added, or to lead.
type Member struct {
	Node    uint16 `json:"node,omitzero"`    // by default, the one that is most up to date leads
	Address string `json:"address,omitzero"` // of its cluster port, host:port
}

// A change of the cluster is answered with the members that it has afterwards.

func (g Group) addMember(x *admin.Request, body Member) (any, error) {
	if err := g.State.Members.AddMember(x.Context(), body.Node, body.Address); err != nil {
		return nil, err
	}
	return g.Members(), nil
}

// RemovedMember is the answer to DELETE /cluster/members/NODE. A member could make operators, who
// outlive it: so it lists them.
type RemovedMember struct {
	roster.Status `json:",embed"`
	Operators     []account.Operator `json:"operators"`
}

func (g Group) removeMember(x *admin.Request) (any, error) {
	node, err := strconv.ParseUint(x.Param("node"), 10, 16)
	if err != nil || node == 0 {
		return nil, problem.New(problem.NotFound,
			"there is no such node: write its number, 1 to 65535")
	}
	if err := g.State.Members.RemoveMember(x.Context(), uint16(node)); err != nil {
		return nil, err
	}
	return RemovedMember{Status: g.Members(), Operators: g.listOperators()}, nil
}

func (g Group) transfer(x *admin.Request, body Member) (any, error) {
	if err := g.State.Members.Transfer(x.Context(), body.Node); err != nil {
		return nil, err
	}
	return g.Members(), nil
}
