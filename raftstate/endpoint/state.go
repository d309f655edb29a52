package endpoint

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// State holds the endpoints of all accounts. It is not safe for concurrent use. Raft snapshots
// store the State as JSON. Call Reindex after decoding a State.
type State struct {
	ByID map[string]*Endpoint `json:"endpoints"`

	// DeletedAtByID maps the IDs of deleted endpoints to their deletion times. Each of these
	// tombstones is kept for as long as a message to the endpoint may still be pending, so that the
	// message can be canceled.
	//
	// Messages to an endpoint that is in neither ByID nor DeletedAtByID are not canceled, because
	// that endpoint may still be restored from a backup.
	DeletedAtByID map[string]time.Time `json:"deleted"`

	// AppliedChangesByOwner holds the recent changes that had an idempotency key. The map key is
	// IdempotencyKey.Owner. Each list is sorted oldest first and has at most
	// MaxIdempotencyKeysPerOwner entries.
	AppliedChangesByOwner map[message.AccountID][]AppliedChange `json:"applied"`

	byAccount     map[message.AccountID][]*Endpoint // oldest first; the slices are immutable
	unhealthyByID map[string]*Endpoint              // failing or disabled endpoints, by ID
}

// tombstoneRetention is how long State.DeletedAtByID remembers a deleted endpoint. The value
// exceeds the longest time that a message can stay pending: send_at may be up to 35 days ahead, and
// ttl_seconds may add another 30 days.
const tombstoneRetention = 70 * 24 * time.Hour

// The commands for endpoints. All except ReportHealth are sent through Raft as part of a Change. If
// a command's Account field is set, the endpoint must belong to that account. An empty Account
// means that an operator issued the command, which may then affect any endpoint. The At field is
// the time on the node that proposed the command.
type (

	// Update changes an endpoint. Fields that are nil leave the corresponding setting unchanged.
	Update struct {
		ID      string            `json:"id"`
		Account message.AccountID `json:"account,omitzero"`
		// URL has already been validated by the node that proposed the command.
		URL *secret.URL `json:"url,omitzero"`
		// PublicAddressesOnly is the new value of Endpoint.PublicAddressesOnly. It is applied only
		// if this command changes the URL.
		PublicAddressesOnly bool      `json:"public_only,omitzero"`
		Description         *string   `json:"description,omitzero"`
		EventTypes          *[]string `json:"types,omitzero"`
		// Headers lists only the headers to change. Clients cannot send the full set, because the
		// API never reveals the current header values. A nil value removes a header (RFC 7396).
		Headers map[string]*secret.Text `json:"headers,omitzero"`
		At      time.Time               `json:"at"`
	}

	// Delete deletes an endpoint.
	Delete struct {
		ID      string            `json:"id"`
		Account message.AccountID `json:"account,omitzero"`
		At      time.Time         `json:"at"`
	}

	// SetDisabled disables or enables an endpoint. Enabling resets the endpoint's health and makes
	// the endpoint's pending messages due immediately. The health is reset even if the endpoint was
	// already enabled.
	SetDisabled struct {
		ID       string            `json:"id"`
		Account  message.AccountID `json:"account,omitzero"`
		Disabled bool              `json:"disabled"`
		At       time.Time         `json:"at"`
	}

	// RotateSecret gives an endpoint a new signing secret. During message.RotationGracePeriod,
	// requests are signed with both the old and the new secret.
	RotateSecret struct {
		ID      string            `json:"id"`
		Account message.AccountID `json:"account,omitzero"`
		Secret  secret.Text       `json:"secret"`
		At      time.Time         `json:"at"`
	}

	// ReportHealth records an endpoint's health as observed by one node. The command takes effect
	// only if the endpoint's version still equals EndpointVersion. This check keeps failures of a
	// previous URL from being attributed to the new URL. It also ensures that only the first of
	// several concurrent reports takes effect.
	ReportHealth struct {
		ID string `json:"id"`
		// The Endpoint.Version at the time Health was observed.
		EndpointVersion uint64 `json:"version"`
		Health          Health `json:"health"`
	}
)

