package cluster

import (
	"cmp"
	"crypto/rand"
	"net/http"
	"time"

	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// Operators returns everyone who may call the admin API over TCP: the holders of the tokens in this
// node's configuration, followed by the operators in the replicated state.
func (a Admin) Operators() []account.Operator {
	httpConfig := a.Settings.RunningConfig().HTTP
	var operators []account.Operator
	for _, t := range []struct {
		role, file string
		token      message.Secret
	}{
		{admin.RoleAdmin, httpConfig.AdminTokenFile, httpConfig.AdminToken},
		{admin.RoleMetrics, httpConfig.MetricsTokenFile, httpConfig.MetricsToken},
	} {
		// A file that cannot be read yields the zero hash, which matches no token. The operator is
		// listed anyway, because local requests to the status page need no token while the list is
		// empty.
		if t.file != "" || t.token != "" {
			operators = append(operators,
				account.Operator{Name: "token", Role: t.role, TokenHash: admin.HashToken(t.token.Reveal())})
		}
	}
	return append(operators, a.RaftNode.Access.Operators()...)
}

// ResolveAccount implements admin.Directory.
func (a Admin) ResolveAccount(name message.AccountName) message.AccountID {
	return a.RaftNode.Access.CurrentAccountID(name)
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
		const rule = "must be metrics, viewer, operator, admin, billing or support"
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
