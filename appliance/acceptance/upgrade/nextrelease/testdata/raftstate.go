package raftstate

import (
	"context"

	"forebay/raftstate/account"
	"forebay/wal/compat"
)

// nextState is added to the snapshot. The previous release rejects a snapshot that has the field.
type nextState struct {
	LastUpdatedAccount string `json:"next_release_field,omitzero"`
}

// nextUpdateAccount replaces the command update_account.
type nextUpdateAccount struct {
	Update account.UpdateAccount `json:"update"`
}

func init() {
	previous := commandKinds["update_account"]
	next := newCommandKind(func(m *fsm, c nextUpdateAccount) any {
		m.LastUpdatedAccount = string(c.Update.ID)
		return previous.apply(m, c.Update)
	})
	next.introducedIn = compat.Next
	commandKinds["next_release_command"] = next
}

func (s *replicatedState) propose(ctx context.Context, kind string, cmd any) (any, error) {
	update, isUpdate := cmd.(account.UpdateAccount)
	if isUpdate && checkKindEnabled("next_release_command", s.committedVersion()) == nil {
		kind, cmd = "next_release_command", nextUpdateAccount{update}
	}
	return s.proposeAsGiven(ctx, kind, cmd)
}
