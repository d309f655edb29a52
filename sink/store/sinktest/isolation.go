package sinktest

import (
	"context"
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// MeasuredStore is a store that can count what it reads.
type MeasuredStore interface {
	QueueStore
	// Flush is called once the store is filled, before the first call to CountPages.
	Flush(*testing.T)
	// CountPages returns the number of pages or blocks that the store accesses while run runs.
	CountPages(t *testing.T, run func()) int
}

// sharedMethods lists the methods of sink.Store and sink.Queue that no account can trigger, and who
// calls each. Every other method must have an entry in TenantWorkload.Operations.
var sharedMethods = map[string]string{
	"Run":                        "the node",
	"Close":                      "the node",
	"Health":                     "the node; reads nothing",
	"Ownership":                  "the dispatcher; reads nothing",
	"ScanSubqueues":              "the dispatcher, for all accounts together",
	"MarkDueDeliveriesReady":     "the dispatcher, for all accounts together",
	"ListExpired":                "the dispatcher, for all accounts together",
	"FinalizeUnreportedMessages": "a timer, for all accounts together",
	"Backlog":                    "a timer, for all accounts together",
	"ListSenders":                "a person's STOP, for all accounts together",
	"StopPositions":              "the node, for all accounts together",
	"AdvanceMessages":            "the leader, for all accounts together",
	"ListCallbacks":              "operators",
	"ListSuppressionAccounts":    "operators",
	"EraseMessages":              "operators",
	"CountInSequenceRange":       "verification",
	"MissingSequences":           "verification",
	"FirstSequenceSince":         "verification",
	"RetentionCutoff":            "verification",
}

// unvariedQueryFields lists the fields of message.Query that TenantWorkload.Operations need not
// vary, and why. Every other field must be set in at least one of its queries.
var unvariedQueryFields = map[string]string{
	"Contains":      "only operators can set it",
	"FailedAfter":   "only operators can set it",
	"OnlyCallbacks": "only operators can set it",
	"Outcome":       "stores ignore it",
	"Host":          "only operators can set it",
	"MatchCCAndBCC": "only operators can set it",
}

// IsolationNeighborItems is the size of the large neighbor in RunIsolationSuite. Reading even an
// eighth of that many index entries takes more pages than any operation needs.
const IsolationNeighborItems = 24_000

// RunIsolationSuite checks that no operation that an account can trigger costs more because of
// other accounts' data. It runs each operation beside neighbors with one item and with
// IsolationNeighborItems items, and compares the pages read. open must return a new, empty store
// that is up.
//
// The suite fails if a method of sink.Store or sink.Queue, or a field of message.Query, is neither
// measured nor listed as out of an account's reach.
func RunIsolationSuite(t *testing.T, open func(*testing.T) MeasuredStore) {
	measure := func(neighborItems int) ([]StoreOperation, []int) {
		store := open(t)
		workload := NewTenantWorkload(t, store, neighborItems)
		checkEverythingIsClassified(t, workload)
		store.Flush(t)
		operations := workload.Operations()
		return operations, CountPagesOfEach(t, store, operations)
	}
	_, small := measure(1)
	operations, large := measure(IsolationNeighborItems)
	for i, op := range operations {
		t.Logf("%s: %d and %d pages", op, small[i], large[i])
		if !WithinFactorOfTwo(large[i], small[i]) {
			t.Errorf("%s: %d pages beside a large neighbor, %d beside a small one", op, large[i], small[i])
		}
		// The account has pending messages to the removed address, which a removal need not read.
		if op.String() == "UpdateSuppressions(remove)" && !WithinFactorOfTwo(large[i], large[i-1]) {
			t.Errorf("%s: %d pages, but %d for %s", op, large[i], large[i-1], operations[i-1])
		}
	}
	if slices.Max(small) == 0 {
		t.Error("the store counted no pages")
	}
}

// WithinFactorOfTwo reports whether pages is at most twice baselinePages. A few extra pages are
// allowed, because a search in an empty index reads none, and a search in any other index reads one
// page for each level of the tree.
func WithinFactorOfTwo(pages, baselinePages int) bool {
	const freePages = 4
	return pages <= 2*baselinePages+freePages
}

// CountPagesOfEach returns the number of pages that each operation accesses. It runs each operation
// twice and returns the lower count, because a run may also fill a cache or split a page.
func CountPagesOfEach(t *testing.T, store MeasuredStore, operations []StoreOperation) (pages []int) {
	t.Helper()
	for _, op := range operations {
		run := func() {
			if err := op.Run(t.Context()); err != nil {
				t.Fatalf("%s: %v", op, err)
			}
		}
		pages = append(pages, min(store.CountPages(t, run), store.CountPages(t, run)))
	}
	return pages
}

func checkEverythingIsClassified(t *testing.T, w *TenantWorkload) {
	t.Helper()
	operations := w.Operations()
	for method := range reflect.TypeFor[QueueStore]().Methods() {
		isMeasured := slices.ContainsFunc(operations, func(op StoreOperation) bool { return op.Method == method.Name })
		if isShared := sharedMethods[method.Name] != ""; isMeasured == isShared {
			t.Errorf("add %s to either TenantWorkload.Operations or, if no account can trigger it, sharedMethods",
				method.Name)
		}
	}
	for field := range reflect.TypeFor[message.Query]().Fields() {
		isSet := slices.ContainsFunc(w.listQueries(), func(q namedQuery) bool {
			return !reflect.ValueOf(q.Query).FieldByIndex(field.Index).IsZero()
		})
		if isExempt := unvariedQueryFields[field.Name] != ""; isSet == isExempt {
			t.Errorf("add Query.%s to either TenantWorkload.listQueries or unvariedQueryFields", field.Name)
		}
	}
}

// StoreOperation is a repeatable call of a store's method.
type StoreOperation struct {
	Method  string // the name of the method in sink.Store or sink.Queue
	Variant string // describes the arguments, if the method has several operations
	Run     func(context.Context) error
}

func (op StoreOperation) String() string { return op.Method + "(" + op.Variant + ")" }

// The measured account and its neighbors, whose IDs sort directly before and after the account's.
const (
	tenantAccount = "account-m"
	tenantItems   = 400
	// insertingAccount gets the messages that the operations add. In tenantAccount, each round of
	// operations would leave more of them for its lists to skip.
	insertingAccount = "account-m1"
)

var neighborAccounts = [...]string{"account-l", "account-n"}

// All three accounts use these values, so that an index without the account is of no help.
const (
	sharedRecipient   = "ada@example.com"
	sharedClientRef   = "order-1"
	sharedDestination = "email/example.com"
)

// TenantWorkload is one account's data in a store, between the data of two neighbor accounts.
type TenantWorkload struct {
	store QueueStore
	node  fakeNode
	// pending holds queued messages of the measured account, which the operations keep pending.
	pending []message.Record
	sent    message.Record // a sent message of the measured account
}

// NewTenantWorkload fills an empty store, which must be up and own a delivery queue. The neighbors
// get neighborItems messages in total, half of them older and half of them newer than the measured
// account's messages. They also get a quarter as many bounces, STOPs and unmatched reports.
// The store must have the NewestFormat.
func NewTenantWorkload(tb testing.TB, store QueueStore, neighborItems int) *TenantWorkload {
	tb.Helper()
	// All IDs fall on the same day, so that the time of day cannot change the number of partitions
	// that PostgreSQL reads.
	start := time.Now().Truncate(24 * time.Hour).Add(-12 * time.Hour)
	w := &TenantWorkload{store: store, node: fakeNode{id: 1, clockMillis: uint64(start.UnixMilli())}}
	err := errors.Join(
		w.addItems(tb.Context(), neighborAccounts[0], neighborItems/2),
		w.addItems(tb.Context(), tenantAccount, tenantItems),
		w.addItems(tb.Context(), neighborAccounts[1], neighborItems-neighborItems/2))
	if err != nil {
		tb.Fatalf("fill the store: %v", err)
	}
	return w
}

func (w *TenantWorkload) newEmail(account string) message.Record {
	w.node.advanceClock(time.Millisecond)
	r := w.node.acceptMessage(message.Message{Account: account, Channel: message.ChannelEmail, Priority: message.Normal,
		To: sharedRecipient, ClientRef: sharedClientRef, Body: "hello", IdempotencyKey: fmt.Sprint("key-", w.node.seq)})
	r.Destination = sharedDestination
	return r
}

// addItems adds count messages to an account. Half of them stay pending, a quarter fail, and a
// quarter are sent as resends. Most of them leave a dead entry in the delivery queue.
func (w *TenantWorkload) addItems(ctx context.Context, account string, count int) error {
	const batchSize = 1000
	for ; count > 0; count -= batchSize {
		batch := make([]message.Record, min(count, batchSize))
		for i := range batch {
			batch[i] = w.newEmail(account)
			if i%4 == 2 {
				addresses := []string{sharedRecipient, "bob@example.com"}
				batch[i].Parts = &message.ChannelFields{To: addresses}
			}
			if i%4 == 3 {
				batch[i].ResendOf = batch[i-1].ID
			}
		}
		results, err := w.store.Insert(ctx, batch)
		if err != nil {
			return err
		}
		var changes []sink.DeliveryChange
		var suppressions []message.Suppression
		var reports []message.Report
		for i, r := range batch {
			r.State = results[i].State
			change := w.newChange(r)
			switch i % 4 {
			case 0:
				suppressions = append(suppressions, message.Suppression{Account: account, CreatedAt: time.Now(),
					Address: fmt.Sprint("gone-", r.Seq, "@example.com"), Reason: message.ReasonBounce},
					newStop(account, fmt.Sprint("+49151", r.Seq), "sms"))
				reports = append(reports, message.Report{Channel: message.ChannelEmail, At: time.Now(),
					ProviderID: fmt.Sprint("unknown-", r.Seq), Status: message.Delivered})
				if account == tenantAccount {
					w.pending = append(w.pending, r)
					continue
				}
				// Only a neighbor's last batch stays ready, behind a long run of dead entries.
				if count > batchSize {
					change.RetryDelay = time.Hour
				}
			case 1:
				change.RetryDelay = time.Hour
			case 2:
				change.State.Status, change.State.FailedAt = message.Failed, time.Now()
			case 3:
				change.State.Status, change.State.SentAt = message.Sent, time.Now()
				change.State.ProviderID = fmt.Sprint("provider-", r.Seq)
				if account == tenantAccount {
					w.sent, w.sent.State = r, change.State
				}
			}
			changes = append(changes, change)
		}
		err = errors.Join(w.store.RecordChanges(ctx, changes),
			w.store.UpdateSuppressions(ctx, suppressions, 0), w.store.ApplyReports(ctx, reports))
		if err != nil {
			return err
		}
	}
	return nil
}

// newChange returns a change that leaves the state of r as it is.
func (w *TenantWorkload) newChange(r message.Record) sink.DeliveryChange {
	return sink.DeliveryChange{
		Delivery: &sink.Delivery{Record: r, Queue: w.store.Ownership().Queues[0]}, State: r.State,
	}
}

// Operations returns everything that the measured account can make the store do: with its requests,
// with the delivery of its messages, or with the reports about them.
func (w *TenantWorkload) Operations() []StoreOperation {
	s := w.store
	subqueue := sink.Subqueue{Queue: s.Ownership().Queues[0], Priority: message.Normal,
		Account: tenantAccount, Destination: sharedDestination}
	lastPending := w.pending[len(w.pending)-1]
	insertAndRecord := func(edit func(*sink.DeliveryChange)) func(context.Context) error {
		return func(ctx context.Context) error {
			// The message has its own account, destination and recipient, to leave the other
			// operations' data unchanged.
			r := w.newEmail(insertingAccount)
			r.Destination, r.To, r.ClientRef = "email/a.example", "new@a.example", "new"
			results, err := s.Insert(ctx, []message.Record{r})
			if err != nil || edit == nil {
				return err
			}
			r.State = results[0].State
			change := w.newChange(r)
			edit(&change)
			return s.RecordChanges(ctx, []sink.DeliveryChange{change})
		}
	}
	suppress := func(account, address, reason string) func(context.Context) error {
		return func(ctx context.Context) error {
			entry := message.Suppression{Account: account, Address: address, Reason: reason, CreatedAt: time.Now()}
			return s.UpdateSuppressions(ctx, []message.Suppression{entry}, 1_000_000)
		}
	}
	visitPending := func(filter sink.PendingFilter) func(context.Context) error {
		filter.Account = tenantAccount
		return func(ctx context.Context) error {
			return s.VisitPending(ctx, filter, func([]*sink.Delivery) error { return nil })
		}
	}
	operations := []StoreOperation{
		{"VisitPending", "destination", visitPending(sink.PendingFilter{Destination: sharedDestination})},
		{"VisitPending", "unused destination", visitPending(sink.PendingFilter{Destination: "email/z.example"})},
		{"FindOwnedDeliveries", "", func(ctx context.Context) error {
			_, _, err := s.FindOwnedDeliveries(ctx, []message.ID{lastPending.ID, w.sent.ID})
			return err
		}},
		{"GetEnvelope", "", func(ctx context.Context) error {
			return errorOf(s.GetEnvelope(ctx, tenantAccount, w.sent.ID))
		}},
		{"Get", "", func(ctx context.Context) error { return errorOf(s.Get(ctx, tenantAccount, w.sent.ID)) }},
		{"Get", "unknown ID", func(ctx context.Context) error {
			if _, err := s.Get(ctx, tenantAccount,
				message.RandomID(w.sent.ID.Time().Add(-time.Hour), 1, message.Normal)); !errors.Is(err,
				sink.ErrNotFound) {
				return fmt.Errorf("got error %v, want ErrNotFound", err)
			}
			return nil
		}},
		{"FindQueueOwner", "", func(ctx context.Context) error {
			_, err := s.FindQueueOwner(ctx, lastPending.ID)
			return err
		}},
		{"FindByProviderID", "", func(ctx context.Context) error {
			return errorOf(s.FindByProviderID(ctx, message.ChannelEmail, w.sent.ProviderID))
		}},
		{"ResendHistories", "", func(ctx context.Context) error {
			return errorOf(s.ResendHistories(ctx, []message.ResendGroup{w.sent.ResendGroup()}))
		}},
		{"ListSuppressions", "", func(ctx context.Context) error {
			return errorOf(s.ListSuppressions(ctx, tenantAccount, "", 3))
		}},
		{"ListSuppressions", "past the end", func(ctx context.Context) error {
			return errorOf(s.ListSuppressions(ctx, tenantAccount, "z", 3))
		}},
		{"CountByClientRef", "", func(ctx context.Context) error {
			q := message.CountQuery{Account: tenantAccount, ClientRef: sharedClientRef, Limit: 5}
			return errorOf(s.CountByClientRef(ctx, q))
		}},
		{"Usage", "", func(ctx context.Context) error {
			return errorOf(s.Usage(ctx,
				message.UsageQuery{Account: tenantAccount, From: time.Now().AddDate(0, 0, -30), To: time.Now()}))
		}},
		{"ReadSubqueues", "", func(ctx context.Context) error {
			_, _, err := s.ReadSubqueues(ctx, []sink.SubqueueCursor{{Subqueue: subqueue, Limit: 3}}, math.MaxInt)
			return err
		}},
		{"ReadSubqueues", "ordered", func(ctx context.Context) error {
			cursor := sink.SubqueueCursor{Subqueue: subqueue, Limit: 3, Ordered: true}
			_, _, err := s.ReadSubqueues(ctx, []sink.SubqueueCursor{cursor}, math.MaxInt)
			return err
		}},
		{"ReadSubqueues", "past the end", func(ctx context.Context) error {
			_, _, err := s.ReadSubqueues(ctx,
				[]sink.SubqueueCursor{{Subqueue: subqueue, After: lastPending.ID, Limit: 100}}, math.MaxInt)
			return err
		}},
	}
	for _, q := range w.listQueries() {
		operations = append(operations,
			StoreOperation{"List", q.name, func(ctx context.Context) error { return errorOf(s.List(ctx, q.Query)) }})
	}
	operations = append(operations, []StoreOperation{
		{"Insert", "", insertAndRecord(nil)},
		{"Insert", "with a scope", func(ctx context.Context) error {
			r := w.newEmail(insertingAccount)
			r.Channel, r.Destination, r.To, r.ClientRef = message.ChannelHTTP, "sms", "+4940123456", "new"
			return errorOf(s.Insert(ctx, []message.Record{r}))
		}},
		{"Insert", "already stored", func(ctx context.Context) error {
			return errorOf(s.Insert(ctx, []message.Record{lastPending}))
		}},
		{"RecordChanges", "sent", insertAndRecord(func(c *sink.DeliveryChange) {
			c.State.Status, c.State.SentAt, c.State.ProviderID = message.Sent, time.Now(),
				"provider-"+c.Record.ID.String()
		})},
		{"RecordChanges", "retry", insertAndRecord(func(c *sink.DeliveryChange) { c.RetryDelay = time.Hour })},
		{"RecordChanges", "canceled, with a stale status", insertAndRecord(func(c *sink.DeliveryChange) {
			c.Record.Status, c.State.Status = message.Sending, message.Canceled
		})},
		{"ApplyReports", "", func(ctx context.Context) error {
			return s.ApplyReports(ctx, []message.Report{
				{Channel: message.ChannelEmail, ProviderID: w.sent.ProviderID, Status: message.Delivered,
					At: time.Now()},
			})
		}},
		{"AddUniqueCallbacks", "", func(ctx context.Context) error {
			return s.AddUniqueCallbacks(ctx, newUniqueCallbacks(tenantAccount, w.sent.ID))
		}},
		{"UpdateSuppressions", "add", suppress(tenantAccount, "other@example.com", message.ReasonBounce)},
		// For the measured account, this would suppress the messages that must stay pending.
		{"UpdateSuppressions", "add the neighbors' recipient",
			suppress(tenantAccount+"2", sharedRecipient, message.ReasonBounce)},
		{"UpdateSuppressions", "remove", suppress(tenantAccount, sharedRecipient, "")},
		{"AdvanceLists", "", func(ctx context.Context) error {
			return advanceLists(ctx, s, entryStep(newStop(tenantAccount, "+4930123456", "sms")),
				startStep("sms", "+4930123456", ""), changeStep(tenantAccount, sharedRecipient, ""))
		}},
		{"FindSuppressions", "the neighbors' recipient", func(ctx context.Context) error {
			return errorOf(s.FindSuppressions(ctx, []string{tenantAccount}, []string{sharedRecipient}))
		}},
		{"CountSuppressions", "", func(ctx context.Context) error {
			return errorOf(s.CountSuppressions(ctx, tenantAccount))
		}},
		{"SuppressPending", "the neighbors' recipient", func(ctx context.Context) error {
			return s.SuppressPending(ctx, tenantAccount+"2", []string{sharedRecipient})
		}},
		{"LiftStop", "nothing to lift", func(ctx context.Context) error {
			return s.LiftStop(ctx, NewOptIn("sms", "+4930123456", ""))
		}},
		{"LiftStop", "after a STOP", func(ctx context.Context) error {
			stop := []message.Suppression{newStop(tenantAccount, "+4930123456", "sms")}
			return errors.Join(s.UpdateSuppressions(ctx, stop, 0),
				s.LiftStop(ctx, NewOptIn("sms", "+4930123456", "")))
		}},
	}...)
	return operations
}

func errorOf[T any](_ T, err error) error { return err }

type namedQuery struct {
	name string
	message.Query
}

// listQueries returns every combination of the filters that can decide which index a store reads,
// and each of the remaining filters on its own.
func (w *TenantWorkload) listQueries() []namedQuery {
	type filter struct {
		name  string
		apply func(*message.Query)
	}
	withFilter := func(q namedQuery, f filter) namedQuery {
		q.name += " " + f.name
		f.apply(&q.Query)
		return q
	}
	statusFilters := []filter{{"pending", func(q *message.Query) { q.Pending = true }}}
	for _, status := range []message.Status{message.Queued, message.Sent, message.Failed, message.Expired} {
		statusFilters = append(statusFilters, filter{status.String(), func(q *message.Query) { q.Status = status }})
	}
	queries := []namedQuery{{"account", message.Query{Account: tenantAccount, At: time.Now(), Limit: 2}}}
	for _, alternatives := range [][]filter{
		statusFilters,
		{{"to", func(q *message.Query) { q.To = sharedRecipient }}},
		{{"client_ref", func(q *message.Query) { q.ClientRef = sharedClientRef }}},
		{{"channel", func(q *message.Query) { q.Channel = message.ChannelEmail }}},
		{{"oldest first", func(q *message.Query) { q.OldestFirst = true }}},
	} {
		for _, q := range slices.Clone(queries) {
			for _, f := range alternatives {
				queries = append(queries, withFilter(q, f))
			}
		}
	}
	for _, f := range []filter{
		{"submitted", func(q *message.Query) { q.Submitted = true }},
		{"no callbacks", func(q *message.Query) { q.Status, q.NoCallbacks = message.Sent, true }},
		{"live only", func(q *message.Query) { q.Mode = message.LiveOnly }},
		{"without content", func(q *message.Query) { q.OmitContent = true }},
		{"event", func(q *message.Query) { q.Event = w.sent.ID }},
		{"type", func(q *message.Query) { q.Type = "invoice.paid" }},
		{"webhook ID", func(q *message.Query) { q.WebhookID = w.sent.ResendOf }},
		{"after", func(q *message.Query) { q.AcceptedAfter = w.sent.ID.Time() }},
		{"before", func(q *message.Query) { q.AcceptedBefore = w.sent.ID.Time() }},
		{"last page", func(q *message.Query) { q.Cursor = w.pending[0].ID }},
	} {
		queries = append(queries, withFilter(queries[0], f))
	}
	return queries
}
