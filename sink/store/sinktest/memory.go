package sinktest

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"forebay/appliance/test/testenv/heaptest"
	"forebay/sink"
	"forebay/wal/message"
)

const (
	largeMessageCount = 200
	largeMessageBytes = 900_000
	// MaxHeldBytes is how much memory an operation of a store may hold at once. It is less than the
	// total size of any one kind of content in RunMemorySuite.
	MaxHeldBytes = 3 * sink.MaxBatchBytes
)

// methodsWithoutMessages lists the methods of sink.Store and sink.Queue that RunMemorySuite does
// not run, and why. Every other method must have an entry in memoryWorkload.operations.
var methodsWithoutMessages = map[string]string{
	"Run":       "runs throughout; each store passes its maintenance to RunMemorySuite",
	"Close":     "reads nothing",
	"Health":    "reads nothing",
	"Ownership": "reads nothing",
}

// RunMemorySuite runs every method of a store against 200 messages of 900 KB, and checks that none
// holds more than MaxHeldBytes at once. The suite fails if it does not know a method of sink.Store
// or sink.Queue.
//
// open must return a new, empty store with the NewestFormat, which the suite starts. The operations
// that open returns are measured too, while the large messages are queued. The suite must run on
// virtual time.
func RunMemorySuite(
	t *testing.T, meter heaptest.Meter, open func(sink.StoreHooks) (QueueStore, []StoreOperation),
) {
	store, ownOperations := open(sink.StoreHooks{Router: Router{}, Listener: Listener{}})
	StartStore(t, store)
	start := time.Now().Add(-time.Minute)
	w := &memoryWorkload{store: store,
		node: fakeNode{id: 1, clockMillis: uint64(start.UnixMilli())}}
	operations := w.operations(ownOperations)
	for method := range reflect.TypeFor[QueueStore]().Methods() {
		isMeasured := slices.ContainsFunc(operations,
			func(op StoreOperation) bool { return op.Method == method.Name })
		if isExempt := methodsWithoutMessages[method.Name] != ""; isMeasured == isExempt {
			t.Errorf("add %s to either memoryWorkload.operations or methodsWithoutMessages",
				method.Name)
		}
	}
	for _, op := range operations {
		meter.Check(t, op.String(), MaxHeldBytes, func() any {
			if err := op.Run(t.Context()); err != nil {
				t.Fatalf("%s: %v", op, err)
			}
			return nil
		})
		w.result = nil
		time.Sleep(10 * time.Millisecond) // makes deliveries due, and lets them expire
	}
}

// memoryWorkload takes sets of messages through their life cycle. All messages of a set have the
// same recipient, original and provider ID, so that every search finds them all.
type memoryWorkload struct {
	store   QueueStore
	node    fakeNode
	records []message.Record // the current set; its records share the memory of their content
	result  any              // keeps a method's result in memory until it has been measured
}

const (
	memoryRecipient  = "+4915112345678"
	memoryProviderID = "reused"
)

// largeContents returns messages that fill each place in which the stores keep content.
func largeContents() []message.Message {
	// This text compresses as well as a run of one letter, but is much faster to decompress.
	text := "The quick brown fox jumps over the lazy dog. Pack my box with five dozen liquor jugs"
	for i := 0; len(text) < largeMessageBytes; i++ {
		text = fmt.Sprintf("%s%03d%[1]s", text, i)
	}
	text = text[:largeMessageBytes]
	attachments := []message.Attachment{{Filename: "a",
		Content: []byte(text[:largeMessageBytes*3/4])}}
	parts := &message.ChannelFields{Attachments: attachments} // the slowest to encode and decode
	return []message.Message{{Body: text}, {HTML: text}, {Body: text}, {HTML: text}, {Parts: parts}}
}

// largestMetadata returns a message with as many bytes of metadata as the API accepts, which makes
// for the largest envelope.
func largestMetadata() (m message.Message) {
	for i := range 16 {
		m.Metadata = append(m.Metadata,
			message.MetadataPair{Key: fmt.Sprintf("%02d", i),
				Value: strings.Repeat("a", 512*utf8.UTFMax)})
	}
	return m
}

