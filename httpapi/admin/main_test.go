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
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"

	"forebay/httpapi/access"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/roster"
	"forebay/wal/message"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	adminToken   = "correct-horse-battery-staple"
	metricsToken = "only-for-reading"
	secretAPIKey = "fb_live_aaaaaaaaaaaa_secretsecret"
)

var (
	testCreationTime = time.UnixMilli(1_700_000_000_000).UTC()
	testMessageID    = message.NewID(1_700_000_000_000, 1, 7, message.High, 42)
)

// fixture is a Handler with a few fake operations, and the state that those operations use.
type fixture struct {
	*Handler
	cfg            Config
	operators      operatorList
	err            error // if set, account lookups fail with this error
	drainRequested bool
	readiness      Readiness
	tokensHidden   atomic.Bool // if set, there are no operators
	statusPanics   bool
	latestStatus   func() ([]byte, <-chan struct{})
	backup         func(ctx context.Context, w io.Writer) error
	logs           *logBuffer
}

func newFixture(t testing.TB, options ...func(*fixture)) *fixture {
	t.Helper()
	f := &fixture{logs: &logBuffer{}, readiness: Readiness{Status: StatusReady,
		Checks: map[string]ComponentCheck{
			"wal": {Status: "ok"}, "store": {Status: "degraded", Detail: "db.internal is unreachable"},
		}}}
	f.backup = func(_ context.Context, out io.Writer) error {
		_, err := io.WriteString(out, "backup")
		return err
	}
	f.operators = operatorList{
		{Name: "token", Role: RoleAdmin, TokenHash: HashToken(adminToken + "\n")},
		{Name: "token", Role: RoleMetrics, TokenHash: HashToken(metricsToken)},
	}
	reg := prometheus.NewPedanticRegistry()
	f.cfg = Config{
		NodeRPC:       peerNodes{}.newRPC(),
		Directory:     f,
		AuditLog:      &AuditLog{Path: filepath.Join(t.TempDir(), "audit.jsonl"), Node: 7},
		ToClientError: func(err error) error { return err },
		Monitor:       f,
		Gatherer:      reg,
		StatusPage:    http.NotFoundHandler(),
		Logger:        slog.New(slog.NewTextHandler(f.logs, &slog.HandlerOptions{Level: slog.LevelDebug})),
		Registerer:    reg,
	}
	f.cfg.Operations = append(f.operations(), BuiltinOperations(f.cfg.AuditLog)...)
	for _, option := range options {
		option(f)
	}
	f.cfg.NodeRPC.Operations = f.cfg.Operations
	f.Handler = New(f.cfg)
	return f
}

func (f *fixture) ResolveAccount(name message.AccountName) message.AccountID { return name.ID(1) }

func (f *fixture) LatestStatus() ([]byte, <-chan struct{}) { return f.latestStatus() }
func (f *fixture) History(time.Time) any                   { return nil }
func (f *fixture) Readiness() Readiness                    { return f.readiness }

func (f *fixture) Operators() []account.Operator {
	if f.tokensHidden.Load() {
		return nil
	}
	return f.operators
}

func (f *fixture) Status() any {
	if f.statusPanics {
		panic("oh no")
	}
	return map[string]any{"node": 7, "version": "1.2.3"}
}

// logBuffer collects log output. It is safe for concurrent use.
type logBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

