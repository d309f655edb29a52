package embedded

import (
	"errors"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink"
	"forebay/wal/message"
)

// errBudgetSpent ends a read that has loaded as much as it may.
var errBudgetSpent = errors.New("the read has reached its byte limit")

// readBudget is the number of bytes of records that a read may still keep. The record that spends
// the budget is the last one, so a read always makes progress.
type readBudget int

func (b *readBudget) isSpent() bool { return *b <= 0 }

// charge accounts for an envelope that the read keeps, or returns errBudgetSpent.
func (b *readBudget) charge(r *record) error {
	if b.isSpent() {
		return errBudgetSpent
	}
	*b -= readBudget(sink.EnvelopeSize(&r.Record))
	return nil
}

// wasCut separates errBudgetSpent from the errors with which a read fails.
func wasCut(err error) (isCut bool, _ error) {
	if errors.Is(err, errBudgetSpent) {
		return true, nil
	}
	return false, err
}

// loadContent returns a message with its content and with its current state in txn, and charges it
// to budget. No other function of the store decodes content. The delivery of an event has none of
// its own; see readForSending.
func (snap *snapshot) loadContent(
	txn *badger.Txn, id message.ID, budget *readBudget,
) (record, error) {
	if budget.isSpent() {
		return record{}, errBudgetSpent
	}
	item, err := snap.findBlockEntry(id)
	if err != nil {
		return record{}, err
	}
	r, encodedMessage, err := decodeRecordHeader(id, item.recordData)
	if err == nil {
		r.Message, err = message.Decode(encodedMessage)
	}
	if err != nil {
		return record{}, corruptMessageError(id, err)
	}
	*budget -= readBudget(r.EncodedSizeHint())
	return withCurrentState(txn, r)
}

// readWholeMessage returns a single message as it is stored, or sink.ErrNotFound.
func (snap *snapshot) readWholeMessage(id message.ID) (record, error) {
	return snap.loadContent(snap.txn, id, new(readBudget(MaxRecordBytes)))
}

// readForSending is like loadContent, but gives the delivery of an event the event's content.
func (snap *snapshot) readForSending(
	txn *badger.Txn, id message.ID, budget *readBudget,
) (record, error) {
	r, err := snap.loadContent(txn, id, budget)
	if err != nil || r.EventID.IsZero() {
		return r, err
	}
	event, err := snap.readWholeMessage(r.EventID)
	sizeWithoutEvent := r.EncodedSizeHint()
	r.JoinEvent(&event.Message)
	*budget -= readBudget(r.EncodedSizeHint() - sizeWithoutEvent)
	return r, err
}
