package endpoint

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/raftstate/table"
	"forebay/wal/message"
)

// State holds the endpoints of all accounts. It is not safe for concurrent use. Raft snapshots
// store the State as JSON. Call Reindex after decoding a State.
type State struct {
	ByID *table.Map[string, *Endpoint] `json:"endpoints"`

	// TombstonesByAccount lists each account's recently deleted endpoints, oldest first, so that
	// pending messages to those endpoints can be canceled.
	//
	// Messages to an endpoint that neither exists nor has a tombstone are not canceled, because
	// that endpoint may still be restored from a backup. For the exception, see IsForgotten.
	TombstonesByAccount *table.Map[message.AccountID, []Tombstone] `json:"deleted"`
	// DeletedAtByID is an index of TombstonesByAccount. A clone does not have it.
	DeletedAtByID map[string]time.Time `json:"-"`

	// AppliedChangesByOwner holds the recent changes that had an idempotency key. The map key is
	// IdempotencyKey.Owner. Each list is sorted oldest first and has at most
	// MaxIdempotencyKeysPerOwner entries from portal links, and as many from other callers.
	AppliedChangesByOwner *table.Map[message.AccountID, []AppliedChange] `json:"applied"`

	byAccount     map[message.AccountID][]*Endpoint // oldest first; the slices are immutable
	unhealthyByID *table.Map[string, *Endpoint]     // failing or disabled endpoints, by ID
}

// endpointIndexBytes is the size of an endpoint's entries in State.byAccount and
// State.unhealthyByID.
const endpointIndexBytes = 128 + table.EntryBytes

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
		// ViaPortalLink means that a customer makes the change. If the command changes the URL,
		// ViaPortalLink is the new value of Endpoint.PublicAddressesOnly.
		ViaPortalLink bool      `json:"link,omitzero"`
		Description   *string   `json:"description,omitzero"`
		EventTypes    *[]string `json:"types,omitzero"`
		Ordered       *bool     `json:"ordered,omitzero"`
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
		ByID:                  table.NewMap[string, *Endpoint](),
		TombstonesByAccount:   table.NewMap[message.AccountID, []Tombstone](),
		DeletedAtByID:         map[string]time.Time{},
		AppliedChangesByOwner: table.NewMap[message.AccountID, []AppliedChange](),
		byAccount:             map[message.AccountID][]*Endpoint{},
		unhealthyByID:         table.NewMap[string, *Endpoint](),
	}
}

// ChargeTo charges everything in s to the accounts in ledger, and makes s obey the ledger's limits.
func (s *State) ChargeTo(ledger *table.Ledger) {
	s.ByID.ChargeTo(ledger, func(_ string, e *Endpoint) (string, int64) {
		return e.Account, endpointIndexBytes
	})
	s.TombstonesByAccount.ChargeTo(ledger,
		func(id message.AccountID, list []Tombstone) (string, int64) {
			return string(id), int64(len(list)) * tombstoneIndexBytes
		})
	s.AppliedChangesByOwner.ChargeTo(ledger, table.OwnerIsKey)
}

// Clone returns a read-only copy in constant time. The copy can be read while s keeps changing.
func (s *State) Clone() *State {
	return &State{
		ByID:                  s.ByID.Clone(),
		TombstonesByAccount:   s.TombstonesByAccount.Clone(),
		AppliedChangesByOwner: s.AppliedChangesByOwner.Clone(),
		unhealthyByID:         s.unhealthyByID.Clone(),
	}
}

