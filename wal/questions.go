package wal

import (
	"context"
	"fmt"
	"runtime"
	"runtime/debug"
	"sync"

	"forebay/wal/message"
)

// Questions is for a log that must ask somebody else about an idempotency key before it writes the
// message: the store, or the other nodes. One question can be about many keys. So the messages
// that come while earlier questions are under way share the next one.
type Questions struct {
	append func(context.Context, []*message.Message, []message.Receipt) error
	places chan struct{} // has an element for each question that is under way

	mu   sync.Mutex // guards what follows, and the question for as long as it is open
	open *question  // which messages join; nil if there is none
}

type question struct {
	messages []*message.Message
	callers  callers
}

// NewQuestions takes the AppendBatch of such a log, which asks and then writes.
func NewQuestions(
	appendBatch func(context.Context, []*message.Message, []message.Receipt) error,
) *Questions {
	atOnce := runtime.GOMAXPROCS(0) + 2 // some work while others wait for an answer or the disk
	return &Questions{append: appendBatch, places: make(chan struct{}, atOnce)}
}

// Submit is like Log.Submit, but needs the message until it calls done.
func (q *Questions) Submit(m *message.Message, done func(message.Receipt)) {
	size := m.SizeHint()
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.open == nil || q.open.callers.full() {
		q.open = &question{}
		go q.ask(q.open) // it ends with the last call of done, for which a server waits
	}
	q.open.messages = append(q.open.messages, m)
	q.open.callers.add(done, size)
}

// ask waits for a place, appends the messages that have joined by then, and answers.
func (q *Questions) ask(next *question) {
	q.places <- struct{}{}
	defer func() { <-q.places }()
	q.mu.Lock()
	if q.open == next {
		q.open = nil
	}
	q.mu.Unlock()
	for i, receipt := range q.receipts(next.messages) {
		next.callers.done[i](receipt)
	}
}

// receipts appends messages. A panic costs these messages, and not the process.
func (q *Questions) receipts(ms []*message.Message) (out []message.Receipt) {
	out = make([]message.Receipt, len(ms))
	defer func() {
		if v := recover(); v != nil {
			err := fmt.Errorf("panic: %v\n%s", v, debug.Stack())
			for i := range out {
				out[i] = message.Receipt{Err: err}
			}
		}
	}()
	_ = q.append(context.Background(), ms, out) // the receipts have the error, too
	return out
}
