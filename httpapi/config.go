package httpapi

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"forebay/httpapi/payload"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

type Config struct {
	Limits

	NoEventLoop bool   // all requests go to net/http
	SpillDir    string // for bodies that wait for memory, and answers that wait for their clients

	WAL       WAL
	Messages  MessageService
	Keys      KeyService
	Endpoints EndpointService
	Portal    PortalConfig
	Hooks     HookHandler
	Limiter   Limiter

	// HasProvider reports whether the account has the sender that the message names, or any.
	HasProvider func(*message.Message) bool
	// ResolveRecipient decides who gets a webhook: if its address is that of one of the account's endpoints,
	// it gets the endpoint's id. An event gets the ids of the endpoints that it goes to. It returns
	// the rule that the recipient breaks, if any.
	ResolveRecipient func(*message.Message) (violation string)
	// Readiness is for /readyz: whether messages are accepted, and the JSON to answer with.
	Readiness func() (accepting bool, readiness any)
	// Pressure is called for each message, and must return at once.
	Pressure func() Pressure

	Registerer prometheus.Registerer
	Logger     *slog.Logger
}

// Limits are the API's keys in the section http. Package config explains the tags.
type Limits struct {
	wire.Limits // for connections and requests that begin from now on
	// MaxBodyBytes is for a message, or for a line in a batch. A message above the range would not
	// fit into a transaction of the log.
	MaxBodyBytes message.Size `yaml:"max_body_bytes" default:"auto" range:"1KiB 960KiB" change:"live"`
	// AccessLogSampleRate is the fraction of requests that are logged.
	AccessLogSampleRate float64 `yaml:"access_log" default:"0" range:"0 1" change:"live"`

	ConnectionCapacity int                `yaml:"-"` // connections that files and memory allow; 0: any
	MaxBufferedBytes   int64              `yaml:"-"` // bytes in memory; at least five times MaxBodyBytes
	DefaultTTL         time.Duration      `yaml:"-"` // of messages that have none of their own
	WebhookTTL         time.Duration      `yaml:"-"` // the same for channel webhook
	Channels           payload.ChannelSet `yaml:"-"` // on which messages are accepted
	AllowHTTP          bool               `yaml:"-"` // whether webhooks and callbacks may go to http://
	ExtraEmailHeaders  []string           `yaml:"-"` // that clients may set besides the usual ones
}

// WAL makes messages durable: it is wal.Log or, with PostgreSQL, copies.Log. Its methods are safe
// for concurrent use, do not keep a message once they have answered, and return the errors of
// package message where these apply.
type WAL interface {
	// Submit appends a message, but does not wait for that. It calls done once with the receipt,
	// perhaps before it returns. done must not wait: other messages are answered after it.
	Submit(m *message.Message, done func(message.Receipt))
	// AppendBatch appends ms as one group, and returns once all of it is durable. out has the
	// length of ms; out[i].Err says why ms[i] was not accepted, or may not have been. A message
	// with an idempotency key may take 50 ms longer, or a second without a common store, as another
	// node may know the key.
	AppendBatch(ctx context.Context, messages []*message.Message, receipts []message.Receipt) error
	// LookupIdempotencyKey returns the answer to an earlier message of the account with the same idempotency key,
	// if there was one. It writes nothing.
	LookupIdempotencyKey(key message.IdempotencyKey) (r message.Receipt, found bool)
}

