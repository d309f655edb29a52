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
	// Summary say what it does, to people. They follow "may", or a person's name. A word such as
	// :account stands for that part of the path.
	Summary string

	MinRole      string // the lowest one that may use it; without one, nobody may
	AllowBilling bool   // the role Billing may use it, too

	// Command is the one that asks for it, such as "account show ID", or several with commas. It is
	// made from this row. Its arguments fill the path, and those that are left are sent by their
	// names. Operations can share a command: then a flag chooses, as in "audit --write-off", or the
	// first whose path the arguments fill.
	Command string

	// LoggedFields names the members of the body whose values may be logged. All others are taken for
	// secrets, or addresses of people.
	LoggedFields string
	// Sensitive means that the answer shows texts, recipients or secrets. Then its callers are
	// recorded, like those of every change.
	Sensitive bool
	// Polled means that the page or a command asks it again and again. A caller's same request is
	// then recorded once a minute, as it would push all else out of the record.
	Polled bool

	// Handle returns the answer, which is sent as JSON. If the caller is at fault, the error is a
	// *problem.Problem or a *rejection.Error.
	Handle func(*Request) (any, error)

	// HandleOnNode is one node's share of the work, if other nodes have a share: see Nodes. Nothing else of
	// an operation can be called by another node.
	HandleOnNode func(context.Context, NodeRequest) (any, error)
	LongRunning  bool // Here may go through many messages: it gets minutes, not seconds
}

// IsNodeOnly reports whether the operation is out of the reach of operators.
func (o Operation) IsNodeOnly() bool { return strings.HasPrefix(o.Route, "NODE ") }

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

// WithBody makes the Do of an operation that has a JSON body, which may be left out.
func WithBody[T any](handle func(*Request, T) (any, error)) func(*Request) (any, error) {
	return func(req *Request) (any, error) {
		var body T
		if req.HTTP.ContentLength != 0 {
			if err := req.decodeBody(&body); err != nil {
				return nil, err
			}
		}
		return handle(req, body)
	}
}

// List is the answer of an operation that lists things.
type List[T any] struct {
	Data       []T      `json:"data"`
	NodeErrors []string `json:"unreachable_nodes,omitempty"` // the nodes whose share is missing, and why
}

func NewList[T any](data []T, err error) (any, error) { return List[T]{Data: data}, err }
