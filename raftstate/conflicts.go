package raftstate

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/fence"
	"forebay/wal/message"
)

// RestoreConflicts compares the replicated state with the access journal in the database, and keeps
// the changes that a restore has undone until an operator resolves them. See package fence.
type RestoreConflicts struct{ state *replicatedState }

// OnAccessChange registers f to be called with each change that belongs in the access journal, in
// the order of the Raft log. f is also called for the commands that a starting node replays. f must
// return quickly and must not call this package.
func (c *RestoreConflicts) OnAccessChange(f func(fence.AccessChange)) {
	c.state.fsm.onAccessChange.Store(&f)
}

// FilterUnapplied returns the journal entries that this node's copy of the state lacks. That copy
// may merely lag behind the cluster, so only Report can tell which entries are conflicts.
func (c *RestoreConflicts) FilterUnapplied(journal []fence.AccessChange) []fence.AccessChange {
	return readState(c.state, func(m *fsm) []fence.AccessChange {
		return slices.DeleteFunc(journal, func(change fence.AccessChange) bool { return !m.lacksChange(change) })
	})
}

// FindUnjournaledDeletions returns a deletion, with a zero time, for each deleted endpoint that the
// journal still lists as existing. The journal misses a deletion if all nodes restart before they
// can write it. The entry would become a conflict once the endpoint's tombstone has expired.
func (c *RestoreConflicts) FindUnjournaledDeletions(journal []fence.AccessChange) (deletions []fence.AccessChange) {
	m, unlock := c.state.lockForRead()
	defer unlock()
	for _, e := range journal {
		if e.Kind == fence.KindEndpoint && !e.Removed &&
			m.Endpoints.WasDeleted(e.Object, message.AccountID(e.Account), e.At) {
			e.Removed, e.At = true, time.Time{}
			deletions = append(deletions, e)
		}
	}
	return deletions
}

// Report records as conflicts those journal entries that the cluster's state lacks. It repeats the
// revocations among them, and pauses the endpoints.
func (c *RestoreConflicts) Report(ctx context.Context, journal []fence.AccessChange) error {
	return c.state.executeCommand(ctx, "report_conflicts", journal)
}

// List returns the unresolved conflicts, sorted by ID.
func (c *RestoreConflicts) List() (list []fence.Conflict) {
	m, unlock := c.state.lockForRead()
	defer unlock()
	for _, id := range slices.Sorted(maps.Keys(m.Conflicts)) {
		list = append(list, m.Conflicts[id])
	}
	return list
}

// Count returns the number of unresolved conflicts.
func (c *RestoreConflicts) Count() int {
	m := c.state.fsmForReads.Load()
	m.accountsMu.RLock()
	defer m.accountsMu.RUnlock()
	return len(m.Conflicts)
}

// IsEndpointPaused reports whether an endpoint has an unresolved conflict. The function that is
// registered with AccessControl.OnSuspensionChange is called whenever the result may have changed,
// and may call this method.
func (c *RestoreConflicts) IsEndpointPaused(id string) bool {
	m := c.state.fsmForReads.Load()
	m.accountsMu.RLock()
	defer m.accountsMu.RUnlock()
	_, found := m.Conflicts[fence.AccessChange{Kind: fence.KindEndpoint, Object: id}.ID()]
	return found
}

// resolveConflicts is the Raft command behind RestoreConflicts.Resolve.
type resolveConflicts struct {
	IDs []string  `json:"ids"`
	At  time.Time `json:"at"`
}

// Resolve removes the conflicts with the given IDs, and ignores unknown IDs. An endpoint that had
// been deleted, or that the state does not know, is deleted. Delivery to any other endpoint
// resumes.
func (c *RestoreConflicts) Resolve(ctx context.Context, ids []string) error {
	return c.state.executeCommand(ctx, "resolve_conflicts", resolveConflicts{ids, wallClock()})
}

// lacksChange reports whether the state is older than an entry of the access journal.
func (m *fsm) lacksChange(c fence.AccessChange) bool {
	switch c.Kind {
	case fence.KindEndpoint:
		if e := m.Endpoints.ByID.Get(c.Object); e != nil {
			// If the entry's account is deleted, an import has given the endpoint to its successor.
			owner := message.AccountID(c.Account)
			isSuperseded := m.Accounts.DeletedAccountSecrets.Get(owner) != nil
			return !isSuperseded && (c.Removed || e.Version < c.Version)
		}
		deleted := m.Endpoints.WasDeleted(c.Object, message.AccountID(c.Account), c.At)
		_, reported := m.Conflicts[c.ID()]
		return !c.Removed && !deleted && !reported
	// A key or an account that was created after the removal only reuses the ID of the removed one.
	case fence.KindKey:
		key, _, _ := m.Accounts.LookupKey(c.Object, message.AccountID(c.Account).Name())
		return key.ID != "" && key.RevokedAt.IsZero() && !key.CreatedAt.After(c.At)
	case fence.KindAccount:
		stored := m.Accounts.AccountsByID.Get(message.AccountID(c.Object))
		return stored != nil && !stored.CreatedAt.After(c.At)
	case fence.KindToken:
		return m.operatorWithToken(c.Object) != ""
	}
	return false
}

