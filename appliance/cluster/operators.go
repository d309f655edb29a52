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

// Operators returns everyone who may call the admin API over TCP: the holders of the tokens in this
// node's configuration, followed by the operators in the replicated state.
func (a Admin) Operators() []account.Operator {
	httpConfig := a.CurrentConfig().HTTP
	configuredOperators := []account.Operator{
		{Name: "token", Role: admin.RoleAdmin, TokenHash: admin.HashToken(httpConfig.AdminToken.Reveal())},
		{Name: "token", Role: admin.RoleMetrics, TokenHash: admin.HashToken(httpConfig.MetricsToken.Reveal())},
	}
	isUnset := func(o account.Operator) bool { return o.TokenHash == account.SecretHash{} }
	return append(slices.DeleteFunc(configuredOperators, isUnset), a.RaftNode.Access.Operators()...)
}

// listOperators returns the operators without their token hashes.
func (a Admin) listOperators() []account.Operator {
	operators := a.Operators()
	for i := range operators {
		operators[i].TokenHash = account.SecretHash{}
	}
	return operators
}

// CreateTokenResponse is the response to POST /tokens. Secret is the token's plaintext, which is
// returned only here.
type CreateTokenResponse struct {
	account.Operator
	Secret string `json:"token"`
}

func (a Admin) createToken(req *admin.Request, o account.Operator) (any, error) {
	o.Role = cmp.Or(o.Role, admin.RoleViewer)
	if !admin.IsKnownRole(o.Role) {
		const rule = "must be metrics, viewer, operator, admin or billing"
		return nil, problem.New(problem.Invalid, "the token is not valid",
			problem.FieldError{Pointer: "#/role", Detail: rule})
	}
	token := "fb_admin_" + rand.Text()
	o.TokenHash = admin.HashToken(token)
	o.CreatedAt = time.Now().UTC().Truncate(time.Millisecond)
	o.CreatedBy = account.ActorFrom(req.Context())
	if err := a.RaftNode.Access.AddOperator(req.Context(), o); err != nil {
		return nil, err
	}
	req.ResponseStatus = http.StatusCreated
	return CreateTokenResponse{Operator: o, Secret: token}, nil
}

func (a Admin) revokeToken(req *admin.Request) (any, error) {
	return nil, a.RaftNode.Access.RemoveOperator(req.Context(), req.Param("name"))
}
