package replication

import (
	"context"
	"fmt"
	"slices"
	"time"

	"forebay/sink/postgres"
	"forebay/wal"
	"forebay/wal/message"
)

const (
	// keyLookupTimeout is how long the store may take to say which message has an idempotency key.
	keyLookupTimeout = 50 * time.Millisecond
	maxKeyLookups    = 4 // at once: the store may take longer to answer them
)

// Log is the log of a node that shares its store with others. If a request repeats an earlier one
// that another node has accepted, it gets the same answer, provided that the store knows the
// earlier one and says so in time. Otherwise the message is accepted, and its insert finds out
// whether it is a duplicate.
type Log struct {
	*wal.Log
	replicator  *Replicator
	store       *postgres.Store
	lookupSlots chan struct{} // has an element for each query that is under way
}

// NewLog must be called before the log of the Copier gets its first message.
func NewLog(replicator *Replicator, store *postgres.Store) *Log {
	l := &Log{Log: replicator.Log, replicator: replicator, store: store, lookupSlots: make(chan struct{}, maxKeyLookups)}
	l.SetRemoteKeyLookup(l.replayFromStore)
	return l
}

// Submit calls done once the message is on as many machines as buffer.copies asks for. The first
// message of a group waits for the holder; by then that has the others, too.
func (l *Log) Submit(m *message.Message, done func(message.Receipt)) {
	hasKey := m.IdempotencyKey != ""
	l.Log.Submit(m, func(r message.Receipt) {
		if hasKey {
			l.SkipLinger() // the client may repeat the request elsewhere at once
		}
		l.waitForReplica(&r)
		done(r)
	})
}

// AppendBatch returns once the messages are on as many machines as buffer.copies asks for.
func (l *Log) AppendBatch(ctx context.Context, msgs []*message.Message, receipts []message.Receipt) error {
	err := l.Log.AppendBatch(ctx, msgs, receipts)
	if slices.ContainsFunc(msgs, func(m *message.Message) bool { return m.IdempotencyKey != "" }) {
		l.SkipLinger() // as in Submit
	}
	for i := range receipts {
		l.waitForReplica(&receipts[i])
	}
	return err
}

func (l *Log) LookupIdempotencyKey(key message.IdempotencyKey) (r message.Receipt, found bool) {
	r, found = l.Log.LookupIdempotencyKey(key)
	l.waitForReplica(&r)
	return r, found
}

// waitForReplica waits until the holder has the message of a receipt, if it is one of this node.
func (l *Log) waitForReplica(r *message.Receipt) {
	if r.Err == nil && r.ID.Node() == l.replicator.Node {
		r.Unreplicated = !l.replicator.WaitReplicated(r.ID)
	}
}

// replayFromStore answers the messages whose idempotency keys the store knows.
func (l *Log) replayFromStore(keys []message.IdempotencyKey) []message.Receipt {
	claims := l.lookupKeys(keys)
	receipts := make([]message.Receipt, len(claims))
	for i, c := range claims {
		switch {
		case c.ID.IsZero(): // nobody has used the key
		case c.Fingerprint != keys[i].Fingerprint:
			receipts[i].Err = fmt.Errorf("%w: by message %s", message.ErrIdempotencyMismatch, c.ID)
		default:
			receipts[i] = message.Receipt{ID: c.ID, AcceptedAt: c.ID.Time(), Replayed: true}
		}
	}
	return receipts
}

// lookupKeys returns which messages have the keys, or nil if the store does not say so in time.
func (l *Log) lookupKeys(keys []message.IdempotencyKey) []postgres.IdempotencyClaim {
	if !l.store.Health().Up {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), keyLookupTimeout)
	defer cancel()
	select {
	case l.lookupSlots <- struct{}{}:
	case <-ctx.Done():
		return nil
	}
	result := make(chan []postgres.IdempotencyClaim, 1)
	// This may outlast ctx by a second, because a connection is not given up at once. The store's
	// Close waits for it.
	go func() {
		defer func() { <-l.lookupSlots }()
		var accounts, keyTexts []string
		for _, key := range keys {
			accounts, keyTexts = append(accounts, key.Account), append(keyTexts, key.Value)
		}
		claimed, err := l.store.LookupIdempotencyKeys(ctx, accounts, keyTexts)
		if err != nil {
			claimed = nil
		}
		result <- claimed
	}()
	select {
	case claimed := <-result:
		return claimed
	case <-ctx.Done():
		return nil
	}
}
