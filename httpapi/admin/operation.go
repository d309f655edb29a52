package admin

import (
	"context"
	"strings"
)

// Operation is something that an operator, or another node, can ask for. The part that does it
// declares it, once. Routes, rights, the record, commands, documents and what nodes ask each other
// all follow from these declarations.
type Operation struct {
	// Route is below /admin/v1, such as "GET /accounts/:account". With NODE in place of a method,
	// only nodes can ask for it. Then it has nothing but Words and Here.
	Route string
	// Words say what it does, to people. They follow "may", or a person's name. A word such as
	// :account stands for that part of the path.
	Words string

	Role    string // the lowest one that may use it; without one, nobody may
	Billing bool   // the role Billing may use it, too

	// Command is the one that asks for it, such as "account show ID", or several with commas. It is
	// made from this row. Its arguments fill the path, and those that are left are sent by their
	// names. Operations can share a command: then a flag chooses, as in "audit --write-off", or the
	// first whose path the arguments fill.
	Command string

	// Logged names the members of the body whose values may be logged. All others are taken for
	// secrets, or addresses of people.
	Logged string
	// Discloses means that the answer shows texts, recipients or secrets. Then its callers are
	// recorded, like those of every change.
	Discloses bool
	// Followed means that the page or a command asks it again and again. A caller's same request is
	// then recorded once a minute, as it would push all else out of the record.
	Followed bool

	// Do returns the answer, which is sent as JSON. If the caller is at fault, the error is a
	// *problem.Problem or a *rejection.Error.
	Do func(*Request) (any, error)

	// Here is one node's share of the work, if other nodes have a share: see Nodes. Nothing else of
	// an operation can be called by another node.
	Here func(context.Context, NodeRequest) (any, error)
	Long bool // Here may go through many messages: it gets minutes, not seconds
}

// OnlyForNodes reports whether the operation is out of the reach of operators.
func (o Operation) OnlyForNodes() bool { return strings.HasPrefix(o.Route, "NODE ") }

// Commands returns those of Command, one by one.
func (o Operation) Commands() []string {
	if o.Command == "" {
		return nil
	}
	return strings.Split(o.Command, ", ")
}

// MethodAndPath returns the two halves of the route. The path begins with /admin/v1.
func (o Operation) MethodAndPath() (method, path string) {
	method, path, _ = strings.Cut(o.Route, " ")
	return method, adminPrefix + path
}

// With makes the Do of an operation that has a JSON body, which may be left out.
func With[T any](do func(*Request, T) (any, error)) func(*Request) (any, error) {
	return func(x *Request) (any, error) {
		var body T
		if x.HTTP.ContentLength != 0 {
			if err := x.decode(&body); err != nil {
				return nil, err
			}
		}
		return do(x, body)
	}
}

// List is the answer of an operation that lists things.
type List[T any] struct {
	Data       []T      `json:"data"`
	Unanswered []string `json:"unreachable_nodes,omitempty"` // the nodes whose share is missing, and why
}

func ListOf[T any](data []T, err error) (any, error) { return List[T]{Data: data}, err }
