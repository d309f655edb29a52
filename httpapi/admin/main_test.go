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
	w := &world{logs: &journal{}, ready: Readiness{Status: Ready,
		Checks: map[string]Check{"wal": {Status: "ok"}, "store": {Status: "degraded", Detail: "db.internal refuses"}}}}
	w.backup = func(_ context.Context, out io.Writer) error {
		_, err := io.WriteString(out, "backup")
		return err
	}
	w.tokens = tokens{{Name: "token", Role: Administer, TokenHash: TokenOf(secretToken + "\n")}, {Name: "token", Role: Watch, TokenHash: TokenOf(readingToken)}}
	reg := prometheus.NewPedanticRegistry()
	w.cfg = Config{
		Nodes:          others{}.nodes(),
		Operators:      func() []account.Operator { return w.tokens },
		CurrentAccount: func(name message.AccountName) message.AccountID { return name.ID(1) },
		Record:         &Record{Path: filepath.Join(t.TempDir(), "audit.jsonl"), Node: 7},
		Refuse:         func(err error) error { return err },
		Status:         func() any { return map[string]any{"node": 7, "version": "1.2.3"} },
		Readiness:      func() Readiness { return w.ready },
		Gatherer:       reg,
		Page:           http.NotFoundHandler(),
		Logger:         slog.New(slog.NewTextHandler(w.logs, &slog.HandlerOptions{Level: slog.LevelDebug})),
		Registerer:     reg,
	}
	w.cfg.Operations = append(w.operations(), Operations(w.cfg.Record)...)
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
		Route: "GET /accounts", Words: "list the accounts", Role: Look, Billing: true,
		Do: func(*Request) (any, error) { return ListOf([]account.Account{acme}, nil) },
	}, {
		Route: "POST /accounts", Words: "create an account", Role: Administer, Logged: "id plan name",
		Do: With(func(x *Request, body newAccount) (any, error) {
			x.Status = http.StatusCreated
			x.Note("noted", true)
			return account.Account{ID: body.ID, Name: body.Name, Plan: body.Tier, CreatedAt: birth}, nil
		}),
	}, {
		Route: "GET /accounts/:account", Words: "look at account :account", Role: Look,
		Do: find,
	}, {
		Route: "PATCH /accounts/:account", Words: "change account :account", Role: Administer,
		Logged: "suspended",
		Do:     With(func(x *Request, _ account.Changes) (any, error) { return find(x) }),
	}, {
		Route: "DELETE /accounts/:account", Words: "delete account :account", Role: Administer,
		Do: func(*Request) (any, error) { return nil, nil },
	}, {
		Route: "DELETE /people/:address", Words: "erase :address", Role: Administer,
		Do: func(*Request) (any, error) { return nil, nil },
	}, {
		Route: "GET /messages", Words: "list messages", Role: Look,
		Do: func(*Request) (any, error) { return nil, nil },
	}, {
		Route: "GET /messages/:message", Words: "look at message :message", Role: Look,
		Discloses: true,
		Do:        func(*Request) (any, error) { return nil, message.ErrNotFound },
	}, {
		Route: "POST /messages/resend", Words: "send messages again", Role: Operate,
		Logged: "ids priority",
		Do:     With(func(*Request, order) (any, error) { return nil, nil }),
	}, {
		Route: "GET /backup", Words: "make a backup", Role: Administer, Discloses: true,
		Do: func(x *Request) (any, error) {
			return nil, w.backup(x.Context(), x.Stream("application/octet-stream"))
		},
	}, {
		Route: "NODE /echo", Words: "say who has asked what",
		Here: HereWith(func(_ context.Context, q NodeRequest, text string) (string, error) {
			return fmt.Sprint(q.From, " ", q.Account, " ", text), nil
		}),
	}, {
		Route: "POST /drain", Words: "stop the node", Role: Administer,
		Do: func(x *Request) (any, error) {
			w.drained = true
			x.Status = http.StatusAccepted
			return nil, nil
		},
	}}
}

// others are the other nodes of a cluster. One that is nil does not answer.
type others map[uint16]*world

// nodes returns the way to them from node 7.
func (o others) nodes() *Nodes {
	members := []roster.Member{{Node: 7, Reachable: true}}
	for node := range o {
		members = append(members, roster.Member{Node: node, Reachable: true})
	}
	call := func(ctx context.Context, node uint16, request []byte) ([]byte, error) {
		if o[node] == nil {
			return nil, fmt.Errorf("node %d is away", node)
		}
		return o[node].cfg.Nodes.Answer(ctx, 7, request)
	}
	return &Nodes{Own: 7, Members: func() []roster.Member { return members }, Call: call}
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
