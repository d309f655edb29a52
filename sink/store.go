package sink

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"forebay/sink/retry"
	"forebay/wal/message"
)

// Store keeps messages. PostgreSQL and the embedded store are held to sinktest.StoreSuite.
//
// All methods are safe for concurrent use, and return when ctx ends. An error is ErrNotFound; or a
// *Down, if the store can't answer now and the same call may succeed later; or else the fault of
// the call or of the program.
type Store interface {
	// Insert stores a batch, each record completely or not at all, and returns a Result for each
	// record, in order. Stored records are durable. After an error, some of them may be stored; it
	// is harmless to repeat the batch.
	//
	// If another message of the same account has claimed a record's idempotency key, the record is
	// stored as a duplicate of that message. A claim applies to messages that were accepted less
	// than the store's claim time apart, whenever they are inserted. A record that the store
	// refuses because of its content is set aside as failed, alone; if it refuses even that, the
	// record is Refused. All others get the state that Inserted returns. A new record with a
	// Destination that is not at its end has a delivery from then on: see Queue. A new event is
	// stored together with a message for each of its endpoints, which has such a delivery: see
	// message.Record.Fanout.
	Insert(ctx context.Context, batch []message.Record) ([]Result, error)

	// Report takes in reports from providers, in any order and any number of times. If the store
	// does not know the provider's id of a message yet, it keeps the report for at least
	// EarlyReports, and merges it when Record brings the id. It ignores invalid reports.
	Report(ctx context.Context, reports []message.Report) error

	// Unreported gives up waiting for reports on up to limit messages that were sent before t. They
	// keep the status sent, get the error CodeNoReport, and have ended. It returns them.
	Unreported(ctx context.Context, t time.Time, limit int) ([]message.Record, error)

	// Suppress changes the suppression lists of accounts, and ends the messages that wait for an
	// address on them, in one transaction. The end of a message may do the same: see
	// message.Record.Suppression. Insert asks the lists. If an account's list would have more than
	// most entries, the error is message.ErrListFull; 0 means any number. With most, all entries
	// are of one account.
	Suppress(ctx context.Context, list []message.Suppression, most int) error

	// Suppressions returns up to limit entries of an account's list, in order of their addresses,
	// from the given one on.
	Suppressions(ctx context.Context, account, from string, limit int) ([]message.Suppression, error)

	// Usage counts an account's messages by day, channel and status, in that order. Messages that
	// retention has deleted still count for at least UsageKept.
	Usage(ctx context.Context, q message.UsageQuery) ([]message.UsageCount, error)

	// Erase deletes everything but the numbers of messages (message.Record.Erased). They must be at
	// their end.
	Erase(ctx context.Context, ids []message.ID) error

	// Get returns a message. For one of another account, the error is ErrNotFound. An empty account
	// matches any. Here and in lists, the delivery of an event comes without the event's text.
	Get(ctx context.Context, account string, id message.ID) (message.Record, error)

	// Named returns the messages of a channel that the provider calls by one of these names. Some
	// providers use a name again.
	Named(ctx context.Context, c message.Channel, names ...string) ([]message.Record, error)

	// List returns the messages that a query selects, the newest first.
	List(ctx context.Context, q message.Query) (message.Page, error)

	// Count returns how many of a node's messages with numbers in [from, to] the store has, and how
	// many of them have ended (message.Record).
	Count(ctx context.Context, node uint16, from, to uint64) (Tally, error)

	// Missing returns up to limit numbers in [from, to] of a node's messages that the store does
	// not have, in order.
	Missing(ctx context.Context, node uint16, from, to uint64, limit int) ([]uint64, error)

	// FirstSince returns the lowest number of a node's messages in the store that were accepted at
	// t or later; 0 means none.
	FirstSince(ctx context.Context, node uint16, t time.Time) (uint64, error)

	// Kept returns a time after which retention has deleted no message, and won't during an audit.
	Kept(ctx context.Context) (time.Time, error)

	// Health says whether the store answers. It does not block.
	Health() Health

	// Run connects, migrates, watches and maintains the store until ctx ends. If the store is down
	// when Run starts, it tries for ever. An error means that an operator must act.
	Run(ctx context.Context) error

	// Close releases the store's resources. Run must have returned.
	Close() error
}

