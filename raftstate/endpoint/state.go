package endpoint

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// State has the endpoints of all accounts. It is not safe for concurrent use. Snapshots have it as
// JSON. After reading one, call Index.
type State struct {
	ByID map[string]*Endpoint `json:"endpoints"` // by id

	// DeletedAt says when endpoints were deleted, by their ids, for as long as a message to one of
	// them may wait. So such a message is canceled, and one to an endpoint that is in neither map
	// is not: that one may come back from a backup.
	DeletedAt map[string]time.Time `json:"deleted"`

	byAccount map[message.AccountID][]*Endpoint // by account, the oldest first; a list never changes
	unhealthy map[string]*Endpoint              // those that are not healthy, by id
}

// tombstoneRetention is longer than any message waits: send_at may be 35 days ahead, and ttl_seconds 30 days.
const tombstoneRetention = 70 * 24 * time.Hour

// The commands. Account is whose endpoint it has to be; empty means that an operator changes it,
// whoever has it. At is the proposer's clock.
type (

	// Update changes those settings of an endpoint that are not nil.
	Update struct {
		ID          string            `json:"id"`
		Account     message.AccountID `json:"account,omitzero"`
		URL         *string           `json:"url,omitzero"`         // the node that proposes it has checked it
		PublicOnly  bool              `json:"public_only,omitzero"` // counts if URL is another one
		Description *string           `json:"description,omitzero"`
		EventTypes  *[]string         `json:"types,omitzero"`
		// Headers are set one by one, as nobody is shown their values; nil removes one (RFC 7396).
		Headers map[string]*string `json:"headers,omitzero"`
		At      time.Time          `json:"at"`
	}

	Delete struct {
		ID      string            `json:"id"`
		Account message.AccountID `json:"account,omitzero"`
		At      time.Time         `json:"at"`
	}

	// SetDisabled switches an endpoint on or off. One that is switched on counts as healthy, also if it
	// was on before, and what waits for it is tried at once.
	SetDisabled struct {
		ID       string            `json:"id"`
		Account  message.AccountID `json:"account,omitzero"`
		Disabled bool              `json:"disabled"`
		At       time.Time         `json:"at"`
	}

	// RotateSecret gives an endpoint another secret. The old one signs, too, for message.RotationGracePeriod.
	RotateSecret struct {
		ID      string            `json:"id"`
		Account message.AccountID `json:"account,omitzero"`
		Secret  string            `json:"secret"`
		At      time.Time         `json:"at"`
	}

	// ReportHealth says how an endpoint is doing, as a node has seen it. It counts only if the endpoint
	// has not changed since. So nothing that was seen of a former address is said of the new one,
	// and of several nodes one is first.
	ReportHealth struct {
		ID      string `json:"id"`
		Version uint64 `json:"version"` // that the node has called
		Health  Health `json:"health"`
	}
)

// Result is what a command came to: the endpoint as it is now, or an error if nothing was changed.
type Result struct {
	Err          *rejection.Error
	Endpoint     *Endpoint
	RouteChanged bool // its messages go elsewhere now, or nowhere: those that wait have to be looked at
}

func NewState() *State {
	return &State{ByID: map[string]*Endpoint{}, DeletedAt: map[string]time.Time{}, byAccount: map[message.AccountID][]*Endpoint{},
		unhealthy: map[string]*Endpoint{}}
}

// Clone returns a copy for a snapshot, which can be encoded while s changes. It can't be changed
// itself.
func (s *State) Clone() *State {
	return &State{ByID: maps.Clone(s.ByID), DeletedAt: maps.Clone(s.DeletedAt)}
}

// Reindex completes a state that was read from a snapshot.
func (s *State) Reindex() {
	for _, e := range s.ByID {
		id := message.AccountID(e.Account)
		s.byAccount[id] = append(s.byAccount[id], e)
		if e.State() != Healthy {
			s.unhealthy[e.ID] = e
		}
	}
	for _, list := range s.byAccount {
		slices.SortFunc(list, compareByAge)
	}
}

func compareByAge(a, b *Endpoint) int {
	return cmp.Or(a.CreatedAt.Compare(b.CreatedAt), cmp.Compare(a.ID, b.ID))
}

