package raftstate

import (
	"context"
	"errors"
	"fmt"

	"github.com/go-json-experiment/json"

	"forebay/raftstate/fence"
	"forebay/raftstate/peernet"
)

// Database says which copy of the database the group follows: see package history.
type Database struct {
	state *shared
	peers *peers
}

const (
	callJudge  = "raft/database"
	codeParted = "stale_database" // the copy is refused
)

// State returns what this node knows.
func (d *Database) State() fence.State {
	return read(d.state, func(m *fsm) fence.State { return m.Database })
}

// Use asks the group whether this node may use a copy. If it may, the node must write the mark
// there. The error is a fence.Refusal if it may not, and wraps ErrNotReady if there is no leader.
func (d *Database) Use(ctx context.Context, c fence.Claim) (mark uint64, err error) {
	if d.peers.replica.Leader() == 0 {
		return 0, fmt.Errorf("%w: no leader says which copy of the database to follow", ErrNotReady)
	}
	if err := d.judge(ctx, c); err != nil {
		return 0, err
	}
	answer, err := d.state.propose(ctx, "claim_database", c)
	if err != nil {
		return 0, err
	}
	if refusal, ok := answer.(fence.Refusal); ok {
		return 0, refusal
	}
	return answer.(uint64), nil
}

// judge asks the leader first, as a copy that is refused for hours must not fill the log.
func (d *Database) judge(ctx context.Context, c fence.Claim) error {
	body, err := json.Marshal(c)
	if err == nil {
		_, err = d.peers.askLeader(ctx, callJudge, body)
	}
	if e, ok := errors.AsType[*peernet.Error](err); ok && e.Code == codeParted {
		return fence.Refusal(e.Detail)
	}
	if err != nil {
		return fmt.Errorf("%w: ask which copy of the database to follow: %w", ErrNotReady, err)
	}
	return nil
}

// answerJudge is the leader's side of judge.
func (d *Database) answerJudge(_ context.Context, _ uint16, body []byte) ([]byte, error) {
	var c fence.Claim
	if err := decode(body, &c); err != nil {
		return nil, err
	}
	r := d.state.replica
	now, ok := r.clock.Stamp(r.raft.CurrentTerm())
	if !ok {
		return nil, peernet.NewError(codeNotTaken, "this node does not lead, or not yet")
	}
	known := d.State()
	if _, refusal := known.Judge(now, c); refusal != "" {
		return nil, peernet.NewError(codeParted, string(refusal))
	}
	return nil, nil
}

// Release has the messages of a restored database sent.
func (d *Database) Release(ctx context.Context) error {
	_, err := d.state.propose(ctx, "release_messages", struct{}{})
	return err
}

func (m *fsm) useDatabase(c fence.Claim) any {
	mark, refusal := m.Database.Apply(m.Stamp, c)
	if refusal != "" {
		return refusal
	}
	return mark
}

func (m *fsm) releaseMessages(struct{}) any {
	m.Database.Held = false
	return nil
}
