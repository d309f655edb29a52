package admin

import (
	"context"
	"fmt"
	"net/url"
	"strings"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"github.com/julienschmidt/httprouter"

	"forebay/wal/message"
)

// Operation is something that an operator can ask for. The part that does it declares it, once.
// Routes, rights, the record and what nodes ask each other on an operator's behalf all follow from
// these declarations.
type Operation struct {
	Route string // below /admin/v1, such as "GET /accounts/:account"
	// Words say what it does, to people. They follow "may", or a person's name. A word such as
	// :account stands for that part of the path.
	Words string

	Role    string // the lowest one that may use it; without one, nobody may
	Billing bool   // the role Billing may use it, too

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
	// *problem.Problem.
	Do func(*Request) (any, error)

	// Here is one node's share of the work, if other nodes have a share: Do asks for it with
	// AskNode or AskAll. Nothing else of an operation can be called by another node.
	Here func(context.Context, NodeRequest) (any, error)
	Long bool // Here may have to go through many messages, and gets minutes instead of seconds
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
	Unanswered []string `json:"unanswered,omitempty"` // the nodes whose share is missing, and why
}

func ListOf[T any](data []T, err error) (any, error) { return List[T]{Data: data}, err }

// NodeRequest is an operator's request as one node passes it on to another. The first node has
// checked the caller's role, and records the request.
type NodeRequest struct {
	Route   string            `json:"route"`
	Account message.AccountID `json:"account,omitzero"` // that the path names
	Params  map[string]string `json:"params,omitzero"`  // the parts of the path, by their names
	Query   url.Values        `json:"query,omitzero"`
	Body    jsontext.Value    `json:"body,omitzero"` // from AskNode
	Long    bool              `json:"-"`             // see Operation
}

// Nodes carries requests to the members of the cluster, where Handler.AnswerNode gets them.
type Nodes interface {
	AskNode(ctx context.Context, node uint16, q NodeRequest) (jsontext.Value, error)
	// AskOthers asks all nodes but this one at once. take gets one answer after the other.
	AskOthers(ctx context.Context, q NodeRequest, take func(jsontext.Value, error))
}

// AnswerNode does this node's share of a request that a member of the cluster has passed on.
func (h *Handler) AnswerNode(ctx context.Context, q NodeRequest) (jsontext.Value, error) {
	for _, op := range h.operations {
		if op.Route != q.Route || op.Here == nil {
			continue
		}
		answer, err := op.Here(ctx, q)
		if err != nil {
			return nil, err
		}
		return json.Marshal(answer)
	}
	return nil, fmt.Errorf("nodes do not ask each other for %q", q.Route)
}

func (x *Request) forNodes() NodeRequest {
	params := map[string]string{}
	for _, p := range httprouter.ParamsFromContext(x.Context()) {
		params[p.Key] = p.Value
	}
	return NodeRequest{Route: x.op.Route, Account: x.Account, Params: params,
		Query: x.HTTP.URL.Query(), Long: x.op.Long}
}

// AskNode has one node, which may be this one, do its share of a request. body may be nil.
func AskNode[T any](x *Request, node uint16, body any) (answer T, err error) {
	q := x.forNodes()
	q.Body, err = json.Marshal(body)
	if err != nil {
		return answer, fmt.Errorf("encode request: %w", err)
	}
	return answerOf[T](x.handler.cfg.Nodes.AskNode(x.Context(), node, q))
}

// AskAll has every node do its share of a request. It returns the answers, and an error for each
// node that has given none.
func AskAll[T any](x *Request) (answers []T, missed []error) {
	take := func(text jsontext.Value, err error) {
		answer, err := answerOf[T](text, err)
		if err != nil {
			missed = append(missed, err)
			return
		}
		answers = append(answers, answer)
	}
	q := x.forNodes()
	take(x.handler.AnswerNode(x.Context(), q)) // also if this node is no member any more
	x.handler.cfg.Nodes.AskOthers(x.Context(), q, take)
	return answers, missed
}

func answerOf[T any](text jsontext.Value, err error) (T, error) {
	var answer T
	if err == nil {
		err = json.Unmarshal(text, &answer)
	}
	return answer, err
}

// Unanswered returns what an answer says of the nodes that AskAll has missed.
func Unanswered(missed []error) (texts []string) {
	for _, err := range missed {
		texts = append(texts, err.Error())
	}
	return texts
}
