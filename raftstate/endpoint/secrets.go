package endpoint

import (
	"maps"

	"forebay/raftstate/secret"
)

// MapSecrets returns a copy of e in which each secret is replaced with the result of replace.
func (e Endpoint) MapSecrets(replace func(secret.Text) secret.Text) *Endpoint {
	e.URL = e.URL.WithText(replace(e.URL.Text()))
	e.Secret = e.Secret.MapSecrets(replace)
	e.Headers = maps.Clone(e.Headers)
	for name, value := range e.Headers {
		e.Headers[name] = replace(value)
	}
	return &e
}

// ReplaceSecrets replaces each secret of an endpoint with the result of replace. It is meant for
// re-encryption, so the endpoint's version stays the same and no size limit applies. An unknown ID
// is ignored.
func (s *State) ReplaceSecrets(id string, replace func(secret.Text) secret.Text) {
	if e := s.ByID.Get(id); e != nil {
		s.putUnchecked(e.MapSecrets(replace))
	}
}
