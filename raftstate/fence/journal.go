package fence

import "time"

// The kinds of object that an AccessChange can describe.
const (
	KindAccount  = "account"
	KindEndpoint = "endpoint"
	KindKey      = "key"   // an API key
	KindToken    = "token" // an operator's token
)

// MaxRemovalsPerAccount is the number of removed objects of one kind that the access journal keeps
// for an account. Older removals are dropped, so that an account cannot fill the database or a
// node's memory by creating and removing objects.
const MaxRemovalsPerAccount = 10_000

// AccessChange is an entry in the access journal (see the package comment). The entry records the
// latest change to one object, and contains neither secrets nor URLs.
type AccessChange struct {
	Kind   string `json:"kind"`
	Object string `json:"object"` // the object's ID, which is unique within its kind
	// Account is the ID of the account that owns the object. It is empty if there is none.
	Account string `json:"account,omitzero"`
	// Version is an endpoint's version after the change. It is 0 for the other kinds.
	Version uint64 `json:"version,omitzero"`
	// Removed means that the object was deleted or revoked. Only endpoints have entries for other
	// changes.
	Removed bool `json:"removed,omitzero"`
	// At is the wall clock time of the change, in UTC.
	At time.Time `json:"at"`
}

// ID identifies the changed object among the objects of all kinds.
func (c AccessChange) ID() string { return c.Kind + ":" + c.Object }

// Conflict is an entry of the access journal that the cluster's state lacked, because the state
// was restored from an older copy.
type Conflict struct {
	AccessChange `json:"change"`
	// IsUnknownObject means that the object was created after the copy was made, so the state has
	// no version of the object at all.
	IsUnknownObject bool `json:"unknown_object,omitzero"`
}