const (
	EarlyReports = 72 * time.Hour       // how long a store keeps a report for a message that it does not know
	UsageKept    = 400 * 24 * time.Hour // how long the counts of deleted messages are kept
)

// Retained returns a time after which a store with this retention will delete nothing for the hour
// that an audit may take.
func Retained(retention time.Duration) time.Time {
	return time.Now().Add(min(retention/10, time.Hour) - retention)
}

type Result struct {
	Outcome Outcome
	State   message.State // that the message has in the store now
}

// Inserted returns the state of a new record in a store: if nothing has happened to the message
// yet, it is stored, queued or scheduled.
func Inserted(r *message.Record, now time.Time) message.State {
	s := r.State
	s.StoredAt = now
	switch {
	case r.Status != message.Accepted:
	case r.Channel == message.ChannelStore, r.IsEvent():
		s.Status = message.Stored
	case r.Destination != "" && r.Delay() > 0:
		s.Status, s.HoldReason, s.ScheduledAt, s.NextAttemptAt = message.Scheduled, HoldScheduled, r.SendAt, r.SendAt
	default:
		s.Status = message.Queued
	}
	return s
}

// EndedBadly reports whether a message with this status has ended without having arrived. People
// look for such messages, so the stores have an index of them.
func EndedBadly(s message.Status) bool {
	return s.Valid() && s.Ended() && s != message.Delivered && s != message.Read && s != message.Stored
}

type Outcome string // what Insert did with a record; also a label of metrics

const (
	New       Outcome = "new"
	Known     Outcome = "already_stored" // the store has it already, or had it until retention deleted it
	Duplicate Outcome = "duplicate"      // stored as a duplicate of the message that has its key
	SetAside  Outcome = "quarantined"    // stored as failed, because the store refuses its content
	Refused   Outcome = "rejected"       // not stored: the store refuses it even without its content
)

type Tally struct{ Stored, Final uint64 } // numbers of messages

// Health is the store's own account of its state, and the only source for whether it is up.
//
// A store that is up can still fail inserts, as a database with a full disk does. The drain reports
// that in its statistics. The circuit breaker named DatabaseService only decides when the drain
// tries an insert: it follows the results of inserts and Up, and an operator can force it.
type Health struct {
	Up bool
	// DownSince is when the store was first found to be down. It is zero while Up is true.
	DownSince time.Time

	Begins bool   // since the start, the store has neither answered nor failed to
	Kind   string // "postgres" or "embedded"
	Detail string // why it is down or slow, for operators; may name hosts, but has no secrets
	// ClockAhead is how far the store's clock is ahead of ours, at least. It is negative if that
	// clock is behind.
	ClockAhead time.Duration
	// Unsafe names the settings because of which the store may lose messages in a crash; empty
	// means none.
	Unsafe string
	// Server identifies the server that answers, and its tables. It changes with a restart, a
	// fail-over or a restore. After any of these, messages may be missing.
	Server string
}

const DatabaseService = "database" // the name of the store's breaker

// ErrNotFound means that the store or the log does not have the message.
var ErrNotFound = message.ErrNotFound

// Down is the error of a store that can't answer now.
type Down struct {
	Err       error
	Undecided bool // the answer was lost, so the call may have taken effect
}

func (d *Down) Error() string { return "store unavailable: " + d.Err.Error() }

func (d *Down) Unwrap() error { return d.Err }

// Is makes it a message.ErrUnavailable, after which clients should come again.
func (d *Down) Is(target error) bool { return target == message.ErrUnavailable }

// AwaitUp returns when the store is up. If ctx ends before that, the error says why the store is
// down.
func AwaitUp(ctx context.Context, store Store) error {
	h := store.Health()
	for ; !h.Up; h = store.Health() {
		if retry.Wait(ctx, 20*time.Millisecond) != nil {
			return fmt.Errorf("it does not answer: %s", h.Detail)
		}
	}
	return nil
}

