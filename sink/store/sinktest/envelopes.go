package sinktest

import (
	"errors"
	"math"
	"strings"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// testEnvelopesLoseNoContent writes an envelope back in every way that a caller can.
func (q *queueSuite) testEnvelopesLoseNoContent(t *testing.T) {
	n, account := q.newNode(), q.newAccount()
	m := message.Message{Account: account, Channel: message.ChannelEmail, Priority: message.Normal,
		To: "a@example.com", Subject: "subject", Body: strings.Repeat("a", 10_000),
		HTML: "<p>a</p>",
		Parts: &message.ChannelFields{Provider: "relay", CC: []string{"b&c@example.com"},
			// PostgreSQL's JSON functions reject a NUL.
			Headers: map[string]string{"List-Unsubscribe": "<https://example.com>",
				"X-A": "\x00"},
			Attachments: []message.Attachment{{Filename: "a", Content: []byte("content")}}}}
	handedOff := q.enqueue(t, n, m, "relay/example.com", 1)[0]
	defer q.cancelDeliveries(t, []*sink.Delivery{handedOff})
	id := handedOff.Record.ID

	envelope, err := q.store.GetEnvelope(t.Context(), account, id)
	if err != nil {
		t.Fatal(err)
	}
	checkEqual(t, "envelope", envelope, q.get(t, account, id).Envelope())
	_, err = q.store.GetEnvelope(t.Context(), account+"0", id)
	if !errors.Is(err, sink.ErrNotFound) {
		t.Errorf("get another account's envelope: got %v, want ErrNotFound", err)
	}
	envelope.ID = n.acceptMessage(m).ID
	_, err = q.store.Insert(t.Context(), []message.Record{envelope})
	if !errors.Is(err, sink.ErrContentOmitted) {
		t.Errorf("insert an envelope: got %v, want ErrContentOmitted", err)
	}

	// The second change has a stale status, and so is merged with the stored state.
	for _, expected := range []message.Status{message.Queued, message.Sending} {
		d := q.checkFindDelivery(t, id, true)
		d.Record.Status = expected
		state := withAttempt(d.Record.State, message.Queued, "temporary_failure")
		q.recordChanges(t,
			sink.DeliveryChange{Delivery: d, State: state, RetryDelay: time.Millisecond})
	}
	time.Sleep(time.Millisecond)
	due, _, err := q.queue.MarkDueDeliveriesReady(t.Context(), 100)
	if err != nil || len(due) != 1 {
		t.Fatalf("%d deliveries are due, error %v; want 1", len(due), err)
	}
	cursors := []sink.SubqueueCursor{{Subqueue: due[0].Subqueue(), Limit: 1}}
	ready, _, err := q.queue.ReadSubqueues(t.Context(), cursors, math.MaxInt)
	if err != nil || len(ready) != 1 {
		t.Fatalf("%d deliveries are ready, error %v; want 1", len(ready), err)
	}
	for _, r := range []message.Record{due[0].Record, ready[0].Record, q.get(t, account, id)} {
		checkEqual(t, "message", r.Message, m)
		checkEqual(t, "IsContentOmitted", r.IsContentOmitted, false)
	}
}