// tokenID identifies an operator's current token. The operator's name alone would not, because a
// name can be reused.
func tokenID(o account.Operator) string { return fmt.Sprintf("%s.%x", o.Name, o.TokenHash[:4]) }

// operatorWithToken returns the name of the operator whose token has the given ID, or "".
func (m *fsm) operatorWithToken(id string) string {
	for _, o := range m.Accounts.ListOperators() {
		if tokenID(o) == id {
			return o.Name
		}
	}
	return ""
}

func (m *fsm) applyConflictReport(journal []fence.AccessChange) any {
	for _, c := range journal {
		if !m.lacksChange(c) {
			continue
		}
		conflict := fence.Conflict{AccessChange: c}
		deletion := account.DeleteAccount{ID: message.AccountID(c.Object), At: c.At}
		withAccountsLock(m, func() (none struct{}) {
			switch c.Kind {
			case fence.KindEndpoint:
				conflict.IsUnknownObject = m.Endpoints.ByID.Get(c.Object) == nil
				m.Endpoints.AdvanceVersion(c.Object, c.Version)
			case fence.KindKey:
				m.Accounts.RevokeKey(account.RevokeKey{ID: c.Object, At: c.At})
			case fence.KindAccount:
				m.Accounts.DeleteAccount(deletion)
			case fence.KindToken:
				m.Accounts.RemoveOperator(account.RemoveOperator{Name: m.operatorWithToken(c.Object)})
			}
			m.Conflicts[c.ID()] = conflict
			return none
		})
		if c.Kind == fence.KindAccount {
			m.deleteAccountEndpoints(deletion)
			m.notifyPlanChange()
		}
	}
	m.notifySuspensionChange()
	return nil
}

func (m *fsm) applyConflictResolution(cmd resolveConflicts) any {
	for _, id := range cmd.IDs {
		c := m.Conflicts[id]
		// Delete the endpoint before ending its pause, so that nothing is sent in between.
		if c.Kind == fence.KindEndpoint && (c.Removed || c.IsUnknownObject) {
			m.modifyEndpoints(func() endpoint.Result { return m.Endpoints.Abandon(c.Object, c.Account, cmd.At) })
			c.Removed, c.At = true, cmd.At
			m.publishAccessChanges(c.AccessChange)
		}
		withAccountsLock(m, func() (none struct{}) { delete(m.Conflicts, id); return none })
	}
	m.notifySuspensionChange()
	return nil
}

// applyAndJournal applies a command, and publishes the changes that belong in the access journal.
func (m *fsm) applyAndJournal(kind commandKind, cmd any) (result any) {
	changes, subjects := m.describeRemovals(cmd), m.subjectsOf(cmd)
	result = kind.apply(m, cmd)
	switch r := result.(type) {
	case error:
		return result
	case account.Result:
		if _, ok := cmd.(account.RevokeKey); ok {
			changes = append(changes, describeRevocation(r.Key))
		}
	case endpoint.Result:
		// Changes of an endpoint's health are not journaled, because no person has made them.
		if change, ok := cmd.(endpoint.Change); ok && !r.Replayed {
			changes = append(changes, describeEndpoint(r.Endpoint, change.Delete != nil, r.Endpoint.UpdatedAt))
		}
	}
	m.publishAccessChanges(changes...)
	if publish := m.onPermissionChange.Load(); publish != nil {
		for _, subject := range subjects {
			(*publish)(subject)
		}
	}
	return result
}

// describeRemovals returns journal entries for the objects that cmd removes and that its result
// does not describe. It must be called before cmd is applied.
func (m *fsm) describeRemovals(cmd any) (changes []fence.AccessChange) {
	switch c := cmd.(type) {
	case account.RemoveOperator:
		// The command has no time, so the entry gets its time when it is written to the journal.
		token := tokenID(m.Accounts.Operators[c.Name])
		changes = append(changes, fence.AccessChange{Kind: fence.KindToken, Object: token, Removed: true})
	case account.DeleteAccount:
		changes = append(changes, fence.AccessChange{Kind: fence.KindAccount, Object: string(c.ID),
			Account: string(c.ID), Removed: true, At: c.At})
		for _, e := range m.Endpoints.EndpointsOf(c.ID) {
			changes = append(changes, describeEndpoint(e, true, c.At))
		}
	}
	return changes
}

func describeRevocation(k account.Key) fence.AccessChange {
	return fence.AccessChange{Kind: fence.KindKey, Object: k.ID, Account: k.Account, Removed: true,
		At: k.RevokedAt}
}

func describeEndpoint(e *endpoint.Endpoint, removed bool, at time.Time) fence.AccessChange {
	return fence.AccessChange{Kind: fence.KindEndpoint, Object: e.ID, Account: e.Account,
		Version: e.Version, Removed: removed, At: at}
}

func (m *fsm) publishAccessChanges(changes ...fence.AccessChange) {
	if publish := m.onAccessChange.Load(); publish != nil {
		for _, c := range changes {
			(*publish)(c)
		}
	}
}