// Queue is the part of a Store that knows what still has to be sent. For each message that is
// neither sent nor at its end, it has one delivery, which changes in the same transaction as the
// message. Both stores are held to sinktest.QueueSuite.
//
// Deliveries stand in queues. A queue has one owner: the only process that sends what is in it. In
// PostgreSQL each appliance has a queue, and another one takes it over if its owner falls silent.
//
// The message of a delivery has its text, also if that is an event's. Retention keeps the text of
// an event for as long as one of its deliveries waits.
//
// A delivery is either ready, or due at a certain time. Ready deliveries form flows, in order of
// their ids: see Flow.
//
// If the message of a delivery is gone, or can't be read or changed, the delivery is left out and
// logged. It does not stop what is done with others.
//
// Errors are those of Store. All times are the store's, so the clocks of nodes are never compared.
type Queue interface {
	// Owned returns what this process owns now. It does not block. The pointer stays the same until
	// something changes.
	Owned() *Ownership

	// Scan returns up to limit flows that follow after: by account, by destination, and then the
	// one whose deliveries were tried before. If after has neither account nor destination, Scan
	// begins with the first flow of its queue and lane. If there are fewer flows than asked for,
	// these are the last.
	Scan(ctx context.Context, after Flow, limit int) ([]Flow, error)

	// Read reads on in flows. It returns the deliveries flow by flow, in order of their ids.
	Read(ctx context.Context, from []Cursor) ([]*Delivery, error)

	// Wake makes up to limit deliveries ready whose time has come, in the queues of this process,
	// and returns them. Scheduled messages are queued from then on. next says when the first of the
	// other deliveries will be due: 0 means that it is due already, and a negative time that there
	// is none.
	Wake(ctx context.Context, limit int) (ready []*Delivery, next time.Duration, err error)

	// Expired returns up to limit deliveries in the queues of this process whose messages have
	// expired, ready or not. It changes nothing: the dispatcher knows whether an attempt is under
	// way, and records the end.
	Expired(ctx context.Context, limit int) ([]*Delivery, error)

	// Record writes what became of deliveries, in one transaction: the states of their messages,
	// merged with the reports about them; when the deliveries are due again; and the callbacks that
	// follow. A change that the store refuses is recorded alone, without the texts of others. If
	// this process has lost the queue, the due time of the new owner stays. It is harmless to
	// record the same again.
	Record(ctx context.Context, changes []Change) error

	// Find returns the delivery of a message and the node that owns its queue, or ErrNotFound if
	// nothing is left to be sent.
	Find(ctx context.Context, id message.ID) (d *Delivery, node uint16, err error)

	// Waiting calls visit with all deliveries of an account in the queues of this process, some
	// hundred at a time, ready or not. visit may record what becomes of them.
	Waiting(ctx context.Context, account string, visit func([]*Delivery) error) error

	// Backlog counts the deliveries by queue and service. If there are more than some 90,000, it
	// may be an estimate.
	Backlog(ctx context.Context) ([]Backlog, error)
}

type QueueID int32 // identifies a queue within a store

// Ownership says what a process may send.
type Ownership struct {
	Queues []QueueID // new deliveries go to the first one; the others were taken over
	// Until is the latest time at which an attempt may begin, on this process's monotonic clock;
	// zero means that there is no limit. After that, another process may have taken the queues
	// over.
	Until time.Time
	Held  bool // the store was restored from a backup: nothing may be sent until an operator releases it
}

// Flow names the ready deliveries of an account to a destination in a lane of a queue. Those that
// were tried before are a flow of their own, because they may have to wait while others have their
// first try.
type Flow struct {
	Queue       QueueID
	Lane        message.Priority
	Account     string
	Destination string
	Tried       bool
}

// Cursor says where to read on in a flow.
type Cursor struct {
	Flow
	After message.ID // zero means from the beginning
	Limit int
}

// Change says what became of a delivery, or that an attempt is about to begin. If a batch has two
// changes of a delivery, the later one counts.
type Change struct {
	// Delivery has the state of the message as it was last read or recorded. If it is out of date,
	// the change costs more. Its destination is the delivery's from now on, if it isn't empty.
	*Delivery
	State message.State // of the message, from now on
	Again time.Duration // until the delivery is due again, if the status is open; 0 means that it is ready at once
}

type Backlog struct {
	Queue   QueueID
	Node    uint16 // that owns the queue
	From    uint16 // that has made it; another one if the queue was taken over
	Service string
	Ready   int
	Later   int // due at a certain time
}