// MessageService looks accepted messages up, wherever they are now, and changes what becomes of them.
type MessageService interface {
	// Get returns a message of the account, or ErrNotFound, also if it belongs to another account.
	// The error is ErrUnavailable if the message may exist, but cannot be looked up now.
	Get(ctx context.Context, account string, id message.ID) (message.Record, error)
	List(ctx context.Context, q message.Query) (message.Page, error) // newest first
	// WaitUntilStored returns when the message is in the database, or when ctx ends.
	WaitUntilStored(ctx context.Context, id message.ID) (message.State, error)

	// GetResendable returns a message of the account with its text, so that it can be sent again. If
	// the message is not at its end, or its text was deleted, the error is ErrNotResendable.
	GetResendable(ctx context.Context, account string, id message.ID) (message.Record, error)
	// Cancel cancels a message of the account for good if it is not being sent yet, and returns it.
	// It is no error if the message was canceled before. Otherwise the error is ErrNotFound, also
	// if the message belongs to another account, ErrNotCancelable or ErrUnavailable.
	Cancel(ctx context.Context, account string, id message.ID) (message.Record, error)
	// FindPendingByClientRef returns up to limit messages of the account with this client_ref that are not final yet,
	// newest first, whether or not the store has them. If the error is ErrUnavailable, the messages
	// of some nodes are missing.
	FindPendingByClientRef(ctx context.Context, account, clientRef string, limit int) ([]message.ID, error)
	Usage(ctx context.Context, q message.UsageQuery) ([]message.UsageCount, error)
	// UpdateSuppressions changes an account's suppression list, and ends the waiting messages to addresses
	// that are new on it. If the list would have more than most entries, it stays as it is, and the
	// error is ErrSuppressionListFull. 0 means any number.
	UpdateSuppressions(ctx context.Context, list []message.Suppression, maxEntries int) error
	// ListSuppressions returns up to limit entries of an account's list, in the order of their
	// addresses, beginning with from.
	ListSuppressions(
		ctx context.Context, account, from string, limit int,
	) ([]message.Suppression, error)
}

// KeyService tells which account an API key belongs to. If the client is at fault, the error is a
// *problem.Problem.
type KeyService interface {
	// Authenticate is called for every request, so it must not block. The account is the one that a
	// request with a platform key names. The error is ErrUnknownAPIKey if the key is unknown or
	// revoked, and ErrUnavailable if that is not known now.
	Authenticate(key string, account message.AccountName) (account.Principal, error)
	// AssignPlan puts an account on a plan. It creates the account if there is none of that name.
	AssignPlan(ctx context.Context, account message.AccountName, plan string) error
	// RotateKey replaces the text of a key. The old one stays valid for a day. It remains the same
	// key: its rights and its end do not change, and both texts end when it is revoked.
	RotateKey(ctx context.Context, key string) (newKey string, err error)
	// SignPortalKey returns a key for the endpoints of one account, which is stored nowhere. It ends at
	// that time, with the key that signs it, or when the account is suspended.
	SignPortalKey(key, account string, expiresAt time.Time) (string, error)
}

// Limiter holds accounts to their plans. It waits only if it has to ask other nodes.
type Limiter interface {
	// Admit counts another concurrent request of the account. If the verdict refuses it, the Pass
	// is good for its Quota only. Without limits there is no Pass.
	Admit(ctx context.Context, principal *account.Principal) (Permit, limiter.Decision)
	// Quota returns what an account has left. Without limits, ok is false.
	Quota(principal *account.Principal) (q limiter.Quota, ok bool)
}

// Permit belongs to a request in flight.
type Permit interface {
	// AcquireTokens takes tokens for up to n messages, and returns how many it got. These must be settled.
	// The verdict says why there were not enough.
	AcquireTokens(ctx context.Context, n int64) (int64, limiter.Decision)
	// SettleTokens says how many of the admitted messages count. The tokens of the others are given back.
	SettleTokens(counted int64)
	// AcquireStorage takes what the plan allows to be stored, in units of limiter.StorageUnitBytes bytes: all that
	// are wanted, or none. Stored must be called.
	AcquireStorage(ctx context.Context, units int64) limiter.Decision
	// SettleStorage says how many units were used, of all that were taken.
	SettleStorage(units int64)
	Quota() limiter.Quota
	// Release ends the request.
	Release()
}

// These errors have answers of their own, as those of package message have. All others are answered
// with 503 unavailable, and logged.
var (
	ErrNotCancelable = errors.New("too late to cancel")
	ErrNotResendable = errors.New("the message is on its way, or its text is gone")
	// ErrNodeUnreachable is an ErrUnavailable: only another node knows the message, and that node does not
	// answer.
	ErrNodeUnreachable = fmt.Errorf("its node does not answer: %w", message.ErrUnavailable)
)
