package drain_test

import (
	"context"
	"errors"
	"sync"

	"forebay/sink"
	"forebay/wal/message"
)

// fakeStore is an in-memory store with fault injection.
type fakeStore struct {
	BeforeInsert func(context.Context) error // called before each insert; an error fails the insert
	// ShouldDropResponse decides whether the response to an insert is lost. If it is nil, no
	// response is lost.
	ShouldDropResponse func() bool

	mu           sync.Mutex // guards the fields below
	outageReason string     // reason for the outage; empty means up
	records      map[message.ID]message.Record
}

const (
	// reasonStarting is the outage reason that makes Health report the store as starting.
	reasonStarting = "not connected yet"
	// alwaysRejectedAccount is an account whose messages Insert always rejects.
	alwaysRejectedAccount = "never"
)

func (m *fakeStore) SetDown(reason string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.outageReason = reason
}

func (m *fakeStore) Health() sink.Health {
	m.mu.Lock()
	defer m.mu.Unlock()
	return sink.Health{Up: m.outageReason == "", FirstConnectPending: m.outageReason == reasonStarting,
		Detail: m.outageReason}
}

func (m *fakeStore) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	if m.BeforeInsert != nil {
		if err := m.BeforeInsert(ctx); err != nil {
			return nil, err
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.outageReason != "" {
		return nil, &sink.UnavailableError{Err: errors.New(m.outageReason)}
	}
	results := make([]sink.InsertResult, len(batch))
	for i, r := range batch {
		if r.Account == alwaysRejectedAccount {
			results[i].Outcome = sink.InsertRejected
			continue
		}
		outcome := sink.InsertAlreadyStored
		if _, ok := m.records[r.ID]; !ok {
			outcome = sink.InsertStored
			if r.Status == message.Accepted {
				r.Status = message.Queued
			}
			m.records[r.ID] = r
		}
		results[i] = sink.InsertResult{Outcome: outcome, State: m.records[r.ID].State}
	}
	if m.ShouldDropResponse != nil && m.ShouldDropResponse() {
		return nil, &sink.UnavailableError{Err: errors.New("connection reset"), OutcomeUnknown: true}
	}
	return results, nil
}

func (m *fakeStore) Get(_ context.Context, _ string, id message.ID) (message.Record, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	r, ok := m.records[id]
	switch {
	case m.outageReason != "":
		return r, &sink.UnavailableError{Err: errors.New(m.outageReason)}
	case !ok:
		return r, sink.ErrNotFound
	}
	return r, nil
}

// status returns a message's stored status, or 0 if the message is not stored.
func (m *fakeStore) status(id message.ID) message.Status {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.records[id].Status
}

func (m *fakeStore) count() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.records)
}
