package endpoint

import (
	"slices"

	"forebay/raftstate/account"
)

// Authors records which credentials have created and changed an endpoint.
type Authors struct {
	CreatedBy account.Actor `json:"created_by,omitzero"`
	UpdatedBy account.Actor `json:"updated_by,omitzero"` // made the change at Endpoint.UpdatedAt
	// AuthorKeyIDs lists every API key that has created or changed the endpoint, directly or
	// through a portal link. Later changes remove no ID, so the holder of a leaked key cannot hide
	// a change behind another one. Only operators can create keys, so a client cannot make the list
	// grow.
	AuthorKeyIDs []string `json:"author_keys,omitempty"`
}

// recordAuthor returns a copy of e that names the actor of the change c.
func (s *State) recordAuthor(e *Endpoint, c Change) *Endpoint {
	e = new(*e)
	if c.Create != nil {
		e.CreatedBy = c.By
	}
	e.UpdatedBy = c.By
	if id := c.By.KeyID(); id != "" && !slices.Contains(e.AuthorKeyIDs, id) {
		e.AuthorKeyIDs = append(slices.Clip(e.AuthorKeyIDs), id)
	}
	s.putUnchecked(e) // the change has already been applied
	return e
}
