package account

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"forebay/raftstate/rejection"
)

// Operator is a person or program that has a token for using the admin API over TCP. Role
// determines the operator's permissions. Clients of the admin Unix socket need no token, because
// the kernel identifies them.
type Operator struct {
	Name      string     `json:"name"`
	Role      string     `json:"role"` // validated by the node that proposes the Raft command
	TokenHash SecretHash `json:"token,omitzero"`
	// CreatedAt is zero if the operator's token is defined in this node's configuration.
	CreatedAt time.Time `json:"created_at,omitzero"`
	// CreatedBy names whoever created this operator's token. When a person's access is revoked, any
	// tokens that the person created may need to be revoked too. This field makes it possible to
	// find those tokens.
	CreatedBy Actor `json:"created_by,omitzero"`
}

// RemoveOperator is the command that deletes an operator, which revokes its token.
type RemoveOperator struct {
	Name string `json:"name"`
}

// Validate checks the operator's name. The error is a rejection.Invalid.
func (o Operator) Validate() error {
	var errs fieldErrors
	errs.checkName("name", o.Name)
	return errs.toError("the token")
}

// AddOperator stores an operator. It rejects a name that is already taken.
func (s *State) AddOperator(o Operator) Result {
	if _, exists := s.Operators[o.Name]; exists {
		return reject(rejection.AlreadyExists, "%s already has a token; revoke it with `forebay token "+
			"revoke NAME`", o.Name)
	}
	s.Operators[o.Name] = o
	return Result{}
}

// RemoveOperator deletes an operator. It rejects an unknown name.
func (s *State) RemoveOperator(c RemoveOperator) Result {
	if _, known := s.Operators[c.Name]; !known {
		return reject(rejection.NotFound, "%s has no token; `forebay token list` lists the tokens",
			c.Name)
	}
	delete(s.Operators, c.Name)
	return Result{}
}

// ListOperators returns all operators, sorted by name.
func (s *State) ListOperators() []Operator {
	return slices.SortedFunc(maps.Values(s.Operators), func(a, b Operator) int { return cmp.Compare(a.Name, b.Name) })
}