// ServiceOf returns the service of a destination, which has its own breaker: "whatsapp", "email",
// or "webhook:HOST:PORT" for all endpoints on that host. A destination is written SERVICE or
// SERVICE/ENDPOINT. Those of test messages begin with "test:".
func ServiceOf(destination string) string {
	service, _, _ := strings.Cut(destination, "/")
	return service
}

// Stuck is a message that nothing holds, and that doesn't go on.
type Stuck struct {
	Kind  string     `json:"kind"`           // one of the below
	ID    message.ID `json:"id,omitzero"`    // there may be more of them
	Since time.Time  `json:"since"`          // when that was noticed
	Cause string     `json:"cause,omitzero"` // the store's error
}

// The values of Stuck.Kind.
const (
	StuckUnsent  = "unsent"     // it isn't sent
	StuckUnread  = "unreadable" // messages can't be read from the store
	StuckRefused = "rejected"   // the store refuses it
)

// Why a message waits (hold_reason).
const (
	HoldBreaker     = "breaker_open"
	HoldThrottled   = "throttled"
	HoldScheduled   = "scheduled"
	HoldRetry       = "retry"
	HoldStoreDown   = "store_down"
	HoldStopped     = "channel_stopped"
	HoldOff         = "channel_disabled"
	HoldSuspended   = "suspended"
	HoldRetryBudget = "retry_budget"     // many retries of similar messages were rejected
	HoldTurn        = "backlog"          // nothing holds it: others come first
	HoldNode        = "node_unreachable" // the node that has it does not respond
)

// PoolStats are numbers of connections to a database.
type PoolStats struct {
	Acquired uint64 `json:"acquired"`
	Idle     uint64 `json:"idle"`
	Opening  uint64 `json:"opening"`
	Max      uint64 `json:"max"`
}

// Queries measures the calls to a store.
type Queries struct {
	Slow     *prometheus.CounterVec
	duration *prometheus.HistogramVec
	logger   *slog.Logger
	logged   atomic.Int64 // when a slow call was last logged, Unix ms
}

// NewQueries returns the metrics of a store. If reg is nil, they are not registered.
func NewQueries(reg prometheus.Registerer, logger *slog.Logger, pool func() PoolStats) *Queries {
	factory := promauto.With(reg)
	for i, state := range []string{"acquired", "idle", "opening"} {
		opts := prometheus.GaugeOpts{Name: "forebay_store_pool_connections",
			Help: "Connections to the database, by what they do.", ConstLabels: prometheus.Labels{"state": state}}
		factory.NewGaugeFunc(opts, func() float64 { p := pool(); return float64([]uint64{p.Acquired, p.Idle, p.Opening}[i]) })
	}
	return &Queries{
		logger: logger,
		duration: factory.NewHistogramVec(prometheus.HistogramOpts{Name: "forebay_store_query_duration_seconds",
			Help: "How long a query of the store took, by its name.", Buckets: prometheus.ExponentialBuckets(0.0001, 2, 18),
			NativeHistogramBucketFactor: 1.1, NativeHistogramMaxBucketNumber: 160,
			NativeHistogramMinResetDuration: time.Hour}, []string{"query"}),
		Slow: factory.NewCounterVec(prometheus.CounterOpts{Name: "forebay_store_slow_queries_total",
			Help: "Queries that took longer than database.slow_query, by name."}, []string{"query"}),
	}
}

// Observe counts a call that has ended. If it took longer than limit, it is logged by its name,
// without what a client asked for. With limit 0, none is slow.
func (q *Queries) Observe(name string, began time.Time, limit time.Duration) {
	took := time.Since(began)
	q.duration.WithLabelValues(name).Observe(took.Seconds())
	slow := q.Slow.WithLabelValues(name) // exists from the first call on, so that the first slow one is an increase
	if limit == 0 || took < limit {
		return
	}
	slow.Inc()
	// When the store is slow, all calls are: a line a second is enough.
	now, last := time.Now().UnixMilli(), q.logged.Load()
	if now-last >= 1000 && q.logged.CompareAndSwap(last, now) {
		q.logger.Warn("slow query", "query", name, "duration_ms", took.Milliseconds())
	}
}
