package raftstate

import (
	"context"
	"net/http"

	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// Endpoints are those of all accounts, as this node knows them. What is returned must not be
// changed. Reading is quick, however many there are.
type Endpoints struct{ state *shared }

// endpoints returns what f finds in the endpoints that this node goes by.
func endpoints[T any](s *shared, f func(*endpoint.State) T) T {
	m := s.seen.Load()
	m.accounts.RLock()
	defer m.accounts.RUnlock()
	return f(m.Endpoints)
}

// Get returns an endpoint, or nil. Without one, deleted says that it was deleted: else it may come
// back from a backup, or this node has not heard of it yet.
func (e *Endpoints) Get(id string) (have *endpoint.Endpoint, deleted bool) {
	have = endpoints(e.state, func(s *endpoint.State) *endpoint.Endpoint {
		_, deleted = s.DeletedAt[id]
		return s.ByID[id]
	})
	return have, deleted
}

// ForAccount returns the endpoints of an account, the oldest first.
func (e *Endpoints) ForAccount(owner message.AccountID) []*endpoint.Endpoint {
	return endpoints(e.state, func(s *endpoint.State) []*endpoint.Endpoint { return s.ForAccount(owner) })
}

// Matching returns those endpoints of an account that get events of a type, also those that are
// switched off.
func (e *Endpoints) Matching(
	owner message.AccountID, eventType string,
) (list []*endpoint.Endpoint) {
	for _, one := range e.ForAccount(owner) {
		if one.SubscribesTo(eventType) {
			list = append(list, one)
		}
	}
	return list
}

// At returns the endpoint of an account with an address, or nil. The address is as
// message.ParseWebhookURL returns it.
func (e *Endpoints) At(owner message.AccountID, address string) *endpoint.Endpoint {
	for _, one := range e.ForAccount(owner) {
		if one.URL == address {
			return one
		}
	}
	return nil
}

// Count returns how many there are of all accounts, and those that fail or are switched off.
func (e *Endpoints) Count() (n int, sick []*endpoint.Endpoint) {
	sick = endpoints(e.state, func(s *endpoint.State) []*endpoint.Endpoint { n = len(s.ByID); return s.Unhealthy() })
	return n, sick
}

// Follow has f called with each endpoint whose messages go elsewhere from now on, or nowhere: its
// address has changed, or it was switched on or off, or deleted. f must be quick, and must not call
// this package. A node that was away is not told what has changed meanwhile.
func (e *Endpoints) Follow(f func(*endpoint.Endpoint)) { e.state.fsm.moved.Store(&f) }

// movedLocked tells this node that an endpoint has moved, unless the node is still applying old
// commands.
func (m *fsm) movedLocked(all ...*endpoint.Endpoint) {
	f := m.moved.Load()
	if f == nil || m.keeper == nil {
		return
	}
	for _, e := range all {
		(*f)(e)
	}
}

// Create makes an endpoint with a new id. Without a secret, it gets a new one.
func (e *Endpoints) Create(ctx context.Context, cmd endpoint.Endpoint) (*endpoint.Endpoint, error) {
	cmd.CreatedAt, cmd.ID = wallClock(), endpoint.NewID()
	if cmd.Secret.Secret == "" {
		cmd.Secret.Secret = message.GenerateWebhookSecret()
	}
	cmd.Headers = canonical(cmd.Headers)
	return e.change(ctx, "create_endpoint", cmd)
}

func (e *Endpoints) Change(ctx context.Context, cmd endpoint.Update) (*endpoint.Endpoint, error) {
	cmd.At, cmd.Headers = wallClock(), canonical(cmd.Headers)
	return e.change(ctx, "change_endpoint", cmd)
}

// canonical returns headers under the names that they are sent with.
func canonical[V any](headers map[string]V) map[string]V {
	all := make(map[string]V, len(headers))
	for name, value := range headers {
		all[http.CanonicalHeaderKey(name)] = value
	}
	return all
}

func (e *Endpoints) Delete(ctx context.Context, cmd endpoint.Delete) error {
	cmd.At = wallClock()
	_, err := e.change(ctx, "delete_endpoint", cmd)
	return err
}

func (e *Endpoints) Switch(ctx context.Context, cmd endpoint.SetDisabled) (*endpoint.Endpoint, error) {
	cmd.At = wallClock()
	return e.change(ctx, "switch_endpoint", cmd)
}

// Rotate gives an endpoint a new secret.
func (e *Endpoints) Rotate(ctx context.Context, cmd endpoint.RotateSecret) (*endpoint.Endpoint, error) {
	cmd.At, cmd.Secret = wallClock(), message.GenerateWebhookSecret()
	return e.change(ctx, "rotate_endpoint", cmd)
}

// Observe tells all nodes how an endpoint is doing. The error is a problem.Outdated if it has
// changed meanwhile.
func (e *Endpoints) Observe(ctx context.Context, cmd endpoint.ReportHealth) (*endpoint.Endpoint, error) {
	return e.change(ctx, "observe_endpoint", cmd)
}

func (e *Endpoints) change(ctx context.Context, kind string, cmd any) (*endpoint.Endpoint, error) {
	return changed[*endpoint.Endpoint](ctx, e.state, kind, cmd)
}

func (m *fsm) createEndpoint(c endpoint.Endpoint) any {
	id := message.AccountID(c.Account)
	owner := m.Accounts.Records[id]
	if owner == nil {
		return account.AccountNotFound(id).Err
	}
	most := m.Accounts.Plans[owner.Plan].MaxEndpoints
	result := changeAccounts(m, func() endpoint.Result { return m.Endpoints.Create(c, most) })
	return m.endpointChanged(result)
}

func (m *fsm) deleteEndpoints(c account.DeleteAccount) {
	all := m.Endpoints.ForAccount(c.ID)
	changeAccounts(m, func() (none struct{}) { m.Endpoints.DeleteForAccount(c.ID, c.At); return none })
	m.movedLocked(all...)
}