func (b *logBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

// operatorList holds the operators whose tokens the fixture accepts.
type operatorList []account.Operator

var acmeAccount = account.Account{ID: "acme", Name: "Acme", Plan: "basic", CreatedAt: testCreationTime, ActiveKeys: 1}

// operations returns one fake operation of each kind. The real operations are tested in package
// appliance.
func (f *fixture) operations() []Operation {
	findAccount := func(req *Request) (any, error) {
		if f.err == nil && req.Account.Name().String() != acmeAccount.ID {
			return nil, problem.New(problem.NotFound, "there is no account "+req.Account.Name().String())
		}
		return acmeAccount, f.err
	}
	return []Operation{{
		Route: "GET /accounts", Summary: "list the accounts", MinRole: RoleViewer, AllowBillingRole: true,
		Handle: func(*Request) (any, error) { return NewListResponse([]account.Account{acmeAccount}, nil) },
	}, {
		Route: "POST /accounts", Summary: "create an account", MinRole: RoleAdmin, LoggedFields: "id plan name",
		Body: access.Inputs{"id plan name callback_url": access.AdminRole},
		Handle: WithJSONBody(func(req *Request, body createAccountRequest) (any, error) {
			req.ResponseStatus = http.StatusCreated
			req.AddLogAttr("noted", true)
			return account.Account{ID: body.ID, Name: body.Name, Plan: body.Plan, CreatedAt: testCreationTime}, nil
		}),
	}, {
		Route: "GET /accounts/:account", Summary: "show account :account", MinRole: RoleViewer,
		Handle: findAccount,
	}, {
		Route: "PATCH /accounts/:account", Summary: "change account :account", MinRole: RoleAdmin,
		Body: access.Inputs{
			"plan name callback_url time_zone suspended providers allowed_from": access.AdminRole,
		},
		Headers:      access.Inputs{"If-Match": access.AnyRole},
		LoggedFields: "suspended",
		Handle:       WithJSONBody(func(req *Request, _ account.FieldChanges) (any, error) { return findAccount(req) }),
	}, {
		Route: "DELETE /accounts/:account", Summary: "delete account :account", MinRole: RoleAdmin,
		Query:  access.Inputs{"waiting": access.AdminRole},
		Handle: func(*Request) (any, error) { return nil, nil },
	}, {
		Route: "DELETE /people/:address", Summary: "erase :address", MinRole: RoleAdmin,
		Handle: func(*Request) (any, error) { return nil, nil },
	}, {
		Route: "GET /messages", Summary: "list messages", MinRole: RoleViewer,
		Query:  access.Inputs{"to limit": access.AnyRole},
		Handle: func(*Request) (any, error) { return nil, nil },
	}, {
		Route: "GET /messages/:message", Summary: "show message :message", MinRole: RoleViewer,
		ReturnsSensitiveData: true,
		Handle:               func(*Request) (any, error) { return nil, message.ErrNotFound },
	}, {
		Route: "POST /messages/resend", Summary: "send messages again", MinRole: RoleOperator,
		Body:         access.Inputs{"ids priority": access.AnyRole},
		LoggedFields: "ids priority",
		Handle:       WithJSONBody(func(*Request, resendRequest) (any, error) { return nil, nil }),
	}, {
		Route: "GET /backup", Summary: "make a backup", MinRole: RoleAdmin, ReturnsSensitiveData: true,
		Handle: func(req *Request) (any, error) {
			return nil, f.backup(req.Context(), req.StreamWriter("application/octet-stream"))
		},
	}, {
		Route: "NODE /echo", Summary: "echo the calling node, the account and the body",
		HandleOnNode: NodeHandlerWithBody(func(_ context.Context, nodeReq NodeRequest, text string) (string, error) {
			return fmt.Sprint(nodeReq.Account, " ", text), nil
		}),
	}, {
		Route: "POST /drain", Summary: "stop the node", MinRole: RoleAdmin,
		Handle: func(req *Request) (any, error) {
			f.drainRequested = true
			req.ResponseStatus = http.StatusAccepted
			return nil, nil
		},
	}}
}

// peerNodes maps node IDs to the other nodes of a cluster. A nil entry is an unreachable node.
type peerNodes map[uint16]*fixture

// newRPC returns a NodeRPC through which node 7 calls the peers.
func (peers peerNodes) newRPC() *NodeRPC { return &NodeRPC{LocalID: 7, Peers: peers} }

func (peers peerNodes) Members() []roster.Member {
	members := []roster.Member{{Node: 7, Reachable: true}}
	for node := range peers {
		members = append(members, roster.Member{Node: node, Reachable: true})
	}
	return members
}

func (peers peerNodes) Call(ctx context.Context, node uint16, request []byte) ([]byte, error) {
	if peers[node] == nil {
		return nil, fmt.Errorf("node %d is unreachable", node)
	}
	return peers[node].cfg.NodeRPC.HandleCall(ctx, request)
}

var errWithSecret = errors.New("dial db.internal: password hunter2")

type createAccountRequest struct {
	ID          string `json:"id"`
	Plan        string `json:"plan"`
	Name        string `json:"name,omitzero"`
	CallbackURL string `json:"callback_url,omitzero"`
}

type resendRequest struct {
	IDs      []message.ID `json:"ids"`
	Priority string       `json:"priority,omitzero"`
}
