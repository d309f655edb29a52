package httpapi

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/getkin/kin-openapi/openapi3filter"
	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"

	"forebay/httpapi/payload"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

func TestMain(m *testing.M) {
	for _, t := range []string{mediaTypeNDJSON, "application/yaml"} {
		openapi3filter.RegisterBodyDecoder(t, openapi3filter.PlainBodyDecoder)
	}
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("net/http.(*conn).closeWriteAndWait")) // for half a second
}

// The keys that the world knows.
const (
	goodKey      = "fb_good"
	testKey      = "fb_test"
	sendKey      = "fb_send"
	readKey      = "fb_read"
	endpointsKey = "fb_endpoints"
	linkKey      = "fb_link_" + testAccount
	platformKey  = "fb_platform"
	suspendedKey = "fb_suspended"
	brokenKey    = "fb_broken" // authentication fails for a private reason
)

const testAccount = "acme"

// memoryLog is a Log that keeps messages in memory.
type memoryLog struct {
	before func([]*message.Message) // called first, without the lock
	fail   func(*message.Message) error
	alone  bool // there is no second copy
	inline bool // Submit does its work before it returns, so that a panic reaches its caller

	mu      sync.Mutex
	counter uint64
	records []message.Record
	keys    map[string]int // account and key → record
	groups  []int
}

func (l *memoryLog) Submit(m *message.Message, done func(message.Receipt)) {
	write := func() {
		receipt, _ := l.Append(context.Background(), m)
		done(receipt)
	}
	if l.inline {
		write()
	} else {
		go write()
	}
}

func (l *memoryLog) Append(ctx context.Context, m *message.Message) (message.Receipt, error) {
	var out [1]message.Receipt
	l.AppendBatch(ctx, []*message.Message{m}, out[:])
	return out[0], out[0].Err
}

func (l *memoryLog) AppendBatch(ctx context.Context, ms []*message.Message, out []message.Receipt) error {
	if l.before != nil {
		l.before(ms)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.groups = append(l.groups, len(ms))
	for i, m := range ms {
		if err := ctx.Err(); err != nil {
			out[i] = message.Receipt{Err: err}
			continue
		}
		if l.fail != nil {
			if err := l.fail(m); err != nil {
				out[i] = message.Receipt{Err: err}
				continue
			}
		}
		key := m.Account + "\x00" + m.IdempotencyKey
		if at, ok := l.keys[key]; ok && m.IdempotencyKey != "" {
			if l.records[at].Fingerprint != m.Fingerprint {
				out[i] = message.Receipt{Err: message.ErrIdempotencyMismatch}
			} else {
				out[i] = message.Receipt{ID: l.records[at].ID, AcceptedAt: l.records[at].AcceptedAt(), Replayed: true}
			}
			continue
		}
		l.counter++
		id := message.NewID(uint64(time.Now().UnixMilli()), uint16(l.counter&0xfff), 7, m.Priority, rand.Uint64())
		l.keys[key] = len(l.records)
		l.records = append(l.records, message.Record{ID: id, Seq: l.counter, Message: *m, State: message.State{Status: message.Accepted}})
		out[i] = message.Receipt{ID: id, AcceptedAt: id.Time(), Unreplicated: l.alone}
	}
	return nil
}

func (l *memoryLog) LookupIdempotencyKey(key message.IdempotencyKey) (message.Receipt, bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	at, found := l.keys[key.Account+"\x00"+key.Value]
	switch {
	case key.Value == "" || !found:
		return message.Receipt{}, false
	case l.records[at].Fingerprint != key.Fingerprint:
		return message.Receipt{Err: message.ErrIdempotencyMismatch}, true
	}
	return message.Receipt{ID: l.records[at].ID, AcceptedAt: l.records[at].AcceptedAt(), Replayed: true}, true
}

func (l *memoryLog) all() []message.Record {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.records)
}

// memoryMessages answers from a log.
type memoryMessages struct {
	*memoryLife // only in worlds that change messages

	log  *memoryLog
	err  error
	get  func(context.Context) error // called first by Get
	wait func(context.Context, message.ID) (message.State, error)
}

