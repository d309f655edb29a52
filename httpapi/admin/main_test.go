package admin

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"

	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/roster"
	"forebay/wal/message"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	secretToken  = "correct-horse-battery-staple"
	readingToken = "only-for-reading"
	secretKey    = "fb_live_aaaaaaaaaaaa_secretsecret"
)

var (
	birth  = time.UnixMilli(1_700_000_000_000).UTC()
	someID = message.NewID(1_700_000_000_000, 1, 7, message.High, 42)
)

// world is a handler with a few operations.
type world struct {
	*Handler
	cfg     Config
	tokens  tokens
	err     error // with which looking for an account fails
	drained bool
	ready   Readiness
	backup  func(ctx context.Context, w io.Writer) error
	logs    *journal
}

func newWorld(t testing.TB, options ...func(*world)) *world {
	t.Helper()
	w := &world{logs: &journal{}, ready: Readiness{Status: StatusReady,
		Checks: map[string]ComponentCheck{"wal": {Status: "ok"}, "store": {Status: "degraded", Detail: "db.internal refuses"}}}}
	w.backup = func(_ context.Context, out io.Writer) error {
		_, err := io.WriteString(out, "backup")
		return err
	}
	w.tokens = tokens{{Name: "token", Role: RoleAdmin, TokenHash: HashToken(secretToken + "\n")}, {Name: "token", Role: RoleMetrics, TokenHash: HashToken(readingToken)}}
	reg := prometheus.NewPedanticRegistry()
	w.cfg = Config{
		Nodes:          others{}.nodes(),
		Operators:      func() []account.Operator { return w.tokens },
		ResolveAccount: func(name message.AccountName) message.AccountID { return name.ID(1) },
		AuditLog:       &AuditLog{Path: filepath.Join(t.TempDir(), "audit.jsonl"), Node: 7},
		MapError:       func(err error) error { return err },
		Status:         func() any { return map[string]any{"node": 7, "version": "1.2.3"} },
		Readiness:      func() Readiness { return w.ready },
		Gatherer:       reg,
		StatusPage:     http.NotFoundHandler(),
		Logger:         slog.New(slog.NewTextHandler(w.logs, &slog.HandlerOptions{Level: slog.LevelDebug})),
		Registerer:     reg,
	}
	w.cfg.Operations = append(w.operations(), BuiltinOperations(w.cfg.AuditLog)...)
	for _, o := range options {
		o(w)
	}
	w.cfg.Nodes.Operations = w.cfg.Operations
	w.Handler = New(w.cfg)
	return w
}

// journal is a log that many may write and one reads.
type journal struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (j *journal) Write(p []byte) (int, error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.b.Write(p)
}

func (j *journal) String() string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.b.String()
}

// tokens are those of operators.
type tokens []account.Operator

var acme = account.Account{ID: "acme", Name: "Acme", Plan: "basic", CreatedAt: birth, ActiveKeys: 1}

// operations are one of each kind. Those of the appliance are tested there.
func (w *world) operations() []Operation {
	find := func(x *Request) (any, error) {
		if w.err == nil && x.Account.Name().String() != acme.ID {
			return nil, problem.New(problem.NotFound, "there is no account "+x.Account.Name().String())
		}
		return acme, w.err
	}
	return []Operation{{
		Route: "GET /accounts", Summary: "list the accounts", MinRole: RoleViewer, AllowBilling: true,
		Handle: func(*Request) (any, error) { return NewList([]account.Account{acme}, nil) },
	}, {
		Route: "POST /accounts", Summary: "create an account", MinRole: RoleAdmin, LoggedFields: "id plan name",
		Handle: WithBody(func(x *Request, body newAccount) (any, error) {
			x.Status = http.StatusCreated
			x.AddLogAttr("noted", true)
			return account.Account{ID: body.ID, Name: body.Name, Plan: body.Tier, CreatedAt: birth}, nil
		}),
	}, {
		Route: "GET /accounts/:account", Summary: "look at account :account", MinRole: RoleViewer,
		Handle: find,
	}, {
		Route: "PATCH /accounts/:account", Summary: "change account :account", MinRole: RoleAdmin,
		LoggedFields: "suspended",
		Handle:       WithBody(func(x *Request, _ account.Changes) (any, error) { return find(x) }),
	}, {
		Route: "DELETE /accounts/:account", Summary: "delete account :account", MinRole: RoleAdmin,
		Handle: func(*Request) (any, error) { return nil, nil },
	}, {
		Route: "DELETE /people/:address", Summary: "erase :address", MinRole: RoleAdmin,
		Handle: func(*Request) (any, error) { return nil, nil },
	}, {
		Route: "GET /messages", Summary: "list messages", MinRole: RoleViewer,
		Handle: func(*Request) (any, error) { return nil, nil },
	}, {
		Route: "GET /messages/:message", Summary: "look at message :message", MinRole: RoleViewer,
		Sensitive: true,
		Handle:    func(*Request) (any, error) { return nil, message.ErrNotFound },
	}, {
		Route: "POST /messages/resend", Summary: "send messages again", MinRole: RoleOperator,
		LoggedFields: "ids priority",
		Handle:       WithBody(func(*Request, order) (any, error) { return nil, nil }),
	}, {
		Route: "GET /backup", Summary: "make a backup", MinRole: RoleAdmin, Sensitive: true,
		Handle: func(x *Request) (any, error) {
			return nil, w.backup(x.Context(), x.StreamWriter("application/octet-stream"))
		},
	}, {
		Route: "NODE /echo", Summary: "say who has asked what",
		HandleOnNode: NodeHandlerWithBody(func(_ context.Context, q NodeRequest, text string) (string, error) {
			return fmt.Sprint(q.From, " ", q.Account, " ", text), nil
		}),
	}, {
		Route: "POST /drain", Summary: "stop the node", MinRole: RoleAdmin,
		Handle: func(x *Request) (any, error) {
			w.drained = true
			x.Status = http.StatusAccepted
			return nil, nil
		},
	}}
}

// others are the other nodes of a cluster. One that is nil does not answer.
type others map[uint16]*world

// nodes returns the way to them from node 7.
func (o others) nodes() *NodeRPC {
	members := []roster.Member{{Node: 7, Reachable: true}}
	for node := range o {
		members = append(members, roster.Member{Node: node, Reachable: true})
	}
	call := func(ctx context.Context, node uint16, request []byte) ([]byte, error) {
		if o[node] == nil {
			return nil, fmt.Errorf("node %d is away", node)
		}
		return o[node].cfg.Nodes.HandleCall(ctx, 7, request)
	}
	return &NodeRPC{LocalID: 7, Members: func() []roster.Member { return members }, Call: call}
}

var errPrivate = errors.New("dial db.internal: password hunter2")

type newAccount struct {
	ID          string `json:"id"`
	Tier        string `json:"plan"`
	Name        string `json:"name,omitzero"`
	CallbackURL string `json:"callback_url,omitzero"`
}

type order struct {
	IDs      []message.ID `json:"ids"`
	Priority string       `json:"priority,omitzero"`
}
