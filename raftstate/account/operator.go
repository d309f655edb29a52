package account

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"forebay/raftstate/rejection"
)

// Operator is a person or program with a token for the admin API over TCP. Its role says what it
// may do. Callers of the admin socket need no token, as the kernel says who they are.
type Operator struct {
	Name      string    `json:"name"`
	Role      string    `json:"role"` // the node that proposes it has checked it
	TokenHash Hash      `json:"token,omitzero"`
	CreatedAt time.Time `json:"created_at,omitzero"` // zero if the token stands in a file of this node
	CreatedBy string    `json:"created_by,omitzero"` // whose tokens should be looked at when that one's is revoked
}

type RemoveOperator struct {
	Name string `json:"name"`
}

func (o Operator) Validate() error {
	var errs fieldErrors
	errs.checkName("name", o.Name)
	return errs.toError("the token")
}

func (s *State) AddOperator(o Operator) Result {
	if _, exists := s.Operators[o.Name]; exists {
		return reject(rejection.Exists, "%s has a token; `forebay token revoke NAME` takes it back", o.Name)
	}
	s.Operators[o.Name] = o
	return Result{}
}

func (s *State) RemoveOperator(c RemoveOperator) Result {
	if _, known := s.Operators[c.Name]; !known {
		return reject(rejection.NotFound, "%s has no token; `forebay token list` shows who has", c.Name)
	}
	delete(s.Operators, c.Name)
	return Result{}
}

func (s *State) ListOperators() []Operator {
	return slices.SortedFunc(maps.Values(s.Operators), func(a, b Operator) int { return cmp.Compare(a.Name, b.Name) })
}