// Result is the result of a command: the endpoint after the change. If Err is set, the command was
// rejected and nothing was changed.
type Result struct {
	Err      *rejection.Error
	Endpoint *Endpoint
	// RoutingChanged means that pending messages must be reevaluated, because the endpoint's URL
	// changed or the endpoint was enabled, disabled or deleted.
	RoutingChanged bool
	// Replayed means that nothing was changed, because the same change had already been applied
	// with the same idempotency key. Endpoint is nil if that change deleted the endpoint.
	Replayed bool
}

// NewState returns a state without endpoints.
func NewState() *State {
	return &State{
		ByID:                  map[string]*Endpoint{},
		DeletedAtByID:         map[string]time.Time{},
		AppliedChangesByOwner: map[message.AccountID][]AppliedChange{},
		byAccount:             map[message.AccountID][]*Endpoint{},
		unhealthyByID:         map[string]*Endpoint{},
	}
}

// Clone returns a read-only copy for a snapshot, which can be encoded while s keeps changing.
func (s *State) Clone() *State {
	return &State{
		ByID:                  maps.Clone(s.ByID),
		DeletedAtByID:         maps.Clone(s.DeletedAtByID),
		AppliedChangesByOwner: maps.Clone(s.AppliedChangesByOwner),
	}
}

// Reindex rebuilds the in-memory indexes after the state has been decoded from a snapshot.
func (s *State) Reindex() {
	for _, e := range s.ByID {
		id := message.AccountID(e.Account)
		s.byAccount[id] = append(s.byAccount[id], e)
		if e.State() != StateHealthy {
			s.unhealthyByID[e.ID] = e
		}
	}
	for _, list := range s.byAccount {
		slices.SortFunc(list, compareByAge)
	}
}

func compareByAge(a, b *Endpoint) int {
	return cmp.Or(a.CreatedAt.Compare(b.CreatedAt), cmp.Compare(a.ID, b.ID))
}

// EndpointsOf returns an account's endpoints, oldest first. The slice must not be modified.
func (s *State) EndpointsOf(account message.AccountID) []*Endpoint { return s.byAccount[account] }

// UnhealthyEndpoints returns the failing and disabled endpoints of all accounts, in unspecified
// order.
func (s *State) UnhealthyEndpoints() []*Endpoint { return slices.Collect(maps.Values(s.unhealthyByID)) }

// put adds or replaces an endpoint and updates the indexes.
func (s *State) put(e *Endpoint) Result {
	previous := s.ByID[e.ID]
	s.remove(e)
	id := message.AccountID(e.Account)
	list := append(slices.Clone(s.byAccount[id]), e)
	slices.SortFunc(list, compareByAge)
	s.ByID[e.ID], s.byAccount[id] = e, list
	if e.State() != StateHealthy {
		s.unhealthyByID[e.ID] = e
	}
	routingChanged := previous != nil &&
		(!previous.URL.Equal(e.URL) || previous.IsDisabled() != e.IsDisabled())
	return Result{Endpoint: e, RoutingChanged: routingChanged}
}

// remove deletes an endpoint from ByID and from the indexes.
func (s *State) remove(e *Endpoint) {
	id := message.AccountID(e.Account)
	delete(s.ByID, e.ID)
	delete(s.unhealthyByID, e.ID)
	s.byAccount[id] = slices.DeleteFunc(slices.Clone(s.byAccount[id]), func(x *Endpoint) bool { return x.ID == e.ID })
	if len(s.byAccount[id]) == 0 {
		delete(s.byAccount, id)
	}
}

func reject(kind rejection.Kind, format string, args ...any) Result {
	return Result{Err: rejection.New(kind, fmt.Sprintf(format, args...))}
}

// copyEndpointForUpdate returns a copy of an endpoint for a command to modify. The copy's version
// is already incremented. If the endpoint does not exist or belongs to another account,
// copyEndpointForUpdate returns nil and a rejection.
func (s *State) copyEndpointForUpdate(id string, account message.AccountID, at time.Time) (*Endpoint, Result) {
	existing := s.ByID[id]
	if existing == nil || account != "" && existing.Account != string(account) {
		return nil, reject(rejection.NotFound, "There is no endpoint %s.", id)
	}
	e := *existing
	e.Version++
	if !at.IsZero() {
		e.UpdatedAt = at
	}
	return &e, Result{}
}