// Reindex rebuilds the in-memory indexes after the state has been decoded from a snapshot.
func (s *State) Reindex() {
	for _, e := range s.ByID.All() {
		id := message.AccountID(e.Account)
		s.byAccount[id] = append(s.byAccount[id], e)
		if e.State() != StateHealthy {
			s.unhealthyByID.PutUnchecked(e.ID, e)
		}
	}
	for _, list := range s.TombstonesByAccount.All() {
		for _, t := range list {
			s.DeletedAtByID[t.EndpointID] = t.DeletedAt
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

// UnhealthyEndpoints returns the failing and disabled endpoints of all accounts, in ID order.
func (s *State) UnhealthyEndpoints() (list []*Endpoint) {
	for _, e := range s.unhealthyByID.All() {
		list = append(list, e)
	}
	return list
}

// put adds or replaces an endpoint, unless that would exceed a limit on the size of the state.
func (s *State) put(e *Endpoint) Result {
	previous := s.ByID.Get(e.ID)
	if err := s.ByID.Put(e.ID, e); err != nil {
		return Result{Err: err}
	}
	return s.updateIndexes(previous, e)
}

// putUnchecked replaces an endpoint whatever the limits on the size of the state are. It is for
// changes that must not fail, and that touch only fields of a small, bounded size.
func (s *State) putUnchecked(e *Endpoint) Result {
	previous := s.ByID.Get(e.ID)
	s.ByID.PutUnchecked(e.ID, e)
	return s.updateIndexes(previous, e)
}

// updateIndexes updates the indexes after e has replaced previous, which is nil if e is new.
func (s *State) updateIndexes(previous, e *Endpoint) Result {
	id := message.AccountID(e.Account)
	list := s.byAccount[id]
	i, found := slices.BinarySearchFunc(list, e, compareByAge)
	newer := list[i:]
	if found {
		newer = list[i+1:]
	}
	s.byAccount[id] = slices.Concat(list[:i], []*Endpoint{e}, newer)
	if e.State() == StateHealthy {
		s.unhealthyByID.Delete(e.ID)
	} else {
		s.unhealthyByID.PutUnchecked(e.ID, e)
	}
	routingChanged := previous != nil &&
		(!previous.URL.Equal(e.URL) || previous.IsDisabled() != e.IsDisabled())
	return Result{Endpoint: e, RoutingChanged: routingChanged}
}

// removeWithTombstone deletes an endpoint from ByID and from the indexes.
func (s *State) removeWithTombstone(e *Endpoint, at time.Time) {
	id := message.AccountID(e.Account)
	s.ByID.Delete(e.ID)
	s.unhealthyByID.Delete(e.ID)
	list := s.byAccount[id]
	i, _ := slices.BinarySearchFunc(list, e, compareByAge)
	s.byAccount[id] = slices.Concat(list[:i], list[i+1:])
	if len(s.byAccount[id]) == 0 {
		delete(s.byAccount, id)
	}
	s.addTombstones(id, []*Endpoint{e}, at)
}

func reject(kind rejection.Kind, format string, args ...any) Result {
	return Result{Err: rejection.New(kind, fmt.Sprintf(format, args...))}
}

func rejectURL(urlProblem string) Result {
	return Result{Err: rejection.New(rejection.Invalid, "The endpoint is not valid.",
		rejection.InvalidField{Name: "url", Detail: urlProblem})}
}

// copyEndpointForUpdate returns a copy of an endpoint for a command to modify. The copy's version
// is already incremented. If the endpoint does not exist or belongs to another account,
// copyEndpointForUpdate returns nil and a rejection.
func (s *State) copyEndpointForUpdate(id string, account message.AccountID, at time.Time) (*Endpoint, Result) {
	existing := s.ByID.Get(id)
	if existing == nil || (account != "" && existing.Account != string(account)) {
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
// the receiver would get each event twice. A URL that a customer has set in the portal does not
// conflict with a URL that an API key or an operator sets. A customer could otherwise make the
// platform's request fail by registering the URL first. Nor does a customer's URL conflict with an
// endpoint that is hidden from the portal, because the rejection would reveal that endpoint.
func (s *State) checkDuplicateURL(e *Endpoint) Result {
	for _, other := range s.EndpointsOf(message.AccountID(e.Account)) {
		mayShareURL := other.PublicAddressesOnly
		if e.PublicAddressesOnly { // a customer has set e's URL
			mayShareURL = other.HiddenFromPortal
		}
		if other.URL.Equal(e.URL) && other.ID != e.ID && !mayShareURL {
			return rejectURL("is already used by endpoint " + other.ID)
		}
	}
	return Result{}
}

// Create adds the endpoint e. It fails if the account already has maxEndpoints endpoints, or has an
// endpoint with the same URL. e.CreatedAt is the time on the node that proposed the command.
func (s *State) Create(e Endpoint, maxEndpoints int) Result {
	if existing := s.ByID.Get(e.ID); existing != nil { // the same command has already been applied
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
	if e.PublicAddressesOnly { // a customer creates the endpoint
		e.PortalHeaderNames = slices.Sorted(maps.Keys(e.Headers))
	}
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
	isNewURL := c.URL != nil && !c.URL.Equal(e.URL)
	if r := c.checkPortalHeaderRules(e, isNewURL); r.Err != nil {
		return r
	}

	// Store even an unchanged URL, because the key of the old ciphertext may have been lost.
	e.URL = *cmp.Or(c.URL, &e.URL)
	if isNewURL {
		e.PublicAddressesOnly = c.ViaPortalLink
		if e.DisabledReason != DisabledByAccount && e.DisabledReason != DisabledByOperator {
			e.Health = Health{}
		}
		if r := s.checkDuplicateURL(e); r.Err != nil {
			return r
		}
	}

	e.Description = *cmp.Or(c.Description, &e.Description)
	e.EventTypes = *cmp.Or(c.EventTypes, &e.EventTypes)
	e.Ordered = *cmp.Or(c.Ordered, &e.Ordered)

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

	// A map keeps the memory of deleted entries, so store a new map.
	e.Headers = maps.Collect(maps.All(headers))
	e.PortalHeaderNames = c.updatedPortalHeaderNames(e)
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

// Delete deletes an endpoint and leaves a tombstone.
func (s *State) Delete(c Delete) Result {
	e, r := s.copyEndpointForUpdate(c.ID, c.Account, c.At)
	if e == nil {
		return r
	}
	s.removeWithTombstone(e, c.At)
	return Result{Endpoint: e, RoutingChanged: true}
}

// DeleteForAccount deletes all endpoints and idempotency keys of a deleted account.
func (s *State) DeleteForAccount(account message.AccountID, at time.Time) {
	s.AppliedChangesByOwner.Delete(account)
	for _, e := range s.EndpointsOf(account) {
		s.ByID.Delete(e.ID)
		s.unhealthyByID.Delete(e.ID)
	}
	s.addTombstones(account, s.EndpointsOf(account), at)
	delete(s.byAccount, account)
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
	r = s.putUnchecked(e)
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
	return s.putUnchecked(e)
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
	return s.putUnchecked(e)
}

// ApplyChangesFrom updates or deletes each endpoint in s to match newer. It is used during a
// restore: s is the state from the backup, and newer is the state from just before the restore. The
// restore therefore cannot bring back a deleted endpoint, an old URL or a leaked secret.
func (s *State) ApplyChangesFrom(newer *State) {
	for id, e := range s.ByID.Clone().All() {
		if latest := newer.ByID.Get(id); latest != nil {
			s.putUnchecked(latest)
		} else if at, deleted := newer.DeletedAtByID[id]; deleted {
			s.removeWithTombstone(e, at)
		} else if account := message.AccountID(e.Account); newer.IsForgotten(account, id, e.CreatedAt) {
			s.removeWithTombstone(e, newer.TombstonesByAccount.Get(account)[0].DeletedAt)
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
	asUpdate.ViaPortalLink = e.PublicAddressesOnly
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
