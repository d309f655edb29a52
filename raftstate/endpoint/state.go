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
	All map[string]*Endpoint `json:"endpoints"` // by id

	// Deleted says when endpoints were deleted, by their ids, for as long as a message to one of
	// them may wait. So such a message is canceled, and one to an endpoint that is in neither map
	// is not: that one may come back from a backup.
	Deleted map[string]time.Time `json:"deleted"`

	of   map[message.AccountID][]*Endpoint // by account, the oldest first; a list never changes
	sick map[string]*Endpoint              // those that are not healthy, by id
}

// maxWait is longer than any message waits: send_at may be 35 days ahead, and ttl_seconds 30 days.
const maxWait = 70 * 24 * time.Hour

// The commands. Account is whose endpoint it has to be; empty means that an operator changes it,
// whoever has it. At is the proposer's clock.
type (

	// Change changes those settings of an endpoint that are not nil.
	Change struct {
		ID          string            `json:"id"`
		Account     message.AccountID `json:"account,omitzero"`
		URL         *string           `json:"url,omitzero"`         // the node that proposes it has checked it
		PublicOnly  bool              `json:"public_only,omitzero"` // counts if URL is another one
		Description *string           `json:"description,omitzero"`
		Types       *[]string         `json:"types,omitzero"`
		// Headers are set one by one, as nobody is shown their values; nil removes one (RFC 7396).
		Headers map[string]*string `json:"headers,omitzero"`
		At      time.Time          `json:"at"`
	}

	Delete struct {
		ID      string            `json:"id"`
		Account message.AccountID `json:"account,omitzero"`
		At      time.Time         `json:"at"`
	}

	// Switch switches an endpoint on or off. One that is switched on counts as healthy, also if it
	// was on before, and what waits for it is tried at once.
	Switch struct {
		ID      string            `json:"id"`
		Account message.AccountID `json:"account,omitzero"`
		Off     bool              `json:"disabled"`
		At      time.Time         `json:"at"`
	}

	// Rotate gives an endpoint another secret. The old one signs, too, for message.RotationGracePeriod.
	Rotate struct {
		ID      string            `json:"id"`
		Account message.AccountID `json:"account,omitzero"`
		Secret  string            `json:"secret"`
		At      time.Time         `json:"at"`
	}

	// Observe says how an endpoint is doing, as a node has seen it. It counts only if the endpoint
	// has not changed since. So nothing that was seen of a former address is said of the new one,
	// and of several nodes one is first.
	Observe struct {
		ID      string `json:"id"`
		Version uint64 `json:"version"` // that the node has called
		Health  Health `json:"health"`
	}
)

// Result is what a command came to: the endpoint as it is now, or an error if nothing was changed.
type Result struct {
	Err      *rejection.Error
	Endpoint *Endpoint
	Moved    bool // its messages go elsewhere now, or nowhere: those that wait have to be looked at
}

func NewState() *State {
	return &State{All: map[string]*Endpoint{}, Deleted: map[string]time.Time{}, of: map[message.AccountID][]*Endpoint{},
		sick: map[string]*Endpoint{}}
}

// Clone returns a copy for a snapshot, which can be encoded while s changes. It can't be changed
// itself.
func (s *State) Clone() *State { return &State{All: maps.Clone(s.All), Deleted: maps.Clone(s.Deleted)} }

// Index completes a state that was read from a snapshot.
func (s *State) Index() {
	for _, e := range s.All {
		id := message.AccountID(e.Account)
		s.of[id] = append(s.of[id], e)
		if e.State() != Healthy {
			s.sick[e.ID] = e
		}
	}
	for _, list := range s.of {
		slices.SortFunc(list, byAge)
	}
}

func byAge(a, b *Endpoint) int {
	return cmp.Or(a.CreatedAt.Compare(b.CreatedAt), cmp.Compare(a.ID, b.ID))
}

// Of returns the endpoints of an account, the oldest first. The list must not be changed.
func (s *State) Of(account message.AccountID) []*Endpoint { return s.of[account] }

// Sick returns the endpoints of all accounts that fail or are switched off, in no order.
func (s *State) Sick() []*Endpoint { return slices.Collect(maps.Values(s.sick)) }

// put replaces an endpoint, or adds it.
func (s *State) put(e *Endpoint) Result {
	was := s.All[e.ID]
	s.remove(e)
	id := message.AccountID(e.Account)
	list := append(slices.Clone(s.of[id]), e)
	slices.SortFunc(list, byAge)
	s.All[e.ID], s.of[id] = e, list
	if e.State() != Healthy {
		s.sick[e.ID] = e
	}
	return Result{Endpoint: e, Moved: was != nil && (was.URL != e.URL || was.Off() != e.Off())}
}

// remove drops all that is known of an endpoint.
func (s *State) remove(e *Endpoint) {
	id := message.AccountID(e.Account)
	delete(s.All, e.ID)
	delete(s.sick, e.ID)
	s.of[id] = slices.DeleteFunc(slices.Clone(s.of[id]), func(x *Endpoint) bool { return x.ID == e.ID })
	if len(s.of[id]) == 0 {
		delete(s.of, id)
	}
}

func refuse(kind rejection.Kind, format string, args ...any) Result {
	return Result{Err: rejection.New(kind, fmt.Sprintf(format, args...))}
}

