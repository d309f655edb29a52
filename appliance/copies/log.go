package copies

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
	claimWait    = 50 * time.Millisecond // how long the store may take to say which message has an idempotency key
	claimQueries = 4                     // at once: the store may take longer to answer them
)

// Log is the log of a node that shares its store with others. If a request repeats an earlier one
// that another node has accepted, it gets the same answer, provided that the store knows the
// earlier one and says so in time. Otherwise the message is accepted, and its insert finds out
// whether it is a duplicate.
type Log struct {
	*wal.Log
	copier    *Copier
	store     *postgres.Store
	questions *wal.Questions
	queries   chan struct{} // has an element for each query that is under way
}

func NewLog(c *Copier, store *postgres.Store) *Log {
	l := &Log{Log: c.Log, copier: c, store: store, queries: make(chan struct{}, claimQueries)}
	l.questions = wal.NewQuestions(l.AppendBatch)
	return l
}

func hasKey(m *message.Message) bool { return m.IdempotencyKey != "" }

// Submit calls done once the message is on as many machines as buffer.copies asks for. The first
// message of a group waits for the holder; by then that has the others, too.
func (l *Log) Submit(m *message.Message, done func(message.Receipt)) {
	if hasKey(m) {
		l.questions.Submit(m, done)
		return
	}
	l.Log.Submit(m, func(r message.Receipt) {
		r.Alone = r.Err == nil && !l.copier.Await(r.ID)
		done(r)
	})
}

func (l *Log) AppendBatch(ctx context.Context, ms []*message.Message, out []message.Receipt) error {
	if !slices.ContainsFunc(ms, hasKey) {
		return l.append(ctx, ms, out)
	}
	rest := l.answerRepeats(ms, out)
	left, receipts := make([]*message.Message, len(rest)), make([]message.Receipt, len(rest))
	for j, i := range rest {
		left[j] = ms[i]
	}
	err := l.append(ctx, left, receipts)
	l.Hurry() // the client may repeat the request elsewhere at once
	for j, i := range rest {
		out[i] = receipts[j]
	}
	return err
}

// append returns once the messages are on as many machines as buffer.copies asks for.
func (l *Log) append(ctx context.Context, ms []*message.Message, out []message.Receipt) error {
	err := l.Log.AppendBatch(ctx, ms, out)
	alone := len(out) > 0 && !l.copier.Await(slices.MaxFunc(out, func(a, b message.Receipt) int { return a.ID.Compare(b.ID) }).ID)
	for i := range out {
		out[i].Alone = alone
	}
	return err
}

func (l *Log) Repeat(m *message.Message) (r message.Receipt, found bool, err error) {
	r, found, err = l.Log.Repeat(m)
	r.Alone = found && !l.copier.Await(r.ID)
	return r, found, err
}

// answerRepeats answers the messages whose idempotency keys were used before, and returns the
// indexes of the others.
func (l *Log) answerRepeats(ms []*message.Message, out []message.Receipt) (rest []int) {
	var accounts, keys []string
	var at []int
	for i, m := range ms {
		if hasKey(m) {
			accounts, keys, at = append(accounts, m.Account), append(keys, m.IdempotencyKey), append(at, i)
		}
	}
	answered := make([]bool, len(ms))
	for j, c := range l.ask(accounts, keys) {
		i := at[j]
		switch answered[i] = true; {
		case c.ID == message.ID{}:
			answered[i] = false
		case c.Fingerprint != ms[i].Fingerprint:
			out[i].Err = fmt.Errorf("%w: by message %s", message.ErrKeyMismatch, c.ID)
		default:
			out[i] = message.Receipt{ID: c.ID, AcceptedAt: c.ID.Time(), Replayed: true}
		}
	}
	for i := range ms {
		if !answered[i] {
			rest = append(rest, i)
		}
	}
	return rest
}

// ask returns which messages have the keys, or nil if the store does not say so in time.
func (l *Log) ask(accounts, keys []string) []postgres.Claim {
	if !l.store.Health().Up {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), claimWait)
	defer cancel()
	select {
	case l.queries <- struct{}{}:
	case <-ctx.Done():
		return nil
	}
	answer := make(chan []postgres.Claim, 1)
	go func() { // it may outlast ctx by a second, because a connection is not given up at once; the store's Close waits for it
		defer func() { <-l.queries }()
		claimed, err := l.store.Claimed(ctx, accounts, keys)
		if err != nil {
			claimed = nil
		}
		answer <- claimed
	}()
	select {
	case claimed := <-answer:
		return claimed
	case <-ctx.Done():
		return nil
	}
}