// insertSet inserts a new set of messages, in batches of the size that the drain uses. The messages
// have already expired.
func (w *memoryWorkload) insertSet(
	ctx context.Context, count int, status message.Status, contents ...message.Message,
) error {
	w.records = nil
	original := w.node.acceptMessage(message.Message{}).ID
	for i := range count {
		m := contents[i%len(contents)]
		m.Account, m.Channel, m.To = tenantAccount, message.ChannelWhatsApp, memoryRecipient
		m.Priority, m.ResendOf, m.TTL = message.Normal, original, time.Second
		r := w.node.acceptMessage(m)
		r.Status, r.Destination, r.AgeSinceAcceptance = status, "whatsapp", time.Minute
		if status == message.Scheduled {
			r.SendAt, r.ScheduledAt = r.AcceptedAt(), r.AcceptedAt()
		}
		w.records = append(w.records, r)
	}
	for batch := range slices.Chunk(w.records, sink.MaxBatchBytes/contents[0].EncodedSizeHint()) {
		if _, err := w.store.Insert(ctx, batch); err != nil {
			return err
		}
	}
	return nil
}

func (w *memoryWorkload) ids() (ids []message.ID) {
	for i := range w.records {
		ids = append(ids, w.records[i].ID)
	}
	return ids
}

// recordSent marks the set as sent. The changes expect another status than the store has, so the
// store must read the messages.
func (w *memoryWorkload) recordSent(ctx context.Context) error {
	for batch := range slices.Chunk(w.records, largeMessageCount) {
		var changes []sink.DeliveryChange
		for _, r := range batch {
			r.Status = message.Sending
			state := sentState(memoryProviderID)
			state.SentAt, state.CurrentProvider = time.Now(), "whatsapp"
			changes = append(changes,
				sink.DeliveryChange{Delivery: &sink.Delivery{Record: r}, State: state})
		}
		if err := w.store.RecordChanges(ctx, changes); err != nil {
			return err
		}
	}
	return nil
}

// checkCount returns an error unless an operation has reached all messages of the set.
func (w *memoryWorkload) checkCount(count int, err error) error {
	if err == nil && count != len(w.records) {
		err = fmt.Errorf("reached %d of %d messages", count, len(w.records))
	}
	return err
}

// list pages through the messages of the set that match q, and expects all of them.
func (w *memoryWorkload) list(ctx context.Context, q message.Query) error {
	q.Limit, q.WebhookID = 1000, w.records[0].ResendOf
	for count := 0; ; {
		page, err := w.store.List(ctx, q)
		count, q.Cursor = count+len(page.Records), page.Next
		if err != nil || page.Next.IsZero() {
			w.result = page
			return w.checkCount(count, err)
		}
	}
}

// suppress adds the recipient to the suppression list, checks that the whole set then has the given
// status, and removes the recipient again.
func (w *memoryWorkload) suppress(ctx context.Context, want message.Status) error {
	entry := message.Suppression{Account: tenantAccount, Address: memoryRecipient,
		CreatedAt: time.Now()}
	added := entry
	added.Reason = message.ReasonManual
	return errors.Join(w.store.UpdateSuppressions(ctx, []message.Suppression{added}, 0),
		w.list(ctx, message.Query{Account: tenantAccount, Status: want, OmitContent: true}),
		w.store.UpdateSuppressions(ctx, []message.Suppression{entry}, 0))
}