// find returns a copy of an endpoint for a command to change, or a refusal.
func (s *State) find(id string, account message.AccountID, at time.Time) (*Endpoint, Result) {
	have := s.All[id]
	if have == nil || account != "" && have.Account != string(account) {
		return nil, refuse(rejection.NotFound, "There is no endpoint %s.", id)
	}
	e := *have
	e.Version++
	if !at.IsZero() {
		e.UpdatedAt = at
	}
	return &e, Result{}
}

// taken refuses an address that another endpoint of the account has: nobody could say which of the
// two is meant by it.
func (s *State) taken(e *Endpoint) Result {
	for _, other := range s.Of(message.AccountID(e.Account)) {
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
func (s *State) Create(e Endpoint, most int) Result {
	if have := s.All[e.ID]; have != nil { // the command is repeated
		return Result{Endpoint: have}
	}
	if n := len(s.Of(message.AccountID(e.Account))); n >= most {
		return refuse(rejection.Forbidden, "The account has %d endpoints, and its plan allows no more.", n)
	}
	if r := s.taken(&e); r.Err != nil {
		return r
	}
	e.UpdatedAt, e.Version, e.Health = e.CreatedAt, 1, Health{}
	e.Secret.RotatedAt = e.CreatedAt
	return s.put(&e)
}

// Change carries out that command. What is known of the health of a former address says nothing
// about the new one.
func (s *State) Change(c Change) Result {
	e, r := s.find(c.ID, c.Account, c.At)
	if e == nil {
		return r
	}
	if c.URL != nil && *c.URL != e.URL {
		e.URL, e.PublicOnly = *c.URL, c.PublicOnly
		if e.Reason != ByAccount && e.Reason != ByOperator {
			e.Health = Health{}
		}
	}
	if r := s.taken(e); r.Err != nil {
		return r
	}
	e.Description = *cmp.Or(c.Description, &e.Description)
	e.Types = *cmp.Or(c.Types, &e.Types)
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
	if sizeOf(headers) > maxHeaders {
		return refuse(rejection.Invalid, "The headers of endpoint %s would have more than %d bytes together.", e.ID, maxHeaders)
	}
	return s.put(e)
}

func sizeOf(headers map[string]string) (n int) {
	for name, value := range headers {
		n += len(name) + len(value)
	}
	return n
}

func (s *State) Delete(c Delete) Result {
	e, r := s.find(c.ID, c.Account, c.At)
	if e == nil {
		return r
	}
	s.forget(c.At)
	s.drop(e, c.At)
	return Result{Endpoint: e, Moved: true}
}

// DeleteOf deletes all endpoints of an account that is deleted itself.
func (s *State) DeleteOf(account message.AccountID, at time.Time) {
	s.forget(at)
	for _, e := range s.Of(account) {
		s.drop(e, at)
	}
}

func (s *State) drop(e *Endpoint, at time.Time) {
	s.remove(e)
	s.Deleted[e.ID] = at
}

// forget drops the endpoints that were deleted so long ago that no message to them waits any more.
func (s *State) forget(at time.Time) {
	maps.DeleteFunc(s.Deleted, func(_ string, then time.Time) bool { return at.Sub(then) > maxWait })
}

func (s *State) Switch(c Switch) Result {
	e, r := s.find(c.ID, c.Account, c.At)
	switch {
	case e == nil:
		return r
	case c.Account != "" && e.Reason == ByOperator:
		return refuse(rejection.Forbidden, "An operator has switched endpoint %s off.", e.ID)
	case !c.Off:
		e.Health = Health{}
	case c.Account == "" && e.Reason != ByOperator:
		e.DisabledAt, e.Reason = c.At, ByOperator
	case c.Account != "" && e.Reason != ByAccount:
		e.DisabledAt, e.Reason = c.At, ByAccount
	}
	r = s.put(e)
	r.Moved = r.Moved || !c.Off
	return r
}

func (s *State) Rotate(c Rotate) Result {
	e, r := s.find(c.ID, c.Account, c.At)
	if e == nil {
		return r
	}
	e.Secret = e.Secret.Rotated(c.Secret, c.At)
	return s.put(e)
}

func (s *State) Observe(c Observe) Result {
	e, r := s.find(c.ID, "", time.Time{})
	if e == nil {
		return r
	}
	if e.Version != c.Version+1 {
		return refuse(rejection.Outdated, "endpoint %s has changed since", e.ID)
	}
	e.Health = c.Health
	return s.put(e)
}

// BecomeAsIn is for a state from a backup that is to replace a newer one. Each endpoint becomes as
// it is there: deleted, moved, or with the secret that has replaced one that leaked.
func (s *State) BecomeAsIn(newer *State) {
	for id, e := range s.All {
		if now := newer.All[id]; now != nil {
			s.put(now)
		} else if at, deleted := newer.Deleted[id]; deleted {
			s.drop(e, at)
		}
	}
}

// Validate checks an endpoint that is to be made.
func (e Endpoint) Validate() error {
	headers := make(map[string]*string, len(e.Headers))
	for name, value := range e.Headers {
		headers[name] = &value
	}
	chosen := Change{Description: &e.Description, Types: &e.Types, Headers: headers}
	return invalid(append(chosen.check(), checkSecret(e.Secret.Secret)...))
}

func (c Change) Validate() error { return invalid(c.check()) }

func (c Rotate) Validate() error { return invalid(checkSecret(c.Secret)) }

func invalid(fields []rejection.Field) error {
	if len(fields) == 0 {
		return nil
	}
	return rejection.New(rejection.Invalid, "The endpoint is not valid.", fields...)
}
