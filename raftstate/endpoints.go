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
type Endpoints struct{ state *replicatedState }

// readEndpoints returns what f finds in the endpoints that this node goes by.
func readEndpoints[T any](s *replicatedState, f func(*endpoint.State) T) T {
	m := s.visible.Load()
	m.accountsMu.RLock()
	defer m.accountsMu.RUnlock()
	return f(m.Endpoints)
}

// Get returns an endpoint, or nil. Without one, deleted says that it was deleted: else it may come
// back from a backup, or this node has not heard of it yet.
func (e *Endpoints) Get(id string) (found *endpoint.Endpoint, deleted bool) {
	found = readEndpoints(e.state, func(s *endpoint.State) *endpoint.Endpoint {
		_, deleted = s.DeletedAt[id]
		return s.ByID[id]
	})
	return found, deleted
}

// ForAccount returns the endpoints of an account, the oldest first.
func (e *Endpoints) ForAccount(accountID message.AccountID) []*endpoint.Endpoint {
	return readEndpoints(e.state, func(s *endpoint.State) []*endpoint.Endpoint { return s.ForAccount(accountID) })
}

// Matching returns those endpoints of an account that get events of a type, also those that are
// switched off.
func (e *Endpoints) Matching(
	accountID message.AccountID, eventType string,
) (list []*endpoint.Endpoint) {
	for _, ep := range e.ForAccount(accountID) {
		if ep.SubscribesTo(eventType) {
			list = append(list, ep)
		}
	}
	return list
}

// ByURL returns the endpoint of an account with an address, or nil. The address is as
// message.ParseWebhookURL returns it.
func (e *Endpoints) ByURL(accountID message.AccountID, url string) *endpoint.Endpoint {
	for _, ep := range e.ForAccount(accountID) {
		if ep.URL == url {
			return ep
		}
	}
	return nil
}

// Count returns how many there are of all accounts, and those that fail or are switched off.
func (e *Endpoints) Count() (total int, unhealthy []*endpoint.Endpoint) {
	unhealthy = readEndpoints(e.state, func(s *endpoint.State) []*endpoint.Endpoint { total = len(s.ByID); return s.Unhealthy() })
	return total, unhealthy
}

// OnRouteChange has f called with each endpoint whose messages go elsewhere from now on, or nowhere: its
// address has changed, or it was switched on or off, or deleted. f must be quick, and must not call
// this package. A node that was away is not told what has changed meanwhile.
func (e *Endpoints) OnRouteChange(f func(*endpoint.Endpoint)) { e.state.fsm.onRouteChange.Store(&f) }

// notifyRouteChangeLocked tells this node that an endpoint has moved, unless the node is still applying old
// commands.
func (m *fsm) notifyRouteChangeLocked(changed ...*endpoint.Endpoint) {
	f := m.onRouteChange.Load()
	if f == nil || m.breakerRegistry == nil {
		return
	}
	for _, e := range changed {
		(*f)(e)
	}
}

// Create makes an endpoint with a new id. Without a secret, it gets a new one.
func (e *Endpoints) Create(ctx context.Context, cmd endpoint.Endpoint) (*endpoint.Endpoint, error) {
	cmd.CreatedAt, cmd.ID = wallClock(), endpoint.NewID()
	if cmd.Secret.Secret == "" {
		cmd.Secret.Secret = message.GenerateWebhookSecret()
	}
	cmd.Headers = canonicalHeaders(cmd.Headers)
	return e.execute(ctx, "create_endpoint", cmd)
}

func (e *Endpoints) Update(ctx context.Context, cmd endpoint.Update) (*endpoint.Endpoint, error) {
	cmd.At, cmd.Headers = wallClock(), canonicalHeaders(cmd.Headers)
	return e.execute(ctx, "change_endpoint", cmd)
}

// canonicalHeaders returns headers under the names that they are sent with.
func canonicalHeaders[V any](headers map[string]V) map[string]V {
	out := make(map[string]V, len(headers))
	for name, value := range headers {
		out[http.CanonicalHeaderKey(name)] = value
	}
	return out
}

func (e *Endpoints) Delete(ctx context.Context, cmd endpoint.Delete) error {
	cmd.At = wallClock()
	_, err := e.execute(ctx, "delete_endpoint", cmd)
	return err
}

func (e *Endpoints) SetDisabled(ctx context.Context, cmd endpoint.SetDisabled) (*endpoint.Endpoint, error) {
	cmd.At = wallClock()
	return e.execute(ctx, "switch_endpoint", cmd)
}

// RotateSecret gives an endpoint a new secret.
func (e *Endpoints) RotateSecret(ctx context.Context, cmd endpoint.RotateSecret) (*endpoint.Endpoint, error) {
	cmd.At, cmd.Secret = wallClock(), message.GenerateWebhookSecret()
	return e.execute(ctx, "rotate_endpoint", cmd)
}

// ReportHealth tells all nodes how an endpoint is doing. The error is a problem.Outdated if it has
// changed meanwhile.
func (e *Endpoints) ReportHealth(ctx context.Context, cmd endpoint.ReportHealth) (*endpoint.Endpoint, error) {
	return e.execute(ctx, "observe_endpoint", cmd)
}

func (e *Endpoints) execute(ctx context.Context, kind string, cmd any) (*endpoint.Endpoint, error) {
	return executeWithResult[*endpoint.Endpoint](ctx, e.state, kind, cmd)
}

func (m *fsm) applyCreateEndpoint(c endpoint.Endpoint) any {
	id := message.AccountID(c.Account)
	record := m.Accounts.Records[id]
	if record == nil {
		return account.AccountNotFound(id).Err
	}
	maxEndpoints := m.Accounts.Plans[record.Plan].MaxEndpoints
	result := withAccountsLock(m, func() endpoint.Result { return m.Endpoints.Create(c, maxEndpoints) })
	return m.finishEndpointCommand(result)
}

func (m *fsm) deleteAccountEndpoints(c account.DeleteAccount) {
	deleted := m.Endpoints.ForAccount(c.ID)
	withAccountsLock(m, func() (none struct{}) { m.Endpoints.DeleteForAccount(c.ID, c.At); return none })
	m.notifyRouteChangeLocked(deleted...)
}