// operations returns the steps of the workload. Each depends on the state that the previous ones
// have left.
func (w *memoryWorkload) operations(whileQueued []StoreOperation) (operations []StoreOperation) {
	s := w.store
	add := func(method, variant string, run func(context.Context) error) {
		operations = append(operations, StoreOperation{method, variant, run})
	}
	keep := func(result any, err error) error {
		w.result = result
		return err
	}
	// keepSome is like keep, for a method that must find something.
	keepSome := func(result any, err error) error {
		if err == nil && reflect.ValueOf(result).Len() == 0 {
			err = errors.New("found nothing")
		}
		return keep(result, err)
	}
	addReadsOfPendingSet := func(variant string) {
		add("VisitPending", variant, func(ctx context.Context) error {
			count := 0
			err := s.VisitPending(ctx, sink.PendingFilter{Account: tenantAccount},
				func(batch []*sink.Delivery) error {
					count += len(batch)
					return nil
				})
			return w.checkCount(count, err)
		})
		add("FindOwnedDeliveries", variant, func(ctx context.Context) error {
			deliveries, _, err := s.FindOwnedDeliveries(ctx, w.ids())
			return keepSome(deliveries, err)
		})
		add("ListExpired", variant, func(ctx context.Context) error {
			return keepSome(s.ListExpired(ctx, len(w.records)))
		})
		add("ReadSubqueues", variant, func(ctx context.Context) error {
			subqueue := (&sink.Delivery{Record: w.records[0],
				Queue: s.Ownership().Queues[0]}).Subqueue()
			cursors := []sink.SubqueueCursor{{Subqueue: subqueue, Limit: len(w.records)}}
			deliveries, _, err := s.ReadSubqueues(ctx, cursors, sink.MaxBatchBytes)
			return keepSome(deliveries, err)
		})
	}
	addReadsOfSentSet := func(variant string) {
		add("RecordChanges", variant, w.recordSent)
		add("FindByProviderID", variant, func(ctx context.Context) error {
			return keepSome(s.FindByProviderID(ctx, message.ChannelWhatsApp, memoryProviderID))
		})
	}
	// requeue reports a temporary failure of each message.
	requeue := func(ctx context.Context) error {
		var reports []message.Report
		for _, id := range w.ids() {
			reports = append(reports, message.Report{Channel: message.ChannelWhatsApp, ID: id,
				ProviderID: memoryProviderID, Status: message.Queued, At: time.Now(),
				Failure: &message.Failure{Code: "busy", Retryable: true}})
		}
		return s.ApplyReports(ctx, reports)
	}
	suppressQueued := func(ctx context.Context) error { return w.suppress(ctx, message.Suppressed) }

	add("Insert", "", func(ctx context.Context) error {
		return w.insertSet(ctx, largeMessageCount, message.Scheduled, largeContents()...)
	})
	add("Insert", "already stored", func(ctx context.Context) error {
		batch := slices.Clone(w.records)
		for i := range batch { // only the stored messages are large
			batch[i].Message = batch[i].WithoutContent()
		}
		return keep(s.Insert(ctx, batch))
	})
	add("UpdateSuppressions", "scheduled", func(ctx context.Context) error {
		return w.suppress(ctx, message.Scheduled)
	})
	add("MarkDueDeliveriesReady", "", func(ctx context.Context) error {
		for count := 0; ; {
			ready, _, err := s.MarkDueDeliveriesReady(ctx, largeMessageCount)
			if count += len(ready); err != nil || len(ready) == 0 {
				return w.checkCount(count, err)
			}
		}
	})
	addReadsOfPendingSet("")
	for _, q := range []namedQuery{
		{"account", message.Query{Account: tenantAccount}},
		{"all, newest first", message.Query{OmitContent: true}},
		{"all, oldest first", message.Query{OmitContent: true, OldestFirst: true}},
	} {
		add("List", q.name, func(ctx context.Context) error { return w.list(ctx, q.Query) })
	}
	for method, run := range map[string]func(context.Context, *message.Record) error{
		"Get": func(ctx context.Context, r *message.Record) error {
			return keep(s.Get(ctx, "", r.ID))
		},
		"GetEnvelope": func(ctx context.Context, r *message.Record) error {
			return keep(s.GetEnvelope(ctx, "", r.ID))
		},
		"FindQueueOwner": func(ctx context.Context, r *message.Record) error {
			return keep(s.FindQueueOwner(ctx, r.ID))
		},
		"ResendHistories": func(ctx context.Context, r *message.Record) error {
			return keep(s.ResendHistories(ctx, []message.ResendGroup{r.ResendGroup()}))
		},
		"ScanSubqueues": func(ctx context.Context, r *message.Record) error {
			first := sink.Subqueue{Queue: s.Ownership().Queues[0], Priority: r.Priority}
			return keepSome(s.ScanSubqueues(ctx, first, 1000))
		},
		"Backlog": func(ctx context.Context, _ *message.Record) error {
			backlogs, _, err := s.Backlog(ctx)
			return keepSome(backlogs, err)
		},
		"CountByClientRef": func(ctx context.Context, r *message.Record) error {
			q := message.CountQuery{Account: r.Account, ClientRef: r.ClientRef, Limit: 5000}
			return keep(s.CountByClientRef(ctx, q))
		},
		"Usage": func(ctx context.Context, r *message.Record) error {
			q := message.UsageQuery{Account: r.Account, From: time.Now().AddDate(0, 0, -2),
				To: time.Now()}
			return keep(s.Usage(ctx, q))
		},
		"ListSuppressions": func(ctx context.Context, r *message.Record) error {
			return keep(s.ListSuppressions(ctx, r.Account, "", 1000))
		},
		"FindSuppressions": func(ctx context.Context, r *message.Record) error {
			return keep(s.FindSuppressions(ctx, []string{r.Account}, []string{r.To}))
		},
		"ListSuppressionAccounts": func(ctx context.Context, _ *message.Record) error {
			return keep(s.ListSuppressionAccounts(ctx))
		},
		"LiftStop": func(ctx context.Context, r *message.Record) error {
			return s.LiftStop(ctx, NewOptIn("whatsapp", r.To, ""))
		},
		"CountSuppressions": func(ctx context.Context, r *message.Record) error {
			return keep(s.CountSuppressions(ctx, r.Account))
		},
		"StopPositions": func(ctx context.Context, _ *message.Record) error {
			return keep(s.StopPositions(ctx))
		},
		"AdvanceMessages": func(ctx context.Context, _ *message.Record) error {
			return s.AdvanceMessages(ctx, sink.StopPositions{ServerID: s.Health().ServerID}, 1)
		},
		"CountInSequenceRange": func(ctx context.Context, _ *message.Record) error {
			return keep(s.CountInSequenceRange(ctx, w.node.id, 1, w.node.seq))
		},
		"MissingSequences": func(ctx context.Context, _ *message.Record) error {
			return keep(s.MissingSequences(ctx, w.node.id, 1, w.node.seq, 1000))
		},
		"FirstSequenceSince": func(ctx context.Context, r *message.Record) error {
			return keep(s.FirstSequenceSince(ctx, w.node.id, r.ID.Time()))
		},
		"RetentionCutoff": func(ctx context.Context, _ *message.Record) error {
			return keep(s.RetentionCutoff(ctx))
		},
	} { // these change nothing, so their order does not matter
		add(method, "", func(ctx context.Context) error { return run(ctx, &w.records[0]) })
	}
	operations = append(operations, whileQueued...)
	addReadsOfSentSet("")
	add("ListSenders", "", func(ctx context.Context) error {
		return keep(s.ListSenders(ctx, "whatsapp", memoryRecipient))
	})
	add("ApplyReports", "", requeue)
	add("UpdateSuppressions", "queued", suppressQueued)
	add("EraseMessages", "", func(ctx context.Context) error {
		return s.EraseMessages(ctx, w.ids())
	})

	// The first set cannot also be callbacks, or stay without a report.
	add("Insert", "callbacks", func(ctx context.Context) error {
		m := largeContents()[0]
		m.IsCallback, m.ClientRef = true, w.records[0].ID.String()
		return w.insertSet(ctx, 2*MaxHeldBytes/largeMessageBytes, message.Queued, m)
	})
	add("ListCallbacks", "", func(ctx context.Context) error {
		id, _ := message.ParseID(w.records[0].ClientRef)
		return keepSome(s.ListCallbacks(ctx, []message.ID{id}))
	})
	add("RecordChanges", "callbacks", w.recordSent)
	add("FinalizeUnreportedMessages", "", func(ctx context.Context) error {
		records, err := s.FinalizeUnreportedMessages(ctx, time.Now(), largeMessageCount)
		return w.checkCount(len(records), keep(records, err))
	})

	// Envelopes add up too.
	add("Insert", "metadata", func(ctx context.Context) error {
		m := largestMetadata()
		m.Body = "hello"
		return w.insertSet(ctx, 3*MaxHeldBytes/2/m.EncodedSizeHint(), message.Queued, m)
	})
	addReadsOfPendingSet("metadata")
	addReadsOfSentSet("metadata")
	add("ApplyReports", "metadata", requeue)
	add("UpdateSuppressions", "metadata", suppressQueued)
	add("AddUniqueCallbacks", "metadata", func(ctx context.Context) error {
		return s.AddUniqueCallbacks(ctx, newUniqueCallbacks(w.records[0].Account, w.ids()...))
	})

	add("Insert", "before a stop", func(ctx context.Context) error {
		m := largestMetadata()
		m.Body = "hello"
		return w.insertSet(ctx, 3*MaxHeldBytes/2/m.EncodedSizeHint(), message.Queued, m)
	})
	add("AdvanceLists", "", func(ctx context.Context) error {
		return advanceLists(ctx, s, changeStep(tenantAccount, memoryRecipient, message.ReasonManual))
	})
	add("SuppressPending", "", func(ctx context.Context) error {
		if err := s.SuppressPending(ctx, tenantAccount, []string{memoryRecipient}); err != nil {
			return err
		}
		last, err := s.GetEnvelope(ctx, tenantAccount, w.records[len(w.records)-1].ID)
		if err == nil && last.Status != message.Suppressed {
			err = fmt.Errorf("the last message is %v", last.Status)
		}
		return err
	})
	return operations
}