// checkDuplicateURL rejects a URL that another endpoint of the same account already has, because
// lookups by URL would be ambiguous.
func (s *State) checkDuplicateURL(e *Endpoint) Result {
	for _, other := range s.EndpointsOf(message.AccountID(e.Account)) {
		if other.URL.Equal(e.URL) && other.ID != e.ID {
			urlProblem := "is already used by endpoint " + other.ID
			return Result{Err: rejection.New(rejection.Invalid, "The endpoint is not valid: url "+urlProblem+".",
				rejection.InvalidField{Name: "url", Detail: urlProblem})}
		}
	}
	return Result{}
}

// Create adds the endpoint e. It fails if the account already has maxEndpoints endpoints, or has an
// endpoint with the same URL. e.CreatedAt is the time on the node that proposed the command.
func (s *State) Create(e Endpoint, maxEndpoints int) Result {
	if existing := s.ByID[e.ID]; existing != nil { // the same command has already been applied
		return Result{Endpoint: existing}
	}
	if n := len(s.EndpointsOf(message.AccountID(e.Account))); n >= maxEndpoints {
		return reject(rejection.Forbidden, "The account already has %d endpoints, and its plan "+
			"allows no more.", n)
	}
	if r := s.checkDuplicateURL(&e); r.Err != nil {
		return r
	}
	e.UpdatedAt, e.Version, e.Health = e.CreatedAt, 1, Health{}
	e.Secret.RotatedAt = e.CreatedAt
	return s.put(&e)
}

// Update changes an endpoint's settings. Changing the URL normally resets the endpoint's Health.
// Health is not reset if the endpoint was disabled by its account or by an operator, so such an
// endpoint stays disabled.
func (s *State) Update(c Update) Result {
	e, r := s.copyEndpointForUpdate(c.ID, c.Account, c.At)
	if e == nil {
		return r
	}
	if c.URL != nil && !c.URL.Equal(e.URL) {
		e.PublicAddressesOnly = c.PublicAddressesOnly
		if e.DisabledReason != DisabledByAccount && e.DisabledReason != DisabledByOperator {
			e.Health = Health{}
		}
	}
	// Store even an unchanged URL, because the key of the old ciphertext may have been lost.
	e.URL = *cmp.Or(c.URL, &e.URL)
	if r := s.checkDuplicateURL(e); r.Err != nil {
		return r
	}
	e.Description = *cmp.Or(c.Description, &e.Description)
	e.EventTypes = *cmp.Or(c.EventTypes, &e.EventTypes)
	headers := maps.Clone(e.Headers)
	for name, value := range c.Headers {
		if headers == nil {
			headers = map[string]secret.Text{}
		}
		delete(headers, name)
		if value != nil {
			headers[name] = *value
		}
	}
	e.Headers = headers
	if headerBytes(headers) > maxHeaderBytes {
		return reject(rejection.Invalid, "The headers of endpoint %s would exceed %d bytes in "+
			"total.", e.ID, maxHeaderBytes)
	}
	return s.put(e)
}

func headerBytes(headers map[string]secret.Text) (n int) {
	for name, value := range headers {
		n += len(name) + value.PlaintextLength()
	}
	return n
}

// Delete deletes an endpoint and leaves a tombstone in DeletedAtByID.
func (s *State) Delete(c Delete) Result {
	e, r := s.copyEndpointForUpdate(c.ID, c.Account, c.At)
	if e == nil {
		return r
	}
	s.pruneTombstones(c.At)
	s.removeWithTombstone(e, c.At)
	return Result{Endpoint: e, RoutingChanged: true}
}

// DeleteForAccount deletes all endpoints and idempotency keys of a deleted account.
func (s *State) DeleteForAccount(account message.AccountID, at time.Time) {
	delete(s.AppliedChangesByOwner, account)
	s.pruneTombstones(at)
	for _, e := range s.EndpointsOf(account) {
		s.removeWithTombstone(e, at)
	}
}