// ForAccount returns the endpoints of an account, the oldest first. The list must not be changed.
func (s *State) ForAccount(account message.AccountID) []*Endpoint { return s.byAccount[account] }

// Unhealthy returns the endpoints of all accounts that fail or are switched off, in no order.
func (s *State) Unhealthy() []*Endpoint { return slices.Collect(maps.Values(s.unhealthy)) }

// put replaces an endpoint, or adds it.
func (s *State) put(e *Endpoint) Result {
	previous := s.ByID[e.ID]
	s.remove(e)
	id := message.AccountID(e.Account)
	list := append(slices.Clone(s.byAccount[id]), e)
	slices.SortFunc(list, compareByAge)
	s.ByID[e.ID], s.byAccount[id] = e, list
	if e.State() != Healthy {
		s.unhealthy[e.ID] = e
	}
	return Result{Endpoint: e, RouteChanged: previous != nil && (previous.URL != e.URL || previous.IsDisabled() != e.IsDisabled())}
}

// remove drops all that is known of an endpoint.
func (s *State) remove(e *Endpoint) {
	id := message.AccountID(e.Account)
	delete(s.ByID, e.ID)
	delete(s.unhealthy, e.ID)
	s.byAccount[id] = slices.DeleteFunc(slices.Clone(s.byAccount[id]), func(x *Endpoint) bool { return x.ID == e.ID })
	if len(s.byAccount[id]) == 0 {
		delete(s.byAccount, id)
	}
}

func reject(kind rejection.Kind, format string, args ...any) Result {
	return Result{Err: rejection.New(kind, fmt.Sprintf(format, args...))}
}

