package cluster

import (
	"cmp"
	"crypto/rand"
	"net/http"
	"slices"
	"time"

	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
)

// Operators returns who may call over TCP: those of the whole group, and whoever has the tokens in
// this node's files.
func (g Group) Operators() []account.Operator {
	h := g.Current().HTTP
	inFiles := []account.Operator{
		{Name: "token", Role: admin.RoleAdmin, TokenHash: admin.HashToken(h.AdminToken.Reveal())},
		{Name: "token", Role: admin.RoleMetrics, TokenHash: admin.HashToken(h.ReadToken.Reveal())},
	}
	unset := func(o account.Operator) bool { return o.TokenHash == account.Hash{} }
	return append(slices.DeleteFunc(inFiles, unset), g.State.Access.Operators()...)
}

// listOperators lists who has a token, without the hashes.
func (g Group) listOperators() []account.Operator {
	all := g.Operators()
	for i := range all {
		all[i].TokenHash = account.Hash{}
	}
	return all
}

// CreatedToken is the answer to POST /tokens. Secret is shown only here.
type CreatedToken struct {
	account.Operator
	Secret string `json:"token"`
}

func (g Group) createToken(x *admin.Request, o account.Operator) (any, error) {
	o.Role = cmp.Or(o.Role, admin.RoleViewer)
	if !admin.IsRole(o.Role) {
		const rule = "must be metrics, viewer, operator, admin or billing"
		return nil, problem.New(problem.Invalid, "the token is not valid",
			problem.FieldError{Pointer: "#/role", Detail: rule})
	}
	text := "fb_admin_" + rand.Text()
	o.TokenHash = admin.HashToken(text)
	o.CreatedAt = time.Now().UTC().Truncate(time.Millisecond)
	o.CreatedBy = x.Actor()
	if err := g.State.Access.AddOperator(x.Context(), o); err != nil {
		return nil, err
	}
	x.Status = http.StatusCreated
	return CreatedToken{Operator: o, Secret: text}, nil
}

func (g Group) revokeToken(x *admin.Request) (any, error) {
	return nil, g.State.Access.RemoveOperator(x.Context(), x.Param("name"))
}