func (s *State) removeWithTombstone(e *Endpoint, at time.Time) {
	s.remove(e)
	s.DeletedAtByID[e.ID] = at
}

// pruneTombstones removes old entries from DeletedAtByID. An entry is old once so much time has
// passed since the deletion that no message to the endpoint can still be pending.
func (s *State) pruneTombstones(now time.Time) {
	maps.DeleteFunc(s.DeletedAtByID, func(_ string, deletedAt time.Time) bool { return now.Sub(deletedAt) > tombstoneRetention })
}

// SetDisabled disables or enables an endpoint. An account cannot change an endpoint that an
// operator has disabled.
func (s *State) SetDisabled(c SetDisabled) Result {
	e, r := s.copyEndpointForUpdate(c.ID, c.Account, c.At)
	switch {
	case e == nil:
		return r
	case c.Account != "" && e.DisabledReason == DisabledByOperator:
		return reject(rejection.Forbidden, "An operator has disabled endpoint %s.", e.ID)
	case !c.Disabled:
		e.Health = Health{}
	case c.Account == "" && e.DisabledReason != DisabledByOperator:
		e.DisabledAt, e.DisabledReason = c.At, DisabledByOperator
	case c.Account != "" && e.DisabledReason != DisabledByAccount:
		e.DisabledAt, e.DisabledReason = c.At, DisabledByAccount
	}
	r = s.put(e)
	r.RoutingChanged = r.RoutingChanged || !c.Disabled
	return r
}

// RotateSecret replaces an endpoint's signing secret.
func (s *State) RotateSecret(c RotateSecret) Result {
	e, r := s.copyEndpointForUpdate(c.ID, c.Account, c.At)
	if e == nil {
		return r
	}
	e.Secret = e.Secret.WithRotatedSecret(c.Secret, c.At)
	return s.put(e)
}

// ReportHealth stores an endpoint's health. The command is rejected with rejection.VersionMismatch
// if the endpoint is no longer at c.EndpointVersion.
func (s *State) ReportHealth(c ReportHealth) Result {
	e, r := s.copyEndpointForUpdate(c.ID, "", time.Time{})
	if e == nil {
		return r
	}
	if e.Version != c.EndpointVersion+1 {
		return reject(rejection.VersionMismatch, "endpoint %s has changed since its health was observed",
			e.ID)
	}
	e.Health = c.Health
	return s.put(e)
}

// ApplyChangesFrom updates or deletes each endpoint in s to match newer. It is used during a
// restore: s is the state from the backup, and newer is the state from just before the restore. The
// restore therefore cannot bring back a deleted endpoint, an old URL or a leaked secret.
func (s *State) ApplyChangesFrom(newer *State) {
	for id, e := range s.ByID {
		if latest := newer.ByID[id]; latest != nil {
			s.put(latest)
		} else if at, deleted := newer.DeletedAtByID[id]; deleted {
			s.removeWithTombstone(e, at)
		}
	}
	s.copyIdempotencyKeysFrom(newer)
}

// Validate checks an endpoint before it is created. The error is a rejection.Invalid that lists the
// invalid fields.
func (e Endpoint) Validate() error {
	headers := make(map[string]*secret.Text, len(e.Headers))
	for name, value := range e.Headers {
		headers[name] = &value
	}
	asUpdate := Update{Description: &e.Description, EventTypes: &e.EventTypes, Headers: headers}
	return validationError(append(asUpdate.invalidFields(), checkSecret(e.Secret.Secret)...))
}

// Validate checks the new settings. The error is a rejection.Invalid that lists the invalid fields.
func (c Update) Validate() error { return validationError(c.invalidFields()) }

// Validate checks the format of the new secret. The error is a rejection.Invalid.
func (c RotateSecret) Validate() error { return validationError(checkSecret(c.Secret)) }

func validationError(fields []rejection.InvalidField) error {
	if len(fields) == 0 {
		return nil
	}
	return rejection.New(rejection.Invalid, "The endpoint is not valid.", fields...)
}
