package drain_test

import (
	"context"
	"errors"
	"sync"

	"forebay/sink"
	"forebay/wal/message"
)

// memory is a store in memory.
type memory struct {
	Intercept func(context.Context) error // called before each insert; its error becomes the call's
	Lost      func() bool                 // whether the answer to a call is lost; nil means none is

	mu      sync.Mutex // guards what follows
	down    string     // why; empty means it is up
	records map[message.ID]message.Record
}

const begins = "it has not been reached yet"

func (m *memory) SetDown(why string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.down = why
}

func (m *memory) Health() sink.Health {
	m.mu.Lock()
	defer m.mu.Unlock()
	return sink.Health{Up: m.down == "", Starting: m.down == begins, Detail: m.down}
}

func (m *memory) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	if m.Intercept != nil {
		if err := m.Intercept(ctx); err != nil {
			return nil, err
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.down != "" {
		return nil, &sink.UnavailableError{Err: errors.New(m.down)}
	}
	results := make([]sink.InsertResult, len(batch))
	for i, r := range batch {
		if r.Account == "never" {
			results[i].Outcome = sink.InsertRejected
			continue
		}
		outcome := sink.InsertExisting
		if _, ok := m.records[r.ID]; !ok {
			outcome = sink.InsertNew
			if r.Status == message.Accepted {
				r.Status = message.Queued
			}
			m.records[r.ID] = r
		}
		results[i] = sink.InsertResult{Outcome: outcome, State: m.records[r.ID].State}
	}
	if m.Lost != nil && m.Lost() {
		return nil, &sink.UnavailableError{Err: errors.New("connection reset"), OutcomeUnknown: true}
	}
	return results, nil
}

// status returns how far a message is; 0 means it is not there.
func (m *memory) Get(_ context.Context, _ string, id message.ID) (message.Record, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	r, ok := m.records[id]
	switch {
	case m.down != "":
		return r, &sink.UnavailableError{Err: errors.New(m.down)}
	case !ok:
		return r, sink.ErrNotFound
	}
	return r, nil
}

func (m *memory) status(id message.ID) message.Status {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.records[id].Status
}

func (m *memory) count() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.records)
}