func (m *memoryMessages) Get(ctx context.Context, account string, id message.ID) (message.Record, error) {
	if m.get != nil {
		if err := m.get(ctx); err != nil {
			return message.Record{}, err
		}
	}
	for _, r := range m.log.all() {
		if r.ID == id && r.Account == account {
			return r, m.err
		}
	}
	return message.Record{}, message.ErrNotFound
}

func (m *memoryMessages) List(_ context.Context, q message.Query) (message.Page, error) {
	var page message.Page
	records := m.log.all()
	slices.Reverse(records)
	for _, r := range records {
		if r.Account != q.Account || !q.Before.IsZero() && bytes.Compare(r.ID[:], q.Before[:]) >= 0 || q.ClientRef != "" && r.ClientRef != q.ClientRef ||
			q.Submitted && r.IsDerived() || q.To != "" && r.To != q.To {
			continue
		}
		if len(page.Records) == q.Limit {
			page.Next = page.Records[len(page.Records)-1].ID
			break
		}
		page.Records = append(page.Records, r)
	}
	return page, m.err
}

func (m *memoryMessages) WaitUntilStored(ctx context.Context, id message.ID) (message.State, error) {
	if m.wait != nil {
		return m.wait(ctx, id)
	}
	<-ctx.Done()
	return message.State{}, ctx.Err()
}

// readiness is an answer of /readyz.
func readiness(status string) any {
	return map[string]any{"status": status, "checks": map[string]any{"wal": map[string]string{"status": "ok"}}}
}

type (
	Plan      = account.Plan
	Principal = account.Principal
)

// memoryKeys are some fixed keys. The platform key is for accounts that are on a plan.
type memoryKeys struct{ plans map[string]string }

func (k memoryKeys) AssignPlan(_ context.Context, name message.AccountName, plan string) error {
	if plan == "gold" {
		return problem.New(problem.Invalid, "there is no plan gold; there are basic, premium")
	}
	k.plans[name.String()] = plan
	return nil
}

func (memoryKeys) RotateKey(context.Context, string) (string, error) {
	return "fb_live_new", nil
}

func (memoryKeys) SignPortalKey(_, account string, _ time.Time) (string, error) {
	return "fb_link_" + account, nil
}

func (k memoryKeys) Authenticate(key string, name message.AccountName) (Principal, error) {
	all := Plan{Channels: []string{"archive", "email", "whatsapp"}}
	switch key {
	case goodKey:
		return Principal{Account: testAccount, Plan: Plan{Channels: all.Channels, TextRetention: account.Duration(time.Hour)}, CallbackURL: "https://acme.example/status"}, nil
	case sendKey:
		return Principal{Account: testAccount, Plan: all, Scope: account.ScopeSend}, nil
	case readKey:
		return Principal{Account: testAccount, Plan: all, Scope: account.ScopeRead}, nil
	case endpointsKey:
		return Principal{Account: testAccount, Plan: all, Scope: account.ScopeEndpoints}, nil
	case linkKey:
		return Principal{Account: testAccount, Scope: account.ScopeEndpoints, ViaLink: true}, nil
	case platformKey:
		if k.plans[name.String()] == "" {
			return Principal{Platform: true}, nil
		}
		return Principal{Account: name.String(), Platform: true, Plan: Plan{Name: k.plans[name.String()]}}, nil
	case testKey:
		return Principal{Account: testAccount, Plan: all, Test: true}, nil
	case suspendedKey:
		return Principal{Account: "bad", Plan: all, Suspended: true}, nil
	case brokenKey:
		return Principal{}, io.ErrClosedPipe
	}
	return Principal{}, message.ErrUnknownAPIKey
}

// world is an API on fakes.
type world struct {
	*API
	log      *memoryLog
	messages *memoryMessages
	registry *prometheus.Registry
	wrap     func(http.Handler) http.Handler // of the handler that is served
	logged   *syncBuffer
	t        *testing.T     // nil in a property, which cannot use the network
	listener *gatedListener // nil until serve is called
}