// copyForUpdate returns a copy of an endpoint for a command to change, or a refusal.
func (s *State) copyForUpdate(id string, account message.AccountID, at time.Time) (*Endpoint, Result) {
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

// checkDuplicateURL refuses an address that another endpoint of the account has: nobody could say which of the
// two is meant by it.
func (s *State) checkDuplicateURL(e *Endpoint) Result {
	for _, other := range s.ForAccount(message.AccountID(e.Account)) {
		if other.URL == e.URL && other.ID != e.ID {
			rule := "is the address of endpoint " + other.ID
			return Result{Err: rejection.New(rejection.Invalid, "The endpoint is not valid: url "+rule+".",
				rejection.Field{Name: "url", Detail: rule})}
		}
	}
	return Result{}
}

// Create makes an endpoint, unless its account has the most that it may have. The endpoint is the
// command, and CreatedAt is the proposer's clock.
func (s *State) Create(e Endpoint, maxEndpoints int) Result {
	if existing := s.ByID[e.ID]; existing != nil { // the command is repeated
		return Result{Endpoint: existing}
	}
	if n := len(s.ForAccount(message.AccountID(e.Account))); n >= maxEndpoints {
		return reject(rejection.Forbidden, "The account has %d endpoints, and its plan allows no more.", n)
	}
	if r := s.checkDuplicateURL(&e); r.Err != nil {
		return r
	}
	e.UpdatedAt, e.Version, e.Health = e.CreatedAt, 1, Health{}
	e.Secret.RotatedAt = e.CreatedAt
	return s.put(&e)
}

// Update carries out that command. What is known of the health of a former address says nothing
// about the new one.
func (s *State) Update(c Update) Result {
	e, r := s.copyForUpdate(c.ID, c.Account, c.At)
	if e == nil {
		return r
	}
	if c.URL != nil && *c.URL != e.URL {
		e.URL, e.PublicOnly = *c.URL, c.PublicOnly
		if e.DisabledReason != DisabledByAccount && e.DisabledReason != DisabledByOperator {
			e.Health = Health{}
		}
	}
	if r := s.checkDuplicateURL(e); r.Err != nil {
		return r
	}
	e.Description = *cmp.Or(c.Description, &e.Description)
	e.EventTypes = *cmp.Or(c.EventTypes, &e.EventTypes)
	headers := maps.Clone(e.Headers)
	for name, value := range c.Headers {
		if headers == nil {
			headers = map[string]string{}
		}
		delete(headers, name)
		if value != nil {
			headers[name] = *value
		}
	}
	e.Headers = headers
	if headerBytes(headers) > maxHeaderBytes {
		return reject(rejection.Invalid, "The headers of endpoint %s would have more than %d bytes together.", e.ID, maxHeaderBytes)
	}
	return s.put(e)
}

func headerBytes(headers map[string]string) (n int) {
	for name, value := range headers {
		n += len(name) + len(value)
	}
	return n
}

func (s *State) Delete(c Delete) Result {
	e, r := s.copyForUpdate(c.ID, c.Account, c.At)
	if e == nil {
		return r
	}
	s.pruneTombstones(c.At)
	s.removeWithTombstone(e, c.At)
	return Result{Endpoint: e, RouteChanged: true}
}

// DeleteForAccount deletes all endpoints of an account that is deleted itself.
func (s *State) DeleteForAccount(account message.AccountID, at time.Time) {
	s.pruneTombstones(at)
	for _, e := range s.ForAccount(account) {
		s.removeWithTombstone(e, at)
	}
}

func (s *State) removeWithTombstone(e *Endpoint, at time.Time) {
	s.remove(e)
	s.DeletedAt[e.ID] = at
}

// pruneTombstones drops the endpoints that were deleted so long ago that no message to them waits any more.
func (s *State) pruneTombstones(now time.Time) {
	maps.DeleteFunc(s.DeletedAt, func(_ string, deletedAt time.Time) bool { return now.Sub(deletedAt) > tombstoneRetention })
}

func (s *State) SetDisabled(c SetDisabled) Result {
	e, r := s.copyForUpdate(c.ID, c.Account, c.At)
	switch {
	case e == nil:
		return r
	case c.Account != "" && e.DisabledReason == DisabledByOperator:
		return reject(rejection.Forbidden, "An operator has switched endpoint %s off.", e.ID)
	case !c.Disabled:
		e.Health = Health{}
	case c.Account == "" && e.DisabledReason != DisabledByOperator:
		e.DisabledAt, e.DisabledReason = c.At, DisabledByOperator
	case c.Account != "" && e.DisabledReason != DisabledByAccount:
		e.DisabledAt, e.DisabledReason = c.At, DisabledByAccount
	}
	r = s.put(e)
	r.RouteChanged = r.RouteChanged || !c.Disabled
	return r
}

func (s *State) RotateSecret(c RotateSecret) Result {
	e, r := s.copyForUpdate(c.ID, c.Account, c.At)
	if e == nil {
		return r
	}
	e.Secret = e.Secret.Rotated(c.Secret, c.At)
	return s.put(e)
}

func (s *State) ReportHealth(c ReportHealth) Result {
	e, r := s.copyForUpdate(c.ID, "", time.Time{})
	if e == nil {
		return r
	}
	if e.Version != c.Version+1 {
		return reject(rejection.Outdated, "endpoint %s has changed since", e.ID)
	}
	e.Health = c.Health
	return s.put(e)
}

// ApplyChangesFrom is for a state from a backup that is to replace a newer one. Each endpoint becomes as
// it is there: deleted, moved, or with the secret that has replaced one that leaked.
func (s *State) ApplyChangesFrom(newer *State) {
	for id, e := range s.ByID {
		if latest := newer.ByID[id]; latest != nil {
			s.put(latest)
		} else if at, deleted := newer.DeletedAt[id]; deleted {
			s.removeWithTombstone(e, at)
		}
	}
}

// Validate checks an endpoint that is to be made.
func (e Endpoint) Validate() error {
	headers := make(map[string]*string, len(e.Headers))
	for name, value := range e.Headers {
		headers[name] = &value
	}
	settings := Update{Description: &e.Description, EventTypes: &e.EventTypes, Headers: headers}
	return validationError(append(settings.invalidFields(), checkSecret(e.Secret.Secret)...))
}

func (c Update) Validate() error { return validationError(c.invalidFields()) }

func (c RotateSecret) Validate() error { return validationError(checkSecret(c.Secret)) }

func validationError(fields []rejection.Field) error {
	if len(fields) == 0 {
		return nil
	}
	return rejection.New(rejection.Invalid, "The endpoint is not valid.", fields...)
}