// unlimited is a Limiter that is off.
type unlimited struct{}

func (unlimited) Admit(context.Context, *Principal) (Permit, limiter.Decision) {
	return nil, limiter.Decision{}
}
func (unlimited) Quota(*Principal) (limiter.Quota, bool) { return limiter.Quota{}, false }

// testConfig has all that an API needs.
func testConfig(log WAL) Config {
	return Config{WAL: log, Messages: &memoryMessages{}, Keys: memoryKeys{map[string]string{}}, Limiter: unlimited{}, Registerer: prometheus.NewRegistry(), Logger: slog.New(slog.DiscardHandler),
		Readiness: func() (bool, any) { return true, readiness("ready") },
		Pressure:  func() Pressure { return PressureNormal },
		Portal:    testPortal(),
		ResolveRecipient: func(m *message.Message) string {
			if m.IsEvent() {
				m.EndpointIDs = []string{"ep_of " + m.Type}
			}
			return ""
		},
		HasProvider: func(m *message.Message) bool { return m.Parts == nil || m.Parts.Provider != "another's" },
		Limits: Limits{Limits: wire.Limits{MaxConnections: 20000, ReadTimeout: 10 * time.Second, IdleTimeout: 75 * time.Second},
			Channels: payload.NewChannelSet(message.Channels...), MaxBodyBytes: 256 << 10, DefaultTTL: 24 * time.Hour, WebhookTTL: 72 * time.Hour}}
}

// newWorld returns an API for the HTTP path that t runs on: see onBothPaths.
func newWorld(t fatalHelper, options ...func(*Config)) *world {
	t.Helper()
	w := &world{log: &memoryLog{keys: map[string]int{}}, registry: prometheus.NewPedanticRegistry(), logged: &syncBuffer{}}
	w.messages = &memoryMessages{log: w.log}
	cfg := testConfig(w.log)
	cfg.Messages, cfg.Registerer, cfg.MaxBodyBytes = w.messages, w.registry, 8<<10
	cfg.Logger = slog.New(slog.NewJSONHandler(w.logged, &slog.HandlerOptions{Level: slog.LevelDebug}))
	cfg.ReadTimeout, cfg.IdleTimeout = time.Hour, time.Hour
	w.t, _ = t.(*testing.T)
	virtual := w.t != nil && onVirtualTime(w.t)
	cfg.NoEventLoop = virtual
	for _, o := range options {
		o(&cfg)
	}
	if cfg.MaxBufferedBytes == 0 {
		cfg.MaxBufferedBytes = 512 * int64(cfg.MaxBodyBytes)
	}
	var err error
	if w.API, err = New(cfg); err != nil {
		t.Fatal(err)
	}
	if !virtual {
		w.intake.silenceThreshold = time.Millisecond // clients in tests that wait for answers do so at once
		w.intake.ioTimeout = time.Hour
	}
	return w
}

// Handler serves the public routes.
func (a *API) Handler() http.Handler { return a.server.Handler }

// callHandler passes a request to the handler directly, for tests that are not about either HTTP path.
func (w *world) callHandler(method, target, body string, header ...string) *httptest.ResponseRecorder {
	rec := httptest.NewRecorder()
	w.Handler().ServeHTTP(rec, request(method, target, body, header...))
	return rec
}

func request(method, target, body string, header ...string) *http.Request {
	r := httptest.NewRequest(method, target, strings.NewReader(body))
	if method == http.MethodPost {
		r.Header.Set("Content-Type", mediaTypeJSON)
	}
	r.Header.Set("Authorization", "Bearer "+goodKey)
	for i := 0; i+1 < len(header); i += 2 {
		if header[i+1] == "" {
			r.Header.Del(header[i])
			continue
		}
		r.Header.Set(header[i], header[i+1])
	}
	return r
}

type syncBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (s *syncBuffer) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.Write(p)
}

func (s *syncBuffer) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.String()
}

// fatalHelper is what testing.TB and rapid.T have in common.
type fatalHelper interface {
	Helper()
	Fatal(args ...any)
}
